//! The log of a disk: circular, with records of whole blocks.
//!
//! ```text
//! record  = head blocks + payload blocks, in slot order
//! head    = fixed part + a 64-byte slot per block or run + skipped blocks of runs + positions
//! ```
//!
//! Invariants:
//! - A record is valid only if its checksum, its sequence number and its chain are right. The chain
//!   is the checksum of the record before it. Every payload block must also match the checksum in
//!   its slot.
//! - `durable`, in each record, is the highest sequence number that was durable when the record was
//!   written. An invalid record up to that number is damage, and the log continues after it.
//! - A *hasty* record of the last batch is valid only if its blocks at home match their checksums
//!   too.
//! - Any other invalid record is a torn end. Later records are not part of the log, even if they
//!   look intact: the chain excludes the remains of an earlier end.
//! - Only a record's own mark says whether its slots name their regions of the disk. The disk's
//!   feature does not, because older records stay in the log.
//! - Records are applied in order. For each block, the last slot marked `applied` wins. So a replay
//!   is harmless if the tables already contain some of the records.
//!
//! Excludes: I/O (`shell::disk`), the meaning of records for other nodes (`disk_core`).

use crate::api::{Kind, REGION_BLOCKS, Tag, WriteGroup};
use crate::format::places::{RegionPlace, SlotPlaces};
use crate::format::summary::REGION;
use crate::format::{
    Checksum, block_checksum, get_16, get_u32, get_u64, get_version, put, put_version,
};
use crate::message::{Slot, Writer};
use crate::repairs::positions::POSITIONS_BYTES;
use bytes::Bytes;
use cluster::{BLOCK_SIZE, Epoch, Incarnation, MirrorId, NodeId};

const MAGIC: u32 = u32::from_le_bytes(*b"PLOG");
const VERSION: u16 = 1;
const FIXED: usize = 128;
const SLOT: usize = 64;
/// The flags of a record.
const HASTY: u8 = 1;
const SCATTERED: u8 = 2;
pub(crate) const SUM_AT: usize = 104;
/// Maximum size of `Skipped` in bytes.
pub(crate) const SKIPPED_MAX: usize =
    WriteGroup::BLOCKS_MAX * crate::format::TAGS_PER_BLOCK as usize / 8;
/// Maximum number of blocks in a record.
pub(crate) const RECORD_BLOCKS_MAX: u64 =
    head_blocks(WriteGroup::BLOCKS_MAX, SKIPPED_MAX + POSITIONS_BYTES) as u64
        + WriteGroup::BLOCKS_MAX as u64;
/// The log keeps at least this many blocks beside the summary.
pub(crate) const RING_BLOCKS_MIN: u64 = crate::format::LOG_BLOCKS_MIN / 8 * 7;
const _: () = assert!(RING_BLOCKS_MIN >= 3 * RECORD_BLOCKS_MAX);
/// Maximum number of blocks that the batches in flight put into the log together.
pub(crate) const BATCH_BLOCKS_MAX: u64 = 2048;
const _: () = assert!(BATCH_BLOCKS_MAX >= RECORD_BLOCKS_MAX);

/// The purpose of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RecordKind {
    /// A group of writes.
    #[default]
    Write = 1,
    /// The groups of a mirror that were recorded so far are no longer uncertain. Writer 0 stands
    /// for all writers.
    Forget = 2,
    /// Repeats the slots of an uncertain group, without payload, because the group's record is
    /// about to be overwritten.
    Carry = 3,
}

/// A slot as the log stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogSlot {
    pub slot: Slot,
    /// Whether the contents are in the record's payload. If not, they are at home, or there are
    /// none.
    pub in_log: bool,
    /// Whether the block took this version. If not, it already had a newer one.
    pub applied: bool,
}

/// A record without its payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    pub kind: RecordKind,
    pub sequence: u64,
    /// Everything up to this number was durable before this record was written.
    pub durable: u64,
    /// Whether no flush came between its contents at home and the record. No later record of its
    /// batch changes these blocks.
    pub is_hasty: bool,
    pub mirror: MirrorId,
    pub places: SlotPlaces,
    /// The epoch in which the server accepted the record.
    pub epoch: Epoch,
    pub writer: Writer,
    /// Number of the group among those of this writer to this mirror.
    pub wseq: u64,
    /// The writer's groups to this mirror were complete everywhere up to this one.
    pub completed_upto: u64,
    pub slots: Vec<LogSlot>,
    pub skipped: Skipped,
    /// The encoded positions that the disk has heard of. Only the first record of a batch has any.
    pub heard: Vec<u8>,
}

