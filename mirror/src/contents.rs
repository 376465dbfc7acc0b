//! `Contents`: the blocks that belong to the slots of a group. Neighbours stay one part, because
//! each reference to a buffer costs two atomic operations.

use crate::message::Slot;
use bytes::Bytes;
use cluster::BLOCK_SIZE;
use std::ops::Range;

/// The number of blocks in some parts.
pub(crate) fn count_blocks<'a>(parts: impl IntoIterator<Item = &'a Bytes>) -> usize {
    parts.into_iter().map(Bytes::len).sum::<usize>() / BLOCK_SIZE
}

/// Each block of some parts.
pub(crate) fn singles(parts: Vec<Bytes>) -> impl Iterator<Item = Bytes> {
    parts.into_iter().flat_map(|mut part| {
        std::iter::from_fn(move || (!part.is_empty()).then(|| part.split_to(BLOCK_SIZE)))
    })
}

/// The contents of some slots.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contents {
    /// Each part with the number of its first slot, in order.
    parts: Vec<(usize, Bytes)>,
}

impl Contents {
    /// Gives the blocks of a message to the slots that have data. Returns `None` if they are too
    /// few.
    pub(crate) fn of(slots: &[Slot], parts: Vec<Bytes>) -> Option<Contents> {
        let mut all = Vec::new();
        let mut parts = parts.into_iter();
        let mut part = Bytes::new();
        let mut at = 0;
        for alike in slots.chunk_by(|a, b| a.has_data == b.has_data) {
            let end = at + alike.len();
            while alike[0].has_data && at < end {
                if part.len() < BLOCK_SIZE {
                    part = parts.next()?;
                    continue;
                }
                let count = (part.len() / BLOCK_SIZE).min(end - at);
                all.push((at, part.split_to(count * BLOCK_SIZE)));
                at += count;
            }
            at = end;
        }

        Some(Contents { parts: all })
    }

    /// The number of blocks.
    pub(crate) fn count(&self) -> usize {
        count_blocks(self.parts.iter().map(|(_, part)| part))
    }

    /// The contents of those of these slots that have some, each part with the number of its first
    /// slot.
    pub(crate) fn within(&self, slots: Range<usize>) -> impl Iterator<Item = (usize, Bytes)> {
        let end_of = |(first, part): &(usize, Bytes)| first + part.len() / BLOCK_SIZE;
        let later = self.parts[self
            .parts
            .partition_point(|part| end_of(part) <= slots.start)..]
            .iter();
        later
            .take_while(move |(first, _)| *first < slots.end)
            .map(move |run @ (first, part)| {
                let from = slots.start.max(*first);
                let to = slots.end.min(end_of(run));
                (
                    from,
                    part.slice((from - first) * BLOCK_SIZE..(to - first) * BLOCK_SIZE),
                )
            })
    }

    /// Whether a slot has contents.
    pub(crate) fn has(&self, slot: usize) -> bool {
        let before = &self.parts[..self.parts.partition_point(|(first, _)| *first <= slot)];
        before
            .last()
            .is_some_and(|(first, part)| slot < first + part.len() / BLOCK_SIZE)
    }

    /// The contents of one slot.
    pub(crate) fn get(&self, slot: usize) -> Option<Bytes> {
        self.within(slot..slot + 1).next().map(|(_, block)| block)
    }
}

impl FromIterator<Option<Bytes>> for Contents {
    /// Takes one block, or none, for each slot.
    fn from_iter<I: IntoIterator<Item = Option<Bytes>>>(blocks: I) -> Self {
        Contents {
            parts: blocks
                .into_iter()
                .enumerate()
                .filter_map(|(slot, block)| Some((slot, block?)))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_split_only_at_empty_slots() {
        let slots = [true, true, false, true, true, true, false].map(|has_data| Slot {
            has_data,
            ..Slot::default()
        });
        let part =
            |values: &[u8]| Bytes::from_iter(values.iter().flat_map(|value| [*value; BLOCK_SIZE]));
        assert!(Contents::of(&slots, vec![part(&[1, 2, 3, 4])]).is_none());

        let contents =
            Contents::of(&slots, vec![part(&[1, 2, 3, 4]), Bytes::new(), part(&[5])]).unwrap();
        assert!(
            contents
                .within(1..7)
                .eq([(1, part(&[2])), (3, part(&[3, 4])), (5, part(&[5]))])
        );

        let each = Vec::from_iter(
            (0..8).map(|slot| (contents.has(slot), contents.get(slot).map(|block| block[0]))),
        );
        assert_eq!(
            each,
            [1, 2, 0, 3, 4, 5, 0, 0].map(|value| (value > 0, (value > 0).then_some(value)))
        );
        assert_eq!(contents.count(), 5);
    }
}
