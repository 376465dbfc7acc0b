//! The product's [`Node`] in one simulated process, with its mounted file system.

use super::bay::{self, Bay};
use super::machine::SimHost;
use super::taps::{Tap, Taps};
use super::world::{FS_NAME, PATIENCE};
use super::{Planted, healing, planted};
use cluster::{Cluster, Config};
use consensus::shell::driver::ClusterNode;
use fs::FileSystem;
use mirror::Mirror;
use node::{Node, Parts, Upkeep};
use parking_lot::Mutex;
use sld::{Disk, PulsarDisk};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The disk below a node's file system.
pub(super) fn disk_of(node: &Node) -> Option<PulsarDisk> {
    node.config()
        .fs_named(FS_NAME)
        .map(|(id, _)| node.sld().disk(id))
}

/// The disks of a new cluster join only after their nodes have started.
async fn plant_on_new_disks(node: Arc<Node>, bug: mirror::MapBug) {
    let mut views = node.cluster().view();
    while views.changed().await.is_ok() {
        node.mirror().plant_map_bug(bug);
    }
}

/// A running node. It dies when this is dropped.
pub struct Stack {
    /// The node itself.
    pub node: Arc<Node>,
    fs: Option<Arc<FileSystem>>,
    is_alive: Arc<AtomicBool>,
}

impl Drop for Stack {
    fn drop(&mut self) {
        self.is_alive.store(false, Ordering::Relaxed);
        self.node.halt();
    }
}

/// The parts of a simulated node.
pub(super) struct StackOptions {
    pub cluster: Arc<ClusterNode>,
    /// The newest configuration of any node. The machine's settings name the disks that it has, or
    /// that no node has yet.
    pub newest: Arc<Config>,
    pub bay: Arc<Bay>,
    pub host: Arc<SimHost>,
    pub planted: Option<Planted>,
    pub taps: Arc<Mutex<Taps>>,
    /// Whether the node has the daemon's default settings. Otherwise its caches are small, so that
    /// they overflow.
    pub has_defaults: bool,
    pub slowdown: u32,
    pub scatters_copies: bool,
    pub saved_locks: sld::SavedLocks,
}

impl Stack {
    /// Starts the node as its daemon does.
    ///
    /// # Errors
    /// If it does not start.
    pub(super) async fn start(options: StackOptions) -> Result<Stack, String> {
        let StackOptions {
            cluster,
            newest,
            bay,
            host,
            planted,
            taps,
            has_defaults,
            slowdown,
            scatters_copies,
            saved_locks,
        } = options;

        let is_alive = Arc::new(AtomicBool::new(true));
        let mut devices = Vec::new();
        for device in bay
            .all()
            .into_iter()
            .filter(|device| !newest.retired.contains(&device.uuid))
        {
            if device
                .id(&newest)
                .is_none_or(|id| newest.node_of(id) == Some(cluster.local()))
            {
                // The node starts without a silent disk, and `bay::administer` brings it later.
                let opening = device.open(&is_alive);
                if let Ok(opened) = tokio::time::timeout(bay::options().silence_max, opening).await
                {
                    devices.push(opened?);
                }
            }
        }

        let weak = Arc::downgrade(&cluster);
        let name = cluster.local().to_string();
        let small = sld::Options {
            cache_bytes: 1 << 20,
            dirty_bytes: 512 << 10,
            tokens: 500,
            ..sld::Options::default()
        };
        let sizes = if has_defaults {
            node::cache_of(512 << 20)
        } else {
            small
        };
        let healing_wait_s = taps.lock().healing.wait_s;
        let watched = (cluster.clone(), taps.clone());
        let mut cluster: Arc<dyn Cluster> = cluster;
        if scatters_copies {
            cluster = Arc::new(super::scatter::Scattering(cluster));
        }
        let parts = Parts {
            between: Box::new(Tap {
                me: cluster.local(),
                view: cluster.view(),
                planted,
                taps,
            }),
            cluster: planted::cluster(planted, cluster),
            deciders: Arc::new(move || {
                weak.upgrade()
                    .map(|cluster| (cluster.leader(), cluster.quorums()))
                    .unwrap_or_default()
            }),
            host,
            devices,
            mirror_options: bay::options(),
            sld_options: sld::Options {
                planted: planted::in_disk(planted),
                time_slices: sizes.time_slices.slowed(slowdown),
                patience: sizes.patience * slowdown,
                ..sizes
            },
            inherited: (saved_locks, Vec::new()),
        };

        let node = Node::start(parts).await.map_err(|e| e.message)?;
        if planted == Some(Planted::LaggingSummaries) {
            node.mirror().plant_lagging_summaries();
        }
        if let Some(bug) = planted.and_then(Planted::map_bug) {
            node.mirror().plant_map_bug(bug);
            node.spawn(plant_on_new_disks(node.clone(), bug));
        }
        if planted == Some(Planted::BlankDamage) {
            node.mirror().plant_blank_damage();
        }
        node.damage
            .keep_losses(&name, Vec::new(), Box::pin(async {}))
            .await;

        // The other workloads run a collector of their own, much more often.
        node.keep_up(Upkeep {
            scrub_days: 30,
            probes: node::ProbeIntervals::DEFAULT,
            collect_after: Duration::from_secs(if has_defaults { 20 } else { 0 }),
        });
        if bay.all().iter().any(|device| device.ssd.is_some()) {
            node.spawn(super::fronts::administer(
                node.clone(),
                bay.clone(),
                is_alive.clone(),
            ));
        }
        node.spawn(super::trims::watch::run(node.clone(), watched.1.clone()));
        if let Some(wait_s) = healing_wait_s {
            let (cluster, taps) = watched;
            node.spawn(healing::administer(cluster.clone(), wait_s));
            node.spawn(healing::watch(cluster, taps));
        }
        node.spawn(bay::administer(node.clone(), bay, is_alive.clone()));
        Ok(Stack {
            node,
            fs: None,
            is_alive,
        })
    }

