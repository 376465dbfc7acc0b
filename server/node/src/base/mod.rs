//! What all topics need: the layers, the machine, the clocks, tasks, questions to other nodes, and
//! changes of the configuration.
//!
//! Invariant: every task that a topic starts ends when the node shuts down.

pub(crate) mod clocks;
mod daemon_questions;
mod features;
pub(crate) mod history;
pub(crate) mod host;
pub(crate) mod jobs;
pub(crate) mod notice;
pub(crate) mod peers;
pub(crate) mod questions;
pub(crate) mod space_claims;
pub(crate) mod task_locks;
pub(crate) mod waits;

use crate::base::clocks::Clocks;
use crate::base::history::log::HistoryLog;
use crate::base::host::Host;
use crate::base::peers::{Answerer, Peers, Prober, Stepper};
use crate::base::questions::Reply;
use crate::base::space_claims::SpaceClaims;
use cluster::config::{Applied, Command, Config, Level, NodeInfo};
use cluster::{Cluster, FsId, Incarnation, NodeId, ProposeError, VecMap};
use consensus::raft::Quorum;
use failure::{Context, Failure, Outcome, bail};
use mirror::{Mirror, config_copy};
use parking_lot::Mutex;
use reports::answer::Answer;
use reports::events::EventLog;
use reports::status::facts::BaseFacts;
use reports::status::{self, Build};
use sld::Sld;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The delay between attempts to change the configuration while there is no majority.
pub(crate) const RETRY: Duration = Duration::from_secs(1);

/// How long this node waits to learn of something that another node has just created.
pub(crate) const NEWS_TIME_MAX: Duration = Duration::from_secs(3);

/// The interval between two reports of a command's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How long a command waits until this node is a member.
const MEMBER_TIME_MAX: Duration = Duration::from_secs(20);

/// Finds a node by its name, or else by its number: `4` or `n4`.
pub fn find_node<'a>(config: &'a Config, text: &str) -> Outcome<(NodeId, &'a NodeInfo)> {
    let by_name = config.nodes.iter().find(|(_, node)| node.name == text);
    let by_number = || config.nodes.get_key_value(&node_number(config, text)?);
    let Some((id, node)) = by_name.or_else(by_number) else {
        let names = config.node_names(config.nodes.keys());
        bail!("there is no node {text}; the nodes are: {names}");
    };
    Ok((*id, node))
}

/// Reads a node's number, unless names in this cluster have the same form. Among n1, n2 and n3, the
/// text `n4` means a machine that has left, even if n3 has the number 4.
fn node_number(config: &Config, text: &str) -> Option<NodeId> {
    let prefix = if text.starts_with('n') { "n" } else { "" };
    let parse = |text: &str| text.strip_prefix(prefix)?.parse().ok().map(NodeId);
    let mut names = config.nodes.values().map(|node| &node.name);
    if names.any(|name| parse(name).is_some()) {
        return None;
    }
    parse(text)
}

/// The incarnations of the nodes that are up.
pub(super) type Lives = VecMap<NodeId, Incarnation>;

/// The nodes that are up, each with its incarnation. The result changes whenever a node comes, goes
/// or restarts.
pub(super) fn lives_of(config: &Config) -> Lives {
    config
        .nodes
        .iter()
        .filter(|(_, node)| node.up)
        .map(|(id, node)| (*id, node.incarnation))
        .collect()
}

/// Returns the Raft leader and the voter sets that currently need a majority.
pub type Deciders = Arc<dyn Fn() -> (Option<NodeId>, Vec<Quorum>) + Send + Sync>;

/// Takes the answers for the client of a command.
pub type Answers = mpsc::Sender<Answer>;

