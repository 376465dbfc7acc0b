//! Agreement on the configuration: the `raft` crate's core with this project's log, machine and
//! choice of voters.
//!
//! This core has no clock and no I/O. Its owner calls `tick`, `step` and `propose`. After each call
//! it repeats [`RaftCore::poll`] until there is no more [`Work`], sends the messages and queues the
//! batch. It makes the batches durable one after the other, and after each it calls
//! [`RaftCore::saved`] and polls again. The core continues meanwhile, so a leader with a slow disk
//! still sends its heartbeats.
//!
//! Invariants:
//! - A message that promises something is sent only after the promised state is durable.
//! - A change of the voters is applied only when its commit is durable. Otherwise a lone old voter
//!   could restart with the old set and elect itself as a second leader.
//! - The seed alone decides when elections start, so that runs replay. The random timeouts of the
//!   `raft` crate are switched off.
//!
//! Excludes: which nodes are alive (`membership`).

pub(crate) mod cold_start;
mod legacy;
mod log;
pub mod lost;
pub(crate) mod past;
mod preview;
pub mod refound;
pub(crate) mod shape;
mod voters;
mod waiting;

use crate::lineage::Lineage;
use crate::machine::{Machine, Request};
use crate::pulses::Pulse;
use crate::store::{Batch, Hard, Saved, SnapshotData, Voters};
use bytes::Bytes;
use cluster::VecMap;
use cluster::config::{Applied, Command, Config, Level};
use cluster::ids::{Incarnation, NodeId};
use cluster::node::Digest;
use cluster::prng::Prng;
use cold_start::Age;
use log::{Log, from_conf_state, from_entry, from_snapshot, hard, to_snapshot};
use lost::{OnDisks, Report};
use past::{Comparison, Peers};
use preview::Preview;
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType, Message, MessageType};
use raft::{RawNode, SnapshotStatus, StateRole};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
pub use voters::Quorum;
use voters::{is_current, next_change, node, voter, voters_after};

/// Entries before the snapshot that stay in the log, for followers that are a little behind.
const TRAILING_ENTRIES: u64 = 64;
/// A new snapshot is made after this many entries.
const SNAPSHOT_ENTRIES: u64 = 256;
/// The maximum number of bytes of entries in one message.
const APPEND_BYTES_MAX: u64 = 1 << 20;
/// How many elections in a row a node starts early, after its own start or after the leader's
/// process has exited.
const HURRIED_ELECTIONS: u32 = 8;

/// A message between the cores of two nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftWire {
    /// A message of the `raft` crate, in its own encoding.
    Raft(Bytes),
    /// Asks the leader to append a request. Any other node forwards it to the leader that it knows.
    Request(Request),
    /// A `Request` that was forwarded once. It is not forwarded again.
    Forwarded(Request),
    /// The sender's knowledge of the configuration. Nodes send this while one of them has lost its
    /// Raft state.
    Report(Report),
    /// Asks for a `Report`.
    Inquiry,
    /// Compares the lineages of two nodes.
    Compare(Comparison),
    /// Tells the receiver what the sender remembers of it.
    Pulse(Pulse),
}

/// The state of Raft that the rest of the node needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The newest term that this node takes part in. It has promised not to support leaders of
    /// older terms.
    pub term: u64,
    /// The leader of the term, if known.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader.
    pub leading: bool,
    /// Whether this node leads and has applied an entry of its own term. Then it knows everything
    /// that earlier leaders committed.
    pub ready: bool,
    /// The sets of voters. A decision needs a majority of each. Empty on the leader while a change
    /// of the voters is pending.
    pub quorums: Vec<Quorum>,
}

impl RaftStatus {
    /// The value that a majority of each set has reached. `None` while the sets are changing, or if
    /// too few voters have a value.
    pub fn majority<T: Ord + Copy>(&self, value: impl Fn(NodeId) -> Option<T>) -> Option<T> {
        let values: Option<Vec<T>> = self
            .quorums
            .iter()
            .map(|quorum| quorum.majority(&value))
            .collect();
        values?.into_iter().min()
    }
}

