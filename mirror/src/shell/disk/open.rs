//! Opens a disk: reads its label and bitmap, and replays the log into memory. It only reads. The
//! daemon and `reader` use it.
//!
//! Invariant: an unreadable sector loses only its own data. In the log that is the contents of
//! blocks, or one record; later records still count. A bitmap block is rebuilt from the tags, and a
//! tag block leaves its blocks damaged.
//!
//! Excludes: the writes that record and repair such damage (`mend`).

use crate::api::BlockDevice;
use crate::format::log::{BATCH_BLOCKS_MAX, LogState, Mark, RECORD_BLOCKS_MAX, Record};
use crate::format::{
    BITS_PER_BLOCK, Checksum, Geometry, Label, OpenError, TAG_BYTES, TAGS_PER_BLOCK, TagEntry,
    block_checksum, read_label,
};
use crate::server::disk_core::DiskCore;
use crate::shell::devices::patient::PatientDevice;
use crate::shell::disk::scattered::{CHUNK, read_scattered};
use crate::shell::disk::summary::load_summary;
use bytes::{Bytes, BytesMut};
use cluster::ids::hex;
use cluster::{BLOCK_SIZE, VecSet};
use std::collections::BTreeSet;

/// Number of bytes of records that are replayed together.
const REPLAY_BYTES: usize = 64 << 20;
/// Number of blocks to search for a later record after a bad one. It exceeds all batches that can
/// be in flight at once.
const LOOK_AHEAD: u64 = BATCH_BLOCKS_MAX + 2 * RECORD_BLOCKS_MAX;

/// Reads the blocks of the log in order, and wraps around at its end.
struct LogReader<'a> {
    device: &'a dyn BlockDevice,
    start: u64,
    blocks: u64,
    /// The last chunk: (position, contents).
    chunk: (u64, Bytes),
    /// Positions that could not be read.
    unreadable: BTreeSet<u64>,
}

/// A record that was read: (record, its chain field, its checksum, its payload).
type Read = (Record, [u8; 16], [u8; 16], Bytes);

impl<'a> LogReader<'a> {
    fn new(device: &'a dyn BlockDevice, core: &DiskCore) -> Self {
        LogReader {
            device,
            start: core.geometry.log_start,
            blocks: core.log().blocks(),
            chunk: (0, Bytes::new()),
            unreadable: BTreeSet::new(),
        }
    }

    /// Returns a block of the log. If the block cannot be read, it counts as empty: no record
    /// begins there, and contents there are damaged.
    async fn block(&mut self, pos: u64) -> Bytes {
        let pos = pos % self.blocks;
        let within = |chunk: &(u64, Bytes)| {
            let at = usize::try_from(pos.checked_sub(chunk.0)?).ok()? * BLOCK_SIZE;
            (at + BLOCK_SIZE <= chunk.1.len()).then(|| chunk.1.slice(at..at + BLOCK_SIZE))
        };
        if let Some(block) = within(&self.chunk) {
            return block;
        }

        self.chunk = (pos, self.read_chunk(pos).await);
        within(&self.chunk).unwrap_or_else(|| Bytes::from(vec![0; BLOCK_SIZE]))
    }

    /// Reads the blocks from `first` on. It avoids known bad sectors, because a drive may retry
    /// each for seconds.
    async fn read_chunk(&mut self, first: u64) -> Bytes {
        let next_bad = self.unreadable.range(first..).next().copied();
        let count = CHUNK.min(next_bad.unwrap_or(self.blocks) - first);
        if count == 0 {
            return Bytes::from(vec![0; BLOCK_SIZE]);
        }
        if let Ok(read) = self.device.read(self.start + first, count as usize).await {
            return read;
        }

        let mut chunk = BytesMut::new();
        for pos in first..first + count {
            match self.device.read(self.start + pos, 1).await {
                Ok(read) => chunk.extend_from_slice(&read),
                Err(e) => {
                    tracing::warn!("block {pos} of the disk's log cannot be read ({e})");
                    self.unreadable.insert(pos);
                    chunk.extend_from_slice(&[0; BLOCK_SIZE]);
                }
            }
        }
        chunk.freeze()
    }

    /// Whether a read error may hide the record at a mark, or a part of it. The replay must have
    /// tried that record.
    async fn may_hide_record(&mut self, mark: Mark) -> bool {
        if self.unreadable.is_empty() {
            return false;
        }

        let first = self.block(mark.pos).await;
        let blocks = match Record::measure(&first) {
            Some((_, blocks)) if Record::begins_at(&first, mark) => blocks as u64,
            _ => 1,
        };
        (mark.pos..mark.pos + blocks).any(|pos| self.unreadable.contains(&(pos % self.blocks)))
    }

