//! Keeps the requests of a mount waiting while it has no daemon, or refuses them.
//!
//! After a crash, the descriptor keeper answers only the requests that must not wait:
//!
//! - A change that the crashed daemon had received. It may have taken effect, and a repeated append
//!   would write twice.
//! - A request that was in flight in two crashes. It may be their cause.
//! - A request of a thread that is being killed. The thread could not end otherwise, and it may
//!   belong to the crashed daemon. A page that a living program shares still waits.
//! - FLUSH. Each `exec` and `exit` closes descriptors, also in the shell that starts the next
//!   daemon.
//! - A request of `umount`, or of systemd's generator of mount units. Users must be able to remove
//!   the mount, and to reload systemd.
//!
//! All others return to the kernel's queue for the next daemon. The descriptor keeper drops FORGET,
//! which costs that daemon one idle record.
//!
//! Once the mount is unserved, the descriptor keeper empties the kernel's caches, because no lease
//! covers them. It refuses each request at once, and notes which files programs close, and which
//! locks they release.

use crate::caller::{Fate, Thread};
use crate::handles;
use crate::handles::library::Library;
use crate::kernel::invalidate::Device;
use crate::kernel::own_fds::{clone_device, use_own_fds};
use crate::mount::TRANSFER_MAX;
use crate::mount_state::{Fact, MountState, Numbers};
use crate::requests::locks;
use crate::requests::stops::lookup_error;
use crate::requests::tripwire::is_tripwire;
use fuser::{FileHandle, INodeNo};
use linux::look::IfKnown;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use sld::ObjectId;
use sld::locks::{LockRange, LockSpace};
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

/// The kernel sets this bit in the number of a request that it sends again.
const RESENT: u64 = 1 << 63;
/// The kernel sets this flag in a request of `flock`.
const FUSE_LK_FLOCK: u32 = 1;
/// The kernel refuses a buffer that has no space for the largest WRITE with its headers.
const BUFFER_BYTES: usize = TRANSFER_MAX as usize + 8192;

/// The kinds of requests that the descriptor keeper tells apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A second execution has the effect of one.
    Repeatable,
    /// It is repeatable, and an unserved mount refuses it with this error.
    Lookup(Errno),
    /// The kernel writes back a mapped page. That is repeatable, but the kernel never repeats it,
    /// and no program gets its error.
    Page,
    /// The kernel writes a tripwire. That is repeatable, and an error for its page reaches
    /// `syncfs`.
    Tripwire,
    /// It is repeatable, and often in flight for hours.
    LockWait,
    /// It is repeatable. Few programs look at its result, so a refusal would keep the lock unseen.
    Unlock {
        owner: u64,
        space: LockSpace,
        range: LockRange,
    },
    /// It is repeatable, and no thread waits for it. Without it, the file and its locks would stay
    /// forever.
    Release {
        handle: u64,
    },
    Flush {
        handle: u64,
        owner: u64,
    },
    Write {
        handle: u64,
    },
    Change,
    Destroy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Request {
    number: u64,
    node: u64,
    thread: u32,
    kind: Kind,
}

