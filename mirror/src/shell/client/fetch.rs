//! Reads blocks and tags from the best copy, checks them, and repairs the damaged copies.
//!
//! Invariant: a read returns data only while the node lease is valid and the node is a member.

use crate::api::{BlockRead, Kind, MirrorError, Mirrors, Tag, Version};
use crate::message::{Damage, FoundTag, READ_BLOCKS_MAX, Reply, Request, TAGS_MAX};
use crate::repairs::verdict::{CopyState, Evidence, StoredBlock, Verdict};
use crate::server::disk_core::counter;
use crate::shell::client::Client;
use crate::shell::client::inquiry::{Inquiry, Reader, Replacement};
use crate::shell::client::queues::{Queued, SMALL_READ_BLOCKS};
use crate::shell::client::sources::Source;
use crate::shell::client::streams::STREAM_READ_BLOCKS;
use crate::shell::tasks::parallel;
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture, Epoch, MirrorId, View};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Number of times that a read retries if a damaged copy of a block is newer than the good one. The
/// good copy may be about to get the newer version.
const NEWER_TRIES: u32 = 50;
/// Number of pieces of one read that are fetched in parallel.
const READ_PARALLEL: usize = 8;
/// Number of neighbouring blocks that are read from the same copy.
const STRETCH_BLOCKS: u32 = 1024;
/// Slow disks get this many of these in a row, because they seek after each change.
const SLOW_STRETCHES: u32 = 16;

/// Blocks of a piece of a read, with their positions in the read.
type Piece = Result<Vec<(usize, BlockRead)>, MirrorError>;

/// Whether blocks are consecutive, and fit into one request. A disk would mistake a short part of
/// them for a random read, and serve it out of order.
fn is_short_run(blocks: &[BlockNo]) -> bool {
    let follows = |pair: &[BlockNo]| {
        pair[0].mirror == pair[1].mirror && pair[0].index.checked_add(1) == Some(pair[1].index)
    };
    blocks.len() <= READ_BLOCKS_MAX && blocks.windows(2).all(follows)
}

impl Client {
    pub(in crate::shell) async fn read_blocks(
        &self,
        blocks: Vec<BlockNo>,
    ) -> Result<Vec<BlockRead>, MirrorError> {
        let mut out: Vec<Option<BlockRead>> = vec![None; blocks.len()];
        let is_one_piece = is_short_run(&blocks);
        for attempt in 1.. {
            let view = self.ready().await?;
            let mut pieces: BTreeMap<(MirrorId, u32), Vec<usize>> = BTreeMap::new();
            for (i, block) in blocks.iter().enumerate().filter(|(i, _)| out[*i].is_none()) {
                Self::check_block(&view, *block)?;
                // Neighbouring blocks are read from one copy, and different ranges from different
                // copies.
                let leader = if is_one_piece { blocks[0] } else { *block };
                pieces
                    .entry((block.mirror, leader.index / STRETCH_BLOCKS))
                    .or_default()
                    .push(i);
            }

            let mut reads: Vec<BoxFuture<'_, Piece>> = Vec::new();
            for ((mirror, stretch), wanted) in &pieces {
                for wanted in wanted.chunks(READ_BLOCKS_MAX) {
                    let piece: Vec<(usize, u32)> =
                        wanted.iter().map(|i| (*i, blocks[*i].index)).collect();
                    reads.push(Box::pin(self.read_piece(
                        Arc::clone(&view),
                        *mirror,
                        *stretch,
                        piece,
                        attempt < NEWER_TRIES,
                    )));
                }
            }

            for piece in parallel(READ_PARALLEL, reads).await {
                for (i, read) in piece? {
                    out[i] = Some(read);
                }
            }

            let now = self.cluster.view().borrow().clone();
            let held = now.member && self.cluster.lease_valid();
            if !held {
                // The data may be outdated by now.
                out.fill(None);
            } else if out.iter().all(Option::is_some) {
                break;
            }

            if out.iter().any(Option::is_none) {
                self.pause(view.epoch()).await;
            }
        }

        Ok(out.into_iter().flatten().collect())
    }

    /// The copies for a read of so many blocks, the best one first. A small read also gets its
    /// place in the queue of that copy.
    fn sources_of_read(
        &self,
        view: &View,
        mirror: MirrorId,
        stretch: u32,
        blocks: usize,
    ) -> (Vec<Source>, Option<Queued<'_>>) {
        let salt = match self.scatter_pause(mirror) {
            Some(_) => stretch / SLOW_STRETCHES,
            None => stretch,
        };
        let mut sources = self.sources(view, mirror, salt);

        let disks = sources.iter().map(|copy| copy.disk);
        let mut queued = None;
        if blocks <= SMALL_READ_BLOCKS
            && let Some(chosen) = self.read_queues.choose(disks)
        {
            sources.swap(0, chosen);
            queued = Some(self.read_queues.enter(sources[0].disk));
        }
        (sources, queued)
    }

    /// Whether a read of so many blocks may go to any copy. A rotating disk would seek for it.
    fn may_spread(&self, view: &View, mirror: MirrorId, blocks: usize) -> bool {
        blocks >= STREAM_READ_BLOCKS
            && view.config.is_on_flash(mirror)
            && self.scatter_pause(mirror).is_none()
    }

