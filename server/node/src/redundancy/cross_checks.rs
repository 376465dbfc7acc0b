//! Lets the leader compare the copies of a mirror before the planner drops one of them, and once
//! after the upgrade from a release that could leave holes.
//!
//! A *drop* is the removal of a copy from its mirror. A *hole* is a block that a copy lacks without
//! saying so. A *stand-in* is a temporary copy that the healing makes in place of an absent one.
//!
//! Invariants:
//! - A readable copy goes only after the staying ones have got each of its intact blocks.
//! - If blocks are lost, no readable copy goes while an absent one may have them. The going copy's
//!   contents can prove that the absent copy's blocks are unchanged.
//! - No copy goes if the staying one cannot read a block after its repair. A stand-in then becomes
//!   a regular copy.
//! - A result holds only while the mirror's copies keep their states. A new leader begins again.
//!
//! Excludes: the comparison itself (`mirror`).

use cluster::config::{
    BlockSpan, DiskHealth, Member, MemberState, MirrorInfo, PlanStep, PoolCommand,
};
use cluster::{BlockNo, Command, Config, DiskId, MirrorId, VecMap, VecSet};
use mirror::{CrossCheck, CrossCheckDamage, Mirror, REGION_BLOCKS};
use reports::status::PendingDrop;
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

/// A finished check waits this long for the others, because each drop begins an epoch.
const GATHER_MAX: Duration = Duration::from_secs(5);
/// A drop that waits is checked again once its mirror has left the list of lost blocks, but not
/// within this time. New findings take a moment to get there.
const CHECK_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// A copy with unreadable blocks is read again after this time. Their files may be gone by then.
const RETRY_WORN_AFTER: Duration = Duration::from_secs(3600);

enum Stage {
    Queued,
    Running(AbortHandle),
    Finished {
        at: Instant,
        damage: CrossCheckDamage,
    },
}

/// The check of one mirror.
struct Job {
    reason: CrossCheck,
    /// The mirror as it was when the check began.
    info: MirrorInfo,
    checked_regions: Arc<AtomicU32>,
    stage: Stage,
}

impl Job {
    fn regions(&self) -> u32 {
        self.info.blocks.div_ceil(REGION_BLOCKS)
    }

    /// Whether two checks of the same priority would make one disk seek between them.
    fn competes_with(&self, other: &Job) -> bool {
        let theirs = staying(&other.info, other.reason.going());
        let ours = staying(&self.info, self.reason.going());
        discriminant(&self.reason) == discriminant(&other.reason)
            && ours.iter().any(|disk| theirs.contains(disk))
    }

    /// Whether the check has found lost blocks that the cluster no longer lists, because their
    /// files have been restored or removed.
    fn are_losses_resolved(&self, config: &Config, mirror: MirrorId) -> bool {
        matches!(self.stage, Stage::Finished { damage, .. } if damage.lost_blocks > 0)
            && self.has_finished_for(CHECK_AGAIN_AFTER)
            && !has_listed_losses(config, mirror)
    }

    /// Whether only the going copies can deliver some block.
    fn has_unreadable_blocks(&self) -> bool {
        matches!(self.stage, Stage::Finished { damage, .. } if damage.unreadable_blocks > 0)
    }

    /// The disks of the staying copies, if they have unreadable blocks and so hold up the removal
    /// of a regular copy. Otherwise the list is empty.
    fn worn_disks(&self, config: &Config, mirror: MirrorId) -> Vec<DiskId> {
        let CrossCheck::BeforeDrop { going, .. } = &self.reason else {
            return Vec::new();
        };
        let is_stand_in = |disk: &DiskId| config.stand_ins.contains(mirror, *disk);
        if !self.has_unreadable_blocks() || going.iter().all(is_stand_in) {
            return Vec::new();
        }
        staying(&self.info, going)
    }

    /// Whether the result may no longer hold, although the copies are the same.
    fn is_outdated(&self, config: &Config, mirror: MirrorId) -> bool {
        let may_read_again =
            self.has_unreadable_blocks() && self.has_finished_for(RETRY_WORN_AFTER);
        may_read_again || self.are_losses_resolved(config, mirror)
    }

