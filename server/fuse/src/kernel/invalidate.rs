//! Invalidates what the kernel has cached.
//!
//! There are two kinds of notification. An invalidation of attributes never waits for a lock in the
//! kernel. It is sent at once wherever this node gives up a token, before that is acknowledged. A
//! purge of pages waits for page locks. The kernel holds those during READ and WRITE requests,
//! which may in turn wait for a token. So separate threads purge, and only requests that hold no
//! page lock (GETATTR, for example) ever wait for them. Notifications about names have threads of
//! their own (`notifier`), and so have the purges of direct writes.
//!
//! A purge makes the kernel drop replies in flight, even the reply to the GETATTR that triggered
//! it. So the kernel must first have the attributes that this GETATTR will return. One of our
//! threads asks for them through the mount until it finds them in the kernel's cache (`probe`).
//! After that, the kernel may drop the other replies.
//!
//! Invariants:
//! - No thread that serves requests or gives up tokens purges pages or asks the kernel. The threads
//!   that do so can be killed (`own_fds`).
//! - Queues are bounded. A request that needs a purge waits for space without blocking a thread. An
//!   optional purge is dropped.
//!
//! Excludes: what must be invalidated, and when (`cached`).

use super::cached::{Data, KernelCache, NextStep, Probed, Refresh, Revocation, spread};
use super::own_fds::use_own_fds;
use super::probe::{Probe, ProbeError};
use super::quiescer::Quiescer;
use crate::caller::Thread;
use crate::mount_state::Numbers;
use fuser::{FileAttr, INodeNo};
use linux::Device as Number;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::gettid;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, Semaphore, mpsc, oneshot};

/// Maximum number of queued jobs per thread, and of delayed calls of `refresh`.
const QUEUE_MAX: usize = 1024;
/// Threads for purges that replies wait for. Each serves a part of the inodes, so that one can wait
/// for a token without delaying the others.
const LANES: usize = 16;
/// Maximum number of consecutive probes for the current attributes. The kernel drops all replies
/// while a thread sets the file's size. If other nodes change the file as well, each attempt costs
/// its token.
const PROBES_MAX: usize = 3;
/// The pause between two such rounds, in which other inodes have their turn. Nothing signals that
/// the kernel has set a size.
const ASK_AGAIN: Duration = Duration::from_millis(1);
/// After this many rounds the size alone is enough, and we accept that a thread that has not run
/// yet may still undo it.
const PATIENT_ROUNDS: usize = 3;
/// After this many rounds a larger size is enough while the file is being changed: it may come from
/// a write that has just ended. Earlier, it is more likely a size that another node has reduced.
const EQUAL_ROUNDS: usize = 100;
/// After this many rounds `stat` gets its reply in any case. While a call allocates or truncates a
/// large file, the kernel drops all replies, but `stat` shows the reply itself. (`open` keeps
/// waiting, because the kernel checks the mode that it has cached.) On Linux 7.3, `stat` may show
/// the cached size instead (see `probe`).
const SHOWN_AFTER: usize = 150;
/// After this many rounds we give up, unless the file's data is being changed, which can take as
/// long as getting a token.
const ROUNDS_MAX: usize = 1000;

/// The kernel may still be about to process a reply that was sent just before a revocation. So the
/// invalidation is repeated after these delays, in milliseconds. They exceed any scheduling delay
/// on a healthy machine.
const AGAIN_MS: [u64; 14] = [
    1, 2, 5, 10, 20, 50, 100, 300, 500, 1000, 2000, 4000, 8000, 16000,
];
/// How long a node should wait before it gives up a token: until the first few of these delays have
/// passed.
const AGAIN_SOON: Duration = Duration::from_millis(10);

/// How long after a revocation old pages are purged, if no program has asked about them.
const REFRESH_AFTER: Duration = Duration::from_millis(30);

