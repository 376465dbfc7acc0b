//! Takes the snapshots that a schedule wants, and deletes older ones when space is short.
//!
//! Excludes: when a snapshot is due, and which ones stay (`reports::rules::schedule`).

use crate::snapshots::SnapshotTopic;
use crate::snapshots::scopes::{SortedPaths, sort_paths};
use cluster::config::{Config, Origin, Snapshot, SnapshotPoint, Snapshots};
use cluster::{FsId, VecSet};
use failure::{Context, Failure, Outcome, bail};
use fs::FileSystem;
use reports::events::Kind;
use reports::rules::schedule::{self, Periods};
use reports::snapshots::{RefusedSchedule, names_of};
use reports::status::{BLOCK, SpaceUse};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The name of a scheduled snapshot has the time, so it is another one after this pause.
const NEW_NAME_AFTER: Duration = Duration::from_secs(1);

/// The bytes that must become free before some more fit into a file system.
#[derive(Default)]
struct Shortfall {
    /// With the free space that a schedule wants to leave.
    with_margin_bytes: u64,
    without_margin_bytes: u64,
}

impl Shortfall {
    /// There is none while a part of the usage is unknown.
    fn of(usage: sld::Usage, needed_bytes: u64) -> Shortfall {
        if usage.is_partial {
            return Shortfall::default();
        }

        let without_margin_bytes = needed_bytes.saturating_sub(usage.available() * BLOCK);
        let mut space = SpaceUse::of(usage);
        space.used_bytes = space.used_bytes.saturating_add(needed_bytes);
        Shortfall {
            with_margin_bytes: space.lack().saturating_add(without_margin_bytes),
            without_margin_bytes,
        }
    }
}

/// Why the cluster deletes snapshots without a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeletionCause {
    Expiry,
    ScheduleLacksSpace,
    DefaultScheduleLacksSpace,
}

impl DeletionCause {
    fn describe(self, fs_name: &str, list: &str) -> String {
        match self {
            Self::Expiry => format!("{fs_name} has deleted its expired snapshots: {list}"),
            Self::ScheduleLacksSpace => {
                format!("{fs_name} lacks space, so its schedule deletes snapshot {list}")
            }
            Self::DefaultScheduleLacksSpace => {
                format!("{fs_name} lacks space, so its default schedule deletes {list}")
            }
        }
    }
}

/// The snapshots that a schedule may delete for space. The newest one always stays, and so do the
/// last one of a missing directory and those with a hold.
fn dispensable(config: &Config, id: FsId, paths: &[String]) -> VecSet<SnapshotPoint> {
    let gaps = schedule::gaps(config.snapshots_of(id), paths);
    let last_ones = schedule::last_before_gaps(&gaps, &VecSet::new());
    let retention = config.retention_of(id);

    let mut older = VecSet::from_iter(gaps.iter().rev().skip(1).map(|(number, _)| *number));
    older.retain(|number| !last_ones.contains(number) && !retention.holds(*number));
    older
}

async fn usage_of(fs: &FileSystem) -> Outcome<sld::Usage> {
    fs.disk().usage().await.context(space_is_unknown)
}

fn space_is_unknown() -> String {
    "the free space is unknown".into()
}

impl SnapshotTopic {
    /// Deletes snapshots, and names them in an event.
    pub(super) async fn delete_with_event(
        &self,
        id: FsId,
        name: &str,
        numbers: VecSet<SnapshotPoint>,
        cause: DeletionCause,
    ) -> Outcome<()> {
        let before = self.base.config();
        self.delete_snapshots(id, numbers.clone()).await?;

        let after = self.base.config();
        let mut gone = numbers;
        gone.retain(|number| after.snapshots_of(id).numbered(*number).is_none());
        if !gone.is_empty() {
            let text = cause.describe(name, &names_of(before.snapshots_of(id), &gone));
            let is_bad = cause != DeletionCause::Expiry;
            self.base.events.add(Kind::Task, is_bad, text);
        }

        Ok(())
    }

