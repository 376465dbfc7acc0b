//! Memory for runs of blocks. It begins at a block boundary, so that direct I/O needs no copy.
//!
//! A page fault costs more than a checksum of its page, and the allocator gives large pieces back
//! to the kernel. So the buffers of streams return to a pool.
//!
//! Bounds: the pool keeps at most `POOL_BYTES_MAX`, and shrinks with each call of `trim`.

use crate::BLOCK_SIZE;
use bytes::Bytes;
use parking_lot::Mutex;
use std::ops::{Deref, DerefMut, RangeInclusive};

/// The longest buffer that the pool serves.
const POOLED_BYTES_MAX: usize = 1 << 20;
/// The lengths that the pool serves. It has a list for each multiple of `STEP`.
const POOLED: RangeInclusive<usize> = 64 << 10..=POOLED_BYTES_MAX;
/// The cache keeps buffers, and counts only their lengths. So they must not be much larger than
/// that.
const STEP: usize = 16 << 10;
const LISTS: usize = *POOLED.end() / STEP + 1;
const POOL_BYTES_MAX: usize = 96 << 20;

struct Pool {
    /// The last buffer of a list is the warmest one.
    lists: [Vec<Vec<u8>>; LISTS],
    bytes: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool {
    lists: [const { Vec::new() }; LISTS],
    bytes: 0,
});

fn list_of(length: usize) -> Option<usize> {
    POOLED.contains(&length).then(|| length.div_ceil(STEP))
}

impl Pool {
    fn pop(&mut self, list: usize) -> Option<Vec<u8>> {
        self.lists[list]
            .pop()
            .inspect(|memory| self.bytes -= memory.len())
    }
}

/// Lets the pool shrink a little. Call this now and then, so that an idle node keeps nothing.
pub fn trim() {
    let mut pool = POOL.lock();
    let freed: [_; LISTS] = std::array::from_fn(|list| pool.pop(list));
    drop((pool, freed));
}

/// Groups neighbouring parts, so that each group fits into a buffer of the pool. A longer part
/// stands alone.
pub fn poolable<T>(parts: &[T], length: impl Fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
    let mut rest = parts;
    std::iter::from_fn(move || {
        let sums = rest.iter().scan(0, |sum, part| {
            *sum += length(part);
            Some(*sum)
        });
        let count = sums.take_while(|sum| *sum <= POOLED_BYTES_MAX).count();
        rest.split_off(..count.max(1))
    })
}

/// Bytes that begin at a multiple of the block size.
pub struct Buffer {
    memory: Vec<u8>,
    start: usize,
    length: usize,
}

impl Buffer {
    /// Returns a buffer with arbitrary contents. They can be another file's, so the caller must
    /// overwrite all of them.
    pub fn dirty(length: usize) -> Buffer {
        let memory = match list_of(length) {
            Some(list) => {
                let pooled = POOL.lock().pop(list);
                pooled.unwrap_or_else(|| vec![0; list * STEP + BLOCK_SIZE])
            }
            None => vec![0; length + BLOCK_SIZE],
        };
        Buffer {
            start: memory.as_ptr().addr().wrapping_neg() % BLOCK_SIZE,
            memory,
            length,
        }
    }

    /// Copies parts into one buffer.
    pub fn joined(parts: &[impl AsRef<[u8]>]) -> Buffer {
        let mut buffer = Buffer::dirty(parts.iter().map(|part| part.as_ref().len()).sum());
        let mut rest = &mut *buffer;
        for part in parts.iter().map(AsRef::as_ref) {
            let (filled, after) = rest.split_at_mut(part.len());
            filled.copy_from_slice(part);
            rest = after;
        }
        buffer
    }

    /// Shares the buffer without a copy.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..][..self.length]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..][..self.length]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(list) = list_of(self.length) else {
            return;
        };
        let mut pool = POOL.lock();
        if pool.bytes + self.memory.len() <= POOL_BYTES_MAX {
            pool.bytes += self.memory.len();
            pool.lists[list].push(std::mem::take(&mut self.memory));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_begin_at_block_boundaries() {
        for length in [0, 1, BLOCK_SIZE, 64 << 10, 100_000, 1 << 20, 3 << 20] {
            let head = vec![1; length / 3];
            let tail = vec![2; length - length / 3];
            let joined = Buffer::joined(&[&head, &tail]).freeze();
            assert!(joined == [head, tail].concat());
            assert!(length == 0 || joined.as_ptr().addr().is_multiple_of(BLOCK_SIZE));
        }
    }

    #[test]
    fn groups_fit_into_the_pool() {
        let kib = [512, 512, 4, 2048, 0, 4];
        assert_eq!(
            Vec::from_iter(poolable(&kib, |kib| kib << 10)),
            [&[512, 512][..], &[4], &[2048], &[0, 4]]
        );
    }

    #[test]
    fn buffers_waste_little() {
        for length in [68 << 10, 260 << 10, 520 << 10] {
            assert!(Buffer::dirty(length).memory.len() <= length + length / 4);
        }
    }

    #[test]
    fn the_pool_is_bounded() {
        drop(Vec::from_iter((0..200).map(|_| Buffer::dirty(1 << 20))));
        assert!((1 << 20..=POOL_BYTES_MAX).contains(&POOL.lock().bytes));
    }
}
