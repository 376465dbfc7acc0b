//! Finds the inodes that may differ between two snapshots, and collects their changes.
//!
//! Excludes: the comparison of one inode (`compare`).

use super::side::Named;
use super::{Both, Change, Judged, Keeping, Precautions, Scope, Side, TOP, Which, is_flat};
use crate::error::{FsError, Result};
use crate::ops::FileSystem;
use crate::snapshot::preloaded;
use crate::store::directory::Entry;
use crate::store::inode::{Age, Ino, Inode};
use crate::store::sweep::Changed;
use crate::store::transaction::read_each;
use crate::transfer::record::Path;
use crate::transfer::step::{Header, Lack, Lacks, Purpose};
use crate::upkeep::check::Progress;
use crate::upkeep::check::hurt::{Hurt, Unreadable};
use crate::upkeep::frozen::Frozen;
use cluster::config::{Snapshot, SnapshotPoint};
use sld::Kind;
use std::collections::{BTreeMap, BTreeSet};

/// The number of inodes that a comparison reads in one pass over the disks. They and their
/// directories must fit into the cache of a snapshot.
const COMPARED_INODES: usize = 1024;

/// An entry of a directory that only one snapshot has.
pub(super) struct OneSidedEntry {
    pub(super) side: Which,
    pub(super) dir: Ino,
    pub(super) entry: Entry,
}

/// Two snapshots of a file system.
pub(in crate::transfer) struct Pair<'a> {
    pub(super) live: &'a FileSystem,
    pub(in crate::transfer) sides: Both<Side<'a>>,
    pub(super) older: Snapshot,
    pub(super) newer: Snapshot,
    pub(super) older_side: Which,
    /// The present inodes that the comparison has come to, and the roots of their archives.
    pub(super) stored: Frozen,
    /// The lacks of the target, if the stream can mend them.
    pub(super) lacks: Option<&'a Lacks>,
    pub(super) precautions: Precautions,
    /// Whether the target changes its files while the stream arrives.
    pub(super) is_in_place: bool,
    /// The inodes that the target needs anew, and those whose attributes it needs in any case.
    pub(super) whole: BTreeSet<Ino>,
    pub(super) forced: BTreeSet<Ino>,
    pub(super) one_sided: Vec<OneSidedEntry>,
    /// The inodes that a side lacks.
    pub(super) absent: BTreeSet<(Which, Ino)>,
    /// The inodes that the source cannot read, with the reason.
    pub(in crate::transfer) damaged: BTreeMap<Ino, String>,
    /// The unreadable directories that may hide the names of damaged inodes.
    pub(super) hiding: Vec<Path>,
}

impl<'a> Pair<'a> {
    pub(in crate::transfer) async fn open(
        live: &'a FileSystem,
        from: &Snapshot,
        to: &Snapshot,
        scope: &'a Scope,
    ) -> Result<Self> {
        live.require_no_lapse(from)?;
        live.require_no_lapse(to)?;
        let sides = Both {
            from: Side::open(live, from, scope).await?,
            to: Side::open(live, to, scope).await?,
        };
        let older_side = if to.number < from.number {
            Which::To
        } else {
            Which::From
        };
        let snapshots = Both { from, to };
        Ok(Pair {
            live,
            sides,
            older: snapshots[older_side].clone(),
            newer: snapshots[older_side.other()].clone(),
            older_side,
            stored: Frozen::new(live.shared_disk()),
            lacks: None,
            precautions: Precautions::default(),
            is_in_place: false,
            whole: BTreeSet::new(),
            forced: BTreeSet::new(),
            one_sided: Vec::new(),
            absent: BTreeSet::new(),
            damaged: BTreeMap::new(),
            hiding: Vec::new(),
        })
    }