/// The timing of elections, in ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// After the leader has been silent for this long, or at random up to twice as long, other
    /// nodes may start an election. A leader steps down if no majority responds for this time.
    pub election_ticks: u64,
    /// Ticks between the leader's heartbeats.
    pub heartbeat_ticks: u64,
}

/// Work that the core's owner must do.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// Messages to send now.
    pub send: Vec<(NodeId, RaftWire)>,
    /// A batch to make durable, after all earlier ones. The owner then calls [`RaftCore::saved`],
    /// even if the batch is empty.
    pub save: Option<Batch>,
    /// Replies to applied requests: the node, its incarnation, the request's number, and the reply.
    pub answers: Vec<(NodeId, Incarnation, u64, Applied)>,
    /// Whether the configuration may have changed.
    pub changed: bool,
    /// Whether the configuration came as a snapshot from the leader. It may then contain replies
    /// that are not in `answers`.
    pub restored: bool,
    /// Something that the cluster has agreed on and this program does not understand. The node must
    /// stop, because its configuration would differ from that of the others.
    pub unknown: Option<String>,
}

/// The Raft core of one node.
pub struct RaftCore {
    raw: RawNode<Log>,
    machine: Machine,
    /// A later state than `machine`, which the node uses while its store cannot save.
    preview: Option<Preview>,
    offered_preview: Option<Preview>,
    timing: RaftTiming,
    rng: Prng,
    /// Ticks without a leader's message after which this node stands for election.
    patience: u64,
    hurried: u32,
    /// Batches that are being made durable, oldest first.
    saving: VecDeque<Saving>,
    /// Messages that can be sent now, because the state that they promise is durable.
    outbox: Vec<Message>,
    /// Entries that are committed but not applied yet.
    committed: VecDeque<Entry>,
    /// A durable snapshot from the leader that must replace the state.
    restore: Option<SnapshotData>,
    /// The newest commit known to be durable.
    durable_commit: u64,
    /// The leader's commit, if its last message with entries has shown none that is uncommitted.
    complete_commit: Option<u64>,
    /// Whether this node was the leader when it last handed out work.
    led: bool,
    snapshot_due: bool,
    /// Whether the leader knows this node by another Raft state, such as one that began after the
    /// backup from which this one comes.
    is_misnamed: bool,
    peers: Peers,
    age: Age,
    /// The last node that has sent a heartbeat although it is down and cannot be the leader of this
    /// log.
    pub(crate) other_leader: Option<NodeId>,
}

/// The step that follows once a batch is durable.
enum Saving {
    Ready {
        number: u64,
        messages: Vec<Message>,
        snapshot: Option<Box<SnapshotData>>,
        commit: u64,
    },
    Commit(u64),
    Compact(u64),
    Counts,
}

/// Why a core cannot be restored.
#[derive(Debug, thiserror::Error)]
#[error("the saved cluster state is inconsistent: {0}")]
pub struct RaftError(String);

impl RaftError {
    fn undecodable(error: cluster::DecodeError) -> RaftError {
        RaftError(cluster::undecodable(error).to_string())
    }
}

