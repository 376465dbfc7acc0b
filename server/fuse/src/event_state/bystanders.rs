//! The steps that the requests of programs take, so that no echo harms them.

use super::call::Node;
use super::directories::Doubt;
use super::echoes::{Echoes, Running};
use crate::kernel::hashed_name::HashedName;
use crate::kernel::names::LATE;
use fs::{Attributes, FileKind};
use std::time::Duration;

impl Echoes {
    /// Call this before the kernel gets true attributes, or a name for them. `last_place` says
    /// where it has the inode so far.
    pub(crate) fn note_reply(
        &self,
        thread: u32,
        number: u64,
        sent: &Attributes,
        place: Option<HashedName>,
        last_place: impl FnOnce() -> Option<HashedName>,
    ) {
        let Some(mut tables) = self.tables_if_used() else {
            return;
        };
        if let Some(directory) = tables.directories.get_mut(&number) {
            directory.note(sent);
        }

        // An echo's look-up of a directory brings its programs along. That of a file brings none.
        let may_be_used = thread != self.thread() || sent.kind == FileKind::Directory;
        if let Some(place) = place.filter(|_| may_be_used && self.has_thread()) {
            let node = Node {
                number,
                generation: sent.generation,
                kind: sent.kind,
            };
            // If a directory comes back to a name, it must count as a new holder there.
            if node.is_directory()
                && let Some(left) = last_place().filter(|last| *last != place)
                && tables.holders.get(left).is_some_and(|old| old.node == node)
            {
                tables.holders.remove(left);
            }
            tables.holders.note(place, node);
        }
    }

    /// Whether another thread's echo may be about to force older attributes of an inode on the
    /// kernel. A smaller size would discard the stores into the pages beyond it.
    pub(crate) fn may_undo(&self, thread: u32, number: u64) -> bool {
        let forced = self
            .tables_if_used()
            .and_then(|tables| tables.running.as_ref()?.forces);
        forced == Some(number) && thread != self.thread()
    }

    /// Waits until the kernel has processed such a reply. The echo has its locks by then.
    pub(crate) async fn await_forced_reply(&self, number: u64) {
        let forces_it = |running: &Running| running.forces == Some(number);
        self.await_call(Duration::MAX, forces_it).await;
    }

    /// Call this before the reply to a program's rename.
    pub(crate) fn note_rename(&self, from: HashedName, to: HashedName, is_exchange: bool) {
        let Some(mut tables) = self.tables_if_used() else {
            return;
        };
        let there = tables.holders.get(from);
        let back = tables.holders.get(to).filter(|_| is_exchange);
        for (place, holder) in [(from, back), (to, there)] {
            match holder {
                Some(holder) => tables.holders.note(place, holder.node),
                None => tables.holders.remove(place),
            }
        }
    }

    /// Call this when the kernel has forgotten an inode.
    pub(crate) fn forget(&self, number: u64) {
        if let Some(mut tables) = self.tables_if_used() {
            tables.directories.remove(&number);
            tables.executed.remove(&number);
            tables.retired.remove(&number);
        }
    }

    /// Call this before the kernel gets the successor of a generation. An echo's later reply with
    /// the old one would make the kernel give up the new one.
    pub(crate) async fn retire(&self, number: u64, generation: u64) {
        match self.tables_if_used() {
            Some(mut tables) => tables.retired.insert(number, generation),
            None => return,
        };
        let has_found_it = |running: &Running| running.found.contains(&number);
        self.await_call(LATE, has_found_it).await;
    }

    /// Whether an echo may leave older attributes of a directory in the kernel than these.
    pub(crate) fn doubt(&self, number: u64, sent: &Attributes) -> Option<Box<Doubt>> {
        self.tables_if_used()?
            .directories
            .get_mut(&number)?
            .doubt(sent)
            .map(Box::new)
    }
}
