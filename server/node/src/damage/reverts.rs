//! Repairs a file system by itself after `--accept-loss` or a rollback has reverted some of its
//! mirrors.
//!
//! The running node with the lowest id does this for the cluster. The repair removes the pointers
//! to blocks that the loss has made free. Programs may then allocate in these mirrors again.
//!
//! Invariants:
//! - It frees nothing. The collector follows once an administrator has acknowledged the loss.
//! - Damage that outlasts two attempts keeps no mirror closed, or programs could wait for ever. The
//!   disks refuse its pointers.
//! - It replaces nothing while a copy is away that may still be good. It does not wait for copies
//!   that are made anew.

use crate::base::task_locks::lock_collector;
use crate::base::{Lives, lives_of};
use crate::damage::DamageTopic;
use crate::damage::lost_writes::{find_paths, loss_now};
use cluster::config::{Command, Config, PoolCommand, SnapshotCommand};
use cluster::{Epoch, FsId, Layer, VecMap};
use failure::{Context, Failure, Outcome};
use fs::upkeep::check::{Problem, Report, cause};
use fs::upkeep::repair::Tried;
use fs::{FileSystem, Ino};
use reports::check::place_of;
use reports::events::Kind;
use reports::losses::Cause;
use reports::status::reverted::{awaited, cause_of};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The interval between two looks at the configuration.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The first pause after a repair has failed. Each further failure doubles it.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The longest pause after a repair has failed.
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// How long the nodes may take to flush before a repair.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(60);
/// The maximum number of changed files that get an event.
const NAMED_MAX: usize = 100;

/// Whether the damage that a check has found may include a pointer to a free block. Only lost tags
/// and three harmless kinds of problems are known not to.
fn may_dangle(found: &Report) -> bool {
    // A repair moves the bounds and counters of a tree's leaves. Abandoned names and blocks can
    // then look like the remains of an interrupted split, and a second attempt would revive them.
    let is_harmless = |problem: &Problem| {
        matches!(
            problem,
            Problem::CutOff | Problem::SubdirsTooFew | Problem::TornSplit
        )
    };
    let damage = found.issues.iter().filter(|issue| issue.is_damage());
    let harmless_count = damage.filter(|issue| is_harmless(&issue.problem)).count();
    let count_without_lost_tags = found.damage - found.lost_tags;
    count_without_lost_tags != harmless_count as u64
}

/// Whether a revert has closed mirrors of a file system to allocations, and no repair has opened
/// them yet.
fn needs_repair(config: &Config, fs: FsId) -> bool {
    !config.suspects(fs).is_empty()
}

/// The pause after a repair has failed.
struct Pause {
    length: Duration,
    end: Instant,
}

impl Pause {
    /// Begins a pause that is twice as long as the last one.
    fn after(last: Option<&Pause>) -> Pause {
        let length = last.map_or(PAUSE_MIN, |last| PAUSE_MAX.min(last.length * 2));
        Pause {
            length,
            end: Instant::now() + length,
        }
    }

    fn lasts(&self) -> bool {
        Instant::now() < self.end
    }
}

/// The state that the failed repairs of each file system leave for the next attempt.
#[derive(Default)]
struct FailedRepairs {
    pauses: VecMap<FsId, Pause>,
    /// The inodes that they have added to the losses.
    listed: VecMap<FsId, BTreeSet<Ino>>,
}

/// Whether a repair has failed before.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    Repeated,
}

impl DamageTopic {
    /// Repairs reverted file systems until the node stops. Only the running node with the lowest id
    /// does this.
    pub(super) async fn repair_reverted(self: Arc<Self>) {
        let mut failed = FailedRepairs::default();
        let mut last_members = Lives::new();
        let mut recorded_until = Epoch(0);

        loop {
            sleep(POLL_INTERVAL).await;
            let view = self.base.cluster.view().borrow().clone();
            let config = &view.config;

            // After a node has come or gone, each repair begins with a first attempt again.
            let members = lives_of(config);
            if members != last_members {
                failed.pauses.clear();
                last_members = members;
            }
            self.forget_ended_failures(config, &mut failed);

            let has_lowest_id = config.up().first() == Some(&view.me);
            if !view.member || view.recovered != Layer::Fs || !has_lowest_id {
                continue;
            }
            self.record_rollbacks(config, recorded_until);
            recorded_until = config.epoch;
            self.repair_due(config, &mut failed).await;
        }
    }

