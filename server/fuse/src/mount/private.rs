//! Makes a writable mount of a connection, on no directory.
//!
//! It needs no path to another mount. So it never makes `umount` fail with `EBUSY`, and has none of
//! that mount's flags or inner mounts.

use super::detached::configure;
use super::shared::loop_device;
use super::{MOUNT_TYPES, MountOptions, SELINUX, split_options};
use linux::Device;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The means by which the kernel finds a superblock.
enum Key {
    /// The last unmount of such a superblock waits for a reply. A descriptor would keep that wait
    /// from ending with the daemon.
    LoopDevice(PathBuf),
    Connection(OwnedFd),
}

/// The superblock of a connection. This does not keep it alive.
pub(crate) struct Superblock {
    key: Key,
    /// The kernel wants the labels for SELinux that the superblock has.
    labels: String,
}

impl Superblock {
    pub(crate) fn of(fuse: OwnedFd, device: Option<Device>) -> Superblock {
        let key = match loop_device(&fuse) {
            Some(path) => Key::LoopDevice(path),
            None => Key::Connection(fuse),
        };
        let labels = device
            .filter(|_| Path::new(SELINUX).exists())
            .zip(std::fs::read("/proc/self/mountinfo").ok())
            .map(|(device, table)| labels_in(&String::from_utf8_lossy(&table), device))
            .unwrap_or_default();
        Superblock { key, labels }
    }

    /// Returns the mount's node 1. After an unmount, it can belong to another connection.
    ///
    /// # Errors
    /// `ResourceBusy` if the superblock of a loop device is read-only.
    pub(crate) fn mount(&self) -> io::Result<OwnedFd> {
        self.mount_with(&self.labels)
    }

    /// Like `mount`, but accepts a read-only superblock.
    pub(crate) fn mount_to_read(&self) -> io::Result<OwnedFd> {
        match self.mount() {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                self.mount_with(&format!("ro,{}", self.labels))
            }
            mounted => mounted,
        }
    }

    fn mount_with(&self, data: &str) -> io::Result<OwnedFd> {
        let options = MountOptions::default();
        match &self.key {
            Key::LoopDevice(path) => {
                configure(MOUNT_TYPES[0], &path.to_string_lossy(), data, &options)
            }
            Key::Connection(fuse) => {
                let data = format!("fd={},{data}", fuse.as_raw_fd());
                configure(MOUNT_TYPES[1], "pulsar", &data, &options)
            }
        }
    }
}

/// The labels of a device in a table of mounts, as a list of options.
fn labels_in(table: &str, device: Device) -> String {
    let is_wanted = |line: &&str| line.split(' ').nth(2).and_then(Device::parse) == Some(device);
    let line = table.lines().find(is_wanted).unwrap_or_default();
    let options = split_options(line.rsplit(' ').next().unwrap_or_default());
    Vec::from_iter(options.filter(|option| option.contains("context="))).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_mount_repeats_the_labels() {
        let label = "context=\"system_u:object_r:tmp_t:s0:c1,c2\"";
        let table = format!("9 1 0:50 / /mnt rw - fuse.pulsarfs data rw,{label},allow_other\n");
        assert_eq!(labels_in(&table, Device(0, 50)), label);
        assert_eq!(labels_in(&table, Device(0, 5)), "");
    }
}
