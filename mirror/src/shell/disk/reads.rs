//! Reads the contents and tags of a disk.

use super::{Disk, Faulted, Got, RUN_BLOCKS_MAX};
use crate::api::BlockDevice;
use crate::format::{
    Addr, Digest, TAG_BYTES, TagEntry, digest, first_in_tag_block, tag_block_of, tag_bytes_of,
};
use crate::message::Damage;
use crate::server::disk_core::{DiskCore, Lookup};
use crate::shell::disk::scattered::read_scattered;
use crate::shell::tasks::parallel;
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BoxFuture};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

/// Number of parallel reads for one request.
const READ_PARALLEL: usize = 8;
/// The most tag blocks that enter the cache together. A long load would often be outdated.
const LOAD_BLOCKS_MAX: usize = 64;
/// A request for this many blocks belongs to a stream, if they are neighbours.
pub(super) const STREAM_BLOCKS: usize = 32;
/// The tag blocks that a stream reads ahead at its start: the tags of 16 MiB.
const AHEAD_FIRST_BLOCKS: u32 = 64;
/// The tag blocks that a stream reads ahead later: the tags of a region, 64 MiB.
const AHEAD_LATER_BLOCKS: u32 = 256;
/// A request may have overtaken others of its stream, by the tags of 8 MiB.
const OVERTAKEN_BLOCKS: u32 = 32;

/// Whether a request belongs to a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Streaming {
    No,
    /// The request is large, but it may be a random one.
    Perhaps,
    /// The same on a disk that seeks. Some more tags cost it much less than a second read.
    PerhapsSlowly,
    /// The stream is known, even if it has just moved to another region.
    Surely,
    /// The same for a reader. Unlike a batch of writes, its request shows only one fragment.
    SurelyReading,
}

/// How much of the disk's time a read may spend on bad sectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadEffort {
    /// A program waits. The first error leaves its whole run unread, and so do suspect tags.
    Quick,
    /// Background work narrows quick errors down, but leaves suspect contents unread.
    Sparing,
    /// Each block is tried alone, so that its damage is definite.
    Thorough,
}

/// A block that the disk has not really tried to read. It may well be intact.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unread(pub Damage);

/// The result of reading a block's home.
#[derive(Clone)]
enum Home {
    Contents(Bytes),
    Unreadable,
    Unread,
}

impl Home {
    fn with(self, entry: TagEntry) -> Result<Got, Unread> {
        match self {
            Home::Contents(data) => Ok(Got::Block(entry, Some(data))),
            Home::Unreadable => Ok(Got::Damaged(Damage::of(&entry))),
            Home::Unread => Err(Unread(Damage::of(&entry))),
        }
    }
}

impl Disk {
    /// Reads one block. If the read fails, tests whether only this sector is bad or the whole disk
    /// has dropped out, and reads again. A disk that fails the test is faulted, so the caller must
    /// check for that.
    pub(super) async fn read_one(&self, at: u64) -> io::Result<Bytes> {
        let device = self.device.segmented();
        let first = device.read(at, 1).await;
        if first.is_ok() || device.has_failed_twice(at) {
            return first;
        }
        self.fault_if_dead().await;
        device.read_again(at).await
    }

    async fn fault_if_dead(&self) {
        if let Err(error) = self.try_out().await {
            self.fault(&error);
        }
    }

    /// Whether a read leaves this block of the tag table to the repair in the background.
    fn avoids_tags_at(&self, at: u64, effort: ReadEffort) -> bool {
        effort == ReadEffort::Quick && self.device.segmented().is_suspect(at)
    }

    /// Like `load_tags`. A hard disk seeks for each read of tags, so a stream reads those of its
    /// next blocks as well.
    pub(super) async fn load_tags_for(
        &self,
        streaming: Streaming,
        mut blocks: BTreeSet<u32>,
        effort: ReadEffort,
    ) {
        if streaming != Streaming::No
            && let Some(first) = blocks
                .iter()
                .copied()
                .find(|block| blocks.contains(&(block + 1)))
                .or(blocks.first().copied())
        {
            // The next requests of the stream wait here for the same tags.
            let _one = self.reading_ahead.lock().await;
            if let Some(ahead) = self.with(|core| tags_ahead(core, first, streaming)) {
                self.load_tags_ahead(ahead).await;
            }

            self.with(|core| blocks.retain(|block| !core.has_tags(*block)));
        }
        self.load_tags(blocks, effort).await;
    }

