//! A simulated cluster: its nodes with their disks, clocks and stores, and the faults that can hit
//! them.
//!
//! The nodes run the product's own code, from Raft up to the [`node::Node`] with its upkeep. Only
//! the parts below are simulated: network, clocks, disks, and the small store of each node, which
//! is durable at once.
//!
//! Excludes: workloads (`exact`, `concurrent`, `linear`), the checks at the end of a run
//! (`checks`), and permanent changes (`moves`).

mod images;

pub(crate) use images::Image;

use super::Planted;
use super::bay::{Bay, CLUSTER, Device};
use super::clocks::{LeaseClock, WallClock};
use super::fronts::SSD_BLOCKS;
use super::machine::SimHost;
use super::stack::{Stack, StackOptions};
use super::system_disks::{Sickness, SystemDisk};
use super::taps::Taps;
use cluster::Timing;
use cluster::config::{Applied, Class, Command, Level, MemberState};
use cluster::member_list::MemberList;
use cluster::testing::{NetOptions, PowerSwitch, Rng, SimNet};
use cluster::{
    Cluster, Config, DiskId, Epoch, FsId, Incarnation, Layer, NodeId, ProposeError, watch,
};
use consensus::membership::voters_of;
use consensus::raft::lost::OnDisks;
use consensus::raft::refound::{is_outdated, newest};
use consensus::raft::{Quorum, bootstrap};
use consensus::shell::driver::{self, ClusterNode};
use consensus::store::{MemoryStore, Saved, Store};
use fs::FileSystem;
use mirror::testing::{DiskOptions, Fault, SimDisk};
use node::Notice;
use node::Space;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The settings of a cluster.
#[derive(Clone, Debug)]
pub struct WorldOptions {
    /// The seed for all random choices.
    pub seed: u64,
    /// Number of nodes.
    pub nodes: usize,
    /// So many of the last nodes have no disk. Each other node has one.
    pub diskless: usize,
    /// Copies of every block.
    pub copies: u8,
    /// Size of each disk, in blocks.
    pub disk_blocks: u64,
    /// The behaviour of the network.
    pub net: NetOptions,
    /// The behaviour of the disks.
    pub disk: DiskOptions,
    /// The chance that a new disk is a rotating one, in percent.
    pub rotating_percent: u64,
    /// The class that each new disk gets.
    pub class: Option<Class>,
    /// Whether each new disk has a front on an SSD.
    pub has_fronts: bool,
    /// Whether half of these fronts move after each start of their node.
    pub moves_fronts: bool,
    /// The bug to plant.
    pub planted: Option<Planted>,
    /// Whether the file system draws its space from the pool.
    pub pooled: bool,
    /// The limit or the size of the file system, in regions.
    pub regions: Option<u64>,
    /// Whether the nodes have the default cache and the automatic collector.
    pub has_defaults: bool,
    /// The factor by which time slices and other short waits for tokens are longer, to match a slow
    /// network.
    pub slowdown: u32,
    /// The feature level of the first node's program, until that node restarts.
    pub level: Level,
    /// The wait of the healing; `None` for the default, which outlasts every run.
    pub healing_wait_s: Option<u32>,
    /// Whether all copies are scattered, as far as the level allows.
    pub scatters_copies: bool,
}

impl WorldOptions {
    /// The usual cluster for a seed.
    #[must_use]
    pub fn new(seed: u64, nodes: usize) -> Self {
        let power_switch = PowerSwitch::default();
        WorldOptions {
            seed,
            nodes,
            diskless: 0,
            copies: nodes.min(2) as u8,
            disk_blocks: 72 * 1024,
            net: NetOptions {
                power_switch: power_switch.clone(),
                ..NetOptions::default()
            },
            disk: DiskOptions {
                power_switch,
                ..DiskOptions::default()
            },
            rotating_percent: 0,
            class: None,
            has_fronts: false,
            moves_fronts: true,
            planted: None,
            pooled: false,
            // This leaves space for the copies of a leaving node.
            regions: Some(nodes as u64 + 1),
            has_defaults: false,
            slowdown: 1,
            level: Level::OWN,
            healing_wait_s: None,
            scatters_copies: false,
        }
    }
}

