//! The commands that the administrators give, and the words that they type for them.
//!
//! Excludes: what a command means (`model`).

use std::path::Path;

pub(super) type Name = &'static str;

/// A directory whose files the test compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    /// A directory in `/wiki`.
    Wiki(Name),
    Volume(Name),
}

pub(super) const WIKI_PARTS: [Place; 2] = [Place::Wiki("pages"), Place::Wiki("images")];
pub(super) const VOLUMES: [Name; 2] = ["db", "trial"];
pub(super) const SNAPSHOTS: [Name; 2] = ["monday", "tuesday"];

impl Place {
    /// Its path from the root of the file system, without the first slash.
    pub(super) fn path(self) -> String {
        match self {
            Place::Wiki(name) => format!("wiki/{name}"),
            Place::Volume(name) => format!("volumes/{name}/data"),
        }
    }
}

/// What a snapshot or a schedule covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Whole,
    Wiki,
}

/// What a restore returns to its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// All of `/wiki`, with the inbox of the writers.
    Wiki,
    /// One directory, with `snapshot restore`.
    Directory(Place),
    /// A volume, with `volume restore`.
    Volume(Name),
}

impl Target {
    pub(super) fn places(self) -> Vec<Place> {
        match self {
            Target::Wiki => WIKI_PARTS.to_vec(),
            Target::Directory(place) => vec![place],
            Target::Volume(name) => vec![Place::Volume(name)],
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Restore {
    pub snapshot: Name,
    pub target: Target,
    pub saves: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScheduleChange {
    Hourly(u64),
    Daily(u64),
    Pause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotaChange {
    SizeMib(u64),
    Files(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplicationChange {
    EveryHours(u64),
    RateMib(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Setting {
    LimitMib(u64),
    ReserveMib(u64),
    Copies(u64),
    Events(bool),
}

/// A hold has a snapshot and a tag. The quota and the replication are those of `/wiki`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Take(Name, Scope),
    Delete(Name),
    Hold(Name, Name),
    Release(Name, Name),
    Restore(Restore),
    Schedule(Scope, ScheduleChange),
    RemoveSchedule,
    SetQuota(QuotaChange),
    RemoveQuota,
    CreateVolume {
        name: Name,
        size_mib: u64,
    },
    CloneVolume {
        from: Name,
        at: Option<Name>,
        name: Name,
    },
    ResizeVolume {
        name: Name,
        size_mib: u64,
    },
    SetVolume {
        name: Name,
        is_exclusive: bool,
    },
    RemoveVolume(Name),
    Replicate(ReplicationChange),
    RunReplication,
    RemoveReplication,
    Set(Setting),
}

/// A command, and the node on which its administrator works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Order {
    pub node: usize,
    pub command: Command,
}

impl Scope {
    fn option(self) -> &'static str {
        match self {
            Scope::Whole => "",
            Scope::Wiki => "--path /wiki",
        }
    }
}

impl Restore {
    fn line(self) -> String {
        let snapshot = self.snapshot;
        let start = match self.target {
            Target::Wiki => format!("snapshot restore dev@{snapshot} /wiki"),
            Target::Directory(place) => {
                format!("snapshot restore dev@{snapshot} /{}", place.path())
            }
            Target::Volume(name) => format!("volume restore dev:{name} {snapshot}"),
        };
        let save = if self.saves { "" } else { "--no-save" };
        format!("{start} --yes {save}")
    }
}

impl Command {
    /// The command as a log shows it. `WIKI` and `COPY` stand for paths of the machine.
    pub(super) fn line(self) -> String {
        match self {
            Command::Take(name, scope) => format!("snapshot create dev@{name} {}", scope.option()),
            Command::Delete(name) => format!("snapshot delete dev@{name}"),
            Command::Hold(name, tag) => format!("snapshot hold dev@{name} --tag {tag}"),
            Command::Release(name, tag) => format!("snapshot release dev@{name} --tag {tag}"),
            Command::Restore(restore) => restore.line(),
            Command::Schedule(scope, change) => {
                let option = match change {
                    ScheduleChange::Hourly(count) => format!("--hourly {count} --yes"),
                    ScheduleChange::Daily(count) => format!("--daily {count} --yes"),
                    ScheduleChange::Pause => "--off".into(),
                };
                format!("snapshot schedule dev {} {option}", scope.option())
            }
            Command::RemoveSchedule => "snapshot schedule dev --path /wiki --remove".into(),
            Command::SetQuota(QuotaChange::SizeMib(mib)) => format!("quota set WIKI --size {mib}M"),
            Command::SetQuota(QuotaChange::Files(most)) => format!("quota set WIKI --files {most}"),
            Command::RemoveQuota => "quota remove WIKI".into(),
            Command::CreateVolume { name, size_mib } => {
                format!("volume create dev:{name} --size {size_mib}M --exclusive")
            }
            Command::CloneVolume { from, at, name } => {
                let at = at.map(|snapshot| format!("@{snapshot}"));
                format!(
                    "volume clone dev:{from}{} dev:{name} --exclusive",
                    at.unwrap_or_default()
                )
            }
            Command::ResizeVolume { name, size_mib } => {
                format!("volume resize dev:{name} {size_mib}M")
            }
            Command::SetVolume { name, is_exclusive } => {
                format!("volume set dev:{name} exclusive={is_exclusive}")
            }
            Command::RemoveVolume(name) => format!("volume remove dev:{name} --yes"),
            Command::Replicate(change) => {
                let option = match change {
                    ReplicationChange::EveryHours(hours) => format!("--every {hours}h"),
                    ReplicationChange::RateMib(mib) => format!("--rate {mib}M"),
                };
                format!("replicate add dev COPY --dir /wiki {option}")
            }
            Command::RunReplication => "replicate run dev COPY".into(),
            Command::RemoveReplication => "replicate remove dev COPY".into(),
            Command::Set(Setting::LimitMib(mib)) => format!("fs set dev limit={mib}M"),
            Command::Set(Setting::ReserveMib(mib)) => format!("fs set dev reserve={mib}M"),
            Command::Set(Setting::Copies(copies)) => format!("fs set dev copies={copies} --yes"),
            Command::Set(Setting::Events(true)) => "fs set dev events=on".into(),
            Command::Set(Setting::Events(false)) => "fs set dev events=off".into(),
        }
    }

    /// The arguments of `pulsar`, on a node with this mount.
    pub(super) fn arguments(self, mount: &Path, copy: &Path) -> Vec<String> {
        let fill = |word: &str| match word {
            "WIKI" => mount.join("wiki").display().to_string(),
            "COPY" => copy.display().to_string(),
            word => word.to_owned(),
        };
        self.line().split_whitespace().map(fill).collect()
    }
}
