//! The timetable of the replications, and the record of their runs.
//!
//! Invariants:
//! - A token keeps two runs for one target apart, on all nodes.
//! - A due run that fails or cannot start leaves its reason in the configuration, and an event.
//! - A new daemon asks each target for its state, because the other site may have taken over.

use super::orders::{DAY_S, dir_of};
use super::run::{Receipt, RunOptions, Runner, Trigger};
use super::{Meter, Opened, now};
use crate::commands::Commands;
use crate::settings::Settings;
use cluster::FsId;
use cluster::config::{
    Config, Lacks, Origin, Replica, ReplicaOptions, SiteCommand, SnapshotCommand, TimeOfDay,
};
use failure::{Context, Failure, Outcome, bail};
use fs::transfer::Exclusions;
use node::Node;
use reports::answer::Answer;
use reports::events::Kind;
use reports::replicas::{
    Health, NOT_MOUNTED, ReplicaState, explain_promotion, explain_stranding, is_stranded,
};
use reports::size::human;
use reports::status::node_name;
use reports::transfer::{Flaws, ReplicaStatus, TargetReport};
use sld::{Mode, ObjectId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The interval at which a node looks for due runs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause after a failed run.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// How long a node waits for the token of a target at a time.
const LOCK_TIME_MAX: Duration = Duration::from_secs(2);

/// A replication in the timetable. A change of any field ends the pause after a failure, and calls
/// for a new check of the target.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Job {
    fs: FsId,
    target: String,
    added: u64,
    is_stranded: bool,
    has_reverted: bool,
}

/// The result of a run that has come to its end.
pub(super) struct RunSummary {
    pub(super) text: String,
    /// Whether the copy lacks files that the source cannot read.
    has_met_damage: bool,
}

impl RunSummary {
    /// The answer to a command that asks for nothing but this run. Damage fails it, because a
    /// script would take the copy for a backup of those files. What the target refuses does not,
    /// because that is normal for some targets, such as one whose login is not root.
    pub(super) fn into_answer(self) -> Outcome<Answer> {
        if self.has_met_damage {
            return Err(Failure::new(self.text));
        }
        Ok(Answer::done(self.text))
    }
}

/// Whether a revert may have changed the newest snapshot of a replication. Its copy then no longer
/// equals that snapshot, which the status must not hide until the next run is due.
fn has_reverted(config: &Config, fs: FsId, target: &str) -> bool {
    let origin = Origin::Replication(target.into());
    let mut newest_first = config.snapshots_of(fs).shown().rev();
    let newest = newest_first.find(|snapshot| snapshot.title.origin == origin);
    newest.is_some_and(|snapshot| config.last_revert(fs).has_changed(snapshot.number))
}

/// The time of the next run. `at` is a time of day at which runs are due.
fn due(replica: &Replica, at: Option<&TimeOfDay>) -> Option<u64> {
    let last = replica.last?.as_of;
    let every = replica.every.max(1);
    Some(match at {
        None => last.saturating_add(every),
        Some(at) if every >= DAY_S => at.next(last.saturating_add(every - DAY_S)),
        Some(at) => at
            .next(last)
            .min(last - last.saturating_sub(at.last(last)) % every + every),
    })
}

/// The seconds until the next run. A snapshot from the future means a clock that was wrong, and
/// must not stop the runs.
fn due_in(replica: &Replica, at: Option<&TimeOfDay>, now: u64) -> u64 {
    let left = due(replica, at).map_or(0, |due| due.saturating_sub(now));
    if left > replica.every.saturating_mul(2) {
        0
    } else {
        left
    }
}

/// Whether a whole interval has passed since a run was due.
fn is_overdue(replica: &Replica, at: Option<&TimeOfDay>, now: u64) -> bool {
    now.saturating_sub(due(replica, at).unwrap_or(replica.added)) > replica.every
}

/// All replications, each with its file system, its target and its options.
fn all(config: &Config) -> impl Iterator<Item = (FsId, &str, &String, &Replica, ReplicaOptions)> {
    config.filesystems.iter().flat_map(|(id, fs)| {
        let own = config.snapshots_of(*id);
        let options = |target| own.sites.options.get(target).cloned().unwrap_or_default();
        own.replicas
            .iter()
            .map(move |(target, replica)| (*id, fs.name.as_str(), target, replica, options(target)))
    })
}

