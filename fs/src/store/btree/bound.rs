//! A node's *bound*: the end of its range, as the node itself stores it.
//!
//! A revert can undo the parent's half of a split and keep the trimmed node. The tree is then
//! valid, but the keys of the other half look like holes or missing names. The bound shows that:
//! such a *torn* node ends before the range that its parent gives it.
//!
//! Nodes that earlier releases have written have no bound. Such a release would keep the bound of a
//! node that takes over a range, and that node would look torn. So an offline repair of its disks
//! stores none ([`sld::Disk::stores_bounds`]).
//!
//! Excludes: who refuses a torn node ([`sld::Disk::refuses_torn_trees`]).

use super::{Host, MEND_MAX, Node, PathNode, readable, write_node};
use crate::error::Result;
use crate::store::format::{BOUNDED_AT, NODE_AT, NODE_LEN, get_u64, put_u64};
use crate::store::transaction::Transaction;

/// The number of bytes that a bound takes.
pub(super) const LEN: usize = 8;

/// The cause in the error of a reader that has met a torn node.
pub(crate) const TORN: &str = "a revert may have cut off contents here";

/// Adds a bound to the block of a node. Only a node that an older program has filled lacks the
/// space, and then stays without one.
pub(super) fn store(block: &mut [u8], node: &Node, bound: u64) {
    let mut gap = node.gap();
    if gap.len() < LEN {
        let compact = node.resized(NODE_LEN);
        block[NODE_AT..].copy_from_slice(compact.bytes());
        gap = compact.gap();
    }

    if gap.len() >= LEN {
        block[BOUNDED_AT] = 1;
        put_u64(block, NODE_AT + gap.start, bound);
    }
}

/// The bound in a block. `node` is that block's node, before any change.
pub(super) fn of(block: &[u8], node: &Node) -> Option<u64> {
    let gap = node.gap();
    let is_stored = block[BOUNDED_AT] == 1 && gap.len() >= LEN;
    is_stored.then(|| get_u64(block, NODE_AT + gap.start))
}

/// Like [`of`], but only if the bound lies below the end of the node's range.
pub(super) fn below(block: &[u8], node: &Node, high: Option<u64>) -> Option<u64> {
    of(block, node).filter(|bound| high.is_none_or(|high| *bound < high))
}

/// Gives some torn nodes the ranges that their parents name. The caller must have put the lost keys
/// back. Returns the number of nodes; 0 if none is left.
pub(crate) async fn widen_torn(tx: &mut Transaction<'_>, host: &mut Host) -> Result<usize> {
    let mut count = 0;
    let mut pending = vec![PathNode::root(host.root()?.clone())];
    while let Some(mut step) = pending.pop().filter(|_| count < MEND_MAX) {
        for index in 0..step.child_count() {
            pending.extend(readable(tx.source(), host, &step, index).await?);
        }
        if step.torn_at.take().is_some() {
            write_node(tx, host, &step, &[]);
            count += 1;
        }
    }
    Ok(count)
}
