//! The state that the requests of one mount share, and the common parts of their replies.
//!
//! Invariants:
//! - Before the daemon sends a reply, `KernelCache` records everything that the reply lets the kernel cache, so that this can be
//!   invalidated.
//!
//! Excludes: the requests (`fuse`), what the kernel has cached (`cached`), notifications (`invalidate`).

use super::gate::Gate;
use super::handles::Handles;
use super::lock_limit::LockLimit;
use super::lost_files::LostFiles;
use super::peer::SiblingMounts;
use super::rename_race::Renames;
use super::translate;
use super::translate::{Identity, errno};
use super::vanished::Vanished;
use crate::acl;
use crate::shell::caller::loss_reports::Reports;
use crate::shell::fence::Fence;
use crate::shell::kernel::Lifetime;
use crate::shell::kernel::cached::{Answer, Append, Changing, Data, KernelCache, Moment, ReplyKind};
use crate::shell::kernel::invalidate::Invalidator;
use crate::shell::kernel::name_leases::Found;
use crate::shell::kernel::page_twins::Twins;
use crate::shell::kernel::resume::Greeting;
use crate::shell::outlive::Ledger;
use crate::{Attributes, DirEntry, FileSystem, FsError, Ino};
use fuser::{Errno, FileHandle, FopenFlags, Generation, INodeNo, OpenAccMode, OpenFlags, ReplyAttr, ReplyCreate, ReplyEntry};
use sld::{Disk, Locks, Notices};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// Once this node has been unable to make anything durable for this long, closing a file no longer waits for the cluster.
const STUCK: Duration = Duration::from_secs(2);
/// How often a close checks for that.
const LOOK: Duration = Duration::from_millis(100);

pub(crate) struct Context<D: Disk> {
    pub(crate) fs: Arc<FileSystem<D>>,
    pub(crate) cache: Arc<KernelCache>,
    pub(crate) invalidator: Invalidator,
    pub(crate) gate: Arc<Gate>,
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) greeting: OnceLock<Greeting>,
    pub(crate) lifetime: Lifetime,
    /// How long this node has been unable to make anything durable.
    pub(crate) stuck: Lifetime,
    pub(crate) siblings: SiblingMounts,
    pub(crate) identity: Identity,
    /// Notifies other nodes of changes that their kernels would not ask about.
    pub(crate) notices: Option<Arc<Notices>>,
    pub(crate) renames: Renames,
    pub(crate) vanished: Vanished,
    /// Which programs still need a report of lost data; shared by all mounts of the file system on this node.
    pub(crate) reports: Arc<Reports>,
    /// Open files, and which of them have lost locks or data.
    pub(crate) handles: Arc<Handles>,
    pub(crate) lost_files: LostFiles,
    pub(crate) fence: Arc<Fence>,
    pub(crate) twins: Twins,
    /// The kernel allows shared mappings of files that bypass its page cache (`FUSE_DIRECT_IO_ALLOW_MMAP`).
    pub(crate) maps_direct: AtomicBool,
    /// Cluster-wide file locks. Without them the kernel manages locks, for this node alone.
    pub(crate) locks: Option<Arc<Locks>>,
    pub(crate) lock_limit: Arc<LockLimit>,
    /// This node: only its own processes can be named as holders of a lock.
    pub(crate) node: cluster::NodeId,
    pub(crate) runtime: Handle,
    pub(crate) stop: watch::Receiver<bool>,
}

impl<D: Disk> Context<D> {
    /// How long the kernel may cache attributes that are sent now.
    pub(crate) fn lifetime(&self) -> Duration {
        if self.siblings.has_others() { Duration::ZERO } else { (self.lifetime)() }
    }

    /// How long the kernel may cache the attributes of this inode.
    pub(crate) fn lifetime_of(&self, ino: u64) -> Duration {
        // A reader whose handle has lost its locks must get an error, so the kernel must ask each time.
        if self.handles.have_lost_locks(ino) { Duration::ZERO } else { self.lifetime() }
    }

    /// Describes a reply about an inode that is about to be sent to a thread.
    pub(crate) fn answer(&self, thread: u32, attributes: &Attributes, looked_up: bool, how: ReplyKind) -> Answer {
        let data = Self::data(attributes);
        if let Some(data) = data {
            self.twins.cut(self.identity.node(attributes.ino), data);
        }
        let version = data.map(|data| data.version);
        Answer { thread, generation: attributes.generation, version, looked_up, found: None, how }
    }