/// The blocks of a record's runs that already had newer versions: one bit for each block of each
/// run, in slot order. Trailing zeros are left out, so it is empty unless a group is repeated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Skipped(Vec<u8>);

impl Skipped {
    pub(crate) fn insert(&mut self, bit: u32) {
        let byte = bit as usize / 8;
        self.0.resize(self.0.len().max(byte + 1), 0);
        self.0[byte] |= 1 << (bit % 8);
    }

    fn contains(&self, bit: u32) -> bool {
        self.0
            .get(bit as usize / 8)
            .is_some_and(|byte| byte >> (bit % 8) & 1 != 0)
    }
}

/// Number of blocks in a record's head. `rest` is the number of bytes behind the slots.
const fn head_blocks(slots: usize, rest: usize) -> usize {
    (FIXED + SLOT * slots + rest).div_ceil(BLOCK_SIZE)
}

impl Record {
    /// The blocks that take a new version: (position of the slot, number of the block within the
    /// slot).
    pub(crate) fn applied(&self) -> impl Iterator<Item = (usize, u32)> {
        let mut bits = 0;
        self.slots
            .iter()
            .enumerate()
            .flat_map(move |(i, LogSlot { slot, applied, .. })| {
                let first = bits;
                bits += if slot.is_run() { slot.len } else { 0 };
                let takes =
                    move |n: &u32| *applied && !(slot.is_run() && self.skipped.contains(first + n));
                (0..slot.len).filter(takes).map(move |n| (i, n))
            })
    }

    /// The slots whose contents went directly home.
    pub(crate) fn direct(&self) -> impl Iterator<Item = &Slot> {
        self.slots
            .iter()
            .filter(|s| s.applied && s.slot.has_data && !s.in_log)
            .map(|s| &s.slot)
    }

    /// Number of payload blocks.
    pub(crate) fn payload_blocks(&self) -> usize {
        self.slots.iter().filter(|s| s.in_log).count()
    }

    fn head_blocks(&self) -> usize {
        head_blocks(self.slots.len(), self.skipped.0.len() + self.heard.len())
    }

    /// Total number of blocks.
    pub(crate) fn blocks(&self) -> u64 {
        (self.head_blocks() + self.payload_blocks()) as u64
    }

    /// Encodes the head. Also returns its checksum, which is the chain of the next record.
    pub(crate) fn encode(&self, uuid: &[u8; 16], chain: &Checksum) -> (Bytes, Checksum) {
        assert!(
            self.slots.len() <= WriteGroup::BLOCKS_MAX,
            "a replay would take this record for the end of the log"
        );

        let mut b = vec![0; self.head_blocks() * BLOCK_SIZE];
        put(&mut b, 0, &MAGIC.to_le_bytes());
        put(&mut b, 4, &VERSION.to_le_bytes());
        b[6] = self.kind as u8;
        b[7] = if self.is_hasty { HASTY } else { 0 };
        put(&mut b, 8, &self.sequence.to_le_bytes());
        put(&mut b, 16, chain);
        put(&mut b, 32, &(self.blocks() as u32).to_le_bytes());
        put(&mut b, 36, &(self.slots.len() as u32).to_le_bytes());
        put(&mut b, 40, &self.mirror.0.to_le_bytes());
        match self.places {
            SlotPlaces::Contiguous(base) => {
                put(&mut b, 44, &base.to_le_bytes()[..4]);
                put(&mut b, 60, &base.to_le_bytes()[4..]);
            }
            SlotPlaces::Scattered(_) => b[7] |= SCATTERED,
        }
        put(&mut b, 48, &self.epoch.0.to_le_bytes());
        put(&mut b, 56, &self.writer.node.0.to_le_bytes());
        put(&mut b, 64, &self.writer.incarnation.0.to_le_bytes());
        put(&mut b, 72, &self.wseq.to_le_bytes());
        put(&mut b, 80, &self.completed_upto.to_le_bytes());
        put(&mut b, 88, &self.durable.to_le_bytes());
        put(&mut b, 96, &(self.skipped.0.len() as u32).to_le_bytes());
        put(&mut b, 100, &(self.heard.len() as u32).to_le_bytes());
        let rest_at = FIXED + self.slots.len() * SLOT;
        put(&mut b, rest_at, &self.skipped.0);
        put(&mut b, rest_at + self.skipped.0.len(), &self.heard);

        for (i, s) in self.slots.iter().enumerate() {
            let at = FIXED + i * SLOT;
            put(&mut b, at, &s.slot.index.to_le_bytes());
            b[at + 4] = s.slot.tag.kind as u8;
            b[at + 5] = u8::from(s.slot.has_data)
                | u8::from(s.in_log) << 1
                | u8::from(s.applied) << 2
                | u8::from(s.slot.lost) << 3;
            put(&mut b, at + 8, &s.slot.tag.birth.to_le_bytes());
            put(&mut b, at + 12, &(s.slot.len - 1).to_le_bytes());
            put(&mut b, at + 16, &s.slot.tag.owner.to_le_bytes());
            put(&mut b, at + 24, &s.slot.tag.offset.to_le_bytes());
            put_version(&mut b, [at + 32, at + 56], s.slot.version);
            put(&mut b, at + 40, &s.slot.checksum);
            if self.places.are_scattered() {
                // A slot lies within a region, so its length leaves two bytes free.
                let region = (self.places.addr(&s.slot) / REGION).to_le_bytes();
                put(&mut b, at + 6, &region[..2]);
                put(&mut b, at + 14, &region[2..4]);
            }
        }

        let sum = checksum(&b, uuid);
        put(&mut b, SUM_AT, &sum);
        (b.into(), sum)
    }

