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
    /// The disk's count of losses when the first part had its token, and whether that part is
    /// committed.
    first: Mutex<(u64, bool)>,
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
        let is_whole = match &mut *self.first.lock() {
            (before, true) => !self.disk.has_lost_since(self.ino.object(), *before),
            (before, false) => {
                *before = self.disk.loss_count();
                true
            }
        };
        is_whole && (self.allowed)()
    }

    /// The call has committed a part.
    pub(crate) fn done(&self) {
        self.first.lock().1 = true;
    }
}
