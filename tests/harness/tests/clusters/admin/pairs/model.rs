//! What each command does when it runs alone.
//!
//! Excludes: two commands at once (`judge`), and all I/O.

use super::command::{
    Command, Name, Order, Place, QuotaChange, ReplicationChange, Restore, ScheduleChange, Scope,
    Setting, Target, WIKI_PARTS,
};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const MIB: u64 = 1 << 20;
const HOUR_S: u64 = 3600;
const DEFAULT_EVERY_S: u64 = 15 * 60;

/// What a directory contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Files {
    Empty,
    /// Exactly the files that the test wrote under this number.
    Version(u32),
    /// Anything else.
    Mixture,
}

/// What `volume.json` says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Volume {
    pub size_bytes: Option<u64>,
    pub is_exclusive: bool,
}

/// All that a snapshot can keep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tree {
    pub files: BTreeMap<Place, Files>,
    pub volumes: BTreeMap<Name, Volume>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Snapshot {
    pub scope: Scope,
    pub tree: Tree,
    pub holds: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Schedule {
    pub hourly: u64,
    pub daily: u64,
    pub is_paused: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Quota {
    pub bytes: Option<u64>,
    pub files: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Replication {
    pub node: usize,
    pub every_s: u64,
    pub rate: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Settings {
    pub limit_bytes: Option<u64>,
    pub reserve_bytes: u64,
    pub copies: u64,
    pub has_events: bool,
}

/// All that the commands change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub present: Tree,
    /// The snapshots that administrators have named.
    pub snapshots: BTreeMap<Name, Snapshot>,
    pub schedules: BTreeMap<Scope, Schedule>,
    pub quota: Option<Quota>,
    /// The limits that the quotas of the volumes enforce.
    pub volume_limits: BTreeMap<Name, Option<u64>>,
    pub replication: Option<Replication>,
    pub settings: Settings,
    /// The versions in the snapshots `before-restore-…`. A cluster may keep more than it must.
    pub saved: BTreeSet<(Place, Files)>,
    /// The files at the target of the replication. The model knows them only after a run.
    pub copy: BTreeMap<Place, Files>,
}

impl Tree {
    fn of_wiki(&self) -> Tree {
        let mut files = self.files.clone();
        files.retain(|place, _| WIKI_PARTS.contains(place));
        Tree {
            files,
            volumes: BTreeMap::new(),
        }
    }
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

impl State {
    /// The state after a command. `None` if the command must refuse.
    pub(super) fn after(&self, order: Order) -> Option<State> {
        let mut state = self.clone();
        state.apply(order)?;
        Some(state)
    }

    fn apply(&mut self, order: Order) -> Option<()> {
        match order.command {
            Command::Take(name, scope) => self.take(name, scope)?,
            Command::Delete(name) => require(self.snapshots.remove(name)?.holds.is_empty())?,
            Command::Hold(name, tag) => {
                self.snapshots.get_mut(name)?.holds.insert(tag.into());
            }
            Command::Release(name, tag) => {
                require(self.snapshots.get_mut(name)?.holds.remove(tag))?;
            }
            Command::Restore(restore) => self.restore(restore)?,
            Command::Schedule(scope, change) => self.schedule(scope, change)?,
            Command::RemoveSchedule => {
                self.schedules.remove(&Scope::Wiki)?;
            }
            Command::SetQuota(QuotaChange::SizeMib(mib)) => {
                self.quota.get_or_insert_default().bytes = Some(mib * MIB);
            }
            Command::SetQuota(QuotaChange::Files(most)) => {
                self.quota.get_or_insert_default().files = Some(most);
            }
            Command::RemoveQuota => {
                require(!self.runs_scoped_schedule() && self.scoped_snapshot().is_none())?;
                self.quota.take()?;
            }
            Command::CreateVolume { name, size_mib } => {
                let volume = Volume {
                    size_bytes: Some(size_mib * MIB),
                    is_exclusive: true,
                };
                if self.present.volumes.get(name) != Some(&volume) {
                    self.add_volume(name, volume, Files::Empty)?;
                }
            }
            Command::CloneVolume { from, at, name } => self.clone_volume(from, at, name)?,
            Command::ResizeVolume { name, size_mib } => {
                self.present.volumes.get_mut(name)?.size_bytes = Some(size_mib * MIB);
                self.volume_limits.insert(name, Some(size_mib * MIB));
            }
            Command::SetVolume { name, is_exclusive } => {
                self.present.volumes.get_mut(name)?.is_exclusive = is_exclusive;
            }
            Command::RemoveVolume(name) => {
                self.present.volumes.remove(name)?;
                self.present.files.remove(&Place::Volume(name));
                self.volume_limits.remove(name);
            }
            Command::Replicate(change) => self.replicate(order.node, change),
            Command::RunReplication => {
                require(self.replication?.node == order.node)?;
                self.copy = self.present.of_wiki().files;
            }
            Command::RemoveReplication => {
                self.replication.take()?;
            }
            Command::Set(Setting::LimitMib(mib)) => self.settings.limit_bytes = Some(mib * MIB),
            Command::Set(Setting::ReserveMib(mib)) => self.settings.reserve_bytes = mib * MIB,
            Command::Set(Setting::Copies(copies)) => self.settings.copies = copies,
            Command::Set(Setting::Events(is_on)) => self.settings.has_events = is_on,
        }
        Some(())
    }

    pub(super) fn runs_scoped_schedule(&self) -> bool {
        let schedule = self.schedules.get(&Scope::Wiki);
        schedule.is_some_and(|schedule| !schedule.is_paused)
    }

    /// The name of a snapshot that covers only `/wiki`.
    pub(super) fn scoped_snapshot(&self) -> Option<Name> {
        let mut all = self.snapshots.iter();
        let (name, _) = all.find(|(_, snapshot)| snapshot.scope == Scope::Wiki)?;
        Some(name)
    }

    fn take(&mut self, name: Name, scope: Scope) -> Option<()> {
        let tree = match scope {
            Scope::Whole => self.present.clone(),
            Scope::Wiki => self.quota.map(|_| self.present.of_wiki())?,
        };
        let snapshot = Snapshot {
            scope,
            tree,
            holds: BTreeSet::new(),
        };
        require(self.snapshots.insert(name, snapshot).is_none())
    }

    fn restore(&mut self, restore: Restore) -> Option<()> {
        let past = self.snapshots.get(restore.snapshot)?.tree.clone();
        if let Target::Volume(name) = restore.target
            && !self.present.volumes.contains_key(name)
        {
            let files = *past.files.get(&Place::Volume(name))?;
            return self.add_volume(name, past.volumes[name], files);
        }

        for place in restore.target.places() {
            let former = self.present.files.insert(place, *past.files.get(&place)?)?;
            if restore.saves {
                self.saved.insert((place, former));
            }
        }
        Some(())
    }

    fn schedule(&mut self, scope: Scope, change: ScheduleChange) -> Option<()> {
        let old = self.schedules.get(&scope).copied();
        let mut new = old.unwrap_or_default();
        match change {
            ScheduleChange::Hourly(count) => new.hourly = count,
            ScheduleChange::Daily(count) => new.daily = count,
            ScheduleChange::Pause if old.is_none() => return require(scope == Scope::Whole),
            ScheduleChange::Pause => {}
        }
        new.is_paused = change == ScheduleChange::Pause;

        self.schedules.insert(scope, new);
        require(scope == Scope::Whole || new.is_paused || self.quota.is_some())
    }

    fn add_volume(&mut self, name: Name, volume: Volume, files: Files) -> Option<()> {
        self.present.files.insert(Place::Volume(name), files);
        self.volume_limits.insert(name, volume.size_bytes);
        require(self.present.volumes.insert(name, volume).is_none())
    }

    fn clone_volume(&mut self, from: Name, at: Option<Name>, name: Name) -> Option<()> {
        let tree = match at {
            Some(snapshot) => &self.snapshots.get(snapshot)?.tree,
            None => &self.present,
        };
        let mut volume = *tree.volumes.get(from)?;
        volume.is_exclusive = true;
        let files = tree.files[&Place::Volume(from)];
        self.add_volume(name, volume, files)
    }

    fn replicate(&mut self, node: usize, change: ReplicationChange) {
        let replication = self.replication.get_or_insert(Replication {
            node,
            every_s: DEFAULT_EVERY_S,
            rate: None,
        });
        replication.node = node;
        match change {
            ReplicationChange::EveryHours(hours) => replication.every_s = hours * HOUR_S,
            ReplicationChange::RateMib(mib) => replication.rate = Some(mib * MIB),
        }
    }
}
