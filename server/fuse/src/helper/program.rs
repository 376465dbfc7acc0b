//! The program `pulsar-helper`. Each connection of its daemon gets a thread.
//!
//! Invariants:
//! - The process uses a private mount. So it never makes `umount` fail, and it reaches a mount that
//!   another one covers.
//! - It has that mount only during an order, and while it holds a tripwire or a proxy.

use super::orders::{Action, Answer, MESSAGE_BYTES_MAX, OPEN_FLAGS, Order, require_own_user};
use super::tripwire::Tripwire;
use super::{gates, proxies};
use crate::mount::open_inode::open_inode_with;
use crate::mount::private::Superblock;
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::CWD;
use rustix::process::{chdir, fchdir};
use std::ffi::CString;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The name under which `pulsar` runs [`main`].
pub const NAME: &str = "pulsar-helper";
/// The pause after the kernel has refused a descriptor or a thread.
const SHORTAGE_PAUSE: Duration = Duration::from_millis(50);

/// Node 1 of the private mount.
pub(super) type PrivateMount = Arc<OwnedFd>;

/// All orders share the mount, because a new one would wait for a running `sync`. That call may in
/// turn wait for an order.
static MOUNT: Mutex<Weak<OwnedFd>> = Mutex::new(Weak::new());

#[derive(Default)]
struct Connections {
    open: usize,
    accepted: u64,
}

/// Serves the socket on the standard input, in the background.
///
/// # Errors
/// If the kernel refuses the set-up.
pub fn main() -> io::Result<()> {
    prctl::set_name(&CString::new(NAME)?)?;
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    // A daemon that restarts forgets its children, and would never reap this one.
    nix::unistd::daemon(true, false)?;

    // Each proxy takes a descriptor.
    let _ = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));

    let connections = Mutex::new(Connections::default());
    std::thread::scope(|scope| {
        for stream in listener.incoming() {
            // Without this loop, the daemon's further orders would wait for ever.
            let Ok(stream) = stream.map(Arc::new) else {
                std::thread::sleep(SHORTAGE_PAUSE);
                continue;
            };
            if require_own_user(&stream).is_err() {
                continue;
            }

            let mut counts = connections.lock();
            counts.open += 1;
            counts.accepted += 1;
            drop(counts);
            let connections = &connections;
            let spawn = |stream| {
                std::thread::Builder::new().spawn_scoped(scope, move || {
                    let _ = serve(stream);
                    exit_if_deserted(connections);
                })
            };
            while spawn(stream.clone()).is_err() {
                std::thread::sleep(SHORTAGE_PAUSE);
            }
        }
        Ok(())
    })
}

/// A connection has ended.
fn exit_if_deserted(connections: &Mutex<Connections>) {
    // The thread may still stand in the mount.
    let _ = chdir("/");
    let mut counts = connections.lock();
    counts.open -= 1;
    if counts.open > 0 {
        return;
    }

    let accepted = counts.accepted;
    MutexGuard::unlocked(&mut counts, proxies::await_next_daemon);
    if counts.accepted == accepted {
        std::process::exit(0);
    }
}

fn serve(stream: Arc<UnixStream>) -> io::Result<()> {
    // Each thread needs a working directory of its own.
    unshare(CloneFlags::CLONE_FS)?;
    let mut stream = &*stream;
    let mut tripwire = None;
    loop {
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        let (length, mut fds) = linux::socket::receive(stream, &mut buffer)?;
        let Some(fuse) = fds.pop() else {
            return Ok(());
        };
        let order = postcard::from_bytes(&buffer[..length]).map_err(cluster::undecodable)?;

        let mut mount = None;
        let errno = |error: io::Error| error.raw_os_error().unwrap_or(Errno::EIO as i32);
        let answer: Answer = obey(&order, fuse, &mut mount, &mut tripwire).map_err(errno);
        stream.write_all(&postcard::to_vec(&answer).map_err(io::Error::other)?)?;
        // The end of a mount waits for all processors, so it follows the answer.
        chdir("/")?;
    }
}

/// `used` gets the mount, if the order needs it.
fn obey(
    order: &Order,
    fuse: OwnedFd,
    used: &mut Option<PrivateMount>,
    tripwire: &mut Option<Arc<Tripwire>>,
) -> io::Result<()> {
    let Order { inode, action, .. } = order;
    let mount = used.insert(share_mount(order, fuse)?).clone();

    match action {
        Action::LookUp(look_up) => look_up.obey(&mount, *inode),
        Action::WriteBack => {
            // The kernel takes no descriptor of `fsmount` for a file handle, but a working
            // directory.
            fchdir(mount)?;
            let file = open_inode_with(&CWD, inode.node, inode.generation, OPEN_FLAGS)?;
            Ok(rustix::fs::fdatasync(file)?)
        }
        Action::Tripwire(step) => step.obey(inode.node, mount, tripwire),
        Action::Proxy(kind) => proxies::obey(*inode, *kind, mount),
        Action::CloseGate => {
            fchdir(mount)?;
            gates::close_gate(*inode)
        }
        Action::RequireClean => {
            fchdir(mount)?;
            gates::require_clean(*inode)
        }
    }
}

/// It closes `fuse`, because no waiting thread may keep the connection alive.
fn share_mount(order: &Order, fuse: OwnedFd) -> io::Result<PrivateMount> {
    let mut shared = MOUNT.lock();
    if let Some(mount) = shared.upgrade() {
        return Ok(mount);
    }

    let device = order
        .device
        .map(|(major, minor)| linux::Device(major, minor));
    let mount = Arc::new(Superblock::of(fuse, device).mount_to_read()?);
    *shared = Arc::downgrade(&mount);
    Ok(mount)
}
