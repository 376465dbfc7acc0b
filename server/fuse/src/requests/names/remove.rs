//! Answers UNLINK and RMDIR.

use crate::caller::Thread;
use crate::requests::context::Context;
use crate::requests::handler::{Fuse, empty};
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::errno;
use fs::{Caller, FsError, meters};
use fuser::{INodeNo, ReplyEmpty, Request};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

impl Fuse {
    pub(crate) fn unlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEmpty,
    ) {
        let name = name.as_bytes().to_vec();
        operation!(
            self,
            request,
            UNLINK,
            changes(parent, reply),
            |cx, start, thread, change| {
                let _changing = cx.change_name(parent, &name);
                let caller = Caller::default();
                cx.keep_if_held();
                let removal = cx.fs.unlink(&caller, cx.ino(parent), &name);
                let result = cx.by_name(thread, removal).await;
                let result = change.finish(result).await;
                cx.removed_name(thread, parent, &name, &result);
                empty(result, reply);
            }
        );
    }

    pub(crate) fn rmdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEmpty,
    ) {
        let name = name.as_bytes().to_vec();
        operation!(
            self,
            request,
            RMDIR,
            changes(parent, reply),
            |cx, start, thread, change| {
                let spared = cx.spare_snapshot_dir(parent, &name).await;
                if let Err(error) =
                    spared.and_then(|()| cx.refuse_old_name(thread, (parent.0, &name)))
                {
                    return reply.error(errno(&error));
                }
                let _changing = cx.change_name(parent, &name);
                let caller = Caller::default();
                let removal = cx.fs.rmdir(&caller, cx.ino(parent), &name);
                let result = cx.by_name(thread, removal).await;
                let mut result = change.finish(result).await;
                if let Err(error) = result {
                    let places = [(parent.0, &name[..])];
                    result = Err(Box::pin(cx.spare_entries(thread, &places, error)).await);
                }
                cx.removed_name(thread, parent, &name, &result);
                empty(result, reply);
            }
        );
    }
}

impl Context {
    /// Call this before the reply to the removal of a name.
    pub(crate) fn removed_name<T>(
        &self,
        thread: u32,
        parent: INodeNo,
        name: &[u8],
        result: &Result<T, FsError>,
    ) {
        self.overtake(parent, thread);
        if result.is_ok() {
            let mut names = self.cache.names();
            names.remove(parent.0, name);
            names.tree.remove((parent.0, name));
            drop(names);
            self.note_own_event(parent, name, None);
        }
    }
}
