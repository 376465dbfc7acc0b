//! Takes the snapshots that a schedule wants, and deletes older ones when space is short.
//!
//! Excludes: when a snapshot is due, and which ones stay (`reports::rules::schedule`).

use crate::snapshots::SnapshotTopic;
use crate::snapshots::scopes::{SortedPaths, sort_paths};
use cluster::config::{Config, Origin, SnapshotPoint};
use cluster::{FsId, VecSet};
use failure::{Context, Failure, Outcome, bail};
use reports::events::Kind;
use reports::rules::schedule::{self, Periods};
use reports::snapshots::{RefusedSchedule, names_of};
use reports::status::{BLOCK, SpaceUse};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The interval between two looks for work.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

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

impl SnapshotTopic {
    /// Deletes snapshots, and names them in an event.
    pub(crate) async fn delete_aloud(
        &self,
        id: FsId,
        numbers: VecSet<SnapshotPoint>,
        warns: bool,
        text: impl FnOnce(String) -> String,
    ) -> Outcome<()> {
        let before = self.base.config();
        self.delete_snapshots(id, numbers.clone()).await?;
        let gone = VecSet::from_iter(numbers.into_iter().filter(|snapshot_point| {
            self.base
                .config()
                .snapshots_of(id)
                .numbered(*snapshot_point)
                .is_none()
        }));
        if !gone.is_empty() {
            self.base.events().add(
                Kind::Task,
                warns,
                text(names_of(before.snapshots_of(id), &gone)),
            );
        }

        Ok(())
    }

    /// Follows the schedules for directories. The failure of one does not stop the others.
    pub(crate) async fn follow_scoped_schedules(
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
    pub(crate) async fn follow_schedule(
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
        // fill it to get an administrator's snapshots deleted.
        if config.snapshots_of(id).sites.is_read_only() || !is_due && !may_delete {
            return Ok(());
        }

        // The free space must be newer than the news of a sweep's end.
        let config = self.base.config();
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
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        let config = self.base.config();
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
            .base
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
    pub(crate) fn current_refusals(&self, config: &Config) -> Vec<RefusedSchedule> {
        let is_first = config.up().first() == Some(&self.base.cluster.local());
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
                let title = schedule::name_at(self.base.date_s());
                return self
                    .take_snapshot(name, title, Origin::Schedule, None, None)
                    .await;
            }

            // One missing directory must not cost the others their snapshots.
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
            let title = || schedule::name_for(&fit, self.base.date_s(), self.base.host.random());
            // Another schedule may have volumes whose names begin alike.
            if self
                .base
                .config()
                .snapshots_of(id)
                .named(&title())
                .is_some()
            {
                sleep(POLL_INTERVAL).await;
            }
            self.take_scoped(scope, title(), Origin::Schedule, None)
                .await
        };
        let Err(why) = take.await else {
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
