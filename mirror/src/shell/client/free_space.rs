//! Asks the copies which blocks are free, for allocators and sweeps.

use super::Client;
use super::sources::Source;
use crate::api::{EmptyRegions, MirrorError, REGION_BLOCKS, RegionFree, Space};
use crate::message::{Reply, Request};
use crate::shell::server::carriers::Carriers;
use crate::shell::tasks::parallel;
use cluster::{BlockNo, BoxFuture, DiskId, MirrorId, NodeId, VecMap, View};
use std::sync::atomic::Ordering;

impl Client {
    /// The first block from `first` on that some copy may use. `None` if a copy does not answer.
    pub(super) async fn next_used(&self, first: BlockNo) -> Option<BlockNo> {
        let view = self.ready().await.ok()?;
        let mut found = Vec::new();
        for source in self.sources(&view, first.mirror, 0) {
            let request = Request::SkipEmpty {
                mirror: first.mirror,
                first: first.index,
            };
            let reply = self.ask(view.epoch(), source.node, source.disk, request);
            let (Reply::Index(index), _) = reply.await? else {
                return None;
            };
            found.push(BlockNo::new(first.mirror, index));
        }

        Some(found.into_iter().min()?.max(first))
    }

    /// See [`crate::Mirrors::empty_regions`].
    pub(super) async fn empty_everywhere(&self, mirror: MirrorId) -> Option<EmptyRegions> {
        let view = self.ready().await.ok()?;
        let mut answers = Vec::new();
        for source in self.sources(&view, mirror, 0) {
            let request = Request::EmptyRegions { mirror };
            let reply = self.ask(view.epoch(), source.node, source.disk, request);
            let (Reply::EmptyRegions(empty), _) = reply.await? else {
                return None;
            };
            answers.push(empty);
        }

        answers.into_iter().reduce(|all, one| EmptyRegions {
            likely: &all.likely & &one.likely,
            proven: &all.proven & &one.proven,
        })
    }

    /// See [`crate::Mirrors::region_free`].
    pub(super) async fn free_in_region(
        &self,
        mirror: MirrorId,
        region: u32,
    ) -> Result<RegionFree, MirrorError> {
        loop {
            let view = self.ready().await?;
            let blocks = view.config.mirrors.get(&mirror).map_or(0, |m| m.blocks);
            if region >= blocks.div_ceil(REGION_BLOCKS) {
                let block = BlockNo::new(mirror, region.saturating_mul(REGION_BLOCKS));
                return Err(MirrorError::NoSuchBlock { block });
            }
            if self.is_known_to_all(&view, mirror).await
                && let Some(free) = self.free_everywhere(&view, mirror, region).await
            {
                return Ok(free);
            }

            self.pause(view.epoch()).await;
        }
    }

    /// Waits until all nodes know a mirror. A node that lags behind would take a pointer into it
    /// for damage. Returns false if the caller must try again.
    async fn is_known_to_all(&self, view: &View, mirror: MirrorId) -> bool {
        let carriers = Carriers::of(&view.config, mirror);
        let known = self.known.lock().get(&carriers).copied();
        if Some(mirror) <= known {
            return true;
        }
        // An offline repair has read its mirrors from the disks, and stores no configuration there.
        if self.server.is_offline() {
            return true;
        }

        let newest = MirrorId(view.config.next.mirror - 1);
        let ask = |node| -> BoxFuture<'_, _> {
            let request = carriers.request(newest, None);
            Box::pin(self.ask(view.epoch(), node, DiskId(0), request))
        };
        let replies = parallel(usize::MAX, view.config.up().into_iter().map(ask).collect()).await;
        let is_known = replies
            .iter()
            .all(|reply| matches!(reply, Some((Reply::Written, _))));
        if is_known {
            self.known.lock().insert(carriers, newest);
        }
        is_known
    }

    /// Returns the blocks of a region that are free on all copies in sync. Another node's free may
    /// have reached only some.
    async fn free_everywhere(
        &self,
        view: &View,
        mirror: MirrorId,
        region: u32,
    ) -> Option<RegionFree> {
        let ask = |source: Source| -> BoxFuture<'_, _> {
            Box::pin(self.ask(
                view.epoch(),
                source.node,
                source.disk,
                Request::RegionFree { mirror, region },
            ))
        };
        let asked: Vec<_> = self.sources(view, mirror, 0).into_iter().map(ask).collect();
        let mut maps = Vec::new();

        for reply in parallel(asked.len(), asked).await {
            let (Reply::Free { words, clock }, _) = reply? else {
                return None;
            };
            self.server.clock.fetch_max(clock, Ordering::AcqRel);
            maps.push(words);
        }

        let words = maps
            .into_iter()
            .reduce(|all, one| all.iter().zip(one).map(|(all, one)| all & one).collect())?;
        self.cluster.lease_valid().then_some(RegionFree { words })
    }

    /// See [`crate::Mirrors::space`].
    pub(super) async fn space_of(&self, mirror: MirrorId) -> Result<Space, MirrorError> {
        let request = || Request::Space { mirror };
        let accept = |reply| match reply {
            Reply::Space(space) => Some(space),
            _ => None,
        };
        self.ask_any(mirror, Client::reachable, request, accept)
            .await
    }

    /// Counts the free blocks of each mirror, with one request for each node.
    pub(super) async fn count_free(&self, mirrors: Vec<MirrorId>) -> Option<Vec<(MirrorId, u64)>> {
        let view = self.ready().await.ok()?;
        let mut by_node: VecMap<NodeId, Vec<(MirrorId, DiskId)>> = VecMap::new();
        for mirror in mirrors {
            let source = *self.reachable(&view, mirror, 0).first()?;
            let copies = by_node.entry(source.node).or_default();
            copies.push((mirror, source.disk));
        }

        let ask = |(node, copies): (&NodeId, &Vec<_>)| -> BoxFuture<'_, _> {
            let request = Request::CountFree(copies.clone());
            Box::pin(self.ask(view.epoch(), *node, DiskId(0), request))
        };
        let asked = by_node.iter().map(ask).collect();
        let replies = parallel(usize::MAX, asked).await;

        let mut all = Vec::new();
        for (reply, copies) in replies.into_iter().zip(by_node.into_values()) {
            match reply? {
                (Reply::Counts(counts), _) if counts.len() == copies.len() => {
                    all.extend(copies.into_iter().map(|(mirror, _)| mirror).zip(counts));
                }
                _ => return None,
            }
        }
        Some(all)
    }
}
