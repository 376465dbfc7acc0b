//! The scrub of one disk: reads the pieces of its copies in the order of their addresses, and
//! checks each block against its tag. Only fingerprints cross the network, until something differs.
//!
//! Invariants:
//! - The place passes a block only after its check. It waits at a copy that is catching up.
//! - A resync has checked all blocks of a new copy, so the scrub skips one that is being filled.
//! - It also skips an outdated copy that cannot catch up, which would keep it from all later ones.
//!
//! Excludes: the repair (`bad_sectors`), and the schedule (`crate::format::scrub`).

use crate::api::REGION_BLOCKS;
use crate::events::{MirrorEvent, ScrubReport};
use crate::format::digests::digests;
use crate::format::scrub::{Phase, ScrubRecord};
use crate::format::summary::{Fingerprint, fingerprint_of};
use crate::format::{Addr, TagEntry, seal};
use crate::server::governor::Chore;
use crate::shell::client::Client;
use crate::shell::client::mending::compare_tags;
use crate::shell::disk::Disk;
use crate::shell::repairs::bad_sectors::{OwnCopy, RETRY};
use crate::shell::repairs::fingerprints;
use crate::shell::server::{Copy, Server};
use cluster::config::{MemberState, Piece};
use cluster::{BLOCK_SIZE, BlockNo, DiskId, MirrorId};
use parking_lot::Mutex;
use std::sync::Arc;

/// The blocks of one turn at the disk: 16 MiB.
const TURN_BLOCKS: usize = 4096;
/// The most blocks in one read of the device: 4 MiB.
const READ_BLOCKS: u32 = 1024;
/// A hard disk reads this many unused blocks faster than it waits for the next request.
const GAP_BLOCKS_MAX: u32 = 32;

/// Runs the scrubs that a disk's record asks for, until the disk fails or the node stops.
pub(crate) async fn run(client: Arc<Client>, id: DiskId, disk: Arc<Disk>) {
    let mut records = disk.scrub.subscribe();
    while records.wait_for(ScrubRecord::is_running).await.is_ok() {
        let walk = Walk {
            client: &client,
            id,
            disk: &disk,
            number: disk.scrub.borrow().number,
        };
        disk.retry_bad_sectors();
        tokio::select! {
            biased;
            _ = records.wait_for(|record| !walk.may_continue(record)) => {}
            ended = walk.finish() => if ended.is_none() {
                return;
            },
        }
    }
}

/// Sums up the scrubs of a node's working disks.
pub(crate) fn report(server: &Server) -> ScrubReport {
    let copies = server.copies();
    let mut report = ScrubReport::default();
    let mut phases = Vec::new();
    for (id, disk) in server.disks() {
        if disk.is_faulted() {
            continue;
        }

        let record = *disk.scrub.borrow();
        phases.push(record.phase);
        report.running |= record.is_running();
        report.paused |= record.is_paused;
        report.checked = report.checked.saturating_add(record.checked);
        report.repaired = report.repaired.saturating_add(record.repaired);
        report.unrepaired = report.unrepaired.saturating_add(record.unrepaired);

        let on_disk = copies.iter().filter(|(_, on, _)| *on == id);
        for piece in on_disk.flat_map(|(_, _, copy)| copy.pieces()) {
            let area = piece.area();
            let blocks = area.end - area.start;
            report.looked += match record.phase {
                Phase::Never => continue,
                Phase::Finished => blocks,
                _ => record.place.saturating_sub(area.start).min(blocks),
            };
            report.blocks += blocks;
        }
    }

    report.stopped = phases.contains(&Phase::Stopped);
    let has_rest = report.stopped || phases.contains(&Phase::Unfinished);
    report.finished = !has_rest && (phases.is_empty() || phases.contains(&Phase::Finished));
    report
}

/// One scrub of one disk. Its steps return `None` if the disk has failed, or the node stops.
struct Walk<'a> {
    client: &'a Client,
    id: DiskId,
    disk: &'a Arc<Disk>,
    number: u64,
}

/// The part of a copy that the scrub reaches next.
struct NextPiece {
    mirror: MirrorId,
    copy: Copy,
    piece: Piece,
}

