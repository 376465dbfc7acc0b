//! The reports about comparisons of snapshots, and about copies at other sites.

use cluster::ids::hex;
use failure::Cause;
use fs::transfer::record::Version;
use fs::transfer::{Exclusions, Scope};
use serde::{Deserialize, Serialize};

/// What `pulsar receive --json` prints if a stream has failed for a cause on which its source acts.
/// The message goes to the standard error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetFailure {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The cause.
    pub cause: Cause,
    /// The end of the message, if that is a remedy which the source may replace.
    pub remedy: Option<String>,
}

/// The result of an order about streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferReport {
    /// The lines of a comparison.
    Differences(Vec<DifferenceLine>),
    /// The snapshots from which a stream into a directory can start.
    Bases(Vec<SnapshotId>),
    /// The part of a file system that a restore covers.
    Scope(Scope),
    /// The plan or the result of a restore.
    Restored(RestoreReport),
    /// The replications of all file systems.
    Replicas(Vec<ReplicaStatus>),
    /// The result of `pulsar replicate verify`.
    Verified(Flaws),
    /// The file systems that are replicas, or have been.
    Roles(Vec<super::replicas::RoleStatus>),
    /// A file system as the target of another site.
    Site(super::replicas::SiteReport),
    /// The changes of a directory since a snapshot.
    Changes(super::preview::Changes),
    /// The sentences that say what an order would overwrite or stop. A harmless order has none.
    Preview(Vec<String>),
    /// The epoch of a file system's last revert.
    LastRevert(cluster::Epoch),
    /// The live directory at a path, if there is one.
    Directory(Option<FoundDirectory>),
}

/// A live directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundDirectory {
    /// The inode number that programs see, unless it is the root.
    pub number: u64,
    /// Its identity.
    pub id: cluster::config::DirectoryId,
}

/// The plan or the result of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreReport {
    /// The snapshot that keeps the state before it.
    pub saved: Option<String>,
    /// The time of the snapshot to which it returns, in seconds since 1970.
    #[serde(default)]
    pub as_of: Option<u64>,
    /// The names that come back.
    pub added: u64,
    /// The files whose contents or attributes go back.
    pub modified: u64,
    /// The names that go.
    pub removed: u64,
    /// The free space that it needs, roughly.
    pub needed_bytes: u64,
    /// The names that are not as in the snapshot.
    pub failed: u64,
    /// The number of those that have failed because of damage.
    #[serde(default)]
    pub damaged: u64,
    /// The damaged files, and the first other failures.
    pub failures: Vec<FlawedFile>,
    /// The accounts that are above their limits afterwards.
    pub above_limits: Vec<super::quotas::QuotaStatus>,
    /// The files that are back with their old change times, so that a backup by date skips them.
    #[serde(default)]
    pub old_change_times: u64,
}

/// One line of `pulsar snapshot diff`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DifferenceLine {
    /// The kind of the difference.
    pub change: Change,
    /// The path within the file system. Unprintable bytes are escaped.
    pub path: String,
    /// The new path after a rename.
    pub to: Option<String>,
}

/// The kind of a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// A new name.
    Added,
    /// A name that is gone.
    Removed,
    /// Other contents or attributes.
    Modified,
    /// Another name.
    Renamed,
    /// It may differ, because one side is damaged or a repair has changed it.
    Unreadable,
}

impl std::fmt::Display for DifferenceLine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sign = match self.change {
            Change::Added => '+',
            Change::Removed => '-',
            Change::Modified => 'M',
            Change::Renamed => 'R',
            Change::Unreadable => '?',
        };
        write!(f, "{sign} {}", self.path)?;
        if let Some(to) = &self.to {
            write!(f, " -> {to}")?;
        }
        Ok(())
    }
}

/// A snapshot. Its name can differ between the sites.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotId {
    /// Its name at the site that reports.
    pub name: String,
    /// Its identity, in hexadecimal digits.
    pub uuid: String,
}

impl From<&Version> for SnapshotId {
    fn from(version: &Version) -> Self {
        SnapshotId {
            name: version.name.clone(),
            uuid: hex(&version.uuid),
        }
    }
}

/// The output of `pulsar receive --state --json`. The daemon of another site reads it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetReport {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The snapshot of the last complete stream.
    pub current: Option<SnapshotId>,
    /// The stream that has arrived in part.
    pub partial: Option<PartialStream>,
    /// The snapshots from which a stream can start, if the target is on Pulsar.
    pub snapshots: Vec<SnapshotId>,
    /// Whether the target lacks files that it has refused.
    #[serde(default)]
    pub has_gaps: bool,
    /// The versions of the stream that it reads. A target that reads only version 1 may omit them.
    // Window rc.4: its replication falls back to version 1 without this.
    #[serde(default)]
    pub versions: Vec<u32>,
    /// How the copy falls short of its snapshot.
    #[serde(default)]
    pub flaws: Flaws,
    /// The number of files and directories that it asks for, and that no stream has tried since.
    #[serde(default)]
    pub pending: u64,
    /// Whether a stream in place was dropped, and has left it between two snapshots.
    #[serde(default)]
    pub is_torn: bool,
    /// The snapshot with which a repair has compared it, if that is not the current one. The next
    /// stream must start there.
    #[serde(default)]
    pub compared: Option<SnapshotId>,
    /// Its exclusions.
    #[serde(default)]
    pub exclude: Exclusions,
    /// Whether the directory can take a copy.
    #[serde(default)]
    pub place: Option<super::replicas::PlaceReport>,
    /// Whether the receiver takes `--every-s` and `--preview`, and keeps what a stream replaces in
    /// the copy of another file system.
    // Window rc.4: its replication asks for no preview without this.
    #[serde(default)]
    pub knows_previews: bool,
    /// The identity of the file system that has filled it, if a stream has told that.
    #[serde(default)]
    pub source: Option<String>,
    /// The time of its current snapshot, in seconds since 1970.
    #[serde(default)]
    pub as_of: Option<u64>,
    /// Whether it moves files aside even while it is torn, unless the stream is forced. A source
    /// refuses a target without this, because that is older than 1.0.0-rc.4.
    #[serde(default)]
    pub keeps_when_torn: bool,
}

