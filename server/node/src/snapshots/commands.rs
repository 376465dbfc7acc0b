//! `pulsar snapshot create`, `list`, `delete`, `hold`, `release`, `ack` and `schedule`.

use crate::base::{Answers, find_fs, tell};
use crate::planted::{self, Bug};
use crate::snapshots::replication::roles::next_run;
use crate::snapshots::scopes::{PreparedScope, sort_paths};
use crate::snapshots::{SnapshotTopic, WHOLE_FS, restores};
use cluster::config::{
    Config, Expiry, Level, Life, Origin, RetentionCommand, Schedule, ScheduleEdit, ScopedSchedule,
    Snapshot, SnapshotCommand, SnapshotPoint, Snapshots, TimeOfDay, Title, Work,
};
use cluster::ids::hex;
use cluster::{FsId, VecSet};
use failure::{Context, Failure, Outcome, bail};
use reports::answer::Answer;
use reports::rules::schedule;
use reports::rules::scope_paths::normal_paths;
use reports::size::human;
use reports::snapshots::{SnapshotList, SnapshotOrder, SnapshotStatus, names_of, select};
use reports::status::{BLOCK, SCHEMA_VERSION, node_name};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most snapshots that the schedules of a file system may keep together. The remaining places
/// are for manual snapshots and for replications.
const SCHEDULED_MAX: u32 = 200;

/// The numbers of the snapshots that `names` select. `fs` names the file system in the error.
fn find(fs: &str, all: &Snapshots, names: &[String]) -> Outcome<VecSet<SnapshotPoint>> {
    select(all, names)
        .map_err(|why| Failure::new(format!("{fs} {why}; see 'pulsar snapshot list {fs}'")))
}

fn command_name(work: Work) -> &'static str {
    match work {
        Work::Send => "send",
        Work::Restore | Work::RestoreCommand => "restore",
        Work::Diff => "diff",
        Work::Mount => "mount",
        Work::Clone => "clone",
    }
}

/// The most snapshots that a schedule keeps, over all its periods.
fn total_kept(schedule: Schedule) -> u32 {
    let Schedule {
        hourly,
        daily,
        weekly,
        monthly,
        ..
    } = schedule;
    [hourly, daily, weekly, monthly].map(u32::from).iter().sum()
}

/// Fails if the `new` schedule for `paths` would keep no snapshot, or if it would keep too many,
/// alone or together with the other running schedules of the file system.
fn require_within_limit(config: &Config, id: FsId, paths: &[String], new: Schedule) -> Outcome<()> {
    let sum = total_kept(new);
    if !(1..=SCHEDULED_MAX).contains(&sum) {
        bail!("a schedule keeps 1 to {SCHEDULED_MAX} snapshots in all, not {sum}; --off pauses it");
    }

    let mut others_total = 0;
    for (running_paths, periods) in schedule::running(config, id) {
        if running_paths != paths {
            others_total += total_kept(periods.schedule);
        }
    }
    if sum + others_total > SCHEDULED_MAX {
        bail!(
            "all schedules of a file system keep at most {SCHEDULED_MAX} snapshots together, and \
             the others keep {others_total}; lower some numbers, or give one schedule several paths"
        );
    }
    Ok(())
}

/// Fails if a replication, a replica or a tag needs one of these snapshots.
fn require_deletable(
    config: &Config,
    id: FsId,
    name: &str,
    numbers: &VecSet<SnapshotPoint>,
) -> Outcome<()> {
    let all = config.snapshots_of(id);
    let is_chosen = |snapshot: &&Snapshot| numbers.contains(&snapshot.number);

    for snapshot in all.shown().filter(is_chosen) {
        if let Some(target) = all.holder(snapshot) {
            let held = &snapshot.title.name;
            let remedy =
                format!("leave it out, or run 'pulsar replicate remove {name} {target}' first");
            bail!("nothing was deleted: the replication to {target} needs {held}; {remedy}");
        }
    }

    if let Some(whole) = all.last_whole().filter(is_chosen) {
        bail!(
            "nothing was deleted: {} is the last whole state of the replica {name}; leave it out",
            whole.title.name
        );
    }

    for snapshot in all.shown().filter(is_chosen) {
        let Some(tag) = config.retention_of(id).tags_of(snapshot.number).next() else {
            continue;
        };
        let held = &snapshot.title.name;
        let remedy = if restores::is_tag_of_restore(tag) {
            "leave it out, or finish the interrupted restore that 'pulsar status' names".into()
        } else {
            format!(
                "leave it out, or run 'pulsar snapshot release {name}@{held} --tag {tag}' first"
            )
        };
        bail!("nothing was deleted: {held} has the hold {tag}; {remedy}");
    }
    Ok(())
}

