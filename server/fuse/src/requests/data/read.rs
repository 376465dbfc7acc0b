//! Answers READ, and LSEEK for `SEEK_DATA` and `SEEK_HOLE`.

use super::file_ends::ShortRead;
use crate::caller::Thread;
use crate::handles;
use crate::kernel::cached::{Data, Moment};
use crate::mount::TRANSFER_MAX;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::counting::Effort;
use crate::requests::handler::Fuse;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::{self, errno};
use fs::ops::data::FileData;
use fs::{FsError, meters};
use fuser::{
    Errno, FileHandle, INodeNo, LockOwner, OpenFlags, ReplyData, ReplyLseek, Request, Whence,
};

impl Fuse {
    pub(crate) fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // A read that bypasses the page cache has an owner (fs/fuse/file.c, `fuse_send_read`). A
        // direct handle also fills pages if the file is mapped.
        let fills_pages = owner.is_none();
        operation!(
            self,
            request,
            READ,
            OnKill::StopUnasked,
            |cx, start, thread| {
                check_border!(cx, Use::Reads(ino), reply);
                let size = size.min(TRANSFER_MAX);
                let read = if fills_pages {
                    let reader = Thread(thread);
                    cx.read_pages(start, reader, ino, handle, offset, size)
                        .await
                } else {
                    cx.await_cached_writes(ino.0).await;
                    cx.read_data(ino, handle, offset, size, 0).await
                };

                match read {
                    // A loss can spoil the handle while the read waits, so this check comes last.
                    Ok(_) if cx.loss_guard.is_spoiled(ino.0, handle) => reply.error(Errno::EIO),
                    Ok(data) => {
                        let data = data.contiguous();
                        meters::READ.moved(data.len());
                        cx.charge(thread, ino, Effort::Read(data.len() as u64));
                        reply.data(&data);
                    }
                    Err(error) => reply.error(errno(&error)),
                }
            }
        );
    }

    pub(crate) fn lseek(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        operation!(self, request, LSEEK, |cx, start, thread| {
            check_border!(cx, Use::Reads(ino), reply);
            if cx.loss_guard.is_spoiled(ino.0, handle) {
                return reply.error(Errno::EIO);
            }

            let found = cx.reading(ino, Some(handle), async |fs, node| {
                if cx.may_have_dirty_pages(ino.0) {
                    // `cp` skips holes, and the extents lack the stores into mappings.
                    cx.write_back(ino, thread).await;
                }
                fs.seek(node, offset, translate::seek(whence)).await
            });
            match found.await {
                Ok(found) => reply.offset(found),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }
}

impl Context {
    /// `cached_bytes`: how much of the kernel's cache waits for the result.
    async fn read_data(
        &self,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        cached_bytes: u32,
    ) -> Result<FileData, FsError> {
        let read = if handles::is_unnoticed(handle) {
            self.fs.read_unnoticed(self.ino(ino), offset, size)
        } else {
            self.fs.read(self.ino(ino), offset, size)
        };
        self.background.read(cached_bytes, read).await
    }

    /// Reads data for the kernel's pages, for a request that began at `start`.
    async fn read_pages(
        &self,
        start: Moment,
        thread: Thread,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
    ) -> Result<FileData, FsError> {
        if self.refuses_fault(ino, handle, thread, offset, size).await {
            return Err(FsError::Refused);
        }

        let fill = self.begin_page_fill(ino, handle, thread, size).await;
        let may_miss_write = !self.await_dropped_write(ino.0).await;
        let record = |version| {
            // The version 0 stands for any data.
            let version = if may_miss_write { 0 } else { version };
            self.cache.record_pages(start, ino.0, thread.0, version);
        };

        let mut attempts = ShortRead::default();
        loop {
            let data = self.read_data(ino, handle, offset, size, size).await?;
            let version = data.version();
            if self.outdates_programs(self.ino(ino), version)
                || self.loss_guard.is_spoiled(ino.0, handle)
            {
                return Err(FsError::Refused);
            }

            record(version);
            let read = Data {
                version,
                size: offset + data.len(),
            };
            if data.len() == u64::from(size)
                || self.cache.record_end(ino.0, read)
                || Box::pin(self.may_end_short(ino.0, read, &mut attempts)).await?
            {
                self.finish_page_fill(fill, offset, &data);
                return Ok(data);
            }

            let earlier = Box::pin(self.earlier_data(ino.0, offset, data, &mut attempts));
            if let Some(data) = earlier.await {
                // A purge may have begun since that attempt, and has cleared its record.
                record(data.version());
                self.finish_page_fill(fill, offset, &data);
                return Ok(data);
            }
        }
    }
}
