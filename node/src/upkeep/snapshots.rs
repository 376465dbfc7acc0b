//! The work for snapshots and quotas that needs no command.
//!
//! Each node settles its own shares. The lowest node that is up does the rest. Each job of each
//! file system has a task of its own, so a long sweep delays no scheduled snapshot.

use crate::node::Node;
use crate::snapshots::Task;
use crate::snapshots::scopes::{SortedPaths, sort_paths};
use cluster::config::{Config, Life, Origin, RetentionCommand, SnapshotPoint, Snapshots};
use cluster::{FsId, VecMap, VecSet};
use failure::{Context, Failure, Outcome, bail};
use reports::events::Kind;
use reports::rules::schedule::{self, Periods};
use reports::snapshots::{RefusedSchedule, names_of};
use reports::status::{BLOCK, SpaceUse};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The interval between two looks for work.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a job. A command that has deleted snapshots sweeps them itself meanwhile, and
/// shows the progress.
const PAUSE: Duration = Duration::from_secs(4);
/// The pause after a failure.
const RETRY: Duration = Duration::from_secs(15);
const RETRY_MAX: Duration = Duration::from_secs(600);
/// How long the holds of an incarnation outlast it. A mount survives a restart, and all work
/// survives a short absence.
const HOLDS_OUTLAST: Duration = Duration::from_secs(60);
/// The interval between two searches for the accounts of removed directories.
const FORGETTING: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Settle,
    Schedule,
    /// The first snapshot of a large directory takes long, and must not delay a whole one.
    ScopedSchedules,
    Abandon,
    Sweep,
    Count,
    Expire,
    Release,
    Forget,
}

/// The passing snapshots whose daemons have ended.
fn abandoned(config: &Config, snapshots: &Snapshots) -> VecSet<SnapshotPoint> {
    let abandoned = snapshots.all.iter().filter(|snapshot| {
        snapshot
            .passing_for()
            .is_some_and(|life| config.has_ended(life))
    });
    abandoned.map(|snapshot| snapshot.number).collect()
}

/// The snapshots whose time has ended, and that nobody holds.
fn expired(node: &Node, config: &Config, id: FsId) -> VecSet<SnapshotPoint> {
    node.with_expiries(config, id, |expiries| expiries.due())
}

/// The incarnations that have ended, but still hold snapshots.
fn ended_holders(config: &Config, id: FsId) -> Vec<Life> {
    config
        .retention_of(id)
        .work
        .keys()
        .copied()
        .filter(|life| config.has_ended(*life))
        .collect()
}

/// The bytes that must become free for a need: with a schedule's margin, and without it.
fn lacks(usage: sld::Usage, needed_bytes: u64) -> [u64; 2] {
    if usage.is_partial {
        return [0, 0];
    }

    let bare = needed_bytes.saturating_sub(usage.available() * BLOCK);
    let mut space = SpaceUse::of(usage);
    space.used_bytes = space.used_bytes.saturating_add(needed_bytes);
    [space.lack().saturating_add(bare), bare]
}

impl Job {
    const ALL: [Job; 9] = [
        Job::Settle,
        Job::Schedule,
        Job::ScopedSchedules,
        Job::Abandon,
        Job::Sweep,
        Job::Count,
        Job::Expire,
        Job::Release,
        Job::Forget,
    ];

    fn is_due(self, node: &Node, config: &Config, id: FsId) -> bool {
        let snapshots = config.snapshots_of(id);
        match self {
            Job::Settle => snapshots.quota_file.is_some() && node.open.lock().contains_key(&id),
            _ if config.up().first() != Some(&node.cluster.local()) => false,
            Job::Schedule => snapshots.schedule.is_some(),
            Job::ScopedSchedules => snapshots.scoped_schedules.iter().any(|own| !own.is_paused),
            Job::Abandon => !abandoned(config, snapshots).is_empty(),
            Job::Sweep => snapshots.unswept.is_some(),
            Job::Count | Job::Forget => snapshots.quota_file.is_some(),
            Job::Expire => !expired(node, config, id).is_empty(),
            Job::Release => !ended_holders(config, id).is_empty(),
        }
    }

