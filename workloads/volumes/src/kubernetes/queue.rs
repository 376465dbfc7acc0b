//! The tasks of the controller, and the time of each. It does no I/O.
//!
//! Invariants:
//! - No task runs twice at a time. One that comes again while it runs, runs again afterwards.
//! - Copies never take all threads.

use std::collections::BTreeMap;
use std::time::Duration;

const RUNNING_MAX: usize = 6;
const COPIES_MAX: usize = 2;
/// The pause after a failure begins at a second, and doubles so often.
const DOUBLINGS_MAX: u32 = 7;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    /// Gives a claim a volume, or a larger one.
    Claim {
        namespace: String,
        name: String,
        uid: String,
        is_copy: bool,
    },
    /// Ends the PersistentVolume of this name.
    Reclaim(String),
    /// Takes and deletes the snapshots of all VolumeSnapshotContents.
    Snapshots,
    /// Compares all volumes with their PersistentVolumes.
    Sweep,
    /// Deletes the pods of dead machines.
    FailOver,
}

impl Task {
    fn is_copy(&self) -> bool {
        matches!(self, Task::Claim { is_copy: true, .. })
    }
}

#[derive(Default)]
struct Entry {
    /// `None` while it runs, unless it has come again.
    due: Option<Duration>,
    is_running: bool,
    failures: u32,
}

#[derive(Default)]
pub(super) struct Queue(BTreeMap<Task, Entry>);

impl Queue {
    pub(super) fn push(&mut self, now: Duration, task: Task) {
        let due = &mut self.0.entry(task).or_default().due;
        *due = Some(due.map_or(now, |due| due.min(now)));
    }

    /// Starts the task that has waited longest.
    pub(super) fn start(&mut self, now: Duration) -> Option<Task> {
        let running = Vec::from_iter(
            self.0
                .iter()
                .filter(|(_, entry)| entry.is_running)
                .map(|(task, _)| task.is_copy()),
        );
        let has_space = |task: &Task| {
            running.len() < RUNNING_MAX
                && !(task.is_copy()
                    && running.iter().filter(|is_copy| **is_copy).count() >= COPIES_MAX)
        };
        let is_ready = |entry: &Entry| !entry.is_running && entry.due.is_some_and(|due| due <= now);
        let (task, entry) = self
            .0
            .iter_mut()
            .filter(|(task, entry)| is_ready(entry) && has_space(task))
            .min_by_key(|(_, entry)| entry.due)?;
        entry.due = None;
        entry.is_running = true;
        Some(task.clone())
    }

    pub(super) fn finish(&mut self, now: Duration, task: Task, has_failed: bool) {
        let Entry { due, failures, .. } = self.0.remove(&task).unwrap_or_default();
        let retry = has_failed.then(|| now + Duration::from_secs(1 << failures.min(DOUBLINGS_MAX)));
        if let Some(due) = due.or(retry) {
            self.0.insert(
                task,
                Entry {
                    due: Some(due),
                    is_running: false,
                    failures: if has_failed { failures + 1 } else { 0 },
                },
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::ZERO;

    #[test]
    fn a_change_during_a_task_repeats_it() {
        let mut queue = Queue::default();
        for _ in 0..2 {
            queue.push(NOW, Task::Sweep);
            queue.start(NOW);
        }
        assert_eq!(queue.start(NOW), None);
        queue.finish(NOW, Task::Sweep, false);
        assert_eq!(queue.start(NOW), Some(Task::Sweep));
        queue.finish(NOW, Task::Sweep, false);
        assert!(queue.0.is_empty());
    }

    #[test]
    fn failures_lengthen_the_pause() {
        let mut queue = Queue::default();
        let mut starts = Vec::new();
        queue.push(NOW, Task::Sweep);
        for now in (0..400).map(Duration::from_secs) {
            if let Some(task) = queue.start(now) {
                starts.push(now.as_secs());
                queue.finish(now, task, true);
            }
        }
        assert_eq!(starts, [0, 1, 3, 7, 15, 31, 63, 127, 255, 383]);
    }

    #[test]
    fn copies_leave_space_for_others() {
        let mut queue = Queue::default();
        for n in 0..20 {
            let task = Task::Claim {
                namespace: String::new(),
                name: String::new(),
                uid: n.to_string(),
                is_copy: n < 10,
            };
            queue.push(Duration::from_secs(n), task);
        }

        let started = Vec::from_iter(
            std::iter::from_fn(|| queue.start(Duration::MAX)).map(|task| task.is_copy()),
        );
        assert_eq!(started, [true, true, false, false, false, false]);
    }
}
