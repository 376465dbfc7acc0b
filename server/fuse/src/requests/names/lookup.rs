//! Answers LOOKUP and FORGET, by which the kernel gets and drops inodes, and READLINK.

use super::entry_reply::EntryReply;
use super::inner_mounts::Kept;
use super::publish::Occasion;
use crate::kernel::cached::ReplyKind;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::handler::Fuse;
use crate::requests::past::is_name_of_snapshot_dir;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::errno;
use fs::{FsError, Ino, meters};
use fuser::{Errno, INodeNo, ReplyData, ReplyEntry, Request};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use tokio::time::Instant;

impl Fuse {
    pub(crate) fn lookup(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        if parent == INodeNo::ROOT
            && let Some(node) = self.context.tripwires.named(name.as_bytes())
        {
            return self.tripwire(request, node).lookup(reply);
        }
        if let Some(hidden) = self.context.identity.hidden(parent) {
            return hidden.lookup(&self.context.identity, name.as_bytes(), reply);
        }

        let name = name.as_bytes().to_vec();
        let reply = EntryReply::new(reply, request.pid());
        operation!(self, request, LOOKUP, |cx, start, thread| {
            check_border!(cx, Use::Reads(parent), reply);
            let _asking = cx.cache.ask();
            let dir = cx.ino(parent);
            let nameless = Occasion::entry(start, thread, ReplyKind::Ordinary, None);

            // The boxes of the rare cases keep the future of an ordinary look-up small.
            if name == b"." || name == b".." {
                // `.` and `..` arrive only for file handles: the caller wants the inode itself, or
                // its parent. The kernel caches no name for these.
                let answer = Box::pin(async {
                    if name == b".." && cx.is_at_border(parent) {
                        return cx.enter_share_list(reply.take());
                    }
                    let found = cx.fs.lookup(dir, &name).await;
                    cx.entry(nameless, found, reply).await;
                });
                return answer.await;
            }

            let _looking = cx.cache.look_in(parent.0);
            let arrived = Instant::now();
            let result = cx.find(thread, dir, &name).await;
            match cx
                .keep_name((thread, arrived), (parent.0, &name), &result)
                .await
            {
                Some(Kept::Old(old)) => {
                    let uncached = Occasion {
                        may_cache: false,
                        ..nameless
                    };
                    return Box::pin(cx.entry(uncached, Ok(old), reply)).await;
                }
                Some(Kept::Refused) => return reply.error(Errno::EINTR),
                None => {}
            }

            match cx.beside_renames(thread, parent, &name, result).await {
                Ok(found) => {
                    cx.make_way(&found, parent, &name).await;
                    cx.expect_retry(thread, &found, parent, &name).await;
                    let named = Occasion {
                        place: Some((parent, &name)),
                        ..nameless
                    };
                    cx.entry(named, Ok(found), reply).await;
                }
                Err(FsError::NotFound) if is_name_of_snapshot_dir(&name) => {
                    Box::pin(cx.find_snapshot_dir(start, parent, reply)).await
                }
                Err(FsError::NotFound) => cx.missing(start, parent, &name, reply),
                // A damaged inode can be removed or replaced only if the look-up succeeds. The
                // kernel caches nothing of this reply, so that reading attributes and opening fail.
                Err(error) if error.is_damage() => {
                    let stand_in = cx.fs.lookup_damaged(dir, &name).await;
                    let stand_in = stand_in.ok().flatten().ok_or(error);
                    let uncached = Occasion::entry(start, 0, ReplyKind::Forced, None);
                    Box::pin(cx.entry(uncached, stand_in, reply)).await;
                }
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    pub(crate) fn forget(&self, _request: &Request, ino: INodeNo, lookups: u64) {
        let disk = self.context.fs.disk();
        let _on_thread = disk.calls().map(|(calls, _)| calls.on_thread());
        if !self.context.identity.is_root(ino) {
            self.context.forget_look_ups(ino.0, lookups);
        }
    }

    pub(crate) fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        operation!(self, request, READLINK, |cx, start, thread| {
            check_border!(cx, Use::Reads(ino), reply);
            let target = cx
                .reading(ino, None, async |fs, ino| fs.read_link(ino).await)
                .await;
            match target {
                Ok(target) => reply.data(&target),
                Err(error) if cx.is_past(ino) => reply.error(errno(&error)),
                Err(error) => reply.error(errno(&cx.vanished.error(thread, error))),
            }
        });
    }
}

impl Context {
    /// Handles a FORGET.
    pub(crate) fn forget_look_ups(&self, node: u64, lookups: u64) {
        self.cache.forget(node, lookups);
        if !self.cache.contains(node) {
            self.echoes.forget(node);
            self.mappings.end_retention(node);
            self.anchored_nodes
                .forget(INodeNo(node), || self.cache.contains(node));
            self.fs.forgotten(self.id, Ino(node));
        }
    }
}
