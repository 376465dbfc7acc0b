//! Carries calls from any node to the owner of a resource group, and repeats them until an owner
//! answers.
//!
//! Each call has a [`Ticket`]. The owner logs the ticket and the answer with the call's effect
//! ([`Memory`]), so a repeated call gets its old answer.
//!
//! Invariants:
//! - Each attempt names a term, and only that term's owner acts on it. Only the answer to the
//!   newest attempt's term counts. So an answer that has needed no log cannot be contradicted by
//!   another attempt.
//! - All queues are bounded. Callers and stores wait for space in an outbox. Any other full queue
//!   drops what arrives, and the caller repeats it.
//!
//! Excludes: the meaning of calls.

mod memory;
mod post;

pub(crate) use memory::{Memory, Recall, Ticket};

use crate::catalog::{Edition, Term};
use crate::name::Name;
use bytes::Bytes;
use cluster::NodeId;
use memory::Caller;
use node::Node;
use parking_lot::Mutex;
use post::Post;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep};

/// The pause before a call is repeated after a refusal, or after the end of a session.
const SOON: Duration = Duration::from_millis(50);
/// The pause between two looks at a full outbox.
pub(crate) const SPACE_AGAIN: Duration = Duration::from_millis(5);
/// The first pause before a call is repeated after silence. It doubles.
const LATER: Duration = Duration::from_secs(3);
/// The size of the calls that may wait for the owners on one node.
const WAITING_BYTES_MAX: usize = 256 << 20;
/// Each waiting call counts for this much beside its body, which also limits their number.
const CALL_OVERHEAD_BYTES: usize = 1 << 10;

/// A message between two nodes.
#[derive(Debug, Serialize, Deserialize)]
enum Note {
    Call {
        #[serde(rename = "seat")]
        group: Name,
        term: Term,
        ticket: Ticket,
        body: Bytes,
    },
    /// Without a body, the node does not serve this term.
    Answer {
        term: Term,
        ticket: Ticket,
        body: Option<Bytes>,
    },
}

/// The place of a resource group, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// Tells the resource group from earlier ones of its name.
    pub born: Edition,
    pub owner: Option<(NodeId, Term)>,
}

/// A call of this node that has no answer yet.
struct Pending {
    body: Bytes,
    done: oneshot::Sender<Bytes>,
    /// The term of the newest attempt.
    term: Option<Term>,
    repeat_at: Instant,
    pause: Duration,
    give_up_at: Instant,
}

struct Line {
    route: Route,
    pending: BTreeMap<u64, Pending>,
}

#[derive(Default)]
struct State {
    lines: BTreeMap<Name, Line>,
    last_number: u64,
    is_ticking: bool,
}

/// A call on its owner.
pub(crate) struct Incoming {
    pub ticket: Ticket,
    pub body: Bytes,
    term: Term,
    _space: OwnedSemaphorePermit,
}

/// The calls of one node, in both directions.
pub(crate) struct Calls {
    node: Arc<Node>,
    caller: OnceLock<Caller>,
    state: Mutex<State>,
    inboxes: Mutex<BTreeMap<Name, (Term, mpsc::UnboundedSender<Incoming>)>>,
    free_space: Arc<Semaphore>,
    post: Post,
}

impl Line {
    /// Makes another attempt for each call that `is_due`.
    fn attempt(
        &mut self,
        group: &Name,
        caller: Caller,
        from: u64,
        is_due: impl Fn(&Pending) -> bool,
    ) -> Vec<(NodeId, Note)> {
        let Some((node, term)) = self.route.owner else {
            return Vec::new();
        };
        let Some(&floor) = self.pending.keys().next() else {
            return Vec::new();
        };

        let due = self
            .pending
            .range_mut(from..)
            .filter(|(_, call)| is_due(call) && call.term <= Some(term));
        let mut notes = Vec::new();
        for (&number, call) in due {
            let pause = if call.term == Some(term) {
                call.pause
            } else {
                LATER
            };
            call.term = Some(term);
            call.repeat_at = Instant::now() + pause;
            call.pause = pause.saturating_mul(2).min(8 * LATER);

            let note = Note::Call {
                group: group.clone(),
                term,
                ticket: Ticket {
                    caller,
                    number,
                    floor,
                },
                body: call.body.clone(),
            };
            notes.push((node, note));
        }
        notes
    }
}

impl Calls {
    pub(crate) fn new(node: Arc<Node>) -> Arc<Calls> {
        let free_space = Arc::new(Semaphore::new(WAITING_BYTES_MAX));
        let calls = Arc::new(Calls {
            node,
            caller: OnceLock::new(),
            state: Mutex::default(),
            inboxes: Mutex::default(),
            free_space,
            post: Post::default(),
        });
        post::listen(&calls);
        calls
    }

    fn caller(&self) -> Caller {
        *self.caller.get_or_init(|| Caller {
            node: self.node.cluster().local(),
            life: crate::lock::life(&self.node).unwrap_or_default(),
            began: self.node.base.wall_clock(),
        })
    }

    /// Sets the resource groups that this node may call. The calls to all others fail.
    pub(crate) fn route(self: &Arc<Self>, routes: BTreeMap<Name, Route>) {
        let mut state = self.state.lock();
        let mut notes = Vec::new();
        state.lines.retain(|group, line| {
            routes
                .get(group)
                .is_some_and(|route| route.born == line.route.born)
        });

        for (group, route) in routes {
            let line = state.lines.entry(group.clone()).or_insert(Line {
                route,
                pending: BTreeMap::new(),
            });
            if std::mem::replace(&mut line.route, route) != route && !line.pending.is_empty() {
                notes.extend(line.attempt(&group, self.caller(), 0, |_| true));
            }
        }

        drop(state);
        for (node, note) in notes {
            self.send(node, note);
        }
    }

