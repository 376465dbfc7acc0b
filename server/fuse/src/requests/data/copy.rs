//! Answers COPY_FILE_RANGE.

use super::change::Change;
use crate::kernel::cached::Reach;
use crate::requests::border::{Use, check_border};
use crate::requests::counting::Effort;
use crate::requests::handler::Fuse;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate;
use fs::meters;
use fuser::{Errno, FileHandle, INodeNo, ReplyCopyFileRange, Request};

/// Maximum number of bytes that one `copy_file_range` copies before it replies.
const COPY_MAX: u64 = 16 * 1024 * 1024;

impl Fuse {
    pub(crate) fn copy_file_range(
        &self,
        request: &Request,
        from: INodeNo,
        from_handle: FileHandle,
        from_offset: u64,
        to: INodeNo,
        to_handle: FileHandle,
        to_offset: u64,
        length: u64,
        _flags: fuser::CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        if self.context.loss_guard.is_spoiled(from.0, from_handle)
            || self.context.loss_guard.is_spoiled(to.0, to_handle)
        {
            return reply.error(Errno::EIO);
        }

        let caller = self.rights(request);
        operation!(self, request, COPY_FILE_RANGE, |cx, start, thread| {
            check_border!(cx, Use::Reads(from), reply);
            check_border!(cx, Use::Changes(to), reply);
            let length = if cx.mappings.may_be_mapped(to.0) {
                translate::whole_blocks(to_offset, length)
            } else {
                length
            };
            if length == 0 {
                // The kernel then copies by itself.
                return reply.error(Errno::EXDEV);
            }

            if from != to {
                cx.await_cached_writes(from.0).await;
            }

            let change = Change::of(&caller, (to, to_handle), Some((from, from_handle)));
            let source = (cx.ino(from), from_offset);
            let target = (cx.ino(to), to_offset);
            let result = cx.modify(change, async |terms| {
                let copied = cx
                    .fs
                    .copy_range_with(source, target, length.min(COPY_MAX), terms)
                    .await?;
                let end = to_offset.saturating_add(copied);
                Ok((copied, Reach { end, zeros: false }))
            });
            match result.await {
                Ok(copied) => {
                    cx.charge(thread, from, Effort::Read(copied));
                    cx.charge(thread, to, Effort::Write(copied));
                    reply.copied(copied);
                }
                Err(error) => reply.error(translate::errno(&error)),
            }
        });
    }
}
