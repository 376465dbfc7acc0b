//! Answers the requests for extended attributes, which include the access control lists (ACLs).

use crate::caller::{Thread, permissions};
use crate::kernel::cached::gates::PageRoute;
use crate::kernel::cached::{Changing, Reach};
use crate::kernel::snapshot_nodes::is_snapshot_dir;
use crate::kernel::unanswered::Unanswered;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::gates::CAPABILITY;
use crate::requests::handler::{Fuse, empty};
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::{errno, is_file};
use crate::requests::upcalls::MountUpcalls;
use fs::ops::xattr::SetMode;
use fs::{Attributes, FsError, Ino, acl, meters};
use fuser::{Errno, INodeNo, ReplyEmpty, ReplyXattr, Request, XattrFlags};
use nix::libc::{S_IRWXG, S_IRWXO};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::OnceLock;

/// Whether an attribute is an access control list.
fn is_acl(name: &[u8]) -> bool {
    name == acl::ACCESS || name == acl::DEFAULT
}

/// Whether a kernel that still has a file's old mode grants nothing that the new one refuses.
fn only_widens(old: u32, new: u32) -> bool {
    // Without rights for the group, the kernel ignores the list, which may exclude some others.
    let bypasses_list = old & S_IRWXG == 0 && old & S_IRWXO != 0;
    old & !new == 0 && !bypasses_list
}

/// Answers a request for bytes. The kernel first asks for their length, with a size of 0.
fn sized(result: Result<Vec<u8>, FsError>, size: u32, reply: ReplyXattr) {
    match result {
        Ok(bytes) if size == 0 => reply.size(u32::try_from(bytes.len()).unwrap_or(u32::MAX)),
        Ok(bytes) if bytes.len() > size as usize => reply.error(Errno::ERANGE),
        Ok(bytes) => reply.data(&bytes),
        Err(error) => reply.error(errno(&error)),
    }
}

impl Fuse {
    pub(crate) fn getxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        if is_snapshot_dir(ino) {
            return reply.error(errno(&FsError::NoData));
        }

