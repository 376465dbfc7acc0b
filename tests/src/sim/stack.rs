//! The layers above the cluster on one node: mirror, shared logical disk and file system. Also the bugs that can be planted
//! between them.

use super::Planted;
use super::clocks::WallClock;
use super::keeper::{Bay, keep, options};
use super::world::PATIENCE;
use cluster::config::{Applied, Command, Config, MemberState};
use cluster::{
    BlockNo, BoxFuture, Cluster, DiskId, Epoch, FsId, Instant, Layer, MirrorId, NodeId, ProposeError, Transport, View, watch,
};
use fs::{FileSystem, FormatParams, Time};
use mirror::{BlockDevice, BlockRead, Mirror, MirrorError, Mirrors, RegionFree, Space, Tag, Version, WriteGroup};
use sld::shell::Locks;
use sld::{Options, PulsarDisk, Sld};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// The disk below the file systems.
pub type StackDisk = PulsarDisk;

/// The layers of a running node. They end when this is dropped.
#[derive(Default)]
pub struct Stack {
    parts: Option<Parts>,
}

struct Parts {
    fs: Option<Arc<FileSystem<PulsarDisk>>>,
    sld: Arc<Sld>,
    mirror: Arc<Mirror>,
    _locks: Arc<Locks>,
    wall: WallClock,
    keeper: JoinHandle<()>,
}

impl Drop for Parts {
    fn drop(&mut self) {
        self.keeper.abort();
    }
}

/// The parts for a node's layers.
pub(super) struct StackOptions {
    /// The node's cluster.
    pub cluster: Arc<dyn Cluster>,
    /// The machine's disks.
    pub bay: Arc<Bay>,
    /// The bug to plant.
    pub planted: Option<Planted>,
    /// The wall clock.
    pub wall: WallClock,
}

/// The size of the block cache. It is small, so that it overflows.
const CACHE_BYTES: usize = 1 << 20;
const DIRTY_BYTES: usize = 512 << 10;

impl Stack {
    /// Starts the layers. They recover together with those of the other nodes.
    ///
    /// # Errors
    /// If a layer does not start. The message says which one.
    pub(super) async fn start(parts: StackOptions) -> Result<Stack, String> {
        let StackOptions { cluster, bay, planted, wall } = parts;
        let cluster: Arc<dyn Cluster> = match planted {
            Some(bug @ (Planted::EndlessLease | Planted::UnseenImages)) => {
                Arc::new(Wrapped { bug, view: cluster.view(), inner: cluster })
            }
            Some(bug @ (Planted::HastyRecovery | Planted::HastyCopies | Planted::UnclearedAreas)) => {
                Arc::new(Wrapped::lying(cluster, bug))
            }
            _ => cluster,
        };
        // This view may be old. The keeper handles later changes.
        let config = cluster.view().borrow().config.clone();
        let is_mine = |id: &DiskId| config.node_of(*id) == Some(cluster.local());
        let known = |device: super::keeper::Device| {
            let id = device.id(&config).filter(is_mine)?;
            Some((id, Arc::new(device.disk) as Arc<dyn BlockDevice>))
        };
        let disks = bay.all().into_iter().filter_map(known).collect();
        let started = Mirror::start(cluster.clone(), disks, options()).await;
        let mirror = started.map_err(|e| format!("the mirror layer does not start: {e}"))?;
        let keeper = tokio::spawn(keep(cluster.clone(), Arc::downgrade(&mirror), bay));
        let mirrors = match planted {
            Some(Planted::EarlyAck) => Arc::new(EarlyAck(mirror.mirrors())) as Arc<dyn Mirrors>,
            _ => mirror.mirrors(),
        };
        let sizes = Options { cache_bytes: CACHE_BYTES, dirty_bytes: DIRTY_BYTES, tokens: 500, ..Options::default() };
        let sld = Sld::start(cluster.clone(), mirrors, sizes);
        let locks = Locks::start(cluster);
        Ok(Stack { parts: Some(Parts { fs: None, sld, mirror, _locks: locks, wall, keeper }) })
    }

