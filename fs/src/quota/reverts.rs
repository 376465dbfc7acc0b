//! Makes the quotas match the files again after a revert.
//!
//! The quota file may then be older or newer than the files, or be gone.
//!
//! Excludes: the shares in memory, which end by themselves (`store::shares`).

use super::quota_file::QuotaFile;
use crate::error::{Result, present};
use crate::ops::FileSystem;
use crate::store::inode::Ino;
use crate::upkeep::check::damage;
use cluster::BoxFuture;
use sld::{Kind, Mode};
use tokio::time::Instant;

impl FileSystem {
    /// The quota file that the configuration names, if a revert has undone its creation.
    pub fn vanished_quota_file(&self) -> BoxFuture<'_, Result<Option<Ino>>> {
        Box::pin(async move {
            let Some(ino) = self.disk().snapshots().quota_file.map(Ino) else {
                return Ok(None);
            };

            let exists = match damage(present(self.inode(ino).await))? {
                Ok(inode) => inode.is_some_and(|inode| inode.is_quota_file()),
                // The data of another file looks like a damaged inode.
                Err(_) => {
                    let tags = self.disk().tags(ino.block(), 1).await?;
                    tags.iter().all(|tag| tag.kind == Kind::Inode)
                }
            };
            Ok((!exists).then_some(ino))
        })
    }

    /// Calls for a count. If the quota file is full or damaged, `tend_shares` tries again.
    pub fn distrust_accounts(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.has_quotas() && self.call_for_count().await.is_err() {
                self.shares.state.lock().is_lax = true;
            }
        })
    }

    /// Returns the shares that the quota file has from before a revert. No count frees them while
    /// this incarnation lives. The caller holds `Shares::exclusive`.
    pub(super) async fn return_unknown_shares(&self) -> Result<()> {
        let is_due = self
            .shares
            .state
            .lock()
            .follow(self.disk())
            .has_unknown_shares;
        if !is_due || !self.has_quotas() {
            return Ok(());
        }

        let quota_file = QuotaFile::open(self, Mode::Shared).await?;
        let continuity = quota_file.continuity;
        let mut own = Vec::new();
        for (who, account) in quota_file.accounts().await? {
            if account
                .shares
                .iter()
                .any(|(holder, _)| *holder == continuity.life)
            {
                self.shares.state.lock().accounts.entry(who).or_default();
                own.push(who);
            }
        }
        drop(quota_file);

        own.sort();
        self.settle_accounts(own).await?;

        let mut state = self.shares.state.lock();
        continuity.check(self.disk())?;
        state.has_unknown_shares = false;
        // The node's slot may be open again too.
        state.slot = Some(Instant::now());
        Ok(())
    }
}
