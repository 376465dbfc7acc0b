//! `status` shows work that makes no progress, and only that.

use crate::common::*;
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, clock, sh, within};
use nix::fcntl::{Flock, FlockArg};
use std::fs::{self, File};
use std::io::Write;
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

/// Every write needs the disk of n2, because each node has a copy of everything.
fn cluster_with_bad_disk() -> (BadDisk, RealCluster) {
    let cluster = RealCluster::up(&Options {
        copies: 3,
        ..Options::default()
    });
    cluster.stop(&[2]);
    let disk = BadDisk::below(&cluster, 2);
    cluster.start(&[2]);
    cluster.wait_healthy();
    (disk, cluster)
}

fn stalls(status: &serde_json::Value) -> Vec<&str> {
    let problems = status["problems"].as_array().into_iter().flatten();
    problems
        .filter(|problem| problem["code"] == "stalled")
        .filter_map(|problem| problem["what"].as_str())
        .collect()
}

/// Writes a file on n1 after `harm` has happened. Then n1 syncs the file, while the last node asks
/// for its size.
fn sync_and_stat(cluster: &RealCluster, mib: usize, harm: impl FnOnce()) -> [JoinHandle<()>; 2] {
    let mut file = File::create(cluster.mount(1).join("file")).expect("a file");
    file.write_all(b"x")
        .and_then(|()| file.sync_all())
        .expect("it is durable");
    harm();
    file.write_all(&vec![1; mib << 20]).expect("it is cached");

    let path = cluster.mounts().pop().expect("a node").join("file");
    [
        spawn(move || file.sync_all().expect("it is durable")),
        spawn(move || {
            assert_eq!(
                fs::metadata(path).expect("it exists").len(),
                1 + (mib << 20) as u64
            )
        }),
    ]
}

fn finish(calls: [JoinHandle<()>; 2]) {
    within(SOON, "the calls", || {
        for call in calls {
            call.join().expect("the call succeeds");
        }
    });
}

/// Watches the status while the calls wait for longer than a stall takes.
fn assert_no_stall(cluster: &RealCluster, calls: &[JoinHandle<()>; 2]) {
    let end = clock() + Duration::from_secs(14);
    while clock() < end {
        assert_eq!(stalls(&cluster.status(2).expect("a status")), [""; 0]);
        sleep(Duration::from_millis(500));
    }
    assert!(
        calls.iter().all(|call| !call.is_finished()),
        "the calls were too fast for this test"
    );
}

#[test]
#[ignore = "long: a further case"]
fn status_names_the_chain_of_a_stall() {
    let (disk, cluster) = cluster_with_bad_disk();
    let calls = sync_and_stat(&cluster, 1, || disk.order("hang"));
    let chain = [
        ("on node n1, a write", "disk d2 on node n2"),
        ("on node n1, the call", "the writes of this node"),
        ("on node n3, the call", "which node n1 holds"),
    ];

    // The cluster gives the disk up after 30 s.
    cluster.wait_status(
        3,
        "each link of the chain",
        Duration::from_secs(25),
        |status| {
            let has = |(start, end): &(&str, &str)| {
                stalls(status)
                    .iter()
                    .any(|what| what.starts_with(start) && what.ends_with(end))
            };
            chain.iter().all(has) && status["writes_accepted"]["level"] == "bad"
        },
    );

    assert_eq!(
        cluster.pulsar(1, &["status", "-x"]).expect("it runs").code,
        2
    );

    let page = cluster
        .status(1)
        .and_then(|status| status["page"].as_str().map(str::to_owned))
        .expect("a page");
    let metrics = sh(
        cluster.dir(),
        &format!("curl -sf --noproxy '*' {page}metrics | grep '^pulsar.*stalled'"),
    );
    assert!(
        metrics.contains("code=\"stalled\"} 2") && !metrics.contains("} 0"),
        "{metrics}"
    );

    disk.order("well");
    finish(calls);
    cluster.wait_status(3, "no stall", SOON, |status| stalls(status).is_empty());
    assert!(pulsar(&cluster, 1, &["events"]).contains("advances again"));
}

