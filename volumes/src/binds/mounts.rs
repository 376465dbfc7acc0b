//! Makes, replaces and removes bind mounts. It reads the kernel's table, and touches no mount that may be dead.
//!
//! Invariants:
//! - A bind has its flags before any path leads to it, so its copies in other namespaces have them too.
//! - While a bind is replaced, something is mounted on its directory at every moment.

use crate::dir::Dir;
use crate::{Error, Kind, Result};
use linux::mounts::{self, Mounted};
use nix::libc;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

const READ_ONLY: u64 = libc::MOUNT_ATTR_RDONLY;
const ATIME: u64 = libc::MOUNT_ATTR__ATIME;
/// Each option, the attributes that it decides, and those of them that it sets.
const OPTIONS: [(&str, u64, u64); 16] = [
    ("ro", READ_ONLY, READ_ONLY),
    ("rw", READ_ONLY, 0),
    ("nosuid", libc::MOUNT_ATTR_NOSUID, libc::MOUNT_ATTR_NOSUID),
    ("suid", libc::MOUNT_ATTR_NOSUID, 0),
    ("nodev", libc::MOUNT_ATTR_NODEV, libc::MOUNT_ATTR_NODEV),
    ("dev", libc::MOUNT_ATTR_NODEV, 0),
    ("noexec", libc::MOUNT_ATTR_NOEXEC, libc::MOUNT_ATTR_NOEXEC),
    ("exec", libc::MOUNT_ATTR_NOEXEC, 0),
    ("nodiratime", libc::MOUNT_ATTR_NODIRATIME, libc::MOUNT_ATTR_NODIRATIME),
    ("diratime", libc::MOUNT_ATTR_NODIRATIME, 0),
    ("nosymfollow", libc::MOUNT_ATTR_NOSYMFOLLOW, libc::MOUNT_ATTR_NOSYMFOLLOW),
    ("symfollow", libc::MOUNT_ATTR_NOSYMFOLLOW, 0),
    ("noatime", ATIME, libc::MOUNT_ATTR_NOATIME),
    ("strictatime", ATIME, libc::MOUNT_ATTR_STRICTATIME),
    ("relatime", ATIME, 0),
    ("atime", ATIME, 0),
];

/// Whether a bind can have this mount option.
pub fn is_bind_option(option: &str) -> bool {
    OPTIONS.iter().any(|(name, ..)| *name == option)
}

/// The attributes of a bind. It inherits none from the mount that it copies.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flags(u64);

impl Flags {
    pub(super) fn parse(options: &[String], is_read_only: bool) -> Result<Flags> {
        let mut flags = 0;
        for option in options.iter().flat_map(|list| list.split(',')) {
            let Some((_, decided, set)) = OPTIONS.iter().find(|(name, ..)| *name == option) else {
                let (shown, known) = (String::from_iter(option.chars().take(100)), OPTIONS.map(|(name, ..)| name).join(", "));
                return Err(Error::new(Kind::Invalid, format!("a volume has no mount option {shown:?}; it has {known}")));
            };
            flags = flags & !decided | set;
        }
        Ok(Flags(if is_read_only { flags | READ_ONLY } else { flags }))
    }

    pub(super) fn is_read_only(self) -> bool {
        self.0 & READ_ONLY != 0
    }

    fn apply(self, mount: &OwnedFd, propagation: u64) -> io::Result<()> {
        let all = OPTIONS.iter().fold(0, |all, (_, decided, _)| all | decided);
        let change = libc::mount_attr { attr_set: self.0, attr_clr: all, propagation, userns_fd: 0 };
        let (fd, size) = (mount.as_raw_fd(), size_of_val(&change));
        // SAFETY: the kernel only reads the empty path and `size` bytes of `change`, which outlive the call.
        let result =
            unsafe { libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), libc::AT_EMPTY_PATH, &raw const change, size) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    /// Changes the bind on a directory, and no other mount of its file system.
    pub(super) fn change(self, target: &Path) -> io::Result<()> {
        self.apply(&open_tree(CWD, target, OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_SYMLINK_NOFOLLOW)?, 0)
    }
}

/// The mounts of Pulsar on a directory.
pub(crate) fn on<'a>(table: &'a [Mounted], target: &'a Path) -> impl Iterator<Item = &'a Mounted> {
    table.iter().filter(move |mount| mount.dir == target && (mount.is_pulsar() || cfg!(test)))
}

fn count(target: &Path) -> io::Result<usize> {
    Ok(on(&mounts::all()?, target).count())
}

/// A forced unmount would abort the requests of all other binds.
fn detach_top(target: &Path) -> io::Result<()> {
    Ok(unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?)
}

/// Binds an open directory on `target`, in the place of any earlier bind.
pub(super) fn attach(source: &Dir, target: &Path, flags: Flags) -> io::Result<()> {
    let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let bind = open_tree(source.as_fd(), "", how)?;
    // A mount inside the bind must not appear in the node's own mount.
    flags.apply(&bind, libc::MS_PRIVATE)?;
    let put = |how| move_mount(&bind, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | how);
    let earlier = count(target)?;
    (1..earlier).try_for_each(|_| detach_top(target))?;
    // Before Linux 6.5, one dead bind stays below the new one.
    if earlier > 0 && put(MoveMountFlags::MOVE_MOUNT_BENEATH).is_ok() {
        return detach_top(target);
    }
    Ok(put(MoveMountFlags::empty())?)
}

/// Removes all binds from a directory.
pub(crate) fn detach(target: &Path) -> io::Result<()> {
    (0..count(target)?).try_for_each(|_| detach_top(target))
}
