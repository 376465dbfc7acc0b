//! Whole nodes over the simulated network: elections, epochs, leases and restarts.

mod full_stores;
mod links;
mod lost_state;
mod partitions;
mod past;

use crate::raft::bootstrap;
use crate::raft::lost::OnDisks;
use crate::shell::driver::{ClusterNode, Options, start};
use crate::store::{Batch, MemoryStore, Store};
use bytes::Bytes;
use cluster::Timing;
use cluster::config::{Applied, Command, Level};
use cluster::node::{Cluster, Layer, Obstacle, ProposeError, View};
use cluster::testing::{Rng, SimClock, SimNet};
use cluster::{
    Channel, Config, Epoch, Incarnation, Message, MirrorId, NodeId, Peer, PeerAddr, Receiver,
    Transport, VecMap, VecSet, watch,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The layers that the nodes have reported, each with the node, its incarnation and the epoch.
type Reports = Arc<Mutex<BTreeSet<(NodeId, Incarnation, Epoch, Layer)>>>;

/// Delays the writes of a store.
struct SlowStore {
    inner: Arc<MemoryStore>,
    rng: Mutex<Rng>,
}

impl Store for SlowStore {
    fn load(&self) -> Result<crate::store::Saved, crate::store::StoreError> {
        self.inner.load()
    }
    fn save(&self, batch: Batch) -> cluster::BoxFuture<'_, Result<(), crate::store::StoreError>> {
        Box::pin(async move {
            let wait = {
                let mut rng = self.rng.lock();
                if rng.percent(5) {
                    rng.below(1500)
                } else {
                    rng.below(20)
                }
            };
            tokio::time::sleep(Duration::from_millis(wait)).await;
            self.inner.save(batch).await
        })
    }
}

/// A store on a disk that can be full. Saving then waits until there is space.
struct FullStore {
    inner: Arc<MemoryStore>,
    full: watch::Receiver<bool>,
}

impl Store for FullStore {
    fn load(&self) -> Result<crate::store::Saved, crate::store::StoreError> {
        self.inner.load()
    }
    fn save(&self, batch: Batch) -> cluster::BoxFuture<'_, Result<(), crate::store::StoreError>> {
        let mut full = self.full.clone();
        Box::pin(async move {
            let _ = full.wait_for(|full| !full).await;
            self.inner.save(batch).await
        })
    }
}

struct World {
    /// Whether the stores are slow.
    slow: bool,
    /// Whether each node's disk is full.
    full: BTreeMap<u32, watch::Sender<bool>>,
    net: SimNet,
    stores: BTreeMap<u32, Arc<MemoryStore>>,
    disks: BTreeMap<u32, OnDisks>,
    nodes: BTreeMap<u32, Arc<ClusterNode>>,
    clocks: BTreeMap<u32, SimClock>,
    lives: BTreeMap<u32, u64>,
    reports: Reports,
    /// Whether the test stands in for the layers: it then reports each layer as recovered when it
    /// is due.
    layers: bool,
    /// The node whose next process cannot ask for a preview.
    without_previews: Option<u32>,
}

impl World {
    async fn new(seed: u64) -> World {
        let mut config = Config::default();
        config.apply(&Command::Init {
            cluster: [3; 16],
            name: "test".into(),
        });
        config.apply(&Command::NodeJoin {
            name: "n1".into(),
            addr: "sim:1".into(),
        });
        config.apply(&Command::SetVoter {
            node: NodeId(1),
            voter: true,
        });
        config.raise_to(Level::OWN);

        let store = Arc::new(MemoryStore::new());
        store.save(bootstrap(config, NodeId(1))).await.unwrap();
        let mut world = World {
            slow: false,
            full: BTreeMap::new(),
            net: SimNet::new(seed),
            stores: BTreeMap::from([(1, store)]),
            disks: BTreeMap::new(),
            nodes: BTreeMap::new(),
            clocks: BTreeMap::new(),
            lives: BTreeMap::new(),
            reports: Reports::default(),
            layers: true,
            without_previews: None,
        };

        world.start(1);
        world
            .until("n1 is up", |w| w.view(1).is_some_and(|v| v.member))
            .await;
        world
    }

