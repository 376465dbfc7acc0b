//! The names that directories have just lost through renames of this kernel.
//!
//! A look-up that confirms a cached name takes no lock, so it can cross a rename. The truth would
//! then make the kernel drop the renamed entry, with all mounts below it.
//!
//! Invariant: a rename holds its directories' locks until its reply, and the look-up of a name that
//! the kernel lacks needs that lock. So only a look-up that confirms a name can overlap a rename.

use super::{LATE, Target};
use crate::kernel::cached::naming::Place;
use crate::kernel::hashed_name::HashedName;
use foldhash::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// A look-up that has crossed a rename may wait this long for its tokens.
const KEPT: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Departure {
    directory: Target,
    thread: u32,
    /// `None` while the rename runs.
    ended: Option<Instant>,
    /// When the kernel has got another inode at the name.
    replaced: Option<Instant>,
}

/// Whether a look-up is about the entry of a directory that has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Crossing {
    Sure(Target),
    /// It is if its thread confirms a name.
    Possible(Target),
}

#[derive(Debug, Default)]
pub(crate) struct Departures(HashMap<HashedName, Departure>);

impl Departures {
    pub(crate) fn begin(&mut self, (parent, name): Place<'_>, directory: Target, thread: u32) {
        let departure = Departure {
            directory,
            thread,
            ended: None,
            replaced: None,
        };
        self.0.insert(HashedName::new(parent, name), departure);
    }

    pub(crate) fn end(&mut self, now: Instant, (parent, name): Place<'_>, has_moved: bool) {
        let key = HashedName::new(parent, name);
        if let Some(departure) = self.0.get_mut(&key).filter(|last| last.ended.is_none()) {
            departure.ended = Some(now);
            if !has_moved {
                self.0.remove(&key);
            }
        }
    }

    /// Call this before the kernel gets an inode at a name.
    pub(crate) fn replace(&mut self, now: Instant, (parent, name): Place<'_>, node: u64) {
        if !self.0.is_empty()
            && let Some(departure) = self.0.get_mut(&HashedName::new(parent, name))
            && departure.directory.node != node
        {
            departure.replaced.get_or_insert(now);
        }
    }

    /// Whether a directory has lately left a name.
    pub(crate) fn has_left(&self, (parent, name): Place<'_>, directory: Target) -> bool {
        let departure = self.0.get(&HashedName::new(parent, name));
        departure.is_some_and(|departure| departure.directory == directory)
    }

    /// Judges a thread's look-up that has `arrived` at a time.
    pub(crate) fn crossing(
        &self,
        (parent, name): Place<'_>,
        thread: u32,
        arrived: Instant,
    ) -> Option<Crossing> {
        let departure = self.0.get(&HashedName::new(parent, name))?;
        let Some(ended) = departure.ended.filter(|ended| *ended <= arrived) else {
            return Some(Crossing::Sure(departure.directory));
        };
        let until = departure.replaced.unwrap_or(ended + LATE).min(ended + LATE);
        (arrived < until && thread != departure.thread)
            .then_some(Crossing::Possible(departure.directory))
    }

    pub(super) fn sweep(&mut self, now: Instant) {
        self.0
            .retain(|_, departure| departure.ended.is_none_or(|ended| now < ended + KEPT));
        self.0.shrink_to(4 * self.0.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_early_look_ups_cross_a_rename() {
        let place = (1, &b"site"[..]);
        let site = Target {
            node: 7,
            generation: 1,
            is_directory: true,
        };
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut departures = Departures::default();
        departures.begin(place, site, 100);
        departures.end(at(10), place, true);

        let crossing = |thread, ms| departures.crossing(place, thread, at(ms));
        assert_eq!(crossing(200, 5), Some(Crossing::Sure(site)));
        assert_eq!(crossing(200, 30), Some(Crossing::Possible(site)));
        assert_eq!([crossing(100, 30), crossing(200, 300)], [None; 2]);

        departures.replace(at(20), place, 8);
        assert_eq!(departures.crossing(place, 200, at(30)), None);
        departures.begin(place, site, 100);
        departures.end(at(50), place, false);
        assert_eq!(departures.crossing(place, 200, at(40)), None);
    }
}
