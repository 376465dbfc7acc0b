//! Answers OPENDIR, READDIR, READDIRPLUS and RELEASEDIR. READDIRPLUS lists a directory together
//! with the attributes of its entries, and a plain READDIR leads the kernel back to it.
//!
//! Invariants:
//! - All waiting happens before the kernel gets any name, because the record of a name counts from
//!   then.
//!
//! Excludes: what the kernel may cache afterwards (`cached`); making way for a directory that was
//! moved (`rename_race`).

use super::publish::{Occasion, Published};
use crate::caller::Thread;
use crate::handles;
use crate::kernel::cached::{Answer, Moment, ReplyKind};
use crate::kernel::hashed_name::HashedName;
use crate::kernel::names::Target;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::handler::{Fuse, empty};
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::{self, errno};
use fs::ops::{AFTER_DOTS, Detail, LIST_BATCH};
use fs::{DirEntry, FileKind, FsError, Ino, meters};
use fuser::{
    FileHandle, FopenFlags, Generation, INodeNo, OpenFlags, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyOpen, Request,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// The handle of directories that the file system does not know to be open: `probe` or
/// `pulsar-helper` has opened them, or they had been removed before.
const ASIDE: FileHandle = FileHandle(1);
/// The bit in the handles of directories whose reads do not count as accesses (O_NOATIME).
const UNNOTICED: u64 = 2;
/// The higher bits count the mount's crashes. The mount state omits directories that nobody can
/// lock, so a crash closes them for the file system.
const CRASHES_SHIFT: u32 = 2;

/// Maximum number of entries in one reply, which waits for the attributes of all of them before it
/// is built.
const ENTRIES_MAX: usize = 64;
/// The number of names with which a program shows whether it wants attributes.
const SAMPLE_NAMES: usize = 16;

fn generation_of(entry: &DirEntry) -> u64 {
    entry
        .attributes
        .as_ref()
        .map_or(entry.generation, |attributes| attributes.generation)
}

fn is_dot_or_dot_dot(entry: &DirEntry) -> bool {
    entry.name == "." || entry.name == ".."
}

/// Adds an entry to a reply. Returns true instead if the reply is full.
fn add(reply: &mut ReplyDirectoryPlus, entry: &DirEntry, shown: &Published) -> bool {
    reply.add_with_ttls(
        entry.next_cookie,
        OsStr::from_bytes(&entry.name),
        &shown.lifetime,
        &shown.name_lifetime,
        &shown.attributes,
        Generation(generation_of(entry)),
    )
}

impl Fuse {
    pub(crate) fn opendir(
        &self,
        request: &Request,
        ino: INodeNo,
        flags: OpenFlags,
        reply: ReplyOpen,
    ) {
        if self.context.helper.opens(ino.0, flags) {
            return reply.opened(ASIDE, FopenFlags::empty());
        }

        operation!(self, request, OPENDIR, |cx, start, thread| {
            check_border!(cx, Use::Reads(ino), reply);
            if cx.invalidator.recognise(thread) {
                return reply.opened(ASIDE, FopenFlags::empty());
            }
            let Some(reply) = cx.serve_sync_command(thread, flags, reply).await else {
                return;
            };

            // After an open directory was removed, it still has attributes, and is empty.
            match cx.fs.open(cx.ino(ino), translate::open_flags(flags)).await {
                Ok(_) => {
                    let unnoticed = if flags.0 & nix::libc::O_NOATIME != 0 {
                        UNNOTICED
                    } else {
                        0
                    };
                    let handle = if cx.guards_directory(flags) {
                        // The box keeps the futures of all listings small.
                        Box::pin(cx.open_lockable(Thread(thread), cx.ino(ino), unnoticed)).await
                    } else {
                        Ok(FileHandle(
                            cx.handles.crashes() << CRASHES_SHIFT | unnoticed,
                        ))
                    };
                    match handle {
                        Ok(handle) => reply.opened(handle, FopenFlags::empty()),
                        Err(error) => reply.error(errno(&error)),
                    }
                }
                // A working directory that was removed can be opened, but the kernel lets no
                // program list it.
                Err(FsError::Stale) if cx.cache.last_attributes(ino.0).is_some() => {
                    reply.opened(ASIDE, FopenFlags::empty())
                }
                Err(error) => reply.error(errno(&cx.vanished.note(thread, error))),
            }
        });
    }

    pub(crate) fn readdir(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        operation!(self, request, READDIR, |cx, start, thread| {
            check_border!(cx, Use::Reads(ino), reply);
            let mut add = |node, entry: &DirEntry| {
                !reply.add(
                    node,
                    entry.next_cookie,
                    translate::kind(entry.kind),
                    OsStr::from_bytes(&entry.name),
                )
            };
            let listed = if cx.is_past(ino) {
                cx.list_past((ino, handle), offset, Detail::Names, &mut |entry, shown| {
                    add(shown.attributes.ino, entry)
                })
                .await
            } else {
                let mut add = |entry: DirEntry| add(cx.identity.shown(entry.ino), &entry);
                let unnoticed = handle.0 & UNNOTICED != 0;
                cx.list_names(ino, unnoticed, offset, &mut add).await
            };
            match listed {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(cx.past_errno(ino, Some(handle), &error)),
            }
        });
    }

    pub(crate) fn readdirplus(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        operation!(self, request, READDIR, |cx, start, thread| {
            check_border!(cx, Use::Reads(ino), reply);
            cx.note_directory_use(cx.ino(ino), handle);
            cx.list_with_attributes(start, thread, ino, handle.0 & UNNOTICED != 0, offset, reply)
                .await;
        });
    }

    pub(crate) fn releasedir(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let is_lockable = handles::is_lockable_directory(handle);
        let is_open = is_lockable || handle.0 >> CRASHES_SHIFT == self.context.handles.crashes();
        if handle == ASIDE || !is_open {
            return reply.ok();
        }
        operation!(
            self,
            request,
            RELEASE,
            OnKill::Continue,
            |cx, start, thread| {
                let closing = cx.clone();
                let closed = cx.close_with(async move {
                    let ino = closing.ino(ino);
                    if is_lockable && !Box::pin(closing.close_lockable(ino, handle)).await {
                        return Ok(());
                    }
                    closing.fs.close(ino).await
                });
                empty(closed.await.unwrap_or(Ok(())), reply);
            }
        );
    }
}

impl Context {
    /// Lists names for a plain READDIR.
    ///
    /// The first READDIRPLUS of a cold directory ends after the dots. The kernel sends the next one
    /// only after a program has looked a name up. A full reply would cost that program a look-up
    /// for each of a thousand names, so the first reply is short.
    pub(crate) async fn list_names(
        &self,
        ino: INodeNo,
        unnoticed: bool,
        offset: u64,
        sink: &mut (dyn FnMut(DirEntry) -> bool + Send),
    ) -> Result<(), FsError> {
        if offset != AFTER_DOTS {
            return self.list(ino, unnoticed, offset, sink, Detail::Names).await;
        }

        let mut listed: Vec<DirEntry> = Vec::new();
        let mut list = |entry| {
            listed.push(entry);
            listed.len() < LIST_BATCH
        };
        self.list(ino, unnoticed, offset, &mut list, Detail::Names)
            .await?;

        // A directory of one batch stays whole, so that no rename can hide one of its files.
        if listed.len() == LIST_BATCH {
            listed.truncate(SAMPLE_NAMES);
        }
        for entry in listed {
            if !sink(entry) {
                break;
            }
        }
        Ok(())
    }

    /// Replies with names and the attributes of their inodes. `unnoticed`: does not count as an
    /// access.
    pub(crate) async fn list_with_attributes(
        &self,
        start: Moment,
        thread: u32,
        ino: INodeNo,
        unnoticed: bool,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let _asking = self.cache.ask();
        let identity = &self.identity;
        let mut listed: Vec<DirEntry> = Vec::with_capacity(ENTRIES_MAX);
        let mut list = |entry| {
            listed.push(entry);
            listed.len() < ENTRIES_MAX
        };

        // The kernel always begins with this request. It continues with it only if a program uses
        // the attributes.
        let detail = if offset == 0 {
            Detail::AtHand
        } else {
            Detail::Attributes
        };
        if let Err(error) = self.list(ino, unnoticed, offset, &mut list, detail).await {
            return reply.error(errno(&error));
        }

        let retired = self.make_way_for_entries(thread, ino, &listed).await;

        // Nothing below waits: the lifetime of the names begins now.
        let may_cache = !self.cache.is_looked_in(ino.0);
        for entry in listed {
            let node = INodeNo(identity.node(entry.ino));
            let generation = generation_of(&entry);
            // A listing passes no barrier. So it must neither drop nor move a directory's entry.
            let place = (ino.0, &*entry.name);
            if !is_dot_or_dot_dot(&entry)
                && self.cache.names().tree.differs(place, (node.0, generation))
            {
                let name = OsStr::from_bytes(&entry.name);
                let kind = translate::kind(entry.kind);
                if reply.add_without_attr(identity.shown(entry.ino), entry.next_cookie, kind, name)
                {
                    break;
                }
                continue;
            }

            let mut shown = Published {
                attributes: identity.unknown(entry.ino, entry.kind),
                lifetime: Duration::ZERO,
                name_lifetime: Duration::ZERO,
            };

            // The kernel takes only the names of `.` and `..`, and counts no look-up for them.
            let mut counts = !is_dot_or_dot_dot(&entry);
            if counts
                && let Some(other) = self.other_generation(entry.ino, generation)
                && !retired.contains(&(entry.ino, other))
            {
                // The inode was removed meanwhile, and the kernel has its successor. With the
                // number 0 it takes only the name.
                shown.attributes.ino = INodeNo(0);
                counts = false;
            }

            match &entry.attributes {
                _ if !counts => {}
                Some(attributes) => {
                    let place = Some((ino, &*entry.name));
                    let occasion = Occasion {
                        may_cache,
                        ..Occasion::entry(start, thread, ReplyKind::Ordinary, place)
                    };
                    shown = self.publish(occasion, attributes);
                }
                None => self.record_bare_entry(start, thread, ino, &entry),
            }

            let is_full = add(&mut reply, &entry, &shown);
            if is_full {
                // This entry is not in the reply, so the kernel will never forget its look-up.
                if counts {
                    self.cache.take_back(node.0, 1);
                }
                break;
            }
        }

        reply.ok();
    }

    /// Makes the kernel give up what contradicts these entries: other generations of their inodes,
    /// and the old places of moved directories. Returns the generations that it has retired.
    async fn make_way_for_entries(
        &self,
        thread: u32,
        directory: INodeNo,
        entries: &[DirEntry],
    ) -> Vec<(Ino, u64)> {
        let mut retired = Vec::new();
        for entry in entries {
            if is_dot_or_dot_dot(entry) {
                continue;
            }

            let generation = generation_of(entry);
            if let Ok(Some(other)) = self.retire_other(thread, entry.ino, generation).await {
                retired.push((entry.ino, other));
            }
            if let Some(attributes) = &entry.attributes {
                self.make_way(attributes, directory, &entry.name).await;
                self.purge_before_size(thread, attributes).await;
            }
        }
        retired
    }

    /// Records the look-up of an entry without attributes, such as a damaged inode. The kernel gets
    /// only its type, with a lifetime of zero, so it asks again before any use.
    fn record_bare_entry(&self, start: Moment, thread: u32, directory: INodeNo, entry: &DirEntry) {
        let answer = Answer {
            thread,
            generation: generation_of(entry),
            kind: Some(entry.kind),
            looked_up: true,
            found: Some(HashedName::new(directory.0, &entry.name)),
            ..Answer::default()
        };
        let node = self.identity.node(entry.ino);
        self.cache.record(start, node, answer, Duration::ZERO);
        if entry.kind == FileKind::Directory {
            let target = Target {
                node,
                generation: answer.generation,
                is_directory: true,
            };
            let place = (directory.0, &*entry.name);
            self.cache.names().tree.tell(place, target, true);
        }
    }

    /// Lists a directory. If `unnoticed` is set, leaves the access time unchanged.
    pub(crate) async fn list(
        &self,
        ino: INodeNo,
        unnoticed: bool,
        offset: u64,
        sink: &mut (dyn FnMut(DirEntry) -> bool + Send),
        detail: Detail,
    ) -> Result<(), FsError> {
        let ino = self.ino(ino);
        if offset == 0 {
            self.fs.check_complete(ino).await?;
        }
        if unnoticed {
            self.fs
                .read_directory_unnoticed(ino, offset, sink, detail)
                .await
        } else {
            self.fs.read_directory(ino, offset, sink, detail).await
        }
    }
}
