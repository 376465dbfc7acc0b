//! Sums the blocks that only snapshots hold. It reads without tokens, so running changes make the
//! sums approximate.

use super::REQUEST_INODES;
use super::expire::with_past;
use super::scan::{PASS_INODES, Root, Scan, all_leaves, inode_in, records_in};
use crate::error::Result;
use crate::ops::{FileSystem, owned_blocks};
use crate::store::archive::{Archive, Record};
use crate::store::inode::{Ino, Inode};
use crate::store::sweep::Changed;
use crate::store::transaction::Source;
use crate::upkeep::check::{Progress, damage};
use crate::upkeep::frozen::Frozen;
use cluster::config::{InodePlace, Snapshot, SnapshotPoint, Snapshots};
use cluster::{BoxFuture, VecSet};
use std::collections::{BTreeMap, BTreeSet};

/// The snapshots that hold some blocks: those in a range that cover a place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Holders {
    first: SnapshotPoint,
    last: SnapshotPoint,
    place: InodePlace,
}

impl Holders {
    fn among(self, snapshots: &Snapshots) -> impl Iterator<Item = &Snapshot> {
        snapshots.shown().filter(move |snapshot| {
            (self.first..=self.last).contains(&snapshot.number) && snapshot.covers(self.place)
        })
    }
}

/// The numbers of blocks that ranges of snapshots hold.
#[derive(Clone, Debug, Default)]
pub struct Held {
    blocks: BTreeMap<Holders, u64>,
    /// The inodes on the paths of scopes. All others of a project share their entries.
    listed: BTreeSet<u64>,
}

impl Held {
    fn add(&mut self, place: InodePlace, first: SnapshotPoint, last: SnapshotPoint, blocks: u64) {
        let place = if self.listed.is_empty() {
            InodePlace::UNKNOWN
        } else if self.listed.contains(&place.ino) {
            place
        } else {
            InodePlace { ino: 0, ..place }
        };
        let holders = Holders { first, last, place };
        *self.blocks.entry(holders).or_default() += blocks;
    }

    /// The number of blocks that the deletion of some snapshots would free.
    pub fn freed_by(&self, deleted: &VecSet<SnapshotPoint>, snapshots: &Snapshots) -> u64 {
        let mut freed = 0;
        for (holders, blocks) in &self.blocks {
            let mut holders = holders.among(snapshots).peekable();
            if holders.peek().is_some() && holders.all(|own| deleted.contains(&own.number)) {
                freed += blocks;
            }
        }
        freed
    }

    /// The number of blocks that the scoped snapshots of each directory hold for its files. Other
    /// snapshots may hold them too.
    pub fn by_path<'a>(&self, snapshots: &'a Snapshots) -> BTreeMap<&'a str, u64> {
        let all = snapshots.shown().flat_map(|own| own.scope.directories());
        let mut held = BTreeMap::from_iter(all.map(|dir| (dir.path.as_str(), 0)));
        for (holders, blocks) in &self.blocks {
            let place = holders.place;
            let mut paths = BTreeSet::new();
            for snapshot in holders.among(snapshots) {
                let may_have_left = snapshot.number <= place.moved;
                for dir in snapshot.scope.directories() {
                    if may_have_left || dir.projects.contains(place.project) {
                        paths.insert(dir.path.as_str());
                    }
                }
            }
            for path in paths {
                *held.entry(path).or_default() += blocks;
            }
        }
        held
    }

    /// Adds the blocks of an inode, if it is a removed one.
    async fn add_removed(&mut self, stored: &Frozen, inode: &Inode) -> Result<()> {
        if let Some(until) = inode.age.until {
            // A crash may have left its count wrong, and no collector corrects that any more.
            let owned = owned_blocks(Source::disk(stored), inode).await?;
            let blocks = owned.map_or(inode.blocks, |owned| owned.len() as u64);
            self.add(inode.place(), inode.age.born.next(), until, blocks + 1);
        }
        Ok(())
    }

    async fn add_archive(&mut self, stored: &Frozen, root: &Root, archive: &Archive) -> Result<()> {
        let source = Source::disk(stored);
        let nodes = archive.nodes(source).await?.len();
        let mut last = root.age.since;
        let mut add = |records: Vec<Record>| {
            for record in records {
                let blocks = record.owned(root.ino).map_or(0, |(blocks, _)| blocks.len);
                self.add(root.place, record.first, record.last, blocks.into());
                last = last.max(record.last);
            }
        };

        if let Some(records) = archive.records_in_root() {
            add(records);
        } else {
            let mut leaves = all_leaves(source, archive).await?;
            let mut scan = Scan::new(stored, &mut leaves, |leaf| leaf.block);
            while let Some((leaf, read)) = scan.next().await? {
                add(records_in(read, leaf, archive).unwrap_or_default());
            }
        }

        self.add(root.place, root.age.born.next(), last, nodes as u64);
        Ok(())
    }

    /// Adds all that some inodes hold, and calls `counted` after each. It passes over damage, which
    /// `fsck` reports.
    async fn add_inodes(
        &mut self,
        stored: &Frozen,
        inodes: &mut [Ino],
        counted: &mut (dyn FnMut() + Send),
    ) -> Result<()> {
        let mut roots = Vec::new();
        let mut scan = Scan::new(stored, inodes, |ino| ino.block());
        while let Some((ino, read)) = scan.next().await? {
            let inode = inode_in(read, *ino);
            if let Some(inode) = &inode {
                let _ = damage(self.add_removed(stored, inode).await)?;
            }
            match inode.as_ref().and_then(Root::of) {
                Some(root) => roots.push(root),
                None => counted(),
            }
        }

        let mut scan = Scan::new(stored, &mut roots, |root| root.block);
        while let Some((root, read)) = scan.next().await? {
            if let Some(archive) = root.archive_in(read) {
                let _ = damage(self.add_archive(stored, root, &archive).await)?;
            }
            counted();
        }
        Ok(())
    }
}

impl FileSystem {
    /// Finds out what the snapshots hold.
    pub fn held<'a>(&'a self, progress: Progress<'a>) -> BoxFuture<'a, Result<Held>> {
        Box::pin(async move {
            let snapshots = self.disk().snapshots();
            let Some(counter) = snapshots.all.first().map(|oldest| oldest.counter) else {
                return Ok(Held::default());
            };

            let mut changed = Changed::after(self.disk(), counter);
            let mut inodes = BTreeSet::new();
            let mut held = Held::default();
            for part in snapshots.all.iter().flat_map(|own| &own.scope.parts) {
                held.listed.extend(&part.inodes);
            }
            while let Some(batch) = changed.next(self.disk()).await? {
                let (done, total) = changed.progress();
                progress("searching for changes", done, total);
                inodes.extend(with_past(&batch));
            }

            let total = inodes.len() as u64;
            let mut done = 0;
            let mut counted = || {
                if done % REQUEST_INODES == 0 {
                    progress("counting blocks", done as u64, total);
                }
                done += 1;
            };
            let stored = Frozen::new(self.shared_disk());
            for some in Vec::from_iter(inodes).chunks_mut(PASS_INODES) {
                held.add_inodes(&stored, some, &mut counted).await?;
            }

            Ok(held)
        })
    }
}