    /// Forgets the failures of each file system that needs no repair any more, or whose next
    /// attempt counts as a first one.
    fn forget_ended_failures(&self, config: &Config, failed: &mut FailedRepairs) {
        failed.pauses.retain(|fs, _| needs_repair(config, *fs));
        failed.listed.retain(|fs, _| failed.pauses.contains_key(fs));
        self.repair_errors
            .lock()
            .retain(|fs, _| failed.pauses.contains_key(fs));
    }

    /// Makes one attempt for each file system that needs a repair. It skips those that pause after
    /// a failure, or wait for a copy that may still be good.
    async fn repair_due(self: &Arc<Self>, config: &Config, failed: &mut FailedRepairs) {
        for (id, info) in &config.filesystems {
            let is_paused = failed.pauses.get(id).is_some_and(Pause::lasts);
            if needs_repair(config, *id) && awaited(config, *id).is_empty() && !is_paused {
                self.repair_or_pause(config, *id, &info.name, failed).await;
            }
        }
    }

    /// Makes one attempt. If that fails, it reports the reason and sets the time of the next one.
    async fn repair_or_pause(
        self: &Arc<Self>,
        config: &Config,
        id: FsId,
        name: &str,
        failed: &mut FailedRepairs,
    ) {
        let attempt = if failed.pauses.contains_key(&id) {
            Attempt::Repeated
        } else {
            Attempt::First
        };
        let listed = failed.listed.entry(id).or_default();
        let Err(failure) = self.repair_once(config, id, name, attempt, listed).await else {
            return;
        };

        // A further revert has ended the repair, so the next one is a first attempt.
        if self.base.config().last_revert(id).abandons(config.epoch) {
            failed.pauses.remove(&id);
            return;
        }
        if attempt == Attempt::Repeated {
            self.repair_errors.lock().insert(id, failure.to_string());
        }

        let pause = Pause::after(failed.pauses.get(&id));
        let length = humantime::format_duration(pause.length);
        failed.pauses.insert(id, pause);
        let text = format!("{failure}; the next attempt follows in {length}");
        self.base.events.warn(Kind::Task, text);
    }

    /// Records a loss for each file system that a rollback has reverted since the epoch `after`. No
    /// command has caused that revert, and the repair may have to wait long, so the administrator
    /// must hear of it now.
    fn record_rollbacks(&self, config: &Config, after: Epoch) {
        let reverts = &config.safeguards.unacknowledged;
        let is_new = |mirror| reverts.get(mirror).is_some_and(|epoch| *epoch > after);
        for (id, fs) in &config.filesystems {
            let awaits_repair = config.is_rolled_back(*id) && needs_repair(config, *id);
            if awaits_repair && fs.mirrors.iter().any(is_new) {
                self.add_loss(loss_now(self, Cause::RolledBack, &fs.name, &[]));
            }
        }
    }

    /// Checks and repairs a reverted file system, and opens its mirrors to allocations again. A
    /// first attempt fails if it may have left a pointer to a free block. `listed` has the inodes
    /// that earlier attempts have added to the losses, and gets the new ones.
    async fn repair_once(
        self: &Arc<Self>,
        config: &Config,
        id: FsId,
        name: &str,
        attempt: Attempt,
        listed: &mut BTreeSet<Ino>,
    ) -> Outcome<()> {
        let what = || format!("the automatic repair of {name} has failed");
        let (_, fs) = self.mounts.filesystem_until_revert(name).await?;
        let fs = fs.for_purpose(sld::Purpose::Repair);
        let _lock = lock_collector(&fs, id, name).await?;
        if !needs_repair(&self.base.config(), id) {
            return Ok(());
        }

        self.base.events.inform(
            Kind::Task,
            format!("the automatic repair of {name} has begun"),
        );

        // The check reads the disks, and would miss a wrong pointer in the memory of another node.
        timeout(FLUSH_TIME_MAX, self.mounts.write_back_everywhere())
            .await
            .context(what)?;

        // A node that has come or gone may have undone steps of the repair.
        let is_undisturbed = || {
            let now = self.base.config();
            lives_of(&now) == lives_of(config) && awaited(&now, id).is_empty()
        };
        let found = fs.check(&mut |_, _, _| {}).await.context(what)?;
        let spared = self.spare_older_metadata(id, name, &fs).await?;

        // An administrator who has acknowledged the revert already has not seen these files.
        let mut announce = |inodes: BTreeSet<Ino>| {
            let new = Vec::from_iter(inodes.into_iter().filter(|ino| listed.insert(*ino)));
            if new.is_empty() {
                return;
            }
            let loss = loss_now(self, cause_of(config, id), name, &new);
            if let Some(loss) = self.add_loss(loss) {
                self.base.spawn(find_paths(self.clone(), loss));
            }
        };
        let (tried, found) = fs
            .repair_except(
                spared,
                found,
                &is_undisturbed,
                &mut announce,
                &mut |_, _, _| {},
            )
            .await
            .context(what)?;
        self.report_changes(name, &fs, &tried).await;
        announce(tried.iter().map(|(ino, ..)| *ino).collect());

        if may_dangle(&found) {
            let text = format!(
                "the automatic repair of {name} has left damage, which 'pulsar fsck {name}' lists"
            );
            if attempt == Attempt::First {
                return Err(Failure::new(text));
            }
            self.base.events.warn(Kind::Lost, text);
        }

        self.confirm_repair(id, &fs, config.epoch).await?;
        let text = format!(
            "the automatic repair of {name} has ended with {} changes; files without a name go to \
             lost+found after 'pulsar losses ack'",
            tried.len()
        );
        self.base.events.inform(Kind::Task, text);
        Ok(())
    }

