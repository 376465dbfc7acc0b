//! The orders that concern comparisons, streams, restores and replications.

use cluster::config::ReplicaOptions;
use fs::transfer::record::{Path, Subject};
use fs::transfer::{Exclusions, Scope};
use serde::{Deserialize, Serialize};

/// The beginning of the error of a stream whose reader has closed its end. The control socket
/// carries only this sentence.
// Window rc.4: its commands search an error for these words.
pub(crate) const READER_GONE: &str = "the receiver has gone";

/// A request about streams. `fs` is the name of a file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Compare two states of a file system.
    Diff {
        /// The file system.
        fs: String,
        /// The names of the two snapshots. `None` stands for the present.
        sides: (Option<String>, Option<String>),
        /// The part to compare.
        scope: Scope,
    },
    /// Like `SendSteps`, without exclusions.
    // Window rc.4: its `pulsar send` gives this order.
    Send {
        /// The file system.
        fs: String,
        /// The snapshot that the receiver has.
        from: Option<String>,
        /// The snapshot to send.
        to: String,
        /// The part to send, if the user has chosen one.
        scope: Option<Scope>,
        /// The number of records that the receiver has.
        position: u64,
    },
    /// Find the part of a snapshot that a restore of this path covers.
    Locate {
        /// The file system.
        fs: String,
        /// The snapshot's name.
        snapshot: String,
        /// The path within the file system.
        path: Path,
    },
    /// Restore a part of a snapshot.
    Restore {
        /// The file system.
        fs: String,
        /// The details.
        order: RestoreOrder,
    },
    /// List the snapshots from which a stream into a directory can start.
    Bases {
        /// The file system.
        fs: String,
        /// The directory.
        dir: Path,
    },
    /// Take the snapshot of a stream that has arrived in a directory. The answer is its name.
    Received {
        /// The file system.
        fs: String,
        /// The directory.
        dir: Path,
        /// The stream's subject.
        subject: Subject,
    },
    /// Add a replication, or change it. This node becomes the one that runs it.
    // Window rc.4: its command sends this for a replication without options.
    Add {
        /// The file system.
        fs: String,
        /// The address of the copy.
        target: String,
        /// The interval between two runs, unless it stays.
        every_s: Option<u64>,
        /// The command that replaces `ssh`, unless it stays.
        ssh: Option<String>,
    },
    /// End a replication.
    Remove {
        /// The file system.
        fs: String,
        /// The address of the copy.
        target: String,
    },
    /// Run a replication now.
    Run {
        /// The file system.
        fs: String,
        /// The address of the copy.
        target: String,
        /// Whether the run may undo foreign changes there, skip refused files, or fill a target
        /// that has lost all.
        force: bool,
    },
    /// Report the replications.
    Status,
    /// Like `Add`, with all options.
    Replicate {
        /// The file system.
        fs: String,
        /// The arguments.
        wish: Wish,
    },
    /// Make a file system a replica, and send its last changes.
    Demote {
        /// The file system.
        fs: String,
    },
    /// Report or change the role of a file system.
    Role {
        /// The file system.
        fs: String,
        /// The request.
        order: RoleOrder,
    },
    /// Report the roles of all file systems.
    Roles,
    /// Write a stream to the socket that comes with this request. The answer is a warning, or
    /// empty.
    SendSteps {
        /// The file system.
        fs: String,
        /// The snapshot that the receiver has, and the one to send.
        sides: (Option<String>, String),
        /// The part to send, if the user has chosen one.
        scope: Option<Scope>,
        /// Its exclusions.
        exclude: Exclusions,
        /// The number of steps that the receiver has.
        position: u64,
    },
    /// Compare the copy of a replication with its snapshot.
    Verify {
        /// The file system.
        fs: String,
        /// The address of the copy.
        target: String,
    },
    /// Compare the copy of a replication, and run it with all that differs.
    Repair {
        /// The file system.
        fs: String,
        /// The address of the copy.
        target: String,
        /// Whether the target may lose files that a loss at the source has hurt.
        #[serde(default)]
        discards: bool,
    },
    /// Say what an order would overwrite or stop, and change nothing.
    Preview(Box<Order>),
    /// Count the changes of a directory since a snapshot.
    Changes {
        /// The file system.
        fs: String,
        /// The snapshot's name.
        snapshot: String,
        /// The directory.
        dir: Path,
    },
    /// Report the last revert of a file system.
    LastRevert {
        /// The file system.
        fs: String,
    },
    /// Hold a snapshot for a clone, until the socket that comes with this request closes.
    Hold {
        /// The file system.
        fs: String,
        /// The snapshot's name.
        snapshot: String,
    },
    /// Fail if a program locks, writes or runs one of some files, which a restore would replace.
    RequireUnused {
        /// The file system.
        fs: String,
        /// The inode numbers of the files.
        files: std::collections::BTreeSet<u64>,
    },
    /// Like `Hold`, for a restore, so that no administrator deletes the snapshot. The daemon
    /// closes its end after the release. The answer is a warning, or empty.
    HoldForRestore {
        /// The file system.
        fs: String,
        /// The snapshot's name.
        snapshot: String,
    },
    /// Find a live directory, without following a link.
    FindDirectory {
        /// The file system.
        fs: String,
        /// The path within the file system.
        path: Path,
    },
    /// Like [`Order::FindDirectory`], but in a snapshot, and for a file of any type.
    FindInSnapshot {
        /// The file system.
        fs: String,
        /// The name of the snapshot.
        snapshot: String,
        /// The path within the file system.
        path: Path,
    },
}

