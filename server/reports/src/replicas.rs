//! The state of each copy at another site, and the reports about replicas.
//!
//! Invariant: all commands, the page and the metrics take the state from [`Health::of`].

use super::size::duration;
use super::status::node_name;
use crate::rules::date::Now;
use cluster::NodeId;
use cluster::config::{Config, Lacks, Replica, Role, Snapshot, Snapshots, TargetPlace};
use cluster::ids::hex;
use serde::{Deserialize, Serialize};

/// The answer of a promoted file system to its old source. The source's configuration stores a
/// failure only as a sentence, and is searched for this one. So its words must stay.
pub const PROMOTED: &str = "it was promoted, so it refuses its old source; 'pulsar replicate \
                            reverse' there turns the direction";
/// A copy is late if it has missed this many runs.
const INTERVALS_MAX: u64 = 3;
/// A replica waits at least this long for a stream, because a run can outlast a short interval.
const SILENCE_MIN_S: u64 = 15;

/// The state of a copy. If several apply, the last one counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    /// Its first run has not ended.
    New,
    /// It equals a recent snapshot.
    #[default]
    Whole,
    /// The target has refused files, owners or attributes, or its files differ.
    Degraded,
    /// It has missed several runs.
    Late,
    /// Its last run has failed or could not start, or no node runs it.
    Failing,
}

impl ReplicaState {
    /// All states.
    pub const ALL: [ReplicaState; 5] = [
        Self::New,
        Self::Whole,
        Self::Degraded,
        Self::Late,
        Self::Failing,
    ];

    /// Its word in all reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Whole => "whole",
            Self::Degraded => "degraded",
            Self::Late => "late",
            Self::Failing => "failing",
        }
    }

    /// Whether it needs no administrator.
    #[must_use]
    pub fn is_well(self) -> bool {
        matches!(self, Self::New | Self::Whole)
    }
}

/// The state of a copy, with its counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// The word that the reports show.
    pub state: ReplicaState,
    /// The counts of the files that the copy lacks.
    pub lacks: Lacks,
    /// Whether it lacks files, and its target or some node is too old to count them.
    pub lacks_uncounted: bool,
}

/// The age of a copy. Before its first run has ended, the age of its orders.
pub(crate) fn lag(replica: &Replica, now: &Now) -> u64 {
    now.age_s(replica.last.map_or(replica.added, |run| run.as_of))
}

/// Whether the node of a replication has left the cluster, and no other one has taken it over.
#[must_use]
pub fn is_stranded(config: &Config, replica: &Replica) -> bool {
    !config.nodes.contains_key(&replica.node)
}

/// The reason and the advice for such a replication.
#[must_use]
pub fn explain_stranding(fs: &str, all: &Snapshots, target: &str) -> (String, String) {
    // A node runs no stored command that its own administrator has not repeated.
    let options = stored_commands(all, target);
    let add = format!("pulsar replicate add {fs} {target}{options}");

    let why = "its node was removed or reinstalled, and no other one has taken over";
    let advice = format!("run '{add}' on the node that should send");
    (why.into(), advice)
}

/// The options of `pulsar replicate add` that have stored commands, each after a space.
pub(crate) fn stored_commands(all: &Snapshots, target: &str) -> String {
    let ssh = all.replicas.get(target).and_then(|own| own.ssh.as_ref());
    let options = all.sites.options.get(target);
    let program = options.and_then(|own| own.program.as_ref());

    let mut words = String::new();
    for (option, value) in [(" --ssh ", ssh), (" --remote-program ", program)] {
        if let Some(value) = value {
            words += option;
            words += &in_double_quotes(value);
        }
    }
    words
}

/// One word for a shell. Single quotes already enclose each advised command.
fn in_double_quotes(text: &str) -> String {
    format!("{text:?}").replace('$', r"\$").replace('`', r"\`")
}

/// Says what happens to each replication of a node that is removed or reinstalled.
#[must_use]
pub fn fate_of_replications(config: &Config, node: NodeId) -> Vec<String> {
    let name = node_name(config, node);
    let mut lines = Vec::new();
    for (id, fs) in &config.filesystems {
        for (target, replica) in &config.snapshots_of(*id).replicas {
            if replica.node != node {
                continue;
            }

            let fs = &fs.name;
            let (_, advice) = explain_stranding(fs, config.snapshots_of(*id), target);
            let fate = if target.starts_with('/') {
                "that ends, because the path is local. To continue"
            } else {
                "another node takes over if it may, and reaches the target. Otherwise"
            };
            lines.push(format!(
                "{name} has copied {fs} to {target}; {fate}, {advice}"
            ));
        }
    }
    lines
}

