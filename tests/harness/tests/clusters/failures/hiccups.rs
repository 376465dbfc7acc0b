//! A node is declared dead for a moment. Its programs only pause, unless another node has used
//! their files.

use crate::common::{pulsar, refused, soon, wait_events};
use crate::failures::blocking::{daemon, worker};
use crate::workloads::services::{add, on, owner_after};
use harness::cluster::{Options, RealCluster, sh};
use harness::locker::{Worker, ok};
use nix::libc;
use std::fs;
use std::path::Path;

/// Writes to a file that its successors never open, and freezes its daemon at once. It gets the
/// daemon's id through a pipe.
const PRIVATE_WRITER: &str = "
import os, signal, time
log = os.open('term' + os.environ['PULSAR_TERM'], os.O_WRONLY | os.O_CREAT); os.fsync(log)
daemon = int(open('PIPE').read())
os.write(log, b'late'); os.kill(daemon, signal.SIGSTOP); time.sleep(9999)
";

#[test]
#[ignore = "long: a further case"]
fn look_ups_and_snapshots_cost_nothing() {
    let cluster = RealCluster::up(&Options::default());
    let near = cluster.mount(1);
    let far = cluster.mount(2);
    sh(&far, "mkdir own other; touch own/log own/lock; sync -f .");
    pulsar(
        &cluster,
        1,
        &[
            "quota",
            "set",
            &near.display().to_string(),
            "--size",
            "100M",
        ],
    );
    for (snapshot, size) in [("first", "8K"), ("second", "16K")] {
        sh(&far, &format!("head -c {size} /dev/urandom >own/log"));
        pulsar(&cluster, 1, &["snapshot", "create", "dev", snapshot]);
    }

    let hold = cluster.hold_write_behind(2);
    let mut holder = Worker::start(
        Path::new(env!("CARGO_BIN_EXE_locks")),
        &[&far.join("own/lock")],
    );
    assert_eq!(holder.ask("flock 0 ex"), ok());

    sh(
        cluster.dir(),
        &format!(
            "printf unwritten >n2/own/log; printf unwritten >n2/new; kill -STOP {}",
            daemon(&cluster, 2)
        ),
    );
    sh(
        &near,
        "stat own/log; ls -l own; stat -f .; echo more >other/file; sync other/file",
    );
    pulsar(&cluster, 1, &["snapshot", "diff", "dev", "first", "second"]);

    let on_near = format!(
        "'{}' --config '{}'",
        cluster.program().display(),
        cluster.config(1).display()
    );
    let interrupted = format!(
        "timeout 4 {on_near} snapshot create dev unwanted & timeout 4 {on_near} gc start dev 2>&1 \
         || wait"
    );
    let told = sh(cluster.dir(), &interrupted);
    assert!(told.contains("for node n2, which may return"), "{told}");

    std::thread::scope(|scope| {
        let snapshot =
            scope.spawn(|| pulsar(&cluster, 1, &["snapshot", "create", "dev", "during"]));
        std::thread::sleep(std::time::Duration::from_secs(1));
        drop(hold);
        cluster.verb("resume", &[2]);
        snapshot.join().expect("no panic");
    });
    sh(&far, "sync own/log new");
    assert_eq!(
        sh(&near, "cat own/log new .snapshots/during/new"),
        "unwritten".repeat(3)
    );
    assert!(!sh(&near, "ls .snapshots").contains("unwanted"));

    let mut rival = Worker::start(
        Path::new(env!("CARGO_BIN_EXE_locks")),
        &[&near.join("own/lock")],
    );
    assert_eq!(
        [rival.ask("flock 0 ex"), holder.ask("write 0 mine")],
        [Err(libc::EAGAIN), ok()]
    );

    let told = wait_events(&cluster, "has kept").concat();
    assert!(
        told.contains("the locks on 1 file") && !told.contains("lost"),
        "{told}"
    );
}

