//! The B+tree of directories, extents and archives: `u64` keys, short values, and a root that its
//! [`Host`] keeps.
//!
//! Invariants:
//! - A leaf's newest version is never durable before the path that leads to it. So a write that
//!   must come after an entry only needs to come after the entry's leaf. To ensure this, each
//!   structural change writes the changed nodes once more, after the pointers to them.
//! - A split becomes durable in this order: the new right node, the parent's pointer, the trimmed
//!   left node. Readers ignore a node's keys outside the range that its parent gives it.
//! - When entries move, their new node comes after the one that held them. So whatever had to be
//!   durable before an entry still is.
//! - A node's block is freed after nothing durable points to it. The range of a removed node goes
//!   to its right sibling, or to the left one if the node was its parent's last. Stale entries in
//!   the left sibling, and in the nodes at its right edge, are trimmed first.
//! - A node's [`bound`] is never below the end of its range, except after a revert.
//! - `aux` never shrinks for any key. Before a node is unlinked, its `aux` goes to the root, and
//!   the root's `aux` counts for all nodes.
//!
//! Excludes: the meaning of keys and values; tokens (the caller holds the inode's, exclusively for
//! changes).

mod bound;
mod branches;
mod cursor;
mod node;

pub(crate) use bound::{TORN, widen_torn};
pub(crate) use branches::{Branch, branches};
pub(crate) use cursor::Cursor;
pub use node::{Node, VALUE_MAX};

use super::format::{
    BODY_LEN, NODE_AT, NODE_LEN, check_header, get_u64, magic, put_header, put_u64,
};
use super::inode::Ino;
use super::transaction::{Source, Transaction};
use crate::error::{FsError, Result};
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo};
use sld::{After, Disk, Kind, ObjectId, Tag, Write, WriteId};
use std::ops::Range;

/// Maximum number of levels to follow. More levels mean a cycle of damaged pointers: 4 already hold
/// 10⁸ extents.
const LEVELS_MAX: usize = 12;

/// Maximum number of nodes in a tree. More nodes mean damaged pointers.
const BLOCKS_MAX: usize = 1 << 26;

/// Size of a value in an inner node.
const POINTER_LEN: usize = 8;

/// A node on the path from the root to a leaf.
#[derive(Clone, Debug)]
struct PathNode {
    /// `None` for the root.
    block: Option<BlockNo>,
    node: Node,
    /// Slot in the parent.
    index: usize,
    /// The node's range, as its parents give it. `high` is `None` if there is no upper end.
    low: u64,
    high: Option<u64>,
    /// The node's own [`bound`], if that lies below `high`.
    torn_at: Option<u64>,
}

impl PathNode {
    /// The first step of every path.
    fn root(node: Node) -> PathNode {
        PathNode {
            block: None,
            node,
            index: 0,
            low: 0,
            high: None,
            torn_at: None,
        }
    }

    /// Whether the node can take a value, and still has space for its bound.
    fn has_space(&self, host: &Host, key: u64, len: usize) -> bool {
        let needs_bound = self.block.is_some() && host.has_bounds();
        let stays_as_large = || {
            let old = self.node.search(key).ok();
            old.and_then(|index| self.node.value(index))
                .is_some_and(|old| old.len() >= len)
        };
        if needs_bound {
            self.node.fits(key, len + bound::LEN) || stays_as_large()
        } else {
            self.node.fits(key, len)
        }
    }

    /// The number of nodes directly below this one.
    fn child_count(&self) -> usize {
        if self.node.level() == 0 {
            0
        } else {
            self.node.len()
        }
    }

    /// The slot and the range of the child that covers a key.
    fn child_for(&self, key: u64) -> (usize, u64, Option<u64>) {
        let index = child_index(&self.node, key);
        let low = if index == 0 {
            self.low
        } else {
            self.node.key(index)
        };
        let next = (index + 1 < self.node.len()).then(|| self.node.key(index + 1));
        (index, low, lower_end(next, self.high))
    }
}

/// The lower of two ends of ranges. `None` is no end.
fn lower_end(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        _ => one.or(other),
    }
}

