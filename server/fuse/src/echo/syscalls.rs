//! The system calls of echoes.
//!
//! Invariant: each call stays in a private mount. That mount has no inner mounts, and no call
//! follows a link in it.

use super::Refusal;
use super::orders::{Answer, Failure, Order, Socket};
use crate::event_state::call::{Call, Entry, NOWHERE_NAME, Node, Touch};
use crate::mount::open_inode::open_inode;
use crate::mount::private::Superblock;
use cluster::numbering::Numbering;
use rustix::fs::{
    self as sys, AtFlags, CWD, FileType, Mode, OFlags, RenameFlags, StatxFlags, Timespec,
    Timestamps,
};
use rustix::io::Errno;
use rustix::process::{chdir, fchdir};
use std::io::ErrorKind;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// The kernel checks no permissions of the inode for an attribute in this namespace.
pub(super) const ATTRIBUTE: &str = "trusted.pulsar.echo";
/// The kernel raises `IN_MODIFY` if a call sets this time alone.
const MODIFICATION: Timestamps = Timestamps {
    last_access: Timespec {
        tv_sec: 0,
        tv_nsec: sys::UTIME_OMIT,
    },
    last_modification: Timespec {
        tv_sec: 0,
        tv_nsec: sys::UTIME_NOW,
    },
};

pub(super) struct PrivateMount<'a> {
    daemon: &'a Socket,
    root: OwnedFd,
    /// That of the running call.
    numbering: Numbering,
}

impl<'a> PrivateMount<'a> {
    pub(super) fn new(superblock: &Superblock, daemon: &'a Socket) -> Result<Self, Failure> {
        let root = superblock.mount().map_err(|error| {
            Failure::Refused(match error.kind() {
                ErrorKind::ResourceBusy => Refusal::ReadOnly,
                _ => Refusal::Unreachable(error.to_string()),
            })
        })?;
        Ok(PrivateMount {
            daemon,
            root,
            numbering: Numbering::default(),
        })
    }

    /// Sends a request with this name of an attribute.
    pub(super) fn ask_for(&self, secret: &str) {
        let _ = sys::getxattr(path_of(&self.root), secret, &mut [0_u8; 0]);
    }

    /// The calls begin at the working directory, because opening the root would raise an event.
    pub(super) fn enter(&self) -> Result<(), Failure> {
        Ok(fchdir(&self.root)?)
    }

    pub(super) fn make(&mut self, call: &Call, numbering: Numbering) -> Result<(), Failure> {
        self.numbering = numbering;
        match call {
            // This fails if the superblock is read-only.
            Call::Nothing => sys::access(path_of(&self.root), sys::Access::WRITE_OK)?,
            Call::LookUp(entry) | Call::Unlinked(entry) => drop(self.find(entry)?),
            // The kernel trusts no cached name when it is to create one.
            Call::Refresh(entry) => match make_file(&self.open(entry.directory)?, &entry.name) {
                Err(Errno::EXIST) => {}
                other => other?,
            },
            Call::Make(entry, node) if node.is_directory() => {
                sys::mkdirat(self.open(entry.directory)?, &entry.name[..], Mode::empty())?;
            }
            Call::Make(entry, _) => make_file(&self.open(entry.directory)?, &entry.name)?,
            Call::Remove(entry) => {
                let mut flags = AtFlags::empty();
                flags.set(
                    AtFlags::REMOVEDIR,
                    entry.target.is_some_and(Node::is_directory),
                );
                sys::unlinkat(self.open(entry.directory)?, &entry.name[..], flags)?;
            }
            Call::Rename(entries) => self.rename(entries, RenameFlags::empty())?,
            Call::Exchange(entries) => self.rename(entries, RenameFlags::EXCHANGE)?,
            Call::Touch(how, entry) => self.touch(*how, &self.find(entry)?)?,
            Call::TouchInode(how, node) => {
                let inode = self.open(*node)?;
                if *how == Touch::Modify {
                    stat(&inode, AtFlags::STATX_FORCE_SYNC)?;
                }
                self.touch(*how, &inode)?;
            }
        }
        Ok(())
    }

    fn rename(&self, [from, to]: &[Entry; 2], flags: RenameFlags) -> Result<(), Failure> {
        let old_parent = self.open(from.directory)?;
        let new_parent = self.open(to.directory)?;
        sys::renameat_with(old_parent, &from.name[..], new_parent, &to.name[..], flags)?;
        Ok(())
    }

    fn touch(&self, how: Touch, inode: &OwnedFd) -> Result<(), Failure> {
        match how {
            Touch::Modify => {
                let cached = stat(inode, AtFlags::STATX_DONT_SYNC)?;
                self.daemon.send(&Answer::CachedSize(cached.stx_size))?;
                self.daemon.receive::<Order>()?;
                sys::utimensat(inode, "", &MODIFICATION, AtFlags::EMPTY_PATH)?;
            }
            Touch::Attrib => sys::removexattr(path_of(inode), ATTRIBUTE)?,
            Touch::Close => {
                // The call would otherwise wait for the holder of a lease.
                let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
                sys::open(path_of(inode), flags, Mode::empty())?;
            }
        }
        Ok(())
    }

    fn open(&self, node: Node) -> Result<OwnedFd, Failure> {
        if node == Node::NOWHERE {
            return Ok(open_name(&self.root, NOWHERE_NAME)?);
        }
        let number = self.numbering.number(node.number);
        open_inode(&CWD, number, node.generation).map_err(|error| match error {
            nix::Error::EPERM | nix::Error::ENOSYS => {
                let why = format!("open_by_handle_at: {}", error.desc());
                Failure::Refused(Refusal::Unreachable(why))
            }
            _ if node.is_directory() => Failure::Disconnected(node),
            _ => Errno::from_raw_os_error(error as i32).into(),
        })
    }

    /// Opens an entry's target, and no other inode that the kernel has cached under its name.
    fn find(&self, entry: &Entry) -> Result<OwnedFd, Failure> {
        let inode = open_name(&self.open(entry.directory)?, &entry.name)?;
        let number = stat(&inode, AtFlags::STATX_DONT_SYNC)?.stx_ino;
        let found = self.numbering.key(number);
        if entry.target.is_none_or(|target| target.number != found) {
            return Err(Errno::STALE.into());
        }
        Ok(inode)
    }
}

impl Drop for PrivateMount<'_> {
    fn drop(&mut self) {
        let _ = chdir("/");
    }
}

/// A path for the calls that take no descriptor of `O_PATH`. It ends at a symbolic link itself.
fn path_of(inode: &OwnedFd) -> String {
    format!("/proc/thread-self/fd/{}", inode.as_raw_fd())
}

fn open_name(directory: &impl AsFd, name: &[u8]) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    sys::openat(directory, name, flags, Mode::empty())
}

fn make_file(directory: &OwnedFd, name: &[u8]) -> Result<(), Errno> {
    sys::mknodat(directory, name, FileType::RegularFile, Mode::empty(), 0)
}

fn stat(inode: &OwnedFd, how: AtFlags) -> Result<sys::Statx, Errno> {
    sys::statx(
        inode,
        "",
        AtFlags::EMPTY_PATH | how,
        StatxFlags::INO | StatxFlags::SIZE,
    )
}
