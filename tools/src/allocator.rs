//! The daemon's allocator.

use cluster::shell::heap;
use libmimalloc_sys::{mi_malloc, mi_zalloc};
use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout};

/// mimalloc aligns each block to a word. Its functions for other alignments take twice as long.
const WORD_BYTES: usize = size_of::<usize>();
/// The smallest allocation whose pages are worth a system call when the caches shrink. mimalloc
/// keeps large buffers side by side, and returns none of them while a neighbour is in use.
const DISCARDED_BYTES_MIN: usize = 64 << 10;

/// mimalloc, with a count of the live heap, and a tally for the tests.
///
/// One thread allocates blocks and another frees them, among millions of small, long-lived objects.
/// That fragments the C library's heap badly: with a million files it takes twice the memory.
pub struct Allocator;

// SAFETY: this is the declaration in `mimalloc.h`. The function has no preconditions, and any
// thread may call it.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
}

impl Allocator {
    /// Lets the daemon return free memory to the kernel at once. mimalloc does so only after a
    /// delay, and only while the program allocates.
    pub fn register() {
        daemon::memory::set_release(|| mi_collect(true));
    }
}

#[inline(always)]
fn count(bytes: usize) {
    heap::allocated(bytes);
    if cfg!(debug_assertions) {
        cluster::shell::tally::count_allocation();
    }
}

// SAFETY: each method passes its arguments on to mimalloc. The count allocates nothing.
unsafe impl GlobalAlloc for Allocator {
    #[inline(always)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        if layout.align() <= WORD_BYTES {
            // SAFETY: the function takes any size, and its alignment is enough.
            return unsafe { mi_malloc(layout.size()) }.cast();
        }
        // SAFETY: the caller keeps the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline(always)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        if layout.align() <= WORD_BYTES {
            // SAFETY: the function takes any size, and its alignment is enough.
            return unsafe { mi_zalloc(layout.size()) }.cast();
        }
        // SAFETY: the caller keeps the same contract.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline(always)]
    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size);
        heap::freed(layout.size());
        // SAFETY: the caller keeps the same contract, and mimalloc has allocated the memory.
        unsafe { MiMalloc.realloc(old, layout, size) }
    }

    #[inline(always)]
    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        heap::freed(layout.size());
        if layout.size() >= DISCARDED_BYTES_MIN && daemon::memory::is_fitting_caches() {
            // SAFETY: the caller gives these bytes up, and mimalloc does not have them yet.
            unsafe { daemon::memory::discard(old, layout.size()) };
        }
        // SAFETY: the caller keeps the same contract, and mimalloc has allocated the memory.
        unsafe { MiMalloc.dealloc(old, layout) }
    }
}
