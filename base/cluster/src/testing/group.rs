//! A scripted cluster, which replaces membership in tests of the layers above it.

use super::{Rng, SimClock, SimEndpoint, SimNet};
use crate::config::{
    Applied, Command, Config, CopyMap, DiskInfo, FsInfo, Level, Member, MemberState, MirrorInfo,
    NodeInfo,
};
use crate::ids::{DiskId, Epoch, FsId, Incarnation, MirrorId, NodeId};
use crate::node::{Cluster, Layer, ProposeError, View};
use crate::time::Instant;
use crate::transport::Transport;
use crate::watch;
use crate::{BoxFuture, VecMap};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A configuration for tests, at epoch 1. Nodes 1 to `nodes` are up with incarnation 1, vote, and
/// have one disk each, with the node's number. The file system `fs` has one mirror per node: mirror
/// i has its copies on the disks i, i+1, … .
#[must_use]
pub fn test_config(nodes: u32, copies: u32, mirror_blocks: u32) -> Config {
    let mut config = Config {
        name: "sim".into(),
        epoch: Epoch(1),
        cluster: [7; 16],
        level: Level::OWN,
        ..Config::default()
    };
    for n in 1..=nodes {
        let info = NodeInfo {
            name: format!("n{n}"),
            addr: format!("sim:{n}"),
            up: true,
            incarnation: Incarnation(1),
            voter: true,
            changed: Epoch(1),
            recovered: Epoch(1),
            ..NodeInfo::default()
        };
        config.nodes.insert(NodeId(n), info);

        let disk = DiskInfo {
            node: NodeId(n),
            uuid: [n as u8; 16],
            blocks: u64::from(mirror_blocks * copies),
            ..DiskInfo::default()
        };
        config.disks.insert(DiskId(n), disk);
    }

    for m in 1..=nodes {
        let members = (0..copies)
            .map(|c| Member {
                disk: DiskId((m - 1 + c) % nodes + 1),
                map: CopyMap::contiguous(u64::from(c * mirror_blocks)),
                state: MemberState::InSync,
            })
            .collect();
        config.mirrors.insert(
            MirrorId(m),
            MirrorInfo {
                fs: FsId(1),
                blocks: mirror_blocks,
                members,
            },
        );
    }

    let fs = FsInfo {
        name: "fs".into(),
        uuid: [9; 16],
        copies: copies as u8,
        mirrors: (1..=nodes).map(MirrorId).collect(),
        formatted: false,
    };
    config.filesystems.insert(FsId(1), fs);
    config.next.node = nodes + 1;
    config.next.disk = nodes + 1;
    config.next.mirror = nodes + 1;
    config.next.fs = 2;
    config
}

/// A scripted cluster, which replaces membership in tests of the layers above it. The test decides
/// which nodes are up. All nodes share the configuration at once, without Raft. Clones are the same
/// group.
#[derive(Clone)]
pub struct FixedGroup {
    net: SimNet,
    state: Arc<Mutex<GroupState>>,
}

struct GroupState {
    rng: Rng,
    config: Config,
    /// Layers that no node here runs. They count as recovered.
    auto: BTreeSet<Layer>,
    /// The maximum time until a node adopts a new epoch, in milliseconds.
    adopt_ms: u64,
    lagging: Option<NodeId>,
    members: VecMap<NodeId, MemberNode>,
    recovered: Layer,
}

struct MemberNode {
    /// The first incarnation of the process.
    process: Incarnation,
    incarnation: Incarnation,
    view: watch::Sender<Arc<View>>,
    adopted: Epoch,
    finished: Layer,
}

const LAYERS: [Layer; 4] = [Layer::Cluster, Layer::Mirror, Layer::Sld, Layer::Fs];

