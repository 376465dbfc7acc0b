//! Brings a cluster that an older release has stored to [`Level::FLOOR`], before it serves.
//!
//! The migration is a series of commands in the log, so it continues after any crash. It needs only
//! a majority. The commands stop an older program that returns later.
//!
//! Invariants:
//! - A node that hears an older program raises nothing and ends, so that cluster keeps working.
//! - The nodes that have shown their programs can elect a leader after the rise.
//!
//! Excludes: that no node becomes a member below the floor (`consensus`), and the next level
//! (`base::features`).

use crate::base::peers::{Wire, encode};
use crate::base::questions::{ProgramLevel, Question};
use crate::members::MemberTopic;
use cluster::config::Level;
use cluster::{Channel, Config, Message, NodeId, Peer, Receiver, Transport, VecMap};
use failure::{Failure, Outcome};
use parking_lot::Mutex;
use reports::status::facts::NodeFacts;
use std::sync::Arc;
use std::time::Duration;

/// The pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(100);
/// How many rounds a running node gets to answer one that has not started yet.
const FIRST_ROUNDS: u32 = 30;
/// How long a round waits for a silent node.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
/// The unit tells systemd not to start the daemon again after this exit code.
const EXIT_REFUSED: u8 = 78;

/// The programs of the nodes that have answered.
type Programs = VecMap<NodeId, ProgramLevel>;

/// Fails if a node runs a program below [`Level::FLOOR`]. The error has the exit code that keeps
/// systemd from starting the daemon again.
fn refuse_older(config: &Config, programs: &Programs) -> Outcome<()> {
    let is_older = |node: &&NodeId| programs[*node].level < Level::FLOOR;
    let older = config.node_names(programs.keys().filter(is_older));
    if older.is_empty() {
        return Ok(());
    }

    let text = format!(
        "a release older than 1.0.0-rc.4 runs on {older}, and this version cannot work beside it. \
         Either upgrade all nodes to 1.0.0-rc.4 first, or upgrade with all nodes stopped. Until \
         then, this node can run its previous version"
    );
    Err(Failure::new(text).code(EXIT_REFUSED))
}

/// Collects the answers to a node that has not started yet.
#[derive(Default)]
struct Answers {
    programs: Mutex<Programs>,
}

impl Receiver for Answers {
    /// Notes the level of the sender's program, and ignores all other messages.
    fn receive(&self, from: Peer, message: Message) {
        if let Ok(Wire::Facts { facts, .. }) = serde_json::from_slice(&message.head)
            && let Ok(program) = serde_json::from_value(facts.into())
        {
            self.programs.lock().insert(from.node, program);
        }
    }

    fn session_ended(&self, _: NodeId) {}
}

/// Asks the other nodes of a stored configuration which feature level their programs have, before
/// this node starts. It waits only a few seconds for silent nodes.
///
/// # Errors
/// If one of them is older than the last release.
pub async fn check_programs(transport: &dyn Transport, config: &Config) -> Outcome<()> {
    let answers = Arc::new(Answers::default());
    transport.register(Channel::Admin, answers.clone());
    let question = encode(&Wire::Question {
        id: 0,
        question: Question::Facts,
    });

    let mut silent = Vec::from_iter(config.nodes.keys().copied());
    silent.retain(|node| *node != transport.local());
    for _ in 0..FIRST_ROUNDS {
        if silent.is_empty() {
            break;
        }
        for node in &silent {
            transport.send(*node, Channel::Admin, question.clone());
        }
        tokio::time::sleep(PAUSE).await;

        let programs = answers.programs.lock();
        refuse_older(config, &programs)?;
        silent.retain(|node| !programs.contains_key(node));
    }
    Ok(())
}

impl MemberTopic {
    /// Returns once the cluster has reached [`Level::FLOOR`], the lowest feature level at which
    /// this program serves. This node raises the level itself when it may.
    ///
    /// # Errors
    /// If an older program answers before that.
    pub async fn reach_floor(&self) -> Outcome<()> {
        while self.base.config().level < Level::FLOOR {
            let nodes = Vec::from_iter(self.base.config().nodes.keys().copied());
            let programs = self.base.ask_within(&nodes, (), ANSWER_TIME_MAX).await;

            // An older program that returns after the rise ends by itself.
            let config = self.base.config();
            if config.level >= Level::FLOOR {
                break;
            }
            refuse_older(&config, &programs)?;

            if self.may_raise(&config, &programs).await {
                self.raise_to_floor().await;
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Whether this node may raise the cluster's level now. `programs` has the nodes that have
    /// answered. The leader may once a majority has answered. Another node may only in place of a
    /// leader of the last release.
    async fn may_raise(&self, config: &Config, programs: &Programs) -> bool {
        let me = self.base.cluster.local();
        let has_answered = |node| node == me || programs.contains_key(&node);
        let (Some(leader), quorums) = (self.base.deciders)() else {
            return false;
        };
        if leader == me {
            let is_majority = quorums.iter().all(|quorum| quorum.decides(has_answered));
            return is_majority && !quorums.is_empty();
        }

        // Window rc.4: its leader raises no level while a node is down, and this node stays down
        // until the rise. That leader declares silent members dead, so all others can answer.
        let leader_level = programs.get(&leader).map(|program| program.level);
        if leader_level != Some(Level::FLOOR) || !config.up().into_iter().all(has_answered) {
            return false;
        }

        // This node must have caught up with the leader. Otherwise the cluster may have risen long
        // ago, and a late command would repeat its side effects.
        let facts = self.base.ask::<NodeFacts>(&[leader], ()).await;
        let leader_digest = facts
            .get(&leader)
            .and_then(|facts| facts.base.findings.digest);
        leader_digest.is_some_and(|digest| digest.index <= self.base.cluster.position())
    }

    /// Raises the cluster's level step by step to [`Level::FLOOR`]. It ends early if a command
    /// fails, and the caller then asks again who runs.
    async fn raise_to_floor(&self) {
        loop {
            let config = self.base.config();
            if config.level >= Level::FLOOR {
                return;
            }

            tracing::info!("upgrading the cluster from {:?}", config.level);
            if let Err(why) = self.base.cluster.propose(config.raise()).await {
                tracing::warn!("the upgrade of the cluster must wait: {why}");
                return;
            }
        }
    }
}
