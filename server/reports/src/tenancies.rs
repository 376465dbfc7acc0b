//! The orders and the reports of tenancies, and the report of a node's broken programs.

pub use cluster::config::{Access, TenancyStanding};

use super::losses::BlockReason;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// An order for this node's tenancies in one file system. Each can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TenancyOrder {
    /// Take one, unless a node that is up is in the way. Nodes that are down lose theirs.
    Take {
        /// The inode number of a directory that has a quota of its own, and none inside.
        dir: u64,
        /// Tells the users of this node apart.
        user: String,
        /// Whom it keeps out.
        access: Access,
        /// The process with which it ends. Without one it lasts until the next boot.
        pid: Option<u32>,
    },
    /// End the fence of a regained one. The caller must have ended the programs that ran before it
    /// was regained.
    Lift {
        /// The directory's inode number.
        dir: u64,
        /// The `user` of the order `Take`.
        user: String,
    },
    /// Flush, and end those of a user, with their fences.
    Release {
        /// The directory's inode number; `None` for all.
        dir: Option<u64>,
        /// The `user` of the order `Take`.
        user: String,
    },
    /// Report those of all nodes.
    List,
    /// Take one of no directory. It keeps nobody out and has no fence, but each later tenant sees
    /// it. Its inode number is 0.
    Announce {
        /// The text for those tenants.
        user: String,
        /// The process with which it ends.
        pid: u32,
    },
}

/// One node's right to use a directory, for one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenancyStatus {
    /// The directory's inode number.
    pub dir: u64,
    /// The name of its node.
    pub node: String,
    /// Whether that is the node which reports.
    pub is_here: bool,
    /// Whether that node is up.
    pub is_up: bool,
    /// The text that tells the users of its node apart.
    pub user: String,
    /// Whom it keeps out.
    pub access: Access,
    /// Whether it has had a gap.
    pub standing: TenancyStanding,
}

/// The answer to a [`TenancyOrder`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenancyList {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// Those of the order's directory, or all for a list.
    pub tenancies: Vec<TenancyStatus>,
    /// Those that have kept the caller out. Nothing has changed in that case.
    pub in_the_way: Vec<TenancyStatus>,
    /// Whether this node's programs may change nothing in the directory.
    pub is_fenced: bool,
}

/// Everything on one node that keeps programs from working until somebody restarts them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Broken {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// Whether another report follows.
    pub more: bool,
    /// The running processes that have lost data or locks.
    pub programs: Vec<BrokenProgram>,
    /// The control groups that have got a refusal for such a reason within the last minute. The
    /// process may have ended.
    pub refused_groups: Vec<RefusedGroup>,
    /// The tenancies with a fence, each with its file system.
    pub tenancies: Vec<(String, TenancyStatus)>,
    /// The mounts that the daemon serves. A bind mount of any other one is dead.
    pub mounts: Vec<LiveMount>,
    /// Whether the daemon has yet to take mounts over from its predecessor.
    pub is_restoring: bool,
}

/// A process whose calls a mount refuses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokenProgram {
    /// The file system.
    pub fs: String,
    /// The process.
    pub pid: u32,
    /// The name of its program, with unprintable bytes escaped.
    pub command: String,
    /// The path of its control group, unless that is the root or the daemon's.
    pub control_group: Option<String>,
    /// Why the mount refuses its calls.
    pub reason: BlockReason,
    /// Whether the mount has already refused a call of its program.
    pub was_refused: bool,
}

/// A control group whose call a mount has refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedGroup {
    /// The file system.
    pub fs: String,
    /// The group's path.
    pub control_group: String,
    /// The time since the daemon has noticed its last refusal.
    pub age_ms: u64,
}

/// A mount that the daemon serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveMount {
    /// The file system.
    pub fs: String,
    /// The mount point.
    pub dir: PathBuf,
    /// Its `major:minor`.
    pub device: String,
    /// When it has last returned from a stop, in milliseconds since the boot. The files that were
    /// open then return errors.
    #[serde(default)]
    pub resumed_at_ms: Option<u64>,
}
