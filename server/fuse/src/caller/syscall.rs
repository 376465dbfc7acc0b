//! Finds out which system call a thread is in while it waits for a reply.
//!
//! Some requests do not say enough:
//! - A wait for a record lock is for a process, or for an open file.
//! - A file's size is set by a program, or by the kernel after an asynchronous write has failed.
//!   The kernel then sets the size that it has cached, which is wrong if other nodes have written.
//! - A write goes to an offset, or with `RWF_APPEND` to the size that the kernel has cached.
//! - Several different calls can cause a look-up, a request for attributes or a full flush.
//!
//! Once a request has been taken from the kernel, its thread stays in the system call until the
//! reply, whatever signals it gets. `/proc/TID/syscall` shows which call that is. (If the request
//! is asynchronous, its thread may look as if it ran forever. That counts as no call.)
//!
//! A read of `/proc/TID/cmdline` waits for the lock of the caller's memory. Another thread of the
//! caller can hold that while it waits for the mount. So the daemon reads that file only if the
//! caller has one thread.
//!
//! Excludes: threads that cannot be seen from here (in another process namespace, or if the daemon
//! may not look at other processes).

use super::Thread;
use fs::ops::Intent;
use linux::look::{IfKnown, Look};
use linux::procfs::{self, Status};
use nix::libc;
use std::io;
use std::ops::Range;
use std::os::fd::RawFd;
use std::time::Duration;

/// Where a thread is executing, from `/proc/TID/syscall`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// The thread is running: it has not gone to sleep in its call yet.
    Running,
    /// A kernel thread.
    Kernel,
    /// In the call with this number. `is_low`: its stack and its code lie below 4 GiB, as those of
    /// each 32-bit process do.
    Call {
        number: i64,
        first_argument: u64,
        second_argument: u64,
        third_argument: u64,
        fourth_argument: u64,
        sixth_argument: u64,
        is_low: bool,
    },
    /// The thread is not in a system call.
    Nowhere,
}

/// The call behind a WRITE request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteCall {
    /// `pwritev2` with `RWF_APPEND`.
    Appending,
    /// Any other call that waits for its write.
    Positioned,
    /// The write is asynchronous, or the daemon cannot see its thread.
    Hidden,
}

/// Numbers of calls on 32-bit x86 and ARM, for such processes under a 64-bit kernel. They mean
/// other calls in a 64-bit process: on arm64, the 4 of `write` is `io_getevents`.
const FCNTL_32: [i64; 2] = [55, 221];
/// How many times the daemon checks whether a thread sleeps, once a millisecond. `SURELY`: it can
/// only be waiting for this reply. `PERHAPS`: the request may be asynchronous, and the thread may
/// continue without a reply. `SHORTLY`: the reply should not be delayed for long.
const SURELY: u32 = 10_000;
const PERHAPS: u32 = 200;
const SHORTLY: u32 = 20;
/// How many times the daemon checks without a pause, if a wrong answer only costs time.
const GLANCES: u32 = 3;
/// The bit that marks calls of processes with 32-bit pointers on x86-64.
const X32: i64 = 0x4000_0000;

/// The numbers of `write`, `writev`, `pwrite64`, `sendfile`, `sendfile64`, `splice`, `pwritev`,
/// `pwritev2` and `copy_file_range` for 32-bit processes.
const WRITE_32: [i64; 13] = [
    4, 146, 181, 187, 239, 313, 334, 340, 362, 377, 379, 391, 393,
];
/// The numbers of `pwritev2` for 32-bit processes.
const PWRITEV2_32: [i64; 2] = [379, 393];
/// The numbers of `rename`, `renameat` and `renameat2` for 32-bit processes.
const RENAME_32: [i64; 5] = [38, 302, 329, 353, 382];
/// The numbers of `unlink` and `unlinkat` for 32-bit processes.
const UNLINK_32: [i64; 3] = [10, 301, 328];
/// Calls that only x86-64 has.
#[cfg(target_arch = "x86_64")]
const UNLINK: [i64; 1] = [libc::SYS_unlink];
#[cfg(not(target_arch = "x86_64"))]
const UNLINK: [i64; 0] = [];
#[cfg(target_arch = "x86_64")]
const RENAME: [i64; 1] = [libc::SYS_rename];
#[cfg(target_arch = "x86_64")]
const STAT: [i64; 2] = [libc::SYS_stat, libc::SYS_lstat];
#[cfg(not(target_arch = "x86_64"))]
const RENAME: [i64; 0] = [];
#[cfg(target_arch = "x86_64")]
const OLD_CHOWN: [i64; 2] = [libc::SYS_chown, libc::SYS_lchown];
#[cfg(not(target_arch = "x86_64"))]
const OLD_CHOWN: [i64; 0] = [];
#[cfg(not(target_arch = "x86_64"))]
const STAT: [i64; 0] = [];
/// How the names of the kernel's functions begin that check permissions after a call has followed
/// its paths. Some compilers put `lookup_open` into `path_openat`. The walk along a path is never
/// part of these: it has `link_path_walk`.
const LAST_CHECKS: &str = "lookup_open path_openat may_o_create may_create may_delete \
    may_setattr notify_change xattr_permission
    __vfs_setxattr __vfs_removexattr vfs_create vfs_link \
    vfs_mkdir vfs_mknod vfs_rename vfs_rmdir vfs_symlink vfs_unlink";
