//! Resyncs one copy in three stages that run at once: compare, fetch and write.
//!
//! A *part* is one request to a source. A *piece* is the parts that share one flush. The window
//! holds two pieces, so the source reads one while this disk writes the other. A part's *cost* is
//! its time on a rotating disk, counted in blocks, so scattered blocks make small pieces.
//!
//! Invariants:
//! - The parts reach the disk in the order of their blocks.
//! - The resync's place passes a block only when that block is durable here.

use super::blocks::Blocks;
use super::differences::Finding;
use super::{Shared, Work};
use crate::api::{Kind, Version};
use crate::events::MirrorEvent;
use crate::message::{READ_BLOCKS_MAX, TAGS_MAX};
use crate::shell::repairs::fingerprints::skip_equal;
use crate::shell::server::progress::{Attempt, ResyncAdvance};
use crate::shell::tasks::in_order;
use cluster::BoxFuture;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};

/// The cost of a seek, and so the least cost of a part.
const SEEK_COST: usize = READ_BLOCKS_MAX;
/// The largest cost of a part.
const PART_COST_MAX: usize = 8 * SEEK_COST;
/// The cost of a piece: 32 MiB. A rotating disk then spends a seventh of its time on the log.
const PIECE_COST: usize = 8192;
/// The pieces of more disks than these shrink, so that all windows take 256 MiB together.
const FULL_PIECES_MAX: usize = 4;
/// A piece waits for its parts as long as the epoch has lasted, within these limits. So frequent
/// epochs on a slow link destroy at most half of the work.
const GATHER_MIN: Duration = Duration::from_millis(250);
const GATHER_MAX: Duration = Duration::from_secs(3);
/// Interval between events that report progress.
const TELL_EVERY: Duration = Duration::from_secs(2);

/// A part that has arrived.
struct Part {
    blocks: Blocks,
    /// The versions that the copy gets from their writers.
    in_flight: Vec<(u32, Version)>,
    /// Whether the copy has one of these blocks with the right tag, but damaged.
    mends_damage: bool,
    cost: usize,
    step: ResyncAdvance,
}

struct Pipeline<'a> {
    work: &'a Work<'a>,
    attempt: Attempt<'a>,
    epoch_began: Instant,
    piece_cost: usize,
    window: Semaphore,
}

/// Resyncs the rest of one copy, and returns the number of blocks copied. Returns `None` if the
/// caller must try again.
pub(super) async fn run(work: &Work<'_>, shared: &Shared) -> Option<u64> {
    let progress = &work.client.server.progress;
    let piece_cost = (FULL_PIECES_MAX * PIECE_COST / shared.disks).clamp(PART_COST_MAX, PIECE_COST);
    let pipeline = Pipeline {
        work,
        attempt: progress.attempt(work.view, work.mirror, work.disk)?,
        epoch_began: shared.began,
        piece_cost,
        window: Semaphore::new(2 * piece_cost),
    };

    let parts_max = 2 * piece_cost / SEEK_COST;
    let (to_fetch, fetches) = mpsc::channel(parts_max);
    let (to_write, parts) = mpsc::channel(parts_max);
    let supply = async {
        tokio::join!(pipeline.compare_all(to_fetch), in_order(fetches, to_write));
        std::future::pending().await
    };
    let end = tokio::select! {
        biased;
        never = supply => never,
        end = pipeline.write_all(parts) => end?,
    };

    // A comparison that fails ends the parts early.
    if end < work.copy.blocks || !work.copy.disk.barrier().await {
        return None;
    }
    pipeline.attempt.finish()
}

