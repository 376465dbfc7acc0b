//! Frees the blocks that only deleted snapshots needed. It needs no free block itself.
//!
//! Invariants:
//! - A block is freed after the removal of its record.
//! - A block that the live file uses is never freed, whatever a record says.
//! - A removed inode is freed once no snapshot sees it, and its archive is empty.
//! - Orphans belong to the collector, unless space lacks. A program may wait for its daemon with
//!   such a file open.

use super::REQUEST_INODES;
use super::scan::{PASS_INODES, Root, Scan, inode_in, records_in, written_after};
use crate::error::Result;
use crate::ops::{FileSystem, Locks, load_even_removed, owned_blocks};
use crate::planted::{self, Bug};
use crate::store::archive::{Archive, PORTION, Record};
use crate::store::btree::{self, Branch, Rooted};
use crate::store::continuity::Continuity;
use crate::store::extent::RESIDUE;
use crate::store::inode::{Ino, Inode, RETURNED};
use crate::store::sweep::Changed;
use crate::store::transaction::{Duty, Transaction};
use crate::upkeep::check::{Progress, damage};
use crate::upkeep::gc::{GcReport, skip_in_doubt};
use crate::upkeep::repair::parts_in_use;
use cluster::config::{InodePlace, Snapshots};
use cluster::{BlockNo, BoxFuture};
use sld::{After, FlushTarget, Kind, Mode, Tag, in_disk_order};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A sweep finishes removals if less than this part of the space is free.
const SHORT: u64 = 20;
/// The number of inodes whose tokens and blocks a sweep fetches together.
const LOAD_INODES_MAX: usize = 4096;

/// The orders for a sweep.
#[derive(Clone, Copy, Default)]
struct Orders {
    /// The counter of the oldest deleted snapshot. Older leaves have none of its records.
    counter: u64,
    /// Whether it finishes removals and truncations.
    finishes: bool,
}

/// The inodes that have an archive or are removed, according to some tags.
pub(super) fn with_past<'a>(tagged: impl IntoIterator<Item = &'a (BlockNo, Tag)>) -> BTreeSet<Ino> {
    let past = tagged
        .into_iter()
        .filter(|(_, tag)| matches!(tag.kind, Kind::Archive | Kind::Removed));
    past.map(|(_, tag)| Ino(tag.owner)).collect()
}

/// Whether a removed inode can go, apart from its archive.
fn is_unseen(inode: &Inode, snapshots: &Snapshots) -> bool {
    let is_known = |until| until <= snapshots.made || planted::is(Bug::OldView);
    inode.age.until.is_some_and(|until| {
        let mut seers = snapshots.covering(inode.place(), inode.age.born.next()..=until);
        is_known(until) && seers.next().is_none()
    })
}

/// A lack of space may have kept a removal or a truncation from its end.
fn is_unfinished(inode: &Inode) -> bool {
    inode.age.until.is_none() && (inode.is_orphan() || inode.flags & RESIDUE != 0)
}

