//! Finds the inodes of a mount that programs watch with `inotify` or `fanotify`.
//!
//! The kernel sends no request for a new watch, so only `/proc` tells (fs/notify/fdinfo.c). No step
//! sends a request to a mount.
//!
//! Excludes: when to scan (`watchers`).

use super::Thread;
use cluster::numbering::Numbering;
use foldhash::HashMap;
use linux::{Device, procfs};
use nix::libc;
use nix::sys::time::TimeSpec;
use nix::time::ClockId;
use nix::unistd::Pid;
use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;

/// The kinds of events that a watch wants. `fanotify` uses the same bits.
pub(crate) type Mask = rustix::fs::inotify::WatchFlags;

/// Each scan reads a list of watches of up to this size, even if its process has not run. A child
/// may have added to the list, and ended.
const SHORT_LIST_BYTES: usize = 2048;
/// The kernel's own device numbers have this many bits for the minor number.
const MINOR_BITS: u32 = 20;

/// The watches on one mount. The default knows none, and so takes each inode for watched.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watches {
    /// By the node of the inode.
    masks: Arc<HashMap<u64, Mask>>,
    gets_descriptors: bool,
    is_exact: bool,
}

impl Watches {
    /// The events that programs may want for an inode.
    pub(crate) fn mask(&self, node: u64) -> Mask {
        if !self.is_exact {
            return Mask::ALL_EVENTS;
        }
        self.masks.get(&node).copied().unwrap_or(Mask::empty())
    }

    /// Whether an inode may have a watch.
    pub(crate) fn is_watched(&self, node: u64) -> bool {
        !self.mask(node).is_empty()
    }

    /// Whether the last scan has seen a watch on an inode.
    pub(crate) fn is_surely_watched(&self, node: u64) -> bool {
        self.masks.contains_key(&node)
    }

    /// Whether the last scan has seen no watch at all.
    pub(crate) fn is_empty(&self) -> bool {
        self.masks.is_empty()
    }

    /// Whether `fanotify` opens the file of an event for some program.
    pub(crate) fn gets_descriptors(&self) -> bool {
        self.gets_descriptors
    }

    /// The same table for a later time, when programs may have added watches.
    pub(crate) fn outdated(&self) -> Watches {
        Watches {
            is_exact: false,
            ..self.clone()
        }
    }
}

/// The watches that one descriptor has on the mount.
#[derive(Debug, Default, PartialEq, Eq)]
struct Group {
    marks: Vec<(u64, Mask)>,
    gets_descriptors: bool,
    is_long: bool,
}

impl Group {
    fn parse(info: &str, device: Device) -> Group {
        let wanted = u64::from(device.0) << MINOR_BITS | u64::from(device.1);
        let reports_handles = u64::from(libc::FAN_REPORT_FID | libc::FAN_REPORT_DIR_FID);
        let mut opens_files = false;
        let mut group = Group {
            is_long: info.len() > SHORT_LIST_BYTES,
            ..Group::default()
        };

        for line in info.lines() {
            if line.starts_with("fanotify flags:") {
                opens_files = number(line, "flags:").unwrap_or(0) & reports_handles == 0;
            }
            if number(line, "sdev:") != Some(wanted) {
                continue;
            }

            group.gets_descriptors |= opens_files;
            if let Some(inode) = inode_in(line) {
                group.marks.push((inode, mask_in(line)));
            }
        }
        group
    }
}

fn field<'a>(line: &'a str, label: &str) -> Option<&'a str> {
    line.split(' ').find_map(|word| word.strip_prefix(label))
}

fn number(line: &str, label: &str) -> Option<u64> {
    u64::from_str_radix(field(line, label)?, 16).ok()
}

/// The handle comes first, because the root's `ino` is 1 whatever number the kernel has for it.
fn inode_in(line: &str) -> Option<u64> {
    let Some(handle) = field(line, "f_handle:") else {
        return number(line, "ino:");
    };
    let word = |digits| u32::from_str_radix(digits, 16).ok().map(u32::from_be);
    let high = word(handle.get(..8)?)?;
    let low = word(handle.get(8..16)?)?;
    Some(u64::from(high) << 32 | u64::from(low))
}

fn mask_in(line: &str) -> Mask {
    let bits = number(line, "mask:").unwrap_or(u64::MAX);
    // Each watch ends with its inode, and its program then gets `IN_IGNORED`.
    let mut mask = Mask::from_bits_truncate(bits as u32) & Mask::ALL_EVENTS | Mask::DELETE_SELF;
    if bits & libc::FAN_RENAME != 0 {
        mask |= Mask::MOVE;
    }
    mask
}

/// The descriptors of `inotify` and `fanotify` in one process.
#[derive(Debug)]
struct Process {
    /// The processor time that it had used before the scan read them.
    used: TimeSpec,
    /// `None` if the daemon could not read them.
    descriptors: Option<Vec<Descriptor>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Descriptor {
    thread: u32,
    number: RawFd,
}

/// Scans `/proc`. It skips the processes that have not run since its last scan.
#[derive(Debug)]
pub(crate) struct Scanner {
    device: Device,
    processes: HashMap<u32, Process>,
    groups: HashMap<Descriptor, Arc<Group>>,
    masks: Arc<HashMap<u64, Mask>>,
}

impl Scanner {
    pub(crate) fn new(device: Device) -> Scanner {
        Scanner {
            device,
            processes: HashMap::default(),
            groups: HashMap::default(),
            masks: Arc::default(),
        }
    }

