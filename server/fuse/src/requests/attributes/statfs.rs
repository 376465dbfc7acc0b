//! Answers STATFS, which `df` shows.

use crate::requests::border::{Use, check_border};
use crate::requests::handler::Fuse;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::errno;
use fs::meters;
use fuser::{INodeNo, ReplyStatfs, Request};

impl Fuse {
    pub(crate) fn statfs(&self, request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        operation!(self, request, STATFS, |cx, start, thread| {
            check_border!(cx, Use::Counts(ino), reply);
            cx.serve_umount_command(thread).await;
            match cx.fs.stat_fs_at(cx.ino(ino)).await {
                Ok(usage) => reply.statfs(
                    usage.blocks,
                    usage.free,
                    usage.available,
                    usage.files,
                    usage.files_free,
                    usage.block_size,
                    usage.name_max,
                    usage.block_size,
                ),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }
}
