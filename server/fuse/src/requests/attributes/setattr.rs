//! Answers SETATTR: `chmod`, `chown`, `utimes` and `truncate`.

use crate::caller::{Recognition, Rights, Thread, permissions};
use crate::helper;
use crate::kernel::cached::gates::PageRoute;
use crate::kernel::cached::{Moment, Reach, ReplyKind};
use crate::loss_guard::Source;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::handler::Fuse;
use crate::requests::names::publish::Occasion;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::{self, errno};
use fs::ops::data::Terms;
use fs::{Attributes, FileKind, FileSystem, FsError, Ino, SetAttributes, meters};
use fuser::{Errno, FileHandle, INodeNo, ReplyAttr, Request, SetAttr, TimeOrNow};
use sld::{FlushTarget, Notices};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// The set-user-id, set-group-id and sticky bits.
const SPECIAL_BITS: u32 = 0o7000;

/// A change of attributes by a program.
pub(crate) struct AttributeChange<'a> {
    pub(crate) caller: &'a Rights,
    pub(crate) ino: INodeNo,
    pub(crate) handle: Option<FileHandle>,
    pub(crate) change: SetAttributes,
    /// It sets a time other than now.
    pub(crate) exact_times: bool,
    /// See `KernelCache::checked_owner`.
    pub(crate) checked: Option<u32>,
}

/// Whether a change affects the checks that kernels make with cached attributes.
///
/// Before most permission checks the kernel asks for the mode again. It uses its cached mode to
/// decide who may link to a program, or set attributes of a sticky directory.
fn changes_cached_rights(found: &Attributes, set: &SetAttributes) -> bool {
    set.uid.is_some_and(|uid| uid != found.uid)
        || set.gid.is_some_and(|gid| gid != found.gid)
        || set
            .mode
            .is_some_and(|mode| (mode ^ found.mode) & SPECIAL_BITS != 0)
}

/// Sends the notice of a directory. Each node whose kernel knows it will ask for the token, which
/// leaves only when the change is durable. So the flush begins while the notice travels.
async fn tell_of_directory(
    fs: FileSystem,
    notices: &Notices,
    dir: Ino,
    permit: OwnedSemaphorePermit,
) {
    let mut told = notices.tell(dir.object());
    tokio::select! {
        biased;
        // There is no other node.
        () = &mut told => return,
        () = std::future::ready(()) => {}
    }

    // The call does not wait for this task, because perhaps no node will ask.
    tokio::spawn(async move {
        let change = [FlushTarget::Object(dir.object())];
        // A quiet flush leaves the report of a loss to the programs that it concerns.
        if let Err(error) = fs.disk().flush_quietly(&change).await {
            tracing::debug!(%dir, %error, "cannot flush a directory's new owner early");
        }
        drop(permit);
    });
    told.await;
}

impl Fuse {
    pub(crate) fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        changes: SetAttr,
        handle: Option<FileHandle>,
        kills_set_ids: bool,
        reply: ReplyAttr,
    ) {
        if helper::closes_gate(&changes) {
            return self.close_gate(request, ino, reply);
        }

        let SetAttr { uid, gid, size, .. } = changes;
        let SetAttr { atime, mtime, .. } = changes;
        let mode = changes.mode.map(translate::permissions);

        // When an executable changes owner or is truncated, a kernel without `KILLPRIV_V2` sends a
        // mode without its set-id bits. The mode may have changed since, so only those bits are
        // cleared.
        let along = mode.is_some() && (size.is_some() || uid.is_some() || gid.is_some());
        let exact = |time: Option<TimeOrNow>| matches!(time, Some(TimeOrNow::SpecificTime(_)));
        let exact_times = exact(atime) || exact(mtime);
        let change = SetAttributes {
            mode: mode.filter(|_| !along),
            kills_set_ids: along || kills_set_ids && size.is_some(),
            uid,
            gid,
            size,
            atime: atime.map(translate::set_time),
            mtime: mtime.map(translate::set_time),
            ..SetAttributes::default()
        };

        let caller = self.rights(request);
        let checked = self.context.cache.checked_owner(ino.0);
        operation!(self, request, SETATTR, |cx, start, thread| {
            check_border!(cx, Use::Changes(ino), reply);
            let asked = AttributeChange {
                caller: &caller,
                ino,
                handle,
                change,
                exact_times,
                checked,
            };
            let metadata = cx.change_metadata(Thread(thread), cx.ino(ino)).await;
            let Some(mut result) = cx.set_attributes(asked).await else {
                return reply.error(Errno::EIO);
            };
            // The kernel can send an empty change before a write, which must not cost a flush.
            if change != SetAttributes::default() {
                result = metadata.finish(result).await;
            }
            if let (Ok(resized), Some(_)) = (&mut result, size) {
                // The box keeps the futures of all other changes small.
                Box::pin(cx.follow_later_cut(resized)).await;
            }
            let result = result.map_err(|error| cx.vanished.note(thread, error));
            cx.attributes_set(start, thread, result, reply);
        });
    }
}

