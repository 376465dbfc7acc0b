//! Describes this node's unfinished work, and counts its steps. The daemon looks for stalls in
//! these figures.

use cluster::{DiskId, MirrorId, NodeId, VecMap, VecSet};

/// The unfinished work of the mirror layer on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The disks that the oldest write of some mirror waits for.
    pub awaited: VecSet<DiskId>,
    /// The mirrors that have writes waiting, but no copy that may take them.
    pub unreachable: VecSet<MirrorId>,
    /// How many writes of this node each disk has made durable.
    pub written: VecMap<DiskId, u64>,
    /// Whether one of these disks has said that it is slow.
    pub has_slow_disks: bool,
    /// For each disk of this node and each writer: a number that grows while the disk works, and
    /// groups of that writer wait there.
    pub strides: VecMap<(DiskId, NodeId), u64>,
    /// How many replies with blocks this node has got while the mirrors recovered.
    pub compared: u64,
    /// How many pieces of vacated areas this node has examined, cleared or discarded.
    pub cleared: u64,
}