impl RaftCore {
    /// Restores a core from its saved state.
    pub fn new(
        me: NodeId,
        saved: &Saved,
        timing: RaftTiming,
        seed: u64,
    ) -> Result<Self, RaftError> {
        let machine = if saved.snapshot.index == 0 {
            Machine::default()
        } else {
            decode_machine(&saved.snapshot.machine)?
        };
        let log = Log::new(saved)?;
        let election_tick = usize::try_from(timing.election_ticks)
            .unwrap_or(usize::MAX / 4)
            .max(2);
        let config = raft::Config {
            id: voter(me, saved.memory),
            election_tick,
            heartbeat_tick: usize::try_from(timing.heartbeat_ticks)
                .unwrap_or(1)
                .clamp(1, election_tick - 1),
            applied: saved.snapshot.index,
            max_size_per_msg: APPEND_BYTES_MAX,
            max_inflight_msgs: 64,
            check_quorum: true,
            pre_vote: true,
            // The crate draws its election timeout from this range with `thread_rng`. That timeout
            // never fires, so only this core starts elections, timed by its own seed.
            min_election_tick: usize::MAX / 2,
            max_election_tick: usize::MAX / 2 + 1,
            ..raft::Config::default()
        };

        let logger = slog::Logger::root(TracingDrain, slog::o!());
        let raw = RawNode::new(&config, log, &logger).map_err(|e| RaftError(e.to_string()))?;
        let mut core = RaftCore {
            raw,
            machine,
            preview: None,
            offered_preview: None,
            timing,
            rng: Prng::new(seed ^ u64::from(me.0).wrapping_mul(0x9e37_79b9)),
            patience: 0,
            is_misnamed: false,
            peers: Peers::default(),
            age: Age::new(config.id, saved.counts.clone()),
            other_leader: None,
            // After a start there is usually no leader. If there is one, the other nodes refuse
            // their votes.
            hurried: HURRIED_ELECTIONS,
            saving: VecDeque::new(),
            outbox: Vec::new(),
            committed: VecDeque::new(),
            restore: None,
            led: false,
            durable_commit: saved.hard.commit,
            complete_commit: None,
            snapshot_due: false,
        };
        core.draw_patience();
        Ok(core)
    }

