//! The daemon's side of the process `pulsar-helper`, which makes calls through the daemon's mount.
//!
//! Such a call can wait for a program's lock in the kernel, and no signal ends that wait. After a
//! crash, that program waits for the next daemon. A thread would keep the crashed one from ending.
//!
//! Invariants:
//! - The daemon starts the process only for its first order.
//! - The kernel's requests for an order are those of an ordinary program, except for its open. So a
//!   later daemon need not recognise them.
//! - A later daemon takes the process over, with the proxies that it holds.
//!
//! Excludes: what the process does (`program`).

mod gates;
mod look_up;
mod orders;
pub mod program;
mod proxies;
pub(crate) mod tripwire;

pub(crate) use gates::closes_gate;
pub(crate) use orders::Inode;
pub(crate) use proxies::{is_helper, lockers};

use crate::kernel::invalidate::Device;
use crate::kernel::own_fds::clone_device;
use crate::mount_state::{Fact, MountState};
use foldhash::HashMap;
use fuser::{FileHandle, OpenFlags};
use nix::fcntl::OFlag;
use orders::{Action, Answer, MESSAGE_BYTES_MAX, OPEN_FLAGS, Order};
use parking_lot::Mutex;
use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::process::Stdio;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;

/// The handle of each file that the process opens. The mount keeps no record of it.
pub(crate) const HANDLE: FileHandle = FileHandle(u64::MAX << 4);
/// Further orders wait, because each one takes a thread of the process.
const ORDERS_MAX: usize = 64;

/// The process of one mount. It ends with the last connection.
#[derive(Debug)]
pub(crate) struct Helper {
    device: Arc<Device>,
    mount_state: Arc<MountState>,
    process: tokio::sync::Mutex<Option<Process>>,
    free_space: Semaphore,
    /// By inode: the number of orders under way.
    expected: Mutex<HashMap<u64, usize>>,
}

#[derive(Debug)]
struct Process {
    /// The random part of its address.
    key: u64,
    address: SocketAddr,
    /// A connection without orders. An order that is cancelled closes its own.
    tether: Arc<UnixStream>,
    idle: Vec<UnixStream>,
}

/// An order whose open has yet to come.
struct Expected<'a>(&'a Helper, u64);

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        let mut expected = self.0.expected.lock();
        if let Some(count) = expected.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                expected.remove(&self.1);
            }
        }
    }
}

/// Anybody can take the address of a process that has ended.
fn connect(address: &SocketAddr) -> io::Result<UnixStream> {
    let stream = std::os::unix::net::UnixStream::connect_addr(address)?;
    orders::require_own_user(&stream)?;
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

/// The process sends nothing through a tether.
fn is_closed(tether: &UnixStream) -> bool {
    let read = tether.try_read(&mut [0]);
    !read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

fn address_of(key: u64) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("{}-{key:x}", program::NAME))
}

impl Process {
    /// The process of the previous daemon, if it still runs.
    fn inherit(mount_state: &MountState) -> Option<Process> {
        let mut found = None;
        for fact in mount_state.facts() {
            if let Fact::Helper { key } = fact {
                match Process::attach(key) {
                    Ok(process) => found = Some(process),
                    Err(_) => mount_state.erase(fact),
                }
            }
        }
        found
    }

    fn attach(key: u64) -> io::Result<Process> {
        let address = address_of(key)?;
        Ok(Process {
            key,
            tether: Arc::new(connect(&address)?),
            address,
            idle: Vec::new(),
        })
    }

    async fn start() -> io::Result<Process> {
        let key = RandomState::new().hash_one(());
        let address = address_of(key)?;
        let listener = UnixListener::bind_addr(&address)?;
        let process = Process::attach(key)?;

        // This path leads to the running program, even if an upgrade has replaced its file.
        let mut child = tokio::process::Command::new("/proc/self/exe")
            .arg0(program::NAME)
            .current_dir("/")
            .stdin(OwnedFd::from(listener))
            .stdout(Stdio::null())
            .spawn()?;
        let status = child.wait().await?;
        if !status.success() {
            return Err(io::Error::other(format!(
                "{} has ended with {status}",
                program::NAME
            )));
        }
        Ok(process)
    }
}

