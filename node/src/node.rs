//! A node's state, and what all its parts need: the layers, questions to other nodes, and changes
//! of the configuration.
//!
//! Invariant: every task that the node starts ends when the node shuts down.

use crate::clocks::Clocks;
use crate::collector::Collector;
use crate::contacts::Targets;
use crate::disks::idle::Activities;
use crate::healing::Healer;
use crate::history::HistoryLog;
use crate::host::Host;
use crate::loss_record::LossRecord;
use crate::outlook::Outlook;
use crate::peers::{Peers, ServicesAnswerer};
use crate::questions::{AlertsReply, Reply, ServicesReply};
use crate::saves::{Save, Saves};
use crate::snapshots::holds::Holds;
use crate::stalls::Stalls;
use cluster::config::{Applied, Command, Config, Level};
use cluster::{Cluster, DiskId, FsId, NodeId, ProposeError, VecMap, watch};
use consensus::raft::Quorum;
use consensus::shell::WriteFailure;
use failure::{Context, Failure, Outcome};
use fs::FileSystem;
use mirror::Mirror;
use parking_lot::Mutex;
use reports::answer::Answer;
use reports::downtimes::Downtime;
use reports::events::{EventLog, Kind, space_text};
use reports::inventory::Inventory;
use reports::status::{self, MountInfo};
use sld::Sld;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{OnceCell, mpsc};
use tokio::task::JoinSet;

/// Returns the Raft leader and the voter sets that currently need a majority.
pub type Deciders = Arc<dyn Fn() -> (Option<NodeId>, Vec<Quorum>) + Send + Sync>;

/// Takes the answers for the client of a command.
pub type Answers = mpsc::Sender<Answer>;

/// A node with all its layers.
pub struct Node {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) mirror: Arc<Mirror>,
    pub(crate) sld: Arc<Sld>,
    pub(crate) locks: Arc<sld::Locks>,
    pub(crate) notices: Arc<sld::Notices>,
    pub(crate) feeds: Arc<sld::Feeds>,
    pub(crate) peers: OnceLock<Arc<Peers>>,
    pub(crate) events: Arc<EventLog>,
    pub(crate) history: Mutex<HistoryLog>,
    pub(crate) deciders: Deciders,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) clocks: Clocks,
    /// Whether this daemon has ever been a member.
    pub(crate) was_member: AtomicBool,
    pub(crate) disk_errors: Mutex<Vec<(String, Failure)>>,
    /// Why this node's own state cannot be written at the moment.
    pub(crate) state_lacks_space: Mutex<Option<String>>,
    /// The saves whose last attempt has failed.
    pub(crate) saves: Saves,
    /// The problems of the mounts that the daemon has failed to restore, by their directories.
    pub(crate) dead_mounts: Mutex<BTreeMap<String, status::Problem>>,
    /// The notes that the daemon raises about itself, by their codes.
    pub(crate) own_notes: Mutex<BTreeMap<status::ProblemCode, Vec<status::Problem>>>,
    /// The last error of each automatic repair that has failed repeatedly on this node.
    pub(crate) repair_errors: Mutex<VecMap<FsId, String>>,
    /// The schedules whose directories this node has found unfit for a snapshot.
    pub(crate) refused_schedules: Mutex<Vec<reports::snapshots::RefusedSchedule>>,
    /// The copies that this node wants to drop, while it is the leader.
    pub(crate) pending_drops: Mutex<Vec<status::PendingDrop>>,
    /// The number of regions that it has checked for such drops.
    pub(crate) checked_regions: Arc<AtomicU64>,
    /// Whether this node is shutting down while programs may still write to its mounts.
    pub(crate) ending: watch::Sender<bool>,
    /// File systems that are open or being opened. Opening one waits until all blocks that it needs
    /// can be reached.
    pub(crate) open: Mutex<VecMap<FsId, Arc<OnceCell<Arc<FileSystem>>>>>,
    pub(crate) collector: Arc<Collector>,
    pub(crate) losses: LossRecord,
    pub(crate) stalls: Stalls,
    pub(crate) hardware: Mutex<status::Hardware>,
    pub(crate) inventory: Mutex<Inventory>,
    pub(crate) activities: Mutex<Activities>,
    pub(crate) downtimes: Mutex<Vec<Downtime>>,
    pub(crate) contacts: Mutex<Targets>,
    pub(crate) runs: Mutex<Vec<std::sync::Weak<crate::runs::OwnRun>>>,
    /// The last incarnation of each other node that has announced a restart.
    pub(crate) restarting: Mutex<VecMap<NodeId, cluster::Incarnation>>,
    pub(crate) healer: Healer,
    pub(crate) holds: Arc<Holds>,
    pub(crate) outlook: Arc<Outlook>,
    /// The interval of the scrubs, if they have a schedule.
    pub(crate) scrub_every_s: OnceLock<u64>,
    /// The address of the status page, once the daemon serves it.
    pub(crate) page: OnceLock<String>,
    /// The name in this node's identity.
    pub name: OnceLock<String>,
    /// The disks that this node has, by their identities. `None` for a disk that is about to be
    /// opened.
    pub(crate) own: Mutex<BTreeMap<[u8; 16], Option<DiskId>>>,
    /// The classes that commands have named for new disks, until the cluster has them.
    pub(crate) intended_classes: Mutex<BTreeMap<[u8; 16], cluster::config::Class>>,
    /// The paths of this node's disks.
    pub(crate) paths: Mutex<BTreeMap<[u8; 16], String>>,
    /// Says whether this node has any mount.
    pub(crate) has_mounts: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Lists the mounts on this node.
    pub(crate) mounted: OnceLock<Box<dyn Fn() -> Vec<MountInfo> + Send + Sync>>,
    pub(crate) mount_promises: Arc<crate::admin::MountPromises>,
    pub(crate) tasks: Mutex<JoinSet<()>>,
}

