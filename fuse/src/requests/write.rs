//! Carries out WRITE: a program's call, or the write-back of the pages of a shared mapping.
//!
//! Excludes: the steps around every change of a file's data (`change`).

use super::change::{Change, Durability, SetIds};
use super::context::Context;
use crate::caller::Rights;
use crate::kernel::cached::Reach;
use fs::FsError;
use fs::ops::data::{At, Payload};
use fuser::{FileHandle, INodeNo, OpenFlags, WriteFlags};
use nix::libc::{O_APPEND, O_DSYNC, O_SYNC};

/// A WRITE request. It owns its data, because it may outlive the FUSE thread's buffer.
pub(super) struct Write {
    ino: INodeNo,
    handle: FileHandle,
    /// Where the kernel expects the data to begin.
    offset: u64,
    length: u64,
    payload: Payload,
    write_flags: WriteFlags,
    open_flags: OpenFlags,
}

impl Write {
    pub(super) fn new(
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
            write_flags,
            open_flags,
        }
    }

    /// Whether the kernel writes back pages of a shared mapping.
    pub(super) fn is_stored(&self) -> bool {
        self.write_flags.contains(WriteFlags::FUSE_WRITE_CACHE)
    }

    fn at(&self) -> At {
        if self.is_stored() {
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
        if self.is_stored() || self.open_flags.0 & O_DSYNC == 0 {
            Durability::Later
        } else if self.open_flags.0 & O_SYNC == O_SYNC {
            Durability::All
        } else {
            Durability::Data
        }
    }

    fn change<'a>(&self, caller: &'a Rights) -> Change<'a> {
        let clears_set_ids = self
            .write_flags
            .contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let appends = matches!(self.at(), At::End);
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
            stored: self.is_stored(),
            durability: self.durability(),
        }
    }
}

impl Context {
    /// Writes the data of a request. Returns the number of bytes for the reply.
    pub(super) async fn write_data(&self, caller: &Rights, write: Write) -> Result<u64, FsError> {
        let change = write.change(caller);
        let at = write.at();
        let stored = write.is_stored();
        let Write {
            ino,
            handle,
            offset,
            length,
            mut payload,
            open_flags,
            ..
        } = write;
        let node = self.ino(ino);

        let mut pages = None;
        if stored {
            pages = Some((self.twins.begin(), payload.clone()));
            payload = payload.with_twins(self.twins.of(ino.0, offset, length));
        }

        let writing = self.handles.write(handle);
        let result = self.modify(change, async |terms| {
            let result = self.fs.write_with(node, at, payload, terms).await;
            if !stored && self.writes_pages(open_flags) {
                // The kernel has put the data into its pages, perhaps beside data that other
                // nodes have changed. So these pages count as old.
                let now = self.cache.begin();
                self.cache.record_pages(now, ino.0, caller.thread.0, 0);
            }

            let (_, written) = result?;
            if let Some((began, pages)) = pages
                && self.handles.may_be_mapped(ino.0)
            {
                self.twins.written(began, ino.0, offset, written, &pages);
            }

            let end = if stored {
                0
            } else {
                offset.saturating_add(written)
            };
            Ok((written, Reach { end, zeros: false }))
        });
        let written = result.await?;

        // A short count would lose the rest. The kernel never retries a mapped page, and after an
        // asynchronous write the kernel returns EIO and truncates the file.
        if written < length && (stored || !caller.thread.writes().await) {
            return Err(FsError::NoSpace);
        }

        // Each other exit drops `writing`, which records a failure. Both happen before the reply,
        // because the kernel acts on the reply.
        writing.done();
        Ok(written)
    }
}