const FUSE_NOTIFY_INVAL_INODE: i32 = 2;
const FUSE_NOTIFY_INVAL_ENTRY: i32 = 3;
const FUSE_NOTIFY_RESEND: i32 = 7;
const FUSE_NOTIFY_PRUNE: i32 = 9;
/// The size of `struct fuse_out_header`.
const REPLY_HEADER_BYTES: usize = 16;
/// Maximum number of inodes in one notification.
const PRUNED_MAX: usize = 256;

/// The mount's own descriptor of /dev/fuse, for notifications that `fuser` does not know or whose
/// result it hides. It takes nodes, and sends their numbers.
#[derive(Debug)]
pub(crate) struct Device(File, Numbers);

impl Device {
    pub(crate) fn new(fd: OwnedFd, numbers: Numbers) -> Self {
        Device(File::from(fd), numbers)
    }

    pub(crate) fn numbers(&self) -> &Numbers {
        &self.1
    }

    /// Reads one request.
    pub(crate) fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
        (&self.0).read(buffer).map(|length| &buffer[..length])
    }

    pub(crate) fn number(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Answers a request without data.
    pub(crate) fn answer(&self, request: u64, error: Option<Errno>) -> io::Result<()> {
        self.reply(request, error.map_or(0, |error| -(error as i32)), &[], &[])
    }

    /// A notification is a reply to request 0, with its code in place of the error.
    fn send(&self, code: i32, body: &[u64]) -> io::Result<()> {
        self.reply(0, code, body, &[])
    }

    fn reply(&self, request: u64, code: i32, body: &[u64], tail: &[u8]) -> io::Result<()> {
        let length = REPLY_HEADER_BYTES + body.len() * 8 + tail.len();
        let mut message = Vec::with_capacity(length);
        message.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_ne_bytes());
        message.extend_from_slice(&code.to_ne_bytes());
        message.extend_from_slice(&request.to_ne_bytes());
        for word in body {
            message.extend_from_slice(&word.to_ne_bytes());
        }
        message.extend_from_slice(tail);
        (&self.0).write(&message).map(|_| ())
    }

    /// Drops a name, or only lets it expire, so that it keeps its path and its mounts. Waits for
    /// the directory's lock. Returns whether the kernel has the name.
    pub(crate) fn forget_name(
        &self,
        directory: u64,
        name: &[u8],
        expire_only: bool,
    ) -> io::Result<bool> {
        // `struct fuse_notify_inval_entry_out`: the directory, the name's length and the flags;
        // then the name.
        let head = [name.len() as u32, u32::from(expire_only)].map(u32::to_ne_bytes);
        let tail = [head.as_flattened(), name, &[0]].concat();
        let directory = self.numbers().of(directory);
        has_inode(self.reply(0, FUSE_NOTIFY_INVAL_ENTRY, &[directory], &tail))
    }

    /// Whether the kernel knows the notification of `forget_unused`, as Linux does from 6.18 on.
    pub(crate) fn can_prune(&self) -> bool {
        self.send(FUSE_NOTIFY_PRUNE, &[0, 0]).is_ok()
    }

    /// Makes the kernel ask for the attributes again. Never waits. Returns whether the kernel has
    /// the inode.
    pub(crate) fn forget_attributes(&self, ino: u64) -> io::Result<bool> {
        self.invalidate(ino, -1i64 as u64, 0)
    }

    /// Puts all requests without a reply back into the kernel's queue.
    pub(crate) fn resend(&self) -> io::Result<()> {
        self.send(FUSE_NOTIFY_RESEND, &[])
    }

    pub(crate) fn duplicate(&self) -> io::Result<OwnedFd> {
        self.0.as_fd().try_clone_to_owned()
    }

    /// Whether requests wait in the kernel's queue, or arrive within this time.
    pub(crate) fn has_requests_within(&self, time: Duration) -> bool {
        let time = PollTimeout::try_from(time).unwrap_or(PollTimeout::MAX);
        poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], time)
            .is_ok_and(|ready| ready > 0)
    }

    /// Whether an unmount or an abort has ended the connection.
    pub(crate) fn is_disconnected(&self) -> bool {
        // The kernel reports an error even if the caller asks for no event.
        let mut fds = [PollFd::new(self.0.as_fd(), PollFlags::empty())];
        poll(&mut fds, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
    }

    /// Makes the kernel forget inodes, if no program uses them or anything in them. Never waits.
    /// Returns whether the kernel still has the first one, and false if it does not know this
    /// notification (before Linux 6.18).
    pub(crate) fn forget_unused(&self, inodes: &[u64]) -> bool {
        for some in inodes.chunks(PRUNED_MAX) {
            // `struct fuse_notify_prune_out`: the number of inodes, and unused space; then the
            // inodes.
            let count = some.len() as u64;
            let first_word = if cfg!(target_endian = "big") {
                count << 32
            } else {
                count
            };
            let mut body = vec![first_word, 0];
            body.extend(some.iter().map(|ino| self.numbers().of(*ino)));
            if let Err(error) = self.send(FUSE_NOTIFY_PRUNE, &body) {
                tracing::debug!(%error, "cannot evict inodes from the kernel's cache");
                return false;
            }
        }
        inodes
            .first()
            .is_some_and(|first| self.forget_attributes(*first).unwrap_or(false))
    }

    /// Drops all pages (and the attributes). Waits for requests that hold pages.
    pub(crate) fn purge_pages(&self, ino: u64) -> io::Result<bool> {
        self.invalidate(ino, 0, 0)
    }

    /// Like `purge_pages`, for the pages with these bytes. The range must not be empty.
    pub(crate) fn purge_range(&self, ino: u64, bytes: Range<u64>) -> io::Result<bool> {
        self.invalidate(ino, bytes.start, bytes.end - bytes.start)
    }

    fn invalidate(&self, ino: u64, offset: u64, length: u64) -> io::Result<bool> {
        let number = self.numbers().of(ino);
        has_inode(self.send(FUSE_NOTIFY_INVAL_INODE, &[number, offset, length]))
    }
}