/// A leaf with the range of keys that it covers.
#[derive(Clone, Debug)]
pub struct Leaf {
    /// The leaf's block. If the leaf is the root, this is the inode's own block.
    pub block: BlockNo,
    /// The leaf's contents, without keys from `high` on.
    pub node: Node,
    /// Lowest key of the range.
    pub low: u64,
    /// The first key after the range; `None` if the range has no upper end.
    pub high: Option<u64>,
}

impl Leaf {
    /// Whether a key lies above all keys of the leaf.
    pub(crate) fn ends_before(&self, key: u64) -> bool {
        self.node.search(key) == Err(self.node.len())
    }

    /// Whether a key lies below all keys of the leaf, and another leaf comes before this one.
    pub(crate) fn begins_after(&self, key: u64) -> bool {
        self.low > 0 && self.node.search(key) == Err(0)
    }
}

/// Keeps the root of a tree: an inode in its body, or an archive in a block of its own.
pub trait Rooted: Send + Sync {
    /// The inode that owns the nodes, and its generation.
    fn owner(&self) -> (Ino, u64);
    /// The block with the root.
    fn home(&self) -> BlockNo;
    /// The kind in the tags of the nodes.
    fn node_kind(&self) -> Kind;
    /// Whether the nodes store their [`bound`]. A tree needs that if a lost key would look like a
    /// hole or a missing name.
    fn has_bounds(&self) -> bool;
    /// The root.
    ///
    /// # Errors
    /// `Corrupt` if there is no tree.
    fn root(&self) -> Result<&Node>;
    /// Replaces the root in memory.
    fn set_root(&mut self, root: Node);
    /// The tree has got or lost nodes.
    fn count_nodes(&mut self, more: i64);
    /// The write of the block with the root.
    fn write_root(&self, after: &[After]) -> Write;
}

/// Anything that keeps a root.
pub type Host = dyn Rooted + 'static;

impl Host {
    fn object(&self) -> ObjectId {
        self.owner().0.object()
    }

    pub(crate) fn node_tag(&self, low: u64) -> Tag {
        let (ino, generation) = self.owner();
        Tag {
            kind: self.node_kind(),
            owner: ino.0,
            offset: low,
            birth: generation as u32,
        }
    }
}

/// Decodes a node from its block.
///
/// # Errors
/// `Corrupt` if it is not a node of this inode.
pub fn decode_block(bytes: &Bytes, block: BlockNo, host: &Host) -> Result<Node> {
    let len = if block == host.home() {
        BODY_LEN
    } else {
        NODE_LEN
    };
    decode_owned(bytes, block, host.owner(), len)
}

fn decode_owned(bytes: &Bytes, block: BlockNo, owner: (Ino, u64), len: usize) -> Result<Node> {
    check_header(bytes, magic::TREE, block)?;
    if (Ino(get_u64(bytes, 16)), get_u64(bytes, 24)) != owner {
        return Err(FsError::corrupt(
            block,
            "the tree node belongs to another inode",
        ));
    }

    Node::decode(bytes.slice(NODE_AT..NODE_AT + len))
        .ok_or(FsError::corrupt(block, "the tree node is damaged"))
}

/// The generation of the inode that a block of a tree belongs to.
pub(crate) fn generation_of(bytes: &[u8], block: BlockNo) -> Option<u64> {
    check_header(bytes, magic::TREE, block)
        .ok()
        .map(|_| get_u64(bytes, 24))
}

/// Encodes a node whose range begins at `low`.
pub(super) fn encode_block(
    node: &Node,
    block: BlockNo,
    host: &Host,
    low: u64,
    bound: Option<u64>,
) -> Bytes {
    let mut bytes = Vec::with_capacity(BLOCK_SIZE);
    bytes.resize(NODE_AT, 0);
    put_header(&mut bytes, magic::TREE, host.node_kind(), block);
    let (ino, generation) = host.owner();
    put_u64(&mut bytes, 16, ino.0);
    put_u64(&mut bytes, 24, generation);
    put_u64(&mut bytes, 32, low);

    bytes.extend_from_slice(node.bytes());
    assert!(bytes.len() <= BLOCK_SIZE, "the node of {block} is too long");
    bytes.resize(BLOCK_SIZE, 0);
    if let Some(bound) = bound {
        bound::store(&mut bytes, node, bound);
    }
    Bytes::from(bytes)
}