/// The number of `sync` for 32-bit processes.
const SYNC_32: [i64; 1] = [36];
/// The numbers of `syncfs` for 32-bit processes.
const SYNCFS_32: [i64; 2] = [344, 373];
/// The numbers of `truncate`, `ftruncate` and their 64-bit forms for 32-bit processes.
const TRUNCATE_32: [i64; 4] = [92, 93, 193, 194];

/// Whether `/proc/TID/stack` shows one of the `LAST_CHECKS`. Only the nearest caller counts: below
/// overlayfs, a change looks further names up.
fn is_last_check(stack: &[u8]) -> bool {
    let mut functions = procfs::words(stack).filter(|word| word.contains('+'));
    functions.any(|function| function.starts_with("inode_permission"))
        && functions.next().is_some_and(|caller| {
            LAST_CHECKS
                .split_whitespace()
                .any(|check| caller.starts_with(check))
        })
}

impl Place {
    fn parse(text: impl AsRef<[u8]>) -> Place {
        let mut words = procfs::words(text.as_ref());
        let first = words.next().unwrap_or_default();
        if first == "running" {
            return Place::Running;
        }

        let numbers: Vec<u64> = words
            .filter_map(|w| u64::from_str_radix(w.trim_start_matches("0x"), 16).ok())
            .collect();
        match first.parse::<i64>() {
            Ok(_) if numbers.len() > 2 && numbers.iter().all(|n| *n == 0) => Place::Kernel,
            Ok(call) if call >= 0 && numbers.len() > 2 => {
                let is_low = numbers[numbers.len() - 2..]
                    .iter()
                    .all(|address| *address <= u32::MAX.into());
                Place::Call {
                    number: call & !X32,
                    first_argument: numbers[0],
                    second_argument: numbers[1],
                    third_argument: numbers[2],
                    fourth_argument: numbers.get(3).copied().unwrap_or(0),
                    sixth_argument: numbers.get(5).copied().unwrap_or(0),
                    is_low,
                }
            }
            _ => Place::Nowhere,
        }
    }

    /// Like `look`, but a failed look counts as a thread that cannot be seen.
    async fn of(thread: u32, looks: u32) -> Option<Place> {
        Place::look(thread, looks).await.if_known()
    }

    /// Finds where a thread waits for its reply; `None` if the thread cannot be seen.
    async fn look(thread: u32, looks: u32) -> Look<Place> {
        if thread == 0 {
            return Ok(None);
        }
        for _ in 0..looks {
            match procfs::read(thread, "syscall")?.map(Place::parse) {
                // The thread is about to sleep.
                Some(Place::Running) => tokio::time::sleep(Duration::from_millis(1)).await,
                place => return Ok(place),
            }
        }
        // The thread does not wait for this reply.
        Ok(Some(Place::Running))
    }

    /// Like `look`, but sets no timer.
    fn at_a_glance(thread: u32) -> Look<Place> {
        for _ in 0..GLANCES {
            match procfs::read(thread, "syscall")?.map(Place::parse) {
                // The daemon may have taken the thread's core before the thread could fall asleep.
                Some(Place::Running) => std::thread::yield_now(),
                place => return Ok(place),
            }
        }
        Ok(Some(Place::Running))
    }

    /// Whether this is one of these calls. `narrow` has their numbers in 32-bit processes.
    fn is_in(self, native: &[i64], narrow: &[i64]) -> bool {
        let Place::Call { number, is_low, .. } = self else {
            return false;
        };
        native.contains(&number) || is_low && narrow.contains(&number)
    }