impl FixedGroup {
    /// Creates a group over a network. No layer has recovered the configuration's epoch yet.
    #[must_use]
    pub fn new(net: &SimNet, config: Config) -> Self {
        let state = GroupState {
            rng: Rng::new(11),
            config,
            auto: BTreeSet::new(),
            adopt_ms: 0,
            lagging: None,
            members: VecMap::new(),
            recovered: Layer::None,
        };
        FixedGroup {
            net: net.clone(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// The simulated network that connects the group.
    #[must_use]
    pub fn net(&self) -> &SimNet {
        &self.net
    }

    /// Sets the layers that no node of the group runs. They count as recovered in every epoch.
    pub fn set_auto(&self, layers: &[Layer]) {
        let mut state = self.state.lock();
        state.auto = layers.iter().copied().collect();
        state.raise();
    }

    /// Keeps all changes from a node, until the next call names another node or none.
    pub fn set_lagging(&self, node: Option<NodeId>) {
        let mut state = self.state.lock();
        state.lagging = node;
        state.publish();
    }

    /// From now on, each node adopts a new epoch after a random time of up to `ms` milliseconds.
    pub fn set_adopt_ms(&self, ms: u64) {
        self.state.lock().adopt_ms = ms;
    }

    /// The newest configuration.
    #[must_use]
    pub fn config(&self) -> Config {
        self.state.lock().config.clone()
    }

    /// The last layer that has recovered the current epoch.
    #[must_use]
    pub fn recovered(&self) -> Layer {
        self.state.lock().recovered
    }

    /// Starts or restarts a node that is up in the configuration, with the incarnation there. The
    /// epoch recovers only as far as every started node has reported, so a test must start all
    /// nodes first.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Arc<FixedCluster> {
        let mut state = self.state.lock();
        let incarnation = state
            .config
            .nodes
            .get(&node)
            .map(|n| n.incarnation)
            .unwrap_or_default();
        let config = Arc::new(state.config.clone());
        let member = state.config.nodes.get(&node).is_some_and(|n| n.up);
        let recovered = state.recovered;
        let (sender, view) = watch::channel(Arc::new(View {
            me: node,
            config,
            recovered,
            member,
        }));
        let lease = Arc::new(Mutex::new(None));
        let adopted = state.config.epoch;

        // A new node does not undo the epoch's recovery progress. `up` starts a new epoch for it.
        state.members.insert(
            node,
            MemberNode {
                process: incarnation,
                incarnation,
                view: sender,
                adopted,
                finished: recovered,
            },
        );

        state.raise();
        drop(state);
        Arc::new(FixedCluster {
            group: self.clone(),
            node,
            incarnation,
            view,
            lease,
            own_since: Mutex::default(),
            is_restored: Mutex::default(),
            clock: SimClock::new(Duration::from_secs(1000 * u64::from(node.0)), 0),
            endpoint: self.net.endpoint(node, incarnation),
        })
    }

    /// Changes the configuration, and starts a new epoch with it.
    pub fn change(&self, change: impl FnOnce(&mut Config)) {
        let mut state = self.state.lock();
        let epoch = state.config.epoch;
        change(&mut state.config);
        state.config.epoch = epoch.next();
        drop(state);
        self.new_epoch();
    }

    /// Applies a command. Starts a new epoch if the command requires one.
    pub fn apply(&self, command: &Command) -> Applied {
        let mut state = self.state.lock();
        let before = state.config.epoch;
        let applied = state.config.apply(command);
        let changed = state.config.epoch != before;
        drop(state);
        if changed {
            self.new_epoch();
        } else {
            let mut state = self.state.lock();
            state.publish();
        }
        applied
    }

    /// Kills a node's process and notifies the others with a new epoch. This is the simplest form
    /// of a crash. To test what happens before the new epoch, call `net().kill(node)` first.
    pub fn down(&self, node: NodeId) {
        self.net.kill(node);
        let incarnation = {
            let mut state = self.state.lock();
            state.members.remove(&node);
            state
                .config
                .nodes
                .get(&node)
                .map(|n| n.incarnation)
                .unwrap_or_default()
        };
        self.apply(&Command::NodesDown {
            nodes: vec![(node, incarnation)],
        });
    }

    /// Kills all processes at once, without a new epoch.
    pub fn all_down(&self) {
        let nodes: Vec<_> = {
            let mut state = self.state.lock();
            let nodes = state.members.keys().copied().collect();
            state.members.clear();
            nodes
        };
        for node in nodes {
            self.net.kill(node);
        }
    }

    /// Restarts a node with a higher incarnation, in a new epoch.
    #[must_use]
    pub fn up(&self, node: NodeId) -> Arc<FixedCluster> {
        let known = self
            .state
            .lock()
            .config
            .nodes
            .get(&node)
            .map(|n| (n.incarnation, n.addr.clone()));
        let (incarnation, addr) = known.unwrap_or_default();

        // Add the node to the group first, so that the new epoch waits for it.
        let mut state = self.state.lock();
        let command = Command::NodeUp {
            node,
            incarnation: Incarnation(incarnation.0 + 1),
            addr,
        };
        let _ = state.config.apply(&command);
        drop(state);

        let cluster = self.node(node);
        self.new_epoch();
        cluster
    }

    /// Declares a node dead, although its process lives.
    pub fn declare_dead(&self, node: NodeId) {
        self.apply(&Command::NodesDown {
            nodes: vec![(node, self.config().life_of(node).1)],
        });
    }

    /// Lets the process of such a node back in, as a new incarnation.
    pub fn readmit(&self, node: NodeId) {
        let config = self.config();
        let incarnation = Incarnation(config.life_of(node).1.0 + 1);
        if let Some(member) = self.state.lock().members.get_mut(&node) {
            member.incarnation = incarnation;
        }
        self.apply(&Command::NodeUp {
            node,
            incarnation,
            addr: config.nodes[&node].addr.clone(),
        });
    }

    fn new_epoch(&self) {
        let mut state = self.state.lock();
        state.recovered = Layer::None;
        for member in state.members.values_mut() {
            member.finished = Layer::None;
        }

        if state.adopt_ms == 0 {
            let epoch = state.config.epoch;
            for member in state.members.values_mut() {
                member.adopted = epoch;
            }
            state.publish();
            state.raise();
            return;
        }

        let epoch = state.config.epoch;
        let nodes: Vec<_> = state.members.keys().copied().collect();
        for node in nodes {
            let adopt_ms = state.adopt_ms;
            let delay = Duration::from_millis(state.rng.below(adopt_ms + 1));
            let group = Arc::downgrade(&self.state);
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                let Some(group) = group.upgrade() else { return };
                let mut state = group.lock();
                if state.config.epoch == epoch {
                    if let Some(member) = state.members.get_mut(&node) {
                        member.adopted = epoch;
                    }
                    state.publish();
                    state.raise();
                }
            });
        }
    }
}

