//! Serves a mount: from a descriptor of /dev/fuse to a running session, and back.
//!
//! Invariants:
//! - Dropping the handle disconnects the kernel and ends every thread and task of the mount.
//! - When this node gives up a token, all mounts of the file system invalidate what it covered.
//! - Other mounts on this node, and the node's upkeep, change inodes without moving a token. Each of their commits acts on a
//!   mount as a revocation.

use super::caller::loss_reports::Reports;
use super::fence::{BarredProgram, Fence};
use super::kernel::Lifetime;
use super::kernel::cached::KernelCache;
use super::kernel::invalidate::Invalidator;
use super::kernel::missing_names::Trials;
use super::kernel::notifier::Notifier;
use super::kernel::page_twins::Twins;
use super::mount;
use super::mount::{Unmount, device_number};
use super::outlive::handover::{Pausable, Paused};
use super::outlive::ledger::Fact;
use super::outlive::{Ledger, Remains};
use super::requests::context::Context;
use super::requests::door::Door;
use super::requests::fuse::Fuse;
use super::requests::handles::Handles;
use super::requests::hidden_root::HiddenRoot;
use super::requests::linger::Linger;
use super::requests::lock_limit::LockLimit;
use super::requests::lost_files::LostFiles;
use super::requests::peer::{Peer, SiblingMounts};
use super::requests::rename_race::Renames;
use super::requests::route::Router;
use super::requests::translate::Identity;
use super::requests::vanished::Vanished;
use crate::requests::context::Mount;
use crate::requests::peer::Peers;
use cluster::BoxFuture;
use cluster::config::Cut;
use fs::MountId;
use fs::{AccessTimes, Call, FileSystem, Ino};
use fuser::{Config, Session, SessionACL};
use parking_lot::Mutex;
use sld::{CommitMark, Locks, Mode, Notices, ObjectId, Upcalls};
use std::any::Any;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// Maximum number of threads that take requests from the kernel. Each has its own buffer.
const THREADS_MAX: usize = 8;
/// How often `tend` does its work.
const TEND: Duration = Duration::from_millis(500);
/// How long the kernel may cache a reply by default.
const LIFETIME: Duration = Duration::from_secs(1);

/// Makes sure that all nodes enforce the flags of `chattr`. Returns false if one of them cannot.
pub type EnableFlags = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// How a mount is served.
#[derive(Clone)]
pub struct ServeOptions {
    /// Where it is mounted in this process's namespace, if it can be unmounted from here.
    pub directory: Option<PathBuf>,
    /// Threads that take requests. 0: as many as there are processors, within reason.
    pub threads: usize,
    /// Cluster-wide file locks, and the id of this node. Without them the kernel manages locks, for this node alone.
    pub locks: Option<(Arc<Locks>, cluster::NodeId)>,
    /// How many of these locks each user may hold through the mount.
    pub locks_per_user: usize,
    /// Notifies other nodes of changes that their kernels would not ask about. `None`: this is the only node.
    pub notices: Option<Arc<Notices>>,
    /// How long the kernel may cache a reply. Called for each one; must not outlive the node's lease.
    pub lifetime: Lifetime,
    /// How long this node has been unable to make anything durable, as happens without a majority.
    pub stuck: Lifetime,
    /// When reads change access times. The last mount decides for the whole file system on this node.
    pub access_times: AccessTimes,
    /// Keeps what the next daemon needs.
    pub ledger: Arc<Ledger>,
    /// For a new mount that is still [`Detached`](super::Detached).
    pub hidden_root: Option<HiddenRoot>,
    /// The snapshot that the mount shows instead of the live file system. Such a mount ignores `locks` and `access_times`.
    pub pinned: Option<Cut>,
    /// The mount calls this before it sets a flag.
    pub enable_flags: EnableFlags,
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
            ledger: Arc::default(),
            hidden_root: None,
            pinned: None,
            enable_flags: Arc::new(|| Box::pin(std::future::ready(true))),
        }
    }
}