/// The slot of an inner node that covers a key.
fn child_index(node: &Node, key: u64) -> usize {
    node.search(key).unwrap_or_else(|i| i.saturating_sub(1))
}

fn child_of(node: &Node, index: usize, at: BlockNo) -> Result<BlockNo> {
    let value = node
        .value(index)
        .filter(|v| v.len() == POINTER_LEN)
        .ok_or(FsError::corrupt(at, "damaged pointer in a tree"))?;
    Ok(BlockNo::unpack(get_u64(&value, 0)))
}

async fn descend(source: Source<'_>, host: &Host, key: u64) -> Result<Vec<PathNode>> {
    let mut path = Vec::new();
    descend_into(source, host, key, &mut path).await?;
    Ok(path)
}

/// Follows the path to a key. After an error, `path` has the nodes that were readable.
async fn descend_into(
    source: Source<'_>,
    host: &Host,
    key: u64,
    path: &mut Vec<PathNode>,
) -> Result<()> {
    path.push(PathNode::root(host.root()?.clone()));
    loop {
        let last = &path[path.len() - 1];
        let at = last.block.unwrap_or(host.home());
        if last.node.level() == 0 {
            return Ok(());
        }

        if path.len() > LEVELS_MAX || last.node.is_empty() {
            return Err(FsError::corrupt(
                at,
                "the tree's inner nodes are inconsistent",
            ));
        }

        let child = step_down(source, host, last, key).await?;
        path.push(child);
    }
}

/// Reads the child of an inner node that covers a key.
async fn step_down(
    source: Source<'_>,
    host: &Host,
    parent: &PathNode,
    key: u64,
) -> Result<PathNode> {
    let (index, low, high) = parent.child_for(key);
    let block = child_of(&parent.node, index, parent.block.unwrap_or(host.home()))?;
    let bytes = source.read(host.object(), block).await?;
    let mut node = decode_block(&bytes, block, host)?;
    if node.level() != parent.node.level() - 1 {
        return Err(FsError::corrupt(block, "a tree node at the wrong level"));
    }

    let torn_at = bound::below(&bytes, &node, high);
    if torn_at.is_some() && source.underlying().refuses_torn_trees() {
        return Err(FsError::corrupt(block, TORN));
    }

    if let Some(high) = high {
        node.truncate(high);
    }
    Ok(PathNode {
        block: Some(block),
        node,
        index,
        low,
        high,
        torn_at,
    })
}

/// The leaf that covers a key.
pub(crate) async fn leaf(source: Source<'_>, host: &Host, key: u64) -> Result<Leaf> {
    let mut path = descend(source, host, key).await?;
    let step = path.pop().ok_or(FsError::corrupt(host.home(), "no root"))?;
    Ok(Leaf {
        block: step.block.unwrap_or(host.home()),
        node: step.node,
        low: step.low,
        high: step.high,
    })
}

/// The leaf that covers a key, if its path is in memory and whole. Search it only for that key,
/// because it may still have keys beyond its range.
pub(crate) fn leaf_at_hand(
    disk: &dyn Disk,
    owner: (Ino, u64),
    root: Node,
    key: u64,
) -> Option<Node> {
    let (ino, _) = owner;
    let mut node = root;
    let mut high = None;
    while node.level() > 0 {
        let index = child_index(&node, key);
        if index + 1 < node.len() {
            high = lower_end(high, Some(node.key(index + 1)));
        }

        let block = child_of(&node, index, ino.block()).ok()?;
        let bytes = disk.try_read(ino.object(), block)?;
        let child = decode_owned(&bytes, block, owner, NODE_LEN).ok()?;
        if child.level() != node.level() - 1 || bound::below(&bytes, &child, high).is_some() {
            return None;
        }
        node = child;
    }
    Some(node)
}

/// One step of a walk over all leaves of a tree that may be damaged.
pub(crate) struct Visit {
    /// The nodes whose ranges begin at the key. So a walk gets each node once.
    pub(crate) entered: Vec<BlockNo>,
    /// The leaf, or the error that hides it.
    pub(crate) leaf: Result<Node>,
    /// Whether a node on the path has a [`bound`] below the end of its range.
    pub(crate) is_torn: bool,
    /// The key of the next step.
    pub(crate) next: Option<u64>,
}