    /// Returns the number of head blocks and the total number of blocks of a record, given its
    /// first block. `None` if no record starts with that block.
    pub(crate) fn measure(first: &[u8]) -> Option<(usize, usize)> {
        if first.len() < BLOCK_SIZE
            || get_u32(first, 0) != MAGIC
            || first[4..6] != VERSION.to_le_bytes()
        {
            return None;
        }
        let [blocks, slots, skipped, heard] =
            [32, 36, 96, 100].map(|at| get_u32(first, at) as usize);
        if slots > WriteGroup::BLOCKS_MAX || skipped > SKIPPED_MAX || heard > POSITIONS_BYTES {
            return None;
        }
        let head = head_blocks(slots, skipped + heard);
        (head <= blocks && blocks <= head + slots).then_some((head, blocks))
    }

    /// Whether a block claims to begin the record at a mark. This checks no checksum.
    pub(crate) fn begins_at(first: &[u8], mark: Mark) -> bool {
        get_u64(first, 8) == mark.sequence && get_16(first, 16) == mark.chain
    }

    /// Checks and decodes a head, whose length `measure` gives. Returns the record, its chain field
    /// and its own checksum.
    pub(crate) fn decode(b: &[u8], uuid: &[u8; 16]) -> Option<(Record, Checksum, Checksum)> {
        let (head, blocks) = Self::measure(b)?;
        let b = b.get(..head * BLOCK_SIZE)?;
        let sum = checksum(b, uuid);
        if sum[..] != b[SUM_AT..SUM_AT + 16] {
            return None;
        }

        let kind = match b[6] {
            1 => RecordKind::Write,
            2 => RecordKind::Forget,
            3 => RecordKind::Carry,
            _ => return None,
        };
        let is_scattered = b[7] & SCATTERED != 0;
        let stored_slots = &b[FIXED..].as_chunks::<SLOT>().0[..get_u32(b, 36) as usize];
        let mut slots = Vec::with_capacity(stored_slots.len());
        for stored in stored_slots {
            slots.push(decode_slot(stored, is_scattered)?);
        }

        let places = if is_scattered {
            SlotPlaces::of_regions(stored_slots.iter().map(decode_region).collect())?
        } else {
            SlotPlaces::Contiguous(u64::from(get_u32(b, 60)) << 32 | u64::from(get_u32(b, 44)))
        };
        let rest = &b[FIXED + slots.len() * SLOT..];
        let (skipped, rest) = rest.split_at(get_u32(b, 96) as usize);
        let record = Record {
            kind,
            sequence: get_u64(b, 8),
            durable: get_u64(b, 88),
            is_hasty: b[7] & HASTY != 0,
            mirror: MirrorId(get_u32(b, 40)),
            places,
            epoch: Epoch(get_u64(b, 48)),
            writer: Writer {
                node: NodeId(get_u32(b, 56)),
                incarnation: Incarnation(get_u64(b, 64)),
            },
            wseq: get_u64(b, 72),
            completed_upto: get_u64(b, 80),
            skipped: Skipped(skipped.to_vec()),
            heard: rest[..get_u32(b, 100) as usize].to_vec(),
            slots,
        };

        let weight: usize = record
            .slots
            .iter()
            .map(|s| WriteGroup::weight_of(s.slot.len))
            .sum();
        (record.blocks() == blocks as u64 && weight <= WriteGroup::BLOCKS_MAX).then_some((
            record,
            get_16(b, 16),
            sum,
        ))
    }