pub(super) async fn status(node: &Node) -> Outcome<Vec<ReplicaStatus>> {
    node.base.until_member().await?;
    let (unchecked, runs) = tokio::join!(
        node.snapshots.unchecked_targets(),
        node.snapshots.runs_under_way()
    );
    let config = node.config();
    let describe =
        |(id, fs, target, replica, options): (_, &str, &String, &Replica, ReplicaOptions)| {
            let health = Health::of(
                &config,
                config.snapshots_of(id),
                target,
                replica,
                &node.base.now(),
            );
            let is_stranded = is_stranded(&config, replica);
            let (sender, failure) = if is_stranded {
                let (why, advice) = explain_stranding(fs, config.snapshots_of(id), target);
                ("(removed)".into(), Some(format!("{why}; {advice}")))
            } else {
                (
                    node_name(&config, replica.node),
                    replica.failure.stopped_by.clone(),
                )
            };

            let run = runs
                .iter()
                .find(|run| run.fs == id && run.target == *target);
            ReplicaStatus {
                fs: fs.into(),
                target: target.clone(),
                node: sender,
                every_s: replica.every,
                as_of: replica.last.map(|last| last.as_of),
                next_in_s: due_in(replica, options.at.as_ref(), now(node)),
                last_bytes: replica.last.map(|last| last.bytes),
                last_s: replica.last.map(|last| last.seconds),
                failure: failure.or_else(|| health.lacking()),
                is_stranded,
                is_unchecked: unchecked.contains(&(id, target.clone())),
                has_gaps: replica.failure.has_gaps,
                health,
                options,
                run: run.map(|run| run.status.clone()),
            }
        };
    Ok(all(&config).map(describe).collect())
}

impl Opened {
    /// Takes the token of a target, unless another run has it.
    async fn task_lock(&self, target: &str) -> Outcome<Option<sld::TokenSet>> {
        let [a, b, c, ..] = *blake3::hash(target.as_bytes()).as_bytes();
        // The other tasks have small numbers.
        let task_lock = [(
            ObjectId::Task(self.id.0, u32::from_le_bytes([a, b, c, 1])),
            Mode::Exclusive,
        )];
        let tokens = tokio::time::timeout(LOCK_TIME_MAX, self.fs.disk().acquire(&task_lock))
            .await
            .ok()
            .transpose();
        tokens.context(|| "cannot start the replication".into())
    }

    pub(super) async fn wait_for_task_lock(
        &self,
        target: &str,
        meter: &Meter,
    ) -> Outcome<sld::TokenSet> {
        loop {
            if let Some(task_lock) = self.task_lock(target).await? {
                return Ok(task_lock);
            }
            meter.set("waiting for another run", 0, 0);
        }
    }

    /// Refuses a target whose file system of Pulsar is missing. A run would fill the disk below the
    /// mount point, and delete the last snapshot that the real copy has.
    pub(super) fn require_mounted(&self, target: &str, report: &TargetReport) -> Outcome<()> {
        let known = self.snapshots().target_places.remove(target);
        if let Some(place) = &report.place
            && known.is_some_and(|known| place.kind() < known)
        {
            bail!("{NOT_MOUNTED}");
        }
        Ok(())
    }

    /// Stores where a target lies. This node has reached it, so it takes a stranded replication.
    pub(super) async fn record_contact(&self, target: &str, report: &TargetReport) -> Outcome<()> {
        self.node.snapshots.note_contact(self.id, target);
        let config = self.node.config();

        let all = config.snapshots_of(self.id);
        if let Some(place) = &report.place
            && all.target_places.get(target) != Some(&place.kind())
        {
            let command = SiteCommand::Place(target.into(), place.kind());
            self.node.snapshots.change_sites(self.id, command).await?;
        }

        if let Some(replica) = all.replicas.get(target)
            && is_stranded(&config, replica)
        {
            let local = self.node.cluster().local();
            let command = SiteCommand::TakeOver(target.into(), local);
            self.node.snapshots.change_sites(self.id, command).await?;
            let node = node_name(&config, local);
            let text = format!("{node} copies {} to {target} from now on", self.name);
            self.node.events().inform(Kind::Task, text);
        }
        Ok(())
    }

