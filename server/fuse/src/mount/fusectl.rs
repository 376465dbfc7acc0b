//! Reaches a connection through the kernel's file system `fusectl`, which needs no path to its
//! mount and sends it no request.

use linux::Device;
use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use std::fs::File;
use std::io::{self, Write};

/// The length of the minor number in the kernel's own form of a device number.
const MINOR_BITS: u32 = 20;

/// Opens a control file of a connection for writing. It uses a private mount, because not every
/// machine has one on `/sys/fs/fuse/connections`.
pub(crate) fn open(Device(major, minor): Device, name: &str) -> io::Result<File> {
    open_in(
        "fusectl",
        &format!("{}/{name}", major << MINOR_BITS | minor),
    )
}

/// Opens a file for writing, through a private mount of one of the kernel's own file systems.
pub(super) fn open_in(file_system: &str, path: &str) -> io::Result<File> {
    let context = fsopen(file_system, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let root = fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?;

    let flags = OFlags::WRONLY | OFlags::CLOEXEC;
    Ok(openat(&root, path, flags, Mode::empty())?.into())
}

/// The device number of the connection that a descriptor of /dev/fuse belongs to, from the text of
/// its file in `/proc/PID/fdinfo`. Older kernels do not show it.
pub fn connection_in(fdinfo: &str) -> Option<Device> {
    let number: u32 = fdinfo
        .lines()
        .find_map(|line| line.strip_prefix("fuse_connection:")?.trim().parse().ok())?;
    Some(Device(number >> MINOR_BITS, number % (1 << MINOR_BITS)))
}

/// The means to abort one connection. It never reaches a later one that gets the same number.
#[derive(Debug)]
pub struct Connection(File);

impl Connection {
    /// Finds the connection that has this device number now.
    ///
    /// # Errors
    /// `NotFound` if there is none. The caller needs `CAP_SYS_ADMIN`.
    pub fn find(device: Device) -> io::Result<Connection> {
        open(device, "abort").map(Connection)
    }

    /// Fails all requests of the connection, and all later ones.
    pub fn abort(mut self) -> io::Result<()> {
        self.0.write_all(b"1")
    }
}