impl Request {
    /// Reads a `fuse_in_header` and its arguments (include/uapi/linux/fuse.h). `None` if the kernel
    /// expects no reply.
    fn parse(bytes: &[u8], numbers: &Numbers) -> Option<Request> {
        let word = |at: usize| Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
        let long = |at: usize| Some(u64::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
        let node = numbers.node(long(16)?);
        let kind = match word(4)? {
            // FORGET, INTERRUPT, BATCH_FORGET
            2 | 36 | 42 => return None,
            1 => Kind::Lookup(lookup_error(
                bytes.get(40..)?.split(|byte| *byte == 0).next()?,
            )),
            // SETLK and SETLKW with `F_UNLCK`
            32 | 33 if word(72)? == nix::libc::F_UNLCK as u32 => Kind::Unlock {
                owner: long(48)?,
                space: if word(80)? & FUSE_LK_FLOCK != 0 {
                    LockSpace::Flock
                } else {
                    LockSpace::Record
                },
                range: locks::range(long(56)?, long(64)?),
            },
            // SETLK, where it may wait for its turn at a database
            32 if Library::with_switch(locks::range(long(56)?, long(64)?)).is_some() => {
                Kind::LockWait
            }
            // SETATTR and WRITE. The next daemon decides whether `syncfs` gets an error.
            4 | 16 if is_tripwire(INodeNo(node)) => Kind::Tripwire,
            // RELEASEDIR
            29 if handles::is_lockable_directory(FileHandle(long(40)?)) => {
                Kind::Release { handle: long(40)? }
            }
            // GETATTR, READLINK, READ, STATFS, GETXATTR, LISTXATTR, ACCESS, IOCTL, POLL,
            // LSEEK, STATX
            3 | 5 | 15 | 17 | 22 | 23 | 34 | 39 | 40 | 46 | 52 => Kind::Repeatable,
            // OPEN, FSYNC, OPENDIR, READDIR, RELEASEDIR, FSYNCDIR, GETLK, SETLK, READDIRPLUS,
            // SYNCFS
            14 | 20 | 27 | 28 | 29 | 30 | 31 | 32 | 44 | 50 => Kind::Repeatable,
            // WRITE with `FUSE_WRITE_CACHE`
            16 if word(60)? & 1 != 0 => Kind::Page,
            16 => Kind::Write { handle: long(40)? },
            18 => Kind::Release { handle: long(40)? },
            25 => Kind::Flush {
                handle: long(40)?,
                owner: long(56)?,
            },
            33 => Kind::LockWait,
            38 => Kind::Destroy,
            _ => Kind::Change,
        };

        Some(Request {
            number: long(8)?,
            node,
            thread: word(32)?,
            kind,
        })
    }

    /// The number that stays the same when the kernel sends the request again.
    fn identity(&self) -> u64 {
        self.number & !RESENT
    }
}

/// The requests of one mount, from the end of a daemon until the next daemon takes over.
#[derive(Debug)]
pub struct HeldRequests {
    device: Device,
    mount_state: MountState,
    /// The locks in the mount state, by file and owner.
    locks: HashMap<(ObjectId, u64), Vec<Fact>>,
    /// The owners that have taken locks through each handle.
    owners: HashMap<u64, Vec<u64>>,
    /// Whether each request gets an error at once.
    is_refusing: bool,
    /// Whether the mount state may show a loss that has no record.
    has_lost: bool,
    /// The processes that have mapped each file.
    mappers: HashMap<u64, Vec<Thread>>,
    buffer: Vec<u8>,
    /// The requests that the descriptor keeper may have to refuse.
    waiting: Vec<Request>,
    /// The requests that were in flight in the crash.
    suspects: BTreeSet<u64>,
    /// The control groups whose threads have got `EIO`.
    refused_groups: BTreeSet<String>,
}

impl HeldRequests {
    /// Takes over from a daemon that has ended. `suspects` come from [`HeldRequests::close`] after
    /// the crash before.
    ///
    /// With `waits`, the daemon has read its requests through `fuse`, and the kernel must send them
    /// again. Otherwise the kernel has failed them when the daemon's descriptor closed.
    ///
    /// # Errors
    /// If the mount is gone, or no daemon could use its mount state.
    pub fn open(
        fuse: &OwnedFd,
        mount_state: &OwnedFd,
        suspects: &BTreeSet<u64>,
        waits: bool,
    ) -> io::Result<HeldRequests> {
        let own = clone_device(fuse.as_raw_fd(), OFlag::O_NONBLOCK)?;
        let mount_state = MountState::open(mount_state.as_fd())?;
        let device = Device::new(own, mount_state.numbers().clone());
        let mut locks = HashMap::<_, Vec<_>>::new();
        let mut mappers = HashMap::<_, Vec<_>>::new();
        let mut owners = HashMap::<_, Vec<_>>::new();
        for fact in mount_state.facts() {
            match fact {
                Fact::Owner { handle, owner } => owners.entry(handle).or_default().push(owner),
                Fact::Lock(claim) => locks
                    .entry((claim.target.object, claim.owner))
                    .or_default()
                    .push(fact),
                Fact::Mapper { node, process, .. } => {
                    mappers.entry(node).or_default().push(Thread(process))
                }
                _ => {}
            }
        }

        let buffer = vec![0; BUFFER_BYTES];
        let mut held_requests = HeldRequests {
            device,
            mount_state,
            locks,
            owners,
            is_refusing: false,
            has_lost: false,
            mappers,
            buffer,
            waiting: Vec::new(),
            suspects: BTreeSet::new(),
            refused_groups: BTreeSet::new(),
        };

        if waits {
            held_requests.recover(suspects)?;
        }
        if !waits || held_requests.mount_state.is_unserved() {
            held_requests.give_up();
        }
        Ok(held_requests)
    }