impl Health {
    /// Judges the copy at a target.
    #[must_use]
    pub fn of(
        config: &Config,
        snapshots: &Snapshots,
        target: &str,
        replica: &Replica,
        now: &Now,
    ) -> Health {
        let lacks = snapshots
            .sites
            .lacks
            .get(target)
            .copied()
            .unwrap_or_default();
        let state = match replica {
            _ if is_stranded(config, replica) => ReplicaState::Failing,
            _ if replica.failure.stopped_by.is_some() => ReplicaState::Failing,
            _ if lag(replica, now) > replica.every.saturating_mul(INTERVALS_MAX) => {
                ReplicaState::Late
            }
            _ if replica.failure.has_gaps || lacks != Lacks::default() => ReplicaState::Degraded,
            Replica { last: None, .. } => ReplicaState::New,
            _ => ReplicaState::Whole,
        };

        Health {
            state,
            lacks,
            lacks_uncounted: replica.failure.has_gaps && lacks == Lacks::default(),
        }
    }

    /// Says what the copy lacks.
    #[must_use]
    pub fn lacking(&self) -> Option<String> {
        let Lacks {
            files,
            owners,
            attributes,
            differences,
        } = self.lacks;
        let parts = [
            (files, ""),
            (owners, "the owners of "),
            (attributes, "attributes of "),
            (differences, "the true state of "),
        ];
        let parts = parts.iter().filter(|(count, _)| *count > 0);
        let parts = Vec::from_iter(parts.map(|(count, what)| {
            format!("{what}{count} file{}", if *count == 1 { "" } else { "s" })
        }));

        if !parts.is_empty() {
            return Some(format!("it lacks {}", parts.join(", ")));
        }
        self.lacks_uncounted
            .then(|| "it lacks files that the target has refused".into())
    }
}

/// A file system that is a replica, or has been one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleStatus {
    /// Name of the file system.
    pub fs: String,
    /// Whether it is a replica, or has been promoted.
    pub role: Role,
    /// The name of a replica's last whole state.
    pub snapshot: Option<String>,
    /// The time since that has arrived.
    pub received_s: Option<u64>,
    /// Whether the replica has missed several runs.
    #[serde(default)]
    pub is_silent: bool,
}

/// The time since a replica's last stream, if it has missed several runs.
#[must_use]
pub fn silence_s(all: &Snapshots, now: &Now) -> Option<u64> {
    let is_demoted_source = !all.replicas.is_empty() && !all.has_received_in_this_role();
    if all.sites.role != Some(Role::Replica) || is_demoted_source {
        return None;
    }

    let patience_s = all.as_replica.every_s?.saturating_mul(INTERVALS_MAX);
    let age_s = now.age_s(all.last_whole()?.title.taken);
    (age_s > patience_s.max(SILENCE_MIN_S)).then_some(age_s)
}

/// The target to which a demoted source still sends. As far as this site knows, both are read-only.
pub(crate) fn awaited_successor(all: &Snapshots) -> Option<&str> {
    if all.sites.role != Some(Role::Replica) || all.has_received_in_this_role() {
        return None;
    }

    let mut awaited = None;
    for (target, replica) in &all.replicas {
        let failure = replica.failure.stopped_by.as_deref().unwrap_or_default();
        if failure.contains(PROMOTED) {
            return None;
        }
        let place = all.target_places.get(target);
        if replica.last.is_some() && place.is_none_or(|place| *place == TargetPlace::Root) {
            awaited = Some(target.as_str());
        }
    }
    awaited
}

/// Splits a failure at a promoted target into its reason and an advice. The advice within
/// [`PROMOTED`] would roll the source back after a drill.
#[must_use]
pub fn explain_promotion(why: &str, fs: &str, target: &str) -> Option<(String, String)> {
    let (before, _) = why.split_once(PROMOTED)?;
    let reason = format!("{before}it was promoted, so it refuses its old source");
    let advice = format!(
        "if the other site has taken over for real, follow 'Going back' in \
         docs/operate/second-site.md. If it was only a drill, run 'pulsar replicate demote' THERE, \
         and 'pulsar replicate run {fs} {target} --force' here, which undoes what that site has \
         written"
    );
    Some((reason, advice))
}