    fn has_finished_for(&self, time: Duration) -> bool {
        matches!(self.stage, Stage::Finished { at, .. } if at.elapsed() >= time)
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Stage::Running(task) = &self.stage {
            task.abort();
        }
    }
}

/// Whether the cluster's list of lost blocks has any of a mirror.
fn has_listed_losses(config: &Config, mirror: MirrorId) -> bool {
    let whole = BlockSpan::new(BlockNo::new(mirror, 0), u32::MAX);
    config.lost_blocks.overlapping(whole).next().is_some()
}

/// The disks with the current copies that a mirror keeps.
fn staying(info: &MirrorInfo, going: &[DiskId]) -> Vec<DiskId> {
    let stays = |copy: &&Member| copy.state == MemberState::InSync && !going.contains(&copy.disk);
    info.members
        .iter()
        .filter(stays)
        .map(|copy| copy.disk)
        .collect()
}

/// The checks that the leader's plan needs.
#[derive(Default)]
pub(super) struct CrossChecks {
    jobs: VecMap<MirrorId, Job>,
    /// Each task returns the damage that remains, or `None` if its mirror is gone.
    tasks: JoinSet<Option<CrossCheckDamage>>,
    /// The copies that a resync has filled from scratch for a move that has not ended yet.
    fresh: VecSet<(MirrorId, DiskId)>,
    /// The disks that have served since their removal or drain began. An ailing disk often drops
    /// out for a while, and the administrator has not given these up as dead.
    leaving_alive: VecSet<DiskId>,
    /// Counts the regions that all checks before a drop have compared.
    progress: Arc<AtomicU64>,
}

impl CrossChecks {
    pub(super) fn new(progress: Arc<AtomicU64>) -> CrossChecks {
        CrossChecks {
            progress,
            ..CrossChecks::default()
        }
    }

    /// Notes which leaving disks have served since they began to leave, and which copies a move has
    /// just filled. Later configurations no longer show either. Each node calls this, because it
    /// may become the leader.
    pub(super) fn observe(&mut self, config: &Config) {
        let mut alive = VecSet::from_iter(config.disks.keys().copied());
        alive.retain(|disk| config.serves(*disk) || self.leaving_alive.contains(disk));
        alive.retain(|disk| !config.stays(*disk));
        self.leaving_alive = alive;

        let fresh_before = std::mem::take(&mut self.fresh);
        for (id, info) in &config.mirrors {
            let fs = config.filesystems.get(&info.fs);
            let has_no_extra_copy = fs.is_some_and(|fs| info.members.len() <= fs.copies.into());
            if has_no_extra_copy {
                continue;
            }
            for copy in &info.members {
                if config.background.is_new(*id, copy.disk)
                    || fresh_before.contains(&(*id, copy.disk))
                {
                    self.fresh.insert((*id, copy.disk));
                }
            }
        }
    }

    /// Whether a copy was ever filled, and lies on a disk that nobody has given up.
    fn may_have_blocks(&self, config: &Config, mirror: MirrorId, disk: DiskId) -> bool {
        let may_return = match config.disks.get(&disk).map(|info| info.health) {
            Some(DiskHealth::Good) => true,
            Some(DiskHealth::Missing) => config.stays(disk) || self.leaving_alive.contains(&disk),
            Some(DiskHealth::Failed) | None => false,
        };
        may_return && config.rollbacks.is_filled(mirror, disk)
    }

