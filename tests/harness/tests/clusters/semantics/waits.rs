//! Signals, restarts and deaths while a program waits for the programs of another node. The tests
//! need root and /dev/fuse. `ci` runs them.

use crate::common::{SOON, pulsar, soon, write_synced};
use crate::mounts::handover;
use harness::cluster::{Options, RealCluster, sh, within};
use harness::sys::{self, Mapping};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use rustix::io::ioctl_fionread;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread::{scope, sleep};
use std::time::Duration;

/// A call that takes this long counts as waiting.
const MOMENT: Duration = Duration::from_secs(1);

fn terminate(mut program: Child) {
    let pid = Pid::from_raw(program.id().cast_signed());
    kill(pid, Signal::SIGTERM).expect("a signal");
    let ended = within(10 * MOMENT, "the signal", move || program.wait());
    assert_eq!(ended.expect("it ends").signal(), Some(libc::SIGTERM));
}

/// Starts a line of the shell, which gets a path as `$0`, and must wait.
#[track_caller]
fn waiting(line: &str, path: &Path) -> Child {
    let shell = Command::new("sh").args(["-c", line]).arg(path).spawn();
    let mut shell = shell.expect("a shell");
    sleep(MOMENT);
    assert_eq!(shell.try_wait().expect("its state"), None, "it must wait");
    shell
}

#[track_caller]
fn succeeds(mut program: Child) {
    let ended = within(SOON, "the program", move || program.wait());
    assert!(ended.expect("it ends").success());
}

/// Samba's `tdbtool`. It keeps a database mapped, and never syncs it.
struct Tdb {
    program: Child,
    /// Has an entry whenever the program has finished the commands so far.
    done: Receiver<()>,
}

impl Tdb {
    fn open(path: &Path) -> Tdb {
        let mut tool = Command::new("setsid");
        tool.args(["stdbuf", "-o0", "tdbtool"]).arg(path);
        let program = tool.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut program = program.expect("tdbtool");

        let output = BufReader::new(program.stdout.take().expect("a pipe"));
        let (finished, done) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if line.contains("fetch failed") {
                    let _ = finished.send(());
                }
            }
        });
        let mut tdb = Tdb { program, done };
        tdb.send("info");
        tdb
    }

    fn send(&mut self, command: &str) {
        let input = self.program.stdin.as_mut().expect("a pipe");
        writeln!(input, "{command}\nshow no-such-key").expect("it runs");
    }

    #[track_caller]
    fn finish(&self) {
        self.done.recv_timeout(SOON).expect("tdbtool goes on");
    }

    #[track_caller]
    fn assert_waits(&mut self) {
        assert!(self.done.recv_timeout(MOMENT).is_err(), "it must wait");
        assert_eq!(self.program.try_wait().expect("its state"), None);
    }

    #[track_caller]
    fn insert(&mut self, keys: &mut Vec<String>) {
        for _ in 0..10 {
            let key = format!("k{:03}", keys.len());
            self.send(&format!("insert {key} {key}"));
            self.finish();
            keys.push(key);
        }
    }

    fn quit(mut self) {
        drop(self.program.stdin.take());
        succeeds(self.program);
    }
}

#[track_caller]
fn assert_keys(cluster: &RealCluster, node: usize, keys: &[String]) {
    let list = "tdbdump keys.tdb | grep ^key | cut -d'\"' -f2 | sort";
    let found = sh(&cluster.mount(node), list);
    assert_eq!(Vec::from_iter(found.lines()), keys);
}

#[test]
#[ignore = "long: a further case"]
fn tdb_keeps_its_keys_through_faults() {
    let Some(cluster) = handover::cluster() else {
        return;
    };
    let path = |node| cluster.mount(node).join("keys.tdb");
    sh(
        &cluster.mount(1),
        "echo create keys.tdb | tdbtool; sync keys.tdb",
    );
    let mut keys = Vec::new();
    let mut first = Tdb::open(&path(1));
    first.finish();
    first.insert(&mut keys);

    let mut second = Tdb::open(&path(2));
    let mut signalled = Tdb::open(&path(2));
    signalled.assert_waits();
    terminate(signalled.program);
    for node in [1, 2] {
        pulsar(&cluster, node, &["restart"]);
        first.insert(&mut keys);
        second.assert_waits();
    }
    cluster.verb("crash", &[2]);
    cluster.start(&[2]);
    first.insert(&mut keys);
    second.assert_waits();

    first.quit();
    second.finish();
    second.insert(&mut keys);
    cluster.wait_in_sync();

    // The third one's attempts have made the keys durable.
    let mut third = Tdb::open(&path(3));
    third.assert_waits();
    assert_keys(&cluster, 1, &keys);
    cluster.kill(&[2]);
    let _ = second.program.kill();
    third.finish();
    third.insert(&mut keys);
    third.quit();
    assert_keys(&cluster, 1, &keys);
}