    /// Whether the payload blocks, in slot order, match the checksums in the slots.
    pub(crate) fn payload_is_right(&self, payload: &[u8]) -> bool {
        let mut blocks = payload.as_chunks::<BLOCK_SIZE>().0.iter();
        self.slots.iter().filter(|s| s.in_log).all(|s| {
            let s = &s.slot;
            blocks.next().is_some_and(|data| {
                s.has_data
                    && block_checksum(self.mirror, s.index, s.version, &s.tag, Some(data))
                        == s.checksum
            })
        })
    }
}

fn decode_slot(b: &[u8; SLOT], is_scattered: bool) -> Option<LogSlot> {
    let flags = b[5];
    let mut further_blocks = get_u32(b, 12);
    if is_scattered {
        further_blocks &= u32::from(u16::MAX);
    }

    let slot = Slot {
        index: get_u32(b, 0),
        len: further_blocks.checked_add(1)?,
        tag: Tag {
            kind: Kind::from_u8(b[4])?,
            birth: get_u32(b, 8),
            owner: get_u64(b, 16),
            offset: get_u64(b, 24),
        },
        version: get_version(b, [32, 56]),
        has_data: flags & 1 != 0,
        lost: flags & 8 != 0,
        checksum: get_16(b, 40),
    };
    Some(LogSlot {
        slot,
        in_log: flags & 2 != 0,
        applied: flags & 4 != 0,
    })
}

/// The region of a slot in the record of a scattered copy.
fn decode_region(b: &[u8; SLOT]) -> RegionPlace {
    RegionPlace {
        in_mirror: get_u32(b, 0) / REGION_BLOCKS,
        on_disk: u32::from_le_bytes([b[6], b[7], b[14], b[15]]),
    }
}

pub(crate) fn checksum(head: &[u8], uuid: &[u8; 16]) -> Checksum {
    // One contiguous buffer: hashing is several times slower if a part ends within one of the
    // hash's chunks.
    let mut b = [uuid, head].concat();
    put(&mut b, uuid.len() + SUM_AT, &[0; 16]);
    get_16(blake3::hash(&b).as_bytes(), 0)
}

/// Start and end of the log. Positions are in blocks from the start of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogState {
    blocks: u64,
    tail: Mark,
    head: Mark,
}

/// A position between two records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    /// Position of the next record.
    pub pos: u64,
    /// Sequence number of the next record.
    pub sequence: u64,
    /// The chain field that the next record must have.
    pub chain: Checksum,
}

impl LogState {
    /// Creates an empty log that continues at `tail`.
    pub(crate) fn new(blocks: u64, tail: Mark) -> Self {
        LogState {
            blocks,
            tail,
            head: tail,
        }
    }

    /// Where a replay would begin.
    pub(crate) fn tail(&self) -> Mark {
        self.tail
    }

    /// Where the next record goes.
    pub(crate) fn head(&self) -> Mark {
        self.head
    }

    /// Number of blocks between tail and head.
    pub(crate) fn used(&self) -> u64 {
        if self.head.sequence == self.tail.sequence {
            return 0;
        }
        let used = (self.head.pos + self.blocks - self.tail.pos) % self.blocks;
        if used == 0 { self.blocks } else { used }
    }

    /// Number of blocks that can be appended. One block always stays free, so that a full log does
    /// not look empty.
    pub(crate) fn free(&self) -> u64 {
        self.blocks - 1 - self.used().min(self.blocks - 1)
    }

    /// Size of the log in blocks.
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Appends a record. The caller must have checked that there is space.
    pub(crate) fn append(&mut self, blocks: u64, chain: Checksum) {
        assert!(blocks <= self.free(), "log overrun");
        self.head = Mark {
            pos: (self.head.pos + blocks) % self.blocks,
            sequence: self.head.sequence + 1,
            chain,
        };
    }

    /// Lets the log wrap earlier. Returns false if that would move a record, or leave no space for
    /// a batch.
    pub(crate) fn shorten(&mut self, blocks: u64) -> bool {
        let used = self.used();
        if used == 0 && self.tail.pos >= blocks {
            self.tail.pos = 0;
            self.head.pos = 0;
        }

        let fits = self.tail.pos + used < blocks && used + BATCH_BLOCKS_MAX < blocks;
        if fits {
            self.blocks = blocks;
        }
        fits
    }

    /// Moves the head past records that cannot be read, to a later one.
    pub(crate) fn skip(&mut self, to: Mark) {
        assert!(
            self.head.sequence < to.sequence,
            "the head only moves forward"
        );
        self.head = to;
    }

