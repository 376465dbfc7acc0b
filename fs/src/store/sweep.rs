//! Walks over the tags of a file system in batches. The check, the collector and repairs find all
//! blocks in use this way.
//!
//! Excludes: regions that the bitmaps of all copies call empty. A read or a scrub mends a bitmap
//! that is wrong.

use crate::error::Result;
use crate::store::inode::Ino;
use cluster::{BlockNo, MirrorId, VecMap};
use sld::{Disk, DiskError, Extent, Kind, Tag, each_tag};

/// The owner in the tag of a superblock. No mirror has its block.
pub(crate) const NO_OWNER: Ino = Ino(0);
/// Maximum number of tags that are read together.
pub(crate) const TAGS_MAX: u32 = 4096;
/// Maximum number of tags after a batch with many inodes. Each inode takes time and memory.
const TAGS_AMONG_INODES: u32 = 512;
/// Maximum number of batches of large files that count as one: 512 MiB.
const JOINED_MAX: usize = 32;

/// Walks over the inodes and archives that have changed after a counter.
pub(crate) struct Changed {
    sizes: Sizes,
    position: BlockNo,
    counter: u64,
    passed: u64,
    /// The blocks of the last batch whose tags are lost. Each may be an inode that has changed.
    pub(crate) lost: Vec<BlockNo>,
}

impl Changed {
    pub(crate) fn after(disk: &dyn Disk, counter: u64) -> Changed {
        Changed {
            sizes: Sizes::of(disk),
            position: BlockNo::default(),
            counter,
            passed: 0,
            lost: Vec::new(),
        }
    }

    pub(crate) async fn next(&mut self, disk: &dyn Disk) -> Result<Option<Vec<(BlockNo, Tag)>>> {
        tokio::task::yield_now().await;
        let Some(rest) = self.sizes.next(self.position, u32::MAX) else {
            return Ok(None);
        };
        let newer = disk.newer(rest.start, self.counter).await?;
        self.position = BlockNo::new(
            rest.start.mirror,
            newer.next.clamp(rest.start.index + 1, rest.end().index),
        );
        self.passed += u64::from(self.position.index - rest.start.index);
        self.lost = newer.lost;
        Ok(Some(newer.blocks))
    }

    /// The blocks that the walk has passed, and all.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.passed, self.sizes.blocks())
    }
}

/// The size of each mirror in blocks.
#[derive(Clone, Debug)]
pub(crate) struct Sizes(VecMap<MirrorId, u32>);

impl Sizes {
    pub(crate) fn of(disk: &dyn Disk) -> Sizes {
        Sizes(disk.mirrors().into_iter().collect())
    }

    pub(crate) fn blocks(&self) -> u64 {
        self.0.values().map(|blocks| u64::from(*blocks)).sum()
    }

    pub(crate) fn leave_out(&mut self, mirror: MirrorId) {
        self.0.remove(&mirror);
    }

    /// Whether `len` blocks from `start` on are part of the file system.
    pub(crate) fn contain(&self, start: BlockNo, len: u32) -> bool {
        self.0
            .get(&start.mirror)
            .is_some_and(|blocks| u64::from(start.index) + u64::from(len) <= u64::from(*blocks))
    }

    /// Up to `max` blocks at or after `from`; `None` at the end of the file system.
    pub(crate) fn next(&self, from: BlockNo, max: u32) -> Option<Extent> {
        self.0.range(from.mirror..).find_map(|(mirror, blocks)| {
            let start = from.max(BlockNo::new(*mirror, 0));
            (start.index < *blocks).then(|| Extent {
                start,
                len: max.min(blocks - start.index),
            })
        })
    }
}

pub(crate) struct Sweep {
    pub(crate) sizes: Sizes,
    /// The first block of the next batch.
    pub(crate) position: BlockNo,
    /// Number of blocks that the sweep has passed.
    pub(crate) swept: u64,
    /// Number of tags that are damaged on all copies. The batches leave them out.
    pub(crate) lost: u64,
    tags_max: u32,
}

impl Sweep {
    pub(crate) fn new(disk: &dyn Disk) -> Sweep {
        Sweep {
            sizes: Sizes::of(disk),
            position: BlockNo::default(),
            swept: 0,
            lost: 0,
            tags_max: TAGS_MAX,
        }
    }

