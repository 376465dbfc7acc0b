//! Starts that fail, and descriptor keepers that end. Programs must keep their open files.

use crate::common::*;
use crate::mounts::handover::{cluster, contents, locked, open};
use harness::cluster::{Options, RealCluster, sh};
use harness::locker::Worker;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::io::Write;
use std::net::{TcpListener, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};

/// The processes that have a socket in the first node's directory of descriptor keepers.
fn fd_keepers(cluster: &RealCluster) -> Vec<i32> {
    let sockets = fs::read_dir(cluster.dir().join("state/n1/control.holders"))
        .into_iter()
        .flatten()
        .flatten();
    sockets
        .filter_map(|socket| socket.file_name().to_str()?.split('-').next()?.parse().ok())
        .collect()
}

#[test]
#[ignore = "long: a further case"]
fn a_failed_restart_loses_nothing() {
    let Some(cluster) = cluster() else { return };
    let mount = cluster.mount(1);
    let other = cluster.mount(2);
    let settings = fs::read_to_string(cluster.config(1)).expect("the settings");
    let listen = |new: &str| {
        let old = settings
            .split("listen = \"")
            .nth(1)
            .and_then(|rest| rest.split('"').next())
            .expect("an address");
        fs::write(cluster.config(1), settings.replace(old, new)).expect("a write");
    };

    let taken = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let address = taken.local_addr().expect("its address");
    let _also_taken = TcpListener::bind(address);
    let mut log = open(&mount.join("log"));
    let mut kept = locked(&mount.join("kept"));
    let done = AtomicBool::new(false);
    kept.write_all(b"not synced").expect("a write");

    let appended = std::thread::scope(|scope| {
        let rounds = (0..).take_while(|_| !done.load(Ordering::Relaxed));
        let appending = scope.spawn(|| {
            rounds
                .map(|_| log.write_all(b"x").expect("an append"))
                .count()
        });
        let restarting = scope.spawn(|| {
            listen(&address.to_string());
            let failed = cluster.pulsar(1, &["restart"]).expect("a restart");
            fs::write(cluster.config(1), &settings).expect("a write");
            pulsar(&cluster, 1, &["start"]);
            failed
        });
        let failed = restarting.join();

        done.store(true, Ordering::Relaxed);
        let appended = appending.join().expect("no append fails");
        let failed = failed.expect("a start");
        assert!(
            failed.code != 0 && failed.errors.contains("failed to start"),
            "{failed:?}"
        );
        appended
    });

    kept.sync_all().expect("nothing is lost");
    assert_eq!(contents(&kept).expect("a read"), b"not synced");
    assert_eq!(
        sh(&other, "flock -n kept echo unlocked || wc -c < log"),
        format!("{appended}\n")
    );

    // A restart replaces the descriptor keeper, which would otherwise keep the old program.
    let before = fd_keepers(&cluster);
    pulsar(&cluster, 1, &["restart"]);
    assert!(fd_keepers(&cluster).len() == 1 && fd_keepers(&cluster) != before);

    // The daemon only tries to bind this address, and sends nothing there.
    listen("192.0.2.1:7440");
    refused(&cluster, 1, &["restart"], "does not have");
    fs::write(cluster.config(1), &settings).expect("a write");
}

/// The second daemon never enters its cluster, and so never serves the mount.
#[test]
#[ignore = "long: a further case"]
fn a_daemon_outside_its_cluster_restarts() {
    let Some(cluster) = cluster() else { return };
    sh(&cluster.mount(1), "echo kept > file; sync file");
    let file = open(&cluster.mount(1).join("file"));
    cluster.verb("pause", &[2, 3]);
    cluster.verb("crash", &[1]);
    pulsar(&cluster, 1, &["start"]);
    std::thread::scope(|scope| {
        let restarting = scope.spawn(|| cluster.pulsar(1, &["restart"]).expect("a restart"));
        let log =
            || fs::read_to_string(cluster.dir().join("state/n1/data/pulsard.log")).expect("a log");
        soon("the restart", || {
            restarting.is_finished() || log().matches("pulsard started").count() == 3
        });
        cluster.verb("resume", &[2, 3]);
        let restarted = restarting.join().expect("its end");
        assert_eq!(restarted.code, 0, "{restarted:?}");
    });
    assert_eq!(contents(&file).expect("a read"), b"kept\n");
}

#[test]
#[ignore = "long: a further case"]
fn a_dead_fd_keeper_is_replaced() {
    let Some(cluster) = cluster() else { return };
    sh(&cluster.mount(1), "echo kept > file; sync file");
    let file = open(&cluster.mount(1).join("file"));
    let [first] = fd_keepers(&cluster)[..] else {
        panic!("the mount has one holder")
    };

    kill(Pid::from_raw(first), Signal::SIGTERM).expect("the holder runs");
    soon("an event", || {
        pulsar(&cluster, 1, &["events"]).contains("has a new one")
    });
    assert!(matches!(fd_keepers(&cluster)[..], [second] if second != first));

    cluster.verb("crash", &[1]);
    cluster.start(&[1]);
    assert_eq!(contents(&file).expect("a read"), b"kept\n");
}

