//! The part of `pulsar fsck` that deals with blocks which are lost or out of reach.
//!
//! Invariant: no read fails because its mirror is away. The check instead abandons the work that
//! waits. So a repair, the collector and the count of quotas never mistake an outage for damage.

use crate::base::{Answers, find_fs, tell};
use crate::damage::DamageTopic;
use cluster::config::Config;
use cluster::{FsId, MirrorId};
use failure::{Context, Outcome, bail};
use fs::FileSystem;
use fs::upkeep::check::hurt::{Hurt, LostBlock, Unreadable};
use mirror::BlockHealth;
use reports::answer::{Answer, TaskReport};
use reports::hurt::HurtReport;
use reports::outdated_copies;
use sld::Disk;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The interval between two looks at the mirrors. The check gives up on a mirror that is away at
/// both, so that a short restart does not end it.
const AWAY_TIME: Duration = Duration::from_secs(3);
/// The same for a mirror that has a current copy in service beside an absent one. The cluster soon
/// continues without the absent copy.
const HALF_AWAY_TIME: Duration = Duration::from_secs(30);
/// How long a search waits for the changes of other nodes. Without them it may name a file that a
/// program has just removed.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) type MirrorsAway = BTreeSet<MirrorId>;

/// The mirrors of a file system whose reads must wait, because they have no current copy, or one
/// that is out of service.
fn mirrors_away(config: &Config, name: &str) -> MirrorsAway {
    let mut away = MirrorsAway::new();
    let Some((_, info)) = config.fs_named(name) else {
        return away;
    };
    for mirror in &info.mirrors {
        let disks = config.in_sync_disks(*mirror);
        if disks.is_empty() || !disks.iter().all(|disk| config.serves(*disk)) {
            away.insert(*mirror);
        }
    }
    away
}

/// How long the check waits for these mirrors.
fn time_to_return(config: &Config, away: &MirrorsAway) -> Duration {
    let has_copy_in_service = |mirror: &MirrorId| {
        let disks = config.in_sync_disks(*mirror);
        disks.iter().any(|disk| config.serves(*disk))
    };
    if !away.is_empty() && away.iter().all(has_copy_in_service) {
        HALF_AWAY_TIME
    } else {
        AWAY_TIME
    }
}

impl DamageTopic {
    /// Runs work that changes nothing. If mirrors other than the `known` ones stay out of reach, it
    /// abandons the work, and returns those mirrors as the error.
    pub(super) async fn while_in_reach<T>(
        &self,
        name: &str,
        known: &MirrorsAway,
        work: impl Future<Output = T>,
    ) -> Result<T, MirrorsAway> {
        let newly_away = || &mirrors_away(&self.base.config(), name) - known;
        let outage = async {
            loop {
                let before = newly_away();
                sleep(time_to_return(&self.base.config(), &before)).await;
                let now = newly_away();
                let has_stayed_away = !now.is_disjoint(&before);
                if has_stayed_away {
                    return now;
                }
            }
        };
        tokio::select! {
            biased;
            done = work => Ok(done),
            away = outage => Err(away),
        }
    }

    /// Runs a command that needs all of a file system, and says so once a part of that is away.
    pub(crate) async fn explaining_outage<T>(
        &self,
        name: &str,
        answers: &Answers,
        command: impl Future<Output = T>,
    ) -> T {
        let explain = async {
            let never = std::future::pending::<()>();
            let _ = self.while_in_reach(name, &MirrorsAway::new(), never).await;
            let text = format!(
                "waiting for a part of {name} that is out of reach; 'pulsar status' names the \
                 missing disks. You can interrupt this command"
            );
            let _ = answers.send(Answer::Note { text }).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            done = command => done,
            never = explain => never,
        }
    }

    /// Makes the incomplete check that is possible while mirrors are away: it names the files that
    /// need them. It begins again if further mirrors go away.
    pub(super) async fn check_partly(
        &self,
        name: &str,
        mut away: MirrorsAway,
        answers: &Answers,
    ) -> Outcome<TaskReport> {
        let id = find_fs(&self.base.config(), name)?;
        let hurt = loop {
            let search = Box::pin(self.search_hurt(id, name, &away, answers));
            match self.while_in_reach(name, &away, search).await {
                Ok(hurt) => break hurt?,
                Err(further) => away.extend(further),
            }
        };

        let mut reachable_blocks = 0;
        let mut total_blocks = 0;
        let config = self.base.config();
        for (mirror, info) in config.mirrors.iter().filter(|(_, info)| info.fs == id) {
            total_blocks += info.backed_blocks();
            if !away.contains(mirror) {
                reachable_blocks += info.backed_blocks();
            }
        }
        Ok(hurt.incomplete(reachable_blocks, total_blocks))
    }

