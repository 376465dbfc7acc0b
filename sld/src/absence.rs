//! Helps an absent node to keep its changes and locks when it returns. Pure.
//!
//! It remembers what it has used (`last_uses`) and locked (`grants`), and leaves the latter to its
//! next daemon (`record`). For a minute it stays out of the absent node's way (`courtesy`).
//!
//! Excludes: the absent node's own part (`shell::parking` and `shell::returning`).

mod courtesy;
mod grants;
mod last_uses;
mod record;

pub use courtesy::{COURTESY_TIME, Courtesy};
pub use grants::{Grant, GrantSet, Granted};
pub use last_uses::LastUses;
pub(crate) use record::GrantRecord;
pub use record::{GrantStore, MemoryGrants};

use crate::api::ObjectId;
use cluster::node::Predecessor;
use cluster::{Config, Epoch, Incarnation, NodeId};
use mirror::Completion;
use serde::{Deserialize, Serialize};

/// The question of a node that returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedAfter {
    /// The node that asks.
    pub node: NodeId,
    /// The last epoch in which it was a member.
    pub epoch: Epoch,
    /// The objects and regions of its unwritten changes.
    pub objects: Vec<ObjectId>,
}

/// One node's answer to [`UsedAfter`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Used {
    /// Those of the objects that it has used after the epoch.
    pub objects: Vec<ObjectId>,
    /// The writes of the asking node that its disks have seen.
    pub completions: Vec<Completion>,
    /// The regions among `objects` that it has not leased anew after the epoch. So it has allocated
    /// no inode there whose token the asking node had.
    #[serde(default)]
    pub old_leases: Vec<ObjectId>,
}

/// The number of nodes that have left the cluster for good. No node can ask these any more.
pub(crate) fn removed_nodes(config: &Config) -> u64 {
    u64::from(config.next.node).saturating_sub(config.nodes.len() as u64)
}

/// The epoch with which a new daemon's tables begin. A node that has never been a member has used
/// nothing, so it can also answer for the time before it has joined.
pub(crate) fn first_known(first: Epoch, predecessor: Option<Predecessor>) -> Epoch {
    let nobody = Predecessor {
        incarnation: Incarnation(0),
        recovered: Epoch(0),
    };
    if predecessor == Some(nobody) {
        Epoch(1)
    } else {
        first
    }
}
