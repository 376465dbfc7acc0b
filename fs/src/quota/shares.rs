//! Gets shares for this node from the quota file, settles its changes, and returns the rest.
//!
//! Excludes: how a commit spends them (`store::shares`).

use super::quota_file::{Account, Limit, QuotaFile};
use crate::charges::{Amount, Demand, Transfer, Who};
use crate::error::{FsError, Result};
use crate::ops::FileSystem;
use crate::planted::{self, Bug};
use crate::store::continuity::Continuity;
use crate::store::shares::{Recall, Unsettled, add_recent};
use cluster::BoxFuture;
use cluster::config::Life;
use sld::{FlushTarget, Mode};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The largest share that a node takes in advance: 1 GiB, and as many files as that holds.
const SHARE_MAX: i64 = 1 << 18;
/// Stands for the space below no limit.
const ENDLESS: i64 = i64::MAX / 2;
/// The maximum number of shares of one account. More would not fit into its value.
const SHARES_MAX: usize = 36;
/// How long a node frees its removed files before it returns its shares.
const FREEING: Duration = Duration::from_millis(200);
/// How long a node at a limit waits for the others to free their removed files. Those may belong to
/// other accounts.
const FREEING_ELSEWHERE: Duration = Duration::from_secs(3);
/// How often a node recalls the shares of others that keep taking new ones.
const RECALLS_MAX: u32 = 8;
/// A node closes its slot after this time without a change. Its crash then costs no count.
const IDLE: Duration = Duration::from_secs(30);
/// The number of accounts that one operation settles.
const PORTION: usize = 64;

impl Limit {
    fn as_amount(self) -> Amount {
        let [blocks, files] = [self.blocks, self.files]
            .map(|limit| limit.map_or(ENDLESS, |limit| limit.min(ENDLESS as u64 - 1) as i64));
        Amount { blocks, files }
    }
}

impl Account {
    /// Takes in a node's changes. Returns what is left of its share, and removes that.
    fn settle(&mut self, life: Life, unsettled: Unsettled) -> Option<Amount> {
        self.used = self.used + unsettled.all;
        add_recent(&mut self.recent, unsettled.recent);
        self.shares
            .extract_if(.., |(holder, _)| *holder == life)
            .next()
            .map(|(_, share)| share - unsettled.all)
    }

    /// Gives a node a share, and returns the node's space. That is less than it needs if the
    /// account lacks the rest. It is negative above the limit, so that removals make no space
    /// before they reach the limit.
    fn grant(&mut self, life: Life, limit: Limit, need: Amount, nodes: i64) -> Amount {
        if self.shares.len() >= SHARES_MAX && limit != Limit::default() {
            return Amount {
                blocks: -ENDLESS,
                files: -ENDLESS,
            };
        }

        let limit = limit.as_amount();
        let counts = |holder: &Life| holder.0 != life.0 || !planted::is(Bug::DeadShareIsFree);
        let held = self.shares.iter().filter(|(holder, _)| counts(holder));
        let taken = held.fold(self.used, |sum, (_, share)| {
            sum + share.zip(Amount::ZERO, i64::max)
        });
        let share = (limit - taken).zip(need, |free, need| {
            (free / (2 * nodes)).min(SHARE_MAX).max(need).min(free)
        });
        let share = share.zip(
            limit,
            |share, limit| if limit == ENDLESS { 0 } else { share },
        );

        if limit.blocks != ENDLESS || limit.files != ENDLESS {
            self.shares.push((life, share));
        }
        share.zip(
            limit,
            |share, limit| if limit == ENDLESS { ENDLESS } else { share },
        )
    }
}

/// The result of one visit to the quota file.
enum Visit {
    Covered,
    Short {
        /// The accounts that lack space.
        accounts: Vec<Who>,
        /// Whether they would have it without the shares of other nodes.
        is_taken: bool,
    },
}

/// The quota file's answer for one account.
struct Grant {
    who: Who,
    /// The changes of this node that the account has taken in.
    settled: Unsettled,
    /// The space that this node may use.
    free_space: Amount,
    /// Whether the account has the needed space without the shares of other nodes.
    fits_limit: bool,
}

impl FileSystem {
    /// Sets the function that makes all other nodes call `return_shares`.
    pub fn on_recall(&self, recall: Recall) {
        let _ = self.shares.recall.set(recall);
    }

