//! Lets several machines shut down without stranding each other, and carries out `pulsar shutdown`.
//!
//! A daemon whose machine shuts down first serves its own programs until systemd has stopped them,
//! and ends their writes. It then keeps its vote and its disks while `rule` says that others need
//! them. The daemons exchange [`ShutdownReport`]s for that.
//!
//! Invariants:
//! - Each wait has a limit, and a daemon that stops without its machine waits for nobody.
//! - If the quorum ends, no node closes its disks before all that leave with it have flushed. The
//!   leader declares none of them dead, so all copies stay current.
//! - Only an order from the command's own node switches a machine off. No other passes it on.
//!
//! Excludes: the steps of the daemon's stop (`life::stop`).

mod programs;
mod rule;

use super::Commands;
use crate::process::is_started_by_systemd;
use crate::settings::CONFIG_FILE;
use cluster::config::{Level, Life};
use cluster::{Config, NodeId, VecMap, VecSet};
use failure::{Outcome, bail};
use parking_lot::Mutex;
use reports::events::Kind;
use rule::{Presence, Scene, Verdict};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use services::shell::{has_systemd, is_shutting_down, systemctl};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

/// The pause between two exchanges of reports.
const EXCHANGE_PAUSE: Duration = Duration::from_millis(500);
/// How long a node may take for its report.
const REPORT_TIME_MAX: Duration = Duration::from_secs(2);
/// How long a node may take to accept the order.
const ORDER_TIME_MAX: Duration = Duration::from_secs(5);
/// A node that has had no lease for this long is of no use to the others. An election is shorter.
const LEASELESS_TIME_MAX: Duration = Duration::from_secs(15);
/// How long a daemon waits for programs that are being stopped. systemd cuts the power after 30
/// minutes.
const ENDING_TIME_MAX: Duration = Duration::from_mins(25);
/// How long the disks stay open for the last flushes of the other nodes.
const LAST_FLUSH_TIME_MAX: Duration = Duration::from_secs(30);

/// How far a node has got with its stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ShutdownStage {
    #[default]
    Running,
    /// Its programs may still write.
    Ending,
    /// Their changes are durable, and only its background tasks still run.
    Quiet,
    /// It needs no other node any more.
    Flushed,
}

/// What a node tells the others about its stop.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct ShutdownReport {
    node: NodeId,
    stage: ShutdownStage,
    has_mounts: bool,
    /// The nodes that end the quorum together, once the sender has decided to leave as one of them.
    companions: Vec<NodeId>,
}

/// A question to another daemon.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ShutdownQuestion {
    /// Take this report, and answer with your own.
    Exchange(ShutdownReport),
    /// Shut down, and answer with [`OrderAccepted`].
    Order,
}

/// The answer to the order.
#[derive(Debug, Serialize, Deserialize)]
struct OrderAccepted {
    /// Whether the machine goes off. Otherwise only the daemon stops.
    powers_off: bool,
}

/// The last report of another node.
struct Sighting {
    life: Life,
    at: Instant,
    stage: ShutdownStage,
}

/// This node's part in a shutdown.
#[derive(Default)]
pub(crate) struct Shutdown {
    /// Whether `pulsar shutdown` has reached this node.
    is_ordered: AtomicBool,
    /// Whether that command ran on this node.
    is_commanding: AtomicBool,
    began: OnceLock<Instant>,
    stage: Mutex<ShutdownStage>,
    companions: Mutex<Vec<NodeId>>,
    sightings: Mutex<VecMap<NodeId, Sighting>>,
    /// Wakes the stop when another node has reached a further stage.
    news: Notify,
    /// What the stop waits for, as a part of a sentence.
    wait: Mutex<Option<String>>,
}

impl Shutdown {
    /// Tells the nodes that ask from now on that this one will not stay.
    pub(crate) fn begin(&self) {
        self.began.get_or_init(Instant::now);
        self.reach(ShutdownStage::Ending);
    }

    fn elapsed(&self) -> Duration {
        self.began.get().map_or(Duration::ZERO, Instant::elapsed)
    }

    /// When one of these nodes has last said that its programs are being stopped.
    fn last_seen_ending(&self, nodes: &VecSet<NodeId>) -> Option<Instant> {
        let sightings = self.sightings.lock();
        let seen = nodes.iter().filter_map(|node| sightings.get(node));
        let ending = seen.filter(|sighting| sighting.stage == ShutdownStage::Ending);
        ending.map(|sighting| sighting.at).max()
    }

