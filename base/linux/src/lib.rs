//! `linux`: the interfaces of the kernel that several crates use. It knows no other crate of
//! Pulsar.
//!
//! `look` tells "there is none" from "I could not look". `runtime` starts tokio so that a refused
//! thread causes no panic.
//!
//! All errors are those of the system calls.

pub mod arguments;
pub mod bind_flags;
pub mod dead_mount;
pub mod file_handle;
pub mod files;
pub mod fstab;
pub mod held_locks;
pub mod look;
pub mod mounts;
pub mod names;
pub mod nfs;
pub mod procfs;
pub mod runtime;
pub mod socket;

use nix::sys::stat::{major, minor};
use std::sync::OnceLock;
use std::{fmt, io};

/// The major and minor number of a device. It prints as in `/proc` and `/sys`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Device(pub u32, pub u32);

impl Device {
    /// Splits `st_dev` or `st_rdev`.
    pub fn of(number: u64) -> Device {
        Device(major(number) as u32, minor(number) as u32)
    }

    /// Reads `major:minor`.
    pub fn parse(text: &str) -> Option<Device> {
        let (major, minor) = text.split_once(':')?;
        Some(Device(major.parse().ok()?, minor.parse().ok()?))
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.0, self.1)
    }
}

/// The first two numbers of the kernel's version.
pub fn kernel_version() -> Option<(u32, u32)> {
    let read = || std::fs::read_to_string("/proc/sys/kernel/osrelease");
    version_in(&look::patiently(read).ok()?)
}

fn version_in(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// The size of the kernel's pages. On arm64 it can be 16 or 64 KiB.
pub fn page_bytes() -> u64 {
    let bytes = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)
        .ok()
        .flatten();
    bytes.expect("the kernel tells each process its page size") as u64
}

/// A line of text that changes with each boot. After one success, this cannot fail.
pub fn boot_id() -> io::Result<&'static str> {
    static KNOWN: OnceLock<String> = OnceLock::new();
    if let Some(id) = KNOWN.get() {
        return Ok(id);
    }
    let id = look::patiently(|| std::fs::read_to_string("/proc/sys/kernel/random/boot_id"))?;
    Ok(KNOWN.get_or_init(|| id))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_release_begins_with_its_version() {
        let releases = ["6.18.44-x", "5.14.0-427.el9", "7.0\n", "strange"];
        assert_eq!(
            releases.map(super::version_in),
            [Some((6, 18)), Some((5, 14)), Some((7, 0)), None]
        );
    }
}
