//! Carries the questions that the daemon and its services ask on other nodes.

use crate::base::NodeBase;
use crate::base::peers::ServicesAnswerer;
use crate::base::questions::{AlertsReply, ServicesReply, ShutdownReply, TargetReply};
use cluster::{NodeId, VecMap};
use std::time::Duration;

impl NodeBase {
    /// Asks the services of a node. `None` if they give no answer.
    pub async fn ask_services(
        &self,
        node: NodeId,
        question: serde_json::Value,
    ) -> Option<serde_json::Value> {
        self.ask::<ServicesReply>(&[node], question)
            .await
            .remove(&node)?
            .services
    }

    /// Sets the function that answers [`NodeBase::ask_services`] on this node.
    pub fn answer_for_services(&self, answer: ServicesAnswerer) {
        if let Some(peers) = self.peers.get() {
            peers.answer_for_services(answer);
        }
    }

    /// Lets the daemons of some nodes try the target of a replication. Omits those that give no
    /// answer.
    pub async fn ask_for_target(
        &self,
        nodes: &[NodeId],
        question: serde_json::Value,
        limit: Duration,
    ) -> VecMap<NodeId, serde_json::Value> {
        let replies = self.ask_within::<TargetReply>(nodes, question, limit).await;
        replies
            .into_iter()
            .filter_map(|(node, reply)| Some((node, reply.target?)))
            .collect()
    }

    /// Sets the function that answers [`NodeBase::ask_for_target`] on this node.
    pub fn answer_for_targets(&self, answer: ServicesAnswerer) {
        if let Some(peers) = self.peers.get() {
            peers.answer_for_targets(answer);
        }
    }

    /// Asks the daemons of some nodes about their alerts. Omits those that give no answer.
    pub async fn ask_about_alerts(
        &self,
        nodes: &[NodeId],
        question: serde_json::Value,
        limit: Duration,
    ) -> VecMap<NodeId, serde_json::Value> {
        let replies = self.ask_within::<AlertsReply>(nodes, question, limit).await;
        replies
            .into_iter()
            .filter_map(|(node, reply)| Some((node, reply.alerts?)))
            .collect()
    }

    /// Sets the function that answers [`NodeBase::ask_about_alerts`] on this node.
    pub fn answer_for_alerts(&self, answer: ServicesAnswerer) {
        if let Some(peers) = self.peers.get() {
            peers.answer_for_alerts(answer);
        }
    }

    /// Asks the daemons of some nodes about a shutdown. Omits those that give no answer.
    pub async fn ask_about_shutdown(
        &self,
        nodes: &[NodeId],
        question: serde_json::Value,
        limit: Duration,
    ) -> VecMap<NodeId, serde_json::Value> {
        let replies = self
            .ask_within::<ShutdownReply>(nodes, question, limit)
            .await;
        replies
            .into_iter()
            .filter_map(|(node, reply)| Some((node, reply.shutdown?)))
            .collect()
    }

    /// Sets the function that answers [`NodeBase::ask_about_shutdown`] on this node.
    pub fn answer_for_shutdowns(&self, answer: ServicesAnswerer) {
        if let Some(peers) = self.peers.get() {
            peers.answer_for_shutdowns(answer);
        }
    }
}