    /// The pause after a failure. A snapshot point slows the writers while it tries, so a schedule
    /// leaves them most of the time.
    fn pause_after(self, tried: Duration) -> Duration {
        if matches!(self, Job::Schedule | Job::ScopedSchedules) {
            (4 * tried).clamp(RETRY, RETRY_MAX)
        } else {
            RETRY
        }
    }

    fn what(self) -> &'static str {
        match self {
            Job::Settle => "settle the quotas",
            Job::Schedule => "follow the schedule of snapshots",
            Job::ScopedSchedules => "follow the schedules for directories",
            Job::Abandon => "delete the hidden snapshots",
            Job::Sweep => "free the space of deleted snapshots",
            Job::Count => "count the quotas",
            Job::Expire => "delete the expired snapshots",
            Job::Release => "release the snapshots that a former daemon holds",
            Job::Forget => "remove the accounts of removed directories",
        }
    }

    async fn run(self, node: &Arc<Node>, name: &str) -> Outcome<()> {
        let (id, fs) = node.filesystem(name).await?;
        let what = || "the accounts are out of reach".to_owned();
        let quiet = &mut |_: &str, _, _| {};
        match self {
            Job::Settle => fs.tend_shares(false).await.context(what),
            Job::Schedule => node.follow_schedule(name, &[]).await,
            Job::ScopedSchedules => node.follow_scoped_schedules(id, name).await,
            Job::Abandon => {
                let config = node.config();
                node.delete_snapshots(id, abandoned(&config, config.snapshots_of(id)))
                    .await
            }
            Job::Sweep => {
                sleep(POLL_INTERVAL).await;
                if let skipped @ 1.. = node.free_deleted(name, quiet).await? {
                    let text = format!(
                        "{skipped} damaged files keep the blocks of deleted snapshots; run \
                         'pulsar fsck {name}'"
                    );
                    node.events().add(Kind::Task, true, text);
                }
                Ok(())
            }
            Job::Count
                if fs.disk().snapshots().counting().is_none()
                    && !node.needs_count(&fs).await.context(what)? =>
            {
                Ok(())
            }
            Job::Count => {
                let _lock = Task::Quotas.task_lock(id, &fs, quiet).await?;
                node.complete_accounts(id, &fs.until_revert(), quiet).await
            }
            Job::Expire => {
                let config = node.config();
                let due = expired(node, &config, id);
                let has_schedule = Periods::of(&config, id).is_some();

                // The schedule of a replica may want a snapshot whose date comes before the next
                // run.
                for own in config
                    .snapshots_of(id)
                    .shown()
                    .filter(|snapshot| due.contains(&snapshot.number))
                {
                    if has_schedule && own.has_arrived_whole() {
                        node.retire_received(id, own).await?;
                    }
                }

                let expired = expired(node, &node.config(), id);
                node.delete_aloud(id, expired, false, |list| {
                    format!("{name} has deleted its expired snapshots: {list}")
                })
                .await
            }
            Job::Forget => {
                sleep(FORGETTING).await;
                if node.config().filesystems.contains_key(&id) {
                    node.forget_accounts(id, &fs.until_revert()).await
                } else {
                    Ok(())
                }
            }
            Job::Release => {
                let ended = ended_holders(&node.config(), id);
                sleep(HOLDS_OUTLAST).await;
                for life in ended {
                    node.change_retention(id, RetentionCommand::Work(life, VecSet::new()))
                        .await?;
                }
                Ok(())
            }
        }
    }
}

impl Node {
    /// Deletes snapshots, and names them in an event.
    async fn delete_aloud(
        &self,
        id: FsId,
        numbers: VecSet<SnapshotPoint>,
        warns: bool,
        text: impl FnOnce(String) -> String,
    ) -> Outcome<()> {
        let before = self.config();
        self.delete_snapshots(id, numbers.clone()).await?;
        let gone = VecSet::from_iter(numbers.into_iter().filter(|snapshot_point| {
            self.config()
                .snapshots_of(id)
                .numbered(*snapshot_point)
                .is_none()
        }));
        if !gone.is_empty() {
            self.events().add(
                Kind::Task,
                warns,
                text(names_of(before.snapshots_of(id), &gone)),
            );
        }

        Ok(())
    }

