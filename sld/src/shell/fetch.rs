//! Fetches blocks that are not in memory.

use super::disk::{DiskShared, State};
use super::meters::cache as meters;
use crate::api::{Block, DiskError, Extent, ObjectId, RUN_MAX, in_disk_order, in_even_pieces};
use crate::blocks::cache::FetchId;
use crate::calls::{self, Cause, waiting_for};
use cluster::{BLOCK_SIZE, BlockNo};
use mirror::{BlockRead, Kind, MirrorError, Tag};
use std::sync::Arc;
use tokio::sync::oneshot;

/// The result of a fetch for each of its blocks.
type Results = Arc<[Result<(Tag, Block), DiskError>]>;

/// Wakes a caller that waits for a fetch.
pub(super) type Fetched = oneshot::Sender<Results>;

/// Consecutive blocks of one object that the cache expects.
struct Fetch {
    object: ObjectId,
    blocks: Extent,
    id: FetchId,
}

/// Converts a mirror's error for the file system.
pub(super) fn disk_error(error: MirrorError) -> DiskError {
    match error {
        MirrorError::Corrupt { block } => DiskError::Corrupt(block),
        MirrorError::NoSuchBlock { block } => DiskError::NoSuchBlock(block),
        MirrorError::Fenced { .. } => DiskError::Lost,
        MirrorError::Shutdown => DiskError::Shutdown,
    }
}

/// Returns the tag and the data that were read for an object, if the block's tag names that object
/// as the owner. A wrong pointer must not expose data of other objects. (A free block has no
/// owner.)
fn owned(object: ObjectId, block: BlockNo, read: BlockRead) -> Result<(Tag, Block), DiskError> {
    match object {
        ObjectId::Inode(number)
            if !matches!(read.tag.kind, Kind::Free | Kind::Super) && read.tag.owner != number =>
        {
            // The block held the object itself, which no longer exists.
            Err(if block.pack() == number {
                DiskError::NoSuchBlock(block)
            } else {
                DiskError::Corrupt(block)
            })
        }
        _ => Ok((read.tag, read.data)),
    }
}

/// A damaged pointer can hold the last index, at which no extent can begin.
fn can_exist(block: BlockNo) -> bool {
    block.index < u32::MAX
}

impl State {
    /// Begins fetches for those blocks that are neither in memory nor on their way, but for at most
    /// `most` of them.
    fn begin_fetches(
        &mut self,
        blocks: impl Iterator<Item = (ObjectId, BlockNo)>,
        most: usize,
    ) -> Vec<Fetch> {
        let is_missing = |(object, block): &(_, _)| {
            !self.cache.has(*object, *block) && self.wb.newest_for(*object, *block).is_none()
        };
        let mut missing: Vec<_> = blocks
            .filter(is_missing)
            .take(most)
            .map(|(object, block)| (block, object))
            .collect();

        // A hard disk reads sorted blocks without a seek for each.
        missing.sort_unstable();
        missing.dedup();
        let follows = |a: &(BlockNo, ObjectId), b: &(BlockNo, ObjectId)| {
            (Extent { start: a.0, len: 1 }.end(), a.1) == *b
        };
        let runs = missing.chunk_by(follows).flat_map(in_even_pieces);

        let mut fetches = Vec::new();
        for run in runs {
            let (start, object) = run[0];
            let blocks = Extent {
                start,
                len: run.len() as u32,
            };
            let id = self.cache.begin(object, blocks);
            fetches.push(Fetch { object, blocks, id });
        }
        fetches
    }
}

impl DiskShared {
    /// Starts fetches in few requests, each for one mirror.
    fn start_fetches(self: &Arc<Self>, fetches: Vec<Fetch>) {
        let mut fetches = fetches.into_iter().peekable();
        while let Some(first) = fetches.next() {
            let mirror = first.blocks.start.mirror;
            let mut count = first.blocks.len;
            let mut request = vec![first];
            while let Some(next) = fetches.next_if(|next| {
                next.blocks.start.mirror == mirror && count + next.blocks.len <= RUN_MAX
            }) {
                count += next.blocks.len;
                request.push(next);
            }
            self.node.spawn(self.clone().fetch(request));
        }
    }

    async fn fetch(self: Arc<Self>, request: Vec<Fetch>) {
        let _running = meters::FETCH.begin();
        let began = self.node.cluster.now();
        let numbers = request
            .iter()
            .flat_map(|fetch| fetch.blocks.blocks())
            .collect();
        let mut reads = self.read_stored(numbers).await.into_iter();
        self.node.calls.done(began);

        for Fetch { object, blocks, id } in request {
            let results: Results = blocks
                .blocks()
                .zip(&mut reads)
                .map(|(block, read)| owned(object, block, read?))
                .collect();
            let good: Vec<_> = results
                .iter()
                .map_while(|result| result.as_ref().ok().cloned())
                .collect();
            let waiters = self
                .state
                .lock()
                .cache
                .fetched(object, blocks.start, id, &good);
            for waiter in waiters {
                drop(waiter.send(results.clone()));
            }
        }
    }