    /// The disks that a mirror's finished check must wait for, because their outdated copies may
    /// have blocks that the current copies have lost. The list is empty while the check is
    /// unfinished.
    fn awaited(&self, config: &Config, mirror: MirrorId) -> Vec<DiskId> {
        let job = &self.jobs[&mirror];
        let Stage::Finished { damage, .. } = job.stage else {
            return Vec::new();
        };

        // A check that reads only tags misses the damaged contents that reads have found.
        let has_losses = damage.lost_blocks > 0 || has_listed_losses(config, mirror);

        let mut disks = Vec::new();
        for &Member { disk, state, .. } in &job.info.members {
            let is_needed = match state {
                MemberState::InSync => false,
                MemberState::Stale { .. } => has_losses,
                // Only its own resync can find a hole that all current copies share.
                MemberState::Syncing { .. } => has_losses || config.may_have_holes(mirror),
            };
            if is_needed && self.may_have_blocks(config, mirror, disk) {
                disks.push(disk);
            }
        }
        disks
    }

    /// Whether the result of a mirror's check lets the cluster go on.
    fn has_passed(&self, config: &Config, mirror: MirrorId) -> bool {
        let job = &self.jobs[&mirror];
        let is_enough = match job.reason {
            CrossCheck::ForHoles => config.has_all_copies(mirror),
            CrossCheck::BeforeDrop { .. } => {
                self.awaited(config, mirror).is_empty() && job.worn_disks(config, mirror).is_empty()
            }
        };
        is_enough && matches!(job.stage, Stage::Finished { .. })
    }

    /// Ends all checks, because another node leads.
    pub(super) fn cancel(&mut self) {
        self.jobs.clear();
    }

    /// Starts the checks that a plan needs, and ends those that are outdated. A check stays in the
    /// queue while it would compete with a running one for a disk.
    pub(super) fn update(&mut self, mirror: &Arc<Mirror>, config: &Config, plan: Option<&Command>) {
        let wanted = self.wanted(config, plan);
        self.jobs.retain(|id, job| {
            let is_same = wanted.get(id) == Some(&job.reason)
                && config.mirrors[id].has_same_copies(&job.info);
            is_same && !job.is_outdated(config, *id)
        });

        for (id, reason) in wanted {
            self.jobs.entry(id).or_insert_with(|| Job {
                reason,
                info: config.mirrors[&id].clone(),
                checked_regions: Arc::default(),
                stage: Stage::Queued,
            });
        }

        let mut running = self.mirrors_with(|_, job| matches!(job.stage, Stage::Running(_)));
        for id in self.mirrors_with(|_, job| matches!(job.stage, Stage::Queued)) {
            let competes = |other| self.jobs[&id].competes_with(&self.jobs[other]);
            if !running.iter().any(competes) {
                self.start(Arc::clone(mirror), id);
                running.insert(id);
            }
        }
    }

    fn mirrors_with(&self, is_meant: impl Fn(MirrorId, &Job) -> bool) -> VecSet<MirrorId> {
        let jobs = self.jobs.iter().filter(|(id, job)| is_meant(**id, job));
        jobs.map(|(id, _)| *id).collect()
    }

    /// The check that each mirror needs: before the plan removes one of its copies, or else because
    /// its copies may lack blocks. It leaves out mirrors whose current copies are not all in
    /// service.
    fn wanted(&self, config: &Config, plan: Option<&Command>) -> VecMap<MirrorId, CrossCheck> {
        let mut going_disks = VecMap::<MirrorId, Vec<DiskId>>::new();
        if let Some(Command::Pool(PoolCommand::Steps(_, steps))) = plan {
            for step in steps {
                if let PlanStep::DropCopy(mirror, disk) = *step
                    && self.may_have_blocks(config, mirror, disk)
                {
                    going_disks.entry(mirror).or_default().push(disk);
                }
            }
        }

        let unchecked = config.unchecked_mirrors.iter();
        let mut wanted = VecMap::from_iter(unchecked.map(|id| (*id, CrossCheck::ForHoles)));
        for (id, going) in going_disks {
            // If only one copy stays, one bad sector on it costs a file, so the check reads its
            // contents. Of a copy that a resync has just filled it reads only the tags, unless the
            // mirror has a stand-in: that resync may then have been months ago.
            let reads_contents = match staying(&config.mirrors[&id], &going)[..] {
                [last] => !self.fresh.contains(&(id, last)) || config.stand_ins.has_any_for(id),
                _ => false,
            };
            wanted.insert(
                id,
                CrossCheck::BeforeDrop {
                    going,
                    reads_contents,
                },
            );
        }

        // A check that waits for an absent disk would hold up the others.
        wanted.retain(|id, _| {
            let disks = config.in_sync_disks(*id);
            !disks.is_empty() && disks.iter().all(|disk| config.serves(*disk))
        });
        wanted
    }