    /// Says for whom the stop waits, if it does.
    pub(crate) fn wait(&self) -> Option<String> {
        self.wait.lock().clone()
    }

    fn reach(&self, stage: ShutdownStage) {
        let mut own = self.stage.lock();
        *own = stage.max(*own);
    }

    /// Returns when there is news, or when the next exchange is due.
    async fn pause(&self) {
        let _ = timeout(EXCHANGE_PAUSE, self.news.notified()).await;
    }
}

/// Whether systemd runs this daemon, and shuts the machine down.
async fn is_machine_going_down() -> bool {
    is_started_by_systemd() && spawn_blocking(is_shutting_down).await.unwrap_or(false)
}

impl Commands {
    /// Begins to answer the daemons that shut down, and the command.
    pub(crate) fn answer_for_shutdowns(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.node
            .base
            .answer_for_shutdowns(Arc::new(move |question| {
                let this = weak.upgrade();
                Box::pin(async move { this?.answer_about_shutdown(question).await })
            }));
    }

    async fn answer_about_shutdown(self: Arc<Self>, question: Value) -> Option<Value> {
        match serde_json::from_value(question).ok()? {
            ShutdownQuestion::Order => Some(json!(self.accept_order())),
            ShutdownQuestion::Exchange(theirs) => {
                self.take_report(&theirs);

                // systemd signals the daemon only after the units that are ordered after it.
                let mut own = self.own_report();
                if own.stage == ShutdownStage::Running && is_machine_going_down().await {
                    own.stage = ShutdownStage::Ending;
                }
                Some(json!(own))
            }
        }
    }

    /// Carries out `pulsar shutdown`. Returns when all nodes that answer have begun.
    pub(crate) async fn shut_cluster_down(self: &Arc<Self>) -> Outcome<String> {
        let config = self.node.config();
        if config.level < Level::GUARDS {
            bail!(
                "this needs a version newer than 1.0.0-rc.4 on all nodes; shut each machine down \
                 after you have unmounted on all of them"
            );
        }

        // The others give up their services at once, and none may move here meanwhile.
        self.services.begin_close();
        self.shutdown.is_commanding.store(true, Ordering::Relaxed);

        // A node that counts as down may be starting, so it gets the order too.
        let me = self.node.cluster().local();
        let others = Vec::from_iter(config.nodes.keys().copied().filter(|node| *node != me));
        let order = json!(ShutdownQuestion::Order);
        let base = &self.node.base;
        let mut answers = VecMap::<NodeId, OrderAccepted>::new();
        for (node, answer) in base
            .ask_about_shutdown(&others, order, ORDER_TIME_MAX)
            .await
        {
            if let Ok(accepted) = serde_json::from_value(answer) {
                answers.insert(node, accepted);
            }
        }
        answers.insert(me, self.accept_order());

        let mut lines = Vec::new();
        let mut has_missed_one = false;
        for (node, info) in &config.nodes {
            let fate = match answers.get(node) {
                Some(accepted) if accepted.powers_off => "powers off",
                Some(_) => "stops its daemon, and the machine stays on",
                None if info.up => "does not answer, so shut it down by hand",
                None => "is down",
            };
            has_missed_one |= info.up && !answers.contains_key(node);
            lines.push(format!("{} {fate}", info.name));
        }

        let text = lines.join("\n");
        if has_missed_one {
            bail!("not all nodes have got the order:\n{text}");
        }
        Ok(text)
    }

    fn accept_order(self: &Arc<Self>) -> OrderAccepted {
        // A node with other settings, such as one of `pulsar dev`, is a guest on its machine.
        let powers_off =
            is_started_by_systemd() && has_systemd() && self.config == Path::new(CONFIG_FILE);
        if !self.shutdown.is_ordered.swap(true, Ordering::Relaxed) {
            let text = "the cluster shuts down ('pulsar shutdown')";
            self.node.events().inform(Kind::Daemon, text);
            self.shutdown.begin();
            self.services.begin_close();
            self.node.spawn(self.clone().obey_order(powers_off));
        }
        OrderAccepted { powers_off }
    }

