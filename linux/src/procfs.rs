//! Reads the files of threads in `/proc`, as bytes. A program's name need not be UTF-8: the kernel
//! even cuts it inside a character.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::str::FromStr;

mod ioctl {
    // include/uapi/linux/nsfs.h: `NS_GET_USERNS` and `NS_GET_OWNER_UID`.
    nix::ioctl_none_bad!(user_namespace, 0xb701);
    nix::ioctl_read_bad!(owner, 0xb704, u32);
}

/// `None` if the thread cannot be seen.
pub fn read(thread: u32, file: &str) -> Option<Vec<u8>> {
    std::fs::read(format!("/proc/{thread}/{file}")).ok()
}

/// The target of a link.
pub fn link(thread: u32, file: &str) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{thread}/{file}")).ok()
}

/// The user who has made the thread's user namespace.
pub fn namespace_owner(thread: u32) -> Option<u32> {
    let namespace = std::fs::File::open(format!("/proc/{thread}/ns/user")).ok()?;
    let mut owner = u32::MAX;
    // SAFETY: the kernel writes one user id there.
    unsafe { ioctl::owner(namespace.as_raw_fd(), &raw mut owner) }
        .ok()
        .map(|_| owner)
}

/// Whether a namespace belongs to another user namespace than this process does.
pub fn has_other_owner(namespace: &std::fs::File) -> io::Result<bool> {
    // SAFETY: the call takes no argument, and returns a new descriptor that nothing else owns.
    let owner =
        unsafe { std::fs::File::from_raw_fd(ioctl::user_namespace(namespace.as_raw_fd())?) };
    Ok(owner.metadata()?.ino() != std::fs::metadata("/proc/self/ns/user")?.ino())
}

/// The name of the thread's program.
pub fn name(thread: u32) -> Option<Vec<u8>> {
    Some(read(thread, "comm")?.strip_suffix(b"\n")?.to_vec())
}

/// The subgroup of a control group into which a service's supervisor moves the frozen processes.
pub const FROZEN_SUBGROUP: &str = "pulsar-frozen";

/// The thread's control groups, one line for each hierarchy. A frozen thread shows in its usual
/// group, because a freeze must not make it part of another program.
pub fn control_groups(thread: u32) -> Option<String> {
    let text = read(thread, "cgroup")?;
    Some(without_frozen_subgroup(&String::from_utf8_lossy(&text)))
}

fn without_frozen_subgroup(groups: &str) -> String {
    groups.replace(&format!("/{FROZEN_SUBGROUP}\n"), "\n")
}

/// The path of the thread's control group in the unified hierarchy.
pub fn control_group(thread: u32) -> Option<String> {
    control_groups(thread)?
        .lines()
        .find_map(|line| line.strip_prefix("0::"))
        .map(str::to_owned)
}

/// The ids of all processes.
pub fn processes() -> Option<Vec<u32>> {
    numbers("/proc").ok()
}

/// The children of all threads of a process. The kernel can skip one while another one ends.
pub fn children(process: u32) -> Vec<u32> {
    let threads: Vec<u32> = numbers(&format!("/proc/{process}/task")).unwrap_or_default();
    let mut children = Vec::new();
    for thread in threads {
        let list = read(process, &format!("task/{thread}/children")).unwrap_or_default();
        children.extend(words(&list).filter_map(|word| word.parse::<u32>().ok()));
    }
    children
}

/// The descriptors of this thread. One of them was that of the listing itself, and is closed again.
pub fn descriptors() -> io::Result<Vec<RawFd>> {
    numbers("/proc/thread-self/fd")
}

/// The descriptors of a process.
pub fn descriptors_of(process: u32) -> Vec<RawFd> {
    numbers(&format!("/proc/{process}/fd")).unwrap_or_default()
}

/// The entries of a directory whose names are numbers.
pub fn numbers<T: FromStr>(dir: &str) -> io::Result<Vec<T>> {
    Ok(std::fs::read_dir(dir)?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect())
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
    /// The status that `waitpid` would report.
    pub exit_code: u32,
}

impl Stat {
    /// `None` if the thread cannot be seen.
    pub fn of(thread: u32) -> Option<Stat> {
        Stat::parse(&read(thread, "stat")?)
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
            exit_code: field(52).and_then(|code| code.parse().ok()).unwrap_or(0),
        })
    }
}

/// The file `status`.
#[derive(Debug)]
pub struct Status(pub Vec<u8>);

impl Status {
    /// `None` if the thread cannot be seen.
    pub fn of(thread: u32) -> Option<Status> {
        read(thread, "status").map(Status)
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
                Status::of(thread).unwrap().number("Uid", 3),
                Stat::of(thread).map(|stat| stat.parent),
            )
        });
        let user = nix::unistd::geteuid().as_raw();
        let parent = nix::unistd::getppid().as_raw() as u32;
        assert_eq!(named.join().unwrap(), (Some(user), Some(parent)));
        assert!(Stat::parse(b"7 (a").is_none());
    }
}
