//! How stores into a shared mapping reach other nodes, and when a second program must wait for
//! them. The tests need root and /dev/fuse. `ci` runs them.
//!
//! A test keeps no descriptor beside a mapping. Each program that it starts would close that, and
//! so write the stores back.

use crate::common::{SOON, pulsar, soon, wait_events, write_synced};
use harness::cluster::{Options, RealCluster, within};
use harness::sys::{self, LockKind, LockMode, Mapping};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

const PAGE: usize = 4096;

/// The paths of a new file of one page on the first two nodes.
fn new_file(cluster: &RealCluster) -> [PathBuf; 2] {
    let paths = [1, 2].map(|node| cluster.mount(node).join("mapped"));
    write_synced(&paths[0], &[0; PAGE]);
    paths
}

fn open(path: &Path) -> File {
    sys::open(path, true, 0).expect("it opens")
}

fn map(path: &Path) -> Mapping {
    Mapping::new(&open(path), PAGE, true).expect("mmap succeeds")
}

fn map_and_store(path: &Path) -> Mapping {
    let mut mapping = map(path);
    mapping.store(0, b"S").expect("a store");
    mapping
}

/// A program that opens a file for reading and writing, and ends.
struct Opener(Child);

impl Opener {
    #[track_caller]
    fn waits_for(path: &Path) -> Opener {
        let mut shell = Command::new("sh");
        shell.args(["-c", ": <>\"$0\""]).arg(path);
        let mut opener = Opener(shell.spawn().expect("a shell"));
        opener.assert_waits();
        opener
    }

    #[track_caller]
    fn assert_waits(&mut self) {
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(self.0.try_wait().expect("its state"), None);
    }

    fn end(mut self) -> ExitStatus {
        within(SOON, "the open", move || self.0.wait().expect("it ends"))
    }
}

/// semantics.md: "An `open` on another node gets all stores so far."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn copies_get_unsynced_stores() {
    let cluster = RealCluster::up(&Options::default());
    let [near, far] = new_file(&cluster);
    let mut mapping = map(&near);

    for round in 1..=20 {
        mapping.store(100, &[round]).expect("a store");
        assert_eq!(fs::read(&far).expect("a copy")[100], round);
    }
}

/// semantics.md: "So does the next holder of a write lock."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn counters_under_locks_lose_nothing() {
    let cluster = RealCluster::up(&Options::default());
    let files = new_file(&cluster).map(|path| open(&path));
    let count = |file: &File, kind| {
        let mut mapping = Mapping::new(file, PAGE, true).expect("mmap succeeds");
        for _ in 0..50 {
            sys::lock(file, kind, LockMode::Write, 0, 0, true).expect("a lock");
            let count = mapping.load(0, 1).expect("a load")[0];
            mapping.store(0, &[count + 1]).expect("a store");
            sys::lock(file, kind, LockMode::Unlock, 0, 0, true).expect("an unlock");
        }
    };

    for kind in [LockKind::Process, LockKind::Flock] {
        std::thread::scope(|scope| {
            for file in &files {
                scope.spawn(move || count(file, kind));
            }
        });
    }
    let counted = fs::read(cluster.mount(3).join("mapped")).expect("a read");
    assert_eq!(counted[0], 200);
}

/// semantics.md: "An `open` for reading and writing waits while another node has stores that it has
/// neither synced nor unmapped."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_second_program_waits_for_stores() {
    let cluster = RealCluster::up(&Options::default());
    let [near, far] = new_file(&cluster);

    let mut mapping = map(&near);
    mapping.load(0, 1).expect("a load");
    drop(open(&far));

    mapping.store(0, b"S").expect("a store");
    let opener = Opener::waits_for(&far);
    assert_eq!(fs::read(&far).expect("readers do not wait")[0], b'S');
    mapping.sync().expect("msync");
    assert!(opener.end().success());

    mapping.store(0, b"T").expect("a store");
    let killed = Opener::waits_for(&far);
    let pid = Pid::from_raw(killed.0.id().cast_signed());
    kill(pid, Signal::SIGTERM).expect("a signal");
    assert_eq!(killed.end().signal(), Some(libc::SIGTERM));

    // A descriptor without a mapping holds nobody up.
    let opener = Opener::waits_for(&far);
    let _descriptor = open(&near);
    drop(mapping);
    assert!(opener.end().success());
}