    /// Starts the task that compares a mirror's copies region by region, and adds up the damage.
    fn start(&mut self, mirror: Arc<Mirror>, id: MirrorId) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let reason = job.reason.clone();
        let regions = job.regions();
        let checked = Arc::clone(&job.checked_regions);
        let progress = Arc::clone(&self.progress);
        job.stage = Stage::Running(self.tasks.spawn(async move {
            let mut sum = CrossCheckDamage::default();
            for region in 0..regions {
                let damage = mirror.cross_check(id, region, &reason).await.ok()?;
                sum.lost_blocks += damage.lost_blocks;
                sum.unreadable_blocks += damage.unreadable_blocks;
                checked.store(region + 1, Ordering::Relaxed);
                if reason != CrossCheck::ForHoles {
                    progress.fetch_add(1, Ordering::Relaxed);
                }
                tokio::task::yield_now().await;
            }

            if sum.unreadable_blocks > 0 {
                let count = sum.unreadable_blocks;
                tracing::warn!("the staying copy of {id} cannot read {count} rewritten blocks");
            }
            Some(sum)
        }));
    }

    /// Waits until a check has finished, and records its result. If no check runs, it never
    /// returns.
    pub(super) async fn next_result(&mut self) {
        while let Some(ended) = self.tasks.join_next_with_id().await {
            let Ok((task, Some(damage))) = ended else {
                continue;
            };
            for job in self.jobs.values_mut() {
                if matches!(&job.stage, Stage::Running(own) if own.id() == task) {
                    let at = Instant::now();
                    job.stage = Stage::Finished { at, damage };
                    return;
                }
            }
        }
        std::future::pending().await
    }

    /// The mirrors whose checks of one kind have passed. While further checks of that kind run, it
    /// holds the results back for up to [`GATHER_MAX`], so that one command can cover them all.
    fn passed(&self, config: &Config, is_kind: fn(&CrossCheck) -> bool) -> VecSet<MirrorId> {
        let passed =
            self.mirrors_with(|id, job| is_kind(&job.reason) && self.has_passed(config, id));
        let is_due = passed
            .iter()
            .any(|id| self.jobs[id].has_finished_for(GATHER_MAX));
        let is_running = |job: &Job| is_kind(&job.reason) && matches!(job.stage, Stage::Running(_));
        if !is_due && self.jobs.values().any(is_running) {
            return VecSet::new();
        }
        passed
    }

    /// The steps of a plan that the cluster may carry out now, or `None` if there are none. A copy
    /// that may have blocks is removed only after its mirror's check has passed.
    pub(super) fn allowed(&self, config: &Config, plan: &Command) -> Option<Command> {
        let Command::Pool(PoolCommand::Steps(revision, all)) = plan else {
            return Some(plan.clone());
        };

        let passed = self.passed(config, |reason| *reason != CrossCheck::ForHoles);
        let mut steps = all.clone();
        steps.retain(|step| match *step {
            PlanStep::DropCopy(id, disk) => {
                passed.contains(&id) || !self.may_have_blocks(config, id, disk)
            }
            _ => true,
        });
        let holds_drops_back = steps.len() < all.len();
        if holds_drops_back {
            // The plan's moves rely on its removals, so they wait too. Missing copies do not.
            steps.retain(|step| !step.is_move());
        }

        // A stand-in must stay if the staying copy has unreadable blocks. Writers would wait for
        // its space in vain, so it becomes a regular copy, which does not count as free space.
        for step in &mut steps {
            if let PlanStep::DropCopy(id, disk) = *step
                && config.stand_ins.contains(id, disk)
                && config.in_sync_disks(id).contains(&disk)
                && self.jobs.get(&id).is_some_and(Job::has_unreadable_blocks)
            {
                *step = PlanStep::KeepStandIn(id, disk);
            }
        }
        (!steps.is_empty()).then_some(Command::Pool(PoolCommand::Steps(*revision, steps)))
    }

    /// Whether copies are to be removed, and each removal waits for a disk that is absent or has
    /// unreadable blocks. That can take weeks.
    pub(super) fn all_drops_wait(&self, config: &Config) -> bool {
        let drops = self.pending_drops(config);
        let waits = |drop: &PendingDrop| !drop.awaited.is_empty() || !drop.worn.is_empty();
        !drops.is_empty() && drops.iter().all(waits)
    }

    /// The command that records the mirrors whose search for missing blocks has passed, if there
    /// are any.
    pub(super) fn holes_filled(&self, config: &Config) -> Option<Command> {
        let passed = self.passed(config, |reason| *reason == CrossCheck::ForHoles);
        (!passed.is_empty()).then_some(Command::Pool(PoolCommand::HolesFilled(passed)))
    }

    /// Describes the copies that wait for their removal, for commands and for `status`.
    pub(super) fn pending_drops(&self, config: &Config) -> Vec<PendingDrop> {
        let mut pending = Vec::new();
        for (id, job) in &self.jobs {
            if let CrossCheck::BeforeDrop { going, .. } = &job.reason {
                pending.push(PendingDrop {
                    mirror: *id,
                    going: going.clone(),
                    unchecked_regions: job.regions() - job.checked_regions.load(Ordering::Relaxed),
                    awaited: self.awaited(config, *id),
                    worn: job.worn_disks(config, *id),
                });
            }
        }
        pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::LostRun;
    use cluster::planner;
    use cluster::testing::test_config;

    const DISK: DiskId = DiskId(1);
    const DROPS_OUT: Command = Command::DiskMissing { disk: DISK };
    const FAILS: Command = Command::DiskFault { disk: DISK };
    const LEAVES: Command = Command::DiskLeave {
        disk: DISK,
        leave: true,
    };

    /// Whether the disk loses a copy after these commands, before any check has run.
    fn drops_unchecked(commands: [Command; 2]) -> bool {
        let mut config = test_config(3, 2, REGION_BLOCKS);
        let mut checks = CrossChecks::default();
        for command in commands {
            config.apply(&command);
            checks.observe(&config);
        }

        let plan = planner::next_change(&config).unwrap();
        let Some(Command::Pool(PoolCommand::Steps(_, steps))) = checks.allowed(&config, &plan)
        else {
            return false;
        };
        steps
            .iter()
            .any(|step| matches!(step, PlanStep::DropCopy(..)))
    }

    #[test]
    fn only_dead_disks_lose_copies_unchecked() {
        assert!(drops_unchecked([DROPS_OUT, LEAVES]));
        assert!(drops_unchecked([LEAVES, FAILS]));
        assert!(!drops_unchecked([LEAVES, DROPS_OUT]));
    }

    #[test]
    fn listed_losses_keep_the_absent_copy() {
        let mirror = MirrorId(1);
        let mut config = test_config(3, 3, REGION_BLOCKS);
        let epoch = config.epoch;
        config.apply(&Command::Recovered { epoch });
        config.apply(&DROPS_OUT);

        // Two copies stay, so the check has read only their tags.
        let job = Job {
            reason: CrossCheck::BeforeDrop {
                going: vec![DISK],
                reads_contents: false,
            },
            info: config.mirrors[&mirror].clone(),
            checked_regions: Arc::default(),
            stage: Stage::Finished {
                at: Instant::now(),
                damage: CrossCheckDamage::default(),
            },
        };
        let mut checks = CrossChecks::default();
        checks.jobs.insert(mirror, job);
        assert!(checks.has_passed(&config, mirror));

        let span = BlockSpan::new(BlockNo::new(mirror, 7), 1);
        config.lost_blocks.add(LostRun::new(span, None));
        assert_eq!(checks.awaited(&config, mirror), [DISK]);
    }
}