/// The layers of a node, and the means by which its topics reach the cluster.
pub struct NodeBase {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) mirror: Arc<Mirror>,
    pub(crate) sld: Arc<Sld>,
    pub(crate) locks: Arc<sld::Locks>,
    pub(crate) notices: Arc<sld::Notices>,
    pub(crate) feeds: Arc<sld::Feeds>,
    pub(crate) peers: OnceLock<Arc<Peers>>,
    pub(crate) events: Arc<EventLog>,
    pub(crate) deciders: Deciders,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) clocks: Clocks,
    pub(crate) space_claims: Arc<SpaceClaims>,
    /// The name in this node's identity.
    pub name: OnceLock<String>,
    history: Mutex<HistoryLog>,
    was_member: AtomicBool,
    /// The paths of this node's disks, by their identities.
    paths: Mutex<BTreeMap<[u8; 16], String>>,
    tasks: Mutex<JoinSet<()>>,
}

/// The layers, after they have started.
pub(crate) struct Layers {
    pub cluster: Arc<dyn Cluster>,
    pub mirror: Arc<Mirror>,
    pub sld: Arc<Sld>,
    pub locks: Arc<sld::Locks>,
    pub notices: Arc<sld::Notices>,
}

impl NodeBase {
    pub(crate) fn new(
        layers: Layers,
        deciders: Deciders,
        host: Arc<dyn Host>,
        paths: BTreeMap<[u8; 16], String>,
    ) -> Arc<NodeBase> {
        Arc::new(NodeBase {
            feeds: sld::Feeds::new(layers.cluster.clone(), wall_clock(host.clone())),
            cluster: layers.cluster,
            mirror: layers.mirror,
            sld: layers.sld,
            locks: layers.locks,
            notices: layers.notices,
            peers: OnceLock::new(),
            events: Arc::new(EventLog::new(wall_clock(host.clone()).into())),
            deciders,
            clocks: Clocks::load(&*host),
            space_claims: Arc::new(SpaceClaims::new()),
            host,
            name: OnceLock::new(),
            history: Mutex::default(),
            was_member: AtomicBool::new(false),
            paths: Mutex::new(paths),
            tasks: Mutex::default(),
        })
    }

    /// Starts the tasks that raise the feature level, and that advance and share the timers.
    pub(crate) fn keep_up(self: &Arc<Self>) {
        self.spawn(self.clone().raise_level_soon());
        self.spawn(self.clone().keep_time());
        self.spawn(self.clone().share_timers());
    }

    /// Runs a task until it ends, or the node stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        // Reap finished tasks, so that the set stays small.
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// This machine's own clock, in nanoseconds since 1970. It may be wrong, and may jump.
    /// Schedules and expiries use [`NodeBase::date_s`] instead.
    pub fn wall_clock(&self) -> u64 {
        self.host.wall_ns()
    }

