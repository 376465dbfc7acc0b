//! Makes the inode of a tripwire dirty, and answers the requests for its file.
//!
//! Without the write-back cache, only one statement of the kernel dirties an inode of FUSE: that of
//! `generic_file_direct_write` (mm/filemap.c) for a direct write that ends beyond the size. FUSE
//! has raised the size by then. But the kernel drops the written pages in between, so the daemon
//! can hold the write up there, and shrink the file:
//!
//! 1. The process writes to the last page directly. The daemon keeps that request.
//! 2. The process dirties the same page through a mapping. The daemon answers the direct write.
//! 3. The writer must write the page back before it can drop it. The daemon keeps that request.
//! 4. The process reads the first page. The daemon sends no bytes, so the size falls to 0.
//! 5. The daemon answers the write-back. The writer raises the size, and dirties the inode.
//!
//! Invariants:
//! - No write of a setup fails, even if the setup does. `syncfs` would report that error.
//! - No change relies on a tripwire before a trial has shown that this kernel writes its inode.

use super::{SyncTrouble, Tripwires};
use crate::helper;
use crate::helper::tripwire::{FIRST_PAGE, KeptTripwire, LAST_PAGE, TripwireStep, file_bytes};
use crate::mount;
use crate::mount::hidden_names::tripwire_name;
use crate::requests::context::Context;
use crate::requests::handler::Fuse;
use fs::{FileKind, Ino};
use fuser::{
    Errno, FileAttr, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry,
    ReplyOpen, ReplyWrite, ReplyXattr, Request, WriteFlags,
};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

/// The flusher can spoil an attempt, if it writes the file at the wrong moment. Without
/// [`mount::allow_dirty_pages`], it does so until it has written some dozen pages.
const ATTEMPTS_MAX: usize = 32;
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(10);
/// After a failed setup, the changes wait for the disks for this time.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(5);
/// The attributes never change.
const LIFETIME: Duration = Duration::from_hours(24);

/// The setup that is under way.
pub(super) struct Setup {
    node: u64,
    arrivals: mpsc::Sender<Arrival>,
    has_shrunk: bool,
}

/// A request for which a setup waits.
enum Arrival {
    DirectWrite(HeldWrite),
    WriteBack(HeldWrite),
}

/// A write that succeeds when this is dropped.
struct HeldWrite {
    bytes: u32,
    reply: Option<ReplyWrite>,
}

impl Drop for HeldWrite {
    fn drop(&mut self) {
        if let Some(reply) = self.reply.take() {
            reply.written(self.bytes);
        }
    }
}

fn disturbed() -> io::Error {
    let text = "the kernel has sent the requests in another order";
    io::Error::new(io::ErrorKind::WouldBlock, text)
}

/// The process reports one as `EAGAIN`.
fn is_disturbance(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

impl Tripwires {
    /// The way to the setup of a node, if that is under way.
    fn setup_of(&self, node: INodeNo) -> Option<mpsc::Sender<Arrival>> {
        let setup = self.setup.lock();
        let setup = setup.as_ref().filter(|setup| setup.node == node.0)?;
        Some(setup.arrivals.clone())
    }

    /// Whether this is the first read of a node's first page during its setup.
    fn shrinks(&self, node: INodeNo) -> bool {
        let mut setup = self.setup.lock();
        let setup = setup.as_mut().filter(|setup| setup.node == node.0);
        setup.is_some_and(|setup| !std::mem::replace(&mut setup.has_shrunk, true))
    }

    /// The tripwire that has this name in node 1. It does so only during its setup.
    pub(crate) fn named(&self, name: &[u8]) -> Option<INodeNo> {
        let node = self.setup.lock().as_ref()?.node;
        (tripwire_name(node).as_bytes() == name).then_some(INodeNo(node))
    }

    /// Relies on a tripwire from now on, unless the kernel has begun to write it.
    fn adopt(&self, node: u64, kept: KeptTripwire) -> io::Result<()> {
        let mut current = self.current.lock();
        if self.trip(node).has_begun() {
            return Err(disturbed());
        }
        *current = Some((node, kept));
        self.is_set.store(true, SeqCst);
        Ok(())
    }
}

impl Context {
    /// Sets a tripwire unless there is one, in a task that outlasts a killed caller. Its result
    /// says whether that has worked.
    pub(super) fn spawn_setup(&self) -> JoinHandle<bool> {
        let cx = self.for_request();
        self.runtime.spawn(async move { cx.set_tripwire().await })
    }

    async fn set_tripwire(&self) -> bool {
        let tripwires = &self.tripwires;
        let _pass = self.quiescer.enter_unlisted().await;
        let mut last_failure = tripwires.last_failure.lock().await;
        if tripwires.is_set.load(SeqCst) {
            return true;
        }
        let is_paused = last_failure.is_some_and(|at| at.elapsed() < PAUSE_AFTER_FAILURE);
        if is_paused || self.refusal().is_some() {
            return false;
        }

        if let Some(device) = self.invalidator.device_number() {
            let allow = || _ = mount::allow_dirty_pages(device);
            tripwires.allowed_dirty_pages.call_once(allow);
        }

        let mut result = self.attempt_setup().await;
        for _ in 1..ATTEMPTS_MAX {
            if result.as_ref().is_err_and(is_disturbance) {
                result = self.attempt_setup().await;
            }
        }

        let is_needless = self.refusal().is_some() || self.invalidator.device().is_disconnected();
        if let Err(error) = &result
            && last_failure.is_none()
            && !is_needless
        {
            (tripwires.on_trouble)(SyncTrouble::NoTripwire(error.to_string()));
        }
        *last_failure = result.is_err().then(Instant::now);
        result.is_ok()
    }

    async fn attempt_setup(&self) -> io::Result<()> {
        static HAS_PASSED_TRIAL: AtomicBool = AtomicBool::new(false);

        if !HAS_PASSED_TRIAL.load(SeqCst) {
            let (node, kept) = self.make_tripwire().await?;
            let trip = self.tripwires.trip(node);
            trip.spare_flush();
            drop(kept);
            let written = timeout(ATTEMPT_TIME_MAX, trip.until_inode_is_written()).await;
            written.map_err(|_| io::Error::other("this kernel writes no inode for a tripwire"))?;
            HAS_PASSED_TRIAL.store(true, SeqCst);
        }

        let (node, kept) = self.make_tripwire().await?;
        self.tripwires.adopt(node, kept)
    }

    async fn make_tripwire(&self) -> io::Result<(u64, KeptTripwire)> {
        const ARRIVALS_MAX: usize = 4;

        let tripwires = &self.tripwires;
        let node = tripwires.next_node.fetch_add(1, SeqCst);
        let (arrivals, arrived) = mpsc::channel(ARRIVALS_MAX);
        *tripwires.setup.lock() = Some(Setup {
            node,
            arrivals,
            has_shrunk: false,
        });

        let device = self.invalidator.device_number();
        let both = async {
            let setting = self.helper.set_tripwire(device, node);
            tokio::try_join!(biased; setting, self.shrink_during_write(node, arrived))
        };
        let result = timeout(ATTEMPT_TIME_MAX, both).await;
        *tripwires.setup.lock() = None;

        let (kept, ()) = result??;
        Ok((node, kept))
    }

    async fn shrink_during_write(
        &self,
        node: u64,
        mut arrived: mpsc::Receiver<Arrival>,
    ) -> io::Result<()> {
        let order = |step| self.helper.step_tripwire(node, step);

        let Some(Arrival::DirectWrite(direct)) = arrived.recv().await else {
            return Err(disturbed());
        };
        tokio::select! {
            biased;
            // The kernel may throttle the process until this write of the flusher has its reply.
            _ = arrived.recv() => return Err(disturbed()),
            dirtied = order(TripwireStep::DirtyPages) => dirtied?,
        }
        drop(direct);

        let Some(Arrival::WriteBack(_page)) = arrived.recv().await else {
            return Err(disturbed());
        };
        order(TripwireStep::ReadFirstPage).await
    }
}

/// Answers one request for the file of a tripwire. Only a trip waits for anything, so these
/// requests pass no barrier, and work during a stop too.
pub(crate) struct TripwireFile<'a> {
    pub(super) fuse: &'a Fuse,
    pub(super) request: &'a Request,
    pub(super) node: INodeNo,
}

