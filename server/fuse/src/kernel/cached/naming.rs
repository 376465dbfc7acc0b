//! Joins the record of names to that of inodes.
//!
//! Invariant: a revocation holds the lock of the names throughout. So a reply either sees the
//! revocation, or its name is in the record when the revocation looks.

use super::{KernelCache, Moment};
use crate::kernel::names::{Names, Target};
use parking_lot::MutexGuard;
use std::time::Duration;
use tokio::time::Instant;

/// A directory, and a name in it.
pub(crate) type Place<'a> = (u64, &'a [u8]);

/// Guard for a running change of names.
#[derive(Debug)]
pub(crate) struct Renaming<'a>(&'a KernelCache, [u64; 2]);

impl Drop for Renaming<'_> {
    fn drop(&mut self) {
        let mut names = self.0.names();
        let now = Instant::now();
        for directory in &self.1 {
            names.end_change(now, *directory);
        }
    }
}

/// Guard for a running rename, which may take directories from their names.
#[derive(Debug)]
pub(crate) struct Departing<'a> {
    cache: &'a KernelCache,
    places: &'a [Place<'a>],
    pub(crate) has_moved: bool,
}

impl Drop for Departing<'_> {
    fn drop(&mut self) {
        let mut names = self.cache.names();
        for place in self.places {
            names.departures.end(Instant::now(), *place, self.has_moved);
        }
    }
}

impl KernelCache {
    pub(crate) fn names(&self) -> MutexGuard<'_, Names> {
        self.names.lock()
    }

    /// Whether the kernel knows an inode, and nothing has revoked or overtaken it since `start`.
    pub(crate) fn is_undisturbed(&self, start: Moment, ino: u64) -> bool {
        self.shard(ino)
            .lock()
            .get(&ino)
            .is_some_and(|inode| inode.revoked <= start.0)
    }

    /// Call this before a name is sent, and after `record` of its inode. Returns how long the
    /// kernel may cache it, at most `ttl`.
    pub(crate) fn record_name(
        &self,
        start: Moment,
        place: Place<'_>,
        target: Target,
        ttl: Duration,
    ) -> Duration {
        let mut names = self.names();
        let now = Instant::now();
        let is_suspect = target == Target::MISSING || !self.is_undisturbed(start, target.node);
        // A rename of this kernel may have overtaken the reply, which then moves nothing back.
        let is_overtaken = names.departures.has_left(place, target)
            && names.tree.holder(place).is_none()
            && !self.is_undisturbed(start, place.0);
        if target.is_directory && !is_overtaken {
            names.tree.tell(place, target, is_suspect);
        }
        if target != Target::MISSING {
            names.departures.replace(now, place, target.node);
        }

        if ttl.is_zero() || !names.admits(now, place.0) || !self.is_undisturbed(start, place.0) {
            // The next daemon would revive an expired record, and take this name for the wrong one.
            if names
                .get(place.0, place.1)
                .is_some_and(|old| old.until <= now)
            {
                names.remove(place.0, place.1);
            }
            return Duration::ZERO;
        }

        names.tell(now, place, target, ttl, is_suspect);
        ttl
    }

    /// Hold this guard while a thread changes these names. A change of one name passes it twice.
    pub(crate) fn change_names(&self, from: Place<'_>, to: Place<'_>) -> Renaming<'_> {
        let mut names = self.names();
        if from.0 == to.0 {
            names.begin_change(from.0, &[from.1, to.1]);
        } else {
            for (directory, name) in [from, to] {
                names.begin_change(directory, &[name]);
            }
        }
        Renaming(self, [from.0, to.0])
    }

    /// Hold this guard while a thread moves the inodes at these names, until just before the reply.
    pub(crate) fn depart<'a>(&'a self, thread: u32, places: &'a [Place<'a>]) -> Departing<'a> {
        let mut names = self.names();
        for place in places {
            if let Some(directory) = names.tree.holder(*place) {
                names.departures.begin(*place, directory, thread);
            }
        }
        Departing {
            cache: self,
            places,
            has_moved: false,
        }
    }

    /// Records a rename, upon whose reply the kernel moves its names with their lifetimes. `moved`
    /// has the inodes that have really moved, there and back. Returns the directories whose
    /// attributes must be invalidated.
    pub(crate) fn record_rename(
        &self,
        start: Moment,
        thread: u32,
        places: [Place<'_>; 2],
        moved: [Option<u64>; 2],
    ) -> [Option<u64>; 2] {
        let mut names = self.names();
        let [from, to] = places;
        let is_calm = places.map(|(directory, _)| self.is_undisturbed(start, directory));
        let mut invalid =
            places.map(|(directory, _)| self.overtake(directory, thread).then_some(directory));
        let records = places.map(|(directory, name)| names.remove(directory, name));
        for (source, target, place) in [(0, 1, to), (1, 0, from)] {
            let Some(node) = moved[source] else {
                continue;
            };
            let Some((record, is_suspect)) = records[source] else {
                continue;
            };

            // A suspect is still right if no name barrier stands between the kernel and the truth.
            let is_sure = is_calm == [true; 2] && !names.is_shut(from.0) && !names.is_shut(to.0);
            let is_right = record.target.node == node && is_sure;
            names.carry(place, record, is_right);
            if is_suspect {
                names.suspect(place);
            }

            if !is_right {
                invalid[target] = Some(place.0);
            }
        }

        for (place, node) in [(to, moved[0]), (from, moved[1])] {
            if let Some(node) = node {
                names.departures.replace(Instant::now(), place, node);
            }
        }
        let shut = names.move_links(places, moved, |node| self.is_undisturbed(start, node));
        [0, 1].map(|side| invalid[side].or(shut[side]))
    }
}
