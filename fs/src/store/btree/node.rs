//! A tree node: a slotted area of bytes, searched in place without parsing. `format` describes the
//! layout.
//!
//! Invariants: slots do not overlap the heap; keys ascend; every value lies within the heap. They
//! hold for nodes that this code has made. If a node from disk breaks them, `decode` or `value`
//! returns `None`, and nothing panics.

use crate::store::format::{get_u16, get_u64, put_u16, put_u64};
use bytes::Bytes;
use std::ops::Range;

const HEADER: usize = 16;
const SLOT: usize = 12;

/// Maximum length of a value. Three such values, with their slots, fit in the smallest node that
/// can be split.
pub const VALUE_MAX: usize = 1280;

/// A tree node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    bytes: Bytes,
}

impl Node {
    /// Creates a node of `len` bytes without keys.
    pub fn empty(level: u8, len: usize) -> Node {
        let mut bytes = vec![0; len];
        bytes[0] = level;
        put_u16(&mut bytes, 4, len as u16);
        Node {
            bytes: Bytes::from(bytes),
        }
    }

    /// Decodes a node. Returns `None` if the header is impossible.
    pub fn decode(bytes: Bytes) -> Option<Node> {
        let node = Node { bytes };
        let count = node.len();
        let heap = node.heap();
        let live = usize::from(get_u16(&node.bytes, 6));
        let fits = HEADER + count * SLOT <= heap
            && heap <= node.bytes.len()
            && live <= node.bytes.len() - heap;
        fits.then_some(node)
    }

    /// The encoded node.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// 0 for a leaf, else the distance to the leaves.
    pub fn level(&self) -> u8 {
        self.bytes.first().copied().unwrap_or(0)
    }

    /// Number of keys.
    pub fn len(&self) -> usize {
        usize::from(get_u16(&self.bytes, 2))
    }

    /// Whether the node has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The counter that directories keep in each node.
    pub fn aux(&self) -> u64 {
        get_u64(&self.bytes, 8)
    }

    fn heap(&self) -> usize {
        usize::from(get_u16(&self.bytes, 4))
    }

    /// The key at a position.
    pub fn key(&self, index: usize) -> u64 {
        get_u64(&self.bytes, HEADER + index * SLOT)
    }

    /// The value at a position. Returns `None` if there is none, or if its slot is damaged.
    pub fn value(&self, index: usize) -> Option<Bytes> {
        self.span(index).map(|span| self.bytes.slice(span))
    }

    fn span(&self, index: usize) -> Option<Range<usize>> {
        if index >= self.len() {
            return None;
        }
        let slot = HEADER + index * SLOT;
        let at = usize::from(get_u16(&self.bytes, slot + 8));
        let len = usize::from(get_u16(&self.bytes, slot + 10));
        (at >= self.heap() && at + len <= self.bytes.len()).then_some(at..at + len)
    }