fn has_inode(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Attributes of a file that the kernel must have.
#[derive(Clone, Copy, Debug)]
struct Renewal {
    ino: u64,
    sent: Data,
    /// Ask the kernel even if it has this version.
    again: bool,
    /// The kernel must have all attributes, not only the size.
    whole: bool,
    /// Late replies must not be able to undo them.
    patient: bool,
    /// A larger size is not enough.
    equal: bool,
}

#[derive(Debug)]
enum Job {
    /// Give the kernel a version and purge older pages. Returns whether it has that version.
    Renew(Renewal, oneshot::Sender<Result<bool, ProbeError>>),
    /// Refresh the kernel's attributes of an inode. Returns whether it has them. With the flag set,
    /// late replies must not be able to undo that.
    Look(u64, bool, oneshot::Sender<Result<bool, ProbeError>>),
    /// Make the kernel give up this generation of an inode.
    Retire(u64, u64, oneshot::Sender<()>),
    /// Make the kernel write back the mapped pages of an inode.
    Launder(u64, oneshot::Sender<()>),
    /// Ask for the root.
    Greet(oneshot::Sender<Result<(), ProbeError>>),
    /// Purge if a purge is due. Returns the decision.
    Refresh(u64, Revocation, oneshot::Sender<Refresh>),
}

/// The nodes that the kernel has with generation 0. They differ in the mount of a file server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Roots {
    /// The kernel always has this one.
    pub(crate) of_mount: INodeNo,
    pub(crate) of_file_system: INodeNo,
}

/// The notifier of one mount. Its threads end when it is dropped.
#[derive(Debug)]
pub(crate) struct Invalidator {
    device: Arc<Device>,
    /// For replies that wait for a purge.
    urgent: Vec<mpsc::Sender<Job>>,
    /// The ids of the threads behind `urgent`.
    threads: Arc<[AtomicU32; LANES]>,
    /// Whether the daemon has recognised a request from one of these threads.
    recognises: AtomicBool,
    /// These threads have probed the root, and the daemon recognised that request.
    greeted: OnceCell<()>,
    /// For memory mappings, which have no coherence guarantee.
    casual: mpsc::Sender<Job>,
    /// Limits the number of delayed refreshes.
    refreshes: Arc<Semaphore>,
    probe: Arc<Probe>,
    cache: Arc<KernelCache>,
    pub(super) cache_user: CacheUser,
    runtime: Handle,
}

