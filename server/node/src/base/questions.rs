//! The questions between daemons, each with the type of its reply.
//!
//! The encoding is JSON, as on the control socket. There are few messages, and daemons of two
//! versions may meet.

use crate::base::history::log::{HistoryNews, HistoryOffer};
use cluster::config::{Attempt, Level, RegionSet};
use cluster::shell::meter;
use cluster::{DiskId, FsId, MirrorId, NodeId, Revision, VecSet};
use reports::answer::{TaskAction, TaskReport};
use reports::compaction::CompactionReport;
use reports::locks::LockReport;
use reports::losses::{Loss, Marks};
use reports::programs::{NodePrograms, ProgramOrder};
use reports::rules::timers::Reading;
use reports::status::facts::NodeFacts;
use reports::users::FileUser;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sld::absence::{Grant, Used, UsedAfter};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a report waits for facts from other nodes.
pub(crate) const PEERS_TIME_MAX: Duration = Duration::from_millis(600);

/// A reply on its way: the fields of its type.
pub(crate) type Envelope = Map<String, Value>;

/// A reply to a question.
pub(crate) trait Reply: Sized {
    /// The details of its question.
    type About;

    /// The question that asks for it.
    fn question(about: Self::About) -> Question;

    /// Its fields, as they travel.
    fn seal(&self) -> Envelope;

    /// Reads it from its fields. `None` if they do not fit.
    fn open(fields: Envelope) -> Option<Self>;
}

/// The fields of a struct in JSON. Any other value has none.
fn fields_of(reply: &impl Serialize) -> Envelope {
    match json!(reply) {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}

/// The fields of all topics travel side by side. Serde's `flatten` could not read them back,
/// because it fails on maps with numbers as keys.
impl Reply for NodeFacts {
    type About = ();

    fn question((): ()) -> Question {
        Question::Facts
    }

    fn seal(&self) -> Envelope {
        let mut fields = fields_of(&self.base);
        fields.extend(fields_of(&self.health));
        fields.extend(fields_of(&self.mounts));
        fields.extend(fields_of(&self.snapshots));
        fields.extend(fields_of(&self.damage));
        fields.extend(fields_of(&self.redundancy));
        fields.extend(fields_of(&self.disks));
        fields
    }

    fn open(fields: Envelope) -> Option<NodeFacts> {
        let fields = Value::Object(fields);
        Some(NodeFacts {
            base: Deserialize::deserialize(&fields).ok()?,
            health: Deserialize::deserialize(&fields).ok()?,
            mounts: Deserialize::deserialize(&fields).ok()?,
            snapshots: Deserialize::deserialize(&fields).ok()?,
            damage: Deserialize::deserialize(&fields).ok()?,
            redundancy: Deserialize::deserialize(&fields).ok()?,
            disks: Deserialize::deserialize(&fields).ok()?,
        })
    }
}

// Implements `Reply` for each line of the form `Reply(details of the question) => Question`.
macro_rules! replies {
    ($($reply:ident($about:tt: $details:ty) => $question:ident $(($value:expr))?,)*) => {$(
        impl Reply for $reply {
            type About = $details;
            fn question($about: $details) -> Question {
                Question::$question $(($value))?
            }
            fn seal(&self) -> Envelope {
                fields_of(self)
            }
            fn open(fields: Envelope) -> Option<Self> {
                serde_json::from_value(fields.into()).ok()
            }
        }
    )*};
}

replies! {
    ProgramLevel((): ()) => Facts,
    ScrubReply(about: TaskAction) => Scrub(about),
    PauseReply(about: bool) => PauseScrub(about),
    GcReply(about: TaskAction) => Gc(about),
    CompactionReply(about: (FsId, bool)) => Compaction(about),
    ProgramsReply(about: ProgramOrder) => Programs(about),
    LocksReply((): ()) => Locks,
    LossesReply((): ()) => Losses,
    HistoryReply(about: HistoryOffer) => History(about),
    LoadReply((): ()) => Load,
    Heard(about: Marks) => HearOfLosses(about),
    PromiseReply(about: sld::Promise) => Promise(about),
    RegionPromiseReply(about: sld::RegionPromise) => RegionPromise(about),
    GrantsReply(about: cluster::Epoch) => GrantsAfter(about),
    UsedReply(about: UsedAfter) => UsedAfter(about),
    HoldersReply(about: Vec<sld::ObjectId>) => Holders(about),
    ServicesReply(about: Value) => Services(about),
    SnapshotReply(about: SnapshotStep) => SnapshotPoint(about),
    TargetReply(about: Value) => Target(about),
    AlertsReply(about: Value) => Alerts(about),
    ShutdownReply(about: Value) => Shutdown(about),
    DeadReply(about: FsId) => DeadDirectories(about),
    ProbeReply(about: Vec<DiskId>) => Probe(about),
    TimersReply((): ()) => Timers,
    UsersReply(about: UsersQuestion) => Users(about),
    UnmountedReply(about: (FsId, Revision)) => Unmounted(about),
    RivalReply(about: (String, RivalNews)) => Rivals(about),
}

/// A question to a daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Return the node's local facts.
    Facts,
    /// Scrub this node's disks.
    Scrub(TaskAction),
    /// Pause their scrubs, or resume them.
    PauseScrub(bool),
    /// Stop this node's collector, or report its progress.
    Gc(TaskAction),
    /// Count the calls of this node's programs, or report them.
    Programs(ProgramOrder),
    /// List the file locks of this node's processes.
    Locks,
    /// List this node's losses with their files.
    Losses,
    /// Add these marks to this node's record of losses.
    HearOfLosses(Marks),
    /// Take these entries of the history, and return those that the asking node lacks.
    History(HistoryOffer),
    /// Count the work of this node's programs.
    Load,
    /// Give this promise, so that empty mirrors can go back to the pool.
    Promise(sld::Promise),
    /// List the file locks that this node has got or called free after an epoch.
    GrantsAfter(cluster::Epoch),
    /// List those among some objects that this node has used after an epoch.
    UsedAfter(UsedAfter),
    /// List the holders of those among these tokens that this node manages.
    Holders(Vec<sld::ObjectId>),
    /// Pass this to the services, and reply when they have answered.
    Services(Value),
    /// Take this step for a snapshot, and reply after it.
    #[serde(rename = "cut")]
    SnapshotPoint(SnapshotStep),
    /// Let the daemon try the target of a replication, and reply after that.
    Target(Value),
    /// Pass this to the daemon's alerts, and reply when they have answered.
    Alerts(Value),
    /// List the removed directories that this node's kernel still holds.
    DeadDirectories(FsId),
    /// Read these disks, and reply after that. Without disks, make a trial write in the state
    /// directory.
    Probe(Vec<DiskId>),
    /// Read this node's timers.
    Timers,
    /// List this node's programs that lock, write or run some files. It needs [`Level::GUARDS`].
    Users(UsersQuestion),
    /// List this node's mounts of a file system. If there is none, begin none in this revision. It
    /// needs [`Level::GUARDS`].
    Unmounted((FsId, Revision)),
    /// Give this promise, so that empty regions can go back to the pool. It needs
    /// [`Level::GUARDS`].
    RegionPromise(sld::RegionPromise),
    /// Report this node's compaction of a file system, and with true also stop it. It needs
    /// [`Level::GUARDS`].
    Compaction((FsId, bool)),
    /// Pass this to the daemon's part in a shutdown, and reply when it has answered. It needs
    /// [`Level::GUARDS`].
    Shutdown(Value),
    /// Take this news of the NFS server of a service. It needs [`Level::GUARDS`].
    Rivals((String, RivalNews)),
}

