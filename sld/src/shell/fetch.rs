//! Fetches blocks that are not in memory.
//!
//! The cache drops a fetch if the node writes one of its blocks, or gives up their token. So a
//! fetch that delivers has the contents of the moment at which a caller has joined it, even if that
//! caller no longer uses the token.

use super::disk::{DiskShared, State};
use super::meters::cache as meters;
use crate::api::{
    Block, DiskError, Extent, Need, ObjectId, PendingRead, RUN_MAX, in_disk_order, in_even_pieces,
};
use crate::blocks::cache::FetchId;
use crate::calls::{self, Cause, waiting_for};
use crate::planted::Bug;
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture};
use mirror::{BlockRead, Kind, MirrorError};
use std::sync::Arc;
use tokio::sync::oneshot;

/// The result of a fetch for each of its blocks.
type Results = Arc<[Result<BlockRead, DiskError>]>;

/// Wakes a caller that waits for a fetch.
pub(super) type Fetched = oneshot::Sender<Results>;

/// Consecutive blocks of one object that the cache expects.
struct Fetch {
    object: ObjectId,
    blocks: Extent,
    id: FetchId,
}

/// A caller's part in a fetch.
struct Wait {
    fetch: Extent,
    /// The blocks that the caller wants of it, each with its place in the caller's list.
    wanted: Vec<(usize, BlockNo)>,
    results: oneshot::Receiver<Results>,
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

/// Returns a block that was read for an object, if its tag names that object as the owner. A wrong
/// pointer must neither expose data of other objects, nor pass a free block off as zeros.
fn owned(object: ObjectId, block: BlockNo, read: BlockRead) -> Result<BlockRead, DiskError> {
    let ObjectId::Inode(number) = object else {
        return Ok(read);
    };
    let is_inode = block.pack() == number;
    match read.tag.kind {
        Kind::Super => Ok(read),
        Kind::Free if is_inode => Ok(read),
        Kind::Free => Err(DiskError::Corrupt(block)),
        _ if read.tag.owner == number => Ok(read),
        // The block held the object itself, which no longer exists.
        _ if is_inode => Err(DiskError::NoSuchBlock(block)),
        _ => Err(DiskError::Corrupt(block)),
    }
}

/// A damaged pointer can hold the last index, at which no extent can begin.
fn can_exist(block: BlockNo) -> bool {
    block.index < u32::MAX
}

impl State {
    fn is_in_memory(&self, object: ObjectId, block: BlockNo, need: Need) -> bool {
        let is_cached = match need {
            Need::Contents => self.cache.contains(object, block),
            Need::Version => self.cache.stored(object, block).is_some(),
        };
        is_cached || self.wb.newest_for(object, block).is_some()
    }

    /// Lets a caller wait for some blocks, each with its place in the caller's list. Also returns
    /// the new fetches, which the caller must start.
    fn join_fetches(
        &mut self,
        object: ObjectId,
        missing: &[(usize, BlockNo)],
    ) -> (Vec<Wait>, Vec<Fetch>) {
        let blocks = missing.iter().map(|(_, block)| (object, *block));
        let fetches = self.begin_fetches(blocks, usize::MAX);

        let mut waits: Vec<Wait> = Vec::new();
        for &(place, block) in missing {
            if let Some(last) = waits.last_mut()
                && (last.fetch.start..last.fetch.end()).contains(&block)
            {
                last.wanted.push((place, block));
                continue;
            }

            let (sender, results) = oneshot::channel();
            if let Some(fetch) = self.cache.join(object, block, || sender) {
                waits.push(Wait {
                    fetch,
                    wanted: vec![(place, block)],
                    results,
                });
            }
        }
        (waits, fetches)
    }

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
            let mut results = Vec::with_capacity(blocks.len as usize);
            for (block, read) in blocks.blocks().zip(&mut reads) {
                results.push(match read {
                    Ok(read) => owned(object, block, read),
                    Err(DiskError::Corrupt(_)) if self.has_left(object, block).await => {
                        Err(DiskError::NoSuchBlock(block))
                    }
                    Err(error) => Err(error),
                });
            }
            let results = Results::from(results);
            let good: Vec<_> = results
                .iter()
                .map_while(|result| result.as_ref().ok().cloned())
                .collect();

            let mut state = self.state.lock();
            let waiters = state.cache.fetched(object, blocks.start, id, &good);
            if self.node.options.planted.is(Bug::KeepsFetches) {
                let again = state.cache.begin(object, blocks);
                state.cache.fetched(object, blocks.start, again, &good);
            }
            drop(state);