impl Walk<'_> {
    fn may_continue(&self, record: &ScrubRecord) -> bool {
        record.is_running() && record.number == self.number
    }

    fn record(&self, change: impl FnOnce(&mut ScrubRecord)) {
        self.disk.scrub.send_modify(|record| {
            if self.may_continue(record) {
                change(record);
            }
        });
    }

    fn advance(&self, place: Addr, found: ScrubReport) {
        self.record(|record| {
            record.place = place;
            record.checked = record.checked.saturating_add(found.checked);
            record.repaired = record.repaired.saturating_add(found.repaired);
            record.unrepaired = record.unrepaired.saturating_add(found.unrepaired);
        });
    }

    async fn finish(&self) -> Option<()> {
        // The log and the dirty tags would hide the bad sectors below them.
        self.disk.checkpoint_detached().await.then_some(())?;
        loop {
            // An order takes effect here, even if no step has had to wait.
            tokio::task::yield_now().await;
            // Only a member knows its copies.
            self.client.ready().await.ok()?;
            self.client.server.adopt();
            if self.disk.is_faulted() {
                return None;
            }

            let place = self.disk.scrub.borrow().place;
            let Some(NextPiece {
                mirror,
                copy,
                piece,
            }) = self.piece_from(place)
            else {
                break;
            };
            let area = piece.area();
            let rest = place.max(area.start)..area.end;
            let next = self.disk.with(|core| {
                // The scrub also checks the summary, so it does not rely on that alone.
                let written = core.summary.skip_unwritten(rest.clone());
                core.bitmap.skip_empty(rest.start..written)
            });

            let to_check = piece
                .index_at(next)
                .filter(|_| !self.own(mirror).stays_outdated(copy.state));
            let Some(index) = to_check else {
                self.advance(area.end, ScrubReport::default());
                continue;
            };
            if copy.state == MemberState::InSync {
                self.check_region(mirror, &copy, piece, index).await?;
            } else {
                tokio::time::sleep(RETRY).await;
            }
        }

        self.disk.recheck_worn_blocks().await.ok()?;
        self.record(ScrubRecord::finish);
        self.disk.save_due.notify_one();
        let report = report(&self.client.server);
        if !report.running {
            let _ = self
                .client
                .events
                .send(MirrorEvent::ScrubFinished { report });
        }
        Some(())
    }

    fn own(&self, mirror: MirrorId) -> OwnCopy<'_> {
        OwnCopy {
            client: self.client,
            disk: self.id,
            mirror,
        }
    }

    /// The first piece of a copy on this disk that ends behind a place.
    fn piece_from(&self, place: Addr) -> Option<NextPiece> {
        let copies = self.client.server.copies().into_iter();
        let own = copies.filter(|(_, disk, _)| *disk == self.id);
        let candidates = own.filter_map(|(mirror, _, copy)| {
            let ahead = copy.pieces().filter(|piece| piece.area().end > place);
            let piece = ahead.min_by_key(|piece| piece.area().start)?;
            Some(NextPiece {
                mirror,
                copy,
                piece,
            })
        });
        candidates.min_by_key(|next| next.piece.area().start)
    }

    /// Checks the rest of a region within `piece`, from block `next` on.
    async fn check_region(
        &self,
        mirror: MirrorId,
        copy: &Copy,
        piece: Piece,
        mut next: u32,
    ) -> Option<()> {
        let first = next - next % REGION_BLOCKS;
        let count = copy.region_end(first) - first;
        let turn = self.disk.governor.turn(Chore::Scrub).await;
        let tags = copy.verified_tags(first).await.ok()?;
        drop(turn);

        // Slow tags may have made the disk drop out, and the comparison would then leave it out.
        let own = self.own(mirror);
        own.until_back().await?;
        let region = BlockNo::new(mirror, first);
        let found = self.compare(region, count, fingerprint_of(&tags)).await?;
        self.advance(piece.addr(next), found);

        for portion in tags[(next - first) as usize..].chunks(TURN_BLOCKS) {
            let _repairing = self.disk.repairing.lock().await;
            let suspects = self.find_suspects(mirror, piece, next, portion).await;
            let mut found = own.repair(copy, &suspects, Chore::Scrub).await?;
            let is_used = |tag: &&Option<TagEntry>| tag.is_none_or(|tag| tag.is_allocated());
            found.checked = portion.iter().filter(is_used).count() as u64;

            next += portion.len() as u32;
            self.advance(piece.addr(next), found);
        }
        Some(())
    }

    /// Compares a region with the other copies, and repairs those that have missed a write.
    async fn compare(
        &self,
        first: BlockNo,
        count: u32,
        ours: Option<Fingerprint>,
    ) -> Option<ScrubReport> {
        let Walk { client, .. } = self;
        let region = first.index / REGION_BLOCKS;
        let found = Mutex::default();
        loop {
            let view = client.ready().await.ok()?;
            let mut all_agree = true;
            for source in client.sources(&view, first.mirror, 0) {
                if source.disk != self.id {
                    let theirs =
                        fingerprints::of_source(client, &view, first.mirror, source, region, 1);
                    all_agree &= ours.is_some() && theirs.await == [ours];
                }
            }
            if all_agree {
                break;
            }

            compare_tags(client, first, count, &found).await.ok()?;
            // A new epoch ends the requests of the old one.
            if client.ready().await.ok()?.epoch() == view.epoch() {
                break;
            }
        }

        // The check of the contents meets the blocks again that are beyond repair.
        Some(ScrubReport {
            repaired: found.into_inner().repaired,
            ..ScrubReport::default()
        })
    }

    /// Finds the blocks of a piece whose homes do not match these tags. Such a block is damaged, or
    /// has changed since, or has its contents in the log.
    async fn find_suspects(
        &self,
        mirror: MirrorId,
        piece: Piece,
        first: u32,
        tags: &[Option<TagEntry>],
    ) -> Vec<u32> {
        let mut suspects = Vec::new();
        let mut stored = Vec::new();
        for (tag, index) in tags.iter().zip(first..) {
            match tag {
                Some(tag) if tag.lost => suspects.push(index),
                Some(tag) if !tag.is_allocated() => {}
                Some(tag) if tag.has_data => stored.push((index, tag)),
                Some(tag) if seal(mirror, index, tag.version, &tag.tag, None) == tag.checksum => {}
                _ => suspects.push(index),
            }
        }
        if stored.is_empty() {
            return suspects;
        }

        let device = self.disk.device();
        let data_start = self.disk.with(|core| core.geometry.data_start);
        let runs = stored.chunk_by(|(a, _), (b, _)| {
            b - a <= GAP_BLOCKS_MAX && a / READ_BLOCKS == b / READ_BLOCKS
        });
        let mut reads = Vec::new();
        let turn = self.disk.governor.turn(Chore::Scrub).await;
        for run in runs {
            let start = run[0].0;
            let blocks = (run[run.len() - 1].0 - start + 1) as usize;
            let read = device.read(data_start + piece.addr(start), blocks).await;
            // No tag matches empty contents, so a failed read makes its whole run suspect.
            reads.push((run, read.unwrap_or_default()));
        }
        drop(turn);

        for (run, bytes) in reads {
            suspects.extend(mismatches(mirror, run, &bytes));
            // The hashing of all these runs would hold up other tasks.
            tokio::task::yield_now().await;
        }
        suspects
    }
}

/// The blocks of a run whose contents do not match their tags. `bytes` begins at its first block.
fn mismatches(mirror: MirrorId, run: &[(u32, &TagEntry)], bytes: &[u8]) -> Vec<u32> {
    let mut contents = Vec::with_capacity(run.len());
    for (index, _) in run {
        let at = (index - run[0].0) as usize * BLOCK_SIZE;
        contents.push(bytes.get(at..at + BLOCK_SIZE).unwrap_or_default());
    }

    let mut found = Vec::new();
    for ((index, tag), digest) in run.iter().zip(digests(&contents)) {
        if seal(mirror, *index, tag.version, &tag.tag, Some(&digest)) != tag.checksum {
            found.push(*index);
        }
    }
    found
}
