//! The cache of tag blocks, and what the tags say about a block.
//!
//! The bitmap and the summary follow from the tags, so this file also mends them.

use super::DiskCore;
use crate::format::log::{LogSlot, Record};
use crate::format::summary::REGION;
use crate::format::{Addr, TAG_BYTES, TagEntry, tag_block_of, tag_bytes_of};
use crate::message::Damage;
use bytes::Bytes;
use cluster::BLOCK_SIZE;
use std::ops::Range;

/// Further outdated tags count as intact ones above damaged contents.
const OUTDATED_TAGS_MAX: usize = 1 << 20;

/// Fills the entries of tags that could not be read. No real tag looks like this: it is not zero,
/// and its checksum is wrong.
pub(crate) const LOST: u8 = 0xff;

/// Whether some of the entries could not be read.
pub(crate) fn has_lost(tags: &[u8]) -> bool {
    tags.as_chunks::<TAG_BYTES>()
        .0
        .iter()
        .any(|entry| entry.iter().all(|byte| *byte == LOST))
}

/// The state of a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// The caller must load this tag block first.
    NeedTags(u32),
    Damaged(Damage),
    /// Its entry, and its contents if they are not home yet.
    Entry(TagEntry, Option<Bytes>),
}

#[derive(Clone)]
pub(super) struct TagBlock {
    pub bytes: Vec<u8>,
    /// Number of the last change; 0 if the block is clean.
    pub dirty: u64,
    /// The generation in which a checkpoint last wrote it.
    pub written_in: Option<u64>,
}

impl DiskCore {
    pub(crate) fn has_tags(&self, block: u32) -> bool {
        self.tags.contains(&block)
    }

    /// Whether a tag block is in memory, and the device should have the same.
    pub(crate) fn has_clean_tags(&self, block: u32) -> bool {
        self.tags.peek(&block).is_some_and(|tags| tags.dirty == 0)
    }

    /// Whether the cache can take so many more tag blocks, and evict none.
    pub(crate) fn has_space_for_tags(&self, blocks: usize) -> bool {
        self.tags.len() + blocks <= self.tags_max
    }

    /// Whether no block below a tag block has changed since a moment of this generation at which
    /// that tag block was not in memory.
    pub(crate) fn is_unchanged_since_load(&self, block: u32, generation: u64) -> bool {
        let is_as_loaded = |tags: &TagBlock| tags.dirty == 0 && tags.written_in.is_none();
        generation == self.generation && self.tags.peek(&block).is_some_and(is_as_loaded)
    }

    pub(crate) fn tags_max(&self) -> usize {
        self.tags_max
    }

    /// Callers save this before they read a tag block, and pass it to `install_tags`, which then
    /// recognises outdated reads.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Grows with each change of a block.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// Adds a tag block. If it could not be read, all its tags are damaged. If the read may be
    /// outdated, this adds nothing, and the caller must read the block again.
    pub(crate) fn install_tags(
        &mut self,
        block: u32,
        read: std::io::Result<Bytes>,
        generation: u64,
    ) {
        if self.tags.contains(&block) || generation != self.generation {
            return;
        }

        let bytes = match read {
            Ok(bytes) => bytes.to_vec(),
            Err(why) => {
                self.tags_lost.push((block, why.to_string()));
                vec![LOST; BLOCK_SIZE]
            }
        };
        self.tags.put(
            block,
            TagBlock {
                bytes,
                dirty: 0,
                written_in: None,
            },
        );
    }

    /// Replaces the entries of `new` that could not be read with those of `old`, which the disk has
    /// returned since. Changes the tag block in memory in the same way. Returns the result.
    pub(crate) fn find_again(&mut self, block: u32, old: &[u8], new: &[u8]) -> Bytes {
        let fill = |new: &mut [u8]| {
            let entries = new
                .as_chunks_mut::<TAG_BYTES>()
                .0
                .iter_mut()
                .zip(old.as_chunks::<TAG_BYTES>().0);
            for (new, old) in entries.filter(|(new, _)| has_lost(*new)) {
                new.copy_from_slice(old);
            }
        };
        if let Some(tags) = self.tags.peek_mut(&block) {
            fill(&mut tags.bytes);
        }

        let mut new = new.to_vec();
        fill(&mut new);
        new.into()
    }

    /// Takes the list of tag blocks that could not be read. Each is reported once, with the error.
    pub(crate) fn take_tags_lost(&mut self) -> Vec<(u32, String)> {
        std::mem::take(&mut self.tags_lost)
    }

