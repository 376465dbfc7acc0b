//! Chooses the blocks and tags that a slice of a checkpoint writes home, and then frees the log.

use super::DiskCore;
use crate::format::log::Mark;
use crate::format::{Addr, Label};
use crate::server::debt::{STRETCH_BLOCKS, Stretch};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The writes for a slice of a checkpoint.
pub(crate) struct Checkpoint {
    upto: u64,
    /// The number of stretches that it writes.
    pub stretches: usize,
    /// Contents: (data block, contents, sequence number of their record).
    pub home: Vec<(Addr, Bytes, u64)>,
    /// Tag blocks: (number in the tag table, contents).
    pub tags: Vec<(u32, Bytes)>,
    tag_marks: Vec<u64>,
    /// Bitmap blocks: (number in the bitmap, contents).
    pub bitmap: Vec<(u32, Bytes)>,
}

impl Checkpoint {
    /// Sequence number of the first record that the checkpoint does not cover.
    pub(crate) fn upto(&self) -> u64 {
        self.upto
    }
}

impl DiskCore {
    /// Number of blocks and of tag blocks that are not home yet.
    pub(crate) fn dirty(&self) -> (usize, usize) {
        (self.overlay.len(), self.tags_dirty)
    }

    /// Whether bits are not home yet. Mended ones have no record in the log.
    pub(crate) fn has_dirty_bitmap(&self) -> bool {
        self.bitmap.is_dirty()
    }

    /// Whether a checkpoint is due because many tag blocks are dirty.
    pub(crate) fn tags_crowded(&self) -> bool {
        self.tags_dirty > self.tags_max / 2
    }

    /// Whether dirty tag blocks fill the whole cache. Runs must then wait for a checkpoint.
    pub(crate) fn tags_full(&self) -> bool {
        self.tags_dirty > self.tags_max
    }

    /// The number of stretches that checkpoints must still write.
    pub(crate) fn debt(&self) -> usize {
        self.debt.stretches()
    }

    /// Whether the debt is so high that a checkpoint is due.
    pub(crate) fn is_in_debt(&self) -> bool {
        self.debt() > self.speed.debt_due()
            || self.overlay.len() + self.tags_dirty > self.speed.dirty_blocks_due()
    }

    /// Collects the newest contents of the stretches that have waited longest.
    pub(crate) fn checkpoint_begin(&mut self) -> Checkpoint {
        let slice = self.debt.begin_slice(self.speed.slice_stretches());
        let mut stretches = slice.len();
        let mut home = Vec::new();
        for stretch in slice {
            if let Stretch::Data(first) = *stretch {
                let before = home.len();
                let pending = self.overlay.range(first..first + u64::from(STRETCH_BLOCKS));
                home.extend(pending.map(|(addr, p)| (*addr, p.data.clone(), p.sequence)));
                if home.len() == before {
                    // Later records have freed its blocks.
                    stretches -= 1;
                }
            }
        }
        self.writing_home = home.iter().map(|(addr, ..)| *addr).collect();

        let dirty = self
            .tags
            .iter()
            .filter(|(block, t)| t.dirty != 0 && slice.contains(&Stretch::of_tags(**block)));
        let mut dirty: Vec<_> = dirty
            .map(|(b, t)| (*b, Bytes::copy_from_slice(&t.bytes), t.dirty))
            .collect();
        dirty.sort_unstable_by_key(|(b, ..)| *b);

        let tag_marks = dirty.iter().map(|(.., mark)| *mark).collect();
        let tags = dirty.into_iter().map(|(b, bytes, _)| (b, bytes)).collect();
        let bitmap = self.bitmap.take_dirty();
        Checkpoint {
            upto: self.debt.oldest().unwrap_or(self.log.head().sequence),
            stretches,
            home,
            tags,
            tag_marks,
            bitmap,
        }
    }

    /// Ends a slice whose writes are durable. Returns the label to write if the tail can move.
    pub(crate) fn checkpoint_end(&mut self, checkpoint: &Checkpoint) -> Option<Label> {
        // A block or a tag block that has changed again since the checkpoint began is not home yet.
        for (addr, _, sequence) in &checkpoint.home {
            if self
                .overlay
                .get(addr)
                .is_some_and(|p| p.sequence == *sequence)
            {
                self.overlay.remove(addr);
            }
        }

        self.writing_home.clear();
        for ((block, _), mark) in checkpoint.tags.iter().zip(&checkpoint.tag_marks) {
            if let Some(tags) = self.tags.peek_mut(block)
                && tags.dirty == *mark
            {
                tags.dirty = 0;
                tags.written_in = Some(self.generation);
                self.tags_dirty -= 1;
            }
        }

        self.debt.end_slice();

        // The record of an uncertain group must stay in the log.
        let upto = self
            .uncertain
            .values()
            .flat_map(BTreeMap::values)
            .map(|group| group.sequence)
            .fold(checkpoint.upto, u64::min);
        let first = self.log.tail().sequence;
        if upto <= first {
            return None;
        }

        let mark = self
            .marks
            .get((upto - first) as usize)
            .copied()
            .unwrap_or(self.log.head());
        debug_assert_eq!(mark.sequence, upto);

        let mut label = self.label.clone();
        label.generation += 1;
        label.tail_pos = mark.pos;
        label.tail_sequence = mark.sequence;
        label.tail_chain = mark.chain;
        label.clock = self.clock;
        label.summary = self.summary.seal();
        label.timeline.clone_from(&self.timeline);
        label.heard.clone_from(&self.heard);
        label.log_note = label.log_note.advanced_to(self.durable);
        Some(label)
    }

    /// Frees the log up to the tail in the label. The label must be durable.
    pub(crate) fn release(&mut self, label: Label) {
        let mark = Mark {
            pos: label.tail_pos,
            sequence: label.tail_sequence,
            chain: label.tail_chain,
        };
        self.marks
            .drain(..(mark.sequence - self.log.tail().sequence) as usize);
        let used = self.log.used();
        self.log.release(mark);
        self.older_label_blocks = used - self.log.used();
        self.label = label;
    }
}
