//! Gives each block one owner again after a revert.
//!
//! A block that an inode gives up under a snapshot passes to a record of its archive. If a revert
//! brings the inode's pointer back, both claim the block, and its next removal adds a second
//! record. The expiry would then free it twice, and the second time it may hold other data.

use super::inodes::commit;
use super::{Change, IsWhole, Tried};
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, Locks, attribute_blocks, load_even_removed};
use crate::store::archive::{Archive, ArchivePlace, Record, WINDOW, end_of_window, window_of};
use crate::store::inode::{FileKind, Ino, Inode};
use crate::store::sweep::Changed;
use crate::store::transaction::{Duty, Source};
use crate::store::{btree, extent};
use crate::upkeep::check::{Progress, damage};
use cluster::BlockNo;
use sld::{After, Extent, Kind, Mode};
use std::collections::{BTreeMap, BTreeSet};

/// The blocks that a record calls its own, although the inode itself points to them. Only damage or
/// a reverted copy causes that.
pub(crate) async fn parts_in_use(
    source: Source<'_>,
    inode: &Inode,
    record: &Record,
) -> Result<Vec<Extent>> {
    let block = record.blocks.start;
    let has_tree = inode.root().is_ok();
    let is_used = match record.kind {
        _ if record.place != ArchivePlace::Stays => false,
        Kind::Data if has_tree && inode.kind() == FileKind::File => {
            let end = record.offset.saturating_add(record.blocks.len.into());
            let runs = extent::map(source, inode, record.offset, end).await?;
            let parts = runs.iter().filter_map(|run| run.part_in(record.blocks));
            return Ok(parts.map(|part| part.extent()).collect());
        }
        Kind::Directory | Kind::Extents if has_tree => {
            let path = btree::path(source, inode, record.offset).await?;
            path.contains(&block)
        }
        Kind::Attribute => {
            inode.overflow.contains(&block.pack())
                || attribute_blocks(source, inode).await?.contains(&block)
        }
        _ => false,
    };
    Ok(Vec::from_iter(is_used.then_some(record.blocks)))
}

/// The records of one window whose claims overlap each other or the inode's own.
struct Conflict {
    keys: Vec<u64>,
    /// The records that take their place.
    settled: Vec<Record>,
}

/// Examines the records of blocks that stay, within one window.
async fn conflict_in(
    source: Source<'_>,
    inode: &Inode,
    archive: &Archive,
    window: Extent,
) -> Result<Option<Conflict>> {
    let mut records = archive.overlapping(source, window).await?;
    records.retain(|(_, record)| record.place == ArchivePlace::Stays);

    let mut in_use = BTreeSet::new();
    let mut claims = BTreeMap::<BlockNo, Record>::new();
    let mut has_overlap = false;
    for (_, record) in &records {
        let parts = parts_in_use(source, inode, record).await?;
        in_use.extend(parts.into_iter().flat_map(Extent::blocks));

        for (start, n) in record.blocks.blocks().zip(0..) {
            let mut claim = Record {
                blocks: Extent { start, len: 1 },
                offset: record.offset.wrapping_add(n),
                ..*record
            };
            if let Some(other) = claims.get(&start) {
                has_overlap = true;
                claim.first = claim.first.min(other.first);
                claim.last = claim.last.max(other.last);
            }
            claims.insert(start, claim);
        }
    }
    if !has_overlap && in_use.is_empty() {
        return Ok(None);
    }

    let mut settled = Vec::<Record>::new();
    for (_, claim) in claims.iter().filter(|(block, _)| !in_use.contains(block)) {
        let last = settled.last_mut().filter(|last| last.last == claim.last);
        if !last.is_some_and(|last| last.absorb(claim)) {
            settled.push(*claim);
        }
    }
    let keys = Vec::from_iter(records.iter().map(|(key, _)| *key));
    Ok(Some(Conflict { keys, settled }))
}

impl FileSystem {
    /// Settles the claims of all archives. The live structures must be repaired. Returns the
    /// inodes for which the space has not sufficed.
    pub(super) async fn settle_claims(
        &self,
        is_whole: IsWhole<'_>,
        progress: Progress<'_>,
    ) -> Result<Vec<Tried>> {
        let mut failed = Vec::new();
        let mut all = Changed::after(self.disk(), 0);
        while let Some(batch) = all.next(self.disk()).await? {
            let (done, total) = all.progress();
            progress("checking the histories", done, total);
            for (_, tag) in batch {
                if (tag.kind, tag.offset) != (Kind::Archive, 0) {
                    continue;
                }
                // The check reports a damaged archive, and a full file system must open again.
                let ino = Ino(tag.owner);
                match damage(self.settle_claims_of(ino, is_whole).await) {
                    Err(error @ FsError::NoSpace) => {
                        failed.push((ino, Change::Archive, Err(error)))
                    }
                    settled => drop(settled?),
                }
            }
        }
        Ok(failed)
    }

    async fn settle_claims_of(&self, ino: Ino, is_whole: IsWhole<'_>) -> Result<()> {
        let mut from = 0;
        loop {
            let mut locks = Locks::new([(ino.object(), Mode::Exclusive)]);
            let mut work = self.begin_for(Duty::Bare, &mut locks).await?;
            let inode = load_even_removed(work.tx.source(), ino).await?;
            let Some(mut archive) = Archive::of(work.tx.source(), &inode).await? else {
                return Ok(());
            };
            let Some((key, record)) = archive.records(work.tx.source(), from, 1).await?.pop()
            else {
                return Ok(());
            };

            let window = Extent {
                start: window_of(record.blocks.start),
                len: WINDOW,
            };
            if let Some(conflict) = conflict_in(work.tx.source(), &inode, &archive, window).await? {
                // After a crash in between, the blocks have leaked, and the collector records them.
                let mut gone = Vec::new();
                for key in conflict.keys {
                    let removal = btree::remove(&mut work.tx, &mut archive, key, &[]).await?;
                    gone.extend(removal.map(After::Write));
                }
                for record in &conflict.settled {
                    archive.add(&mut work.tx, record, &gone).await?;
                }
                commit(work, is_whole).await?;
            }

            from = end_of_window(key);
            if from == u64::MAX {
                return Ok(());
            }
        }
    }
}
