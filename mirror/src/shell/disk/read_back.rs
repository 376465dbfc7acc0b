//! Reads each repaired block back from the device. A worn drive accepts the write to a bad sector
//! although it has no spare left, and then fails each read of it.
//!
//! Invariants:
//! - Only this step reports a block as repaired, whoever has written it.
//! - A block that fails it stays *worn* until a later scrub can read it. Other repairs of that
//!   block cause no further read, because each can stall the drive for minutes.
//! - The scrub's record counts the worn blocks, so a restart does not hide them.
//!
//! Excludes: the choice of the blocks to repair (`repairs`), and the writes of a resync.

use super::{Disk, Done, Faulted, News, Outcome};
use crate::api::Version;
use crate::format::{Addr, block_checksum, first_in_tag_block, tag_block_of};
use crate::message::{Slot, WriteMode};
use crate::server::disk_core::Incoming;
use cluster::{MirrorId, watch};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most worn blocks that one disk remembers. Beyond that, it reads the same ones back again.
const WORN_BLOCKS_MAX: usize = 16_384;

/// A block that a repair has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rewritten {
    pub mirror: MirrorId,
    pub slot: Slot,
    /// The version that it has replaced.
    pub bad: Version,
}

/// What the disk must read back.
#[derive(Clone, Copy)]
enum Check {
    Block(Rewritten),
    /// Only the block's tag sector, which the disk has rewritten from memory.
    Tags,
}

/// The repairs of one disk that do not count yet.
#[derive(Default)]
pub(super) struct Unverified {
    /// The blocks for the next round.
    waiting: BTreeMap<Addr, Check>,
    /// The blocks that have failed since the last scrub began.
    worn: BTreeMap<Addr, Check>,
    /// Those that have failed before. They get one more chance.
    worn_before: BTreeMap<Addr, Check>,
    rounds_begun: u64,
    rounds_ended: u64,
}

pub(super) type SharedUnverified = Arc<watch::Sender<Unverified>>;

impl Unverified {
    fn add(&mut self, blocks: impl IntoIterator<Item = (Addr, Check)>) {
        for (addr, block) in blocks {
            if !self.worn.contains_key(&addr) {
                self.worn_before.remove(&addr);
                self.waiting.insert(addr, block);
            }
        }
    }

    fn note_worn(&mut self, addr: Addr, block: Check) {
        if self.worn.len() == WORN_BLOCKS_MAX {
            self.worn.pop_first();
        }
        self.worn.insert(addr, block);
        self.waiting.remove(&addr);
    }
}

impl Disk {
    /// Returns a callback that also queues the blocks of a repair, once they are durable.
    pub(super) fn reading_back(&self, write: &Incoming, done: Done) -> Done {
        let WriteMode::Repair { bad } = write.head.mode else {
            return done;
        };

        let mirror = write.head.mirror;
        let mut blocks = Vec::new();
        for &slot in write.head.slots.iter().filter(|slot| !slot.lost) {
            let block = Rewritten { mirror, slot, bad };
            blocks.push((write.places.addr(&slot), Check::Block(block)));
        }

        let unverified = Arc::clone(&self.unverified);
        Box::new(move |outcome| {
            if outcome == Outcome::Written {
                unverified.send_modify(|unverified| unverified.add(blocks));
            }
            done(outcome);
        })
    }

    /// Queues a tag block that the disk has rewritten from memory.
    pub(super) fn read_tags_back(&self, block: u32) {
        let tags = [(first_in_tag_block(block), Check::Tags)];
        self.unverified
            .send_modify(|unverified| unverified.add(tags));
    }

    /// Waits until the disk has read back all repairs so far.
    pub(crate) async fn until_read_back(&self) -> Result<(), Faulted> {
        let mut changes = self.unverified.subscribe();
        let last_round = {
            let now = changes.borrow();
            now.rounds_begun + u64::from(!now.waiting.is_empty())
        };
        let _ = changes.wait_for(|now| now.rounds_ended >= last_round).await;
        if self.is_faulted() {
            return Err(Faulted);
        }
        Ok(())
    }

