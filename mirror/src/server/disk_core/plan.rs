//! Plans a batch: which writes replace a block's version, and whether their contents go through
//! the log or directly home.
//!
//! Excludes: making the batch visible (`apply`).

use super::flight::{Append, FlightBug, joined_spans};
use super::{DiskCore, Incoming, MapBug, counter};
use crate::api::Version;
use crate::format::log::{BATCH_BLOCKS_MAX, LogSlot, Mark, Record, RecordKind, Skipped};
use crate::format::places::SlotPlaces;
use crate::format::{Addr, Checksum, FEATURE_ONE_FLUSH, TagEntry};
use crate::message::{Slot, WriteHead, WriteMode};
use bytes::Bytes;
use cluster::{Epoch, VecMap};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The writes for a batch of incoming groups.
pub(crate) struct Plan {
    /// Blocks that go directly to their place, before the log: (first data block, contents).
    pub home: Vec<(Addr, Bytes)>,
    /// Whether the records may follow these blocks without a flush, because a replay checks them.
    pub is_hasty: bool,
    /// Position of the records in the log.
    pub pos: u64,
    /// Whether earlier appends were in flight when it was planned.
    pub follows_others: bool,
    /// The records with their payload.
    pub parts: Vec<Bytes>,
    pub records: Vec<(Record, Checksum, Incoming)>,
    /// The groups that need another batch, because too much of their fresh data needs the log.
    pub rest: Vec<Incoming>,
}

impl Plan {
    /// All bytes that the batch writes, to their places and to the log.
    pub(crate) fn bytes(&self) -> usize {
        let fresh = self.home.iter().map(|(_, data)| data);
        fresh.chain(&self.parts).map(Bytes::len).sum()
    }
}

/// Whether no group of a batch writes a block that an earlier one may send directly home.
fn spares_fresh_blocks(writes: &[Incoming]) -> bool {
    let mut fresh = BTreeSet::new();
    for write in writes {
        let slots = &write.head.slots;
        let writes_fresh = |slot| fresh.range(write.places.area(slot)).next().is_some();
        if !fresh.is_empty() && slots.iter().any(writes_fresh) {
            return false;
        }

        let direct = slots.iter().filter(|slot| write.may_bypass(slot));
        fresh.append(&mut direct.map(|slot| write.places.addr(slot)).collect());
    }
    true
}

/// The entries that a batch will leave, as far as it is planned. The tags show them only after
/// `commit`.
struct Planned {
    entries: BTreeMap<Addr, TagEntry>,
    /// Whether no block occurs twice in the batch. No group needs the entries then.
    are_apart: bool,
}

impl Planned {
    fn note(&mut self, addr: Addr, slot: &Slot) {
        if !self.are_apart {
            self.entries.insert(addr, slot.entry());
        }
    }
}

/// What one group changes, and where its contents go.
#[derive(Default)]
struct Layout {
    slots: Vec<LogSlot>,
    skipped: Skipped,
    /// The contents that go into the log.
    payload: Vec<Bytes>,
    /// The positions of the slots whose contents go directly home, with neighbours on the disk
    /// joined.
    home: Vec<Range<usize>>,
    /// The address behind the last of these slots.
    home_end: Addr,
}

impl Layout {
    /// Sends the contents of slot `i` directly to their home at `addr`.
    fn send_home(&mut self, i: usize, addr: Addr) {
        match self.home.last_mut() {
            Some(run) if run.end == i && self.home_end == addr => run.end += 1,
            _ => self.home.push(i..i + 1),
        }
        self.home_end = addr + 1;
    }
}

impl DiskCore {
    /// Whether a writer's group can be accepted in an epoch. The group before it must be accepted
    /// already, or complete on all members. Otherwise that group was lost with its session. A crash
    /// could then leave the later group without it.
    pub(crate) fn follows(&mut self, epoch: Epoch, head: &WriteHead) -> bool {
        let (accepted_in, accepted) = &mut self.accepted;
        if *accepted_in != epoch {
            // Groups still queued from an older epoch are dropped, and their writers send them
            // again.
            *accepted_in = epoch;
            *accepted = VecMap::new();
        }

        let last = accepted.entry((head.mirror, head.writer)).or_default();
        let follows = head.wseq <= head.completed_upto.max(*last).saturating_add(1);
        if follows {
            *last = head.wseq.max(*last);
        }
        follows
    }