/// Visits the leaf that covers a key. If a node on its path is damaged, the walk continues after
/// that node's range.
pub(crate) async fn visit(source: Source<'_>, host: &Host, key: u64) -> Visit {
    let mut path = Vec::new();
    let mut found = descend_into(source, host, key, &mut path).await;
    let entered = || path.iter().filter(|step| step.low == key);
    if let Some(step) = entered()
        .find(|step| (1..step.node.len()).any(|at| step.node.key(at - 1) >= step.node.key(at)))
    {
        found = Err(FsError::corrupt(
            step.block.unwrap_or(host.home()),
            "keys out of order",
        ));
    }

    let next = path.last().and_then(|last| {
        if last.node.level() == 0 {
            last.high
        } else {
            let (_, _, high) = last.child_for(key);
            high
        }
    });
    Visit {
        entered: entered().filter_map(|step| step.block).collect(),
        leaf: found.map(|()| path[path.len() - 1].node.clone()),
        is_torn: path.iter().any(|step| step.torn_at.is_some()),
        next: next.filter(|next| *next > key),
    }
}

/// The value of a key.
pub(crate) async fn get(source: Source<'_>, host: &Host, key: u64) -> Result<Option<Bytes>> {
    let leaf = leaf(source, host, key).await?;
    let Ok(index) = leaf.node.search(key) else {
        return Ok(None);
    };
    leaf.node
        .value(index)
        .map(Some)
        .ok_or(FsError::corrupt(leaf.block, "damaged slot in a tree"))
}

/// The entry with the greatest key that is at most `key`.
pub(crate) async fn floor(
    source: Source<'_>,
    host: &Host,
    mut key: u64,
) -> Result<Option<(u64, Bytes)>> {
    loop {
        let leaf = leaf(source, host, key).await?;
        let index = leaf.node.search(key).map_or_else(|i| i, |i| i + 1);
        if index > 0 && leaf.node.key(index - 1) >= leaf.low {
            let value = leaf
                .node
                .value(index - 1)
                .ok_or(FsError::corrupt(leaf.block, "damaged slot in a tree"))?;
            return Ok(Some((leaf.node.key(index - 1), value)));
        }

        if leaf.low == 0 {
            return Ok(None);
        }
        key = leaf.low - 1;
    }
}

/// Up to `max` entries with keys from `from` on, in order. Returns fewer only at the end of the
/// tree.
pub(crate) async fn range(
    source: Source<'_>,
    host: &Host,
    from: u64,
    max: usize,
) -> Result<Vec<(u64, Bytes)>> {
    range_in(source, host, from..u64::MAX, max).await
}

/// Like `range`, but ends with the leaf that covers the last of some keys.
pub(crate) async fn range_in(
    source: Source<'_>,
    host: &Host,
    keys: Range<u64>,
    max: usize,
) -> Result<Vec<(u64, Bytes)>> {
    let mut cursor = Cursor::at(source, host, keys.start).await?;
    let mut found = Vec::new();
    while found.len() < max
        && let Some(entry) = cursor.next_entry(keys.end).await?
    {
        found.push(entry);
    }
    Ok(found)
}

/// The blocks of the nodes on the path from the root to a key.
pub(crate) async fn path(source: Source<'_>, host: &Host, key: u64) -> Result<Vec<BlockNo>> {
    Ok(descend(source, host, key)
        .await?
        .iter()
        .filter_map(|step| step.block)
        .collect())
}

/// All blocks of the tree except the root's, children before their parents. The walk stops soon
/// after it has found `max` blocks.
pub(crate) async fn blocks(source: Source<'_>, host: &Host, max: usize) -> Result<Vec<BlockNo>> {
    let mut found = Vec::new();
    let mut pending = vec![(host.home(), host.root()?.clone())];
    while let Some((at, node)) = pending.pop() {
        if node.level() == 0 || found.len() > max {
            continue;
        }

        if found.len() > BLOCKS_MAX {
            return Err(FsError::corrupt(
                at,
                "the tree exceeds the maximum number of nodes",
            ));
        }

        for index in 0..node.len() {
            let block = child_of(&node, index, at)?;
            found.push(block);
            if node.level() > 1 {
                let mut child =
                    decode_block(&source.read(host.object(), block).await?, block, host)?;
                if child.level() + 1 != node.level() {
                    return Err(FsError::corrupt(block, "a tree node at the wrong level"));
                }
                // If a crash interrupted a split, pointers outside the range belong to the next
                // node.
                if index + 1 < node.len() {
                    child.truncate(node.key(index + 1));
                }
                pending.push((block, child));
            }
        }
    }

    found.reverse();
    Ok(found)
}

