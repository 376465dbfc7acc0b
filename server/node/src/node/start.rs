//! Composes the layers into a node, and starts its background work.

use crate::base::host::Host;
use crate::base::{Deciders, Layers, NodeBase};
use crate::damage::DamageTopic;
use crate::disks::{Device, DiskTopic, ProbeIntervals, SortedDevices, disk_id};
use crate::health::HealthTopic;
use crate::members::MemberTopic;
use crate::mounts::MountTopic;
use crate::node::Node;
use crate::redundancy::RedundancyTopic;
use crate::snapshots::SnapshotTopic;
use crate::space::SpaceTopic;
use cluster::{Cluster, DiskId};
use failure::{Context, Outcome};
use mirror::{Mirror, MirrorOptions, Mirrors};
use sld::{ObjectId, Sld};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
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

/// The settings of a shared disk with a block cache of this size. A quarter as much may be
/// unwritten, but at least 16 MiB.
pub fn cache_of(cache_bytes: usize) -> sld::Options {
    sld::Options {
        cache_bytes,
        dirty_bytes: (cache_bytes / 4).max(16 << 20),
        ..sld::Options::default()
    }
}

/// The settings of the mirror layer for a node whose block cache has this size. Each disk may cache
/// tags of an eighth of that size, but at least 4096 blocks of them.
pub fn tags_beside(cache_bytes: usize) -> MirrorOptions {
    MirrorOptions {
        tag_blocks_max: (cache_bytes / 8 / cluster::BLOCK_SIZE).max(4096),
        ..MirrorOptions::default()
    }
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
            inherited: (saved_locks, open_files),
        } = parts;

        // This configuration may be old. The ids of this node's disks are certain only when it is a
        // member in its new incarnation.
        let config = cluster.view().borrow().config.clone();
        let id_of = |uuid| (uuid, disk_id(&config, cluster.local(), &uuid));
        let own_disks = devices.iter().map(|device| id_of(device.uuid)).collect();
        let paths = devices
            .iter()
            .map(|device| (device.uuid, device.name.clone()))
            .collect();
        let SortedDevices { known, new } = SortedDevices::of(devices, &config, cluster.local());

        let mirror = Mirror::start_open(cluster.clone(), known, mirror_options)
            .context(|| "cannot start".into())?;
        let mirrors = between.mirrors(mirror.mirrors());
        let planted = sld_options.planted;
        let sld = Sld::start(cluster.clone(), mirrors, sld_options);
        sld.keep_open(&open_files);

        let locks = sld::Locks::resume(cluster.clone(), saved_locks, host.grant_store(), planted);
        let notices = sld::Notices::start(cluster.clone());
        // Questions about the inherited files must wait until their mounts have handlers.
        notices.defer_answers(open_files.iter().copied().collect());

        let layers = Layers {
            cluster,
            mirror,
            sld,
            locks,
            notices,
        };
        let node = Node::compose(NodeBase::new(layers, deciders, host, paths), own_disks);
        node.listen();
        node.start_topics(&*between, new);
        Ok(node)
    }

    /// Creates the topics, each after those that it needs. `own_disks` has the UUID of each of this
    /// node's devices, with its id if the configuration knows it.
    fn compose(base: Arc<NodeBase>, own_disks: BTreeMap<[u8; 16], Option<DiskId>>) -> Arc<Node> {
        let health = HealthTopic::new(&base);
        let mounts = MountTopic::new(&base, &health);
        let snapshots = SnapshotTopic::new(&base, &mounts);
        let damage = DamageTopic::new(&base, &health, &mounts, &snapshots);
        let redundancy = RedundancyTopic::new(&base, &health, &mounts, &damage);
        let disks = DiskTopic::new(&base, &health, &mounts, &redundancy, own_disks);
        let space = SpaceTopic::new(&base, &mounts, &snapshots, &damage, &redundancy);
        let members = MemberTopic::new(&base, &redundancy);
        Arc::new(Node {
            base,
            health,
            mounts,
            snapshots,
            damage,
            redundancy,
            disks,
            space,
            members,
            page: OnceLock::new(),
        })
    }

    /// Starts the tasks that a node needs even without upkeep.
    fn start_topics(self: &Arc<Self>, between: &dyn Between, new_devices: Vec<Device>) {
        // After an absence, the shared disk asks the others whether its changes and locks can stay.
        let peers = between.absence_peers(self.mounts.absence_peers());
        self.sld()
            .keep_across_absences(self.base.locks.clone(), peers);

        self.health.start();
        self.spawn(Node::follow_others(Arc::downgrade(self)));
        self.mounts.start();
        self.damage.start();
        self.disks.start(new_devices);
    }

    /// Starts the upkeep. Call this after [`DamageTopic::keep_losses`], because an accepted loss
    /// holds some of it back.
    pub fn keep_up(&self, upkeep: Upkeep) {
        if upkeep.scrub_days > 0 {
            self.redundancy.scrub_every(upkeep.scrub_days);
        }
        if !upkeep.collect_after.is_zero() {
            self.space.collect_after(upkeep.collect_after);
        }

        self.disks.keep_up(upkeep.probes);
        self.base.keep_up();
        self.redundancy.keep_up();
        self.damage.keep_up();
        self.members.keep_up();
        self.snapshots.keep_up();
        self.space.keep_up();
    }
}