/// The work that uses a snapshot, in the words of `snapshot list`.
fn users_of(config: &Config, id: FsId, number: SnapshotPoint) -> Vec<String> {
    let mut users = VecSet::new();
    for (life, work) in config.retention_of(id).work_on(number) {
        // The record of a restore, which follows below, says more than a dead daemon's hold.
        let is_of_dead_restore = work == Work::RestoreCommand && config.has_ended(life);
        if !is_of_dead_restore {
            let Life(node, _) = life;
            users.insert(format!(
                "{} on {}",
                command_name(work),
                node_name(config, node)
            ));
        }
    }
    users.extend(restores::holders_of(config, id, number));
    users.to_vec()
}

/// The behaviour of `snapshot create` if the directories cannot have a snapshot of their own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fallback {
    Fail,
    CoverAllFiles,
}

/// Says how many snapshots a schedule keeps, and when its days begin. The caller puts the subject
/// of the sentence in front.
fn describe_schedule(schedule: Schedule, at: Option<&TimeOfDay>) -> String {
    let Schedule {
        hourly,
        daily,
        weekly,
        monthly,
        ..
    } = schedule;
    let at = at.map(|at| format!("; its days begin at {at}"));
    format!(
        "keeps {hourly} hourly, {daily} daily, {weekly} weekly and {monthly} monthly snapshots{}",
        at.unwrap_or_default()
    )
}

impl SnapshotTopic {
    /// Carries out a `pulsar snapshot` command. A long outage of the file system ends it with an
    /// error.
    pub async fn order_snapshots(
        self: &Arc<Self>,
        fs: &str,
        order: SnapshotOrder,
        answers: &Answers,
    ) -> Outcome<Answer> {
        self.unless_out(fs, answers, Box::pin(self.follow_order(fs, order, answers)))
            .await
    }

    /// Passes an order to the function that carries it out.
    async fn follow_order(
        self: &Arc<Self>,
        fs: &str,
        order: SnapshotOrder,
        answers: &Answers,
    ) -> Outcome<Answer> {
        match order {
            SnapshotOrder::Create(name) => {
                self.create_snapshot(fs, name, WHOLE_FS, Fallback::Fail, answers)
                    .await
            }
            SnapshotOrder::CreateScoped {
                name,
                paths,
                or_whole,
            } => {
                let fallback = if or_whole {
                    Fallback::CoverAllFiles
                } else {
                    Fallback::Fail
                };
                self.create_snapshot(fs, name, &normal_paths(&paths), fallback, answers)
                    .await
            }
            SnapshotOrder::ScheduleScoped(schedule) => self
                .set_scoped_schedule(fs, schedule, None, answers)
                .await
                .map(Answer::done),
            SnapshotOrder::RemoveSchedule(paths) => self
                .remove_schedule(fs, normal_paths(&paths))
                .await
                .map(Answer::done),
            SnapshotOrder::List { with_space } => self
                .list_snapshots(fs, with_space, answers)
                .await
                .map(Answer::Snapshots),
            SnapshotOrder::Delete { names, dry_run } => self
                .delete_named(fs, &names, dry_run, answers)
                .await
                .map(Answer::done),
            SnapshotOrder::Schedule(None) => self.pause_schedule(fs).await.map(Answer::done),
            SnapshotOrder::Schedule(Some(schedule)) => self
                .set_schedule(fs, schedule, None, None)
                .await
                .map(Answer::done),
            SnapshotOrder::ScheduleAt(schedule, at) => self
                .set_schedule(fs, schedule, Some(at), None)
                .await
                .map(Answer::done),
            SnapshotOrder::EditSchedule(edit) => self
                .edit_schedule(fs, edit, answers)
                .await
                .map(Answer::done),
            SnapshotOrder::Expose(directory) => self.expose(fs, directory).await.map(Answer::done),
            SnapshotOrder::Conceal(directory) => {
                self.conceal(fs, directory).await.map(Answer::done)
            }
            SnapshotOrder::ListExposed => self.list_exposed(fs).await.map(Answer::done),
            SnapshotOrder::Hold { names, tag } => {
                self.hold_named(fs, &names, tag).await.map(Answer::done)
            }
            SnapshotOrder::Release { names, tag } => {
                self.release_named(fs, &names, tag).await.map(Answer::done)
            }
            SnapshotOrder::Acknowledge(names) => {
                let config = self.base.config();
                let id = find_fs(&config, fs)?;
                let sources = find(fs, config.snapshots_of(id), &names)?;
                self.acknowledge_restores(fs, id, &sources)
                    .await
                    .map(Answer::done)
            }
        }
    }