/// Whether a sweep has nothing to do in a leaf with these records.
fn are_all_needed(records: &[Record], snapshots: &Snapshots, place: InodePlace) -> bool {
    let is_needed = |record: &Record| record.is_needed(snapshots, place);
    !records.is_empty() && records.iter().all(is_needed)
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

            let orders = Orders { counter, finishes };
            let continuity = Continuity::begin(self.disk());
            let mut inodes = BTreeSet::new();
            while let Some(batch) = changed.next(self.disk()).await? {
                let (done, total) = changed.progress();
                progress("searching for changes", done, total);
                inodes.extend(with_past(&batch));
                if inodes.len() >= PASS_INODES {
                    let some = std::mem::take(&mut inodes);
                    skipped += self.expire_inodes(some, orders, progress).await?;
                }
            }
            skipped += self.expire_inodes(inodes, orders, progress).await?;

            // An earlier loss of a program is no reason to sweep again.
            let _ = self.disk().flush_quietly(&[FlushTarget::All]).await;
            continuity.check(self.disk())?;
            Ok(skipped)
        })
    }

    /// Like `expire`, but only for the removed inodes among some blocks, and for the archives
    /// whose roots are there.
    pub(crate) async fn expire_among(&self, tagged: &[(BlockNo, Tag)]) -> Result<u64> {
        let inodes = with_past(tagged.iter().filter(|(_, tag)| tag.offset == 0));
        self.expire_inodes(inodes, Orders::default(), &mut |_, _, _| {})
            .await
    }

    /// Looks at some inodes without tokens, and then changes those that need it.
    async fn expire_inodes(
        &self,
        inodes: BTreeSet<Ino>,
        orders: Orders,
        progress: Progress<'_>,
    ) -> Result<u64> {
        let snapshots = self.disk().snapshots();
        let mut report = GcReport::default();
        // The inodes that need a whole visit under their tokens, with the roots of their archives.
        let mut due = BTreeMap::new();

        let mut roots = Vec::new();
        let mut inodes = Vec::from_iter(inodes);
        let mut scan = Scan::new(self.disk(), &mut inodes, |ino| ino.block());
        while let Some((ino, read)) = scan.next().await? {
            let Some(inode) = inode_in(read, *ino) else {
                due.insert(*ino, None);
                continue;
            };
            let can_go = is_unseen(&inode, &snapshots) && inode.age.archive.is_none();
            if can_go || orders.finishes && is_unfinished(&inode) {
                due.insert(*ino, inode.age.archive);
            } else {
                roots.extend(Root::of(&inode));
            }
        }

        let total = roots.len() as u64;
        let mut done = 0;
        let mut scan = Scan::new(self.disk(), &mut roots, |root| root.block);
        while let Some((root, read)) = scan.next().await? {
            done += 1;
            let Some(archive) = root.archive_in(read) else {
                due.insert(root.ino, None);
                continue;
            };
            match archive.records_in_root() {
                Some(records) if are_all_needed(&records, &snapshots, root.place) => {}
                Some(_) => {
                    due.insert(root.ino, Some(root.block));
                }
                None => {
                    progress("freeing blocks", done, total);
                    let expired =
                        Box::pin(self.expire_leaves(&archive, root.place, orders.counter)).await;
                    skip_in_doubt(root.ino, expired, &mut report)?;
                }
            }
        }

        let due = Vec::from_iter(due);
        let together = (self.disk().load_max() / 2).clamp(1, LOAD_INODES_MAX);
        for (some, done) in due.chunks(together).zip((0..).step_by(together)) {
            progress("freeing blocks", done, due.len() as u64);
            self.load_for_expiry(some).await?;
            for (ino, _) in some {
                let expired = Box::pin(self.expire_inode(*ino, orders.finishes)).await;
                skip_in_doubt(*ino, expired, &mut report)?;
            }
        }

        Ok(report.skipped)
    }

    /// Fetches the tokens of some inodes, their blocks, and the roots of their archives.
    async fn load_for_expiry(&self, inodes: &[(Ino, Option<BlockNo>)]) -> Result<()> {
        let mut blocks = Vec::new();
        for some in inodes.chunks(REQUEST_INODES) {
            let numbers = Vec::from_iter(some.iter().map(|(ino, _)| *ino));
            self.fetch_tokens(&numbers, Mode::Exclusive).await?;
            for (ino, root) in some {
                blocks.push((ino.object(), ino.block()));
                blocks.extend(root.map(|root| (ino.object(), root)));
            }
        }
        self.disk().load(blocks).await;
        Ok(())
    }

    /// Finds the leaves of a large archive that may have unneeded records.
    async fn due_leaves(
        &self,
        archive: &Archive,
        place: InodePlace,
        counter: u64,
    ) -> Result<Vec<Branch>> {
        let (ino, _) = archive.owner();
        let snapshots = self.disk().snapshots();
        let leaves = self.leaves_of(ino).await?;
        let mut tidy = BTreeSet::from_iter(leaves.iter().copied());

        let mut newer = written_after(self.disk(), ino, leaves, counter).await?;
        let mut scan = Scan::new(self.disk(), &mut newer, |leaf| leaf.block);
        while let Some((leaf, read)) = scan.next().await? {
            let records = records_in(read, leaf, archive).unwrap_or_default();
            if !are_all_needed(&records, &snapshots, place) {
                tidy.remove(leaf);
            }
        }

        // A writer may have split a leaf before the scan came to it. Both halves are then due.
        let mut due = self.leaves_of(ino).await?;
        due.retain(|leaf| !tidy.contains(leaf));
        Ok(due)
    }

    /// Removes the unneeded records from the leaves that have changed after a counter.
    async fn expire_leaves(
        &self,
        archive: &Archive,
        place: InodePlace,
        counter: u64,
    ) -> Result<()> {
        let (ino, _) = archive.owner();
        let mut due = self.due_leaves(archive, place, counter).await?;
        for request in in_disk_order(&mut due, |leaf| leaf.block) {
            let blocks = Vec::from_iter(request.iter().map(|leaf| (ino.object(), leaf.block)));
            self.disk().load(blocks).await;
            for leaf in request {
                self.expire_keys(ino, leaf.keys()).await?;
            }
        }
        Ok(())
    }

    async fn expire_inode(&self, ino: Ino, finishes: bool) -> Result<()> {
        let inode = self.expire_keys(ino, 0..u64::MAX).await?;
        if finishes && is_unfinished(&inode) && !self.is_open(ino) {
            self.patiently(|| self.trim(ino, usize::MAX)).await?;
            self.reclaim(ino).await?;
        }

        Ok(())
    }

    /// Removes the unneeded records with some keys. Returns the inode as it is then.
    async fn expire_keys(&self, ino: Ino, mut keys: Range<u64>) -> Result<Inode> {
        loop {
            let mut locks = Locks::new([(ino.object(), Mode::Exclusive)]);
            let mut work = self.begin_for(Duty::Bare, &mut locks).await?;
            let mut inode = load_even_removed(work.tx.source(), ino).await?;
            let snapshots = self.disk().snapshots();
            let next = expire_portion(&mut work.tx, &mut inode, keys.clone(), &snapshots).await?;
            work.commit_expendable().await?;
            match next {
                Some(next) => keys.start = next,
                None => return Ok(inode),
            }
        }
    }
}

