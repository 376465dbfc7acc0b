//! Answers WRITE: a program's call, or the write-back of the pages of a shared mapping.
//!
//! Excludes: the steps around every change of a file's data (`change`).

use super::change::{Change, Durability, SetIds};
use super::direct_writes::DirectWrite;
use crate::activity;
use crate::caller::{Rights, WriteCall};
use crate::kernel::cached::Reach;
use crate::kernel::cached::gates::PageRoute;
use crate::kernel::cached::sizes::{AppendCheck, Sizes};
use crate::mappings::Began;
use crate::mount::TRANSFER_MAX;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::counting::Effort;
use crate::requests::handler::{Fuse, written};
use crate::requests::threads::drive::{OnKill, operation};
use fs::ops::data::{At, Payload, Terms};
use fs::{Attributes, FsError, meters};
use fuser::{FileHandle, INodeNo, LockOwner, OpenFlags, ReplyWrite, Request, WriteFlags};
use nix::libc::{O_APPEND, O_DIRECT, O_DSYNC, O_SYNC};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// How the data of a WRITE has reached the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteKind {
    /// The kernel writes back pages of a shared mapping.
    MmapWriteback,
    /// A program's call has put the data into the pages. It may hold the lock of one.
    Buffered,
    /// A program's call bypasses the pages.
    Direct,
}

impl WriteKind {
    fn of(flags: WriteFlags) -> WriteKind {
        if flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            WriteKind::MmapWriteback
        } else if flags.contains(WriteFlags::FUSE_WRITE_LOCKOWNER) {
            // Only such a write has an owner (fs/fuse/file.c, `fuse_send_write`). The open file's
            // flags do not tell, because `fcntl` changes them.
            WriteKind::Direct
        } else {
            WriteKind::Buffered
        }
    }
}

/// A WRITE request. It owns its data, because it may outlive the FUSE thread's buffer.
struct Write {
    ino: INodeNo,
    handle: FileHandle,
    /// Where the kernel expects the data to begin.
    offset: u64,
    length: u64,
    payload: Payload,
    kind: WriteKind,
    write_flags: WriteFlags,
    open_flags: OpenFlags,
}

impl Write {
    fn new(
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        open_flags: OpenFlags,
    ) -> Write {
        Write {
            ino,
            handle,
            offset,
            length: data.len() as u64,
            payload: Payload::new(offset, data),
            kind: WriteKind::of(write_flags),
            write_flags,
            open_flags,
        }
    }

    /// Whether the kernel writes back pages of a shared mapping.
    fn is_writeback(&self) -> bool {
        self.kind == WriteKind::MmapWriteback
    }

    fn at(&self) -> At {
        if self.is_writeback() {
            // These pages never extend a file, so they cannot undo another node's truncation.
            At::Within(self.offset)
        } else if self.open_flags.0 & O_APPEND != 0 {
            // The kernel's idea of the end is outdated if another node has appended.
            At::End
        } else {
            At::Offset(self.offset)
        }
    }

    fn durability(&self) -> Durability {
        // `O_SYNC` includes the bit of `O_DSYNC`.
        if self.is_writeback() || self.open_flags.0 & O_DSYNC == 0 {
            Durability::Later
        } else if self.open_flags.0 & O_SYNC == O_SYNC {
            Durability::All
        } else {
            Durability::Data
        }
    }

    #[cold]
    fn charge(&self, cx: &Context, thread: u32) {
        cx.charge(thread, self.ino, Effort::Call);
        cx.charge(thread, self.ino, Effort::Write(self.length));
        // After a synchronous write into its pages, the kernel sends an FSYNC, which counts.
        if self.kind == WriteKind::Direct && !matches!(self.durability(), Durability::Later) {
            cx.charge(thread, self.ino, Effort::Flush);
        }
    }