    /// Takes in the requests that the last daemon has left without an answer.
    fn recover(&mut self, suspects: &BTreeSet<u64>) -> io::Result<()> {
        // The daemon never saw the requests in the kernel's queue. It had received all others that
        // the kernel sends again.
        let unseen: BTreeSet<u64> = self.receive()?.iter().map(Request::identity).collect();
        self.device.resend()?;

        let is_stopped = self.mount_state.is_stopped();
        for request in self.receive()? {
            let was_received =
                request.number & RESENT != 0 && !unseen.contains(&request.identity());
            let is_risky = match request.kind {
                Kind::Write { .. } | Kind::Change => true,
                Kind::Repeatable
                | Kind::Lookup(_)
                | Kind::Unlock { .. }
                | Kind::Page
                | Kind::Tripwire => suspects.contains(&request.identity()),
                Kind::Flush { .. } | Kind::Release { .. } | Kind::LockWait | Kind::Destroy => false,
            };
            if was_received && is_risky && !is_stopped {
                self.refuse(request, Errno::EIO);
            } else {
                self.suspects
                    .extend(was_received.then(|| request.identity()));
                self.admit(request);
            }
        }
        Ok(())
    }

    /// Refuses all waiting requests, and all later ones. The mount is unserved from now on.
    pub fn give_up(&mut self) {
        self.mount_state.leave_unserved(false);
        self.is_refusing = true;
        self.has_lost = true;
        self.empty_caches();
        for request in std::mem::take(&mut self.waiting) {
            self.admit(request);
        }
    }

    /// Whether the mount is unserved.
    pub fn is_refusing(&self) -> bool {
        self.is_refusing
    }

    /// The mount state of an unserved mount, if it may show a further loss since the last call.
    pub fn take_loss(&mut self) -> Option<&MountState> {
        let has_lost = self.is_refusing && std::mem::take(&mut self.has_lost);
        has_lost.then_some(&self.mount_state)
    }

    /// Without attributes, each path and each `read` needs a request. Without pages, so does each
    /// mapping.
    fn empty_caches(&self) {
        let _ = self.device.forget_attributes(INodeNo::ROOT.0);
        let mut files = Vec::new();
        for (_, inode) in self.mount_state.known() {
            let _ = self.device.forget_attributes(inode.node);
            if inode.is_file {
                files.push(inode.node);
            }
        }

        // A purge waits for the requests that hold pages, and this thread must answer those.
        let fuse = self.device.number();
        let numbers = self.device.numbers().clone();
        let (is_starting, started) = std::sync::mpsc::channel::<()>();
        let _ = std::thread::Builder::new().spawn(move || {
            let Ok(device) = use_own_fds(fuse).map(|own| Device::new(own, numbers)) else {
                return;
            };
            drop(is_starting);
            for node in files {
                let _ = device.purge_pages(node);
            }
        });

        // The thread needs `fuse` until it has a descriptor of its own.
        let _ = started.recv();
    }

