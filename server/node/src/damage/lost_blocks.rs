//! Enters this node's findings into the cluster's list of lost blocks, and acknowledges that list.
//!
//! Invariants:
//! - A finding stays in memory, and `status` reports it from there, until the list has it.
//! - Only a block that is new to the list raises an event.
//!
//! Excludes: how blocks leave the list (`rechecks`), and the names of their files (`names`).

pub(super) mod names;
pub(super) mod rechecks;

use crate::damage::DamageTopic;
use cluster::config::{Command, LostBlockChange, LostBlocks, PoolCommand};
use failure::Outcome;
use reports::events::Kind;
use reports::status::facts::NodeFacts;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long the findings of one bad sector may gather, so that they share an event and a command.
const GATHER: Duration = Duration::from_millis(100);
/// The pause between two changes of the list, because every disk writes each of them.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a change of the list may wait for a majority and for the disks.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(10);

impl DamageTopic {
    /// Announces the lost blocks that this node finds, and enters them into the cluster's list,
    /// until the node stops.
    pub(super) async fn record_lost_blocks(self: Arc<Self>) {
        let news = self.base.mirror.lost_news();
        let mut announced = LostBlocks::default();
        loop {
            if news.unrecorded(&self.base.config()).is_empty() {
                announced = LostBlocks::default();
                news.until_finding().await;
                sleep(GATHER).await;
            }

            let found = news.unrecorded(&self.base.config());
            let runs = found.runs().iter();
            let fresh = Vec::from_iter(runs.flat_map(|run| announced.news_in(*run)));
            if !fresh.is_empty() {
                self.base
                    .spawn(self.clone().announce_lost_blocks(fresh.clone()));
            }

            let changes = found.runs().iter().copied().map(LostBlockChange::Found);
            let is_recorded = self.change_lost_blocks(changes.collect()).await;

            // A write may have healed a block before the servers knew that they must watch it.
            let to_recheck = if is_recorded { found.runs() } else { &fresh };
            for run in to_recheck {
                news.ask_for_recheck(run.span);
            }

            announced = found;
            sleep(PAUSE).await;
        }
    }

    /// Proposes changes to the cluster's list. Returns whether it has taken them in time. If not,
    /// the caller must try again.
    async fn change_lost_blocks(&self, changes: Vec<LostBlockChange>) -> bool {
        if changes.is_empty() {
            return true;
        }
        let command = Command::Pool(PoolCommand::LostBlocks(changes));
        let proposal = self.base.propose(command);
        matches!(timeout(CHANGE_TIME_MAX, proposal).await, Ok(Ok(_)))
    }

    /// The cluster's list of lost blocks, plus those that this node has found but not yet entered.
    fn known_lost_blocks(&self) -> LostBlocks {
        let unrecorded = self.base.mirror.lost_news().findings();
        let mut list = self.base.config().lost_blocks.clone();
        for run in unrecorded.runs() {
            list.add(*run);
        }
        list
    }

    /// The cluster's list of lost blocks, plus those that any node has found but not yet entered.
    /// Without a valid lease, this node asks no other one, and adds only its own.
    pub async fn all_lost_blocks(&self) -> LostBlocks {
        let mut nodes_to_ask = Vec::new();
        if self.base.cluster.lease_valid() {
            nodes_to_ask.extend(self.base.config().up());
        }
        let answers = self.base.ask::<NodeFacts>(&nodes_to_ask, ()).await;

        let mut list = self.known_lost_blocks();
        for facts in answers.values() {
            facts.damage.add_lost_blocks_to(&mut list);
        }
        list
    }

    /// Acknowledges the blocks that are lost now. Returns the text for the administrator, if there
    /// were any.
    pub(super) async fn acknowledge_lost_blocks(&self) -> Outcome<Option<&'static str>> {
        let mut changes = Vec::new();
        let all = self.all_lost_blocks().await;
        let config = self.base.config();
        for run in all.runs().iter().filter(|run| !run.is_acknowledged) {
            // The list must have a block before it can mark it as acknowledged.
            let unrecorded = config.lost_blocks.news_in(*run);
            changes.extend(unrecorded.into_iter().map(LostBlockChange::Found));
            changes.push(LostBlockChange::Acknowledged(run.span));
        }
        if changes.is_empty() {
            return Ok(None);
        }
        if !self.base.is_in_majority() {
            return Ok(Some(
                "the lost blocks stay reported: this node is outside the majority; ask another node",
            ));
        }

        let command = Command::Pool(PoolCommand::LostBlocks(changes));
        self.base.propose(command).await?;
        let text = "an administrator has acknowledged the lost blocks";
        self.base.events.inform(Kind::Daemon, text);
        Ok(Some(
            "acknowledged the lost blocks; they stay unreadable, and 'pulsar fsck NAME' still \
             names their files",
        ))
    }
}
