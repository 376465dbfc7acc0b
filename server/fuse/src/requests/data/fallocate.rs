//! Answers FALLOCATE: reserves space, zeroes a range, or punches a hole.

use super::change::{Change, Durability};
use crate::kernel::cached::Reach;
use crate::kernel::cached::gates::PageRoute;
use crate::requests::border::{Use, check_border};
use crate::requests::handler::{Fuse, empty};
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate;
use fs::meters;
use fs::ops::data::Allocate;
use fuser::{Errno, FallocateFlags, FileHandle, INodeNo, ReplyEmpty, Request};

impl Fuse {
    pub(crate) fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        if self.context.loss_guard.is_spoiled(ino.0, handle) {
            return reply.error(Errno::EIO);
        }

        let caller = self.rights(request);
        operation!(self, request, FALLOCATE, |cx, start, thread| {
            check_border!(cx, Use::Changes(ino), reply);
            let Some((what, keep_size)) = translate::allocation(mode) else {
                return reply.error(Errno::EOPNOTSUPP);
            };

            let mut change = Change::of(&caller, (ino, handle), None);
            if what == Allocate::Reserve {
                change.route = PageRoute::Beside;
            }
            // NFS counts a reservation and a punched hole among the changes of attributes.
            if cx.syncs_metadata_of(caller.thread).await {
                change.durability = Durability::All;
            }
            let result = cx.modify(change, async |terms| {
                cx.fs
                    .allocate_with(cx.ino(ino), what, offset, length, keep_size, terms)
                    .await?;
                let end = offset.saturating_add(length);
                let zeros = what != Allocate::Reserve;
                if zeros {
                    cx.mappings.zeroed(ino.0, offset..end);
                }

                let end = if keep_size { 0 } else { end };
                Ok(((), Reach { end, zeros }))
            });
            empty(result.await, reply);
        });
    }
}