    /// Replies to a thread with an inode that was looked up or created. `place`: its directory and name, if it was found by name.
    pub(crate) async fn entry(
        &self,
        start: Moment,
        place: Option<(INodeNo, &[u8])>,
        result: Result<Attributes, FsError>,
        thread: u32,
        how: ReplyKind,
        reply: ReplyEntry,
    ) {
        match self.introduce(thread, result).await {
            Ok(attributes) => {
                let node = self.identity.node(attributes.ino);
                let names = place.map_or(Duration::ZERO, |(parent, _)| self.cache.record_name(start, parent.0, self.lifetime()));
                let found = place.map(|(parent, name)| Found::new(parent.0, name));
                let ttl = if how == ReplyKind::Forced { Duration::ZERO } else { self.lifetime_of(node) };
                // The kernel creates the root itself, with generation 0, and does not count look-ups of it.
                let is_root = node == INodeNo::ROOT.0;
                let answer = Answer { found, ..self.answer(thread, &attributes, !is_root, how) };
                let ttl = self.cache.record(start, node, answer, ttl);
                if let Some((parent, _)) = place {
                    self.cache.inherit(parent.0, node);
                }
                let generation = Generation(if is_root { 0 } else { attributes.generation });
                if how == ReplyKind::Forced
                    && let Some((parent, _)) = place
                {
                    self.overtake(parent, thread);
                }
                reply.entry_with_ttls(&ttl, &names, &self.identity.attributes(&attributes), generation);
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    /// Answers SETATTR. The kernel applies these attributes even if an invalidation has overtaken them, so their lifetime is
    /// zero.
    pub(crate) fn changed(&self, start: Moment, thread: u32, result: Result<Attributes, FsError>, reply: ReplyAttr) {
        match result {
            Ok(attributes) => {
                let node = self.identity.node(attributes.ino);
                self.cache.record(start, node, self.answer(thread, &attributes, false, ReplyKind::Forced), Duration::ZERO);
                reply.attr(&Duration::ZERO, &self.identity.attributes(&attributes));
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    /// Answers a request that has created a file in a directory and opened it, with a name or without one.
    pub(crate) fn created(
        &self,
        start: Moment,
        (parent, name): (INodeNo, Option<&[u8]>),
        attributes: &Attributes,
        flags: i32,
        thread: u32,
        reply: ReplyCreate,
    ) {
        let direct = OpenFlags(flags).acc_mode() != OpenAccMode::O_RDONLY;
        let node = self.identity.node(attributes.ino);
        // The reply has one lifetime for the name and the attributes. It is zero, because an invalidation may overtake the
        // attributes.
        let found = name.map(|name| Found::new(parent.0, name));
        let answer = Answer { found, ..self.answer(thread, attributes, true, ReplyKind::Forced) };
        self.cache.record(start, node, answer, Duration::ZERO);
        self.overtake(parent, thread);
        reply.created(
            &Duration::ZERO,
            &self.identity.attributes(attributes),
            Generation(attributes.generation),
            self.handles.open(node, direct, flags),
            self.open_flags(thread, attributes, OpenFlags(flags)),
        );
    }

    /// Makes everything durable that any node has written.
    pub(crate) async fn flush_all(&self) -> Result<(), FsError> {
        let others = async {
            if let Some(notices) = &self.notices {
                notices.tell(self.fs.whole()).await;
            }
        };
        let flushed = tokio::join!(self.fs.sync(), others).0;
        self.fence.confirm(self.fs.disk());
        flushed
    }

    /// Like `flush_all`. Also fails if this node has lost data and the thread's process has had no report of it.
    pub(crate) async fn sync_all(&self, thread: u32) -> Result<(), FsError> {
        self.flush_all().await?;
        if self.reports.owes(thread).await { Err(FsError::Disk(sld::DiskError::Lost)) } else { Ok(()) }
    }

    /// Returns once this node has been unable to make anything durable for a while.
    pub(crate) async fn is_stuck(&self) {
        while (self.stuck)() < STUCK {
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Waits for the work of closing a file, but not for long if the cluster is stuck. Until the reply the process cannot exit,
    /// and the mount stays busy. Unfinished work continues in the background.
    pub(crate) async fn close_with<T>(&self, closing: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let mut closing = Box::pin(closing);
        tokio::select! {
            biased;
            closed = &mut closing => return Some(closed),
            () = self.is_stuck() => {}
        }
        let mut stop = self.stop.clone();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                _ = closing => {}
                _ = stop.wait_for(|stopped| *stopped) => {}
            }
        });
        None
    }

    /// Closes the files that are open when the mount ends, and releases their locks. After an abort the kernel reports no
    /// closes. Other nodes would wait for these locks, and removed files would keep their space.
    pub(crate) fn close_abandoned(&self) {
        for (handle, node) in self.handles.claim_all() {
            let unlocked = self.close_locks(INodeNo(node), self.handles.released(node, handle));
            let (fs, ino) = (self.fs.clone(), self.identity.ino(INodeNo(node)));
            self.runtime.spawn(async move {
                unlocked.await;
                if let Err(error) = fs.close(ino).await {
                    tracing::debug!(%ino, %error, "the collector must free this file if it was removed");
                }
                // The mount's own task for this has ended.
                fs.free_gently().await;
            });
        }
    }

    /// The inode behind an open file. Checks the handle last, because a reuse of the number retires the handle first.
    pub(crate) fn file(&self, node: INodeNo, handle: FileHandle) -> Result<Ino, Errno> {
        let ino = self.identity.ino(node);
        if self.handles.has_lost_locks(node.0, handle) { Err(Errno::EIO) } else { Ok(ino) }
    }

    /// Lists a directory. If `unnoticed` is set, leaves the access time unchanged.
    pub(crate) async fn list(
        &self,
        ino: INodeNo,
        unnoticed: bool,
        offset: u64,
        sink: &mut (dyn FnMut(DirEntry) -> bool + Send),
        plus: bool,
    ) -> Result<(), FsError> {
        let ino = self.identity.ino(ino);
        if offset == 0 {
            self.fs.check_complete(ino).await?;
        }
        match unnoticed {
            true => self.fs.read_directory_unnoticed(ino, offset, sink, plus).await,
            false => self.fs.read_directory(ino, offset, sink, plus).await,
        }
    }

    /// Call this before a thread that has changed a directory gets its reply.
    pub(crate) fn overtake(&self, directory: INodeNo, thread: u32) {
        if self.cache.overtake(directory.0, thread) {
            self.forget_attributes(directory.0);
        }
    }

    /// An inode has a new owner, group, set-id bits or sticky bit. Kernels check permissions against cached attributes: to set
    /// attributes, to remove from a sticky directory, and to link to a program. So every kernel that may do such a check
    /// refreshes them before the change returns.
    pub(crate) async fn announce(&self, ino: INodeNo) {
        let Some(notices) = self.notices.clone() else { return };
        let (object, has_others) = (self.identity.ino(ino).object(), self.siblings.has_others());
        // A separate task does this, because the change stands even if the caller is killed.
        let sent = self.runtime.spawn(async move {
            if has_others {
                notices.heed(object).await;
            }
            notices.tell(object).await;
        });
        let _ = sent.await;
    }

    /// Makes the kernel ask for attributes again. Returns how long to wait before anything relies on this.
    pub(crate) fn forget_attributes(&self, ino: u64) -> Duration {
        let cache = self.cache.clone();
        self.invalidator.forget_attributes(ino, move || cache.contains(ino))
    }

    /// Hold this guard while a thread changes a file's data, until just before the reply. `append`: where the kernel expects the
    /// appended data to end.
    pub(crate) fn change(&self, ino: u64, thread: u32, append: Option<u64>) -> Option<Changing<'_>> {
        let append = append.map(|end| Append { end, alone: !self.siblings.has_others() });
        let (changing, cached) = self.cache.change(ino, thread, append);
        if cached {
            self.forget_attributes(ino);
        }
        changing
    }

    /// Makes the kernel write back the data that programs have stored through mappings of a file. Written back later, it would
    /// look like a newer change.
    pub(crate) async fn write_back(&self, ino: INodeNo, thread: u32) {
        if !self.twins.has(ino.0) {
            return;
        }
        let attributes = self.fs.attributes(self.identity.ino(ino)).await;
        if let Some(sent) = attributes.ok().as_ref().and_then(Self::data) {
            self.cache.outdate_pages(ino.0);
            let _ = self.invalidator.renew(ino.0, sent, true, false, thread).await;
        }
    }

    /// Hold this guard while a thread changes an extended attribute. An access control list also changes the mode, which the
    /// reply does not carry: call `listed` after the change.
    pub(crate) fn change_list(&self, name: &[u8], ino: INodeNo, thread: u32) -> Option<Changing<'_>> {
        is_list(name).then(|| self.change(ino.0, thread, None)).flatten()
    }

    pub(crate) fn listed(&self, ino: INodeNo, changing: Option<Changing<'_>>) {
        if changing.is_some() {
            let forgotten = self.cache.unsettle(ino.0);
            if forgotten.pages {
                self.invalidator.refresh(ino.0, forgotten.revocation);
            }
        }
    }

    /// A file's version and size; `None` if the inode is not a file.
    pub(crate) fn data(attributes: &Attributes) -> Option<Data> {
        translate::is_file(attributes).then_some(Data { version: attributes.data_version, size: attributes.size })
    }

    /// Whether writes through an open file go through the page cache. Normally they bypass it, but on older kernels programs
    /// could not map the file then. A program that appends or asks for direct I/O maps nothing, and needs the exact end or bytes.
    pub(crate) fn writes_pages(&self, flags: OpenFlags) -> bool {
        let others = nix::libc::O_APPEND | nix::libc::O_DIRECT;
        !self.maps_direct.load(Ordering::Relaxed) && flags.acc_mode() == OpenAccMode::O_RDWR && flags.0 & others == 0
    }

    pub(crate) fn open_flags(&self, thread: u32, attributes: &Attributes, flags: OpenFlags) -> FopenFlags {
        let writes = flags.acc_mode() != OpenAccMode::O_RDONLY;
        let direct = writes && !self.writes_pages(flags);
        let mut flags = FopenFlags::empty();
        if self.cache.keeps_pages(self.identity.node(attributes.ino), thread, attributes.data_version) {
            flags |= FopenFlags::FOPEN_KEEP_CACHE;
        }
        if direct {
            flags |= FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES;
        } else if !writes && self.locks.is_none() {
            // Closing a read-only handle reports no loss and releases no locks.
            flags |= FopenFlags::FOPEN_NOFLUSH;
        }
        flags
    }
}

/// Whether an attribute is an access control list.
pub(crate) fn is_list(name: &[u8]) -> bool {
    name == acl::ACCESS || name == acl::DEFAULT
}
