//! The *proxies*: the locks that the process holds on directories in place of other nodes
//! (`requests::locks::directories`).
//!
//! Invariant: the proxies outlive a daemon for as long as programs wait for the next one, or for
//! one of these locks.

use super::Helper;
use super::orders::{Action, Inode, OPEN_FLAGS};
use super::program::PrivateMount;
use crate::caller::Flocks;
use crate::mount::open_inode::open_inode_with;
use nix::fcntl::OFlag;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FlockOperation, StatxFlags, flock, statx};
use rustix::io::Errno;
use rustix::process::fchdir;
use sld::locks::LockKind;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

/// The time for the process to accept a connection that the next daemon has made.
const ACCEPT_TIME: Duration = Duration::from_millis(500);

/// The proxies of this process, by node.
static PROXIES: Mutex<BTreeMap<u64, Proxy>> = Mutex::new(BTreeMap::new());

#[derive(Clone)]
struct Proxy {
    directory: Arc<OwnedFd>,
    kind: LockKind,
    _mount: PrivateMount,
}

impl Helper {
    /// Takes, changes or releases the proxy on a directory. Two such orders for one directory must
    /// not overlap.
    ///
    /// # Errors
    /// `WouldBlock` if a program's lock is in the way. A shared proxy is gone then too.
    pub(crate) async fn set_proxy(
        &self,
        number: Option<linux::Device>,
        directory: Inode,
        kind: Option<LockKind>,
    ) -> io::Result<()> {
        self.order(number, directory, Action::Proxy(kind)).await
    }
}

/// This runs in the process.
pub(super) fn obey(inode: Inode, kind: Option<LockKind>, mount: PrivateMount) -> io::Result<()> {
    let Some(kind) = kind else {
        let proxy = PROXIES.lock().remove(&inode.node);
        // The descriptor may have a copy.
        if let Some(proxy) = proxy {
            flock(&proxy.directory, FlockOperation::Unlock)?;
        }
        return Ok(());
    };

    let held = PROXIES.lock().get(&inode.node).cloned();
    let proxy = match held {
        Some(held) if held.kind == kind => return Ok(()),
        Some(held) => Proxy { kind, ..held },
        None => open(inode, kind, mount)?,
    };
    let operation = match kind {
        LockKind::Read => FlockOperation::NonBlockingLockShared,
        LockKind::Write => FlockOperation::NonBlockingLockExclusive,
    };

    // A conversion that fails has released the old lock. See flock(2).
    let locked = flock(&proxy.directory, operation);
    match locked {
        Ok(()) => PROXIES.lock().insert(inode.node, proxy.clone()),
        Err(_) => PROXIES.lock().remove(&inode.node),
    };
    Ok(locked?)
}

fn open(inode: Inode, kind: LockKind, mount: PrivateMount) -> io::Result<Proxy> {
    fchdir(&mount)?;
    // A later daemon may get this open. With these flags, it takes the process for a mere lister.
    let flags = OPEN_FLAGS | OFlag::O_DIRECTORY;
    let directory = open_inode_with(&CWD, inode.node, inode.generation, flags)?;
    Ok(Proxy {
        directory: Arc::new(directory),
        kind,
        _mount: mount,
    })
}

/// Returns when another daemon serves the mount, or nobody waits for one or for a lock. Without
/// proxies, it returns at once.
pub(super) fn await_next_daemon() {
    loop {
        let Some(proxy) = PROXIES.lock().values().next().cloned() else {
            return;
        };
        let how = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        let answer = statx(&proxy.directory, "", how, StatxFlags::MTIME);
        drop(proxy);

        std::thread::sleep(ACCEPT_TIME);
        // The descriptor keeper may fail single requests, and still wait for a daemon.
        let is_awaited = matches!(answer, Err(Errno::IO | Errno::INTR));
        if !is_awaited && (answer.is_ok() || !has_waiters()) {
            return;
        }
    }
}

/// Whether the end of the proxies would give a program the lock that another node may have.
fn has_waiters() -> bool {
    let flocks = match Flocks::read_visible() {
        Ok(flocks) => flocks,
        Err(error) => return linux::look::is_shortage(&error),
    };
    let proxies = Vec::from_iter(PROXIES.lock().values().cloned());
    proxies.iter().any(|proxy| {
        let how = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        statx(&proxy.directory, "", how, StatxFlags::INO).is_ok_and(|found| {
            let device = linux::Device(found.stx_dev_major, found.stx_dev_minor);
            flocks.has_waiter(device, found.stx_ino)
        })
    })
}
