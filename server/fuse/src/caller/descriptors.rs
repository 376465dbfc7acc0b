//! Finds the files that a process has open. No step sends a request to a mount.

use super::Thread;
use linux::look::{self, Look};
use linux::{Device, procfs};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::RawFd;

impl Thread {
    /// The inode number behind one of its descriptors.
    pub(super) fn inode_of(self, descriptor: RawFd) -> Look<u64> {
        self.number_of(descriptor, "ino:")
    }

    /// The position of a descriptor in its file.
    pub(super) fn position_of(self, descriptor: RawFd) -> Look<u64> {
        self.number_of(descriptor, "pos:")
    }

    fn number_of(self, descriptor: RawFd, label: &str) -> Look<u64> {
        let info = procfs::read(self.0, &format!("fdinfo/{descriptor}"))?.unwrap_or_default();
        let mut rest = procfs::words(&info).skip_while(|word| *word != label);
        Ok(rest.nth(1).and_then(|number| number.parse().ok()))
    }

    /// Those of its open files that have one of these inode numbers, each with its device.
    pub(crate) fn open_among(self, inodes: &BTreeSet<u64>) -> io::Result<Vec<(u64, Device)>> {
        let mut found = Vec::new();
        for number in procfs::descriptors_of(self.0)? {
            found.extend(self.file_among(number, inodes)?);
        }
        Ok(found)
    }

    /// The file behind a descriptor with its device, if it has one of these inode numbers.
    pub(super) fn file_among(self, number: RawFd, inodes: &BTreeSet<u64>) -> Look<(u64, Device)> {
        let Some(ino) = self.inode_of(number)?.filter(|ino| inodes.contains(ino)) else {
            return Ok(None);
        };

        let path = format!("/proc/{}/fd/{number}", self.0);
        match statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()) {
            Ok(file) => Ok(Some((ino, Device(file.stx_dev_major, file.stx_dev_minor)))),
            Err(errno) if look::is_shortage(&errno.into()) => Err(errno.into()),
            // The file is closed by now, or lies on a mount that is not Pulsar's.
            Err(_) => Ok(None),
        }
    }

    /// The processes whose descriptors this thread examines, if it runs `stat /proc/PID/fd/N`.
    pub(crate) fn examined_processes(self) -> Vec<Thread> {
        let process_in = |word: &[u8]| {
            let path = str::from_utf8(word).ok()?;
            let (process, _) = path.strip_prefix("/proc/")?.split_once("/fd/")?;
            process.parse().ok().map(Thread)
        };
        let arguments = self.arguments_of("stat").unwrap_or_default();
        arguments
            .split(|byte| *byte == 0)
            .filter_map(process_in)
            .collect()
    }
}
