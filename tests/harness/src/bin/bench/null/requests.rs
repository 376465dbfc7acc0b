//! The replies of the null server. It lets the kernel cache everything, but it pays for the same as
//! any server that shares its files: it sees each `open` and `close`, and writers bypass the
//! kernel's pages.

use super::store::{NOTHING, Store};
use fuser::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, Mode, OpenAccMode, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, Request,
    SecurityContext, SetAttr, TimeOrNow, WriteFlags,
};
use parking_lot::Mutex;
use std::ffi::OsStr;
use std::io;
use std::time::Duration;

/// Longer than any pause.
const LIFETIME: Duration = Duration::from_secs(86_400);

#[derive(Default)]
pub(super) struct Null(Mutex<Store>);

impl Null {
    fn make(
        &self,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        owner: Owner,
    ) -> Result<FileAttr, Errno> {
        let mut store = self.0.lock();
        let ino = store.add(kind, mode, owner).attr.ino;
        store.link(ino, parent, name)
    }
}

fn caching(flags: OpenFlags) -> FopenFlags {
    if flags.acc_mode() == OpenAccMode::O_RDONLY {
        FopenFlags::FOPEN_KEEP_CACHE
    } else {
        FopenFlags::FOPEN_DIRECT_IO
    }
}

fn entry(reply: ReplyEntry, result: Result<FileAttr, Errno>) {
    match result {
        Ok(attr) => reply.entry(&LIFETIME, &attr, Generation(0)),
        Err(e) => reply.error(e),
    }
}

fn done(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(e),
    }
}

impl fuser::Filesystem for Null {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // This saves a request for each `chown`. The server also works without it.
        let _ = config.add_capabilities(InitFlags::FUSE_HANDLE_KILLPRIV_V2);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        entry(
            reply,
            Ok(self
                .0
                .lock()
                .find(parent, name)
                .map_or(NOTHING, |inode| inode.attr)),
        );
    }

    fn forget(&self, _: &Request, ino: INodeNo, _lookups: u64) {
        self.0.lock().forget(ino);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.0.lock().inode(ino) {
            Ok(inode) => reply.attr(&LIFETIME, &inode.attr),
            Err(e) => reply.error(e),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _kill: bool,
        reply: ReplyAttr,
    ) {
        let mut store = self.0.lock();
        let Ok(inode) = store.inode(ino) else {
            return reply.error(Errno::ENOENT);
        };

        if let Some(size) = changes.size {
            inode.resize(size);
        }

        let attr = &mut inode.attr;
        attr.perm = changes.mode.map_or(attr.perm, |mode| mode.bits());
        attr.uid = changes.uid.unwrap_or(attr.uid);
        attr.gid = changes.gid.unwrap_or(attr.gid);
        if let Some(TimeOrNow::SpecificTime(time)) = changes.mtime {
            attr.mtime = time;
        }
        reply.attr(&LIFETIME, attr);
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        entry(
            reply,
            self.make(parent, name, FileType::Directory, mode, owner),
        );
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        flags: OpenFlags,
        _kill: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match self.make(parent, name, FileType::RegularFile, mode, owner) {
            Ok(attr) => reply.created(
                &LIFETIME,
                &attr,
                Generation(0),
                FileHandle(0),
                caching(flags),
            ),
            Err(e) => reply.error(e),
        }
    }

    fn link(&self, _: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        entry(reply, self.0.lock().link(ino, parent, name));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        done(reply, self.0.lock().remove(parent, name));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        done(reply, self.0.lock().remove(parent, name));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        to_parent: INodeNo,
        to_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(Errno::EINVAL);
        }
        done(
            reply,
            self.0.lock().rename(parent, name, to_parent, to_name),
        );
    }

    fn open(&self, _: &Request, _: INodeNo, flags: OpenFlags, _kill: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), caching(flags));
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut store = self.0.lock();
        let Ok(inode) = store.inode(ino) else {
            return reply.error(Errno::ENOENT);
        };
        let rest = inode.data.get(offset as usize..).unwrap_or_default();
        reply.data(&rest[..rest.len().min(size as usize)]);
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mut store = self.0.lock();
        let Ok(inode) = store.inode(ino) else {
            return reply.error(Errno::ENOENT);
        };
        inode.resize(inode.attr.size.max(offset + data.len() as u64));
        inode.data[offset as usize..][..data.len()].copy_from_slice(data);
        reply.written(data.len() as u32);
    }

    /// After the default, `ENOSYS`, the kernel would send no further one.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _data_only: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let mut store = self.0.lock();
        let Ok(dir) = store.inode(ino) else {
            return reply.error(Errno::ENOENT);
        };
        for (place, (name, ino, kind)) in dir.entries.range(offset..) {
            if reply.add(*ino, place + 1, *kind, name) {
                break;
            }
        }
        reply.ok();
    }
}
