//! Runs the online collector of file systems, on request. `sweep` runs it without one.
//!
//! Invariants: a file system has at most one run in the whole cluster, which holds a token for it.
//! A run continues when the client that started it disconnects.
//!
//! Excludes: deciding what counts as garbage (`fs::upkeep::gc`).

pub(super) mod sweep;

use crate::base::questions::GcReply;
use crate::base::task_locks::{busy, lock_collector};
use crate::base::{Answers, in_full};
use crate::space::SpaceTopic;
use cluster::watch;
use failure::{Failure, Outcome, bail};
use fs::upkeep::gc::{GcOptions, GcReport};
use parking_lot::Mutex;
use reports::answer::{Answer, TaskAction, TaskReport, TaskState};
use reports::check::summary;
use reports::events::Kind;
use reports::status::SCHEMA_VERSION;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The current or last run on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    /// The name of the file system. It is empty before the first run.
    fs: String,
    running: bool,
    dry_run: bool,
    /// Whether an administrator has asked the run to stop.
    stop: bool,
    /// Whether a copy was stale when the run began, so that it spares some leaked blocks.
    has_older_copy: bool,
    report: GcReport,
    failed: Option<String>,
}

/// The collector of one node. It has one run at a time.
#[derive(Default)]
pub(super) struct Collector {
    state: watch::Sender<State>,
    /// Keeps a second run from starting while one is starting.
    starting: Mutex<()>,
    /// The state of the automatic sweep of each file system, in words.
    sweeps: Mutex<BTreeMap<String, String>>,
}

/// Describes a run for `pulsar gc`.
fn report(state: &State) -> TaskReport {
    let has_never_run = state.fs.is_empty();
    let (found, mut lines) = if has_never_run {
        (0, Vec::new())
    } else {
        summary(&state.fs, &state.report, state.dry_run)
    };
    if state.has_older_copy {
        lines.push(format!(
            "{}: a copy is stale, so garbage collection keeps the old versions of overwritten \
             blocks until that copy has caught up",
            state.fs
        ));
    }
    lines.extend(state.failed.iter().cloned());
    TaskReport {
        schema_version: SCHEMA_VERSION,
        task: "gc".into(),
        state: match state {
            State { running: true, .. } => TaskState::Running,
            State {
                failed: Some(_), ..
            } => TaskState::Failed,
            State { stop: true, .. } => TaskState::Stopped,
            _ if has_never_run => TaskState::Idle,
            _ => TaskState::Done,
        },
        done: state.report.swept,
        total: state.report.blocks,
        found,
        repaired: if state.dry_run { 0 } else { found },
        lines,
    }
}

/// Merges the reports of all nodes into one. It shows a running collector if there is one. `None`
/// stands for a node that did not answer.
fn of_all(nodes: impl Iterator<Item = (String, Option<TaskReport>)>) -> TaskReport {
    let mut lines = Vec::new();
    let mut shown: Option<TaskReport> = None;
    for (name, report) in nodes {
        let Some(report) = report else {
            lines.push(format!("{name}: no answer"));
            continue;
        };

        if report.state == TaskState::Idle && report.lines.is_empty() {
            lines.push(format!("{name}: no run since its daemon started"));
        } else {
            lines.push(format!(
                "{name}: {}; {}",
                report.state,
                report.lines.join("; ")
            ));
        }

        if shown
            .as_ref()
            .is_none_or(|shown| shown.state < report.state)
        {
            shown = Some(report);
        }
    }

    let idle = TaskReport {
        schema_version: SCHEMA_VERSION,
        task: "gc".into(),
        ..TaskReport::default()
    };
    TaskReport {
        lines,
        ..shown.unwrap_or(idle)
    }
}

impl Collector {
    /// Stops a run after its current step.
    fn stop(&self) {
        self.state.send_if_modified(|state| {
            let must_stop = state.running && !state.stop;
            if must_stop {
                state.stop = true;
            }
            must_stop
        });
    }

    /// The state of the last run, and of the automatic sweeps.
    fn report(&self) -> TaskReport {
        let mut report = report(&self.state.borrow());
        report.lines.extend(self.sweeps.lock().values().cloned());
        report
    }
}