    /// Whether a repair of this block has not helped.
    pub(crate) fn is_worn(&self, addr: Addr) -> bool {
        self.unverified.borrow().worn.contains_key(&addr)
    }

    /// Lets a scrub repair the worn blocks once more, because the drive may find a spare this time.
    pub(super) fn retry_worn_blocks(&self) {
        self.unverified.send_modify(|unverified| {
            unverified.worn_before.append(&mut unverified.worn);
        });
    }

    /// Reads the worn blocks that a scrub has not repaired. It passes those whose newest contents
    /// lie in the log.
    pub(crate) async fn recheck_worn_blocks(&self) -> Result<(), Faulted> {
        self.unverified.send_modify(|unverified| {
            let passed = std::mem::take(&mut unverified.worn_before);
            unverified.add(passed);
        });
        self.until_read_back().await
    }

    pub(super) async fn run_read_back(self: Arc<Self>) {
        let mut changes = self.unverified.subscribe();
        let has_work = |now: &Unverified| !now.waiting.is_empty();
        while changes.wait_for(has_work).await.is_ok() {
            let mut blocks = BTreeMap::new();
            self.unverified.send_modify(|unverified| {
                unverified.rounds_begun += 1;
                blocks = std::mem::take(&mut unverified.waiting);
            });

            // The callers that wait learn of a failed disk by themselves.
            let _ = self.read_back(blocks).await;
            self.unverified
                .send_modify(|unverified| unverified.rounds_ended += 1);
        }
    }

    async fn read_back(&self, blocks: BTreeMap<Addr, Check>) -> Result<(), Faulted> {
        if self.is_faulted() {
            return Err(Faulted);
        }
        if let Err(error) = self.checkpoint_once().await {
            self.fault(&error);
            return Err(Faulted);
        }

        let tags_start = self.with(|core| core.geometry.tags_start);
        let blocks = Vec::from_iter(blocks);
        let mut worn_count = 0;
        for neighbours in blocks.chunk_by(|a, b| tag_block_of(a.0) == tag_block_of(b.0)) {
            let tag_block = tag_block_of(neighbours[0].0);
            let tags = self.read_one(tags_start + u64::from(tag_block)).await;

            for &(addr, check) in neighbours {
                let is_cured = match check {
                    _ if tags.is_err() => false,
                    Check::Block(block) => self.has_contents_at_home(addr, &block).await?,
                    Check::Tags => true,
                };
                if self.is_faulted() {
                    return Err(Faulted);
                }

                if !is_cured {
                    self.note_worn(addr, check);
                    worn_count += 1;
                } else if let Check::Block(block) = check {
                    (self.on_news)(News::Repaired(block));
                }
            }
        }

        if worn_count > 0 {
            (self.on_news)(News::Worn { blocks: worn_count });
        }
        Ok(())
    }

    /// A later write may have replaced the repair's contents. Its sector must then merely be
    /// readable.
    async fn has_contents_at_home(&self, addr: Addr, block: &Rewritten) -> Result<bool, Faulted> {
        let Rewritten { mirror, slot, .. } = *block;
        if !slot.has_data {
            return Ok(true);
        }

        let home = self.read_sector_of(addr).await?;
        let Some(entry) = self.tags(addr, 1).await?.pop().flatten() else {
            return Ok(false);
        };
        let Some(home) = home else {
            return Ok(!entry.has_data);
        };
        let checksum = block_checksum(mirror, slot.index, slot.version, &slot.tag, Some(&home));
        Ok(entry != slot.entry() || checksum == slot.checksum)
    }

    fn note_worn(&self, addr: Addr, block: Check) {
        self.unverified
            .send_modify(|unverified| unverified.note_worn(addr, block));
        let count = self.unverified.borrow().worn.len() as u64;
        self.scrub.send_modify(|record| record.note_worn(count));
        self.save_due.notify_one();
    }
}
