//! Reads the files of threads in `/proc`, as bytes. A program's name need not be UTF-8: the kernel even cuts it inside a character.

use std::os::fd::AsRawFd;
use std::path::PathBuf;

mod ioctl {
    // include/uapi/linux/nsfs.h: `NS_GET_OWNER_UID`.
    nix::ioctl_read_bad!(owner, 0xb704, u32);
}

/// `None` if the thread cannot be seen.
pub(super) fn read(thread: u32, file: &str) -> Option<Vec<u8>> {
    std::fs::read(format!("/proc/{thread}/{file}")).ok()
}

/// The target of a link.
pub(super) fn link(thread: u32, file: &str) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{thread}/{file}")).ok()
}

/// The user who has made the thread's user namespace.
pub(super) fn namespace_owner(thread: u32) -> Option<u32> {
    let (namespace, mut owner) = (std::fs::File::open(format!("/proc/{thread}/ns/user")).ok()?, u32::MAX);
    // SAFETY: the kernel writes one user id there.
    unsafe { ioctl::owner(namespace.as_raw_fd(), &raw mut owner) }.ok().map(|_| owner)
}

/// The ids of all processes.
pub(super) fn processes() -> Option<impl Iterator<Item = u32>> {
    Some(std::fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()))
}

/// The words of a text that has no name in it.
pub(super) fn words(text: &[u8]) -> impl Iterator<Item = &str> {
    text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).map(|word| str::from_utf8(word).unwrap_or_default())
}

/// A field of `stat`, by its number in proc_pid_stat(5). The name before it may contain any bytes.
pub(super) fn stat_field(thread: u32, number: usize) -> Option<u64> {
    words(read(thread, "stat")?.rsplit(|byte| *byte == b')').next()?).nth(number - 3)?.parse().ok()
}

/// The file `status`.
#[derive(Debug)]
pub(super) struct Status(pub(super) Vec<u8>);

impl Status {
    pub(super) fn of(thread: u32) -> Option<Status> {
        read(thread, "status").map(Status)
    }

    /// The words of a field; none if it is missing.
    pub(super) fn field(&self, name: &str) -> impl Iterator<Item = &str> {
        let mut lines = self.0.split(|byte| *byte == b'\n');
        words(lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":")).unwrap_or_default())
    }

    pub(super) fn number(&self, name: &str, place: usize) -> Option<u32> {
        self.field(name).nth(place)?.parse().ok()
    }

    /// A set of signals or capabilities.
    pub(super) fn mask(&self, name: &str) -> u64 {
        self.field(name).next().and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_end_inside_a_character() {
        let named = std::thread::spawn(|| {
            nix::sys::prctl::set_name(c") \xd1\x80\xd0").unwrap();
            let thread = nix::unistd::gettid().as_raw() as u32;
            (Status::of(thread).unwrap().number("Uid", 3), stat_field(thread, 4))
        });
        let (user, parent) = (nix::unistd::geteuid().as_raw(), nix::unistd::getppid().as_raw() as u64);
        assert_eq!(named.join().unwrap(), (Some(user), Some(parent)));
    }
}