#[test]
#[ignore = "long: a further case"]
fn the_wait_outlives_daemons() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return;
    };
    let [near, far] = new_file(&cluster);
    let _mapping = map_and_store(&near);
    let mut opener = Opener::waits_for(&far);

    for node in [1, 2] {
        pulsar(&cluster, node, &["restart"]);
        opener.assert_waits();
    }
    cluster.verb("crash", &[1]);
    cluster.start(&[1]);
    cluster.wait_healthy();
    let later = Opener::waits_for(&far);

    cluster.kill(&[1]);
    assert!(opener.end().success());
    assert!(later.end().success());
}

/// semantics.md: "After 60 s it fails with `EBUSY`, and an event names both programs."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_wait_ends_with_advice() {
    let cluster = RealCluster::up(&Options::default());
    let [near, far] = new_file(&cluster);
    let _mapping = map_and_store(&near);

    let refused = sys::open(&far, true, 0).expect_err("the stores stay unsynced");
    assert_eq!(refused.raw_os_error(), Some(libc::EBUSY));
    assert_eq!(wait_events(&cluster, "an open waits").len(), 1);
    let event = wait_events(&cluster, "ebusy").remove(0);
    let program = format!("process {}", std::process::id());
    assert_eq!(event.matches(&program).count(), 2, "{event}");
    assert!(event.contains("dev:/mapped"), "{event}");
    assert!(event.contains("fs set dev mappings=shared"), "{event}");

    pulsar(&cluster, 2, &["fs", "set", "dev", "mappings=shared"]);
    assert_eq!(map(&far).load(0, 1).expect("a load"), b"S");
}

/// semantics.md: "If two nodes have changed the same byte, the later page is refused."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn two_stores_into_one_byte_are_reported() {
    let cluster = RealCluster::up(&Options::default());
    let paths = new_file(&cluster);
    let mut mappings = paths.each_ref().map(|path| map(path));
    for (mapping, byte) in mappings.iter_mut().zip([b"1", b"2"]) {
        mapping.store(0, byte).expect("a store");
    }

    mappings[0].sync().expect("msync");
    let refused = mappings[1].sync().expect_err("a conflict");
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    assert_eq!(fs::read(&paths[0]).expect("a read")[0], b'1');
    soon("the loss has its file", || {
        pulsar(&cluster, 3, &["losses"]).contains("mapped")
    });
}

/// semantics.md: "Or call `msync` or `fsync` before the next node's turn."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn synced_turns_are_no_conflict() {
    let cluster = RealCluster::up(&Options::default());
    let paths = new_file(&cluster);
    let mut mappings = paths.each_ref().map(|path| map(path));

    for turn in 1..=20 {
        let mapping = &mut mappings[usize::from(turn) % 2];
        mapping.store(0, &[turn]).expect("a store");
        mapping.sync().expect("msync");
    }
    assert_eq!(fs::read(&paths[1]).expect("a read")[0], 20);
}

/// The reader has all its tokens, so only a question could wait for the third node.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn opens_ask_no_bystander() {
    let cluster = RealCluster::up(&Options {
        nodes: 4,
        timings: "patient",
        ..Options::default()
    });
    let [near, far] = new_file(&cluster);
    let _mapping = map(&near);
    fs::read(&far).expect("a read");

    cluster.verb("pause", &[4]);
    let reader = std::thread::spawn(move || File::open(far));
    std::thread::sleep(Duration::from_secs(2));
    let has_opened = reader.is_finished();
    cluster.verb("resume", &[4]);
    assert!(has_opened, "the open waits for a node without the file");
    reader.join().expect("its result").expect("it opens");
}

/// A program with a session of its own that maps a file, and runs lines of Python.
struct Mapper(Child);

impl Mapper {
    fn start(path: &Path) -> Mapper {
        const PROGRAM: &str = "
import mmap, os, sys
os.setsid(); file = os.open(sys.argv[1], os.O_RDWR); page = mmap.mmap(file, 0)
for line in sys.stdin:
    try: exec(line); print('done', flush=True)
    except OSError as error: print(error.errno, flush=True)";
        let mut python = Command::new("python3");
        python.args(["-c", PROGRAM]).arg(path);
        python.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut mapper = Mapper(python.spawn().expect("Python"));
        assert_eq!(mapper.run("page[0]"), "done");
        mapper
    }

