//! The calls with which the process sets a tripwire, and takes it down. `requests::tripwire`
//! explains their order.
//!
//! Invariant: the inode of a tripwire is clean before the process lets it go, even after a kill.
//! The end of its mapping sees to that. The kernel would otherwise warn when it evicts the inode.

use super::Helper;
use super::orders::{Action, Inode};
use super::program::PrivateMount;
use crate::mount::hidden_names::tripwire_name;
use crate::mount::open_inode::open_inode_with;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::mman::{MapFlags, MmapAdvise, ProtFlags, madvise, mmap, munmap};
use nix::sys::stat::Mode;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags, fsync, statx};
use rustix::process::fchdir;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::c_void;
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::{Arc, Weak};
use tokio::net::UnixStream;

/// The page whose read shrinks the file.
pub(crate) const FIRST_PAGE: u64 = 0;
/// The page that stays dirty, so that the daemon has a write which it can fail.
const MIDDLE_PAGE: u64 = 1;
/// The page whose write-back holds up the direct write.
pub(crate) const LAST_PAGE: u64 = 2;

/// The tripwires of this process, by node.
static TRIPWIRES: Mutex<BTreeMap<u64, Weak<Tripwire>>> = Mutex::new(BTreeMap::new());

/// The size of a new tripwire's file.
pub(crate) fn file_bytes() -> u64 {
    (LAST_PAGE + 1) * linux::page_bytes()
}

/// An order that concerns a tripwire.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum TripwireStep {
    /// Opens the file, and writes to its last page directly. The other steps run during that write.
    Set,
    DirtyPages,
    ReadFirstPage,
}

/// The process keeps a tripwire until the daemon drops this, or ends.
#[derive(Debug)]
pub(crate) struct KeptTripwire {
    _connection: UnixStream,
}

impl Helper {
    /// Orders [`TripwireStep::Set`].
    pub(crate) async fn set_tripwire(
        &self,
        number: Option<linux::Device>,
        node: u64,
    ) -> io::Result<KeptTripwire> {
        let action = Action::Tripwire(TripwireStep::Set);
        let (answer, _connection) = self.exchange(number, inode(node), action).await?;
        answer?;
        Ok(KeptTripwire { _connection })
    }

    /// Orders one of the other steps.
    pub(crate) async fn step_tripwire(&self, node: u64, step: TripwireStep) -> io::Result<()> {
        self.order(None, inode(node), Action::Tripwire(step)).await
    }
}

fn inode(node: u64) -> Inode {
    Inode {
        node,
        generation: 0,
    }
}

/// The open and mapped file.
pub(super) struct Tripwire {
    node: u64,
    file: OwnedFd,
    pages: NonNull<c_void>,
    _mount: PrivateMount,
}

// SAFETY: the mapping belongs to no thread, and only system calls touch it.
unsafe impl Send for Tripwire {}
// SAFETY: as for `Send`.
unsafe impl Sync for Tripwire {}

impl Drop for Tripwire {
    fn drop(&mut self) {
        TRIPWIRES.lock().remove(&self.node);
        // `munmap` would wait for the daemon too, but under a lock that each `mmap` needs.
        let _ = fsync(&self.file);
        // SAFETY: this is the whole mapping, and nothing refers to it any more.
        let _ = unsafe { munmap(self.pages, file_bytes() as usize) };
    }
}

impl TripwireStep {
    /// This runs in the process. `kept` lasts as long as the order's connection.
    pub(super) fn obey(
        self,
        node: u64,
        mount: PrivateMount,
        kept: &mut Option<Arc<Tripwire>>,
    ) -> io::Result<()> {
        let find = || TRIPWIRES.lock().get(&node).and_then(Weak::upgrade);
        match self {
            TripwireStep::Set => kept.insert(Tripwire::open(node, mount)?).set(),
            TripwireStep::DirtyPages => find().ok_or(Errno::ENOENT)?.dirty_pages(),
            TripwireStep::ReadFirstPage => find().ok_or(Errno::ENOENT)?.read_first_page(),
        }
    }
}

fn open_file(node: u64, mount: &PrivateMount) -> io::Result<OwnedFd> {
    const FLAGS: OFlag = OFlag::O_RDWR.union(OFlag::O_DIRECT);

    // Entering the root needs its attributes, which a node without a quorum does not get.
    let earlier = TRIPWIRES.lock().values().find_map(Weak::upgrade);
    if let Some(Ok(file)) = earlier.map(|earlier| open_inode_with(&earlier.file, node, 0, FLAGS)) {
        return Ok(file);
    }

    fchdir(mount)?;
    Ok(match open_inode_with(&CWD, node, 0, FLAGS) {
        // Most containers lack `CAP_DAC_READ_SEARCH`. A name needs the lock of the root instead.
        Err(Errno::EPERM) => open(
            tripwire_name(node).as_str(),
            FLAGS | OFlag::O_CLOEXEC,
            Mode::empty(),
        ),
        opened => opened,
    }?)
}

impl Tripwire {
    fn open(node: u64, mount: PrivateMount) -> io::Result<Arc<Tripwire>> {
        let file = open_file(node, &mount)?;
        let bytes = NonZeroUsize::new(file_bytes() as usize).ok_or(Errno::EINVAL)?;
        let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: the kernel chooses an unused address.
        let pages = unsafe { mmap(None, bytes, access, MapFlags::MAP_SHARED, &file, 0) }?;
        let tripwire = Arc::new(Tripwire {
            node,
            file,
            pages,
            _mount: mount,
        });

        // A fault must not read the other pages.
        for page in FIRST_PAGE..=LAST_PAGE {
            tripwire.advise(page, MmapAdvise::MADV_RANDOM)?;
        }
        TRIPWIRES.lock().insert(node, Arc::downgrade(&tripwire));
        Ok(tripwire)
    }

    fn set(&self) -> io::Result<()> {
        let start = LAST_PAGE * linux::page_bytes();
        rustix::io::pwrite(&self.file, &[0], start)?;
        self.expect_size(start + 1)?;
        // While the size was 0, the flusher would have dropped this page's write-back.
        self.dirty(MIDDLE_PAGE)
    }

    fn expect_size(&self, bytes: u64) -> io::Result<()> {
        let how = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        if statx(&self.file, "", how, StatxFlags::SIZE)?.stx_size != bytes {
            return Err(Errno::EAGAIN.into());
        }
        Ok(())
    }

    /// The flusher would write the middle page first. So the daemon can tell it from the writer.
    fn dirty_pages(&self) -> io::Result<()> {
        self.dirty(MIDDLE_PAGE)?;
        self.dirty(LAST_PAGE)
    }

    /// A store would raise `SIGBUS` if the daemon died meanwhile.
    fn dirty(&self, page: u64) -> io::Result<()> {
        self.advise(page, MmapAdvise::MADV_POPULATE_WRITE)
    }

    fn advise(&self, page: u64, advice: MmapAdvise) -> io::Result<()> {
        let bytes = linux::page_bytes() as usize;
        // SAFETY: the page lies within the mapping, and no advice of this file changes contents.
        Ok(unsafe { madvise(self.pages.byte_add(page as usize * bytes), bytes, advice) }?)
    }

    fn read_first_page(&self) -> io::Result<()> {
        // This fails, because the page lies beyond the end afterwards.
        let _ = self.advise(FIRST_PAGE, MmapAdvise::MADV_POPULATE_READ);
        self.expect_size(0)
    }
}
