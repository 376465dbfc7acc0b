//! `Notices`: one node notifies all others about an object, and waits until each has acted on it.
//!
//! A node that gives up a token immediately invalidates what it has cached under that token.
//! Notices are for changes that cannot wait until a node asks again. A notice is sent after the
//! change was made, and the change is complete only when every node has acted on the notice.
//!
//! Invariants:
//! - `tell` returns when each member that was up at the call has acted on the notice, or has ended
//!   that incarnation. It also returns when this node is no longer a member.
//! - `ask` returns only with an answer from each chosen member of one view. A node that restarts
//!   keeps its open files, so its next daemon must answer in its place.
//! - The sender resends notices, since messages can be lost. While a node acts on a notice, it
//!   ignores duplicates.
//! - The number of notices that a node acts on at a time is limited. Further ones are dropped, and
//!   arrive again later.
//!
//! Excludes: notice handlers (the file system's mounts), tokens. The caller of `tell` must hold
//! none.

mod questions;

pub use questions::{FileUse, Question, Storer};

use crate::api::{DiskError, NodeSet, ObjectId};
use crate::calls::{Cause, waiting_for};
use cluster::calls::Calls;
use cluster::{
    BoxFuture, Channel, Cluster, Epoch, Incarnation, Message, NodeId, Peer, Receiver, Transport,
    VecMap, View,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;

/// A notice is sent again to nodes that have not acknowledged it after this time.
const AGAIN: Duration = Duration::from_millis(100);
/// Maximum number of notices of other nodes that this node acts on at a time.
const HEEDED_MAX: usize = 1024;

/// A message of the service.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum NoticeMessage {
    /// Asks the receiver to act on a notice. Numbers belong to one incarnation of the sender.
    Tell { number: u64, object: ObjectId },
    /// Acknowledges the notice with this number, which the receiver has sent in that incarnation.
    Heeded { life: Incarnation, number: u64 },
    /// Like `Tell`, for a question.
    Ask {
        number: u64,
        object: ObjectId,
        question: Question,
    },
    /// Like `Heeded`, with the answer.
    Answer {
        life: Incarnation,
        number: u64,
        answer: FileUse,
    },
}

/// Acts on a notice. Returns `None` if it has nothing to do, now or ever again.
pub type Heed = Box<dyn Fn(ObjectId) -> Option<BoxFuture<'static, ()>> + Send + Sync>;

/// Answers the question of a node. Returns `None` if it never will again.
pub type Answerer =
    Box<dyn Fn(NodeId, ObjectId, Question) -> Option<BoxFuture<'static, FileUse>> + Send + Sync>;

struct Node {
    cluster: Arc<dyn Cluster>,
    transport: Arc<dyn Transport>,
    /// The notices of this node that another one has not acknowledged yet.
    told: Calls<NodeId, FileUse>,
    heeding: Mutex<BTreeSet<(NodeId, Incarnation, u64)>>,
    heeds: Mutex<Vec<Arc<Heed>>>,
    answerers: Mutex<Vec<Arc<Answerer>>>,
    /// See [`Notices::defer_answers`].
    deferred: Mutex<BTreeSet<ObjectId>>,
    runtime: Handle,
}

/// The notices of a daemon, for all its file systems.
pub struct Notices {
    node: Arc<Node>,
}

impl Notices {
    /// Starts the service on the current tokio runtime.
    #[must_use]
    pub fn start(cluster: Arc<dyn Cluster>) -> Arc<Notices> {
        let node = Arc::new(Node {
            transport: cluster.transport(),
            cluster,
            told: Calls::default(),
            heeding: Mutex::default(),
            heeds: Mutex::default(),
            answerers: Mutex::default(),
            deferred: Mutex::default(),
            runtime: Handle::current(),
        });
        node.transport
            .register(Channel::Notice, Arc::new(Inbox(Arc::downgrade(&node))));
        Arc::new(Notices { node })
    }

    /// Adds a handler for notices from other nodes. It is removed when it returns `None`.
    pub fn on_notice(&self, heed: Heed) {
        self.node.heeds.lock().push(Arc::new(heed));
    }