/// The process of a node.
struct Process {
    cluster: Arc<ClusterNode>,
    stack: Option<Stack>,
}

/// A machine: the parts that outlive its node's process, and the process if it runs.
pub(super) struct Machine {
    pub(super) id: NodeId,
    store: Arc<MemoryStore>,
    /// What is wrong with the system disk below the store.
    pub(super) sickness: watch::Sender<Option<Sickness>>,
    /// The store as it was at the node's last start.
    backup: Saved,
    /// The members that the node knows without its store.
    member_list: MemberList,
    /// What the next process learns from its disks.
    on_disks: OnDisks,
    /// What the last process has left in `/run`.
    run_note: Option<consensus::RunNote>,
    pub(super) bay: Arc<Bay>,
    clock: LeaseClock,
    pub(super) host: Arc<SimHost>,
    /// The locks that the next process inherits.
    pub(super) saved_locks: sld::SavedLocks,
    lives: u64,
    process: Option<Process>,
}

/// A simulated cluster. See the module.
pub struct World {
    /// The simulated network between the nodes.
    pub net: SimNet,
    /// Random numbers for the workload and its faults.
    pub rng: Rng,
    /// How many times each event happened.
    pub coverage: BTreeMap<&'static str, u64>,
    /// All messages, writes and flushes pass through this power switch.
    pub power_switch: PowerSwitch,
    pub(super) nodes: Vec<Machine>,
    pub(super) fs: FsId,
    pub(super) planted: Option<Planted>,
    scatters_copies: bool,
    pub(super) taps: Arc<Mutex<Taps>>,
    has_defaults: bool,
    slowdown: u32,
    pub(super) disk_blocks: u64,
    /// How often the devices were enlarged.
    pub(super) enlargements: u32,
    disk: DiskOptions,
    rotating_percent: u64,
    pub(super) class: Option<Class>,
    has_fronts: bool,
    moves_fronts: bool,
    /// Whether the faults include changes of classes.
    pub(super) has_classes: bool,
    /// Whether any command could have moved copies.
    pub(super) has_moved: bool,
    /// Whether a disk may have lost writes that it had confirmed.
    pub(super) has_rolled_back: bool,
    /// Whether images have overwritten all copies of the root directory. That alarm never ends.
    pub(super) has_lost_root: bool,
    /// The newest configuration when the last process ended. A node that starts first may know only
    /// an older one.
    last_known: Arc<Config>,
}

/// A pooled file system and its disks are this many times as large, so that some mirrors stay
/// empty.
pub(super) const POOL_FACTOR: u64 = 3;

/// The name of the file system.
pub(super) const FS_NAME: &str = "fs";

/// The time limit for any step when no fault is active.
pub const PATIENCE: Duration = Duration::from_secs(300);

impl World {
    /// Creates a cluster with all nodes up and an empty file system, which is mounted on all of
    /// them.
    ///
    /// # Errors
    /// If that fails. The message says why.
    pub async fn new(options: &WorldOptions) -> Result<World, String> {
        let mut world = World::without_machines(options);
        for node in 0..options.nodes {
            let machine = world.machine(NodeId(node as u32 + 1)).await?;
            if node + options.diskless >= options.nodes {
                machine.bay.take(|_| true);
            }
            world.nodes.push(machine);
        }

        if options.planted == Some(Planted::MissedWrites) {
            for device in &world.nodes[0].bay.all() {
                device.disk.inject(Fault::LosesWrites(100));
            }
        }

        *world.nodes[0].host.level.lock() = options.level;
        world.taps.lock().healing.wait_s = options.healing_wait_s;
        world.has_moved = options.healing_wait_s.is_some();
        world.bootstrap(options).await?;
        Ok(world)
    }