            for waiter in waiters {
                drop(waiter.send(results.clone()));
            }
        }
    }

    /// Whether the tags of all copies show that an inode is no longer in its own block. Damage of
    /// that block then concerns another owner, and no repair may put the inode back there.
    async fn has_left(&self, object: ObjectId, block: BlockNo) -> bool {
        if object != ObjectId::Inode(block.pack()) || self.is_superblock(block) {
            return false;
        }

        let mirrors = &self.node.mirrors;
        let agree = mirrors.compare(block, 1).await == Ok(true);
        // An absent copy may still have the inode.
        if !agree || !self.config().has_all_copies(block.mirror) {
            return false;
        }
        match mirrors.tags(block, 1).await.as_deref() {
            Ok([(tag, _)]) => !matches!(tag.kind, Kind::Inode | Kind::Removed),
            _ => false,
        }
    }

    fn is_superblock(&self, block: BlockNo) -> bool {
        let first = self.mirrors().into_iter().map(|(mirror, _)| mirror).min();
        block.index == 0 && first == Some(block.mirror)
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

            let waits = self.gather(object, blocks, &mut found);
            self.receive(waits, &mut found).await?;
            if found.iter().all(Option::is_some) {
                return Ok(found.into_iter().flatten().collect());
            }
        }
    }

    /// Fills the gaps of `found` from memory, and asks the disks for the other blocks.
    fn gather(
        self: &Arc<Self>,
        object: ObjectId,
        blocks: &[BlockNo],
        found: &mut [Option<Block>],
    ) -> Vec<Wait> {
        let mut state = self.state.lock();
        let mut missing = Vec::new();
        for (place, &block) in blocks.iter().enumerate() {
            if found[place].is_none() {
                found[place] = state.local(object, block);
            }
            if found[place].is_none() {
                missing.push((place, block));
            }
        }

        let (waits, fetches) = state.join_fetches(object, &missing);
        drop(state);
        self.start_fetches(fetches);
        waits
    }

    /// Puts the blocks of some fetches into `found`. A dropped fetch leaves its gaps.
    async fn receive(
        &self,
        waits: Vec<Wait>,
        found: &mut [Option<Block>],
    ) -> Result<(), DiskError> {
        for wait in waits {
            let start = wait.fetch.start;
            let Ok(results) = waiting_for(Cause::Read(start.mirror), wait.results).await else {
                continue;
            };

            calls::step();
            self.state.lock().cache.delivered(start, wait.wanted.len());
            for (place, block) in wait.wanted {
                let read = results[(block.index - start.index) as usize].clone()?;
                found[place] = Some(read.data);
            }
        }

        if self.node.is_stopped() {
            return Err(DiskError::Shutdown);
        }
        Ok(())
    }

    /// Whether the user of a token gains if it drops that while it waits for some blocks.
    fn should_wait_apart(
        &self,
        object: ObjectId,
        mut blocks: impl Iterator<Item = (BlockNo, Need)> + Clone,
    ) -> bool {
        if !blocks.clone().all(|(block, _)| can_exist(block)) {
            return false;
        }

        let state = self.state.lock();
        let has_all = blocks.all(|(block, need)| state.is_in_memory(object, block, need));
        drop(state);
        if has_all || !self.node.serving() {
            return false;
        }

        self.node
            .look(|t| !t.holder.is_wanted(object) && !t.holder.has_outdated_users(object))
    }

    /// See [`crate::Disk::begin_read`].
    pub(super) fn begin_read<'a>(
        self: &'a Arc<Self>,
        object: ObjectId,
        blocks: &[BlockNo],
    ) -> Option<PendingRead<'a>> {
        let needs = blocks.iter().map(|block| (*block, Need::Contents));
        if !self.should_wait_apart(object, needs) {
            return None;
        }

        let mut found = vec![None; blocks.len()];
        let waits = self.gather(object, blocks, &mut found);
        Some(Box::pin(async move {
            self.receive(waits, &mut found).await?;
            Ok(found.into_iter().collect())
        }))
    }

    /// See [`crate::Disk::begin_fetch`].
    pub(super) fn begin_fetch(
        self: &Arc<Self>,
        object: ObjectId,
        blocks: &[(BlockNo, Need)],
    ) -> Option<BoxFuture<'static, ()>> {
        if !self.should_wait_apart(object, blocks.iter().copied()) {
            return None;
        }

        let mut state = self.state.lock();
        let mut missing = Vec::new();
        for (place, &(block, need)) in blocks.iter().enumerate() {
            if !state.is_in_memory(object, block, need) {
                // The cache can have the contents without the version.
                state.cache.evict(Extent {
                    start: block,
                    len: 1,
                });
                missing.push((place, block));
            }
        }
        let (waits, fetches) = state.join_fetches(object, &missing);
        drop(state);
        self.start_fetches(fetches);

        Some(Box::pin(async move {
            for wait in waits {
                // The change reads again if the cache has dropped the fetch.
                let _ = waiting_for(Cause::Read(wait.fetch.start.mirror), wait.results).await;
            }
        }))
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
