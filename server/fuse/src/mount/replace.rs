//! Replaces a mount that no daemon serves any more.
//!
//! Programs that write during a restart must get errors, and must never reach the directory below
//! the mount. So the new mount goes on top of the dead one, is moved beneath it, and then the dead
//! one is unmounted (`MOVE_MOUNT_BENEATH`, Linux 6.5). The dead mount also holds the device number
//! that the new one needs (`device_number`). So a second dead mount, without a number of its own,
//! covers the directory while the first one is removed.
//!
//! Invariants:
//! - At every moment something is mounted on the directory, even if this process dies at any point.
//! - Older kernels cannot move a mount beneath another one. There one dead mount stays below the
//!   new one. The next restart reuses it, so dead mounts never pile up.

use super::{
    Begun, Child, MountOptions, Unmount, begin, count, device, device_number, mount_plain, unmount,
};
use linux::dead_mount::{self, Fate, How};
use nix::mount::MsFlags;
use rustix::fs::{CWD, Mode, OFlags, open};
use rustix::mount::{OpenTreeFlags, open_tree};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Mounts like [`begin`], in the place of the dead mount on that directory. A dead mount covers the
/// directory until a detached one takes its place ([`Child::replace`]). Without `beneath` it works
/// in the way that older kernels need.
///
/// # Errors
/// Those of [`begin`]. A dead mount still covers the directory then.
pub fn replace(
    source: &str,
    directory: &Path,
    options: &MountOptions,
    beneath: bool,
) -> io::Result<Begun> {
    // The descriptor is closed at once, so every access to this mount fails with ENOTCONN.
    drop(mount_plain(source, directory, &MountOptions::default())?);
    if !(beneath && lower(directory)?) {
        while count(directory)? > 1 {
            unmount(directory, Unmount::Abort)?;
        }
    }
    let begun = begin(source, directory, options)?;
    if beneath && begun.detached.is_none() {
        lower(directory)?;
    }
    Ok(begun)
}

/// Mounts like [`begin`], on top of the dead mount on that directory. The kernel passes this on to
/// no other place, so sandboxes keep their covers and their flags.
///
/// # Errors
/// Those of [`begin`].
pub fn cover(source: &str, directory: &Path, options: &MountOptions) -> io::Result<Begun> {
    while count(directory)? > 1 {
        unmount(directory, Unmount::Abort)?;
    }
    set_propagation(directory, MsFlags::MS_PRIVATE)?;
    begin(source, directory, options)
}

/// Lets a mount of [`cover`] pass its inner mounts on to its later binds.
///
/// # Errors
/// Those of `mount(2)`.
pub fn share(directory: &Path) -> io::Result<()> {
    set_propagation(directory, MsFlags::MS_SHARED)
}

fn set_propagation(directory: &Path, kind: MsFlags) -> io::Result<()> {
    let none = None::<&str>;
    Ok(nix::mount::mount(none, directory, none, kind, none)?)
}

impl Child {
    /// Like [`Child::attach`], but in the place of the dead mount that [`replace`] has left on the
    /// directory.
    ///
    /// # Errors
    /// Those of `move_mount(2)` and `umount2(2)`.
    pub fn replace(&self, directory: &Path) -> io::Result<()> {
        put_beneath(&self.mount, directory).map(drop)
    }
}

/// Puts the visible mount on a directory in the place of the one that it hides, which it unmounts.
/// Returns whether the kernel can do this; if not, the mounts are as before.
fn lower(directory: &Path) -> io::Result<bool> {
    let upper = open_tree(
        CWD,
        directory,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;
    unmount(directory, Unmount::Lazy)?;
    put_beneath(&upper, directory)
}

/// Puts a mount in the place of the visible one on a directory. Returns whether the kernel can do
/// this; if not, it goes on top.
fn put_beneath(mount: &OwnedFd, directory: &Path) -> io::Result<bool> {
    let dead_device = device(directory);
    // Opening it this way sends no request.
    let dead = open(directory, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let how = How {
        aborts: true,
        ..How::default()
    };
    let is_removed = dead_mount::replace(&dead, mount, how)? == Fate::Removed;

    // The descriptor would keep the device number in use.
    drop(dead);
    if is_removed && let Some(device) = dead_device {
        device_number::remove(device);
    }
    Ok(is_removed)
}