    /// Creates a cluster of `n` nodes, all up and recovered.
    async fn of(seed: u64, n: u32) -> World {
        let mut world = World::new(seed).await;
        for id in 2..=n {
            let join = Command::NodeJoin {
                name: format!("n{id}"),
                addr: format!("sim:{id}"),
            };
            assert_eq!(
                world.nodes[&1].propose(join).await,
                Ok(Applied::Node(NodeId(id)))
            );
            world.stores.insert(id, Arc::new(MemoryStore::new()));
            world.start(id);
        }

        world.settled(n as usize).await;
        let voters = n.min(if n < 3 {
            1
        } else if n < 5 {
            3
        } else {
            5
        }) as usize;
        world
            .until("the voters are chosen", move |w| {
                w.view(1)
                    .unwrap()
                    .config
                    .nodes
                    .values()
                    .filter(|n| n.voter)
                    .count()
                    == voters
            })
            .await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        world
    }

    fn start(&mut self, id: u32) {
        let life = self.lives.entry(id).or_default();
        *life += 1;
        let clock = self.clocks.entry(id).or_insert_with(|| {
            SimClock::new(
                Duration::from_secs(1000 * u64::from(id)),
                i64::from(id) * 20,
            )
        });
        let mut transport: Arc<dyn Transport> = self.net.endpoint(NodeId(id), Incarnation(*life));
        if self.without_previews == Some(id) {
            transport = Arc::new(full_stores::WithoutPreviews(transport));
        }
        let node = start(Options {
            me: NodeId(id),
            addr: None,
            disks: self.disks.get(&id).cloned().unwrap_or_default(),
            run_note: None,
            peers: self
                .stores
                .keys()
                .map(|id| (NodeId(*id), peer(*id)))
                .collect(),
            store: if self.slow {
                Arc::new(SlowStore {
                    inner: Arc::clone(&self.stores[&id]),
                    rng: Mutex::new(Rng::new(u64::from(id))),
                })
            } else {
                let full = self
                    .full
                    .entry(id)
                    .or_insert_with(|| watch::Sender::new(false))
                    .subscribe();
                Arc::new(FullStore {
                    inner: Arc::clone(&self.stores[&id]),
                    full,
                })
            },
            transport,
            clock: Arc::new(clock.clone()),
            seed: 7,
            timing: Timing::default(),
        })
        .unwrap();

        if self.layers {
            let weak = Arc::downgrade(&node);
            let mut view = node.view();
            let reports = Arc::clone(&self.reports);
            tokio::spawn(async move {
                loop {
                    let now = view.borrow_and_update().clone();
                    let Some(node) = weak.upgrade() else { return };
                    if now.member {
                        let next = match now.recovered {
                            Layer::None => None,
                            Layer::Cluster => Some(Layer::Mirror),
                            Layer::Mirror => Some(Layer::Sld),
                            Layer::Sld | Layer::Fs => Some(Layer::Fs),
                        };
                        if let Some(layer) = next {
                            let life = now.config.nodes[&now.me].incarnation;
                            reports.lock().insert((now.me, life, now.epoch(), layer));
                            node.finish(now.epoch(), layer);
                        }
                    }

                    drop(node);
                    if view.changed().await.is_err() {
                        return;
                    }
                }
            });
        }

        self.nodes.insert(id, node);
    }

    /// Kills a node's process. If `noticed`, its machine still runs, so the other nodes notice
    /// soon.
    fn kill(&mut self, id: u32, noticed: bool) {
        let node = self.nodes.remove(&id).unwrap();
        node.shutdown();
        self.stores[&id].crash();
        if noticed {
            self.net.kill(NodeId(id));
        } else {
            self.net.vanish(NodeId(id));
        }
    }

    /// Replaces the store of a node that is down with an empty one, as if its state directory were
    /// lost or too old.
    async fn forget(&mut self, id: u32) {
        let store = Arc::new(MemoryStore::new());
        let life = self.lives.entry(id).or_default();
        *life += 1000;
        let memory = Batch {
            memory: Some(*life as u32),
            incarnation: Some(Incarnation(*life)),
            ..Batch::default()
        };
        store.save(memory).await.unwrap();
        self.stores.insert(id, store);
    }