    /// Takes a snapshot of the directories in `paths`, or of the whole file system if `paths` is
    /// empty. Without a `name`, it makes one up.
    async fn create_snapshot(
        self: &Arc<Self>,
        fs: &str,
        name: Option<String>,
        paths: &[String],
        fallback: Fallback,
        answers: &Answers,
    ) -> Outcome<Answer> {
        let now_s = self.base.checked_date_s().await;
        let name =
            name.unwrap_or_else(|| schedule::name_for(paths, now_s, self.base.host.random()));
        let scope = if paths.is_empty() {
            None
        } else {
            self.scope_for_command(fs, &name, paths, fallback, answers)
                .await?
        };

        let origin = Origin::Manual;
        let taken = match scope {
            Some(scope) => self.take_scoped(scope, name, origin, None).await?,
            None => self.take_snapshot(fs, name, origin, None, None).await?,
        };
        Ok(Answer::done(format!("{fs}@{}", taken.title.name)))
    }

    /// Prepares some directories for the snapshot `name`. Returns `None` if the snapshot falls back
    /// to covering all files.
    async fn scope_for_command(
        self: &Arc<Self>,
        fs: &str,
        name: &str,
        paths: &[String],
        fallback: Fallback,
        answers: &Answers,
    ) -> Outcome<Option<PreparedScope>> {
        // A bad name must not wait for the search of a large directory.
        let title = Title {
            name: name.to_owned(),
            ..Title::default()
        };
        let config = self.base.config();
        let admitted = config.admit_snapshot(find_fs(&config, fs)?, &title, None);
        admitted.map_err(Failure::new)?;

        // A caller that allows the fallback gets no progress, because the driver of the volumes
        // would print each step as a line of its own.
        let mut progress = |text: &str, done, total| {
            if fallback == Fallback::Fail {
                tell(answers)(text, done, total);
            }
        };
        match self.prepare_scope(fs, paths, &mut progress).await? {
            Ok(prepared) => Ok(Some(prepared)),
            Err(why) if fallback == Fallback::CoverAllFiles => {
                tracing::info!("{fs}@{name} covers all files: {why}");
                Ok(None)
            }
            Err(why) => Err(why),
        }
    }

    /// Builds the report of `snapshot list`. With `with_space`, it first counts the blocks that the
    /// snapshots hold, which can take long.
    async fn list_snapshots(
        &self,
        name: &str,
        with_space: bool,
        answers: &Answers,
    ) -> Outcome<SnapshotList> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        let config = self.base.config();
        let all = config.snapshots_of(id);
        let retention = config.retention_of(id);

