//! Descriptors that read and write through the page cache. The tests need root and /dev/fuse. `ci`
//! runs them.

use super::nodes::good;
use crate::common::{mount_separately, pulsar, soon};
use crate::costs::requests::linux_is_at_least;
use crate::releases::upgrades::{release, running, upgrade_each};
use crate::workloads::services::{add, on, owner_after};
use crate::workloads::tenancies::take_directory;
use harness::cluster::{Options, RealCluster, clock, sh};
use harness::costs::Counts;
use harness::sys::{self, Mapping};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::fs::{AtFlags, StatxFlags, statx};
use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::thread::{scope, sleep};
use std::time::Duration;

pub(super) const PAGE: usize = 4096;
pub(super) const PAGES: usize = 1024;
const CALLS: usize = 10_000;

/// How often a token has waited for its gate in vain.
fn forced_tokens(cluster: &RealCluster) -> u32 {
    let line = "cat state/n*/data/pulsard.log | grep -c 'through an open gate' || true";
    sh(cluster.dir(), line).trim().parse().expect("a number")
}

/// A cluster in which each file gets a gate.
pub(crate) fn always_cached(options: &Options) -> RealCluster {
    let cluster = RealCluster::up(options);
    on(&cluster, 1, "fs set dev cache=always");
    for node in 1..=options.nodes {
        soon("each node knows the setting", || {
            on(&cluster, node, "fs list").contains("always")
        });
    }
    cluster
}

/// A run of the program `order`.
struct Checks {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Checks {
    fn start(near: &Path, far: &Path, options: &[&str]) -> Checks {
        let seconds = harness::size("PULSAR_ORDER_SECONDS", 3).to_string();
        // A loss blocks the whole session.
        let mut child = Command::new("setsid")
            .arg(env!("CARGO_BIN_EXE_order"))
            .args([near, far])
            .args(["--seconds", &seconds])
            .args(options)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let mut output = BufReader::new(child.stdout.take().expect("a pipe"));
        let mut line = String::new();
        output.read_line(&mut line).expect("a line");
        assert_eq!(line, "ready\n");
        Checks { child, output }
    }

    fn between_nodes(cluster: &RealCluster, options: &[&str]) -> Checks {
        Checks::start(&cluster.mount(1), &cluster.mount(2), options)
    }

    #[track_caller]
    fn finish(mut self, cluster: &RealCluster) {
        drop(self.child.stdin.take());
        let mut text = String::new();
        self.output.read_to_string(&mut text).expect("its report");
        eprintln!("{text}");
        let status = self.child.wait().expect("it ends");
        assert!(status.success(), "{text}\n{}", cluster.logs());
    }
}

/// Repeats something for as long as the checks last.
fn repeat_meanwhile(mut round: impl FnMut()) {
    let seconds = harness::size("PULSAR_ORDER_SECONDS", 0);
    let end = clock() + Duration::from_secs(seconds.into());
    round();
    while clock() < end {
        round();
    }
}

/// semantics.md: "All nodes see one order of the operations on a file, and one order of the
/// changes to the names in a directory."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn cached_writes_keep_one_order() {
    let cluster = always_cached(&Options::default());
    Checks::between_nodes(&cluster, &[]).finish(&cluster);
    for beside in [
        "evictions,opens,unlocks,growth,locked-calls",
        "direct-reads,maps,stores",
    ] {
        Checks::between_nodes(&cluster, &["--beside", beside]).finish(&cluster);
    }

