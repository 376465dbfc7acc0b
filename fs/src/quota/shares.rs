//! This node's shares: it spends them, gets new ones, settles its changes, and returns the rest.
//!
//! Invariant: for each account, the unsettled change and the room that is left never add up to more than the share in the ledger.

use super::ledger::{Account, Amount, DEPTH_MAX, Ledger, Limit, Who};
use crate::error::{FsError, Result};
use crate::ops::FileSystem;
use crate::planted::{self, Bug};
use crate::store::inode::Payer;
use cluster::BoxFuture;
use cluster::config::{Cut, Life};
use parking_lot::Mutex;
use sld::{DiskError, FlushTarget, Mode};
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;

/// The largest share that a node takes in advance: 1 GiB, and as many files as that holds.
const SHARE_MAX: i64 = 1 << 18;
/// Stands for the room below no limit.
const ENDLESS: i64 = i64::MAX / 2;
/// The maximum number of shares of one account. More would not fit into its value.
const SHARES_MAX: usize = 36;
/// How long a refusal stays true.
const REFUSAL: Duration = Duration::from_secs(1);
/// How long a node frees its removed files before it returns its shares.
const FREEING: Duration = Duration::from_millis(200);
/// How often a node recalls the shares of others that keep taking new ones.
const RECALLS_MAX: u32 = 8;
/// A node closes its slot after this time without a change. Its crash then costs no count.
const IDLE: Duration = Duration::from_secs(30);
/// The number of accounts that one operation settles.
const PORTION: usize = 64;

/// Makes all other nodes call [`FileSystem::return_shares`], and waits for them.
pub type Recall = Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// What a commit adds to the accounts of one payer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Transfer(Payer, Amount);

impl Transfer {
    /// Adds the difference between two versions of an inode, each with its blocks.
    pub(crate) fn add(transfers: &mut Vec<Transfer>, old: Option<(Payer, u64)>, new: Option<(Payer, u64)>) {
        let cost = |blocks: u64| Amount { blocks: blocks as i64, files: 1 };
        if old != new {
            transfers.extend(old.map(|(payer, blocks)| Transfer(payer, -cost(blocks))));
            transfers.extend(new.map(|(payer, blocks)| Transfer(payer, cost(blocks))));
        }
    }
}

/// The transfers of a commit that has lacked a share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Demand {
    transfers: Vec<Transfer>,
    is_limited: bool,
}

impl Demand {
    /// The change of each account. `None` if the project around some project is unknown.
    fn changes(&self, parent_of: impl Fn(u32) -> Option<u32>) -> Option<BTreeMap<Who, Amount>> {
        let mut changes = BTreeMap::new();
        for Transfer(payer, amount) in &self.transfers {
            let mut add = |who| _ = changes.entry(who).and_modify(|sum| *sum = *sum + *amount).or_insert(*amount);
            [Who::User(payer.uid), Who::Group(payer.gid), Who::Project(0)].into_iter().for_each(&mut add);
            let mut project = payer.project;
            for _ in 0..DEPTH_MAX {
                if project != 0 {
                    add(Who::Project(project));
                    project = parent_of(project)?;
                }
            }
        }
        Some(changes)
    }

    fn only_reduces(&self) -> bool {
        self.changes(|_| Some(0)).is_some_and(|changes| changes.values().all(|change| !change.exceeds(Amount::ZERO)))
    }
}

/// The changes of an account that the ledger lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Unsettled {
    all: Amount,
    /// Those after the cut of a count.
    recent: (Cut, Amount),
}

/// Adds a part to a sum that belongs to one count. That of an earlier count is void.
fn add_recent(sum: &mut (Cut, Amount), (count, part): (Cut, Amount)) {
    if count > sum.0 {
        *sum = (count, Amount::ZERO);
    }
    if count == sum.0 {
        sum.1 = sum.1 + part;
    }
}

#[derive(Debug, Default)]
struct Local {
    unsettled: Unsettled,
    /// The room that this node may still use, and the project around the account. `None` until the ledger has told both.
    terms: Option<(Amount, u32)>,
}

#[derive(Debug, Default)]
struct State {
    life: Life,
    accounts: BTreeMap<Who, Local>,
    /// The recent refusals. They outlive a recall, or two nodes at a limit would recall each other without a pause.
    refused: BTreeMap<Who, Instant>,
    /// The time of the last change, if the ledger may have a slot of this node.
    slot: Option<Instant>,
    /// Whether reductions pass without a share, because the ledger is damaged or cannot grow. A count must then follow.
    is_lax: bool,
}