/// Called with the files whose write-behind data was lost. Must return at once.
pub type OnLoss = dyn Fn(Vec<Ino>) + Send + Sync;

/// All mounts of one file system on this node.
pub struct Server {
    fs: Arc<FileSystem>,
    mounts: Arc<Mounts>,
}

impl Server {
    /// A server without mounts. It takes over the disk's upcalls, so make only one per disk.
    pub fn new(fs: Arc<FileSystem>) -> Self {
        let mounts = Arc::new(Mounts::default());
        fs.disk().set_upcalls(mounts.clone());
        let sent = Arc::downgrade(&mounts);
        fs.on_removal(Box::new(move |attributes| {
            if let Some(mounts) = sent.upgrade() {
                mounts.each(|peer| peer.removed(attributes));
            }
        }));
        fs.keep_replaced();
        fs.free_in_background();
        Server { fs, mounts }
    }

    /// Sets the callback for lost data. The programs that wrote the data get `EIO` as well. Call this once per server.
    pub fn on_loss(&self, report: Box<OnLoss>) {
        if self.mounts.losses.set(report).is_err() {
            tracing::warn!("the loss callback was set twice; keeping the first one");
        }
    }

    /// The programs that may not change a mount, because a loss has undone a call of their session. Reads all of `/proc` if there
    /// are any.
    #[must_use]
    pub fn barred(&self) -> Vec<BarredProgram> {
        let mut all: Vec<BarredProgram> = self.mounts.fences().iter().flat_map(|fence| fence.barred()).collect();
        all.sort();
        all.dedup();
        all
    }

    /// Lets all programs change the mounts again, and close their files. `fsync` still reports the losses.
    pub fn lift_bars(&self) {
        self.mounts.each(|peer| peer.acknowledged());
        self.mounts.fences().iter().for_each(|fence| fence.lift_bars());
    }

    /// Sets when reads change access times, for all mounts.
    pub fn keep_access_times(&self, times: AccessTimes) {
        self.fs.keep_access_times(times);
    }

    /// Serves a mount, given its descriptor of /dev/fuse. Must be called within a tokio runtime. Returns at once; see
    /// [`MountHandle::ready`].
    ///
    /// # Errors
    /// No threads or descriptors are left, or this process cannot open /dev/fuse.
    pub fn serve(&self, fuse: OwnedFd, options: ServeOptions) -> io::Result<MountHandle> {
        self.resume(fuse, options, None).map(|(handle, _)| handle)
    }