    /// Creates the file system.
    ///
    /// # Errors
    /// If that fails. The message says why.
    pub async fn format(&self, fs: FsId) -> Result<(), String> {
        let Some(parts) = &self.parts else { return Err("the layers do not run".into()) };
        let params = FormatParams {
            uuid: [9; 16],
            hash_key: [3; 16],
            label: "sim".into(),
            uid: 0,
            gid: 0,
            mode: 0o755,
            now: Time { seconds: 1_000_000, nanos: 0 },
        };
        let made = tokio::time::timeout(PATIENCE, FileSystem::format(&parts.sld.disk(fs), &params)).await;
        made.map_err(|_| "making the file system does not finish")?.map_err(|e| format!("making the file system: {e}"))
    }

    /// Mounts the file system, unless it is mounted already.
    ///
    /// # Errors
    /// If that fails. The message says why.
    pub async fn mount(&mut self, fs: FsId) -> Result<(), String> {
        let Some(parts) = &mut self.parts else { return Err("the layers do not run".into()) };
        if parts.fs.is_none() {
            let mounting = FileSystem::mount(parts.sld.disk(fs), parts.wall.reader());
            let mounted = tokio::time::timeout(PATIENCE, mounting).await.map_err(|_| "mounting does not finish")?;
            parts.fs = Some(Arc::new(mounted.map_err(|e| format!("mounting: {e}"))?));
        }
        Ok(())
    }

    /// The file system, if it is mounted.
    #[must_use]
    pub fn fs(&self) -> Option<Arc<FileSystem<PulsarDisk>>> {
        self.parts.as_ref().and_then(|p| p.fs.clone())
    }

    /// The mirror layer, if it runs.
    #[must_use]
    pub fn mirror(&self) -> Option<Arc<Mirror>> {
        self.parts.as_ref().map(|p| p.mirror.clone())
    }

    /// Describes pending work in the layers, for reports of failures.
    #[must_use]
    pub fn dump(&self) -> String {
        let Some(parts) = &self.parts else { return "layers down".into() };
        let status = parts.mirror.status();
        let disk = parts.fs.as_ref().map(|fs| format!("{:?}", fs.disk().status()));
        let disk = disk.unwrap_or_else(|| "not mounted".into());
        tracing::debug!("tokens: {}", parts.sld.dump());
        format!("groups waiting {}, {disk}", status.groups_waiting)
    }

    /// Panics if an invariant of a layer does not hold.
    pub fn check_invariants(&self) {
        if let Some(parts) = &self.parts {
            parts.sld.check_invariants();
        }
    }
}

/// A cluster with a planted bug: an endless lease, wrong views, or reports that are missing or premature.
struct Wrapped {
    inner: Arc<dyn Cluster>,
    bug: Planted,
    view: watch::Receiver<Arc<View>>,
}

impl Wrapped {
    fn lying(inner: Arc<dyn Cluster>, bug: Planted) -> Self {
        let mut views = inner.view();
        let (sender, view) = watch::channel(lie(bug, &views.borrow_and_update()));
        let weak = Arc::downgrade(&inner);
        tokio::spawn(async move {
            while views.changed().await.is_ok() {
                let next = views.borrow_and_update().clone();
                sender.send_replace(lie(bug, &next));
                let Some(inner) = weak.upgrade() else { return };
                for command in too_soon(bug, inner.local(), &next.config) {
                    let inner = Arc::clone(&inner);
                    tokio::spawn(async move { inner.propose(command).await });
                }
            }
        });
        Wrapped { inner, bug, view }
    }
}

/// Returns a view that is wrong on purpose.
fn lie(bug: Planted, view: &View) -> Arc<View> {
    let mut view = view.clone();
    match bug {
        Planted::HastyRecovery => view.recovered = Layer::Fs,
        Planted::UnclearedAreas => Arc::make_mut(&mut view.config).disks.values_mut().for_each(|disk| disk.waste.clear()),
        _ => {}
    }
    Arc::new(view)
}