    // A cycle of waits would cause one for each second. A busy machine can cause a few.
    let forced = forced_tokens(&cluster);
    assert!(
        forced <= harness::size("PULSAR_ORDER_SECONDS", 3) / 2,
        "{forced}"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_later_separate_mount_keeps_the_order() {
    let cluster = always_cached(&Options::default());
    let near = cluster.mount(1);
    let names = ["counter", "overlap", "times"];
    let _gated = names.map(|name| File::create_new(near.join(name)).expect("a file"));
    sh(cluster.dir(), "mkdir second");
    mount_separately(&cluster);
    Checks::start(&near, &cluster.dir().join("second"), &[]).finish(&cluster);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn restarts_keep_the_order() {
    let cluster = always_cached(&Options::default());
    let checks = Checks::between_nodes(&cluster, &["--beside", "opens,unlocks"]);
    repeat_meanwhile(|| {
        for node in [1, 2, 1] {
            pulsar(&cluster, node, &["restart"]);
            sleep(Duration::from_millis(500));
        }
    });
    checks.finish(&cluster);

    let path = cluster.mount(1).join("file");
    let file = filled(&path);
    pulsar(&cluster, 1, &["restart"]);
    assert!(is_cached(&cluster, &file), "the next daemon keeps the gate");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn failures_bring_no_stale_read() {
    let cluster = always_cached(&Options {
        netns: true,
        timings: "quick",
        ..Options::default()
    });
    let checks = Checks::between_nodes(&cluster, &["--failures", "--beside", "opens,unlocks"]);
    repeat_meanwhile(|| {
        for (fail, recover) in [("crash", "start"), ("pause", "resume"), ("cut", "heal")] {
            sleep(Duration::from_secs(1));
            cluster.verb(fail, &[1]);
            cluster.wait_status(2, "the absence", Duration::from_secs(30), |status| {
                status["nodes"][0]["up"] == false
            });
            sleep(Duration::from_millis(500));
            cluster.verb(recover, &[1]);
            cluster.wait_in_sync();
            pulsar(&cluster, 1, &["losses", "ack", "--yes"]);
        }
    });
    checks.finish(&cluster);
}

#[test]
#[ignore = "long: needs the last release"]
fn old_direct_handles_keep_the_order() {
    let Some(previous) = release("last") else {
        return;
    };
    let (installed, cluster) = running(&previous);
    let before = Checks::between_nodes(&cluster, &["--beside", "maps"]);
    upgrade_each(installed.path(), &cluster, [1, 2, 3], |_| {});
    soon("the level rises", || {
        let set = cluster.pulsar(1, &["fs", "set", "dev", "cache=always"]);
        set.is_ok_and(|output| output.code == 0)
    });

    let later = sys::open(&cluster.mount(1).join("counter"), true, 0).expect("it opens");
    let requests = requests_of(&cluster, || {
        for _ in 0..CALLS {
            later.read_exact_at(&mut [0], 0).expect("a read");
        }
    });
    assert!(requests >= CALLS, "it is direct, like the older ones");
    before.finish(&cluster);
    drop(later);
    Checks::between_nodes(&cluster, &[]).finish(&cluster);
}

#[test]
#[ignore = "long: repeats the matrix"]
fn the_matrix_has_no_stale_cell() {
    let cluster = always_cached(&Options::default());
    let rounds = harness::size("PULSAR_MATRIX_ROUNDS", 1).to_string();
    let matrix = env!("CARGO_BIN_EXE_coherence");
    good(&cluster, matrix, &cluster.mounts(), &["--rounds", &rounds]);
}

fn requests_of(cluster: &RealCluster, job: impl FnOnce()) -> usize {
    let before = Counts::read(cluster);
    job();
    let counts = Counts::read(cluster).since(&before);
    eprintln!(
        "{:?}",
        Vec::from_iter(counts.requests().filter(|(_, count)| *count > 0))
    );
    counts.requests().map(|(_, count)| count as usize).sum()
}

/// A new file that is open for reading and writing.
pub(super) fn filled(path: &Path) -> File {
    let file = File::create_new(path).expect("a file");
    file.write_all_at(&vec![1; PAGES * PAGE], 0)
        .expect("a write");
    file.sync_all().expect("a sync");
    file
}

/// Reads at random, but each hundredth call writes.
fn use_as_database(file: &File) {
    let mut page = [0; PAGE];
    for call in 0..CALLS {
        let offset = (call * 389 % PAGES * PAGE) as u64;
        if call % 100 == 0 {
            file.write_all_at(&page, offset).expect("a write");
        } else {
            file.read_exact_at(&mut page, offset).expect("a read");
        }
    }
}

fn is_cached(cluster: &RealCluster, file: &File) -> bool {
    file.read_exact_at(&mut vec![0; PAGES * PAGE], 0)
        .expect("a read");
    // A reader waits only 20 ms for the helper. If a busy machine delays that, it asks meanwhile.
    (0..3).any(|_| requests_of(cluster, || use_as_database(file)) * 100 <= CALLS * 15)
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn other_calls_leave_the_pages_alone() {
    let cluster = always_cached(&Options::default());
    let path = cluster.mount(1).join("file");
    let file = filled(&path);
    assert!(is_cached(&cluster, &file));

    let far = cluster.mount(2).join("file");
    let calls: [(&str, &dyn Fn()); 8] = [
        ("stat", &|| _ = fs::metadata(&path).expect("its attributes")),
        ("open", &|| _ = sys::open(&path, true, 0).expect("it opens")),
        ("a remote read", &|| _ = fs::read(&far).expect("a read")),
        ("SEEK_DATA", &|| {
            _ = sys::seek(&file, 0, libc::SEEK_DATA).expect("data")
        }),
        ("mmap", &|| {
            _ = Mapping::new(&file, PAGE, true).expect("a mapping")
        }),
        ("fsetxattr", &|| {
            sys::set_xattr_of(&file, "user.x", b"x").expect("an attribute")
        }),
        ("fallocate", &|| {
            sys::fallocate(&file, 0, 0, 8 << 20).expect("space")
        }),
        ("a snapshot", &|| _ = on(&cluster, 1, "snapshot create dev")),
    ];
    for (name, call) in calls {
        file.write_all_at(b"x", 0).expect("a write");
        call();
        let before = Counts::read(&cluster);
        file.read_exact_at(&mut vec![0; PAGES * PAGE], 0)
            .expect("a read");
        let reads = Counts::read(&cluster).since(&before).meter("files", "read");
        // Linux 6.1 cannot tell whether a page is dirty.
        assert!(
            reads == 0 || !linux_is_at_least([6, 5]),
            "{reads} after {name}"
        );
    }
}

/// semantics.md: the files that use the page cache by default.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn files_of_one_node_are_cached() {
    let cluster = RealCluster::up(&Options::default());
    let near = cluster.mount(1);
    let is_old_kernel = !linux_is_at_least([6, 6]);
    assert_eq!(
        is_cached(&cluster, &filled(&near.join("plain"))),
        is_old_kernel
    );

    let mut database = vec![0; PAGES * PAGE];
    database[..20].copy_from_slice(b"SQLite format 3\0\x10\0\x02\x02");
    fs::write(near.join("database"), database).expect("a file");
    soon("the writer has gone", || {
        let opened = sys::open(&near.join("database"), true, 0).expect("it opens");
        let read = || {
            for _ in 0..100 {
                opened.read_exact_at(&mut [0], 0).expect("a read");
            }
        };
        requests_of(&cluster, read) < 50
    });

    let volume = take_directory(&cluster, 1, "volume");
    assert!(is_cached(&cluster, &filled(&volume.join("file"))));
    assert_eq!(
        is_cached(&cluster, &filled(&volume.join("file-wal"))),
        is_old_kernel
    );

    // The service reads a file in its directory, and then one outside.
    sh(
        &near,
        "mkdir own; yes | head -c 1000 | tee own/file >other; mkfifo ../go ../done",
    );
    on(&cluster, 1, "allow root");
    let script = format!(
        "while read file <{0}/go; do exec 3<>$file; for i in $(seq 500); do read -u 3 -N 1; \
         done; exec 3>&-; echo >{0}/done; done",
        cluster.dir().display()
    );
    let options = format!("a --user root --on n1 --dir {}", near.join("own").display());
    add(&cluster, &options, "/bin/bash", &script);
    owner_after(&cluster, 1, "a", 0);
    for (file, is_own) in [("file", true), ("../other", is_old_kernel)] {
        let line = format!("echo {file} >go; cat done");
        let requests = requests_of(&cluster, || _ = sh(cluster.dir(), &line));
        assert_eq!(requests < 250, is_own, "{requests} for {file}");
    }
}

/// Runs a job while a write of "near" to the file's start is stuck in the kernel.
fn beside_a_stuck_write(file: &File, job: impl FnOnce() + Send) {
    // The write's buffer lies in a file of a frozen cluster.
    let slow = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    fs::write(slow.mount(1).join("buffer"), b"near").expect("a file");
    let source = File::open(slow.mount(1).join("buffer")).expect("it opens");
    let buffer = Mapping::new(&source, 4, false).expect("a mapping");
    // Each new process would wait for its close.
    drop(source);
    let daemon = Pid::from_raw(slow.daemons()[0]);
    kill(daemon, Signal::SIGSTOP).expect("it freezes");
    soon("all its threads have stopped", || {
        let mut threads = fs::read_dir(format!("/proc/{daemon}/task")).expect("its threads");
        threads.all(|thread| {
            let status = thread.and_then(|thread| fs::read_to_string(thread.path().join("status")));
            status.is_ok_and(|status| status.contains("(stopped)"))
        })
    });
    scope(|scope| {
        let (tell, told) = mpsc::channel();
        scope.spawn(move || {
            tell.send(nix::unistd::gettid()).expect("the test waits");
            buffer.write_to(0, file, 0).expect("the near write");
        });
        let call = format!("/proc/self/task/{}/syscall", told.recv().expect("its id"));
        let is_writing = |text: String| text.starts_with(&format!("{} ", libc::SYS_pwrite64));
        soon("the write waits", || {
            fs::read_to_string(&call).is_ok_and(is_writing)
        });

        let job = scope.spawn(job);
        let begun = clock();
        while !job.is_finished() && clock() - begun < Duration::from_secs(30) {
            sleep(Duration::from_millis(10));
        }
        let has_ended = job.is_finished();
        kill(daemon, Signal::SIGCONT).expect("it continues");
        assert!(has_ended, "the job waits for the write");
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_restart_awaits_a_slow_write() {
    /// The daemon's limit. A busy machine delays an ordinary write by seconds too.
    const PATIENCE: Duration = Duration::from_secs(4);

    let cluster = always_cached(&Options::default());
    let file = filled(&cluster.mount(1).join("file"));
    beside_a_stuck_write(&file, || {
        let begun = clock();
        pulsar(&cluster, 1, &["restart"]);
        assert!(clock() - begun >= PATIENCE);
    });

    for mount in cluster.mounts() {
        assert_eq!(&fs::read(mount.join("file")).expect("a read")[..4], b"near");
    }
}

/// semantics.md: the write that outlasts the limit.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_token_waits_for_a_stuck_write() {
    let cluster = always_cached(&Options::default());
    let [near, far] = [1, 2].map(|node| cluster.mount(node).join("file"));
    let file = filled(&near);
    beside_a_stuck_write(&file, || {
        let far = sys::open(&far, true, 0).expect("it opens");
        far.write_all_at(b"far", 4).expect("the far write");
    });

    assert_eq!(forced_tokens(&cluster), 1);
    for path in [&near, &far] {
        assert_eq!(&fs::read(path).expect("a read")[..7], b"nearfar");
    }
    assert!(is_cached(&cluster, &file), "the gate works again");
}

/// The attributes that the kernel has, without a request.
fn cached_attributes(file: &File) -> rustix::fs::Statx {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    statx(file, "", flags, StatxFlags::BASIC_STATS).expect("its attributes")
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_cut_off_writer_can_be_killed() {
    let cluster = always_cached(&Options::default());
    let path = cluster.mount(1).join("file");
    let script = r#"
import os, sys, threading, time
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
direct = os.open(sys.argv[1], os.O_RDWR | os.O_APPEND)
os.write(fd, b"one"), os.fsync(fd), print(flush=True), input()
threading.Thread(target=os.pread, args=(direct, 3, 0)).start()
time.sleep(1), print(flush=True), os.write(fd, b"two")
"#;
    let mut writer = Command::new("python3")
        .args(["-c", script])
        .arg(&path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("it starts");
    let mut lines = BufReader::new(writer.stdout.take().expect("a pipe")).lines();
    lines.next().expect("it has written").expect("a line");

    // The direct read begins a closing, which finds no token.
    cluster.verb("pause", &[2, 3]);
    cluster.wait_status(1, "the cut", Duration::from_secs(30), |status| {
        status["problems"].to_string().contains("cut_off")
    });
    writeln!(writer.stdin.as_ref().expect("a pipe")).expect("it reads");
    lines.next().expect("it writes again").expect("a line");
    sleep(Duration::from_millis(300));

    writer.kill().expect("a signal");
    let begun = clock();
    let mut has_ended = || writer.try_wait().expect("its state").is_some();
    while !has_ended() && clock() - begun < Duration::from_secs(15) {
        sleep(Duration::from_millis(10));
    }
    let has_ended = has_ended();
    cluster.verb("resume", &[2, 3]);
    writer.wait().expect("it ends");
    assert!(has_ended, "the writer waits for the cluster");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn refused_writes_leave_the_mappings() {
    let cluster = RealCluster::up(&Options::default());
    let volume = take_directory(&cluster, 1, "volume");
    let file = File::create_new(volume.join("sparse")).expect("a file");
    file.set_len(1 << 20).expect("a size");
    let mapping = Mapping::new(&file, PAGE, false).expect("a mapping");
    assert_eq!(mapping.load(0, 7).expect("a load"), [0; 7]);

    sh(&volume, "fallocate -l 20M big");
    let shown = volume.display().to_string();
    pulsar(&cluster, 1, &["quota", "set", &shown, "--size", "10M"]);
    let refused = file
        .write_all_at(b"REFUSED", 0)
        .expect_err("the quota is used up");
    assert_eq!(refused.raw_os_error(), Some(libc::EDQUOT));
    soon("the bytes are gone", || {
        mapping.load(0, 7).expect("a load") == [0; 7]
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_kernel_loses_cleared_set_id_bits() {
    let cluster = always_cached(&Options::default());
    let file = filled(&cluster.mount(1).join("program"));
    let mode = Permissions::from_mode(0o4777);
    file.set_permissions(mode).expect("a mode");

    sys::as_user(1234, || file.write_all_at(b"x", 0)).expect("a write");
    assert_eq!(file.metadata().expect("its mode").mode() & 0o7777, 0o777);
    assert_eq!(cached_attributes(&file).stx_mode & 0o7777, 0o777);
}

/// The kernel also splits a write where a page of its buffer is absent.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn split_writes_push_their_size_once() {
    const HALF: usize = 100;
    let cluster = always_cached(&Options::default());
    let [near, far] = [1, 2].map(|node| cluster.mount(node).join("file"));
    let file = File::create_new(&near).expect("a file");
    let follower = sys::open(&far, true, 0).expect("it opens");
    let source = sys::memory_file().expect("a file");
    source.set_len(2 * PAGE as u64).expect("a size");

    let mut size = 0;
    let mut turns = Vec::new();
    for is_split in [false, true].repeat(5) {
        let mut buffer = Mapping::private(&source, PAGE + HALF).expect("a mapping");
        let present = if is_split { HALF } else { 2 * HALF };
        buffer
            .store(PAGE - HALF, &vec![1; present])
            .expect("a store");

        let before = Counts::read(&cluster);
        size += buffer
            .write_to(PAGE - HALF, &file, size as i64)
            .expect("a write");
        assert_eq!(cached_attributes(&follower).stx_size, size as u64);
        let counts = Counts::read(&cluster).since(&before);
        turns.push((
            counts.meter("files", "write"),
            counts.meter("tokens", "give up a token"),
        ));
    }

    // Each push takes the token to the follower and back.
    let least = |writes| {
        turns
            .iter()
            .filter(|turn| turn.0 == writes)
            .map(|turn| turn.1)
            .min()
    };
    assert!(least(2).is_some() && least(2) <= least(1), "{turns:?}");
}
