//! Where the kernel has its directories, however long ago their names have expired.
//!
//! A reply that contradicts such a name makes the kernel drop it, with all mounts below it. So each
//! parent has a second barrier, which opens when no directory in use has a wrong name there.
//!
//! Invariants:
//! - A *link* lasts until the kernel has lost it, or may lose it. The mount state mirrors it.
//! - The kernel has a directory at one of its links. It has several if a look-up has found it
//!   elsewhere, because the kernel does not say whether it has followed.
//! - A directory can move only after this node has given up its token. From then on its links are
//!   *suspects*.
//!
//! Excludes: the wait at the barrier, and the moves (`requests::names::inner_mounts`).

use super::{Check, Event, Name, NameBarrier, Target};
use crate::kernel::cached::naming::Place;
use crate::mount_state::{CachedName, MountState, Slot};
use foldhash::HashMap;
use smallvec::SmallVec;
use std::sync::Arc;
use tokio::time::Instant;

/// A directory keeps its first link, and the latest others.
const LINKS_MAX: usize = 8;
/// More suspects than this are too many to judge after each change of their parent.
const SUSPECTS_MANY: usize = 64;

/// The parents and the names of one directory.
pub(crate) type Places = SmallVec<(u64, Name), 1>;

/// The daemon keeps this knowledge about each suspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Suspicion {
    /// It may be right.
    Unjudged,
    /// It is wrong, and a mount or a working directory lies at or below it.
    InUse,
    /// The same, and a thread has given up its wait at the barrier.
    Overdue,
}

#[derive(Debug)]
struct Link {
    target: Target,
    slot: Option<Slot>,
}

#[derive(Debug, Default)]
struct Parent {
    links: HashMap<Name, Link>,
    suspects: HashMap<Name, Suspicion>,
    /// The barrier is shut while there are suspects, and `shut` is later than `checked`.
    shut: Event,
    checked: Event,
    check: Option<Check>,
    /// When a thread may last have passed the barrier.
    passed: Option<Instant>,
    /// The number of suspects that were in use when there were last too many.
    needed: usize,
}

impl Parent {
    fn is_shut(&self) -> bool {
        self.shut > self.checked && !self.suspects.is_empty()
    }

    fn suspect(&mut self, name: &Name) {
        let known = self.suspects.entry(name.clone());
        known.or_insert(Suspicion::Unjudged);
    }
}

/// The directories of one mount.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    parents: HashMap<u64, Parent>,
    places: HashMap<u64, Places>,
    mount_state: Arc<MountState>,
}

