//! Reads the kernel's records of all forks on this machine. The layouts are those of
//! perf_event_open(2).
//!
//! The event counts nothing, and needs no hardware. Unlike the process connector, it also works in
//! a namespace, whose process ids it then reports.
//!
//! Excludes: which processes descend from a service (`descent`).

use nix::errno::Errno;
use nix::libc::{self, c_long};
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};

const PERF_TYPE_SOFTWARE: u32 = 1;
const PERF_COUNT_SW_DUMMY: u64 = 9;
const PERF_FLAG_FD_CLOEXEC: c_long = 8;
const PERF_RECORD_FORK: u32 = 7;
const EXCLUDE_KERNEL: u64 = 1 << 5;
const RECORD_TASKS: u64 = 1 << 13;
const USE_CLOCK_ID: u64 = 1 << 25;
const ALL_PROCESSES: c_long = -1;
const NO_GROUP: c_long = -1;

const WORD_BYTES: usize = size_of::<u64>();
/// The places of `data_head` and `data_tail` in the first page.
const HEAD_WORD: usize = 128;
const TAIL_WORD: usize = 129;
/// This takes the fork and the exit of about 1,000 threads. It is a multiple of all page sizes.
const RING_BYTES: NonZeroUsize = NonZeroUsize::new(64 << 10).unwrap();
/// The kernel may have dropped a record if a ring has less space.
const SPACE_BYTES_MIN: u64 = 128;
/// The maximum number of passes over all rings in one read.
const PASSES_MAX: usize = 16;

/// `perf_event_attr`, up to its clock.
#[repr(C)]
#[derive(Default)]
struct Attributes {
    kind: u32,
    size: u32,
    config: u64,
    sampling: [u64; 3],
    flags: u64,
    unused: [u32; 11],
    clock: libc::clockid_t,
}

/// The birth of a process or of a thread.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fork {
    pub parent: u32,
    pub child: u32,
    pub is_thread: bool,
}

/// The ring buffer of one processor, behind its first page.
struct Ring {
    start: NonNull<AtomicU64>,
    bytes: usize,
}

// SAFETY: the mapping belongs to no thread, and this type uses only atomic accesses.
unsafe impl Send for Ring {}

fn halves(word: u64) -> [u32; 2] {
    let [a, b, c, d, second @ ..] = word.to_ne_bytes();
    [[a, b, c, d], second].map(u32::from_ne_bytes)
}

impl Ring {
    fn open(processor: u16) -> io::Result<Ring> {
        let mut attributes = Attributes {
            kind: PERF_TYPE_SOFTWARE,
            size: size_of::<Attributes>() as u32,
            config: PERF_COUNT_SW_DUMMY,
            flags: EXCLUDE_KERNEL | RECORD_TASKS | USE_CLOCK_ID,
            clock: libc::CLOCK_MONOTONIC,
            ..Attributes::default()
        };
        // SAFETY: the kernel stays within the size that the attributes state.
        let number = Errno::result(unsafe {
            libc::syscall(
                libc::SYS_perf_event_open,
                &raw mut attributes,
                ALL_PROCESSES,
                c_long::from(processor),
                NO_GROUP,
                PERF_FLAG_FD_CLOEXEC,
            )
        })?;
        // SAFETY: the descriptor is new, so nothing else owns it.
        let event = unsafe { OwnedFd::from_raw_fd(number as RawFd) };

        let bytes = RING_BYTES.saturating_add(linux::page_bytes() as usize);
        let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: the kernel chooses an unused address. The mapping keeps the event alive.
        let start = unsafe { mmap(None, bytes, access, MapFlags::MAP_SHARED, &event, 0) }?;
        Ok(Ring {
            start: start.cast(),
            bytes: bytes.get(),
        })
    }

    /// Moves the new forks into a list, each with its time. Returns false if some may be missing.
    fn drain(&self, forks: &mut Vec<(u64, Fork)>) -> bool {
        // SAFETY: the mapping has these aligned words until `drop`.
        let words =
            unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.bytes / WORD_BYTES) };
        let data = &words[(self.bytes - RING_BYTES.get()) / WORD_BYTES..];
        let head = words[HEAD_WORD].load(Ordering::Acquire);
        let tail = words[TAIL_WORD].load(Ordering::Relaxed);

        let mut at = tail;
        while at < head {
            let first = at as usize / WORD_BYTES;
            let word = |place: usize| data[(first + place) % data.len()].load(Ordering::Relaxed);
            let [kind, _] = halves(word(0));
            if kind == PERF_RECORD_FORK {
                let [process, parent] = halves(word(1));
                let [child, _] = halves(word(2));
                let fork = Fork {
                    parent,
                    child,
                    is_thread: child != process,
                };
                forks.push((word(3), fork));
            }

            let [_, _, _, _, _, _, size @ ..] = word(0).to_ne_bytes();
            at += u64::from(u16::from_ne_bytes(size)).max(WORD_BYTES as u64);
        }

        // The kernel has continued to write meanwhile.
        words[TAIL_WORD].store(head, Ordering::SeqCst);
        words[HEAD_WORD].load(Ordering::SeqCst) + SPACE_BYTES_MIN <= tail + RING_BYTES.get() as u64
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // SAFETY: no reference into the mapping outlives `drain`.
        let _ = unsafe { munmap(self.start.cast(), self.bytes) };
    }
}

/// Reads a list such as `0-3,8`.
fn processors_in(list: &str) -> Option<Vec<u16>> {
    let mut processors = Vec::new();
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        processors.extend(first.parse::<u16>().ok()?..=last.parse().ok()?);
    }
    Some(processors)
}

/// The records of all processors that were online at the start.
pub(super) struct Forks(Vec<Ring>);

impl Forks {
    /// Fails where the kernel keeps the records from root, as in an unprivileged container.
    pub(super) fn open() -> io::Result<Forks> {
        let list = std::fs::read_to_string("/sys/devices/system/cpu/online")?;
        let processors = processors_in(&list).ok_or(io::ErrorKind::InvalidData)?;
        let rings: io::Result<_> = processors.into_iter().map(Ring::open).collect();
        rings.map(Forks)
    }

    /// The forks since the last read, in their order. `None` if some may be missing.
    pub(super) fn read(&self) -> Option<Vec<Fork>> {
        let mut forks = Vec::new();
        let mut is_complete = true;
        // One pass can find a fork, and miss the birth of its parent on another processor.
        for _ in 0..PASSES_MAX {
            let before = forks.len();
            for ring in &self.0 {
                is_complete &= ring.drain(&mut forks);
            }
            if forks.len() == before {
                break;
            }
        }

        forks.sort_by_key(|(time, _)| *time);
        is_complete.then(|| forks.into_iter().map(|(_, fork)| fork).collect())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn lists_of_processors_have_ranges() {
        assert_eq!(super::processors_in("0-2,8\n"), Some(vec![0, 1, 2, 8]));
    }
}
