//! Tells the threads that walk trees from those that open what they find.
//!
//! The attributes of an open file must end with the node's lease. So an open invalidates those with a long lifetime, and the kernel
//! has to ask again. A thread that only looks, as in `git status`, `rsync` or `du`, never pays that price.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A thread walks once it has made this many requests for the attributes of files, and has opened none in between.
const LOOKS: u64 = 3;
/// Two threads that share a place only cost each other some lifetimes.
const PLACES: usize = 256;

/// Each place has a thread in its upper half, and the number of its looks in the lower one.
#[derive(Debug)]
pub(crate) struct Walkers([AtomicU64; PLACES]);

impl Walkers {
    pub(crate) fn new() -> Walkers {
        Walkers(std::array::from_fn(|_| AtomicU64::new(0)))
    }

    /// Counts a request for the attributes of files. Returns whether its thread walks.
    pub(crate) fn looks(&self, thread: u32) -> bool {
        let (place, first) = (&self.0[thread as usize % PLACES], u64::from(thread) << 32);
        let looks = Some(place.load(Relaxed) ^ first).filter(|looks| *looks <= LOOKS).unwrap_or(0);
        place.store(first | LOOKS.min(looks + 1), Relaxed);
        thread != 0 && looks == LOOKS
    }

    pub(crate) fn opens(&self, thread: u32) {
        self.0[thread as usize % PLACES].store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_ends_a_walk() {
        let walkers = Walkers::new();
        assert_eq!([7, 7, 8, 7, 7, 8, 7].map(|thread| walkers.looks(thread)), [false, false, false, false, true, false, true]);
        walkers.opens(7);
        assert!(!walkers.looks(7) && (0..9).all(|_| !walkers.looks(0)));
    }
}