    async fn run(&mut self, pos: u64, count: usize) -> Bytes {
        let mut run = BytesMut::with_capacity(count * BLOCK_SIZE);
        for i in 0..count as u64 {
            run.extend_from_slice(&self.block(pos + i).await);
        }
        run.freeze()
    }

    /// Returns the record at a position, if there is one with a valid head. Its payload may be
    /// damaged.
    async fn record(&mut self, pos: u64, free_space: u64, uuid: &[u8; 16]) -> Option<Read> {
        let first = self.block(pos).await;
        let (head, blocks) = Record::measure(&first)?;
        if blocks as u64 > free_space {
            return None;
        }

        let bytes = if head == 1 {
            first
        } else {
            self.run(pos, head).await
        };
        let (record, chain, sum) = Record::decode(&bytes, uuid)?;
        let payload = self.run(pos + head as u64, blocks - head).await;
        Some((record, chain, sum, payload))
    }
}

/// The identity that a disk must have. `None` accepts any.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Expected {
    pub cluster: Option<[u8; 16]>,
    pub uuid: Option<[u8; 16]>,
}

impl Expected {
    fn check(&self, label: &Label) -> Result<(), OpenError> {
        if let Some(cluster) = self.cluster
            && cluster != label.cluster
        {
            return Err(OpenError::OtherCluster {
                found: hex(&label.cluster),
                expected: hex(&cluster),
            });
        }

        if let Some(uuid) = self.uuid
            && uuid != label.uuid
        {
            return Err(OpenError::OtherDisk {
                found: hex(&label.uuid),
                expected: hex(&uuid),
            });
        }
        Ok(())
    }
}

/// A record that is ready for the replay.
struct Replayable {
    record: Record,
    /// Its length in the log, which includes contents that were dropped as damaged.
    blocks: u64,
    sum: Checksum,
    payload: Bytes,
}

/// Records that are replayed together, so that their tags can be read in disk order.
struct Stretch {
    records: Vec<Replayable>,
    /// Whether the log ends after them.
    is_last: bool,
}

/// Opens a disk and replays its log.
pub(crate) async fn open_core(
    device: &PatientDevice,
    expected: Expected,
    tags_max: usize,
) -> Result<DiskCore, OpenError> {
    let label = read_label(device).await?;
    expected.check(&label)?;
    device.segmented().adopt(&label);

    let mut core = DiskCore::new(label, tags_max);
    core.is_doubtful = device.segmented().raw.is_out_of_step();
    load_summary(device, &mut core).await;
    load_bitmap(device, &mut core).await;
    replay_log(device, &mut core).await;
    Ok(core)
}

/// Loads the bitmap, and rebuilds those of its blocks that cannot be read.
async fn load_bitmap(device: &dyn BlockDevice, core: &mut DiskCore) {
    let geometry = core.geometry;
    let mut remade = Vec::new();
    for at in (0..geometry.bitmap_blocks).step_by(CHUNK as usize) {
        let count = CHUNK.min(geometry.bitmap_blocks - at);
        if let Ok(read) = device
            .read(geometry.bitmap_start + at, count as usize)
            .await
        {
            core.bitmap.load(at, &read);
            continue;
        }

        for block in at..at + count {
            match device.read(geometry.bitmap_start + block, 1).await {
                Ok(read) => core.bitmap.load(block, &read),
                Err(e) => {
                    tracing::warn!(
                        "block {block} of the disk's bitmap cannot be read ({e}); rebuilding it \
                         from the tags"
                    );
                    let bits = bitmap_from_tags(device, &geometry, block as u32).await;
                    core.bitmap.load(block, &bits);
                    remade.push(block as u32);
                }
            }
        }
    }

    core.bitmap.mark_dirty(remade);
}

/// Applies the records from the log's tail to its end.
async fn replay_log(device: &dyn BlockDevice, core: &mut DiskCore) {
    let mut log = LogReader::new(device, core);
    loop {
        let Stretch {
            mut records,
            is_last,
        } = read_stretch(&mut log, core).await;
        if is_last {
            drop_torn(device, core, &mut records).await;
        }

        // `replay` needs these tag blocks, and nothing evicts them while the disk is being opened.
        let needed = records
            .iter()
            .flat_map(|read| tag_blocks(&read.record))
            .collect();
        load_tags(device, core, needed).await;
        for read in records {
            core.replay(&read.record, read.blocks, read.sum, &read.payload);
        }

        if is_last {
            break;
        }
    }

    judge_end(&mut log, core).await;
}

