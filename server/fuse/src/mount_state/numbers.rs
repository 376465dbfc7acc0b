//! Translates between the daemon's `node` of an inode, which is its key, and the number that the
//! kernel and programs have for it.
//!
//! `fuser` sends one number as both the kernel's and `st_ino`. So each number is translated where
//! it crosses to the kernel or back: in requests, replies, notifications, file handles and `/proc`.
//!
//! Invariant: no number changes while the kernel's connection lasts.
//!
//! Excludes: the choice of the numbers (`cluster::numbering`).

use super::{Fact, MountState};
use cluster::numbering::Numbering;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};

/// The numbering of one mount. Unlike the mount state, it owns no descriptor, so any thread can
/// keep it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Numbers(Arc<AtomicU8>);

impl Numbers {
    pub(crate) fn numbering(&self) -> Numbering {
        Numbering::ALL[usize::from(self.0.load(SeqCst))]
    }

    /// The kernel's number of a node.
    pub(crate) fn of(&self, node: u64) -> u64 {
        self.numbering().number(node)
    }

    /// The inverse of [`Numbers::of`].
    pub(crate) fn node(&self, number: u64) -> u64 {
        self.numbering().key(number)
    }

    /// The numbering that a mount state has noted.
    pub(super) fn among<'a>(facts: impl Iterator<Item = &'a Fact>) -> Numbers {
        let numbers = Numbers::default();
        for fact in facts {
            if let Fact::Numbered(numbering) = fact {
                numbers.0.store(*numbering as u8, SeqCst);
            }
        }
        numbers
    }
}

impl MountState {
    pub(crate) fn numbers(&self) -> &Numbers {
        &self.numbers
    }

    /// Sets the numbering of a new mount. A mount that runs can only go from `Plain` to `Mixed`.
    pub fn note_numbering(&self, numbering: Numbering) {
        if numbering != Numbering::Plain {
            self.note(Fact::Numbered(numbering));
            self.numbers.0.store(numbering as u8, SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_daemon_keeps_the_numbering() {
        for numbering in Numbering::ALL {
            let state = MountState::create().unwrap();
            state.note_numbering(numbering);
            assert_eq!(state.reopen().unwrap().numbers().numbering(), numbering);
        }
    }
}