/// The cluster gives the disk up after 30 s, which is longer than a snapshot usually keeps trying.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_snapshot_outlasts_a_hanging_disk() {
    // This disk must outlive the cluster.
    let slow_disk;
    let (disk, cluster) = cluster_with_bad_disk();
    cluster.stop(&[3]);
    slow_disk = BadDisk::below(&cluster, 3);
    cluster.start(&[3]);
    cluster.wait_healthy();

    // The snapshot notices the recovery that follows only if that takes a while.
    let calls = sync_and_stat(&cluster, 1, || disk.order("hang"));
    slow_disk.order("slow 200");
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "during"]);

    slow_disk.order("well");
    disk.order("well");
    finish(calls);
    let kept = fs::metadata(cluster.mount(3).join(".snapshots/during/file"));
    assert_eq!(
        kept.expect("the snapshot has the file").len(),
        1 + (1 << 20)
    );
}

/// A command that has waited for its own node must not take the work of the meantime for its state.
#[test]
#[ignore = "long: a further case"]
fn a_returning_node_takes_no_late_snapshot() {
    /// A snapshot keeps trying for 15 s.
    const ABSENCE: Duration = Duration::from_secs(17);

    let cluster = RealCluster::up(&Options::default());
    // The first snapshot switches the feature on, which would wait for n3 too.
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "first"]);

    // The attempt waits for n3 until n1 has frozen.
    cluster.verb("pause", &[3]);
    let output = std::thread::scope(|scope| {
        let command = scope.spawn(|| cluster.pulsar(1, &["snapshot", "create", "dev", "late"]));
        sleep(Duration::from_millis(1500));
        cluster.verb("pause", &[1]);
        cluster.verb("resume", &[3]);

        sleep(ABSENCE);
        sh(&cluster.mount(2), "touch later && sync -f .");
        cluster.verb("resume", &[1]);
        command.join().expect("the thread ends").expect("it runs")
    });
    assert_ne!(output.code, 0, "{}", output.text);

    cluster.wait_healthy();
    assert!(!pulsar(&cluster, 2, &["snapshot", "list", "dev"]).contains("late"));
}

/// The death of a node begins a recovery, which then waits for the disk too.
#[test]
#[ignore = "long: a further case"]
fn a_snapshot_outlasts_a_stalled_recovery() {
    let (disk, cluster) = cluster_with_bad_disk();
    let mut file = File::create(cluster.mount(1).join("file")).expect("a file");
    disk.order("hang");
    file.write_all(&vec![1; 1 << 20]).expect("it is cached");
    let syncing = spawn(move || file.sync_all().expect("it is durable"));

    // The write must reach the disk before the recovery does.
    sleep(Duration::from_secs(1));
    cluster.kill(&[3]);
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "during"]);

    disk.order("well");
    syncing.join().expect("the call succeeds");
    let kept = fs::metadata(cluster.mount(2).join(".snapshots/during/file"));
    assert_eq!(kept.expect("the snapshot has the file").len(), 1 << 20);
}

#[test]
#[ignore = "long: a further case"]
fn slow_disks_and_locks_are_no_stalls() {
    let (disk, cluster) = cluster_with_bad_disk();
    let lock = File::create(cluster.mount(1).join("lock")).expect("a file");
    let _held = Flock::lock(lock, FlockArg::LockExclusive).expect("the lock is free");
    let locking = spawn({
        let dir = cluster.mount(3);
        move || sh(&dir, "flock -w 15 lock true || echo waited")
    });

    // The disk takes this time for each MiB. One write of the daemon has up to 16, and must end
    // within the time of a stall, because nothing shows its progress.
    let calls = sync_and_stat(&cluster, 48, || disk.order("slow 350"));
    assert_no_stall(&cluster, &calls);
    disk.order("well");
    finish(calls);
    assert_eq!(locking.join().expect("flock ends"), "waited\n");
}

/// One group needs 14 s to reach the other node. With a third node, one connection could starve the
/// other.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_slow_link_is_no_stall() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        netns: true,
        ..Options::default()
    });
    cluster.wait_healthy();

    let net = "$(ip netns identify $(cut -d' ' -f1 state/n1/data/pulsard.pid))";
    let tc = |line: &str| drop(sh(cluster.dir(), &format!("tc -n {net} qdisc {line}")));
    // At this speed, the queue of 'dev slow' would delay each heartbeat for longer than a lease.
    let calls = sync_and_stat(&cluster, 16, || {
        tc("add dev eth0 root tbf rate 600kbit burst 8k limit 40k")
    });
    assert_no_stall(&cluster, &calls);
    tc("del dev eth0 root");
    finish(calls);
}
