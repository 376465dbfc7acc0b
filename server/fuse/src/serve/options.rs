//! The options that a mount gets from the node that serves it.

use crate::caller::IsService;
use crate::kernel::Lifetime;
use crate::mount;
use crate::mount_state::MountState;
use crate::outlive::EndedMount;
use crate::requests::border::Border;
use crate::requests::context::{ConfirmLock, StopDelegations};
use crate::requests::gates::{CachesAlways, ServiceDirectories};
use crate::requests::hidden_root::HiddenRoot;
use crate::requests::sharing::{OnRefusal, SharesMappings};
use crate::requests::translate::Identity;
use crate::requests::tripwire::{OnSyncTrouble, Tripwires};
use cluster::config::SnapshotPoint;
use fs::{AccessTimes, Ino};
use sld::{Locks, Notices};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// How long the kernel may cache a reply by default.
const LIFETIME: Duration = Duration::from_secs(1);

/// How a mount is served.
#[derive(Clone)]
pub struct ServeOptions {
    /// Where it is mounted in this process's namespace, if it can be unmounted from here.
    pub directory: Option<PathBuf>,
    /// Threads that take requests. 0: as many as there are processors, within reason.
    pub threads: usize,
    /// Cluster-wide file locks, and the id of this node. Without them the kernel manages locks, for
    /// this node alone.
    pub locks: Option<(Arc<Locks>, cluster::NodeId)>,
    /// How many of these locks each user may hold through the mount.
    pub locks_per_user: usize,
    /// Notifies other nodes of changes that their kernels would not ask about. `None`: this is the
    /// only node.
    pub notices: Option<Arc<Notices>>,
    /// How long the kernel may cache a reply. Called for each one; must not outlive the node's
    /// lease.
    pub lifetime: Lifetime,
    /// How long this node has been unable to make anything durable, as happens without a majority.
    pub stuck: Lifetime,
    /// When reads change access times. The last mount decides for the whole file system on this
    /// node.
    pub access_times: AccessTimes,
    /// Keeps what the next daemon needs.
    pub mount_state: Arc<MountState>,
    /// The dead mounts whose place a new mount takes.
    pub ended: Vec<EndedMount>,
    /// For a new mount that is still [`Detached`](crate::Detached).
    pub hidden_root: Option<HiddenRoot>,
    /// The snapshot that the mount shows instead of the live file system. Such a mount ignores
    /// `locks` and `access_times`.
    pub pinned: Option<SnapshotPoint>,
    /// Whether the mount refuses all changes, even after a remount that never reaches the daemon.
    pub is_read_only: bool,
    /// The shares, if this is the mount of a file server. It shows nothing else.
    pub border: Option<Arc<Border>>,
    /// Whether the mount lacks the option `nodev`. A remount can change that.
    pub opens_devices: Arc<AtomicBool>,
    /// Whether each change of names or attributes is durable before its reply. A remount or a
    /// further mount can turn that on.
    pub is_dirsync: Arc<AtomicBool>,

    /// Tells the processes of services. The node keeps none of their changes across an absence.
    pub is_service: IsService,
    /// Whether several nodes may store into the mappings of one file at the same time.
    pub shares_mappings: SharesMappings,
    /// Whether all descriptors that read and write use the page cache.
    pub caches_always: CachesAlways,
    /// Where those of services use it in any case.
    pub service_directories: ServiceDirectories,
    /// The mount calls this to explain why a program gets `EBUSY` or `SIGBUS`.
    pub on_refusal: OnRefusal,
    /// The mount calls this for each record lock that it has got.
    pub confirm_lock: ConfirmLock,
    /// The mount calls this before the kernel's NFS server gets a file.
    pub stop_delegations: StopDelegations,
    /// With this callback, `sync` and `syncfs` wait even if the kernel sends no SYNCFS. The program
    /// must then run [`helper_program`](crate::helper_program) under that one's name.
    pub on_sync_trouble: Option<OnSyncTrouble>,
}

impl ServeOptions {
    pub(super) fn identity(&self, root: Ino) -> Identity {
        let numbers = self.mount_state.numbers().clone();
        if self.border.is_some() {
            return Identity::behind_border(root, numbers);
        }
        let hidden = HiddenRoot::of(self.hidden_root.clone(), &self.mount_state);
        Identity::new(root, hidden, numbers)
    }

    pub(super) fn tripwires(&self, fuse: &OwnedFd) -> Tripwires {
        let can_change = !self.is_read_only && self.pinned.is_none();
        let gets_syncfs = mount::loop_device(fuse).is_some();
        let on_trouble = self.on_sync_trouble.clone();
        let are_needed = can_change && !gets_syncfs && on_trouble.is_some();
        Tripwires::new(are_needed, on_trouble.unwrap_or_else(|| Arc::new(drop)))
    }
}

impl Default for ServeOptions {
    fn default() -> Self {
        ServeOptions {
            directory: None,
            threads: 0,
            locks: None,
            locks_per_user: usize::MAX,
            notices: None,
            lifetime: Arc::new(|| LIFETIME),
            stuck: Arc::new(|| Duration::ZERO),
            access_times: AccessTimes::default(),
            mount_state: Arc::default(),
            ended: Vec::new(),
            hidden_root: None,
            pinned: None,
            is_read_only: false,
            border: None,
            opens_devices: Arc::new(AtomicBool::new(true)),
            is_dirsync: Arc::default(),
            is_service: Arc::new(|_| false),
            shares_mappings: Arc::new(|| false),
            caches_always: Arc::new(|| false),
            service_directories: Arc::new(Vec::new),
            on_refusal: Arc::new(drop),
            confirm_lock: Arc::new(|_| Box::pin(std::future::ready(true))),
            stop_delegations: Arc::new(|| true),
            on_sync_trouble: None,
        }
    }
}
