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

/// Why the cluster deletes snapshots without a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeletionCause {
    Expiry,
    ScheduleLacksSpace,
}

impl DeletionCause {
    /// The text of the event for the deletion of the snapshots in `list`.
    fn describe(self, fs_name: &str, list: &str) -> String {
        match self {
            Self::Expiry => format!("{fs_name} has deleted its expired snapshots: {list}"),
            Self::ScheduleLacksSpace => {
                format!("{fs_name} lacks space, so its schedule deletes snapshot {list}")
            }
        }
    }
}

/// The snapshots that a schedule may delete for space. The newest one always stays, and so do the
/// last one of a missing directory and those with a hold.
fn dispensable(config: &Config, id: FsId, paths: &[String]) -> VecSet<SnapshotPoint> {
    // Each snapshot of the schedule, oldest first, with the directories that it has left out.
    let taken = schedule::gaps(config.snapshots_of(id), paths);
    let no_surplus = VecSet::new();
    let last_of_missing = schedule::last_before_gaps(&taken, &no_surplus);
    let retention = config.retention_of(id);

    let all_but_newest = taken.iter().rev().skip(1);
    let mut older = VecSet::from_iter(all_but_newest.map(|(number, _)| *number));
    older.retain(|number| !last_of_missing.contains(number) && !retention.holds(*number));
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

    /// Follows the schedule with these paths once: it deletes the snapshots that are no longer
    /// kept, and takes a new one if that is due. If space is short it takes none, and deletes older
    /// ones if the schedule allows that.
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

        let has_new_period = self.is_snapshot_due(&config, id, paths);
        let mut returned = Vec::new();
        if !has_new_period {
            let left_out = schedule::left_out(config.snapshots_of(id), paths);
            returned = self.returned_paths(id, name, &fs, paths, left_out).await?;
        }
        let is_due = has_new_period || !returned.is_empty();
        // A default schedule that rc.4 has stored has the flag, although nobody has chosen it.
        let is_default =
            paths.is_empty() && config.snapshots_of(id).as_replica.has_default_schedule;
        let may_delete = periods.schedule.deletes_when_full && !is_default;

        // A replica stops here. A snapshot could meet it in the middle of a stream, and its source
        // could fill it to get an administrator's snapshots deleted.
        if config.snapshots_of(id).sites.is_read_only() {
            return Ok(());
        }
        if !is_due && !may_delete {
            return Ok(());
        }

        // Read the configuration first. If it shows that a sweep has ended, the usage then includes
        // the space that the sweep has freed.
        let config = self.base.config();
        let usage = usage_of(&fs).await?;
        let snapshots = config.snapshots_of(id);
        let lack_bytes = SpaceUse::of(usage).lack();
        if lack_bytes == 0 {
            if is_due {
                self.take_due_snapshot(id, name, paths, &returned).await?;
            }
            return Ok(());
        }

        // The blocks of the last deletion are not free yet, and they may be enough.
        if snapshots.unswept.is_some() {
            return Ok(());
        }

        let candidates = dispensable(&config, id, paths);
        if !may_delete || usage.is_partial || candidates.is_empty() {
            bail!("less than 5 % of the space is free: it pauses");
        }

        let chosen = self
            .choose_for_space(id, &fs, snapshots, &candidates, lack_bytes)
            .await?;
        self.delete_with_event(id, name, chosen, DeletionCause::ScheduleLacksSpace)
            .await
    }

    /// Returns those directories of `left_out` that can have a snapshot again. The schedule's last
    /// snapshot lacks them, and they get one at once, because they may be away again whenever a
    /// period begins. If none is back, this notes the reason for `status`.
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

    /// Chooses the oldest candidates whose deletion frees `lack_bytes`, or less if less is lacking
    /// by now. Fails if all of them together free too little.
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

        let frees_enough = |numbers: &VecSet<SnapshotPoint>| {
            held.freed_by(numbers, snapshots) * BLOCK >= lack_bytes
        };
        let Some(chosen) = schedule::sacrifice(candidates, frees_enough) else {
            bail!(
                "less than 5 % of the space is free, and its snapshots hold too little to change \
                 that: it pauses"
            );
        };
        Ok(chosen)
    }

    /// Fails if a node that is down has free space for the file system. No snapshot must be deleted
    /// for a lack that the return of that node may end.
    fn require_all_space(&self, id: FsId) -> Outcome<()> {
        if self.base.config().awaits_space_for(id) {
            bail!("less than 5 % of the space is free while a node is down: it pauses");
        }
        Ok(())
    }

    /// Remembers for `status` why the directories `unfit` of the schedule with `paths` cannot have
    /// a snapshot. This replaces the earlier note for that schedule, and without a `why` it only
    /// removes that.
    fn note_refusal(&self, fs: FsId, paths: &[String], unfit: &[String], why: Option<&Failure>) {
        let mut all = self.refused_schedules.lock();
        all.retain(|refusal| refusal.fs != fs || refusal.paths != paths);
        all.extend(why.map(|why| RefusedSchedule {
            fs,
            paths: paths.to_vec(),
            unfit: unfit.to_vec(),
            why: why.message.clone(),
        }));
    }

    /// The noted reasons why schedules cannot take a snapshot of some directories. It forgets a
    /// reason once the schedule lacks no snapshot. It forgets all if this node no longer follows
    /// the schedules, because it would not notice that a cause has gone.
    pub(super) fn current_refusals(&self, config: &Config) -> Vec<RefusedSchedule> {
        let follows_schedules = config.up().first() == Some(&self.base.cluster.local());
        let mut all = self.refused_schedules.lock();
        all.retain(|RefusedSchedule { fs, paths, .. }| {
            let has_left_out = !schedule::left_out(config.snapshots_of(*fs), paths).is_empty();
            follows_schedules && (has_left_out || self.is_snapshot_due(config, *fs, paths))
        });
        all.clone()
    }

    /// Takes a scheduled snapshot of those directories that can have one, because a missing
    /// directory must not cost the others their snapshots. It notes for `status` which ones it has
    /// left out, and fails if none can have a snapshot.
    async fn snapshot_fit_paths(
        self: &Arc<Self>,
        id: FsId,
        name: &str,
        paths: &[String],
    ) -> Outcome<Snapshot> {
        let (_, fs) = self.mounts.filesystem_until_revert(name).await?;
        let SortedPaths { fit, unfit, why } = sort_paths(&fs, name, paths).await?;
        let note_all_refused = |why: &Failure| self.note_refusal(id, paths, paths, Some(why));
        if fit.is_empty()
            && let Some(why) = &why
        {
            note_all_refused(why);
            bail!("{why}");
        }

        let prepared = self.prepare_scope(name, &fit, &mut |_, _, _| {}).await?;
        let prepared = prepared.and_then(|scope| scope.leave_out(unfit.clone()));
        let scope = prepared.inspect_err(note_all_refused)?;
        self.note_refusal(id, paths, &unfit, why.as_ref());

        // Another schedule may have just used this time, which is the whole name in the
        // `.snapshots` of a directory above both.
        let time = schedule::name_at(self.base.date_s());
        let config = self.base.config();
        let has_time =
            |other: &Snapshot| !other.scope.is_whole() && other.title.name.ends_with(&time);
        if config.snapshots_of(id).shown().any(has_time) {
            sleep(NEW_NAME_AFTER).await;
        }
        let title = schedule::name_for(&fit, self.base.date_s(), self.base.host.random());
        self.take_scoped(scope, title, Origin::Schedule, None).await
    }

    /// Takes a schedule's snapshot, for a new period or for the directories that have `returned`
    /// after an absence. A failure does not count if somebody else has taken that snapshot
    /// meanwhile.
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
