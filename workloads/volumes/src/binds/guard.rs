//! Keeps a pod out of the bare directory below its bind.
//!
//! The kubelet does not notice an unmount, and would give the next container an empty directory of
//! the machine's disk. So a FUSE mount without a server lies below each bind. It fails each call,
//! and the container does not start.
//!
//! An immutable directory would still look like an empty volume. Its flag would also outlast a
//! reboot, and fail the scripts that uninstall Kubernetes.

use linux::mounts;
use nix::mount::{MsFlags, mount};
use rustix::mount::{UnmountFlags, unmount};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// `umount -a` with Pulsar's own types spares this one.
const FS_TYPE: &str = "fuse.pulsar-guard";

fn is_on_top(target: &Path) -> io::Result<bool> {
    let top = mounts::visible(mounts::all()?, target);
    Ok(top.is_some_and(|top| top.fs_type == FS_TYPE))
}

/// Creates a directory with its guard, unless it has one.
pub(super) fn put(target: &Path) -> io::Result<()> {
    if is_on_top(target)? {
        return Ok(());
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o750)
        .create(target)?;

    // The connection ends with this descriptor.
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = format!(
        "fd={},rootmode=40000,user_id=0,group_id=0",
        device.as_raw_fd()
    );
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("none"), target, Some(FS_TYPE), flags, Some(&*options))?;
    Ok(())
}

/// Removes the guard of a directory that has no bind.
pub(super) fn remove(target: &Path) -> io::Result<()> {
    if is_on_top(target)? {
        unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    Ok(())
}