    fn without_machines(options: &WorldOptions) -> World {
        let mut rng = Rng::new(options.seed);
        let net = SimNet::with_options(rng.next_u64(), options.net.clone());
        World {
            net,
            rng,
            coverage: BTreeMap::new(),
            power_switch: options.net.power_switch.clone(),
            nodes: Vec::new(),
            fs: FsId(1),
            planted: options.planted,
            scatters_copies: options.scatters_copies,
            taps: Arc::default(),
            has_defaults: options.has_defaults,
            slowdown: options.slowdown,
            disk_blocks: options.disk_blocks,
            enlargements: 0,
            disk: options.disk.clone(),
            rotating_percent: options.rotating_percent,
            class: options.class,
            has_fronts: options.has_fronts,
            // A front that moves would hide which half has lost the writes of a planted bug.
            moves_fronts: options.moves_fronts && options.planted.is_none(),
            has_classes: false,
            has_moved: false,
            has_rolled_back: false,
            has_lost_root: false,
            last_known: Arc::default(),
        }
    }

    async fn bootstrap(&mut self, options: &WorldOptions) -> Result<(), String> {
        let mut config = Config::default();
        config.apply(&Command::Init {
            cluster: CLUSTER,
            name: "sim".into(),
        });
        config.apply(&Command::NodeJoin {
            name: "n1".into(),
            addr: "sim:1".into(),
        });
        config.apply(&Command::SetVoter {
            node: self.id(0),
            voter: true,
        });
        config.raise_to(options.level.max(Level::FLOOR));
        self.nodes[0]
            .store
            .save(bootstrap(config, self.id(0)))
            .await
            .map_err(|e| e.to_string())?;
        self.start_cluster(0)?;
        self.until("n1 is up", |w| w.view(0).is_some_and(|v| v.member))
            .await?;

        for node in 1..options.nodes {
            let n = node + 1;
            self.propose(Command::NodeJoin {
                name: format!("n{n}"),
                addr: format!("sim:{n}"),
            })
            .await?;
            self.start_cluster(node)?;
        }

        let count = options.nodes;
        self.until("all nodes are up", |w| {
            w.view(0).is_some_and(|v| v.config.up().len() == count)
        })
        .await?;
        for node in 0..count {
            self.start_stack(node).await?;
        }

        self.recovered().await?;
        self.until("the first node knows all disks", |w| {
            w.view(0)
                .is_some_and(|v| v.config.disks.len() == count - options.diskless)
        })
        .await?;

        let bytes = options
            .regions
            .map(|regions| regions * u64::from(mirror::REGION_BLOCKS) * cluster::BLOCK_SIZE as u64);
        let space = if options.pooled {
            Space::Pooled(bytes)
        } else {
            Space::Reserved(bytes)
        };
        let made = tokio::time::timeout(
            PATIENCE,
            self.node(0).ok_or("n1 is down")?.space.mkfs(
                FS_NAME,
                options.copies,
                space,
                None,
                cluster::config::Choice::default(),
            ),
        )
        .await;
        made.map_err(|_| "mkfs does not finish")?
            .map_err(|e| e.message)?;
        self.settled().await
    }

    pub(super) async fn propose(&self, command: Command) -> Result<Applied, String> {
        self.try_propose(command.clone())
            .await
            .map_err(|e| format!("{command:?}: {e}"))
    }

    /// Proposes a command on a node with a lease if there is one, and otherwise on any running
    /// node.
    pub(super) async fn try_propose(&self, command: Command) -> Result<Applied, ProposeError> {
        let running = || {
            self.nodes
                .iter()
                .filter_map(|n| n.process.as_ref())
                .map(|p| &p.cluster)
        };
        let cluster = running()
            .find(|cluster| cluster.lease_valid())
            .or_else(|| running().next());
        cluster
            .ok_or(ProposeError::Unavailable)?
            .propose(command)
            .await
    }

    fn start_cluster(&mut self, node: usize) -> Result<(), String> {
        let seed = self.rng.next_u64();
        let n = &mut self.nodes[node];
        n.lives += 1;
        n.backup = n.store.load().map_err(|e| e.to_string())?;

        let cluster = driver::start(driver::Options {
            me: n.id,
            addr: None,
            peers: n.member_list.nodes.clone(),
            store: Arc::new(SystemDisk {
                store: Arc::clone(&n.store),
                sickness: n.sickness.subscribe(),
            }),
            disks: std::mem::take(&mut n.on_disks),
            run_note: super::planted::run_note(self.planted, n.run_note.clone(), &n.backup),
            transport: super::planted::transport(
                self.planted,
                self.net.endpoint(n.id, Incarnation(n.lives)),
            ),
            clock: Arc::new(n.clock.clone()),
            seed,
            timing: Timing::quick(),
        })
        .map_err(|e| e.to_string())?;

        n.process = Some(Process {
            cluster,
            stack: None,
        });
        Ok(())
    }