/// semantics.md: "An `F_GETLK` that has found no lock counts as the lock that it asked about."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn answers_and_locks_bind_only_their_bytes() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return;
    };

    for (fault, recovery) in [("pause", "resume"), ("crash", "start")] {
        let names = ["image", "table"].map(|name| format!("{name}-{fault}"));
        sh(
            &cluster.mount(2),
            &format!("touch {}; sync -f .", names.join(" ")),
        );
        let workers = |node| {
            names
                .each_ref()
                .map(|name| worker(&cluster.mount(node).join(name)))
        };
        let [mut guest, mut clerk] = workers(2);
        let [mut successor, mut colleague] = workers(1);

        // QEMU takes only shared locks, and asks whether a rival has one.
        assert_eq!(guest.ask("ofd 0 sh 201 1"), ok());
        assert_eq!(clerk.ask("fcntl 0 ex 10 10"), ok());
        cluster.verb(fault, &[2]);
        let free = Ok("free".to_owned());
        soon("the successor finds no rival", || {
            successor.ask("query 0 ex 201 1") == free
        });
        assert_eq!(successor.ask("ofd 0 sh 201 1"), ok());
        assert_eq!(colleague.ask("fcntl 0 ex 0 10"), ok());
        assert_eq!(colleague.ask("query 0 ex 20 10"), free);

        cluster.verb(recovery, &[2]);
        assert_eq!(guest.ask("write 0 late"), Err(libc::EIO), "{fault}");
        assert_eq!(clerk.ask("write 0 mine"), ok(), "{fault}");
        assert_eq!(colleague.ask("fcntl 0 ex 19 1"), Err(libc::EAGAIN));
        assert_eq!(clerk.ask("sync 0"), ok(), "{fault}");
        cluster.wait_healthy();
    }
}

/// Leaves only the clean-up of durable calls unwritten, and freezes the daemon whose id it gets.
const CAREFUL_WRITER: &str = "
import os, signal, sys
file = os.open('spool/tmp/new', os.O_WRONLY | os.O_CREAT); os.write(file, b'new'); os.fsync(file)
os.rename('spool/tmp/new', 'spool/old'); os.fsync(file)
os.closerange(3, 99); os.kill(int(sys.argv[1]), signal.SIGSTOP)
";

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_conflict_spares_calls_with_their_fsync() {
    let cluster = RealCluster::up(&Options::default());
    let near = cluster.mount(1);
    let far = cluster.mount(2);
    sh(&far, "mkdir -p spool/tmp; echo old >spool/old; sync -f .");
    fs::write(cluster.dir().join("writer.py"), CAREFUL_WRITER).expect("the write succeeds");

    // The reader uses the replaced file, whose removal is a lazy step.
    let line = format!(
        "exec 3<n1/spool/old; (cd n2; python3 ../writer.py {}); cat <&3",
        daemon(&cluster, 2)
    );
    assert_eq!(sh(cluster.dir(), &line), "old\n");
    assert_eq!(
        sh(&near, "ls spool/tmp; cat spool/old; touch spool/other"),
        "new"
    );

    cluster.verb("resume", &[2]);
    sh(&far, "sync spool spool/tmp spool/old; sync -f .");
    let told = pulsar(&cluster, 2, &["events"]);
    assert!(!told.contains("is lost"), "{told}");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn only_a_service_loses_its_changes() {
    let cluster = RealCluster::up(&Options::default());
    let own = cluster.mount(1);
    let other = cluster.mount(2);
    sh(&own, "mkdir service; touch log; sync -f .");
    sh(cluster.dir(), "mkfifo pipe");

    let dir = own.join("service");
    let pipe = cluster.dir().join("pipe");
    let script = PRIVATE_WRITER.replace("PIPE", &pipe.display().to_string());
    add(
        &cluster,
        &format!("writer --on n1,n2 --dir {}", dir.display()),
        "python3",
        &script,
    );
    assert_eq!(owner_after(&cluster, 2, "writer", 0), (1, 1));

    sh(
        cluster.dir(),
        &format!(
            "exec 3>pipe; printf kept >n1/log; echo {} >&3",
            daemon(&cluster, 1)
        ),
    );
    assert_eq!(owner_after(&cluster, 2, "writer", 1), (2, 2));

    cluster.verb("resume", &[1]);
    sh(&own, "sync log");
    assert_eq!(
        ["log", "service/term1"].map(|name| fs::read_to_string(other.join(name)).expect("a file")),
        ["kept", ""]
    );
    assert!(
        wait_events(&cluster, "has kept")
            .concat()
            .contains("a service made the changes")
    );
    on(&cluster, 2, "ha remove writer");
}

#[test]
#[ignore = "long: waits until commands give up"]
fn commands_say_that_the_majority_lacks() {
    let cluster = RealCluster::up(&Options::default());
    cluster.verb("pause", &[2, 3]);
    cluster.wait_status(
        1,
        "the node is cut off",
        std::time::Duration::from_secs(15),
        |s| s["current"] == false,
    );
    refused(&cluster, 1, &["gc", "start", "dev"], "no majority");
    refused(
        &cluster,
        1,
        &["snapshot", "create", "dev", "alone"],
        "no majority",
    );
    assert!(pulsar(&cluster, 1, &["losses", "ack"]).contains("outside the majority"));
    cluster.verb("resume", &[2, 3]);
}
