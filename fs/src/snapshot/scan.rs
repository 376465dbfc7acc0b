//! Reads many inodes and large archives in the order of the disk, past tokens and caches.
//!
//! An archive sorts its records by block, so those of one snapshot can lie in any leaf. But a
//! commit has written each of them after the snapshot point. So a search skips the leaves with
//! older tags.
//!
//! Invariant: a search skips a leaf only if its tag proves its age. A split can hide a leaf from
//! the disks' list of newer blocks, so that list is no such proof.

use super::Read;
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, load_even_removed};
use crate::store::archive::{Archive, Record, RepairMark, end_of_window};
use crate::store::btree::{self, Branch, Rooted};
use crate::store::inode::{Age, Ino, Inode, RETURNED};
use crate::store::transaction::{Source, read_each};
use crate::upkeep::check::damage;
use cluster::BlockNo;
use cluster::config::{InodePlace, Snapshot};
use cluster::ids::REGION_BLOCKS;
use sld::{BlockRead, Disk, Extent, FlushTarget, Kind, Mode, in_disk_order};
use std::ops::Range;

/// The number of inodes whose archives are read in one pass over the disks. Each takes about 100
/// bytes of memory.
pub(super) const PASS_INODES: usize = 1 << 18;
/// The number of nodes that a search reads while it uses a token. The file's writers wait for them.
const NODES_UNDER_TOKEN: usize = 16;

/// Reads one block for each of many items.
pub(super) struct Scan<'a, T> {
    disk: &'a dyn Disk,
    block_of: fn(&T) -> BlockNo,
    requests: std::vec::IntoIter<&'a [T]>,
    /// The rest of the last request, with the next block at the end.
    ready: Vec<(&'a T, Read<BlockRead>)>,
}

impl<'a, T> Scan<'a, T> {
    pub(super) fn new(disk: &'a dyn Disk, items: &'a mut [T], block_of: fn(&T) -> BlockNo) -> Self {
        Scan {
            disk,
            block_of,
            requests: in_disk_order(items, block_of).into_iter(),
            ready: Vec::new(),
        }
    }

    /// The next item, with its block unless that is damaged.
    pub(super) async fn next(&mut self) -> Read<Option<(&'a T, Option<BlockRead>)>> {
        if self.ready.is_empty()
            && let Some(request) = self.requests.next()
        {
            let blocks = Vec::from_iter(request.iter().map(self.block_of));
            let reads = read_each(self.disk, &blocks).await?;
            self.ready.extend(request.iter().zip(reads).rev());
        }
        Ok(self.ready.pop().map(|(item, read)| (item, read.ok())))
    }
}

/// The inode in a block, even a removed one. `None` if it is gone or damaged.
pub(super) fn inode_in(read: Option<BlockRead>, ino: Ino) -> Option<Inode> {
    let read = read.filter(|read| matches!(read.tag.kind, Kind::Inode | Kind::Removed))?;
    Inode::decode(&read.data, ino).ok()
}

/// What a pass remembers of an inode until it reads the root of its archive.
pub(super) struct Root {
    pub(super) ino: Ino,
    generation: u64,
    pub(super) age: Age,
    pub(super) place: InodePlace,
    pub(super) block: BlockNo,
}

impl Root {
    pub(super) fn of(inode: &Inode) -> Option<Root> {
        Some(Root {
            ino: inode.ino,
            generation: inode.generation,
            age: inode.age,
            place: inode.place(),
            block: inode.age.archive?,
        })
    }

    /// `None` if the archive is gone or damaged.
    pub(super) fn archive_in(&self, read: Option<BlockRead>) -> Option<Archive> {
        let read = read.filter(|read| read.tag.kind == Kind::Archive)?;
        Archive::decode((self.ino, self.generation), self.block, &read.data).ok()
    }
}