    /// Returns the owner's answer. `None` if the resource group is gone, or no answer comes in
    /// time. The call may have had its effect then.
    pub(crate) async fn call(
        self: &Arc<Self>,
        group: &Name,
        born: Edition,
        body: Bytes,
        patience: Duration,
    ) -> Option<Bytes> {
        let (done, answer) = oneshot::channel();
        let now = Instant::now();
        let owner = || Some(self.state.lock().lines.get(group)?.route.owner?.0);
        while owner().is_some_and(|node| !self.has_space(node)) && now.elapsed() < patience {
            sleep(SPACE_AGAIN).await;
        }

        let notes = {
            let State {
                lines,
                last_number,
                is_ticking,
            } = &mut *self.state.lock();
            let line = lines
                .get_mut(group)
                .filter(|line| line.route.born == born)?;
            *last_number += 1;

            let call = Pending {
                body,
                done,
                term: None,
                repeat_at: now,
                pause: LATER,
                give_up_at: now + patience,
            };
            line.pending.insert(*last_number, call);
            if !std::mem::replace(is_ticking, true) {
                self.node.spawn(self.clone().tick());
            }

            line.attempt(group, self.caller(), *last_number, |_| true)
        };
        for (node, note) in notes {
            self.send(node, note);
        }

        answer.await.ok()
    }

    /// Repeats calls, and gives them up. Returns when there are none.
    async fn tick(self: Arc<Self>) {
        loop {
            sleep(SOON).await;
            let now = Instant::now();
            let mut notes = Vec::new();
            let mut state = self.state.lock();
            for (group, line) in &mut state.lines {
                line.pending
                    .retain(|_, call| now < call.give_up_at && !call.done.is_closed());
                notes.extend(line.attempt(group, self.caller(), 0, |call| call.repeat_at <= now));
            }

            state.is_ticking = state.lines.values().any(|line| !line.pending.is_empty());
            if !state.is_ticking {
                return;
            }

            drop(state);
            for (node, note) in notes {
                self.send(node, note);
            }
        }
    }

    /// Receives the calls for a term of a resource group, until the result is dropped.
    pub(crate) fn open(&self, group: &Name, term: Term) -> mpsc::UnboundedReceiver<Incoming> {
        let (sender, inbox) = mpsc::unbounded_channel();
        let mut inboxes = self.inboxes.lock();
        inboxes.retain(|_, (_, sender)| !sender.is_closed());
        inboxes.insert(group.clone(), (term, sender));
        inbox
    }

    /// Whether further notes would reach a node. A lost one costs its caller seconds.
    pub(crate) fn has_space(&self, to: NodeId) -> bool {
        self.post.has_space(to)
    }

    pub(crate) fn answer(self: &Arc<Self>, call: &Incoming, body: Bytes) {
        self.send(
            call.ticket.caller.node,
            Note::Answer {
                term: call.term,
                ticket: call.ticket,
                body: Some(body),
            },
        );
    }

    fn send(self: &Arc<Self>, to: NodeId, note: Note) {
        if to == self.node.cluster().local() {
            self.receive(note)
        } else {
            self.post.send(&self.node, to, note)
        }
    }

    fn receive(self: &Arc<Self>, note: Note) {
        match note {
            Note::Call {
                group,
                term,
                ticket,
                body,
            } => {
                let bytes = u32::try_from(body.len() + CALL_OVERHEAD_BYTES).unwrap_or(u32::MAX);
                let Ok(_space) = self.free_space.clone().try_acquire_many_owned(bytes) else {
                    return;
                };

                let call = Incoming {
                    ticket,
                    body,
                    term,
                    _space,
                };
                let is_taken = self
                    .inboxes
                    .lock()
                    .get(&group)
                    .is_some_and(|(own, inbox)| *own == term && inbox.send(call).is_ok());

                if !is_taken {
                    self.send(
                        ticket.caller.node,
                        Note::Answer {
                            term,
                            ticket,
                            body: None,
                        },
                    );
                }
            }
            Note::Answer { term, ticket, body } if self.caller.get() == Some(&ticket.caller) => {
                let mut state = self.state.lock();
                let is_awaited = |line: &&mut Line| {
                    line.pending
                        .get(&ticket.number)
                        .is_some_and(|call| call.term == Some(term))
                };
                let Some(line) = state.lines.values_mut().find(is_awaited) else {
                    return;
                };

                match body {
                    Some(body) => {
                        if let Some(call) = line.pending.remove(&ticket.number) {
                            let _ = call.done.send(body);
                        }
                    }
                    None => {
                        if let Some(call) = line.pending.get_mut(&ticket.number) {
                            call.repeat_soon();
                        }
                    }
                }
            }
            Note::Answer { .. } => {}
        }
    }

    fn session_ended(&self, node: NodeId) {
        let mut state = self.state.lock();
        let lines = state
            .lines
            .values_mut()
            .filter(|line| line.route.owner.is_some_and(|(owner, _)| owner == node));
        for call in lines.flat_map(|line| line.pending.values_mut()) {
            call.repeat_soon();
        }
    }
}

impl Pending {
    fn repeat_soon(&mut self) {
        self.repeat_at = self.repeat_at.min(Instant::now() + SOON);
        self.pause = LATER;
    }
}