    /// Like `serve`. With a predecessor, it continues a mount and its ledger. The mount becomes ready, but
    /// takes no request until the caller drops the [`Delay`].
    ///
    /// # Errors
    /// Those of `serve`.
    pub fn resume(&self, fuse: OwnedFd, options: ServeOptions, predecessor: Option<Remains>) -> io::Result<(MountHandle, Delay)> {
        let runtime = Handle::current();
        // The mount of a snapshot has no share in the live files. So it hears of no change, and costs the other mounts nothing.
        let (mounts, options) = match options.pinned {
            Some(number) => {
                options.ledger.note(Fact::Pinned(number));
                (Arc::default(), ServeOptions { locks: None, notices: None, ..options })
            }
            None => {
                self.keep_access_times(options.access_times);
                (self.mounts.clone(), options)
            }
        };
        let (cache, door) = (Arc::new(KernelCache::new(options.ledger.clone())), Arc::<Door>::default());
        let hidden = HiddenRoot::of(options.hidden_root, &options.ledger);
        let identity = Identity::new(self.fs.root(), hidden.clone());
        let root = identity.root_node();
        let invalidator = Invalidator::new(fuse.try_clone()?, &cache, &door, options.directory.clone(), root, runtime.clone())?;
        let (stop, stopped) = watch::channel(false);
        let (state, states) = watch::channel(State::Starting);
        let siblings = SiblingMounts::join(&mounts.peers);
        let handles = Arc::new(Handles::new(options.ledger.clone()));
        if let Some((locks, _)) = &options.locks {
            *mounts.locks.lock() = Arc::downgrade(locks);
            let handles = Arc::downgrade(&handles);
            let identity = identity.clone();
            locks.on_lost(Box::new(move |objects| {
                let Some(handles) = handles.upgrade() else { return false };
                if objects.is_empty() {
                    return true;
                }
                handles.lose_locks(objects.iter().filter_map(|object| identity.node_of(*object)));
                true
            }));
        }
        if let Some(notices) = &options.notices {
            mounts.handle_notices(notices, &self.fs);
        }
        mounts.add_ledger(&options.ledger);
        let fence = Arc::new(Fence::new(&options.ledger));
        mounts.fences.lock().push(Arc::downgrade(&fence));
        let mount = Arc::new(Mount {
            id: MountId(mounts.made.fetch_add(1, Ordering::Relaxed)),
            notifier: Notifier::new(invalidator.device(), door.clone()),
            trials: Trials::default(),
            linger: Linger::default(),
            waits: Arc::default(),
            abilities: OnceLock::new(),
            ledger: options.ledger,
            handles,
            lost_files: LostFiles::default(),
            fence,
            twins: Twins::new(),
            maps_direct: AtomicBool::new(false),
            notices: options.notices,
            renames: Renames::default(),
            vanished: Vanished::default(),
            reports: mounts.reports.clone(),
            siblings,
            cache: cache.clone(),
            invalidator,
            door,
            greeting: OnceLock::new(),
            lifetime: options.lifetime,
            stuck: options.stuck,
            identity,
            pinned: options.pinned,
            ahead: Arc::default(),
            enable_flags: options.enable_flags,
            node: options.locks.as_ref().map_or(cluster::NodeId(0), |l| l.1),
            locks: options.locks.map(|l| l.0),
            lock_limit: Arc::new(LockLimit::new(options.locks_per_user)),
            runtime: runtime.clone(),
            stop: stopped.clone(),
        });
        let cx = Arc::new(Context { fs: FileSystem::clone(&self.fs), mount });
        mounts.peers.add(Arc::<Context>::downgrade(&cx));
        let greeting = predecessor.map(|predecessor| {
            // The requests that have waited may need probes at once.
            options.directory.as_deref().and_then(mount::device).into_iter().for_each(|found| cx.invalidator.found(found));
            cx.revive(predecessor)
        });
        let mount = Arc::downgrade(&cx);

        let cached = mount.clone();
        let (tending, mut ended) = (cx.fence.clone().tend(self.fs.shared_disk(), cx.stuck.clone()), stopped.clone());
        runtime.spawn(async move {
            tokio::select! {
                biased;
                _ = ended.wait_for(|stopped| *stopped) => {}
                () = tending => {}
                () = sweep_names(cached) => {}
            }
        });
        runtime.spawn(free(self.fs.clone(), stopped.clone()));
        runtime.spawn(tend(Arc::downgrade(&self.fs), Arc::downgrade(&self.mounts), stopped));

        let mut config = Config::default();
        config.acl = SessionACL::All;
        let processors = std::thread::available_parallelism().map_or(2, usize::from);
        config.n_threads = Some(if options.threads == 0 { processors.clamp(2, THREADS_MAX) } else { options.threads });
        cx.door.readers.set_count(config.n_threads.unwrap_or(1));
        // All threads read one descriptor. The kernel would fail the requests of a clone as soon as this process ends.
        config.clone_fd = false;

        let directory = options.directory.clone();
        let mounted_on = directory.clone();
        let device = Arc::new(OnceLock::new());
        let (delay, delayed) = std::sync::mpsc::channel();
        let thread = std::thread::Builder::new().name("pulsar-fuse".to_owned()).spawn(move || {
            let session = match greeting {
                Some(greeting) => greeting.resume(Router(Fuse(cx.clone(), Some(greeting))), fuse, config),
                None => Session::from_fd(Router(Fuse(cx.clone(), None)), fuse, SessionACL::All, config),
            };
            let result = session.and_then(|session| {
                cx.greeting.get().map(|greeting| cx.abilities.set(greeting.abilities(&cx.invalidator.device())));
                state.send_replace(State::Ready);
                if let Some(directory) = directory {
                    let (device, cx) = (device.clone(), cx.clone());
                    // This runs in a separate thread, because it accesses the mount.
                    std::thread::Builder::new().name("pulsar-tune".to_owned()).spawn(move || {
                        if hidden.is_some_and(|hidden| !cx.runtime.block_on(hidden.attached_before(cx.stop.clone()))) {
                            return;
                        }
                        let Some(found) = mount::device(&directory) else { return };
                        cx.invalidator.found(found);
                        mount::raise_read_ahead(found);
                        let _ = device.set(found);
                    })?;
                }
                let _ = delayed.recv();
                session.run()
            });
            if let Err(error) = &result {
                tracing::warn!(%error, "the mount's session failed");
                // The daemon will send no more replies, but the kernel does not know: threads that wait in it still have the
                // mount's device open (`own_fds`).
                if let Some(Err(error)) = mounted_on.map(|directory| mount::unmount(&directory, Unmount::Keep)) {
                    tracing::warn!(%error, "cannot abort the requests to a mount that pulsard no longer serves");
                }
            }
            cx.close_abandoned();
            drop(cx);
            stop.send_replace(true);
            state.send_replace(State::Ended(result.as_ref().err().map(ToString::to_string)));
            if let Some(device) = device.get() {
                device_number::remove_after_use(*device);
            }
            result
        })?;
        Ok((MountHandle { mount, directory: options.directory, states, thread: Some(thread) }, Delay { _end: delay }))
    }
}