impl Context {
    /// Changes attributes for a program. `None`: no program has asked for this size.
    pub(crate) async fn set_attributes(
        &self,
        asked: AttributeChange<'_>,
    ) -> Option<Result<Attributes, FsError>> {
        let AttributeChange { ino, handle, .. } = asked;
        let AttributeChange { caller, change, .. } = asked;
        let thread = caller.thread;
        let node = self.ino(ino);
        let sets_size = change.size.is_some();

        let admitted = match self
            .check_loss_guard(Source::Thread(thread), node, sets_size)
            .await
        {
            // A truncation comes after its program's renames.
            Ok(Recognition::Unknown) if sets_size => Box::pin(self.flush_all_programs()).await,
            admitted => admitted.map(drop),
        };
        if let Err(error) = admitted {
            return Some(Err(error));
        }

        if sets_size
            && handle.is_some_and(|handle| self.handles.has_failed(handle))
            && !thread.sets_size().await
        {
            // After a failed asynchronous write the kernel truncates the file, and would discard
            // data that other nodes have written.
            return None;
        }

        let mut _truncation = None;
        if sets_size && handle.is_none() {
            match Box::pin(self.admit_truncation(node)).await {
                Ok(admitted) => _truncation = admitted,
                Err(error) => return Some(Err(error)),
            }
        }

        // A new size comes with a new time, and the kernel writes nothing back while it sets a
        // size.
        if change.mtime.is_some() && !sets_size {
            self.write_back(ino, thread.0).await;
        }

        let changing = if sets_size {
            self.change(ino.0, thread.0, None, PageRoute::Past)
        } else {
            None
        };
        let is_spoiled = |handle| self.loss_guard.is_spoiled(ino.0, handle);
        let allowed = || !handle.is_some_and(is_spoiled) && caller.is_sure();
        let is_privileged = || permissions::keeps_set_ids(caller);
        let is_in_group = |gid| permissions::acts_as_group(caller, gid);
        let terms = Terms {
            kills_set_ids: sets_size,
            is_privileged: &is_privileged,
            is_in_group: &is_in_group,
            allowed: &allowed,
            ..Terms::NONE
        };

        let must_announce = AtomicBool::new(false);
        let permit = |found: &Attributes, set: SetAttributes| {
            must_announce.store(changes_cached_rights(found, &set), Relaxed);
            self.check_permission(&asked, found, self.keep_hidden_bits(found, set))
        };

        let before = self.mappings.revocations();
        let is_empty = change == SetAttributes::default();
        let setting = self.fs.set_attributes_with(node, change, terms, &permit);
        let mut result = self.between_writes(ino.0, setting).await;
        if is_empty && result == Err(FsError::NotPermitted) && !thread.chowns().await {
            // The kernel asks this before a write by any user. The write itself clears the bits.
            result = self.fs.attributes(node).await;
        }

        let Ok(found) = &result else {
            return Some(result);
        };
        self.stamp_with(before, found);

        if let Some(mut changing) = changing {
            changing.reach(Reach::default());
        }
        match change.size {
            Some(size) => self.resized(node, size).await,
            None => {
                self.kept_data(thread.0, found);
                self.purge_before_size(thread.0, found).await;
            }
        }
        if must_announce.into_inner() {
            self.announce(ino, Some(found)).await;
        }
        Some(result)
    }

