//! Sends each request to its handler in `requests`: that of the live file system, or that of a
//! snapshot. The requests of an echo go to `echo`.
//!
//! Invariants:
//! - A handler gets the nodes of a request's inodes, and never the kernel's numbers.
//! - The live file system gets no inode of a snapshot. So no change can reach one.
//! - An echo's request goes to the `Responder`, or gets an error. It reaches no other handler.
//! - The table names every request that the mount answers. The library refuses all others.

use crate::echo::Responder;
use crate::event_state::echoes::Sender;
use crate::requests::counting::Effort;
use crate::requests::handler::Fuse;
use crate::requests::tripwire::is_tripwire;
use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem,
    INodeNo, IoctlFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags,
    ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx,
    ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, SetAttr, StatxMask, Whence,
    WriteFlags, XattrFlags,
};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// A mount as `fuser` sees it.
pub(crate) struct Router(pub(crate) Fuse);

/// The first of its arguments.
macro_rules! first {
    ($first:expr $(, $other:expr)*) => {
        $first
    };
}

/// Each row has a request, whose first argument is an inode, and may add:
/// - `by`: the handle that tells an echo from a program, in place of the thread;
/// - `unless`: its own way to find the refusal after a stop (`requests::stops`);
/// - `echo`: the method of the `Responder`, with its arguments besides the reply;
/// - `tripwire`: the same for a `TripwireFile`;
/// - `shares`: the same for the `ShareList`, which refuses all other requests;
/// - `for`: its inodes, and the answer if one of them belongs to a snapshot.
macro_rules! route {
    (
        $fuse:ident, $request:ident, $reply:ident:
        $(
            $name:ident($ino:ident: INodeNo, $($arg:ident: $type:ty),*)
            $(by($handle:ident))?
            $(unless($refusal:expr))?
            $(echo($answer:ident $(, $given:ident)*))?
            $(tripwire($step:ident $(, $passed:ident)*))?
            $(shares($listing:ident $(, $handed:ident)*))?
            $(for $node:ident $(, $second:ident)? => $past:expr)?;
        )*
    ) => {$(
        fn $name(&self, $request: &Request, $ino: INodeNo, $($arg: $type),*) {
            let $fuse = &self.0;
            let $ino = $fuse.context.node_of_request($ino);
            $($(let $second = $fuse.context.node_of_request($second);)?)?
            if $fuse.context.hides($ino) $($(|| $fuse.context.hides($second))?)? {
                return $reply.error(Errno::ESTALE);
            }
            if is_tripwire($ino) {
                return first!(
                    $($fuse.tripwire($request, $ino).$step($($passed,)* $reply),)?
                    $reply.error(Errno::EPERM)
                );
            }
            let sender = first!($(Sender::Handle($handle),)? Sender::Thread($request.pid()));
            if $fuse.context.echoes.include(sender) {
                return first!(
                    $(Responder::new(&$fuse.context).$answer($($given,)* $reply),)?
                    $reply.error(Errno::EPERM)
                );
            }
            if $fuse.context.old_echoes.include(sender) {
                // After any other error of a look-up, the kernel would drop the name.
                return $reply.error(Errno::EINTR);
            }
            if let Some(error) = first!($($refusal,)? $fuse.context.refusal()) {
                return $reply.error(error);
            }
            if $fuse.context.lists_shares($ino) $($(|| $fuse.context.lists_shares($second))?)? {
                return first!(
                    $($fuse.share_list($request).$listing($($handed,)* $reply),)?
                    $reply.error(Errno::EROFS)
                );
            }
            // The kernel releases files by itself, and a write charges its own call.
            if let Sender::Thread(thread) = sender {
                $fuse.context.charge(thread, $ino, Effort::Call);
            }
            $(if $fuse.context.is_past($node) $(|| $fuse.context.is_past($second))? {
                return $past;
            })?
            $fuse.$name($request, $ino, $($arg),*)
        }
    )*};
}

impl Fuse {
    /// A program can always release a lock.
    fn refusal_of_lock(&self, ino: INodeNo, handle: FileHandle, kind: LockType) -> Option<Errno> {
        self.context
            .refusal_through(ino, handle)
            .filter(|_| kind != LockType::Unlock)
    }

    /// The threads of the echoes and of `pulsar-helper` prove their ids with such a request.
    fn refusal_of_xattr(&self, thread: u32, name: &OsStr) -> Option<Errno> {
        let probe = self.context.invalidator.probe();
        if probe.accept(thread, name.as_bytes()) {
            return Some(Errno::EACCES);
        }
        let answer = self
            .context
            .echoes
            .answer_challenge(thread, name.as_bytes());
        answer.or_else(|| self.context.refusal())
    }