    /// The newest configuration, also while all nodes are down.
    pub(super) fn newest(&self) -> Arc<Config> {
        self.config()
            .filter(|config| config.revision() >= self.last_known.revision())
            .unwrap_or_else(|| self.last_known.clone())
    }

    async fn start_stack(&mut self, node: usize) -> Result<(), String> {
        let planted = self.planted;
        let has_defaults = self.has_defaults;
        let newest = self.newest();
        let Machine {
            process: Some(process),
            bay,
            host,
            saved_locks,
            ..
        } = &mut self.nodes[node]
        else {
            return Err("the node is down".into());
        };

        let options = StackOptions {
            cluster: process.cluster.clone(),
            newest,
            bay: bay.clone(),
            host: host.clone(),
            planted,
            taps: self.taps.clone(),
            has_defaults,
            slowdown: self.slowdown,
            scatters_copies: self.scatters_copies,
            saved_locks: std::mem::take(saved_locks),
        };
        process.stack = Some(
            Stack::start(options)
                .await
                .map_err(|e| format!("n{}: {e}", node + 1))?,
        );
        Ok(())
    }

    /// Counts an event.
    pub fn cover(&mut self, what: &'static str) {
        *self.coverage.entry(what).or_default() += 1;
    }

    /// Counts the overlapping appends of a process that ends.
    pub(super) fn count_overlaps(&mut self, node: usize) {
        let mirror = self.stack(node).map(Stack::mirror);
        let overlaps = mirror.map_or(0, |mirror| mirror.overlapping_appends());
        *self.coverage.entry("overlapping append").or_default() += overlaps;
    }

    /// Number of nodes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether there are no nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Whether a node's process runs.
    #[must_use]
    pub fn is_up(&self, node: usize) -> bool {
        self.nodes[node].process.is_some()
    }

    /// The nodes whose processes run.
    #[must_use]
    pub fn up(&self) -> Vec<usize> {
        (0..self.len()).filter(|n| self.is_up(*n)).collect()
    }

    /// The id of a node.
    #[must_use]
    pub fn id(&self, node: usize) -> NodeId {
        self.nodes[node].id
    }

    /// The disks in a node's machine.
    pub(super) fn bay(&self, node: usize) -> &Bay {
        &self.nodes[node].bay
    }

    /// The nodes whose processes do not run.
    #[must_use]
    pub fn down(&self) -> Vec<usize> {
        (0..self.len()).filter(|n| !self.is_up(*n)).collect()
    }

    /// A disk of a node, if it has any.
    #[must_use]
    pub fn disk(&self, node: usize) -> Option<Device> {
        self.nodes[node].bay.all().into_iter().next()
    }

    /// Creates an empty disk.
    pub(super) async fn new_device(&mut self) -> Result<Device, String> {
        let disk = SimDisk::with_options(self.disk_blocks, self.rng.next_u64(), self.disk.clone());
        let device = if self.has_fronts {
            *self.coverage.entry("disk with a front").or_default() += 1;
            let flash = SimDisk::with_options(SSD_BLOCKS, self.rng.next_u64(), self.disk.clone());
            let mut uuid = self.new_uuid();
            if !self.moves_fronts {
                // See `Device::keeps_its_front`.
                uuid[0] &= !1;
            }
            let made = Device::with_front(disk, flash, uuid).await;
            made.map_err(|e| format!("formatting a disk with a front: {e}"))?
        } else {
            Device::format(disk, self.new_uuid()).await?
        };

        if self.rotating_percent > 0 && self.rng.percent(self.rotating_percent) {
            device.disk.set_rotating(true);
            *self.coverage.entry("rotating disk").or_default() += 1;
        }
        if self.planted == Some(Planted::LyingFlush) {
            device.disk.inject(Fault::LyingFlush);
        }
        if let Some(ssd) = &device.ssd {
            match self.planted {
                Some(Planted::UnflushedFronts) => ssd.inject(Fault::LyingFlush),
                Some(Planted::UnflushedBacks) => device.disk.inject(Fault::LyingFlush),
                _ => {}
            }
        }
        Ok(device)
    }

