//! The names that the kernel may have cached, and the *name barriers* of their directories.
//!
//! The kernel checks a directory's permissions before it uses a cached name in it. So it sends
//! GETATTR first if the directory's attributes are invalid. A revocation invalidates them and
//! *shuts* the barrier. That request then waits until the kernel has lost the names that have
//! changed, and the token can leave at once.
//!
//! Invariants:
//! - A record lasts until the kernel has lost its name, or the name has expired. The mount state
//!   mirrors the records.
//! - While a barrier is shut, the kernel gets no new name in its directory.
//! - A name can change only after this node has given up its inode's token. From then on it is a
//!   *suspect*. A missing name has no inode, and always is one.
//!
//! Excludes: which replies are outdated (`cached`), the expired names of directories (`tree`), and
//! the wait at a barrier (`requests::names::name_barrier`).

pub(crate) mod departures;
pub(crate) mod tree;

use crate::mount_state::{CachedName, MountState, Slot};
use departures::Departures;
use foldhash::{HashMap, HashSet};
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tree::Tree;

/// A thread has processed its reply after this time, even on an overloaded machine. The kernel
/// counts a lifetime from then on, in ticks of up to 10 ms.
pub(crate) const LATE: Duration = Duration::from_millis(240);
/// The longest lifetime that a node's lease allows.
pub(crate) const LIFETIME_MAX: Duration = Duration::from_secs(1);
/// After a revocation the kernel gets no new names in the directory for this long. Another node
/// probably goes on changing it.
const SHARED: Duration = Duration::from_secs(2);

pub(crate) type Name = Arc<[u8]>;

/// The inode that a name leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) node: u64,
    pub(crate) generation: u64,
    pub(crate) is_directory: bool,
}

impl Target {
    pub(crate) const MISSING: Target = Target {
        node: 0,
        generation: 0,
        is_directory: false,
    };
}

/// The daemon's last answer to the kernel about a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) target: Target,
    /// When the last reply with this name left.
    pub(crate) sent: Instant,
    /// When the name has certainly expired.
    pub(crate) until: Instant,
    slot: Option<Slot>,
}

/// A number that orders revocations and changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Event(u64);

/// A change by this mount that has made a cached name wrong. The kernel corrects the name when its
/// thread gets the reply, and holds the directory's lock until then. Another node can see the
/// change sooner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OwnChange {
    event: Event,
    pub(crate) name: Name,
    /// When the kernel has certainly processed the reply; `None` while the change runs.
    until: Option<Instant>,
}

/// The work that opens a name barrier. The sender's end tells the waiters that it is over.
#[derive(Clone, Debug)]
pub(crate) struct Check {
    pub(crate) since: Instant,
    pub(crate) over: watch::Receiver<()>,
}

/// The state of a name barrier, for a request that has to pass it.
#[derive(Debug)]
pub(crate) enum NameBarrier {
    Open,
    /// The name barrier has shut at this event, and nobody works on it.
    Unchecked(Event),
    Checking(Check),
}

#[derive(Debug, Default)]
struct Directory {
    records: HashMap<Name, Record>,
    suspects: HashSet<Name>,
    /// The name barrier is shut while `shut` is later than `checked`.
    shut: Event,
    checked: Event,
    check: Option<Check>,
    own_change: Option<OwnChange>,
    shared_until: Option<Instant>,
    /// No record needs a sweep before this time.
    sweep_at: Option<Instant>,
}

impl Directory {
    fn is_shut(&self) -> bool {
        self.shut > self.checked
    }

    fn own_change(&self, now: Instant) -> Option<&OwnChange> {
        self.own_change
            .as_ref()
            .filter(|change| change.until.is_none_or(|until| now < until))
    }

    fn is_shared(&self, now: Instant) -> bool {
        self.shared_until.is_some_and(|until| now < until)
    }

    fn revoke(&mut self, now: Instant, event: Event) {
        if !self.records.is_empty() || self.own_change(now).is_some() {
            self.shut = event;
        }
        self.shared_until = Some(now + SHARED);
    }
}