    /// Follows the schedules for directories. The failure of one does not stop the others.
    async fn follow_scoped_schedules(self: &Arc<Self>, id: FsId, name: &str) -> Outcome<()> {
        let config = self.config();
        let mut result = Ok(());
        for scoped in &config.snapshots_of(id).scoped_schedules {
            result = result.and(self.follow_schedule(name, &scoped.paths).await);
        }
        result
    }

    /// Takes and deletes the snapshots that the schedule with these paths asks for now.
    pub(crate) async fn follow_schedule(
        self: &Arc<Self>,
        name: &str,
        paths: &[String],
    ) -> Outcome<()> {
        let (id, fs) = self.filesystem_until_revert(name).await?;
        self.checked_date_s().await;
        let config = self.config();
        let Some(periods) = Periods::with_paths(&config, id, paths) else {
            return Ok(());
        };

        self.delete_snapshots(id, self.thinned(&config, id)).await?;
        self.make_space(name, 0).await?;
        let mut is_due = self.is_snapshot_due(&config, id, paths);
        let may_delete = periods.schedule.deletes_when_full;

        // The status names the directories that the last snapshot lacks. One that is back gets its
        // snapshot at once, because it may be away again whenever a period begins.
        let left_out = schedule::left_out(config.snapshots_of(id), paths);
        let mut returned = Vec::new();
        if !is_due && !left_out.is_empty() {
            let sorted = sort_paths(&fs, name, left_out).await?;
            returned = sorted.fit;
            is_due = !returned.is_empty();
            if !is_due {
                self.note_refusal(id, paths, &sorted.unfit, sorted.why.as_ref());
            }
        }

        // A snapshot point could meet a replica in the middle of a stream, and its source could
        // fill it to get an administrator's history deleted.
        if config.snapshots_of(id).sites.is_read_only() || !is_due && !may_delete {
            return Ok(());
        }

        // The free space must be newer than the news of a sweep's end.
        let config = self.config();
        let unknown = || "the free space is unknown".to_owned();
        let usage = fs.disk().usage().await.context(unknown)?;
        let snapshots = config.snapshots_of(id);
        let lack = SpaceUse::of(usage).lack();
        if lack == 0 {
            if is_due {
                self.take_due_snapshot(id, name, paths, &returned).await?;
            }
            return Ok(());
        }

        // The last deletion may free enough.
        if snapshots.unswept.is_some() {
            return Ok(());
        }

        // The newest snapshot always stays, and so does the last one of a missing directory.
        let gaps = schedule::gaps(snapshots, paths);
        let last_ones = schedule::last_before_gaps(&gaps, &VecSet::new());
        let older = gaps.iter().rev().skip(1).map(|(number, _)| *number);
        let older = older.filter(|number| !last_ones.contains(number));
        let candidates =
            VecSet::from_iter(older.filter(|number| !config.retention_of(id).holds(*number)));
        if !may_delete || usage.is_partial || candidates.is_empty() {
            bail!("less than 5 % of the space is free: it pauses");
        }

        self.require_all_space(id)?;
        let held = fs
            .held(&mut |_, _, _| {})
            .await
            .context(|| "cannot count the blocks of the snapshots".into())?;

        // The count can take long, and users may have made space meanwhile.
        let usage = fs.disk().usage().await.context(unknown)?;
        self.require_all_space(id)?;
        let lack = lack.min(SpaceUse::of(usage).lack());
        let Some(chosen) = schedule::sacrifice(&candidates, |numbers| {
            held.freed_by(numbers, snapshots) * BLOCK >= lack
        }) else {
            bail!(
                "less than 5 % of the space is free, and its snapshots hold too little to change \
                 that: it pauses"
            );
        };

        self.delete_aloud(id, chosen, true, |list| {
            format!("{name} lacks space, so its schedule deletes snapshot {list}")
        })
        .await
    }

