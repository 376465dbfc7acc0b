//! Reads the files of threads in `/proc`, as bytes. A program's name need not be UTF-8: the kernel
//! even cuts it inside a character.
//!
//! `None` means that the thread has ended, or that the kernel hides it from this process for good.
//! An error means that this look has failed, and says nothing about the thread (see [`look`]).

use crate::look::{self, Look};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

mod ioctl {
    // include/uapi/linux/nsfs.h: `NS_GET_USERNS` and `NS_GET_OWNER_UID`.
    nix::ioctl_none_bad!(user_namespace, 0xb701);
    nix::ioctl_read_bad!(owner, 0xb704, u32);
}

/// Accesses a file of a thread.
pub(crate) fn access<T>(
    thread: u32,
    file: &str,
    access: impl FnOnce(&Path) -> io::Result<T>,
) -> Look<T> {
    let path = PathBuf::from(format!("/proc/{thread}/{file}"));
    match access(&path) {
        // No later look would help. The links of a thread that is exiting give this error too.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        result => look::at(&path, result),
    }
}

/// The contents of a file.
pub fn read(thread: u32, file: &str) -> Look<Vec<u8>> {
    access(thread, file, |path| std::fs::read(path))
}

/// The target of a link.
pub fn link(thread: u32, file: &str) -> Look<PathBuf> {
    match access(thread, file, |path| std::fs::read_link(path)) {
        // The kernel never shows a target that is longer than a page.
        Err(error) if error.kind() == io::ErrorKind::InvalidFilename => Ok(None),
        target => target,
    }
}

/// The user who has made the thread's user namespace.
pub fn namespace_owner(thread: u32) -> Look<u32> {
    access(thread, "ns/user", |path| {
        let namespace = std::fs::File::open(path)?;
        let mut owner = u32::MAX;
        // SAFETY: the kernel writes one user id there.
        unsafe { ioctl::owner(namespace.as_raw_fd(), &raw mut owner) }?;
        Ok(owner)
    })
}

/// Whether a namespace belongs to another user namespace than this process does.
pub fn has_other_owner(namespace: &std::fs::File) -> io::Result<bool> {
    // SAFETY: the call takes no argument, and returns a new descriptor that nothing else owns.
    let owner =
        unsafe { std::fs::File::from_raw_fd(ioctl::user_namespace(namespace.as_raw_fd())?) };
    Ok(owner.metadata()?.ino() != std::fs::metadata("/proc/self/ns/user")?.ino())
}

/// The name of the thread's program.
pub fn name(thread: u32) -> Look<Vec<u8>> {
    let line = read(thread, "comm")?;
    Ok(line.and_then(|line| line.strip_suffix(b"\n").map(<[u8]>::to_vec)))
}

/// The subgroup of a control group into which a service's supervisor moves the frozen processes.
pub const FROZEN_SUBGROUP: &str = "pulsar-frozen";

/// The thread's control groups, one line for each hierarchy. A frozen thread shows in its usual
/// group, because a freeze must not make it part of another program.
pub fn control_groups(thread: u32) -> Look<String> {
    let text = read(thread, "cgroup")?;
    Ok(text.map(|text| without_frozen_subgroup(&String::from_utf8_lossy(&text))))
}

fn without_frozen_subgroup(groups: &str) -> String {
    groups.replace(&format!("/{FROZEN_SUBGROUP}\n"), "\n")
}

/// The path of the thread's control group in the unified hierarchy.
pub fn control_group(thread: u32) -> Look<String> {
    let groups = control_groups(thread)?.unwrap_or_default();
    let unified = groups.lines().find_map(|line| line.strip_prefix("0::"));
    Ok(unified.map(str::to_owned))
}

/// The ids of all processes.
pub fn processes() -> io::Result<Vec<u32>> {
    numbers("/proc")
}

/// The threads of a process. One that has ended has none.
pub fn threads(process: u32) -> io::Result<Vec<u32>> {
    Ok(access(process, "task", |dir| numbers(dir))?.unwrap_or_default())
}

/// The children of all threads of a process. The kernel can skip one while another one ends.
pub fn children(process: u32) -> io::Result<Vec<u32>> {
    let mut children = Vec::new();
    for thread in threads(process)? {
        let list = read(process, &format!("task/{thread}/children"))?.unwrap_or_default();
        children.extend(words(&list).filter_map(|word| word.parse::<u32>().ok()));
    }
    Ok(children)
}

/// The descriptors of this thread. One of them was that of the listing itself, and is closed again.
pub fn descriptors() -> io::Result<Vec<RawFd>> {
    numbers("/proc/thread-self/fd")
}