        let held = if with_space {
            Some(fs.held(&mut tell(answers)).await)
        } else {
            None
        };
        let held = held.transpose().context(|| {
            format!("cannot count the blocks of the snapshots of {name}; try --no-space")
        })?;
        let bytes_freed_by = |numbers| {
            held.as_ref()
                .map(|held| held.freed_by(&numbers, all) * BLOCK)
        };
        let now_s = self.base.checked_date_s().await;
        let status = |snapshot: &Snapshot| SnapshotStatus {
            name: snapshot.title.name.clone(),
            uuid: hex(&snapshot.title.uuid),
            taken: snapshot.title.taken,
            frees_bytes: bytes_freed_by([snapshot.number].into()),
            held_by: all.holder(snapshot).map(String::from),
            holds: retention
                .tags_of(snapshot.number)
                .map(String::from)
                .collect(),
            used_by: users_of(&config, id, snapshot.number),
            is_scheduled: snapshot.title.origin == Origin::Schedule,
            expires: self.with_expiries(&config, id, |expiries| expiries.date_s(snapshot)),
            is_common: config.end_of(id, snapshot) == Some(Expiry::AfterNext),
            next_run: next_run(&config, id, snapshot),
            has_reverted: config.last_revert(id).has_changed(snapshot.number),
            paths: snapshot.scope.paths(),
            left_out: snapshot.scope.left_out.clone(),
        };

        let mut held_bytes_by_path = BTreeMap::new();
        if let Some(held) = &held {
            for (path, blocks) in held.by_path(all) {
                held_bytes_by_path.insert(path.to_owned(), blocks * BLOCK);
            }
        }

