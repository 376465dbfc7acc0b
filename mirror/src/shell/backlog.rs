//! What this node's writes wait for, and counters that grow while its other work advances. The daemon looks for stalls in them.

use cluster::{DiskId, MirrorId};
use std::collections::{BTreeMap, BTreeSet};

/// The unfinished work of the mirror layer on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The disks that the oldest write of some mirror waits for.
    pub awaited: BTreeSet<DiskId>,
    /// The mirrors that have writes waiting, but no copy that may take them.
    pub unreachable: BTreeSet<MirrorId>,
    /// How many writes of this node each disk has made durable.
    pub written: BTreeMap<DiskId, u64>,
    /// How many replies with blocks this node has got while the mirrors recovered.
    pub compared: u64,
    /// How many pieces of vacated areas this node has examined, cleared or discarded.
    pub cleared: u64,
}
