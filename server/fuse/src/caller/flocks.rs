//! Finds the locks of `flock` that the kernel manages by itself, as it does on directories.

use super::Thread;
use linux::Device;
use std::collections::BTreeSet;
use std::io;

/// A copy of `/proc/locks`.
pub(crate) struct Flocks(String);

fn inode_text(Device(major, minor): Device, number: u64) -> String {
    format!("{major:02x}:{minor:02x}:{number}")
}

impl Flocks {
    /// This takes some milliseconds, but waits for no mount.
    ///
    /// # Errors
    /// Also if the table would omit the locks of other process namespaces.
    pub(crate) fn read() -> io::Result<Flocks> {
        if !Thread::are_all_seen() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Flocks::read_visible()
    }

    /// Like `read`, but accepts a table without the locks of other process namespaces.
    pub(crate) fn read_visible() -> io::Result<Flocks> {
        std::fs::read_to_string("/proc/locks").map(Flocks)
    }

    /// The numbers of a device's inodes for whose locks processes wait.
    pub(crate) fn awaited(&self, Device(major, minor): Device) -> BTreeSet<u64> {
        let device = format!("{major:02x}:{minor:02x}:");
        let wanted = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
            [_, "->", "FLOCK", _, _, _, inode, ..] => inode.strip_prefix(&device)?.parse().ok(),
            _ => None,
        };
        self.0.lines().filter_map(wanted).collect()
    }

    /// The processes that have taken the locks on an inode. They may have ended since.
    pub(crate) fn takers(&self, device: Device, number: u64) -> Vec<Thread> {
        let inode = inode_text(device, number);
        let taker = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
            [_, "FLOCK", _, _, pid, locked, ..] if locked == inode => pid.parse().ok().map(Thread),
            _ => None,
        };
        self.0.lines().filter_map(taker).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_granted_flocks_have_takers() {
        let table = "1: FLOCK  ADVISORY  READ 41 07:a6e7:99 0 EOF\n\
                     1: -> FLOCK  ADVISORY  WRITE 42 07:a6e7:99 0 EOF\n\
                     2: POSIX  ADVISORY  READ 43 07:a6e7:99 0 EOF\n\
                     3: FLOCK  ADVISORY  WRITE 44 07:a6e7:990 0 EOF\n";
        let takers = Flocks(table.into()).takers(Device(7, 0xa6e7), 99);
        assert_eq!(Vec::from_iter(takers.iter().map(|taker| taker.0)), [41]);
    }
}
