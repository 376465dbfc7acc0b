//! Finds the leaked blocks and nameless inodes that the repair after a revert needs.
//!
//! A revert can undo one half of a change whose blocks lie in several mirrors:
//! - The split of a leaf loses the records of the right half, if the parent reverts and the trimmed
//!   left half does not. The tree is then valid, but lacks blocks or names.
//! - A run that reaches into the range of the next leaf loses its end, if only one of the two
//!   leaves reverts.
//! - A relocation loses its new blocks, while the records that point to them stay.
//!
//! In all cases the tags and the parent records still say where each piece belongs.
//!
//! Invariant: these functions change nothing, and find nothing while all copies are current and no
//! revert awaits its repair.
//!
//! Excludes: the proof that a block is leaked (`gc`), and the new tree (`repair`).

use crate::error::{Result, present};
use crate::ops::FileSystem;
use crate::store::archive::marked_for;
use crate::store::inode::{FileKind, Ino, Inode, Parent};
use crate::store::sweep::{NO_OWNER, TAGS_MAX};
use crate::store::transaction::Source;
use crate::store::{btree, directory, extent};
use cluster::{BLOCK_SIZE, BlockNo};
use sld::{Disk, Extent, Kind, Mode, Tag, TokenSet, each_dated_tag};
use std::collections::{BTreeMap, BTreeSet};

/// The birth in tags that older programs have written.
const BIRTH_UNKNOWN: u32 = 1;

/// The limit below which all marks in the generations of inodes lie.
pub(super) fn marks_limit(disk: &dyn Disk) -> u64 {
    (u64::from(disk.snapshots().made.0) + 1).next_power_of_two()
}

/// Whether a tag names this inode, and not an earlier one with the same number whose blocks a crash
/// has leaked. An inode that a repair has replaced may have a mark in its generation.
pub(super) fn is_own_tag(inode: &Inode, tag: Tag, marks_limit: u64) -> bool {
    tag.birth == BIRTH_UNKNOWN || u64::from(marked_for(inode.generation, tag).0) < marks_limit
}

/// Whether a revert may have undone half of a split in a tree that somebody needs. A tree that
/// consists of its root reverts as a whole.
fn may_be_torn(disk: &dyn Disk, inode: &Inode) -> bool {
    let has_leaves = inode.root().is_ok_and(|root| root.level() > 0);
    has_leaves && !inode.is_orphan() && disk.awaits_repair()
}

/// The number of a file's first blocks among which a revert may have left false holes.
pub(super) fn blocks_in_doubt(disk: &dyn Disk, inode: &Inode) -> u64 {
    if may_be_torn(disk, inode) {
        inode.size.div_ceil(BLOCK_SIZE as u64)
    } else {
        0
    }
}

/// Whether a tag names a data block of this inode.
fn is_own_data(disk: &dyn Disk, inode: &Inode, tag: Tag) -> bool {
    tag.kind == Kind::Data && is_own_tag(inode, tag, marks_limit(disk))
}

/// Reads the counters of blocks in portions, because leaks mostly come in long runs.
#[derive(Default)]
struct Counters {
    known: BTreeMap<BlockNo, u64>,
}

impl Counters {
    /// The counter of the first of these blocks; `None` if its tag is lost.
    async fn of_first(&mut self, disk: &dyn Disk, blocks: Extent) -> Result<Option<u64>> {
        if !self.known.contains_key(&blocks.start) {
            let portion = Extent {
                start: blocks.start,
                len: blocks.len.min(TAGS_MAX),
            };
            let tags = each_dated_tag(disk, portion).await?;
            self.known.clear();
            for (block, dated) in portion.blocks().zip(tags) {
                self.known
                    .extend(dated.map(|(_, counter)| (block, counter)));
            }
        }
        Ok(self.known.get(&blocks.start).copied())
    }
}

impl FileSystem {
    /// Takes the token of a file with a tree, and loads it. Returns `None` for other owners.
    async fn file_with_tree(&self, owner: Ino) -> Result<Option<(TokenSet, Inode)>> {
        if owner == NO_OWNER {
            return Ok(None);
        }
        let tokens = self.tokens(&[(owner.object(), Mode::Shared)]).await?;
        let inode = present(self.load_tagged(owner).await)?;
        let file = inode.filter(|inode| inode.kind() == FileKind::File && inode.root().is_ok());
        Ok(file.map(|inode| (tokens, inode)))
    }

    /// Whether one of these leaked blocks lies in a hole that a revert may have caused.
    pub(super) async fn has_false_holes(
        &self,
        owner: Ino,
        leaks: &[(BlockNo, Tag)],
    ) -> Result<bool> {
        let disk = self.disk();
        if leaks.is_empty() || !disk.awaits_repair() {
            return Ok(false);
        }
        let Some((_tokens, inode)) = self.file_with_tree(owner).await? else {
            return Ok(false);
        };

        let in_doubt = blocks_in_doubt(disk, &inode);
        for (_, tag) in leaks {
            if tag.offset >= in_doubt || !is_own_data(disk, &inode, *tag) {
                continue;
            }
            let leaf = btree::leaf(Source::disk(disk), &inode, tag.offset).await?;
            let run = extent::next(Source::disk(disk), &inode, tag.offset).await?;
            let is_in_hole = run.is_none_or(|run| run.at > tag.offset);
            let is_at_edge = leaf.ends_before(tag.offset) || leaf.begins_after(tag.offset);
            if is_in_hole && is_at_edge {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a revert may have cut off the missing entry of a parent record. Such a name lies
    /// beyond the last key of the trimmed leaf, and is older than that leaf. The caller must hold
    /// the directory's token.
    pub(super) async fn is_name_cut_off(&self, record: Parent) -> Result<bool> {
        if !self.disk().awaits_repair() {
            return Ok(false);
        }
        let source = Source::disk(self.disk());
        let dir = self.load(source, Ino(record.dir)).await?;
        if !dir.is_directory() || !may_be_torn(self.disk(), &dir) {
            return Ok(false);
        }

        let leaf = btree::leaf(source, &dir, record.hash).await?;
        let is_beyond = leaf.ends_before(record.hash);
        Ok(is_beyond && record.seq <= directory::counter(&dir, &leaf)?)
    }

    /// The leaked blocks whose place a newer block has taken, which a stale copy may lack. The
    /// leaks must be in order, and in one mirror.
    pub(super) async fn needed_by_stale_copies(
        &self,
        owner: Ino,
        leaks: &[(BlockNo, Tag)],
    ) -> Result<BTreeSet<BlockNo>> {
        let disk = self.disk();
        let mut needed = BTreeSet::new();
        let Some((last, _)) = leaks.last().filter(|_| disk.has_older_copy()) else {
            return Ok(needed);
        };
        let Some((_tokens, inode)) = self.file_with_tree(owner).await? else {
            return Ok(needed);
        };

        let mut of_leaks = Counters::default();
        let mut of_file = Counters::default();
        for (block, tag) in leaks {
            if !is_own_data(disk, &inode, *tag) {
                continue;
            }
            let run = extent::next(Source::disk(disk), &inode, tag.offset).await?;
            let run = run.filter(|run| run.at <= tag.offset);
            let Some(successors) = run.and_then(|run| run.clip(tag.offset, u64::MAX)) else {
                continue;
            };

            let later_leaks = Extent {
                start: *block,
                len: last.index - block.index + 1,
            };
            let leak = of_leaks.of_first(disk, later_leaks).await?;
            let successor = of_file.of_first(disk, successors.extent()).await?;
            if successor.is_none() || leak <= successor {
                needed.insert(*block);
            }
        }
        Ok(needed)
    }
}