    /// Whether this call waits for a lock of an open file.
    fn locks_open_file(self) -> bool {
        let Place::Call {
            second_argument, ..
        } = self
        else {
            return false;
        };
        self.is_in(&[libc::SYS_fcntl], &FCNTL_32) && second_argument as i32 == libc::F_OFD_SETLKW
    }

    /// Whether this call changes a file's owner.
    fn chowns(self) -> bool {
        self.is_in(&[libc::SYS_fchown, libc::SYS_fchownat], &[]) || self.is_in(&OLD_CHOWN, &[])
    }

    /// Whether this call writes and waits for the result.
    fn writes(self) -> bool {
        let calls = [
            libc::SYS_write,
            libc::SYS_pwrite64,
            libc::SYS_writev,
            libc::SYS_pwritev,
            libc::SYS_pwritev2,
        ];
        let copies = [
            libc::SYS_sendfile,
            libc::SYS_splice,
            libc::SYS_copy_file_range,
        ];
        self.is_in(&calls, &WRITE_32) || self.is_in(&copies, &[])
    }

    /// Whether this call reads a file's data.
    fn reads(self) -> bool {
        let calls = [
            libc::SYS_read,
            libc::SYS_pread64,
            libc::SYS_readv,
            libc::SYS_preadv,
            libc::SYS_preadv2,
        ];
        self.is_in(&calls, &[])
    }

    /// The descriptor to which this call writes with `RWF_APPEND`.
    fn appends_to(self) -> Option<RawFd> {
        let Place::Call {
            first_argument,
            sixth_argument,
            ..
        } = self
        else {
            return None;
        };
        let has_flag = sixth_argument as i32 & libc::RWF_APPEND != 0;
        let appends = has_flag && self.is_in(&[libc::SYS_pwritev2], &PWRITEV2_32);
        appends.then_some(first_argument as RawFd)
    }

    /// Whether this call is a rename.
    fn renames(self) -> bool {
        self.is_in(&[libc::SYS_renameat, libc::SYS_renameat2], &RENAME_32)
            || self.is_in(&RENAME, &[])
    }

    /// What this call does with a file that it looks up.
    fn intent(self) -> Intent {
        if self.renames() {
            Intent::Rename
        } else if self.is_in(&[libc::SYS_unlinkat], &UNLINK_32) || self.is_in(&UNLINK, &[]) {
            Intent::Unlink
        } else {
            Intent::Unknown
        }
    }

    /// Whether this call returns attributes to the program.
    fn stats(self) -> bool {
        self.is_in(
            &[libc::SYS_fstat, libc::SYS_newfstatat, libc::SYS_statx],
            &[],
        ) || self.is_in(&STAT, &[])
    }

    /// Whether this call flushes one file system and reports errors. (`sync` flushes all of them,
    /// and returns no error.)
    fn syncs_one(self) -> bool {
        self.is_in(&[libc::SYS_syncfs], &SYNCFS_32)
    }

    /// Whether this call sets a file's size.
    fn sets_size(self) -> bool {
        self.is_in(&[libc::SYS_truncate, libc::SYS_ftruncate], &TRUNCATE_32)
    }
}

/// A call that waits for whole file systems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SyncCall {
    /// It can report no error.
    Sync,
    Syncfs,
}

impl SyncCall {
    /// The greatest such call in which any thread of the machine waits. Reads all of `/proc`.
    ///
    /// # Errors
    /// Also if the daemon does not see all threads.
    pub(crate) fn under_way() -> io::Result<Option<SyncCall>> {
        if !Thread::are_all_seen() {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let mut found = None;
        for process in procfs::processes()? {
            for thread in procfs::threads(process)? {
                found = found.max(Place::at_a_glance(thread)?.and_then(SyncCall::at));
            }
        }
        Ok(found)
    }

    fn at(place: Place) -> Option<SyncCall> {
        if place.syncs_one() {
            return Some(SyncCall::Syncfs);
        }
        let is_sync = place.is_in(&[libc::SYS_sync], &SYNC_32);
        is_sync.then_some(SyncCall::Sync)
    }
}

impl Thread {
    /// Whether `/proc` shows the thread in `F_OFD_SETLKW`.
    pub(crate) async fn locks_open_file(self) -> bool {
        Place::of(self.0, SURELY)
            .await
            .is_some_and(Place::locks_open_file)
    }

