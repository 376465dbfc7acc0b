//! Keeps a *cold start*, an election among nodes that were off, from serving the past.
//!
//! A node that was restored from an image has forgotten its votes. Together with a node that has
//! long been away, it would be a majority that lacks the last writes. So a new process neither
//! votes nor stands for election until it has caught up with a leader, or has a proof that the
//! nodes which answer know the present. They exchange a [`Testimony`] for that.
//!
//! Invariants:
//! - Without a restore, two members of the last epoch and a majority never need a command.
//! - A node that anybody shows as restored waits for a leader, for all nodes, or for the command.
//! - The only voter does not lead while it lacks entries that a member has shown to it.
//! - A node votes for no log that is older than its disks, not even after the command.
//! - The command changes no vote and no copy.
//!
//! Excludes: the counts that show a restore (`counts`), and taking over a longer lineage (`past`).

use super::past::{Comparison, ROUND_TICKS, Stamp};
use super::{Quorum, RaftCore, RaftWire, Saving, Work, is_current, node};
use crate::counts::{COUNT_TICKS, Continuity, Counter, Counts, SaveCount, StoreId};
use crate::machine::Request;
use crate::store::Batch;
use cluster::config::{Config, Level, Rank};
use cluster::ids::NodeId;
use cluster::node::{ColdStart, StorePosition};
use cluster::{VecMap, VecSet};
use raft::INVALID_ID;
use raft::eraftpb::{EntryType, Message, MessageType};
use serde::{Deserialize, Serialize};

/// A peer counts as absent so many ticks after its last testimony.
const ANSWER_TICKS: u64 = 6 * ROUND_TICKS;
/// After its start, a voter gives the peers that are running so many ticks to answer.
const FIRST_ANSWER_TICKS: u64 = 2 * ROUND_TICKS;
/// The only voter gives them longer, because no election makes it wait for any of them.
const ONLY_VOTER_TICKS: u64 = 10 * ROUND_TICKS;
/// A wait is reported after so many ticks. Each cold start has a shorter one.
const REPORT_TICKS: u64 = 4 * ROUND_TICKS;
/// The administrator's consent lapses after so many ticks. It says nothing about a later start.
const CONSENT_TICKS: u64 = 600;

/// What a node knows about the age of each store. It needs `Level::GUARDS`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Testimony {
    store: StoreId,
    stamp: Option<Stamp>,
    counts: Counts,
    /// The rank of the configuration at the end of the sender's log.
    log_rank: Rank,
    /// That of its disks, while they are ahead of what it has applied.
    disks_rank: Option<Rank>,
    /// Whether the sender hears no leader or is restored, and asks for the receiver's testimony.
    wants_answer: bool,
    /// In an answer: whether the sender leads, and does not owe that to a restored receiver.
    readmits: bool,
    /// Whether the sender's disks have lately taken writes. A witness counts by that.
    has_new_data: bool,
    /// Whether the sender has kept running since it last had a leader, or only its daemon has
    /// restarted.
    is_unbroken: bool,
    /// Whether the sender withholds its vote.
    is_waiting: bool,
    /// The newest applied entry that the sender knows of, if it has a proof of its own.
    proven_at: Option<u64>,
    /// Whether the administrator has given the command on the sender.
    has_consent: bool,
}

/// Why the command has changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProceedError {
    /// No voter withholds its vote.
    #[error("no node waits for an absent one")]
    NotWaiting,
    /// The nodes that answer could not elect a leader anyway.
    #[error("no majority of the voters answers")]
    NoMajority,
}

/// News about this node's own age, for the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgeNews {
    /// This node is from the past.
    Restored,
    /// The administrator has said that no absent node has anything newer.
    NothingNewer,
}

/// A peer's last testimony.
struct Answer {
    testimony: Testimony,
    tick: u64,
}

/// The administrator's word that no absent node has anything newer.
#[derive(Clone, Copy)]
struct Consent {
    tick: u64,
    /// Only the node that got the command passes it on, so that it lapses everywhere.
    is_own: bool,
}

/// A leader that has met a restored voter. It may have been frozen since that voter's image, so it
/// needs a majority without that voter.
struct Doubt {
    term: u64,
    restored: NodeId,
    /// The other nodes that have answered the leader since.
    supporters: VecSet<NodeId>,
}