    fn change<'a>(
        &self,
        caller: &'a Rights,
        at: At,
        direct: Option<&'a DirectWrite<'a>>,
    ) -> Change<'a> {
        let clears_set_ids = self
            .write_flags
            .contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let appends = at == At::End;
        Change {
            caller,
            target: (self.ino, self.handle),
            source: None,
            set_ids: if clears_set_ids {
                SetIds::Clear
            } else {
                SetIds::Keep
            },
            append: appends.then(|| self.offset.saturating_add(self.length)),
            is_writeback: self.is_writeback(),
            durability: self.durability(),
            bypass: (self.kind == WriteKind::Direct).then_some(self.open_flags),
            direct,
            route: match self.kind {
                WriteKind::Direct => PageRoute::Past,
                WriteKind::Buffered | WriteKind::MmapWriteback => PageRoute::Through,
            },
            first_half: self.first_half(),
        }
    }

    /// The bytes of a request after which a small write may go on. The kernel ends one with an
    /// absent page that it has filled in part, and where a page of the caller's buffer is absent
    /// (fs/fuse/file.c, `fuse_fill_write_pages`).
    fn first_half(&self) -> Option<Range<u64>> {
        let is_short = self.length < u64::from(TRANSFER_MAX) - linux::page_bytes();
        let bytes = self.offset..self.offset.saturating_add(self.length);
        (self.kind == WriteKind::Buffered && is_short).then_some(bytes)
    }
}

/// A buffered write, whose bytes the pages have already. Unless it ends well, its drop records that
/// the file lacks them.
struct InPages<'a> {
    cx: &'a Context,
    write: &'a Write,
    thread: u32,
    began: Began,
    has_ended: AtomicBool,
}

impl InPages<'_> {
    /// `is_in_place`: the file has all of the bytes, where the pages have them.
    fn end(&self, is_in_place: bool) {
        if self.has_ended.swap(true, Relaxed) {
            return;
        }

        let Write {
            ino,
            offset,
            length,
            ..
        } = *self.write;
        let cx = self.cx;
        cx.cache.end_buffered_write(ino.0, self.thread, is_in_place);
        // The twins get refused bytes too, or the write-back of a mapped page would commit them.
        cx.mappings
            .copied(self.began, ino.0, offset, length, &self.write.payload);

        // The reader of a mapping sends no request. The purge may need a page that this write has
        // locked, so a task of its own waits for it.
        if !is_in_place {
            let mount = cx.mount.clone();
            cx.spawn_until_stop(async move { mount.invalidator.launder(vec![ino.0]).await });
        }
    }
}

impl Drop for InPages<'_> {
    fn drop(&mut self) {
        self.end(false);
    }
}

impl Fuse {
    pub(crate) fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let write = Write::new(ino, handle, offset, data, write_flags, flags);
        meters::WRITE.moved(data.len());
        if activity::is_recording() {
            write.charge(&self.context, request.pid());
        }

        // No program gets the error of a mapped page. So `modify` decides when to give one up, and
        // records that.
        let on_kill = if write.is_writeback() {
            OnKill::Continue
        } else {
            OnKill::StopUnasked
        };
        let caller = self.rights(request);
        operation!(self, request, WRITE, on_kill, |cx, start, thread| {
            check_border!(cx, Use::writing(ino, write.write_flags), reply);
            let result = cx.write_data(&caller, write).await;
            written(result, reply);
        });
    }
}

impl Context {
    /// Writes the data of a request. Returns the number of bytes for the reply.
    async fn write_data(&self, caller: &Rights, mut write: Write) -> Result<u64, FsError> {
        let Write {
            ino,
            handle,
            offset,
            length,
            ..
        } = write;
        let began = self.mappings.begin();
        if write.is_writeback() {
            self.mappings.set_stores(ino.0, true);
            write.payload = self
                .mappings
                .add_twins(ino.0, offset, length, write.payload);
        }

        let in_pages = (write.kind == WriteKind::Buffered).then(|| InPages {
            cx: self,
            write: &write,
            thread: caller.thread.0,
            began,
            has_ended: AtomicBool::new(false),
        });
        if in_pages.is_some() {
            Box::pin(self.admit_buffered(ino.0, handle, caller.thread.0)).await;
            Box::pin(self.watch_pages(ino)).await;
        }

        let mut check = AppendCheck::Needless;
        if write.at() == At::Offset(offset) {
            let known = self.cache.sizes(ino.0, |sizes| sizes.check(offset));
            check = known.unwrap_or(AppendCheck::TryEnd);
        }

        let writing = self.handles.write(handle);
        let written = loop {
            let at = match check {
                AppendCheck::Needless => write.at(),
                AppendCheck::TryEnd => At::ExpectedEnd(offset),
                // The box keeps the futures of all other writes small.
                AppendCheck::AskCaller => Box::pin(self.ask_position(caller, &write)).await?,
            };
            match self
                .write_at(caller, &write, at, began, in_pages.as_ref())
                .await
            {
                Err(FsError::Busy) if matches!(at, At::ExpectedEnd(_)) => {
                    self.cache.sizes(ino.0, Sizes::missed_end);
                    check = AppendCheck::AskCaller;
                }
                result => break result?,
            }
        };

        // After a short count for an asynchronous write, the kernel returns EIO and truncates the
        // file.
        if written < length && !caller.thread.writes().await {
            // The kernel does not hear of the written part, so it keeps some earlier size.
            self.cache.sizes(ino.0, |sizes| sizes.offer(0));
            return Err(FsError::NoSpace);
        }

        if write.kind == WriteKind::Direct && write.open_flags.0 & O_DIRECT != 0 {
            // An asynchronous write drops its pages when it no longer has the inode's lock.
            self.cache.expect_drop(ino.0, 0);
        }

        // Each other exit drops `writing`, which records a failure. Both happen before the reply,
        // because the kernel acts on the reply.
        writing.done();
        Ok(written)
    }

