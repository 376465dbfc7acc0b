//! Answers GETATTR, STATX and ACCESS. STATX also reports the birth time.
//!
//! Excludes: what the kernel may cache afterwards (`cached`), and refreshing its cache
//! (`invalidate`).

use crate::caller::Thread;
use crate::kernel::cached::{Data, Moment, ReplyKind};
use crate::kernel::unanswered::Unanswered;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::handler::Fuse;
use crate::requests::names::publish::Occasion;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::{self, errno};
use fs::{FileKind, FsError, meters};
use fuser::{
    Errno, FileAttr, FileHandle, INodeNo, ReplyAttr, ReplyEmpty, ReplyStatx, Request, StatxAttr,
    StatxMask,
};
use std::sync::Arc;
use std::time::Duration;

/// The longest time that `umount` and systemd wait for the attributes of the mount.
const IMPATIENT_WAIT_MAX: Duration = Duration::from_secs(2);

/// Returns when the thread should get an error instead of waiting any longer.
async fn does_without(thread: u32, is_root: bool) {
    if !is_root || !Thread(thread).must_not_wait() {
        return std::future::pending().await;
    }
    tokio::time::sleep(IMPATIENT_WAIT_MAX).await;
}

/// Waits for `work`, unless the thread should do without it. That gives `EAGAIN`.
async fn unless_impatient<T>(
    thread: u32,
    is_root: bool,
    work: impl Future<Output = T>,
) -> Result<T, Errno> {
    tokio::select! {
        biased;
        done = work => Ok(done),
        () = does_without(thread, is_root) => Err(Errno::EAGAIN),
    }
}

impl Fuse {
    pub(crate) fn getattr(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        if let Some(hidden) = self.context.identity.hidden(ino) {
            let is_wanted = self.context.helper.has_orders();
            return hidden.getattr(&self.context.identity, is_wanted, reply);
        }
        if self.context.invalidator.is_retiring(request.pid(), ino.0) {
            let impossible = self.context.identity.impossible(ino);
            return reply.attr(&Duration::ZERO, &impossible);
        }

        let copy = Unanswered::getattr(request, ino, handle);
        operation!(
            self,
            request,
            STAT,
            OnKill::Stop,
            Some(&copy),
            |cx, start, thread| {
                check_border!(cx, Use::Examines(ino, thread), reply);
                match cx.current_attributes(start, thread, ino, handle).await {
                    Ok((ttl, attributes)) => reply.attr(&ttl, &attributes),
                    Err(error) => reply.error(error),
                }
            }
        );
    }

    pub(crate) fn statx(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: Option<FileHandle>,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        let copy = Unanswered::statx(request, ino, handle);
        operation!(
            self,
            request,
            STAT,
            OnKill::Stop,
            Some(&copy),
            |cx, start, thread| {
                check_border!(cx, Use::Examines(ino, thread), reply);
                match cx.current_attributes(start, thread, ino, handle).await {
                    Ok((ttl, attributes)) => {
                        let with_birth = StatxAttr {
                            btime: Some(attributes.crtime),
                            ..attributes.into()
                        };
                        reply.statx(&ttl, &with_birth);
                    }
                    Err(error) => reply.error(error),
                }
            }
        );
    }

    pub(crate) fn access(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _mask: fuser::AccessFlags,
        reply: ReplyEmpty,
    ) {
        // The kernel checks permissions itself (`default_permissions`).
        reply.ok();
    }
}