impl GroupState {
    /// Publishes the newest configuration to every member that has adopted its epoch.
    fn publish(&mut self) {
        let config = Arc::new(self.config.clone());
        for (node, member) in &self.members {
            if member.adopted != self.config.epoch || self.lagging == Some(*node) {
                continue;
            }

            let is_member = self
                .config
                .nodes
                .get(node)
                .is_some_and(|n| n.up && n.incarnation == member.incarnation);
            let recovered = self.recovered;
            let view = View {
                me: *node,
                config: Arc::clone(&config),
                recovered,
                member: is_member,
            };
            member.view.send_if_modified(|old| {
                let changed = **old != view;
                if changed {
                    *old = Arc::new(view);
                }
                changed
            });
        }
    }

    /// Raises `recovered` to the last layer that all members have finished.
    fn raise(&mut self) {
        if self
            .members
            .values()
            .any(|m| m.adopted != self.config.epoch)
        {
            return;
        }

        let mut reached = self.recovered;
        for layer in LAYERS {
            let done = layer == Layer::Cluster
                || self.auto.contains(&layer)
                || self
                    .members
                    .iter()
                    .filter(|(n, _)| self.config.nodes.get(n).is_some_and(|n| n.up))
                    .all(|(_, m)| m.finished >= layer);
            if !done {
                break;
            }
            reached = reached.max(layer);
        }

        if reached != self.recovered && !self.members.is_empty() {
            self.recovered = reached;
            if reached >= Layer::Mirror {
                self.config.apply(&Command::Recovered {
                    epoch: self.config.epoch,
                });
            }
            self.publish();
        }
    }
}

/// The [`Cluster`] of one node in a [`FixedGroup`].
pub struct FixedCluster {
    group: FixedGroup,
    node: NodeId,
    incarnation: Incarnation,
    view: watch::Receiver<Arc<View>>,
    lease: Arc<Mutex<Option<Instant>>>,
    own_since: Mutex<Incarnation>,
    is_restored: Mutex<bool>,
    clock: SimClock,
    endpoint: Arc<SimEndpoint>,
}

impl FixedCluster {
    /// The incarnation of this node's process.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Sets the time on this node's clock at which its lease ends. `None`, the initial value, means
    /// never.
    pub fn set_lease(&self, until: Option<Instant>) {
        *self.lease.lock() = until;
    }

    /// The process learns that it was rolled back, and continues as a new incarnation.
    pub fn disown_past(&self) {
        let last = self.group.config().life_of(self.node).1;
        *self.own_since.lock() = Incarnation(last.0 + 1);
        self.group.readmit(self.node);
    }

    /// The process learns that its machine was restored.
    pub fn learn_of_restore(&self) {
        *self.is_restored.lock() = true;
    }

    /// The node's clock.
    #[must_use]
    pub fn clock(&self) -> &SimClock {
        &self.clock
    }
}

impl Cluster for FixedCluster {
    fn local(&self) -> NodeId {
        self.node
    }

    fn view(&self) -> watch::Receiver<Arc<View>> {
        self.view.clone()
    }

    fn lease_until(&self) -> Instant {
        self.lease.lock().unwrap_or(Instant(u64::MAX))
    }

    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn own_since(&self) -> Incarnation {
        *self.own_since.lock()
    }

    fn is_restored(&self) -> bool {
        *self.is_restored.lock()
    }

    fn finish(&self, epoch: Epoch, layer: Layer) {
        let mut state = self.group.state.lock();
        if epoch != state.config.epoch {
            return;
        }
        *self.is_restored.lock() = false;
        match state.members.get_mut(&self.node) {
            Some(member) if member.process == self.incarnation => {
                member.finished = member.finished.max(layer)
            }
            _ => return,
        }
        state.raise();
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(2)).await;
            match self.group.apply(&command) {
                Applied::Refused(why) => Err(ProposeError::Refused(why)),
                applied => Ok(applied),
            }
        })
    }

    fn transport(&self) -> Arc<dyn Transport> {
        Arc::clone(&self.endpoint) as Arc<dyn Transport>
    }
}
