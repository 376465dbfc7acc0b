//! Keeps an exclusive token on this node between operations. A write that has begun in the kernel's
//! pages needs that, because its request is still to come.
//!
//! Invariants:
//! - A pinned token is exclusive, and admits all operations of this node.
//! - A token has at most one pin. So a revoke takes effect between two of them.
//!
//! Excludes: the time limit, which the pin's owner keeps.

use super::{Entry, Event, Holder, Out};
use crate::api::ObjectId;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PinState {
    #[default]
    Absent,
    Set,
    /// Its owner has heard that it is in the way.
    Contested,
}

impl Entry {
    pub(super) fn contest_pin(&mut self, object: ObjectId, out: &mut Out) {
        if self.pin == PinState::Set {
            self.pin = PinState::Contested;
            out.events.push(Event::PinInTheWay { object });
        }
    }
}

impl Holder {
    /// Pins the exclusive token that the caller's operation uses. Returns false if that is lost, or
    /// has a pin already. The owner of that pin then hears of it.
    pub fn pin(&mut self, object: ObjectId, out: &mut Out) -> bool {
        let Some(entry) = self.objects.get_mut(&object).filter(|entry| entry.writer) else {
            return false;
        };
        if entry.pin != PinState::Absent {
            entry.contest_pin(object, out);
            return false;
        }

        entry.pin = PinState::Set;
        true
    }

    /// Ends a pin of this generation.
    pub fn unpin(&mut self, generation: u64, object: ObjectId, out: &mut Out) {
        if generation == self.generation
            && let Some(entry) = self.objects.get_mut(&object)
        {
            entry.pin = PinState::Absent;
            self.poll(object, out);
        }
    }
}