        let name = name.as_bytes().to_vec();
        let is_live = !self.context.is_past(ino);
        let is_live_acl = is_live && is_acl(&name);
        let may_announce = size == 0 && name == CAPABILITY && self.context.has_gate(ino.0);
        let announcement = may_announce.then(|| Unanswered::announcement(request, ino, &name));
        operation!(self, request, GETXATTR, |cx, start, thread| {
            check_border!(cx, Use::Reads(ino), reply);
            if let Some(announcement) = &announcement {
                // The box keeps the futures of all other requests small.
                Box::pin(cx.open_gate(announcement, ino.0, thread)).await;
            }

            let mut began = start;
            let value = loop {
                let value = cx
                    .reading(ino, None, async |fs, ino| fs.get_xattr(ino, &name).await)
                    .await;
                // The kernel caches access lists, and their absence, until it gets an invalidation.
                if !is_live_acl || cx.cache.record_acl(began, thread, ino.0) {
                    break value;
                }
                began = cx.cache.begin();
            };
            let value = match value {
                Err(error) if is_live => Err(cx.vanished.note(thread, error)),
                value => value,
            };
            sized(value, size, reply);
        });
    }

    pub(crate) fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        if is_snapshot_dir(ino) {
            return sized(Ok(Vec::new()), size, reply);
        }

        let caller = self.rights(request);
        operation!(self, request, GETXATTR, |cx, start, thread| {
            check_border!(cx, Use::Reads(ino), reply);
            let names = cx.reading(ino, None, async |fs, ino| {
                permissions::list_xattr(&caller, fs, ino).await
            });
            sized(names.await, size, reply);
        });
    }

    pub(crate) fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kills_set_group_id: bool,
        reply: ReplyEmpty,
    ) {
        let name = name.as_bytes().to_vec();
        let value = value.to_vec();
        let mode = match flags {
            none if none.is_empty() => SetMode::Any,
            XattrFlags::XATTR_CREATE => SetMode::Create,
            XattrFlags::XATTR_REPLACE => SetMode::Replace,
            both if both == XattrFlags::all() => SetMode::Both,
            _ => return reply.error(Errno::EINVAL),
        };
        let caller = self.rights(request);
        let checked = self.context.cache.checked_owner(ino.0);

        operation!(
            self,
            request,
            SETXATTR,
            changes(ino, reply),
            |cx, start, thread, change| {
                let old_mode = OnceLock::new();
                let permit = |found: &Attributes| {
                    old_mode.get_or_init(|| found.mode);
                    permissions::change_acl(&caller, cx.is_checked(checked, found), found)
                };
                if name.starts_with(b"security.") {
                    cx.write_back(ino, thread).await;
                }

                let changing = cx.begin_acl_change(&name, ino, thread);
                let node = cx.ino(ino);
                let result = cx
                    .fs
                    .set_xattr_with(node, &name, &value, mode, &permit)
                    .await;
                let result = change.finish(result).await;
                match changing {
                    Some(mut changing) if cx.has_only_widened(node, old_mode.get()).await => {
                        changing.reach(Reach::default());
                        cx.cache.widen(ino.0);
                    }
                    changing => cx.finish_acl_change(ino, changing),
                }
                MountUpcalls::changed(&*cx, node.0);
                empty(result, reply);
            }
        );
    }

    pub(crate) fn removexattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        reply: ReplyEmpty,
    ) {
        let name = name.as_bytes().to_vec();
        let caller = self.rights(request);
        let checked = self.context.cache.checked_owner(ino.0);
        operation!(
            self,
            request,
            SETXATTR,
            changes(ino, reply),
            |cx, start, thread, change| {
                let permit = |found: &Attributes| {
                    permissions::change_acl(&caller, cx.is_checked(checked, found), found)
                };
                let changing = cx.begin_acl_change(&name, ino, thread);
                let node = cx.ino(ino);
                let result = cx.fs.remove_xattr_with(node, &name, &permit).await;
                let result = change.finish(result).await;
                cx.finish_acl_change(ino, changing);
                MountUpcalls::changed(&*cx, node.0);
                empty(result, reply);
            }
        );
    }
}

impl Context {
    /// Hold this guard while a thread changes an extended attribute. An access control list also
    /// changes the mode, which the reply does not carry: call `finish_acl_change` after the change.
    fn begin_acl_change(&self, name: &[u8], ino: INodeNo, thread: u32) -> Option<Changing<'_>> {
        if is_acl(name) {
            self.change(ino.0, thread, None, PageRoute::Beside)
        } else {
            None
        }
    }

    /// Whether a file has kept all rights of its earlier mode. That is usual: `cp -a` creates each
    /// file for its owner alone, and then gives it its mode through a list.
    async fn has_only_widened(&self, file: Ino, old_mode: Option<&u32>) -> bool {
        let Some(&old_mode) = old_mode else {
            return false;
        };
        let found = self.fs.attributes(file).await;
        found.is_ok_and(|now| is_file(&now) && only_widens(old_mode, now.mode))
    }

    /// Ends a change that `begin_acl_change` has begun.
    fn finish_acl_change(&self, ino: INodeNo, changing: Option<Changing<'_>>) {
        if changing.is_some() {
            let forgotten = self.cache.unsettle(ino.0);
            if forgotten.pages {
                self.invalidator.refresh(ino.0, forgotten.revocation);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_right_is_no_widening() {
        for (old, new) in [(0o600, 0o644), (0o644, 0o664), (0o640, 0o640)] {
            assert!(only_widens(old, new), "{old:o}");
        }
        for (old, new) in [(0o644, 0o660), (0o2750, 0o770), (0o604, 0o644)] {
            assert!(!only_widens(old, new), "{old:o}");
        }
    }
}
