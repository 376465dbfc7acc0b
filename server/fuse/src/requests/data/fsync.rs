//! Answers FSYNC, FSYNCDIR and SYNCFS. A write with `O_SYNC` ends here too.
//!
//! `Context::sync` waits in `FileSystem::fsync`, until the write-behind of `sld` has made the file
//! durable.
//!
//! Excludes: which calls get the report of a loss (`lost_files`), and mounts that get no SYNCFS
//! (`tripwire`, `sync_command`).

use super::lost_files::LOST;
use crate::caller::{Recognition, Thread};
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::counting::Effort;
use crate::requests::handler::{Fuse, empty};
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::errno;
use crate::{handles, helper};
use fs::{FsError, Ino, meters};
use fuser::{FileHandle, INodeNo, ReplyEmpty, Request};

impl Fuse {
    pub(crate) fn fsync(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        data_only: bool,
        reply: ReplyEmpty,
    ) {
        // The pages have arrived, and the next holder of the token makes them durable.
        if handle == helper::HANDLE {
            return reply.ok();
        }

        self.context.charge(request.pid(), ino, Effort::Flush);
        operation!(self, request, FSYNC, |cx, start, thread| {
            check_border!(cx, Use::Reads(ino), reply);
            if handles::is_direct(handle) {
                cx.mappings.set_stores(ino.0, false);
            }
            // A spoiled handle fails in any case, but it still syncs: its error then counts as the
            // report of the loss. Otherwise the next program's first `fsync` would fail.
            let syncing = cx.sync(cx.ino(ino), Some(handle), data_only);
            let synced = cx.lending_if_slow(ino.0, syncing).await;
            if cx.loss_guard.is_spoiled(ino.0, handle) {
                return reply.error(errno(&FsError::Refused));
            }
            if handles::is_direct(handle) && cx.guards_mappings() {
                cx.push_pages(cx.ino(ino)).await;
            }
            empty(synced, reply);
        });
    }

    pub(crate) fn fsyncdir(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _data_only: bool,
        reply: ReplyEmpty,
    ) {
        self.context.charge(request.pid(), ino, Effort::Flush);
        operation!(self, request, FSYNC, |cx, start, thread| {
            check_border!(cx, Use::Reads(ino), reply);
            cx.note_directory_use(cx.ino(ino), handle);
            empty(cx.sync_directory(cx.ino(ino), Thread(thread)).await, reply);
        });
    }

    pub(crate) fn syncfs(&self, request: &Request, ino: INodeNo, reply: ReplyEmpty) {
        self.context.charge(request.pid(), ino, Effort::Flush);
        operation!(self, request, SYNCFS, |cx, start, thread| {
            empty(cx.sync_all(thread).await, reply);
        });
    }
}

impl Context {
    /// Makes a file durable, or a directory if there is no handle. Also reports an earlier loss.
    pub(crate) async fn sync(
        &self,
        ino: Ino,
        handle: Option<FileHandle>,
        data_only: bool,
    ) -> Result<(), FsError> {
        // Both marks precede the flush, which need not cover the changes that come during it.
        let began = self.mappings.begin();
        let mark = self.fs.disk().last_commit();
        // This is where `fsync` waits. `fs` asks `sld` for a flush, whose task of write-behind
        // submits the groups to `mirror`, and ends the wait when they are acknowledged.
        let synced = match handle {
            Some(_) => self.fs.fsync(ino, data_only).await,
            None => self.fs.fsync_directory(ino).await,
        };
        if synced.is_ok() {
            self.mappings.synced(began, self.identity.node(ino));
            self.loss_guard.synced(ino, mark);
        }

        self.settle_loss(ino);

        // The disk reports a loss only once, but each handle that could write must learn of it.
        // After another kind of error, the handle still owes its report.
        if let Some(handle) = handle
            && matches!(synced, Ok(()) | Err(LOST))
        {
            let was_owed = self.loss_guard.losses().owed.remove(&handle.0).is_some();
            if was_owed {
                return Err(LOST);
            }
        }
        synced
    }

    /// Makes a directory durable, and the earlier renames and links of the thread's program.
    pub(crate) async fn sync_directory(&self, ino: Ino, thread: Thread) -> Result<(), FsError> {
        let (program, recognition) = self.loss_guard.program_of(thread).await;
        if recognition == Recognition::Unknown {
            Box::pin(self.flush_all_programs()).await?;
        }
        if let Some((call, program)) = self.fs.call().zip(program) {
            call.set_program(program);
        }
        self.sync(ino, None, false).await
    }

    /// Like `flush_all`. Also fails if this node has lost data and the thread's process has had no
    /// report of it.
    pub(crate) async fn sync_all(&self, thread: u32) -> Result<(), FsError> {
        self.flush_all().await?;
        if self.reports.owes(thread).await {
            Err(FsError::Disk(sld::DiskError::Lost))
        } else {
            Ok(())
        }
    }

    /// Makes everything durable that any node has written.
    pub(crate) async fn flush_all(&self) -> Result<(), FsError> {
        let others = async {
            if let Some(notices) = &self.notices {
                notices.tell(self.fs.whole()).await;
            }
        };
        let (flushed, ()) = tokio::join!(self.fs.sync(), others);
        self.loss_guard.confirm(self.fs.disk());
        flushed
    }
}
