//! Adds, probes, grows, drains and removes disks. A node goes with its disks, so `node drain` and
//! `node remove` are here too.
//!
//! Excludes: the devices and their files (`daemon`), and the moves of the copies (`redundancy`).

mod classes;
mod drain;
mod facts;
mod grow;
mod idle;
mod inventory;
mod own;
mod probes;
mod remove;

pub use idle::ProbeIntervals;
pub use own::Device;
pub(crate) use own::{SortedDevices, disk_id};

use crate::base::NodeBase;
use crate::disks::idle::Activities;
use crate::health::HealthTopic;
use crate::mounts::MountTopic;
use crate::redundancy::RedundancyTopic;
use cluster::DiskId;
use cluster::config::Class;
use failure::Failure;
use parking_lot::Mutex;
use reports::inventory::Inventory;
use reports::status::Hardware;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The disks of this node, and the drives of all nodes.
pub struct DiskTopic {
    base: Arc<NodeBase>,
    health: Arc<HealthTopic>,
    mounts: Arc<MountTopic>,
    redundancy: Arc<RedundancyTopic>,
    /// The disks that this node has, by their identities. `None` for a disk that is about to be
    /// opened.
    own: Mutex<BTreeMap<[u8; 16], Option<DiskId>>>,
    /// The disks of the settings that this node cannot use, each with the reason.
    disk_errors: Mutex<Vec<(String, Failure)>>,
    /// The classes that commands have named for new disks, until the cluster has them.
    intended_classes: Mutex<BTreeMap<[u8; 16], Class>>,
    hardware: Mutex<Hardware>,
    inventory: Mutex<Inventory>,
    activities: Mutex<Activities>,
}

impl DiskTopic {
    pub(crate) fn new(
        base: &Arc<NodeBase>,
        health: &Arc<HealthTopic>,
        mounts: &Arc<MountTopic>,
        redundancy: &Arc<RedundancyTopic>,
        own: BTreeMap<[u8; 16], Option<DiskId>>,
    ) -> Arc<DiskTopic> {
        Arc::new(DiskTopic {
            base: base.clone(),
            health: health.clone(),
            mounts: mounts.clone(),
            redundancy: redundancy.clone(),
            own: Mutex::new(own),
            disk_errors: Mutex::default(),
            intended_classes: Mutex::default(),
            hardware: Mutex::default(),
            inventory: Mutex::new(inventory::load(&*base.host)),
            activities: Mutex::default(),
        })
    }

    /// Starts the task that keeps the configuration in step with this node's disks, and adds the
    /// devices that the configuration lacks.
    pub(crate) fn start(self: &Arc<Self>, new_devices: Vec<Device>) {
        let views = self.base.cluster.view();
        self.base.spawn(own::follow(Arc::downgrade(self), views));
        for device in new_devices {
            self.add_in_background(device);
        }
    }

    /// Starts the probes of idle devices.
    pub(crate) fn keep_up(self: &Arc<Self>, intervals: ProbeIntervals) {
        self.base.spawn(idle::run(Arc::downgrade(self), intervals));
    }
}