    /// Returns `done`, the number of an error, or nothing if the program has ended.
    fn run(&mut self, line: &str) -> String {
        writeln!(self.0.stdin.as_mut().expect("a pipe"), "{line}").expect("it runs");
        let mut answer = String::new();
        let mut output = BufReader::new(self.0.stdout.as_mut().expect("a pipe"));
        output.read_line(&mut answer).expect("an answer");
        answer.trim().to_owned()
    }

    /// Checks that the program is reported, and ends at its next store.
    fn assert_stopped(&mut self, cluster: &RealCluster) {
        let name = format!("process {}", self.0.id());
        soon("the loss names the program", || {
            let end = self.0.try_wait().expect("its state");
            assert_eq!(end, None, "{name} has ended before its next store");
            pulsar(cluster, 3, &["losses"]).contains(&name)
        });
        soon("the mapping fails", || self.run("page[9] = 9").is_empty());
        assert_eq!(self.0.wait().expect("it ends").signal(), Some(libc::SIGBUS));
    }
}

impl Drop for Mapper {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

/// Lets the second node's programs overtake those of the first, which is away meanwhile.
fn overtake(cluster: &RealCluster, leave: impl Fn(), come_back: impl Fn()) {
    let names = [
        "held", "changed", "purged", "hidden", "read", "synced", "shared",
    ];
    let path = |node, name| cluster.mount(node).join(name);
    for name in names {
        write_synced(&path(1, name), &[0; PAGE]);
    }
    let mut partner = Mapper::start(&path(2, "shared"));
    let [held, changed, purged, hidden, read, synced, shared] = &mut names.map(|name| {
        let mut mapper = Mapper::start(&path(1, name));
        if name != "hidden" {
            assert_eq!(mapper.run("page[0] = 1"), "done");
            // This fetches the store, so the first node has nothing unwritten to lose.
            assert_eq!(fs::read(path(3, name)).expect("a read")[0], 1);
        }
        mapper
    });
    assert_eq!(synced.run("page.flush()"), "done");
    assert_eq!(hidden.run("page[0] = 1"), "done");
    // This takes the first node's pages away, but its program has still synced no store.
    let writer = File::options().write(true).open(path(3, "purged"));
    let mut writer = writer.expect("it opens");
    writer.write_all(&[1, 0, 7]).expect("a write");
    writer.sync_all().expect("fsync");
    drop(writer);
    // The mount notes each epoch within this time.
    std::thread::sleep(Duration::from_secs(1));
    // The mount tells its successor of the missing pages at the next look-up.
    fs::metadata(path(1, "purged")).expect("it exists");

    leave();
    let mut rivals = ["held", "hidden", "synced"].map(|name| Mapper::start(&path(2, name)));
    for name in ["changed", "purged"] {
        let mut passer_by = Mapper::start(&path(2, name));
        assert_eq!(passer_by.run("page[1] = 2; page.flush()"), "done");
        passer_by.0.kill().expect("a signal");
        passer_by.0.wait().expect("it ends");
    }
    assert_eq!(partner.run("page[1] = 2; page.flush()"), "done");
    assert_eq!(fs::read(path(2, "read")).expect("a read")[0], 1);
    come_back();

    // The mount judges the file before it admits this, because the stores may guard other files.
    let change = "os.mkdir(sys.argv[1] + '.new')";
    assert_eq!(held.run(change), libc::EIO.to_string());
    for overtaken in [held, changed, purged, hidden] {
        overtaken.assert_stopped(cluster);
    }
    let innocents = [read, synced, shared].into_iter().chain(&mut rivals);
    for (at, innocent) in (2..).zip(innocents) {
        assert_eq!(
            innocent.run(&format!("page[{at}] = 3; page.flush()")),
            "done"
        );
    }
}

/// semantics.md: "Their programs get `EIO` or `SIGBUS`, and `pulsar losses` names them."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_crash_lets_nobody_share_stores() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return;
    };
    overtake(
        &cluster,
        || cluster.verb("crash", &[1]),
        || cluster.start(&[1]),
    );
}

#[test]
#[ignore = "long: a further case"]
fn a_pause_lets_nobody_share_stores() {
    let cluster = RealCluster::up(&Options::default());
    overtake(
        &cluster,
        || cluster.verb("pause", &[1]),
        || cluster.verb("resume", &[1]),
    );
}

/// The same checks run on older kernels.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn programs_of_two_nodes_share_stores() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let checks = ["shared_stores", "waiting_opens", "conflicting_stores"];
    super::kernels::calls(&cluster, &checks);
}