    /// Replaces a machine that is down by another one.
    pub(super) fn replace_node(&mut self, node: usize, new: Machine) {
        assert!(!self.is_up(node), "it is in use");
        self.nodes[node] = new;
    }

    /// The clock of a node's lease.
    pub(super) fn clock(&self, node: usize) -> &LeaseClock {
        &self.nodes[node].clock
    }

    /// A node's wall clock.
    pub(super) fn wall(&self, node: usize) -> &WallClock {
        &self.nodes[node].host.wall
    }

    /// The sets of voters, as the leader knows them. A decision needs a majority of each.
    pub(super) fn quorums(&self) -> Option<Vec<Quorum>> {
        let leads = |p: &&Process| p.cluster.leader() == Some(p.cluster.local());
        self.nodes
            .iter()
            .filter_map(|n| n.process.as_ref())
            .filter(leads)
            .map(|p| p.cluster.quorums())
            .next_back()
    }

    /// Breaks the session of two nodes.
    pub fn break_session(&mut self, a: usize, b: usize) {
        self.cover("session broken");
        self.net.break_session(self.id(a), self.id(b));
    }

    /// A node's file system, if it runs.
    #[must_use]
    pub fn fs(&self, node: usize) -> Option<Arc<FileSystem>> {
        self.stack(node)?.fs()
    }

    /// A node's layers, if they run.
    #[must_use]
    pub fn stack(&self, node: usize) -> Option<&Stack> {
        self.nodes[node]
            .process
            .as_ref()
            .and_then(|p| p.stack.as_ref())
    }

    /// The product's node, if it runs.
    #[must_use]
    pub fn node(&self, node: usize) -> Option<Arc<node::Node>> {
        self.stack(node).map(|stack| stack.node.clone())
    }

    /// A node's view of the cluster, if the node runs.
    #[must_use]
    pub fn view(&self, node: usize) -> Option<Arc<cluster::View>> {
        self.nodes[node]
            .process
            .as_ref()
            .map(|p| p.cluster.view().borrow().clone())
    }

    /// Number of copies of each block.
    #[must_use]
    pub fn copies(&self) -> usize {
        let view = (0..self.len()).find_map(|n| self.view(n));
        view.and_then(|v| {
            v.config
                .filesystems
                .get(&self.fs)
                .map(|f| usize::from(f.copies))
        })
        .unwrap_or(1)
    }