impl Fuse {
    pub(crate) fn tripwire<'a>(&'a self, request: &'a Request, node: INodeNo) -> TripwireFile<'a> {
        TripwireFile {
            fuse: self,
            request,
            node,
        }
    }
}

impl TripwireFile<'_> {
    fn tripwires(&self) -> &Tripwires {
        &self.fuse.context.tripwires
    }

    pub(super) fn attributes(&self) -> FileAttr {
        let identity = &self.fuse.context.identity;
        FileAttr {
            ino: self.node,
            size: file_bytes(),
            perm: 0o600,
            nlink: 1,
            ..identity.unknown(Ino(self.node.0), FileKind::File)
        }
    }

    /// The file has a handle only during its setup.
    pub(crate) fn lookup(self, reply: ReplyEntry) {
        if self.tripwires().setup_of(self.node).is_none() {
            return reply.error(Errno::ESTALE);
        }
        let attributes = self.attributes();
        reply.entry_with_ttls(&LIFETIME, &Duration::ZERO, &attributes, Generation(0));
    }

    pub(crate) fn getattr(self, reply: ReplyAttr) {
        reply.attr(&LIFETIME, &self.attributes());
    }

    pub(crate) fn getxattr(self, reply: ReplyXattr) {
        reply.error(Errno::ENODATA);
    }

    /// A FLUSH would write the inode. A virus scanner may open the file too.
    pub(crate) fn open(self, reply: ReplyOpen) {
        self.tripwires().trip(self.node.0).opened();
        let flags = FopenFlags::FOPEN_NOFLUSH | FopenFlags::FOPEN_KEEP_CACHE;
        reply.opened(helper::HANDLE, flags);
    }

    pub(crate) fn release(self, reply: ReplyEmpty) {
        if self.tripwires().trip(self.node.0).released() {
            self.tripwires().trips.lock().remove(&self.node.0);
        }
        reply.ok();
    }

    pub(crate) fn agree(self, reply: ReplyEmpty) {
        reply.ok();
    }

    pub(crate) fn read(self, offset: u64, size: u32, reply: ReplyData) {
        let is_short = offset == FIRST_PAGE && self.tripwires().shrinks(self.node);
        let bytes = if is_short { 0 } else { size as usize };
        reply.data(&vec![0; bytes]);
    }

    pub(crate) fn write(self, offset: u64, data: &[u8], how: WriteFlags, reply: ReplyWrite) {
        let bytes = data.len() as u32;
        if offset < LAST_PAGE * linux::page_bytes() {
            return self.write_page(bytes, reply);
        }

        let held = HeldWrite {
            bytes,
            reply: Some(reply),
        };
        let arrival = if how.contains(WriteFlags::FUSE_WRITE_CACHE) {
            Arrival::WriteBack(held)
        } else {
            Arrival::DirectWrite(held)
        };
        if let Some(arrivals) = self.tripwires().setup_of(self.node) {
            let _ = arrivals.try_send(arrival);
        }
    }
}