/// Regular upkeep of a mounted file system.
async fn tend(fs: Weak<FileSystem>, mounts: Weak<Mounts>, mut stop: watch::Receiver<bool>) {
    loop {
        let stopped = tokio::select! {
            biased;
            _ = stop.wait_for(|stopped| *stopped) => true,
            () = tokio::time::sleep(TEND) => false,
        };
        let Some(fs) = fs.upgrade() else { return };
        fs.let_go(stopped).await;
        if stopped {
            // The collector finds any blocks that are still allocated when the disk stops.
            fs.free_removed().await;
            return;
        }
        let changed = fs.set_access_times().await;
        if let Some(mounts) = mounts.upgrade() {
            changed.into_iter().for_each(|ino| mounts.each(|peer| peer.changed(ino.0)));
            mounts.each(|peer| peer.note_epoch());
        }
    }
}

/// Forgets the kernel's names when they have expired.
async fn sweep_names(mount: Weak<Context>) {
    while let Some(()) = mount.upgrade().map(|mount| mount.cache.names().sweep(tokio::time::Instant::now())) {
        tokio::time::sleep(TEND).await;
    }
}

/// Frees large removed files in the background.
async fn free(fs: Arc<FileSystem>, mut stop: watch::Receiver<bool>) {
    loop {
        fs.free_gently().await;
        tokio::select! {
            biased;
            _ = stop.wait_for(|stopped| *stopped) => return,
            () = fs.removed() => {}
        }
    }
}

/// Serves one mount of a file system that has no other mount on this node.
///
/// # Errors
/// Those of [`Server::serve`].
pub fn serve(fs: Arc<FileSystem>, fuse: OwnedFd, options: ServeOptions) -> io::Result<MountHandle> {
    Server::new(fs).serve(fuse, options)
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Starting,
    Ready,
    Ended(Option<String>),
}

/// Leaves a mount's requests in the kernel's queue until it is dropped.
#[derive(Debug)]
pub struct Delay {
    _end: std::sync::mpsc::Sender<()>,
}

/// A served mount. Dropping it disconnects the kernel.
#[derive(Debug)]
pub struct MountHandle {
    mount: Weak<dyn Pausable>,
    directory: Option<PathBuf>,
    states: watch::Receiver<State>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl MountHandle {
    /// Whether the kernel has started the mount, so that requests are answered.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        *self.states.borrow() == State::Ready
    }