    /// Waits for a condition.
    ///
    /// # Errors
    /// If it does not hold after [`PATIENCE`].
    pub async fn until(&self, what: &str, done: impl Fn(&World) -> bool) -> Result<(), String> {
        let start = tokio::time::Instant::now();
        while !done(self) {
            if start.elapsed() > PATIENCE {
                return Err(format!(
                    "no progress: '{what}' is still false after {PATIENCE:?}\n{}",
                    self.dump()
                ));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Waits until the running nodes have recovered the same epoch and hold leases. Then mounts the
    /// file system where it is not mounted. Skips that if all current copies of something are away,
    /// because a mount would have to wait for them.
    ///
    /// # Errors
    /// If that does not happen.
    pub async fn settled(&mut self) -> Result<(), String> {
        self.recovered().await?;
        if !self.is_available() {
            self.cover("data away");
            return Ok(());
        }

        for (index, node) in self.nodes.iter_mut().enumerate() {
            if let Some(Process {
                stack: Some(stack), ..
            }) = &mut node.process
            {
                stack
                    .mount()
                    .await
                    .map_err(|e| format!("n{}: {e}", index + 1))?;
            }
        }

        Ok(())
    }

    /// Waits for the recovery. A node that was removed joins again with an empty disk, as its
    /// administrator would do it.
    pub(super) async fn recovered(&mut self) -> Result<(), String> {
        loop {
            self.until("the running nodes have recovered", |w| {
                w.ghost().is_some() || w.is_settled()
            })
            .await?;
            let Some(node) = self.ghost() else {
                return Ok(());
            };
            self.cover("removed node came back");
            self.kill(node);
            Box::pin(self.join(node)).await?;
        }
    }

    /// Whether the running nodes have recovered the same epoch, hold leases, and serve their disks.
    /// All designated voters must also vote, because until then the cluster depends more on single
    /// nodes.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let running: Vec<_> = self
            .nodes
            .iter()
            .filter_map(|n| n.process.as_ref())
            .collect();
        let views: Vec<_> = running
            .iter()
            .map(|p| p.cluster.view().borrow().clone())
            .collect();
        views.iter().all(|v| {
            v.member
                && v.config.up().len() == running.len()
                && v.epoch() == views[0].epoch()
                && v.recovered == Layer::Fs
        }) && running.iter().all(|p| p.cluster.lease_valid())
            && views
                .first()
                .is_none_or(|view| self.disks_serve(&view.config) && self.is_voting(&view.config))
    }

    fn disks_serve(&self, config: &Config) -> bool {
        let is_there = |node: &Machine, device: &Device| {
            let id = device.id(config);
            config.retired.contains(&device.uuid)
                || id.is_some_and(|id| config.serves(id) && config.node_of(id) == Some(node.id))
        };
        self.nodes
            .iter()
            .filter(|n| n.process.is_some())
            .all(|n| n.bay.all().iter().all(|device| is_there(n, device)))
    }

    pub(super) fn is_voting(&self, config: &Config) -> bool {
        // A leaving node votes until it is empty.
        let staying = || {
            config
                .nodes
                .iter()
                .filter(|(id, n)| !n.leaving || config.has_copies(**id))
                .map(|(_, n)| n)
        };
        let voters: Quorum = config
            .nodes
            .iter()
            .filter(|(_, n)| n.voter)
            .map(|(id, _)| *id)
            .collect();
        let count = staying().filter(|n| n.voter).count();
        count == voters_of(config, count.max(staying().filter(|n| n.up).count()))
            && self.quorums() == Some(vec![voters])
    }

    /// Whether everything has an in-sync copy on a node that is up. (The last in-sync copy stays in
    /// sync when its node dies. Other copies have missed writes, and are useless until it comes
    /// back.)
    #[must_use]
    pub fn is_available(&self) -> bool {
        let Some(view) = (0..self.len()).find_map(|n| self.view(n)) else {
            return false;
        };

        let up = view.config.up();
        let node_of = |disk| view.config.disks.get(&disk).map(|d| d.node);
        view.config.mirrors.values().all(|mirror| {
            let in_sync = mirror
                .members
                .iter()
                .filter(|m| m.state == MemberState::InSync);
            in_sync
                .filter_map(|m| node_of(m.disk))
                .any(|node| up.contains(&node))
        })
    }

    /// Whether everything has all its copies, and every copy is in sync.
    #[must_use]
    pub fn in_sync(&self) -> bool {
        self.config().is_some_and(|config| {
            let mut copies = config.mirrors.values().flat_map(|m| &m.members);
            copies.all(|m| m.state == MemberState::InSync) && config.lacking().next().is_none()
        })
    }

    /// Kills a node's process. Its machine continues, with its page cache.
    pub fn kill(&mut self, node: usize) {
        self.cover("kill");
        tracing::info!("fault: kill n{}", node + 1);
        self.end(node, false);
        for device in &self.nodes[node].bay.halves() {
            device.process_died();
        }
    }

    /// Cuts a node's power silently. Data that its disk had not flushed may be lost.
    pub fn power_off(&mut self, node: usize) {
        self.cover("power off");
        tracing::info!("fault: power off n{}", node + 1);
        self.end(node, true);
        self.nodes[node].run_note = None;
        *self.nodes[node].host.boots.lock() += 1;
        *self.nodes[node].host.grants.lock() = Default::default();
        for device in self.nodes[node].bay.halves() {
            device.crash(self.rng.next_u64());
        }
    }

    fn end(&mut self, node: usize, silently: bool) {
        self.last_known = self.newest();
        self.count_overlaps(node);
        let mirror = self.stack(node).map(Stack::mirror);
        if mirror.is_some_and(|mirror| mirror.is_overlapping()) {
            self.cover("crash amid overlapping appends");
        }

        let process = self.nodes[node].process.take();
        if silently {
            self.net.vanish(self.id(node));
        } else {
            self.net.kill(self.id(node));
        }
        if let Some(process) = process {
            process.cluster.shutdown();
            self.nodes[node].run_note = process.cluster.run_note();
        }
    }

    /// Cuts the power of all nodes at the same time.
    pub fn blackout(&mut self) {
        self.cover("blackout");
        tracing::info!("fault: blackout");
        for node in self.up() {
            self.power_off(node);
        }
    }

    /// Starts a node that is down. [`World::settled`] mounts its file system after the cluster has
    /// recovered.
    ///
    /// # Errors
    /// If the node cannot start, for example because its disk has unexpected damage.
    pub async fn start(&mut self, node: usize) -> Result<(), String> {
        self.cover("start");
        tracing::info!("fault: start n{}", node + 1);
        *self.nodes[node].host.level.lock() = Level::OWN;
        // A restored image may be from before an enlargement.
        self.bay(node).enlarge(self.disk_blocks);
        self.start_cluster(node)?;
        if self.rng.percent(20) {
            // The node finds its disks late. The others wait for them, or continue without them.
            self.cover("late disk");
            let late = self.rng.below(5000);
            tokio::time::sleep(Duration::from_millis(late)).await;
        }
        self.start_stack(node).await
    }

    /// Starts nodes at the same time, so that none has to catch up with the others.
    pub(super) async fn start_together(&mut self, nodes: &[usize]) -> Result<(), String> {
        for node in nodes {
            tracing::info!("fault: start n{}", node + 1);
            self.start_cluster(*node)?;
        }
        for node in nodes {
            self.start_stack(*node).await?;
        }
        Ok(())
    }

    /// Replaces the store of a node that is down by a backup, if its disks reveal that. Otherwise
    /// the node loses its store. Does nothing if the other nodes need its vote.
    pub(super) async fn spoil_store(&mut self, node: usize) {
        let Some(config) = self
            .config()
            .filter(|config| self.is_voting(config) && self.is_spare(node, None))
        else {
            return;
        };

        let n = &mut self.nodes[node];
        let mut seen = Epoch(0);
        for device in n.bay.all() {
            seen = seen.max(device.label().await.map_or(Epoch(0), |label| label.epoch));
        }

        let is_old = newest(&n.backup).is_ok_and(|old| is_outdated(&old, n.id, seen));
        self.lose_store(node, &config);
        tracing::info!(
            "fault: the store of n{} is {}",
            node + 1,
            if is_old { "set back" } else { "lost" }
        );
        self.cover(if is_old {
            "store rolled back"
        } else {
            "store lost"
        });
    }

    /// Empties the store of a node that is down. It still knows the members of `config`.
    pub(super) fn lose_store(&mut self, node: usize, config: &Config) {
        let n = &mut self.nodes[node];
        // The daemon takes the new incarnation from the wall clock, which is far above all earlier
        // ones.
        n.lives += 10_000;

        let empty = Saved {
            memory: n.lives as u32,
            incarnation: Incarnation(n.lives),
            ..Saved::default()
        };
        n.store = Arc::new(MemoryStore::with(empty));
        n.member_list = MemberList::from(config);
    }

    /// Stops a node cleanly. Its changes are durable, and its disk needs no replay.
    ///
    /// # Errors
    /// If the node does not stop.
    pub async fn stop(&mut self, node: usize) -> Result<(), String> {
        self.cover("stop");
        tracing::info!("fault: stop n{}", node + 1);
        if let Some(stack) = self.stack(node) {
            let closed = tokio::time::timeout(PATIENCE, stack.stop()).await;
            closed.map_err(|_| format!("n{} does not stop", node + 1))?;
        }
        self.end(node, false);
        for device in &self.nodes[node].bay.halves() {
            device.process_died();
        }
        Ok(())
    }

    /// Ends a node as `pulsar restart` does. The leader then waits a while for its next process.
    ///
    /// # Errors
    /// If the other nodes do not confirm the announcement.
    pub async fn end_for_restart(&mut self, node: usize) -> Result<(), String> {
        self.cover("announced restart");
        if let Some(running) = self.node(node) {
            let announced = tokio::time::timeout(
                PATIENCE,
                running.base.announce(Notice::Restarting(self.id(node))),
            )
            .await;
            announced.map_err(|_| format!("n{} cannot announce its restart", node + 1))?;
        }
        self.kill(node);
        Ok(())
    }

    /// Cuts a node off from all others.
    pub fn isolate(&mut self, node: usize) {
        self.cover("isolate");
        tracing::info!("fault: isolate n{}", node + 1);
        let others: Vec<_> = self.nodes.iter().map(|n| n.id).collect();
        self.net.isolate(self.id(node), others);
    }

    /// Waits until the others have declared a node dead.
    pub(super) async fn declared_dead(&self, node: usize) -> Result<(), String> {
        self.until("a node is declared dead", |w| {
            w.config()
                .is_some_and(|config| !config.up().contains(&w.id(node)))
        })
        .await
    }

    /// Like `settled`, and waits until each node that was absent has kept or dropped its changes.
    pub(super) async fn returned(&mut self) -> Result<(), String> {
        self.settled().await?;
        self.until("all returns have ended", |w| {
            (0..w.len())
                .filter_map(|node| w.stack(node))
                .all(Stack::serves)
        })
        .await
    }

    /// Cuts one direction between two nodes.
    pub fn cut_one_way(&mut self, from: usize, to: usize) {
        self.cover("cut one way");
        tracing::info!("fault: cut n{} to n{}", from + 1, to + 1);
        self.net.cut_one_way(self.id(from), self.id(to));
    }

    /// Heals all cuts.
    pub fn heal(&mut self) {
        self.cover("heal");
        tracing::info!("fault: heal");
        self.net.heal_all();
    }

    /// Describes every node's state, for reports of failures.
    #[must_use]
    pub fn dump(&self) -> String {
        let mut text = String::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let Some(process) = &node.process else {
                text.push_str(&format!("n{}: down\n", index + 1));
                continue;
            };

            let view = process.cluster.view().borrow().clone();
            let copies: Vec<String> = view
                .config
                .mirrors
                .iter()
                .flat_map(|(id, m)| {
                    m.members
                        .iter()
                        .map(move |c| format!("{id}/{}={:?}", c.disk, c.state))
                })
                .filter(|c| !c.ends_with("InSync"))
                .collect();

            let place = |id: DiskId| view.config.node_of(id).filter(|_| view.config.serves(id));
            let disks: Vec<_> = node
                .bay
                .all()
                .iter()
                .map(|device| device.id(&view.config).map(|id| (id, place(id))))
                .collect();
            text.push_str(&format!(
                "n{}: {} member={} recovered={:?} up={:?} leader={:?} lease={} not in sync: {} \
                 disks: {disks:?}\n    {}\n",
                index + 1,
                view.epoch(),
                view.member,
                view.recovered,
                view.config.up(),
                process.cluster.leader(),
                process.cluster.lease_valid(),
                copies.join(" "),
                process
                    .stack
                    .as_ref()
                    .map_or_else(|| "layers down".into(), Stack::dump),
            ));
        }

        text + &format!("voters {:?}\n", self.quorums())
    }
}

impl Machine {
    /// Creates a machine in which no node has run yet.
    pub(super) fn new(id: NodeId, bay: Arc<Bay>, rng: &mut Rng) -> Machine {
        // Clocks start at any value, and their speeds differ by a few hundred ppm.
        let clock = LeaseClock::new(
            rng.below(1_000_000) * 1_000_000_000,
            rng.below(400) as i64 - 200,
        );
        let host = Arc::new(SimHost::new(rng.fork()));
        host.wall.set(rng.below(20) as i64);
        Machine {
            id,
            store: Arc::default(),
            sickness: watch::Sender::new(None),
            backup: Saved::default(),
            member_list: MemberList::default(),
            on_disks: OnDisks::default(),
            run_note: None,
            bay,
            clock,
            host,
            saved_locks: sld::SavedLocks::default(),
            lives: 0,
            process: None,
        }
    }
}