    /// This machine's own clock, in milliseconds since 1970.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.host.wall_ns() / 1_000_000
    }

    /// This node's handle for membership and messaging.
    pub fn cluster(&self) -> &Arc<dyn Cluster> {
        &self.cluster
    }

    /// The event log.
    pub fn events(&self) -> &Arc<EventLog> {
        &self.events
    }

    /// The mirror layer.
    pub fn mirror(&self) -> &Arc<Mirror> {
        &self.mirror
    }

    /// The shared disk.
    pub fn sld(&self) -> &Arc<Sld> {
        &self.sld
    }

    /// The leader of Raft, if this node knows one.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let (leader, _quorums) = (self.deciders)();
        leader
    }

    /// The newest configuration that this node knows.
    pub fn config(&self) -> Arc<Config> {
        self.cluster.view().borrow().config.clone()
    }

    /// Waits until this node is a member. Before that, it may know an old configuration.
    pub async fn until_member(&self) -> Outcome<()> {
        let mut views = self.cluster.view();
        match tokio::time::timeout(MEMBER_TIME_MAX, views.wait_for(|view| view.member)).await {
            Ok(is_member) => is_member
                .map(drop)
                .context(|| "the daemon is stopping".into()),
            Err(_) => Err(Failure::new(
                "this node cannot reach the majority of its cluster; see 'pulsar status', or \
                 'pulsar recover' if most nodes are lost",
            )),
        }
    }

    /// Asks all nodes that are up, including this one. Returns each node's name with its reply, or
    /// with `None` if it gave none, in the order of the nodes' ids.
    pub(crate) async fn ask_all<R: Reply>(&self, about: R::About) -> Vec<(String, Option<R>)> {
        let config = self.config();
        let nodes: Vec<NodeId> = config.up().into_iter().collect();
        let mut replies = self.ask(&nodes, about).await;
        nodes
            .iter()
            .map(|node| (status::node_name(&config, *node), replies.remove(node)))
            .collect()
    }

    /// Asks some nodes. Omits those that do not reply.
    pub(crate) async fn ask<R: Reply>(
        &self,
        nodes: &[NodeId],
        about: R::About,
    ) -> VecMap<NodeId, R> {
        self.ask_within(nodes, about, NEWS_TIME_MAX).await
    }

    /// Asks some nodes the question that belongs to the reply `R`. Omits those that give no
    /// readable reply within `limit`.
    pub(crate) async fn ask_within<R: Reply>(
        &self,
        nodes: &[NodeId],
        about: R::About,
        limit: Duration,
    ) -> VecMap<NodeId, R> {
        let Some(peers) = self.peers.get() else {
            return VecMap::new();
        };

        let question = R::question(about);
        let envelopes = peers.ask(nodes, &question, limit).await.into_iter();
        envelopes
            .filter_map(|(node, fields)| Some((node, R::open(fields)?)))
            .collect()
    }

    /// Proposes a command, and waits until the disks carry its result. Only then may a user hear of
    /// it.
    pub async fn propose(&self, command: Command) -> Outcome<Applied> {
        // A refusal waits for the disks too: it may answer the repetition of a command that has
        // taken effect.
        let applied = self.commit(command).await;
        self.mirror.until_config_is_on_disks().await;
        applied
    }

    /// Proposes a command, and waits for a majority if there is none. The disks may still lack its
    /// result.
    pub(crate) async fn commit(&self, command: Command) -> Outcome<Applied> {
        // An older program may still run in such a cluster, and would stop at today's commands.
        while self.config().level < Level::FLOOR {
            tokio::time::sleep(RETRY).await;
        }

        loop {
            match self.cluster.propose(command.clone()).await {
                Ok(Applied::Refused(why)) | Err(ProposeError::Refused(why)) => {
                    return Err(Failure::new(why));
                }
                Ok(applied) => return Ok(applied),
                Err(ProposeError::Unavailable) => tokio::time::sleep(RETRY).await,
            }
        }
    }

    /// Whether all responding disks of this node have space for a copy of a configuration.
    pub(crate) async fn has_space_for(&self, config: &Config) -> bool {
        for device in self.mirror.devices() {
            let answer =
                tokio::time::timeout(RETRY, config_copy::has_space(&*device, config)).await;
            let is_full = answer.is_ok_and(|has_space| !has_space);
            if is_full {
                return false;
            }
        }
        true
    }

    /// The identities and the paths of this node's disks that belong to the cluster.
    pub fn disk_paths(&self) -> BTreeMap<[u8; 16], String> {
        let config = self.config();
        let mut paths = self.paths.lock().clone();
        paths.retain(|uuid, _| config.disks.values().any(|disk| disk.uuid == *uuid));
        paths
    }

    /// Ends all tasks.
    pub(crate) fn abort_tasks(&self) {
        self.tasks.lock().abort_all();
    }

    /// The handle with which this node sends notices of changes to the other nodes.
    pub fn notices(&self) -> Arc<sld::Notices> {
        self.notices.clone()
    }

    /// The file locks of the cluster, and the id under which this node takes them.
    pub fn locks(&self) -> (Arc<sld::Locks>, NodeId) {
        (self.locks.clone(), self.cluster.local())
    }

    /// Records that this daemon has become a member.
    pub(crate) fn note_membership(&self) {
        self.was_member.store(true, Ordering::Relaxed);
    }

    /// Whether this daemon has ever been a member.
    pub(crate) fn was_member(&self) -> bool {
        self.was_member.load(Ordering::Relaxed)
    }

    /// The path of one of this node's disks.
    pub(crate) fn path_of_disk(&self, uuid: &[u8; 16]) -> Option<String> {
        self.paths.lock().get(uuid).cloned()
    }

    pub(crate) fn set_path_of_disk(&self, uuid: [u8; 16], path: String) {
        self.paths.lock().insert(uuid, path);
    }

    /// Begins to answer the questions of other nodes.
    pub(crate) fn listen(&self, answer: Answerer, step: Stepper, probe: Prober) {
        let peers = Peers::start(&*self.cluster, answer, step, probe);
        let _ = self.peers.set(peers);
    }

    /// The facts about this node's program, its clock and its links.
    pub(crate) fn facts(&self) -> BaseFacts {
        BaseFacts {
            level: self.host.level(),
            build: Build {
                version: Some(env!("CARGO_PKG_VERSION").into()),
                commit: Some(self.host.commit().into()),
            },
            findings: self.cluster.findings(),
            clock_s: self.own_clock_s(),
        }
    }
}