    /// Finds the files with lost blocks, in a file system that is within reach.
    pub(crate) async fn hurt_files(
        &self,
        id: FsId,
        name: &str,
        fs: &FileSystem,
        answers: &Answers,
    ) -> Outcome<HurtReport> {
        let listed = self.all_lost_blocks().await;
        if !listed.runs_of(&self.base.config(), id).is_empty() {
            let _ = timeout(FLUSH_TIME_MAX, self.mounts.write_back_everywhere()).await;
        }
        let mut report = Box::pin(self.search_hurt(id, name, &MirrorsAway::new(), answers)).await?;

        // A removed file has a path only in its snapshots.
        for (ino, file) in &mut report.hurt.files {
            if file.path.is_none()
                && let Some(&number) = file.snapshots.last().or(file.possible_snapshots.last())
                && let Some(snapshot) = report.snapshots.first_in(number..=number)
            {
                file.path = fs.as_of(snapshot).likely_path_of(*ino).await;
            }
        }
        Ok(report)
    }

    /// Reads the lost blocks of a file system again. Then finds the files that need one of those
    /// that are still unreadable, or a mirror that is `away`.
    async fn search_hurt(
        &self,
        id: FsId,
        name: &str,
        away: &MirrorsAway,
        answers: &Answers,
    ) -> Outcome<HurtReport> {
        let mut unreadable = Unreadable {
            away: away.clone(),
            ..Unreadable::default()
        };
        let mut is_uncertain = false;
        for (block, health) in self.recheck_lost_blocks(id, answers).await {
            let lost = match health {
                BlockHealth::Lost { tag, older } => LostBlock { tag, older },
                BlockHealth::Unknown => LostBlock::default(),
                BlockHealth::Intact => continue,
            };
            is_uncertain |= health == BlockHealth::Unknown;
            if !away.contains(&block.mirror) {
                unreadable.lost.insert(block, lost);
            }
        }

        let disk = Arc::new(self.base.sld.disk(id));
        let snapshots = disk.snapshots();
        let hurt = Hurt::search(disk, &unreadable, &mut tell(answers))
            .await
            .context(|| format!("cannot check {name}"))?;
        unreadable.forget_older(&hurt.reused);

        let mirrors = BTreeSet::from_iter(unreadable.lost.keys().map(|block| block.mirror));
        Ok(HurtReport {
            first_step: outdated_copies::advice(&self.base.config(), mirrors.into_iter()),
            name: name.into(),
            snapshots,
            unreadable,
            hurt,
            is_uncertain,
        })
    }

    /// Makes the older versions of lost blocks readable. Returns a line for each file.
    pub(super) async fn accept_older(
        &self,
        fs: &FileSystem,
        hurt: &HurtReport,
    ) -> Outcome<Vec<String>> {
        let name = &hurt.name;
        let older = hurt.unreadable.with_older();
        let accepted = self.base.mirror.accept_older(older.clone()).await;
        fs.forget_newer(&accepted)
            .await
            .context(|| format!("cannot repair {name}"))?;
        if accepted.len() < older.len() {
            bail!(
                "cannot repair {name}: only {} of {} blocks have taken their older versions, \
                 because the files or the cluster have changed meanwhile; run it again",
                accepted.len(),
                older.len()
            );
        }
        Ok(hurt.acceptances("done:"))
    }

    /// Frees the lost blocks that have neither a tag nor a user. Returns their number.
    pub(super) async fn free_untagged(
        &self,
        fs: &FileSystem,
        hurt: &HurtReport,
        answers: &Answers,
    ) -> fs::Result<u64> {
        let mut untagged = Vec::new();
        for (block, lost) in &hurt.unreadable.lost {
            if lost.tag.is_none() {
                untagged.push(*block);
            }
        }

        // The proof takes the token of each inode, so it must be worth its time.
        let has_unused = untagged
            .iter()
            .any(|block| hurt.hurt.unmatched.contains(block));
        if hurt.is_uncertain || !has_unused {
            return Ok(0);
        }
        fs.free_untagged(
            untagged,
            &|| Box::pin(self.mounts.write_back_everywhere()),
            &mut tell(answers),
        )
        .await
    }
}