/// The reader has all its tokens, so it waits only for the answer of the mapper's node.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn questions_end_with_signals_and_deaths() {
    let cluster = RealCluster::up(&Options {
        timings: "patient",
        ..Options::default()
    });
    let [near, far] = [1, 2].map(|node| cluster.mount(node).join("mapped"));
    write_synced(&near, b"old");
    let file = sys::open(&near, true, 0).expect("it opens");
    let mut mapping = Mapping::new(&file, 3, true).expect("mmap succeeds");
    drop(file);
    mapping.store(0, b"new").expect("a store");
    assert_eq!(fs::read(&far).expect("a copy"), b"new");

    let read = "exec grep -q new \"$0\"";
    cluster.verb("pause", &[1]);
    terminate(waiting(read, &far));
    let reader = waiting(read, &far);
    cluster.kill(&[1]);
    succeeds(reader);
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

/// The threads with which a daemon asks its kernel. They stand still for as long as this exists.
pub(super) struct HeldLanes {
    daemon: Pid,
    lanes: Vec<Pid>,
}

impl HeldLanes {
    pub(super) fn of(cluster: &RealCluster, node: usize) -> HeldLanes {
        let pid = |text: &str| Pid::from_raw(text.parse().expect("a number"));
        let record = cluster
            .dir()
            .join(format!("state/n{node}/data/pulsard.pid"));
        let record = fs::read_to_string(record).expect("the daemon runs");
        let daemon = pid(record.split(' ').next().expect("its id"));

        let mut lanes = Vec::new();
        for thread in fs::read_dir(format!("/proc/{daemon}/task")).expect("its threads") {
            let thread = thread.expect("a thread");
            let name = fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
            if name.starts_with("pulsar-purge") {
                let lane = pid(&thread.file_name().to_string_lossy());
                assert!(trace(libc::PTRACE_SEIZE, lane) && trace(libc::PTRACE_INTERRUPT, lane));
                waitpid(lane, Some(WaitPidFlag::__WALL)).expect("it stops");
                lanes.push(lane);
            }
        }
        assert!(!lanes.is_empty());
        HeldLanes { daemon, lanes }
    }
}

impl Drop for HeldLanes {
    fn drop(&mut self) {
        for &lane in &self.lanes {
            // A thread that has ended keeps its process until the tracer has heard of that.
            if !trace(libc::PTRACE_DETACH, lane) {
                let _ = waitpid(lane, Some(WaitPidFlag::__WALL));
            }
        }
    }
}

/// semantics.md: "For that, a call that changes the size waits for each node that has the file open
/// for reading and writing."
///
/// `FIONREAD` shows the size at which an asynchronous read would end.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn appends_wait_for_a_busy_reader() {
    const APPEND: &str = "echo far >>\"$0\"";
    let Some(cluster) = handover::cluster() else {
        return;
    };
    let [near, far] = [1, 2].map(|node| cluster.mount(node).join("log"));
    write_synced(&near, b"");
    let reader = sys::open(&near, true, 0).expect("it opens");
    let records = || ioctl_fionread(&reader).expect("a size") / 4;

    let lanes = HeldLanes::of(&cluster, 1);
    terminate(waiting(APPEND, &far));
    let writer = waiting(APPEND, &far);
    drop(lanes);
    succeeds(writer);
    assert_eq!(records(), 2);

    for node in [1, 2] {
        let lanes = HeldLanes::of(&cluster, 1);
        let writer = waiting(APPEND, &far);
        scope(|scope| {
            scope.spawn(|| pulsar(&cluster, node, &["restart"]));
            sleep(MOMENT);
            drop(lanes);
            succeeds(writer);
            assert_eq!(records(), 2 + node as u64);
        });
    }

    // This writer opens the file while the reader's node is dead.
    let lanes = HeldLanes::of(&cluster, 1);
    let writer = waiting(APPEND, &far);
    kill(lanes.daemon, Signal::SIGKILL).expect("a crash");
    drop(lanes);
    succeeds(writer);
    let mut writer = File::options().append(true).open(&far).expect("it opens");
    cluster.start(&[1]);
    cluster.wait_healthy();
    soon("the reader has the size", || records() == 5);
    writer.write_all(b"far\n").expect("an append");
    assert_eq!(records(), 6);
}