    /// Kills all nodes. Those in `with_disks` lose their stores, and have the last configuration on
    /// one disk each.
    async fn keep_only_disks(&mut self, with_disks: &[u32]) -> Arc<Config> {
        for id in with_disks {
            let disk = Command::DiskAdd {
                node: NodeId(*id),
                uuid: [*id as u8; 16],
                blocks: 1 << 20,
            };
            self.nodes[&1].propose(disk).await.unwrap();
        }

        tokio::time::sleep(Duration::from_secs(2)).await;
        let config = self.view(1).unwrap().config.clone();
        for id in Vec::from_iter(self.nodes.keys().copied()) {
            self.kill(id, true);
        }

        for id in with_disks {
            self.forget(*id).await;
            self.disks.insert(*id, OnDisks::default());
            self.disks.get_mut(id).unwrap().add(
                [*id as u8; 16],
                config.epoch,
                MirrorId(0),
                Some(Config::clone(&config)),
                None,
            );
        }

        config
    }

    /// Lets the running nodes try for a while. None may enter. Returns the obstacle that a node
    /// reports.
    async fn waits(&self, id: u32) -> Obstacle {
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert!(
            self.view(id).unwrap().config.nodes.is_empty(),
            "{}",
            self.dump()
        );
        self.nodes[&id].findings().lost_state.unwrap().obstacle
    }

    /// Copies the store of a node, and then begins two epochs.
    async fn backup(&mut self, id: u32) -> Arc<MemoryStore> {
        let backup = Arc::new(MemoryStore::with(self.stores[&id].load().unwrap()));
        let other = id % 3 + 1;
        self.kill(other, true);
        self.settled(self.nodes.len()).await;
        self.start(other);
        self.settled(self.nodes.len()).await;
        backup
    }

    fn view(&self, id: u32) -> Option<Arc<View>> {
        self.nodes.get(&id).map(|n| n.view().borrow().clone())
    }

    fn leader(&self) -> Option<u32> {
        let leaders: Vec<_> = self.nodes.values().filter_map(|n| n.leader()).collect();
        leaders
            .iter()
            .find(|l| leaders.iter().filter(|m| m == l).count() * 2 > self.nodes.len())
            .map(|l| l.0)
    }