    /// Deletes the oldest snapshots of a replica's default schedule, if that makes space for
    /// `needed_bytes`. It aims at 5 % of free space beyond them.
    ///
    /// # Errors
    /// If the cluster cannot count or free the space.
    pub async fn make_space(&self, name: &str, needed_bytes: u64) -> Outcome<()> {
        let (id, fs) = self.filesystem_until_revert(name).await?;
        let config = self.config();
        let all = config.snapshots_of(id);
        let mut candidates = Vec::from_iter(schedule::own(all, &[]).map(|own| own.number));
        candidates.retain(|number| !config.retention_of(id).holds(*number));
        if !all.as_replica.has_default_schedule || candidates.is_empty() {
            return Ok(());
        }

        let unknown = || "the free space is unknown".to_owned();
        let usage = fs.disk().usage().await.context(unknown)?;
        if lacks(usage, needed_bytes) == [0, 0] || config.awaits_space_for(id) {
            return Ok(());
        }

        // An earlier deletion may free enough.
        let quiet = &mut |_: &str, _, _| {};
        self.free_deleted(name, quiet).await?;
        let held = fs.held(quiet).await.context(unknown)?;
        let usage = fs.disk().usage().await.context(unknown)?;
        let chosen = lacks(usage, needed_bytes).into_iter().find_map(|lack| {
            schedule::sacrifice(&candidates, |numbers| {
                held.freed_by(numbers, all) * BLOCK >= lack
            })
        });

        // A failure makes the schedule pause, instead of counting again at once.
        if needed_bytes == 0
            && SpaceUse::of(usage).is_short()
            && chosen.as_ref().is_none_or(|chosen| chosen.is_empty())
        {
            bail!("less than 5 % of the space is free, and its snapshots hold too little");
        }

        // The count can take long, and an administrator may have set a schedule meanwhile.
        let is_default = self
            .config()
            .snapshots_of(id)
            .as_replica
            .has_default_schedule;
        if is_default && let Some(chosen) = chosen {
            let text = |list| format!("{name} lacks space, so its default schedule deletes {list}");
            self.delete_aloud(id, chosen, true, text).await?;
            self.free_deleted(name, quiet).await?;
        }
        Ok(())
    }

    /// No snapshot must give way to a lack that the return of a node may end.
    fn require_all_space(&self, id: FsId) -> Outcome<()> {
        if self.config().awaits_space_for(id) {
            bail!("less than 5 % of the space is free while a node is down: it pauses");
        }
        Ok(())
    }

    /// Remembers for `status` why some directories of a schedule cannot have a snapshot, if so.
    fn note_refusal(&self, fs: FsId, paths: &[String], unfit: &[String], why: Option<&Failure>) {
        let mut all = self.refused_schedules.lock();
        all.retain(|own| own.fs != fs || own.paths != paths);
        all.extend(why.map(|why| RefusedSchedule {
            fs,
            paths: paths.to_vec(),
            unfit: unfit.to_vec(),
            why: why.message.clone(),
        }));
    }

    /// The refusals of the schedules that still lack a snapshot of a directory. It forgets the
    /// others. Only the node that follows the schedules would notice that a cause has gone.
    pub(crate) fn current_refusals(&self, config: &Config) -> Vec<RefusedSchedule> {
        let is_first = config.up().first() == Some(&self.cluster.local());
        let mut all = self.refused_schedules.lock();
        all.retain(|own| {
            let is_partial =
                !schedule::left_out(config.snapshots_of(own.fs), &own.paths).is_empty();
            is_first && (is_partial || self.is_snapshot_due(config, own.fs, &own.paths))
        });
        all.clone()
    }