impl Helper {
    pub(crate) fn new(device: Arc<Device>, mount_state: &Arc<MountState>) -> Helper {
        Helper {
            device,
            mount_state: mount_state.clone(),
            process: Process::inherit(mount_state).into(),
            free_space: Semaphore::new(ORDERS_MAX),
            expected: Mutex::default(),
        }
    }

    /// Returns when the running process ends, and its proxies with it. Without one, it never
    /// returns.
    pub(crate) async fn until_ended(&self) {
        let process = self.process.lock().await;
        let tether = process.as_ref().map(|process| process.tether.clone());
        drop(process);

        let Some(tether) = tether.filter(|tether| !is_closed(tether)) else {
            return pending().await;
        };
        while tether.readable().await.is_ok() && !is_closed(&tether) {}
    }

    /// Whether an order is under way. The process then needs the attributes of node 1.
    pub(crate) fn has_orders(&self) -> bool {
        !self.expected.lock().is_empty()
    }

    /// Whether an open comes from the process. It must get [`HANDLE`].
    pub(crate) fn opens(&self, node: u64, flags: OpenFlags) -> bool {
        flags.0 & OPEN_FLAGS.bits() == OPEN_FLAGS.bits()
            && flags.0 & OFlag::O_ACCMODE.bits() == OFlag::O_RDONLY.bits()
            && self.expected.lock().contains_key(&node)
    }

    /// Makes the kernel write back a file's mapped pages, and waits for that. Unlike a purge, this
    /// keeps the pages. `number` is the mount's device.
    pub(crate) async fn write_back(
        &self,
        number: Option<linux::Device>,
        file: Inode,
    ) -> io::Result<()> {
        self.order(number, file, Action::WriteBack).await
    }

    async fn order(
        &self,
        number: Option<linux::Device>,
        inode: Inode,
        action: Action,
    ) -> io::Result<()> {
        let (answer, connection) = self.exchange(number, inode, action).await?;
        if let Some(process) = &mut *self.process.lock().await {
            process.idle.push(connection);
        }
        answer
    }

    /// Returns the answer to an order, and the connection that has carried it.
    async fn exchange(
        &self,
        number: Option<linux::Device>,
        inode: Inode,
        action: Action,
    ) -> io::Result<(io::Result<()>, UnixStream)> {
        let _permit = self.free_space.acquire().await.map_err(io::Error::other)?;
        *self.expected.lock().entry(inode.node).or_default() += 1;
        let _expected = Expected(self, inode.node);

        let device = number.map(|linux::Device(major, minor)| (major, minor));
        let node = self.device.numbers().of(inode.node);
        let order = Order {
            device,
            inode: Inode { node, ..inode },
            action,
        };
        let (answer, connection) = match self.send(&order).await {
            Ok(answered) => answered,
            // Somebody may have killed the process.
            Err(_) => self.send(&order).await?,
        };
        Ok((answer.map_err(io::Error::from_raw_os_error), connection))
    }

    async fn send(&self, order: &Order) -> io::Result<(Answer, UnixStream)> {
        let mut stream = self.connection().await?;
        let bytes = postcard::to_vec(order).map_err(io::Error::other)?;
        let fuse = clone_device(self.device.number(), OFlag::empty())?;
        let send = || linux::socket::send(&stream, &bytes, Some(fuse.as_fd()));
        let sent = stream.async_io(Interest::WRITABLE, send).await;
        drop(fuse);

        let mut buffer = [0; MESSAGE_BYTES_MAX];
        let received = match sent {
            Ok(_) => stream.read(&mut buffer).await,
            failed => failed,
        };
        let answer = received.and_then(|length| {
            postcard::from_bytes(&buffer[..length]).map_err(cluster::undecodable)
        });

        if answer.is_err()
            && let Some(process) = &mut *self.process.lock().await
        {
            process.idle.clear();
        }
        Ok((answer?, stream))
    }

    async fn connection(&self) -> io::Result<UnixStream> {
        let mut process = self.process.lock().await;
        if let Some(running) = &mut *process
            && let Ok(stream) = running
                .idle
                .pop()
                .map_or_else(|| connect(&running.address), Ok)
        {
            return Ok(stream);
        }

        let started = Process::start().await?;
        self.mount_state.note(Fact::Helper { key: started.key });
        let stream = connect(&started.address);
        if let Some(Process { key, .. }) = process.replace(started) {
            self.mount_state.erase(Fact::Helper { key });
        }
        stream
    }
}
