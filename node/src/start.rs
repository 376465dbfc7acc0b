//! Composes the layers into a node, and starts its background work.

use crate::absence_peers::AbsencePeers;
use crate::clocks::Clocks;
use crate::disks::idle::{self, ProbeIntervals};
use crate::disks::{Device, disk_id};
use crate::healing::Healer;
use crate::host::Host;
use crate::loss_record::LossRecord;
use crate::node::{Deciders, Node};
use crate::notice::Notice;
use crate::peers::{Peers, Prober};
use crate::saves::Saves;
use crate::stalls::Stalls;
use crate::upkeep::{damage, scrub, sweep};
use crate::{disks, stalls};
use cluster::node::Role;
use cluster::{Cluster, Config, DiskId, NodeId, View, watch};
use failure::{Context, Outcome};
use mirror::{Mirror, MirrorOptions, Mirrors, OpenDisk};
use parking_lot::Mutex;
use reports::downtimes;
use reports::events::EventLog;
use sld::{ObjectId, Sld};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// The parts of a node.
pub struct Parts {
    /// Membership and messaging, already started.
    pub cluster: Arc<dyn Cluster>,
    /// Reports the current leader and voters.
    pub deciders: Deciders,
    /// The machine.
    pub host: Arc<dyn Host>,
    /// The disks that this node serves.
    pub devices: Vec<Device>,
    /// The settings of the mirror layer.
    pub mirror_options: MirrorOptions,
    /// The settings of the shared disk. See [`cache_of`].
    pub sld_options: sld::Options,
    /// Stands between the shared disk and what it calls. The daemon passes `()`.
    pub between: Box<dyn Between>,
    /// The locks and the open files of the previous daemon's programs.
    pub inherited: (sld::SavedLocks, Vec<ObjectId>),
}

/// Wraps what the shared disk calls. The simulator watches and plants bugs there.
pub trait Between: Send + Sync {
    /// Wraps the mirrors.
    fn mirrors(&self, inner: Arc<dyn Mirrors>) -> Arc<dyn Mirrors> {
        inner
    }

    /// Wraps the other nodes, as this one asks them after an absence.
    fn absence_peers(&self, inner: Box<dyn sld::AbsencePeers>) -> Box<dyn sld::AbsencePeers> {
        inner
    }
}

impl Between for () {}

/// The schedule of a node's upkeep. Zero switches a task off.
#[derive(Clone, Copy, Debug)]
pub struct Upkeep {
    /// The days between two scrubs.
    pub scrub_days: u32,
    /// How long no node must have come or gone before the collector runs.
    pub collect_after: Duration,
    /// When the node reads its idle devices.
    pub probes: ProbeIntervals,
}

/// The settings of a shared disk with a block cache of this size.
pub fn cache_of(cache_bytes: usize) -> sld::Options {
    sld::Options {
        cache_bytes,
        dirty_bytes: (cache_bytes / 4).max(16 << 20),
        ..sld::Options::default()
    }
}

/// The settings of the mirror layer beside a block cache of this size. Each disk's tags take an
/// eighth as much.
pub fn tags_beside(cache_bytes: usize) -> MirrorOptions {
    MirrorOptions {
        tag_blocks_max: (cache_bytes / 8 / cluster::BLOCK_SIZE).max(4096),
        ..MirrorOptions::default()
    }
}

/// Separates the disks that a configuration has on this node from the devices that it lacks.
fn split_devices(
    devices: Vec<Device>,
    config: &Config,
    me: NodeId,
) -> (Vec<(DiskId, OpenDisk)>, Vec<Device>) {
    let mut known = Vec::new();
    let mut new = Vec::new();
    for device in devices {
        match disk_id(config, me, &device.uuid) {
            Some(id) => known.push((id, device.disk)),
            None => new.push(device),
        }
    }
    (known, new)
}

