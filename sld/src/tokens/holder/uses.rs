//! The start and the end of an operation's use of its tokens.
//!
//! Each request of a program comes here several times. So a token that nothing else wants costs one
//! search at the start and one at the end, and no allocation.
//!
//! Excludes: operations that must wait (`Holder::wait`).

use super::{Entry, Holder, Out, Table, is_for_operations};
use crate::api::{Mode, ObjectId, Want};
use cluster::Instant;

impl Entry {
    /// Whether an operation can have the token at once, without overtaking anything.
    fn is_free_for(&self, mode: Mode) -> bool {
        self.fits(mode)
            && self.queue.is_empty()
            && self.revoking().is_none()
            && self.flushing.is_none()
    }

    /// See [`Holder::begins_use`].
    fn begins_use(&mut self, is_look_up: bool, is_open: impl FnOnce() -> bool) -> bool {
        if self.has_use {
            return false;
        }
        self.has_use = !is_look_up || is_open();
        self.has_use
    }

    fn end_use(&mut self, mode: Mode, now: impl FnOnce() -> Instant) {
        match mode {
            Mode::Shared => self.readers = self.readers.saturating_sub(1),
            Mode::Exclusive => self.writer = false,
        }
        self.has_abandoned_users &= self.used();
        self.operations = self.operations.saturating_add(1);
        if let Some(time_slice) = &mut self.time_slice {
            time_slice.note_use(now());
        }
    }
}

/// Admits an operation to all of its tokens, or to none.
fn admit_to_all(
    objects: &mut Table,
    wants: &[Want],
    mut admitted: impl FnMut(Want, &mut Entry),
) -> bool {
    // The second loop can still refuse the first token, because it has changed nothing by then.
    for (object, mode) in wants.iter().skip(1) {
        if !objects.get(object).is_some_and(|e| e.is_free_for(*mode)) {
            return false;
        }
    }

    for &(object, mode) in wants {
        let Some(entry) = objects.get_mut(&object).filter(|e| e.is_free_for(mode)) else {
            return false;
        };
        entry.admit(mode);
        admitted((object, mode), entry);
    }
    true
}

impl Holder {
    /// Takes all of `wants` if that needs neither a message nor a wait. `wants` must be sorted,
    /// without duplicates.
    pub fn try_acquire(&mut self, wants: &[Want]) -> bool {
        self.zombies == 0 && admit_to_all(&mut self.objects, wants, |_, _| {})
    }

    /// Records that an operation has got a token. Returns whether that is the first use of the
    /// object since its grant.
    ///
    /// A look-up counts if the node has the object open, because the kernel then answers reads by
    /// the attributes.
    pub fn begins_use(&mut self, object: ObjectId, is_look_up: bool) -> bool {
        let is_open = || self.opens.contains(&object);
        let entry = self.objects.get_mut(&object);
        entry.is_some_and(|entry| entry.begins_use(is_look_up, is_open))
    }

    /// Does `try_acquire` and `begins_use` in one search. `note` gets the result of the latter for
    /// each object.
    pub fn try_use(
        &mut self,
        wants: &[Want],
        is_look_up: impl Fn(Mode) -> bool,
        note: impl Fn(ObjectId, bool),
    ) -> bool {
        let begin_use = |(object, mode): Want, entry: &mut Entry| {
            let is_open = || self.opens.contains(&object);
            note(object, entry.begins_use(is_look_up(mode), is_open));
        };
        self.zombies == 0 && admit_to_all(&mut self.objects, wants, begin_use)
    }

    /// Like `done`, if that would cause neither an event nor a message. Otherwise it changes
    /// nothing, and returns false. Only a time slice needs the time.
    pub fn try_done(
        &mut self,
        generation: u64,
        (object, mode): Want,
        now: impl FnOnce() -> Instant,
    ) -> bool {
        let displaces = self.idle.len() >= self.idle_max && !self.idle.contains(&object);
        if generation != self.generation || displaces || !matches!(object, ObjectId::Inode(_)) {
            return false;
        }
        let Some(entry) = self.objects.get_mut(&object).filter(|e| e.is_undisturbed()) else {
            return false;
        };

        entry.end_use(mode, now);
        if !entry.used() {
            self.idle.put(object, ());
        }
        true
    }

    /// Ends the use of a token by an operation.
    pub fn done(&mut self, generation: u64, object: ObjectId, mode: Mode, out: &mut Out) {
        let now = self.now;
        if self.try_done(generation, (object, mode), || now) {
            return;
        }

        if generation != self.generation {
            self.zombies = self
                .zombies
                .saturating_sub(is_for_operations(object).into());
            if self.zombies == 0 {
                self.poll_all(out);
            }
        } else if let Some(entry) = self.objects.get_mut(&object) {
            entry.end_use(mode, || now);
            self.poll(object, out);
        }
    }
}
