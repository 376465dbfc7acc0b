//! Sums the blocks that only snapshots hold. It reads without tokens, so running changes make the
//! sums approximate.

use super::expire::with_past;
use super::{REQUEST_INODES, preloaded};
use crate::error::Result;
use crate::ops::{FileSystem, load_even_removed, owned_blocks};
use crate::store::history::{History, Record};
use crate::store::inode::Ino;
use crate::store::transaction::Source;
use crate::upkeep::check::{Progress, damage};
use crate::upkeep::sweep::Changed;
use cluster::config::{SnapshotPoint, Snapshots};
use cluster::{BoxFuture, VecSet};
use std::collections::{BTreeMap, BTreeSet};

/// The numbers of blocks that ranges of snapshots hold.
#[derive(Clone, Debug, Default)]
pub struct Held(BTreeMap<(SnapshotPoint, SnapshotPoint), u64>);

impl Held {
    fn add(&mut self, first: SnapshotPoint, last: SnapshotPoint, blocks: u64) {
        *self.0.entry((first, last)).or_default() += blocks;
    }

    /// The number of blocks that the deletion of some snapshots would free.
    pub fn freed_by(&self, deleted: &VecSet<SnapshotPoint>, snapshots: &Snapshots) -> u64 {
        let is_freed = |(first, last): (SnapshotPoint, SnapshotPoint)| {
            let mut holders = snapshots
                .shown()
                .map(|held| held.number)
                .filter(|held| (first..=last).contains(held))
                .peekable();
            holders.peek().is_some() && holders.all(|holder| deleted.contains(&holder))
        };
        self.0
            .iter()
            .filter(|(range, _)| is_freed(**range))
            .map(|(_, blocks)| blocks)
            .sum()
    }

    async fn add_inode(&mut self, source: Source<'_>, ino: Ino) -> Result<()> {
        let inode = load_even_removed(source, ino).await?;
        let first = inode.age.born.next();
        if let Some(until) = inode.age.until {
            // A crash may have left its count wrong, and no collector corrects that any more.
            self.add(
                first,
                until,
                owned_blocks(source, &inode)
                    .await?
                    .map_or(inode.blocks, |owned| owned.len() as u64)
                    + 1,
            );
        }

        let Some(history) = History::of(source, &inode).await? else {
            return Ok(());
        };

        let mut last = inode.age.since;
        let mut add = |record: Record| {
            last = last.max(record.last);
            self.add(
                record.first,
                record.last,
                record.owned(ino).map_or(0, |(blocks, _)| blocks.len.into()),
            );
        };
        history.visit(source, 0..u64::MAX, &mut add).await?;
        self.add(first, last, history.nodes(source).await?.len() as u64);
        Ok(())
    }
}

impl FileSystem {
    /// Finds out what the snapshots hold.
    pub fn held<'a>(&'a self, progress: Progress<'a>) -> BoxFuture<'a, Result<Held>> {
        Box::pin(async move {
            let Some(counter) = self
                .disk()
                .snapshots()
                .all
                .first()
                .map(|oldest| oldest.counter)
            else {
                return Ok(Held::default());
            };

            let mut changed = Changed::after(self.disk(), counter);
            let mut inodes = BTreeSet::new();
            let mut held = Held::default();
            while let Some(batch) = changed.next(self.disk()).await? {
                let (done, total) = changed.progress();
                progress("searching for changes", done, total);
                inodes.extend(with_past(&batch));
            }

            let inodes = Vec::from_iter(inodes);
            for (done, some) in (0..)
                .step_by(REQUEST_INODES)
                .zip(inodes.chunks(REQUEST_INODES))
            {
                progress("counting blocks", done, inodes.len() as u64);
                let stored = preloaded(self.shared_disk(), some).await;
                for ino in some {
                    // `fsck` reports the damage.
                    let _ = damage(held.add_inode(Source::disk(&stored), *ino).await)?;
                }
            }

            Ok(held)
        })
    }
}