/// Decides whether acknowledged records may have followed the end that the replay has found. An
/// ordinary power failure leaves old or new contents there, but no read error.
async fn judge_end(log: &mut LogReader<'_>, core: &mut DiskCore) {
    let end = core.log().head();
    let note = &core.label().log_note;
    let was_durable = end.sequence <= note.durable;
    let is_clean_end = note.is_closed && note.durable == end.sequence - 1;
    if was_durable || (!is_clean_end && log.may_hide_record(end).await) {
        tracing::error!(
            "the end of the disk's log is damaged: any records from {} on are lost",
            end.sequence
        );
        core.is_doubtful = true;
        core.has_torn_record = true;
        core.log_damage.has_lost_end = true;
    }

    for pos in &log.unreadable {
        if (pos + log.blocks - end.pos) % log.blocks <= core.log().free() {
            core.log_damage.bad_free_blocks.push(*pos);
        }
    }
}

/// Reads the records that follow those that the core has replayed. Stops after about
/// `REPLAY_BYTES`, before damage, or at the end of the log.
async fn read_stretch(log: &mut LogReader<'_>, core: &mut DiskCore) -> Stretch {
    let uuid = core.label().uuid;
    let mut state = core.log().clone();
    let mut records = Vec::new();
    let mut bytes = 0;

    let is_last = loop {
        let head = state.head();
        let next = log.record(head.pos, state.free(), &uuid).await;
        let next = next.filter(|(record, chain, ..)| {
            record.sequence == head.sequence && *chain == head.chain && core.fits(record)
        });
        let next = match next {
            Some((record, _, sum, payload)) if record.payload_is_right(&payload) => {
                // The last batch must stay together, for its check.
                if bytes >= REPLAY_BYTES && record.durable + 1 == record.sequence {
                    break false;
                }
                let blocks = record.blocks();
                Replayable {
                    record,
                    blocks,
                    sum,
                    payload,
                }
            }
            damaged => {
                let Some(later) = later_record(log, &state, core.label()).await else {
                    break true;
                };
                if !records.is_empty() {
                    // Replay the records before the damage first.
                    break false;
                }

                core.is_doubtful = true;
                let Some((record, _, sum, payload)) = damaged else {
                    tracing::error!(
                        "the disk's log is damaged: records {} to {} are lost",
                        head.sequence,
                        later.sequence - 1
                    );
                    core.skip(later);
                    state = core.log().clone();
                    continue;
                };

                tracing::error!(
                    "the disk's log is damaged: some contents of record {} are lost",
                    head.sequence
                );
                let blocks = record.blocks();
                let (record, payload) = without_damaged(record, &payload);
                Replayable {
                    record,
                    blocks,
                    sum,
                    payload,
                }
            }
        };

        state.append(next.blocks, next.sum);
        bytes += BLOCK_SIZE + next.payload.len();
        records.push(next);
    };

    Stretch { records, is_last }
}

/// Drops the last records of the log, from the first torn one on.
async fn drop_torn(device: &dyn BlockDevice, core: &mut DiskCore, records: &mut Vec<Replayable>) {
    let heads = Vec::from_iter(records.iter().map(|read| &read.record));
    if let Some(torn) = first_torn(device, core, &heads).await {
        tracing::warn!(
            "the last {} records of the disk's log do not count: some contents are torn",
            records.len() - torn
        );
        records.truncate(torn);
        core.has_torn_record = true;
    }
}

/// Finds the first hasty record of the last batch whose contents have not reached their home.
async fn first_torn(
    device: &dyn BlockDevice,
    core: &mut DiskCore,
    records: &[&Record],
) -> Option<usize> {
    let durable = records.last()?.durable.max(core.label().log_note.durable);
    for (at, record) in records
        .iter()
        .enumerate()
        .filter(|(_, record)| record.is_hasty && record.sequence > durable)
    {
        let slots = Vec::from_iter(record.direct());
        let addrs = Vec::from_iter(slots.iter().map(|slot| record.places.addr(slot)));
        let start = core.geometry.data_start;
        let homes = read_scattered(device, start, &addrs, |at| device.read(at, 1)).await;
        for (slot, (_, home)) in slots.into_iter().zip(homes) {
            let Ok(data) = home else {
                // The batch may have been acknowledged, so it counts, and this block is damaged.
                core.is_doubtful = true;
                continue;
            };
            let found = block_checksum(
                record.mirror,
                slot.index,
                slot.version,
                &slot.tag,
                Some(&data),
            );
            if found != slot.checksum {
                return Some(at);
            }
        }
    }

    None
}

