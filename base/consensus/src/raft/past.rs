//! Lets Raft survive nodes that come back from the past.
//!
//! The `raft` crate trusts that a node keeps each entry that it has acknowledged, and that an index
//! and a term name one entry. A restored machine breaks both rules. So each message carries a
//! [`Stamp`] of its sender's lineage, and this module screens it before the crate sees it.
//!
//! Invariants:
//! - A node from the past keeps its store and its vote, and catches up. So no majority is lost.
//! - A node that follows no leader takes over a peer's longer lineage, if that begins with its own.
//!   It then votes for no shorter log.
//! - Two nodes whose applied entries differ take nothing from each other. The one with more entries
//!   sees the difference, and tells the other.
//!
//! Excludes: the hashes (`lineage`), incarnations from the past (`pulses`), and when a new process
//! may vote (`cold_start`).

use super::cold_start::{AgeNews, Testimony};
use super::log::to_snapshot;
use super::{RaftCore, RaftWire, decode_machine, node};
use crate::lineage::{Mark, Tip};
use crate::store::SnapshotData;
use cluster::ids::{Epoch, NodeId};
use cluster::node::OtherSide;
use cluster::{VecMap, VecSet};
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{GetEntriesContext, INVALID_ID, INVALID_INDEX, StateRole};
use serde::{Deserialize, Serialize};

/// The field of the crate's message that holds the stamp.
const STAMP_FIELD: u32 = 100;
/// A node without a leader sends its stamp once in so many ticks.
pub(super) const ROUND_TICKS: u64 = 5;
/// A peer counts as split off for so many ticks after the last proof.
const SPLIT_TICKS: u64 = 10 * ROUND_TICKS;

/// Names the lineage of a message's sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    pub(super) tip: Tip,
    recovered_from: Option<Tip>,
    /// The entry on which a leader's message builds. In `Show`, it is the entry after which the
    /// sender asks for a preview, if it does.
    pub(super) base: Option<Mark>,
    epoch: Epoch,
    has_leader: bool,
}

/// A message by which two nodes compare their lineages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// The sender has no leader, answers a node without one, sends a request next, or asks the
    /// leader for a preview.
    Show(Stamp),
    /// The sender lacks entries that the receiver has applied.
    Ask(Stamp),
    /// The answer to `Ask`: the state after these entries.
    State(Box<SnapshotData>),
    /// The sender has found that the two lineages differ.
    Split(Stamp),
    /// What the sender knows about the age of each store. It needs `Level::GUARDS`.
    Testimony(Box<Testimony>),
}

/// What a node knows of its peers' lineages.
#[derive(Default)]
pub(super) struct Peers {
    ticks: u64,
    /// The last entry that each peer has applied.
    applied: VecMap<NodeId, Mark>,
    /// The peers with another lineage, each with the tick of the last proof.
    split: VecMap<NodeId, (OtherSide, u64)>,
    /// The peers that this node has asked in this round.
    pub(super) asked: VecSet<NodeId>,
    /// A peer's state, which waits until this node has saved its own.
    offered: Option<SnapshotData>,
    pub(super) outbox: Vec<(NodeId, RaftWire)>,
}

fn stamp_of(message: &Message) -> Option<Stamp> {
    let field = message.get_unknown_fields().get(STAMP_FIELD)?;
    postcard::from_bytes(field.length_delimited.first()?).ok()
}

impl RaftCore {
    /// This node's stamp. `None` until its lineage has begun.
    pub(crate) fn stamp(&self) -> Option<Stamp> {
        let machine = self.newest_machine();
        Some(Stamp {
            tip: machine.lineage.tip()?,
            recovered_from: machine.lineage.recovered_from,
            base: None,
            epoch: machine.config.epoch,
            has_leader: self.has_leader(),
        })
    }

    /// The peers whose lineage differs from that of this node.
    pub(crate) fn other_sides(&self) -> Vec<OtherSide> {
        self.peers.split.values().map(|(side, _)| *side).collect()
    }

    /// Whether a peer's requests may enter this log. A longer lineage may still turn out to differ.
    pub(crate) fn shares_lineage_with(&self, peer: NodeId) -> bool {
        let applied = self.peers.applied.get(&peer);
        let is_longer = applied.is_some_and(|mark| self.lacks(*mark));
        !is_longer && !self.peers.split.contains_key(&peer)
    }