/// Maximum number of damaged nodes that one call of `mend` replaces.
const MEND_MAX: usize = 32;

/// Reads a child of an inner node. Returns `None` if the child is damaged.
async fn readable(
    source: Source<'_>,
    host: &Host,
    parent: &PathNode,
    index: usize,
) -> Result<Option<PathNode>> {
    let block = child_of(&parent.node, index, parent.block.unwrap_or(host.home()))?;
    let low = if index == 0 {
        parent.low
    } else {
        parent.node.key(index)
    };
    let high = if index + 1 < parent.node.len() {
        Some(parent.node.key(index + 1))
    } else {
        parent.high
    };

    let read = source.read(host.object(), block).await;
    match read.and_then(|bytes| Ok((decode_block(&bytes, block, host)?, bytes))) {
        Ok((mut node, bytes)) if node.level() + 1 == parent.node.level() => {
            let torn_at = bound::below(&bytes, &node, high);
            if let Some(high) = high {
                node.truncate(high);
            }
            Ok(Some(PathNode {
                block: Some(block),
                node,
                index,
                low,
                high,
                torn_at,
            }))
        }
        Err(error) if !error.is_damage() || matches!(error, FsError::TooNew(_)) => Err(error),
        _ => Ok(None),
    }
}

/// Counts the damaged nodes of a tree, without those below them. Also returns the highest `aux` of
/// the others.
///
/// # Errors
/// Those of the disk; `Corrupt` if a pointer makes no sense.
pub(crate) async fn damaged(source: Source<'_>, host: &Host) -> Result<(usize, u64)> {
    let mut count = 0;
    let mut aux = 0;
    let mut pending = vec![PathNode::root(host.root()?.clone())];
    while let Some(step) = pending.pop() {
        aux = aux.max(step.node.aux());
        for index in 0..step.child_count() {
            match readable(source, host, &step, index).await? {
                Some(child) => pending.push(child),
                None => count += 1,
            }
        }
    }

    Ok((count, aux))
}

/// Replaces damaged nodes by empty ones in new blocks, after `after`. The collector frees the old
/// blocks if they belong to the inode. The caller must have raised the root's `aux` above those
/// that are lost. Returns the number of replaced nodes; 0 if none is left.
///
/// # Errors
/// `NoSpace`, those of the disk, `Corrupt`. After an error the caller must not write the host.
pub(crate) async fn mend(tx: &mut Transaction<'_>, host: &mut Host, after: After) -> Result<usize> {
    let mut count = 0;
    let mut pending = vec![PathNode::root(host.root()?.clone())];
    while let Some(mut step) = pending.pop().filter(|_| count < MEND_MAX) {
        let mut leaves = Vec::new();
        let mut edges = vec![after];
        for index in 0..step.child_count() {
            if let Some(child) = readable(tx.source(), host, &step, index).await? {
                pending.push(child);
                continue;
            }

            let low = if index == 0 {
                step.low
            } else {
                step.node.key(index)
            };
            let (top, leaf) =
                empty_subtree(tx, host, step.node.level() - 1, low, &mut edges).await?;
            host.count_nodes(-1);

            let key = step.node.key(index);
            step.node.remove(key);
            step.node.insert(key, &top.pack().to_le_bytes());
            leaves.push(leaf);
            count += 1;
        }

        if !leaves.is_empty() {
            let pointers = [After::Write(write_node(tx, host, &step, &edges))];
            for leaf in leaves {
                write_node(tx, host, &leaf, &pointers);
            }
        }
    }

    Ok(count)
}

