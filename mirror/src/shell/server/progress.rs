//! The place and the progress of this node's resyncs. Both outlast epochs.
//!
//! A copy that is being synced gets every write, and takes part in every recovery. So a block that
//! agrees with the copies in sync keeps agreeing, and a resync can continue where the last epoch
//! has stopped it. It starts again in two cases:
//! - The copy may have missed a write, or lost one. It was not `Syncing` in some epoch, or its
//!   `Job` has changed, or its disk was opened again. The place is kept only in memory, so that
//!   includes a restart.
//! - The copies in sync may have gone back to older contents: a source was rolled back while it was
//!   away, or an older copy has replaced it. One source that has served all the time proves that
//!   neither has happened.
//!
//! Invariant: `follow` sees each epoch that recovers while this node is a member. No other epoch
//! has writes.

use crate::events::ResyncProgress;
use crate::repairs::forecast::{Rest, Speed};
use cluster::config::{Config, CopyId, MemberState};
use cluster::{DiskId, Epoch, Incarnation, Layer, MirrorId, VecMap, VecSet, View};
use parking_lot::Mutex;
use tokio::time::Instant;

/// One resync. If any of the fields changes, the copy may have missed further writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Job {
    mirror: MirrorId,
    disk: DiskId,
    copy: CopyId,
    blocks: u32,
    since: Epoch,
    incarnation: Incarnation,
    /// The epoch of the last revert. A copy that was syncing before then has abandoned writes.
    reverted: Epoch,
}

impl Job {
    /// The resync of a copy; `None` if the copy is not syncing.
    pub(crate) fn of(config: &Config, mirror: MirrorId, disk: DiskId) -> Option<Job> {
        let info = config.mirrors.get(&mirror)?;
        let copy = info.members.iter().find(|copy| copy.disk == disk)?;
        let MemberState::Syncing { since } = copy.state else {
            return None;
        };

        Some(Job {
            mirror,
            disk,
            copy: copy.map.id(),
            blocks: info.blocks,
            since,
            incarnation: incarnation_at(config, disk)?,
            reverted: config.last_revert(info.fs).epoch,
        })
    }
}

fn incarnation_at(config: &Config, disk: DiskId) -> Option<Incarnation> {
    Some(config.nodes.get(&config.node_of(disk)?)?.incarnation)
}

/// The copies of a mirror that are in sync and in service, each with the incarnation of its node.
fn sources(config: &Config, mirror: MirrorId) -> VecSet<(DiskId, Incarnation)> {
    let copies = config
        .mirrors
        .get(&mirror)
        .into_iter()
        .flat_map(|info| &info.members);
    let serving =
        copies.filter(|copy| copy.state == MemberState::InSync && config.serves(copy.disk));
    serving
        .filter_map(|copy| Some((copy.disk, incarnation_at(config, copy.disk)?)))
        .collect()
}

/// How far a resync has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResyncPosition {
    /// The blocks below this one agree with the copies in sync.
    pub agreed: u32,
    /// The blocks below this one have the contents that their tags describe. This does not depend
    /// on the sources.
    pub intact: u32,
}

#[derive(Default)]
struct Run {
    place: ResyncPosition,
    /// The sources that have served without a break since the last recovery.
    steady_sources: VecSet<(DiskId, Incarnation)>,
    copied: u64,
    /// The part of `copied` that `Attempt::finish` has returned.
    announced: u64,
    /// Differences that the running attempt has found, and not yet copied.
    pending: u64,
    /// The number of blocks in use by which the source exceeds the copy.
    lacking: u64,
    /// Whether the copy differs in nothing else.
    is_lacking_exact: bool,
    is_running: bool,
}

/// The effect of some blocks that have become durable.
#[derive(Clone, Copy, Default)]
pub(crate) struct ResyncAdvance {
    /// All blocks below this one are done.
    pub end: u32,
    /// The number of blocks that no longer differ.
    pub settled: u64,
    /// Those of them that the resync has copied.
    pub copied: u64,
    /// Those of the copied ones that are not free.
    pub in_use: u64,
}

#[derive(Default)]
struct Runs {
    epoch: Epoch,
    all: VecMap<Job, Run>,
    /// The speed of each disk with runs, up to its last step.
    speeds: VecMap<DiskId, (Speed, Instant)>,
}

impl Runs {
    /// A job's run, in a view whose mirrors have recovered. `None` in another epoch.
    fn enter(&mut self, view: &View, job: Job) -> Option<&mut Run> {
        if self.epoch != view.epoch() {
            return None;
        }

        self.speeds
            .entry(job.disk)
            .or_insert((Speed::default(), Instant::now()));
        Some(self.all.entry(job).or_insert_with(|| Run {
            steady_sources: sources(&view.config, job.mirror),
            ..Run::default()
        }))
    }

