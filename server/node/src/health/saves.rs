//! Knows whether this node can save its state, and asks the other nodes before a planned stop.
//!
//! A quiet cluster saves nothing for days, so the failures of real saves do not suffice. The node
//! also makes *trial writes* in its state directory.
//!
//! Invariant: a failure stays in `status` until the same kind of save has succeeded.
//!
//! Excludes: the writes of files and the schedule of the trials (`daemon`), and stepping back
//! (`consensus`).

use crate::base::questions::ProbeReply;
use crate::base::waits::until;
use crate::health::HealthTopic;
use cluster::{BoxFuture, NodeId, VecMap};
use consensus::shell::WriteFailure;
use parking_lot::Mutex;
use reports::answer::ProbeScope;
use reports::events::{Kind, space_text};
use reports::status::facts::NodeFacts;
use reports::status::{self, Problem, ProblemCode, saves};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// A trial write that takes longer counts as failed, until it ends.
const TRIAL_TIME_MAX: Duration = Duration::from_secs(20);
/// A trial write that takes longer counts as slow.
const TRIAL_SLOW: Duration = Duration::from_secs(1);
/// So many slow trials in a row get a note. A backup can delay a single one.
const SLOW_TRIALS_MIN: u32 = 2;
/// How long a planned stop waits for the answer of a node that is down.
const ABSENT_TIME_MAX: Duration = Duration::from_secs(2);
/// How long a node waits for the result of another node's trial.
const REPLY_TIME_MAX: Duration = Duration::from_secs(22);

/// A kind of write to the state directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Save {
    /// The configuration of the cluster, and this node's votes.
    Store,
    /// The record of losses.
    Losses,
    /// The record of the mounts.
    Mounts,
    /// Another file, by its name.
    File(&'static str),
    /// A trial write.
    Trial,
}

impl Save {
    /// The words for this save in the message about its failure.
    fn subject(self) -> String {
        let file = match self {
            Save::Store => "raft.redb",
            Save::Losses => "losses.json",
            Save::Mounts => "mounts.json",
            Save::File(name) => name,
            Save::Trial => return "a trial write in the state directory".into(),
        };
        format!("the write of {file}")
    }
}

/// The saves of a node that have not succeeded yet.
#[derive(Default)]
pub(crate) struct Saves {
    failures: Mutex<BTreeMap<Save, String>>,
    /// The number of slow trials since the last quick one.
    slow_trials: Mutex<u32>,
}

impl HealthTopic {
    /// Records the result of a save: its error, or `None` after a success.
    pub fn note_save(&self, save: Save, error: Option<String>) {
        let mut failures = self.saves.failures.lock();
        let had_failures = !failures.is_empty();
        if let Some(error) = error {
            let failure = format!("{} has failed: {error}", save.subject());
            if !had_failures {
                let text = format!("this node cannot save its state, and keeps trying: {failure}");
                self.base.events.warn(Kind::Daemon, text);
            }
            failures.insert(save, failure);
            return;
        }

        failures.remove(&save);
        if had_failures && failures.is_empty() {
            let text = "this node can save its state again";
            self.base.events.inform(Kind::Daemon, text);
        }
    }

    /// Why this node cannot save its state, if it cannot.
    pub fn save_failure(&self) -> Option<String> {
        self.saves.failures.lock().values().next().cloned()
    }

    /// Why this node cannot write the configuration and its votes, if it cannot.
    pub fn store_failure(&self) -> Option<String> {
        self.saves.failures.lock().get(&Save::Store).cloned()
    }

    /// Asks the nodes that count as down but are within reach why they cannot save their state. A
    /// node that has left the cluster for that reason still answers questions.
    pub(crate) async fn save_failures_of_absent(&self, limit: Duration) -> VecMap<NodeId, String> {
        let reached = self.base.cluster.findings().reach.reached;
        let mut absent = Vec::from_iter(&reached - &self.base.config().up());
        absent.retain(|node| *node != self.base.cluster.local());

        let answers = self.base.ask_within::<NodeFacts>(&absent, (), limit).await;
        let failure = |(node, facts): (NodeId, NodeFacts)| Some((node, facts.health.save_failure?));
        answers.into_iter().filter_map(failure).collect()
    }

    /// Makes a trial write, and records its result. This hangs if the system disk does.
    pub async fn try_saving(&self) {
        let mut trial = self.base.host.try_write();
        loop {
            let has_ended = self.await_trial(&mut trial).await;
            if has_ended {
                return;
            }
        }
    }