    /// Follows the schedules for directories. The failure of one does not stop the others.
    pub(super) async fn follow_scoped_schedules(
        self: &Arc<Self>,
        id: FsId,
        name: &str,
    ) -> Outcome<()> {
        let config = self.base.config();
        let mut result = Ok(());
        for scoped in &config.snapshots_of(id).scoped_schedules {
            result = result.and(self.follow_schedule(name, &scoped.paths).await);
        }
        result
    }

    /// Takes and deletes the snapshots that the schedule with these paths asks for now.
    pub(super) async fn follow_schedule(
        self: &Arc<Self>,
        name: &str,
        paths: &[String],
    ) -> Outcome<()> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        self.base.checked_date_s().await;
        let config = self.base.config();
        let Some(periods) = Periods::with_paths(&config, id, paths) else {
            return Ok(());
        };

        self.delete_snapshots(id, self.thinned(&config, id)).await?;
        self.make_space(name, 0).await?;
        let has_new_period = self.is_snapshot_due(&config, id, paths);
        let mut returned = Vec::new();
        if !has_new_period {
            let left_out = schedule::left_out(config.snapshots_of(id), paths);
            returned = self.returned_paths(id, name, &fs, paths, left_out).await?;
        }
        let is_due = has_new_period || !returned.is_empty();
        let may_delete = periods.schedule.deletes_when_full;

        // A snapshot point could meet a replica in the middle of a stream, and its source could
        // fill it to get an administrator's snapshots deleted.
        if config.snapshots_of(id).sites.is_read_only() || !is_due && !may_delete {
            return Ok(());
        }

        // The free space must be newer than the news of a sweep's end.
        let config = self.base.config();
        let usage = usage_of(&fs).await?;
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

        let candidates = dispensable(&config, id, paths);
        if !may_delete || usage.is_partial || candidates.is_empty() {
            bail!("less than 5 % of the space is free: it pauses");
        }

