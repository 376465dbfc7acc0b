//! Restores a part of a snapshot: it saves the present, checks the space, and lets `fs::restore` do
//! the work.
//!
//! Invariants:
//! - A restore that is refused leaves nothing behind, not even its snapshot of the present.
//! - A restore whose client has gone ends between two files.
//! - A restore has its guard from before its look at the present until its changes are durable.

mod users;

use super::present::Lifetime;
use super::{Meter, Opened};
use crate::control::transfer::{BesidePrograms, RestoreOrder};
use cluster::config::{Level, RestoreEnd, Snapshot, Work};
use failure::{Context, Failure, Outcome, bail};
use fs::FsError;
use fs::restore::{Means, Plan};
use node::{RestoreGuard, in_full};
use reports::names::show_path;
use reports::size::human;
use reports::transfer::{FlawedFile, RestoreReport};
use std::sync::Arc;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

const BLOCK: u64 = cluster::BLOCK_SIZE as u64;

impl Opened {
    pub(super) async fn restore(
        &self,
        order: RestoreOrder,
        meter: &Arc<Meter>,
    ) -> Outcome<RestoreReport> {
        let this = self.clone();
        let meter = meter.clone();
        let client = Arc::new(());
        let waits = Arc::downgrade(&client);
        let report = in_full(async move {
            this.restore_guarded(&order, &|| waits.strong_count() > 0, &meter)
                .await
        })
        .await;
        drop(client);
        report
    }

    /// Holds a snapshot for a command until that closes its end of the socket, or dies. Returns a
    /// warning, or an empty text.
    pub(super) async fn hold_for_restore(
        &self,
        name: &str,
        mut socket: UnixStream,
    ) -> Outcome<String> {
        let mut work = Work::RestoreCommand;
        let mut warning = String::new();
        // Window rc.4: it would stop at that kind of work, and its restores heed no others.
        if self.node.config().level < Level::GUARDS {
            work = Work::Send;
            warning = "until all nodes have this version, start no other restore of this file \
                       system on an older node meanwhile"
                .into();
        }

        let hold = self.hold(&self.named(name)?, work).await;
        let this = self.clone();
        self.node.spawn(async move {
            let _ = socket.read_u8().await;
            drop(hold);
            this.node.snapshots.record_holds(this.id).await;
            drop(socket);
        });
        Ok(warning)
    }

    /// Plans a restore. Fails if the space does not suffice, or programs use its files.
    async fn plan_restore(
        &self,
        order: &RestoreOrder,
        snapshots: (&Snapshot, &Snapshot),
        meter: &Meter,
    ) -> Outcome<Plan> {
        let dead = self.node.mounts.dead_directories(self.id).await;
        let lost = self.node.damage.all_lost_blocks().await;
        let means = Means {
            keeps_present: order.saves,
            dead,
            lost: lost.runs_of(&self.node.config(), self.id),
        };
        let plan = self
            .fs
            .plan_restore(snapshots, &order.scope, means, &mut |text, done, total| {
                meter.set(text, done, total)
            })
            .await;
        let plan = plan.map_err(|error| match error {
            FsError::NotFound | FsError::NotDirectory => Failure::new(format!(
                "{} is no directory any more; run the restore again",
                show_path(&order.scope.dir.0)
            )),
            error => self.explain("compare", error),
        })?;
        let unknown = || "the free space is unknown".into();
        let usage = self.fs.disk().usage().await.context(unknown)?;

        // A full file system needs a restore most. Half of the last blocks must remain for
        // removals.
        let spare = usage.for_removals.min(usage.free) / 2;
        if !self
            .fs
            .disk()
            .has_space(plan.counts.blocks.saturating_sub(spare))
            .await
            .context(unknown)?
        {
            let free = usage.available() + spare;
            let needed = human(plan.counts.blocks * BLOCK);
            let free = human(free * BLOCK);
            let name = &self.name;
            let save = if order.saves {
                "Add --no-save, which does not save the present state. Or restore"
            } else {
                "Restore"
            };

            bail!(
                "the restore needs about {needed}, and {name} has {free} free; nothing was \
                 changed. {save} a smaller path, remove files, or delete snapshots other than \
                 {}",
                order.snapshot
            );
        }

        if order.needs_new_times && plan.keeps_old_times() {
            bail!(
                "{} has no space for new change times, so a backup by date would miss the restored \
                 files. Nothing was changed; free some space, or add --allow-old-times and then \
                 make a full backup",
                self.name
            );
        }

        meter.set("looking for programs that use the files", 0, 0);
        self.exclude_users(&plan.changed_files(), order).await?;
        Ok(plan)
    }

    async fn restore_guarded(
        &self,
        order: &RestoreOrder,
        goes_on: &(dyn Fn() -> bool + Sync),
        meter: &Meter,
    ) -> Outcome<RestoreReport> {
        let snapshot = self.named(&order.snapshot)?;
        let path = order.scope.path();
        self.require_covered(&snapshot, &path)?;
        if order.only_plans {
            let _hold = self.hold(&snapshot, Work::Diff).await;
            return Box::pin(self.restore_while(order, snapshot, None, goes_on, meter)).await;
        }

        let progress = &mut |text: &str, done, total| meter.set(text, done, total);
        let mut guard = self
            .node
            .snapshots
            .begin_restore(self.id, snapshot.number, show_path(&path.0), progress)
            .await?;
        let restoring = self.restore_while(order, snapshot, Some(&mut guard), goes_on, meter);
        let report = Box::pin(restoring).await;
        guard.end().await;
        report
    }