/// The arguments of `pulsar replicate add`. An omitted option stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wish {
    /// The address of the copy.
    pub target: String,
    /// The interval between two runs.
    pub every_s: Option<u64>,
    /// The command that replaces `ssh`.
    pub ssh: Option<String>,
    /// The other options.
    pub options: ReplicaOptions,
    /// Whether the omitted options return to their defaults.
    pub reset: bool,
    /// Whether the runs stage their streams again.
    pub stages: bool,
    /// The state of the target.
    pub start: Start,
    /// Whether the first run may replace the work of a site that has taken over, or the copy of
    /// another file system.
    #[serde(default)]
    pub discards: bool,
}

/// How a replication begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Start {
    /// The target is empty, or has a snapshot of the source.
    #[default]
    Plain,
    /// Others have filled the target.
    Adopt,
    /// The target has been the source.
    Reverse,
}

/// A restore, or only its plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreOrder {
    /// The snapshot's name.
    pub snapshot: String,
    /// The part to restore.
    pub scope: Scope,
    /// Whether a snapshot keeps the present.
    pub saves: bool,
    /// Whether the files stay as they are.
    pub only_plans: bool,
    /// Whether the snapshot of the present never expires, because a stream overwrites its work.
    #[serde(default)]
    pub keeps_forever: bool,
    /// What happens if programs use the files that would change.
    #[serde(default)]
    pub beside_programs: BesidePrograms,
    /// Whether it refuses if the files that come back cannot get new change times.
    #[serde(default)]
    pub needs_new_times: bool,
    /// The printable paths that the same command restores next. They count as interrupted from this
    /// order's first change on.
    #[serde(default)]
    pub later_paths: Vec<String>,
}

/// What a restore does if a program locks, writes or runs a file that it would change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BesidePrograms {
    /// It refuses, and names the flag that overrides that.
    #[default]
    Refuse,
    /// It refuses. The receiver of a stream has no such flag.
    RefuseForStream,
    /// It does not look.
    Proceed,
}

/// A request about the role of a file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoleOrder {
    /// Describe it for another site.
    Describe,
    /// Let the maker of the socket that comes with this request write into the root. The daemon
    /// closes its end when that is over.
    Admit(Applicant),
    /// Refuse the source of a replica, and admit the maker of the socket instead. A copy without a
    /// role becomes a replica first.
    BeginPromotion,
    /// Make a replica writable as it is. The answer is empty if it is none.
    Promote,
    /// Let a replica expect a stream at this interval, in seconds.
    Expect(u64),
    /// Let a replica expect no further stream.
    Retire,
    /// Do nothing.
    // Window rc.4: its receiver asks for the deletion of snapshots before each stream.
    MakeSpace(u64),
}

/// A receiver that wants to write into the root of a file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    /// The identity of the snapshot on which its stream builds.
    pub base: Option<[u8; 16]>,
    /// The identity of the stream's snapshot, if a replication begins with it in an empty file
    /// system.
    pub first: Option<[u8; 16]>,
    /// Whether it may undo foreign changes.
    pub force: bool,
    /// Whether its login may only receive.
    pub is_restricted: bool,
}
