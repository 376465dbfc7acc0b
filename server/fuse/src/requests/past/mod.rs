//! Reads snapshots, below `.snapshots` or through a mount of one. It answers only the requests
//! whose live form must track the kernel's cache. The live handlers answer the others for both,
//! with [`Context::reading`].
//!
//! Only a revert changes a snapshot. So the kernel keeps its pages until then, and the daemon
//! invalidates nothing. Names and attributes still expire, because that is how the kernel learns of
//! a deletion. A handle has the number of its snapshot, so an open file needs no state.
//!
//! Excludes: the requests that would change a snapshot (`serve::route`).

mod ahead;
mod anchors;
mod site;
mod snapshot_dir;

pub(crate) use ahead::Ahead;
pub(crate) use anchors::AnchoredNodes;
pub(crate) use snapshot_dir::is_name_of_snapshot_dir;

use super::context::Context;
use super::handler::Fuse;
use super::names::entry_reply::EntryReply;
use super::privileges::refuse_privileged_program;
use super::threads::drive::{OnKill, operation};
use crate::kernel::cached::Moment;
use crate::kernel::snapshot_nodes::is_snapshot_dir;
use crate::mount::TRANSFER_MAX;
use crate::requests::counting::Effort;
use fs::ops::Detail;
use fs::{DirEntry, FileSystem, Ino, Result, meters};
use fuser::{
    Errno, FileAttr, FileHandle, FopenFlags, INodeNo, OpenAccMode, OpenFlags, ReplyData,
    ReplyDirectoryPlus, ReplyEntry, ReplyOpen, Request,
};
use site::{Shown, Site};
use std::ffi::OsStr;
use std::io::IoSlice;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// The flag of an open for `execve` (`__FMODE_EXEC` in include/linux/fs.h).
pub(crate) const FOR_EXEC: i32 = 0x20;

/// An open file or directory.
type Opened = (INodeNo, FileHandle);
/// Takes a listed entry, and returns whether it wants more.
type Sink<'a> = &'a mut (dyn FnMut(&DirEntry, Shown) -> bool + Send);

impl Fuse {
    pub(crate) fn lookup_past(
        &self,
        request: &Request,
        dir: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        let name = name.as_bytes().to_vec();
        let reply = EntryReply::new(reply, request.pid());
        operation!(self, request, LOOKUP, |cx, start, thread| {
            if is_snapshot_dir(dir) {
                let place = (dir, &name[..]);
                return cx.look_in_snapshot_dir(start, thread, place, reply).await;
            }
            match cx.find_past(dir, &name).await {
                Ok(found) => cx.enter(start, found, reply),
                Err(error) => match cx.past_errno(dir, None, &error) {
                    Errno::ENOENT => cx.reply_missing(cx.lease(), reply),
                    error => reply.error(error),
                },
            }
        });
    }

    pub(crate) fn open_past(
        &self,
        request: &Request,
        node: INodeNo,
        flags: OpenFlags,
        reply: ReplyOpen,
    ) {
        if flags.acc_mode() != OpenAccMode::O_RDONLY {
            return reply.error(Errno::EROFS);
        }
        if is_snapshot_dir(node) {
            return reply.opened(FileHandle(0), FopenFlags::empty());
        }

        operation!(self, request, OPEN, |cx, start, thread| {
            let opened = async {
                let site = cx.site(node, None)?;
                if flags.0 & FOR_EXEC != 0 {
                    refuse_privileged_program(&site.view, site.ino).await?;
                }

                // The kernel may have pages from before the revert, even from an earlier daemon.
                let mut caching = FopenFlags::FOPEN_NOFLUSH;
                if !site.revert.has_changed(site.number) {
                    caching |= FopenFlags::FOPEN_KEEP_CACHE;
                }
                Ok((site.handle(cx.fs.disk().epoch()), caching))
            };
            match opened.await {
                Ok((handle, caching)) => reply.opened(handle, caching),
                Err(error) => reply.error(cx.past_errno(node, None, &error)),
            }
        });
    }

    pub(crate) fn read_past(
        &self,
        request: &Request,
        (node, handle): Opened,
        offset: u64,
        size: u32,
        reply: ReplyData,
    ) {
        operation!(
            self,
            request,
            READ,
            OnKill::StopUnasked,
            |cx, start, thread| {
                let size = size.min(TRANSFER_MAX);
                let read = std::pin::pin!(async {
                    cx.ahead
                        .read(&cx.site(node, Some(handle))?, offset, size)
                        .await
                });
                match cx.background.read(size, read).await {
                    Ok(parts) => {
                        let bytes = parts.iter().map(|part| part.len()).sum();
                        meters::READ.moved(bytes);
                        cx.charge(thread, node, Effort::Read(bytes as u64));
                        reply.data_vectored(&Vec::from_iter(
                            parts.iter().map(|part| IoSlice::new(part)),
                        ));
                    }
                    Err(error) => reply.error(cx.past_errno(node, Some(handle), &error)),
                }
            }
        );
    }