    /// Frees the log up to a mark.
    pub(crate) fn release(&mut self, to: Mark) {
        assert!(
            self.tail.sequence <= to.sequence && to.sequence <= self.head.sequence,
            "the tail only moves forward"
        );
        self.tail = to;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn record(sequence: u64, n: u32) -> (Record, Vec<u8>) {
        let mut slots = Vec::new();
        let mut payload = Vec::new();
        for i in 0..n {
            let tag = Tag {
                kind: Kind::Data,
                owner: 5,
                offset: u64::from(i),
                birth: 1,
            };
            let index = i * 3;
            let version = crate::Version::new(Epoch(7), sequence << 39);
            let data = (i % 4 != 3).then(|| vec![i as u8 + 1; BLOCK_SIZE]);
            let checksum = block_checksum(MirrorId(2), index, version, &tag, data.as_deref());
            let len = if data.is_some() { 1 } else { 3 };
            let slot = Slot {
                index,
                len,
                tag,
                version,
                has_data: data.is_some(),
                lost: i % 5 == 3 && data.is_none(),
                checksum,
            };

            slots.push(LogSlot {
                slot,
                in_log: data.is_some(),
                applied: i % 2 == 0,
            });
            payload.extend(data.unwrap_or_default());
        }

        let writer = Writer {
            node: NodeId(1),
            incarnation: Incarnation(4),
        };
        let record = Record {
            kind: RecordKind::Write,
            sequence,
            durable: sequence - 1,
            is_hasty: n % 2 == 1,
            mirror: MirrorId(2),
            places: SlotPlaces::Contiguous(5 << 32 | 100),
            epoch: Epoch(7),
            writer,
            wseq: 9,
            completed_upto: 3,
            skipped: Skipped(vec![5; n as usize]),
            heard: vec![6; n as usize / 2],
            slots,
        };
        (record, payload)
    }

    #[test]
    fn records_detect_every_flipped_bit() {
        let uuid = [3; 16];
        for n in [0, 1, 2, 62, 63, 200, 1024] {
            let (r, payload) = record(12, n);
            let (bytes, sum) = r.encode(&uuid, &[8; 16]);
            assert_eq!(
                r.blocks() as usize,
                (bytes.len() + payload.len()) / BLOCK_SIZE
            );
            assert!(r.blocks() <= RECORD_BLOCKS_MAX);
            assert_eq!(
                Record::decode(&bytes, &uuid),
                Some((r.clone(), [8; 16], sum))
            );
            assert!(r.payload_is_right(&payload));
            assert_eq!(Record::decode(&bytes, &[4; 16]), None);

            for bit in (0..bytes.len() * 8).step_by(37 + n as usize * 11) {
                let mut bad = bytes.to_vec();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(Record::decode(&bad, &uuid), None, "bit {bit}");
            }

            if let Some(byte) = payload.len().checked_sub(1000) {
                let mut bad = payload.clone();
                bad[byte] ^= 1;
                assert!(!r.payload_is_right(&bad));
            }
        }

        assert_eq!(Record::measure(&[0; BLOCK_SIZE]), None);
    }

    #[test]
    fn marked_records_keep_their_regions() {
        let (mut record, _) = record(12, 8);
        for (logged, region) in record.slots.iter_mut().zip([4, 4, 0, 9, 0, 4, 9, 9]) {
            logged.slot.index += region * REGION_BLOCKS;
        }
        let places = [(0, 0x0071_0203), (4, 7), (9, 0)];
        let places = places.map(|(in_mirror, on_disk)| RegionPlace { in_mirror, on_disk });
        record.places = SlotPlaces::of_regions(places.into()).unwrap();

        let (bytes, sum) = record.encode(&[3; 16], &[8; 16]);
        assert_eq!(
            Record::decode(&bytes, &[3; 16]),
            Some((record, [8; 16], sum))
        );
    }

    #[test]
    fn space_accounting_survives_wraparound() {
        let start = Mark {
            pos: 90,
            sequence: 5,
            chain: [0; 16],
        };
        let mut log = LogState::new(100, start);
        assert_eq!((log.used(), log.free()), (0, 99));

        let mut marks = Vec::new();
        for i in 0..200u64 {
            let n = i % 7 + 1;
            while log.free() < n {
                log.release(marks.remove(0));
            }
            let before = log.used();
            log.append(n, [i as u8; 16]);
            assert_eq!(log.used(), before + n);
            marks.push(log.head());
        }

        log.release(log.head());
        assert_eq!(log.used(), 0);
    }
}