/// Writes nodes of this level and all below it, with an empty leaf at the end. Returns the
/// uppermost block and the leaf.
async fn empty_subtree(
    tx: &mut Transaction<'_>,
    host: &mut Host,
    level: u8,
    low: u64,
    edges: &mut Vec<After>,
) -> Result<(BlockNo, PathNode)> {
    let mut block = alloc_node(tx, host).await?;
    let mut node = Node::empty(0, NODE_LEN);
    node.set_aux(host.root()?.aux());
    let leaf = PathNode {
        block: Some(block),
        node,
        index: 0,
        low,
        high: None,
        torn_at: None,
    };

    edges.push(After::Write(write_node(tx, host, &leaf, &[])));
    for level in 1..=level {
        let mut node = Node::empty(level, NODE_LEN);
        node.insert(low, &block.pack().to_le_bytes());
        block = alloc_node(tx, host).await?;
        let inner = PathNode {
            block: Some(block),
            node,
            index: 0,
            low,
            high: None,
            torn_at: None,
        };
        edges.push(After::Write(write_node(tx, host, &inner, edges)));
    }

    Ok((block, leaf))
}

/// Writes a node, after `after`. The root is written as part of the inode, other nodes to their own
/// blocks.
fn write_node(
    tx: &mut Transaction<'_>,
    host: &mut Host,
    step: &PathNode,
    after: &[After],
) -> WriteId {
    match step.block {
        None => {
            host.set_root(step.node.clone());
            tx.push(host.write_root(after))
        }
        Some(block) => {
            let tag = host.node_tag(step.low);
            // A torn node stays torn until the repair has put all its keys back.
            let torn_at = step.torn_at.filter(|_| tx.disk().awaits_repair());
            let high = lower_end(step.high, torn_at);
            let high = high.filter(|_| host.has_bounds() && tx.disk().stores_bounds());
            let bytes = encode_block(&step.node, block, host, step.low, high);
            tx.write(host.object(), block, bytes, tag, after)
        }
    }
}

async fn alloc_node(tx: &mut Transaction<'_>, host: &mut Host) -> Result<BlockNo> {
    let extent = tx.alloc(Some(host.home()), 1).await?;
    host.count_nodes(1);
    Ok(extent.start)
}

/// Sets the value of a key, and raises `aux` of its leaf to at least `aux_min` in the same write.
/// This write, and those of nodes that must be split for it, come after `after`. Returns the write
/// that makes the value durable.
///
/// # Errors
/// `NoSpace`, those of the disk, `Corrupt`. After an error the host may have changed, and the
/// caller must not write it.
pub(crate) async fn insert(
    tx: &mut Transaction<'_>,
    host: &mut Host,
    key: u64,
    value: &[u8],
    aux_min: u64,
    after: &[After],
) -> Result<WriteId> {
    if value.len() > VALUE_MAX {
        return Err(FsError::NoSpace);
    }
    loop {
        let mut path = descend(tx.source(), host, key).await?;
        let last = path.len() - 1;
        let leaf = &mut path[last];
        if leaf.has_space(host, key, value.len()) {
            leaf.node.insert(key, value);
            if leaf.node.aux() < aux_min {
                leaf.node.set_aux(aux_min);
            }
            return Ok(write_node(tx, host, &path[last], after));
        }

        // Find the lowest node whose parent has space for another pointer, and split it. Then
        // search again.
        let mut at = last;
        while at > 0 {
            let separator = path[at].node.key(path[at].node.middle());
            if path[at - 1].has_space(host, separator, POINTER_LEN) {
                break;
            }
            at -= 1;
        }

        if at == 0 {
            grow(tx, host, after).await?;
        } else {
            split(tx, host, &mut path, at, key, after).await?;
        }
    }
}

/// Moves the root's contents into a new child.
async fn grow(tx: &mut Transaction<'_>, host: &mut Host, after: &[After]) -> Result<()> {
    let root = host.root()?.clone();
    if root.level() as usize >= LEVELS_MAX {
        return Err(FsError::NoSpace);
    }

    let block = alloc_node(tx, host).await?;
    let child = PathNode {
        block: Some(block),
        node: root.resized(NODE_LEN),
        index: 0,
        low: 0,
        high: None,
        torn_at: None,
    };

    // The child needs no edges to the dependencies of its entries. Readers find it only through the
    // inode's next version, which comes after the current one.
    let first = write_node(tx, host, &child, after);
    let mut node = Node::empty(root.level() + 1, BODY_LEN);
    node.set_aux(root.aux());
    node.insert(0, &block.pack().to_le_bytes());

    let mut edges = after.to_vec();
    edges.push(After::Write(first));
    let pointer = write_node(tx, host, &PathNode::root(node), &edges);

    // Write the child again, so that its newest version implies the pointer to it.
    write_node(tx, host, &child, &[After::Write(pointer)]);
    Ok(())
}