    /// Raises an event for each of the first `NAMED_MAX` changes that a repair has tried, and logs
    /// the others.
    async fn report_changes(&self, name: &str, fs: &FileSystem, tried: &[Tried]) {
        for (number, (ino, change, result)) in tried.iter().enumerate() {
            let outcome = result.as_ref().map_or_else(
                |error| format!("failed ({})", cause(error)),
                |()| "done".into(),
            );
            let text = format!("{name}: {}: {outcome}: {change}", place_of(fs, *ino).await);
            if number < NAMED_MAX {
                self.base.events.warn(Kind::Lost, text)
            } else {
                tracing::warn!("{text}")
            }
        }
    }

    /// Returns the inodes that the automatic repair must leave alone, and raises an event if there
    /// are any. Their lost metadata has older versions, which only an administrator may give up.
    async fn spare_older_metadata(
        &self,
        id: FsId,
        name: &str,
        fs: &FileSystem,
    ) -> Outcome<BTreeSet<Ino>> {
        // No client follows the progress.
        let (unheard, _) = tokio::sync::mpsc::channel(1);
        let report = self.hurt_files(id, name, fs, &unheard).await?;
        if report.is_uncertain {
            return Err(Failure::new(format!(
                "the automatic repair of {name} cannot reach all copies of its lost blocks"
            )));
        }
        if let Some(choice) = report.open_choice() {
            self.base.events.warn(Kind::Lost, choice);
        }
        Ok(report.hurt.with_older_metadata)
    }

    /// Asks for a new count of the space that the quotas use, because a revert may have changed it.
    /// Switches the quotas off instead if the file system has gone back to a time without them.
    async fn repair_quotas(&self, id: FsId, fs: &FileSystem) -> Outcome<()> {
        let what = || "cannot read the quotas".to_owned();
        let vanished = fs.vanished_quota_file().await.context(what)?;
        let Some(file) = vanished else {
            fs.distrust_accounts().await;
            return Ok(());
        };

        self.base.until_member().await?;
        self.snapshots.delete_counts(id).await?;
        self.snapshots
            .change_snapshots(id, SnapshotCommand::ForgetQuotaFile(file.0))
            .await?;
        if let Some(info) = self.base.config().filesystems.get(&id) {
            let text = format!(
                "{} has gone back to a time without quotas; set them again with 'pulsar quota set'",
                info.name
            );
            self.base.events.warn(Kind::Lost, text);
        }
        Ok(())
    }

    /// Lets programs allocate again in the mirrors that a revert has closed, after a repair that
    /// began in the epoch `began`. It first sees to the quotas.
    pub(super) async fn confirm_repair(
        &self,
        id: FsId,
        fs: &FileSystem,
        began: Epoch,
    ) -> Outcome<()> {
        if !needs_repair(&self.base.config(), id) {
            return Ok(());
        }
        self.repair_quotas(id, fs).await?;
        let command = Command::Pool(PoolCommand::Repaired(id, began));
        self.base.propose(command).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fs::upkeep::check::Issue;

    #[test]
    fn a_torn_split_needs_no_second_attempt() {
        let report_with = |problem| Report {
            issues: vec![Issue {
                ino: Ino(1),
                problem,
            }],
            damage: 1,
            ..Report::default()
        };
        assert!(!may_dangle(&report_with(Problem::TornSplit)));
        assert!(may_dangle(&report_with(Problem::Mended)));
    }
}
