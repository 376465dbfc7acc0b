//! Puts a new mount in the place of a dead one.
//!
//! The new mount goes beneath the dead one, which then leaves (`MOVE_MOUNT_BENEATH`, Linux 6.5). If
//! the kernel refuses that, the new mount goes on top.
//!
//! Invariants:
//! - Something is mounted on the directory at every moment, even if this process dies.
//! - Each step goes by descriptors. So the new mount never stays on a directory that somebody has
//!   just unmounted.

use crate::bind_flags::Flags;
use nix::libc;
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, UnmountFlags, move_mount, unmount};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// The details of a replacement.
#[derive(Clone, Copy)]
pub struct How {
    /// Whether the dead mount stays below the new one on each kernel.
    pub only_covers: bool,
    /// Whether the removal of the dead mount aborts its connection, which its binds share.
    pub aborts: bool,
    /// The flags of the dead mount, if it must become private before the new one goes on top. It
    /// then passes the new one on to no other bind.
    pub private_with: Option<Flags>,
    /// A path that leads to `/proc/self/fd`.
    pub descriptors: &'static str,
}

impl Default for How {
    fn default() -> How {
        How {
            only_covers: false,
            aborts: false,
            private_with: None,
            descriptors: "/proc/self/fd",
        }
    }
}

/// The state in which a replacement leaves the dead mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It has left the directory.
    Removed,
    /// It stays below the new one.
    Covered,
}

/// Replaces the mount whose root is open as `dead`. The mount `new` is on no directory yet.
///
/// # Errors
/// Those of `move_mount(2)` and `umount2(2)`, also if somebody has unmounted `dead`.
pub fn replace(dead: &OwnedFd, new: &OwnedFd, how: How) -> io::Result<Fate> {
    let on_top = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    let beneath = on_top | MoveMountFlags::MOVE_MOUNT_BENEATH;
    if how.only_covers || move_mount(new, "", dead, "", beneath).is_err() {
        if let Some(flags) = how.private_with {
            flags.apply(dead, libc::MS_PRIVATE)?;
        }
        move_mount(new, "", dead, "", on_top)?;
        return Ok(Fate::Covered);
    }

    let link_to = |mount: &OwnedFd| format!("{}/{}", how.descriptors, mount.as_raw_fd());
    let mut flags = UnmountFlags::DETACH;
    flags.set(UnmountFlags::FORCE, how.aborts);
    let removal = unmount(link_to(dead), flags);
    if removal == Err(Errno::INVAL) {
        // A lazy unmount has come between the two steps. Its user wants a bare directory.
        unmount(link_to(new), UnmountFlags::DETACH)?;
    }
    removal?;
    Ok(Fate::Removed)
}