        let chosen = self
            .choose_for_space(id, &fs, snapshots, &candidates, lack)
            .await?;
        self.delete_with_event(id, name, chosen, DeletionCause::ScheduleLacksSpace)
            .await
    }

    /// Finds those of the directories that a schedule's last snapshot has left out which are back.
    /// They get a snapshot at once, because they may be away again whenever a period begins.
    async fn returned_paths(
        &self,
        id: FsId,
        name: &str,
        fs: &FileSystem,
        paths: &[String],
        left_out: &[String],
    ) -> Outcome<Vec<String>> {
        if left_out.is_empty() {
            return Ok(Vec::new());
        }

        let sorted = sort_paths(fs, name, left_out).await?;
        if sorted.fit.is_empty() {
            self.note_refusal(id, paths, &sorted.unfit, sorted.why.as_ref());
        }
        Ok(sorted.fit)
    }

    /// Chooses the candidates whose deletion ends a lack of space.
    async fn choose_for_space(
        &self,
        id: FsId,
        fs: &FileSystem,
        snapshots: &Snapshots,
        candidates: &VecSet<SnapshotPoint>,
        lack_bytes: u64,
    ) -> Outcome<VecSet<SnapshotPoint>> {
        self.require_all_space(id)?;
        let held = fs
            .held(&mut |_, _, _| {})
            .await
            .context(|| "cannot count the blocks of the snapshots".into())?;

        // The count can take long, and users may have made space meanwhile.
        let usage = usage_of(fs).await?;
        self.require_all_space(id)?;
        let lack_bytes = lack_bytes.min(SpaceUse::of(usage).lack());

        let Some(chosen) = schedule::sacrifice(candidates, |numbers| {
            held.freed_by(numbers, snapshots) * BLOCK >= lack_bytes
        }) else {
            bail!(
                "less than 5 % of the space is free, and its snapshots hold too little to change \
                 that: it pauses"
            );
        };
        Ok(chosen)
    }

    /// Deletes the oldest snapshots of a replica's default schedule, if that makes space for
    /// `needed_bytes`. It aims at 5 % of free space beyond them.
    ///
    /// # Errors
    /// If the cluster cannot count or free the space.
    pub async fn make_space(&self, name: &str, needed_bytes: u64) -> Outcome<()> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        let config = self.base.config();
        let all = config.snapshots_of(id);
        let mut candidates = Vec::from_iter(schedule::own(all, &[]).map(|own| own.number));
        candidates.retain(|number| !config.retention_of(id).holds(*number));
        if !all.as_replica.has_default_schedule || candidates.is_empty() {
            return Ok(());
        }

        let shortfall = Shortfall::of(usage_of(&fs).await?, needed_bytes);
        if shortfall.with_margin_bytes == 0 || config.awaits_space_for(id) {
            return Ok(());
        }

        // An earlier deletion may free enough.
        let quiet = &mut |_: &str, _, _| {};
        self.free_deleted(name, quiet).await?;
        let held = fs.held(quiet).await.context(space_is_unknown)?;
        let usage = usage_of(&fs).await?;

        let shortfall = Shortfall::of(usage, needed_bytes);
        let freeing = |bytes: u64| {
            schedule::sacrifice(&candidates, |numbers| {
                held.freed_by(numbers, all) * BLOCK >= bytes
            })
        };
        let chosen = freeing(shortfall.with_margin_bytes)
            .or_else(|| freeing(shortfall.without_margin_bytes));

        // A failure makes the schedule pause, instead of counting again at once.
        if needed_bytes == 0
            && SpaceUse::of(usage).is_short()
            && chosen.as_ref().is_none_or(|chosen| chosen.is_empty())
        {
            bail!("less than 5 % of the space is free, and its snapshots hold too little");
        }

        // The count can take long, and an administrator may have set a schedule meanwhile.
        let config = self.base.config();
        let is_default = config.snapshots_of(id).as_replica.has_default_schedule;
        if is_default && let Some(chosen) = chosen {
            let cause = DeletionCause::DefaultScheduleLacksSpace;
            self.delete_with_event(id, name, chosen, cause).await?;
            self.free_deleted(name, quiet).await?;
        }
        Ok(())
    }

    /// No snapshot must give way to a lack that the return of a node may end.
    fn require_all_space(&self, id: FsId) -> Outcome<()> {
        if self.base.config().awaits_space_for(id) {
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
    pub(super) fn current_refusals(&self, config: &Config) -> Vec<RefusedSchedule> {
        let is_first = config.up().first() == Some(&self.base.cluster.local());
        let mut all = self.refused_schedules.lock();
        all.retain(|own| {
            let is_partial =
                !schedule::left_out(config.snapshots_of(own.fs), &own.paths).is_empty();
            is_first && (is_partial || self.is_snapshot_due(config, own.fs, &own.paths))
        });
        all.clone()
    }

    /// Takes a scheduled snapshot of those directories that can have one. A missing directory must
    /// not cost the others their snapshots.
    async fn snapshot_fit_paths(
        self: &Arc<Self>,
        id: FsId,
        name: &str,
        paths: &[String],
    ) -> Outcome<Snapshot> {
        let (_, fs) = self.mounts.filesystem_until_revert(name).await?;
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

        // Another schedule may have volumes whose names begin alike.
        let title = || schedule::name_for(&fit, self.base.date_s(), self.base.host.random());
        let config = self.base.config();
        if config.snapshots_of(id).named(&title()).is_some() {
            sleep(NEW_NAME_AFTER).await;
        }
        self.take_scoped(scope, title(), Origin::Schedule, None)
            .await
    }

    /// Takes the snapshot of a new period, or one for the directories that have `returned`.
    async fn take_due_snapshot(
        self: &Arc<Self>,
        id: FsId,
        name: &str,
        paths: &[String],
        returned: &[String],
    ) -> Outcome<()> {
        let taken = if paths.is_empty() {
            let title = schedule::name_at(self.base.date_s());
            self.take_snapshot(name, title, Origin::Schedule, None, None)
                .await
        } else {
            self.snapshot_fit_paths(id, name, paths).await
        };
        let Err(why) = taken else {
            return Ok(());
        };

        // The command that sets a schedule follows it too, and may have come first.
        let config = self.base.config();
        let is_incomplete = schedule::has_left_out(config.snapshots_of(id), paths, returned);
        if is_incomplete || self.is_snapshot_due(&config, id, paths) {
            Err(why)
        } else {
            Ok(())
        }
    }
}
