//! Memory for the single blocks of the caches, each in a page of its own.
//!
//! The allocator keeps such blocks side by side, and returns none of them to the kernel while a
//! neighbour is in use. After random reads, a cache that shrinks leaves such neighbours everywhere.
//! Here a free page holds nothing, so the kernel can have it back by itself.
//!
//! Bounds: the slabs never go, but they only grow while no page is free.
//!
//! Excludes: the system call that returns a page, and its time (the daemon).

use crate::api::Block;
use cluster::BLOCK_SIZE;
use parking_lot::Mutex;
use std::mem::take;

const SLAB_PAGES: usize = 256;

/// The memory of one block. It begins at a multiple of its size.
pub type Page = &'static mut [u8];

static SLABS: Slabs = Slabs::new();

struct Slabs(Mutex<Pages>);

struct Pages {
    /// The free pages that still take memory. The last is the warmest one.
    resident: Vec<Page>,
    /// The free pages that are new, or that the kernel has got back.
    blank: Vec<Page>,
    /// The number of free pages, with those that are on their way between the two lists.
    free: usize,
}

/// A page that holds a block.
struct Used {
    page: Page,
    slabs: &'static Slabs,
}

impl AsRef<[u8]> for Used {
    fn as_ref(&self) -> &[u8] {
        self.page
    }
}

impl Drop for Used {
    fn drop(&mut self) {
        let mut pages = self.slabs.0.lock();
        pages.resident.push(take(&mut self.page));
        pages.free += 1;
    }
}

impl Pages {
    fn pop(&mut self) -> Page {
        loop {
            if let Some(page) = self.resident.pop().or_else(|| self.blank.pop()) {
                self.free -= 1;
                return page;
            }

            let slab = vec![0_u8; (SLAB_PAGES + 1) * BLOCK_SIZE].leak();
            let start = slab.as_ptr().addr().wrapping_neg() % BLOCK_SIZE;
            let (pages, _) = slab[start..].as_chunks_mut::<BLOCK_SIZE>();
            let pages = pages.iter_mut().map(|page| page.as_mut_slice());
            self.blank.extend(pages.take(SLAB_PAGES));
            self.free += SLAB_PAGES;
        }
    }
}

impl Slabs {
    const fn new() -> Slabs {
        Slabs(Mutex::new(Pages {
            resident: Vec::new(),
            blank: Vec::new(),
            free: 0,
        }))
    }

    fn copy(&'static self, data: &[u8]) -> Block {
        if data.len() != BLOCK_SIZE {
            return Block::copy_from_slice(data);
        }
        let page = self.0.lock().pop();
        page.copy_from_slice(data);
        Block::from_owner(Used { page, slabs: self })
    }

    fn discard_free(&self, discard: &mut dyn FnMut(&mut [Page])) {
        let mut pages = take(&mut self.0.lock().resident);
        pages.sort_unstable_by_key(|page| page.as_ptr());
        for row in pages.chunk_by_mut(|page, next| page.as_ptr_range().end == next.as_ptr()) {
            discard(row);
        }
        self.0.lock().blank.append(&mut pages);
    }
}

/// Copies a block into a page of its own.
pub(super) fn copy(data: &[u8]) -> Block {
    SLABS.copy(data)
}

/// The size of all free pages. The allocator counts them as used.
pub fn free_bytes() -> usize {
    SLABS.0.lock().free * BLOCK_SIZE
}

/// The memory that [`discard_free`] would return.
pub fn discardable_bytes() -> usize {
    SLABS.0.lock().resident.len() * BLOCK_SIZE
}

/// Passes the free pages that still take memory to `discard`, which may destroy their contents. The
/// pages of one call follow each other without a gap.
pub fn discard_free(discard: &mut dyn FnMut(&mut [Page])) {
    SLABS.discard_free(discard);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_survivors_keep_only_their_pages() {
        static OWN: Slabs = Slabs::new();
        let block = |i: usize| (i, OWN.copy(&[i as u8 | 1; BLOCK_SIZE]));
        let mut blocks = Vec::from_iter((0..4 * SLAB_PAGES).map(block));
        blocks.retain(|(i, _)| i % 8 == 0);

        let mut discarded = 0;
        let mut calls = 0;
        OWN.discard_free(&mut |row| {
            calls += 1;
            for page in row {
                assert!(page.as_ptr().addr().is_multiple_of(BLOCK_SIZE));
                page.fill(0);
                discarded += 1;
            }
        });
        assert_eq!(discarded, 7 * blocks.len());
        assert_eq!(calls, blocks.len());
        OWN.discard_free(&mut |_| panic!("a page is discarded twice"));

        // New blocks take the discarded pages, and no further slab.
        blocks.extend((0..discarded).map(block));
        assert_eq!(OWN.0.lock().free, 0);
        for (i, data) in blocks {
            assert_eq!(data[..], [i as u8 | 1; BLOCK_SIZE]);
        }
    }
}