/// The cached names of one mount.
#[derive(Debug, Default)]
pub(crate) struct Names {
    directories: HashMap<u64, Directory>,
    /// The directories and names that lead to each inode.
    places: HashMap<u64, SmallVec<(u64, Name), 1>>,
    pub(crate) tree: Tree,
    pub(crate) departures: Departures,
    last: Event,
    mount_state: Arc<MountState>,
}

impl Names {
    pub(crate) fn new(mount_state: Arc<MountState>) -> Names {
        Names {
            tree: Tree::new(mount_state.clone()),
            mount_state,
            ..Names::default()
        }
    }

    fn next_event(&mut self) -> Event {
        self.last.0 += 1;
        self.last
    }

    pub(crate) fn is_shut(&self, directory: u64) -> bool {
        self.directories
            .get(&directory)
            .is_some_and(Directory::is_shut)
    }

    /// Whether threads must ask for a directory's attributes, and so pass its barriers.
    pub(crate) fn has_barrier(&self, directory: u64) -> bool {
        self.is_shut(directory) || self.tree.is_shut(directory)
    }

    /// Whether the kernel may get new names in a directory.
    pub(crate) fn admits(&self, now: Instant, directory: u64) -> bool {
        self.directories
            .get(&directory)
            .is_none_or(|directory| !directory.is_shut() && !directory.is_shared(now))
    }

    /// Whether the kernel may have cached a name that leads to an inode.
    pub(crate) fn lead_to(&self, node: u64) -> bool {
        self.places.contains_key(&node)
    }

    /// A name besides this one by which the kernel may still find an inode.
    pub(crate) fn other(&self, node: u64, place: (u64, &[u8])) -> Option<(u64, Name)> {
        self.places
            .get(&node)?
            .iter()
            .find(|other| (other.0, &*other.1) != place)
            .cloned()
    }

    pub(crate) fn get(&self, directory: u64, name: &[u8]) -> Option<Record> {
        self.directories.get(&directory)?.records.get(name).copied()
    }

    /// Records a name that the kernel is about to get. `is_suspect`: its inode's token may have
    /// left already.
    pub(crate) fn tell(
        &mut self,
        now: Instant,
        place: (u64, &[u8]),
        target: Target,
        lifetime: Duration,
        is_suspect: bool,
    ) {
        let mut until = now + lifetime + LATE;
        if let Some((old, _)) = self
            .remove(place.0, place.1)
            .filter(|(old, _)| old.target == target)
        {
            // The kernel may process the older reply last.
            until = until.max(old.until);
        }

        self.insert(
            place,
            Record {
                target,
                sent: now,
                until,
                slot: None,
            },
            is_suspect,
        );
    }

    fn insert(&mut self, (directory, name): (u64, &[u8]), record: Record, is_suspect: bool) {
        let Target {
            node, is_directory, ..
        } = record.target;
        let slot = self.mount_state.note_name(&CachedName {
            directory,
            name: name.into(),
            node,
            is_directory,
        });
        let name = Name::from(name);
        let within = self.directories.entry(directory).or_default();
        if is_suspect || record.target == Target::MISSING {
            within.suspects.insert(name.clone());
        }

        if record.target != Target::MISSING {
            self.places
                .entry(node)
                .or_default()
                .push((directory, name.clone()));
        }

        within.sweep_at = Some(
            within
                .sweep_at
                .map_or(record.until, |at| at.min(record.until)),
        );
        within.records.insert(name, Record { slot, ..record });
    }

    /// Forgets a name that the kernel loses. Returns its record, and whether it was a suspect.
    pub(crate) fn remove(&mut self, directory: u64, name: &[u8]) -> Option<(Record, bool)> {
        let within = self.directories.get_mut(&directory)?;
        let record = within.records.remove(name)?;
        let is_suspect = within.suspects.remove(name);
        if let Some(places) = self.places.get_mut(&record.target.node) {
            places.retain(|place| (place.0, &*place.1) != (directory, name));
            if places.is_empty() {
                self.places.remove(&record.target.node);
            }
        }
        self.mount_state.erase_name(record.slot);
        Some((record, is_suspect))
    }

    /// Puts a record where a rename moves its name. Shuts the name barrier there unless the name
    /// `is_right` for certain.
    pub(crate) fn carry(&mut self, to: (u64, &[u8]), record: Record, is_right: bool) {
        self.insert(to, record, !is_right);
        if !is_right {
            let event = self.next_event();
            self.directories.entry(to.0).or_default().shut = event;
        }
    }