/// Splits a node whose parent has space for another pointer. The half that `key` belongs to is
/// written last, so that a following insertion into it can be merged with that write.
async fn split(
    tx: &mut Transaction<'_>,
    host: &mut Host,
    path: &mut [PathNode],
    at: usize,
    key: u64,
    after: &[After],
) -> Result<()> {
    let left_block = path[at]
        .block
        .ok_or(FsError::corrupt(host.home(), "the root has no parent"))?;
    let node = path[at].node.clone();
    if node.len() < 2 {
        return Err(FsError::corrupt(
            left_block,
            "a tree node is full with one key",
        ));
    }

    let middle = node.middle();
    let separator = node.key(middle);
    let block = alloc_node(tx, host).await?;
    let right = PathNode {
        block: Some(block),
        node: node.part(middle, node.len(), NODE_LEN),
        index: 0,
        low: separator,
        high: path[at].high,
        torn_at: path[at].torn_at,
    };

    // The left node's current version already comes after everything that its entries had to come
    // after.
    let mut edges = after.to_vec();
    edges.push(tx.after_block(left_block));
    let first = write_node(tx, host, &right, &edges);
    edges = after.to_vec();
    edges.push(After::Write(first));

    let parent = &mut path[at - 1];
    // The first slot can cover a range below its own key, and the separator can lie in that range.
    // So move the slot to the range's start.
    let first_key = parent.node.key(0);
    if first_key != parent.low
        && let Some(first) = parent.node.value(0)
    {
        parent.node.remove(first_key);
        parent.node.insert(parent.low, &first);
    }

    parent.node.insert(separator, &block.pack().to_le_bytes());
    let pointer = [After::Write(write_node(tx, host, &path[at - 1], &edges))];
    path[at].node = node.part(0, middle, NODE_LEN);
    path[at].high = Some(separator);
    if key >= separator {
        write_node(tx, host, &path[at], &pointer);
        write_node(tx, host, &right, &pointer);
    } else {
        write_node(tx, host, &right, &pointer);
        write_node(tx, host, &path[at], &pointer);
    }
    Ok(())
}

/// Removes a key, after `after`. Returns the write that makes the removal durable, or `None` if the
/// key is not there.
pub(crate) async fn remove(
    tx: &mut Transaction<'_>,
    host: &mut Host,
    key: u64,
    after: &[After],
) -> Result<Option<WriteId>> {
    let mut path = descend(tx.source(), host, key).await?;
    let last = path.len() - 1;
    if !path[last].node.remove(key) {
        return Ok(None);
    }
    if last == 0 || !path[last].node.is_empty() {
        return Ok(Some(write_node(tx, host, &path[last], after)));
    }

    // The leaf is empty. Remove it, and with it the inner nodes that have no other child.
    let mut edges = after.to_vec();
    // The leaf's own versions came after other writes (entries that moved elsewhere, removals).
    // That order must hold without the leaf.
    let leaf_block = path[last]
        .block
        .ok_or(FsError::corrupt(host.home(), "no leaf"))?;
    edges.push(tx.after_block(leaf_block));

    let mut top = last;
    while top > 1 && path[top - 1].node.len() == 1 {
        top -= 1;
    }

    let aux = path[last].node.aux();
    let mut heir = None;
    if top == 1 && path[0].node.len() == 1 {
        let mut node = Node::empty(0, BODY_LEN);
        node.set_aux(aux.max(path[0].node.aux()));
        path[0].node = node;
    } else {
        if aux > path[0].node.aux() {
            // The counter must survive the leaf, so the root gets it first.
            let mut root = host.root()?.clone();
            root.set_aux(aux);
            path[0].node.set_aux(aux);
            host.set_root(root);
            edges.push(After::Write(tx.push(host.write_root(after))));
        }

        let index = path[top].index;
        let parent_len = path[top - 1].node.len();
        if index + 1 < parent_len {
            // The right sibling takes over the range.
            let low = path[top - 1].node.key(index);
            let next = path[top - 1].node.key(index + 1);
            let pointer = path[top - 1]
                .node
                .value(index + 1)
                .ok_or(FsError::corrupt(leaf_block, "damaged parent"))?;
            let sibling = child_of(&path[top - 1].node, index + 1, leaf_block)?;
            heir = Some((sibling, Edge::Left));
            path[top - 1].node.remove(next);
            path[top - 1].node.insert(low, &pointer);
        } else {
            // The node was the last one, so the left sibling takes over the range.
            let sibling = trim_left(tx, host, &path, top, &mut edges).await?;
            heir = Some((sibling, Edge::Right));
            let low = path[top - 1].node.key(index);
            path[top - 1].node.remove(low);
        }
    }

    let unlinked = write_node(tx, host, &path[top - 1], &edges);
    if let Some((block, edge)) = heir {
        rewrite_edge(tx, host, block, edge, unlinked).await?;
    }

    let freed: Vec<BlockNo> = path[top..].iter().filter_map(|step| step.block).collect();
    for block in freed {
        tx.free(host.object(), block, &[After::Write(unlinked)]);
        host.count_nodes(-1);
    }
    Ok(Some(unlinked))
}