    /// Searches for a key. Returns its position, or as an error the position where it would be
    /// inserted.
    pub fn search(&self, key: u64) -> Result<usize, usize> {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = (low + high) / 2;
            match self.key(middle).cmp(&key) {
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Whether a value of `len` bytes fits for a key. It replaces the key's current value, if there
    /// is one.
    pub fn fits(&self, key: u64, len: usize) -> bool {
        let slots_end = HEADER + self.len() * SLOT;
        if slots_end + SLOT + len <= self.heap() {
            return true;
        }
        // `insert` may have to compact the node. A damaged header can understate the live bytes, so
        // only the slots count.
        let len_of = |index| self.span(index).map_or(0, |span| span.len());
        let used = slots_end + (0..self.len()).map(len_of).sum::<usize>();
        match self.search(key) {
            Ok(index) => used - len_of(index) + len <= self.bytes.len(),
            Err(_) => used + SLOT + len <= self.bytes.len(),
        }
    }

    /// The unused bytes between the slots and the heap.
    pub fn gap(&self) -> Range<usize> {
        HEADER + self.len() * SLOT..self.heap()
    }

    /// Number of bytes that slots and values use.
    pub fn used(&self) -> usize {
        self.len() * SLOT + usize::from(get_u16(&self.bytes, 6))
    }

    /// Sets the value of a key. The caller must have checked that it fits.
    ///
    /// # Panics
    /// If the value does not fit.
    pub fn insert(&mut self, key: u64, value: &[u8]) {
        assert!(
            self.fits(key, value.len()),
            "a value of {} bytes does not fit",
            value.len()
        );

        if let Ok(index) = self.search(key)
            && let Some(old) = self.value(index)
            && old.len() == value.len()
        {
            let at = HEADER + index * SLOT + 8;
            self.edit(|bytes| {
                let at = usize::from(get_u16(bytes, at));
                bytes[at..at + value.len()].copy_from_slice(value);
            });
            return;
        }

        self.remove(key);
        if self.heap() < HEADER + (self.len() + 1) * SLOT + value.len() {
            self.compact(self.bytes.len());
        }

        let index = self.search(key).unwrap_or_else(|i| i);
        let count = self.len();
        let heap = self.heap() - value.len();
        self.edit(|bytes| {
            let slot = HEADER + index * SLOT;
            bytes.copy_within(slot..HEADER + count * SLOT, slot + SLOT);
            put_u64(bytes, slot, key);
            put_u16(bytes, slot + 8, heap as u16);
            put_u16(bytes, slot + 10, value.len() as u16);
            bytes[heap..heap + value.len()].copy_from_slice(value);
            put_u16(bytes, 2, count as u16 + 1);
            put_u16(bytes, 4, heap as u16);
            let live = get_u16(bytes, 6) + value.len() as u16;
            put_u16(bytes, 6, live);
        });
    }

    /// Removes a key. Returns false if it is not there.
    pub fn remove(&mut self, key: u64) -> bool {
        let Ok(index) = self.search(key) else {
            return false;
        };

        let count = self.len();
        let len = self.value(index).map_or(0, |v| v.len());
        self.edit(|bytes| {
            let slot = HEADER + index * SLOT;
            bytes.copy_within(slot + SLOT..HEADER + count * SLOT, slot);
            put_u16(bytes, 2, count as u16 - 1);
            let live = get_u16(bytes, 6).saturating_sub(len as u16);
            put_u16(bytes, 6, live);
        });
        true
    }

    /// Removes all keys from `key` on. Returns false if there are none.
    pub fn truncate(&mut self, key: u64) -> bool {
        let index = self.search(key).unwrap_or_else(|i| i);
        let count = self.len();
        if index >= count {
            return false;
        }

        let len: usize = (index..count)
            .filter_map(|i| self.value(i))
            .map(|v| v.len())
            .sum();
        self.edit(|bytes| {
            put_u16(bytes, 2, index as u16);
            let live = get_u16(bytes, 6).saturating_sub(len as u16);
            put_u16(bytes, 6, live);
        });
        true
    }

    /// Sets the counter that directories keep in each node.
    pub fn set_aux(&mut self, aux: u64) {
        self.edit(|bytes| put_u64(bytes, 8, aux));
    }

    /// Copies the node into an area of `len` bytes, without gaps.
    #[must_use]
    pub fn resized(&self, len: usize) -> Node {
        let mut node = self.clone();
        node.compact(len);
        node
    }

    /// Copies the keys at positions `from..to` into a new node of `len` bytes.
    #[must_use]
    pub fn part(&self, from: usize, to: usize, len: usize) -> Node {
        let mut node = Node::empty(self.level(), len);
        let mut bytes = node.bytes.to_vec();
        let mut heap = len;
        let mut live = 0;
        let mut count = 0;
        for (index, value) in (from..to).filter_map(|i| self.value(i).map(|v| (i, v))) {
            if heap < HEADER + (count + 1) * SLOT + value.len() {
                break; // Values overlap only in a damaged node.
            }
            heap -= value.len();
            live += value.len();
            bytes[heap..heap + value.len()].copy_from_slice(&value);
            let slot = HEADER + count * SLOT;
            put_u64(&mut bytes, slot, self.key(index));
            put_u16(&mut bytes, slot + 8, heap as u16);
            put_u16(&mut bytes, slot + 10, value.len() as u16);
            count += 1;
        }

        put_u16(&mut bytes, 2, count as u16);
        put_u16(&mut bytes, 4, heap as u16);
        put_u16(&mut bytes, 6, live as u16);
        put_u64(&mut bytes, 8, self.aux());
        node.bytes = Bytes::from(bytes);
        node
    }

    /// Position at which to split the node, so that both halves take about the same number of
    /// bytes. It is between 1 and `len - 1`.
    pub fn middle(&self) -> usize {
        let mut sum = 0;
        let half = self.used() / 2;
        for index in 0..self.len() {
            sum += SLOT + self.value(index).map_or(0, |v| v.len());
            if sum >= half {
                return (index + 1).clamp(1, self.len().saturating_sub(1).max(1));
            }
        }
        1
    }

    fn compact(&mut self, len: usize) {
        *self = self.part(0, self.len(), len);
    }

    fn edit(&mut self, change: impl FnOnce(&mut [u8])) {
        let mut bytes = std::mem::take(&mut self.bytes)
            .try_into_mut()
            .unwrap_or_else(|shared| shared[..].into());
        change(&mut bytes);
        self.bytes = bytes.freeze();
    }
}