/// The descriptors of a process. One that has ended has none.
pub fn descriptors_of(process: u32) -> io::Result<Vec<RawFd>> {
    Ok(access(process, "fd", |dir| numbers(dir))?.unwrap_or_default())
}

/// The entries of a directory whose names are numbers.
pub fn numbers<T: FromStr>(dir: impl AsRef<Path>) -> io::Result<Vec<T>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.parse::<T>().ok()));
    }
    Ok(numbers)
}

/// The words of a text that has no name in it.
pub fn words(text: &[u8]) -> impl Iterator<Item = &str> {
    text.split(u8::is_ascii_whitespace)
        .filter(|word| !word.is_empty())
        .map(|word| str::from_utf8(word).unwrap_or_default())
}

/// The file `stat`. Reading it waits while the process is in `exec`.
#[derive(Debug)]
pub struct Stat {
    /// The name of its program.
    pub name: String,
    /// `R`, `S`, `T`, `Z` …
    pub state: char,
    /// The id of its parent.
    pub parent: u32,
    /// Whether it still runs the program of its parent, because it has not called `exec`.
    pub has_only_forked: bool,
    /// The number of its threads.
    pub threads: u32,
    /// When it started, in clock ticks since boot.
    pub started: u64,
    /// The address of its arguments in its own memory.
    pub arguments_at: Option<u64>,
    /// The status that `waitpid` would report.
    pub exit_code: u32,
}

impl Stat {
    /// Reads the file of a thread.
    pub fn of(thread: u32) -> Look<Stat> {
        Ok(read(thread, "stat")?.and_then(|text| Stat::parse(&text)))
    }

    /// Reads the text of the file.
    pub fn parse(text: &[u8]) -> Option<Stat> {
        // The name, in brackets, may contain anything.
        let text = String::from_utf8_lossy(text);
        let (name, rest) = text.split_once('(')?.1.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_whitespace().collect();

        // The numbers are those of proc_pid_stat(5).
        let field = |number: usize| fields.get(number - 3);
        Some(Stat {
            name: name.to_owned(),
            state: field(3)?.parse().ok()?,
            parent: field(4)?.parse().ok()?,
            // `PF_FORKNOEXEC` in include/linux/sched.h.
            has_only_forked: field(9)?.parse::<u32>().ok()? & 0x40 != 0,
            threads: field(20)?.parse().ok()?,
            started: field(22)?.parse().ok()?,
            arguments_at: field(48).and_then(|address| address.parse().ok()),
            exit_code: field(52).and_then(|code| code.parse().ok()).unwrap_or(0),
        })
    }
}

/// The file `status`.
#[derive(Debug)]
pub struct Status(pub Vec<u8>);

impl Status {
    /// Reads the file of a thread.
    pub fn of(thread: u32) -> Look<Status> {
        Ok(read(thread, "status")?.map(Status))
    }

    /// The words of a field; none if it is missing.
    pub fn field(&self, name: &str) -> impl Iterator<Item = &str> {
        let mut lines = self.0.split(|byte| *byte == b'\n');
        words(
            lines
                .find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":"))
                .unwrap_or_default(),
        )
    }

    /// A word of a field, as a number.
    pub fn number(&self, name: &str, place: usize) -> Option<u32> {
        self.field(name).nth(place)?.parse().ok()
    }

    /// A set of signals or capabilities.
    pub fn mask(&self, name: &str) -> u64 {
        self.field(name)
            .next()
            .and_then(|mask| u64::from_str_radix(mask, 16).ok())
            .unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_freeze_changes_no_control_group() {
        let frozen = "1:cpu:/\n0::/system.slice/db.service/pulsar-frozen\n";
        let usual = "1:cpu:/\n0::/system.slice/db.service\n";
        assert_eq!(without_frozen_subgroup(frozen), usual);
    }

    #[test]
    fn a_name_may_end_inside_a_character() {
        let named = std::thread::spawn(|| {
            nix::sys::prctl::set_name(c") \xd1\x80\xd0").unwrap();
            let thread = nix::unistd::gettid().as_raw() as u32;
            (
                Status::of(thread).unwrap().unwrap().number("Uid", 3),
                Stat::of(thread).unwrap().map(|stat| stat.parent),
            )
        });
        let user = nix::unistd::geteuid().as_raw();
        let parent = nix::unistd::getppid().as_raw() as u32;
        assert_eq!(named.join().unwrap(), (Some(user), Some(parent)));
        assert!(Stat::parse(b"7 (a").is_none());
    }
}