    /// Records that a program has set a file's size.
    async fn resized(&self, file: Ino, size: u64) {
        self.cache.sizes(file.0, |sizes| sizes.set(size));
        self.mappings.resized(file.0, size);
        if size == 0 {
            self.note_emptied(file).await;
        }
        self.push_size(file).await;
    }

    /// Checks a change against the attributes that the inode has now. The kernel has checked it
    /// only against those in its cache.
    fn check_permission(
        &self,
        asked: &AttributeChange<'_>,
        found: &Attributes,
        set: SetAttributes,
    ) -> Result<SetAttributes, FsError> {
        if asked.change == SetAttributes::default() {
            permissions::empty_change(asked.caller, found).map(|()| set)
        } else if self.is_checked(asked.checked, found) {
            Ok(set)
        } else {
            permissions::change(asked.caller, asked.exact_times, found, set)
        }
    }

    /// Whether the kernel has checked a request against the owner that the inode has now.
    pub(crate) fn is_checked(&self, checked: Option<u32>, found: &Attributes) -> bool {
        checked == Some(self.cache.owner_hash((found.uid, found.gid)))
    }

    /// An inode has a new owner, group, set-id bits or sticky bit. Kernels check permissions
    /// against cached attributes: to set attributes, to remove from a sticky directory, and to link
    /// to a program. So every kernel that may do such a check refreshes them before the change
    /// returns. `changed` has the new attributes, or is `None` if the change is still to come.
    pub(crate) async fn announce(&self, ino: INodeNo, changed: Option<&Attributes>) {
        let Some(notices) = self.notices.clone() else {
            return;
        };

        let inode = self.ino(ino);
        let is_out_of_reach =
            changed.is_some_and(|file| self.owner_notices.is_out_of_reach(&self.fs, file));
        let is_unknown_elsewhere = is_out_of_reach || self.cache.is_private(ino.0);
        if is_unknown_elsewhere && !self.siblings.has_others() {
            return;
        }

        let _waiting = (!is_out_of_reach).then(|| sld::meters::NOTICE.begin());
        let (notice_ends, has_notice_ended) = oneshot::channel::<()>();
        let mut ahead = None;
        if changed.is_some() && !is_unknown_elsewhere {
            let mount = self.mount.clone();
            let fs = self.fs.for_call(None);
            let notices = notices.clone();
            ahead = Some(self.runtime.spawn(async move {
                let own_notice = async { drop(has_notice_ended.await) };
                let early = &mount.owner_notices;
                early.send_ahead(&fs, &notices, inode, own_notice).await;
            }));
        }

        // A separate task does this, because the change stands even if the caller is killed.
        let siblings = self.siblings.others(self.id);
        let directory = changed.filter(|inode| inode.kind == FileKind::Directory);
        let early_flush = directory.and_then(|_| self.owner_notices.admit_early_flush());
        let fs = self.fs.for_call(None);
        let sent = self.runtime.spawn(async move {
            // This mount gives its kernel the owner in the reply.
            for sibling in siblings {
                sibling.given(inode.0).await;
            }
            if let Some(permit) = early_flush {
                tell_of_directory(fs, &notices, inode, permit).await;
            } else if !is_out_of_reach {
                notices.tell(inode.object()).await;
            }
            drop(notice_ends);
        });
        let waiting = async {
            let _ = sent.await;
            // Otherwise the program's next file would send a second notice.
            if let Some(ahead) = ahead {
                let _ = ahead.await;
            }
        };
        self.lending_token(ino.0, waiting).await;
    }

    /// Answers SETATTR.
    pub(crate) fn attributes_set(
        &self,
        start: Moment,
        thread: u32,
        result: Result<Attributes, FsError>,
        reply: ReplyAttr,
    ) {
        match result {
            Ok(attributes) => {
                let occasion = Occasion::attributes(start, thread, ReplyKind::Forced);
                let published = self.publish(occasion, &attributes);
                reply.attr(&published.lifetime, &published.attributes);
            }
            Err(error) => reply.error(errno(&error)),
        }
    }
}