/// An end of a subtree.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edge {
    Left,
    Right,
}

/// Writes the nodes at the edge of a subtree once more, after its range has grown. `after` is the
/// parent's write that made it grow. The nodes' newest versions then imply that write. So an entry
/// in the new range is never durable before readers can find it.
async fn rewrite_edge(
    tx: &mut Transaction<'_>,
    host: &mut Host,
    mut block: BlockNo,
    edge: Edge,
    after: WriteId,
) -> Result<()> {
    loop {
        let bytes = tx.source().read(host.object(), block).await?;
        let node = decode_block(&bytes, block, host)?;
        let tag = host.node_tag(get_u64(&bytes, 32));
        tx.write(host.object(), block, bytes, tag, &[After::Write(after)]);
        if node.level() == 0 || node.is_empty() {
            return Ok(());
        }

        let index = match edge {
            Edge::Left => 0,
            Edge::Right => node.len() - 1,
        };
        block = child_of(&node, index, block)?;
    }
}

/// Prepares the left sibling of `path[at]` to take over that node's range. Drops the entries that
/// the sibling and the nodes at its right edge hold beyond their current range. Without this,
/// entries that an interrupted split left behind would come back. Their bounds go too, or they
/// would look torn.
async fn trim_left(
    tx: &mut Transaction<'_>,
    host: &mut Host,
    path: &[PathNode],
    at: usize,
    edges: &mut Vec<After>,
) -> Result<BlockNo> {
    let parent = &path[at - 1];
    let parent_block = parent.block.unwrap_or(host.home());
    let high = path[at].low;
    let Some(mut index) = path[at].index.checked_sub(1) else {
        return Err(FsError::corrupt(parent_block, "no sibling"));
    };

    let mut node = parent.node.clone();
    let mut low = parent.low;
    let mut above = parent_block;
    let sibling = child_of(&node, index, parent_block)?;
    loop {
        let block = child_of(&node, index, above)?;
        low = low.max(node.key(index));
        let bytes = tx.source().read(host.object(), block).await?;
        let child = decode_block(&bytes, block, host)?;
        if child.level() + 1 != node.level() {
            return Err(FsError::corrupt(block, "a tree node at the wrong level"));
        }

        let mut trimmed = child.clone();
        if trimmed.truncate(high) || bound::of(&bytes, &child).is_some() {
            let step = PathNode {
                block: Some(block),
                node: trimmed.clone(),
                index,
                low,
                high: None,
                torn_at: bound::below(&bytes, &child, Some(high)),
            };
            edges.push(After::Write(write_node(tx, host, &step, &[])));
        } else {
            // An earlier trim may not be durable yet.
            edges.push(tx.after_block(block));
        }

        if trimmed.level() == 0 || trimmed.is_empty() {
            return Ok(sibling);
        }

        index = trimmed.len() - 1;
        node = trimmed;
        above = block;
    }
}

#[cfg(test)]
mod tests;