/// Runs work in a task of its own, so that it does not stop halfway if the client disconnects.
pub async fn in_full<T: Send + 'static>(
    work: impl Future<Output = Outcome<T>> + Send + 'static,
) -> Outcome<T> {
    match tokio::spawn(work).await {
        Ok(outcome) => outcome,
        Err(error) if error.is_cancelled() => Err(Failure::new(
            "pulsard has stopped before this command ended; start it, and run the command again",
        )),
        Err(_) => Err(Failure::new(
            "pulsard failed while it carried out this command; see its log",
        )),
    }
}

/// Returns a function that sends a client the progress of a command: a text, the amount done, and
/// the total. It never waits, so a slow client misses steps.
pub(crate) fn tell(answers: &Answers) -> impl FnMut(&str, u64, u64) + Send {
    |text, done, total| {
        let _ = answers.try_send(Answer::Progress {
            text: text.into(),
            done,
            total,
        });
    }
}

/// Runs silent work, and regularly sends its client a text. A client gives up on a silent daemon.
pub(crate) async fn with_progress<T>(
    answers: &Answers,
    text: impl Fn() -> String,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            return result;
        }
        tell(answers)(&text(), 0, 0);
    }
}

pub(crate) fn find_fs(config: &Config, name: &str) -> Outcome<FsId> {
    let found = config.fs_named(name).map(|(fs, _)| fs);
    found.ok_or_else(|| {
        Failure::new(format!(
            "there is no file system {name}; 'pulsar fs list' shows them"
        ))
    })
}

fn wall_clock(host: Arc<dyn Host>) -> sld::shell::WallClock {
    Box::new(move || host.wall_ns())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of the node that a text means, among nodes with the numbers 1, 2 and so on.
    fn number(names: &[&str], text: &str) -> Option<u32> {
        let mut config = Config::default();
        for (number, name) in (1..).zip(names) {
            let node = NodeInfo {
                name: (*name).into(),
                ..NodeInfo::default()
            };
            config.nodes.insert(NodeId(number), node);
        }
        find_node(&config, text).ok().map(|(id, _)| id.0)
    }

    #[test]
    fn a_name_beats_a_number() {
        assert_eq!(number(&["n2", "n1"], "n1"), Some(2));
        assert_eq!(number(&["2", "1"], "1"), Some(2));
        assert_eq!(number(&["n2", "n1"], "1"), Some(1));
        assert_eq!(number(&["north", "south"], "n2"), Some(2));
    }

    #[test]
    fn a_missing_name_is_no_number() {
        assert_eq!(number(&["n2", "n3"], "n1"), None);
        assert_eq!(number(&["2", "3"], "1"), None);
    }
}