    /// Whether `/proc` shows that the thread's call uses no further name. It may hold a directory's
    /// lock then.
    pub(crate) async fn has_used_names(self) -> bool {
        // Only a thread that sleeps has a reliable stack.
        Place::of(self.0, SURELY)
            .await
            .is_some_and(|place| place != Place::Running)
            && procfs::read(self.0, "stack")
                .if_known()
                .is_some_and(|stack| is_last_check(&stack))
    }

    /// Whether `/proc` shows that the thread's look-up is about a name that the kernel has.
    pub(crate) async fn confirms_name(self) -> bool {
        let is_confirming = |function: &str| function.starts_with("fuse_dentry_revalidate");
        Place::of(self.0, SURELY)
            .await
            .is_some_and(|place| place != Place::Running)
            && procfs::read(self.0, "stack")
                .if_known()
                .is_some_and(|stack| procfs::words(&stack).any(is_confirming))
    }

    /// Whether `/proc` shows the thread in a call that changes a file's owner.
    pub(crate) async fn chowns(self) -> bool {
        Place::of(self.0, SURELY).await.is_some_and(Place::chowns)
    }

    /// Whether `/proc` shows the thread in a rename.
    pub(crate) async fn renames(self) -> bool {
        Place::of(self.0, SHORTLY).await.is_some_and(Place::renames)
    }

    /// What the thread's call does with the file that it looks up. This sets no timer, which would
    /// take longer than the round trips that the answer saves.
    pub(crate) fn intent(self) -> Intent {
        let place = Place::at_a_glance(self.0).if_known();
        place.map_or(Intent::Unknown, Place::intent)
    }

    /// The call by which the thread writes to the file with this inode number. With `is_patient`,
    /// this waits until a running thread sleeps.
    ///
    /// # Errors
    /// If `/proc` stays unreadable. An append that counted as hidden would overwrite what another
    /// node has appended.
    pub(crate) async fn write_call(self, file: u64, is_patient: bool) -> io::Result<WriteCall> {
        super::patiently(|| self.look_at_write(file, is_patient)).await
    }

    async fn look_at_write(self, file: u64, is_patient: bool) -> io::Result<WriteCall> {
        let mut place = Place::at_a_glance(self.0)?;
        if is_patient && place == Some(Place::Running) {
            place = Place::look(self.0, PERHAPS).await?;
        }
        let Some(place) = place.filter(|place| place.writes()) else {
            return Ok(WriteCall::Hidden);
        };
        let Some(descriptor) = place.appends_to() else {
            return Ok(WriteCall::Positioned);
        };

        if self.inode_of(descriptor)? == Some(file) {
            Ok(WriteCall::Appending)
        } else {
            // The thread has left an asynchronous write behind, and appends to another file.
            Ok(WriteCall::Hidden)
        }
    }

    /// Whether `/proc` shows the thread in a call that returns attributes. Other calls, such as
    /// `open`, also request attributes.
    pub(crate) async fn stats(self) -> bool {
        Place::of(self.0, SHORTLY).await.is_some_and(Place::stats)
    }

    /// Whether a glance shows the thread in a call that reads data or attributes. Such a call holds
    /// no lock of the inode.
    pub(crate) fn only_looks(self) -> bool {
        let place = Place::at_a_glance(self.0).if_known();
        place.is_some_and(|place| place.reads() || place.stats())
    }

    /// The bytes of the file that the thread's call writes, if it has a single buffer.
    pub(crate) async fn written_bytes(self) -> Option<Range<u64>> {
        let place = Place::of(self.0, SHORTLY).await?;
        let Place::Call {
            first_argument,
            third_argument,
            fourth_argument,
            ..
        } = place
        else {
            return None;
        };

        let start = if place.is_in(&[libc::SYS_pwrite64], &[]) {
            fourth_argument
        } else if place.is_in(&[libc::SYS_write], &[]) {
            // The kernel moves the position only at the end of the call.
            self.position_of(first_argument as RawFd).if_known()?
        } else {
            return None;
        };
        Some(start..start.saturating_add(third_argument))
    }

    /// Whether `/proc` shows the thread outside any call, where only a page fault can wait.
    pub(crate) async fn faults(self) -> bool {
        Place::of(self.0, PERHAPS).await == Some(Place::Nowhere)
    }