/// The records of a leaf. `None` if it is gone or damaged.
pub(super) fn records_in(
    read: Option<BlockRead>,
    leaf: &Branch,
    archive: &Archive,
) -> Option<Vec<Record>> {
    let read = read.filter(|read| read.tag.kind == Kind::Archive)?;
    let node = leaf.decode(&read.data, archive).ok()?;
    Record::all_in(&node)
}

/// Drops the leaves that no commit has written after a counter.
pub(super) async fn written_after(
    disk: &dyn Disk,
    ino: Ino,
    mut leaves: Vec<Branch>,
    counter: u64,
) -> Result<Vec<Branch>> {
    leaves.sort_unstable_by_key(|leaf| leaf.block);
    let region_of = |leaf: &Branch| (leaf.block.mirror, leaf.block.index / REGION_BLOCKS);
    let regions = Vec::from_iter(leaves.chunk_by(|a, b| region_of(a) == region_of(b)));

    let mut newer = Vec::new();
    for region in regions {
        let start = region[0].block;
        let len = region[region.len() - 1].block.index - start.index + 1;
        let tags = disk.dated_tags(Extent { start, len }).await;
        let tags = damage(tags.map_err(FsError::from))?.unwrap_or_default();
        for leaf in region {
            let dated = tags.get((leaf.block.index - start.index) as usize);
            let is_old = dated.is_some_and(|(tag, written_at)| {
                (tag.kind, tag.owner) == (Kind::Archive, ino.0) && *written_at <= counter
            });
            if !is_old {
                newer.push(*leaf);
            }
        }
    }

    Ok(newer)
}

/// All leaves of an archive that does not change meanwhile.
pub(super) async fn all_leaves(source: Source<'_>, archive: &Archive) -> Result<Vec<Branch>> {
    let mut leaves = btree::branches(source, archive, 0).await?;
    while let Some(next) = leaves.last().and_then(|leaf| leaf.high) {
        leaves.extend(btree::branches(source, archive, next).await?);
    }
    Ok(leaves)
}

/// Shows at least the records that commits have written after a counter, in the order of their
/// keys. The caller must hold the inode's token, if the disk has tokens.
pub(crate) async fn visit_newer(
    disk: &dyn Disk,
    archive: &Archive,
    counter: u64,
    show: &mut (dyn FnMut(Record) + Send),
) -> Result<()> {
    let source = Source::disk(disk);
    if archive.root()?.level() == 0 {
        return archive.visit(source, 0..u64::MAX, show).await;
    }

    let (ino, _) = archive.owner();
    let mut leaves = all_leaves(source, archive).await?;
    // The tags must show this node's own changes.
    let own = [FlushTarget::Object(ino.object())];
    if counter > 0 && disk.flush_under_tokens(&own).await.is_ok() {
        leaves = written_after(disk, ino, leaves, counter).await?;
        leaves.sort_unstable_by_key(|leaf| leaf.low);
    }

    for some in leaves.chunks(disk.load_max().max(1)) {
        let blocks = Vec::from_iter(some.iter().map(|leaf| (ino.object(), leaf.block)));
        disk.load(blocks).await;
        for leaf in some {
            archive.visit(source, leaf.keys(), show).await?;
        }
    }
    Ok(())
}

impl FileSystem {
    /// The leaves of an inode's archive. Their ranges cover all keys, even if the tree changes.
    pub(super) async fn leaves_of(&self, ino: Ino) -> Result<Vec<Branch>> {
        let source = Source::disk(self.disk());
        let mut leaves = Vec::new();
        let mut from = 0;
        loop {
            let _tokens = self.tokens(&[(ino.object(), Mode::Shared)]).await?;
            let inode = load_even_removed(source, ino).await?;
            let Some(archive) = Archive::of(source, &inode).await? else {
                return Ok(Vec::new());
            };

            for _ in 0..NODES_UNDER_TOKEN {
                leaves.extend(btree::branches(source, &archive, from).await?);
                match leaves.last().and_then(|last| last.high) {
                    Some(next) => from = next,
                    None => return Ok(leaves),
                }
            }
        }
    }