impl Context {
    /// Returns an inode's attributes for a thread whose request began at `start`, and how long the
    /// kernel may cache them. Requests on behalf of a `read()` carry a handle.
    pub(crate) async fn current_attributes(
        self: &Arc<Self>,
        start: Moment,
        thread: u32,
        ino: INodeNo,
        handle: Option<FileHandle>,
    ) -> Result<(Duration, FileAttr), Errno> {
        let is_root = self.identity.is_root(ino);
        if self.is_past(ino) {
            let found = Box::pin(self.stat_past(ino, handle));
            let found = unless_impatient(thread, is_root, found).await?;
            return found.map_err(|error| self.past_errno(ino, handle, &error));
        }

        self.await_siblings(ino.0).await;
        let _asking = self.cache.ask();
        let found = self.fs.attributes(self.ino(ino));
        let mut attributes = match unless_impatient(thread, is_root, found).await? {
            Ok(attributes) => attributes,
            Err(error) => return self.attributes_of_removed(thread, ino, error).await,
        };
        if handle.is_some_and(|handle| self.loss_guard.is_spoiled(ino.0, handle)) {
            return Err(Errno::EIO);
        }
        if self.discard_attributes_for_trip(thread, ino.0) {
            return Ok((Duration::ZERO, self.live_attributes(&attributes)));
        }

        if !self.invalidator.is_guest(thread) {
            self.purge_before_size(thread, &attributes).await;
        }

        let is_ours = self.invalidator.recognise(thread);
        if is_ours {
            self.invalidator
                .note_reply(thread, self.live_attributes(&attributes));
        } else if self.echoes.may_undo(thread, ino.0) {
            Box::pin(self.echoes.await_forced_reply(ino.0)).await;
        }

        let how = if is_ours {
            ReplyKind::Probe
        } else {
            ReplyKind::Ordinary
        };
        let mut occasion = Occasion::attributes(start, thread, how);
        match Self::data(&attributes) {
            Some(_) if is_ours => occasion.may_cache = false,
            Some(sent) => {
                let for_read = handle.is_some();
                self.cache.doubt_mode(ino.0, attributes.mode);
                self.keep_pages(ino.0, thread, sent, !for_read).await;
                let is_renewed = self.renew_if_doubtful(thread, ino, sent, for_read).await;
                if !is_renewed && for_read {
                    // The last resort is an mtime that the kernel cannot have: it purges the pages,
                    // unless it drops this reply. No program sees the attributes that a `read()`
                    // asked for, and with a lifetime of zero the kernel does not rely on them.
                    attributes.mtime = translate::another_time(attributes.mtime);
                    occasion.may_cache = false;
                    occasion.purges = true;
                }
            }
            // Our own threads use no name, and a thread at the name barrier may wait for them.
            None if attributes.kind == FileKind::Directory && !is_ours => {
                self.renames.walked(thread);
                if let Some(doubt) = self.echoes.doubt(ino.0, &attributes) {
                    let overruled = Box::pin(self.overrule_echoes(ino, doubt, &attributes));
                    unless_impatient(thread, is_root, overruled).await??;
                }
                if self.cache.names().has_barrier(ino.0) {
                    let passed = Box::pin(self.pass_barriers(thread, ino));
                    unless_impatient(thread, is_root, passed).await?;
                }
                for retry in self.displaced.take_retries(thread, ino) {
                    Box::pin(self.follow_move(retry)).await;
                }
            }
            None => {}
        }

        let published = self.publish(occasion, &attributes);
        Ok((published.lifetime, published.attributes))
    }

    /// Answers for an inode whose attributes gave `error`. A process may still hold a removed
    /// inode, and gets its last attributes.
    async fn attributes_of_removed(
        self: &Arc<Self>,
        thread: u32,
        ino: INodeNo,
        error: FsError,
    ) -> Result<(Duration, FileAttr), Errno> {
        let last = match self.cache.last_attributes(ino.0) {
            Some(last) if error == FsError::Stale => last,
            _ => return Err(errno(&self.vanished.note(thread, error))),
        };

        // If another mount has removed a directory, this kernel still has the names in it.
        if !self.invalidator.recognise(thread) {
            Box::pin(self.pass_barriers(thread, ino)).await;
        }
        Ok((Duration::ZERO, self.live_attributes(&last)))
    }

    /// Waits until the kernel has this size and version of a file, and no older pages. Returns
    /// false if the daemon cannot make sure of that.
    async fn renew_if_doubtful(
        &self,
        thread: u32,
        ino: INodeNo,
        sent: Data,
        for_read: bool,
    ) -> bool {
        if !self.cache.doubt(ino.0, thread, sent) {
            return true;
        }

        // Waiting is safe here: the caller holds no page lock, this operation has released its
        // tokens, and the probe needs no other lock.
        let renewal = Box::pin(self.invalidator.renew(ino.0, sent, false, for_read, thread));
        renewal.await.is_ok()
    }
}