/// News about the locks of an NFS server. See `mounts::rivals`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RivalNews {
    /// No client's lock has had a rival up to this moment, in this epoch.
    Locks(cluster::Epoch),
    /// It has run a moment ago, in this epoch.
    Runs(cluster::Epoch),
    /// It has ended.
    Ended,
    /// A node whose record of it has no gap is sending that to all others.
    Remembered,
    /// Other mounts have got these locks, perhaps after its end.
    Granted(Vec<Grant>),
    /// Its successor has taken this lock during the grace period.
    Reclaims(Grant),
}

/// A node's answer to any [`RivalNews`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RivalReply {
    /// Whether its record reaches back to a time at which the server ran.
    pub remembers: bool,
    /// Whether the lock of a [`RivalNews::Reclaims`] may have had a rival.
    pub has_rival: bool,
}

/// The directories on which a node has a file system mounted; `None` if it cannot tell now.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UnmountedReply {
    pub mount_points: Option<Vec<String>>,
}

/// The files that a restore would change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsersQuestion {
    pub fs: FsId,
    pub files: BTreeSet<fs::Ino>,
}

/// The first programs of a node that rely on these files; `None` if it cannot tell now.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct UsersReply {
    pub users: Option<Vec<FileUser>>,
}

/// A node's part in making or deleting a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SnapshotStep {
    /// Flush, and lower the limit on dirty data.
    Prepare(FsId),
    /// Stop the writers until this attempt ends, and flush.
    Hold(FsId, Attempt),
    /// Learn of this revision of the snapshots, and flush.
    CatchUp(FsId, u64),
}

/// The result of a [`SnapshotStep`]; `None` if it has failed. After `Hold`, it is the counter of
/// the node's last write.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SnapshotReply {
    pub clock: Option<u64>,
}

/// See [`fs::ops::DeadDirectories`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeadReply {
    pub dead: Vec<fs::Ino>,
}

/// The disks that have passed their probes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ProbeReply {
    pub working: Vec<DiskId>,
    /// Why the node cannot save its state, after a trial write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save_failure: Option<String>,
}

/// The readings of a node's timers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TimersReply {
    pub timers: Vec<Reading>,
}

