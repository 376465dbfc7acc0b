//! Lets a call that needs several operations continue after the node was cut off, unless its
//! earlier parts may be lost.

use super::{Allowed, Terms};
use crate::Ino;
use parking_lot::Mutex;
use sld::Disk;

/// The progress of one call.
pub(crate) struct Parts<'a> {
    disk: &'a dyn Disk,
    ino: Ino,
    allowed: Allowed<'a>,
    first: Mutex<FirstPart>,
}

/// The state of the first part of a call.
#[derive(Default)]
struct FirstPart {
    /// The disk's count of losses when the part had its token.
    loss_count: u64,
    is_committed: bool,
}

impl<'a> Parts<'a> {
    pub(crate) fn new(disk: &'a dyn Disk, ino: Ino, terms: Terms<'a>) -> Self {
        Parts {
            disk,
            ino,
            allowed: terms.allowed,
            first: Mutex::default(),
        }
    }

    /// Takes the place of [`Terms::allowed`], which each part evaluates under its token.
    pub(crate) fn allowed(&self) -> bool {
        self.has_lost_nothing() && (self.allowed)()
    }

    fn has_lost_nothing(&self) -> bool {
        let mut first = self.first.lock();
        if first.is_committed {
            return !self
                .disk
                .has_lost_since(self.ino.object(), first.loss_count);
        }

        // The call has written nothing yet, so only later losses can concern it.
        first.loss_count = self.disk.loss_count();
        true
    }

    /// Notes that the call has committed a part.
    pub(crate) fn done(&self) {
        self.first.lock().is_committed = true;
    }
}