/// Returns reports that the node must not send yet.
fn too_soon(bug: Planted, me: NodeId, config: &Config) -> Vec<Command> {
    let mine = |disk: DiskId| config.node_of(disk) == Some(me);
    match bug {
        Planted::UnclearedAreas => {
            let disks = config.disks.iter().filter(|(id, _)| mine(**id));
            disks.flat_map(|(id, disk)| disk.waste.iter().map(|area| Command::AreaCleared { disk: *id, area: *area })).collect()
        }
        Planted::HastyCopies => {
            let copies = config.mirrors.iter().flat_map(|(id, mirror)| mirror.members.iter().map(move |copy| (*id, copy)));
            let is_new =
                |copy: &cluster::config::Member| copy.state == MemberState::Syncing { since: Epoch(0) } && mine(copy.disk);
            let new: Vec<_> = copies.filter(|(_, copy)| is_new(copy)).map(|(id, copy)| (id, copy.disk)).collect();
            if new.is_empty() { Vec::new() } else { vec![Command::MembersSynced { copies: new, epoch: config.epoch }] }
        }
        _ => Vec::new(),
    }
}

impl Cluster for Wrapped {
    fn local(&self) -> NodeId {
        self.inner.local()
    }
    fn view(&self) -> watch::Receiver<Arc<View>> {
        self.view.clone()
    }
    fn lease_until(&self) -> Instant {
        if self.bug == Planted::EndlessLease { Instant(u64::MAX) } else { self.inner.lease_until() }
    }
    fn now(&self) -> Instant {
        self.inner.now()
    }
    fn finish(&self, epoch: Epoch, layer: Layer) {
        self.inner.finish(epoch, layer);
    }
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        if self.bug == Planted::UnseenImages && matches!(command, Command::DiskBehind { .. }) {
            return Box::pin(std::future::ready(Err(ProposeError::Refused("a bug".into()))));
        }
        self.inner.propose(command)
    }
    fn transport(&self) -> Arc<dyn Transport> {
        self.inner.transport()
    }
}

/// A planted bug: a write is acknowledged before it is durable.
struct EarlyAck(Arc<dyn Mirrors>);

impl Mirrors for EarlyAck {
    fn submit(&self, mirror: MirrorId, group: WriteGroup) -> BoxFuture<'static, Result<Version, MirrorError>> {
        let inner = self.0.submit(mirror, group);
        let clock = self.0.clock();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let _ = inner.await;
        });
        Box::pin(async move { Ok(Version(clock.into())) })
    }
    fn refused(
        &self,
        mirror: MirrorId,
        claims: Vec<mirror::Ownership>,
    ) -> BoxFuture<'static, Result<std::collections::BTreeSet<u32>, MirrorError>> {
        self.0.refused(mirror, claims)
    }
    fn read(&self, blocks: Vec<BlockNo>) -> BoxFuture<'static, Result<Vec<BlockRead>, MirrorError>> {
        self.0.read(blocks)
    }
    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'static, Result<Vec<(Tag, Version)>, MirrorError>> {
        self.0.tags(first, count)
    }
    fn compare(&self, first: BlockNo, count: u32) -> BoxFuture<'static, Result<bool, MirrorError>> {
        self.0.compare(first, count)
    }
    fn region_free(&self, mirror: MirrorId, region: u32) -> BoxFuture<'static, Result<RegionFree, MirrorError>> {
        self.0.region_free(mirror, region)
    }
    fn space(&self, mirror: MirrorId) -> BoxFuture<'static, Result<Space, MirrorError>> {
        self.0.space(mirror)
    }
    fn witness(&self, seen: u64) -> u64 {
        self.0.witness(seen)
    }
    fn clock(&self) -> u64 {
        self.0.clock()
    }
}