/// Passes the records of a replayed log to `each`, with their places on the disk.
pub(crate) async fn read_records(
    device: &dyn BlockDevice,
    core: &DiskCore,
    mut each: impl FnMut(u64, Record),
) {
    let mut log = LogReader::new(device, core);
    let mut passed = 0;
    while passed < core.log().used() {
        let pos = (core.log().tail().pos + passed) % log.blocks;
        let record = log
            .record(pos, core.log().used() - passed, &core.label().uuid)
            .await
            .map(|(record, ..)| record);
        passed += record.as_ref().map_or(1, Record::blocks);
        if let Some(record) = record {
            each(log.start + pos, record);
        }
    }
}

/// Removes damaged contents from a record. Their blocks are lost.
fn without_damaged(mut record: Record, payload: &Bytes) -> (Record, Bytes) {
    let mirror = record.mirror;
    let mut at = 0;
    let mut kept = BytesMut::new();
    for s in record.slots.iter_mut().filter(|s| s.in_log) {
        let data = payload.slice(at..at + BLOCK_SIZE);
        at += BLOCK_SIZE;
        if block_checksum(
            mirror,
            s.slot.index,
            s.slot.version,
            &s.slot.tag,
            Some(&data),
        ) == s.slot.checksum
        {
            kept.extend_from_slice(&data);
        } else {
            s.in_log = false;
            s.slot = s.slot.without_contents();
        }
    }

    (record, kept.freeze())
}

/// Rebuilds a block of the bitmap from the tags. A block with a damaged tag counts as allocated.
async fn bitmap_from_tags(device: &dyn BlockDevice, g: &Geometry, block: u32) -> Vec<u8> {
    let mut bits = vec![0; BLOCK_SIZE];
    let first = u64::from(block) * u64::from(BITS_PER_BLOCK);
    let end = (first + u64::from(BITS_PER_BLOCK)).min(g.data_blocks);
    let mut tags = Bytes::new();
    for addr in first..end {
        let within = (addr % u64::from(TAGS_PER_BLOCK)) as usize;
        if within == 0 {
            tags = device
                .read(g.tags_start + addr / u64::from(TAGS_PER_BLOCK), 1)
                .await
                .unwrap_or_default();
        }
        let entry = tags
            .get(within * TAG_BYTES..(within + 1) * TAG_BYTES)
            .and_then(|b| TagEntry::decode(b, addr));
        let bit = (addr - first) as usize;
        bits[bit / 8] |= u8::from(entry.is_none_or(|e| e.is_allocated())) << (bit % 8);
    }

    bits
}

fn tag_blocks(record: &Record) -> VecSet<u32> {
    record
        .slots
        .iter()
        .filter(|s| s.applied)
        .flat_map(|s| record.places.tag_blocks(&s.slot))
        .collect()
}

/// Loads tag blocks into a core that nobody else uses. If a tag block cannot be read, all its tags
/// count as damaged.
pub(crate) async fn load_tags(device: &dyn BlockDevice, core: &mut DiskCore, blocks: VecSet<u32>) {
    let start = core.geometry.tags_start;
    let generation = core.generation();
    let missing: Vec<u32> = blocks
        .into_iter()
        .filter(|block| !core.has_tags(*block))
        .collect();
    for (block, read) in read_scattered(device, start, &missing, |at| device.read(at, 1)).await {
        core.install_tags(block, read, generation);
    }
}

/// Decides whether an invalid record is the end of the log. The log may end in records that were
/// being written when the power failed. But if a record of a later batch follows, the invalid one
/// was durable once. Then it is damage, and this returns where the log continues. The label can
/// give the same proof.
async fn later_record(log: &mut LogReader<'_>, state: &LogState, label: &Label) -> Option<Mark> {
    let head = state.head();
    let mut next = None;
    let mut readable = 0;
    for i in 0..state.free() {
        let pos = (head.pos + i) % state.blocks();
        let first = log.block(pos).await;
        // A run of bad sectors may be longer than any batch.
        if !log.unreadable.contains(&pos) {
            readable += 1;
        }
        if readable > LOOK_AHEAD {
            break;
        }
        let Some((blocks, _)) = Record::measure(&first) else {
            continue;
        };

        let bytes = log.run(pos, blocks).await;
        if let Some((record, chain, _)) = Record::decode(&bytes, &label.uuid)
            && record.sequence > head.sequence
            && record.sequence - head.sequence <= state.blocks()
        {
            let next = *next.get_or_insert(Mark {
                pos,
                sequence: record.sequence,
                chain,
            });
            if record.durable >= head.sequence || record.sequence <= label.log_note.durable {
                return Some(next);
            }
        }
    }

    None
}