impl SpaceTopic {
    /// Carries out `pulsar gc`. After a start it reports the progress until the run ends. If the
    /// client disconnects, the run continues.
    ///
    /// # Errors
    /// If there is no such file system, or a run is in progress.
    pub async fn gc(
        self: &Arc<Self>,
        name: &str,
        action: TaskAction,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<TaskReport> {
        // The collector may run on any node.
        if action != TaskAction::Start {
            let replies = self.base.ask_all::<GcReply>(action).await.into_iter();
            let reports = replies.map(|(node, reply)| (node, reply.map(|reply| reply.gc)));
            return Ok(of_all(reports));
        }

        let run = Box::pin(self.follow_run(name, dry_run, answers));
        let run = self.damage.explaining_outage(name, answers, run);
        self.base.explaining(answers, |_| true, run).await
    }

    /// Starts a run, and sends its progress to the client until it ends.
    async fn follow_run(
        self: &Arc<Self>,
        name: &str,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<TaskReport> {
        let mut states = self.collector.state.subscribe();
        let topic = self.clone();
        let name = name.to_owned();
        in_full(async move { topic.start_collector(&name, dry_run).await }).await?;
        loop {
            let state = states.borrow_and_update().clone();
            if !state.running {
                return Ok(report(&state));
            }

            let progress = Answer::Progress {
                text: state.fs,
                done: state.report.swept,
                total: state.report.blocks,
            };

            // A slow client may miss steps, but not the end.
            let _ = answers.try_send(progress);
            states
                .changed()
                .await
                .map_err(|_| Failure::new("the daemon is stopping"))?;
        }
    }

    /// Starts a run in the background. An empty `name` stands for the only file system.
    ///
    /// # Errors
    /// If there is no such file system, or a run is in progress.
    async fn start_collector(self: &Arc<Self>, name: &str, dry_run: bool) -> Outcome<()> {
        let known = Vec::from_iter(
            self.base
                .config()
                .filesystems
                .values()
                .map(|fs| fs.name.clone()),
        );
        let name = match (name, &known[..]) {
            ("", [only]) => only.clone(),
            ("", []) => bail!("there is no file system; make one with 'pulsar mkfs NAME'"),
            ("", _) => bail!("there are several file systems; name one"),
            _ => name.to_owned(),
        };
        let (id, fs) = self.mounts.filesystem_until_revert(&name).await?;
        {
            let _starting = self.collector.starting.lock();
            if self.collector.state.borrow().running {
                return Err(busy(&name));
            }
            self.collector.state.send_replace(State {
                fs: name.clone(),
                running: true,
                dry_run,
                has_older_copy: fs.disk().has_older_copy(),
                ..State::default()
            });
        }

        let tokens = lock_collector(&fs, id, &name).await.inspect_err(|_| {
            self.collector
                .state
                .send_modify(|state| state.running = false);
        });
        if tokens.is_err() && !self.base.is_in_majority() {
            bail!(
                "cannot start garbage collection: this node has no majority; see 'pulsar status'"
            );
        }

        let tokens = tokens?;
        let collector = self.collector.clone();
        let weak = Arc::downgrade(self);
        self.base.spawn(async move {
            let _tokens = tokens;
            let options = GcOptions {
                dry_run,
                ..GcOptions::default()
            };
            // Publishes the progress, and returns whether the run continues.
            let mut progress = |report: &GcReport| {
                collector.state.send_modify(|state| state.report = *report);
                !collector.state.borrow().stop
            };
            let done = fs
                .for_purpose(sld::Purpose::Upkeep)
                .collect(options, &mut progress)
                .await;

            collector.state.send_modify(|state| {
                state.running = false;
                match &done {
                    Ok(report) => state.report = *report,
                    Err(error) => state.failed = Some(format!("{name}: {error}")),
                }
            });

            if let Some(topic) = weak.upgrade() {
                let report = report(&collector.state.borrow());
                let text = format!("collector: {}; {}", report.state, report.lines.join("; "));
                topic.base.events().add(Kind::Task, done.is_err(), text);
            }
        });
        Ok(())
    }

    /// The state of this node's last run of the collector, and of its sweeps.
    pub fn collector_report(&self) -> TaskReport {
        self.collector.report()
    }

    /// Stops this node's run of the collector, if there is one.
    pub(crate) fn stop_collector(&self) {
        self.collector.stop();
    }

    /// Answers `pulsar gc status` or `pulsar gc stop` of any node.
    pub(crate) fn answer_gc(&self, action: TaskAction) -> GcReply {
        if action == TaskAction::Stop {
            self.collector.stop();
        }
        GcReply {
            gc: self.collector.report(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ran(running: bool, failed: Option<&str>, swept: u64) -> TaskReport {
        let report_of = GcReport {
            swept,
            ..GcReport::default()
        };
        let failed = failed.map(String::from);
        report(&State {
            fs: "data".into(),
            running,
            report: report_of,
            failed,
            ..State::default()
        })
    }

    #[test]
    fn status_combines_all_nodes() {
        let idle = report(&State::default());
        let names = || ["n1", "n2", "n3"].map(String::from).into_iter();
        let all = of_all(names().zip([Some(idle.clone()), Some(ran(true, None, 7)), None]));
        assert_eq!((all.state, all.done), (TaskState::Running, 7));
        assert_eq!(
            (&*all.lines[0], &*all.lines[2]),
            ("n1: no run since its daemon started", "n3: no answer")
        );
        assert!(all.lines[1].starts_with("n2: running; data: "));

        let all = of_all(names().zip([
            Some(ran(false, None, 5)),
            Some(ran(false, Some("no"), 1)),
            Some(idle.clone()),
        ]));
        assert_eq!(all.state, TaskState::Failed);
        assert_eq!(
            of_all(names().zip([Some(idle.clone()), None, Some(idle)])).state,
            TaskState::Idle
        );
    }

    #[test]
    fn only_a_running_collector_is_stopped() {
        let collector = Collector::default();
        collector.stop();
        assert_eq!(collector.report().state, TaskState::Idle);
    }
}
