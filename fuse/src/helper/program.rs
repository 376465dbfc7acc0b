//! The program `pulsar-helper`. Each connection of its daemon gets a thread.
//!
//! Invariant: the process has a private mount only during an order. So it never makes `umount`
//! fail, and it reaches a mount that another one covers.

use super::orders::{Action, Answer, MESSAGE_BYTES_MAX, OPEN_FLAGS, Order, require_own_user};
use crate::mount::open_inode::open_inode_with;
use crate::mount::private::Superblock;
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use parking_lot::Mutex;
use rustix::fs::CWD;
use rustix::process::{chdir, fchdir};
use std::ffi::CString;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};

/// The name under which `pulsar` runs [`main`].
pub const NAME: &str = "pulsar-helper";

/// Serves the socket on the standard input, in the background.
///
/// # Errors
/// If the kernel refuses the set-up.
pub fn main() -> io::Result<()> {
    prctl::set_name(&CString::new(NAME)?)?;
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    // A daemon that restarts forgets its children, and would never reap this one.
    nix::unistd::daemon(true, false)?;

    let connections = Mutex::new(0_usize);
    std::thread::scope(|scope| {
        for stream in listener.incoming() {
            let stream = stream?;
            if require_own_user(&stream).is_err() {
                continue;
            }

            *connections.lock() += 1;
            std::thread::Builder::new().spawn_scoped(scope, || {
                let _ = serve(stream);
                let mut connections = connections.lock();
                *connections -= 1;
                if *connections == 0 {
                    std::process::exit(0);
                }
            })?;
        }
        Ok(())
    })
}

fn serve(mut stream: UnixStream) -> io::Result<()> {
    // Each thread needs a working directory of its own.
    unshare(CloneFlags::CLONE_FS)?;
    loop {
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        let (length, mut fds) = linux::socket::receive(&stream, &mut buffer)?;
        let Some(fuse) = fds.pop() else {
            return Ok(());
        };
        let order = postcard::from_bytes(&buffer[..length]).map_err(cluster::undecodable)?;

        let mut mount = None;
        let errno = |error: io::Error| error.raw_os_error().unwrap_or(Errno::EIO as i32);
        let answer: Answer = obey(&order, fuse, &mut mount).map_err(errno);
        stream.write_all(&postcard::to_vec(&answer).map_err(io::Error::other)?)?;
        // The end of a mount waits for all processors, so it follows the answer.
        chdir("/")?;
    }
}

fn obey(order: &Order, fuse: OwnedFd, mount: &mut Option<OwnedFd>) -> io::Result<()> {
    let device = order
        .device
        .map(|(major, minor)| linux::Device(major, minor));
    let root = mount.insert(Superblock::of(fuse, device).mount()?);
    // The kernel takes no descriptor of `fsmount` for a file handle, but a working directory.
    fchdir(root)?;
    let inode = open_inode_with(&CWD, order.inode.node, order.inode.generation, OPEN_FLAGS)?;

    match order.action {
        Action::WriteBack => Ok(rustix::fs::fdatasync(inode)?),
    }
}