/// After a crash, the mounts continue in any order.
#[test]
#[ignore = "long: a further case"]
fn nested_mounts_restart_after_a_crash() {
    let Some(cluster) = cluster() else { return };
    sh(&cluster.mount(1), "mkdir inner; sync inner .");
    pulsar(
        &cluster,
        1,
        &[
            "mount",
            "dev",
            &cluster.mount(1).join("inner").display().to_string(),
        ],
    );

    for _ in 0..3 {
        crate::failures::blocking::crash_at_once(&cluster, 1);
        pulsar(&cluster, 1, &["start"]);
        soon("the start", || {
            cluster
                .status(1)
                .is_some_and(|status| status["mounts"][1].is_object())
        });
        pulsar(&cluster, 1, &["restart"]);
    }

    sh(&cluster.mount(1), "ls inner/inner; umount inner");
}

/// A daemon takes a descriptor keeper from another time namespace for a stranger. So its
/// successor gets the mount from both.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_connection_is_served_twice() {
    let Some(cluster) = cluster() else { return };
    if !std::path::Path::new("/proc/self/ns/time").exists() {
        return harness::skip("this kernel has no time namespaces");
    }
    let mut kept = open(&cluster.mount(1).join("kept"));
    kept.sync_all().expect("a sync");
    cluster.verb("crash", &[1]);

    let program = cluster.program().display();
    let start = format!("unshare --time --boottime 100 --fork '{program}' dev --dir . start 1");
    let first = fd_keepers(&cluster);
    sh(cluster.dir(), &start);
    soon("a new descriptor keeper", || {
        fd_keepers(&cluster).iter().any(|id| !first.contains(id))
    });
    sh(
        cluster.dir(),
        "read pid _ <state/n1/data/pulsard.pid; kill -9 $pid
        while kill -0 $pid; do sleep 0.1; done",
    );
    cluster.start(&[1]);
    pulsar(&cluster, 1, &["restart"]);

    kept.write_all(b"text").expect("a write");
    assert_eq!(contents(&kept).expect("a read"), b"text");
    let events = pulsar(&cluster, 1, &["events"]);
    let latest = events.rsplit("pulsard started").next().expect("a part");
    assert_eq!(latest.matches("is mounted on").count(), 1, "{events}");
}

/// Stores into two distant pages. At a line of input it sets the file's time, so that the daemon
/// purges these pages, one after the other.
const MAPPER: &str = "
import mmap, os, sys
os.setsid()
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, 4 << 20)
os.fsync(fd)
pages = mmap.mmap(fd, 0)
pages[0] = pages[-1] = 1
pages.flush()
print('ready', flush=True)
sys.stdin.readline()
pages[0] = pages[-1] = 2
try:
    os.utime(fd, (1, 1))
except OSError:
    print('failed', flush=True)
";

/// The name and the state of each thread of a process that has not ended.
fn living_threads(pid: i32) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter();
    let describe = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("stat")).ok()?;
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let state = rest.chars().next().filter(|state| !"ZX".contains(*state))?;
        Some(format!("{name} {state}"))
    };
    threads.flatten().flatten().filter_map(describe).collect()
}

/// The first page waits for a frozen node at the kill. The purge then sends the second one, which
/// nobody reads.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn killed_daemons_end_without_their_fd_keepers() {
    let cluster = RealCluster::up(&Options {
        timings: "patient",
        ..Options::default()
    });
    let pid_file = cluster.dir().join("state/n1/data/pulsard.pid");
    let pid = fs::read_to_string(pid_file).expect("a PID file");
    let (daemon, _) = pid.split_once(' ').expect("two words");
    let daemon: i32 = daemon.parse().expect("a number");

    // A later open would drop the mapped pages, and the stores would then wait in a fault.
    fs::write(cluster.mount(1).join("mapped"), "").expect("a file");
    let reader = fs::File::open(cluster.mount(2).join("mapped")).expect("it opens");
    let mut command = std::process::Command::new("python3");
    command.args(["-c", MAPPER]);
    command.arg(cluster.mount(1).join("mapped"));
    let mut mapper = Worker::spawn(command);
    std::io::read_to_string(reader).expect("a read");
    let bystander = open(&cluster.mount(3).join("bystander"));
    cluster.verb("pause", &[2]);
    mapper.tell("touch");

    let is_purging = |thread: &String| {
        let has_name = thread.starts_with("pulsar-purge") || thread.starts_with("pulsar-refresh");
        has_name && thread.ends_with('D')
    };
    let mut looks = 0;
    soon("a purge keeps waiting", || {
        let waits = living_threads(daemon).iter().any(is_purging);
        looks = if waits { looks + 1 } else { 0 };
        looks == 3
    });

    // Some builds of Linux 7.3 let a kill end this wait, and then no thread is left.
    let stacks = sh(
        cluster.dir(),
        &format!("cat /proc/{daemon}/task/*/stack || true"),
    );
    let is_killable = stacks.contains("_killable");
    let survivors = usize::from(!is_killable);

    for pid in fd_keepers(&cluster).into_iter().chain([daemon]) {
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("a signal");
    }
    cluster.verb("resume", &[2]);
    soon("only an unkillable purge is left", || {
        living_threads(daemon).len() == survivors
    });

    // Nothing would ever come of a wait for this daemon.
    let status = cluster.pulsar(1, &["status"]).expect("a report").text;
    assert!(status.contains("daemon_down"), "{status}");

    pulsar(&cluster, 1, &["start"]);
    assert_eq!(living_threads(daemon), [""; 0]);
    assert_eq!(mapper.due_answer(SOON), Some(Ok("failed".into())));
    soon("the mount is back", || {
        cluster.mount(1).join("mapped").exists()
    });
    bystander
        .sync_all()
        .expect("other mounts keep their connections");
}
