//! Makes durable records visible, after a batch's flush and at the replay of the log.

use super::{DiskCore, Pending, Plan, counter};
use crate::contents::Contents;
use crate::format::log::{LogSlot, Mark, Record, RecordKind};
use crate::format::{Checksum, tag_block_of};
use crate::message::WriteMode;
use crate::repairs::positions::Positions;
use crate::server::debt::Stretch;
use bytes::Bytes;
use cluster::BLOCK_SIZE;
use cluster::config::Position;

impl DiskCore {
    /// Makes the oldest planned batch visible. The caller must have made it durable.
    pub(crate) fn commit(&mut self, plan: Plan) {
        for (record, sum, write) in plan.records {
            assert_eq!(
                record.sequence,
                self.log.head().sequence,
                "batches are committed in the order of their plans"
            );
            self.marks.push_back(self.log.head());
            self.log.append(record.blocks(), sum);
            self.apply(&record, write.data, true);
            if matches!(write.head.mode, WriteMode::Repair { .. }) {
                self.forget_fingerprints(&record);
            }
        }
        self.flight.end_oldest();
        self.durable = self.log.head().sequence - 1;
    }

    /// Applies a record, at commit (`live`) or at replay. `data` has the contents that are in
    /// memory.
    fn apply(&mut self, record: &Record, data: Contents, live: bool) {
        for logged in &record.slots {
            self.clock = self.clock.max(counter(logged.slot.version));
        }
        self.apply_to_blocks(record, &data);
        if record.kind == RecordKind::Write && self.keeps_positions() {
            let position = Position {
                epoch: record.epoch,
                sequence: record.sequence,
            };
            self.timeline.note(position, self.continues_timeline);
            self.continues_timeline = live;
        }

        match record.kind {
            RecordKind::Forget => {
                // Writer 0 stands for all writers.
                let writer = Some(record.writer).filter(|writer| writer.node.0 != 0);
                self.forget(record.mirror, writer);
            }
            RecordKind::Write | RecordKind::Carry if record.wseq != 0 => {
                self.complete(record.mirror, record.writer, record.completed_upto);
                self.reopen_renewed(record);
                self.note_uncertain(record, data, live);
            }
            RecordKind::Write | RecordKind::Carry => {}
        }
    }

    /// Gives a record's blocks their new tags. Contents in the log stay in the overlay until a
    /// checkpoint writes them home.
    fn apply_to_blocks(&mut self, record: &Record, data: &Contents) {
        let is_mixed = record.direct().next().is_some();
        let sequence = record.sequence;
        for (i, n) in record.applied() {
            let LogSlot { slot, in_log, .. } = &record.slots[i];
            let addr = record.places.addr(slot) + u64::from(n);
            self.set_entry(addr, slot.nth_entry(record.mirror, n));
            self.debt
                .add(Stretch::of_tags(tag_block_of(addr)), sequence);

            if *in_log && let Some(mut data) = data.get(i) {
                if is_mixed {
                    // The block waits for a checkpoint, and must not keep the buffer of its group's
                    // fresh data alive.
                    data = Bytes::copy_from_slice(&data);
                }
                self.debt.add(Stretch::of_data(addr), sequence);
                self.overlay.insert(addr, Pending { data, sequence });
            } else {
                self.overlay.remove(&addr);
            }
        }
    }

    /// Skips records that cannot be read, up to the next one that can.
    pub(crate) fn skip(&mut self, to: Mark) {
        // `marks` needs one entry for each sequence number.
        let passed = to.sequence - self.log.head().sequence;
        self.marks.push_back(self.log.head());
        self.marks.extend((1..passed).map(|_| to));
        self.log_damage.skip(self.log.head().sequence..to.sequence);
        self.log.skip(to);
    }

    /// Applies a record that was read from the log on open. `blocks` is its length in the log. Its
    /// tag blocks must be in memory.
    pub(crate) fn replay(&mut self, record: &Record, blocks: u64, sum: Checksum, payload: &Bytes) {
        self.marks.push_back(self.log.head());
        self.log.append(blocks, sum);

        let mut data = Vec::with_capacity(record.slots.len());
        let mut at = 0;
        for slot in &record.slots {
            if slot.in_log {
                data.push(Some(payload.slice(at..at + BLOCK_SIZE)));
                at += BLOCK_SIZE;
            } else {
                data.push(None);
            }
        }

        let heard = Positions::decode(&record.heard);
        self.heard.merge(&heard, self.label.epoch);
        self.apply(record, Contents::from_iter(data), false);
        self.forget_fingerprints(record);
        self.durable = record.sequence;
    }

    /// Whether all block addresses in a record are on this disk.
    pub(crate) fn fits(&self, record: &Record) -> bool {
        let mut slots = record.slots.iter();
        slots.all(|logged| record.places.fits(&logged.slot, self.geometry.data_blocks))
    }
}
