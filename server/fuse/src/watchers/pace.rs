//! Merges the repeated writes, closes and changes of attributes of a file. Pure.
//!
//! The echo of such an event can take the file's token from its writer, which must then flush. A
//! script that appends with `>>` would pay that for each line. So the first event of each kind is
//! raised at once, and its repeats wait for the end of the period, where the last stands for all.
//!
//! Invariants:
//! - The last events of one file keep their order, and come before the next change of its names.
//! - The table has only the files that have had an event in this period or at its start.

use crate::echo::Event;
use foldhash::HashMap;
use fs::feed::{Change, File};
use std::time::Duration;

/// The shortest period.
pub(super) const PERIOD: Duration = Duration::from_millis(100);
const PERIOD_MAX: Duration = Duration::from_secs(1);
/// A period lasts so many times as long as the echoes at its start, during which writers may wait.
const PERIOD_PER_ECHO_TIME: u32 = 9;
/// The last events of a file may fail so often.
const FAILURES_MAX: u32 = 50;

/// The length of a period whose first echoes have taken this long.
pub(super) fn period_after(echo_time: Duration) -> Duration {
    (echo_time * PERIOD_PER_ECHO_TIME).clamp(PERIOD, PERIOD_MAX)
}

/// Whether a change leaves all names as they are, so that its events can merge.
pub(super) fn is_paced(change: &Change) -> bool {
    matches!(
        change,
        Change::Modify { .. } | Change::Attrib { .. } | Change::Close { .. }
    )
}

#[derive(Debug, Default)]
struct BusyFile {
    /// The different events that it has had since it became busy.
    known: Vec<Event>,
    /// Those that have come again, in the order of their last repeats.
    waiting: Vec<Event>,
    failures: u32,
}

impl BusyFile {
    fn wait(&mut self, event: Event) {
        self.waiting.retain(|earlier| *earlier != event);
        self.waiting.push(event);
    }
}

#[derive(Debug, Default)]
pub(super) struct Pace(HashMap<File, BusyFile>);

impl Pace {
    /// Takes the events of a change. Adds those that are due to `due`.
    pub(super) fn pass(&mut self, change: &Change, events: Vec<Event>, due: &mut Vec<Event>) {
        if !is_paced(change) {
            let other = match change {
                Change::Move { replaced, .. } => *replaced,
                Change::Exchange { other, .. } => Some(*other),
                _ => None,
            };
            for file in other.into_iter().chain([change.file()]) {
                due.extend(self.0.remove(&file).unwrap_or_default().waiting);
            }
            due.extend(events);
            return;
        }

        let busy = self.0.entry(change.file()).or_default();
        busy.failures = 0;
        for event in events {
            busy.wait(event.clone());
            if !busy.known.contains(&event) {
                busy.known.push(event);
                due.append(&mut busy.waiting);
            }
        }
    }

    /// Takes the events of a batch in which some of a file's have failed, and keeps that file's for
    /// the next period. Returns false if they have failed too often.
    pub(super) fn repeat(&mut self, file: File, batch: &[Event]) -> bool {
        let Some(busy) = self.0.get_mut(&file) else {
            return true;
        };
        busy.failures += 1;
        if busy.failures >= FAILURES_MAX {
            return false;
        }

        let later = std::mem::take(&mut busy.waiting);
        for event in batch.iter().chain(&later) {
            if busy.known.contains(event) {
                busy.wait(event.clone());
            }
        }
        true
    }

    /// Begins the next period. Returns the events that have waited.
    pub(super) fn next_period(&mut self) -> Vec<Event> {
        self.0.retain(|_, busy| !busy.waiting.is_empty());
        self.0
            .values_mut()
            .flat_map(|busy| std::mem::take(&mut busy.waiting))
            .collect()
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.0.values().any(|busy| !busy.waiting.is_empty())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::echo::EventPlace;
    use fs::feed::Name;
    use fs::{FileKind, Ino, Time};

    const FILE: File = File {
        ino: Ino(5),
        generation: 1,
        kind: FileKind::File,
    };
    const MODIFY: Event = Event::Modify {
        inode: FILE,
        place: None,
    };
    const CLOSE: Event = Event::Close {
        inode: FILE,
        place: None,
    };

    fn write(pace: &mut Pace, times: usize) -> Vec<Event> {
        let change = Change::Modify {
            file: FILE,
            links: Vec::new(),
        };
        let mut due = Vec::new();
        for _ in 0..times {
            pace.pass(&change, vec![MODIFY], &mut due);
        }
        due
    }

    fn close(pace: &mut Pace) -> Vec<Event> {
        let change = Change::Close {
            file: FILE,
            links: Vec::new(),
        };
        let mut due = Vec::new();
        pace.pass(&change, vec![CLOSE], &mut due);
        due
    }

    fn append(pace: &mut Pace, lines: usize) -> Vec<Event> {
        let mut due = Vec::new();
        for _ in 0..lines {
            due.extend(write(pace, 1));
            due.extend(close(pace));
        }
        due
    }

    #[test]
    fn each_period_has_one_write() {
        let mut pace = Pace::default();
        assert_eq!(write(&mut pace, 9), [MODIFY]);
        assert_eq!(pace.next_period(), [MODIFY]);
        assert_eq!(write(&mut pace, 9), []);
        assert_eq!(pace.next_period(), [MODIFY]);
        assert_eq!(pace.next_period(), []);
        assert!(pace.is_idle());
    }

    #[test]
    fn failed_writes_repeat_for_a_while() {
        let mut pace = Pace::default();
        write(&mut pace, 1);
        for _ in 1..FAILURES_MAX {
            assert!(pace.repeat(FILE, &[MODIFY]));
            assert_eq!(pace.next_period(), [MODIFY]);
        }
        assert!(!pace.repeat(FILE, &[MODIFY]));
        assert_eq!(pace.next_period(), []);
    }

    #[test]
    fn a_close_follows_the_last_write() {
        let mut pace = Pace::default();
        let mut due = write(&mut pace, 3);
        due.extend(close(&mut pace));
        assert_eq!(due, [MODIFY, MODIFY, CLOSE]);
        assert!(!pace.has_waiting());
    }

    #[test]
    fn appends_keep_their_first_and_last_events() {
        let mut pace = Pace::default();
        assert_eq!(append(&mut pace, 9), [MODIFY, CLOSE]);
        assert_eq!(pace.next_period(), [MODIFY, CLOSE]);

        assert_eq!(append(&mut pace, 9), []);
        assert_eq!(write(&mut pace, 1), []);
        assert_eq!(pace.next_period(), [CLOSE, MODIFY], "the file is open");
    }

    #[test]
    fn failed_events_precede_later_ones() {
        let mut pace = Pace::default();
        let failed = append(&mut pace, 1);
        write(&mut pace, 1);
        assert!(pace.repeat(FILE, &failed));
        assert_eq!(pace.next_period(), [CLOSE, MODIFY]);
    }

    #[test]
    fn waiting_events_precede_a_removal() {
        let mut pace = Pace::default();
        append(&mut pace, 2);
        let at = Name {
            dir: FILE,
            name: Vec::new(),
            changed: Time::default(),
        };
        let place = EventPlace {
            directory: FILE,
            name: Vec::new(),
        };
        let removal = Event::Delete { inode: FILE, place };

        let mut due = Vec::new();
        let change = Change::Delete { file: FILE, at };
        pace.pass(&change, vec![removal.clone()], &mut due);
        assert_eq!(due, [MODIFY, CLOSE, removal]);
        assert!(pace.is_idle());
    }
}