impl State {
    /// Forgets all of an earlier incarnation. A count will find its changes.
    fn follow(&mut self, life: Life) -> &mut State {
        if self.life < life {
            *self = State { life, is_lax: self.is_lax, ..State::default() };
        }
        self
    }

    /// The changes of a demand, if this node's shares cover them.
    fn cover(&self, demand: &Demand) -> Result<Option<BTreeMap<Who, Amount>>> {
        let terms = |who| self.accounts.get(&who).and_then(|local| local.terms);
        let Some(changes) = demand.changes(|project| Some(terms(Who::Project(project))?.1)) else { return Ok(None) };
        let mut is_covered = true;
        for (who, change) in &changes {
            let is_short = terms(*who).is_none_or(|(room, _)| demand.is_limited && change.exceeds(room));
            if is_short && terms(*who).is_some() && self.has_refused(*who) {
                return Err(FsError::OverQuota);
            }
            is_covered &= !is_short;
        }
        Ok(is_covered.then_some(changes))
    }

    fn has_refused(&self, who: Who) -> bool {
        self.refused.get(&who).is_some_and(|at| at.elapsed() < REFUSAL)
    }

    fn refuse(&mut self, accounts: Vec<Who>) {
        self.refused.retain(|_, at| at.elapsed() < REFUSAL);
        accounts.into_iter().for_each(|who| _ = self.refused.entry(who).or_insert_with(Instant::now));
    }

    fn settled(&mut self, who: Who, part: Unsettled) {
        let own = &mut self.accounts.entry(who).or_default().unsettled;
        own.all = own.all - part.all;
        add_recent(&mut own.recent, (part.recent.0, -part.recent.1));
    }
}

/// This node's part of the quotas.
#[derive(Default)]
pub(crate) struct Shares {
    state: Mutex<State>,
    /// Held by the task that talks to the ledger. Never held during a recall, because two nodes may recall each other.
    turn: tokio::sync::Mutex<()>,
    recall: OnceLock<Recall>,
}

impl Shares {
    /// Runs a commit if the shares cover its transfers, and charges them.
    pub(crate) fn spend(
        &self,
        life: Life,
        counting: Option<Cut>,
        transfers: Vec<Transfer>,
        is_limited: bool,
        commit: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let (mut state, demand) = (self.state.lock(), Demand { transfers, is_limited });
        let Some(changes) = state.follow(life).cover(&demand)? else {
            return if state.is_lax && demand.only_reduces() { commit() } else { Err(FsError::NeedsShare(demand.into())) };
        };
        commit()?;
        state.slot = Some(Instant::now());
        for (who, change) in changes {
            let local = state.accounts.entry(who).or_default();
            local.unsettled.all = local.unsettled.all + change;
            counting.into_iter().for_each(|count| add_recent(&mut local.unsettled.recent, (count, change)));
            local.terms = local.terms.map(|(room, parent)| (room - change, parent));
        }
        Ok(())
    }

    pub(super) fn unsettled(&self, who: Who) -> Amount {
        self.state.lock().accounts.get(&who).map_or(Amount::ZERO, |local| local.unsettled.all)
    }
}

impl Limit {
    fn as_amount(self) -> Amount {
        let [blocks, files] =
            [self.blocks, self.files].map(|limit| limit.map_or(ENDLESS, |limit| limit.min(ENDLESS as u64 - 1) as i64));
        Amount { blocks, files }
    }
}

impl Account {
    /// Takes in a node's changes. Returns what is left of its share, and removes that.
    fn settle(&mut self, life: Life, unsettled: Unsettled) -> Option<Amount> {
        self.used = self.used + unsettled.all;
        add_recent(&mut self.recent, unsettled.recent);
        self.shares.extract_if(.., |(holder, _)| *holder == life).next().map(|(_, share)| share - unsettled.all)
    }