    /// The index of the last entry that a peer has applied, as far as this node knows.
    pub(super) fn applied_by(&self, peer: NodeId) -> Option<u64> {
        Some(self.peers.applied.get(&peer)?.index)
    }

    /// Notes that a peer has lost its Raft state, and its lineage with it.
    pub(crate) fn forget_lineage_of(&mut self, peer: NodeId) {
        self.peers.applied.remove(&peer);
        self.peers.split.remove(&peer);
    }

    pub(super) fn add_stamp(&self, message: &mut Message) {
        let Some(mut stamp) = self.stamp() else {
            return;
        };
        stamp.base = match message.get_msg_type() {
            MessageType::MsgAppend => self.mark(message.index),
            MessageType::MsgHeartbeat => self.mark(message.commit),
            MessageType::MsgSnapshot => self.mark(message.get_snapshot().get_metadata().index),
            _ => None,
        };

        let bytes = postcard::to_vec(&stamp).expect("a stamp is plain data");
        let fields = message.mut_unknown_fields();
        fields.add_length_delimited(STAMP_FIELD, bytes);
    }

    /// The first tick begins a round, so that the nodes compare before any election.
    pub(super) fn tick_comparisons(&mut self) {
        let now = self.peers.ticks;
        self.peers.ticks += 1;
        let begins_round = now.is_multiple_of(ROUND_TICKS);
        self.tick_age(begins_round);
        if !begins_round {
            return;
        }

        let peers = &mut self.peers;
        peers.asked.clear();
        peers.split.retain(|_, (_, at)| now - *at < SPLIT_TICKS);

        let me = node(self.raw.raft.id);
        for peer in Vec::from_iter(self.machine.config.nodes.keys().copied()) {
            let is_open = !self.has_leader() || self.peers.split.contains_key(&peer);
            if peer != me && is_open {
                self.tell(peer, Comparison::Show);
            }
        }
    }

    /// Handles a peer's message about its lineage.
    pub(crate) fn compare(&mut self, from: NodeId, comparison: Comparison) {
        match comparison {
            Comparison::Show(stamp) => {
                self.read_stamp(from, &stamp);
                if !stamp.has_leader && (self.has_leader() || self.is_ahead_of(&stamp)) {
                    self.tell(from, Comparison::Show);
                }
            }
            Comparison::Ask(stamp) => {
                self.read_stamp(from, &stamp);
                if self.is_ahead_of(&stamp)
                    && let Some(state) = self.newest_state()
                {
                    let wire = RaftWire::Compare(Comparison::State(Box::new(state)));
                    self.peers.outbox.push((from, wire));
                }
            }
            Comparison::State(state) if self.followed() == Some(from) => {
                self.peers.asked.remove(&from);
                self.offer_preview(*state);
            }
            Comparison::State(state) => self.accept_offer(*state),
            Comparison::Split(stamp) => self.note_split(from, &stamp),
            Comparison::Testimony(testimony) => self.take_testimony(from, *testimony),
        }
    }

    pub(super) fn tell(&mut self, peer: NodeId, comparison: fn(Stamp) -> Comparison) {
        if let Some(stamp) = self.stamp() {
            let wire = RaftWire::Compare(comparison(stamp));
            self.peers.outbox.push((peer, wire));
        }
    }

    pub(super) fn read_stamp(&mut self, from: NodeId, stamp: &Stamp) {
        self.peers.applied.insert(from, stamp.tip.last);
        let differs = |tip| self.newest_machine().lineage.contains(tip) == Some(false);
        if differs(stamp.tip) || stamp.recovered_from.is_some_and(differs) {
            self.note_split(from, stamp);
            self.tell(from, Comparison::Split);
            return;
        }

        let is_behind = self.followed().is_none() && self.lacks(stamp.tip.last);
        if is_behind && self.peers.asked.insert(from) {
            self.tell(from, Comparison::Ask);
        }
    }

    fn note_split(&mut self, peer: NodeId, stamp: &Stamp) {
        if !self.peers.split.contains_key(&peer) {
            let name = self.machine.config.node_name(peer);
            tracing::error!(
                "the cluster has split: {name} has another history than this node; see 'pulsar \
                 status'"
            );
        }
        let side = OtherSide {
            node: peer,
            epoch: stamp.epoch,
            has_leader: stamp.has_leader,
        };
        self.peers.split.insert(peer, (side, self.peers.ticks));

        if self.followed() == Some(peer) {
            self.raw.raft.leader_id = INVALID_ID;
        }
    }

