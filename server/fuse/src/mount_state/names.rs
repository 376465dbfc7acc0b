//! The names that the kernel may have cached. Each takes a chain of slots.
//!
//! Invariant: the first slot of a chain is written last and cleared first. So a crash leaves no
//! half-made name.

use super::slots::Words;
use super::{MountState, Slot, used};
use std::borrow::Cow;
use std::num::NonZeroU32;

/// The lowest byte of a chain's first slot, and of the others. The upper half of that word is the
/// number of the next slot.
const FIRST: u8 = 15;
const FURTHER: u8 = 16;
/// The bytes of a name that its first slot holds, and that each further one holds.
const FIRST_BYTES: usize = 16;
const FURTHER_BYTES: usize = 32;
/// This bit in a first slot marks a link of `kernel::names::tree`, which never expires.
const IS_LINK: u64 = 1 << 17;
/// The longest name has this many slots.
const CHAIN_MAX: usize = 9;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CachedName<'a> {
    pub(crate) directory: u64,
    pub(crate) name: Cow<'a, [u8]>,
    /// 0 if the name is missing.
    pub(crate) node: u64,
    pub(crate) is_directory: bool,
}

fn pack(bytes: &[u8]) -> [u64; 4] {
    let mut padded = [[0; 8]; 4];
    padded.as_flattened_mut()[..bytes.len()].copy_from_slice(bytes);
    padded.map(u64::from_le_bytes)
}

impl MountState {
    pub(crate) fn note_name(&self, cached: &CachedName<'_>) -> Option<Slot> {
        self.note_chain(cached, 0)
    }

    pub(crate) fn note_link(&self, cached: &CachedName<'_>) -> Option<Slot> {
        self.note_chain(cached, IS_LINK)
    }

    fn note_chain(&self, cached: &CachedName<'_>, mark: u64) -> Option<Slot> {
        let link = |kind: u8, next: Option<Slot>| {
            u64::from(kind) | next.map_or(0, |slot| u64::from(slot.0.get()) << 32)
        };
        let (first, rest) = cached.name.split_at(cached.name.len().min(FIRST_BYTES));
        let next = rest.chunks(FURTHER_BYTES).rfold(None, |next, bytes| {
            let [a, b, c, d] = pack(bytes);
            self.add([link(FURTHER, next), a, b, c, d])
        });
        let facts = u64::from(cached.name.len() as u8) << 8 | u64::from(cached.is_directory) << 16;
        let [a, b, ..] = pack(first);

        self.add([
            link(FIRST, next) | facts | mark,
            cached.directory,
            cached.node,
            a,
            b,
        ])
    }

    /// The slots of a chain, with their words.
    fn chain(&self, first: Option<Slot>) -> impl Iterator<Item = (Slot, Words)> {
        let read = |slot: Option<Slot>| {
            let slots = self.slots.as_ref()?;
            let slot = slot.filter(|slot| slot.0.get() < slots.reserved())?;
            Some((slot, slots.read(slot.0.get())))
        };
        std::iter::successors(read(first), move |(_, words)| {
            read(NonZeroU32::new((words[0] >> 32) as u32).map(Slot))
        })
        .take(CHAIN_MAX)
    }

    pub(crate) fn erase_name(&self, first: Option<Slot>) {
        for (slot, _) in self.chain(first) {
            self.vacate(Some(slot));
        }
    }

    pub(crate) fn names(&self) -> Vec<(Slot, CachedName<'static>)> {
        self.chains(0)
    }

    pub(crate) fn links(&self) -> Vec<(Slot, CachedName<'static>)> {
        self.chains(IS_LINK)
    }

    fn chains(&self, mark: u64) -> Vec<(Slot, CachedName<'static>)> {
        let decode = |(slot, [head, directory, node, a, b]): (Slot, Words)| {
            let rest = self
                .chain(Some(slot))
                .skip(1)
                .flat_map(|(_, [_, words @ ..])| words);
            let name = [a, b]
                .into_iter()
                .chain(rest)
                .flat_map(u64::to_le_bytes)
                .take(usize::from((head >> 8) as u8))
                .collect();
            (
                slot,
                CachedName {
                    directory,
                    name,
                    node,
                    is_directory: head & 1 << 16 != 0,
                },
            )
        };
        self.slots
            .iter()
            .flat_map(used)
            .filter(|(_, words)| words[0] as u8 == FIRST && words[0] & IS_LINK == mark)
            .map(decode)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_all_lengths_come_back() {
        let mount_state = MountState::create().unwrap();
        let name = |length: u8| CachedName {
            directory: 7,
            name: (1..=length).collect(),
            node: length.into(),
            is_directory: length % 2 == 1,
        };
        let noted: Vec<_> = (1..=255)
            .map(|length| (mount_state.note_name(&name(length)).unwrap(), name(length)))
            .collect();
        assert_eq!(mount_state.reopen().unwrap().names(), noted);

        for (slot, _) in &noted {
            mount_state.erase_name(Some(*slot));
        }
        assert!(
            mount_state
                .slots
                .iter()
                .flat_map(used)
                .all(|(_, words)| words[0] == 0)
        );
    }
}