    /// Mounts the file system, unless it is mounted already.
    ///
    /// # Errors
    /// If that fails. The message says why.
    pub async fn mount(&mut self) -> Result<(), String> {
        if self.fs.is_none() {
            let opened = tokio::time::timeout(PATIENCE, self.node.mounts.filesystem(FS_NAME)).await;
            self.fs = Some(
                opened
                    .map_err(|_| "mounting does not finish")?
                    .map_err(|e| e.message)?
                    .1,
            );
        }
        Ok(())
    }

    /// Stops the node in the daemon's order.
    pub(super) async fn stop(&self) {
        let written = self.node.damage.written();
        self.node.mounts.begin_end();
        self.node.take_leave().await;
        tokio::select! {
            biased;
            () = self.node.flush() => {}
            () = written.is_stuck() => {}
        }
        self.node.close_disks().await;
    }

    /// Runs `disk front`: a disk loses its front if it has one, and otherwise gets one.
    pub(super) async fn move_front(&self, device: &bay::Device) -> Result<(), mirror::OpenError> {
        super::fronts::move_front(&self.node, device, &self.is_alive).await
    }

    /// The file system, if it is mounted.
    #[must_use]
    pub fn fs(&self) -> Option<Arc<FileSystem>> {
        self.fs.clone()
    }

    /// Whether programs get tokens. They get none without a lease, and none before the node's
    /// return has ended.
    pub(super) fn serves(&self) -> bool {
        self.fs
            .as_ref()
            .and_then(|_| disk_of(&self.node))
            .is_none_or(|disk| disk.try_acquire(&[]).is_some())
    }

    /// The mirror layer.
    #[must_use]
    pub fn mirror(&self) -> Arc<Mirror> {
        self.node.mirror().clone()
    }

    /// Describes pending work in the layers, for reports of failures.
    #[must_use]
    pub fn dump(&self) -> String {
        let disk = self
            .fs
            .as_ref()
            .and_then(|_| disk_of(&self.node))
            .map_or_else(
                || "not mounted".into(),
                |disk| format!("{:?}", disk.status()),
            );

        tracing::debug!("tokens: {}", self.node.sld().dump());
        format!(
            "groups waiting {}, {disk}",
            self.node.mirror().status().groups_waiting
        )
    }
}
