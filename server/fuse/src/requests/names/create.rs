//! Answers the requests that make an inode or a further name: CREATE, TMPFILE, MKNOD, MKDIR,
//! SYMLINK and LINK.

use super::entry_reply::EntryReply;
use super::publish::Occasion;
use crate::caller::Thread;
use crate::kernel::cached::{Moment, ReplyKind};
use crate::loss_guard::Source;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::handler::{Fuse, maker};
use crate::requests::sharing::Opener;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::{self, errno};
use fs::{Caller, NewNode, meters};
use fuser::{
    Errno, FileType, INodeNo, Mode, OpenFlags, Owner, ReplyCreate, ReplyEntry, Request,
    SecurityContext,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

impl Fuse {
    pub(crate) fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let name = name.as_bytes().to_vec();
        let caller = self.rights(request);
        operation!(
            self,
            request,
            CREATE,
            changes(parent, reply),
            |cx, start, thread, change| {
                let _changing = cx.change_name(parent, &name);
                let actor = cx.loss_guard.actor(Thread(thread)).await;
                let result = async {
                    cx.refuse_delegations(thread, &actor)?;
                    let maker = maker(owner, thread, umask);
                    let mode = translate::permissions(mode);
                    let dir = cx.ino(parent);
                    let (made, how) = cx.make_file(&maker, dir, &name, mode, flags).await?;
                    let open_flags = translate::open_flags(flags);
                    if how == ReplyKind::New {
                        cx.admit_made(change, thread, &actor, &made, open_flags)
                            .await?;
                        return Ok((made, how, None));
                    }

                    // Another node has made the file.
                    cx.refuse_mappable(&caller, made.ino, flags).await?;
                    let made = cx.introduce(thread, Ok(made)).await?;
                    let opener = Opener {
                        thread,
                        actor: &actor,
                        flags,
                        request: None,
                    };
                    let (opened, admission) =
                        Box::pin(cx.open_beside_others(opener, made.ino)).await?;
                    Ok((opened, how, Some(admission)))
                };

                match result.await {
                    Ok((made, how, _admission)) => {
                        let occasion = Occasion::entry(start, thread, how, Some((parent, &name)));
                        let unclaimed = cx.unclaimed(made.ino);
                        let entrance = cx.entrance_of_made(&actor, &made, flags).await;
                        unclaimed.claim();
                        cx.created(occasion, &actor, &made, flags, entrance, reply);
                    }
                    Err(error) => reply.error(errno(&error)),
                }
            }
        );
    }

    pub(crate) fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        operation!(self, request, TMPFILE, |cx, start, thread| {
            check_border!(cx, Use::Changes(parent), reply);
            // A file without a name need not survive a crash, so no caller waits for the disks.
            let dir = cx.ino(parent);
            if let Err(error) = cx.admit(Source::Thread(Thread(thread)), dir).await {
                return reply.error(errno(&error));
            }

            let actor = cx.loss_guard.actor(Thread(thread)).await;
            let maker = maker(owner, thread, umask);
            let mode = translate::permissions(mode);
            let made = match cx.fs.make_nameless(&maker, dir, mode).await {
                Ok(made) => made,
                Err(error) => return reply.error(errno(&error)),
            };
            let unclaimed = cx.unclaimed(made.ino);
            match cx.introduce(thread, Ok(made)).await {
                Ok(made) => {
                    let entrance = cx.entrance_of_made(&actor, &made, flags).await;
                    unclaimed.claim();
                    let occasion = Occasion::entry(start, thread, ReplyKind::Forced, None);
                    cx.created(occasion, &actor, &made, flags, entrance, reply);
                }
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    pub(crate) fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some(node) = translate::new_node(kind, rdev) else {
            return reply.error(Errno::EINVAL);
        };

        let name = name.as_bytes().to_vec();
        operation!(self, request, MKNOD, |cx, start, thread| {
            check_border!(cx, Use::Changes(parent), reply);
            let caller = maker(owner, thread, umask);
            let mode = translate::permissions(mode);
            cx.make(start, caller, (parent, &name), node, mode, reply)
                .await;
        });
    }

    pub(crate) fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let name = name.as_bytes().to_vec();
        operation!(self, request, MKDIR, |cx, start, thread| {
            check_border!(cx, Use::Changes(parent), reply);
            let caller = maker(owner, thread, umask);
            let node = NewNode::Directory;
            let mode = translate::permissions(mode);
            cx.make(start, caller, (parent, &name), node, mode, reply)
                .await;
        });
    }

    pub(crate) fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let name = name.as_bytes().to_vec();
        let target = target.as_os_str().as_bytes().to_vec();
        operation!(self, request, SYMLINK, |cx, start, thread| {
            check_border!(cx, Use::Changes(parent), reply);
            let caller = maker(owner, thread, Mode::empty());
            let node = NewNode::Symlink(&target);
            cx.make(start, caller, (parent, &name), node, 0o777, reply)
                .await;
        });
    }

    pub(crate) fn link(
        &self,
        request: &Request,
        ino: INodeNo,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        let name = name.as_bytes().to_vec();
        operation!(
            self,
            request,
            LINK,
            changes(parent, reply),
            |cx, start, thread, change| {
                check_border!(cx, Use::Changes(ino), reply);
                let _changing = cx.change_name(parent, &name);
                if cx.is_spoiled_without_name(ino).await {
                    return reply.error(Errno::EIO);
                }
                let result = cx
                    .by_name(thread, cx.fs.link(cx.ino(ino), cx.ino(parent), &name))
                    .await;
                let result = change.finish(result).await;
                if let Ok(linked) = &result {
                    cx.kept_data(thread, linked);
                }
                let place = Some((parent, &name[..]));
                let occasion = Occasion::entry(start, thread, ReplyKind::Forced, place);
                cx.entry(occasion, result, EntryReply::new(reply, thread))
                    .await;
            }
        );
    }
}

impl Context {
    /// Makes an inode that is not opened.
    pub(crate) async fn make(
        &self,
        start: Moment,
        caller: Caller,
        place: (INodeNo, &[u8]),
        node: NewNode<'_>,
        mode: u32,
        reply: ReplyEntry,
    ) {
        let (parent, name) = place;
        let thread = caller.pid;
        let dir = self.ino(parent);
        let change = self.change_metadata(Thread(thread), dir).await;
        if let Err(error) = change.admit().await {
            return reply.error(errno(&error));
        }

        let _changing = self.change_name(parent, name);
        let making = self.fs.make(&caller, dir, name, node, mode);
        let result = self.by_name(thread, making).await;
        let result = change.finish(result).await;

        let occasion = Occasion::entry(start, thread, ReplyKind::New, Some(place));
        let reply = EntryReply::new(reply, thread);
        self.entry(occasion, result, reply).await;
    }
}