    /// Whether this node's lineage continues that of a peer.
    fn is_ahead_of(&self, stamp: &Stamp) -> bool {
        stamp.tip.last.index < self.newest_index()
            && self.newest_machine().lineage.contains(stamp.tip) == Some(true)
    }

    /// Whether a state continues this node's lineage with entries that its log lacks.
    fn needs(&self, state: &SnapshotData) -> bool {
        let Ok(machine) = decode_machine(&state.machine) else {
            return false;
        };
        let Some(own) = self.machine.lineage.tip() else {
            return false;
        };
        let is_longer = machine
            .lineage
            .tip()
            .is_some_and(|other| self.lacks(other.last));
        self.followed().is_none() && is_longer && machine.lineage.contains(own) == Some(true)
    }

    fn accept_offer(&mut self, state: SnapshotData) {
        let waiting = self.peers.offered.as_ref();
        if waiting.is_some_and(|other| other.index >= state.index) || !self.needs(&state) {
            return;
        }

        // A leader must not commit anything meanwhile, because that would fork the lineage.
        let term = self.raw.raft.term.max(state.term);
        self.raw.raft.become_follower(term, INVALID_ID);
        self.peers.offered = Some(state);
    }

    /// Replaces the log with a peer's state, once nothing of the old log waits for the store.
    pub(super) fn take_offer(&mut self) {
        if !self.saving.is_empty() || !self.committed.is_empty() || self.is_restoring() {
            return;
        }
        let Some(state) = self.peers.offered.take() else {
            return;
        };
        if !self.needs(&state) {
            return;
        }

        tracing::info!("a peer knows the log up to {}: taking it over", state.index);
        // The only voter had saved each entry before any peer could apply it, so it cannot merely
        // have lagged.
        if self.is_only_voter() {
            self.age.news = Some(AgeNews::Restored);
        }
        self.distrusting_log(|core| {
            core.raw.raft.restore(to_snapshot(&state));
        });
    }

    /// Whether a state from another node is about to replace the log.
    pub(super) fn awaits_state(&self) -> bool {
        self.peers.offered.is_some() || self.is_restoring()
    }

    /// Whether this node lacks entries that a peer with its lineage has applied.
    pub(super) fn is_behind(&self) -> bool {
        self.awaits_state() || self.peers.applied.keys().any(|peer| self.lags(*peer))
    }

    fn lags(&self, peer: NodeId) -> bool {
        let applied = self.peers.applied.get(&peer);
        !self.is_split_from(peer) && applied.is_some_and(|mark| self.lacks(*mark))
    }

    /// A member that has shown a longer lineage to the only voter, and has not sent its state yet.
    pub(super) fn awaited_peer(&self) -> Option<NodeId> {
        if !self.is_only_voter() || self.has_leader() {
            return None;
        }
        let members = self.machine.config.up();
        members.into_iter().find(|peer| self.lags(*peer))
    }

    pub(super) fn is_split_from(&self, peer: NodeId) -> bool {
        self.peers.split.contains_key(&peer)
    }

    pub(super) fn is_only_voter(&self) -> bool {
        self.raw.raft.prs().is_singleton() && self.raw.raft.promotable()
    }

    /// The ticks since this process has started.
    pub(super) fn ticks(&self) -> u64 {
        self.peers.ticks
    }

    /// The crate skips a snapshot if the log has its index and term, unless it has asked for one.
    fn distrusting_log(&mut self, restore: impl FnOnce(&mut Self)) {
        self.raw.raft.pending_request_snapshot = self.raw.raft.raft_log.committed;
        restore(self);
        self.raw.raft.pending_request_snapshot = INVALID_INDEX;
    }