/// The delay between attempts to change the configuration while there is no majority.
pub(crate) const RETRY: Duration = Duration::from_secs(1);
/// How long this node waits to learn of something that another node has just created.
pub(crate) const NEWS_TIME_MAX: Duration = Duration::from_secs(3);
/// How long a command waits until this node is a member.
const MEMBER_TIME_MAX: Duration = Duration::from_secs(20);
/// The longest time that the kernel may cache a reply.
const LIFETIME_MAX: Duration = Duration::from_secs(1);

impl Node {
    /// Runs a task until it ends, or the node stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        // Reap finished tasks, so that the set stays small.
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// This machine's own clock, in nanoseconds since 1970. It may be wrong, and may jump.
    /// Schedules and expiries use [`Node::date_s`] instead.
    pub fn wall_clock(&self) -> u64 {
        self.host.wall_ns()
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

    /// The newest configuration that this node knows.
    pub fn config(&self) -> Arc<Config> {
        self.cluster.view().borrow().config.clone()
    }

    /// Records the error that the store gets while it repeats a write, or the end of that.
    pub fn note_store_failure(&self, failure: Option<WriteFailure>) {
        let full = failure.as_ref().filter(|failure| failure.lacks_space);
        let lack = full.map(|failure| failure.why.clone());
        let earlier_lack = std::mem::replace(&mut *self.state_lacks_space.lock(), lack.clone());
        if lack != earlier_lack {
            let text = space_text(status::saves::STATE_DIRECTORY, lack.as_deref());
            self.events.add(Kind::Space, lack.is_some(), text);
        }
        self.note_save(Save::Store, failure.map(|failure| failure.why));
    }

    /// Sets or clears the problem of a mount that the daemon has failed to restore.
    pub fn note_dead_mount(&self, dir: String, problem: Option<status::Problem>) {
        let mut dead_mounts = self.dead_mounts.lock();
        match problem {
            Some(problem) => dead_mounts.insert(dir, problem),
            None => dead_mounts.remove(&dir),
        };
    }

    /// Replaces this daemon's notes with one code. The status of each node shows them.
    pub fn set_own_notes(&self, code: status::ProblemCode, notes: Vec<status::Problem>) {
        self.own_notes.lock().insert(code, notes);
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

    /// Records the address of the status page.
    pub fn set_page(&self, address: String) {
        let _ = self.page.set(address);
    }

    /// Sets the function that lists this node's mounts.
    pub fn set_mounted(&self, mounted: impl Fn() -> Vec<MountInfo> + Send + Sync + 'static) {
        let _ = self.mounted.set(Box::new(mounted));
    }

    /// Sets the function that says whether this node has any mount. The node calls it each second,
    /// so it must be cheaper than the list.
    pub fn set_has_mounts(&self, has_mounts: impl Fn() -> bool + Send + Sync + 'static) {
        let _ = self.has_mounts.set(Box::new(has_mounts));
    }

    /// Sends notices of changes to the other nodes.
    pub fn notices(&self) -> Arc<sld::Notices> {
        self.notices.clone()
    }

    /// The file locks of the cluster, and the id under which this node takes them.
    pub fn locks(&self) -> (Arc<sld::Locks>, NodeId) {
        (self.locks.clone(), self.cluster.local())
    }

    /// How long the kernel may cache a reply that is sent now. Never longer than the node lease.
    pub fn lifetime(&self) -> Arc<dyn Fn() -> Duration + Send + Sync> {
        let cluster = self.cluster.clone();
        Arc::new(move || cluster.lease_until().since(cluster.now()).min(LIFETIME_MAX))
    }

    /// Asks all nodes that are up, including this one. The replies have the nodes' names and order.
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
            .filter_map(|(node, fields)| Some((node, serde_json::from_value(fields.into()).ok()?)))
            .collect()
    }

    /// Asks the services of a node. `None` if they give no answer.
    pub async fn ask_services(
        &self,
        node: NodeId,
        question: serde_json::Value,
    ) -> Option<serde_json::Value> {
        self.ask::<ServicesReply>(&[node], question)
            .await
            .remove(&node)?
            .services
    }

    /// Sets the function that answers [`Node::ask_services`] on this node.
    pub fn answer_for_services(&self, answer: ServicesAnswerer) {
        if let Some(peers) = self.peers.get() {
            peers.answer_for_services(answer);
        }
    }

    /// Lets the daemons of some nodes try the target of a replication. Omits those that give no
    /// answer.
    pub async fn ask_for_target(
        &self,
        nodes: &[NodeId],
        question: serde_json::Value,
        limit: Duration,
    ) -> VecMap<NodeId, serde_json::Value> {
        let replies = self
            .ask_within::<crate::questions::TargetReply>(nodes, question, limit)
            .await;
        replies
            .into_iter()
            .filter_map(|(node, reply)| Some((node, reply.target?)))
            .collect()
    }

    /// Sets the function that answers [`Node::ask_for_target`] on this node.
    pub fn answer_for_targets(&self, answer: ServicesAnswerer) {
        if let Some(peers) = self.peers.get() {
            peers.answer_for_targets(answer);
        }
    }

    /// Asks the daemons of some nodes about their alerts. Omits those that give no answer.
    pub async fn ask_about_alerts(
        &self,
        nodes: &[NodeId],
        question: serde_json::Value,
        limit: Duration,
    ) -> VecMap<NodeId, serde_json::Value> {
        let replies = self.ask_within::<AlertsReply>(nodes, question, limit).await;
        replies
            .into_iter()
            .filter_map(|(node, reply)| Some((node, reply.alerts?)))
            .collect()
    }

    /// Sets the function that answers [`Node::ask_about_alerts`] on this node.
    pub fn answer_for_alerts(&self, answer: ServicesAnswerer) {
        if let Some(peers) = self.peers.get() {
            peers.answer_for_alerts(answer);
        }
    }

    /// This node's collector of leaked blocks.
    pub fn collector(&self) -> &Arc<Collector> {
        &self.collector
    }

    /// Proposes a command, and waits until the disks carry its result. Only then may a user hear of
    /// it.
    pub async fn propose(&self, command: Command) -> Outcome<Applied> {
        // A refusal may answer the repetition of a command that has taken effect.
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
}

/// Runs work that must not stop halfway if the client disconnects.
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

/// Reports progress to a client. A slow client may miss steps, but not the end.
pub(crate) fn tell(answers: &Answers) -> impl FnMut(&str, u64, u64) + Send {
    |text, done, total| {
        let _ = answers.try_send(Answer::Progress {
            text: text.into(),
            done,
            total,
        });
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
