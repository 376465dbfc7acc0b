//! The state that the requests of one mount share, and their common steps.
//!
//! Excludes: replies with inodes (`names::publish`), and the record of what the kernel has cached
//! (`kernel`).

use super::attributes::owner_notices::OwnerNotices;
use super::border::Border;
use super::data::direct_writes::Purger;
use super::data::file_ends::FileEnds;
use super::gates::Gates;
use super::locks::directories::Directories;
use super::locks::limit::LockLimit;
use super::names::moved_directories::Displaced;
use super::names::rename_race::Renames;
use super::names::vanished::Vanished;
use super::past::{Ahead, AnchoredNodes};
use super::sharing::{Adoptions, Followed, OnRefusal, SharesMappings, Unguarded, WithoutWriters};
use super::stops::Stops;
use super::threads::linger::Linger;
use super::threads::waits::Waits;
use super::translate::{self, Identity};
use super::tripwire::Tripwires;
use super::upcalls::SiblingMounts;
use crate::caller::loss_reports::Reports;
use crate::caller::{Program, Recognition};
use crate::event_state::counters::EventCounters;
use crate::event_state::echoes::Echoes;
use crate::event_state::last_echo::OldEchoes;
use crate::event_state::reported::Reported;
use crate::handles::Handles;
use crate::helper::Helper;
use crate::kernel::Lifetime;
use crate::kernel::background::Background;
use crate::kernel::cached::gates::PageRoute;
use crate::kernel::cached::{Changing, Data, KernelCache};
use crate::kernel::invalidate::Invalidator;
use crate::kernel::missing_names::Trials;
use crate::kernel::notifier::Notifier;
use crate::kernel::quiescer::Quiescer;
use crate::kernel::resume::Abilities;
use crate::loss_guard::{LossGuard, Lost, Source};
use crate::mappings::Mappings;
use crate::mount_state::{Greeting, MountState};
use cluster::BoxFuture;
use cluster::config::SnapshotPoint;
use fs::{Attributes, FileSystem, FsError, Ino, MountId};
use fuser::{Errno, FileHandle, INodeNo};
use sld::{Grant, Locks, Notices};
use std::ops::Deref;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// Once this node has been unable to make anything durable for this long, closing a file no longer
/// waits for the cluster.
const STUCK: Duration = Duration::from_secs(2);
/// How often a close checks for that.
pub(crate) const STUCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Called with the data or the locks that programs have lost. Must return at once.
pub type OnLoss = dyn Fn(Lost) + Send + Sync;

/// Makes sure that the kernel's NFS server grants no delegations. Returns whether that has worked.
pub type StopDelegations = Arc<dyn Fn() -> bool + Send + Sync>;

/// Hears of a record lock before its program does. Returns whether the program may have it.
pub type ConfirmLock = Arc<dyn Fn(Grant) -> BoxFuture<'static, bool> + Send + Sync>;

/// A mount as one request sees it, or as its upkeep does.
pub(crate) struct Context {
    /// It carries the request's [`fs::Call`].
    pub(crate) fs: FileSystem,
    pub(crate) mount: Arc<Mount>,
}

impl Deref for Context {
    type Target = Mount;

    fn deref(&self) -> &Mount {
        &self.mount
    }
}

/// The state that all requests of a mount share.
pub(crate) struct Mount {
    pub(crate) id: MountId,
    pub(crate) cache: Arc<KernelCache>,
    pub(crate) invalidator: Invalidator,
    pub(crate) notifier: Notifier,
    pub(crate) purger: Purger,
    pub(crate) file_ends: FileEnds,
    pub(crate) helper: Helper,
    pub(crate) gates: Gates,
    pub(crate) tripwires: Tripwires,
    pub(crate) directories: Directories,
    pub(crate) background: Background,
    pub(crate) trials: Trials,
    pub(crate) linger: Linger,
    pub(crate) waits: Arc<Waits>,
    pub(crate) quiescer: Arc<Quiescer>,
    pub(crate) mount_state: Arc<MountState>,
    pub(crate) greeting: OnceLock<Greeting>,
    pub(crate) abilities: OnceLock<Abilities>,
    pub(crate) lifetime: Lifetime,
    /// How long this node has been unable to make anything durable.
    pub(crate) stuck: Lifetime,
    pub(crate) siblings: SiblingMounts,
    pub(crate) identity: Identity,
    /// The snapshot that the mount shows instead of the live file system.
    pub(crate) pinned: Option<SnapshotPoint>,
    pub(crate) is_read_only: bool,
    /// The shares, if this is the mount of a file server.
    pub(crate) border: Option<Arc<Border>>,
    pub(crate) confirm_lock: ConfirmLock,
    /// Whether the mount lacks the option `nodev`.
    pub(crate) opens_devices: Arc<AtomicBool>,
    /// Whether the mount has the option `dirsync`.
    pub(crate) is_dirsync: Arc<AtomicBool>,
    pub(crate) ahead: Arc<Ahead>,
    pub(crate) anchored_nodes: AnchoredNodes,
    /// Notifies other nodes of changes that their kernels would not ask about.
    pub(crate) notices: Option<Arc<Notices>>,
    pub(crate) owner_notices: OwnerNotices,
    pub(crate) renames: Renames,
    pub(crate) displaced: Displaced,
    pub(crate) vanished: Vanished,
    /// The last `inotify` events. Its holder takes no other lock.
    pub(crate) reported: parking_lot::Mutex<Reported>,
    pub(crate) echoes: Arc<Echoes>,
    pub(crate) old_echoes: OldEchoes,
    /// Which programs still need a report of lost data; shared by all mounts of the file system on
    /// this node.
    pub(crate) reports: Arc<Reports>,
    pub(crate) on_loss: Arc<OnceLock<Box<OnLoss>>>,
    pub(crate) handles: Handles,
    pub(crate) event_counters: Arc<EventCounters>,
    pub(crate) stops: Stops,
    pub(crate) loss_guard: Arc<LossGuard>,
    pub(crate) mappings: Mappings,
    pub(crate) shares_mappings: SharesMappings,
    pub(crate) on_refusal: OnRefusal,
    pub(crate) stop_delegations: StopDelegations,
    pub(crate) without_writers: WithoutWriters,
    pub(crate) followed: Followed,
    pub(crate) adoptions: Adoptions,
    pub(crate) unguarded: Unguarded,
    /// The kernel allows shared mappings of files that bypass its page cache
    /// (`FUSE_DIRECT_IO_ALLOW_MMAP`).
    pub(crate) maps_direct: AtomicBool,
    /// Cluster-wide file locks. Without them the kernel manages locks, for this node alone.
    pub(crate) locks: Option<Arc<Locks>>,
    pub(crate) lock_limit: Arc<LockLimit>,
    /// This node: only its own processes can be named as holders of a lock.
    pub(crate) node: cluster::NodeId,
    pub(crate) runtime: Handle,
    pub(crate) stop: watch::Receiver<bool>,
}

