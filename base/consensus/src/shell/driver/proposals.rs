//! Takes a command to the leader, again and again, until this node has applied it.
//!
//! Excludes: what the leader does with a request (`incoming`), and how a repeated one takes effect
//! only once (`machine`).

use super::{RaftTask, Shared, ToRaft};
use crate::machine::Request;
use crate::raft::RaftWire;
use crate::raft::past::Comparison;
use cluster::config::{Applied, Command};
use cluster::ids::{Incarnation, NodeId};
use cluster::node::ProposeError;
use cluster::transport::Channel;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::oneshot;

/// The requests of this node.
#[derive(Default)]
pub(super) struct Requests {
    /// Identifies this run of the daemon. Requests are numbered within it.
    pub(super) life: Incarnation,
    pub(super) last: u64,
    pub(super) waiting: BTreeMap<u64, oneshot::Sender<Applied>>,
    /// Requests that a caller still waits for. Every lower number is done.
    open: BTreeSet<u64>,
}

impl Requests {
    pub(super) fn new(life: Incarnation) -> Requests {
        Requests {
            life,
            ..Requests::default()
        }
    }
}

/// A request whose caller waits for the reply. Dropping it ends the wait.
struct OpenRequest<'a> {
    shared: &'a Shared,
    number: u64,
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        let mut requests = self.shared.requests.lock();
        requests.waiting.remove(&self.number);
        requests.open.remove(&self.number);
    }
}

impl Shared {
    pub(super) async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        if command.declares_dead() {
            return Err(ProposeError::Refused(
                "only the leader declares nodes dead, when their leases have run out".into(),
            ));
        }

        let deadline = tokio::time::Instant::now() + self.timing().propose;
        let Ok(Ok(_slot)) = tokio::time::timeout_at(deadline, self.slots.acquire()).await else {
            return Err(ProposeError::Unavailable);
        };

        let (waiting, mut answer) = oneshot::channel();
        let request = self.request(command, Some(waiting));
        let _open = OpenRequest {
            shared: self,
            number: request.number,
        };
        let mut leader = self.leader.subscribe();
        loop {
            drop(leader.borrow_and_update());
            // The leader's Raft task logs the request. `answer` arrives once this node applies it.
            self.route(&request);
            let again = tokio::time::Instant::now() + self.timing().retry;
            tokio::select! {
                biased;
                applied = &mut answer => return match applied {
                    Ok(Applied::Refused(why)) => Err(ProposeError::Refused(why)),
                    Ok(applied) => Ok(applied),
                    Err(_) => Err(ProposeError::Unavailable),
                },
                () = tokio::time::sleep_until(deadline) => return Err(ProposeError::Unavailable),
                changed = leader.changed() => {
                    if changed.is_err() {
                        return Err(ProposeError::Unavailable);
                    }
                }
                () = tokio::time::sleep_until(again) => {}
            }
        }
    }

    pub(super) fn propose_unanswered(&self, command: Command) {
        let request = self.request(command, None);
        self.route(&request);
    }

    fn request(&self, command: Command, waiting: Option<oneshot::Sender<Applied>>) -> Request {
        let mut requests = self.requests.lock();
        requests.last += 1;
        let number = requests.last;
        if let Some(waiting) = waiting {
            requests.waiting.insert(number, waiting);
            requests.open.insert(number);
        }

        let done = requests.open.first().map_or(number, |first| *first) - 1;
        Request {
            origin: self.me,
            life: requests.life,
            number,
            done,
            command,
        }
    }

    fn route(&self, request: &Request) {
        let leader = *self.leader.borrow();
        match leader {
            Some(leader) if leader == self.me => self.to_raft(ToRaft::Propose(request.clone())),
            Some(leader) => self.send_request(leader, request),
            // Another node may know the leader. A node whose address has changed receives nothing
            // from a leader until it has announced the new one.
            None => {
                for node in self.other_voters() {
                    self.send_request(node, request);
                }
            }
        }
    }

    /// A node without a configuration takes all the members that it knows for voters.
    fn other_voters(&self) -> Vec<NodeId> {
        let view = self.view.borrow().clone();
        let nodes = &view.config.nodes;
        let voters = nodes
            .iter()
            .filter(|(_, node)| node.voter)
            .map(|(id, _)| *id);
        let peers = self.peers.keys().copied().filter(|_| nodes.is_empty());
        voters.chain(peers).filter(|id| *id != self.me).collect()
    }

    /// The stamp goes first, so that the other side of a split never admits this node.
    fn send_request(&self, to: NodeId, request: &Request) {
        let stamp = *self.stamp.lock();
        if let Some(stamp) = stamp {
            self.send(
                to,
                Channel::Raft,
                &RaftWire::Compare(Comparison::Show(stamp)),
            );
        }
        self.send(to, Channel::Raft, &RaftWire::Request(request.clone()));
    }

    pub(super) fn answer(&self, number: u64, applied: Applied) {
        let waiting = self.requests.lock().waiting.remove(&number);
        if let Some(waiting) = waiting {
            let _ = waiting.send(applied);
        }
    }
}

impl RaftTask {
    /// Replies to requests may have arrived within a snapshot or a preview from the leader.
    pub(super) fn answer_restored(&self) {
        let numbers: Vec<u64> = self
            .shared
            .requests
            .lock()
            .waiting
            .keys()
            .copied()
            .collect();

        let life = self.shared.requests.lock().life;
        let machine = self.core.newest_machine();
        for number in numbers {
            if let Some(applied) = machine.answer(self.shared.me, life, number) {
                self.shared.answer(number, applied.clone());
            }
        }
    }
}
