//! Serves this node's programs: the open file systems with their caches, the list of the mounts,
//! the file locks, and what the node keeps after an absence.
//!
//! Excludes: the mounts themselves (`fuse` and `daemon`), and the commands that change a file
//! system's size (`space`).

mod absence_peers;
mod caches;
mod events;
mod inode_numbers;
mod listing;
mod locks;
mod open;
mod programs;
mod rivals;

pub use caches::{CACHE_BYTES_MIN, Memory};
pub use inode_numbers::{BeginningMount, MountSearch};
pub use listing::ClusterMount;

use crate::base::NodeBase;
use crate::health::HealthTopic;
use crate::mounts::absence_peers::AbsencePeers;
use crate::mounts::inode_numbers::MountPromises;
use cluster::{FsId, VecMap, watch};
use fs::FileSystem;
use parking_lot::Mutex;
use reports::status::facts::MountFacts;
use reports::status::{MountInfo, Problem};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, OnceCell};

/// The longest time that the kernel may cache a reply.
const LIFETIME_MAX: Duration = Duration::from_secs(1);

/// The open file systems and the mounts of this node.
pub struct MountTopic {
    base: Arc<NodeBase>,
    health: Arc<HealthTopic>,
    /// File systems that are open or being opened. Opening one waits until all blocks that it needs
    /// can be reached.
    open: Mutex<VecMap<FsId, Arc<OnceCell<Arc<FileSystem>>>>>,
    /// Whether this node is shutting down while programs may still write to its mounts.
    ending: watch::Sender<bool>,
    /// Says whether this node has any mount.
    has_mounts: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Lists the mounts on this node.
    mounted: OnceLock<Box<dyn Fn() -> Vec<MountInfo> + Send + Sync>>,
    /// The problems of the mounts that the daemon has failed to restore, by their directories.
    dead_mounts: Mutex<BTreeMap<String, Problem>>,
    mount_promises: Arc<MountPromises>,
    rivals: Mutex<rivals::Rivals>,
    has_unsent_rivals: Notify,
}

impl MountTopic {
    pub(crate) fn new(base: &Arc<NodeBase>, health: &Arc<HealthTopic>) -> Arc<MountTopic> {
        Arc::new(MountTopic {
            base: base.clone(),
            health: health.clone(),
            open: Mutex::default(),
            ending: watch::Sender::new(false),
            has_mounts: OnceLock::default(),
            mounted: OnceLock::default(),
            dead_mounts: Mutex::default(),
            mount_promises: Arc::default(),
            rivals: Mutex::default(),
            has_unsent_rivals: Notify::new(),
        })
    }

    /// The other nodes, as the shared disk asks them after an absence.
    pub(crate) fn absence_peers(self: &Arc<Self>) -> Box<dyn sld::AbsencePeers> {
        Box::new(AbsencePeers {
            topic: Arc::downgrade(self),
        })
    }

    /// Starts the background tasks that serve the feeds of changes, tell the leader whether this
    /// node has mounts, and tell the others of the rivals of NFS clients.
    pub(crate) fn start(self: &Arc<Self>) {
        self.base.spawn(self.base.feeds.clone().serve());
        self.base
            .spawn(listing::tell_of_mounts(Arc::downgrade(self)));
        self.base.spawn(self.clone().send_rivals());
    }

    pub(crate) fn facts(&self) -> MountFacts {
        let dead_mounts = self.dead_mounts.lock().values().cloned().collect();
        MountFacts {
            served: self.own_mounts(),
            dead_mounts,
            database_waits: self.local_database_waits(),
        }
    }

    /// Returns a function that says how long the kernel may cache a reply that is sent now. That
    /// time never exceeds the node's lease.
    pub fn lifetime(&self) -> Arc<dyn Fn() -> Duration + Send + Sync> {
        let cluster = self.base.cluster.clone();
        Arc::new(move || cluster.lease_until().since(cluster.now()).min(LIFETIME_MAX))
    }
}