    /// The state after the last applied entry.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// The index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.raw.raft.raft_log.applied
    }

    /// The command that makes this node a new voter, if the configuration lists another Raft
    /// state of it.
    #[must_use]
    pub fn reintroduction(&self) -> Option<Command> {
        let id = self.raw.raft.id;
        let is_first = id == voter(node(id), 0);
        let is_new = !is_first && !is_current(id, &self.machine.config);
        (is_new || self.is_misnamed).then(|| Command::MemoryLost {
            node: node(id),
            memory: (id >> 32) as u32,
        })
    }

    /// Reports this node's knowledge of the configuration.
    pub fn report(&self, disks: &OnDisks) -> Report {
        let memory = (self.raw.raft.id >> 32) as u32;
        let has_store = memory == 0 || self.raw.raft.raft_log.last_index() > 0;
        Report::new(memory, has_store.then_some(&self.machine.config), disks)
    }

    /// Begins a new log with a configuration from the disks, as [`lost::judge`] has decided. The
    /// others get it after an election.
    pub fn refound(&mut self, config: Config, reports: &VecMap<NodeId, Report>) {
        let Some(snapshot) = refound::with_all(config, node(self.raw.raft.id), reports) else {
            return;
        };

        // The core adopts and saves it like a snapshot from a leader, which needs no reply.
        let mut message = Message {
            to: self.raw.raft.id,
            term: snapshot.term,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgSnapshot);
        message.set_snapshot(to_snapshot(&snapshot));
        if let Err(e) = self.raw.step(message) {
            tracing::error!("cannot begin a new log: {e}");
        }
        self.raw.raft.msgs.clear();
    }

    /// The current status.
    pub fn status(&self) -> RaftStatus {
        let raft = &self.raw.raft;
        let leading = raft.state == StateRole::Leader;
        let cs = raft.prs().conf().to_conf_state();
        let is_changing = leading && raft.has_pending_conf();
        let sets = [&cs.voters, &cs.voters_outgoing]
            .into_iter()
            .filter(|set| !set.is_empty() && !is_changing);
        let quorums = sets
            .map(|set| Quorum::of(set, &self.machine.config))
            .collect();

        RaftStatus {
            term: raft.term,
            leader: (raft.leader_id != raft::INVALID_ID).then(|| node(raft.leader_id)),
            leading,
            ready: leading && raft.apply_to_current_term(),
            quorums,
        }
    }

    /// Advances the time by one tick.
    pub fn tick(&mut self) {
        if !self.has_preview() {
            self.preview = None;
        }

        self.tick_comparisons();
        let raft = &self.raw.raft;
        let is_due = raft.state != StateRole::Leader
            && raft.promotable()
            && !self.awaits_state()
            && raft.election_elapsed as u64 + 1 >= self.patience;
        if is_due && self.may_vote_for(self.me()) {
            return self.campaign();
        }

        // A node takes over a peer's lineage only while it follows no leader.
        if is_due && raft.election_elapsed as u64 >= self.timing.election_ticks {
            self.raw.raft.leader_id = raft::INVALID_ID;
        }
        self.raw.tick();
    }

    fn campaign(&mut self) {
        self.raw.raft.election_elapsed = 0;
        self.draw_patience();
        if let Err(e) = self.raw.campaign() {
            tracing::debug!("cannot stand for election: {e}");
        }
    }

    fn draw_patience(&mut self) {
        let ticks = self.timing.election_ticks.max(2);
        self.patience = if self.hurried > 0 {
            self.hurried -= 1;
            2 + self.rng.below(ticks / 2 + 1)
        } else {
            ticks + self.rng.below(ticks)
        };
    }

    /// The process of a node has definitely exited. If it was the leader, this node starts an
    /// election early.
    pub fn process_gone(&mut self, gone: NodeId) {
        let raft = &mut self.raw.raft;
        if raft.leader_id == raft::INVALID_ID
            || node(raft.leader_id) != gone
            || raft.state == StateRole::Leader
        {
            return;
        }

        raft.leader_id = raft::INVALID_ID;
        self.hurried = HURRIED_ELECTIONS;
        let me = raft.id;
        let before = raft
            .prs()
            .conf()
            .voters()
            .ids()
            .iter()
            .filter(|v| *v < me && node(*v) != gone)
            .count() as u64;

        // The voters stand for election one after the other, so that the first one runs unopposed.
        self.patience = raft.election_elapsed as u64 + 1 + 2 * before;
    }

    /// Handles a message from another node's core.
    pub fn step(&mut self, from: NodeId, bytes: &[u8]) {
        let message = match shape::parse(bytes) {
            Ok(message) => message,
            Err(e) => {
                tracing::warn!(peer = %from, "a peer sent a malformed raft message: {e}");
                return;
            }
        };
        if node(message.from) != from || node(message.to) != node(self.raw.raft.id) {
            tracing::warn!(
                peer = %from,
                "a peer sent a raft message from number {} to number {}",
                message.from,
                message.to
            );
            return;
        }

        let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
        let leads = self.raw.raft.state == StateRole::Leader;
        if is_heartbeat
            && self
                .newest_machine()
                .config
                .nodes
                .get(&from)
                .is_some_and(|sender| !sender.up && (leads || !sender.voter))
        {
            self.other_leader = Some(from);
        }

        self.screen(from, message);
    }

    /// Passes a message that is safe for it to the crate.
    fn deliver(&mut self, message: Message) {
        let from = node(message.from);
        self.note_leaders_commit(&message);
        if message.get_msg_type() == MessageType::MsgAppend && self.has_too_much_unsaved() {
            return;
        }
        if let Err(e) = self.raw.step(message) {
            tracing::debug!(peer = %from, "ignored a raft message: {e}");
        }
        if self.raw.raft.leader_id != raft::INVALID_ID {
            self.hurried = 0;
            self.is_misnamed = false;
        }
    }

    /// Notes that messages to a node may have been lost.
    pub fn unreachable(&mut self, peer: NodeId) {
        let voters: Vec<u64> = self
            .raw
            .raft
            .prs()
            .iter()
            .map(|(id, _)| *id)
            .filter(|id| node(*id) == peer)
            .collect();
        for id in voters {
            self.raw.report_unreachable(id);
        }
    }

    /// Appends a request if this node is the leader. Returns whether it did.
    pub fn propose(&mut self, request: &Request) -> bool {
        if self.raw.raft.state != StateRole::Leader || self.has_full_backlog() {
            return false;
        }
        let Ok(data) = postcard::to_vec(request) else {
            return false;
        };
        self.raw.propose(Vec::new(), data).is_ok()
    }

    /// On the leader, moves the set of voters one step towards the one in the configuration.
    pub fn reconcile(&mut self) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader
            || raft.has_pending_conf()
            || !raft.apply_to_current_term()
        {
            return;
        }

        let cs = raft.prs().conf().to_conf_state();
        if let Some(successor) = self.successor().filter(|_| cs.voters_outgoing.is_empty()) {
            tracing::debug!(
                "this node is losing its vote, and transfers leadership to {}",
                node(successor)
            );
            self.raw.transfer_leader(successor);
            return;
        }

        let Some(change) = next_change(&cs, &self.machine.config, raft.id) else {
            return;
        };

        let next = voters_after(&cs, &change);
        let speaks =
            |id: &u64| *id == raft.id || raft.prs().get(*id).is_some_and(|peer| peer.recent_active);
        if next.iter().filter(|id| speaks(id)).count() <= next.len() / 2 {
            // Without a majority of the next voters the cluster would have no leader.
            return;
        }

        if let Err(e) = self.raw.propose_conf_change(Vec::new(), change) {
            tracing::debug!("cannot propose a voter change: {e}");
        }
    }

    /// On the leader, asks another voter to take over.
    pub fn hand_over(&mut self, heir: NodeId) {
        if self.raw.raft.state == StateRole::Leader
            && let Some(info) = self.machine.config.nodes.get(&heir)
        {
            self.raw.transfer_leader(voter(heir, info.memory));
        }
    }

    /// The node that must become the leader if this node loses its vote: the remaining voter with
    /// the longest log.
    fn successor(&self) -> Option<u64> {
        let raft = &self.raw.raft;
        let config = &self.machine.config;
        let votes = |id: u64| {
            is_current(id, config) && config.nodes.get(&node(id)).is_some_and(|n| n.voter)
        };
        if votes(raft.id) {
            return None;
        }

        let conf = raft.prs().conf().to_conf_state();
        let others = raft
            .prs()
            .iter()
            .filter(|(id, _)| **id != raft.id && conf.voters.contains(id) && votes(**id));
        others
            .filter(|(_, p)| p.recent_active)
            .max_by_key(|(id, p)| (p.matched, **id))
            .map(|(id, _)| *id)
    }

    /// The next piece of work, if there is any.
    pub fn poll(&mut self) -> Option<Work> {
        self.note_progress();
        let mut work = self.raft_work().or_else(|| self.save_counts())?;
        if let Some(batch) = &mut work.save {
            self.count_save(batch);
        }
        Some(work)
    }

    fn raft_work(&mut self) -> Option<Work> {
        if !self.outbox.is_empty() || !self.peers.outbox.is_empty() {
            let mut send = std::mem::take(&mut self.peers.outbox);
            let messages = std::mem::take(&mut self.outbox);
            send.extend(self.outgoing(messages));
            return Some(Work {
                send,
                ..Work::default()
            });
        }

        if let Some(snapshot) = self.restore.take() {
            return Some(self.take_over(&snapshot));
        }

        if !self.committed.is_empty() {
            if self.may_apply() {
                return Some(self.apply_committed());
            }
            if !self.saving.iter().any(|s| matches!(s, Saving::Commit(_))) {
                let commit = self.raw.raft.raft_log.committed;
                let hard = Hard {
                    commit,
                    ..hard(&self.raw.raft.hard_state())
                };
                self.saving.push_back(Saving::Commit(commit));
                return Some(Work {
                    save: Some(Batch {
                        hard: Some(hard),
                        ..Batch::default()
                    }),
                    ..Work::default()
                });
            }
        }

        if let Some(work) = self.snapshot() {
            return Some(work);
        }

        self.take_offer();

        // Only a leader continues while a batch is being made durable. The messages of other nodes
        // promise that it is durable.
        let leads = self.raw.raft.state == StateRole::Leader;
        let may_continue = self.saving.is_empty() || (leads && self.led);
        if !may_continue {
            return self.answer_heartbeats();
        }
        if let Some(work) = self.send_beside_save() {
            return Some(work);
        }
        if !self.raw.has_ready() {
            return None;
        }

        self.led = leads;
        Some(self.take_ready())
    }

    fn take_ready(&mut self) -> Work {
        let mut ready = self.raw.ready();
        let messages = ready.take_messages();
        let send = self.outgoing(messages);
        let mut save = Batch {
            hard: ready.hs().map(hard),
            lazy: !ready.must_sync(),
            ..Batch::default()
        };
        let log = self.raw.mut_store();
        let mut snapshot = None;

        if !ready.snapshot().is_empty() {
            let data = from_snapshot(ready.snapshot());
            log.reset(data.clone());
            save.snapshot = Some(data.clone());
            save.reset_log = true;
            snapshot = Some(Box::new(data));
        }

        log.append(ready.entries());
        save.entries = ready.entries().iter().map(from_entry).collect();
        let mut commit = 0;
        if let Some(hs) = ready.hs() {
            log.hard = hs.clone();
            commit = if ready.must_sync() { hs.commit } else { 0 };
        }

        self.committed.extend(ready.take_committed_entries());
        let messages = ready.take_persisted_messages();
        self.saving.push_back(Saving::Ready {
            number: ready.number(),
            messages,
            snapshot,
            commit,
        });
        self.raw.advance_append_async(ready);
        Work {
            send,
            save: Some(save),
            ..Work::default()
        }
    }

    /// The oldest batch that `poll` returned is durable.
    pub fn saved(&mut self) {
        self.age.counter.saved();
        match self.saving.pop_front() {
            None | Some(Saving::Counts) => {}
            Some(Saving::Commit(commit)) => self.durable_commit = self.durable_commit.max(commit),
            Some(Saving::Compact(to)) => self.raw.mut_store().compact(to),
            Some(Saving::Ready {
                number,
                messages,
                snapshot,
                commit,
            }) => {
                self.durable_commit = self.durable_commit.max(commit);
                self.raw.on_persist_ready(number);
                self.outbox.extend(messages);
                if let Some(snapshot) = snapshot {
                    self.restore = Some(*snapshot);
                }
            }
        }
    }

    fn take_over(&mut self, snapshot: &SnapshotData) -> Work {
        match decode_machine(&snapshot.machine) {
            Ok(machine) => self.machine = machine,
            Err(e) => {
                return Work {
                    unknown: Some(format!("the leader's configuration: {e}")),
                    ..Work::default()
                };
            }
        }

        // The snapshot contains the effects of all older entries.
        self.committed.retain(|e| e.index > snapshot.index);
        self.raw.advance_apply_to(snapshot.index);
        Work {
            changed: true,
            restored: true,
            ..Work::default()
        }
    }

    /// Whether the commits of all pending voter changes are durable.
    fn may_apply(&self) -> bool {
        let change = self
            .committed
            .iter()
            .rev()
            .find(|e| e.get_entry_type() != EntryType::EntryNormal);
        change.is_none_or(|e| e.index <= self.durable_commit)
    }

    fn apply_committed(&mut self) -> Work {
        let mut work = Work::default();
        while let Some(entry) = self.committed.pop_front() {
            let before = self.machine.config.epoch;
            let level = self.machine.config.level;
            if let Err(e) = self.apply(&entry, &mut work) {
                work.unknown = Some(format!("change {} of the configuration: {e}", entry.index));
                self.committed.push_front(entry);
                break;
            }
            self.machine
                .record(entry.index, entry.term, &entry.data, before);
            self.raw.advance_apply_to(entry.index);

            // A later program then need not replay the commands of a lower level.
            self.snapshot_due |= self.machine.config.level > level;
        }
        work
    }

    /// Whether the crate has a snapshot that has not replaced the machine yet.
    fn is_restoring(&self) -> bool {
        self.applied() + 1 < self.raw.raft.raft_log.first_index()
    }

    /// The state after the last applied entry.
    fn applied_state(&self) -> Option<SnapshotData> {
        if self.is_restoring() {
            return None;
        }
        let index = self.applied();
        Some(SnapshotData {
            index,
            term: raft::Storage::term(self.raw.store(), index).ok()?,
            voters: from_conf_state(&self.raw.raft.prs().conf().to_conf_state()),
            machine: encode_machine(&self.machine)?,
        })
    }

    fn snapshot(&mut self) -> Option<Work> {
        let applied = self.raw.raft.raft_log.applied;
        let last = self.raw.store().snapshot.index;
        let due = applied > last && (self.snapshot_due || applied - last >= SNAPSHOT_ENTRIES);
        if !due || !self.saving.is_empty() || !self.committed.is_empty() {
            return None;
        }

        let snapshot = self.applied_state()?;
        let log = self.raw.store();
        let compact_to = applied
            .saturating_sub(TRAILING_ENTRIES)
            .max(log.compacted.0);

        self.saving.push_back(Saving::Compact(compact_to));
        self.raw.mut_store().snapshot = snapshot.clone();
        self.snapshot_due = false;
        let save = Batch {
            snapshot: Some(snapshot),
            compact_to: Some(compact_to),
            ..Batch::default()
        };

        Some(Work {
            save: Some(save),
            ..Work::default()
        })
    }

    fn apply(&mut self, entry: &Entry, work: &mut Work) -> Result<(), cluster::DecodeError> {
        match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => {}
            EntryType::EntryNormal => {
                let request: Request = postcard::from_bytes(&entry.data)?;
                if let Some(applied) = self.machine.apply(&request) {
                    tracing::debug!(
                        index = entry.index,
                        command = ?request.command,
                        answer = ?applied,
                        "applied"
                    );
                    work.answers
                        .push((request.origin, request.life, request.number, applied));
                }
                work.changed = true;
            }
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => self.change_voters(entry),
        }
        Ok(())
    }

    fn change_voters(&mut self, entry: &Entry) {
        let change = if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
            ConfChangeV2::parse_from_bytes(&entry.data)
        } else {
            ConfChange::parse_from_bytes(&entry.data).map(|c| legacy::upgrade(&c))
        };
        let changed = match change {
            Ok(change) => self
                .raw
                .apply_conf_change(&change)
                .map_err(|e| e.to_string()),
            Err(e) => Err(e.to_string()),
        };

        match changed {
            Ok(state) => {
                let names = |ids: &[u64]| {
                    let nodes = Vec::from_iter(ids.iter().copied().map(node));
                    self.machine.config.node_names(&nodes)
                };
                tracing::info!(
                    voters = names(&state.voters),
                    learners = names(&state.learners),
                    outgoing = names(&state.voters_outgoing),
                    "voters changed"
                );
                // New nodes start from a snapshot that lists them.
                self.snapshot_due = true;
            }
            Err(e) => tracing::error!("cannot apply a change of the voters: {e}"),
        }
    }

    /// Encodes messages. Reports each snapshot as delivered when it is sent. If it was lost, the
    /// follower rejects the next append and the leader sends another snapshot.
    fn outgoing(&mut self, messages: Vec<Message>) -> Vec<(NodeId, RaftWire)> {
        let mut out = Vec::with_capacity(messages.len());
        for mut message in messages {
            self.add_stamp(&mut message);
            let to = message.to;
            match message.write_to_bytes() {
                Ok(bytes) => out.push((node(to), RaftWire::Raft(bytes.into()))),
                Err(e) => tracing::error!("cannot encode a raft message: {e}"),
            }
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.raw.report_snapshot(to, SnapshotStatus::Finish);
            }
        }
        out
    }

    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        self.machine.config.check_invariants();
        let log = self.raw.store();
        let gap = log
            .entries
            .iter()
            .zip(log.compacted.0 + 1..)
            .find(|(entry, next)| entry.index != *next);
        assert!(gap.is_none(), "the log has a gap at {gap:?}");
        assert!(
            log.snapshot.index >= log.compacted.0
                && self.raw.raft.raft_log.applied <= self.raw.raft.raft_log.committed
        );
    }
}

