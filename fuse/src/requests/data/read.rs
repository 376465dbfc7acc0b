//! Answers READ, and LSEEK for `SEEK_DATA` and `SEEK_HOLE`.

use crate::caller::Thread;
use crate::handles;
use crate::mount::TRANSFER_MAX;
use crate::requests::counting::Effort;
use crate::requests::handler::Fuse;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::{self, errno};
use fs::meters;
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
                let node = cx.ino(ino);
                let size = size.min(TRANSFER_MAX);
                let mut fill = None;
                if fills_pages {
                    fill = Some(cx.begin_page_fill(ino, handle, Thread(thread), size).await);
                }

                let read = if handles::is_unnoticed(handle) {
                    cx.fs.read_unnoticed(node, offset, size)
                } else {
                    cx.fs.read(node, offset, size)
                };
                let cached_bytes = if fills_pages { size } else { 0 };
                match cx.background.read(cached_bytes, read).await {
                    // A loss can spoil the handle while the read waits, so this check comes last.
                    Ok(_) if cx.loss_guard.is_spoiled(ino.0, handle) => reply.error(Errno::EIO),
                    Ok(data) => {
                        if let Some(fill) = fill {
                            cx.finish_page_fill(fill, start, offset, &data);
                        }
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