    /// The blocks in use within the next batch, with their tags.
    pub(crate) async fn next(&mut self, disk: &dyn Disk) -> Result<Option<Vec<(BlockNo, Tag)>>> {
        // A sweep over cached blocks never waits, and the node's other tasks share its thread.
        tokio::task::yield_now().await;
        let Some(mut batch) = self.sizes.next(self.position, self.tags_max) else {
            return Ok(None);
        };

        let mut tags = each_tag(disk, batch).await?;
        let inodes: Vec<u32> = (0..)
            .zip(&tags)
            .filter(|(_, tag)| tag.is_some_and(|tag| tag.kind == Kind::Inode))
            .map(|(n, _)| n)
            .collect();
        batch.len = inodes
            .get(TAGS_AMONG_INODES as usize)
            .copied()
            .unwrap_or(batch.len);
        self.tags_max = if inodes.len() > tags.len() / 4 {
            TAGS_AMONG_INODES
        } else {
            TAGS_MAX
        };

        tags.truncate(batch.len as usize);
        let mut used = Vec::new();
        for (block, tag) in batch.blocks().zip(tags) {
            match tag {
                None => self.lost += 1,
                Some(tag) if tag.kind == Kind::Free => {}
                Some(tag) => used.push((block, tag)),
            }
        }
        self.position = if used.is_empty() {
            disk.skip_empty(batch.end()).await
        } else {
            batch.end()
        };
        self.swept += u64::from(self.position.index - batch.start.index);
        Ok(Some(used))
    }

    /// Like `next`, but joins the batches of one mirror while they hold only data of few files. A
    /// caller that reads the owners of each batch then seldom pulls the head away from the tags.
    pub(crate) async fn next_joined(
        &mut self,
        disk: &dyn Disk,
    ) -> Result<Option<Vec<(BlockNo, Tag)>>> {
        let mut joined = Vec::new();
        let mut fragments = 0;
        for _ in 0..JOINED_MAX {
            let Some(batch) = self.next(disk).await? else {
                return Ok(None);
            };
            let is_data = !batch.is_empty() && batch.iter().all(|(_, tag)| tag.kind == Kind::Data);
            fragments += batch.chunk_by(|a, b| a.1.owner == b.1.owner).count();
            joined.extend(batch);

            let has_more = self.sizes.contain(self.position, 1);
            if !is_data || !has_more || fragments > TAGS_AMONG_INODES as usize {
                break;
            }
        }
        Ok(Some(joined))
    }
}

/// Whether no copy has the tag of a block.
pub(crate) async fn has_lost_tag(disk: &dyn Disk, block: BlockNo) -> Result<bool> {
    match disk.tags(block, 1).await {
        Err(DiskError::Corrupt(_)) => Ok(true),
        Ok(_) | Err(DiskError::NoSuchBlock(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Sorts the blocks of a batch by their owners, without the inodes and the superblock.
///
/// A restored disk can show a former mirror's superblock in the place of a newer mirror. That one
/// belongs to [`NO_OWNER`], and so counts as leaked.
pub(crate) fn by_owner(
    batch: &[(BlockNo, Tag)],
    superblock: BlockNo,
) -> VecMap<u64, Vec<(BlockNo, Tag)>> {
    let mut owned: VecMap<_, Vec<_>> = VecMap::new();
    for (block, tag) in batch {
        if *block != superblock && !matches!(tag.kind, Kind::Inode | Kind::Removed) {
            owned.entry(tag.owner).or_default().push((*block, *tag));
        }
    }
    owned
}

/// The blocks of a batch that hold inodes.
pub(crate) fn inodes_in(batch: &[(BlockNo, Tag)]) -> Vec<BlockNo> {
    batch
        .iter()
        .filter(|(_, tag)| tag.kind == Kind::Inode)
        .map(|(block, _)| *block)
        .collect()
}

/// The blocks of a batch that hold inodes, including the removed ones that snapshots need.
pub(crate) fn owners_in(batch: &[(BlockNo, Tag)]) -> Vec<BlockNo> {
    batch
        .iter()
        .filter(|(_, tag)| matches!(tag.kind, Kind::Inode | Kind::Removed))
        .map(|(block, _)| *block)
        .collect()
}