    /// Waits until requests are answered.
    ///
    /// # Errors
    /// The session ended instead.
    pub fn ready(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let mut states = self.states.clone();
            match states.wait_for(|s| *s != State::Starting).await.as_deref() {
                Ok(State::Ended(reason)) => {
                    Err(io::Error::other(reason.clone().unwrap_or_else(|| "the mount is gone".to_owned())))
                }
                Ok(_) => Ok(()),
                Err(_) => Err(io::Error::other("the mount's thread is gone")),
            }
        })
    }

    /// Waits until the mount is gone. Returns the reason if it could not be served any more, and `None` if it was unmounted or
    /// aborted.
    pub fn ended(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            let mut states = self.states.clone();
            match states.wait_for(|s| matches!(s, State::Ended(_))).await.as_deref() {
                Ok(State::Ended(reason)) => reason.clone(),
                Ok(_) => None,
                Err(_) => Some("the mount's thread is gone".to_owned()),
            }
        })
    }

    /// Makes all requests wait, so that another process can take the mount over.
    ///
    /// # Errors
    /// If the kernel is too old, or the mount is gone.
    pub fn pause(&self) -> BoxFuture<'_, io::Result<Paused>> {
        Box::pin(async move {
            Paused::new(self.mount.upgrade().ok_or_else(|| io::Error::other("the mount is gone"))?, self.directory.as_deref())
                .await
        })
    }

    /// Fetches the stores into mappings, which only the kernel has. This needs no path into the mount.
    pub fn fetch_stores(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(mount) = self.mount.upgrade() {
                mount.fetch_stores().await;
            }
        })
    }

    /// Like `fetch_stores`, but those that would have to wait count as a loss from now on. Call this before a stop that cannot write
    /// them, or nobody would hear of that loss.
    pub fn give_up_stores(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.mount.upgrade().into_iter().for_each(|mount| mount.refuse_stores());
            self.fetch_stores().await;
        })
    }

    /// Whether an older version has made the mount, so that it lacks features until somebody mounts it again.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.mount.upgrade().and_then(|mount| mount.greeting()).is_some_and(|greeting| !greeting.is_recent)
    }

    /// Whether the mount is gone.
    #[must_use]
    pub fn is_ended(&self) -> bool {
        matches!(*self.states.borrow(), State::Ended(_))
    }

    /// Unmounts, if the directory is known; see [`Unmount`] for how. [`MountHandle::ended`] returns when the mount is gone.
    ///
    /// # Errors
    /// `EBUSY` if the mount is in use and `how` is [`Unmount::Idle`]; `Unsupported` without a directory.
    pub fn unmount(&self, how: Unmount) -> io::Result<()> {
        match &self.directory {
            Some(_) if self.is_ended() => Ok(()),
            Some(directory) => mount::unmount(directory, how),
            None => Err(io::Error::new(io::ErrorKind::Unsupported, "mounted in another namespace: unmount it there")),
        }
    }

    /// Waits for the session's thread; blocks until the mount is gone.
    ///
    /// # Errors
    /// The one that ended the session.
    pub fn join(mut self) -> io::Result<()> {
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(io::Error::other("the mount's thread panicked")),
            None => Ok(()),
        }
    }
}

impl Drop for MountHandle {
    fn drop(&mut self) {
        let Some(thread) = self.thread.take() else { return };
        if !self.is_ended() && self.unmount(Unmount::Abort).is_err() {
            // Only an unmount in the mount's own namespace ends the session. This process cannot do that.
            return;
        }
        let _ = thread.join();
    }
}

/// Passes the disk's upcalls on to all mounts.
#[derive(Default)]
struct Mounts {
    peers: Arc<Peers>,
    ledgers: Mutex<Vec<Weak<Ledger>>>,
    fences: Mutex<Vec<Weak<Fence>>>,
    made: AtomicU64,
    locks: Mutex<Weak<Locks>>,
    losses: OnceLock<Box<OnLoss>>,
    reports: Arc<Reports>,
    handles_notices: AtomicBool,
}