    /// Records a rename in the tree. See [`Tree::rename`].
    pub(crate) fn move_links(
        &mut self,
        places: [(u64, &[u8]); 2],
        moved: [Option<u64>; 2],
        is_calm: impl Fn(u64) -> bool,
    ) -> [Option<u64>; 2] {
        let when = (Instant::now(), self.next_event());
        self.tree.rename(when, places, moved, is_calm)
    }

    /// Call this after `Tree::tell` with a name that may be outdated already. If that moves a
    /// directory, this shuts the barrier of its new parent, and returns true.
    pub(crate) fn doubt_move(&mut self, parent: u64, node: u64) -> bool {
        let has_moved = self.tree.places_of(node).len() > 1;
        if has_moved {
            let event = self.next_event();
            self.tree.shut(Instant::now(), parent, event);
        }
        has_moved
    }

    /// Makes a name a suspect.
    pub(crate) fn suspect(&mut self, (directory, name): (u64, &[u8])) {
        if let Some(within) = self.directories.get_mut(&directory) {
            within.suspects.insert(name.into());
        }
    }

    /// This mount begins to change some names in a directory. The kernel has processed all earlier
    /// changes there.
    pub(crate) fn begin_change(&mut self, directory: u64, names: &[&[u8]]) {
        let event = self.next_event();
        if let Some(within) = self.directories.get_mut(&directory) {
            let cached = names
                .iter()
                .find_map(|name| within.records.get_key_value(*name));
            within.own_change = cached.map(|(name, _)| OwnChange {
                event,
                name: name.clone(),
                until: None,
            });
        }
    }

    pub(crate) fn end_change(&mut self, now: Instant, directory: u64) {
        if let Some(change) = self
            .directories
            .get_mut(&directory)
            .and_then(|within| within.own_change.as_mut())
        {
            change.until.get_or_insert(now + LATE);
        }
    }

    /// Another node may change an inode.
    pub(crate) fn revoke(&mut self, now: Instant, node: u64) {
        for (directory, name) in self.places.get(&node).into_iter().flatten() {
            if let Some(within) = self.directories.get_mut(directory) {
                within.suspects.insert(name.clone());
            }
        }
        let event = self.next_event();
        self.tree.revoke(now, node, event);
        if let Some(within) = self.directories.get_mut(&node) {
            within.revoke(now, event);
        }
    }

    /// Another node may read an inode. Returns whether that shuts a name barrier, because it may
    /// see a change before the kernel does.
    pub(crate) fn share(&mut self, now: Instant, node: u64) -> bool {
        let event = self.next_event();
        let within = self
            .directories
            .get_mut(&node)
            .filter(|within| within.own_change(now).is_some());
        within.map(|within| within.revoke(now, event)).is_some()
    }

    /// Anything may have changed.
    pub(crate) fn revoke_all(&mut self) {
        let event = self.next_event();
        self.tree.revoke_all(Instant::now(), event);
        for within in self.directories.values_mut() {
            within.suspects = within.records.keys().cloned().collect();
            within.shut = event;
        }
    }

    /// The kernel has forgotten an inode. So it has no name that leads there, and none below.
    pub(crate) fn forget(&mut self, node: u64) {
        let below = self
            .directories
            .get(&node)
            .into_iter()
            .flat_map(|within| within.records.keys());
        let below = below.map(|name| (node, name.clone()));
        let all: SmallVec<_, 2> = below
            .chain(self.places.get(&node).into_iter().flatten().cloned())
            .collect();
        for (directory, name) in all {
            self.remove(directory, &name);
        }

        self.directories.remove(&node);
        self.tree.forget(node);
    }

