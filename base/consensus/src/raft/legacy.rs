//! The parts of snapshots and entries that come from releases before the last one.

use cluster::config::Level;
use raft::eraftpb::{ConfChange, ConfChangeSingle, ConfChangeV2};

/// The levels that have a feature bit in a snapshot, from the lowest bit up. The sections name each
/// higher level.
pub(super) const LEVELS_WITH_BITS: [Level; 4] =
    [Level::old(1), Level::old(2), Level::old(3), Level::old(4)];

/// The feature bits of a level.
pub(super) fn bits_of(level: Level) -> u64 {
    let reached = LEVELS_WITH_BITS.iter().filter(|own| level >= **own);
    (1 << reached.count()) - 1
}

/// Converts the older encoding of a change to the newer one.
pub(super) fn upgrade(change: &ConfChange) -> ConfChangeV2 {
    let single = ConfChangeSingle {
        change_type: change.change_type,
        node_id: change.node_id,
        ..ConfChangeSingle::default()
    };
    ConfChangeV2 {
        changes: vec![single].into(),
        ..ConfChangeV2::default()
    }
}