    /// The records of the blocks that an inode has overwritten or freed between two snapshot
    /// points, and the marks of the repairs since the older one. Some may come twice. `stored`
    /// reads without tokens.
    pub(crate) async fn records_between(
        &self,
        stored: Source<'_>,
        ino: Ino,
        older: &Snapshot,
        newer: &Snapshot,
    ) -> Result<Vec<Record>> {
        let mut found = Vec::new();
        let mut note = |record: Record| {
            let is_news = !record.serves(newer.number) || record.repair_mark().is_some();
            if record.serves(older.number) && is_news {
                found.push(record);
            }
        };

        // The newer snapshot point has flushed these records, so no node has them only in memory.
        let fs = self.for_look_up();
        let archive = async { Archive::of(stored, &load_even_removed(stored, ino).await?).await };
        match damage(archive.await)? {
            Ok(None) => {}
            Ok(Some(archive)) if archive.root()?.level() == 0 => {
                archive.visit(stored, 0..u64::MAX, &mut note).await?;
            }
            Ok(Some(archive)) => {
                let changing = fs.visit_settled(&archive, older, newer, &mut note).await?;
                fs.visit_under_token(ino, &changing, &mut note).await?;
                if !changing.is_empty() {
                    // A repair may have replaced one of those leaves meanwhile.
                    let marks = [RepairMark::keys(ino)];
                    fs.visit_under_token(ino, &marks, &mut note).await?;
                }
            }
            // The token tells damage from a change.
            Err(_) => {
                let leaves = fs.leaves_of(ino).await?;
                let ranges = Vec::from_iter(leaves.iter().map(Branch::keys));
                fs.visit_under_token(ino, &ranges, &mut note).await?;
            }
        }

        Ok(found)
    }

    /// Shows the records of the leaves whose last change lies between two snapshot points. Returns
    /// the keys of those that have changed later, in order. Their records may be on the move.
    async fn visit_settled(
        &self,
        archive: &Archive,
        older: &Snapshot,
        newer: &Snapshot,
        show: &mut (dyn FnMut(Record) + Send),
    ) -> Result<Vec<Range<u64>>> {
        let (ino, _) = archive.owner();
        let leaves = self.leaves_of(ino).await?;

        // The tags must show this node's own changes.
        let own = [FlushTarget::Object(ino.object())];
        if self.disk().flush_quietly(&own).await.is_err() {
            return Ok(leaves.iter().map(Branch::keys).collect());
        }

        let mut leaves = written_after(self.disk(), ino, leaves, older.counter).await?;
        let mut scan = Scan::new(self.disk(), &mut leaves, |leaf| leaf.block);
        let mut changing = Vec::new();
        while let Some((leaf, read)) = scan.next().await? {
            let settled = read.filter(|read| read.version.counter() <= newer.counter);
            let Some(records) = records_in(settled, leaf, archive) else {
                changing.push(leaf.keys());
                continue;
            };
            for record in records {
                show(record);
            }
        }

        changing.sort_unstable_by_key(|keys| keys.start);
        Ok(changing)
    }

    /// Shows at least the records that have had keys in some ascending ranges.
    async fn visit_under_token(
        &self,
        ino: Ino,
        ranges: &[Range<u64>],
        show: &mut (dyn FnMut(Record) + Send),
    ) -> Result<()> {
        let source = Source::disk(self.disk());
        let mut done = 0;
        for some in ranges.chunks(NODES_UNDER_TOKEN) {
            let _tokens = self.tokens(&[(ino.object(), Mode::Shared)]).await?;
            let inode = load_even_removed(source, ino).await?;
            let Some(archive) = Archive::of(source, &inode).await? else {
                break;
            };

            for keys in some {
                let mut keys = done.max(keys.start)..keys.end;
                if inode.flags & RETURNED != 0 {
                    // An overwrite replaces the record of returned blocks by some with later keys.
                    keys.end = end_of_window(keys.end);
                }
                done = keys.end;
                archive.visit(source, keys, show).await?;
            }
        }
        Ok(())
    }
}
