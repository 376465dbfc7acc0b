//! Stops the threads that read a mount's requests, before another process takes the mount over.
//!
//! A request that stays in the kernel's queue needs no `FUSE_NOTIFY_RESEND`, which Linux lacks
//! before 6.9, and which can race with signals in the kernel. `fuser` cannot stop its threads. So
//! each of them rests after its next request, and a *waker* makes requests for the idle ones.
//!
//! Invariant: no request of a waker waits at a shut quiescer. The process could neither end nor
//! replace its program then.

use super::own_fds::use_own_fds;
use linux::Device;
use parking_lot::{Condvar, Mutex};
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, statx};
use std::io;
use std::os::fd::RawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread::JoinHandle;

#[derive(Debug, Default)]
pub(crate) struct Readers {
    count: AtomicUsize,
    must_rest: AtomicBool,
    resting: Mutex<usize>,
    resumed: Condvar,
}

impl Readers {
    pub(crate) fn set_count(&self, count: usize) {
        self.count.store(count, SeqCst);
    }

    /// A reader calls this after it has begun a request.
    pub(crate) fn rest_if_asked(&self) {
        if self.must_rest.load(SeqCst) {
            let mut resting = self.resting.lock();
            *resting += 1;
            self.resumed
                .wait_while(&mut resting, |_| self.must_rest.load(SeqCst));
            *resting -= 1;
        }
    }

    pub(crate) fn ask_to_rest(&self) {
        self.must_rest.store(true, SeqCst);
    }

    pub(crate) fn all_rest(&self) -> bool {
        *self.resting.lock() == self.count.load(SeqCst)
    }

    pub(crate) fn resume(&self) {
        let _resting = self.resting.lock();
        self.must_rest.store(false, SeqCst);
        self.resumed.notify_all();
    }

    /// Starts a waker for the mount on a directory. It ends when all readers rest or resume, and
    /// its last request has a reply. It fails if the directory does not lead to the mount.
    pub(crate) fn wake(
        self: &Arc<Self>,
        fuse: RawFd,
        device: Device,
        directory: PathBuf,
    ) -> io::Result<JoinHandle<io::Result<()>>> {
        let readers = self.clone();
        std::thread::Builder::new()
            .name("pulsar-wake".to_owned())
            .spawn(move || {
                let _own = use_own_fds(fuse)?;
                let root = open(directory, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
                let ask =
                    |how: AtFlags| statx(&root, "", AtFlags::EMPTY_PATH | how, StatxFlags::MTIME);
                let found = ask(AtFlags::STATX_DONT_SYNC)?;
                if Device(found.stx_dev_major, found.stx_dev_minor) != device {
                    return Err(io::ErrorKind::NotFound.into());
                }
                while readers.must_rest.load(SeqCst) && !readers.all_rest() {
                    ask(AtFlags::STATX_FORCE_SYNC)?;
                }
                Ok(())
            })
    }
}
