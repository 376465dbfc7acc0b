//! Questions from one daemon to the others (`Channel::Admin`), for reports and tasks that concern
//! all nodes.
//!
//! Invariants: no question begins while `WAITING_MAX` others wait. A question that is not answered
//! in time is forgotten.
//!
//! Excludes: the questions and their replies (`questions`).

use crate::base::questions::{
    AlertsReply, Envelope, ProbeReply, ProgramsReply, Question, Reply, ServicesReply,
    ShutdownReply, SnapshotReply, SnapshotStep, TargetReply, UsersQuestion, UsersReply,
};
use bytes::Bytes;
use cluster::calls::Calls;
use cluster::{
    BoxFuture, Channel, Cluster, DiskId, Message, NodeId, Peer, Receiver, Transport, VecMap,
};
use reports::programs::{NodePrograms, ProgramOrder};
use reports::users::FileUser;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The maximum number of questions in flight.
const WAITING_MAX: usize = 256;
/// The maximum number of slow questions of one kind that a node answers at a time.
const ANSWERING_MAX: usize = 16;
/// All nodes ask about the alerts, or about a shutdown, at about the same time. A refusal could
/// cause a duplicate alert, or a needless wait.
const COMMON_ANSWERS_MAX: usize = 256;
/// The maximum number of steps for snapshots at a time.
const STEPS_MAX: usize = 64;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Wire {
    Question { id: u64, question: Question },
    Facts { id: u64, facts: Envelope },
}

/// Answers the questions of other nodes.
pub(crate) type Answerer = Arc<dyn Fn(Question) -> Envelope + Send + Sync>;

/// Answers the questions that the services of other nodes ask. It may take its time.
pub type ServicesAnswerer = Arc<dyn Fn(Value) -> BoxFuture<'static, Option<Value>> + Send + Sync>;

/// Carries out the orders of `pulsar top` on other nodes.
pub type ProgramsAnswerer =
    Arc<dyn Fn(ProgramOrder) -> BoxFuture<'static, Option<NodePrograms>> + Send + Sync>;

/// Finds the programs that rely on some files.
pub(crate) type UsersAnswerer =
    Arc<dyn Fn(UsersQuestion) -> BoxFuture<'static, Option<Vec<FileUser>>> + Send + Sync>;

/// Takes a step for a snapshot.
pub(crate) type Stepper =
    Arc<dyn Fn(SnapshotStep) -> Option<BoxFuture<'static, SnapshotReply>> + Send + Sync>;

/// Reads some disks of this node.
pub(crate) type Prober =
    Arc<dyn Fn(Vec<DiskId>) -> Option<BoxFuture<'static, ProbeReply>> + Send + Sync>;

/// A function that answers questions, with a limit on its concurrent answers.
struct Limited<F> {
    answer: F,
    permits: Arc<Semaphore>,
}

impl<F> Limited<F> {
    fn new(answer: F, answers_max: usize) -> Limited<F> {
        Limited {
            answer,
            permits: Arc::new(Semaphore::new(answers_max)),
        }
    }

    /// Reserves a place for one more answer. `None` if the limit is reached.
    fn permit(&self) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().try_acquire_owned().ok()
    }
}

/// An answer that takes time.
struct SlowAnswer {
    permit: OwnedSemaphorePermit,
    facts: BoxFuture<'static, Envelope>,
}

impl SlowAnswer {
    /// Joins a pending answer with its permit. `reply` turns its result into the type that travels
    /// back.
    fn new<T: 'static, R: Reply + 'static>(
        permit: OwnedSemaphorePermit,
        answer: BoxFuture<'static, T>,
        reply: fn(T) -> R,
    ) -> SlowAnswer {
        let facts = Box::pin(async move {
            let result = answer.await;
            reply(result).seal()
        });
        SlowAnswer { permit, facts }
    }
}

