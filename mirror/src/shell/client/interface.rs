//! The trait `Mirrors`, through which the layer above calls the client.

use super::mending::compare_tags;
use super::{Client, owners};
use crate::api::{
    BlockRead, Completion, EmptyRegions, MirrorError, Mirrors, Origin, Ownership, RegionFree,
    Space, Tag, Version, WriteGroup,
};
use crate::message::TAGS_MAX;
use crate::shell::meters;
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture, FsId, MirrorId, NodeId, Revision};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Mirrors for Client {
    fn completions(&self, node: NodeId) -> Vec<Completion> {
        self.server.completions.lock().of(node)
    }

    fn submit_as(
        &self,
        origin: Option<Origin>,
        mirror: MirrorId,
        group: WriteGroup,
    ) -> BoxFuture<'static, Result<Version, MirrorError>> {
        self.queue_group(origin, mirror, group)
    }

    fn read(
        &self,
        blocks: Vec<BlockNo>,
    ) -> BoxFuture<'static, Result<Vec<BlockRead>, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        Box::pin(async move {
            let _running = meters::READ.begin();
            meters::READ.moved(blocks.len() * BLOCK_SIZE);
            client.read_blocks(blocks).await
        })
    }

    fn refused(
        &self,
        fs: FsId,
        mirror: MirrorId,
        claims: Vec<Ownership>,
    ) -> BoxFuture<'static, Result<BTreeSet<u32>, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        let asker = owners::writer(&self.cluster.view().borrow());
        Box::pin(async move { owners::refused(&client, asker, fs, mirror, claims).await })
    }

    fn tags(
        &self,
        first: BlockNo,
        count: u32,
    ) -> BoxFuture<'static, Result<Vec<(Tag, Version)>, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        Box::pin(async move { client.tags_of(first, count).await })
    }

    fn newer(
        &self,
        first: BlockNo,
        counter: u64,
    ) -> BoxFuture<'_, Result<crate::api::Newer, MirrorError>> {
        Box::pin(self.newer_than(first, counter))
    }

    fn compare(&self, first: BlockNo, count: u32) -> BoxFuture<'static, Result<bool, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        Box::pin(async move {
            compare_tags(&client, first, count.min(TAGS_MAX), &Mutex::default()).await
        })
    }

    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        Box::pin(async move { self.next_used(first).await.unwrap_or(first) })
    }

    fn empty_regions(&self, mirror: MirrorId) -> BoxFuture<'_, Option<EmptyRegions>> {
        Box::pin(self.empty_everywhere(mirror))
    }

    fn region_free(
        &self,
        mirror: MirrorId,
        region: u32,
    ) -> BoxFuture<'static, Result<RegionFree, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        Box::pin(async move { client.free_in_region(mirror, region).await })
    }

    fn space(&self, mirror: MirrorId) -> BoxFuture<'static, Result<Space, MirrorError>> {
        let Some(client) = self.weak.upgrade() else {
            return Box::pin(std::future::ready(Err(MirrorError::Shutdown)));
        };
        Box::pin(async move { client.space_of(mirror).await })
    }

    fn free_counts(&self, mirrors: Vec<MirrorId>) -> BoxFuture<'_, Option<Vec<(MirrorId, u64)>>> {
        Box::pin(self.count_free(mirrors))
    }

    fn scatter_pause(&self, mirror: MirrorId) -> Option<Duration> {
        if !self.has_slow_disks.load(Ordering::Relaxed) {
            return None;
        }
        self.core.lock().scatter_pause(mirror)
    }

    fn lull(&self, revision: Revision) -> BoxFuture<'_, ()> {
        Box::pin(self.lull_everywhere(revision))
    }

    fn advance_clock(&self, seen: u64) -> u64 {
        self.server
            .clock
            .fetch_max(seen, Ordering::AcqRel)
            .max(seen)
    }

    fn clock(&self) -> u64 {
        self.server.clock.load(Ordering::Acquire)
    }
}
