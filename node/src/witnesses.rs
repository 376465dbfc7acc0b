//! Asks the other nodes what they have used while this one was absent, or while its daemon was
//! dead.
//!
//! Excludes: what the node keeps after their answers (`sld`).

use crate::node::{NEWS_TIME_MAX, Node};
use crate::questions::{GrantsReply, Reply, UsedReply};
use crate::report::events::Kind;
use cluster::{BoxFuture, Config, Epoch, NodeId, VecMap};
use sld::absence::{Used, UsedAfter};
use sld::{Grant, Return};
use std::sync::Weak;
use std::time::Duration;

/// The pause before a node asks again.
const PAUSE: Duration = Duration::from_millis(100);

/// The other nodes that have been members after an epoch. `None` if one of them is down. A node
/// that was declared dead in the next epoch has done nothing.
fn witnesses(config: &Config, me: NodeId, epoch: Epoch) -> Option<Vec<NodeId>> {
    let all = config
        .nodes
        .iter()
        .filter(|(id, node)| **id != me && (node.up || node.changed > epoch.next()));
    all.map(|(id, node)| node.up.then_some(*id)).collect()
}

impl Node {
    /// Asks until all witnesses have answered, or one is down.
    async fn ask_witnesses<R: Reply<About: Clone>>(
        &self,
        epoch: Epoch,
        about: R::About,
    ) -> Option<Vec<R>> {
        let mut answers: VecMap<NodeId, R> = VecMap::new();
        for round in 0.. {
            let mut missing = witnesses(&self.config(), self.cluster.local(), epoch)?;
            missing.retain(|node| !answers.contains_key(node));
            if missing.is_empty() {
                break;
            }
            if round > 0 {
                tokio::time::sleep(PAUSE).await;
            }
            answers.extend(self.ask(&missing, about.clone()).await);
        }

        Some(answers.into_values().collect())
    }

    async fn ask_grants(&self, epoch: Epoch) -> Option<Vec<Grant>> {
        let answers = self.ask_witnesses::<GrantsReply>(epoch, epoch).await?;
        answers
            .into_iter()
            .map(GrantsReply::into_grants)
            .collect::<Option<Vec<_>>>()
            .map(|all| all.concat())
    }

    /// The locks that other nodes have got or called free after an epoch. `None` if a node cannot
    /// tell, or takes long.
    pub async fn grants_after(&self, epoch: Epoch) -> Option<Vec<Grant>> {
        tokio::time::timeout(NEWS_TIME_MAX, self.ask_grants(epoch))
            .await
            .ok()?
    }
}

/// A node, as its shared disk sees it.
pub(crate) struct Witnesses(pub(crate) Weak<Node>);

impl sld::Witnesses for Witnesses {
    fn grants_after(&self, epoch: Epoch) -> BoxFuture<'_, Option<Vec<Grant>>> {
        Box::pin(async move { self.0.upgrade()?.ask_grants(epoch).await })
    }

    fn used_after(&self, question: UsedAfter) -> BoxFuture<'_, Option<Vec<Used>>> {
        Box::pin(async move {
            let node = self.0.upgrade()?;
            let epoch = question.epoch;
            // An older daemon would leave the question unanswered, and the programs would wait for
            // nothing.
            let versions = node
                .ask_witnesses::<GrantsReply>(epoch, Epoch(u64::MAX))
                .await?;
            if !versions.iter().all(|reply| reply.knows_uses) {
                return None;
            }

            node.ask_witnesses::<UsedReply>(epoch, question)
                .await?
                .into_iter()
                .map(|reply| reply.used)
                .collect()
        })
    }

    fn returned(&self, report: Return) {
        if let Some(node) = self.0.upgrade().filter(|_| report != Return::default()) {
            node.events().add(
                Kind::LetIn,
                report.dropped + report.lost_locks > 0,
                describe(&report),
            );
        }
    }
}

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
        assert_eq!(
            witnesses(&config, me, last),
            Some([3, 4, 5].map(NodeId).into())
        );
        down(&mut config, &[later]);
        assert_eq!(witnesses(&config, me, last), None);
    }
}
