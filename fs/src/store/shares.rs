//! Spends this node's shares of the quotas in memory. Each commit passes here.
//!
//! Invariant: for each account, the unsettled change and the space that is left never add up to
//! more than the share in the quota file.
//!
//! Excludes: how the node gets and settles shares (`quota`).

use super::continuity::Continuity;
use crate::charges::{Amount, Demand, Transfer, Who};
use crate::error::{FsError, Result};
use cluster::BoxFuture;
use cluster::config::SnapshotPoint;
use parking_lot::Mutex;
use sld::Disk;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;

/// How long a refusal stays true.
const REFUSAL: Duration = Duration::from_secs(1);

/// Makes all other nodes return their shares of one account, or of all, and waits for that.
pub type Recall = Box<dyn Fn(Option<Who>) -> BoxFuture<'static, ()> + Send + Sync>;

/// The changes of an account that the quota file lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unsettled {
    pub(crate) all: Amount,
    /// The changes after the snapshot point of a count.
    pub(crate) recent: (SnapshotPoint, Amount),
}

/// Adds a part to a sum that belongs to one count. That of an earlier count is void.
pub(crate) fn add_recent(
    sum: &mut (SnapshotPoint, Amount),
    (count, part): (SnapshotPoint, Amount),
) {
    if count > sum.0 {
        *sum = (count, Amount::ZERO);
    }
    if count == sum.0 {
        sum.1 = sum.1 + part;
    }
}

#[derive(Debug, Default)]
pub(crate) struct Local {
    pub(crate) unsettled: Unsettled,
    /// The space that this node may still use, and the project around the account. `None` until the
    /// quota file has told both.
    pub(crate) terms: Option<(Amount, u32)>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    continuity: Continuity,
    pub(crate) accounts: BTreeMap<Who, Local>,
    /// The recent refusals. They outlive a recall, or two nodes at a limit would recall each other
    /// without a pause.
    pub(crate) refused: BTreeMap<Who, Instant>,
    /// The time of the last change, if the quota file may have a slot of this node.
    pub(crate) slot: Option<Instant>,
    /// Whether reductions pass without a share, because the quota file is damaged or cannot grow. A
    /// count must then follow.
    pub(crate) is_lax: bool,
    /// Whether a revert may have brought shares of this incarnation back that `accounts` lacks.
    pub(crate) has_unknown_shares: bool,
}

impl State {
    /// Forgets all of an earlier incarnation, or from before a revert. A count will find its
    /// changes.
    pub(crate) fn follow(&mut self, disk: &dyn Disk) -> &mut State {
        if self.continuity.check(disk).is_err() {
            let continuity = Continuity::begin(disk);
            *self = State {
                continuity,
                has_unknown_shares: continuity.life == self.continuity.life,
                is_lax: self.is_lax,
                ..State::default()
            };
        }
        self
    }

    /// The changes of a demand, if this node's shares cover them.
    pub(crate) fn cover(&self, demand: &Demand) -> Result<Option<BTreeMap<Who, Amount>>> {
        let terms = |who| self.accounts.get(&who).and_then(|local| local.terms);
        let Some(changes) = demand.changes(|project| Some(terms(Who::Project(project))?.1)) else {
            return Ok(None);
        };

        let mut is_covered = true;
        for (who, change) in &changes {
            let is_short = terms(*who)
                .is_none_or(|(free_space, _)| demand.is_limited && change.exceeds(free_space));
            if is_short && terms(*who).is_some() && self.has_refused(*who) {
                return Err(FsError::OverQuota);
            }
            is_covered &= !is_short;
        }

        Ok(is_covered.then_some(changes))
    }

    /// By how many blocks the fullest account of a demand exceeds its limit, as far as this node
    /// knows.
    pub(crate) fn overdraft(&self, demand: &Demand) -> i64 {
        let terms = |who| self.accounts.get(&who).and_then(|local| local.terms);
        let changes = demand.changes(|project| Some(terms(Who::Project(project))?.1));
        let known = changes
            .into_iter()
            .flatten()
            .filter_map(|(who, _)| terms(who));
        known
            .map(|(free_space, _)| -free_space.blocks)
            .fold(0, i64::max)
    }

    /// Whether this node's shares cover a demand now. That refuses nothing.
    pub(crate) fn has_shares_for(&self, demand: &Demand) -> bool {
        self.cover(demand).is_ok_and(|changes| changes.is_some())
    }

    pub(crate) fn has_refused(&self, who: Who) -> bool {
        self.refused
            .get(&who)
            .is_some_and(|at| at.elapsed() < REFUSAL)
    }

    pub(crate) fn refuse(&mut self, accounts: Vec<Who>) {
        self.refused.retain(|_, at| at.elapsed() < REFUSAL);
        for who in accounts {
            self.refused.entry(who).or_insert_with(Instant::now);
        }
    }

    pub(crate) fn settled(&mut self, who: Who, part: Unsettled) {
        let unsettled = &mut self.accounts.entry(who).or_default().unsettled;
        unsettled.all = unsettled.all - part.all;
        let (count, recent) = part.recent;
        add_recent(&mut unsettled.recent, (count, -recent));
    }
}

/// This node's part of the quotas.
#[derive(Default)]
pub(crate) struct Shares {
    pub(crate) state: Mutex<State>,
    /// Held by the task that talks to the quota file. Never held during a recall, because two nodes
    /// may recall each other.
    pub(crate) exclusive: tokio::sync::Mutex<()>,
    pub(crate) recall: OnceLock<Recall>,
}

impl Shares {
    /// Runs a commit if the shares cover its transfers, and charges them.
    pub(crate) fn spend(
        &self,
        disk: &dyn Disk,
        counting: Option<SnapshotPoint>,
        transfers: Vec<Transfer>,
        is_limited: bool,
        commit: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        // The lock spans the check, the commit and the charge, so that two commits cannot spend the
        // same space.
        let mut state = self.state.lock();
        let demand = Demand {
            transfers,
            is_limited,
        };
        let Some(changes) = state.follow(disk).cover(&demand)? else {
            return if state.is_lax && demand.only_reduces() {
                commit()
            } else {
                Err(FsError::NeedsShare(demand.into()))
            };
        };

        commit()?;
        state.slot = Some(Instant::now());
        for (who, change) in changes {
            let local = state.accounts.entry(who).or_default();
            local.unsettled.all = local.unsettled.all + change;
            if let Some(count) = counting {
                add_recent(&mut local.unsettled.recent, (count, change));
            }
            local.terms = local
                .terms
                .map(|(free_space, parent)| (free_space - change, parent));
        }

        Ok(())
    }

    pub(crate) fn unsettled(&self, disk: &dyn Disk, who: Who) -> Amount {
        self.state
            .lock()
            .follow(disk)
            .accounts
            .get(&who)
            .map_or(Amount::ZERO, |local| local.unsettled.all)
    }
}