    /// Loads tag blocks that requests may need soon. It ignores a failure, because only a block
    /// that some request needs may count as damaged.
    pub(super) async fn load_tags_ahead(&self, ahead: Range<u32>) {
        let (start, generation) = self.with(|c| (c.geometry.tags_start, c.generation()));
        let first = start + u64::from(ahead.start);
        if let Ok(tags) = self.device.read(first, ahead.len()).await {
            let blocks = tags
                .chunks(BLOCK_SIZE)
                .map(|block| Ok(tags.slice_ref(block)));
            self.install(ahead.zip(blocks).collect(), generation);
        }
    }

    /// Loads tag blocks. If a tag block cannot be read, all its tags count as damaged.
    pub(super) async fn load_tags(&self, blocks: BTreeSet<u32>, effort: ReadEffort) {
        for piece in Vec::from_iter(blocks).chunks(LOAD_BLOCKS_MAX) {
            let (start, generation) = self.with(|c| (c.geometry.tags_start, c.generation()));
            let avoided = Mutex::new(Vec::new());
            let read_one = |at| -> BoxFuture<'_, io::Result<Bytes>> {
                if self.avoids_tags_at(at, effort) {
                    avoided.lock().push((at - start) as u32);
                    return Box::pin(std::future::ready(Err(io::ErrorKind::WouldBlock.into())));
                }
                Box::pin(self.read_one(at))
            };
            let mut read = read_scattered(&*self.device, start, piece, read_one).await;
            read.retain(|(block, _)| !avoided.lock().contains(block));

            if self.is_faulted() {
                return;
            }
            self.install(read, generation);
        }
    }

    fn install(&self, read: Vec<(u32, io::Result<Bytes>)>, generation: u64) {
        let lost = {
            let mut core = self.core.lock();
            for (block, read) in read {
                if let Ok(tags) = &read
                    && !core.has_tags(block)
                    && core.generation() == generation
                {
                    // Sweeps skip regions that the bitmap calls empty, so they would not find this
                    // error.
                    core.mend_bitmap(first_in_tag_block(block), tags);
                }
                core.install_tags(block, read, generation);
            }

            core.take_tags_lost()
        };
        self.tell_tags_lost(lost);
    }

    /// Reads data blocks thoroughly, in order.
    pub(crate) async fn read(&self, addrs: &[Addr]) -> Result<Vec<Got>, Faulted> {
        let reads = self.read_with(addrs, ReadEffort::Thorough).await?;
        let tried = |read: Result<Got, Unread>| read.expect("a thorough read tries each block");
        Ok(reads.into_iter().map(tried).collect())
    }

    /// Reads data blocks, in order.
    pub(crate) async fn read_with(
        &self,
        addrs: &[Addr],
        effort: ReadEffort,
    ) -> Result<Vec<Result<Got, Unread>>, Faulted> {
        if let Some(got) = self.read_with_cold_tags(addrs).await {
            return Ok(got.into_iter().map(Ok).collect());
        }

        let mut got = vec![None; addrs.len()];
        loop {
            if self.is_faulted() {
                return Err(Faulted);
            }

            let mut missing = BTreeSet::new();
            let mut home: Vec<(usize, Addr, TagEntry)> = Vec::new();
            let (start, changes) = {
                let mut core = self.core.lock();
                for (i, addr) in addrs.iter().enumerate() {
                    if got[i].is_some() {
                        continue;
                    }
                    match core.lookup(*addr) {
                        Lookup::NeedTags(block) => {
                            let at = core.geometry.tags_start + u64::from(block);
                            if !missing.contains(&block) && self.avoids_tags_at(at, effort) {
                                got[i] = Some(Err(Unread(Damage::OF_TAG)));
                            } else {
                                missing.insert(block);
                            }
                        }
                        Lookup::Damaged(damage) => got[i] = Some(Ok(Got::Damaged(damage))),
                        Lookup::Entry(entry, Some(data)) => {
                            got[i] = Some(Ok(Got::Block(entry, Some(data))))
                        }
                        Lookup::Entry(entry, None) if entry.has_data => {
                            home.push((i, *addr, entry))
                        }
                        Lookup::Entry(entry, None) => got[i] = Some(Ok(Got::Block(entry, None))),
                    }
                }

                (core.geometry.data_start, core.changes())
            };

            if !missing.is_empty() {
                self.load_tags_to_read(addrs, missing, effort).await;
                continue;
            }

            if home.is_empty() {
                break;
            }

            let contents = self.read_home(start, &home, effort).await;
            if self.is_faulted() {
                return Err(Faulted);
            }

            let mut core = self.core.lock();
            for ((i, addr, entry), data) in home.into_iter().zip(contents) {
                // If the block was overwritten in the meantime, the data may mix both versions. The
                // loop then reads it again.
                if core.changes() == changes || core.lookup(addr) == Lookup::Entry(entry, None) {
                    got[i] = Some(data.with(entry));
                }
            }

            if got.iter().all(Option::is_some) {
                break;
            }
        }

        self.with(DiskCore::evict_tags);
        Ok(got.into_iter().flatten().collect())
    }

    /// Loads the tag blocks that a read of `addrs` lacks.
    async fn load_tags_to_read(&self, addrs: &[Addr], missing: BTreeSet<u32>, effort: ReadEffort) {
        let is_stream = addrs.len() >= STREAM_BLOCKS
            && addrs[addrs.len() - 1].abs_diff(addrs[0]) < 2 * addrs.len() as u64;
        let streaming = match (is_stream, self.elevator.has_stream()) {
            (false, _) => Streaming::No,
            (true, false) if self.elevator.is_slow() => Streaming::PerhapsSlowly,
            (true, false) => Streaming::Perhaps,
            (true, true) => Streaming::SurelyReading,
        };
        let _turn = if is_stream && !self.has_front() {
            self.elevator.turn_for_tags().await
        } else {
            None
        };
        self.load_tags_for(streaming, missing, effort).await;
    }

    /// Returns those of the blocks whose tags do not name the given owners, each with whether its
    /// tag is intact. The tags stay in memory for the write that follows.
    pub(crate) async fn not_owned(
        &self,
        mut blocks: Vec<(Addr, u64)>,
    ) -> Result<Vec<(Addr, bool)>, Faulted> {
        let mut others = Vec::new();
        while !self.is_faulted() {
            self.with(|core| {
                blocks.retain(|(addr, owner)| {
                    let Some(tag) = core
                        .tag_block(tag_block_of(*addr))
                        .map(|tags| &tags[tag_bytes_of(*addr)])
                    else {
                        return true;
                    };
                    if !TagEntry::names(tag, *owner) {
                        others.push((*addr, core.entry_from(tag, *addr).is_some()));
                    }
                    false
                });
            });
            if blocks.is_empty() {
                self.with(DiskCore::evict_tags);
                return Ok(others);
            }

            let missing = blocks.iter().map(|(addr, _)| tag_block_of(*addr)).collect();
            self.load_tags(missing, ReadEffort::Thorough).await;
        }

        Err(Faulted)
    }

    /// Returns a digest of the data at a block's home, whatever its tag says. The outer `None`
    /// means that the home cannot be read, the inner one that the block is free.
    pub(crate) async fn contents(&self, addr: Addr) -> Result<Option<Option<Digest>>, Faulted> {
        if !self.with(|core| core.is_allocated(addr)) {
            return Ok(Some(None));
        }
        let data = self.read_sector_of(addr).await?;
        Ok(data.map(|data| Some(digest(&data))))
    }

    /// Reads a block's home, whatever its tag says. `None` if the disk works, but that sector has
    /// failed twice.
    pub(crate) async fn read_sector_of(&self, addr: Addr) -> Result<Option<Bytes>, Faulted> {
        let start = self.with(|core| core.geometry.data_start);
        let data = self.read_one(start + addr).await;
        if self.is_faulted() {
            Err(Faulted)
        } else {
            Ok(data.ok())
        }
    }

    /// Reads contents from their homes.
    async fn read_home(
        &self,
        start: u64,
        blocks: &[(usize, Addr, TagEntry)],
        effort: ReadEffort,
    ) -> Vec<Home> {
        let mut runs: Vec<(Addr, usize)> = Vec::new();
        for (_, addr, _) in blocks {
            match runs.last_mut() {
                Some((first, len)) if *first + *len as u64 == *addr && *len < RUN_BLOCKS_MAX => {
                    *len += 1
                }
                _ => runs.push((*addr, 1)),
            }
        }

        self.elevator
            .set_flash(self.with(|core| !core.speed.may_rotate()));
        let mut reads: Vec<BoxFuture<'_, Vec<Home>>> = Vec::with_capacity(runs.len());
        for (first, len) in runs {
            reads.push(Box::pin(self.read_run(start + first, len, effort)));
        }

        parallel(READ_PARALLEL, reads)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    async fn read_run(&self, first: u64, len: usize, effort: ReadEffort) -> Vec<Home> {
        let _turn = self.elevator.turn(first, len).await;
        match self.device.read(first, len).await {
            Ok(all) if all.len() == len * BLOCK_SIZE => {
                let blocks = all.chunks(BLOCK_SIZE);
                blocks
                    .map(|block| Home::Contents(all.slice_ref(block)))
                    .collect()
            }
            _ => Box::pin(self.read_failed_run(first, len, effort)).await,
        }
    }

    /// Reads the blocks one by one as far as the effort allows, so that a bad sector does not hide
    /// its neighbours.
    async fn read_failed_run(&self, first: u64, len: usize, effort: ReadEffort) -> Vec<Home> {
        if effort != ReadEffort::Thorough {
            self.fault_if_dead().await;
        }

        let mut each = Vec::with_capacity(len);
        for at in first..first + len as u64 {
            let is_tried = match effort {
                ReadEffort::Quick => false,
                ReadEffort::Sparing => !self.device.segmented().is_suspect(at),
                ReadEffort::Thorough => true,
            };
            if !is_tried {
                each.push(Home::Unread);
                continue;
            }

            each.push(match self.read_one(at).await {
                Ok(data) if data.len() == BLOCK_SIZE => Home::Contents(data),
                _ => Home::Unreadable,
            });
        }
        each
    }

    /// Returns the tag entries of consecutive data blocks; `None` for damaged ones. Bypasses the
    /// cache.
    pub(crate) async fn tags(
        &self,
        first: Addr,
        count: u32,
    ) -> Result<Vec<Option<TagEntry>>, Faulted> {
        self.tags_verifying(first, count, &mut BTreeSet::new())
            .await
    }

    /// Like `tags`. It also reads the cached tag blocks in `unverified`, and removes those that the
    /// device confirms.
    pub(super) async fn tags_verifying(
        &self,
        first: Addr,
        count: u32,
        unverified: &mut BTreeSet<u32>,
    ) -> Result<Vec<Option<TagEntry>>, Faulted> {
        let mut out = Vec::with_capacity(count as usize);
        let mut at = first;
        let end = first.saturating_add(count.into());
        while at < end {
            let block = tag_block_of(at);
            let blocks = (tag_block_of(end - 1) - block + 1).min(RUN_BLOCKS_MAX as u32);
            let bytes = self.tag_run(block, blocks, unverified).await?;
            let core = self.core.lock();
            while at < end && tag_block_of(at) < block + blocks {
                let offset = (at - first_in_tag_block(block)) as usize * TAG_BYTES;
                out.push(
                    bytes
                        .get(offset..offset + TAG_BYTES)
                        .and_then(|b| core.entry_from(b, at)),
                );
                at += 1;
            }
        }

        Ok(out)
    }

    /// Loads the tag blocks of a failed run. The bad sector may also lie below a block that is in
    /// memory, so each of these becomes a suspect.
    async fn load_failed_tags(&self, blocks: Range<u32>) {
        let start = self.with(|core| core.geometry.tags_start);
        let mut missing = BTreeSet::new();
        for block in blocks {
            if self.with(|core| core.has_tags(block)) {
                self.device.segmented().suspect(start + u64::from(block));
            } else {
                missing.insert(block);
            }
        }
        self.load_tags(missing, ReadEffort::Thorough).await;
    }

    /// Returns the current contents of tag blocks: from memory if they are there, otherwise from
    /// the disk.
    async fn tag_run(
        &self,
        block: u32,
        blocks: u32,
        unverified: &mut BTreeSet<u32>,
    ) -> Result<Vec<u8>, Faulted> {
        let mut must_read = !unverified.is_empty();
        loop {
            if self.is_faulted() {
                return Err(Faulted);
            }

            let (start, generation) = self.with(|c| (c.geometry.tags_start, c.generation()));
            let all_here =
                !must_read && self.with(|c| (block..block + blocks).all(|b| c.has_tags(b)));
            let mut bytes = if all_here {
                vec![0; blocks as usize * BLOCK_SIZE]
            } else {
                match self
                    .device
                    .read(start + u64::from(block), blocks as usize)
                    .await
                {
                    Ok(bytes) => bytes.to_vec(),
                    Err(_) => {
                        must_read = false;
                        self.load_failed_tags(block..block + blocks).await;
                        continue;
                    }
                }
            };

            let mut core = self.core.lock();
            if core.generation() != generation
                || (all_here && !(block..block + blocks).all(|b| core.has_tags(b)))
            {
                continue;
            }

            for (b, to) in (block..block + blocks).zip(bytes.as_chunks_mut::<BLOCK_SIZE>().0) {
                if let Some(from) = core.tag_block(b) {
                    if must_read && *to == *from {
                        unverified.remove(&b);
                    }
                    to.copy_from_slice(from);
                }
            }

            core.mend_bitmap(first_in_tag_block(block), &bytes);
            core.mend_summary(first_in_tag_block(block), &bytes);
            return Ok(bytes);
        }
    }
}