impl Mount {
    /// Starts a task that ends with the mount at the latest.
    pub(crate) fn spawn_until_stop(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut stop = self.stop.clone();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stopped| *stopped) => {}
                () = work => {}
            }
        });
    }
}

impl Context {
    /// Makes the context of one request, which has its own [`fs::Call`].
    pub(crate) fn for_request(&self) -> Arc<Context> {
        Arc::new(Context {
            fs: self.fs.for_call(Some(self.id)),
            mount: self.mount.clone(),
        })
    }

    /// Converts the kernel's inode number to the file system's. The request then accepts only the
    /// generation that the kernel has.
    pub(crate) fn ino(&self, node: INodeNo) -> Ino {
        if self.identity.is_root(node) {
            return self.fs.root();
        }
        if let Some(call) = self.fs.call()
            && let Some(generation) = self.cache.generation(node.0)
        {
            call.expect(Ino(node.0), generation);
        }
        Ino(node.0)
    }

    /// Lets the request change a file, or the names in a directory. The loss guard checks each of
    /// its commits again.
    ///
    /// # Errors
    /// `Refused` if the source may change nothing, and `ReadOnly` in a replica or a read-only
    /// mount.
    pub(crate) async fn admit(&self, source: Source, ino: Ino) -> Result<Recognition, FsError> {
        self.check_loss_guard(source, ino, false).await
    }

    /// Like `admit`. With `contents`, the request changes the data or the size of the file.
    pub(crate) async fn check_loss_guard(
        &self,
        source: Source,
        ino: Ino,
        contents: bool,
    ) -> Result<Recognition, FsError> {
        if self.is_read_only {
            return Err(FsError::ReadOnly);
        }

        self.loss_guard.make_space(self.fs.disk()).await;
        let generation = contents.then(|| self.cache.generation(ino.0).unwrap_or(0));
        let author = self.loss_guard.admit(source, ino, generation).await?;
        if self.may_be_overtaken() {
            let program = author.program().map(|program| Program(program.0));
            Box::pin(self.judge_before_change(ino, program)).await;
        }
        if let Some((call, program)) = self.fs.call().zip(author.program()) {
            call.set_program(program);
        }
        let process = author.process();
        let recognition = author.recognition();
        self.fs.act_for(author, process)?;
        Ok(recognition)
    }

    /// The features of the kernel.
    pub(crate) fn abilities(&self) -> Abilities {
        self.abilities.get().copied().unwrap_or_default()
    }

    /// Returns once this node has been unable to make anything durable for a while.
    pub(crate) async fn is_stuck(&self) {
        while (self.stuck)() < STUCK {
            tokio::time::sleep(STUCK_POLL_INTERVAL).await;
        }
    }

    /// The inode behind an open file. Checks the handle last, because a reuse of the number retires
    /// the handle first.
    pub(crate) fn file(&self, node: INodeNo, handle: FileHandle) -> Result<Ino, Errno> {
        let ino = self.ino(node);
        if self.loss_guard.is_spoiled(node.0, handle) {
            Err(Errno::EIO)
        } else {
            Ok(ino)
        }
    }

    /// Makes the kernel ask for attributes again. Returns how long to wait before anything relies
    /// on this.
    pub(crate) fn forget_attributes(&self, ino: u64) -> Duration {
        let cache = self.cache.clone();
        self.invalidator
            .forget_attributes(ino, move || cache.contains(ino))
    }

    /// Hold this guard while a thread changes a file's data, until just before the reply. `append`:
    /// where the kernel expects the appended data to end.
    pub(crate) fn change(
        &self,
        ino: u64,
        thread: u32,
        append: Option<u64>,
        route: PageRoute,
    ) -> Option<Changing<'_>> {
        let begun = self.cache.change(ino, thread, append, route);
        self.handles.users.allow_change(ino);

        let begun = begun?;
        if begun.must_invalidate {
            self.forget_attributes(ino);
        }
        Some(begun.guard)
    }

    /// A file's version and size; `None` if the inode is not a file.
    pub(crate) fn data(attributes: &Attributes) -> Option<Data> {
        translate::is_file(attributes).then_some(Data {
            version: attributes.data_version,
            size: attributes.size,
        })
    }
}
