//! Writes with `RWF_APPEND` on two nodes. The kernel sends them as writes at its cached size.

use harness::cluster::{Options, RealCluster};
use harness::sys;
use nix::libc;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use rustix::io::{ReadWriteFlags, pwritev2};
use std::fs::{self, File};
use std::io::{IoSlice, Write};
use std::os::unix::fs::FileExt;
use std::time::Duration;

fn append(file: &File, bytes: &[u8]) {
    let written = pwritev2(file, &[IoSlice::new(bytes)], 0, ReadWriteFlags::APPEND);
    assert_eq!(written, Ok(bytes.len()));
}

/// semantics.md: "`pwritev2` with `RWF_APPEND` does the same."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn flagged_appends_overwrite_nothing() {
    const RECORDS: usize = 200;
    let cluster = RealCluster::up(&Options::default());
    let paths = [1, 2].map(|node| cluster.mount(node).join("log"));
    fs::write(&paths[0], "start ").expect("a file");
    let [near, far] = [0, 1].map(|at| sys::open(&paths[at], true, 0).expect("it opens"));
    let contents = || fs::read_to_string(&paths[1]).expect("the read succeeds");

    append(&far, b"far ");
    far.sync_all().expect("the sync succeeds");
    append(&near, b"near ");
    append(&near, b"again ");
    assert_eq!(contents(), "start far near again ");

    // A plain write at the outdated size stays at its offset.
    near.write_all_at(b"AIN", 17).expect("a write");
    assert_eq!(contents(), "start far near agAIN ");

    crate::common::pulsar(&cluster, 1, &["restart"]);
    far.set_len(0).expect("a truncation");
    std::thread::scope(|scope| {
        for (file, record) in [(&near, "near\n"), (&far, "far\n")] {
            scope.spawn(move || {
                for _ in 0..RECORDS {
                    append(file, record.as_bytes());
                }
            });
        }
    });

    let log = contents();
    for record in ["near", "far"] {
        assert_eq!(log.lines().filter(|line| *line == record).count(), RECORDS);
    }
}

/// semantics.md: "Asynchronous calls find the end that other nodes have given the file."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn asynchronous_calls_find_the_true_end() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    super::kernels::calls(&cluster, &["asynchronous_ends"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn asynchronous_writes_replace_appended_records() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    super::kernels::calls(&cluster, &["asynchronous_overwrites"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn opposite_size_pushes_end() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    super::kernels::calls(&cluster, &["opposite_resizes"]);
}

fn trace(request: impl Into<i64>, thread: Pid) -> bool {
    // SAFETY: these requests take no address.
    unsafe {
        libc::syscall(
            libc::SYS_ptrace,
            request.into(),
            thread.as_raw(),
            0_usize,
            0_usize,
        ) == 0
    }
}

/// The threads that ask a daemon's kernel. They stand still for as long as this exists.
struct HeldLanes(Vec<Pid>);

impl HeldLanes {
    fn of(cluster: &RealCluster, node: usize) -> HeldLanes {
        let record = cluster
            .dir()
            .join(format!("state/n{node}/data/pulsard.pid"));
        let record = fs::read_to_string(record).expect("the daemon runs");
        let daemon = record.split(' ').next().expect("its id");
        let mut lanes = Vec::new();
        for thread in fs::read_dir(format!("/proc/{daemon}/task")).expect("its threads") {
            let thread = thread.expect("a thread");
            let name = fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
            if name.starts_with("pulsar-purge") {
                let id = thread.file_name().to_string_lossy().parse();
                let lane = Pid::from_raw(id.expect("a number"));
                assert!(trace(libc::PTRACE_SEIZE, lane) && trace(libc::PTRACE_INTERRUPT, lane));
                waitpid(lane, Some(WaitPidFlag::__WALL)).expect("it has stopped");
                lanes.push(lane);
            }
        }
        assert!(!lanes.is_empty());
        HeldLanes(lanes)
    }
}

impl Drop for HeldLanes {
    fn drop(&mut self) {
        for lane in &self.0 {
            trace(libc::PTRACE_DETACH, *lane);
        }
    }
}

/// semantics.md: "For that, a call that changes the size waits for each node that has the file open
/// for reading and writing."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn appends_wait_for_a_busy_reader() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let paths = [1, 2].map(|node| cluster.mount(node).join("log"));
    fs::write(&paths[0], "").expect("a file");
    let _reader = sys::open(&paths[0], true, 0).expect("it opens");
    let writer = File::options().append(true).open(&paths[1]);
    let mut writer = writer.expect("it opens");

    let lanes = HeldLanes::of(&cluster, 1);
    let appending = std::thread::spawn(move || writer.write_all(b"far\n"));
    std::thread::sleep(Duration::from_secs(2));
    let has_returned = appending.is_finished();
    drop(lanes);
    assert!(!has_returned, "the reader's kernel has lacked the size");
    appending.join().expect("its result").expect("an append");
}