    /// Adds a handler for the questions of other nodes.
    pub fn on_question(&self, answerer: Answerer) {
        self.node.answerers.lock().push(Arc::new(answerer));
    }

    /// Leaves the questions about these objects unanswered until the next call. A new daemon needs
    /// that for its inherited files, until their mounts have their handlers.
    pub fn defer_answers(&self, objects: BTreeSet<ObjectId>) {
        *self.node.deferred.lock() = objects;
    }

    /// Asks the other members among `nodes` how their programs use a file. Waits while this node is
    /// no member.
    ///
    /// # Errors
    /// `Shutdown` when the node stops.
    pub fn ask(
        &self,
        object: ObjectId,
        question: Question,
        nodes: NodeSet,
    ) -> BoxFuture<'_, Result<FileUse, DiskError>> {
        let chosen = move |view: &View| {
            let mut up = others(view)?;
            up.retain(|node, _| nodes.has(*node));
            Some(up)
        };
        Box::pin(async move {
            let mut view = self.node.cluster.view();
            loop {
                let up = chosen(&view.borrow_and_update());
                let asking = std::pin::pin!(async {
                    match &up {
                        Some(up) => self.node.ask_each(up, object, question).await,
                        None => std::future::pending().await,
                    }
                });
                tokio::select! {
                    biased;
                    changed = view.wait_for(|view| chosen(view) != up) => {
                        changed.map_err(|_| DiskError::Shutdown)?;
                    }
                    answer = waiting_for(Cause::Notice, asking) => return answer,
                }
            }
        })
    }

    /// The epoch whose members a question would reach now. A disk adopts it only later.
    pub fn epoch(&self) -> Epoch {
        self.node.cluster.view().borrow().epoch()
    }

    /// Runs this node's handlers for a notice.
    pub fn heed(&self, object: ObjectId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.node.heed(object).await;
        })
    }

    /// Notifies all other members about an object, and waits until they have acted on it.
    pub fn tell(&self, object: ObjectId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let node = &self.node;
            let mut view = node.cluster.view();
            let Some(up) = others(&view.borrow_and_update()) else {
                return;
            };

            let mut left: Vec<_> = up
                .into_iter()
                .map(|(to, life)| (to, life, node.told.begin(to)))
                .collect();
            loop {
                for (to, _, call) in left.iter().filter(|(.., call)| call.is_waiting()) {
                    node.send(
                        *to,
                        NoticeMessage::Tell {
                            number: call.number,
                            object,
                        },
                    );
                }

                let again = tokio::time::sleep(AGAIN);
                tokio::pin!(again);
                loop {
                    let Some((.., call)) = left.last_mut() else {
                        return;
                    };
                    tokio::select! {
                        biased;
                        _ = waiting_for(Cause::Notice, call) => drop(left.pop()),
                        () = &mut again => break,
                        changed = view.changed() => {
                            let up = others(&view.borrow_and_update());
                            let Some(up) = up.filter(|_| changed.is_ok()) else {
                                return;
                            };
                            left.retain(|(to, life, _)| up.get(to) == Some(life));
                        }
                    }
                }
            }
        })
    }
}

/// The other members that are up. `None` if this node is not a member.
fn others(view: &View) -> Option<VecMap<NodeId, Incarnation>> {
    let up = view
        .config
        .nodes
        .iter()
        .filter(|(id, node)| node.up && **id != view.me);
    view.member
        .then(|| up.map(|(id, node)| (*id, node.incarnation)).collect())
}

/// A notice that this node is acting on, until this is dropped.
struct Heeding<'a> {
    node: &'a Node,
    key: (NodeId, Incarnation, u64),
}

impl Drop for Heeding<'_> {
    fn drop(&mut self) {
        self.node.heeding.lock().remove(&self.key);
    }
}

impl Node {
    /// The current incarnation of this node, or its last one.
    fn life(&self) -> Incarnation {
        let view = self.cluster.view();
        let view = view.borrow();
        view.config
            .nodes
            .get(&view.me)
            .map(|node| node.incarnation)
            .unwrap_or_default()
    }