/// The first state of a new cluster with one node. It goes into the node's store before the first
/// start.
#[must_use]
pub fn bootstrap(config: Config, first: NodeId) -> Batch {
    let machine = encode_machine(&Machine::new(config)).expect("a configuration is plain data");
    let voters = Voters {
        voters: vec![voter(first, 0)],
        ..Voters::default()
    };

    // The cluster begins with a snapshot instead of an empty log, so that every other node begins
    // with a snapshot as well.
    let snapshot = SnapshotData {
        index: 1,
        term: 1,
        voters,
        machine,
    };
    let hard = Hard {
        term: 1,
        vote: 0,
        commit: 1,
    };
    Batch {
        snapshot: Some(snapshot),
        reset_log: true,
        compact_to: Some(1),
        hard: Some(hard),
        ..Batch::default()
    }
}

/// Format version: the first byte of an encoded state machine. Version 1 has no feature bits.
/// Version 2 does not support leaving disks and nodes.
const MACHINE_VERSION: u8 = 3;

/// The feature bit of a state that begins with its lineage. The bits follow the version, and a
/// program refuses a state with a bit that it does not know.
const HAS_LINEAGE: u64 = 1 << legacy::LEVELS_WITH_BITS.len();
const FEATURES_KNOWN: u64 = HAS_LINEAGE | (HAS_LINEAGE - 1);