    /// Passes a message to the crate, unless it relies on entries that this node does not have.
    pub(super) fn screen(&mut self, from: NodeId, mut message: Message) {
        let stamp = stamp_of(&message);
        if let Some(stamp) = &stamp {
            self.read_stamp(from, stamp);
        }
        if self.peers.split.contains_key(&from) {
            return;
        }

        let kind = message.get_msg_type();
        if message.to != self.raw.raft.id {
            // The message is for another Raft state of this node, which is lost.
            self.is_misnamed |= kind == MessageType::MsgHeartbeat && !self.has_leader();
            return;
        }
        if message.term < self.raw.raft.term {
            return self.deliver(message);
        }

        if self.withholds(from, &message) {
            return;
        }

        let is_behind = stamp.is_some_and(|stamp| self.lacks(stamp.tip.last));
        let base = stamp.and_then(|stamp| stamp.base);
        let has_other_base = base.is_some_and(|base| self.contradicts(base));
        let log = &self.raw.raft.raft_log;
        match kind {
            MessageType::MsgHeartbeat if message.commit > log.last_index() || has_other_base => {
                return self.reject(&message);
            }
            MessageType::MsgAppend if log.match_term(message.index, message.log_term) => {
                if has_other_base {
                    return self.reject(&message);
                }
                if stamp.is_some() {
                    self.replace_twins(&message);
                }
            }
            MessageType::MsgSnapshot if has_other_base => {
                return self.distrusting_log(|core| core.deliver(message));
            }
            MessageType::MsgAppendResponse if self.leads_in(message.term) => {
                if is_behind || message.index > log.last_index() {
                    return;
                }
                if message.reject {
                    self.rewind(&message);
                }
            }
            // The crate would commit its own entry with this index and term.
            MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
                if is_behind =>
            {
                message.commit = 0;
            }
            _ => {}
        }
        self.deliver(message);
    }

    /// Asks a leader for all entries after the committed ones. That promises nothing, so it need
    /// not wait for the store.
    fn reject(&mut self, message: &Message) {
        self.outbox.push(Message {
            msg_type: MessageType::MsgAppendResponse,
            from: message.to,
            to: message.from,
            term: message.term,
            index: message.index,
            reject: true,
            reject_hint: self.raw.raft.raft_log.committed,
            ..Message::default()
        });
    }

    /// On the leader, sends a follower the entries again that it had acknowledged and now lacks.
    fn rewind(&mut self, rejection: &Message) {
        let Some(progress) = self.raw.raft.mut_prs().get_mut(rejection.from) else {
            return;
        };
        if rejection.reject_hint >= progress.matched {
            return;
        }

        tracing::warn!(
            "{} has lost entries of its log, as after a restore: sending them again",
            self.machine.config.node_name(node(rejection.from))
        );
        progress.matched = 0;
        progress.become_probe();
        progress.next_idx = rejection.reject_hint + 1;
        self.raw.raft.send_append(rejection.from);
    }

    /// Replaces uncommitted entries that differ from the leader's only in their data. The crate
    /// would keep them.
    fn replace_twins(&mut self, append: &Message) {
        if append.index < self.raw.raft.raft_log.committed || self.leads_in(append.term) {
            return;
        }
        let last = self.raw.raft.raft_log.last_index();
        let own = self.entries(append.index, last).unwrap_or_default();
        let mut pairs = own.iter().zip(&append.entries);
        let is_twin = |(own, new): (&Entry, &Entry)| own.index == new.index && own.data != new.data;
        if !pairs.any(is_twin) {
            return;
        }

        let log = &mut self.raw.raft.raft_log;
        log.append(&append.entries);
        log.persisted = log.persisted.min(append.index);
    }

    pub(super) fn leads_in(&self, term: u64) -> bool {
        self.raw.raft.state == StateRole::Leader && self.raw.raft.term == term
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.raw.raft.leader_id != INVALID_ID
    }

    /// The leader, if that is another node.
    pub(super) fn followed(&self) -> Option<NodeId> {
        let raft = &self.raw.raft;
        (self.has_leader() && raft.leader_id != raft.id).then(|| node(raft.leader_id))
    }

    /// Whether the log lacks an entry that a peer has applied.
    fn lacks(&self, mark: Mark) -> bool {
        mark.index > self.raw.raft.raft_log.last_index() || self.contradicts(mark)
    }

    fn contradicts(&self, mark: Mark) -> bool {
        self.mark(mark.index).is_some_and(|own| own != mark)
    }

    /// The mark of an entry of the log, whether or not it is applied.
    fn mark(&self, index: u64) -> Option<Mark> {
        let mut mark = self.machine.lineage.tip()?.last;
        if index <= mark.index {
            return self.machine.lineage.mark(index);
        }
        for entry in self.entries(mark.index, index)? {
            mark = mark.then(entry.index, entry.term, &entry.data);
        }
        Some(mark)
    }

    /// `None` unless the log has some entries in this range, and lacks none.
    pub(super) fn entries(&self, after: u64, last: u64) -> Option<Vec<Entry>> {
        let log = &self.raw.raft.raft_log;
        if after >= last || last > log.last_index() {
            return None;
        }
        let context = GetEntriesContext::empty(false);
        log.slice(after + 1, last + 1, None, context).ok()
    }
}
