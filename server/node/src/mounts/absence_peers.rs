//! Asks the other nodes what they have used while this one was absent, or while its daemon was
//! dead.
//!
//! Excludes: what the node keeps after their answers (`sld`).

use crate::base::questions::{GrantsReply, Reply, UsedReply};
use crate::mounts::MountTopic;
use cluster::{BoxFuture, Config, Epoch, NodeId, VecMap};
use reports::events::Kind;
use sld::absence::{COURTESY_TIME, Used, UsedAfter};
use sld::{Claim, Grant, Granted, ObjectId, Return};
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

/// The pause before a node asks again.
const PAUSE: Duration = Duration::from_millis(100);

/// The other nodes that have been members after an epoch. A node that was declared dead in the next
/// epoch has done nothing.
fn peers(config: &Config, me: NodeId, epoch: Epoch) -> Vec<NodeId> {
    let mut peers = Vec::new();
    for (id, node) in &config.nodes {
        let has_gone_down_later = node.changed > epoch.next();
        if *id != me && (node.up || has_gone_down_later) {
            peers.push(*id);
        }
    }
    peers
}

/// The grants of each peer that has answered. `None` if it cannot tell.
type GrantAnswers = VecMap<NodeId, Option<Vec<Grant>>>;

impl MountTopic {
    /// Repeats a question until all other nodes that have been members after `epoch` have answered.
    /// Returns `None` if one of them is down and has not answered.
    async fn ask_peers<R: Reply<About: Clone>>(
        &self,
        epoch: Epoch,
        about: R::About,
    ) -> Option<Vec<R>> {
        let mut answers: VecMap<NodeId, R> = VecMap::new();
        for round in 0.. {
            let config = self.base.config();
            let mut missing = peers(&config, self.base.cluster.local(), epoch);
            missing.retain(|node| !answers.contains_key(node));
            if missing.is_empty() {
                break;
            }
            if missing.iter().any(|node| !config.nodes[node].up) {
                return None;
            }
            if round > 0 {
                tokio::time::sleep(PAUSE).await;
            }
            answers.extend(self.base.ask(&missing, about.clone()).await);
        }

        Some(answers.into_values().collect())
    }

    /// Asks the peers which locks they have granted after an epoch, and adds their replies to
    /// `answers`. It waits for peers that are down or starting, unless one has replied that it
    /// cannot tell. Returns whether all have answered.
    async fn collect_grants(&self, epoch: Epoch, answers: &mut GrantAnswers) -> bool {
        let mut has_announced_wait = false;
        for round in 0.. {
            let config = self.base.config();
            let mut missing = peers(&config, self.base.cluster.local(), epoch);
            missing.retain(|node| !answers.contains_key(node));
            if missing.is_empty() {
                break;
            }
            if answers.values().any(Option::is_none) {
                return false;
            }

            let (up, down): (Vec<NodeId>, Vec<NodeId>) =
                missing.into_iter().partition(|node| config.nodes[node].up);
            if let Some(&node) = down.first() {
                self.health.note_awaited_peer(node);
                if !has_announced_wait {
                    has_announced_wait = true;
                    self.base
                        .events
                        .inform(Kind::LetIn, self.health.wait_for_peer(node).what);
                }
            }
            if round > 0 {
                tokio::time::sleep(PAUSE).await;
            }
            for (node, reply) in self.base.ask::<GrantsReply>(&up, epoch).await {
                if !reply.is_starting {
                    answers.insert(node, reply.ranges);
                }
            }
        }
        true
    }

    /// Returns when this node has waited long enough for its peers. Time counts only in the
    /// majority, so a second outage costs nothing.
    async fn patience_ends(&self) {
        let mut waited = Duration::ZERO;
        while waited < COURTESY_TIME {
            tokio::time::sleep(PAUSE).await;
            if self.base.is_in_majority() {
                waited += PAUSE;
            }
        }
    }

    /// The locks that other nodes have got or called free after an epoch. This also waits for a
    /// peer whose daemon has ended, because the next one has its record.
    async fn grants_after(&self, epoch: Epoch) -> Granted {
        let mut answers = GrantAnswers::new();
        let have_all_answered = tokio::select! {
            biased;
            have_all = self.collect_grants(epoch, &mut answers) => have_all,
            () = self.patience_ends() => false,
        };
        let mut granted = Granted::of(answers.into_values());
        granted.is_complete &= have_all_answered;
        granted
    }