    /// Tag blocks that the caller must load before `plan`.
    pub(crate) fn missing<'a>(&self, writes: impl Iterator<Item = &'a Incoming>) -> BTreeSet<u32> {
        writes
            .flat_map(Incoming::tag_blocks)
            .filter(|block| !self.tags.contains(block))
            .collect()
    }

    /// Whether `slot` replaces the block's current version.
    fn replaces(&mut self, write: &Incoming, slot: &Slot, now: Option<TagEntry>) -> bool {
        // A recovery's marker of loss must not destroy the older version on a returning copy, nor a
        // tag that may become readable again.
        let is_marker = slot.lost && write.head.mode == WriteMode::Recover;
        if is_marker && (write.is_syncing || now.is_none()) {
            return false;
        }

        let Some(now) = now else { return true };
        match write.head.mode {
            WriteMode::Repair { bad } => return now.version == bad,
            WriteMode::Clear => return true,
            _ if now.version == Version(0) => return true,
            _ => {}
        }

        // The contents of a write beat the marker of their loss, whichever comes first.
        let is_same_write =
            counter(now.version) == counter(slot.version) && !slot.entry().has_lost_tag();
        if slot.lost != now.lost && is_same_write {
            return now.lost;
        }

        // While this copy is being synced, a write replaces contents of older epochs, whatever the
        // counters say. The copies in sync agreed on these when the epoch recovered, and this copy
        // may have something else. A write of recovery does not: resync may have copied something
        // newer already.
        if write.is_syncing
            && write.head.mode != WriteMode::Recover
            && now.version.epoch() < write.epoch
        {
            // This includes the same version, because its contents may be damaged here.
            return true;
        }

        // An interrupted offline repair may have left writes of this same epoch. No writer runs
        // beside an offline resync.
        if self.is_offline && write.head.mode == WriteMode::Copy {
            return true;
        }

        let old = counter(now.version);
        let new = counter(slot.version);
        // A lower counter is valid if the writer itself issued the higher one, in a later group. It
        // is also valid while the copy is being synced: resync may have copied a version that was
        // made after this request was sent.
        if new < old && !write.is_syncing && write.head.clock != 0 && write.head.clock < old {
            tracing::error!(
                "{}:{} has a version that its writer does not know of",
                write.head.mirror,
                slot.index
            );
            self.conflicts += 1;
        }

        new > old || (new == old && slot.version > now.version)
    }

    /// A block's entry after the groups that are planned so far; `None` if it is damaged.
    fn planned_entry(&mut self, planned: &Planned, addr: Addr) -> Option<TagEntry> {
        match planned.entries.get(&addr) {
            Some(entry) => Some(*entry),
            None => self.entry(addr).flatten(),
        }
    }

    /// Whether a batch with fresh data needs only one flush. If one of its groups freed such a
    /// block again, the next batch could reuse the block before its own record is durable. A replay
    /// would then take this batch for a torn one.
    fn may_hurry(&self, writes: &[Incoming], are_apart: bool) -> bool {
        self.label.features & FEATURE_ONE_FLUSH != 0
            && writes.iter().any(|write| write.head.fresh_data)
            && (are_apart || spares_fresh_blocks(writes))
    }

    /// Decides what each incoming group changes, and lays out the writes behind those in flight.
    /// The log must have space, and `missing` must return nothing. If other appends are in flight,
    /// the flight must admit each group.
    pub(crate) fn plan(&mut self, writes: Vec<Incoming>) -> Plan {
        let tag_blocks = BTreeSet::from_iter(writes.iter().flat_map(Incoming::tag_blocks));
        assert!(
            tag_blocks.iter().all(|block| self.tags.contains(block)),
            "the tag blocks of a batch are in memory"
        );

        let epoch = writes.first().map_or(Epoch(0), |write| write.epoch);
        let spans = joined_spans(&writes);
        let mut planned = Planned {
            entries: BTreeMap::new(),
            are_apart: spans.len() == writes.iter().flat_map(Incoming::spans).count(),
        };
        let is_hasty = self.may_hurry(&writes, planned.are_apart);
        let start = self.planned_head();
        let mut plan = Plan {
            home: Vec::new(),
            is_hasty,
            pos: start.pos,
            follows_others: !self.flight.is_empty(),
            parts: Vec::new(),
            records: Vec::new(),
            rest: Vec::new(),
        };
        #[cfg(test)]
        let is_hasty = is_hasty && !self.hides_haste;

        let durable = self.durable_before(start);
        let mut chain = start.chain;
        let mut heard = Vec::new();
        if self.keeps_positions() {
            heard = self.heard.since(self.label.epoch).encode();
        }

        let mut log_blocks = 0;
        for (sequence, write) in (start.sequence..).zip(writes) {
            // A replay looks only this far to tell damage from a torn end.
            if !plan.rest.is_empty() || log_blocks + write.log_blocks_max() > BATCH_BLOCKS_MAX {
                plan.rest.push(write);
                continue;
            }

            let mut layout = self.lay_out(&write, &mut planned);
            for run in layout.home {
                for (i, part) in write.data.within(run) {
                    plan.home
                        .push((write.places.addr(&write.head.slots[i]), part));
                }
            }

            let record = Record {
                kind: write.kind,
                sequence,
                durable,
                is_hasty,
                mirror: write.head.mirror,
                places: write.places.clone(),
                epoch: write.epoch,
                writer: write.head.writer,
                wseq: self.wseq_to_log(&write),
                completed_upto: write.head.completed_upto,
                slots: layout.slots,
                skipped: layout.skipped,
                heard: std::mem::take(&mut heard),
            };
            let (head, sum) = self.encode(&record, &chain);
            log_blocks += record.blocks();
            plan.parts.push(head);
            plan.parts.append(&mut layout.payload);
            plan.records.push((record, sum, write));
            chain = sum;
        }

        let end = Mark {
            pos: (start.pos + log_blocks) % self.log.blocks(),
            sequence: start.sequence + plan.records.len() as u64,
            chain,
        };
        self.flight.begin(Append {
            end,
            blocks: log_blocks,
            epoch,
            spans,
            tag_blocks,
        });
        plan
    }

    /// The last record that a batch at this place may call durable.
    fn durable_before(&self, start: Mark) -> u64 {
        if self.flight.has_bug(FlightBug::ClaimsUnflushedRecords) {
            return start.sequence - 1;
        }
        self.durable
    }

    fn encode(&self, record: &Record, chain: &Checksum) -> (Bytes, Checksum) {
        if self.has_bug(MapBug::UnmarkedRecords) && record.places.are_scattered() {
            let unmarked = Record {
                places: SlotPlaces::default(),
                ..record.clone()
            };
            return unmarked.encode(&self.uuid, chain);
        }
        record.encode(&self.uuid, chain)
    }

    /// Decides which blocks a group changes, and whether their contents go through the log.
    fn lay_out(&mut self, write: &Incoming, planned: &mut Planned) -> Layout {
        let is_write = write.kind == RecordKind::Write;
        let mut layout = Layout {
            slots: Vec::with_capacity(write.head.slots.len()),
            ..Layout::default()
        };
        // The blocks of all runs of a record share one numbering.
        let mut bits = 0..;

        for (i, slot) in write.head.slots.iter().enumerate() {
            let addr = write.places.addr(slot);
            if slot.is_run() && is_write {
                for (addr, bit) in write.places.area(slot).zip(&mut bits) {
                    let now = self.planned_entry(planned, addr);
                    if self.replaces(write, slot, now) {
                        // Later groups compare only the version, which all blocks of the run share.
                        planned.note(addr, slot);
                    } else {
                        layout.skipped.insert(bit);
                    }
                }
                layout.slots.push(LogSlot {
                    slot: *slot,
                    in_log: false,
                    applied: true,
                });
                continue;
            }

            let now = self.planned_entry(planned, addr);
            let applied = is_write && self.replaces(write, slot, now);
            self.trace_slot(write, slot, now, applied);

            let goes_home =
                applied && write.may_bypass(slot) && self.is_home_vacant(planned, addr, now);
            if goes_home {
                let by_index = self
                    .has_bug(MapBug::JoinsByIndex)
                    .then_some(slot.index.into());
                layout.send_home(i, by_index.unwrap_or(addr));
            }
            if applied {
                planned.note(addr, slot);
            }

            // A repeated group is uncertain again. After a restart, other copies need it as its
            // writer sent it.
            let in_log = !goes_home && (applied || write.head.wseq != 0) && write.data.has(i);
            if in_log && let Some(contents) = write.data.get(i) {
                layout.payload.push(contents);
            }
            layout.slots.push(LogSlot {
                slot: *slot,
                in_log,
                applied,
            });
        }

        layout
    }

    /// Whether contents may go directly to a block's home. They must overwrite nothing durable
    /// there, and no older contents may be on their way there.
    fn is_home_vacant(&self, planned: &Planned, addr: Addr, now: Option<TagEntry>) -> bool {
        let is_empty = now.is_some_and(|now| !now.has_data && !now.lost);
        !planned.entries.contains_key(&addr)
            && (is_empty || !self.is_allocated(addr))
            && !self.overlay.contains_key(&addr)
            && !self.writing_home.contains(&addr)
    }

    fn trace_slot(&self, write: &Incoming, slot: &Slot, now: Option<TagEntry>, applied: bool) {
        tracing::trace!(
            "disk {:02x}: {}:{} {:?} of {} group {} version {} {} syncing {:?}, had {:?}: {}",
            self.uuid[0],
            write.head.mirror,
            slot.index,
            write.head.mode,
            write.head.writer.node,
            write.head.wseq,
            slot.version.epoch(),
            counter(slot.version),
            write.is_syncing,
            now.map(|now| (now.version.epoch(), counter(now.version))),
            if applied { "written" } else { "left" },
        );
    }

    /// The group's number for its record. It is 0 if the group became certain while its carry
    /// record was queued, so that a replay does not make it uncertain again.
    fn wseq_to_log(&self, write: &Incoming) -> u64 {
        let head = &write.head;
        let is_certain = write.kind == RecordKind::Carry
            && self
                .uncertain
                .get(&head.mirror)
                .is_none_or(|groups| !groups.contains_key(&(head.writer, head.wseq)));
        if is_certain { 0 } else { head.wseq }
    }
}