/// What one process knows about its own age, and about that of its peers.
pub(super) struct Age {
    pub(super) counter: Counter,
    continuity: Continuity,
    has_caught_up: bool,
    /// The rank of the configuration that the disks had at the start, until this process has
    /// applied it. Its predecessor may have followed in memory.
    disks_rank: Option<Rank>,
    answers: VecMap<NodeId, Answer>,
    consent: Option<Consent>,
    doubt: Option<Doubt>,
    /// The tick of the last write to this node's disks.
    written: Option<u64>,
    /// The own count in the last round of testimonies.
    told: Option<SaveCount>,
    /// The tick since which voters have been waiting.
    waiting_since: Option<u64>,
    pub(super) news: Option<AgeNews>,
}

impl Age {
    pub(super) fn new(me: StoreId, counts: Counts) -> Age {
        let counter = Counter::new(me, counts);
        Age {
            news: counter.doubts_disks().then_some(AgeNews::Restored),
            counter,
            continuity: Continuity::Unknown,
            has_caught_up: false,
            disks_rank: None,
            answers: VecMap::new(),
            consent: None,
            doubt: None,
            written: None,
            told: None,
            waiting_since: None,
        }
    }

    fn is_unbroken(&self) -> bool {
        let has_state = self.has_caught_up || self.continuity == Continuity::Unbroken;
        has_state && !self.counter.is_restored()
    }
}

impl RaftWire {
    /// Whether the message is a [`Testimony`].
    pub fn is_testimony(&self) -> bool {
        matches!(self, RaftWire::Compare(Comparison::Testimony(_)))
    }
}

fn members_of(config: &Config) -> VecSet<NodeId> {
    config.up().into_iter().collect()
}

/// The rule.
impl RaftCore {
    /// Whether this node may vote for a candidate, which may be itself.
    pub(super) fn may_vote_for(&self, candidate: NodeId) -> bool {
        let is_new_enough = |wanted| self.log_rank_of(candidate) >= Some(wanted);
        self.may_vote() && self.age.disks_rank.is_none_or(is_new_enough)
    }

    fn may_vote(&self) -> bool {
        if self.lacks_candidate(self.me()) {
            return false;
        }
        if let Some(peer) = self.awaited_peer() {
            return self.age.consent.is_some() && !self.answers(peer);
        }
        if self.age.has_caught_up || self.age.consent.is_some() {
            return true;
        }
        if self.awaits_first_answers() {
            return false;
        }

        if self.age.counter.is_restored() {
            return self.hears_all_nodes() && !self.is_behind();
        }
        // Window rc.4: below level 15, nobody can testify.
        if !self.has_counts() {
            return true;
        }

        match self.age.continuity {
            Continuity::Unbroken => true,
            Continuity::OldDisk => self.hears_all_members(),
            // If no peer knows more either, all nodes have returned to one moment on purpose.
            Continuity::OldStore => self.hears_all_nodes() && !self.is_behind(),
            Continuity::Unknown => self.has_proof() || self.hears_of_proof(),
        }
    }

