//! The protocol between commands and the daemon of their machine, over a unix socket (mode 0600).
//! The request is one line of JSON, and so is each answer. The last answer is one for which
//! [`Answer::is_last`] holds. A mount request carries the descriptor of /dev/fuse (SCM_RIGHTS).
//!
//! Invariants: a request has at most [`REQUEST_BYTES_MAX`]. Only root and the daemon's own user get
//! an answer. A client never waits longer than its timeout, whatever the daemon does.
//!
//! A second, public socket gives all users the status and their own quotas. They cannot use up the
//! connections of the first one.

pub mod client;
pub mod disks;
pub mod server;
pub mod transfer;

use cluster::config::{Choice, Class};
use reports::answer::{Answer, DrainTarget, FsSetting, ProbeScope, TaskAction};
use reports::hurt::OlderVersions;
use reports::quotas::QuotaOrder;
use reports::snapshots::SnapshotOrder;
use reports::status::SCHEMA_VERSION;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The beginning of the answer to a request that the daemon cannot decode. Clients of other
/// versions depend on it.
// Window rc.4: its commands search an error for these words.
const NOT_UNDERSTOOD: &str = "pulsard did not understand the request";

/// The longest request line. The longest file of `pulsar apply` must fit.
pub const REQUEST_BYTES_MAX: usize = 1 << 20;

/// The public socket that belongs to a control socket.
fn public_socket(control: &Path) -> PathBuf {
    control.with_extension("public.sock")
}