    /// The inodes that have changed after the older snapshot point. A new access time does not
    /// count, and costs one read.
    pub(in crate::transfer) async fn candidates(
        &self,
        progress: Progress<'_>,
    ) -> Result<BTreeSet<Ino>> {
        let disk = self.live.disk();
        let mut found = BTreeSet::new();
        let mut changed = Changed::after(disk, self.older.counter);
        let mut untagged = Vec::new();
        while let Some(batch) = changed.next(disk).await? {
            untagged.append(&mut changed.lost);
            let (mut inodes, others): (Vec<_>, Vec<_>) = batch
                .into_iter()
                .partition(|(block, tag)| tag.kind == Kind::Inode && block.pack() == tag.owner);
            found.extend(others.iter().map(|(_, tag)| Ino(tag.owner)));
            for some in sld::in_disk_order(&mut inodes, |(block, _)| *block) {
                let reads =
                    read_each(disk, &Vec::from_iter(some.iter().map(|(block, _)| *block))).await?;
                let is_old = |read: sld::BlockRead| {
                    read.tag.kind == Kind::Inode
                        && Some(Age::of(&read.data))
                            .is_some_and(|age| age.since < self.older.number && age.until.is_none())
                };
                found.extend(some.iter().zip(reads).filter_map(|((_, tag), read)| {
                    (!read.is_ok_and(is_old)).then_some(Ino(tag.owner))
                }));
            }

            let (done, total) = changed.progress();
            progress("searching for changes", done, total);
        }

        // Only the directories know which of these blocks were inodes.
        let untagged = Unreadable::untagged(untagged);
        let hurt = Hurt::search(self.live.shared_disk(), &untagged, progress).await?;
        found.extend(hurt.lost_inodes);
        Ok(found)
    }

    /// Like [`Pair::changes`], for a target that leaves out some names before and after, and lacks
    /// some inodes.
    pub(in crate::transfer) async fn changes_for(
        &mut self,
        header: &Header,
        lacks: &'a Lacks,
        precautions: Precautions,
        progress: Progress<'_>,
    ) -> Result<Vec<Change>> {
        self.lacks = Some(lacks);
        self.precautions = precautions;
        self.is_in_place = header.purpose == Purpose::InPlace;
        for (side, exclude) in Which::BOTH.into_iter().zip(&header.exclude) {
            self.sides[side].leave_out(exclude).await?;
        }
        for (number, lack) in lacks {
            if Ino(*number) != TOP {
                let prepared = Box::pin(self.prepare_mending(Ino(*number), lack)).await;
                self.tolerate(Ino(*number), prepared)?;
            }
        }

        self.changes(progress).await
    }

    /// Makes sure that the changes will bring what the target lacks of an inode.
    async fn prepare_mending(&mut self, ino: Ino, lack: &Lack) -> Result<()> {
        if !lack.surplus.is_empty() {
            self.sides.from.locate(ino).await?;
        }

        let may_differ = !lack.ranges.is_empty() || lack.is_skipped;
        let keeps_it = may_differ && self.precautions.keeping == Keeping::Differing;
        if (lack.is_whole || keeps_it) && !self.whole.contains(&ino) {
            let Named { inode, names } = self.sides.to.named(ino).await?;
            let is_directory = inode.is_some_and(|inode| inode.is_directory());
            let mut below = BTreeSet::new();
            if is_directory && lack.is_whole && !names.is_empty() {
                self.add_all_below(Which::To, ino, &mut below).await?;
            }

            // The target's directory is better than a part of this one.
            if self.damaged.contains_key(&ino) {
                return Ok(());
            }
            if lack.is_whole || !is_directory {
                self.whole.insert(ino);
                self.whole.extend(below);
            }
        }

        self.forced.insert(ino);
        Ok(())
    }

    /// All inodes that differ, by their numbers.
    pub(in crate::transfer) async fn changes(
        &mut self,
        progress: Progress<'_>,
    ) -> Result<Vec<Change>> {
        self.live.require_true_archives()?;
        let mut pending = Box::pin(self.candidates(progress)).await?;
        self.add_unchanged_candidates(&mut pending).await?;

        let mut judged = BTreeMap::new();
        self.judge(pending, &mut judged, progress).await?;
        Box::pin(self.withhold_unreadable(&mut judged, progress)).await?;
        if self.lacks.is_some() {
            // A name that comes or goes only in the copy changes the time of its directory there.
            self.forced = unchanged_directories_of_moves(&judged);
            self.judge(self.forced.clone(), &mut judged, progress)
                .await?;
        }

        let mut changes = Vec::from_iter(judged.into_values().flatten());
        changes.extend(Box::pin(self.name_damaged()).await?);
        Box::pin(self.keep_where_successors_hide(&mut changes)).await?;
        changes.extend(self.names_of_lost_inodes().await?);

        self.live
            .require_snapshots(&[self.older.number, self.newer.number])?;
        Ok(changes)
    }

