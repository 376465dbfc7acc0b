//! `pulsar snapshot create`, `list`, `delete` and `schedule`.

use super::schedule::{self, name_at};
use crate::failure::{Context, Failure, Outcome, bail};
use crate::node::{Answers, Node, tell};
use crate::report::answer::Answer;
use crate::report::size::human;
use crate::report::snapshots::{SnapshotList, SnapshotOrder, SnapshotStatus, select};
use crate::report::status::{BLOCK, SCHEMA_VERSION};
use cluster::config::{Level, Origin, Schedule, Snapshot, SnapshotCommand};
use cluster::ids::hex;
use std::sync::Arc;

/// The other places are for snapshots by hand, and for replications.
const SCHEDULED_MAX: u32 = 200;

impl Node {
    /// Carries out an order for the snapshots of a file system.
    pub async fn order_snapshots(self: &Arc<Self>, fs: &str, order: SnapshotOrder, answers: &Answers) -> Outcome<Answer> {
        self.unless_out(fs, answers, Box::pin(self.follow_order(fs, order, answers))).await
    }

    async fn follow_order(self: &Arc<Self>, fs: &str, order: SnapshotOrder, answers: &Answers) -> Outcome<Answer> {
        match order {
            SnapshotOrder::Create(name) => {
                let name = name.unwrap_or_else(|| name_at(self.wall_seconds()));
                Ok(Answer::done(format!("{fs}@{}", self.take_snapshot(fs, name, Origin::Manual, None).await?.title.name)))
            }
            SnapshotOrder::List { with_space } => self.list_snapshots(fs, with_space, answers).await.map(Answer::Snapshots),
            SnapshotOrder::Delete { names, dry_run } => self.delete_named(fs, &names, dry_run, answers).await.map(Answer::done),
            SnapshotOrder::Schedule(schedule) => self.set_schedule(fs, schedule).await.map(Answer::done),
        }
    }

    async fn list_snapshots(&self, name: &str, with_space: bool, answers: &Answers) -> Outcome<SnapshotList> {
        let (id, fs) = self.filesystem(name).await?;
        let config = self.config();
        let all = config.snapshots_of(id);
        let held = if with_space { Some(fs.held(&mut tell(answers)).await) } else { None };
        let held = held.transpose().context(|| format!("cannot count the blocks of the snapshots of {name}; try --no-space"))?;
        let frees = |numbers| held.as_ref().map(|held| held.freed_by(&numbers, all) * BLOCK);
        let status = |snapshot: &Snapshot| SnapshotStatus {
            name: snapshot.title.name.clone(),
            uuid: hex(&snapshot.title.uuid),
            taken: snapshot.title.taken,
            frees_bytes: frees([snapshot.number].into()),
            held_by: all.holder(snapshot).map(String::from),
        };
        Ok(SnapshotList {
            schema_version: SCHEMA_VERSION,
            snapshots: all.shown().map(status).collect(),
            held_bytes: frees(all.shown().map(|snapshot| snapshot.number).collect()),
            is_freeing: all.unswept.is_some(),
            schedule: all.schedule,
        })
    }

    async fn delete_named(&self, name: &str, names: &[String], dry_run: bool, answers: &Answers) -> Outcome<String> {
        let (id, fs) = self.filesystem(name).await?;
        let config = self.config();
        let all = config.snapshots_of(id);
        let numbers =
            select(all, names).map_err(|why| Failure::new(format!("{name} {why}; see 'pulsar snapshot list {name}'")))?;
        let chosen = Vec::from_iter(all.shown().filter(|snapshot| numbers.contains(&snapshot.number)));
        if let Some((held, target)) = chosen.iter().find_map(|snapshot| Some((&snapshot.title.name, all.holder(snapshot)?))) {
            let remedy = format!("leave it out, or run 'pulsar replicate remove {name} {target}' first");
            bail!("nothing was deleted: the replication to {target} needs {held}; {remedy}");
        }
        let list = Vec::from_iter(chosen.iter().map(|snapshot| &*snapshot.title.name)).join(", ");
        if dry_run {
            let held = fs.held(&mut tell(answers)).await.context(|| format!("cannot count the blocks of {list}"))?;
            return Ok(format!("this would delete {list}, and free {}", human(held.freed_by(&numbers, all) * BLOCK)));
        }
        self.delete_snapshots(id, numbers).await?;
        Ok(match self.free_deleted(name, &mut tell(answers)).await {
            Ok(0) => format!("deleted {list}"),
            Ok(skipped) => format!("deleted {list}; {skipped} damaged files keep their old blocks: run 'pulsar fsck {name}'"),
            Err(why) => format!("deleted {list}; the cluster frees the space later ({why})"),
        })
    }

    async fn set_schedule(self: &Arc<Self>, name: &str, schedule: Option<Schedule>) -> Outcome<String> {
        let (id, _) = self.filesystem(name).await?;
        let Some(Schedule { hourly, daily, weekly, monthly, .. }) = schedule else {
            if self.config().snapshots_of(id).schedule.is_some() {
                self.change_snapshots(id, SnapshotCommand::Schedule(None)).await?;
            }
            return Ok(format!("{name} has no schedule; its snapshots stay until you delete them"));
        };
        let sum: u32 = [hourly, daily, weekly, monthly].into_iter().map(u32::from).sum();
        if !(1..=SCHEDULED_MAX).contains(&sum) {
            bail!("a schedule keeps 1 to {SCHEDULED_MAX} snapshots in all, not {sum}; --off removes it");
        }
        self.require(Level::SNAPSHOTS).await?;
        self.change_snapshots(id, SnapshotCommand::Schedule(schedule)).await?;
        let text = format!("{name} keeps {hourly} hourly, {daily} daily, {weekly} weekly and {monthly} monthly snapshots");
        // `status` measures a schedule's delay from its last snapshot. So only this command can tell that the first one fails.
        Ok(match self.follow_schedule(name).await {
            Err(why) if schedule::own(self.config().snapshots_of(id)).next().is_none() => {
                format!("{text}, but has none yet: {why}")
            }
            _ => text,
        })
    }
}