    fn receive(&mut self) -> io::Result<Vec<Request>> {
        let mut requests = Vec::new();
        loop {
            match self.device.receive(&mut self.buffer) {
                Ok(bytes) => requests.extend(Request::parse(bytes, self.device.numbers())),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(requests),
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::Interrupted | io::ErrorKind::NotFound
                    ) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn admit(&mut self, request: Request) {
        match request.kind {
            Kind::Flush { handle, owner } => {
                self.unlock(request.node, handle, owner);
                let has_lost = self.mount_state.has(Fact::Owes { handle })
                    || self.mount_state.has(Fact::Unsaved { ino: request.node });
                self.answer(
                    request,
                    (has_lost && handles::is_direct(FileHandle(handle))).then_some(Errno::EIO),
                );
            }
            Kind::Release { handle } if self.is_refusing => {
                for owner in self.owners.remove(&handle).unwrap_or_default() {
                    if self.mount_state.has(Fact::Owner { handle, owner }) {
                        self.unlock(request.node, handle, owner);
                    }
                }
                if self.mount_state.has(Fact::Open {
                    handle,
                    node: request.node,
                }) {
                    self.mount_state.note(Fact::Closed { handle });
                }
                self.answer(request, None);
            }
            Kind::Release { .. } => self.waiting.push(request),
            Kind::Unlock {
                owner,
                space,
                range,
            } if self.is_refusing => {
                let is_free = self.unlock_range(request.node, owner, space, range);
                self.answer(request, (!is_free).then_some(Errno::ENOTCONN));
            }
            Kind::Lookup(error) if self.is_refusing => self.refuse(request, error),
            _ if self.is_refusing => self.refuse(request, Errno::ENOTCONN),
            kind if kind == Kind::Destroy || Thread(request.thread).must_not_wait() => {
                self.refuse(request, Errno::ENOTCONN)
            }
            _ => self.waiting.push(request),
        }
    }

    /// Ends the locks that an owner has on a file.
    fn unlock(&mut self, node: u64, handle: u64, owner: u64) {
        let locks = self
            .locks
            .remove(&(ObjectId::Inode(node), owner))
            .unwrap_or_default();
        for fact in locks.into_iter().chain([Fact::Owner { handle, owner }]) {
            self.mount_state.erase(fact);
        }
    }

    /// Ends an owner's locks within a range. Returns whether it has none left there. Only a daemon
    /// can split a lock.
    fn unlock_range(&mut self, node: u64, owner: u64, space: LockSpace, range: LockRange) -> bool {
        let Some(locks) = self.locks.get_mut(&(ObjectId::Inode(node), owner)) else {
            return true;
        };
        let range_of = |fact: &Fact| match fact {
            Fact::Lock(claim) if claim.target.space == space => Some(claim.range),
            _ => None,
        };

        let is_inside = |fact: &mut Fact| range_of(fact).is_some_and(|held| range.contains(held));
        for fact in locks.extract_if(.., is_inside) {
            self.mount_state.erase(fact);
        }
        !locks
            .iter()
            .filter_map(range_of)
            .any(|held| range.overlaps(held))
    }

    fn answer(&mut self, request: Request, error: Option<Errno>) {
        if error == Some(Errno::EIO) {
            // The thread may exit as soon as it has the answer.
            self.refused_groups
                .extend(Thread(request.thread).control_group().if_known());
        }
        // This fails only if the mount is gone, which the next `receive` reports.
        let _ = self.device.answer(request.number, error);
    }

    fn refuse(&mut self, request: Request, error: Errno) {
        match request.kind {
            Kind::Write { handle } => self.mount_state.note(Fact::Failed { handle }),
            // The next daemon spoils the file's handles, because other programs may share the page.
            Kind::Page => {
                self.mount_state.note(Fact::Unsaved { ino: request.node });
                self.has_lost = true;
            }
            _ => {}
        }
        self.answer(request, Some(error));
    }

    /// Waits for new requests, at most for this time, and takes them in.
    ///
    /// # Errors
    /// If the mount is gone.
    pub fn listen(&mut self, time: Duration) -> io::Result<()> {
        self.device.has_requests_within(time);
        self.receive().map(|arrived| {
            for request in arrived {
                self.admit(request);
            }
        })
    }

    /// Lets the threads go that are being killed, or that wait for a lock and have got a signal.
    /// Call this regularly.
    pub fn release_signalled(&mut self) {
        let is_shared = |node| {
            self.mappers
                .get(&node)
                .is_some_and(|all| all.iter().any(|mapper| mapper.fate() == Fate::Alive))
        };
        let goes = |request: &mut Request| match request.kind {
            Kind::Release { .. } => false,
            Kind::LockWait => Thread(request.thread).is_interrupted(),
            Kind::Page => Thread(request.thread).is_killed() && !is_shared(request.node),
            _ => Thread(request.thread).is_killed(),
        };
        let signalled: Vec<Request> = self.waiting.extract_if(.., goes).collect();
        for request in signalled {
            self.refuse(request, Errno::EINTR);
        }
    }

    /// Fails all waiting requests. A thread of the crashed daemon may wait for a page that one of
    /// them has locked.
    pub fn clear(&mut self) {
        for request in std::mem::take(&mut self.waiting) {
            match request.kind {
                Kind::Release { .. } => self.waiting.push(request),
                _ => self.refuse(request, Errno::EIO),
            }
        }
    }

    /// The control groups whose threads have got `EIO` since the last call.
    pub fn take_refused_groups(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.refused_groups)
    }

    /// Returns the requests to the kernel's queue, for the next daemon. The result is for the next
    /// [`HeldRequests::open`].
    ///
    /// # Errors
    /// If the mount is gone.
    pub fn close(self) -> io::Result<BTreeSet<u64>> {
        if !self.is_refusing {
            self.device.resend()?;
        }
        Ok(self.suspects)
    }
}