    /// No program gets the error of a mapped page, so its write must record the loss.
    fn refusal_of_write(&self, ino: INodeNo, handle: FileHandle, how: WriteFlags) -> Option<Errno> {
        self.context
            .refusal_through(ino, handle)
            .filter(|_| !how.contains(WriteFlags::FUSE_WRITE_CACHE))
    }
}

impl Filesystem for Router {
    fn init(&mut self, request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.0.init(request, config)
    }

    fn destroy(&self) {
        self.0.context.serve_destroy();
    }

    fn interrupt(&self, request: &Request, id: RequestId) -> Result<(), Errno> {
        self.0.interrupt(request, id)
    }

    // One handler reads both kinds of inodes.
    route! { fuse, request, reply:
        getattr(ino: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr)
            unless(fuse.context.refusal_of_attributes(request.pid(), ino, handle))
            echo(getattr, ino) tripwire(getattr) shares(getattr);
        statx(
            ino: INodeNo, handle: Option<FileHandle>, mask: StatxMask, reply: ReplyStatx
        ) unless(fuse.context.refusal_of_attributes(request.pid(), ino, handle)) shares(statx);
        readlink(ino: INodeNo, reply: ReplyData);
        lseek(ino: INodeNo, handle: FileHandle, at: u64, whence: Whence, reply: ReplyLseek)
            unless(fuse.context.refusal_through(ino, handle));
        readdir(ino: INodeNo, handle: FileHandle, at: u64, reply: ReplyDirectory)
            shares(readdir, at);
        getxattr(ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr)
            unless(fuse.refusal_of_xattr(request.pid(), name)) echo(getxattr, name)
            tripwire(getxattr) shares(getxattr);
        listxattr(ino: INodeNo, size: u32, reply: ReplyXattr) shares(listxattr, size);
        ioctl(
            ino: INodeNo, handle: FileHandle, flags: IoctlFlags, command: u32, data: &[u8],
            size: u32, reply: ReplyIoctl
        ) unless(fuse.context.refusal_through(ino, handle)) shares(ioctl);
    }

    // One record counts the look-ups of both.
    fn forget(&self, request: &Request, ino: INodeNo, lookups: u64) {
        let node = self.0.context.node_of_request(ino);
        if !is_tripwire(node) {
            self.0.forget(request, node, lookups);
        }
    }

    // These requests read too, but a snapshot needs no record of the kernel's cache.
    route! { fuse, request, reply:
        lookup(dir: INodeNo, name: &OsStr, reply: ReplyEntry)
            unless(fuse.context.refusal_of_name(name.as_bytes()))
            echo(lookup, dir, name) tripwire(lookup) shares(lookup, name)
            for dir => fuse.lookup_past(request, dir, name, reply);
        open(ino: INodeNo, flags: OpenFlags, kill: bool, reply: ReplyOpen)
            echo(open) tripwire(open) for ino => fuse.open_past(request, ino, flags, reply);
        opendir(ino: INodeNo, flags: OpenFlags, reply: ReplyOpen)
            shares(opendir) for ino => fuse.open_past(request, ino, flags, reply);
        read(
            ino: INodeNo, handle: FileHandle, at: u64, size: u32, flags: OpenFlags,
            owner: Option<LockOwner>, reply: ReplyData
        ) unless(fuse.context.refusal_through(ino, handle))
            tripwire(read, at, size)
            for ino => fuse.read_past(request, (ino, handle), at, size, reply);
        readdirplus(ino: INodeNo, handle: FileHandle, at: u64, reply: ReplyDirectoryPlus)
            shares(readdirplus, at)
            for ino => fuse.readdirplus_past(request, (ino, handle), at, reply);
        statfs(ino: INodeNo, reply: ReplyStatfs) shares(statfs)
            for ino => fuse.statfs(request, fuse.context.identity.root_node(), reply);
    }

    // A snapshot has no open files, no unwritten data and no writers to lock out.
    route! { fuse, request, reply:
        access(ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty)
            shares(agree) for ino => reply.ok();
        flush(ino: INodeNo, handle: FileHandle, owner: LockOwner, reply: ReplyEmpty)
            unless(None) tripwire(agree) for ino => reply.ok();
        release(
            ino: INodeNo, handle: FileHandle, flags: OpenFlags, owner: Option<LockOwner>,
            flush: bool, reply: ReplyEmpty
        ) by(handle) unless(None) echo(agree) tripwire(release) for ino => reply.ok();
        releasedir(ino: INodeNo, handle: FileHandle, flags: OpenFlags, reply: ReplyEmpty)
            by(handle) unless(None) shares(agree) for ino => reply.ok();
        fsync(ino: INodeNo, handle: FileHandle, data_only: bool, reply: ReplyEmpty)
            unless(fuse.context.refusal_through(ino, handle))
            tripwire(agree) for ino => reply.ok();
        fsyncdir(ino: INodeNo, handle: FileHandle, data_only: bool, reply: ReplyEmpty)
            shares(agree) for ino => reply.ok();
        syncfs(ino: INodeNo, reply: ReplyEmpty) shares(syncfs) for ino => reply.ok();
        getlk(
            ino: INodeNo, handle: FileHandle, owner: LockOwner, start: u64, end: u64, kind: LockType,
            reply: ReplyLock
        ) unless(fuse.context.refusal_through(ino, handle))
            for ino => reply.locked(0, 0, LockType::Unlock, 0);
        setlk(
            ino: INodeNo, handle: FileHandle, owner: LockOwner, start: u64, end: u64, kind: LockType,
            pid: u32, sleep: bool, reply: ReplyEmpty
        ) unless(fuse.refusal_of_lock(ino, handle, kind)) for ino => reply.ok();
        flock(
            ino: INodeNo, handle: FileHandle, owner: LockOwner, kind: LockType, pid: u32, sleep: bool,
            reply: ReplyEmpty
        ) unless(fuse.refusal_of_lock(ino, handle, kind)) for ino => reply.ok();
    }