    pub(crate) fn readdirplus_past(
        &self,
        request: &Request,
        dir: Opened,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        operation!(self, request, READDIR, |cx, start, thread| {
            let mut has_entries = false;
            let mut add = |entry: &DirEntry, shown: Shown| {
                let Shown {
                    attributes,
                    lifetime,
                    generation,
                    ..
                } = shown;
                let name = OsStr::from_bytes(&entry.name);
                let fits = !reply.add_with_ttls(
                    entry.next_cookie,
                    name,
                    &lifetime,
                    &lifetime,
                    &attributes,
                    generation,
                );

                // The kernel takes only the names of `.` and `..`.
                if fits && name != "." && name != ".." {
                    cx.count_lookup(start, &shown);
                }
                has_entries |= fits;
                fits
            };

            match cx
                .list_past(dir, offset, Detail::Attributes, &mut add)
                .await
            {
                // The kernel must get the entries that count as look-ups. Its next request meets
                // the error again.
                Err(error) if !has_entries => {
                    reply.error(cx.past_errno(dir.0, Some(dir.1), &error))
                }
                _ => reply.ok(),
            }
        });
    }
}

impl Context {
    /// Reads an inode in the file system that has it: the live one, or a snapshot.
    pub(crate) async fn reading<T>(
        &self,
        node: INodeNo,
        handle: Option<FileHandle>,
        read: impl AsyncFnOnce(&FileSystem, Ino) -> Result<T>,
    ) -> Result<T> {
        let site = self
            .is_past(node)
            .then(|| self.site(node, handle))
            .transpose()?;
        let (fs, ino) = site.as_ref().map_or_else(
            || (&self.fs, self.ino(node)),
            |site| (&*site.view, site.ino),
        );
        read(fs, ino)
            .await
            .map_err(|error| self.past_error(node, handle, &error))
    }

    /// The attributes of an inode, and their lifetime.
    pub(crate) async fn stat_past(
        &self,
        node: INodeNo,
        handle: Option<FileHandle>,
    ) -> Result<(Duration, FileAttr)> {
        if is_snapshot_dir(node) {
            let snapshot_dir = self.snapshot_dir(self.anchor_of(node)?);
            return Ok((snapshot_dir.lifetime, snapshot_dir.attributes));
        }
        let site = self.site(node, handle)?;
        let lifetime = self.lease();
        Ok((
            lifetime,
            self.past_attributes(&site, &site.view.attributes(site.ino).await?),
        ))
    }

    async fn find_past(&self, dir: INodeNo, name: &[u8]) -> Result<Shown> {
        let site = self.site(dir, None)?;
        if name == b".." && self.is_in_snapshot_dir(&site) {
            return Ok(self.snapshot_dir(site.anchor));
        }
        Ok(self.show(&site, &site.view.lookup(site.ino, name).await?))
    }

    pub(crate) async fn list_past(
        &self,
        (node, handle): Opened,
        offset: u64,
        detail: Detail,
        sink: Sink<'_>,
    ) -> Result<()> {
        if is_snapshot_dir(node) {
            let anchor = self.anchor_of(node)?;
            self.list_snapshot_dir(anchor, offset, detail, sink).await;
            return Ok(());
        }

        let site = self.site(node, Some(handle))?;
        site.view.check_complete(site.ino).await?;
        let mut pass_on = |entry: DirEntry| match &entry.attributes {
            _ if entry.name == ".." && self.is_in_snapshot_dir(&site) => {
                sink(&entry, self.snapshot_dir(site.anchor))
            }
            Some(found) if entry.ino != self.fs.root() => sink(&entry, self.show(&site, found)),
            _ => {
                let number = self.past_number(&site, entry.ino, entry.kind);
                sink(&entry, self.stand_in(site.number, number, entry.kind))
            }
        };

        site.view
            .read_directory_unnoticed(site.ino, offset, &mut pass_on, detail)
            .await
    }

    /// Whether a site is a directory directly in `.snapshots`.
    fn is_in_snapshot_dir(&self, site: &Site) -> bool {
        let top = site.anchor.map_or(self.fs.root(), |anchor| Ino(anchor.ino));
        self.pinned.is_none() && site.ino == top
    }

    /// Replies to a look-up with an inode.
    fn enter(&self, start: Moment, shown: Shown, reply: EntryReply) {
        self.count_lookup(start, &shown);
        reply
            .take()
            .entry(&shown.lifetime, &shown.attributes, shown.generation);
    }
}
