//! The *proxies*: the locks that the process holds on directories in place of other nodes
//! (`requests::locks::directories`).
//!
//! Invariant: the proxies outlive a daemon for as long as programs wait for the next one, or have
//! one of these directories open.

use super::Helper;
use super::orders::{Action, Inode, OPEN_FLAGS};
use super::program::{NAME, PrivateMount};
use crate::caller::{Flocks, Thread};
use crate::mount::open_inode::open_inode_with;
use linux::procfs;
use nix::fcntl::OFlag;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FlockOperation, StatxFlags, flock, statx};
use rustix::io::Errno;
use rustix::process::fchdir;
use sld::locks::LockKind;
use std::collections::{BTreeMap, BTreeSet};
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
    /// The inode number and the device that programs see.
    seen_as: (u64, linux::Device),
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

/// The programs that have taken the locks on a directory in this kernel, without the proxy.
pub(crate) fn lockers(flocks: &Flocks, device: linux::Device, number: u64) -> Vec<Thread> {
    let mut takers = flocks.takers(device, number);
    takers.retain(|taker| !is_helper(*taker));
    takers
}

pub(crate) fn is_helper(process: Thread) -> bool {
    process.program().as_deref() == Some(NAME)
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
    let how = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let found = statx(&directory, "", how, StatxFlags::INO)?;
    let device = linux::Device(found.stx_dev_major, found.stx_dev_minor);
    Ok(Proxy {
        directory: Arc::new(directory),
        seen_as: (found.stx_ino, device),
        kind,
        _mount: mount,
    })
}

/// Returns when another daemon serves the mount, or no program could take a lock that a proxy
/// holds. Without proxies, it returns at once.
pub(super) fn await_next_daemon() {
    let mut opener = None;
    loop {
        let Some(proxy) = PROXIES.lock().values().next().cloned() else {
            return;
        };
        let how = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        let answer = statx(&proxy.directory, "", how, StatxFlags::MTIME);
        drop(proxy);

        std::thread::sleep(ACCEPT_TIME);
        match answer {
            Ok(_) => return,
            // The descriptor keeper may fail single requests, and still wait for a daemon.
            Err(Errno::IO | Errno::INTR) => {}
            Err(_) => match find_opener(opener) {
                Ok(None) => return,
                Ok(found) => opener = found,
                // A failed search proves nothing.
                Err(_) => {}
            },
        }
    }
}

/// A program that has a directory with a proxy open. The search begins with the last such
/// one, because a stop can last for days.
fn find_opener(last: Option<Thread>) -> io::Result<Option<Thread>> {
    let directories = BTreeSet::from_iter(PROXIES.lock().values().map(|proxy| proxy.seen_as));
    let numbers = BTreeSet::from_iter(directories.iter().map(|(number, _)| *number));

    let all = procfs::processes()?.into_iter().map(Thread);
    for process in last.into_iter().chain(all) {
        let open = process.open_among(&numbers)?;
        if open.iter().any(|file| directories.contains(file)) && !is_helper(process) {
            return Ok(Some(process));
        }
    }
    Ok(None)
}