/// While a clone of this exists, a thread with the process's descriptors owns the cache as well.
pub(super) type CacheUser = std::sync::mpsc::Sender<std::convert::Infallible>;

/// Keeps the cache alive until the lanes have ended, and all clones of the result are gone.
///
/// The cache owns the descriptor of the mount state, which no lane can close. So its last owner
/// must use the process's table of descriptors.
fn outlive_lanes(cache: Arc<KernelCache>, lanes: Vec<JoinHandle<()>>) -> io::Result<CacheUser> {
    let (cache_user, users_gone) = std::sync::mpsc::channel();
    std::thread::Builder::new()
        .name("pulsar-lanes".to_owned())
        .spawn(move || {
            for lane in lanes {
                let _ = lane.join();
            }
            let _ = users_gone.recv();
            drop(cache);
        })?;
    Ok(cache_user)
}

impl Invalidator {
    pub(crate) fn new(
        fd: OwnedFd,
        cache: &Arc<KernelCache>,
        quiescer: &Arc<Quiescer>,
        directory: Option<PathBuf>,
        roots: Roots,
        runtime: Handle,
    ) -> io::Result<Self> {
        let numbers = cache.mount_state.numbers();
        let probe = Arc::new(Probe::new(directory, numbers.clone()));
        let device = Arc::new(Device::new(fd, numbers.clone()));
        let threads: Arc<[AtomicU32; LANES]> = Arc::default();
        let mut lanes = Vec::new();
        let mut lane = |name: &str, number: Option<usize>| {
            let (sender, jobs) = mpsc::channel(QUEUE_MAX);
            let (ready, started) = std::sync::mpsc::channel();
            let fd = device.number();
            let cache = cache.clone();
            let probe = probe.clone();
            let threads = threads.clone();
            let quiescer = quiescer.clone();
            let run = move || {
                let thread = gettid().as_raw() as u32;
                if let Some(number) = number {
                    threads[number].store(thread, Ordering::SeqCst);
                }
                match use_own_fds(fd) {
                    Ok(own_fd) => {
                        let _ = ready.send(Ok(()));
                        let lane = Lane {
                            device: Device::new(own_fd, probe.numbers.clone()),
                            cache,
                            probe,
                            thread,
                            roots,
                        };
                        lane.run(jobs, &quiescer);
                    }
                    Err(error) => {
                        let _ = ready.send(Err(error));
                    }
                }
            };
            let builder = std::thread::Builder::new().name(name.to_owned());
            lanes.push(builder.spawn(run)?);

            // The thread needs `fd` until it has a descriptor of its own.
            started.recv().map_err(io::Error::other)?.map_err(|error| {
                let what = "no thread can ask the kernel (the daemon itself must be able to open \
                            /dev/fuse)";
                io::Error::new(error.kind(), format!("{what}: {error}"))
            })?;
            Ok::<_, io::Error>(sender)
        };

        let urgent = (0..LANES)
            .map(|n| lane(&format!("pulsar-purge-{n}"), Some(n)))
            .collect::<io::Result<_>>()?;
        let casual = lane("pulsar-refresh", None)?;

        let cache_user = outlive_lanes(cache.clone(), lanes)?;

        Ok(Invalidator {
            device,
            urgent,
            threads,
            recognises: AtomicBool::new(false),
            greeted: OnceCell::new(),
            casual,
            refreshes: Arc::new(Semaphore::new(QUEUE_MAX)),
            probe,
            cache: cache.clone(),
            cache_user,
            runtime,
        })
    }

    /// Records the mount's device once the daemon serves the mount.
    pub(crate) fn found(&self, device: Number) {
        self.probe.found(device);
    }

    /// Replaces the mount points of the connection.
    pub(crate) fn set_directories(&self, directories: Vec<PathBuf>) {
        self.probe.set_directories(directories);
    }