    /// A disk's speed until now, with the work since its last step.
    fn speed(&self, disk: DiskId, copied: u64, scanned: u64) -> Speed {
        match self.speeds.get(&disk) {
            Some((speed, last)) => speed.after(last.elapsed(), copied, scanned),
            None => Speed::default(),
        }
    }

    /// The work that the selected jobs have left.
    fn rest(&self, counts: impl Fn(&Job) -> bool) -> Rest {
        let mut rest = Rest::default();
        for (job, run) in self.all.iter().filter(|(job, _)| counts(job)) {
            let unscanned = u64::from(job.blocks - run.place.agreed);
            if run.is_lacking_exact {
                rest.to_copy += run.lacking.min(unscanned);
            } else {
                rest.to_copy += run.lacking.max(run.pending).min(unscanned);
                rest.to_scan += unscanned;
            }
        }
        rest
    }
}

#[derive(Default)]
pub(crate) struct Progress(Mutex<Runs>);

impl Progress {
    pub(crate) fn of(&self, job: Job) -> ResyncProgress {
        let blocks = job.blocks.into();
        let runs = self.0.lock();
        let Some(run) = runs.all.get(&job) else {
            return ResyncProgress {
                blocks,
                ..ResyncProgress::default()
            };
        };

        let waits = !run.is_running && run.place.agreed < job.blocks;
        let rest = runs.rest(|other| *other == job || (waits && other.disk == job.disk));
        let speed = runs.speed(job.disk, 0, 0);
        ResyncProgress {
            scanned: run.place.agreed.into(),
            blocks,
            found: run.copied + run.pending,
            copied: run.copied,
            rate: if run.is_running { speed.rate() } else { 0 },
            eta_s: speed.eta_s(rest).filter(|_| !run.steady_sources.is_empty()),
        }
    }

    pub(crate) fn place(&self, job: Job) -> ResyncPosition {
        let runs = self.0.lock();
        runs.all.get(&job).map(|run| run.place).unwrap_or_default()
    }

    /// Records how many blocks a copy lacks at least.
    pub(crate) fn expect(&self, view: &View, job: Job, lacking: u64, is_exact: bool) {
        if let Some(run) = self.0.lock().enter(view, job) {
            run.lacking = lacking;
            run.is_lacking_exact = is_exact;
        }
    }

    /// Follows a view that the server adopts. Forgets the places that no longer hold.
    pub(crate) fn follow(&self, view: &View) {
        let config = &view.config;
        let mut runs = self.0.lock();
        runs.epoch = view.epoch();
        runs.all
            .retain(|job, _| view.member && Job::of(config, job.mirror, job.disk) == Some(*job));
        let disks = VecSet::from_iter(runs.all.keys().map(|job| job.disk));
        runs.speeds.retain(|disk, _| disks.contains(disk));

        for (job, run) in &mut runs.all {
            let sources = sources(config, job.mirror);
            run.steady_sources.retain(|source| sources.contains(source));
            if run.steady_sources.is_empty() {
                run.place.agreed = 0;
            }
            // Only its recovery shows whether a source that has come back was rolled back.
            if view.recovered >= Layer::Mirror {
                run.steady_sources = sources;
            }
        }
    }

    /// Forgets the resyncs of a disk that was opened again, or has missed a recovery.
    pub(crate) fn forget(&self, disk: DiskId) {
        self.0.lock().all.retain(|job, _| job.disk != disk);
    }

    /// Starts or continues the resync of a copy, in a view whose mirrors have recovered. `None` if
    /// the copy is not syncing, or if the server has adopted another epoch.
    pub(crate) fn attempt(
        &self,
        view: &View,
        mirror: MirrorId,
        disk: DiskId,
    ) -> Option<Attempt<'_>> {
        let job = Job::of(&view.config, mirror, disk)?;
        let mut runs = self.0.lock();
        let run = runs.enter(view, job)?;
        run.is_running = true;
        Some(Attempt {
            progress: self,
            job,
            epoch: view.epoch(),
            start: run.place,
        })
    }
}

/// The work on a copy within one epoch.
pub(crate) struct Attempt<'a> {
    progress: &'a Progress,
    job: Job,
    epoch: Epoch,
    pub start: ResyncPosition,
}