    /// Takes the snapshot of a new period, or one for the directories that have `returned`.
    async fn take_due_snapshot(
        self: &Arc<Self>,
        id: FsId,
        name: &str,
        paths: &[String],
        returned: &[String],
    ) -> Outcome<()> {
        let take = async {
            if paths.is_empty() {
                let title = schedule::name_at(self.date_s());
                return self
                    .take_snapshot(name, title, Origin::Schedule, None, None)
                    .await;
            }

            // One missing directory must not cost the others their snapshots.
            let (_, fs) = self.filesystem_until_revert(name).await?;
            let SortedPaths { fit, unfit, why } = sort_paths(&fs, name, paths).await?;
            if let Some(why) = why.as_ref().filter(|_| fit.is_empty()) {
                self.note_refusal(id, paths, paths, Some(why));
                bail!("{why}");
            }

            let prepared = self.prepare_scope(name, &fit, &mut |_, _, _| {}).await?;
            let prepared = prepared.and_then(|scope| scope.leave_out(unfit.clone()));
            match &prepared {
                Ok(_) => self.note_refusal(id, paths, &unfit, why.as_ref()),
                Err(refusal) => self.note_refusal(id, paths, paths, Some(refusal)),
            }
            let scope = prepared?;
            let title = || schedule::name_for(&fit, self.date_s(), self.host.random());
            // Another schedule may have volumes whose names begin alike.
            if self.config().snapshots_of(id).named(&title()).is_some() {
                sleep(POLL_INTERVAL).await;
            }
            self.take_scoped(scope, title(), Origin::Schedule, None)
                .await
        };
        let Err(why) = take.await else {
            return Ok(());
        };

        // The command that sets a schedule follows it too, and may have come first.
        let config = self.config();
        let is_incomplete = schedule::has_left_out(config.snapshots_of(id), paths, returned);
        if is_incomplete || self.is_snapshot_due(&config, id, paths) {
            Err(why)
        } else {
            Ok(())
        }
    }

    /// Runs the jobs until the node stops.
    pub(crate) async fn tend_snapshots(self: Arc<Self>) {
        let mut tasks = JoinSet::new();
        let mut running = VecSet::new();
        let mut failing = VecMap::new();
        loop {
            let config = self.config();
            for (id, info) in config
                .filesystems
                .iter()
                .filter(|_| self.cluster.lease_valid())
            {
                for job in Job::ALL
                    .into_iter()
                    .filter(|job| job.is_due(&self, &config, *id) && running.insert((*id, *job)))
                {
                    let node = self.clone();
                    let key = (*id, job);
                    let name = info.name.clone();
                    let last: Option<String> = failing.remove(&key);
                    tasks.spawn(async move {
                        let began = Instant::now();
                        let failure = Box::pin(job.run(&node, &name))
                            .await
                            .err()
                            .map(|failure| failure.message);
                        if let Some(why) = failure.as_ref().filter(|_| failure != last) {
                            node.events().add(
                                Kind::Task,
                                true,
                                format!("cannot {} of {name} now: {why}", job.what()),
                            );
                        }

                        sleep(if failure.is_some() {
                            job.pause_after(began.elapsed())
                        } else {
                            PAUSE
                        })
                        .await;
                        (key, failure)
                    });
                }
            }

            sleep(POLL_INTERVAL).await;
            while let Some(Ok((key, failure))) = tasks.try_join_next() {
                running.remove(&key);
                failing.extend(failure.map(|why| (key, why)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshots::expiry::{self, Expiries, LIFETIME_S};
    use cluster::config::{Expiry, Replica, Title, Work};
    use cluster::{Incarnation, NodeId};
    use reports::rules::timers::Timers;

    #[test]
    fn only_unneeded_snapshots_expire() {
        let mut config = reports::testing::three();
        let id = FsId(1);
        let all = config.snapshots.entry(id).or_default();
        let retention = config.retention.entry(id).or_default();
        all.replicas.insert("b".into(), Replica::default());

        let makers = [
            Origin::Manual,
            Origin::Manual,
            Origin::Schedule,
            Origin::Replication("b".into()),
            Origin::Replication("c".into()),
        ];
        for origin in makers {
            retention.expiries.insert(
                all.add(
                    1,
                    Title {
                        origin,
                        ..Title::default()
                    },
                ),
                Expiry::At(LIFETIME_S + 100),
            );
        }

        let lives = [0, 1].map(|incarnation| Life(NodeId(2), Incarnation(incarnation)));
        retention
            .work
            .extend(lives.map(|life| (life, [(SnapshotPoint(2), Work::Mount)].into())));
        let mut timers = Timers::default();
        expiry::track(&mut timers, &config, id);
        timers.advance(Duration::from_secs(LIFETIME_S));
        let expiries_at = |now_s| Expiries {
            config: &config,
            fs: id,
            timers: &timers,
            now_s,
        };
        assert_eq!(
            [99, 100].map(|later_s| expiries_at(LIFETIME_S + later_s).due()),
            [VecSet::new(), [SnapshotPoint(1), SnapshotPoint(5)].into()]
        );
        assert_eq!(ended_holders(&config, id), lives[..1]);
    }
}
