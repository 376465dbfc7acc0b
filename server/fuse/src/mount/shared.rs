//! Makes a further mount of a connection that a daemon serves already. Both mounts have one
//! superblock, and so one cache.
//!
//! The kernel finds the superblock by its loop device, or since Linux 5.15 by a descriptor of its
//! connection. So this needs no path to the first mount, which a user may have unmounted.
//!
//! Excludes: the choice of the connection (the daemon).

use super::detached::{Detached, configure, put};
use super::fusectl::connection_in;
use super::{MOUNT_TYPES, MountOptions, beside_link, device_number, labels};
use linux::Device;
use nix::mount::MsFlags;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::{Access, AtFlags, StatxFlags, accessat, statx};
use rustix::io::Errno;
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fsconfig_set_flag, fspick};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// A further mount that is on no directory yet.
#[derive(Debug)]
pub struct SharedMount(OwnedFd);

/// Whether an unmount or an abort has ended the connection of a descriptor.
pub fn is_disconnected(fuse: &OwnedFd) -> bool {
    let mut fds = [PollFd::new(fuse.as_fd(), PollFlags::empty())];
    poll(&mut fds, PollTimeout::ZERO).is_ok()
        && fds[0]
            .revents()
            .is_some_and(|found| found.contains(PollFlags::POLLERR))
}

/// The loop device of a connection. Each kernel that serves such a mount shows its number.
pub(crate) fn loop_device(fuse: &OwnedFd) -> Option<PathBuf> {
    let path = format!("/proc/thread-self/fdinfo/{}", fuse.as_raw_fd());
    let facts = std::fs::read_to_string(path).ok()?;
    let device = connection_in(&facts)?;
    if !device_number::is_loop(device) {
        return None;
    }

    let entry = std::fs::read_link(format!("/sys/dev/block/{device}")).ok()?;
    Some(Path::new("/dev").join(entry.file_name()?))
}

/// Mounts the superblock of a loop device. Without a descriptor, the kernel cannot make a new one.
fn mount_device(source: &str, options: &MountOptions) -> io::Result<OwnedFd> {
    let mount = |flag: &str| {
        let data = format!("{flag}{}", labels(options));
        configure(MOUNT_TYPES[0], source, &data, options)
    };

    // The kernel wants the flag that the superblock has.
    match mount("rw") {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => mount("ro"),
        mounted => mounted,
    }
}

impl SharedMount {
    /// Mounts the connection of `fuse`. Returns `None` if that has ended.
    ///
    /// This closes `fuse` before any request, which would otherwise wait forever for a dead daemon.
    ///
    /// # Errors
    /// The kernel is too old, the labels for SELinux differ, or `/dev` lacks the loop device.
    pub fn create(
        fuse: OwnedFd,
        source: &str,
        options: &MountOptions,
    ) -> io::Result<Option<SharedMount>> {
        let mounted = match loop_device(&fuse) {
            Some(device) => beside_link(&device, source, || mount_device(source, options)),
            None => {
                let data = format!("fd={}{}", fuse.as_raw_fd(), labels(options));
                configure(MOUNT_TYPES[1], source, &data, options)
            }
        };

        // Another mount may have got the device since the end of the connection.
        if is_disconnected(&fuse) {
            return Ok(None);
        }
        Ok(Some(SharedMount(mounted?)))
    }

    /// The `st_dev` of its files.
    pub fn device(&self) -> io::Result<Device> {
        let how = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let found = statx(&self.0, "", how, StatxFlags::empty())?;
        Ok(Device(found.stx_dev_major, found.stx_dev_minor))
    }

    /// Whether its own flags or those of its superblock forbid writes.
    pub fn is_read_only(&self) -> bool {
        accessat(&self.0, ".", Access::WRITE_OK, AtFlags::empty()) == Err(Errno::ROFS)
    }

    /// Makes the superblock writable. Each mount keeps its own flag `ro`.
    pub fn allow_writes(&self) -> io::Result<()> {
        allow_writes_at(&self.0, Path::new(""))
    }

    /// Puts the file system's root on a directory, in the caller's mount namespace. `child` is its
    /// number, if it lies below a hidden root.
    pub fn attach(self, directory: &Path, child: Option<u64>) -> io::Result<()> {
        let Some(node) = child else {
            return put(&self.0, directory);
        };

        let child = Detached(self.0).open_child(directory, node)?;
        let attached = child.attach(directory);
        child.announce();
        attached
    }
}

/// Like [`super::remount`], but spares the superblock, and so the other mounts.
pub fn remount_alone(directory: &Path, options: &MountOptions) -> io::Result<()> {
    let mut options = options.clone();
    options.flags.insert(MsFlags::MS_BIND);
    super::remount(directory, &options)
}

/// Like [`SharedMount::allow_writes`], for the mount on a directory.
pub fn allow_writes(directory: &Path) -> io::Result<()> {
    allow_writes_at(rustix::fs::CWD, directory)
}

fn allow_writes_at(dir: impl AsFd, path: &Path) -> io::Result<()> {
    let how = FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC;
    let superblock = fspick(dir, path, how)?;
    fsconfig_set_flag(&superblock, "rw")?;
    Ok(fsconfig_reconfigure(&superblock)?)
}