    /// Stores the counts that a target has reported, if all nodes know counts.
    pub(super) async fn record_flaws(&self, target: &str, flaws: &Flaws) -> Outcome<Lacks> {
        let Flaws {
            skipped: files,
            refused_owners: owners,
            refused_attributes: attributes,
            differences,
            ..
        } = *flaws;
        let lacks = Lacks {
            files,
            owners,
            attributes,
            differences,
        };
        let known = self.snapshots().sites.lacks.remove(target);

        if known.unwrap_or_default() != lacks {
            self.node
                .snapshots
                .change_sites(self.id, SiteCommand::Lacks(target.into(), lacks))
                .await?;
        }
        Ok(lacks)
    }
}

impl Commands {
    /// Prepares a run, if this node may carry it out.
    pub(super) fn runner<'a>(
        &'a self,
        fs: &'a Opened,
        target: &'a str,
        trigger: Trigger,
        meter: &'a Meter,
    ) -> Outcome<Runner<'a>> {
        let orders = fs.replica(target)?;
        let settings = Settings::load(&self.config)?;
        let route = fs.route(target, &orders);
        let (replica, options) = orders;
        let link = self.link(&route)?;
        let is_own = replica.node == self.node.cluster().local();
        let config = self.node.config();
        let node = node_name(&config, replica.node);
        match route.has_consent(&settings) {
            true if is_own || link.address.is_remote() => {}
            _ if is_stranded(&config, &replica) => {
                let (why, advice) = explain_stranding(&fs.name, config.snapshots_of(fs.id), target);
                bail!("cannot copy {} to {target}: {why}; {advice}", fs.name)
            }
            _ if is_own => bail!(
                "the state directory of {node} has lost the order; repeat 'pulsar replicate add' \
                 there"
            ),
            _ => bail!(
                "{node} runs the replication to {target}; run it there, or repeat 'pulsar \
                 replicate add' here"
            ),
        }

        let dir = dir_of(&options);
        let ReplicaOptions {
            exclude,
            in_place,
            rate,
            ..
        } = options;
        let options = RunOptions {
            dir,
            exclude: Exclusions::new(&exclude).map_err(Failure::new)?,
            // A staged file takes space beside its old version, and the target lacks just that.
            in_place: in_place || trigger == Trigger::Discard,
        };
        Ok(Runner {
            fs,
            target,
            link,
            rate,
            replica,
            trigger,
            options,
            meter,
        })
    }

    /// Records why a run has failed. Returns the failure for a user.
    pub(super) async fn record_failure(
        &self,
        (id, name): (FsId, &str),
        target: &str,
        why: Failure,
    ) -> Failure {
        let config = self.node.config();
        let local = self.node.cluster().local();
        let text = match explain_promotion(&why.message, name, target) {
            Some((why, advice)) => format!("cannot copy {name} to {target}: {why}; {advice}"),
            None => format!("cannot copy {name} to {target}: {why}"),
        };
        if let Some(before) = config.snapshots_of(id).replicas.get(target) {
            let why = if before.node == local {
                why.message
            } else {
                format!("on {}: {why}", node_name(&config, local))
            };
            if before.failure.stopped_by.is_none() {
                self.node.events().warn(Kind::Task, text.clone());
            }

            if before.failure.stopped_by.as_ref() != Some(&why)
                && let Err(error) = self
                    .node
                    .snapshots
                    .change_snapshots(id, SnapshotCommand::Ran(target.into(), Err(why)))
                    .await
            {
                tracing::warn!("cannot record the failure of a replication: {error}");
            }
        }

        Failure::new(text)
    }

    /// Carries out a run, and records its result. The caller has the target's token.
    pub(super) async fn replicate(
        &self,
        fs: &Opened,
        target: &str,
        trigger: Trigger,
        meter: &Meter,
    ) -> Outcome<RunSummary> {
        let runner = self.runner(fs, target, trigger, meter)?;
        let before = Health::of(
            &self.node.config(),
            &fs.snapshots(),
            target,
            &runner.replica,
            &self.node.base.now(),
        );
        let result = runner.watch(Box::pin(runner.run())).await?;
        let (
            run,
            Receipt {
                has_gaps,
                flaws,
                warnings,
            },
        ) = match result {
            Ok(ended) => ended,
            Err(why) => return Err(self.record_failure((fs.id, &fs.name), target, why).await),
        };

        let lacks = fs.record_flaws(target, &flaws).await?;
        let is_whole = !has_gaps && flaws.is_whole();
        let state = if is_whole {
            ReplicaState::Whole
        } else {
            ReplicaState::Degraded
        };
        let after = Health {
            state,
            lacks,
            lacks_uncounted: has_gaps && flaws.is_whole(),
        };
        let state = if is_whole { "current" } else { "incomplete" };
        let text = format!(
            "{} -> {target}: {state}; this run {} in {} s",
            fs.name,
            human(run.bytes),
            run.seconds
        );
        let has_warned = !warnings.is_empty();
        let text = Vec::from_iter(
            [text]
                .into_iter()
                .chain(after.lacking())
                .chain(has_warned.then_some(warnings)),
        )
        .join("; ");

        if before.state != after.state {
            self.node.events().add(Kind::Task, !is_whole, text.clone());
        } else if has_warned {
            tracing::warn!("{text}");
        }
        Ok(RunSummary {
            text,
            has_met_damage: flaws.unreadable > 0,
        })
    }

    pub(super) async fn replicate_now(
        &self,
        fs: &Opened,
        target: &str,
        trigger: Trigger,
        meter: &Meter,
    ) -> Outcome<RunSummary> {
        self.runner(fs, target, trigger, meter)?;
        let _lock = fs.wait_for_task_lock(target, meter).await?;
        self.replicate(fs, target, trigger, meter).await
    }

    /// Compares a copy with its snapshot, and records what differs.
    pub(super) async fn verify_now(
        &self,
        fs: &Opened,
        target: &str,
        meter: &Meter,
    ) -> Outcome<Flaws> {
        let runner = self.runner(fs, target, Trigger::Command, meter)?;
        let _lock = fs.wait_for_task_lock(target, meter).await?;
        let result = runner.watch(Box::pin(runner.verify())).await?;
        let flaws = result.map_err(|why| {
            Failure::new(format!("cannot compare {target} with {}: {why}", fs.name))
        })?;
        fs.record_flaws(target, &flaws).await.map(|_| flaws)
    }

    async fn replicate_if_due(&self, id: FsId, name: &str, target: &str) -> Outcome<()> {
        let (fs, meter) = match Opened::new(&self.node, name).await {
            Ok(fs) => (fs, Meter::default()),
            Err(why) => return Err(self.record_failure((id, name), target, why).await),
        };
        let _lock = fs
            .task_lock(target)
            .await?
            .ok_or_else(|| Failure::new("another run has not ended"))?;
        let (replica, ReplicaOptions { at, .. }) = fs.replica(target)?;
        let now = now(&self.node);
        let why = match self
            .runner(&fs, target, Trigger::Timetable, &meter)
            .map(drop)
        {
            _ if due_in(&replica, at.as_ref(), now) > 0 => return Ok(()),
            Ok(()) => {
                return self
                    .replicate(&fs, target, Trigger::Timetable, &meter)
                    .await
                    .map(drop);
            }
            Err(why) if replica.node == self.node.cluster().local() => why,
            Err(why) if is_stranded(&self.node.config(), &replica) => return Err(why),
            // A node that may take over has had an interval for its own run, and its failure says
            // more.
            Err(why)
                if !is_overdue(&replica, at.as_ref(), now)
                    || replica.failure.stopped_by.is_some() =>
            {
                return Err(why);
            }
            Err(_) => {
                let node = node_name(&self.node.config(), replica.node);
                Failure::new(format!(
                    "{node} is down, and no other node has ended a run in time"
                ))
            }
        };
        Err(self.record_failure((id, name), target, why).await)
    }

    /// Asks a target for its state between two runs, and records its refusal. A target that is down
    /// or not mounted may just be booting, so only a run reports that.
    async fn check_between_runs(&self, name: &str, target: &str) -> Outcome<()> {
        let fs = Opened::new(&self.node, name).await?;
        let meter = Meter::default();
        let runner = self.runner(&fs, target, Trigger::Timetable, &meter)?;
        let _lock = fs.wait_for_task_lock(target, &meter).await?;
        // An administrator may have removed the replication during that wait.
        let (replica, _) = fs.replica(target)?;

        let report = runner.fetch_report().await?;
        if let Err(why) = runner.check_report(&report) {
            return Err(self.record_failure((fs.id, name), target, why).await);
        }

        // Only a run ends the warning of two writable sites, or finds that its base has changed.
        let failure = replica.failure.stopped_by.unwrap_or_default();
        let has_drill_ended = explain_promotion(&failure, name, target).is_some();
        let hides_revert = failure.is_empty() && has_reverted(&self.node.config(), fs.id, target);
        if has_drill_ended || hides_revert {
            self.replicate(&fs, target, Trigger::Timetable, &meter)
                .await?;
        }
        Ok(())
    }

    /// Carries out a run if that is due, and otherwise a check. Returns whether that has worked,
    /// after a pause if it has not.
    async fn work_on(&self, job: &Job, name: &str, every_s: u64, due_in_s: u64) -> bool {
        let began = tokio::time::Instant::now();
        let ended = if due_in_s == 0 {
            Box::pin(self.replicate_if_due(job.fs, name, &job.target)).await
        } else {
            Box::pin(self.check_between_runs(name, &job.target)).await
        };
        let Err(error) = ended else {
            return true;
        };

        tracing::debug!("no run or check of a replication: {error}");
        let until_run = if due_in_s == 0 {
            Duration::from_secs(every_s)
        } else {
            Duration::from_secs(due_in_s).saturating_sub(began.elapsed())
        };
        tokio::time::sleep(RETRY_MAX.min(until_run)).await;
        false
    }

    /// Starts the runs that are due, and checks the other targets once. A replication belongs to
    /// its node, and to all others while that one is down.
    pub(crate) async fn follow_replicas(self: Arc<Self>) {
        self.answer_for_targets();
        let mut tasks = JoinSet::new();
        let mut busy = BTreeSet::<Job>::new();
        let mut checked = BTreeSet::new();
        let since_s = now(&self.node);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            while let Some(Ok((job, has_worked))) = tasks.try_join_next() {
                busy.remove(&job);
                if has_worked {
                    checked.insert(job);
                }
            }

            let cluster = self.node.cluster();
            let now_s = self.node.base.checked_date_s().await;
            let config = self.node.config();

            let checked_before = std::mem::take(&mut checked);
            for (id, fs, target, replica, options) in all(&config) {
                let job = Job {
                    fs: id,
                    target: target.clone(),
                    added: replica.added,
                    is_stranded: is_stranded(&config, replica),
                    has_reverted: has_reverted(&config, id, target),
                };
                let recent = replica.added.max(since_s + 1)..=now_s;
                let has_run = replica.last.is_some_and(|run| recent.contains(&run.as_of));
                let is_run_outdated = job.is_stranded || job.has_reverted;
                if checked_before.contains(&job) || has_run && !is_run_outdated {
                    checked.insert(job.clone());
                }

                let is_own =
                    replica.node == cluster.local() || !config.up().contains(&replica.node);
                let due_in_s = due_in(replica, options.at.as_ref(), now_s);
                let has_work = due_in_s == 0 || !checked.contains(&job);
                if is_own && has_work && cluster.lease_valid() && busy.insert(job.clone()) {
                    let this = self.clone();
                    let fs = fs.to_owned();
                    let every_s = replica.every;
                    tasks.spawn(async move {
                        let has_worked = this.work_on(&job, &fs, every_s, due_in_s).await;
                        (job, has_worked)
                    });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::Run;

    #[test]
    fn a_wrong_clock_stops_no_replication() {
        let replica = Replica {
            every: 60,
            last: Some(Run {
                as_of: 1000,
                ..Run::default()
            }),
            ..Replica::default()
        };
        assert_eq!(
            [100, 999, 1050, 1060, 5000].map(|now| due_in(&replica, None, now)),
            [0, 61, 10, 0, 0]
        );
        assert_eq!(
            [100, 1120, 1121].map(|now| is_overdue(&replica, None, now)),
            [false, false, true]
        );
    }

    #[test]
    fn runs_keep_their_time_of_day() {
        let after = |every, as_of| Replica {
            every,
            last: Some(Run {
                as_of,
                ..Run::default()
            }),
            ..Replica::default()
        };

        let at = TimeOfDay {
            minute: 120,
            ..TimeOfDay::default()
        };
        let hours = |every: u64, last: u64| {
            due(&after(every * 3600, last * 3600 + 5), Some(&at)).map(|due| due / 3600)
        };
        assert_eq!(
            [
                hours(24, 25),
                hours(24, 26),
                hours(24, 40),
                hours(6, 27),
                hours(48, 26)
            ],
            [26, 50, 50, 32, 74].map(Some)
        );
    }
}