    /// Waits for a trial, and records its result or that it hangs. Returns whether it has ended.
    async fn await_trial(&self, trial: &mut BoxFuture<'_, io::Result<()>>) -> bool {
        let began = Instant::now();
        let ended = timeout(TRIAL_TIME_MAX, trial).await;
        self.note_trial_time(began.elapsed());
        let Ok(result) = ended else {
            let error = format!("it has not ended within {} s", TRIAL_TIME_MAX.as_secs());
            self.note_save(Save::Trial, Some(error));
            return false;
        };
        self.note_save(Save::Trial, result.err().map(|error| error.to_string()));
        true
    }

    /// Counts the slow trial writes in a row, and raises or withdraws the note about a slow system
    /// disk.
    fn note_trial_time(&self, time: Duration) {
        let mut slow_trials = self.saves.slow_trials.lock();
        *slow_trials = if time < TRIAL_SLOW {
            0
        } else {
            slow_trials.saturating_add(1)
        };

        let is_slow = *slow_trials >= SLOW_TRIALS_MIN;
        let notes = Vec::from_iter(is_slow.then(saves::slow_system_disk));
        self.set_own_notes(ProblemCode::SystemDiskSlow, notes);
    }

    /// Makes a trial write for another node's check.
    pub(crate) async fn answer_trial(&self) -> ProbeReply {
        self.await_trial(&mut self.base.host.try_write()).await;
        ProbeReply {
            working: Vec::new(),
            save_failure: self.save_failure(),
        }
    }

    /// Lets nodes make trial writes: all for a full check, and the other voters before a stop. Only
    /// a stop gets problems back. They name the voters that cannot save, if the remaining ones have
    /// no majority without them.
    pub(crate) async fn probe_saves(self: &Arc<Self>, scope: &ProbeScope) -> Vec<Problem> {
        let config = self.base.config();
        let me = self.base.cluster.local();
        let mut nodes = Vec::from_iter(config.up());
        match scope {
            ProbeScope::All => {}
            ProbeScope::Stop => nodes.retain(|node| *node != me && config.nodes[node].voter),
            // A drained node keeps its vote.
            ProbeScope::Drain(_) => return Vec::new(),
        }

        let mut trials = JoinSet::new();
        for node in nodes {
            trials.spawn(self.clone().save_failure_on(node));
        }
        let mut failures = VecMap::from_iter(trials.join_all().await.into_iter().flatten());

        // The status that follows a check of all nodes has their failures.
        if *scope == ProbeScope::All {
            return Vec::new();
        }

        // A voter that has stepped back counts as down, although its machine seems to work.
        failures.extend(self.save_failures_of_absent(ABSENT_TIME_MAX).await);
        failures.retain(|node, _| config.nodes.get(node).is_some_and(|node| node.voter));
        saves::doubts_about_stop(&config, me, &failures)
    }

    /// Lets a node make a trial write, and returns the node with the reason if it cannot save. No
    /// answer counts as no failure: the node may be stopping too, which says nothing about its
    /// system disk.
    async fn save_failure_on(self: Arc<Self>, node: NodeId) -> Option<(NodeId, String)> {
        let trial = async {
            // A probe without disks asks for a trial write.
            let no_disks = Vec::new();
            let mut replies = self
                .base
                .ask_within::<ProbeReply>(&[node], no_disks, REPLY_TIME_MAX)
                .await;
            let reply = replies.remove(&node)?;
            Some((node, reply.save_failure?))
        };
        tokio::select! {
            biased;
            () = until(|| !self.base.reaches(node)) => None,
            failure = timeout(REPLY_TIME_MAX, trial) => failure.ok()?,
        }
    }

    /// Records why a write of Raft's store keeps failing, or `None` once it has succeeded. A lack
    /// of space gets an event of its own when it begins, changes or ends.
    pub fn note_store_failure(&self, failure: Option<WriteFailure>) {
        let full = failure.as_ref().filter(|failure| failure.lacks_space);
        let lack = full.map(|failure| failure.why.clone());
        let earlier_lack = std::mem::replace(&mut *self.state_lacks_space.lock(), lack.clone());
        if lack != earlier_lack {
            let text = space_text(status::saves::STATE_DIRECTORY, lack.as_deref());
            self.base.events.add(Kind::Space, lack.is_some(), text);
        }
        self.note_save(Save::Store, failure.map(|failure| failure.why));
    }
}
