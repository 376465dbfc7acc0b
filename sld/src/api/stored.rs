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

        let tags = store.dated_tags(span).await?;
        let mut blocks = Vec::new();
        for (block, (tag, written_at)) in span.blocks().zip(tags) {
            if tag.kind.is_tracked() && written_at > counter {
                blocks.push((block, tag));
            }
        }

        Ok(Newer {
            blocks,
            next: span.end().index,
        })
    })
}