    /// Gives a node a share, and returns the node's room. That is less than it needs if the account lacks the rest. It is negative
    /// above the limit, so that removals make no room before they reach the limit.
    fn grant(&mut self, life: Life, limit: Limit, need: Amount, nodes: i64) -> Amount {
        if self.shares.len() >= SHARES_MAX && limit != Limit::default() {
            return Amount { blocks: -ENDLESS, files: -ENDLESS };
        }
        let limit = limit.as_amount();
        let counts = |holder: &Life| holder.0 != life.0 || !planted::is(Bug::DeadShareIsFree);
        let held = self.shares.iter().filter(|(holder, _)| counts(holder));
        let taken = held.fold(self.used, |sum, (_, share)| sum + share.zip(Amount::ZERO, i64::max));
        let share = (limit - taken).zip(need, |free, need| (free / (2 * nodes)).min(SHARE_MAX).max(need).min(free));
        let share = share.zip(limit, |share, limit| if limit == ENDLESS { 0 } else { share });
        self.shares.extend((limit.blocks != ENDLESS || limit.files != ENDLESS).then_some((life, share)));
        share.zip(limit, |share, limit| if limit == ENDLESS { ENDLESS } else { share })
    }
}

/// The result of one visit to the ledger.
enum Visit {
    Covered,
    /// These accounts lack room. The flag says whether they would have it without the shares of other nodes.
    Short(Vec<Who>, bool),
}

impl FileSystem {
    /// Sets the function that recalls the shares of the other nodes.
    pub fn on_recall(&self, recall: Recall) {
        let _ = self.shares.recall.set(recall);
    }