        Ok(SnapshotList {
            schema_version: SCHEMA_VERSION,
            now: Some(now_s),
            snapshots: all.shown().map(status).collect(),
            held_bytes: bytes_freed_by(all.shown().map(|snapshot| snapshot.number).collect()),
            is_freeing: all.unswept.is_some(),
            is_freeing_unasked: all.unswept.is_some() && !retention.owes_space,
            schedule: all.schedule,
            paused_schedule: retention.paused,
            at: retention.at.clone(),
            is_default_schedule: all.as_replica.has_default_schedule,
            scoped_schedules: all.scoped_schedules.clone(),
            held_bytes_by_path,
        })
    }

    /// Deletes the snapshots `names` of the file system `name`, and frees their space. It deletes
    /// none if one of them is still needed. A dry run only says how much space that would free.
    async fn delete_named(
        &self,
        name: &str,
        names: &[String],
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        let numbers = find(name, self.base.config().snapshots_of(id), names)?;
        if planted::is(Bug::DeletionIgnoresRestores) {
            let deletion = SnapshotCommand::Delete(numbers);
            return self
                .change_snapshots(id, deletion)
                .await
                .map(|()| "deleted".into());
        }
        self.require_no_restore(id, &numbers).await?;

        // Another command may have deleted one of them meanwhile.
        let config = self.base.config();
        let all = config.snapshots_of(id);
        let numbers = find(name, all, names)?;
        require_deletable(&config, id, name, &numbers)?;

        let list = names_of(all, &numbers);
        if dry_run {
            let held = fs
                .held(&mut tell(answers))
                .await
                .context(|| format!("cannot count the blocks of {list}"))?;
            return Ok(format!(
                "this would delete {list}, and free {}",
                human(held.freed_by(&numbers, all) * BLOCK)
            ));
        }

        self.change_retention(id, RetentionCommand::Delete(numbers))
            .await?;

        Ok(match self.free_deleted(name, &mut tell(answers)).await {
            Ok(0) => format!("deleted {list}"),
            Ok(damaged) => format!(
                "deleted {list}; {damaged} damaged files keep their old blocks: run 'pulsar fsck \
                 {name}'"
            ),
            Err(why) => format!("deleted {list}; the cluster frees the space later ({why})"),
        })
    }

    /// Protects the snapshots `names` of the file system `name` from deletion, under a tag.
    async fn hold_named(&self, name: &str, names: &[String], tag: String) -> Outcome<String> {
        let (id, _) = self.mounts.filesystem(name).await?;
        let config = self.base.config();
        let numbers = find(name, config.snapshots_of(id), names)?;
        let text = format!(
            "holding {} under the tag {tag}",
            names_of(config.snapshots_of(id), &numbers)
        );
        self.base.until_member().await?;
        self.change_retention(id, RetentionCommand::Hold(numbers, tag))
            .await
            .map(|()| text)
    }

    /// Takes a tag from those of the snapshots `names` that have it. The reply also names the ones
    /// that the cluster will now delete, because only the tag has kept them.
    async fn release_named(&self, name: &str, names: &[String], tag: String) -> Outcome<String> {
        let (id, _) = self.mounts.filesystem(name).await?;
        let config = self.base.config();
        let all = config.snapshots_of(id);
        let mut numbers = find(name, all, names)?;
        numbers.retain(|number| {
            config
                .retention_of(id)
                .tags_of(*number)
                .any(|present| present == tag)
        });

        if numbers.is_empty() {
            bail!(
                "none of these snapshots has the hold {tag:?}; 'pulsar snapshot list {name}' \
                 shows the tags for --tag"
            );
        }

        self.change_retention(id, RetentionCommand::Release(numbers.clone(), tag))
            .await?;
        let surplus = self.thinned(&config, id);
        let has_expired = |snapshot: &Snapshot| {
            self.with_expiries(&config, id, |expiries| expiries.left_s(snapshot)) == Some(0)
        };
        let text = format!("released {}", names_of(all, &numbers));
        let after = self.base.config();

        let mut to_be_deleted = numbers;
        to_be_deleted.retain(|number| {
            surplus.contains(number) || all.numbered(*number).is_some_and(has_expired)
        });
        to_be_deleted.retain(|number| !after.retention_of(id).holds(*number));
        if to_be_deleted.is_empty() {
            return Ok(text);
        }
        let list = names_of(all, &to_be_deleted);
        Ok(format!("{text}; the cluster now deletes {list}"))
    }

    /// Pauses the schedule of the whole file system. A replica's default schedule is removed
    /// instead.
    async fn pause_schedule(&self, name: &str) -> Outcome<String> {
        let (id, _) = self.mounts.filesystem(name).await?;
        let config = self.base.config();
        if config.snapshots_of(id).as_replica.has_default_schedule {
            // A later schedule would inherit the numbers of a paused one.
            self.change_snapshots(id, SnapshotCommand::Schedule(None))
                .await?;
        } else if self.base.config().snapshots_of(id).schedule.is_some() {
            self.base.until_member().await?;
            self.change_retention(id, RetentionCommand::Pause).await?;
        }

        Ok(match self.base.config().retention_of(id).paused {
            Some(_) => format!(
                "the schedule of {name} is paused: it takes and deletes no snapshots until --on"
            ),
            None => format!("{name} has no schedule; its snapshots stay until you delete them"),
        })
    }

    /// Sets the schedule that an edit describes: one for its directories, or that of the whole file
    /// system if it has no paths.
    async fn edit_schedule(
        self: &Arc<Self>,
        name: &str,
        mut edit: ScheduleEdit,
        answers: &Answers,
    ) -> Outcome<String> {
        edit.new.paths = normal_paths(&edit.new.paths);
        edit.new.at.take_if(|at| *at == TimeOfDay::default());
        let new = edit.new.clone();
        if !new.paths.is_empty() {
            return self
                .set_scoped_schedule(name, new, Some(edit), answers)
                .await;
        }

        // The time at which the days begin is passed on only if the edit changes it.
        let at = new.at.unwrap_or_default();
        let old_at = edit.seen.clone().map(|seen| seen.at).unwrap_or_default();
        let new_at = (at != old_at).then_some(at);
        self.set_schedule(name, new.schedule, new_at, Some(edit))
            .await
    }

    /// Proposes the change of a schedule. With an `edit`, it fails if somebody else has changed the
    /// schedule since the command read it.
    async fn store_schedule(
        &self,
        id: FsId,
        mut command: RetentionCommand,
        edit: Option<ScheduleEdit>,
    ) -> Outcome<()> {
        let config = self.base.config();
        match edit {
            Some(edit) if config.level >= Level::GUARDS => {
                command = RetentionCommand::EditSchedule(Box::new(edit));
            }
            // Window rc.4: its log cannot compare, so a change from the last moment can still get
            // lost.
            Some(edit) => config
                .admit_schedule_edit(id, &edit)
                .map_err(Failure::new)?,
            None => {}
        }
        self.change_retention(id, command).await
    }

    /// Sets the schedule of the whole file system, and follows it at once. `at` is a new time for
    /// the beginning of its days.
    async fn set_schedule(
        self: &Arc<Self>,
        name: &str,
        schedule: Schedule,
        at: Option<TimeOfDay>,
        edit: Option<ScheduleEdit>,
    ) -> Outcome<String> {
        let (id, _) = self.mounts.filesystem(name).await?;
        require_within_limit(&self.base.config(), id, WHOLE_FS, schedule)?;
        self.base.until_member().await?;
        self.store_schedule(id, RetentionCommand::Schedule(schedule, at), edit)
            .await?;

        let at = self.base.config().retention_of(id).at.clone();
        let text = format!("{name} {}", describe_schedule(schedule, at.as_ref()));
        Ok(self.begin_schedule(id, name, WHOLE_FS, text).await)
    }

    /// Follows a schedule that was just set, and returns the reply `text`. If the schedule's first
    /// snapshot fails, it appends the reason. `status` cannot show that failure, because it
    /// measures a schedule's delay from its last snapshot.
    async fn begin_schedule(
        self: &Arc<Self>,
        id: FsId,
        name: &str,
        paths: &[String],
        text: String,
    ) -> String {
        let followed = self.follow_schedule(name, paths).await;
        let has_none = schedule::taken(self.base.config().snapshots_of(id), paths).is_empty();
        match followed {
            Err(why) if has_none => format!("{text}, but has none yet: {why}"),
            _ => text,
        }
    }

    /// Sets or pauses the schedule for some directories. Unless it is paused, this checks that the
    /// directories can have a snapshot, and follows the schedule at once.
    async fn set_scoped_schedule(
        self: &Arc<Self>,
        name: &str,
        mut new: ScopedSchedule,
        edit: Option<ScheduleEdit>,
        answers: &Answers,
    ) -> Outcome<String> {
        let (id, fs) = self.mounts.filesystem(name).await?;
        new.paths = normal_paths(&new.paths);
        new.at = new.at.filter(|at| *at != TimeOfDay::default());
        if new.paths.is_empty() {
            bail!("the schedule of the whole file system takes no path");
        }

        let subject = format!("the schedule of {name} for {}", new.paths.join(", "));
        let command = RetentionCommand::SetScopedSchedule(new.clone());
        self.base.until_member().await?;
        if new.is_paused {
            self.store_schedule(id, command, edit).await?;
            return Ok(format!(
                "{subject} is paused: it takes and deletes no snapshots until --on"
            ));
        }

        require_within_limit(&self.base.config(), id, &new.paths, new.schedule)?;
        // A new schedule needs all its directories, and an existing one at least one of them.
        let config = self.base.config();
        let exists = config
            .snapshots_of(id)
            .scoped_schedule(&new.paths)
            .is_some();
        let mut needed = Vec::new();
        if exists {
            needed = sort_paths(&fs, name, &new.paths).await?.fit;
        }
        if needed.is_empty() {
            needed.clone_from(&new.paths);
        }

        // Nobody can remove the directories' quotas while the scope lives. After that, the stored
        // schedule protects them.
        let scope = self.find_scope(name, &needed, &mut tell(answers)).await??;
        self.store_schedule(id, command, edit).await?;
        drop(scope);

        let text = format!(
            "{subject} {}",
            describe_schedule(new.schedule, new.at.as_ref())
        );
        if self.base.config().snapshots_of(id).sites.is_read_only() {
            return Ok(format!("{text}, but takes none while {name} is a replica"));
        }
        Ok(self.begin_schedule(id, name, &new.paths, text).await)
    }

    /// Removes the schedule for these directories. Its snapshots stay.
    async fn remove_schedule(&self, name: &str, paths: Vec<String>) -> Outcome<String> {
        let (id, _) = self.mounts.filesystem(name).await?;
        let list = paths.join(", ");
        let config = self.base.config();
        if config.snapshots_of(id).scoped_schedule(&paths).is_none() {
            bail!("{name} has no schedule for {list}; see 'pulsar snapshot schedule {name}'");
        }

        self.change_retention(id, RetentionCommand::RemoveScopedSchedule(paths))
            .await?;
        Ok(format!(
            "removed the schedule of {name} for {list}; its snapshots stay until you delete them"
        ))
    }
}