    pub(crate) fn cached_tag_bytes(&self) -> u64 {
        (self.tags.len() * BLOCK_SIZE) as u64
    }

    /// Drops the least recently used clean tag blocks beyond the limit.
    pub(crate) fn evict_tags(&mut self) {
        let mut tries = self.tags.len();
        while self.tags.len() > self.tags_max && tries > 0 {
            tries -= 1;
            let Some((block, tags)) = self.tags.pop_lru() else {
                return;
            };
            // Dirty blocks stay until they are home. Those of a batch in flight stay until it is
            // committed.
            if tags.dirty != 0 || self.flight.needs_tags(block) {
                self.tags.put(block, tags);
            } else if tags.written_in == Some(self.generation) {
                self.generation += 1;
            }
        }
    }

    /// The block's tag entry. The outer `None` means that its tag block is not in memory, the inner
    /// one that the tag is damaged.
    pub(super) fn entry(&mut self, addr: Addr) -> Option<Option<TagEntry>> {
        let block = tag_block_of(addr);
        // Neighbours share their tag block, so a run needs no look-up for most of them.
        if self.tags.peek_mru().is_none_or(|(last, _)| *last != block) {
            self.tags.get(&block)?;
        }
        let (_, tags) = self.tags.peek_mru()?;
        Some(self.decode_entry(&tags.bytes[tag_bytes_of(addr)], addr))
    }

    /// `None` if the tag is damaged. That includes a blank or free tag of an allocated block, which
    /// is what a sector with zeros or old contents leaves.
    pub(crate) fn decode_entry(&self, bytes: &[u8], addr: Addr) -> Option<TagEntry> {
        let entry = TagEntry::decode(bytes, addr).filter(|_| !self.outdated_tags.contains(&addr));
        let entry = entry.filter(|entry| entry.is_allocated() || !self.is_allocated(addr));
        if cfg!(debug_assertions) && self.hides_damaged_tags {
            return Some(entry.unwrap_or_default());
        }
        entry
    }

    /// The tag block in memory, which is newer than the one on the disk.
    pub(crate) fn tag_block(&self, block: u32) -> Option<&[u8]> {
        self.tags.peek(&block).map(|t| t.bytes.as_slice())
    }

    /// Decodes an entry that was read around the cache. `None` if the tag is damaged, or if this
    /// copy never got an intact one.
    pub(crate) fn entry_from(&self, bytes: &[u8], addr: Addr) -> Option<TagEntry> {
        self.decode_entry(bytes, addr)
            .filter(|entry| !entry.has_lost_tag())
    }

    /// Changes a block's tag, whose tag block must be in memory. `plan` pins it for a commit, and
    /// `shell::disk::open` loads it for a replay. Even a tag block that cannot be read is in memory
    /// then.
    pub(super) fn set_entry(&mut self, addr: Addr, entry: TagEntry) {
        let tags = self
            .tags
            .get_mut(&tag_block_of(addr))
            .expect("the tag blocks of a record are in memory");
        self.summary
            .note(addr, &tags.bytes[tag_bytes_of(addr)], &entry);
        tags.bytes[tag_bytes_of(addr)].copy_from_slice(&entry.encode(addr));
        if tags.dirty == 0 {
            self.tags_dirty += 1;
        }
        self.changes += 1;
        tags.dirty = self.changes;

        self.bitmap.set(addr, entry.is_allocated());
        self.outdated_tags.remove(&addr);
    }

    /// Lets a block's tag count as damaged until the next write, unless it has changed meanwhile.
    pub(crate) fn distrust_tag(&mut self, addr: Addr, outdated: TagEntry) {
        if self.outdated_tags.len() < OUTDATED_TAGS_MAX && self.entry(addr) == Some(Some(outdated))
        {
            self.outdated_tags.insert(addr);
            self.summary.forget_fingerprints(addr..addr + 1);
        }
    }

    /// Marks the blocks from `first` on that are in use according to their current tags.
    /// It never clears a bit, because the tag could be the part that is outdated.
    pub(crate) fn mend_bitmap(&mut self, first: Addr, tags: &[u8]) {
        let mut missed = 0;
        for (addr, entry) in (first..self.geometry.data_blocks).zip(tags.as_chunks::<TAG_BYTES>().0)
        {
            if TagEntry::looks_allocated(entry)
                && !self.bitmap.get(addr)
                && TagEntry::decode(entry, addr).is_some()
            {
                self.bitmap.set(addr, true);
                missed += 1;
            }
        }

        if missed > 0 {
            tracing::error!(
                "the disk's bitmap lacked {missed} blocks that are in use; it has them again"
            );
        }
    }