    /// Whether `/proc` shows the thread asleep in a write to a FUSE mount, by whatever call.
    pub(crate) async fn waits_in_write(self) -> bool {
        // Compilers differ in which of the kernel's functions keep a frame.
        let is_write = |function: &str| {
            function.starts_with("fuse_") && function.contains("_write_iter")
                || function.starts_with("fuse_direct_IO")
        };
        let is_in_fuse = |stack: Vec<u8>| procfs::words(&stack).any(is_write);
        Place::of(self.0, PERHAPS)
            .await
            .is_some_and(|place| place != Place::Running)
            && procfs::read(self.0, "stack")
                .if_known()
                .is_some_and(is_in_fuse)
    }

    /// Whether `/proc` shows the thread in a write.
    pub(crate) async fn writes(self) -> bool {
        Place::of(self.0, PERHAPS).await.is_some_and(Place::writes)
    }

    /// Whether `/proc` shows the thread in a call that sets a file's size.
    pub(crate) async fn sets_size(self) -> bool {
        Place::of(self.0, PERHAPS)
            .await
            .is_some_and(Place::sets_size)
    }

    /// Whether the thread, which flushes everything, can return an error to its program. True if
    /// the thread cannot be seen.
    pub(crate) async fn can_get_report(self) -> bool {
        Place::of(self.0, SURELY).await.is_none_or(Place::syncs_one)
    }

    /// Whether this is a kernel thread, such as one of the kernel's file server.
    pub(crate) fn is_kernel(self) -> bool {
        Status::of(self.0)
            .if_known()
            .is_some_and(|status| status.field("VmSize").next().is_none())
    }

    /// Whether the thread belongs to the program `umount`.
    pub(crate) fn is_umount(self) -> bool {
        self.runs("umount")
    }

    /// Whether the thread belongs to a program that looks at mount points, works without an answer,
    /// and must not wait. If `umount` waited for the cluster, a machine that has lost the other
    /// nodes could not shut down. systemd answers nobody while its generator reads `/etc/fstab`,
    /// which happens at each reload and upgrade.
    pub(crate) fn must_not_wait(self) -> bool {
        // The kernel keeps 15 bytes of the name `systemd-fstab-generator`.
        self.is_umount() || self.runs("systemd-fstab-g")
    }

    /// The command line, with a NUL after each word, if the thread is the only one of this program.
    pub(crate) fn arguments_of(self, program: &str) -> Option<Vec<u8>> {
        let is_alone = || {
            Status::of(self.0)
                .if_known()
                .is_some_and(|status| status.number("Threads", 0) == Some(1))
        };
        (self.runs(program) && is_alone()).then(|| procfs::read(self.0, "cmdline").if_known())?
    }

