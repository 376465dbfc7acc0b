//! Removes the accounts of projects that no inode names any more, so that the quota file does not
//! grow with each removed directory.
//!
//! Invariants:
//! - An account stays while a snapshot has its directory, because a restore brings the quota back.
//! - The account with the highest number stays. So no number returns, and no fence of a tenancy
//!   meets a new project.

use super::quota_file::{Account, QuotaFile};
use crate::charges::{Amount, Who};
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, load_even_removed};
use crate::store::transaction::Source;
use crate::upkeep::check::damage;
use cluster::BoxFuture;
use sld::Mode;
use std::collections::BTreeSet;

/// The number of accounts that one operation removes.
const PORTION: usize = 64;

/// The projects without a use, and without other projects inside.
fn unused(accounts: Vec<(Who, Account)>) -> Vec<(u32, Account)> {
    let project = |(who, account)| {
        if let Who::Project(id @ 1..) = who {
            Some((id, account))
        } else {
            None
        }
    };
    let mut all: Vec<(u32, Account)> = accounts.into_iter().filter_map(project).collect();
    let parents = BTreeSet::from_iter(
        all.iter()
            .filter_map(|(_, account)| Some(account.project?.parent)),
    );
    all.pop();
    all.retain(|(id, account)| {
        account.used == Amount::ZERO
            && !parents.contains(id)
            && account.project.is_none_or(|project| project.is_marked)
    });
    all
}

impl FileSystem {
    /// The projects whose directories are gone for good or have lost their quotas, and whose
    /// accounts seem to be empty.
    pub fn dead_projects(&self) -> BoxFuture<'_, Result<BTreeSet<u32>>> {
        Box::pin(async move {
            let fs = self.for_look_up();
            let mut dead = BTreeSet::new();
            for (id, account) in unused(fs.accounts().await?) {
                let Some(project) = account.project.filter(|project| !project.is_dissolved) else {
                    dead.insert(id);
                    continue;
                };

                let _tokens = fs.tokens(&[(project.dir.object(), Mode::Shared)]).await?;
                let is_gone = match load_even_removed(Source::disk(fs.disk()), project.dir).await {
                    Err(FsError::Stale) => {
                        fs.disk().let_go(project.dir.object());
                        true
                    }
                    loaded => damage(loaded)?.is_ok_and(|dir| dir.generation != project.generation),
                };
                if is_gone {
                    dead.insert(id);
                }
            }

            Ok(dead)
        })
    }

    /// Removes the accounts of those among the `dead_projects` that are still empty. The accounts
    /// must be exact, and no count may run.
    pub fn forget_projects<'a>(&'a self, dead: &'a BTreeSet<u32>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            loop {
                let mut quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
                let unused = unused(quota_file.accounts().await?)
                    .into_iter()
                    .map(|(id, _)| id);
                let some = Vec::from_iter(unused.filter(|id| dead.contains(id)).take(PORTION));
                if some.is_empty() {
                    return Ok(());
                }

                for id in some {
                    quota_file
                        .set(Who::Project(id), &Account::default())
                        .await?;
                }
                quota_file.save().await?;
            }
        })
    }
}