pub(crate) fn encode_machine(machine: &Machine) -> Option<Vec<u8>> {
    let mut bytes = vec![MACHINE_VERSION];
    let levels = legacy::bits_of(machine.config.level);
    if machine.lineage == Lineage::default() {
        bytes.extend_from_slice(&levels.to_le_bytes());
    } else {
        bytes.extend_from_slice(&(levels | HAS_LINEAGE).to_le_bytes());
        postcard::to_extend(&machine.lineage, &mut bytes).ok()?;
    }

    let encoded = postcard::to_extend(machine, &mut bytes)
        .and_then(|()| machine.config.append_sections(bytes));
    encoded
        .map_err(|e| tracing::error!("cannot encode the cluster state: {e}"))
        .ok()
}

/// The digest of the configuration that follows from the entries up to `index`.
pub(crate) fn digest(config: &Config, index: u64) -> Option<Digest> {
    // A node lacks the reverts that it has applied under an older version.
    let mut common = config.clone();
    common.reverts.clear();

    let bytes = encode_machine(&Machine::new(common))?;
    Some(Digest {
        format: MACHINE_VERSION,
        index,
        hash: *blake3::hash(&bytes).as_bytes().first_chunk()?,
    })
}

pub(crate) fn decode_machine(bytes: &[u8]) -> Result<Machine, RaftError> {
    let (version, rest) = bytes
        .split_first()
        .ok_or_else(|| RaftError("it is empty".into()))?;
    let (features, body) = match version {
        1 => (0, rest),
        2 | 3 => match rest.split_first_chunk() {
            Some((features, body)) => (u64::from_le_bytes(*features), body),
            None => return Err(RaftError("it is cut off".into())),
        },
        _ => {
            return Err(RaftError(format!(
                "its version is {version}, this program reads versions 1 to {MACHINE_VERSION}"
            )));
        }
    };

    if features & !FEATURES_KNOWN != 0 {
        let unknown = features & !FEATURES_KNOWN;
        return Err(RaftError(format!(
            "a newer program has written it (unknown features {unknown:#x}); use that one"
        )));
    }

    let (lineage, body) = if features & HAS_LINEAGE == 0 {
        (Lineage::default(), body)
    } else {
        postcard::take_from_bytes(body).map_err(RaftError::undecodable)?
    };

    let with_sections =
        |(mut machine, rest): (Machine, _)| machine.config.read_sections(rest).map(|_| machine);
    let machine = if *version < 3 {
        Machine::decode_2(body)
    } else {
        postcard::take_from_bytes(body).and_then(with_sections)
    };
    match machine.map_err(RaftError::undecodable)? {
        machine if machine.config.level > Level::OWN => Err(RaftError(
            "a newer program has written it; use that one".into(),
        )),
        mut machine => {
            machine.lineage = lineage;
            Ok(machine)
        }
    }
}

/// Passes the `raft` crate's log lines to `tracing`.
struct TracingDrain;

impl slog::Drain for TracingDrain {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &slog::Record<'_>, _: &slog::OwnedKVList) -> Result<(), slog::Never> {
        match record.level() {
            slog::Level::Critical => tracing::error!(target: "raft", "{}", record.msg()),
            slog::Level::Error | slog::Level::Warning => {
                tracing::debug!(target: "raft", "{}", record.msg())
            }
            _ => tracing::trace!(target: "raft", "{}", record.msg()),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