impl TargetReport {
    /// The target, if it is a whole file system of Pulsar.
    pub fn site(&self) -> Option<&super::replicas::SiteReport> {
        self.place
            .as_ref()
            .filter(|place| place.is_root)?
            .site
            .as_ref()
    }
}

/// How a copy falls short of its snapshot. Each count covers the whole copy, and not only the last
/// run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Flaws {
    /// The files that the target has refused, or that the source cannot read. Each run tries them
    /// again.
    pub skipped: u64,
    /// The first few of them.
    pub first_skipped: Vec<FlawedFile>,
    /// Those of them that the source cannot read.
    pub unreadable: u64,
    /// The files without their owner or group.
    pub refused_owners: u64,
    /// The files without some access list, extended attribute or flag.
    pub refused_attributes: u64,
    /// The differences that a run or `replicate verify` has found, and that nothing has mended yet.
    pub differences: u64,
    /// The first few of them.
    pub first_differences: Vec<FlawedFile>,
    /// The files that the receiver has moved to `.pulsar-receive/aside`. They leave the copy whole.
    pub moved_aside: u64,
}

impl Flaws {
    /// Whether the copy equals its snapshot, as far as anybody knows.
    pub fn is_whole(&self) -> bool {
        [
            self.skipped,
            self.refused_owners,
            self.refused_attributes,
            self.differences,
        ] == [0; 4]
    }
}

impl std::fmt::Display for FlawedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Another machine has written both.
        write!(
            f,
            "{}: {}",
            self.path.replace(char::is_control, "?"),
            self.reason.replace(char::is_control, "?")
        )
    }
}

/// A file that a copy lacks, or that differs there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlawedFile {
    /// The path within the copy. Unprintable bytes are escaped, and a long path is shortened.
    pub path: String,
    /// The error, or the kind of difference.
    pub reason: String,
}

/// A stream that has arrived in part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialStream {
    /// The snapshot from which it starts, unless it is a whole stream.
    pub from: Option<SnapshotId>,
    /// The snapshot to which it leads.
    pub to: SnapshotId,
    /// The argument of `pulsar send --resume`.
    pub position: u64,
    /// Its version. A target that reads only version 1 may omit it.
    #[serde(default)]
    pub version: Option<u32>,
    /// Whether it waits in the staging directory, so that the copy still has its last whole state.
    #[serde(default)]
    pub is_staged: bool,
    /// Whether it has stopped for lack of space.
    #[serde(default)]
    pub is_full: bool,
}

/// One line of `pulsar replicate status`. Times are seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// Name of the file system.
    pub fs: String,
    /// The address of the copy.
    pub target: String,
    /// The node that runs it while it is up.
    pub node: String,
    /// The interval between two runs.
    pub every_s: u64,
    /// The time of the snapshot that the target has.
    pub as_of: Option<u64>,
    /// The time until the next run is due.
    pub next_in_s: u64,
    /// The size of the last good run's stream.
    pub last_bytes: Option<u64>,
    /// The duration of that run.
    pub last_s: Option<u64>,
    /// Why the runs since then have failed, or that the target has gaps, or both.
    pub failure: Option<String>,
    /// The state of the copy.
    #[serde(flatten)]
    pub health: super::replicas::Health,
    /// The options of the replication.
    #[serde(default)]
    pub options: cluster::config::ReplicaOptions,
    /// Whether its node has left the cluster, and no other one has taken it over.
    #[serde(default)]
    pub is_stranded: bool,
    /// Whether the target has answered none of the running daemons. It may have taken over.
    #[serde(default)]
    pub is_unchecked: bool,
    /// Whether the target lacks files that it has refused.
    #[serde(default)]
    pub has_gaps: bool,
    /// The run or the comparison that is under way.
    #[serde(default)]
    pub run: Option<RunStatus>,
}

/// A run or a comparison of a replication that has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunStatus {
    /// The node that carries it out.
    pub node: String,
    /// The time since its beginning.
    pub running_s: u64,
    /// The time since its last progress, if it stalls.
    pub stalled_s: Option<u64>,
    /// Whether it waits for the link or the target, and not for the source.
    pub waits_for_target: bool,
}
