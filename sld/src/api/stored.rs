//! `StoredBlocks`: the blocks of a file system as its disks store them, past tokens and caches.
//!
//! The collector, the checker and the readers of snapshots use this view. The disks of a stopped
//! cluster offer it too.

use super::{DiskError, Extent};
use cluster::{BlockNo, BoxFuture, MirrorId};
use mirror::{BlockRead, Newer, REGION_BLOCKS, Tag};

/// The blocks of one file system on the disks. Any node may have newer versions in its memory.
pub trait StoredBlocks: Send + Sync {
    /// The file system's mirrors, with their sizes in blocks. Block 0 of the first one is the
    /// superblock.
    fn mirrors(&self) -> Vec<(MirrorId, u32)>;

    /// The number of blocks that these mirrors have from the pool. The default knows no thin ones.
    fn backed_blocks(&self) -> u64 {
        let sizes = self.mirrors().into_iter();
        sizes.map(|(_, blocks)| u64::from(blocks)).sum()
    }

    /// Reads blocks with their tags as they are on the disks, past tokens and caches. Any node may
    /// have newer versions.
    fn stored<'a>(
        &'a self,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<BlockRead>, DiskError>>;

    /// Tags of blocks as they are on the disks, for the collector and the checker. See
    /// `mirror::Mirrors::tags`. The blocks of a mirror that has gone back to the pool count as
    /// free.
    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'_, Result<Vec<Tag>, DiskError>>;

    /// Like `tags`, with the counter of each version.
    fn dated_tags(&self, blocks: Extent) -> BoxFuture<'_, Result<Vec<(Tag, u64)>, DiskError>>;

    /// Finds blocks from `first` on whose versions have a higher counter. See
    /// `mirror::Mirrors::newer`.
    fn newer(&self, first: BlockNo, counter: u64) -> BoxFuture<'_, Result<Newer, DiskError>>;

    /// Brings outdated copies of blocks up to date, and returns whether all agreed. See
    /// `mirror::Mirrors::compare`.
    fn compare(&self, blocks: Extent) -> BoxFuture<'_, Result<bool, DiskError>>;

    /// Skips blocks from `first` on that are certainly free on the disks, at most to the end of the
    /// mirror. This is a hint: the default skips nothing.
    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        Box::pin(async move { first })
    }
}

/// Like [`StoredBlocks::tags`], but a lost tag is `None`, and does not fail its neighbours.
pub fn each_tag(store: &dyn StoredBlocks, blocks: Extent) -> TagsRead<'_, Option<Tag>> {
    Box::pin(around_lost_tags(blocks, |part| {
        store.tags(part.start, part.len)
    }))
}

/// Like [`each_tag`], with the counter of each version.
pub fn each_dated_tag(
    store: &dyn StoredBlocks,
    blocks: Extent,
) -> TagsRead<'_, Option<(Tag, u64)>> {
    Box::pin(around_lost_tags(blocks, |part| store.dated_tags(part)))
}

type TagsRead<'a, T> = BoxFuture<'a, Result<Vec<T>, DiskError>>;

/// Halves each request that fails, until the lost tags stand alone.
async fn around_lost_tags<'a, T>(
    blocks: Extent,
    read: impl Fn(Extent) -> TagsRead<'a, T>,
) -> Result<Vec<Option<T>>, DiskError> {
    let mut all = Vec::new();
    let mut parts = vec![blocks];
    while let Some(part) = parts.pop() {
        match read(part).await {
            Ok(tags) => all.extend(tags.into_iter().map(Some)),
            Err(DiskError::Corrupt(_)) if part.len > 1 => {
                let lower = Extent {
                    len: part.len / 2,
                    ..part
                };
                let upper = Extent {
                    start: lower.end(),
                    len: part.len - lower.len,
                };
                parts.extend([upper, lower]);
            }
            Err(DiskError::Corrupt(_)) => all.push(None),
            Err(error) => return Err(error),
        }
    }
    Ok(all)
}

/// Answers [`StoredBlocks::newer`] for a store that has no faster way. It reads the tags of at most
/// one region.
pub fn newer_by_tags(
    store: &dyn StoredBlocks,
    first: BlockNo,
    counter: u64,
) -> BoxFuture<'_, Result<Newer, DiskError>> {
    Box::pin(async move {
        let mirror_blocks = store
            .mirrors()
            .into_iter()
            .find(|(mirror, _)| *mirror == first.mirror)
            .map_or(0, |(_, blocks)| blocks);
        let span = Extent {
            start: first,
            len: mirror_blocks.saturating_sub(first.index).min(REGION_BLOCKS),
        };

        let tags = each_dated_tag(store, span).await?;
        let mut blocks = Vec::new();
        let mut lost = Vec::new();
        for (block, dated) in span.blocks().zip(tags) {
            let Some((tag, written_at)) = dated else {
                lost.push(block);
                continue;
            };
            if tag.kind.is_tracked() && written_at > counter {
                blocks.push((block, tag));
            }
        }

        Ok(Newer {
            blocks,
            lost,
            next: span.end().index,
        })
    })
}
