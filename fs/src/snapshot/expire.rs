//! Frees the blocks that only deleted snapshots needed. It needs no free block itself.
//!
//! Invariants:
//! - A block is freed after the removal of its record.
//! - A block that the live file uses is never freed, whatever a record says.
//! - A removed inode is freed once no snapshot sees it, and its history is empty.
//! - Orphans belong to the collector, unless space lacks. A program may wait for its daemon with
//!   such a file open.

use super::{REQUEST_INODES, preloaded};
use crate::error::Result;
use crate::ops::{FileSystem, Locks, load_even_removed, owned_blocks};
use crate::planted::{self, Bug};
use crate::store::btree::{self, Rooted};
use crate::store::extent::{self, RESIDUE};
use crate::store::history::{History, PORTION, Place, Record};
use crate::store::inode::{Age, FileKind, Ino, Inode, RETURNED};
use crate::store::transaction::{Duty, Source, Transaction};
use crate::upkeep::check::{Progress, damage};
use crate::upkeep::gc::{GcReport, skip_in_doubt};
use crate::upkeep::sweep::Changed;
use cluster::config::Snapshots;
use cluster::{BlockNo, BoxFuture};
use sld::{After, FlushTarget, Kind, Mode, Tag};
use std::collections::BTreeSet;

/// A sweep finishes removals if less than this part of the space is free.
const SHORT: u64 = 20;

/// The inodes that have a history or are removed, according to some tags.
pub(super) fn with_past<'a>(tagged: impl IntoIterator<Item = &'a (BlockNo, Tag)>) -> BTreeSet<Ino> {
    let past = tagged
        .into_iter()
        .filter(|(_, tag)| matches!(tag.kind, Kind::History | Kind::Removed));
    past.map(|(_, tag)| Ino(tag.owner)).collect()
}

/// Whether a removed inode can go, apart from its history.
fn is_unseen(age: Age, snapshots: &Snapshots) -> bool {
    let is_known = |until| until <= snapshots.made || planted::is(Bug::OldView);
    age.until.is_some_and(|until| {
        is_known(until) && snapshots.first_in(age.born.next()..=until).is_none()
    })
}

/// A lack of space may have kept a removal or a truncation from its end.
fn is_unfinished(inode: &Inode) -> bool {
    inode.age.until.is_none() && (inode.is_orphan() || inode.flags & RESIDUE != 0)
}

async fn has_work(
    source: Source<'_>,
    ino: Ino,
    snapshots: &Snapshots,
    finishes: bool,
) -> Result<bool> {
    let inode = load_even_removed(source, ino).await?;
    let mut needed = 0;
    let mut unneeded = 0;
    if let Some(history) = History::of(source, &inode).await? {
        let mut count = |record: Record| {
            *(if record.is_needed(snapshots) {
                &mut needed
            } else {
                &mut unneeded
            }) += 1
        };
        history.visit(source, 0..u64::MAX, &mut count).await?;
    }

    let is_surplus = unneeded > 0 || needed == 0 && inode.age.history.is_some();
    Ok(is_surplus || is_unseen(inode.age, snapshots) || finishes && is_unfinished(&inode))
}

/// Whether the inode itself points to blocks that a record calls its own. Only damage or a reverted
/// copy causes that.
async fn is_in_use(source: Source<'_>, inode: &Inode, record: &Record) -> Result<bool> {
    Ok(match record.kind {
        _ if record.place != Place::Stays || inode.root().is_err() => false,
        Kind::Data if inode.kind() == FileKind::File => {
            let runs = extent::map(
                source,
                inode,
                record.offset,
                record.offset.saturating_add(record.blocks.len.into()),
            )
            .await?;
            runs.iter().any(|run| {
                run.start < record.blocks.end() && record.blocks.start < run.extent().end()
            })
        }
        Kind::Directory | Kind::Extents => btree::path(source, inode, record.offset)
            .await?
            .contains(&record.blocks.start),
        _ => false,
    })
}

impl FileSystem {
    /// Frees the blocks of the snapshots that were deleted, from the one with this counter on.
    /// Returns the number of damaged inodes that it has skipped. The caller tells whether all nodes
    /// are up, because only those report their open files.
    pub fn expire<'a>(
        &'a self,
        counter: u64,
        are_all_up: bool,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let finishes = are_all_up
                && self
                    .disk()
                    .usage()
                    .await
                    .map(|usage| usage.free < usage.blocks / SHORT)?;
            let mut changed = Changed::after(self.disk(), counter);
            let mut skipped = 0;