impl Node {
    /// Composes and starts the layers. Must be called within a tokio runtime.
    pub async fn start(parts: Parts) -> Outcome<Arc<Node>> {
        let Parts {
            cluster,
            deciders,
            devices,
            host,
            mirror_options,
            sld_options,
            between,
            inherited: (locks, open),
        } = parts;

        // This configuration may be old. The ids of this node's disks are certain only when it is a
        // member in its new incarnation.
        let config = cluster.view().borrow().config.clone();
        let id_of = |uuid| (uuid, disk_id(&config, cluster.local(), &uuid));
        let own = devices.iter().map(|device| id_of(device.uuid)).collect();
        let paths = devices.iter();
        let paths = paths.map(|own| (own.uuid, own.name.clone())).collect();
        let (known, new) = split_devices(devices, &config, cluster.local());

        let mirror = Mirror::start_open(cluster.clone(), known, mirror_options)
            .context(|| "cannot start".into())?;
        let mirrors = between.mirrors(mirror.mirrors());
        let planted = sld_options.planted;
        let sld = Sld::start(cluster.clone(), mirrors, sld_options);
        sld.keep_open(&open);

        let locks = sld::Locks::resume(cluster.clone(), locks, host.grant_store(), planted);
        let notices = sld::Notices::start(cluster.clone());
        notices.defer_answers(open.iter().copied().collect());
        let node = Arc::new(Node {
            locks,
            notices,
            feeds: sld::Feeds::new(cluster.clone(), wall_clock(host.clone())),
            events: Arc::new(EventLog::new(wall_clock(host.clone()).into())),
            deciders,
            inventory: Mutex::new(disks::inventory::load(&*host)),
            activities: Mutex::default(),
            clocks: Clocks::load(&*host),
            host,
            was_member: AtomicBool::new(false),
            disk_errors: Mutex::default(),
            state_lacks_space: Mutex::default(),
            saves: Saves::default(),
            dead_mounts: Mutex::default(),
            own_notes: Mutex::default(),
            repair_errors: Mutex::default(),
            refused_schedules: Mutex::default(),
            pending_drops: Mutex::default(),
            checked_regions: Arc::default(),
            ending: watch::Sender::new(false),
            open: Mutex::default(),
            collector: Arc::default(),
            losses: LossRecord::default(),
            stalls: Stalls::default(),
            hardware: Mutex::default(),
            downtimes: Mutex::default(),
            contacts: Mutex::default(),
            runs: Mutex::default(),
            history: Mutex::default(),
            restarting: Mutex::default(),
            healer: Healer::default(),
            holds: Arc::default(),
            outlook: Arc::default(),
            scrub_every_s: OnceLock::new(),
            page: OnceLock::new(),
            name: OnceLock::new(),
            own: Mutex::new(own),
            intended_classes: Mutex::default(),
            paths: Mutex::new(paths),
            has_mounts: OnceLock::new(),
            mounted: OnceLock::new(),
            mount_promises: Arc::default(),
            tasks: Mutex::default(),
            peers: OnceLock::new(),
            cluster,
            mirror,
            sld,
        });

        node.listen(&*between);
        for device in new {
            node.add_in_background(device);
        }
        Ok(node)
    }

    /// Adds a disk that the first configuration lacks.
    fn add_in_background(self: &Arc<Self>, device: Device) {
        let weak = Arc::downgrade(self);
        self.spawn(async move {
            let Some(node) = weak.upgrade() else { return };
            let name = device.name.clone();
            match node.add_device(device).await {
                // The disk may have joined and failed after the configuration that this daemon
                // started with.
                Ok(_) => node.take_back(true).await,
                Err(e) => node.disk_failed(name, e),
            }
        });
    }