/// The other daemons.
pub(crate) struct Peers {
    transport: Arc<dyn Transport>,
    calls: Calls<NodeId, Envelope>,
    answer: Answerer,
    /// Runs the answers that take time. Each kind has permits of its own.
    runtime: Handle,
    steps: Limited<Stepper>,
    probes: Limited<Prober>,
    services: OnceLock<Limited<ServicesAnswerer>>,
    targets: OnceLock<Limited<ServicesAnswerer>>,
    alerts: OnceLock<Limited<ServicesAnswerer>>,
    shutdowns: OnceLock<Limited<ServicesAnswerer>>,
    programs: OnceLock<Limited<ProgramsAnswerer>>,
    users: OnceLock<Limited<UsersAnswerer>>,
}

pub(crate) fn encode(wire: &Wire) -> Message {
    // No input can make this fail, because `Wire` has no paths, and only texts and numbers as keys.
    let json = serde_json::to_vec(wire).expect("JSON encodes every question and every reply");
    Message::new(Bytes::from(json))
}

impl Peers {
    /// Starts to answer questions.
    pub(crate) fn start(
        cluster: &dyn Cluster,
        answer: Answerer,
        step: Stepper,
        probe: Prober,
    ) -> Arc<Peers> {
        let transport = cluster.transport();
        let peers = Arc::new(Peers {
            transport: transport.clone(),
            calls: Calls::default(),
            answer,
            runtime: Handle::current(),
            steps: Limited::new(step, STEPS_MAX),
            probes: Limited::new(probe, ANSWERING_MAX),
            services: OnceLock::new(),
            targets: OnceLock::new(),
            alerts: OnceLock::new(),
            shutdowns: OnceLock::new(),
            programs: OnceLock::new(),
            users: OnceLock::new(),
        });
        transport.register(
            Channel::Admin,
            Arc::new(MessageHandler(Arc::downgrade(&peers))),
        );
        peers
    }

    pub(super) fn answer_for_services(&self, answer: ServicesAnswerer) {
        let _ = self.services.set(Limited::new(answer, ANSWERING_MAX));
    }

    pub(super) fn answer_for_targets(&self, answer: ServicesAnswerer) {
        let _ = self.targets.set(Limited::new(answer, ANSWERING_MAX));
    }

    pub(crate) fn answer_for_programs(&self, answer: ProgramsAnswerer) {
        let _ = self.programs.set(Limited::new(answer, ANSWERING_MAX));
    }

    pub(crate) fn answer_for_users(&self, answer: UsersAnswerer) {
        let _ = self.users.set(Limited::new(answer, ANSWERING_MAX));
    }

    pub(super) fn answer_for_alerts(&self, answer: ServicesAnswerer) {
        let _ = self.alerts.set(Limited::new(answer, COMMON_ANSWERS_MAX));
    }

    pub(super) fn answer_for_shutdowns(&self, answer: ServicesAnswerer) {
        let _ = self.shutdowns.set(Limited::new(answer, COMMON_ANSWERS_MAX));
    }

    /// Answers a question of another node.
    fn reply(&self, to: NodeId, id: u64, question: Question) {
        // A slow question without a permit gets an empty reply from `answer`.
        let Some(slow) = self.begin_slow_answer(&question) else {
            let facts = (self.answer)(question);
            self.transport
                .send(to, Channel::Admin, encode(&Wire::Facts { id, facts }));
            return;
        };

        let transport = self.transport.clone();
        self.runtime.spawn(async move {
            let facts = slow.facts.await;
            transport.send(to, Channel::Admin, encode(&Wire::Facts { id, facts }));
            drop(slow.permit);
        });
    }