            // The nodes of a large history lie in many batches, and each visit reads all of them.
            let life = self.disk().life();
            let mut large = BTreeSet::new();
            while let Some(mut batch) = changed.next(self.disk()).await? {
                batch.retain(|(_, tag)| {
                    tag.kind != Kind::History || tag.offset == 0 || large.insert(tag.owner)
                });
                let (done, total) = changed.progress();
                for some in batch.chunks(4 * REQUEST_INODES) {
                    progress("freeing blocks", done, total);
                    skipped += self.expire_inodes(with_past(some), finishes).await?;
                }
            }

            // An earlier loss of a program is no reason to sweep again.
            let _ = self.disk().flush_quietly(&[FlushTarget::All]).await;
            if self.disk().life() == life {
                Ok(skipped)
            } else {
                Err(sld::DiskError::Lost.into())
            }
        })
    }

    /// Like `expire`, but only for the removed inodes among some blocks, and for the histories
    /// whose roots are there.
    pub(crate) async fn expire_among(&self, tagged: &[(BlockNo, Tag)]) -> Result<u64> {
        self.expire_inodes(
            with_past(tagged.iter().filter(|(_, tag)| tag.offset == 0)),
            false,
        )
        .await
    }

    async fn expire_inodes(&self, inodes: BTreeSet<Ino>, finishes: bool) -> Result<u64> {
        let mut report = GcReport::default();
        for some in Vec::from_iter(inodes).chunks(REQUEST_INODES) {
            let stored = preloaded(self.shared_disk(), some).await;
            let snapshots = self.disk().snapshots();
            let mut due = Vec::new();
            for ino in some {
                due.extend(
                    (has_work(Source::disk(&stored), *ino, &snapshots, finishes).await
                        != Ok(false))
                    .then_some(*ino),
                );
            }

            self.disk().ask_ahead(&Vec::from_iter(
                due.iter().map(|ino| (ino.object(), Mode::Exclusive)),
            ));
            for ino in due {
                skip_in_doubt(
                    ino,
                    Box::pin(self.expire_inode(ino, finishes)).await,
                    &mut report,
                )?;
            }
        }

        Ok(report.skipped)
    }

    async fn expire_inode(&self, ino: Ino, finishes: bool) -> Result<()> {
        let mut from = 0;
        let inode = loop {
            let mut work = self
                .begin_for(
                    Duty::Bare,
                    &mut Locks::new([(ino.object(), Mode::Exclusive)]),
                )
                .await?;
            let mut inode = load_even_removed(work.tx.source(), ino).await?;
            let next =
                expire_portion(&mut work.tx, &mut inode, from, &self.disk().snapshots()).await?;
            work.commit_expendable().await?;
            match next {
                Some(next) => from = next,
                None => break inode,
            }
        };
        if finishes && is_unfinished(&inode) && !self.is_open(ino) {
            self.patiently(|| self.trim(ino, usize::MAX)).await?;
            self.reclaim(ino).await?;
        }

        Ok(())
    }
}

/// Removes some of an inode's unneeded records from a key on. Returns the next key, or `None` at
/// the end.
async fn expire_portion(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    from: u64,
    snapshots: &Snapshots,
) -> Result<Option<u64>> {
    let object = inode.object();
    if let Some(mut history) = History::of(tx.source(), inode).await? {
        let records = history.records(tx.source(), from, PORTION).await?;
        let mut frees = Vec::new();
        for (key, record) in records
            .iter()
            .filter(|(_, record)| !record.is_needed(snapshots))
        {
            let is_own = damage(is_in_use(tx.source(), inode, record).await)? == Ok(false);
            let gone = btree::remove(tx, &mut history, *key, &[])
                .await?
                .filter(|_| !planted::is(Bug::FreeBeforeUnrecord));
            frees.extend(
                record
                    .owned(inode.ino)
                    .filter(|_| is_own)
                    .map(|(blocks, _)| (blocks, gone)),
            );
        }

        // The frees come last, so that the writes of one leaf merge.
        for (blocks, gone) in frees {
            tx.free_run(object, blocks, &Vec::from_iter(gone.map(After::Write)));
        }
        if let Some((key, _)) = records.last().filter(|_| records.len() == PORTION) {
            return Ok(key.checked_add(1));
        }
        if !history.records(tx.source(), 0, 1).await?.is_empty() {
            return Ok(None);
        }

        inode.age.history = None;
        inode.flags &= !RETURNED;
        let unlinked = inode.write_only_after(tx, &[tx.after_block(history.home())]);
        let nodes = history.nodes(tx.source()).await?;
        tx.free_after(object, nodes, unlinked);
    }

    if is_unseen(inode.age, snapshots) {
        // The collector finds the blocks of a damaged inode.
        let owned = damage(owned_blocks(tx.source(), inode).await)?
            .unwrap_or_default()
            .unwrap_or_default();
        let freed = tx.free(object, inode.ino.block(), &[]);
        tx.free_after(object, owned, freed);
    }

    Ok(None)
}
