//! Quotas for directories, users and groups. Each commit compares its inodes with their old blocks,
//! so no operation has quota code.
//!
//! The *quota file* has each account's limit and use, and each node's *share* of the rest. A node
//! spends its share in memory.
//!
//! Invariants:
//! - A node spends a share only after the quota file has it durably. So the shares of a dead node
//!   cover all that it has spent. They stay reserved until a count, unless another incarnation has
//!   the directory for itself.
//! - A node has a durable *slot* in the quota file while it may have changes that the accounts
//!   lack. A dead slot calls for a count.
//! - A commit that lacks a share has no effect. Its operation gets one without tokens, and begins
//!   again.
//!
//! Excludes: the snapshot for a count, and the notice that recalls shares (both in `node`).

mod count;
pub(crate) mod crossing;
mod forget;
mod lost_limits;
mod projects;
mod quota_file;
mod reverts;
mod shares;

pub use crate::charges::{Amount, Demand, Who};
pub use crate::store::shares::Recall;
pub use projects::{PROJECTS_TASK, Tenants};
pub use quota_file::{Account, Limit, Project};

use crate::error::Result;
use crate::ops::{FileSystem, StatFs};
use crate::store::inode::Ino;
use cluster::BoxFuture;
use quota_file::QuotaFile;
use sld::Mode;
use std::time::Duration;

/// `df` must answer even while the quota file is out of reach.
const STAT_TIME_MAX: Duration = Duration::from_secs(2);

impl FileSystem {
    /// Whether the file system counts the use of its accounts.
    pub fn has_quotas(&self) -> bool {
        self.disk().snapshots().quota_file.is_some()
    }

    /// All accounts, each with the limit that applies to it. The recent changes of other nodes are
    /// missing, unless the caller has recalled the shares.
    pub fn accounts(&self) -> BoxFuture<'_, Result<Vec<(Who, Account)>>> {
        Box::pin(async move {
            if !self.has_quotas() {
                return Ok(Vec::new());
            }
            let quota_file = QuotaFile::open(self, Mode::Shared).await?;
            let mut all = quota_file.accounts().await?;
            for (who, account) in &mut all {
                account.limit = Some(quota_file.limit_of(*who, account).await?);
                account.used = account.used + self.shares.unsettled(self.disk(), *who);
            }
            Ok(all)
        })
    }

    /// Changes the limit that applies to an account. It binds a node after that has returned its
    /// shares.
    pub fn change_limit<'a>(
        &'a self,
        who: Who,
        change: &'a (dyn Fn(Limit) -> Option<Limit> + Sync),
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
            let account = quota_file.account(who).await?;
            let limit = change(quota_file.limit_of(who, &account).await?);
            quota_file.set(who, &Account { limit, ..account }).await?;
            quota_file.save().await
        })
    }

    /// Like `stat_fs`, within the tightest limits of the projects above an inode.
    pub fn stat_fs_at(&self, ino: Ino) -> BoxFuture<'_, Result<StatFs>> {
        Box::pin(async move {
            let whole = self.stat_fs().await?;
            if !self.has_quotas() {
                return Ok(whole);
            }
            let limited =
                tokio::time::timeout(STAT_TIME_MAX, Box::pin(self.within_quotas(ino, whole))).await;
            Ok(limited.ok().and_then(Result::ok).unwrap_or(whole))
        })
    }

    async fn within_quotas(&self, ino: Ino, mut stat: StatFs) -> Result<StatFs> {
        let project = self.for_look_up().inode(ino).await?.project;
        let quota_file = QuotaFile::open(self, Mode::Shared).await?;
        let mut tightest = [u64::MAX; 2];
        for (who, account) in quota_file.chain(project).await? {
            let limit = account.limit.unwrap_or_default();
            let used = account.used + self.shares.unsettled(self.disk(), who);
            let free_space = |limit: u64, used: i64| limit.saturating_sub(used.max(0) as u64);
            if let Some(blocks) = limit
                .blocks
                .filter(|limit| free_space(*limit, used.blocks) < tightest[0])
            {
                tightest[0] = free_space(blocks, used.blocks);
                stat.blocks = blocks;
                stat.free = tightest[0];
                stat.available = stat.available.min(tightest[0]);
            }

            if let Some(files) = limit
                .files
                .filter(|limit| free_space(*limit, used.files) < tightest[1])
            {
                tightest[1] = free_space(files, used.files);
                // `df` shows the difference of these two as used.
                stat.files_free = stat.files_free.min(tightest[1]);
                stat.files = files - tightest[1] + stat.files_free;
            }
        }

        Ok(stat)
    }
}

#[cfg(test)]
mod tests;