    /// Begins an answer that needs a task of its own. Returns `None` if the question is a quick
    /// one, if nothing answers its kind yet, or if too many answers of that kind are running.
    fn begin_slow_answer(&self, question: &Question) -> Option<SlowAnswer> {
        match question {
            Question::Services(question) => {
                let services = self.services.get()?;
                let permit = services.permit()?;
                let answer = (services.answer)(question.clone());
                Some(SlowAnswer::new(permit, answer, |services| ServicesReply {
                    services,
                }))
            }
            Question::Target(question) => {
                let targets = self.targets.get()?;
                let permit = targets.permit()?;
                let answer = (targets.answer)(question.clone());
                Some(SlowAnswer::new(permit, answer, |target| TargetReply {
                    target,
                }))
            }
            &Question::Programs(order) => {
                let answerer = self.programs.get()?;
                let permit = answerer.permit()?;
                let answer = (answerer.answer)(order);
                Some(SlowAnswer::new(permit, answer, |programs| ProgramsReply {
                    programs,
                }))
            }
            Question::Users(question) => {
                let answerer = self.users.get()?;
                let permit = answerer.permit()?;
                let answer = (answerer.answer)(question.clone());
                Some(SlowAnswer::new(permit, answer, |users| UsersReply {
                    users,
                }))
            }
            Question::Alerts(question) => {
                let alerts = self.alerts.get()?;
                let permit = alerts.permit()?;
                let answer = (alerts.answer)(question.clone());
                Some(SlowAnswer::new(permit, answer, |alerts| AlertsReply {
                    alerts,
                }))
            }
            Question::Shutdown(question) => {
                let shutdowns = self.shutdowns.get()?;
                let permit = shutdowns.permit()?;
                let answer = (shutdowns.answer)(question.clone());
                Some(SlowAnswer::new(permit, answer, |shutdown| ShutdownReply {
                    shutdown,
                }))
            }
            Question::Probe(disks) => {
                let permit = self.probes.permit()?;
                let reply = (self.probes.answer)(disks.clone())?;
                let facts = Box::pin(async { reply.await.seal() });
                Some(SlowAnswer { permit, facts })
            }
            &Question::SnapshotPoint(step) => {
                let permit = self.steps.permit()?;
                let take_step = self.steps.answer.clone();
                let facts = Box::pin(async move {
                    match take_step(step) {
                        Some(reply) => reply.await.seal(),
                        None => SnapshotReply::default().seal(),
                    }
                });
                Some(SlowAnswer { permit, facts })
            }
            _ => None,
        }
    }

    /// Queries several nodes concurrently. Omits nodes that time out.
    pub(crate) async fn ask(
        &self,
        nodes: &[NodeId],
        question: &Question,
        limit: Duration,
    ) -> VecMap<NodeId, Envelope> {
        let end = Instant::now() + limit;
        let mut answers = self.ask_once(nodes, question, end).await;
        if Instant::now() < end {
            // Time is left, so the sessions of the silent nodes have ended. That also happens when
            // a restarted node sends its first answer.
            let rest: Vec<NodeId> = nodes
                .iter()
                .copied()
                .filter(|node| !answers.contains_key(node))
                .collect();
            answers.extend(self.ask_once(&rest, question, end).await);
        }

        answers
    }

    /// Sends a question to each node, and collects the replies that arrive before `end`. It skips
    /// the nodes for which `WAITING_MAX` leaves no place.
    async fn ask_once(
        &self,
        nodes: &[NodeId],
        question: &Question,
        end: Instant,
    ) -> VecMap<NodeId, Envelope> {
        let mut asked = Vec::new();
        let allowed = WAITING_MAX.saturating_sub(self.calls.waiting());
        for node in nodes.iter().take(allowed) {
            let call = self.calls.begin(*node);
            let wire = Wire::Question {
                id: call.number,
                question: question.clone(),
            };
            self.transport.send(*node, Channel::Admin, encode(&wire));
            asked.push((*node, call));
        }

        let mut answers = VecMap::new();
        for (node, call) in asked {
            // An answer that has arrived counts even after the end, so a silent node hides no other
            // one.
            if let Ok(Some(facts)) = tokio::time::timeout_at(end, call).await {
                answers.insert(node, facts);
            }
        }
        answers
    }
}

struct MessageHandler(std::sync::Weak<Peers>);

impl Receiver for MessageHandler {
    fn receive(&self, from: Peer, message: Message) {
        let Some(peers) = self.0.upgrade() else {
            return;
        };
        match serde_json::from_slice(&message.head) {
            Ok(Wire::Question { id, question }) => peers.reply(from.node, id, question),
            Ok(Wire::Facts { id, facts }) => peers.calls.replied(id, from.node, facts),
            Err(e) => tracing::warn!(peer = %from.node, "cannot decode a message: {e}"),
        }
    }

    fn session_ended(&self, node: NodeId) {
        if let Some(peers) = self.0.upgrade() {
            peers.calls.fail(|asked| *asked == node);
        }
    }
}