    /// Begins to answer the other nodes, and to watch the layers.
    fn listen(self: &Arc<Self>, between: &dyn Between) {
        let weak = Arc::downgrade(self);
        self.notices.on_notice(Box::new(move |object| {
            // `None` would end this handler for good.
            let node = weak.upgrade()?;
            Some(Box::pin(async move {
                if let Some(notice) = Notice::of(object) {
                    node.act_on(notice).await;
                }
            }))
        }));

        let weak = Arc::downgrade(self);
        let answer = Arc::new(move |question| {
            weak.upgrade()
                .map(|node| node.answer(question))
                .unwrap_or_default()
        });
        let weak = Arc::downgrade(self);
        let step = Arc::new(move |step| weak.upgrade().map(|node| node.take_step(step)));
        let weak = Arc::downgrade(self);
        let probe: Prober =
            Arc::new(move |disks| Some(Box::pin(weak.upgrade()?.answer_probe(disks))));
        let peers = Peers::start(&*self.cluster, answer, step, probe);
        let _ = self.peers.set(peers);

        self.sld.keep_across_absences(
            self.locks.clone(),
            between.absence_peers(Box::new(AbsencePeers(Arc::downgrade(self)))),
        );
        self.spawn(follow_view(self.cluster.view(), Arc::downgrade(self)));
        self.spawn(self.feeds.clone().serve());
        self.spawn(stalls::sample(Arc::downgrade(self)));
        self.spawn(stalls::ask_others(Arc::downgrade(self)));
        self.spawn(tell_of_mounts(Arc::downgrade(self)));
        self.spawn(damage::follow(Arc::downgrade(self), self.mirror.events()));
        self.spawn(disks::follow(Arc::downgrade(self), self.cluster.view()));
    }

    /// Starts the upkeep. Call this after [`Node::keep_losses`], because an accepted loss holds
    /// some of it back.
    pub fn keep_up(self: &Arc<Self>, upkeep: Upkeep) {
        if upkeep.scrub_days > 0 {
            self.spawn(scrub::run(self.clone(), upkeep.scrub_days));
        }
        if !upkeep.collect_after.is_zero() {
            self.spawn(sweep::run(self.clone(), upkeep.collect_after));
        }

        self.spawn(idle::run(Arc::downgrade(self), upkeep.probes));
        self.spawn(self.clone().raise_level_soon());
        self.spawn(self.clone().follow_plans());
        self.spawn(self.clone().count_absences());
        self.spawn(self.clone().heal_absent_copies());
        self.spawn(self.clone().trim_regularly());
        self.spawn(self.clone().repair_reverted());
        self.spawn(self.clone().narrow_lapses());
        self.spawn(self.clone().record_lost_blocks());
        self.spawn(self.clone().watch_lost_blocks());
        self.spawn(self.clone().recheck_returned_copies());
        self.spawn(self.clone().keep_time());
        self.spawn(self.clone().share_timers());
        self.spawn(self.clone().remove_expired_tokens());
        self.spawn(self.clone().tend_snapshots());
        self.spawn(self.clone().follow_holds());
        self.spawn(self.clone().follow_tenancies());
    }
}

fn wall_clock(host: Arc<dyn Host>) -> sld::shell::WallClock {
    Box::new(move || host.wall_ns())
}

/// Lets the leader know whether programs may depend on this node.
async fn tell_of_mounts(node: Weak<Node>) {
    while let Some(node) = node.upgrade() {
        let has_mounts = node.has_mounts.get().is_some_and(|ask| ask());
        node.cluster.set_role(Role::Mounts, has_mounts);
        drop(node);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Turns changes of the view into events and downtimes.
async fn follow_view(mut views: watch::Receiver<Arc<View>>, node: Weak<Node>) {
    let mut last: Option<Arc<View>> = None;
    loop {
        let view = views.borrow_and_update().clone();
        if let Some(node) = node.upgrade() {
            let now_s = node.date_s();
            downtimes::follow(&mut node.downtimes.lock(), last.as_deref(), &view, now_s);
            node.events.view_changed(last.as_deref(), &view);
        }

        last = Some(view);
        if views.changed().await.is_err() {
            return;
        }
    }
}
