//! Gives a large overwrite new blocks, so that the disks write its data once instead of twice.
//!
//! Invariants:
//! - The operation writes the data, then the tree, and frees the old blocks last. So after a crash,
//!   each block of the file is the old or the new one. The same holds after a revert, because the
//!   old blocks stay if a copy may lack the new ones (`WriteClass::FreeAfterMove`).
//! - Only written blocks relocate. Holes and reserved blocks get their data directly anyway.
//! - Relocation is only a shortcut. If it fails, the write stays in place.
//!
//! Excludes: when the disks gain from it (`sld::Disk::should_relocate`), and the change of the tree
//! (`put`).

use super::{BS, blocks_of};
use crate::store::extent::{self, Run};
use crate::store::inode::{Body, Inode};
use crate::store::transaction::{Source, Transaction};
use crate::{FileSystem, Result};
use cluster::BlockNo;
use sld::Extent;
use std::ops::Range;

/// A shorter write would leave a file in too many fragments.
const RELOCATED_MIN: u64 = 256 << 10;

/// The blocks of a file that a write should leave.
#[derive(Clone, Copy)]
pub(super) struct Relocation {
    /// The first of them within the file, and on the disk.
    first: u64,
    old: BlockNo,
    count: u32,
}

impl Relocation {
    /// Allocates the new blocks. Returns no run if the disk has none to spare.
    pub(super) async fn allocate(self, tx: &mut Transaction<'_>, inode: &Inode) -> Vec<Run> {
        let extents = tx.alloc_to_relocate(inode.object(), self.old, self.count);
        Run::in_sequence(self.first, &extents.await)
    }
}

impl FileSystem {
    /// Decides whether a write of these bytes should get new blocks. The caller must hold the
    /// file's token.
    pub(super) async fn plan_relocation(
        &self,
        inode: &Inode,
        bytes: &Range<u64>,
    ) -> Result<Option<Relocation>> {
        let is_large = bytes.end - bytes.start >= RELOCATED_MIN;
        if !is_large || bytes.end > inode.size || !matches!(inode.body, Body::Tree(_)) {
            return Ok(None);
        }

        // A block that two writes share relocates with the first of them. So a stream of unaligned
        // writes leaves no single blocks behind.
        let first = blocks_of(bytes.start);
        let end = blocks_of(bytes.end);
        let runs = extent::map(Source::disk(self.disk()), inode, bytes.start / BS, end).await?;
        let written = runs.iter().filter(|run| !run.unwritten);
        let written_count: u64 = written.map(|run| u64::from(run.len)).sum();
        if written_count < end - bytes.start / BS {
            return Ok(None);
        }

        let leaving = runs.iter().filter_map(|run| run.clip(first, end));
        let old = Vec::from_iter(leaving.map(|run| run.extent()));
        if !self.disk().should_relocate(inode.object(), &old) {
            return Ok(None);
        }

        // After a revert that undoes the new blocks, the repair cannot give the file those that a
        // snapshot has taken over.
        let may_be_old = |blocks: &Extent| !self.disk().maybe_old(*blocks).is_empty();
        if self.is_older_than_a_snapshot(inode) && old.iter().any(may_be_old) {
            return Ok(None);
        }
        Ok(Some(Relocation {
            first,
            old: old[0].start,
            count: (end - first) as u32,
        }))
    }
}
