//! Decides when the watchers get their corrections.
//!
//! The truth can be ahead of the records. So a gap and a result each wait for the records that were
//! on their way. They wait for no later ones, because a busy mount may never catch up.
//!
//! Nothing happens while an absent node may return with its changes. A watcher that answers
//! a correction with a listing would cost the node these changes.

use super::inspect::{self, STEP_MAX, Seen, Sweep};
use super::scans::Scans;
use super::select::NO_DIRECTORY;
use crate::event_state::reported::{Finding, Gap, Report, Reported};
use crate::mount_state::Concern;
use crate::requests::context::Context;
use cluster::NodeId;
use fs::Time;
use fs::feed::{Change, Name};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// A result waits this long. A mount that gets older records is behind.
const SETTLE: Duration = Duration::from_millis(500);
/// A sweep waits this long for the next daemon of a writer, which knows its open files again.
const RETURN_MAX: Duration = Duration::from_secs(10);
/// A writer counts as idle if it has changed nothing that is watched for this long.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// So many results get their corrections together. New records can pass between two such batches.
const RESULTS_MAX: usize = 32;

/// The results of one inspection, and the sweep that it has continued.
type Step = (Vec<Seen>, Option<Sweep>);

#[derive(Default)]
pub(super) struct Repair {
    /// All gaps whose sweep has not begun.
    gap: Option<Gap>,
    /// The writers that have not answered since their departure.
    departed: BTreeMap<NodeId, Instant>,
    /// When the mount has got each writer's last change of a watched inode.
    last_changes: BTreeMap<NodeId, Instant>,
    /// A sweep between two steps.
    sweep: Option<Sweep>,
    /// The start of the gap whose sweep has begun.
    sweeps_since: Option<Time>,
    /// At most one. It has a task of its own, because it can wait for tokens.
    step: JoinSet<Step>,
    /// The result of the last step, while it waits.
    result: Option<Step>,
    /// The results that have waited, and still need their corrections.
    due: VecDeque<Seen>,
    /// The gap whose sweep has found them.
    due_gap: Option<Gap>,
    /// The repair waits for the records that writers have made before this time.
    awaits_records_until: Option<Instant>,
    waits_until: Option<Instant>,
    /// That of the gaps which are neither swept nor noted yet.
    concern: Concern,
}

impl Repair {
    pub(super) fn add_gap(&mut self, since: Time, writer: Option<NodeId>, concern: Concern) {
        self.concern = self.concern.max(concern);
        let noticed = Instant::now();
        let gap = self.gap.get_or_insert(Gap {
            since,
            writers: BTreeSet::new(),
            first_noticed: noticed,
            noticed,
        });
        gap.since = gap.since.min(since);
        gap.writers.extend(writer);
        gap.noticed = noticed;
        self.postpone();
    }

    /// A writer's daemon has ended. Unless it returns soon, the files that it had open get no
    /// `IN_CLOSE_WRITE`, because they are most likely incomplete.
    pub(super) fn add_departure(&mut self, since: Time, writer: NodeId, concern: Concern) {
        self.add_gap(since, None, concern);
        self.departed.entry(writer).or_insert_with(Instant::now);
    }

    /// A writer's daemon has ended after its final answer. Only work that was under way can lack
    /// its record, such as a close that the kernel had not passed on. So an idle one leaves no gap.
    pub(super) fn add_shutdown(&mut self, since: Time, writer: NodeId) {
        let last_change = self.last_changes.get(&writer);
        if last_change.is_some_and(|at| at.elapsed() < IDLE_AFTER) {
            self.add_departure(since, writer, Concern::Nobody);
        }
    }

    /// A writer has changed a watched inode.
    pub(super) fn note_change(&mut self, writer: NodeId) {
        self.last_changes.insert(writer, Instant::now());
    }

    /// A writer has a new position. The departure itself brings one too.
    pub(super) fn note_answer(&mut self, writer: NodeId, arrived: Instant) {
        if self
            .departed
            .get(&writer)
            .is_some_and(|at| arrived > *at + SETTLE)
            && let Some(gap) = &mut self.gap
        {
            self.departed.remove(&writer);
            gap.writers.insert(writer);
            self.postpone();
        }
    }

    /// A writer's records have had their events, up to one that it has made at this time.
    pub(super) fn note_progress(&mut self, made: Instant) {
        if made.elapsed() > SETTLE && Some(made) < self.awaits_records_until {
            self.waits_until = Some(Instant::now() + SETTLE);
        }
    }

    pub(super) fn postpone(&mut self) {
        self.waits_until = Some(Instant::now() + SETTLE);
        self.awaits_records_until = self.waits_until;
    }

    /// The start of the earliest gap whose events are still missing.
    pub(super) fn unswept(&self) -> Option<(Time, Concern)> {
        let waiting = self.gap.iter().map(|gap| gap.since);
        Some((waiting.chain(self.sweeps_since).min()?, self.concern))
    }

    pub(super) fn is_idle(&self) -> bool {
        let has_results = self.result.is_some() || !self.due.is_empty();
        self.step.is_empty() && !has_results && self.unswept().is_none()
    }

