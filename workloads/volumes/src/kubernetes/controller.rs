//! Chooses the one node that controls, and turns the changes of Kubernetes' objects into tasks
//! there.
//!
//! Two controllers can overlap after a cut. That does no harm, because each task can be repeated.

use super::api::{Answer, GONE, unless};
use super::objects::{CLAIMS, CONTENTS, VOLUMES};
use super::queue::{Queue, Task};
use super::{Driver, claims, snapshots};
use crate::{Lead, Result, clock};
use parking_lot::{Condvar, Mutex};
use serde_json::Value;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::sleep;
use std::time::Duration;

/// The pause between two tries for the lock, between two checks of it, and after a failed watch.
const STEP: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 1000 });
/// The time between two probes of the API by a node that does not control.
const PROBE: Duration = Duration::from_secs(30);
/// An API server may restart within this time. After it, the node reports a problem, and leaves the
/// lock to another.
const PATIENCE: Duration = Duration::from_secs(20);
const SWEEP: Duration = Duration::from_secs(600);
/// The time between two looks for dead machines.
const FAIL_OVER: Duration = Duration::from_secs(3);

/// Names the task that an object needs.
type Need = fn(&Value) -> Option<Task>;

/// The lasting failures, each with its beginning. They are kept apart by their sources.
#[derive(Default)]
pub(super) struct Health(std::collections::BTreeMap<&'static str, (Duration, String)>);

impl Health {
    pub(super) fn trouble(&self) -> Option<String> {
        self.0
            .values()
            .find(|(since, _)| clock::now() >= *since + PATIENCE)
            .map(|(_, why)| why.clone())
    }

    fn note(&mut self, source: &'static str, failure: Option<String>) {
        let since = self
            .0
            .remove(source)
            .map_or_else(clock::now, |(since, _)| since);
        self.0.extend(failure.map(|why| (source, (since, why))));
    }
}

/// The time for which one node controls.
#[derive(Default)]
struct Term {
    queue: Mutex<Queue>,
    has_changed: Condvar,
    is_over: AtomicBool,
}

impl Term {
    fn push(&self, task: Task) {
        self.queue.lock().push(clock::now(), task);
        self.has_changed.notify_one();
    }

    fn finish(&self, task: Task, has_failed: bool) {
        self.queue.lock().finish(clock::now(), task, has_failed);
        self.has_changed.notify_one();
    }
}

impl Driver {
    /// Controls whenever this node gets the lock. A machine without a kubelet may not reach
    /// Kubernetes, and needs no mount.
    pub(super) fn campaign(self: &Arc<Self>) {
        let mut probe_due = Duration::ZERO;
        while !self.is_stopped.load(Relaxed) {
            if !self.kubelets.is_empty() && (clock::now() < probe_due || self.is_reachable()) {
                probe_due = if clock::now() < probe_due {
                    probe_due
                } else {
                    clock::now() + PROBE
                };

                let lead = self.volumes.try_lead();
                self.health
                    .lock()
                    .note("lock", lead.as_ref().err().map(ToString::to_string));
                if let Ok(Some(lead)) = lead {
                    let term = Arc::new(Term::default());
                    let _ = self.control(&lead, &term);
                    term.is_over.store(true, Relaxed);
                    probe_due = Duration::ZERO;
                    drop(lead);
                    // The others get the first try.
                    sleep(STEP);
                }
            }
            sleep(STEP);
        }
    }

    fn is_reachable(&self) -> bool {
        let failure = self.api.probe().err().map(|error| error.to_string());
        let is_reachable = failure.is_none();
        let mut health = self.health.lock();
        health.note(VOLUMES, failure);
        // Only a controller can tell when the other lists work again.
        health
            .0
            .retain(|source, _| ![CLAIMS, CONTENTS].contains(source));
        is_reachable
    }

    fn control(self: &Arc<Self>, lead: &Lead, term: &Arc<Term>) -> Result<()> {
        let lists: [(_, Need); 3] = [
            (CLAIMS, claims::need_of_claim),
            (VOLUMES, claims::need_of_volume),
            (CONTENTS, snapshots::need),
        ];
        for (list, need) in lists
            .into_iter()
            .filter(|(list, _)| *list != CONTENTS || self.has_snapshots)
        {
            let term = term.clone();
            self.spawn(move |driver| driver.follow(&term, list, need))?;
        }

        log("this node controls the volumes of Kubernetes");
        let mut check_due = Duration::ZERO;
        let mut sweep_due = Duration::ZERO;
        let mut fail_over_due = Duration::ZERO;
        while !self.is_stopped.load(Relaxed) {
            let now = clock::now();
            if now >= check_due {
                let is_cut_off = self
                    .health
                    .lock()
                    .0
                    .get(VOLUMES)
                    .is_some_and(|(since, _)| now >= *since + PATIENCE);
                if is_cut_off || !lead.is_held() {
                    break;
                }
                check_due = now + STEP;
            }

            if now >= sweep_due {
                term.push(Task::Sweep);
                sweep_due = now + SWEEP;
            }
            if self.fails_over && now >= fail_over_due {
                term.push(Task::FailOver);
                fail_over_due = now + FAIL_OVER;
            }

            let mut queue = term.queue.lock();
            let Some(task) = queue.start(clock::now()) else {
                term.has_changed.wait_for(&mut queue, STEP);
                continue;
            };

            drop(queue);
            let term = term.clone();
            self.spawn(move |driver| {
                let result = driver.perform(&task).map(|next| {
                    if let Some(next) = next {
                        term.push(next);
                    }
                });
                term.finish(
                    task,
                    result.inspect_err(|error| log(&error.message)).is_err(),
                );
            })?;
        }

        Ok(())
    }

    /// Returns a task that must follow.
    pub(super) fn perform(&self, task: &Task) -> Result<Option<Task>> {
        match task {
            Task::Claim {
                namespace,
                name,
                uid,
                ..
            } => self.tend_claim(namespace, name, uid),
            Task::Reclaim(name) => self.reclaim(name).map(|()| None),
            Task::Snapshots => self.tend_snapshots().map(|()| None),
            Task::FailOver => self.fail_over().map(|()| None),
            Task::Sweep => self.sweep().map(|()| None),
        }
    }

    fn follow(&self, term: &Term, list: &'static str, need: Need) {
        let mut visit = |object: &Value| {
            if list == VOLUMES {
                self.index.lock().note(object);
            }
            if let Some(task) = need(object) {
                term.push(task);
            }
        };
        let note = |failure| {
            if !term.is_over.load(Relaxed) {
                self.health.lock().note(list, failure);
            }
        };
        let mut list_and_watch = || -> Answer<()> {
            let mut version = self.api.list(list, &mut visit)?;
            while !term.is_over.load(Relaxed) {
                note(None);
                self.api.watch(list, &mut version, &mut visit)?;
                // A proxy may end each watch at once.
                sleep(STEP / 10);
            }
            Ok(())
        };

        while !term.is_over.load(Relaxed) {
            note(
                unless(GONE, list_and_watch())
                    .err()
                    .map(|error| error.to_string()),
            );
            sleep(STEP);
        }
    }
}

fn log(text: &str) {
    // `eprintln!` would panic if the log's file system were full.
    let _ = std::io::stderr()
        .write_all(format!("{}\n", text.replace(char::is_control, " ")).as_bytes());
}