    /// The first of these mount points.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        self.probe.directory()
    }

    /// The mount's device, once it is known.
    pub(crate) fn device_number(&self) -> Option<Number> {
        self.probe.device()
    }

    /// Whether a request comes from one of our own threads.
    pub(crate) fn recognise(&self, thread: u32) -> bool {
        let is_ours = self
            .threads
            .iter()
            .any(|t| t.load(Ordering::SeqCst) == thread);
        if is_ours && !self.recognises.load(Ordering::Relaxed) {
            self.recognises.store(true, Ordering::SeqCst);
        }
        is_ours || self.is_guest(thread)
    }

    /// Whether a request comes from one of our own threads that a READ waits for.
    pub(crate) fn is_guest(&self, thread: u32) -> bool {
        self.probe.is_guest(thread)
    }

    /// Records the reply that one of our own threads is about to get.
    pub(crate) fn note_reply(&self, thread: u32, reply: FileAttr) {
        self.probe.note_reply(thread, reply);
    }

    /// Whether requests of our own threads are recognised. They are not if the kernel uses
    /// different thread ids than this process sees. Such a request could then wait for itself. So
    /// before anything waits for these threads, they ask for the root, which is never doubtful.
    pub(crate) async fn can_recognise(&self) -> Result<(), ProbeError> {
        // Later callers wait for the first one's result. If it fails, the next one tries again.
        let greet = || async {
            let (done, wait) = oneshot::channel();
            if self.urgent[0].send(Job::Greet(done)).await.is_ok() {
                wait.await.unwrap_or(Err(ProbeError::Now))?;
            }
            if self.recognises.load(Ordering::SeqCst) {
                Ok(())
            } else {
                Err(ProbeError::Ever)
            }
        };
        self.greeted.get_or_try_init(greet).await.copied()
    }

    /// Invalidates attributes at once. `looked_up`: whether the kernel got the inode and has not
    /// forgotten it. Returns how long to wait before anything relies on this.
    pub(crate) fn forget_attributes(
        &self,
        ino: u64,
        looked_up: impl Fn() -> bool + Send + 'static,
    ) -> Duration {
        match self.device.forget_attributes(ino) {
            // The kernel got the inode in a reply, but has not instantiated it yet.
            Ok(false) if looked_up() => {
                let device = self.device.clone();
                self.runtime.spawn(async move {
                    for delay in AGAIN_MS {
                        tokio::time::sleep(Duration::from_millis(delay)).await;
                        if !looked_up() || device.forget_attributes(ino).unwrap_or(true) {
                            return;
                        }
                    }
                });
                return AGAIN_SOON;
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(ino, %error, "cannot invalidate attributes"),
        }
        Duration::ZERO
    }

    /// Refreshes the kernel's attributes of a file to this version or a newer one, purges older
    /// pages, and waits until that is done. The kernel may then drop the reply to an earlier
    /// GETATTR, which is harmless. `again`: ask even if the kernel has this version, because other
    /// attributes may have changed. A `read()` needs only the size.
    ///
    /// # Errors
    /// The kernel cannot be asked. If it never can be, we assume from now on that it has this
    /// version: the reply must make that true.
    pub(crate) async fn renew(
        &self,
        ino: u64,
        sent: Data,
        again: bool,
        for_read: bool,
        thread: u32,
    ) -> Result<(), ProbeError> {
        let renewed = match self.can_recognise().await {
            Ok(()) => {
                self.ask_until_confirmed(ino, sent, again, for_read, thread)
                    .await
            }
            unseen => unseen,
        };
        if renewed == Err(ProbeError::Ever) {
            self.cache.assume(ino, sent.version);
        }
        renewed
    }

    /// Refreshes the kernel's attributes of an inode, because it checks permissions against the
    /// owner that it has cached. Returns whether that has worked.
    pub(crate) async fn look(&self, ino: u64) -> bool {
        let looked = async {
            self.can_recognise().await?;
            for round in 0..ROUNDS_MAX {
                let (done, wait) = oneshot::channel();
                let patient = round < PATIENT_ROUNDS;
                let job = Job::Look(ino, patient, done);
                if self.lane(ino).send(job).await.is_err() {
                    break;
                }

                if wait.await.unwrap_or(Err(ProbeError::Now))? {
                    return Ok(());
                }
                tokio::time::sleep(ASK_AGAIN).await;
            }

            Err(ProbeError::Now)
        };
        if let Err(unseen) = looked.await {
            // The inode is gone, or the mount is, or a call that allocates or truncates the file
            // takes seconds.
            tracing::debug!(
                ino,
                ?unseen,
                "cannot refresh an inode's owner in the kernel's cache"
            );
            return false;
        }
        true
    }

    /// Makes the kernel give up a generation of an inode, if it has the inode and can be asked.
    pub(crate) async fn retire(&self, ino: u64, generation: u64) {
        if !self.device.forget_attributes(ino).unwrap_or(false)
            || self.can_recognise().await.is_err()
        {
            return;
        }

        let (done, wait) = oneshot::channel();
        let job = Job::Retire(ino, generation, done);
        if self.lane(ino).send(job).await.is_ok() {
            let _ = wait.await;
        }
    }

    /// Makes the kernel write back the mapped pages of these inodes. Unlike `syncfs`, this needs no
    /// path into the mount.
    pub(crate) async fn launder(&self, inodes: Vec<u64>) {
        let mut waits = Vec::new();
        for ino in inodes {
            let (done, wait) = oneshot::channel();
            if self.lane(ino).send(Job::Launder(ino, done)).await.is_ok() {
                waits.push(wait);
            }
        }

        for wait in waits {
            let _ = wait.await;
        }
    }

    /// Whether a request for an inode's attributes comes from `retire`.
    pub(crate) fn is_retiring(&self, thread: u32, ino: u64) -> bool {
        self.recognise(thread) && self.probe.is_retiring(thread, ino)
    }

    /// For notifications that never wait.
    pub(crate) fn device(&self) -> Arc<Device> {
        self.device.clone()
    }

    /// For threads with their own descriptors (`own_fds`).
    pub(crate) fn probe(&self) -> Arc<Probe> {
        self.probe.clone()
    }

    /// Whether the work for one inode can wait behind that for another.
    pub(crate) fn share_lane(&self, first: u64, second: u64) -> bool {
        self.lane(first).same_channel(self.lane(second))
    }

    /// The queue of the one thread that does all urgent work for an inode.
    fn lane(&self, ino: u64) -> &mpsc::Sender<Job> {
        &self.urgent[spread(ino, LANES)]
    }

    /// Probes in rounds, and asks for less in the later ones. See `PATIENT_ROUNDS` and the limits
    /// after it.
    async fn ask_until_confirmed(
        &self,
        ino: u64,
        sent: Data,
        again: bool,
        for_read: bool,
        thread: u32,
    ) -> Result<(), ProbeError> {
        let lane = self.lane(ino);
        for round in 0.. {
            let (done, wait) = oneshot::channel();
            let patient = round < PATIENT_ROUNDS;
            let renewal = Renewal {
                ino,
                sent,
                again,
                whole: patient && !for_read,
                patient,
                equal: round < EQUAL_ROUNDS,
            };
            // The lane's thread probes the kernel, which sends a GETATTR to a FUSE thread.
            if lane.send(Job::Renew(renewal, done)).await.is_err() {
                break;
            }

            if wait.await.unwrap_or(Err(ProbeError::Now))? {
                break;
            }

            if round >= SHOWN_AFTER
                && !for_read
                && round % SHOWN_AFTER == 0
                && Thread(thread).stats().await
            {
                tracing::debug!(
                    ino,
                    "a change to a file is slow; readers of its attributes stop waiting"
                );
                return Err(ProbeError::Now);
            }

            if round >= ROUNDS_MAX && !self.cache.is_changing(ino) {
                tracing::debug!(
                    ino,
                    "the kernel did not cache the attributes that it requested"
                );
                return Err(ProbeError::Now);
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }

        Ok(())
    }

    /// Purges the pages of revoked inodes soon, for memory mappings, unless there is too much to
    /// do.
    ///
    /// A purge also invalidates attributes, and so makes the kernel drop replies that are in flight
    /// (see `cached`). So it is done only if no reply has purged the pages after a while. It also
    /// waits until no request is pending, here or in the kernel's queue.
    pub(crate) fn refresh(&self, ino: u64, revocation: Revocation) {
        if let Ok(permit) = self.refreshes.clone().try_acquire_owned() {
            self.refresh_with(vec![(ino, revocation)], Some(permit));
        }
    }

    /// Like `refresh`, for the rare events that revoke all inodes. It skips none.
    pub(crate) fn refresh_all(&self, inodes: Vec<(u64, Revocation)>) {
        self.refresh_with(inodes, None);
    }

    fn refresh_with(
        &self,
        mut inodes: Vec<(u64, Revocation)>,
        permit: Option<tokio::sync::OwnedSemaphorePermit>,
    ) {
        // This task feeds the casual lane, whose thread does the purges.
        let casual = self.casual.clone();
        self.runtime.spawn(async move {
            let _permit = permit;
            tokio::time::sleep(REFRESH_AFTER).await;
            while let Some((ino, revocation)) = inodes.last() {
                let (answer, wait) = oneshot::channel();
                // The thread that purges decides this, just before it does so.
                let job = Job::Refresh(*ino, *revocation, answer);
                if casual.send(job).await.is_err() {
                    return;
                }

                match wait.await {
                    Ok(Refresh::Later(wait)) => tokio::time::sleep(wait).await,
                    Ok(Refresh::Now | Refresh::Needless) => {
                        inodes.pop();
                    }
                    Err(_) => return,
                }
            }
        });
    }
}

/// A thread for notifications that may take a while. It has its own descriptors (`own_fds`).
struct Lane {
    device: Device,
    cache: Arc<KernelCache>,
    probe: Arc<Probe>,
    thread: u32,
    roots: Roots,
}

impl Lane {
    fn run(&self, mut jobs: mpsc::Receiver<Job>, quiescer: &Quiescer) {
        while let Some(job) = jobs.blocking_recv() {
            let _pass = quiescer.enter_blocking();
            match job {
                Job::Renew(renewal, done) => {
                    let _ = done.send(self.renew(renewal));
                }
                Job::Look(ino, patient, done) => {
                    let looked = self.look(ino, patient);
                    self.cache.processed(ino, self.thread);
                    let _ = done.send(looked);
                }
                Job::Retire(ino, generation, done) => {
                    // Mostly no program uses the old inode, and the kernel can simply forget it.
                    self.device.forget_unused(&[ino]);
                    if self.device.forget_attributes(ino).unwrap_or(false) {
                        self.probe.retire(ino, generation);
                    }
                    let _ = done.send(());
                }
                Job::Launder(ino, done) => {
                    self.cache.expect_drop(ino, 0);
                    let _ = self.device.purge_pages(ino);
                    self.cache.expect_drop(ino, 0);
                    let _ = done.send(());
                }
                Job::Greet(done) => {
                    let _ = done.send(self.probe.ask(self.roots.of_mount.0, 0).map(drop));
                }
                // A purge could wait for the page of a request at the quiescer, in each attempt to
                // shut it.
                Job::Refresh(.., answer) if quiescer.is_wanted_shut.load(Ordering::SeqCst) => {
                    let _ = answer.send(Refresh::Later(REFRESH_AFTER));
                }
                Job::Refresh(ino, revocation, answer) => {
                    let what = self.cache.refresh(ino, revocation, || {
                        !self.device.has_requests_within(Duration::ZERO)
                    });
                    if what == Refresh::Now {
                        self.purge(ino);
                    }
                    let _ = answer.send(what);
                }
            }
        }
    }

    fn renew(&self, renewal: Renewal) -> Result<bool, ProbeError> {
        let renewed = self.ask(renewal);
        self.cache.processed(renewal.ino, self.thread);
        renewed
    }

    fn look(&self, ino: u64, patient: bool) -> Result<bool, ProbeError> {
        let is_root = ino == self.roots.of_file_system.0;
        let Some(generation) = self.cache.generation(ino) else {
            return Ok(true);
        };
        let generation = if is_root { 0 } else { generation };

        let _held = self.cache.hold(ino);
        for _ in 0..PROBES_MAX {
            let seen = self.probe.ask(ino, generation)?;
            if seen.has == seen.sent {
                if !patient || !self.cache.may_be_forced(ino) {
                    return Ok(true);
                }
                self.cache
                    .processed_by_ended(ino, |thread| !Thread(thread).exists());
            }
            std::thread::yield_now();
        }

        Ok(false)
    }

    fn ask(&self, renewal: Renewal) -> Result<bool, ProbeError> {
        let Renewal {
            ino,
            sent,
            again,
            whole,
            patient,
            equal,
        } = renewal;
        let held = self.cache.hold(ino);
        for _ in 0..PROBES_MAX {
            // Another request may have triggered this in the meantime.
            let is_behind = self.cache.is_behind(ino, sent);
            let Some(generation) = self.cache.generation(ino).filter(|_| is_behind || again) else {
                return Ok(true);
            };

            let seen = self.probe.ask(ino, generation)?;
            let has_all = seen.has == seen.sent;
            let is_longer = seen.has.size > seen.sent.size && self.cache.is_changing(ino);
            let has_size = seen.has.size == seen.sent.size || !equal && is_longer;
            if has_all || !whole && has_size {
                if !is_behind {
                    return Ok(true);
                }
                let probed = Probed {
                    size: seen.sent.size,
                    has_all,
                    ignores_late_replies: !patient,
                };
                match self.cache.probed(ino, self.thread, probed) {
                    NextStep::Done => return Ok(true),
                    NextStep::Purge => {
                        // The purge may wait for a change whose reply `held` delays.
                        drop(held);
                        self.purge(ino);
                        return Ok(true);
                    }
                    NextStep::Retry => self
                        .cache
                        .processed_by_ended(ino, |thread| !Thread(thread).exists()),
                }
            }

            std::thread::yield_now();
        }

        Ok(false)
    }

    /// Purges pages; the caller has recorded that in `cached`.
    fn purge(&self, ino: u64) {
        if let Err(error) = self.device.purge_pages(ino) {
            tracing::debug!(ino, %error, "cannot purge pages");
        }
        self.cache.purged(ino);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::notifier::Notifier;
    use crate::mount::{MountOptions, mount_plain};
    use crate::mount_state::MountState;

    #[tokio::test]
    #[ignore = "needs root and /dev/fuse"]
    async fn an_ended_mount_closes_its_state() {
        let dir = tempfile::tempdir().unwrap();
        let fuse = mount_plain("test", dir.path(), &MountOptions::default()).unwrap();
        nix::mount::umount2(dir.path(), nix::mount::MntFlags::MNT_DETACH).unwrap();
        let mount_states = || {
            let links = std::fs::read_dir("/proc/self/fd")
                .unwrap()
                .filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
            links
                .filter(|to| to.to_string_lossy().contains("pulsar-ledger"))
                .count()
        };
        let before = mount_states();
        let cache = Arc::new(KernelCache::new(Arc::new(MountState::create().unwrap())));
        let invalidator = Invalidator::new(
            fuse,
            &cache,
            &Arc::default(),
            None,
            Roots {
                of_mount: INodeNo::ROOT,
                of_file_system: INodeNo::ROOT,
            },
            Handle::current(),
        )
        .unwrap();

        let notifier = Notifier::new(&invalidator, Arc::default());
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let (begin, begun) = oneshot::channel();
        let job = move |_: &_| drop((begin.send(()), ended.recv(), cache));
        tokio::select! {
            biased;
            _ = notifier.run(job) => unreachable!("the job waits"),
            _ = begun => {}
        }
        drop((invalidator, notifier));

        // The lanes end meanwhile, so that only the job still uses the cache.
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(end);
        let began = tokio::time::Instant::now();
        while mount_states() > before {
            assert!(
                began.elapsed() < Duration::from_secs(10),
                "the mount state stays open"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