    /// Whether the rule keeps a peer's message from the crate.
    pub(super) fn withholds(&mut self, from: NodeId, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                !self.may_vote_for(from)
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
                self.leads_in(message.term) && !self.accept_support(from)
            }
            _ => false,
        }
    }

    /// Whether a follower's answer may count for this node as the leader.
    fn accept_support(&mut self, from: NodeId) -> bool {
        let term = self.raw.raft.term;
        let Some(mut doubt) = self.age.doubt.take().filter(|doubt| doubt.term == term) else {
            return true;
        };
        let is_restored = from == doubt.restored;
        if !is_restored {
            doubt.supporters.insert(from);
        }

        let voters = self.raw.raft.prs().conf().to_conf_state().voters;
        let supports = |voter| voter == self.me() || doubt.supporters.contains(&voter);
        if Quorum::of(&voters, &self.machine.config).decides(supports) {
            return true;
        }
        self.age.doubt = Some(doubt);
        !is_restored
    }

    /// Whether this node can tell by itself that the nodes which answer know the last epoch.
    fn has_proof(&self) -> bool {
        if self.is_behind() || !self.hears_majority() {
            return false;
        }
        if self.hears_all_nodes() || self.age.consent.is_some() {
            return true;
        }

        let is_vouched_for = |members: &VecSet<NodeId>| {
            let is_back = |member: &&NodeId| self.answers(**member) && !self.is_restored(**member);
            let back = Vec::from_iter(members.iter().filter(is_back));
            let has_unbroken = back.iter().any(|member| self.is_unbroken(**member));
            back.len() >= 2 || back.len() == members.len() || has_unbroken
        };
        self.last_epochs().iter().any(is_vouched_for)
    }

    /// Whether a peer has a proof. That peer may hear more nodes, or have a longer log.
    fn hears_of_proof(&self) -> bool {
        let newest = Some(self.newest_applied());
        let mut testimonies = self.testimonies();
        testimonies.any(|(_, testimony)| testimony.proven_at >= newest)
    }

    /// The members of each epoch that may be the last one. A power failure can take the knowledge
    /// of a commit with it, so each later epoch in the log counts beside the newest applied one.
    fn last_epochs(&self) -> Vec<VecSet<NodeId>> {
        let committed = self.newest_applied();
        let mut epochs = vec![members_of(&self.newest_machine().config)];
        self.replay_unapplied(|index, config| {
            if index <= committed {
                epochs.clear();
            }
            let members = members_of(config);
            if epochs.last() != Some(&members) {
                epochs.push(members);
            }
        });
        epochs
    }

    /// Shows the index of each entry that this node has not applied, with the configuration after
    /// it.
    fn replay_unapplied(&self, mut visit: impl FnMut(u64, &Config)) {
        let last = self.raw.raft.raft_log.last_index();
        let Some(entries) = self.entries(self.newest_index(), last) else {
            return;
        };

        let mut machine = self.newest_machine().clone();
        for entry in entries {
            if entry.get_entry_type() == EntryType::EntryNormal
                && let Ok(request) = postcard::from_bytes::<Request>(&entry.data)
            {
                machine.apply(&request);
            }
            visit(entry.index, &machine.config);
        }
    }

    /// The rank of the configuration at the end of this node's log.
    fn log_rank(&self) -> Rank {
        let mut rank = self.newest_machine().config.rank();
        self.replay_unapplied(|_, config| rank = config.rank());
        rank
    }

    fn log_rank_of(&self, node: NodeId) -> Option<Rank> {
        if node == self.me() {
            return Some(self.log_rank());
        }
        Some(self.testimony_of(node)?.log_rank)
    }

    /// Whether a voter's disks are ahead of each log that answers, so that it can vote for nobody.
    fn lacks_candidate(&self, voter: NodeId) -> bool {
        let wanted = if voter == self.me() {
            self.age.disks_rank
        } else {
            self.testimony_of(voter).and_then(|word| word.disks_rank)
        };
        let nodes = || self.age.answers.keys().copied().chain([self.me()]);
        wanted.is_some() && nodes().all(|node| self.log_rank_of(node) < wanted)
    }

    /// The newest entry that this node, or a peer that answers, has applied.
    fn newest_applied(&self) -> u64 {
        let peers = self.testimonies();
        let applied = peers.filter_map(|(peer, _)| self.applied_by(peer));
        applied.fold(self.newest_index(), u64::max)
    }

    /// Whether a peer that is running may not have had the time to show a restore.
    fn awaits_first_answers(&self) -> bool {
        let patience = if self.is_only_voter() && self.stamp().is_some() {
            ONLY_VOTER_TICKS
        } else if self.has_counts() {
            FIRST_ANSWER_TICKS
        } else {
            0
        };
        if self.ticks() >= patience {
            return false;
        }

        let config = &self.machine.config;
        // Window rc.4: below level 15, a member answers only with its stamp.
        if !self.has_counts() {
            let is_silent = |peer: &NodeId| *peer != self.me() && self.applied_by(*peer).is_none();
            return config.up().iter().any(is_silent);
        }

        // An image does not know which nodes have become members since.
        let is_unbroken = self.age.is_unbroken();
        let mut awaited = config.nodes.iter().filter(|(_, n)| n.up || !is_unbroken);
        awaited.any(|(peer, _)| !self.answers(*peer))
    }

    /// Whether the stores of this cluster count their saves.
    fn has_counts(&self) -> bool {
        self.machine.config.level >= Level::GUARDS && self.stamp().is_some()
    }

    pub(super) fn me(&self) -> NodeId {
        node(self.raw.raft.id)
    }

    /// Whether a node is this one, or has lately testified.
    fn answers(&self, node: NodeId) -> bool {
        node == self.me() || self.age.answers.contains_key(&node)
    }

    /// The testimonies of the peers that answer, and share this node's lineage.
    fn testimonies(&self) -> impl Iterator<Item = (NodeId, &Testimony)> {
        let answers = self.age.answers.iter();
        let shared = answers.filter(|(peer, _)| !self.is_split_from(**peer));
        shared.map(|(peer, answer)| (*peer, &answer.testimony))
    }

    fn testimony_of(&self, peer: NodeId) -> Option<&Testimony> {
        let answer = self.age.answers.get(&peer)?;
        (!self.is_split_from(peer)).then_some(&answer.testimony)
    }

    /// Whether a node that answers is from the past, or from another lineage.
    fn is_restored(&self, node: NodeId) -> bool {
        let counter = &self.age.counter;
        if node == self.me() {
            return counter.is_restored();
        }
        let testimony = self.testimony_of(node);
        testimony.is_none_or(|testimony| counter.exposes(testimony.store, testimony.counts.own))
    }

    fn is_unbroken(&self, node: NodeId) -> bool {
        if node == self.me() {
            return self.age.is_unbroken();
        }
        let testimony = self.testimony_of(node);
        testimony.is_some_and(|testimony| testimony.is_unbroken)
    }

    fn hears_all_nodes(&self) -> bool {
        let nodes = &self.machine.config.nodes;
        !nodes.is_empty() && nodes.keys().all(|node| self.answers(*node))
    }

    fn hears_all_members(&self) -> bool {
        let all_answer = |members: &VecSet<NodeId>| members.iter().all(|node| self.answers(*node));
        !self.is_behind() && self.last_epochs().iter().any(all_answer)
    }

    fn hears_majority(&self) -> bool {
        let config = &self.machine.config;
        let can_vote = |voter: NodeId| {
            let store = self.testimony_of(voter).map(|testimony| testimony.store);
            let has_store = store.is_some_and(|store| is_current(store, config));
            (voter == self.me() || has_store) && !self.lacks_candidate(voter)
        };
        let quorums = self.status().quorums;
        !quorums.is_empty() && quorums.iter().all(|quorum| quorum.decides(can_vote))
    }

    /// A node without a vote never stands for election, so it never forgets a dead leader.
    fn hears_leader(&self) -> bool {
        let silence = self.raw.raft.election_elapsed as u64;
        self.has_leader() && silence < 2 * self.timing.election_ticks
    }
}