impl Tree {
    pub(super) fn new(mount_state: Arc<MountState>) -> Tree {
        Tree {
            mount_state,
            ..Tree::default()
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    pub(crate) fn is_shut(&self, parent: u64) -> bool {
        self.parents.get(&parent).is_some_and(Parent::is_shut)
    }

    /// The directory that the kernel may have at a name.
    pub(crate) fn holder(&self, (parent, name): Place<'_>) -> Option<Target> {
        Some(self.parents.get(&parent)?.links.get(name)?.target)
    }

    /// Whether the kernel has another directory at a name, or has this inode elsewhere.
    pub(crate) fn differs(&self, place: Place<'_>, (node, generation): (u64, u64)) -> bool {
        match self.holder(place) {
            Some(holder) => (holder.node, holder.generation) != (node, generation),
            None => self.places.contains_key(&node),
        }
    }

    /// `None` unless the name is a suspect behind a shut barrier.
    pub(crate) fn suspicion(&self, (parent, name): Place<'_>) -> Option<Suspicion> {
        let within = self.parents.get(&parent).filter(|within| within.is_shut());
        within?.suspects.get(name).copied()
    }

    pub(crate) fn places_of(&self, node: u64) -> Places {
        self.places.get(&node).cloned().unwrap_or_default()
    }

    pub(crate) fn children(&self, parent: u64) -> Vec<(Name, Target)> {
        let links = self.parents.get(&parent).map(|within| &within.links);
        let links = links.into_iter().flatten();
        Vec::from_iter(links.map(|(name, link)| (name.clone(), link.target)))
    }

    /// Records a directory that the kernel is about to get. `is_suspect`: its token may have left
    /// already.
    pub(crate) fn tell(&mut self, place: Place<'_>, target: Target, is_suspect: bool) {
        if self.holder(place) != Some(target) {
            self.remove(place);
            // The directory has moved, so `thin_out` has found its links without suspicion unused.
            for (parent, name) in self.places_of(target.node) {
                if !self.is_suspect((parent, &name)) {
                    self.remove((parent, &name));
                }
            }
            self.insert(place, target);
        }

        let within = self.parents.entry(place.0).or_default();
        if is_suspect {
            within.suspect(&place.1.into());
        } else {
            within.suspects.remove(place.1);
        }
    }

    fn is_suspect(&self, (parent, name): Place<'_>) -> bool {
        let within = self.parents.get(&parent);
        within.is_some_and(|within| within.suspects.contains_key(name))
    }

    fn insert(&mut self, (parent, name): Place<'_>, target: Target) {
        let slot = self.mount_state.note_link(&CachedName {
            directory: parent,
            name: name.into(),
            node: target.node,
            is_directory: true,
        });
        let name = Name::from(name);
        let within = self.parents.entry(parent).or_default();
        within.links.insert(name.clone(), Link { target, slot });

        let places = self.places.entry(target.node).or_default();
        places.push((parent, name));
        if places.len() > LINKS_MAX {
            let (parent, name) = places[1].clone();
            self.remove((parent, &name));
        }
    }

    /// Forgets a link that the kernel loses, or may lose.
    pub(crate) fn remove(&mut self, (parent, name): Place<'_>) {
        let Some(within) = self.parents.get_mut(&parent) else {
            return;
        };
        let Some(link) = within.links.remove(name) else {
            return;
        };
        within.suspects.remove(name);
        if within.links.is_empty() && within.check.is_none() {
            self.parents.remove(&parent);
        }

        if let Some(places) = self.places.get_mut(&link.target.node) {
            places.retain(|place| (place.0, &*place.1) != (parent, name));
            if places.is_empty() {
                self.places.remove(&link.target.node);
            }
        }
        self.mount_state.erase_name(link.slot);
    }

    /// Like `remove`, unless the name has got another holder.
    pub(crate) fn release(&mut self, place: Place<'_>, holder: Target) {
        if self.holder(place) == Some(holder) {
            self.remove(place);
        }
    }

    /// Records a rename, upon whose reply the kernel moves whatever it has at the names. `moved`
    /// has the inodes that have really moved, there and back. Returns the parents whose barriers
    /// this shuts.
    pub(super) fn rename(
        &mut self,
        (now, event): (Instant, Event),
        places: [Place<'_>; 2],
        moved: [Option<u64>; 2],
        is_calm: impl Fn(u64) -> bool,
    ) -> [Option<u64>; 2] {
        let holders = places.map(|place| self.holder(place));
        self.remove(places[1]);

        let mut shut = [None; 2];
        for (source, target) in [(0, 1), (1, 0)] {
            let Some((holder, node)) = holders[source].zip(moved[source]) else {
                continue;
            };
            if holder.node == node {
                for (parent, name) in self.places_of(node) {
                    self.remove((parent, &name));
                }
                self.tell(places[target], holder, !is_calm(node));
            } else {
                // A thread may still be asking about the old name, so that stays until the check.
                self.tell(places[target], holder, true);
                self.shut(now, places[target].0, event);
                shut[target] = Some(places[target].0);
            }
        }
        shut
    }

    pub(super) fn shut(&mut self, now: Instant, parent: u64, event: Event) {
        if let Some(within) = self.parents.get_mut(&parent) {
            within.shut = event;
            within.passed = Some(now);
        }
    }

    /// Another node may change an inode.
    pub(super) fn revoke(&mut self, now: Instant, node: u64, event: Event) {
        for (parent, name) in self.places.get(&node).into_iter().flatten() {
            if let Some(within) = self.parents.get_mut(parent) {
                within.suspect(name);
            }
        }
        self.shut(now, node, event);
    }

    /// Anything may have moved.
    pub(super) fn revoke_all(&mut self, now: Instant, event: Event) {
        for within in self.parents.values_mut() {
            for name in within.links.keys() {
                let known = within.suspects.entry(name.clone());
                known.or_insert(Suspicion::Unjudged);
            }
            within.shut = event;
            within.passed = Some(now);
        }
    }

    /// The kernel has forgotten an inode. So it has no link to it, and none in it.
    pub(super) fn forget(&mut self, node: u64) {
        for (name, _) in self.children(node) {
            self.remove((node, &name));
        }
        for (parent, name) in self.places_of(node) {
            self.remove((parent, &name));
        }
    }

    /// Gives back the memory of forgotten directories.
    pub(super) fn shrink(&mut self) {
        self.parents.shrink_to(4 * self.parents.len());
        self.places.shrink_to(4 * self.places.len());
    }

    /// The state of a barrier for a request that came after the event `arrival`. `last` is the
    /// newest event.
    pub(crate) fn barrier(&self, parent: u64, arrival: Event, last: Event) -> NameBarrier {
        let within = self.parents.get(&parent);
        match within.filter(|within| within.is_shut() && within.checked < arrival) {
            None => NameBarrier::Open,
            Some(Parent {
                check: Some(check), ..
            }) => NameBarrier::Checking(check.clone()),
            Some(_) => NameBarrier::Unchecked(last),
        }
    }

    pub(crate) fn suspects(&self, parent: u64) -> Vec<(Name, Target)> {
        let Some(within) = self.parents.get(&parent) else {
            return Vec::new();
        };
        let link = |name: &Name| Some((name.clone(), within.links.get(name)?.target));
        within.suspects.keys().filter_map(link).collect()
    }

    /// Records the verdict about a suspect.
    pub(crate) fn judge(&mut self, (parent, name): Place<'_>, is_in_use: bool) {
        let within = self.parents.get_mut(&parent);
        if let Some(suspicion) = within.and_then(|within| within.suspects.get_mut(name)) {
            *suspicion = match (is_in_use, *suspicion) {
                (false, _) => Suspicion::Unjudged,
                (true, Suspicion::Unjudged) => Suspicion::InUse,
                (true, known) => known,
            };
        }
    }

    /// A thread passes a barrier that is still shut.
    pub(crate) fn note_overdue(&mut self, now: Instant, parent: u64) {
        if let Some(within) = self.parents.get_mut(&parent) {
            within.passed = Some(now);
            for suspicion in within.suspects.values_mut() {
                if *suspicion == Suspicion::InUse {
                    *suspicion = Suspicion::Overdue;
                }
            }
        }
    }

    /// Lets a thread pass that something else has delayed, unless a check runs.
    pub(crate) fn try_to_pass(&mut self, now: Instant, parent: u64) -> bool {
        match self.parents.get_mut(&parent) {
            Some(Parent { check: Some(_), .. }) => return false,
            Some(within) => within.passed = Some(now),
            None => {}
        }
        true
    }

    pub(crate) fn passed(&self, parent: u64) -> Option<Instant> {
        self.parents.get(&parent)?.passed
    }

    /// Whether `thin_out` is due.
    pub(crate) fn is_crowded(&self, parent: u64) -> bool {
        let within = self.parents.get(&parent);
        within.is_some_and(|within| within.suspects.len() > SUSPECTS_MANY + 2 * within.needed)
    }

    /// Stops suspecting these links, which nobody uses. A program that enters one fetches its
    /// token, so the next revocation makes it a suspect again.
    pub(crate) fn thin_out(&mut self, parent: u64, unused: &[Name]) {
        if let Some(within) = self.parents.get_mut(&parent) {
            for name in unused {
                within.suspects.remove(name);
            }
            within.suspects.shrink_to_fit();
            within.needed = within.suspects.len();
        }
    }

    /// Notes that a check runs, unless another one does.
    pub(crate) fn begin_check(&mut self, parent: u64, check: Check) -> bool {
        let within = self.parents.get_mut(&parent);
        let within = within.filter(|within| within.check.is_none());
        within.map(|within| within.check = Some(check)).is_some()
    }

    pub(crate) fn end_check(&mut self, parent: u64) {
        if let Some(within) = self.parents.get_mut(&parent) {
            within.check = None;
            if within.links.is_empty() {
                self.parents.remove(&parent);
            }
        }
    }

    /// Opens a barrier for the revocations up to an event.
    pub(crate) fn open(&mut self, now: Instant, parent: u64, event: Event) {
        if let Some(within) = self.parents.get_mut(&parent) {
            within.checked = within.checked.max(event);
            within.passed = Some(now);
        }
    }

    /// Takes over the links in the mount state. `generation` says what the kernel has for an inode.
    pub(super) fn revive(&mut self, generation: impl Fn(u64) -> Option<u64>) {
        for (slot, link) in self.mount_state.links() {
            if let Some(generation) = generation(link.node) {
                let target = Target {
                    node: link.node,
                    generation,
                    is_directory: true,
                };
                self.tell((link.directory, &link.name), target, true);
            }
            // The old slot goes last, because this daemon can crash as well.
            self.mount_state.erase_name(Some(slot));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Place<'_> = (1, b"old");
    const NEW: Place<'_> = (2, b"new");

    fn directory(node: u64) -> Target {
        Target {
            node,
            generation: 1,
            is_directory: true,
        }
    }

    /// Another node takes the tokens that a move of this directory needs.
    fn revoke(tree: &mut Tree, node: u64, event: u64) {
        for node in [OLD.0, NEW.0, node] {
            tree.revoke(Instant::now(), node, Event(event));
        }
    }

    #[test]
    fn a_barrier_needs_both_revocations() {
        let mut tree = Tree::default();
        tree.tell(OLD, directory(7), false);
        tree.revoke(Instant::now(), OLD.0, Event(1));
        assert!(!tree.is_shut(OLD.0));
        tree.revoke(Instant::now(), 7, Event(2));
        assert_eq!(tree.suspicion(OLD), Some(Suspicion::Unjudged));

        // The token is still away, so the next change of the parent may be a move.
        tree.open(Instant::now(), OLD.0, Event(2));
        assert_eq!(tree.suspicion(OLD), None);
        tree.revoke(Instant::now(), OLD.0, Event(3));
        assert!(tree.is_shut(OLD.0));
        tree.tell(OLD, directory(7), false);
        assert!(!tree.is_shut(OLD.0));
    }

    #[test]
    fn a_look_up_elsewhere_keeps_the_link() {
        let mut tree = Tree::default();
        tree.tell(OLD, directory(7), false);
        revoke(&mut tree, 7, 1);
        tree.tell(NEW, directory(7), false);
        assert_eq!(tree.places_of(7).len(), 2);

        for parent in 10..100 {
            tree.tell((parent, b"next"), directory(7), true);
        }
        assert_eq!(tree.holder(OLD), Some(directory(7)));
        assert_eq!(tree.places_of(7).len(), LINKS_MAX);
        tree.forget(7);
        assert!(tree.parents.is_empty() && tree.places.is_empty());
    }

    #[test]
    fn renames_move_what_the_kernel_has() {
        let mut tree = Tree::default();
        tree.tell(OLD, directory(7), false);
        tree.tell(NEW, directory(8), false);
        let when = (Instant::now(), Event(1));
        let shut = tree.rename(when, [OLD, NEW], [Some(7), Some(8)], |_| true);
        assert_eq!(shut, [None; 2]);
        assert_eq!(tree.holder(OLD), Some(directory(8)));
        assert_eq!(tree.holder(NEW), Some(directory(7)));

        // The file system has moved another inode than the kernel will.
        let shut = tree.rename(when, [OLD, NEW], [Some(9), None], |_| true);
        assert_eq!(shut, [None, Some(NEW.0)]);
        assert_eq!(tree.suspects(NEW.0), [(NEW.1.into(), directory(8))]);
        assert!(tree.places_of(7).is_empty());
    }

    #[test]
    fn unused_suspects_return_with_their_token() {
        let mut tree = Tree::default();
        let names = Vec::from_iter((10..100_u64).map(|node| Name::from(&node.to_le_bytes()[..])));
        for (node, name) in (10..).zip(&names) {
            tree.tell((OLD.0, name), directory(node), true);
        }
        assert!(tree.is_crowded(OLD.0));
        tree.thin_out(OLD.0, &names);
        assert!(!tree.is_crowded(OLD.0) && tree.suspects(OLD.0).is_empty());
        revoke(&mut tree, 10, 1);
        assert_eq!(tree.suspects(OLD.0).len(), 1);
    }

    #[test]
    fn the_next_daemon_gets_the_links() {
        let mount_state = Arc::new(MountState::create().unwrap());
        let mut tree = Tree::new(mount_state.clone());
        tree.tell(OLD, directory(7), false);
        tree.tell(NEW, directory(8), false);
        tree.remove(NEW);
        assert!(mount_state.names().is_empty());

        let mount_state = Arc::new(mount_state.reopen().unwrap());
        let mut next = Tree::new(mount_state.clone());
        next.revive(|_| Some(1));
        assert_eq!(next.suspects(OLD.0), [(OLD.1.into(), directory(7))]);
        assert_eq!(mount_state.links().len(), 1);
    }
}