    // These requests change something.
    route! { fuse, request, reply:
        setattr(
            ino: INodeNo, changes: SetAttr, handle: Option<FileHandle>, kill: bool, reply: ReplyAttr
        ) unless(fuse.context.refusal_through(ino, handle))
            echo(setattr, ino) tripwire(write_inode) for ino => reply.error(Errno::EROFS);
        mknod(
            dir: INodeNo, name: &OsStr, kind: FileType, mode: Mode, umask: Mode, rdev: u32,
            owner: Owner, labels: &[SecurityContext<'_>], reply: ReplyEntry
        ) echo(make) for dir => reply.error(Errno::EROFS);
        mkdir(
            dir: INodeNo, name: &OsStr, mode: Mode, umask: Mode, owner: Owner,
            labels: &[SecurityContext<'_>], reply: ReplyEntry
        ) echo(make) for dir => reply.error(Errno::EROFS);
        symlink(
            dir: INodeNo, name: &OsStr, target: &Path, owner: Owner, labels: &[SecurityContext<'_>],
            reply: ReplyEntry
        ) for dir => reply.error(Errno::EROFS);
        create(
            dir: INodeNo, name: &OsStr, mode: Mode, umask: Mode, flags: OpenFlags, kill: bool,
            owner: Owner, labels: &[SecurityContext<'_>], reply: ReplyCreate
        ) for dir => reply.error(Errno::EROFS);
        tmpfile(
            dir: INodeNo, mode: Mode, umask: Mode, flags: OpenFlags, kill: bool, owner: Owner,
            labels: &[SecurityContext<'_>], reply: ReplyCreate
        ) for dir => reply.error(Errno::EROFS);
        link(ino: INodeNo, dir: INodeNo, name: &OsStr, reply: ReplyEntry)
            for ino, dir => reply.error(Errno::EROFS);
        unlink(dir: INodeNo, name: &OsStr, reply: ReplyEmpty)
            echo(remove) for dir => reply.error(Errno::EROFS);
        rmdir(dir: INodeNo, name: &OsStr, reply: ReplyEmpty)
            echo(remove) for dir => reply.error(Errno::EROFS);
        rename(
            from: INodeNo, old: &OsStr, to: INodeNo, new: &OsStr, flags: RenameFlags,
            owner: Option<Owner>, reply: ReplyEmpty
        ) echo(rename) for from, to => reply.error(Errno::EROFS);
        setxattr(
            ino: INodeNo, name: &OsStr, value: &[u8], flags: XattrFlags, position: u32,
            kill: bool, reply: ReplyEmpty
        ) for ino => reply.error(Errno::EROFS);
        removexattr(ino: INodeNo, name: &OsStr, reply: ReplyEmpty)
            echo(agree) for ino => reply.error(Errno::EROFS);
        write(
            ino: INodeNo, handle: FileHandle, at: u64, data: &[u8], how: WriteFlags,
            flags: OpenFlags, owner: Option<LockOwner>, reply: ReplyWrite
        ) by(handle) unless(fuse.refusal_of_write(ino, handle, how))
            tripwire(write, at, data, how) for ino => reply.error(Errno::EROFS);
        fallocate(
            ino: INodeNo, handle: FileHandle, at: u64, length: u64, mode: FallocateFlags,
            reply: ReplyEmpty
        ) unless(fuse.context.refusal_through(ino, handle)) for ino => reply.error(Errno::EROFS);
        // After this error, the kernel copies by itself.
        copy_file_range(
            from: INodeNo, source: FileHandle, from_at: u64, to: INodeNo, target: FileHandle,
            to_at: u64, length: u64, flags: CopyFileRangeFlags, reply: ReplyCopyFileRange
        ) unless(
            fuse.context.refusal_through(from, source).or(fuse.context.refusal_through(to, target))
        ) for from, to => reply.error(Errno::EXDEV);
    }
}