    /// Makes all nodes settle their changes and return their shares.
    ///
    /// # Errors
    /// Those of `return_shares`.
    pub fn recall_shares(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.recall_from_others().await;
            self.return_shares().await
        })
    }

    async fn recall_from_others(&self) {
        if let Some(recall) = self.shares.recall.get() {
            recall().await;
        }
    }

    /// Gets the shares for a demand. The caller must hold no token.
    pub(crate) async fn refill(&self, demand: &Demand) -> Result<()> {
        let mut recalls = 0;
        loop {
            let (accounts, is_taken) = match self.visit_ledger(demand).await {
                Ok(Visit::Covered) => return Ok(()),
                Ok(Visit::Short(accounts, is_taken)) => (accounts, is_taken),
                // Only removals can end a lack of space.
                Err(error) if (error == FsError::NoSpace || error.is_damage()) && demand.only_reduces() => {
                    self.shares.state.lock().is_lax = true;
                    return Ok(());
                }
                Err(error) => return Err(error),
            };
            // Only a recall shows the removals on other nodes.
            let is_current = recalls > 0 || accounts.iter().any(|who| self.shares.state.lock().has_refused(*who));
            if recalls == RECALLS_MAX || is_current && !is_taken {
                self.shares.state.lock().refuse(accounts);
                return Err(FsError::OverQuota);
            }
            self.recall_from_others().await;
            recalls += 1;
        }
    }

    async fn visit_ledger(&self, demand: &Demand) -> Result<Visit> {
        let _turn = self.shares.turn.lock().await;
        // Another operation may have got enough meanwhile.
        if self.shares.state.lock().follow(self.disk().life()).cover(demand)?.is_some() {
            return Ok(Visit::Covered);
        }
        let mut ledger = Ledger::open(self, Mode::Exclusive).await?;
        let (ino, life, mut parents) = (ledger.ino(), ledger.life, BTreeMap::new());
        for Transfer(payer, _) in &demand.transfers {
            let chain = ledger.chain(payer.project).await?.into_iter();
            parents.extend(chain.map(|(who, account)| (who, account.project.unwrap_or_default().parent)));
        }
        self.shares.state.lock().follow(life).slot = Some(Instant::now());
        ledger.set_slot(life, true).await?;
        let nodes = ledger.slots().await?.len() as i64;
        let (mut grants, mut short, mut is_taken) = (Vec::new(), Vec::new(), true);
        for (who, need) in demand.changes(|project| parents.get(&Who::Project(project)).copied()).unwrap_or_default() {
            let unsettled = {
                let mut state = self.shares.state.lock();
                let local = state.accounts.entry(who).or_default();
                if local.terms.is_some_and(|(room, _)| !need.exceeds(room)) {
                    continue;
                }
                local.terms = None;
                local.unsettled
            };
            let mut account = ledger.account(who).await?;
            account.settle(life, unsettled);
            let limit = ledger.limit_of(who, &account).await?;
            let room = account.grant(life, limit, need, nodes);
            if demand.is_limited && need.exceeds(room) {
                short.push(who);
                is_taken &= !need.exceeds(limit.as_amount() - account.used);
            }
            ledger.set(who, &account).await?;
            grants.push((who, unsettled, room));
        }
        self.commit_settled(ledger, grants.iter().map(|(who, unsettled, _)| (*who, *unsettled)).collect()).await?;
        self.flush_ledger(ino, life).await?;
        let mut state = self.shares.state.lock();
        if state.life != life {
            return Err(DiskError::Lost.into());
        }
        for (who, _, room) in grants {
            if is_taken || !short.contains(&who) {
                state.refused.remove(&who);
            }
            state.accounts.entry(who).or_default().terms = Some((room, parents.get(&who).copied().unwrap_or(0)));
        }
        Ok(if short.is_empty() { Visit::Covered } else { Visit::Short(short, is_taken) })
    }

    /// No await lies between the commit and its note in memory, so a cancelled call settles nothing twice.
    async fn commit_settled(&self, ledger: Ledger<'_>, settled: Vec<(Who, Unsettled)>) -> Result<()> {
        let life = ledger.life;
        ledger.commit().await?;
        let mut state = self.shares.state.lock();
        if state.life == life {
            settled.into_iter().for_each(|(who, part)| state.settled(who, part));
        }
        Ok(())
    }

    /// Writes the changes of some accounts into the ledger. An account without terms loses its share, and this node forgets it.
    async fn settle_accounts(&self, accounts: Vec<Who>) -> Result<()> {
        for some in accounts.chunks(PORTION) {
            let (mut ledger, mut settled) = (Ledger::open(self, Mode::Exclusive).await?, Vec::new());
            for who in some {
                let local = self.shares.state.lock().follow(ledger.life).accounts.get(who).map(|own| (own.unsettled, own.terms));
                let Some((unsettled, terms)) = local else { continue };
                let mut account = ledger.account(*who).await?;
                let rest = account.settle(ledger.life, unsettled).filter(|_| terms.is_some());
                account.shares.extend(rest.map(|rest| (ledger.life, rest)));
                ledger.set(*who, &account).await?;
                settled.push((*who, unsettled));
            }
            self.commit_settled(ledger, settled).await?;
        }
        self.shares.state.lock().accounts.retain(|who, local| local.terms.is_some() || accounts.binary_search(who).is_err());
        Ok(())
    }

    /// Ends all spending, and returns the accounts that this node knows.
    fn drop_terms(&self) -> Vec<Who> {
        let mut state = self.shares.state.lock();
        state.follow(self.disk().life()).accounts.values_mut().for_each(|local| local.terms = None);
        state.accounts.keys().copied().collect()
    }

    /// Settles this node's changes, and returns its shares.
    ///
    /// # Errors
    /// `NoSpace`, those of the disk.
    pub fn return_shares(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // Another node may wait for the room of the files that this one has removed.
            let _ = tokio::time::timeout(FREEING, self.free_removed()).await;
            let _turn = self.shares.turn.lock().await;
            // A count that has recalled the shares would add the unsettled changes twice.
            self.settle_accounts(self.drop_terms()).await.inspect_err(|_| self.shares.state.lock().is_lax = true)
        })
    }

    /// Settles this node's changes. Closes its slot if it is idle, or if the caller says so. Call this every few seconds.
    ///
    /// # Errors
    /// `NoSpace`, those of the disk.
    pub fn tend_shares(&self, must_close: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let _turn = self.shares.turn.lock().await;
            if std::mem::take(&mut self.shares.state.lock().is_lax) {
                self.call_for_count().await.inspect_err(|_| self.shares.state.lock().is_lax = true)?;
            }
            let life = self.disk().life();
            let (changed, slot) = {
                let mut state = self.shares.state.lock();
                let changed = state.follow(life).accounts.iter().filter(|(_, local)| local.unsettled.all != Amount::ZERO);
                (Vec::from_iter(changed.map(|(who, _)| *who)), state.slot)
            };
            match slot {
                None => return Ok(()),
                Some(last) if !must_close && last.elapsed() < IDLE => return self.settle_accounts(changed).await,
                Some(_) => {}
            }
            self.settle_accounts(self.drop_terms()).await?;
            // The accounts now say what programs have done, and a crash must not undo either.
            let _ = self.disk().flush_quietly(&[FlushTarget::All]).await;
            let mut ledger = Ledger::open(self, Mode::Exclusive).await?;
            if ledger.life == life {
                ledger.set_slot(life, false).await?;
                ledger.save().await?;
                self.shares.state.lock().slot = None;
            }
            Ok(())
        })
    }
}