    async fn obey_order(self: Arc<Self>, powers_off: bool) {
        if powers_off {
            // A battery does not wait for a program that inhibits the shutdown.
            let power_off = || systemctl(&["poweroff", "--no-block", "--ignore-inhibitors"]);
            let result = spawn_blocking(power_off).await;
            let Err(error) = result.unwrap_or_else(|error| Err(error.into())) else {
                return;
            };

            // systemd can end the connection of `systemctl` before it has answered.
            if is_machine_going_down().await {
                return;
            }
            let text = format!("cannot power this machine off, so only pulsard stops: {error}");
            self.node.events().warn(Kind::Daemon, text);
        }
        self.stop.send_replace(true);
    }

    /// Whether this daemon stops as a part of a shutdown, of which the other nodes can hear.
    pub(crate) async fn is_part_of_shutdown(&self) -> bool {
        self.node.config().level >= Level::GUARDS
            && (self.shutdown.is_ordered.load(Ordering::Relaxed) || is_machine_going_down().await)
    }

    /// Waits while other nodes need this one's vote or disks. `limit` is for nodes that may never
    /// leave, so it does not run while one shuts down. Call this when the changes of this node's
    /// programs are durable.
    pub(crate) async fn serve_until_spare(self: &Arc<Self>, limit: Duration) {
        self.shutdown.reach(ShutdownStage::Quiet);
        let cluster = self.node.cluster();
        let mut limit_from = Instant::now();
        while cluster.waited_since(cluster.lease_until()) < LEASELESS_TIME_MAX {
            let awaited = match self.look_at_others(limit).await {
                Verdict::WaitFor(awaited) => awaited,
                Verdict::LeaveAlone => break,
                Verdict::LeaveWith(others) => {
                    self.leave_with(others).await;
                    break;
                }
            };

            if let Some(seen) = self.shutdown.last_seen_ending(&awaited) {
                limit_from = limit_from.max(seen);
            }

            let names = self.node.config().node_names(&awaited);
            let waited = self.shutdown.elapsed();
            if limit_from.elapsed() >= limit || waited >= ENDING_TIME_MAX.max(limit) {
                let text = format!(
                    "pulsard has waited {} s for the programs on {names}, and stops now; they may \
                     lose their last changes (the setting shutdown_wait_s extends the wait)",
                    waited.as_secs()
                );
                self.node.events().warn(Kind::Daemon, text);
                break;
            }
            self.tell_of_wait(format!(
                "keeping its vote and its disks for the programs on {names}"
            ));
            self.shutdown.pause().await;
        }
        *self.shutdown.wait.lock() = None;
    }

    fn tell_of_wait(&self, wait: String) {
        let earlier = self.shutdown.wait.lock().replace(wait.clone());
        if earlier.as_ref() != Some(&wait) {
            let text = format!("pulsard is {wait}");
            self.node.events().inform(Kind::Daemon, text);
        }
    }

    /// A node that has missed the order would never become quiet, and all others would wait for it.
    async fn repeat_order(&self, reports: &VecMap<NodeId, ShutdownReport>) {
        let mut unaware = Vec::new();
        for (node, report) in reports {
            if report.stage == ShutdownStage::Running {
                unaware.push(*node);
            }
        }
        if !unaware.is_empty() {
            let order = json!(ShutdownQuestion::Order);
            let base = &self.node.base;
            base.ask_about_shutdown(&unaware, order, ORDER_TIME_MAX)
                .await;
        }
    }

    /// Asks the other nodes, and applies the rule. A shutdown counts as recent for `limit`.
    async fn look_at_others(&self, limit: Duration) -> Verdict {
        let reports = self.exchange_reports().await;
        if self.shutdown.is_commanding.load(Ordering::Relaxed) {
            self.repeat_order(&reports).await;
        }

        let config = self.node.config();
        let is_ordered = self.shutdown.is_ordered.load(Ordering::Relaxed);
        let sightings = self.shutdown.sightings.lock();

        let mut others = VecMap::new();
        for node in self.live_others(&config) {
            // A node that has begun to leave goes on with that, even if it misses a question.
            let sighting = sightings.get(&node);
            let current = sighting.filter(|sighting| sighting.life == config.life_of(node));
            let stage = current.map_or(ShutdownStage::Running, |sighting| sighting.stage);
            let presence = if is_ordered || stage > ShutdownStage::Running {
                let is_quiet = stage >= ShutdownStage::Quiet;
                Presence::Leaves { is_quiet }
            } else if let Some(report) = reports.get(&node) {
                let has_mounts = report.has_mounts;
                Presence::Stays { has_mounts }
            } else {
                Presence::Silent
            };
            others.insert(node, presence);
        }

        let follows_another = sightings.iter().any(|(node, sighting)| {
            let has_left = sighting.stage > ShutdownStage::Running && !others.contains_key(node);
            has_left && sighting.at.elapsed() < limit
        });
        drop(sightings);
        let scene = Scene {
            me: self.node.cluster().local(),
            config: &config,
            quorums: &self.running.cluster.quorums(),
            others,
            follows_another,
        };
        scene.judge()
    }