/// The exchange of testimonies.
impl RaftCore {
    /// Takes what the note of the previous process proves. The owner calls this first.
    pub(crate) fn resume(&mut self, continuity: Continuity) {
        self.age.continuity = continuity;
    }

    /// Takes the rank of the configuration that the disks carry. The owner calls this at the start.
    pub(crate) fn note_rank_of_disks(&mut self, rank: Rank) {
        // A node that has lost its store gets no vote before a leader has readmitted it.
        if self.has_counts() && rank > self.log_rank() {
            self.age.disks_rank = Some(rank);
        }
    }

    pub(super) fn tick_age(&mut self, begins_round: bool) {
        let now = self.ticks();
        let applied = self.machine.config.rank();
        let age = &mut self.age;
        age.disks_rank.take_if(|rank| *rank <= applied);
        age.answers
            .retain(|_, answer| now - answer.tick < ANSWER_TICKS);
        age.consent
            .take_if(|consent| now - consent.tick >= CONSENT_TICKS);

        self.age.waiting_since = self.wait().and(self.age.waiting_since.or(Some(now)));
        if !begins_round {
            return;
        }

        let nodes = &self.machine.config.nodes;
        let counter = &mut self.age.counter;
        counter.retain(|store| nodes.contains_key(&node(store)));
        let count = Some(counter.durable());
        if self.wants_answers() || self.age.told != count {
            self.testify_to_all();
        }
    }

    fn wants_answers(&self) -> bool {
        !self.hears_leader() || self.age.counter.is_restored()
    }

    fn testify_to_all(&mut self) {
        if !self.may_testify() {
            return;
        }

        self.age.told = Some(self.age.counter.durable());
        let testimony = self.testimony(self.wants_answers());
        for peer in Vec::from_iter(self.machine.config.nodes.keys().copied()) {
            if peer != self.me() {
                self.send_testimony(peer, testimony.clone());
            }
        }
    }

    /// The first message of a session. A restored peer must get it before any other answer.
    pub(crate) fn greeting(&self) -> Option<RaftWire> {
        if !self.may_testify() {
            return None;
        }
        let testimony = Box::new(self.testimony(self.wants_answers()));
        Some(RaftWire::Compare(Comparison::Testimony(testimony)))
    }

    /// An image can be from before level 15. A count of its store proves that the cluster is there.
    fn may_testify(&self) -> bool {
        self.machine.config.level >= Level::GUARDS || self.age.counter.is_restored()
    }