/// The advice for a silent replica.
#[must_use]
pub fn advise_on_silence(fs: &str) -> String {
    format!(
        "run 'pulsar replicate status' at its source. If the runs have ended on purpose, run \
         'pulsar replicate retire {fs}' here"
    )
}

/// Describes a role. `received_s` is the time since the last whole state has arrived.
#[must_use]
pub fn describe_role(role: Role, received_s: Option<u64>) -> String {
    match (role, received_s) {
        (Role::Replica, Some(age)) => {
            format!("a read-only replica, last received {} ago", duration(age))
        }
        (Role::Replica, None) => "a read-only replica that has received nothing yet".into(),
        (Role::Promoting, _) => "a read-only replica whose promotion has not ended; repeat \
                                 'pulsar replicate promote'"
            .into(),
        (Role::Promoted, _) => "writable, and no longer a replica".into(),
    }
}

/// The refusal of a target that lay on Pulsar, and is a bare mount point now.
pub const NOT_MOUNTED: &str =
    "its file system is not mounted there; mount it, and put it into /etc/fstab";

/// The facts about a target that decide whether a replication can begin. The daemon of another site
/// reads them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlaceReport {
    /// Whether the directory is empty or missing.
    pub is_empty: bool,
    /// Why the receiver cannot write there.
    pub obstacle: Option<String>,
    /// Whether the login may only receive.
    pub is_restricted: bool,
    /// Whether the directory is the root of a file system of Pulsar.
    pub is_root: bool,
    /// Its path within such a file system.
    pub dir: Option<String>,
    /// The file system, if it is one of Pulsar.
    pub site: Option<SiteReport>,
    /// Whether the receiver takes `--expect`.
    // Window rc.4: its replication passes that option only with this.
    pub checks_mount: bool,
}

impl PlaceReport {
    /// Where the directory lies.
    #[must_use]
    pub fn kind(&self) -> TargetPlace {
        match self.site {
            None => TargetPlace::Plain,
            Some(_) if self.is_root => TargetPlace::Root,
            Some(_) => TargetPlace::Inner,
        }
    }
}

/// A file system as the target of another site. Identities are hexadecimal digits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteReport {
    /// Its identity.
    pub uuid: String,
    /// Whether it is a replica, or has been promoted.
    pub role: Option<Role>,
    /// Its snapshots since the last change of the role.
    pub in_this_role: Vec<String>,
    /// The snapshots that its own replications need.
    pub sent: Vec<String>,
    /// Whether it is a replica, and has got its last whole state as one.
    pub has_received_in_this_role: bool,
}

impl SiteReport {
    /// Describes the file system with this identity and these snapshots.
    #[must_use]
    pub fn of(uuid: &[u8; 16], all: &Snapshots) -> SiteReport {
        let identity = |snapshot: &Snapshot| hex(&snapshot.title.uuid);
        SiteReport {
            uuid: hex(uuid),
            role: all.sites.role,
            in_this_role: all.in_this_role().map(identity).collect(),
            sent: all
                .shown()
                .filter(|snapshot| all.holder(snapshot).is_some())
                .map(identity)
                .collect(),
            has_received_in_this_role: all.has_received_in_this_role(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ReplicaState::{Degraded, Failing, Late, New, Whole};
    use super::*;
    use cluster::config::Run;

    #[test]
    fn the_worst_state_counts() {
        let config = crate::testing::three();
        let mut all = Snapshots::default();
        let mut replica = Replica {
            every: 60,
            added: 1000,
            node: NodeId(1),
            ..Replica::default()
        };
        let states = |all: &Snapshots, replica: &Replica| {
            [1180, 1181].map(|now| Health::of(&config, all, "b2", replica, &Now::at(now)).state)
        };
        assert_eq!(states(&all, &replica), [New, Late]);

        replica.last = Some(Run {
            as_of: 1000,
            ..Run::default()
        });
        assert_eq!(states(&all, &replica), [Whole, Late]);

        all.sites.lacks.insert(
            "b2".into(),
            Lacks {
                files: 1,
                owners: 20,
                ..Lacks::default()
            },
        );

        assert_eq!(states(&all, &replica), [Degraded, Late]);
        replica.failure.stopped_by = Some("no route".into());
        assert_eq!(states(&all, &replica), [Failing, Failing]);
        assert_eq!(
            Health::of(&config, &all, "b2", &replica, &Now::at(0))
                .lacking()
                .unwrap(),
            "it lacks 1 file, the owners of 20 files"
        );
    }
}