    /// Adds the inodes that the target lacks, and those that may have entered or left the scope.
    async fn add_unchanged_candidates(&mut self, pending: &mut BTreeSet<Ino>) -> Result<()> {
        let excluded = self.sides.iter().flat_map(|side| side.excluded.values());
        pending.extend(self.whole.iter().chain(&self.forced).chain(excluded));

        let Both { from, to } = &self.sides;
        if from.top != to.top || from.exclude != to.exclude {
            for side in Which::BOTH {
                let top = self.sides[side].top;
                pending.insert(top);
                self.add_all_below(side, top, pending).await?;
            }
        }
        Ok(())
    }

    /// The names that only one side has, and that lead to no inode there.
    async fn names_of_lost_inodes(&mut self) -> Result<Vec<Change>> {
        let mut changes = Vec::new();
        for OneSidedEntry { side, dir, entry } in std::mem::take(&mut self.one_sided) {
            // Only a flagged entry may lead nowhere.
            if self.absent.contains(&(side, entry.ino))
                && let Some(name) = self.sides[side].inside(dir, entry.name).await?
            {
                let mut lost = Change {
                    ino: entry.ino,
                    is_lost: true,
                    ..Change::default()
                };
                lost.names[side].push(name);
                changes.push(lost);
            }
        }
        Ok(changes)
    }

    /// Compares some inodes, and those that they lead to.
    async fn judge(
        &mut self,
        mut pending: BTreeSet<Ino>,
        judged: &mut Judged,
        progress: Progress<'_>,
    ) -> Result<()> {
        while !pending.is_empty() {
            progress(
                "comparing files",
                judged.len() as u64,
                (judged.len() + pending.len()) as u64,
            );

            let some =
                Vec::from_iter(std::iter::from_fn(|| pending.pop_first()).take(COMPARED_INODES));
            let mut found = BTreeSet::new();
            self.preload(&some).await;

            for ino in some {
                let mut further = BTreeSet::new();
                let compared = Box::pin(self.compare(ino, &mut further)).await;
                judged.insert(ino, self.tolerate(ino, compared)?);
                found.extend(further);
            }
            pending.extend(found.into_iter().filter(|ino| !judged.contains_key(ino)));
        }
        Ok(())
    }

    /// Reads both versions of some inodes and of their directories, and the roots of the archives
    /// that `compare_versions` needs.
    async fn preload(&mut self, inodes: &[Ino]) {
        let mut with_trees = BTreeSet::from_iter(inodes.iter().copied());
        for side in self.sides.iter() {
            let disk = side.view.disk();
            let blocks = Vec::from_iter(inodes.iter().map(|ino| (ino.object(), ino.block())));
            disk.load(blocks).await;

            let mut above = BTreeSet::new();
            for ino in inodes {
                let block = disk.try_read(ino.object(), ino.block());
                let inode = block.and_then(|block| Inode::decode(&block, *ino).ok());
                if inode.as_ref().is_none_or(is_flat) {
                    with_trees.remove(ino);
                }
                if let Some(inode) = inode {
                    above.extend(inode.parents.iter().map(|up| (Ino(up.dir), up.hash)));
                }
            }
            side.preload_entries(&above).await;
        }

        self.stored = preloaded(self.live.shared_disk(), &Vec::from_iter(with_trees)).await;
    }
}

/// The directories that have no change of their own, although a name comes or goes in them.
fn unchanged_directories_of_moves(judged: &Judged) -> BTreeSet<Ino> {
    let moved = judged
        .values()
        .flatten()
        .flat_map(|change| change.only_in(Which::From).chain(change.only_in(Which::To)));
    let is_unchanged = |dir: &Ino| *dir != TOP && judged.get(dir).is_none_or(Option::is_none);
    moved.map(|name| name.dir).filter(is_unchanged).collect()
}

impl FileSystem {
    /// Fails if one of these snapshots is deleted. Its inodes then vanish one by one, and would
    /// look like removed ones.
    pub(crate) fn require_snapshots(&self, numbers: &[SnapshotPoint]) -> Result<()> {
        let all = self.disk().snapshots();
        for number in numbers {
            if all.first_in(*number..=*number).is_none() {
                return Err(FsError::Stale);
            }
        }
        Ok(())
    }
}