    /// Checks the summary and the bitmap against the current tags from `first` on, if they fill a
    /// region. `mend_bitmap` must come first.
    pub(crate) fn mend_summary(&mut self, first: Addr, tags: &[u8]) {
        if !first.is_multiple_of(REGION) || tags.len() != REGION as usize * TAG_BYTES {
            return;
        }

        // The fingerprints of unreadable entries cancel each other out.
        if self.summary.expects(first, tags) && !has_lost(tags) {
            self.clear_surplus_bits(first, tags);
        } else {
            let tags = tags.as_chunks::<TAG_BYTES>().0.iter().zip(first..);
            let entries = Vec::from_iter(tags.map(|(tag, addr)| self.entry_from(tag, addr)));
            self.summary.learn(first, &entries);
        }
    }

    /// Frees the blocks that only the bitmap calls allocated. The summary must have confirmed that
    /// none of these tags is lost or outdated.
    fn clear_surplus_bits(&mut self, first: Addr, tags: &[u8]) {
        let mut surplus = 0;
        for (entry, addr) in tags.as_chunks::<TAG_BYTES>().0.iter().zip(first..) {
            if !TagEntry::has_kind(entry)
                && self.bitmap.get(addr)
                && TagEntry::decode(entry, addr).is_some_and(|entry| !entry.is_allocated())
            {
                self.bitmap.set(addr, false);
                surplus += 1;
            }
        }

        if surplus > 0 {
            tracing::error!("the disk's bitmap had {surplus} unused blocks; they are free again");
        }
    }

    /// Whether the bitmap surely has each used block of an area within one region: the region was
    /// never written, or its tags have confirmed the bitmap since the disk was opened.
    pub(crate) fn is_bitmap_confirmed(&self, area: Range<Addr>) -> bool {
        self.bitmap.confirmed.contains(&area.start)
            || self.summary.skip_unwritten(area.clone()) == area.end
    }

    /// A repair replaces tags that the summary may never have counted. So does a replay, because
    /// the stored tags and the stored summary may each contain the record already.
    pub(super) fn forget_fingerprints(&mut self, record: &Record) {
        for LogSlot { slot, .. } in record.slots.iter().filter(|slot| slot.applied) {
            self.summary.forget_fingerprints(record.places.area(slot));
        }
    }

    pub(crate) fn is_allocated(&self, addr: Addr) -> bool {
        self.bitmap.get(addr)
    }

    /// Whether a block is in use, and the log has no newer contents than its home.
    pub(crate) fn is_at_home(&self, addr: Addr) -> bool {
        self.is_allocated(addr) && !self.overlay.contains_key(&addr)
    }

    pub(crate) fn lookup(&mut self, addr: Addr) -> Lookup {
        match self.entry(addr) {
            None => Lookup::NeedTags(tag_block_of(addr)),
            Some(None) => Lookup::Damaged(Damage::OF_TAG),
            Some(Some(entry)) if entry.lost => Lookup::Damaged(Damage::of(&entry)),
            Some(Some(entry)) => {
                Lookup::Entry(entry, self.overlay.get(&addr).map(|p| p.data.clone()))
            }
        }
    }

    /// Like `lookup`, but finds the older version that a lost block keeps.
    pub(crate) fn lookup_older(&mut self, addr: Addr) -> Lookup {
        match self.entry(addr) {
            None => Lookup::NeedTags(tag_block_of(addr)),
            Some(Some(entry)) if entry.has_older_version() => {
                Lookup::Entry(entry, self.overlay.get(&addr).map(|p| p.data.clone()))
            }
            Some(_) => Lookup::Damaged(Damage::OF_TAG),
        }
    }

    /// Replaces the bytes of a tag in memory.
    #[cfg(test)]
    pub(crate) fn plant_tag(&mut self, addr: Addr, bytes: [u8; TAG_BYTES]) {
        self.tags
            .get_mut(&tag_block_of(addr))
            .expect("a loaded tag block")
            .bytes[tag_bytes_of(addr)]
        .copy_from_slice(&bytes);
    }
}
