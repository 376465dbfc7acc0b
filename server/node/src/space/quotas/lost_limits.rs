//! Records in the configuration which kinds of limits a file system has, and gives up the limits
//! that a repair has dropped.
//!
//! Invariant: the configuration has the kind of a new limit before the quota file has that limit.
//!
//! Excludes: what a lost limit does to its account (`fs::quota`).

use crate::base::task_locks::begin_projects;
use crate::base::{Answers, in_full, tell};
use crate::space::SpaceTopic;
use crate::space::quotas::cannot_change;
use cluster::FsId;
use cluster::config::{Level, LimitKind, SnapshotCommand};
use failure::{Context, Outcome};
use fs::FileSystem;
use fs::quota::{Limit, Who};
use reports::answer::Answer;
use std::sync::Arc;

/// Carries out `pulsar quota ack`, which gives up the limits that a repair has dropped.
pub(super) async fn acknowledge(
    name: &str,
    id: FsId,
    fs: Arc<FileSystem>,
    answers: &Answers,
) -> Outcome<Answer> {
    if fs.lost_limits().await.context(cannot_change)?.is_empty() {
        return Ok(Answer::done(format!("{name} has lost no limits")));
    }

    let answers = answers.clone();
    in_full(async move {
        // Unless the lost projects are dissolved, their files escape the limits of the directories
        // around them.
        let progress = &mut tell(&answers);
        let _lock = begin_projects(id, &fs, progress).await?;
        let dissolved = fs.dissolve_lost_projects(progress).await;
        dissolved.context(cannot_change)?;

        fs.give_up_lost_limits().await.context(cannot_change)?;
        fs.recall_shares().await.context(cannot_change)
    })
    .await?;
    Ok(Answer::done(format!(
        "only the limits that 'pulsar quota list {name}' shows apply from now on"
    )))
}

impl SpaceTopic {
    /// Records in the configuration that a file system has limits of this account's kind, so that a
    /// repair knows which kinds it may have lost.
    pub(super) async fn note_limit_kind(&self, id: FsId, who: Who) -> Outcome<()> {
        let config = self.base.config();
        let kind = who.limit_kind();
        // A repair always expects limits of directories, so a new volume needs no command.
        let is_known =
            kind == LimitKind::Directory || config.snapshots_of(id).limit_kinds.contains(&kind);
        if is_known || config.level < Level::GUARDS {
            return Ok(());
        }
        self.snapshots
            .change_snapshots(id, SnapshotCommand::NoteLimitKind(kind))
            .await
    }

    /// Records the kinds of the limits from before [`Level::GUARDS`].
    pub(super) async fn note_older_limits(&self, id: FsId, fs: &FileSystem) -> Outcome<()> {
        let accounts = fs.for_purpose(sld::Purpose::LookUp).accounts().await;
        for (who, account) in accounts.context(|| "the accounts are out of reach".into())? {
            if account.limit.unwrap_or_default() != Limit::default() {
                self.note_limit_kind(id, who).await?;
            }
        }
        Ok(())
    }
}