    /// Forgets the names that have expired, and the directories that need no entry.
    pub(crate) fn sweep(&mut self, now: Instant) {
        let mut expired = Vec::new();
        self.directories.retain(|directory, within| {
            if within.sweep_at.is_some_and(|at| at <= now) {
                let old = within
                    .records
                    .iter()
                    .filter(|(_, record)| record.until <= now);
                expired.extend(old.map(|(name, _)| (*directory, name.clone())));

                let next = within
                    .records
                    .values()
                    .map(|record| record.until)
                    .filter(|until| *until > now)
                    .min();
                within.sweep_at = next.map(|next| next.max(now + LIFETIME_MAX));
                within.records.shrink_to(2 * within.records.len());
                within.suspects.shrink_to(2 * within.suspects.len());
            }
            !within.records.is_empty()
                || within.check.is_some()
                || within.own_change(now).is_some()
                || within.is_shared(now)
        });
        for (directory, name) in expired {
            self.remove(directory, &name);
        }

        self.departures.sweep(now);
        self.tree.shrink();
        self.places.shrink_to(4 * self.places.len());
        self.directories.shrink_to(4 * self.directories.len());
    }

    /// The newest event. A request must wait for the revocations up to the one at its arrival.
    pub(crate) fn last(&self) -> Event {
        self.last
    }

    pub(crate) fn name_barrier(&self, directory: u64, arrival: Event) -> NameBarrier {
        match self
            .directories
            .get(&directory)
            .filter(|within| within.is_shut() && within.checked < arrival)
        {
            None => NameBarrier::Open,
            Some(Directory {
                check: Some(check), ..
            }) => NameBarrier::Checking(check.clone()),
            Some(_) => NameBarrier::Unchecked(self.last),
        }
    }

    /// The names that another node may have changed, and a change of this mount that the kernel may
    /// not know yet.
    pub(crate) fn suspects(
        &self,
        now: Instant,
        directory: u64,
    ) -> (Vec<(Name, Record)>, Option<OwnChange>) {
        let Some(within) = self.directories.get(&directory) else {
            return Default::default();
        };
        let records = within
            .suspects
            .iter()
            .filter_map(|name| Some((name.clone(), *within.records.get(name)?)));
        (
            records.filter(|(_, record)| now < record.until).collect(),
            within.own_change(now).cloned(),
        )
    }

    /// Whether the kernel may still lack a change of this mount.
    pub(crate) fn is_pending(&self, now: Instant, directory: u64, change: &OwnChange) -> bool {
        self.directories
            .get(&directory)
            .and_then(|within| within.own_change(now))
            .is_some_and(|last| last.event == change.event)
    }

    /// Notes that a check runs, unless another one does.
    pub(crate) fn begin_check(&mut self, directory: u64, check: Check) -> bool {
        let within = self
            .directories
            .get_mut(&directory)
            .filter(|within| within.check.is_none());
        within.map(|within| within.check = Some(check)).is_some()
    }

    pub(crate) fn end_check(&mut self, directory: u64) {
        if let Some(within) = self.directories.get_mut(&directory) {
            within.check = None;
        }
    }

    /// Forgets a name that the kernel has lost, unless it has got the name again since.
    pub(crate) fn lost(&mut self, directory: u64, name: &[u8], record: &Record) {
        if self.get(directory, name) == Some(*record) {
            self.remove(directory, name);
        }
    }

    /// Opens a name barrier for the revocations up to an event. The kernel has processed
    /// `own_change` as well.
    pub(crate) fn open(&mut self, directory: u64, event: Event, own_change: Option<&OwnChange>) {
        if let Some(within) = self.directories.get_mut(&directory) {
            within.checked = within.checked.max(event);
            within.own_change.take_if(|change| {
                own_change.is_some_and(|processed| processed.event == change.event)
            });
        }
    }

    /// Takes over the names in the mount state, behind shut name barriers. `generation` says what
    /// the kernel has for an inode.
    pub(crate) fn revive(&mut self, now: Instant, generation: impl Fn(u64) -> Option<u64>) {
        for (
            slot,
            CachedName {
                directory,
                name,
                node,
                is_directory,
            },
        ) in self.mount_state.names()
        {
            let target = Target {
                node,
                generation: generation(node).unwrap_or(0),
                is_directory,
            };
            // The old slot goes last, because this daemon can crash as well.
            self.tell(now, (directory, &name), target, LIFETIME_MAX, true);
            self.mount_state.erase_name(Some(slot));
        }
        self.tree.revive(generation);
        self.revoke_all();
    }
}

#[cfg(test)]
mod tests;