    fn runs(self, program: &str) -> bool {
        procfs::name(self.0)
            .if_known()
            .is_some_and(|name| name == program.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A read of a caller's memory waits for a lock that the caller's other threads can hold while
    /// they wait for the mount. This child has unmapped its command line, so such a read would give
    /// the wrong answer.
    #[test]
    fn kernel_threads_show_without_their_memory() {
        let stat =
            String::from_utf8(procfs::read(std::process::id(), "stat").unwrap().unwrap()).unwrap();
        let fields: Vec<&str> = stat
            .rsplit_once(')')
            .unwrap()
            .1
            .split_whitespace()
            .collect();

        // These are `arg_start` and `arg_end` in proc_pid_stat(5). No page is larger than 64 KiB.
        let [start, end] = [48, 49].map(|field| fields[field - 3].parse::<usize>().unwrap());
        let start = start & !0xffff;
        // SAFETY: the child makes only system calls, and runs on the stack of this thread, which is
        // not the unmapped one.
        let child = std::thread::spawn(move || unsafe {
            let child = libc::fork();
            if child == 0 {
                libc::syscall(libc::SYS_close_range, 0, u32::MAX, 0);
                libc::syscall(libc::SYS_munmap, start, end - start);
                libc::sleep(60);
                libc::_exit(0);
            }
            child
        });

        let child = nix::unistd::Pid::from_raw(child.join().unwrap());
        let thread = Thread(child.as_raw().try_into().unwrap());
        while procfs::read(thread.0, "cmdline")
            .unwrap()
            .is_some_and(|line| !line.is_empty())
        {
            std::thread::sleep(Duration::from_millis(1));
        }

        let is_kernel = thread.is_kernel();
        nix::sys::signal::kill(child, nix::sys::signal::SIGKILL).unwrap();
        nix::sys::wait::waitpid(child, None).unwrap();
        assert!(!is_kernel);

        let first = Thread(2);
        assert_eq!(first.is_kernel(), first.runs("kthreadd"));
        let own = Thread(std::process::id());
        let asked = std::thread::spawn(move || own.arguments_of(&own.program().unwrap()));
        assert_eq!(
            asked.join().unwrap(),
            None,
            "this process has several threads"
        );
    }

    #[test]
    fn only_the_nearest_caller_counts() {
        let is_last = |functions: &str| {
            is_last_check(
                functions
                    .split(' ')
                    .map(|name| format!("[<0>] {name}+0x1/0x9\n"))
                    .collect::<String>()
                    .as_bytes(),
            )
        };
        assert!(is_last(
            "fuse_permission inode_permission may_delete_dentry vfs_unlink"
        ));
        assert!(is_last("inode_permission lookup_open.isra.0 path_openat"));
        assert!(!is_last(
            "inode_permission link_path_walk.part.0 path_openat"
        ));
        assert!(
            !is_last("inode_permission lookup_one ovl_do_remove vfs_unlink")
                && !is_last("vfs_unlink")
        );
    }

    /// On arm64, these are `io_getevents` and `semop`. A thread can wait there while its
    /// asynchronous write fails.
    #[test]
    fn narrow_numbers_need_a_narrow_process() {
        let wide = |call| {
            Place::parse(format!(
                "{call} 0x4 0x1 0x1 0x0 0x0 0x0 0xffffd0a1c2e0 0x41a2c8"
            ))
        };
        assert!(!wide(4).writes() && !wide(193).sets_size() && wide(libc::SYS_write).writes());
    }

    #[test]
    fn number_and_argument_identify_a_call() {
        let line = |call: i64, second: i32| {
            format!("{call} 0x4 {second:#x} 0x1 0x0 0x7eff 0x0 0x7fff12 0x7eff50")
        };
        let is_open_file = |call, second| Place::parse(line(call, second)).locks_open_file();
        assert!(
            is_open_file(libc::SYS_fcntl, libc::F_OFD_SETLKW)
                && is_open_file(221, libc::F_OFD_SETLKW)
        );
        assert!(
            !is_open_file(libc::SYS_fcntl | X32, libc::F_SETLKW)
                && !is_open_file(libc::SYS_read, libc::F_OFD_SETLKW)
        );

        let kernel = Place::parse("0 0x0 0x0 0x0 0x0 0x0 0x0 0x0 0x0");
        assert!(!kernel.locks_open_file() && !kernel.sets_size());
        assert_eq!(Place::parse("running\n"), Place::Running);
        for garbage in [
            "",
            "-1 0x7fff 0x7eff 0x1",
            "-1 0x0 0x0",
            "x 0x0 0x0 0x0",
            "73",
        ] {
            assert_eq!(Place::parse(garbage), Place::Nowhere, "{garbage}");
        }

        let writes = |call| Place::parse(line(call, 0)).writes();
        assert!(writes(libc::SYS_pwrite64) && writes(libc::SYS_writev | X32) && writes(4));
        assert!(
            !writes(libc::SYS_io_submit) && !writes(libc::SYS_io_uring_enter) && !kernel.writes()
        );

        let renames = |call| Place::parse(line(call, 0)).renames();
        let stats = |call| Place::parse(line(call, 0)).stats();
        assert!(
            renames(libc::SYS_renameat2)
                && renames(libc::SYS_renameat)
                && !renames(libc::SYS_unlinkat)
                && !kernel.renames()
        );
        assert!(
            stats(libc::SYS_statx)
                && stats(libc::SYS_fstat)
                && !stats(libc::SYS_openat)
                && !stats(libc::SYS_execve)
        );

        let intent = |call| Place::parse(line(call, 0)).intent();
        assert_eq!(intent(libc::SYS_renameat2), Intent::Rename);
        assert_eq!(intent(libc::SYS_unlinkat), Intent::Unlink);
        assert_eq!(intent(libc::SYS_openat), Intent::Unknown);

        let syncs_one = |call| Place::parse(line(call, 0)).syncs_one();
        assert!(
            syncs_one(libc::SYS_syncfs)
                && syncs_one(344)
                && !syncs_one(libc::SYS_sync)
                && !kernel.syncs_one()
        );

        let sets_size = |call| Place::parse(line(call, 0)).sets_size();
        assert!(
            sets_size(libc::SYS_ftruncate) && sets_size(libc::SYS_truncate | X32) && sets_size(194)
        );
        assert!(
            !sets_size(libc::SYS_io_submit)
                && !sets_size(libc::SYS_io_uring_enter)
                && !sets_size(libc::SYS_pwrite64)
        );
    }
}