    /// Finds all watches that programs have added before this call.
    pub(crate) fn scan(&mut self, numbering: Numbering) -> Watches {
        let ids = procfs::processes();
        let mut is_exact = ids.is_ok() && Thread::are_all_seen();
        let mut earlier = std::mem::take(&mut self.processes);
        let mut groups = HashMap::default();

        for id in ids.unwrap_or_default() {
            if id == std::process::id() {
                continue;
            }
            let Some(used) = processor_time(id) else {
                continue;
            };

            let idle = earlier
                .remove(&id)
                .filter(|known| known.used == used && known.descriptors.is_some());
            let has_run = idle.is_none();
            let process = idle.unwrap_or_else(|| Process {
                used,
                descriptors: unless_gone(descriptors_of(id)),
            });

            is_exact &= process.descriptors.is_some();
            for descriptor in process.descriptors.iter().flatten() {
                let group = self.group(*descriptor, has_run);
                is_exact &= group.is_some();
                groups.insert(*descriptor, group.unwrap_or_default());
            }
            self.processes.insert(id, process);
        }

        if groups != self.groups {
            self.masks = Arc::new(masks_of(&groups, numbering));
        }
        self.groups = groups;
        Watches {
            masks: self.masks.clone(),
            gets_descriptors: self.groups.values().any(|group| group.gets_descriptors),
            is_exact,
        }
    }

    fn group(&self, descriptor: Descriptor, has_run: bool) -> Option<Arc<Group>> {
        if let Some(known) = self.groups.get(&descriptor)
            && known.is_long
            && !has_run
        {
            return Some(known.clone());
        }

        let Descriptor { thread, number } = descriptor;
        let path = format!("/proc/{thread}/fdinfo/{number}");
        let info = unless_gone(std::fs::read_to_string(path))?;
        Some(Arc::new(Group::parse(&info, self.device)))
    }
}

fn masks_of(groups: &HashMap<Descriptor, Arc<Group>>, numbering: Numbering) -> HashMap<u64, Mask> {
    let mut masks = HashMap::default();
    for (number, mask) in groups.values().flat_map(|group| &group.marks) {
        *masks.entry(numbering.key(*number)).or_insert(Mask::empty()) |= *mask;
    }
    masks
}

fn processor_time(process: u32) -> Option<TimeSpec> {
    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(process.cast_signed())).ok()?;
    clock.now().ok()
}

/// A process or a descriptor that has ended has no watches. After any other error they are unknown.
fn unless_gone<T: Default>(result: io::Result<T>) -> Option<T> {
    match result {
        Ok(found) => Some(found),
        Err(error) => is_gone(&error).then(T::default),
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH))
}

/// The descriptors of a process that can have watches.
fn descriptors_of(process: u32) -> io::Result<Vec<Descriptor>> {
    let mut thread = process;
    let mut numbers = procfs::numbers(format!("/proc/{thread}/fd"))?;
    if numbers.is_empty() {
        // The first thread may have ended before the others.
        let threads = procfs::numbers(format!("/proc/{process}/task"))?;
        thread = threads.last().copied().unwrap_or(process);
        numbers = procfs::numbers(format!("/proc/{thread}/fd"))?;
    }

    let mut found = Vec::new();
    for number in numbers {
        let target = match std::fs::read_link(format!("/proc/{thread}/fd/{number}")) {
            Err(error) if is_gone(&error) => continue,
            target => target?,
        };
        if let Some("anon_inode:inotify" | "anon_inode:[fanotify]") = target.to_str() {
            found.push(Descriptor { thread, number });
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HANDLE: &str = "fhandle-bytes:c fhandle-type:81 f_handle:020000000701000009000000";

    #[test]
    fn a_watch_has_its_handles_number() {
        let info = format!(
            "pos:\t0\nino:\t15\n\
             inotify wd:2 ino:1 sdev:700003 mask:108 ignored_mask:0 {HANDLE}\n\
             inotify wd:1 ino:5 sdev:3 mask:2 ignored_mask:0 {HANDLE}\n"
        );
        let group = Group::parse(&info, Device(7, 3));
        let mask = Mask::CREATE | Mask::CLOSE_WRITE | Mask::DELETE_SELF;
        assert_eq!(group.marks, [(0x2_0000_0107, mask)]);
        assert!(!group.gets_descriptors);
    }

    #[test]
    fn fanotify_without_handles_gets_descriptors() {
        let gets = |flags: &str, device: &str| {
            let info = format!(
                "fanotify flags:{flags} event-flags:0\n\
                 fanotify sdev:{device} mflags:0 mask:8 ignored_mask:0\n"
            );
            Group::parse(&info, Device(0, 3)).gets_descriptors
        };
        assert!(gets("2", "3"));
        assert!(!gets("c02", "3"));
        assert!(!gets("2", "4"));
    }

    #[test]
    fn an_outdated_table_excludes_no_watch() {
        let exact = Watches {
            masks: Arc::new(HashMap::from_iter([(5, Mask::CREATE)])),
            gets_descriptors: false,
            is_exact: true,
        };
        assert!(!exact.is_watched(6));

        let outdated = exact.outdated();
        assert!(outdated.is_watched(6) && !outdated.is_surely_watched(6));
        assert!(outdated.mask(5).contains(Mask::DELETE));
    }
}