    /// Returns the next batch of corrections, or begins to look for some.
    pub(super) fn advance(&mut self, cx: &Arc<Context>, scans: &Scans) -> Option<Vec<Report>> {
        if let Some(Ok(result)) = self.step.try_join_next() {
            self.result = Some(result);
            self.postpone();
        }
        if self.waits_until > Some(Instant::now()) || cx.fs.disk().expects_return() {
            return None;
        }

        if let Some(result) = self.result.take() {
            self.accept(cx, scans, result);
        }
        if self.due.is_empty() {
            if self.step.is_empty() {
                self.begin_step(cx, scans);
            }
            return None;
        }

        let count = self.due.len().min(RESULTS_MAX);
        let seen = Vec::from_iter(self.due.drain(..count));
        Some(corrections(cx, &seen, self.due_gap.as_ref()))
    }

    /// Makes a result due, and tells `status` of a gap that may leave a watcher wrong.
    fn accept(&mut self, cx: &Context, scans: &Scans, (seen, sweep): Step) {
        self.due_gap = sweep.as_ref().map(|sweep| sweep.gap.clone());
        if let Some(sweep) = sweep {
            let is_missed = match self.concern {
                Concern::Nobody => false,
                Concern::Some => concerns_watcher(cx, &seen, scans),
                Concern::All => !scans.outdated().is_empty(),
            };
            if is_missed {
                cx.event_counters.gap();
            }
            if is_missed || sweep.is_done() && self.gap.is_none() {
                self.concern = Concern::Nobody;
            }
            self.sweep = Some(sweep).filter(|sweep| !sweep.is_done());
        }
        self.due = seen.into();
    }

    fn begin_step(&mut self, cx: &Arc<Context>, scans: &Scans) {
        self.departed.retain(|_, at| at.elapsed() < RETURN_MAX);
        if self.sweep.is_none()
            && self.departed.is_empty()
            && let Some(gap) = &self.gap
            && let Some(watches) = scans.try_covering(gap.noticed)
        {
            self.sweep = self.gap.take().map(|gap| Sweep::new(cx, gap, &watches));
        }
        self.sweeps_since = self.sweep.as_ref().map(|sweep| sweep.gap.since);

        let suspects = cx.reported.lock().take_suspects(STEP_MAX);
        let misreported = cx.reported.lock().take_misreported();
        let mut sweep = self.sweep.take();
        if suspects.is_empty() && misreported.is_empty() && sweep.is_none() {
            return;
        }

        let cx = cx.clone();
        self.step.spawn(async move {
            let mut seen = inspect::recheck(&cx, suspects).await;
            seen.extend(inspect::revisit(&cx, misreported).await);
            if let Some(sweep) = &mut sweep {
                sweep.step(&cx, &mut seen).await;
            }
            find_open_files(&cx, &mut seen, sweep.as_ref().map(|sweep| &sweep.gap)).await;
            (seen, sweep)
        });
    }
}

/// Whether an inode with a known watch has changed. Most gaps concern nobody.
fn concerns_watcher(cx: &Context, all: &[Seen], scans: &Scans) -> bool {
    let watches = scans.outdated();
    all.iter().any(|seen| match seen {
        Seen::Changed { file, .. } | Seen::Gone(file) => {
            watches.is_surely_watched(cx.identity.node(file.ino))
        }
        Seen::Suspect(..) | Seen::Newer { .. } => false,
    })
}

/// A watcher takes a closed file for complete, so a running upload must get no such event.
async fn find_open_files(cx: &Context, all: &mut [Seen], gap: Option<&Gap>) {
    for seen in all {
        let last = changes(&cx.reported.lock(), seen, gap).pop();
        let Some(Change::Close { file, .. }) = last else {
            continue;
        };
        if let Seen::Suspect(_, Finding { is_open, .. })
        | Seen::Newer {
            finding: Finding { is_open, .. },
            ..
        }
        | Seen::Changed { is_open, .. } = seen
        {
            *is_open = inspect::is_open_elsewhere(cx, file).await;
        }
    }
}

fn changes(reported: &Reported, seen: &Seen, gap: Option<&Gap>) -> Vec<Change> {
    match (seen, gap) {
        (Seen::Suspect(suspect, finding), _) => reported.recheck(*suspect, finding),
        (Seen::Newer { born, finding }, Some(gap)) => reported.sweep(gap, *born, finding),
        (Seen::Newer { .. }, None) => Vec::new(),
        (&Seen::Changed { file, is_open }, _) => reported.changed_inode(file, is_open),
        (&Seen::Gone(file), _) => {
            let at = Name {
                dir: NO_DIRECTORY,
                name: Vec::new(),
                changed: Time::default(),
            };
            vec![Change::Delete { file, at }]
        }
    }
}

fn corrections(cx: &Context, all: &[Seen], gap: Option<&Gap>) -> Vec<Report> {
    let mut reports = Vec::new();
    for seen in all {
        let mut reported = cx.reported.lock();
        let at = Instant::now();
        for change in changes(&reported, seen, gap) {
            let report = Report {
                change,
                at,
                writer: None,
            };
            // A recheck and the sweep may have found the same name.
            reported.echoed(&report, at);
            reports.push(report);
        }
    }
    reports
}