/// The tag blocks to read if a stream lacks this one. `None` if it no longer does, or if the cache
/// is too small.
fn tags_ahead(core: &DiskCore, first: u32, streaming: Streaming) -> Option<Range<u32>> {
    if core.has_tags(first) || core.tags_max() < 8 * AHEAD_LATER_BLOCKS as usize {
        return None;
    }
    let within_table = |end: u32| u64::from(end).min(core.geometry.tags_blocks) as u32;
    if streaming == Streaming::SurelyReading {
        // A file takes the holes of a region in any order, and its next region may lie anywhere.
        let region_start = first - first % AHEAD_LATER_BLOCKS;
        let mut region = region_start..within_table(region_start + AHEAD_LATER_BLOCKS);
        let start = region.find(|block| !core.has_tags(*block))?;
        let last = region.rfind(|block| !core.has_tags(*block));
        return Some(start..last.unwrap_or(start) + 1);
    }
    if streaming != Streaming::Perhaps {
        let ahead = if streaming == Streaming::Surely {
            AHEAD_LATER_BLOCKS
        } else {
            AHEAD_FIRST_BLOCKS
        };
        let mut before = first.saturating_sub(OVERTAKEN_BLOCKS)..=first;
        let start = before.find(|block| !core.has_tags(*block))?;
        return Some(start..within_table(first + ahead + 1));
    }

    let continues = first
        .checked_sub(AHEAD_FIRST_BLOCKS)
        .is_some_and(|before| (before..first).all(|block| core.has_tags(block)));
    let end = first
        + if continues {
            AHEAD_LATER_BLOCKS
        } else {
            AHEAD_FIRST_BLOCKS
        };
    // A random read looks like the start of a stream, but lacks the block before it.
    let follows = first
        .checked_sub(1)
        .is_none_or(|before| core.has_tags(before));
    follows.then(|| first..within_table(end))
}