/// A request from a command to the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Check that the daemon answers.
    Ping,
    /// Get the status report.
    Status,
    /// Get the events after number `since`. With `follow`, later events follow until the client
    /// disconnects.
    Events {
        /// The newest event that the client has; 0 for all that are kept.
        since: u64,
        /// Whether to wait for more.
        follow: bool,
    },
    /// Create a join token that is valid for a day.
    Token,
    /// Create a join token with an expiry and an optional limit on its uses.
    TokenMake {
        /// The token's lifetime in seconds.
        valid_s: u64,
        /// How many machines can join with it; `None` for any number.
        uses: Option<u32>,
    },
    /// List the tokens that can still be used.
    TokenList,
    /// Make a join token invalid.
    TokenRevoke {
        /// The token, or its id as in `TokenList`; `None` for all.
        token: Option<String>,
    },
    /// Prepare a disk or file and add it to the cluster.
    DiskAdd {
        /// The device or file.
        path: PathBuf,
        /// Size of a file to create; `None` for a device or an existing file.
        size_bytes: Option<u64>,
        /// Whether the daemon may erase existing data on the disk.
        #[serde(default)]
        overwrite: bool,
        /// Whether to create a sparse file instead of reserving its space.
        #[serde(default)]
        sparse: bool,
        /// The class of the disk; `None` lets the node guess. See `KnowsClasses`.
        #[serde(default)]
        class: Option<Class>,
    },
    /// Replace a failed disk. The new disk is prepared first, unless it is a disk of this node
    /// already.
    DiskReplace {
        /// The failed disk.
        old: u32,
        /// The device or file.
        path: PathBuf,
        /// Size of a file to create; `None` for a device or an existing file.
        size_bytes: Option<u64>,
        /// Whether the daemon may erase existing data on the disk.
        #[serde(default)]
        overwrite: bool,
        /// Whether to create a sparse file instead of reserving its space.
        #[serde(default)]
        sparse: bool,
        /// The class of the disk; `None` lets the node guess. See `KnowsClasses`.
        #[serde(default)]
        class: Option<Class>,
    },
    /// Remove a node from the cluster.
    NodeRemove {
        /// Name or id of the node to remove.
        node: String,
        /// Whether older copies may replace current ones that only this node has.
        accept_loss: bool,
        /// Only report the consequences.
        dry_run: bool,
        /// Cancel an earlier request: the node stays.
        cancel: bool,
    },
    /// Remove a disk from the cluster.
    DiskRemove {
        /// Id of the disk to remove.
        disk: u32,
        /// Whether the cluster may give up the writes that only this disk has.
        #[serde(default)]
        accept_loss: bool,
        /// Only report the consequences.
        dry_run: bool,
        /// Cancel an earlier request: the disk stays.
        cancel: bool,
    },
    /// Move all copies off a node or a disk, which stays in the cluster.
    Drain {
        /// The node or the disk.
        target: DrainTarget,
        /// Only report the consequences.
        dry_run: bool,
        /// End the drain: the node or disk takes copies again.
        cancel: bool,
    },
    /// Take over a disk of another node, with its contents.
    DiskAdopt {
        /// The device or file.
        path: PathBuf,
    },
    /// Report the consequences of `DiskAdopt`.
    // Window rc.4: it would ignore a flag there, and adopt the disk.
    DiskAdoptDryRun {
        /// The device or file.
        path: PathBuf,
    },
    /// Let a disk of this node use all of its enlarged device.
    DiskGrow {
        /// The disk's number.
        disk: u32,
    },
    /// Correct the class of a disk.
    DiskSetClass {
        /// The disk's number.
        disk: u32,
        /// Its class from now on.
        class: Class,
        /// Only report the consequences.
        dry_run: bool,
    },
    /// Wait until the nodes have reported the classes of their disks.
    KnowsClasses,
    /// Add, move or replace the fronts of disks.
    Fronts(disks::FrontOrder),
    /// Delete a file system.
    FsDelete {
        /// Name of the file system to delete.
        fs: String,
        /// Only report the consequences.
        dry_run: bool,
    },
    /// Choose between the diverged copies of a file system.
    FsResolve {
        /// Name of the file system.
        fs: String,
        /// The node whose copies stay.
        keep: String,
        /// Only report what would be lost.
        dry_run: bool,
    },
    /// Grow a file system into free space.
    FsGrow {
        /// Name of the file system to grow.
        fs: String,
        /// Usable size to add; `None` for all free space.
        size_bytes: Option<u64>,
        /// Only report the new size.
        dry_run: bool,
    },
    /// Change a file system.
    FsSet {
        /// Name of the file system.
        fs: String,
        /// The change.
        setting: FsSetting,
        /// Only report the consequences.
        dry_run: bool,
    },
    /// Give the empty mirrors of a file system back to the pool.
    FsTrim {
        /// Name of the file system.
        fs: String,
        /// Only report how much would go back.
        dry_run: bool,
    },
    /// Empty the sparsely used regions of a file system.
    FsCompact(String, reports::compaction::CompactionOrder),
    /// Control the moves that even out the nodes and their disks.
    Balance(TaskAction),
    /// Create a file system.
    Mkfs(MkfsOrder),
    /// Create a file system that spreads its copies by this key.
    // Window rc.4: it would ignore a field of `Mkfs` for that.
    MkfsWithSpread(MkfsOrder, String),
    /// Set labels of a node.
    NodeLabel {
        /// Name or id of the node.
        node: String,
        /// Each key with its value; `None` removes the label.
        labels: Vec<(String, Option<String>)>,
    },
    /// Serve a file system on the descriptor of /dev/fuse that comes with this request.
    Mount {
        /// Name of the file system.
        fs: String,
        /// The mount point.
        dir: PathBuf,
        /// Its mount options. The next daemon mounts it again with these.
        options: Vec<String>,
        /// Whether the mount has a hidden root. The command attaches such a mount while it waits
        /// for the answer.
        #[serde(default)]
        hidden_root: bool,
    },
    /// A mount follows, so clean up after unmounts.
    // Window rc.4: it knows this request only by this name.
    KnowsHiddenRoots,
    /// Join the descriptor of /dev/fuse that comes with this request to the connection of an
    /// earlier mount, if there is one.
    ShareMount {
        /// Name of the file system.
        fs: String,
    },
    /// Report a further mount of that connection.
    FurtherMount {
        /// The id of the connection.
        connection: Option<u64>,
        /// The mount point.
        dir: PathBuf,
        /// Its mount options.
        options: Vec<String>,
        /// Its `major:minor`.
        device: String,
    },
    /// Report that the options of a mount have changed.
    Remount {
        /// The mount point.
        dir: PathBuf,
        /// All its current options.
        options: Vec<String>,
    },
    /// Control the collector of leaked blocks.
    Gc {
        /// Name of the file system.
        fs: String,
        /// Whether to start, stop or query the collector.
        action: TaskAction,
        /// Only report what would be freed.
        dry_run: bool,
    },
    /// Control the scrub, which reads all copies and repairs damaged ones.
    Scrub {
        /// Whether to start, stop or query the scrub.
        action: TaskAction,
    },
    /// Pause the scrubs, or resume them.
    PauseScrub {
        /// Whether they are paused from now on.
        paused: bool,
    },
    /// Check a file system in use.
    Fsck {
        /// Name of the file system.
        fs: String,
        /// Whether to repair damage where possible. Otherwise nothing changes.
        #[serde(default)]
        repair: bool,
        /// Only report the repairs.
        #[serde(default)]
        dry_run: bool,
        /// Without a choice, a repair refuses to destroy older versions of lost metadata.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        older: Option<OlderVersions>,
    },
    /// Report what this node has done since its daemon started.
    Work,
    /// Count the calls of each program, or report the busiest.
    Programs {
        /// The order for each node.
        order: reports::programs::ProgramOrder,
        /// Whether the other nodes get it too.
        all: bool,
    },
    /// List the file locks of all nodes.
    Locks,
    /// List the losses of all nodes.
    Losses,
    /// Acknowledge the losses of all nodes.
    AcknowledgeLosses,
    /// Let the voters continue that wait for an absent node after a cold start.
    Proceed,
    /// List the commands and the problems of the past.
    History {
        /// The age of the oldest entry to list; `None` for all.
        since_s: Option<u64>,
    },
    /// Change, report or test the alerts.
    Alerts(reports::alerts::AlertOrder),
    /// Change or report the services.
    Services(services::admin::Order),
    /// Change or report the snapshots of the file system with this name.
    Snapshots(String, SnapshotOrder),
    /// Change or report the quotas of the file system with this name.
    Quotas(String, QuotaOrder),
    /// Change or report what the drivers of the volumes share.
    Volumes(reports::volumes::VolumeOrder),
    /// Read the setting `allow` again.
    RenewConsent,
    /// Flush all data that programs on this node have written.
    Sync,
    /// Like `Sync`, but give up if the cluster cannot write, and leave the reports of losses to the
    /// programs.
    FlushIfPossible,
    /// Wait a limited time for the absent nodes that a restart would cost their unwritten changes.
    WaitForAbsent,
    /// Let the running nodes read some of their disks.
    ProbeDisks(ProbeScope),
    /// Restart the daemon, and keep its mounts alive. On success the connection closes without an
    /// answer.
    Restart,
    /// Wait until the daemon serves the mounts that it has inherited.
    Resumed,
    /// Stop the daemon cleanly: it flushes its data, and releases its tokens. Its mounts stay.
    Stop,
    /// Compare snapshots, send them, or replicate them.
    Transfer(transfer::Order),
    /// Change or report the tenancies in the file system with this name.
    Tenancies(String, reports::tenancies::TenancyOrder),
    /// Report the programs of this node that need a restart.
    Broken {
        /// Whether further reports follow until the client disconnects.
        follow: bool,
    },
    /// Change the timings of the cluster, or only report them.
    Timings(Option<crate::settings::Timings>),
    /// Change the priority of background work, or only report it.
    Priority(Option<cluster::config::Priority>),
    /// Change the settings of the healing.
    Heal {
        /// Whether new stand-ins begin; `None` leaves that as it is.
        enabled: Option<bool>,
        /// How long a copy must be absent before it gets one, likewise.
        wait_s: Option<u32>,
    },
    /// Report the address on which the daemon listens.
    Address,
    /// Look for a peer at another address than the recorded one, too.
    LookFor {
        /// Id of the peer.
        node: u32,
        /// A numeric address with its port.
        address: String,
    },
    /// Stop the programs of all nodes, and power their machines off.
    Shutdown,
    /// Make, change or remove the mount of a file server.
    Borders(reports::borders::BorderOrder),
}

impl Request {
    /// Whether the public socket answers it.
    fn is_public(&self) -> bool {
        matches!(
            self,
            Request::Status | Request::Quotas(_, QuotaOrder::List(_))
        )
    }
}

/// A file system to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MkfsOrder {
    /// Name of the new file system.
    pub name: String,
    /// Copies of every block.
    pub copies: u8,
    /// Usable size; `None` for all free space.
    pub size_bytes: Option<u64>,
    /// Whether to leave space on the other nodes to replace the copies of a lost one.
    #[serde(default)]
    pub spare: bool,
    /// Whether to take the space at once. Otherwise the size is a limit.
    #[serde(default)]
    pub reserve: bool,
    /// The classes of its disks. See [`Request::KnowsClasses`].
    #[serde(default)]
    pub choice: Choice,
}

/// The wire format of a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RequestLine {
    /// See [`SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The request that this line carries.
    pub request: Request,
}

impl RequestLine {
    /// Wraps a request.
    pub fn new(request: Request) -> Self {
        RequestLine {
            schema_version: SCHEMA_VERSION,
            request,
        }
    }
}

/// The wire format of an answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AnswerLine {
    /// See [`SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The answer that this line carries.
    pub answer: Answer,
}
