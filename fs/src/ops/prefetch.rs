//! Fetches the tokens, inodes and small files of a tree ahead of the program that walks it, many to
//! a request.
//!
//! Invariants:
//! - The prefetch uses one token at a time, and only while it reads.
//! - An operation waits only for a bulk fetch, for a limited time and without tokens.
//! - It stops when other nodes want the tokens back, or do not give them up in time.
//!
//! Excludes: the choice of the directories (`trees`, `bulk`, `bulk_unlinks`, `visits`).

use super::bulk::{BulkFetch, Miss, NAMES_PER_BLOCK};
use super::bulk_unlinks::{self, BulkUnlinkStep};
use super::trees::{Fetched, HEAD_BLOCKS, Need, PrefetchBatch, PrefetchPosition};
use super::visits::{self, SMALL_BLOCKS, VisitStep};
use super::{FileSystem, Work};
use crate::error::Result;
use crate::store::btree;
use crate::store::directory::{self, Entry, SLOT_MAX};
use crate::store::extent::{self, written_blocks};
use crate::store::inode::{Body, FileKind, Ino, Inode};
use crate::store::transaction::Source;
use cluster::{BlockNo, BoxFuture};
use sld::{Mode, ObjectId};
use std::time::Duration;

/// The time after which the prefetch gives up a batch.
const BATCH_TIME: Duration = Duration::from_secs(3);
/// The prefetch stops if other nodes take back this many tokens during one batch.
const CONTENTION_MAX: u64 = 4;
/// The number of entries that one miss prefetches.
const AHEAD: usize = 64;
/// The number of names or tokens in one step of a bulk fetch.
const STEP_NAMES: usize = 512;
/// A bulk fetch pays if at least one in this many of its inodes is not at hand.
const COLD_SHARE: usize = 8;
/// The prefetch looks for sibling directories among this many names.
const SIBLING_NAMES_MAX: usize = 4096;
/// A block of a directory holds at least about this many names.
const NAMES_PER_BLOCK_MIN: usize = 8;

impl Work<'_> {
    /// Call this when a look-up or a removal must wait for an inode or its token. If a program
    /// walks through the directory, this prefetches the files that follow.
    pub(super) async fn missed(&self, dir: Ino, name: &[u8], mut need: Need) {
        let Some(inode) = self.inodes.get(&dir) else {
            return;
        };

        let fs = self.fs;
        let hash = self.fs.hash.of(name);
        let Ok((bucket, _)) = directory::bucket(self.tx.source(), inode, hash).await else {
            return;
        };
        let file = bucket
            .of(name)
            .find(|entry| entry.kind != FileKind::Directory);
        let now_ns = fs.now().as_nanos();
        match file {
            Some(file) if need == Need::Removal => {
                fs.bulk_unlinks.missed(dir, inode.blocks, file.ino, now_ns);
                fs.missed_removal(inode, file);
            }
            // A program that wants only names still looks each directory up.
            None if need != Need::Removal => need = Need::Names,
            _ => {}
        }

        let names = (inode.blocks + 1) * NAMES_PER_BLOCK;
        let is_walking = fs.trees.missed_name(dir, need, hash, names, now_ns);
        let miss = Miss {
            dir,
            dir_blocks: inode.blocks,
            position: hash,
            need,
        };
        let is_for_bulk = need == Need::Attributes && fs.missed_in_bulk(miss);
        if is_for_bulk || !is_walking {
            return;
        }

        // The workers of a queue each take a few files. The others would have to take these tokens
        // back.
        if need != Need::Removal && fs.disk.is_changed_in_turns(dir.object()) {
            return;
        }

        let entries = self.following(inode, hash).await;
        let mode = if need == Need::Removal {
            Mode::Exclusive
        } else {
            Mode::Shared
        };
        fs.disk.ask_ahead(&Vec::from_iter(
            entries.iter().map(|(_, entry)| (entry.ino.object(), mode)),
        ));

        match entries.last() {
            Some((last, _)) if need == Need::Removal => fs.trees.asked_up_to(dir, *last),
            _ => fs.disk.read_ahead(&Vec::from_iter(
                entries
                    .iter()
                    .map(|(_, entry)| (entry.ino.object(), entry.ino.block())),
            )),
        }
    }

    /// The hashes and entries of the files after a name, in the order of the listing. Other nodes
    /// may be working in directories among them, so it leaves these out.
    async fn following(&self, dir: &Inode, hash: u64) -> Vec<(u64, Entry)> {
        let listing = directory::list(self.tx.source(), dir, hash | u64::from(SLOT_MAX), AHEAD);
        // Blocks that are not in memory keep loading, and serve a later call. Later operations
        // report their errors.
        let listed = tokio::select! {
            biased;
            listed = listing => listed.unwrap_or_default(),
            () = std::future::ready(()) => Vec::new(),
        };
        let entries = listed.into_iter().flat_map(|name| {
            name.candidates
                .into_iter()
                .map(move |entry| (name.hash, entry))
        });
        entries
            .filter(|(_, entry)| entry.kind != FileKind::Directory)
            .collect()
    }
}

