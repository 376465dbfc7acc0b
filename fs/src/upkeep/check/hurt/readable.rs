//! The stored blocks for a search. A read of an unreadable block fails at once.
//!
//! It fails as if the block were damaged, so that a walk goes on behind it. Only the search may see
//! such an error, because it knows which blocks are merely out of reach.

use super::Unreadable;
use cluster::{BlockNo, BoxFuture, MirrorId};
use sld::api::newer_by_tags;
use sld::{BlockRead, Disk, DiskError, Extent, Newer, StoredBlocks, Tag};
use std::sync::Arc;

type Reading<'a, T> = BoxFuture<'a, Result<T, DiskError>>;

pub(super) struct ReadableBlocks {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) unreadable: Unreadable,
}

impl ReadableBlocks {
    fn require_tags(&self, blocks: Extent) -> Result<(), DiskError> {
        let mut lost = self.unreadable.lost.range(blocks.start..blocks.end());
        let is_away = self.unreadable.away.contains(&blocks.start.mirror);
        if is_away || lost.any(|(_, lost)| lost.tag.is_none()) {
            return Err(DiskError::Corrupt(blocks.start));
        }
        Ok(())
    }
}

impl StoredBlocks for ReadableBlocks {
    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.disk.mirrors()
    }

    fn stored<'a>(&'a self, blocks: &'a [BlockNo]) -> Reading<'a, Vec<BlockRead>> {
        Box::pin(async move {
            for block in blocks {
                if self.unreadable.contains(*block) {
                    return Err(DiskError::Corrupt(*block));
                }
            }
            self.disk.stored(blocks).await
        })
    }

    fn tags(&self, start: BlockNo, len: u32) -> Reading<'_, Vec<Tag>> {
        Box::pin(async move {
            self.require_tags(Extent { start, len })?;
            self.disk.tags(start, len).await
        })
    }

    fn dated_tags(&self, blocks: Extent) -> Reading<'_, Vec<(Tag, u64)>> {
        Box::pin(async move {
            self.require_tags(blocks)?;
            self.disk.dated_tags(blocks).await
        })
    }

    fn newer(&self, first: BlockNo, counter: u64) -> Reading<'_, Newer> {
        newer_by_tags(self, first, counter)
    }

    /// Compares nothing, because that may write.
    fn compare(&self, _blocks: Extent) -> Reading<'_, bool> {
        Box::pin(async { Ok(true) })
    }

    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        self.disk.skip_empty(first)
    }
}
