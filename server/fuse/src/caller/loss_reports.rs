//! Reports lost write-behind data to programs that call `syncfs`.
//!
//! Linux reports an error once to each descriptor that was open when it happened. A request does
//! not name its descriptor, but its thread leads to the process. So each process that ran at the
//! time of the loss gets one report. The first process that calls `syncfs` always gets one, even if
//! it started later: a script may call `sync -f` for its own writes. `sync(2)` cannot report
//! errors, and does not count as a report.
//!
//! Invariants:
//! - Only the newest loss is remembered: it concerns every process that an earlier one does.
//! - The list of processes that got a report is barely longer than that of running processes.
//!
//! Excludes: what `fsync` and `close` report (`lost_files`).

use super::{Thread, Ticks};
use linux::look::{IfKnown, Look};
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The list of processes may always grow to this length before exited ones are removed.
const FEW: usize = 64;

/// A process. The default stands for all processes that cannot be seen from here (in another
/// process namespace).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Process {
    id: u32,
    /// In ticks since the machine booted.
    started: u64,
}

impl Process {
    /// The process that a thread belongs to.
    fn of(thread: u32) -> Look<Process> {
        let Some(Thread(id)) = Thread(thread).process()? else {
            return Ok(None);
        };
        let stat = linux::procfs::Stat::of(id)?;
        Ok(stat.map(|stat| Process {
            id,
            started: stat.started,
        }))
    }

    /// A wrong "no" costs the process only a second report.
    fn is_there(&self) -> bool {
        Process::of(self.id).if_known().unwrap_or_default() == *self
    }
}

/// The newest loss.
#[derive(Debug)]
struct Loss {
    /// In ticks since the machine booted.
    at: u64,
    reported: BTreeSet<Process>,
    /// Exited processes are removed from `sent` when it is longer than this.
    many: usize,
}

impl Loss {
    fn new(at: u64) -> Self {
        Loss {
            at,
            reported: BTreeSet::new(),
            many: FEW,
        }
    }

    /// Whether a process still needs a report. The caller must send it now.
    fn owes(&mut self, process: Process, is_there: impl Fn(&Process) -> bool) -> bool {
        if !self.reported.is_empty() && process.started > self.at || !self.reported.insert(process)
        {
            return false;
        }
        if self.reported.len() > self.many {
            self.reported
                .retain(|reported| *reported == process || is_there(reported));
            self.many = FEW.max(2 * self.reported.len());
        }
        true
    }
}

#[derive(Debug, Default)]
pub(crate) struct Reports(Mutex<Option<Loss>>);

impl Reports {
    /// Records a loss of write-behind data.
    pub(crate) fn lose(&self) {
        *self.0.lock() = Some(Loss::new(Ticks::now().0));
    }

    /// Whether a thread that waits for everything to be durable must get an error. It counts as
    /// reported to its process from now on.
    pub(crate) async fn owes(&self, thread: u32) -> bool {
        if self.0.lock().is_none() || !Thread(thread).can_get_report().await {
            return false;
        }
        // An unknown process may not have had its report.
        let Ok(process) = Process::of(thread).map(Option::unwrap_or_default) else {
            return true;
        };
        self.0
            .lock()
            .as_mut()
            .is_some_and(|loss| loss.owes(process, Process::is_there))
    }

    /// Like `owes`, for a thread in any call. The answer stays true for its process.
    pub(crate) fn concerns(&self, thread: u32) -> bool {
        let Ok(process) = Process::of(thread).map(Option::unwrap_or_default) else {
            return self.0.lock().is_some();
        };
        self.0.lock().as_mut().is_some_and(|loss| {
            loss.owes(process, Process::is_there) || loss.reported.contains(&process)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_running_process_gets_one_report() {
        let [early, late, other] =
            [(7, 100), (8, 201), (9, 200)].map(|(id, started)| Process { id, started });
        let mut loss = Loss::new(200);
        let mut owes = |process| loss.owes(process, |_| true);
        assert_eq!(
            [early, early, late, other, other].map(&mut owes),
            [true, false, false, true, false]
        );
        assert!(
            owes(Process::default()) && !owes(Process::default()),
            "a hidden process may have been running"
        );

        let mut loss = Loss::new(200);
        let mut owes = |process| loss.owes(process, |_| true);
        assert_eq!(
            [late, late, early].map(&mut owes),
            [true, false, true],
            "the first to ask always gets a report"
        );
    }

    #[test]
    fn exited_processes_are_forgotten() {
        let mut loss = Loss::new(0);
        let process = |id| Process { id, started: 0 };
        for id in 1..10_000 {
            assert!(loss.owes(process(id), |reported| reported.id < 10));
            assert!(loss.reported.len() <= FEW + 1);
        }
        assert!((1..10).all(|id| !loss.owes(process(id), |_| true)));
    }
}