impl FileSystem {
    /// Prefetches for all programs that walk through trees. Never returns.
    pub fn prefetch(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let fs = self.for_look_up();
            tokio::join!(
                fs.prefetch_trees(),
                fs.prefetch_in_bulk(),
                fs.prefetch_bulk_unlinks(),
                fs.prefetch_visits(Mode::Shared),
                fs.prefetch_visits(Mode::Exclusive)
            );
        })
    }

    async fn prefetch_trees(&self) {
        loop {
            let batch = self.trees.batch().await;
            let fetched = self.unless_contended(self.fetch_batch(&batch)).await;
            self.trees.fetched(&batch, fetched);
            tokio::task::yield_now().await;
        }
    }

    async fn prefetch_in_bulk(&self) {
        let mut changes = self.bulk.subscribe();
        loop {
            let Some(fetch) = self.bulk.current() else {
                let _ = changes.changed().await;
                continue;
            };
            if self.fetch_bulk(fetch).await.is_none() {
                self.bulk.give_up(fetch);
            }
            self.bulk.end();
        }
    }

    /// A bulk unlink notices contention by itself. `Disk::contention` would also count the files
    /// that this node has prefetched for a `stat`, and that other nodes now remove.
    async fn prefetch_bulk_unlinks(&self) {
        loop {
            let step = self.bulk_unlinks.step().await;
            // After a failure, the program fetches its files by itself.
            let _ = tokio::time::timeout(BATCH_TIME, self.serve_bulk_unlink(step)).await;
            tokio::task::yield_now().await;
        }
    }

    async fn serve_bulk_unlink(&self, step: BulkUnlinkStep) -> Result<()> {
        match step {
            BulkUnlinkStep::List(dir) => {
                let files = self.files_in(dir).await?;
                self.bulk_unlinks.listed(dir, files);
            }
            BulkUnlinkStep::Fetch(files) => {
                self.fetch_inodes(&files, Mode::Exclusive).await?;
            }
        }
        Ok(())
    }

    async fn prefetch_visits(&self, mode: Mode) {
        loop {
            let step = self.visits.step(mode).await;
            // After a failure, the program fetches its files by itself, and gets their errors.
            let served = tokio::time::timeout(BATCH_TIME, self.serve_visit(step, mode)).await;
            if !matches!(served, Ok(Ok(()))) {
                self.visits.back_off(mode);
            }
        }
    }

    async fn serve_visit(&self, step: VisitStep, mode: Mode) -> Result<()> {
        match step {
            VisitStep::List { dir, dir_blocks } => {
                if dir_blocks > SMALL_BLOCKS {
                    self.load_leaves(dir, visits::NAMES_MAX).await?;
                }
                let mut entries = self.entries_in(dir, visits::NAMES_MAX).await?;
                entries.retain(|entry| entry.kind != FileKind::Directory);
                self.visits.listed(dir, entries, mode);
            }
            VisitStep::Fetch(files) => {
                self.fetch_inodes(&files, mode).await?;
                if mode == Mode::Exclusive {
                    self.await_exclusive(&files).await?;
                }
            }
            VisitStep::FetchSubdirectories { dir, after, most } => {
                let mut entries = self.entries_in(dir, SIBLING_NAMES_MAX).await?;
                entries.retain(|entry| entry.kind == FileKind::Directory);
                // Most programs that list nothing follow a sorted list of paths.
                entries.sort_unstable_by(|one, other| one.name.cmp(&other.name));
                let position = entries.iter().position(|entry| entry.ino == after);
                entries.rotate_left(position.map_or(0, |position| position + 1));

                let siblings = Vec::from_iter(entries.iter().map(|entry| entry.ino).take(most));
                let count = self.fetch_inodes(&siblings, mode).await?;
                self.visits.fetched_subdirectories(count);
            }
        }
        Ok(())
    }

    /// Completes `fetch_inodes`, which is content with shared tokens, and cannot ask for a token
    /// that a look-up has just asked for. A token that is missing afterwards was taken back.
    pub(crate) async fn await_exclusive(&self, files: &[Ino]) -> Result<()> {
        let wants = Vec::from_iter(files.iter().map(|ino| (ino.object(), Mode::Exclusive)));
        self.disk.ask_ahead(&wants);
        for want in wants {
            drop(self.tokens(&[want]).await?);
        }
        Ok(())
    }

    /// The inodes in a directory, without the directories among them.
    async fn files_in(&self, dir: Ino) -> Result<Vec<Ino>> {
        self.load_leaves(dir, bulk_unlinks::NAMES_MAX).await?;
        let mut entries = self.entries_in(dir, bulk_unlinks::NAMES_MAX).await?;
        entries.retain(|entry| entry.kind != FileKind::Directory);
        Ok(entries.iter().map(|entry| entry.ino).collect())
    }

    /// Reads the blocks with a directory's first names in one pass.
    async fn load_leaves(&self, dir: Ino, names_max: usize) -> Result<()> {
        let all = BulkFetch {
            dir,
            need: Need::Names,
            from: 0,
            names_max,
        };
        let leaves = self.leaves_for(all).await?;
        self.disk.load(leaves).await;
        Ok(())
    }

    /// The first entries of a directory. A small one takes one use of its token, because a program
    /// may keep that token through each of its waits.
    async fn entries_in(&self, dir: Ino, names_max: usize) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut position = 0;
        for _ in 0..names_max / STEP_NAMES {
            let names = self.names_from((dir, position), STEP_NAMES).await?;
            let is_last = names.len() < STEP_NAMES;
            for mut name in names {
                position = name.position;
                entries.extend(name.candidates.pop());
            }
            if is_last {
                break;
            }
            tokio::task::yield_now().await;
        }
        Ok(entries)
    }

    /// Runs a step of the prefetch. Returns `None` if the prefetch should stop.
    async fn unless_contended<T>(&self, step: impl Future<Output = Result<T>>) -> Option<T> {
        let before = self.disk.contention();
        let done = tokio::time::timeout(BATCH_TIME, step).await.ok()?.ok()?;
        (self.disk.contention() - before < CONTENTION_MAX).then_some(done)
    }

    /// See [`Bulk::missed`](super::bulk::Bulk::missed).
    pub(super) fn missed_in_bulk(&self, miss: Miss) -> bool {
        if self.disk.is_changed_in_turns(miss.dir.object()) {
            return false;
        }
        self.bulk
            .missed(miss, self.disk.load_max(), self.now().as_nanos())
    }

    /// Lets a bulk fetch go before a look-up or a listing. Never call this while holding tokens.
    pub(super) async fn follow_bulk(&self, dir: Ino, position: impl FnOnce() -> u64) {
        let Some(fetch) = self.bulk.current() else {
            return;
        };

        if self.bulk.has_task() {
            Box::pin(self.bulk.wait(dir, position())).await;
        } else {
            // Snapshots and stopped disks have no such task. They have no writers to delay either.
            self.bulk.end();
            Box::pin(self.fetch_bulk(fetch)).await;
        }
    }

    /// Returns `None` if the prefetch should stop.
    async fn fetch_bulk(&self, fetch: BulkFetch) -> Option<()> {
        let leaves = self.leaves_for(fetch).await.ok()?;
        self.disk.load(leaves).await;
        if fetch.need == Need::Names {
            return Some(());
        }

        let mut inodes = Vec::new();
        let mut position = fetch.from;
        while inodes.len() < fetch.names_max {
            let most = STEP_NAMES.min(fetch.names_max - inodes.len());
            let names = self.names_from((fetch.dir, position), most).await.ok()?;
            let Some(last) = names.last() else { break };
            position = last.position;
            let entries = names.iter().flat_map(|name| name.candidates.last());
            inodes.extend(entries.map(|entry| entry.ino));
            tokio::task::yield_now().await;
        }

        inodes.sort_unstable();
        let mut fetched = 0;
        for some in inodes.chunks(STEP_NAMES) {
            let cold = self.not_at_hand(some, Mode::Shared);
            fetched += cold.len();
            self.unless_contended(self.fetch_tokens(&cold, Mode::Shared))
                .await?;
            let blocks = Vec::from_iter(cold.iter().map(|ino| (ino.object(), ino.block())));
            self.disk.load(blocks).await;
            tokio::task::yield_now().await;
        }

        // The misses in a warm directory come from the changes of other nodes.
        (fetched >= inodes.len() / COLD_SHARE).then_some(())
    }

    /// The blocks of the directory that may hold the names of a bulk fetch.
    async fn leaves_for(&self, fetch: BulkFetch) -> Result<Vec<(ObjectId, BlockNo)>> {
        let most = fetch.names_max / NAMES_PER_BLOCK_MIN;
        let mut leaves = Vec::new();
        let mut next = Some(fetch.from);
        while let Some(from) = next
            && leaves.len() < most
        {
            let (_tokens, dir) = self.load_to_read(fetch.dir).await?;
            let branches = btree::branches(Source::disk(self.disk()), &dir, from).await?;
            next = branches.last().and_then(|last| last.high);
            leaves.extend(branches.iter().map(|leaf| (dir.object(), leaf.block)));
        }
        Ok(leaves)
    }

    /// Asks for the tokens of inodes together, and waits for them.
    pub(crate) async fn fetch_tokens(&self, inodes: &[Ino], mode: Mode) -> Result<()> {
        let wants = Vec::from_iter(inodes.iter().map(|ino| (ino.object(), mode)));
        self.disk.ask_ahead(&wants);
        for ino in inodes {
            drop(self.tokens(&[(ino.object(), Mode::Shared)]).await?);
        }
        Ok(())
    }

    async fn fetch_batch(&self, batch: &PrefetchBatch) -> Result<Fetched> {
        let dirs: Vec<Ino> = batch.places.iter().map(|(dir, _)| *dir).collect();
        let mut fetched = Fetched {
            cold: self.fetch_inodes(&dirs, Mode::Shared).await?,
            ..Fetched::default()
        };
        let mut inodes = Vec::new();
        for &place in &batch.places {
            let free_space = batch.names_max.saturating_sub(fetched.names);
            // The directory may be gone or damaged. The program finds that out by itself.
            let names = if free_space > 0 {
                self.names_from(place, free_space).await.unwrap_or_default()
            } else {
                Vec::new()
            };
            let entries = names.iter().flat_map(|name| name.candidates.last());
            let is_needed =
                |entry: &&Entry| batch.need > Need::Names || entry.kind == FileKind::Directory;

            inodes.extend(entries.clone().filter(is_needed).map(|entry| entry.ino));
            fetched.names += names.len();
            fetched.next.extend(
                entries
                    .filter(|entry| entry.kind == FileKind::Directory)
                    .map(|entry| ((entry.ino, 0), false)),
            );

            if names.len() >= free_space {
                fetched.next.push((
                    (place.0, names.last().map_or(place.1, |name| name.position)),
                    true,
                ));
            }
        }

        fetched.cold += self
            .fetch_inodes(
                &inodes,
                if batch.need == Need::Removal {
                    Mode::Exclusive
                } else {
                    Mode::Shared
                },
            )
            .await?;

        if batch.need == Need::Data {
            let mut blocks = Vec::new();
            for ino in inodes {
                blocks.extend(self.missing_head(ino).await.unwrap_or_default());
            }
            fetched.cold += blocks.len();
            self.disk.read_ahead(&blocks);
        }

        Ok(fetched)
    }

    /// Waits for the tokens of inodes, and starts to fetch their blocks. Returns the number of
    /// those that were not at hand.
    async fn fetch_inodes(&self, inodes: &[Ino], mode: Mode) -> Result<usize> {
        let cold = self.not_at_hand(inodes, mode);
        self.fetch_tokens(&cold, mode).await?;

        self.disk.read_ahead(&Vec::from_iter(
            cold.iter().map(|ino| (ino.object(), ino.block())),
        ));
        Ok(cold.len())
    }

    fn not_at_hand(&self, inodes: &[Ino], mode: Mode) -> Vec<Ino> {
        let is_at_hand = |ino: &Ino| {
            self.disk.try_acquire(&[(ino.object(), mode)]).is_some()
                && self.disk.try_read(ino.object(), ino.block()).is_some()
        };
        inodes
            .iter()
            .copied()
            .filter(|ino| !is_at_hand(ino))
            .collect()
    }

    async fn names_from(
        &self,
        (dir, position): PrefetchPosition,
        most: usize,
    ) -> Result<Vec<directory::Listed>> {
        let _tokens = self.tokens(&[(dir.object(), Mode::Shared)]).await?;
        let source = Source::disk(self.disk());
        let inode = self.load(source, dir).await?;
        if inode.is_directory() {
            directory::list(source, &inode, position.max(2), most).await
        } else {
            Ok(Vec::new())
        }
    }

    /// Finds those of a file's first blocks that are not in memory.
    async fn missing_head(&self, ino: Ino) -> Result<Vec<(ObjectId, BlockNo)>> {
        let object = ino.object();
        let source = Source::disk(self.disk());
        let Some(_tokens) = self.disk.try_acquire(&[(object, Mode::Shared)]) else {
            return Ok(Vec::new());
        };

        let inode = self.load(source, ino).await?;
        if inode.kind() != FileKind::File || !matches!(inode.body, Body::Tree(_)) {
            return Ok(Vec::new());
        }

        let runs = extent::map(source, &inode, 0, HEAD_BLOCKS).await?;
        let missing =
            written_blocks(&runs).filter(|block| self.disk.try_read(object, *block).is_none());
        Ok(missing.map(|block| (object, block)).collect())
    }
}
