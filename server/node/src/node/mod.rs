//! A node, which is its topics.

mod routes;
mod start;
mod status;
mod stop;

pub use start::{Between, Parts, Upkeep, cache_of, tags_beside};

use crate::base::NodeBase;
use crate::damage::DamageTopic;
use crate::disks::DiskTopic;
use crate::health::HealthTopic;
use crate::members::MemberTopic;
use crate::mounts::MountTopic;
use crate::redundancy::RedundancyTopic;
use crate::snapshots::SnapshotTopic;
use crate::space::SpaceTopic;
use cluster::{Cluster, Config};
use mirror::Mirror;
use reports::events::EventLog;
use sld::Sld;
use std::sync::{Arc, OnceLock};

/// A node with all its layers and topics.
pub struct Node {
    /// The layers, and what all topics share.
    pub base: Arc<NodeBase>,
    /// Stalls, failing saves, and the load.
    pub health: Arc<HealthTopic>,
    /// The open file systems, the mounts and their locks.
    pub mounts: Arc<MountTopic>,
    /// Snapshots, restores and replications.
    pub snapshots: Arc<SnapshotTopic>,
    /// Losses, lost blocks, checks and repairs.
    pub damage: Arc<DamageTopic>,
    /// Plans, healing and scrubs.
    pub redundancy: Arc<RedundancyTopic>,
    /// Disks, their drains and their removals.
    pub disks: Arc<DiskTopic>,
    /// File systems, quotas, trims and garbage collection.
    pub space: Arc<SpaceTopic>,
    /// Join tokens, labels, upgrades and shared settings.
    pub members: Arc<MemberTopic>,
    /// The address of the status page, once the daemon serves it.
    page: OnceLock<String>,
}

/// Short ways to the parts of the base that nearly each caller needs.
impl Node {
    /// The newest configuration that this node knows.
    pub fn config(&self) -> Arc<Config> {
        self.base.config()
    }

    /// This node's handle for membership and messaging.
    pub fn cluster(&self) -> &Arc<dyn Cluster> {
        self.base.cluster()
    }

    /// The event log.
    pub fn events(&self) -> &Arc<EventLog> {
        self.base.events()
    }

    /// The mirror layer.
    pub fn mirror(&self) -> &Arc<Mirror> {
        self.base.mirror()
    }

    /// The shared disk.
    pub fn sld(&self) -> &Arc<Sld> {
        self.base.sld()
    }

    /// Runs a task until it ends, or the node stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.base.spawn(task);
    }
}