    /// Keeps the leader from declaring this node or these others dead, until this process ends.
    async fn leave_with(self: &Arc<Self>, mut companions: VecSet<NodeId>) {
        companions.insert(self.node.cluster().local());
        *self.shutdown.companions.lock() = companions.iter().copied().collect();
        self.exchange_reports().await;

        // The leader's patience must be renewed, because a node can take minutes to close its
        // disks. The node's own tasks end before that.
        let this = self.clone();
        tokio::spawn(async move {
            loop {
                sleep(EXCHANGE_PAUSE).await;
                this.exchange_reports().await;
            }
        });
    }

    /// Waits until the nodes that leave with this one need no disk any more. Call this after this
    /// node's last flush.
    pub(crate) async fn outlast_companions(&self) {
        let companions = self.shutdown.companions.lock().clone();
        if companions.is_empty() {
            return;
        }

        self.shutdown.reach(ShutdownStage::Flushed);
        self.exchange_reports().await;
        let is_flushing = |node: &NodeId| {
            let sightings = self.shutdown.sightings.lock();
            let stage = sightings.get(node).map(|sighting| sighting.stage);
            companions.contains(node) && stage != Some(ShutdownStage::Flushed)
        };
        let all_have_flushed = async {
            while self
                .live_others(&self.node.config())
                .iter()
                .any(is_flushing)
            {
                self.shutdown.pause().await;
            }
        };
        if timeout(LAST_FLUSH_TIME_MAX, all_have_flushed)
            .await
            .is_err()
        {
            tracing::warn!("another node has not finished its last flush before this one stopped");
        }
    }

    /// The other nodes that are up, except those whose daemons have exited.
    fn live_others(&self, config: &Config) -> Vec<NodeId> {
        let cluster = self.node.cluster();
        let mut nodes = Vec::from_iter(config.up());
        nodes.retain(|node| *node != cluster.local() && !cluster.has_exited(config.life_of(*node)));
        nodes
    }

    fn own_report(&self) -> ShutdownReport {
        let stage = *self.shutdown.stage.lock();
        let companions = self.shutdown.companions.lock().clone();
        ShutdownReport {
            node: self.node.cluster().local(),
            stage,
            has_mounts: self.mounts.may_have_programs(),
            companions,
        }
    }

    /// Sends this node's report to the others, and returns theirs.
    async fn exchange_reports(&self) -> VecMap<NodeId, ShutdownReport> {
        let own = self.own_report();
        self.expect_exits(&own.companions);
        let others = self.live_others(&self.node.config());
        let question = json!(ShutdownQuestion::Exchange(own));
        let base = &self.node.base;
        let answers = base.ask_about_shutdown(&others, question, REPORT_TIME_MAX);

        let mut reports = VecMap::new();
        for (node, answer) in answers.await {
            if let Ok(report) = serde_json::from_value(answer) {
                self.take_report(&report);
                reports.insert(node, report);
            }
        }
        reports
    }

    fn take_report(&self, report: &ShutdownReport) {
        let config = self.node.config();
        self.expect_exits(&report.companions);

        let sighting = Sighting {
            life: config.life_of(report.node),
            at: Instant::now(),
            stage: report.stage,
        };
        let mut sightings = self.shutdown.sightings.lock();
        let earlier = sightings.insert(report.node, sighting);
        sightings.retain(|node, _| config.nodes.contains_key(node));
        if earlier.is_none_or(|earlier| earlier.stage != report.stage) {
            self.shutdown.news.notify_one();
        }
    }

    /// The leader treats these exits as restarts, and so leaves the last epoch as it is.
    fn expect_exits(&self, nodes: &[NodeId]) {
        for node in nodes {
            self.node.cluster().expect_restart(*node);
        }
    }
}