    fn send_testimony(&mut self, peer: NodeId, testimony: Testimony) {
        let wire = RaftWire::Compare(Comparison::Testimony(Box::new(testimony)));
        self.peers.outbox.push((peer, wire));
    }

    fn testimony(&self, wants_answer: bool) -> Testimony {
        let age = &self.age;
        let is_recent = |tick| self.ticks() - tick <= 2 * COUNT_TICKS;
        let has_proof = !self.hears_leader() && self.has_proof();
        Testimony {
            store: self.raw.raft.id,
            stamp: self.stamp(),
            counts: age.counter.public(),
            log_rank: self.log_rank(),
            disks_rank: age.disks_rank,
            wants_answer,
            readmits: false,
            has_new_data: age.written.is_some_and(is_recent),
            is_unbroken: age.is_unbroken(),
            is_waiting: self.is_waiting(),
            proven_at: has_proof.then(|| self.newest_applied()),
            has_consent: age.consent.is_some_and(|consent| consent.is_own),
        }
    }

    pub(super) fn take_testimony(&mut self, from: NodeId, testimony: Testimony) {
        if node(testimony.store) != from {
            return;
        }
        if let Some(stamp) = &testimony.stamp {
            self.read_stamp(from, stamp);
        }
        if !self.is_split_from(from) {
            self.believe(&testimony);
        }

        let wants_answer = testimony.wants_answer;
        let tick = self.ticks();
        let earlier = self.age.answers.insert(from, Answer { testimony, tick });
        if !wants_answer {
            return;
        }

        let term = self.raw.raft.term;
        let leads = self.leads_in(term);
        if leads && earlier.is_none() && !self.is_split_from(from) && self.is_restored(from) {
            self.age.doubt = Some(Doubt {
                term,
                restored: from,
                supporters: VecSet::new(),
            });
        }

        let doubt = self.age.doubt.as_ref();
        let answer = Testimony {
            readmits: leads && doubt.is_none_or(|doubt| doubt.term != term),
            ..self.testimony(false)
        };
        self.send_testimony(from, answer);
    }

    fn believe(&mut self, testimony: &Testimony) {
        self.hear_count(testimony.store, testimony.counts.own);
        for (store, count) in &testimony.counts.heard {
            self.hear_count(*store, *count);
        }

        if testimony.has_new_data {
            self.age.counter.note_new_data();
        }
        if testimony.has_consent && self.age.consent.is_none() && !self.hears_leader() {
            self.accept_consent(false);
        }
    }

    fn hear_count(&mut self, store: StoreId, count: SaveCount) {
        let is_listed = self.machine.config.nodes.contains_key(&node(store));
        if !is_listed && store != self.raw.raft.id {
            return;
        }

        let was_restored = self.age.counter.is_restored();
        self.age.counter.hear(store, count);
        if was_restored || !self.age.counter.is_restored() {
            return;
        }

        tracing::warn!("this node has had a later state before: it was restored from an image");
        self.age.has_caught_up = false;
        self.age.news = Some(AgeNews::Restored);

        // After a rollback with its memory, the node's role and its leader are from the past too.
        let raft = &mut self.raw.raft;
        raft.become_follower(raft.term, INVALID_ID);
    }

    /// Ends the wait once this node has all that a leader has committed.
    pub(super) fn note_progress(&mut self) {
        let is_settled = self.age.has_caught_up && self.age.consent.is_none();
        if is_settled || !self.hears_leader() || self.is_restoring() {
            return;
        }
        if !self.raw.raft.apply_to_current_term() || self.lags_behind_leader() {
            return;
        }

        if self.age.counter.is_restored()
            && let Some(leader) = self.followed()
            && !self.testimony_of(leader).is_some_and(|word| word.readmits)
        {
            return;
        }

        // An absent node may remember a count that no node here has heard of.
        let has_consent = self.age.consent.take().is_some();
        let may_be_restored = has_consent && !self.age.has_caught_up;
        if may_be_restored || self.age.counter.is_restored() {
            self.age.counter.leap();
        }
        self.age.has_caught_up = true;
    }

    /// What the membership has not heard yet about this node's age.
    pub(crate) fn take_age_news(&mut self) -> Option<AgeNews> {
        self.age.news.take()
    }
}

/// The saving of the counts.
impl RaftCore {
    /// Notes that a disk of this node has taken a write.
    pub(crate) fn note_write(&mut self) {
        self.age.written = Some(self.ticks());
        self.age.counter.note_new_data();
    }