    async fn until(&self, what: &str, done: impl Fn(&World) -> bool) -> Duration {
        let start = tokio::time::Instant::now();
        while !done(self) {
            self.check();
            assert!(
                start.elapsed() < Duration::from_secs(30),
                "not within 30 s: {what}\n{}",
                self.dump()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        start.elapsed()
    }

    /// Waits until all running nodes see the same fully recovered epoch with `up` nodes, and hold
    /// leases.
    async fn settled(&self, up: usize) -> Duration {
        self.until(&format!("{up} nodes settled"), |w| {
            let views: Vec<_> = w.nodes.keys().filter_map(|id| w.view(*id)).collect();
            views.iter().all(|v| {
                v.member
                    && v.config.up().len() == up
                    && v.epoch() == views[0].epoch()
                    && v.recovered == Layer::Fs
            }) && w.nodes.values().all(|n| n.lease_valid())
        })
        .await
    }

    /// Checks the invariants that must hold at any moment.
    fn check(&self) {
        let views: Vec<_> = self.nodes.keys().filter_map(|id| self.view(*id)).collect();
        for (id, node) in self.nodes.iter().filter(|(_, n)| n.lease_valid()) {
            let life = node.incarnation();
            for view in &views {
                let Some(info) = view.config.nodes.get(&NodeId(*id)) else {
                    continue;
                };
                let dead = info.incarnation > life || (info.incarnation == life && !info.up);
                assert!(
                    !dead,
                    "n{id} ({life}) holds a lease, but {} knows that it is dead\n{}",
                    view.me,
                    self.dump()
                );
            }
        }

        let reports = self.reports.lock();
        for a in &views {
            for b in views.iter().filter(|b| b.epoch() == a.epoch()) {
                let of = |v: &View| {
                    v.config
                        .nodes
                        .iter()
                        .map(|(id, n)| (*id, n.up, n.incarnation))
                        .collect::<Vec<_>>()
                };
                assert!(
                    a.epoch() == Epoch(0) || of(a) == of(b),
                    "two sides of {}\n{}",
                    a.epoch(),
                    self.dump()
                );
            }
            for (id, info) in a
                .config
                .nodes
                .iter()
                .filter(|(_, n)| n.up && a.recovered > Layer::None)
            {
                let running = self
                    .view(id.0)
                    .filter(|v| v.member && v.config.nodes[id].incarnation == info.incarnation);
                assert!(
                    running.is_none_or(|v| v.epoch() >= a.epoch()),
                    "{id} has not adopted {}\n{}",
                    a.epoch(),
                    self.dump()
                );

                let reported = a.recovered == Layer::Cluster
                    || reports.contains(&(*id, info.incarnation, a.epoch(), a.recovered));
                assert!(
                    reported,
                    "{id} has not recovered {:?} of {}\n{}",
                    a.recovered,
                    a.epoch(),
                    self.dump()
                );
            }
        }
    }

    fn dump(&self) -> String {
        let mut text = String::new();
        for (id, node) in &self.nodes {
            let view = self.view(*id).unwrap();
            let up: Vec<_> = view
                .config
                .nodes
                .iter()
                .map(|(id, n)| format!("{id} up={} {} voter={}", n.up, n.incarnation, n.voter))
                .collect();
            text += &format!(
                "n{id}: {} member={} recovered={:?} leader={:?} lease={} [{}]\n",
                view.epoch(),
                view.member,
                view.recovered,
                node.leader(),
                node.lease_valid(),
                up.join("; ")
            );
        }

        text
    }
}

fn peer(id: u32) -> PeerAddr {
    PeerAddr {
        addr: format!("sim:{id}"),
        incarnation: Incarnation(0),
        key: None,
    }
}

#[tokio::test(start_paused = true)]
async fn one_node_forms_a_cluster() {
    let world = World::of(1, 1).await;
    let view = world.view(1).unwrap();
    assert_eq!(
        (view.epoch(), view.recovered, view.member),
        (Epoch(1), Layer::Fs, true)
    );
    assert_eq!(view.config.nodes[&NodeId(1)].recovered, Epoch(1));

    let refused = world.nodes[&1]
        .propose(Command::NodeJoin {
            name: "n1".into(),
            addr: "x:1".into(),
        })
        .await;
    assert!(
        matches!(refused, Err(ProposeError::Refused(_))),
        "{refused:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn any_of_three_nodes_can_propose() {
    let world = World::of(2, 3).await;
    for id in 1..=3u32 {
        let added = world.nodes[&id]
            .propose(Command::DiskAdd {
                node: NodeId(id),
                uuid: [id as u8; 16],
                blocks: 1 << 20,
            })
            .await;
        assert!(matches!(added, Ok(Applied::Disk(_))), "{added:?}");

        let seen = world
            .view(id)
            .unwrap()
            .config
            .disks
            .values()
            .any(|d| d.node == NodeId(id));
        assert!(seen, "applied here when it resolves");
    }

    let down = world.nodes[&2]
        .propose(Command::NodesDown {
            nodes: vec![(NodeId(1), Incarnation(9))],
        })
        .await;
    assert!(
        matches!(down, Err(ProposeError::Refused(_))),
        "only the leader's membership declares"
    );
}

#[tokio::test(start_paused = true)]
async fn five_nodes_have_five_voters() {
    let world = World::of(3, 5).await;
    assert!(
        world
            .view(4)
            .unwrap()
            .config
            .nodes
            .values()
            .all(|n| n.voter)
    );
}

#[tokio::test(start_paused = true)]
async fn a_missing_voter_is_replaced() {
    let mut world = World::of(17, 4).await;
    let spare = (1..=4)
        .find(|n| !world.view(1).unwrap().config.nodes[&NodeId(*n)].voter)
        .unwrap();
    let leader = world.leader().unwrap();
    let lost = (1..=4).find(|n| *n != spare && *n != leader).unwrap();
    world.kill(lost, true);
    tokio::time::sleep(Duration::from_secs(40)).await;
    assert!(
        world.view(leader).unwrap().config.nodes[&NodeId(lost)].voter,
        "the voter is not replaced early"
    );

    tokio::time::sleep(Duration::from_secs(40)).await;
    let nodes = &world.view(leader).unwrap().config.nodes;
    assert!(nodes[&NodeId(spare)].voter && !nodes[&NodeId(lost)].voter);

    // Now another of the old voters can fail as well.
    let other = (1..=4).find(|n| ![spare, lost].contains(n)).unwrap();
    world.kill(other, true);
    world.settled(2).await;
    world.start(lost);
    world.settled(3).await;
}

#[tokio::test(start_paused = true)]
async fn silent_nodes_die_after_their_lease() {
    let mut world = World::of(4, 3).await;
    let leader = world.leader().unwrap();
    let victim = (1..=3).find(|n| *n != leader).unwrap();
    let epoch = world.view(leader).unwrap().epoch();
    world.kill(victim, false);
    let took = world.settled(2).await;
    assert!((2500..4000).contains(&took.as_millis()), "{took:?}");
    assert_eq!(world.view(leader).unwrap().epoch(), epoch.next());
}

#[tokio::test(start_paused = true)]
async fn dead_processes_are_declared_dead_at_once() {
    let mut world = World::of(5, 3).await;
    let leader = world.leader().unwrap();
    let victim = (1..=3).find(|n| *n != leader).unwrap();
    world.kill(victim, true);
    let took = world.settled(2).await;
    assert!(took < Duration::from_millis(200), "{took:?}");
    world.start(victim);
    world.settled(3).await;
}

#[tokio::test(start_paused = true)]
async fn a_dead_leader_is_replaced_at_once() {
    let mut world = World::of(6, 3).await;
    let leader = world.leader().unwrap();
    world.kill(leader, true);
    let took = world.settled(2).await;
    assert!(took < Duration::from_millis(1000), "{took:?}");
    world.start(leader);
    world.settled(3).await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_leader_is_replaced() {
    let mut world = World::of(7, 3).await;
    let leader = world.leader().unwrap();
    world.kill(leader, false);
    let took = world.settled(2).await;
    assert!(took < Duration::from_millis(6000), "{took:?}");
}

/// One node's disk is full while another node restarts. All three must continue.
async fn one_is_full(seed: u64, leader_is_full: bool) {
    let mut world = World::of(seed, 3).await;
    let leader = world.leader().unwrap();
    let other = (1..=3).find(|n| *n != leader).unwrap();
    let full = if leader_is_full { leader } else { other };
    let third = (1..=3).find(|n| *n != leader && *n != other).unwrap();
    let epoch = world.view(leader).unwrap().epoch();
    world.full[&full].send_replace(true);
    world.kill(third, true);
    world.start(third);

    let serve = |w: &World, id: u32| {
        w.view(id)
            .is_some_and(|v| v.member && v.recovered == Layer::Fs && v.epoch() > epoch)
    };
    let took = world
        .until("all serve", |w| (1..=3).all(|n| serve(w, n)))
        .await;
    assert!(took < Duration::from_secs(5), "{took:?}");
    world.full[&full].send_replace(false);
    world.settled(3).await;
}

#[tokio::test(start_paused = true)]
async fn all_continue_beside_a_full_node() {
    one_is_full(18, false).await;
}

#[tokio::test(start_paused = true)]
async fn all_continue_beside_a_full_leader() {
    one_is_full(19, true).await;
}

#[tokio::test(start_paused = true)]
async fn two_silent_nodes_cost_one_epoch() {
    let mut world = World::of(8, 5).await;
    let leader = world.leader().unwrap();
    let epoch = world.view(leader).unwrap().epoch();
    let victims: Vec<u32> = (1..=5).filter(|n| *n != leader).take(2).collect();
    for n in &victims {
        world.kill(*n, false);
    }
    world.settled(3).await;
    assert_eq!(world.view(leader).unwrap().epoch(), epoch.next());
}

#[tokio::test(start_paused = true)]
async fn a_quick_restart_costs_one_epoch() {
    let mut world = World::of(9, 3).await;
    let leader = world.leader().unwrap();
    let victim = (1..=3).find(|n| *n != leader).unwrap();
    let before = world.view(leader).unwrap();
    let node = world.nodes.remove(&victim).unwrap();
    node.shutdown();
    world.net.kill(NodeId(victim));
    world.start(victim);
    world
        .until("the new incarnation is up", |w| {
            w.view(leader).unwrap().epoch() > before.epoch()
        })
        .await;
    world.settled(3).await;

    let after = world.view(leader).unwrap();
    assert_eq!(after.epoch(), before.epoch().next());
    assert!(
        after.config.nodes[&NodeId(victim)].incarnation
            > before.config.nodes[&NodeId(victim)].incarnation
    );
}

#[tokio::test(start_paused = true)]
async fn the_configuration_survives_a_full_restart() {
    let mut world = World::of(10, 3).await;
    let added = world.nodes[&2]
        .propose(Command::DiskAdd {
            node: NodeId(2),
            uuid: [2; 16],
            blocks: 1 << 20,
        })
        .await;
    assert!(added.is_ok());

    let epoch = world.view(1).unwrap().epoch();
    for id in 1..=3 {
        let node = world.nodes.remove(&id).unwrap();
        node.shutdown();
        world.net.kill(NodeId(id));
    }

    for id in 1..=3 {
        world.start(id);
    }
    world
        .until("a new epoch", |w| w.view(1).unwrap().epoch() > epoch)
        .await;
    world.settled(3).await;
    assert_eq!(world.view(3).unwrap().config.disks.len(), 1);
}

impl World {
    /// Creates a cluster whose leader has led for a while. Returns it with its nodes, the leader
    /// first.
    async fn with_roles<const N: usize>(seed: u64) -> (World, [u32; N]) {
        let world = World::of(seed, N as u32).await;
        world.pass(Duration::from_secs(3)).await;
        let mut nodes = std::array::from_fn(|at| at as u32 + 1);
        nodes.sort_by_key(|node| Some(*node) != world.leader());
        (world, nodes)
    }

    async fn pass(&self, time: Duration) {
        let end = tokio::time::Instant::now() + time;
        self.until("time passes", |_| tokio::time::Instant::now() >= end)
            .await;
    }

    /// Gives a node the only copy of some data. The others get empty disks, so that they may keep
    /// the leadership.
    async fn store_only_on(&self, node: u32) {
        let disk = Command::DiskAdd {
            node: NodeId(node),
            uuid: [1; 16],
            blocks: 1 << 20,
        };
        for command in [
            disk,
            Command::FsCreate {
                name: "fs".into(),
                uuid: [1; 16],
                copies: 1,
                blocks: None,
            },
        ] {
            self.nodes[&node].propose(command).await.unwrap();
        }

        for other in self.nodes.keys().filter(|other| **other != node) {
            let disk = Command::DiskAdd {
                node: NodeId(*other),
                uuid: [1 + *other as u8; 16],
                blocks: 1 << 20,
            };
            self.nodes[&node].propose(disk).await.unwrap();
        }

        self.settled(self.nodes.len()).await;
    }

    /// Checks that exactly this node leaves within 10 s, stays outside, and returns when the
    /// network heals. Returns how long its return took.
    async fn loses_only(&self, victim: u32) -> Duration {
        let others: VecSet<NodeId> = self
            .nodes
            .keys()
            .filter(|node| **node != victim)
            .map(|node| NodeId(*node))
            .collect();
        let lives = || {
            others
                .iter()
                .map(|node| self.nodes[&node.0].incarnation())
                .collect::<Vec<_>>()
        };
        let serves = |node: &NodeId| {
            let view = self.view(node.0).unwrap();
            view.config.up() == others
                && view.recovered == Layer::Fs
                && self.nodes[&node.0].lease_valid()
        };
        let before = lives();
        let took = self
            .until("the others continue", |_| others.iter().all(serves))
            .await;

        assert!(took < Duration::from_secs(8), "{took:?}");
        let epoch = || self.view(others.first().unwrap().0).unwrap().epoch();
        let first = epoch();
        self.pass(Duration::from_secs(25)).await;
        assert_eq!(epoch(), first, "the node stays outside");

        self.net.heal_all();
        let back = self.settled(self.nodes.len()).await;
        assert_eq!(lives(), before, "no other node was declared dead");
        back
    }
}

#[tokio::test(start_paused = true)]
async fn digests_reveal_a_changed_configuration() {
    let mut world = World::of(46, 3).await;
    let digests = |w: &World| [1, 2, 3].map(|node| w.nodes[&node].findings().digest.unwrap());
    assert_eq!(digests(&world), [digests(&world)[0]; 3]);
    world.kill(3, true);

    let mut saved = world.stores[&3].load().unwrap();
    let name = saved
        .snapshot
        .machine
        .windows(4)
        .position(|bytes| bytes == b"test")
        .unwrap();
    saved.snapshot.machine[name] ^= 1;
    world.stores.insert(3, Arc::new(MemoryStore::with(saved)));
    world.start(3);
    world.settled(3).await;
    world.pass(Duration::from_secs(2)).await;

    let [one, two, three] = digests(&world);
    assert!(
        one == two && one.index == three.index && one.hash != three.hash,
        "{one:?} {two:?} {three:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_barrier_awaits_all_nodes_and_layers() {
    let mut world = World::new(13).await;
    world.layers = false;
    let node = Arc::clone(&world.nodes[&1]);
    node.propose(Command::NodeJoin {
        name: "n2".into(),
        addr: "sim:2".into(),
    })
    .await
    .unwrap();
    world.stores.insert(2, Arc::new(MemoryStore::new()));
    world.start(2);
    world
        .until("both see the epoch", |w| {
            (1..=2).all(|n| w.view(n).unwrap().epoch() == Epoch(2))
        })
        .await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(world.view(1).unwrap().recovered, Layer::Cluster);

    let two = Arc::clone(&world.nodes[&2]);
    two.finish(Epoch(1), Layer::Mirror);
    two.finish(Epoch(2), Layer::Sld);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(
        world.view(1).unwrap().recovered,
        Layer::Cluster,
        "an old report, and one with a gap"
    );

    two.finish(Epoch(2), Layer::Mirror);
    world
        .until("n1's earlier report counts", |w| {
            (1..=2).all(|n| w.view(n).unwrap().recovered == Layer::Sld)
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_leaks_nothing() {
    let mut world = World::of(14, 3).await;
    let node = world.nodes.remove(&3).unwrap();
    let weak = Arc::downgrade(&node);
    node.shutdown();
    world.net.kill(NodeId(3));
    assert!(!node.lease_valid());
    drop(node);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(weak.upgrade().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_failing_store_stops_the_node() {
    struct Failing(MemoryStore, Mutex<u32>);
    impl Store for Failing {
        fn load(&self) -> Result<crate::store::Saved, crate::store::StoreError> {
            self.0.load()
        }
        fn save(
            &self,
            batch: Batch,
        ) -> cluster::BoxFuture<'_, Result<(), crate::store::StoreError>> {
            let mut left = self.1.lock();
            if *left == 0 {
                return Box::pin(async {
                    Err(crate::store::StoreError("the disk is gone".into()))
                });
            }
            *left -= 1;
            self.0.save(batch)
        }
    }

    let mut config = Config::default();
    config.apply(&Command::Init {
        cluster: [3; 16],
        name: "test".into(),
    });
    config.apply(&Command::NodeJoin {
        name: "n1".into(),
        addr: "sim:1".into(),
    });
    config.apply(&Command::SetVoter {
        node: NodeId(1),
        voter: true,
    });
    config.raise_to(Level::OWN);

    let store = Failing(MemoryStore::new(), Mutex::new(8));
    store.save(bootstrap(config, NodeId(1))).await.unwrap();
    let net = SimNet::new(1);
    let node = start(Options {
        me: NodeId(1),
        addr: None,
        disks: OnDisks::default(),
        run_note: None,
        peers: VecMap::new(),
        store: Arc::new(store),
        transport: net.endpoint(NodeId(1), Incarnation(1)),
        clock: Arc::new(SimClock::new(Duration::from_secs(5), 0)),
        seed: 7,
        timing: Timing::quick(),
    })
    .unwrap();

    for n in 2..20 {
        let _ = tokio::time::timeout(
            Duration::from_secs(1),
            node.propose(Command::NodeJoin {
                name: format!("n{n}"),
                addr: format!("sim:{n}"),
            }),
        )
        .await;
    }

    assert!(node.failure().borrow().is_some());
    assert!(!node.lease_valid());
}

#[tokio::test(start_paused = true)]
async fn malformed_messages_are_ignored() {
    let world = World::of(15, 3).await;
    let rogue = world.net.endpoint(NodeId(9), Incarnation(1));
    struct Nobody;
    impl Receiver for Nobody {
        fn receive(&self, _: Peer, _: Message) {}
        fn session_ended(&self, _: NodeId) {}
    }

    rogue.register(Channel::Admin, Arc::new(Nobody));
    let mut rng = cluster::prng::Prng::new(1);
    for _ in 0..2000 {
        let channel = if rng.one_in(2) {
            Channel::Raft
        } else {
            Channel::Membership
        };
        let bytes: Vec<u8> = (0..rng.below(60))
            .map(|_| (rng.next_u64() as u8) & if rng.one_in(2) { 3 } else { 255 })
            .collect();
        rogue.send(
            NodeId(1 + rng.below(3) as u32),
            channel,
            Message::new(Bytes::from(bytes)),
        );
    }

    tokio::time::sleep(Duration::from_secs(5)).await;
    world.settled(3).await;
}

#[tokio::test(start_paused = true)]
async fn the_same_seed_gives_the_same_run() {
    let mut traces = Vec::new();
    for _ in 0..2 {
        let mut world = World::of(16, 3).await;
        world.kill(world.leader().unwrap(), false);
        world.settled(2).await;
        traces.push(world.net.trace());
    }
    assert_eq!(traces[0], traces[1]);
}

/// Applies random faults. Nodes die with or without notice, and restart, some without their stores.
/// Links are cut in one or both directions, sessions break, and machines are suspended. The
/// invariants must hold at every moment. After the faults, the cluster must recover by itself.
async fn faults(seed: u64, nodes: u32) {
    let mut world = World::of(seed, nodes).await;
    let mut rng = Rng::new(seed ^ 77);
    let mut tokens = 0u8;
    world.slow = seed.is_multiple_of(2);

    // A majority of the nodes keeps its stores.
    let mut may_forget = (nodes - 1) / 2;
    for _ in 0..40 {
        let a = 1 + rng.below(u64::from(nodes)) as u32;
        let b = 1 + rng.below(u64::from(nodes)) as u32;
        match rng.below(12) {
            0..=1 if world.nodes.contains_key(&a) => world.kill(a, rng.percent(50)),
            2..=4 => {
                let gone: Vec<u32> = (1..=nodes)
                    .filter(|n| !world.nodes.contains_key(n))
                    .collect();
                for id in gone {
                    if may_forget > 0 && rng.percent(30) {
                        may_forget -= 1;
                        world.forget(id).await;
                    }
                    world.start(id);
                }
            }
            5 if a != b => world.net.cut(NodeId(a), NodeId(b)),
            6 if a != b => world.net.cut_one_way(NodeId(a), NodeId(b)),
            7 => world.net.isolate(NodeId(a), (1..=nodes).map(NodeId)),
            8 => world.clocks[&a].jump(Duration::from_millis(1500 + rng.below(6000))),
            9 if a != b => world.net.break_session(NodeId(a), NodeId(b)),
            10 | 11 => {
                let (one, other): (Vec<u32>, Vec<u32>) = (1..=nodes).partition(|_| rng.percent(40));
                for a in &one {
                    for b in &other {
                        world.net.cut(NodeId(*a), NodeId(*b));
                    }
                }
            }
            _ => world.net.heal_all(),
        }

        if let Some(node) = world.nodes.get(&b).cloned() {
            tokens = tokens.wrapping_add(1);
            let command = Command::TokenAdd {
                hash: [tokens; 32],
                expires_unix: 1,
            };
            tokio::spawn(async move { node.propose(command).await });
        }

        for _ in 0..rng.below(400) {
            tokio::time::sleep(Duration::from_millis(7)).await;
            world.check();
        }
    }

    world.net.heal_all();
    for id in 1..=nodes {
        if !world.nodes.contains_key(&id) {
            world.start(id);
        }
    }
    world.settled(nodes as usize).await;
}

#[tokio::test(start_paused = true)]
async fn three_nodes_survive_random_faults() {
    for seed in 100..106 {
        faults(seed, 3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn five_nodes_survive_random_faults() {
    for seed in 200..203 {
        faults(seed, 5).await;
    }
}