impl Pipeline<'_> {
    /// Cuts the differences into parts, as fast as the window slides. A range without differences
    /// becomes an empty part, which only moves the place.
    async fn compare_all<'a>(
        &'a self,
        to_fetch: mpsc::Sender<BoxFuture<'a, Option<Part>>>,
    ) -> Option<()> {
        let mut first = self.attempt.start.agreed;
        while first < self.work.copy.blocks {
            let (findings, end) = self.compare_next(first).await?;
            let mut rest = &findings[..];
            while first < end {
                let (len, cost) = measure_part(rest);
                let part = rest[..len].to_vec();
                rest = &rest[len..];
                first = rest.first().map_or(end, |(index, _)| *index);

                self.window.acquire_many(cost as u32).await.ok()?.forget();
                to_fetch
                    .send(Box::pin(self.fetch(part, cost, first)))
                    .await
                    .ok()?;
            }
        }
        Some(())
    }

    /// Returns the findings of the range that begins at `first`, and the range's end.
    async fn compare_next(&self, first: u32) -> Option<(Vec<(u32, Finding)>, u32)> {
        // Equal tags say nothing about the contents of a disk that has failed before.
        if !self.work.is_doubtful() {
            let Work {
                client,
                view,
                mirror,
                copy,
                ..
            } = self.work;
            let end = skip_equal(client, view, *mirror, copy, first).await;
            if end > first {
                return Some((Vec::new(), end));
            }
        }

        let count = (TAGS_MAX - first % TAGS_MAX).min(self.work.copy.blocks - first);
        let mut findings = self.work.compare(first, count).await?;

        let intact = self.attempt.start.intact;
        findings.retain(|(index, finding)| *finding == Finding::Differs || *index >= intact);
        self.attempt
            .found(blocks_with(Finding::Differs, &findings).len());
        Some((findings, first + count))
    }

    /// Fetches the last findings below `end`.
    async fn fetch(&self, findings: Vec<(u32, Finding)>, cost: usize, end: u32) -> Option<Part> {
        let doubtful = blocks_with(Finding::Doubtful, &findings);
        let Work {
            copy,
            mirror,
            chore,
            ..
        } = self.work;
        let mut wanted = copy.find_damaged(*mirror, &doubtful, *chore).await.ok()?;
        let mends_damage = !wanted.is_empty();
        self.attempt.found(wanted.len());
        wanted.extend(blocks_with(Finding::Differs, &findings));
        wanted.sort_unstable();

        let settled = wanted.len() as u64;
        let (blocks, in_flight) = self.work.fetch(wanted).await?;
        let in_use = blocks
            .slots
            .iter()
            .filter(|slot| slot.tag.kind != Kind::Free);
        let step = ResyncAdvance {
            end,
            settled,
            copied: blocks.slots.len() as u64,
            in_use: in_use.count() as u64,
        };
        Some(Part {
            blocks,
            in_flight,
            mends_damage,
            cost,
            step,
        })
    }

    /// Writes the parts in pieces, and returns the place after the last one.
    async fn write_all(&self, mut parts: mpsc::Receiver<Option<Part>>) -> Option<u32> {
        let mut end = self.attempt.start.agreed;
        let mut told = Instant::now();
        while let Some(first) = parts.recv().await {
            let mut piece = vec![first?];
            let gathered = self.gather(&mut piece, &mut parts).await;

            // An epoch may end the wait for the write. The next one need not read these blocks.
            for part in piece.iter().take_while(|part| !part.mends_damage) {
                self.attempt.verified(part.step.end);
            }
            let groups = Vec::from_iter(
                piece
                    .iter_mut()
                    .map(|part| std::mem::take(&mut part.blocks)),
            );
            self.work.write(groups).await?;

            for part in piece {
                self.work.arrival(part.in_flight).await?;
                self.attempt.advance(part.step);
                self.window.add_permits(part.cost);
                end = part.step.end;
            }
            gathered?;

            if told.elapsed() >= TELL_EVERY {
                told = Instant::now();
                self.tell_progress();
            }
        }
        Some(end)
    }

    /// Adds parts to a piece until it is full or due. Returns `None` at a part that has failed.
    async fn gather(
        &self,
        piece: &mut Vec<Part>,
        parts: &mut mpsc::Receiver<Option<Part>>,
    ) -> Option<()> {
        if piece.iter().all(|part| part.step.copied == 0) {
            return Some(());
        }

        // A program's request may have to wait for a whole piece.
        let is_busy = self.work.copy.disk.governor.is_busy();
        let full = if is_busy {
            self.piece_cost / 2
        } else {
            self.piece_cost
        };
        let due = Instant::now() + self.epoch_began.elapsed().clamp(GATHER_MIN, GATHER_MAX);
        while piece.iter().map(|part| part.cost).sum::<usize>() < full
            && let Ok(Some(part)) = timeout_at(due, parts.recv()).await
        {
            piece.push(part?);
        }
        Some(())
    }

    fn tell_progress(&self) {
        let Work {
            client,
            mirror,
            disk,
            job,
            ..
        } = *self.work;
        let progress = client.server.progress.of(job);
        let _ = client.events.send(MirrorEvent::ResyncProgress {
            mirror,
            disk,
            progress,
        });
    }
}

/// The number of findings in the next part, and its cost.
fn measure_part(findings: &[(u32, Finding)]) -> (usize, usize) {
    let mut len = findings.len().min(1);
    let mut cost = 1;
    for pair in findings.windows(2) {
        let distance = ((pair[1].0 - pair[0].0) as usize).min(SEEK_COST);
        if len == READ_BLOCKS_MAX || cost + distance > PART_COST_MAX {
            break;
        }
        len += 1;
        cost += distance;
    }
    (len, cost.max(SEEK_COST))
}

fn blocks_with(wanted: Finding, findings: &[(u32, Finding)]) -> Vec<u32> {
    let selected = findings.iter().filter(|(_, finding)| *finding == wanted);
    selected.map(|(index, _)| *index).collect()
}