    /// Waits until all peers answer a question, for at most [`COURTESY_TIME`] in the majority. It
    /// stops early if a peer cannot tell which files it has used, for example because its daemon
    /// has exited.
    async fn wait_for_silent(&self, epoch: Epoch) {
        let has_one_exited = || {
            let config = self.base.config();
            let mut all = peers(&config, self.base.cluster.local(), epoch).into_iter();
            all.any(|node| self.base.cluster.has_exited(config.life_of(node)))
        };
        let one_exits = async {
            while !has_one_exited() {
                tokio::time::sleep(PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = one_exits => {}
            _answers = self.grants_after(epoch) => {}
        }
    }

    /// Tells a returning node which locks this node has granted after an epoch. Before its first
    /// epoch it replies that it is starting, and is asked again.
    pub(crate) fn own_grants_after(&self, epoch: Epoch) -> GrantsReply {
        let is_starting = self.base.locks.epoch() == Epoch(0);
        let mut reply = GrantsReply::new(self.base.locks.grants_after(epoch));
        reply.is_starting = is_starting;
        reply
    }

    /// Takes the locks again that an earlier daemon has held in an epoch. Returns the objects whose
    /// locks are lost.
    pub async fn reclaim_locks(&self, claims: Vec<Claim>, epoch: Epoch) -> BTreeSet<ObjectId> {
        let others = Box::pin(self.grants_after(epoch));
        self.base.locks.reclaim(claims, epoch, others).await
    }
}

/// A node, as its shared disk sees it.
pub(crate) struct AbsencePeers {
    pub(crate) topic: Weak<MountTopic>,
}

impl sld::AbsencePeers for AbsencePeers {
    fn grants_after(&self, epoch: Epoch) -> BoxFuture<'_, Granted> {
        Box::pin(async move {
            match self.topic.upgrade() {
                Some(topic) => topic.grants_after(epoch).await,
                None => Granted::default(),
            }
        })
    }

    fn wait_for_silent(&self, epoch: Epoch) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(topic) = self.topic.upgrade() {
                topic.wait_for_silent(epoch).await;
            }
        })
    }

    fn used_after(&self, question: UsedAfter) -> BoxFuture<'_, Option<Vec<Used>>> {
        Box::pin(async move {
            let topic = self.topic.upgrade()?;
            let epoch = question.epoch;

            topic
                .ask_peers::<UsedReply>(epoch, question)
                .await?
                .into_iter()
                .map(|reply| reply.used)
                .collect()
        })
    }

    fn returned(&self, report: Return) {
        if let Some(topic) = self.topic.upgrade()
            && report != Return::default()
        {
            let has_losses = report.dropped + report.lost_locks > 0;
            topic
                .base
                .events
                .add(Kind::LetIn, has_losses, describe(&report));
        }
    }
}

/// Says which changes and locks this node has kept over an absence, and which it has lost.
fn describe(report: &Return) -> String {
    let part = |changed, locked| {
        format!("the unwritten changes of {changed} file(s) and the locks on {locked} file(s)")
    };
    let kept = format!(
        "this node has kept {}",
        part(report.kept, report.kept_locks)
    );
    if report.why.is_empty() {
        return kept;
    }

    let why = Vec::from_iter(report.why.iter().map(ToString::to_string)).join("; ");
    format!(
        "{kept}. It has lost {}: {why}",
        part(report.dropped, report.lost_locks)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::Command;

    #[test]
    fn only_later_members_must_answer() {
        let mut config = cluster::testing::test_config(5, 2, 1000);
        let last = config.epoch;
        let [me, with_me, later] = [1, 2, 3].map(NodeId);
        let down = |config: &mut Config, nodes: &[NodeId]| {
            config.apply(&Command::NodesDown {
                nodes: nodes
                    .iter()
                    .map(|node| (*node, config.life_of(*node).1))
                    .collect(),
            });
        };
        down(&mut config, &[me, with_me]);
        assert_eq!(peers(&config, me, last), [3, 4, 5].map(NodeId));
        down(&mut config, &[later]);
        assert_eq!(peers(&config, me, last), [3, 4, 5].map(NodeId));
    }
}