    /// Notes that the membership does not doubt this node's disks.
    pub(crate) fn note_trusted_disks(&mut self) {
        let age = &mut self.age;
        if age.has_caught_up && age.news.is_none() && age.counter.doubts_disks() {
            age.counter.trust_disks();
        }
    }

    /// The count for the note to the next process. `None` while that process would have to wait
    /// too.
    pub(crate) fn count_to_note(&self) -> Option<SaveCount> {
        self.age.has_caught_up.then(|| self.age.counter.durable())
    }

    /// The position that the disks note, so that the next process can tell this store from an old
    /// one.
    pub(crate) fn store_position(&self) -> Option<StorePosition> {
        let has_counts = self.machine.config.level >= Level::GUARDS;
        let memory = super::voters::memory(self.raw.raft.id);
        has_counts.then(|| self.age.counter.durable().position_of(memory))
    }

    /// Counts a batch that goes to the store.
    pub(super) fn count_save(&mut self, batch: &mut Batch) {
        let is_durable = !batch.lazy && !batch.is_empty();
        if is_durable && batch.counts.is_none() && self.may_testify() {
            self.age.counter.add_to(batch, self.age.has_caught_up);
        }
        self.age.counter.begin_save(batch);
    }

    /// Saves the counts, if no other batch has done so lately.
    pub(super) fn save_counts(&mut self) -> Option<Work> {
        let has_peers = self.machine.config.nodes.len() > 1;
        if !self.saving.is_empty() || !has_peers || !self.may_testify() {
            return None;
        }

        let now = self.ticks();
        let batch = self.age.counter.due_batch(now, self.age.has_caught_up)?;
        self.saving.push_back(Saving::Counts);
        Some(Work {
            save: Some(batch),
            ..Work::default()
        })
    }
}

/// The report of a wait, and the command that ends it.
impl RaftCore {
    /// Why the nodes that answer elect no leader, if some of them have withheld their votes for a
    /// while.
    pub(crate) fn cold_start(&self) -> Option<ColdStart> {
        let since = self.age.waiting_since?;
        self.wait().filter(|_| self.ticks() - since >= REPORT_TICKS)
    }

    fn is_waiting(&self) -> bool {
        let is_voter = self.raw.raft.promotable();
        is_voter && !self.hears_leader() && !self.awaits_first_answers() && !self.may_vote()
    }

    fn wait(&self) -> Option<ColdStart> {
        if self.hears_leader() {
            return None;
        }

        let mut wait = ColdStart {
            has_majority: self.hears_majority(),
            ..ColdStart::default()
        };
        let awaited_peer = self.awaited_peer();
        for node in self.machine.config.nodes.keys().copied() {
            let is_me = node == self.me();
            let testimony = self.testimony_of(node);
            if !self.answers(node) {
                wait.absent.push(node);
            } else if is_me || testimony.is_some() {
                let is_waiting = testimony.map_or_else(|| self.is_waiting(), |t| t.is_waiting);
                let is_behind_note = is_me && self.age.continuity.shows_restore();
                let is_overtaken = is_me && awaited_peer.is_some();
                wait.waiting.extend(is_waiting.then_some(node));
                if is_waiting && self.lacks_candidate(node) {
                    wait.with_later_disks.push(node);
                }
                if self.is_restored(node) || is_waiting && (is_behind_note || is_overtaken) {
                    wait.restored.push(node);
                }
            }
        }

        // Without a majority, the cluster would wait in any case. Only an old state is news then.
        let is_news = !wait.restored.is_empty() || !wait.with_later_disks.is_empty();
        let is_cause = wait.has_majority || is_news;
        (is_cause && !wait.waiting.is_empty()).then_some(wait)
    }

    /// The administrator says that no absent node has anything newer.
    pub(crate) fn proceed(&mut self) -> Result<(), ProceedError> {
        if !self.hears_leader() && self.has_counts() && !self.hears_majority() {
            return Err(ProceedError::NoMajority);
        }
        if self.cold_start().is_none() {
            return Err(ProceedError::NotWaiting);
        }

        self.accept_consent(true);
        self.testify_to_all();
        Ok(())
    }

    fn accept_consent(&mut self, is_own: bool) {
        tracing::warn!("an administrator says that no absent node has anything newer: continuing");
        let tick = self.ticks();
        self.age.consent = Some(Consent { tick, is_own });
        self.age.news = Some(AgeNews::NothingNewer);
    }
}
