//! Counts the use of all accounts in a snapshot, while programs write.
//!
//! The nodes keep their changes after the snapshot point apart. So each account is the count plus
//! these changes, and a repeated count is harmless.

use super::quota_file::{Account, QuotaFile};
use crate::charges::{Amount, Payer, Who};
use crate::error::{FsError, Result};
use crate::ops::FileSystem;
use crate::planted::{self, Bug};
use crate::snapshot::{AsOf, REQUEST_INODES};
use crate::store::sweep::{Changed, owners_in};
use crate::upkeep::check::Progress;
use cluster::BoxFuture;
use cluster::config::{Life, Snapshot};
use sld::{Mode, ObjectId};
use std::collections::BTreeMap;

impl FileSystem {
    /// The incarnations whose changes the accounts may lack. One that has ended calls for a count.
    pub fn open_slots(&self) -> BoxFuture<'_, Result<Vec<Life>>> {
        Box::pin(async move { QuotaFile::open(self, Mode::Shared).await?.slots().await })
    }

    /// Makes the quota file call for a count.
    pub fn call_for_count(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
            quota_file.call_for_count().await?;
            quota_file.save().await
        })
    }

    /// Corrects all accounts by a snapshot of the origin `Count`. `had_ended` says which
    /// incarnations had ended before its snapshot point. Their shares become free, and their slots
    /// among `slots` close.
    ///
    /// # Errors
    /// `Again` if the snapshot is gone; `NoSpace`; those of the disk.
    pub fn count<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        slots: &'a [Life],
        had_ended: &'a (dyn Fn(Life) -> bool + Sync),
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // Afterwards the nodes have only changes that came after the snapshot point.
            self.recall_shares().await?;
            let mut sums = BTreeMap::new();
            let mut accounts = BTreeMap::new();
            for (payer, amount) in self.sum_inodes(snapshot, progress).await? {
                let projects = QuotaFile::open(self, Mode::Shared)
                    .await?
                    .chain(payer.project)
                    .await?
                    .into_iter()
                    .map(|(who, _)| who);
                for who in projects.chain([Who::User(payer.uid), Who::Group(payer.gid)]) {
                    sums.entry(who)
                        .and_modify(|sum| *sum = *sum + amount)
                        .or_insert(amount);
                }
            }

            accounts.extend(
                QuotaFile::open(self, Mode::Shared)
                    .await?
                    .accounts()
                    .await?
                    .into_iter()
                    .map(|(who, _)| (who, Amount::ZERO)),
            );

            accounts.extend(sums);
            for some in Vec::from_iter(accounts).chunks(REQUEST_INODES) {
                let mut quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
                if self.disk().snapshots().counting() != Some(snapshot.number) {
                    return Err(FsError::Again);
                }

                for (who, counted) in some {
                    let mut account: Account = quota_file.account(*who).await?;
                    // A later count has overtaken this one, and has ended.
                    if account.recent.0 > snapshot.number {
                        return Err(FsError::Again);
                    }

                    let is_recent =
                        account.recent.0 == snapshot.number && !planted::is(Bug::CountDropsRecent);
                    account.used = if is_recent {
                        *counted + account.recent.1
                    } else {
                        *counted
                    };
                    account.shares.retain(|(holder, _)| !had_ended(*holder));
                    quota_file.set(*who, &account).await?;
                }

                quota_file.save().await?;
            }

            let mut quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
            let closing = if planted::is(Bug::ClosesLaterSlots) {
                quota_file.slots().await?
            } else {
                slots.to_vec()
            };
            for slot in closing
                .into_iter()
                .filter(|slot| had_ended(*slot) || planted::is(Bug::ClosesLaterSlots))
            {
                quota_file.set_slot(slot, false).await?;
            }

            quota_file.save().await
        })
    }

    async fn sum_inodes(
        &self,
        snapshot: &Snapshot,
        progress: Progress<'_>,
    ) -> Result<BTreeMap<Payer, Amount>> {
        let mut all = Changed::after(self.disk(), 0);
        let mut sums = BTreeMap::new();
        let source = AsOf::new(self.shared_disk(), snapshot);
        while let Some(batch) = all.next(self.disk()).await? {
            for some in owners_in(&batch).chunks(REQUEST_INODES) {
                if self.disk().snapshots().counting() != Some(snapshot.number) {
                    return Err(FsError::Again);
                }

                let (done, total) = all.progress();
                progress("counting files", done, total);
                let inodes = Vec::from_iter(
                    some.iter()
                        .map(|block| (ObjectId::Inode(block.pack()), *block)),
                );

                // A damaged inode costs nothing.
                for (payer, blocks) in source
                    .owned(&inodes)
                    .await?
                    .iter()
                    .flatten()
                    .filter_map(|block| Payer::of(block))
                {
                    let sum: &mut Amount = sums.entry(payer).or_default();
                    *sum = *sum
                        + Amount {
                            blocks: blocks as i64,
                            files: 1,
                        };
                }
            }
        }

        Ok(sums)
    }
}
