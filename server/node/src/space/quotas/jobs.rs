//! The work for quotas that needs no command. Each node settles its own shares, and the lowest
//! node that is up does the rest.

use crate::base::jobs::Recurring;
use crate::base::task_locks::Task;
use crate::space::SpaceTopic;
use cluster::FsId;
use cluster::config::Config;
use failure::{Context, Outcome};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The interval between two searches for the accounts of removed directories.
const FORGET_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QuotaJob {
    /// Writes this node's changes to the accounts.
    Settle,
    /// Makes the accounts exact after a crash or a revert.
    Count,
    /// Removes the accounts of removed directories.
    Forget,
}

impl Recurring for QuotaJob {
    type Topic = SpaceTopic;

    const ALL: &[QuotaJob] = &[QuotaJob::Settle, QuotaJob::Count, QuotaJob::Forget];

    fn is_due(self, topic: &SpaceTopic, config: &Config, id: FsId) -> bool {
        if config.snapshots_of(id).quota_file.is_none() {
            return false;
        }

        match self {
            QuotaJob::Settle => topic.mounts.has_begun_to_open(id),
            QuotaJob::Count | QuotaJob::Forget => {
                config.up().first() == Some(&topic.base.cluster.local())
            }
        }
    }

    fn what(self) -> &'static str {
        match self {
            QuotaJob::Settle => "settle the quotas",
            QuotaJob::Count => "count the quotas",
            QuotaJob::Forget => "remove the accounts of removed directories",
        }
    }

    async fn run(self, topic: &Arc<SpaceTopic>, name: &str) -> Outcome<()> {
        let (id, fs) = topic.mounts.filesystem(name).await?;
        let what = || "the accounts are out of reach".to_owned();
        match self {
            QuotaJob::Settle => {
                let must_close = false;
                fs.tend_shares(must_close).await.context(what)
            }
            QuotaJob::Count => {
                let has_begun = fs.disk().snapshots().counting().is_some();
                if !has_begun && !topic.needs_count(&fs).await.context(what)? {
                    return Ok(());
                }

                let no_progress = &mut |_: &str, _, _| {};
                let _lock = Task::Quotas.task_lock(id, &fs, no_progress).await?;
                topic
                    .complete_accounts(id, &fs.until_revert(), no_progress)
                    .await
            }
            QuotaJob::Forget => {
                sleep(FORGET_INTERVAL).await;
                if !topic.base.config().filesystems.contains_key(&id) {
                    return Ok(());
                }
                topic.forget_accounts(id, &fs.until_revert()).await
            }
        }
    }
}