impl Mounts {
    /// From now on the mounts act on notices from other nodes.
    fn handle_notices(self: &Arc<Self>, notices: &Notices, fs: &Arc<FileSystem>) {
        if self.handles_notices.swap(true, Ordering::SeqCst) {
            return;
        }
        let (mounts, fs) = (Arc::downgrade(self), Arc::downgrade(fs));
        notices.on_notice(Box::new(move |object| {
            let (mounts, fs) = (mounts.upgrade()?, fs.upgrade()?);
            Some(Box::pin(async move {
                if object == fs.whole() {
                    // Another node wants everything on the disks. If something fails, the programs that wrote the data get the
                    // error.
                    if let Err(error) = fs.sync().await {
                        tracing::warn!(%error, "cannot flush all data for another node");
                    }
                    return;
                }
                let ObjectId::Inode(ino) = object else { return };
                for peer in mounts.peers() {
                    peer.given(ino).await;
                }
            }))
        }));
    }

    fn add_ledger(&self, ledger: &Arc<Ledger>) {
        let mut ledgers = self.ledgers.lock();
        ledgers.retain(|ledger| ledger.strong_count() > 0);
        ledgers.push(Arc::downgrade(ledger));
    }

    fn fences(&self) -> Vec<Arc<Fence>> {
        let mut fences = self.fences.lock();
        fences.retain(|fence| fence.strong_count() > 0);
        fences.iter().filter_map(Weak::upgrade).collect()
    }

    fn peers(&self) -> Vec<Arc<dyn Peer>> {
        self.peers.except(None)
    }

    fn each(&self, mut call: impl FnMut(&dyn Peer)) {
        self.peers().iter().for_each(|peer| call(&**peer));
    }
}

impl Upcalls for Mounts {
    fn revoked(&self, object: ObjectId, keep: Option<Mode>) -> Duration {
        let mut wait = Duration::ZERO;
        if let ObjectId::Inode(ino) = object {
            self.each(|peer| wait = wait.max(peer.revoked(ino, keep)));
        }
        wait
    }

    fn reset(&self) {
        self.fences().iter().for_each(|fence| fence.declared_dead());
        // Locks go first, before an operation in flight can get a token again.
        let locks = self.locks.lock().upgrade();
        if let Some(locks) = locks {
            locks.lose();
        }
        self.each(|peer| peer.reset());
    }

    fn reverted(&self) {
        self.each(|peer| _ = peer.distrust());
    }

    fn unsaved(&self, object: ObjectId, is_unsaved: bool) {
        let ObjectId::Inode(ino) = object else { return };
        for ledger in self.ledgers.lock().iter().filter_map(Weak::upgrade) {
            if is_unsaved { ledger.note(Fact::Unsaved { ino }) } else { ledger.erase(Fact::Unsaved { ino }) }
        }
        if !is_unsaved {
            self.fences().iter().for_each(|fence| fence.saved(Ino(ino)));
        }
    }

    fn committed(&self, objects: &[ObjectId], mark: CommitMark, call: Option<&dyn Any>) {
        let call = call.and_then(<dyn Any>::downcast_ref::<Call>);
        call.inspect(|call| call.committed(objects, mark));
        for peer in self.peers.except(call.and_then(|call| call.mount)) {
            for object in objects {
                if let ObjectId::Inode(ino) = object {
                    peer.revoked(*ino, None);
                }
            }
        }
    }

    fn undone(&self, objects: &[ObjectId]) {
        let fences = self.fences();
        for object in objects {
            if let ObjectId::Inode(ino) = object {
                fences.iter().for_each(|fence| fence.undone(Ino(*ino)));
            }
        }
    }

    fn lost(&self, objects: &[ObjectId]) {
        let files = objects.iter().filter_map(|object| match object {
            ObjectId::Inode(ino) => Some(Ino(*ino)),
            _ => None,
        });
        let files: Vec<Ino> = files.collect();
        self.reports.lose();
        self.each(|peer| files.iter().for_each(|ino| peer.lost(ino.0)));
        if let Some(report) = self.losses.get() {
            report(files);
        }
    }
}