/// The part of [`NodeFacts`] that this program can read from every release.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ProgramLevel {
    /// The first releases send none.
    #[serde(default)]
    pub level: Level,
}

/// A scrub on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScrubFacts {
    /// Whether the scrub is running.
    pub running: bool,
    /// Whether the last scrub has finished.
    #[serde(default)]
    pub finished: bool,
    /// Whether the administrator has paused it.
    #[serde(default)]
    pub paused: bool,
    /// Whether the administrator has stopped it.
    #[serde(default)]
    pub stopped: bool,
    /// Whether the node has no working disk.
    #[serde(default)]
    pub diskless: bool,
    /// Blocks of the node's copies that the scrub has scanned.
    #[serde(default)]
    pub looked: u64,
    /// The number of blocks to scan.
    #[serde(default)]
    pub blocks: u64,
    /// Those of the `looked` blocks that are in use. The node has read its copies.
    pub checked: u64,
    /// Copies repaired.
    pub repaired: u64,
    /// Copies that could not be repaired.
    pub unrepaired: u64,
}

/// The progress of a node's scrub.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ScrubReply {
    pub scrub: ScrubFacts,
}

/// The same after a pause or its end.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PauseReply {
    pub scrub: ScrubFacts,
}

/// The state of a node's collector.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GcReply {
    pub gc: TaskReport,
}

/// A node reports its run and its last survey of a file system.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CompactionReply {
    pub running: Option<CompactionReport>,
    pub last_survey: Option<SurveyVerdict>,
    /// A number that changes while its programs use any file system.
    pub activity: u64,
}

/// The gain that a survey has foreseen, and the state of the file system at that time.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SurveyVerdict {
    pub gain_blocks: u64,
    /// The free blocks in the regions that were in use.
    pub scattered_blocks: u64,
    /// The number of snapshots.
    pub snapshots: usize,
}

/// The file locks of a node's processes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LocksReply {
    pub locks: LockReport,
}

/// The busiest programs of a node; `None` if it cannot answer now.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ProgramsReply {
    pub programs: Option<NodePrograms>,
}

/// A node's own losses.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LossesReply {
    pub losses: Vec<Loss>,
}

/// A node has added the marks to its record of losses.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Heard {}

/// A node's part in an exchange of the history.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HistoryReply {
    pub history: HistoryNews,
}

/// The work of the programs of one node since its daemon started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadCounters {
    /// The time since the daemon started.
    pub uptime_ms: u64,
    /// The bytes read, without those that the kernel had in its cache.
    pub read_bytes: u64,
    /// The bytes written.
    pub written_bytes: u64,
    /// The durations of the calls of `fsync`.
    pub fsyncs: meter::Reading,
}

/// The work of a node's programs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LoadReply {
    pub load: LoadCounters,
}

/// The mirrors in which a node has no unfinished work; `None` if it gives no promise.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PromiseReply {
    pub idle: Option<VecSet<MirrorId>>,
}

/// The regions in which a node has no unfinished work; `None` if it gives no promise.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RegionPromiseReply {
    pub idle: Option<RegionSet>,
}

/// The locks that a node has got or called free after an epoch.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GrantsReply {
    /// `None` if the node has forgotten some grants.
    #[serde(default)]
    pub ranges: Option<Vec<Grant>>,
    // Window rc.4: without this flag, it does not ask `Question::UsedAfter`.
    #[serde(default)]
    knows_uses: bool,
    /// Whether its daemon has yet to begin its first epoch. It may be able to tell after that.
    #[serde(default)]
    pub is_starting: bool,
}

impl GrantsReply {
    /// The reply of a node that has started. `ranges` is `None` if it has forgotten some grants.
    pub(crate) fn new(ranges: Option<Vec<Grant>>) -> GrantsReply {
        GrantsReply {
            ranges,
            knows_uses: true,
            is_starting: false,
        }
    }
}

/// The objects that a node has used after an epoch; `None` if it has forgotten some.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UsedReply {
    pub used: Option<Used>,
}

/// The holders of the tokens that a node manages.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HoldersReply {
    pub holders: Vec<(sld::ObjectId, NodeId)>,
}

/// The answer of a node's services.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ServicesReply {
    pub services: Option<Value>,
}

/// The answer of a daemon's alerts.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct AlertsReply {
    pub alerts: Option<Value>,
}

/// A daemon's answer about a shutdown.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ShutdownReply {
    pub shutdown: Option<Value>,
}

/// The result of a daemon's try of a target.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TargetReply {
    pub target: Option<Value>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promises_keep_their_released_form() {
        let promise = sld::Promise {
            fs: FsId(1),
            revision: cluster::Revision(2),
            mirrors: [MirrorId(3)].into(),
        };
        assert_eq!(
            json!(Question::Promise(promise)),
            json!({ "promise": { "fs": 1, "epoch": 2, "mirrors": [3] } })
        );
    }
}
