//! The artificial root of a file server's mount. It has one entry for each share, and never changes
//! by a request.
//!
//! The kernel always has a mount's root, so nothing could refuse its file handle. A real directory
//! in that place would let clients reach or replace all names in it.
//!
//! Invariant: the kernel may cache none of these names, so nothing has to invalidate them.

use super::Share;
use crate::kernel::cached::ReplyKind;
use crate::requests::context::Context;
use crate::requests::handler::Fuse;
use crate::requests::names::entry_reply::EntryReply;
use crate::requests::names::publish::Occasion;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::errno;
use fs::{Attributes, FileKind, FsError, Ino, meters};
use fuser::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, ReplyAttr,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyOpen, ReplyStatfs,
    ReplyStatx, ReplyXattr, Request,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

/// The cookies of `.` and `..` come before those of the shares.
const DOTS: u64 = 2;
/// The attributes never change.
const LIFETIME: Duration = Duration::from_secs(1);

/// One request for the artificial root.
pub(crate) struct ShareList<'a> {
    fuse: &'a Fuse,
    request: &'a Request,
}

impl Fuse {
    pub(crate) fn share_list<'a>(&'a self, request: &'a Request) -> ShareList<'a> {
        ShareList {
            fuse: self,
            request,
        }
    }
}

impl ShareList<'_> {
    pub(crate) fn agree(self, reply: ReplyEmpty) {
        reply.ok();
    }

    pub(crate) fn getattr(self, reply: ReplyAttr) {
        self.examine(|attributes| reply.attr(&LIFETIME, &attributes));
    }

    pub(crate) fn statx(self, reply: ReplyStatx) {
        self.examine(|attributes| reply.statx(&LIFETIME, &attributes.into()));
    }

    /// By this request the probes introduce their threads, and a hand-over wakes the idle readers.
    fn examine(self, reply: impl FnOnce(FileAttr)) {
        let cx = &self.fuse.context;
        cx.invalidator.recognise(self.request.pid());
        reply(cx.share_list_attributes());
        cx.quiescer.readers.rest_if_asked();
    }

    pub(crate) fn getxattr(self, reply: ReplyXattr) {
        reply.error(errno(&FsError::NoData));
    }

    pub(crate) fn listxattr(self, size: u32, reply: ReplyXattr) {
        match size {
            0 => reply.size(0),
            _ => reply.data(&[]),
        }
    }

    pub(crate) fn ioctl(self, reply: ReplyIoctl) {
        reply.error(Errno::ENOTTY);
    }

    pub(crate) fn opendir(self, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::empty());
    }

    pub(crate) fn statfs(self, reply: ReplyStatfs) {
        let root = self.fuse.context.identity.root_node();
        self.fuse.statfs(self.request, root, reply);
    }

    pub(crate) fn syncfs(self, reply: ReplyEmpty) {
        let root = self.fuse.context.identity.root_node();
        self.fuse.syncfs(self.request, root, reply);
    }

    pub(crate) fn lookup(self, name: &OsStr, reply: ReplyEntry) {
        let ShareList { fuse, request } = self;
        if name == "." || name == ".." {
            return fuse.context.enter_share_list(reply);
        }
        let shares = fuse.context.shares();
        let has_name = |share: &&Share| share.number.to_string().as_bytes() == name.as_bytes();
        let Some(&share) = shares.iter().find(has_name) else {
            return reply.error(Errno::ENOENT);
        };
        if let Some(border) = &fuse.context.border {
            border.note_use();
        }

        let reply = EntryReply::new(reply, request.pid());
        operation!(fuse, request, LOOKUP, |cx, start, thread| {
            let _asking = cx.cache.ask();
            let found = cx.find_share(share).await;
            let nameless = Occasion::entry(start, thread, ReplyKind::Ordinary, None);
            cx.entry(nameless, found, reply).await;
        });
    }

    pub(crate) fn readdir(self, offset: u64, mut reply: ReplyDirectory) {
        let ShareList { fuse, request } = self;
        operation!(fuse, request, READDIR, |cx, start, thread| {
            for (number, cookie, name) in cx.list_shares(offset).await {
                if reply.add(number, cookie, FileType::Directory, name) {
                    break;
                }
            }
            reply.ok();
        });
    }

    pub(crate) fn readdirplus(self, offset: u64, mut reply: ReplyDirectoryPlus) {
        let ShareList { fuse, request } = self;
        operation!(fuse, request, READDIR, |cx, start, thread| {
            for (number, cookie, name) in cx.list_shares(offset).await {
                if reply.add_without_attr(number, cookie, FileType::Directory, name) {
                    break;
                }
            }
            reply.ok();
        });
    }
}

impl Context {
    /// Whether a node is the artificial root.
    pub(crate) fn lists_shares(&self, node: INodeNo) -> bool {
        self.border.is_some() && node == INodeNo::ROOT
    }

    /// Whether the artificial root is the parent of a directory.
    pub(crate) fn is_at_border(&self, node: INodeNo) -> bool {
        let ino = self.identity.ino(node);
        let generation = self.cache.generation(node.0);
        let is_it = |share: &Share| {
            let is_current = generation.is_none_or(|known| known == share.directory.generation);
            share.directory.ino == ino.0 && is_current
        };
        self.border.is_some() && (self.identity.is_root(node) || self.shares().iter().any(is_it))
    }

    /// Answers a look-up with the artificial root.
    pub(crate) fn enter_share_list(&self, reply: ReplyEntry) {
        let attributes = self.share_list_attributes();
        reply.entry_with_ttls(&LIFETIME, &Duration::ZERO, &attributes, Generation(0));
    }

    fn shares(&self) -> Arc<[Share]> {
        let border = self.border.as_ref();
        border.map(|border| border.shares()).unwrap_or_default()
    }

    fn share_list_attributes(&self) -> FileAttr {
        FileAttr {
            ino: INodeNo::ROOT,
            perm: 0o555,
            // Nobody has counted its subdirectories. `find` knows this value.
            nlink: 1,
            ..self.identity.unknown(self.fs.root(), FileKind::Directory)
        }
    }

    async fn find_share(&self, share: Share) -> Result<Attributes, FsError> {
        let found = self.fs.find_directory(share.directory).await?;
        found.ok_or(FsError::NotFound)
    }

    /// The number, the cookie and the name of each entry after an offset. A damaged share does not
    /// hide the others.
    async fn list_shares(&self, offset: u64) -> Vec<(INodeNo, u64, String)> {
        let mut entries = vec![
            (INodeNo::ROOT, 1, ".".to_owned()),
            (INodeNo::ROOT, DOTS, "..".to_owned()),
        ];
        entries.retain(|(_, cookie, _)| *cookie > offset);

        for &share in &*self.shares() {
            let cookie = DOTS + 1 + u64::from(share.number);
            if cookie > offset && self.find_share(share).await != Err(FsError::NotFound) {
                let number = self.identity.shown(Ino(share.directory.ino));
                entries.push((number, cookie, share.number.to_string()));
            }
        }
        entries
    }
}