    fn send(&self, to: NodeId, message: NoticeMessage) {
        let head = postcard::to_vec(&message).expect("postcard can encode a notice");
        self.transport.send(to, Channel::Notice, Message::new(head));
    }

    async fn ask_each(
        &self,
        nodes: &VecMap<NodeId, Incarnation>,
        object: ObjectId,
        question: Question,
    ) -> Result<FileUse, DiskError> {
        let mut left = Vec::from_iter(nodes.keys().map(|to| (*to, self.told.begin(*to))));
        let mut all = FileUse::default();
        while !left.is_empty() {
            for (to, call) in left.iter().filter(|(_, call)| call.is_waiting()) {
                let number = call.number;
                self.send(
                    *to,
                    NoticeMessage::Ask {
                        number,
                        object,
                        question,
                    },
                );
            }

            let again = tokio::time::Instant::now() + AGAIN;
            while let Some((_, call)) = left.last_mut()
                && let Ok(answer) = tokio::time::timeout_at(again, call).await
            {
                all = all.join(answer.ok_or(DiskError::Shutdown)?);
                left.pop();
            }
        }
        Ok(all)
    }

    async fn answer(&self, from: NodeId, object: ObjectId, question: Question) -> FileUse {
        let answerers = self.answerers.lock().clone();
        let mut all = FileUse::default();
        for answerer in answerers {
            match answerer(from, object, question) {
                Some(answering) => all = all.join(answering.await),
                None => self
                    .answerers
                    .lock()
                    .retain(|other| !Arc::ptr_eq(other, &answerer)),
            }
        }
        if all.can_store {
            all.mappers = NodeSet::of(self.cluster.local());
        }
        all
    }

    /// Acts on a message in a task of its own, unless that has begun already, and sends the reply.
    fn serve(
        self: Arc<Self>,
        from: Peer,
        number: u64,
        act: impl Future<Output = NoticeMessage> + Send + 'static,
    ) {
        let key = (from.node, from.incarnation, number);
        {
            let mut heeding = self.heeding.lock();
            if heeding.len() == HEEDED_MAX || !heeding.insert(key) {
                return;
            }
        }

        self.runtime.clone().spawn(async move {
            let heeding = Heeding { node: &self, key };
            let reply = act.await;
            drop(heeding);
            self.send(from.node, reply);
        });
    }

    async fn heed(&self, object: ObjectId) {
        let heeds = self.heeds.lock().clone();
        for heed in heeds {
            match heed(object) {
                Some(heeding) => heeding.await,
                None => self.heeds.lock().retain(|h| !Arc::ptr_eq(h, &heed)),
            }
        }
    }
}

struct Inbox(Weak<Node>);

impl Receiver for Inbox {
    fn receive(&self, from: Peer, message: Message) {
        let Some(node) = self.0.upgrade() else { return };
        match postcard::from_bytes(&message.head) {
            Ok(NoticeMessage::Tell { number, object }) => {
                let life = from.incarnation;
                node.clone().serve(from, number, async move {
                    node.heed(object).await;
                    NoticeMessage::Heeded { life, number }
                });
            }
            // The sender repeats its question.
            Ok(NoticeMessage::Ask { object, .. }) if node.deferred.lock().contains(&object) => {}
            Ok(NoticeMessage::Ask {
                number,
                object,
                question,
            }) => {
                let life = from.incarnation;
                node.clone().serve(from, number, async move {
                    let answer = node.answer(from.node, object, question).await;
                    NoticeMessage::Answer {
                        life,
                        number,
                        answer,
                    }
                });
            }
            Ok(NoticeMessage::Heeded { life, number }) if life == node.life() => {
                node.told.replied(number, from.node, FileUse::default());
            }
            Ok(NoticeMessage::Answer {
                life,
                number,
                answer,
            }) if life == node.life() => {
                node.told.replied(number, from.node, answer);
            }
            Ok(NoticeMessage::Heeded { .. } | NoticeMessage::Answer { .. }) => {}
            Err(error) => {
                tracing::warn!(node = %from.node, %error, "ignored a notice that cannot be decoded")
            }
        }
    }

    /// Notices that were lost with the session are resent anyway.
    fn session_ended(&self, _node: NodeId) {}
}