/// Removes some of an inode's unneeded records with some keys. Returns the next key, or `None` at
/// their end.
async fn expire_portion(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    keys: Range<u64>,
    snapshots: &Snapshots,
) -> Result<Option<u64>> {
    let object = inode.object();
    if let Some(mut archive) = Archive::of(tx.source(), inode).await? {
        let records = archive.records_in(tx.source(), keys, PORTION).await?;
        let mut frees = Vec::new();
        for (key, record) in records
            .iter()
            .filter(|(_, record)| !record.is_needed(snapshots, inode.place()))
        {
            let in_use = damage(parts_in_use(tx.source(), inode, record).await)?;
            let is_own = in_use.is_ok_and(|parts| parts.is_empty());
            let gone = btree::remove(tx, &mut archive, *key, &[])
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
        if !archive.records(tx.source(), 0, 1).await?.is_empty() {
            return Ok(None);
        }

        inode.age.archive = None;
        inode.flags &= !RETURNED;
        let unlinked = inode.write_only_after(tx, &[tx.after_block(archive.home())]);
        let nodes = archive.nodes(tx.source()).await?;
        tx.free_after(object, nodes, unlinked);
    }

    if is_unseen(inode, snapshots) {
        // The collector finds the blocks of a damaged inode.
        let owned = damage(owned_blocks(tx.source(), inode).await)?
            .unwrap_or_default()
            .unwrap_or_default();
        let freed = tx.free(object, inode.ino.block(), &[]);
        tx.free_after(object, owned, freed);
    }

    Ok(None)
}