    /// Reads a piece of a stream from the copy that will deliver it first.
    async fn read_spread(
        &self,
        inquiry: Inquiry<'_>,
        sources: &[Source],
        wanted: &[(usize, u32)],
    ) -> Vec<Evidence> {
        let indexes = || wanted.iter().map(|(_, index)| *index);
        let disks = Vec::from_iter(sources.iter().map(|copy| copy.disk));
        let (read, detour) = self.stream_reads.begin(&disks, wanted.len());
        let Some(detour) = detour else {
            let all = inquiry.read(Reader::Program, sources, indexes()).await;
            read.delivered();
            return all;
        };

        let mut others_first = sources.to_vec();
        others_first.swap(0, detour.position);
        let from_best = async {
            tokio::time::sleep(detour.patience).await;
            let (second, _) = self.stream_reads.begin(&disks[..1], wanted.len());
            let all = inquiry.read(Reader::Program, sources, indexes()).await;
            second.delivered();
            all
        };
        tokio::select! {
            biased;
            all = inquiry.read(Reader::Program, &others_first, indexes()) => {
                read.delivered();
                all
            }
            all = from_best => {
                read.overtaken();
                all
            }
        }
    }

    /// Reads blocks of one mirror from the best copy, and those that are damaged there from the
    /// others. Leaves out blocks that could not be read for now. If `patient` is set, also leaves
    /// out blocks whose intact version is older than the damaged one.
    async fn read_piece(
        &self,
        view: Arc<View>,
        mirror: MirrorId,
        stretch: u32,
        wanted: Vec<(usize, u32)>,
        patient: bool,
    ) -> Piece {
        let (sources, _queued) = self.sources_of_read(&view, mirror, stretch, wanted.len());
        let inquiry = self.inquiry(&view, mirror);
        let all = if sources.len() > 1 && self.may_spread(&view, mirror, wanted.len()) {
            Box::pin(self.read_spread(inquiry, &sources, &wanted)).await
        } else {
            let indexes = wanted.iter().map(|(_, index)| *index);
            inquiry.read(Reader::Program, &sources, indexes).await
        };

        let repairs = repairs_of_read(&all, view.epoch());
        if !repairs.is_empty() {
            Box::pin(inquiry.replace(repairs)).await;
        }

        let mut good = Vec::with_capacity(wanted.len());
        let mut first_lost = None;
        for ((i, index), evidence) in wanted.into_iter().zip(all) {
            match evidence.verdict() {
                Verdict::Intact(_) | Verdict::NeverWritten => {
                    let newest = evidence.newest.map(|(_, block)| block);
                    let read = as_read(newest.unwrap_or_else(|| StoredBlock::blank(index)));
                    self.advance_clock(read.version.counter());
                    good.push((i, read));
                }
                Verdict::Unknown => {}
                Verdict::Lost(_) if patient && evidence.newest.is_some() => {}
                Verdict::Lost(damage) => {
                    let block = BlockNo::new(mirror, index);
                    self.report_lost(block, damage.owner());
                    first_lost.get_or_insert(block);
                }
            }
        }

        let Some(block) = first_lost else {
            return Ok(good);
        };
        let error = MirrorError::Corrupt { block };
        self.corrupt.fetch_add(1, Ordering::Relaxed);
        tracing::error!("{error}");
        Err(error)
    }

    pub(in crate::shell) async fn tags_of(
        &self,
        first: BlockNo,
        count: u32,
    ) -> Result<Vec<(Tag, Version)>, MirrorError> {
        let mirror = first.mirror;
        let count = count.min(TAGS_MAX);
        let view = self.ready().await?;
        let end = first.index.checked_add(count);
        if view
            .config
            .mirrors
            .get(&mirror)
            .is_none_or(|m| end.is_none_or(|end| end > m.blocks))
        {
            return Err(MirrorError::NoSuchBlock { block: first });
        }

        let request = || Request::Tags {
            mirror,
            first: first.index,
            count,
        };
        let found: Vec<FoundTag> = self
            .ask_any(mirror, Client::sources, request, |reply| match reply {
                Reply::Tags(tags) if tags.len() == count as usize => Some(tags),
                _ => None,
            })
            .await?;

        // A caller that acts on these tags (to free a block) must write with greater versions.
        let newest = found
            .iter()
            .map(|f| counter(f.version))
            .max()
            .unwrap_or_default();
        self.server.clock.fetch_max(newest, Ordering::AcqRel);

        // Reading a block repairs its tag.
        let mut damaged = Vec::new();
        for (found, index) in found.iter().zip(first.index..) {
            if found.tag.is_none() {
                damaged.push(BlockNo::new(mirror, index));
            }
        }
        let mut repaired = self.read_blocks(damaged).await?.into_iter();

        let mut tags = Vec::with_capacity(found.len());
        for FoundTag { tag, version } in found {
            if let Some(tag) = tag {
                tags.push((tag, version));
            } else {
                let read = repaired.next().expect("a read returns each of its blocks");
                tags.push((read.tag, read.version));
            }
        }
        Ok(tags)
    }
}

/// The repairs that a read may make at once. A copy that only lacks a write of this epoch may be
/// about to get it from its writer, together with the rest of its group.
fn repairs_of_read(all: &[Evidence], epoch: Epoch) -> Vec<Replacement> {
    let mut repairs = Vec::new();
    for (block, wrong) in all.iter().filter_map(Evidence::repairs) {
        for (disk, state) in wrong {
            // The write would wait for these tags, so their disk repairs them by itself.
            if state == CopyState::Unread(Damage::OF_TAG) {
                continue;
            }
            if !state.is_readable() || block.slot.version.epoch() < epoch {
                repairs.push(Replacement::of((disk, state), &block));
            }
        }
    }
    repairs
}

fn as_read(StoredBlock { slot, data }: StoredBlock) -> BlockRead {
    let data = data.filter(|_| slot.tag.kind != Kind::Free);
    BlockRead {
        data: data.unwrap_or_else(zeros),
        tag: slot.tag,
        version: slot.version,
    }
}

fn zeros() -> Bytes {
    static ZEROS: [u8; BLOCK_SIZE] = [0; BLOCK_SIZE];
    Bytes::from_static(&ZEROS)
}
