//! Finds the snapshots that lack a part of an inode for good.
//!
//! A program can overwrite a lost block, and a repair can replace a lost inode. The disks are
//! healthy afterwards, but the snapshots have got no copy. Only the inode's archive shows that.

use super::damage;
use crate::error::Result;
use crate::ops::{FileSystem, load_even_removed};
use crate::store::archive::{Archive, ArchivePlace, Record};
use crate::store::inode::{Ino, Inode, LOST_PAST};
use crate::store::transaction::Source;
use cluster::BlockNo;
use cluster::config::{InodePlace, SnapshotPoint, Snapshots};
use sld::{Kind, Mode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The suspected gaps of one inode.
pub(super) struct SnapshotGaps {
    ino: Ino,
    place: InodePlace,
    snapshots: Arc<Snapshots>,
    /// The snapshots that need a copy of the inode's own block, and have shown none so far.
    without_inode: BTreeSet<SnapshotPoint>,
    /// One lost block of each snapshot that has any.
    lost: BTreeMap<SnapshotPoint, BlockNo>,
}

impl SnapshotGaps {
    pub(super) fn new(inode: &Inode, snapshots: Arc<Snapshots>) -> Self {
        let mut without_inode = BTreeSet::new();
        if inode.age.since > inode.age.born && !inode.is_quota_file() {
            for snapshot in &snapshots.all {
                // An inode that has moved may have changed outside the snapshot's scope.
                let needs_it = snapshot.surely_covers(inode.place())
                    || inode.flags & LOST_PAST != 0 && snapshot.covers(inode.place());
                let is_older = (inode.age.born.next()..=inode.age.since).contains(&snapshot.number);
                if needs_it && is_older {
                    without_inode.insert(snapshot.number);
                }
            }
        }
        SnapshotGaps {
            ino: inode.ino,
            place: inode.place(),
            snapshots,
            without_inode,
            lost: BTreeMap::new(),
        }
    }

    /// Takes note of a record of the inode's archive.
    pub(super) fn add(&mut self, record: &Record) {
        if record.place == ArchivePlace::Lost && record.repair_mark().is_none() {
            let served = record.first..=record.last;
            for number in self.snapshots.covering(self.place, served) {
                self.lost.insert(number, record.blocks.start);
            }
        } else if record.kind == Kind::Inode {
            self.without_inode.retain(|number| !record.serves(*number));
        }
    }

    /// Returns the snapshots that really lack a block. The survey takes no tokens, so a change in
    /// progress can look like a gap.
    pub(super) async fn confirm(mut self, fs: &FileSystem) -> Result<BTreeSet<SnapshotPoint>> {
        for number in &self.without_inode {
            self.lost.entry(*number).or_insert(self.ino.block());
        }
        if self.lost.is_empty() {
            return Ok(BTreeSet::new());
        }

        // The rest of the check reports an inode or an archive that cannot be read.
        Ok(damage(self.without_copies(fs).await)?.unwrap_or_default())
    }

    async fn without_copies(&self, fs: &FileSystem) -> Result<BTreeSet<SnapshotPoint>> {
        let _tokens = fs.tokens(&[(self.ino.object(), Mode::Shared)]).await?;
        let source = Source::disk(fs.disk());
        let inode = load_even_removed(source, self.ino).await?;
        let archive = Archive::of(source, &inode).await?;

        let mut confirmed = BTreeSet::new();
        for (&number, &block) in &self.lost {
            let has_copy = match &archive {
                Some(archive) => archive.copies(source, &[block], number).await?[0].is_some(),
                None => false,
            };
            if !has_copy && number > inode.age.born {
                confirmed.insert(number);
            }
        }
        Ok(confirmed)
    }
}