    async fn read_stored(&self, blocks: Vec<BlockNo>) -> Vec<Result<BlockRead, DiskError>> {
        meters::FETCH.moved(blocks.len() * BLOCK_SIZE);
        match self.node.mirrors.read(blocks.clone()).await {
            Ok(reads) if reads.len() == blocks.len() => return reads.into_iter().map(Ok).collect(),
            Err(error) if blocks.len() == 1 => return vec![Err(disk_error(error))],
            _ => {}
        }

        // A bad block must not fail the others.
        let mut reads = Vec::with_capacity(blocks.len());
        for block in blocks {
            let one = self.node.mirrors.read(vec![block]).await;
            reads.push(
                one.map_err(disk_error)
                    .and_then(|mut one| one.pop().ok_or(DiskError::NoSuchBlock(block))),
            );
        }
        reads
    }

    pub(super) async fn read_many(
        self: &Arc<Self>,
        object: ObjectId,
        blocks: &[BlockNo],
    ) -> Result<Vec<Block>, DiskError> {
        if let Some(block) = blocks.iter().find(|block| !can_exist(**block)) {
            return Err(DiskError::NoSuchBlock(*block));
        }

        let mut found: Vec<Option<Block>> = vec![None; blocks.len()];
        loop {
            self.node.wait_serving().await?;
            if self.node.look(|t| t.holder.has_outdated_users(object)) {
                return Err(DiskError::Lost);
            }

            // Each wait has the blocks of its fetch, and the places in `found` that it fills.
            let mut waits: Vec<(Extent, Vec<usize>, oneshot::Receiver<Results>)> = Vec::new();
            let mut again = false;
            let fetches = {
                let mut state = self.state.lock();
                for (found, block) in found
                    .iter_mut()
                    .zip(blocks)
                    .filter(|(found, _)| found.is_none())
                {
                    *found = state.local(object, *block);
                }

                let missing = || (0..blocks.len()).filter(|i| found[*i].is_none());
                let fetches =
                    state.begin_fetches(missing().map(|i| (object, blocks[i])), usize::MAX);
                for i in missing() {
                    match waits.last_mut() {
                        Some((fetch, places, _))
                            if (fetch.start..fetch.end()).contains(&blocks[i]) =>
                        {
                            places.push(i)
                        }
                        _ => {
                            let (tx, rx) = oneshot::channel();
                            match state.cache.join(object, blocks[i], || tx) {
                                Some(fetch) => waits.push((fetch, vec![i], rx)),
                                None => again = true,
                            }
                        }
                    }
                }

                fetches
            };

            self.start_fetches(fetches);
            for (fetch, places, rx) in waits {
                // The cache drops a fetch if its blocks are written, or all tokens are lost.
                let Ok(results) = waiting_for(Cause::Read(fetch.start.mirror), rx).await else {
                    again = true;
                    continue;
                };

                calls::step();
                self.state.lock().cache.delivered(fetch.start, places.len());
                for i in places {
                    let offset = (blocks[i].index - fetch.start.index) as usize;
                    let (_, data) = results[offset].clone()?;
                    found[i] = Some(data);
                }
            }

            if self.node.is_stopped() {
                return Err(DiskError::Shutdown);
            }
            if !again {
                return Ok(found.into_iter().flatten().collect());
            }
        }
    }

    pub(super) async fn load_blocks(self: &Arc<Self>, mut blocks: Vec<(ObjectId, BlockNo)>) {
        for request in in_disk_order(&mut blocks, |(_, block)| *block) {
            self.read_ahead(request);
            for (object, block) in request {
                let (tx, rx) = oneshot::channel();
                self.state.lock().cache.join(*object, *block, || tx);
                // Without a fetch, the channel is closed.
                let _ = rx.await;
            }
        }
    }

    pub(super) fn read_ahead(self: &Arc<Self>, blocks: &[(ObjectId, BlockNo)]) {
        if !self.node.serving() {
            return;
        }

        // The caller may not use the tokens. Their lock ensures that none leaves before the cache
        // knows of the fetches.
        let fetches = self.node.look(|t| {
            let mut state = self.state.lock();
            let cache_space = self
                .node
                .options
                .read_ahead_blocks
                .saturating_sub(state.cache.fetching());
            let held = blocks
                .chunk_by(|a, b| a.0 == b.0)
                .filter(|of_one| t.holder.held(of_one[0].0).is_some())
                .filter(|of_one| !t.holder.has_outdated_users(of_one[0].0));
            state.begin_fetches(
                held.flatten()
                    .copied()
                    .filter(|(_, block)| can_exist(*block)),
                cache_space,
            )
        });
        self.start_fetches(fetches);
    }
}