    /// Finds out whether the caller means the offset of its write, or the end of the file.
    async fn ask_position(&self, caller: &Rights, write: &Write) -> Result<At, FsError> {
        let Write { ino, handle, .. } = *write;
        // A thread that polls for its results never sleeps, so each of its writes would wait.
        let was_hidden = self
            .cache
            .sizes(ino.0, |sizes| sizes.is_asynchronous(handle));
        let is_patient = was_hidden != Some(true);
        let number = self.identity.shown(self.ino(ino));
        let call = caller.thread.write_call(number.0, is_patient).await;
        let call = call.map_err(|_| FsError::Refused)?;

        let is_hidden = call == WriteCall::Hidden;
        self.cache
            .sizes(ino.0, |sizes| sizes.set_asynchronous(handle, is_hidden));
        match call {
            WriteCall::Appending => Ok(At::End),
            WriteCall::Positioned => Ok(At::Offset(write.offset)),
            WriteCall::Hidden => {
                let bytes = write.offset..write.offset.saturating_add(write.length);
                self.place_hidden_write(caller.thread, self.ino(ino), bytes)
                    .await
            }
        }
    }

    async fn write_at(
        &self,
        caller: &Rights,
        write: &Write,
        at: At,
        began: Began,
        in_pages: Option<&InPages<'_>>,
    ) -> Result<u64, FsError> {
        let Write { ino, offset, .. } = *write;
        let payload = &write.payload;
        let is_writeback = write.is_writeback();
        let node = self.ino(ino);

        let must_purge = write.kind == WriteKind::Direct && !self.abilities().drops_written_pages;
        let direct =
            must_purge.then(|| DirectWrite::new(self, ino, caller.thread, write.open_flags));
        let direct = direct.as_ref();
        if let Some(direct) = direct {
            direct
                .begin(offset..offset.saturating_add(write.length))
                .await;
        }

        let result = self.modify(write.change(caller, at, direct), async |terms| {
            let is_contested = |found: &Attributes| self.mappings.is_contested(found, payload);
            let may_overdraw = || {
                self.mappings.overdraw(ino.0);
                true
            };
            let terms = Terms {
                is_contested: &is_contested,
                refuses_conflicts: is_writeback && self.guards_mappings(),
                may_overdraw: &may_overdraw,
                ..terms
            };
            // `fs` only commits the data to the cache. The write-behind of `sld` takes it to the
            // disks later, in its own task.
            let result = if is_writeback {
                // The kernel never sends the rest of mapped pages again.
                self.fs.write_all_with(node, at, payload, terms).await
            } else {
                self.fs.write_with(node, at, payload, terms).await
            };

            let (position, written) = result?;
            if let Some(direct) = direct {
                direct.written(position..position.saturating_add(written));
            }
            if let Some(in_pages) = in_pages {
                in_pages.end(position == offset && written == write.length);
            } else if is_writeback {
                self.mappings
                    .written_back(began, ino.0, offset, written, payload);
            }

            let end = if is_writeback {
                0
            } else {
                offset.saturating_add(written)
            };
            if write.kind == WriteKind::Direct {
                let has_moved = position != offset;
                self.purge_before_write_ends(
                    ino.0,
                    end,
                    has_moved,
                    caller.thread,
                    write.open_flags,
                )
                .await;
            }
            Ok((written, Reach { end, zeros: false }))
        });
        result.await
    }
}