impl Attempt<'_> {
    fn change<T>(&self, change: impl FnOnce(&mut Run) -> T) -> Option<T> {
        self.progress.0.lock().all.get_mut(&self.job).map(change)
    }

    /// Records a step. The attempt may not have noticed yet that its epoch is over.
    pub(crate) fn advance(&self, step: ResyncAdvance) {
        let mut runs = self.progress.0.lock();
        if runs.epoch != self.epoch {
            return;
        }
        let Some(run) = runs.all.get_mut(&self.job) else {
            return;
        };

        let scanned = step.end.saturating_sub(run.place.agreed);
        run.place.agreed += scanned;
        run.place.intact = run.place.intact.max(step.end);
        run.pending = run.pending.saturating_sub(step.settled);
        run.lacking = run.lacking.saturating_sub(step.in_use);
        run.copied += step.copied;

        let speed = runs.speed(self.job.disk, step.in_use, scanned.into());
        runs.speeds.insert(self.job.disk, (speed, Instant::now()));
    }

    /// Records that each block below `end` is intact, or has a tag that differs from the source's.
    pub(crate) fn verified(&self, end: u32) {
        self.change(|run| run.place.intact = run.place.intact.max(end));
    }

    /// Records that further blocks differ.
    pub(crate) fn found(&self, blocks: usize) {
        self.change(|run| run.pending += blocks as u64);
    }

    /// The blocks that all attempts have copied. Each block counts once, even if a new epoch makes
    /// the copy finish again.
    pub(crate) fn finish(&self) -> Option<u64> {
        self.change(|run| run.copied - std::mem::replace(&mut run.announced, run.copied))
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.change(|run| {
            run.pending = 0;
            run.is_running = false;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::testing::test_config;
    use cluster::{Command, NodeId};
    use std::sync::Arc;

    const M: MirrorId = MirrorId(1);
    const TARGET: DiskId = DiskId(1);

    /// Returns the place of a new copy with `sources` sources, after epochs that begin with the
    /// given changes.
    fn place_after(sources: u32, changes: &[&dyn Fn(&mut Config)]) -> ResyncPosition {
        let mut config = test_config(3, sources + 1, 1024);
        config.mirrors.get_mut(&M).unwrap().members[0].state =
            MemberState::Syncing { since: Epoch(0) };
        let view = |config: &Config, recovered| View {
            me: NodeId(1),
            config: Arc::new(config.clone()),
            recovered,
            member: true,
        };
        let progress = Progress::default();

        progress.follow(&view(&config, Layer::Mirror));
        let first = progress
            .attempt(&view(&config, Layer::Mirror), M, TARGET)
            .unwrap();
        first.advance(ResyncAdvance {
            end: 500,
            ..ResyncAdvance::default()
        });
        for change in changes {
            config.epoch = config.epoch.next();
            change(&mut config);
            progress.follow(&view(&config, Layer::None));
        }

        first.advance(ResyncAdvance {
            end: 900,
            ..ResyncAdvance::default()
        });
        progress.follow(&view(&config, Layer::Mirror));
        progress
            .attempt(&view(&config, Layer::Mirror), M, TARGET)
            .unwrap()
            .start
    }

    fn apply(command: Command) -> impl Fn(&mut Config) {
        move |config| drop(config.apply(&command))
    }

    fn restart(node: u32) -> impl Fn(&mut Config) {
        apply(Command::NodeUp {
            node: NodeId(node),
            incarnation: Incarnation(2),
            addr: format!("sim:{node}"),
        })
    }

    #[test]
    fn resync_progress_lasts_while_a_source_serves() {
        let kept = ResyncPosition {
            agreed: 500,
            intact: 500,
        };
        assert_eq!(place_after(1, &[&|_| {}, &restart(3)]), kept);
        assert_eq!(place_after(2, &[&restart(2)]), kept);
        assert_eq!(
            place_after(2, &[&apply(Command::DiskFault { disk: DiskId(3) })]),
            kept
        );
    }

    #[test]
    fn doubtful_sources_restart_only_the_comparison() {
        let again = ResyncPosition {
            agreed: 0,
            intact: 500,
        };
        let missing = Command::DiskMissing { disk: DiskId(2) };
        let found = Command::DiskFound { disk: DiskId(2) };
        assert_eq!(place_after(1, &[&restart(2)]), again);
        assert_eq!(place_after(1, &[&apply(missing), &apply(found)]), again);
        assert_eq!(
            place_after(
                2,
                &[&restart(2), &apply(Command::DiskFault { disk: DiskId(3) })]
            ),
            again
        );
    }

    #[test]
    fn a_copy_that_missed_writes_starts_again() {
        let missing = Command::DiskMissing { disk: TARGET };
        let found = Command::DiskFound { disk: TARGET };
        assert_eq!(
            place_after(1, &[&apply(missing), &apply(found)]),
            ResyncPosition::default()
        );
        assert_eq!(place_after(1, &[&restart(1)]), ResyncPosition::default());
    }
}
