//! Keeps a snapshot from the blocks of the mirrors that have missed it.
//!
//! A copy that was stale at a snapshot point can take over in a revert. Its blocks are then older
//! than those of the snapshot, but their tags fit. The configuration records such a [`Lapse`].
//!
//! Invariant: a snapshot gets such a block, or its copy, only if an inode outside the lapse proves
//! that nothing has changed it since before the lapse.
//!
//! Excludes: which snapshots lie in a lapse (`cluster::config`).

use super::{AsOf, Read};
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, first_block};
use crate::store::inode::{Age, Ino};
use crate::store::sweep::Changed;
use crate::store::transaction::read_each;
use cluster::config::{Lapse, Snapshot, SnapshotPoint};
use cluster::{BlockNo, BoxFuture, Epoch, MirrorId, VecSet};
use sld::{Block, DiskError, Kind, ObjectId};
use std::collections::BTreeMap;

/// Why nobody can restore or compare a snapshot that lies in a lapse.
pub const HAS_LAPSED: &str = "a revert has gone back to copies that were stale when the snapshot \
    was taken, so it cannot be restored or compared; copy its readable files out of .snapshots";

impl AsOf {
    /// Fails those of some reads that a lapse may have falsified.
    pub(super) async fn refuse_lapsed(
        &self,
        blocks: &[(ObjectId, BlockNo)],
        results: &mut [Read<Block>],
    ) -> Read<()> {
        let snapshots = self.disk.snapshots();
        let lapses = Vec::from_iter(snapshots.lapses.of(self.snapshot.number));
        let last_whole_in = |block: BlockNo| {
            let has_block = |lapse: &&&Lapse| lapse.mirrors.contains(&block.mirror);
            lapses
                .iter()
                .filter(has_block)
                .map(|lapse| lapse.whole)
                .min()
        };

        let mut last_changes = BTreeMap::new();
        for (&(object, block), result) in blocks.iter().zip(results) {
            let ObjectId::Inode(ino) = object else {
                continue;
            };
            let Some(whole) = last_whole_in(block) else {
                continue;
            };
            // The superblock never changes.
            if block.index == 0 && first_block(&*self.disk) == Ok(block) {
                continue;
            }

            let ino = Ino(ino);
            if last_whole_in(ino.block()).is_none() && !last_changes.contains_key(&ino) {
                last_changes.insert(ino, self.last_change_of(ino).await?);
            }
            let last_change = last_changes.get(&ino).copied().flatten();
            if last_change.is_none_or(|since| since >= whole) {
                *result = Err(DiskError::Corrupt(block));
            }
        }
        Ok(())
    }

    /// The last snapshot point before the inode got the state that this snapshot has.
    async fn last_change_of(&self, ino: Ino) -> Read<Option<SnapshotPoint>> {
        let own = [(ino.object(), ino.block())];
        let read = self.by_tags(&own).await?.pop().and_then(Read::ok);
        Ok(read.map(|block| Age::of(&block).since))
    }
}

impl FileSystem {
    /// Fails for a snapshot in a lapse. It has lost changes together with their records, so a
    /// comparison would take those files for unchanged.
    ///
    /// # Errors
    /// [`HAS_LAPSED`].
    pub fn require_no_lapse(&self, snapshot: &Snapshot) -> Result<()> {
        if self.disk().snapshots().lapses.contain(snapshot.number) {
            return Err(FsError::Invalid(HAS_LAPSED));
        }
        Ok(())
    }

    /// The highest counter that some mirrors have from an epoch or an earlier one. It is 0 if none
    /// is newer than the oldest snapshot.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn last_counter_in<'a>(
        &'a self,
        mirrors: &'a VecSet<MirrorId>,
        epoch: Epoch,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let disk = self.disk();
            let Some(oldest) = disk.snapshots().all.first().map(|first| first.counter) else {
                return Ok(0);
            };

            let mut highest = 0;
            let mut changed = Changed::after(disk, oldest);
            while let Some(mut batch) = changed.next(disk).await? {
                // Early data can pass the commit barrier, so its counter proves nothing.
                batch.retain(|(block, tag)| {
                    mirrors.contains(&block.mirror) && !matches!(tag.kind, Kind::Data | Kind::Kept)
                });
                for some in batch.chunks(super::REQUEST_INODES) {
                    let blocks = Vec::from_iter(some.iter().map(|(block, _)| *block));
                    for read in read_each(disk, &blocks).await?.iter().flatten() {
                        if read.version.epoch() <= epoch {
                            highest = highest.max(read.version.counter());
                        }
                    }
                }
            }
            Ok(highest)
        })
    }
}