    /// Makes all kernels check permissions against the restored owners of these inodes.
    async fn announce_owners(&self, reowned: &[fs::Ino], meter: &Meter) {
        let notices = self.node.base.notices();
        for (done, ino) in (0..).zip(reowned) {
            meter.set("announcing new owners", done, reowned.len() as u64);
            notices.heed(ino.object()).await;
            notices.tell(ino.object()).await;
        }
    }

    /// Without a guard, this only plans.
    async fn restore_while(
        &self,
        order: &RestoreOrder,
        snapshot: Snapshot,
        guard: Option<&mut RestoreGuard>,
        goes_on: &(dyn Fn() -> bool + Sync),
        meter: &Meter,
    ) -> Outcome<RestoreReport> {
        let path = order.scope.path();
        let mut saves = order.saves && !order.only_plans;
        let lifetime = match (saves, order.keeps_forever) {
            (false, _) => Lifetime::Passing,
            (true, false) => Lifetime::Usual,
            (true, true) => Lifetime::Forever,
        };
        if order.beside_programs != BesidePrograms::Proceed {
            meter.set("writing back mapped files", 0, 0);
            self.node.snapshots.gather_mapped_stores(self.id).await;
        }
        let paths = [path.clone()];
        let present = self.capture_present(&paths, lifetime, meter).await?;

        // A missing directory has nothing to save, and a wider snapshot would cost all others.
        if saves && is_wider(&present.snapshot, &snapshot) {
            saves = !matches!(self.kind(Some(&present.snapshot), &path).await, Ok(None));
        }

        let mut plan = self
            .plan_restore(order, (&snapshot, &present.snapshot), meter)
            .await;
        if plan.is_ok() && !goes_on() {
            plan = Err(Failure::new("the client has gone"));
        }
        if plan.is_err() || !saves {
            self.delete([&present.snapshot].into_iter()).await?;
        }

        let plan = plan?;
        let saved = saves.then(|| present.snapshot.title.name.clone());
        let fs::restore::Counts {
            added,
            modified,
            removed,
            blocks,
        } = plan.counts;
        let report = RestoreReport {
            saved,
            as_of: Some(snapshot.title.taken),
            added,
            modified,
            removed,
            needed_bytes: blocks * BLOCK,
            ..RestoreReport::default()
        };
        let Some(guard) = guard else {
            return Ok(report);
        };
        if saves {
            guard.keep_saved(present.snapshot.number).await?;
        }

        guard.owe(&order.later_paths).await?;
        guard.outcome = RestoreEnd::Interrupted;
        let restored = self
            .fs
            .restore(
                &plan,
                &|| goes_on() && guard.is_valid(),
                &mut |text, done, total| meter.set(text, done, total),
            )
            .await;
        let restored =
            restored.map_err(|error| stopped_halfway(&error, report.saved.as_deref()))?;
        // A file that has failed for another reason than damage may be half restored, and a
        // repetition can mend it.
        if restored.failed == restored.damaged {
            guard.outcome = RestoreEnd::Finished;
        }

        self.announce_owners(&restored.reowned, meter).await;

        let failures = restored.failures.iter().map(|(path, why)| FlawedFile {
            path: show_path(&path.0),
            reason: reason(why),
        });
        let above_limits = self.node.space.accounts_above_limits(&self.fs).await;
        Ok(RestoreReport {
            failed: restored.failed,
            damaged: restored.damaged,
            old_change_times: restored.old_change_times,
            failures: failures.collect(),
            above_limits,
            ..report
        })
    }
}

/// Whether the snapshot of the present covers a directory that the restored one does not.
fn is_wider(present: &Snapshot, restored: &Snapshot) -> bool {
    let mut dirs = present.scope.paths();
    if present.scope.is_whole() {
        dirs.push("/".into());
    }
    let is_covered = |dir: &String| restored.scope.has_path(dir.as_bytes());
    !dirs.iter().all(is_covered)
}

/// The failure of a restore that has begun. `saved` is the snapshot of the state before it.
fn stopped_halfway(error: &FsError, saved: Option<&str>) -> Failure {
    let why = if *error == FsError::Stale {
        "somebody has deleted its snapshot".into()
    } else {
        error.to_string()
    };
    let kept = match saved {
        Some(saved) => format!("; {saved} keeps the state before it"),
        None => String::new(),
    };
    Failure::new(format!(
        "the restore has stopped halfway: {why}. Run it again{kept}"
    ))
}

fn reason(error: &FsError) -> String {
    match error {
        FsError::Exists | FsError::NotEmpty | FsError::NotFound | FsError::Stale => {
            format!(
                "{error}; a program has changed it during the restore, or a file in it has failed"
            )
        }
        error => error.to_string(),
    }
}
