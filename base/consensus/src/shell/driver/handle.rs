//! The handle of a running node, through which the layers above read its state and reach its cores.

use super::{Rival, Shared};
use crate::membership::Input;
use crate::raft::{Quorum, digest};
use cluster::config::{Applied, Command, Life, Position};
use cluster::ids::{Epoch, Incarnation, NodeId};
use cluster::node::{
    Cluster, Findings, Layer, Predecessor, ProposeError, Role, StorePosition, View,
};
use cluster::time::Instant;
use cluster::transport::Transport;
use cluster::{BoxFuture, watch};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinHandle;

/// A running node.
pub struct ClusterNode {
    pub(super) shared: Arc<Shared>,
    /// The Raft task, until `stop` has waited for it.
    pub(super) task: Mutex<Option<JoinHandle<()>>>,
}

impl ClusterNode {
    /// Stops all tasks of the node. Changes that were proposed may still happen.
    pub fn shutdown(&self) {
        self.shared.stop();
        if let Some(task) = &*self.task.lock() {
            task.abort();
        }
    }

    /// Like `shutdown`, but waits until all tasks have ended and have released the store.
    pub async fn stop(&self) {
        self.shutdown();
        let Some(task) = self.task.lock().take() else {
            return;
        };
        let _ = task.await;
    }

    /// This node's current incarnation.
    pub fn incarnation(&self) -> Incarnation {
        self.shared.membership.lock().incarnation()
    }

    /// The Raft leader, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        *self.shared.leader.borrow()
    }

    /// The sets of voters, as far as this node knows. A decision needs a majority of each set.
    /// While the voters change, the old set counts as well. Empty while a change begins.
    pub fn quorums(&self) -> Vec<Quorum> {
        self.shared.membership.lock().raft().quorums.clone()
    }

    /// Why the node cannot continue: its store failed, or it does not understand the cluster's
    /// configuration.
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.shared.failed.subscribe()
    }
}

impl Drop for ClusterNode {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl Cluster for ClusterNode {
    fn local(&self) -> NodeId {
        self.shared.me
    }

    fn view(&self) -> watch::Receiver<Arc<View>> {
        self.shared.view.subscribe()
    }

    fn has_exited(&self, Life(node, incarnation): Life) -> bool {
        let exited = self.shared.exited.lock();
        exited.get(&node).is_some_and(|upto| incarnation <= *upto)
    }

    fn predecessor(&self) -> Option<Predecessor> {
        self.shared.predecessor.get().copied()
    }

    fn own_since(&self) -> Incarnation {
        Incarnation(self.shared.own_since.load(Ordering::Acquire))
    }

    fn is_restored(&self) -> bool {
        self.shared.membership.lock().is_restored()
    }

    fn lease_until(&self) -> Instant {
        Instant(self.shared.lease_until.load(Ordering::Acquire))
    }

    fn now(&self) -> Instant {
        self.shared.clock.now()
    }

    fn waited_since(&self, then: Instant) -> Duration {
        self.shared.clock.waited_since(then)
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.shared.clock.sleep(time)
    }

    fn finished(&self) -> Layer {
        self.shared.membership.lock().finished()
    }

    fn position(&self) -> u64 {
        self.shared
            .applied
            .lock()
            .as_ref()
            .map_or(0, |applied| applied.index)
    }

    fn expect_restart(&self, node: NodeId) {
        self.shared.step(Input::Restarting(node));
    }

    fn set_role(&self, role: Role, has: bool) {
        self.shared.step(Input::Role(role, has));
    }

    fn store_position(&self) -> Option<StorePosition> {
        *self.shared.store_position.lock()
    }

    fn note_position(&self, disk_uuid: [u8; 16], position: Position) {
        self.shared.note.set_position(disk_uuid, position);
    }

    fn finish(&self, epoch: Epoch, layer: Layer) {
        self.shared.step(Input::Finish { epoch, layer });
    }

    fn findings(&self) -> Findings {
        let reach = self.shared.membership.lock().reach(self.now());
        let applied = self.shared.applied.lock().clone();
        let lost_state = self.shared.lost_state.lock().clone();
        let rival = self.shared.rival.lock().and_then(Rival::if_lasting);

        Findings {
            reach,
            digest: applied.and_then(|applied| digest(&applied.config, applied.index)),
            lost_state,
            cold_start: self.shared.cold_start.lock().clone(),
            rival,
            split: self.shared.split.lock().clone(),
        }
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        Box::pin(self.shared.propose(command))
    }

    fn transport(&self) -> Arc<dyn Transport> {
        Arc::clone(&self.shared.transport)
    }
}