    /// Makes all nodes settle their changes and return their shares.
    pub fn recall_shares(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.recall_from_others(None).await;
            self.return_shares(None).await
        })
    }

    async fn recall_from_others(&self, only: Option<Who>) {
        if let Some(recall) = self.shares.recall.get() {
            recall(only).await;
        }
    }

    /// Gets the shares for a demand. The caller must hold no token.
    pub(crate) async fn refill(&self, demand: &Demand) -> Result<()> {
        let mut recalls = 0;
        let mut has_freed = false;
        loop {
            let (accounts, is_taken) = match self.visit_quota_file(demand).await {
                Ok(Visit::Covered) => return Ok(()),
                Ok(Visit::Short { accounts, is_taken }) => (accounts, is_taken),
                // Only removals can end a lack of space.
                Err(error)
                    if (error == FsError::NoSpace || error.is_damage())
                        && demand.only_reduces() =>
                {
                    self.shares.state.lock().is_lax = true;
                    return Ok(());
                }
                Err(error) => return Err(error),
            };

            // Only a recall shows the removals on other nodes.
            let is_current = has_freed
                || accounts
                    .iter()
                    .any(|who| self.shares.state.lock().has_refused(*who));
            if recalls == RECALLS_MAX || is_current && !is_taken {
                self.shares.state.lock().refuse(accounts);
                return Err(FsError::OverQuota);
            }

            if !is_taken {
                let _ = tokio::time::timeout(FREEING_ELSEWHERE, self.disk().recall_frees()).await;
                has_freed = true;
            }

            // A recall of all accounts would cost each other user a durable write, as long as this
            // one keeps trying.
            for who in accounts {
                self.recall_from_others(Some(who)).await;
            }
            recalls += 1;
        }
    }

    /// Asks the quota file for a new share of each account whose share does not cover a demand.
    async fn visit_quota_file(&self, demand: &Demand) -> Result<Visit> {
        let _exclusive = self.shares.exclusive.lock().await;
        // Another operation may have got enough meanwhile.
        if self
            .shares
            .state
            .lock()
            .follow(self.disk())
            .cover(demand)?
            .is_some()
        {
            return Ok(Visit::Covered);
        }

        let mut quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
        let ino = quota_file.ino();
        let continuity = quota_file.continuity;
        let mut parents = BTreeMap::new();
        for Transfer(payer, _) in &demand.transfers {
            let chain = quota_file.chain(payer.project).await?.into_iter();
            parents.extend(
                chain.map(|(who, account)| (who, account.project.unwrap_or_default().parent)),
            );
        }

        self.shares.state.lock().follow(self.disk()).slot = Some(Instant::now());
        quota_file.set_slot(continuity.life, true).await?;
        let nodes = quota_file.slots().await?.len() as i64;

        let parent_of = |project| parents.get(&Who::Project(project)).copied();
        let mut grants = Vec::new();
        let mut short = Vec::new();
        let mut is_taken = true;
        for (who, need) in demand.changes(parent_of).unwrap_or_default() {
            let Some(grant) = self.renew_share(&mut quota_file, who, need, nodes).await? else {
                continue;
            };
            if demand.is_limited && need.exceeds(grant.free_space) {
                short.push(who);
                is_taken &= grant.fits_limit;
            }
            grants.push(grant);
        }

        // This node spends the new shares only when the quota file has them durably.
        let settled = grants
            .iter()
            .map(|grant| (grant.who, grant.settled))
            .collect();
        self.commit_settled(quota_file, settled).await?;
        self.flush_quota_file(ino, continuity).await?;

        let mut state = self.shares.state.lock();
        continuity.check(self.disk())?;
        for Grant {
            who, free_space, ..
        } in grants
        {
            if is_taken || !short.contains(&who) {
                state.refused.remove(&who);
            }
            let parent = parents.get(&who).copied().unwrap_or(0);
            state.accounts.entry(who).or_default().terms = Some((free_space, parent));
        }

        if short.is_empty() {
            return Ok(Visit::Covered);
        }
        Ok(Visit::Short {
            accounts: short,
            is_taken,
        })
    }

    /// Settles this node's changes of one account, and takes a new share. Returns `None` if the old
    /// share covers the need.
    async fn renew_share(
        &self,
        quota_file: &mut QuotaFile<'_>,
        who: Who,
        need: Amount,
        nodes: i64,
    ) -> Result<Option<Grant>> {
        let unsettled = {
            let mut state = self.shares.state.lock();
            let local = state.accounts.entry(who).or_default();
            if local
                .terms
                .is_some_and(|(free_space, _)| !need.exceeds(free_space))
            {
                return Ok(None);
            }
            // No commit may spend the old share from now on.
            local.terms = None;
            local.unsettled
        };

        let life = quota_file.continuity.life;
        let mut account = quota_file.account(who).await?;
        account.settle(life, unsettled);

        // A successor must not wait for the count. Until that ends, the account can exceed its
        // limit by these shares.
        if let Who::Project(id) = who
            && self.disk().snapshots().tenancies.is_alone(life.0, id)
        {
            account
                .shares
                .retain(|(holder, _)| !self.disk().has_ended(*holder));
        }

        let limit = quota_file.enforced_limit(who, &account).await?;
        let free_space = account.grant(life, limit, need, nodes);
        quota_file.set(who, &account).await?;
        Ok(Some(Grant {
            who,
            settled: unsettled,
            free_space,
            fits_limit: !need.exceeds(limit.as_amount() - account.used),
        }))
    }

    /// No await lies between the commit and its note in memory, so a cancelled call settles nothing
    /// twice.
    async fn commit_settled(
        &self,
        quota_file: QuotaFile<'_>,
        settled: Vec<(Who, Unsettled)>,
    ) -> Result<()> {
        let continuity = quota_file.continuity;
        quota_file.commit().await?;
        let mut state = self.shares.state.lock();
        if continuity.check(self.disk()).is_ok() {
            for (who, part) in settled {
                state.settled(who, part);
            }
        }
        Ok(())
    }

    /// Writes the changes of some accounts into the quota file. An account without terms loses its
    /// share, and this node forgets it.
    pub(super) async fn settle_accounts(&self, accounts: Vec<Who>) -> Result<()> {
        for some in accounts.chunks(PORTION) {
            let mut quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
            let life = quota_file.continuity.life;
            let mut settled = Vec::new();
            for who in some {
                let local = self
                    .shares
                    .state
                    .lock()
                    .follow(self.disk())
                    .accounts
                    .get(who)
                    .map(|local| (local.unsettled, local.terms));
                let Some((unsettled, terms)) = local else {
                    continue;
                };

                let mut account = quota_file.account(*who).await?;
                let rest = account.settle(life, unsettled);
                if let Some(rest) = rest
                    && terms.is_some()
                {
                    account.shares.push((life, rest));
                }
                quota_file.set(*who, &account).await?;
                settled.push((*who, unsettled));
            }

            self.commit_settled(quota_file, settled).await?;
        }

        self.shares
            .state
            .lock()
            .accounts
            .retain(|who, local| local.terms.is_some() || accounts.binary_search(who).is_err());
        Ok(())
    }

    /// Ends the spending of one account, or of all. Returns those that this node knows.
    fn drop_terms(&self, only: Option<Who>) -> Vec<Who> {
        let mut state = self.shares.state.lock();
        let mut known = Vec::new();
        for (who, local) in &mut state.follow(self.disk()).accounts {
            if only.is_none_or(|only| only == *who) {
                local.terms = None;
                known.push(*who);
            }
        }
        known
    }

    /// Settles this node's changes of one account, or of all, and returns their shares.
    pub fn return_shares(&self, only: Option<Who>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // Another node may wait for the space of the files that this one has removed.
            let _ = tokio::time::timeout(FREEING, self.free_removed()).await;
            let _exclusive = self.shares.exclusive.lock().await;
            // A count that has recalled the shares would add the unsettled changes twice.
            let returned = async {
                self.return_unknown_shares().await?;
                self.settle_accounts(self.drop_terms(only)).await
            };
            returned
                .await
                .inspect_err(|_| self.shares.state.lock().is_lax = true)
        })
    }

    /// Settles this node's changes. Closes its slot if it is idle, or if the caller says so. Call
    /// this every few seconds.
    pub fn tend_shares(&self, must_close: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let _exclusive = self.shares.exclusive.lock().await;
            if !self.has_quotas() {
                return Ok(());
            }

            self.return_unknown_shares().await?;
            if std::mem::take(&mut self.shares.state.lock().is_lax) {
                self.call_for_count()
                    .await
                    .inspect_err(|_| self.shares.state.lock().is_lax = true)?;
            }

            let continuity = Continuity::begin(self.disk());
            let (changed, slot) = {
                let mut state = self.shares.state.lock();
                let changed = state
                    .follow(self.disk())
                    .accounts
                    .iter()
                    .filter(|(_, local)| local.unsettled.all != Amount::ZERO);
                (Vec::from_iter(changed.map(|(who, _)| *who)), state.slot)
            };

            match slot {
                None => return Ok(()),
                Some(last) if !must_close && last.elapsed() < IDLE => {
                    return self.settle_accounts(changed).await;
                }
                Some(_) => {}
            }

            self.settle_accounts(self.drop_terms(None)).await?;
            // The accounts now say what programs have done, and a crash must not undo either.
            let _ = self.disk().flush_quietly(&[FlushTarget::All]).await;
            let mut quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
            if continuity.check(self.disk()).is_ok() {
                quota_file.set_slot(continuity.life, false).await?;
                quota_file.save().await?;
                self.shares.state.lock().slot = None;
            }
            Ok(())
        })
    }
}
