//! Follows the descent of a service's processes through each fork, however briefly a parent lives.
//!
//! Invariants:
//! - No stranger joins the family. Each birth ends the earlier meaning of its id, and a gap in the
//!   records empties the family.
//! - No step waits for a mount.
//!
//! Excludes: the reading of the records (`forks`), and the end of the processes (`escapes`).

use super::escapes::is_alive;
use super::forks::{Fork, Forks};
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// With this pause between two reads, each processor may start 20,000 threads in a second.
const READ_PAUSE: Duration = Duration::from_millis(50);
/// The number of forks in which a new member finds its earlier descendants.
const RECENT_MAX: usize = 8192;

/// Some processes with all their descendants. Pure.
#[derive(Default)]
struct Family {
    members: BTreeSet<u32>,
    /// The last forks of the whole machine.
    recent: VecDeque<Fork>,
}

fn inherit(members: &mut BTreeSet<u32>, fork: Fork) {
    if members.contains(&fork.parent) && !fork.is_thread {
        members.insert(fork.child);
    } else {
        members.remove(&fork.child);
    }
}

impl Family {
    fn note(&mut self, fork: Fork) {
        inherit(&mut self.members, fork);
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(fork);
    }

    /// Adds a process. systemd starts those of a unit, so they can fork before a look finds them.
    fn adopt(&mut self, pid: u32) {
        if self.members.contains(&pid) {
            return;
        }

        let birth = self.recent.iter().rposition(|fork| fork.child == pid);
        let mut branch = BTreeSet::from([pid]);
        for fork in self.recent.range(birth.map_or(0, |at| at + 1)..) {
            inherit(&mut branch, *fork);
        }
        self.members.append(&mut branch);
    }
}

struct State {
    forks: Forks,
    family: Family,
}

impl State {
    fn catch_up(&mut self) {
        let Some(forks) = self.forks.read() else {
            self.family = Family::default();
            return;
        };
        // The processes outside this namespace have the id 0.
        for fork in forks.into_iter().filter(|fork| fork.child != 0) {
            self.family.note(fork);
        }
    }
}

/// The family of one start.
pub(super) struct Descent(Mutex<State>);

impl Descent {
    /// Begins with an empty family. A thread reads the forks while the result exists.
    pub(super) fn follow() -> io::Result<Arc<Descent>> {
        let descent = Arc::new(Descent(Mutex::new(State {
            forks: Forks::open()?,
            family: Family::default(),
        })));

        let weak = Arc::downgrade(&descent);
        std::thread::Builder::new().spawn(move || {
            while let Some(descent) = weak.upgrade() {
                descent.0.lock().catch_up();
                std::thread::sleep(READ_PAUSE);
            }
        })?;
        Ok(descent)
    }

    /// Adds processes that belong to the service at this moment.
    pub(super) fn adopt(&self, pids: impl IntoIterator<Item = u32>) {
        let mut state = self.0.lock();
        state.catch_up();
        for pid in pids {
            state.family.adopt(pid);
        }
    }

    /// The members that may still run, without those that the caller knows.
    pub(super) fn others(&self, known: &BTreeSet<u32>) -> Vec<u32> {
        let mut ended = self.members_except(known);
        ended.retain(|pid| matches!(is_alive(*pid), Ok(false)));

        // A member may have forked just before its end.
        let mut state = self.0.lock();
        state.catch_up();
        for pid in &ended {
            state.family.members.remove(pid);
        }
        drop(state);
        self.members_except(known)
    }

    fn members_except(&self, known: &BTreeSet<u32>) -> Vec<u32> {
        let state = self.0.lock();
        state.family.members.difference(known).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note_all(family: &mut Family, births: &[(u32, u32)]) {
        for &(parent, child) in births {
            family.note(Fork {
                parent,
                child,
                is_thread: false,
            });
        }
    }

    #[test]
    fn a_reused_id_leaves_the_family() {
        let mut family = Family::default();
        family.adopt(10);
        note_all(&mut family, &[(10, 11), (11, 12), (1, 11), (11, 13)]);
        assert_eq!(family.members, [10, 12].into());

        family.note(Fork {
            parent: 13,
            child: 12,
            is_thread: true,
        });
        assert_eq!(family.members, [10].into());
    }

    #[test]
    fn an_adoption_reaches_back_to_the_birth() {
        let mut family = Family::default();
        note_all(&mut family, &[(10, 5), (1, 10), (10, 11), (11, 12), (5, 6)]);
        family.adopt(10);
        assert_eq!(family.members, [10, 11, 12].into());
    }
}
