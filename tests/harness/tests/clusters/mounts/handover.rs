//! `pulsar restart` under programs that must notice only a pause. `PULSAR_RESTARTS` sets the number
//! of restarts in the long test.

use crate::common::*;
use crate::failures::blocking::{Session, daemon};
use harness::cluster::{Options, RealCluster, clock, sh};
use harness::sys::{self, LockKind, LockMode};
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

pub(crate) fn open(path: &Path) -> File {
    File::options()
        .read(true)
        .append(true)
        .create(true)
        .open(path)
        .expect("a file")
}

pub(crate) fn locked(path: &Path) -> File {
    let file = open(path);
    flock(&file, FlockOperation::LockExclusive).expect("a lock");
    file
}

pub(crate) fn contents(file: &File) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    file.read_exact_at(&mut bytes, 0).map(|()| bytes)
}

/// A cluster, unless the kernel is too old to keep a mount through a crash.
pub(crate) fn cluster() -> Option<RealCluster> {
    let cluster = RealCluster::up(&Options::default());
    pulsar(&cluster, 3, &["restart"]);
    let is_new =
        sh(cluster.dir(), "printf '6.9\\n%s\\n' $(uname -r) | sort -V").starts_with("6.9\n");
    is_new.then_some(cluster)
}

#[test]
#[ignore = "long: a further case"]
fn programs_outlive_restarts() {
    restart_under_programs(2);
}

#[test]
#[ignore = "long: repeats the restarts"]
fn programs_outlive_many_restarts() {
    restart_under_programs(harness::size("PULSAR_RESTARTS", 5));
}

fn restart_under_programs(restarts: u32) {
    let cluster = RealCluster::up(&Options::default());
    let mount = cluster.mount(1);
    let other = cluster.mount(2);
    sh(
        &mount,
        "mkdir shell many; sqlite3 db 'pragma journal_mode=wal; create table t(n)'",
    );

    let files: Vec<File> = (0..1000)
        .map(|n| open(&mount.join(format!("many/{n}"))))
        .collect();
    let each_round = "n=0; until [ -e ../stop ]; do n=$((n+1))";
    let (rows, rounds, longest) = std::thread::scope(|scope| {
        let shell = |line: String| {
            let mut command = std::process::Command::new("bash");
            command
                .args(["-e", "-o", "pipefail", "-c", &line])
                .current_dir(mount.join("shell"));
            scope.spawn(move || command.output().expect("a shell"))
        };
        let programs = [
            shell(format!(
                "{{ {each_round}; echo \"insert into t values($n);\"; sleep .02; done; echo $n > \
                 rows; }} | sqlite3 -bail ../db"
            )),
            shell(format!(
                "{each_round}; mkdir d; echo $n > d/f; mv d e; [ $(cat e/f) = $n ]; rm -r e; done"
            )),
        ];

        let restarting = scope.spawn(|| {
            for _ in 0..restarts {
                drop(pulsar(&cluster, 1, &["restart"]));
            }
        });
        let mut rounds = 0;
        let mut longest = Duration::ZERO;
        while !restarting.is_finished() {
            for mut file in &files {
                let began = clock();
                file.write_all(&[rounds as u8]).expect("an append");
                longest = longest.max(clock() - began);
            }
            rounds += 1;
        }

        sh(&mount, "touch stop");
        for output in programs.map(|program| program.join().expect("its end")) {
            assert!(
                output.status.success() && output.stderr.is_empty(),
                "{output:?}\n{}",
                cluster.logs()
            );
        }
        (sh(&mount, "cat shell/rows"), rounds, longest)
    });

    println!(
        "{restarts} restarts, {rounds} rounds of appends, {} rows; the longest pause was \
         {longest:?}",
        rows.trim()
    );
    sh(
        cluster.dir(),
        "grep \"stay in the kernel's queue\" state/n*/data/pulsard.log",
    );

    let expected: Vec<u8> = (0..rounds).map(|round| round as u8).collect();
    for n in 0..1000 {
        assert_eq!(
            fs::read(other.join(format!("many/{n}"))).expect("a file"),
            expected
        )
    }

    assert_eq!(
        sh(
            &other,
            "sqlite3 db 'pragma integrity_check; select count(*) from t'"
        ),
        format!("ok\n{rows}")
    );
    cluster.fsck(2);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn locks_and_caches_stay_right() {
    let Some(cluster) = cluster() else { return };
    let mount = cluster.mount(1);
    let other = cluster.mount(2);
    sh(&mount, "echo old > read; echo kept > removed");

    let [read, removed] =
        ["read", "removed"].map(|name| File::open(mount.join(name)).expect("a file"));
    let mut ours = locked(&mount.join("ours"));
    let theirs = locked(&other.join("theirs"));
    let waiters = [other.join("ours"), mount.join("theirs")]
        .map(|path| std::thread::spawn(move || drop(locked(&path))));

    for text in ["new", "newer"] {
        contents(&read).expect("a read");
        pulsar(&cluster, 1, &["restart"]);
        sh(&other, &format!("printf {text} > read; rm -f removed"));
        assert_eq!(contents(&read).expect("a read"), text.as_bytes());
    }

    pulsar(&cluster, 2, &["gc", "start"]);
    assert_eq!(contents(&removed).expect("the removed file"), b"kept\n");
    ours.write_all(b"still locked").expect("a write");
    assert!(waiters.iter().all(|waiter| !waiter.is_finished()));

    drop((ours, theirs));
    harness::cluster::within(SOON, "the locks", || {
        for waiter in waiters {
            waiter.join().expect("its lock");
        }
    });

    let edit = |change: &str| {
        sh(
            cluster.dir(),
            &format!("sed -i {change} state/n1/pulsar.toml"),
        )
    };
    edit("s/disk.img/typo.img/");
    refused(&cluster, 1, &["restart"], "does not exist");
    edit("s/typo.img/disk.img/");

    // A pipe in place of this file holds the new daemon up, until the others have given its lock
    // away.
    let state = cluster.dir().join("state/n1/data");
    let mut ours = locked(&mount.join("ours"));
    sh(&state, "mv disks.json saved; mkfifo disks.json");
    std::thread::scope(|scope| {
        scope.spawn(|| refused(&cluster, 1, &["restart"], "file locks are lost"));
        harness::cluster::within(SOON, "the lock", move || drop(locked(&other.join("ours"))));
        // A child process would block, because it closes its copies of the open files.
        let mut pipe = File::create(state.join("disks.json")).expect("the pipe");
        fs::rename(state.join("saved"), state.join("disks.json")).expect("a rename");
        pipe.write_all(&fs::read(state.join("disks.json")).expect("the file"))
            .expect("a write");
    });

    assert_eq!(
        ours.write(b"unprotected")
            .expect_err("the lock is lost")
            .raw_os_error(),
        Some(nix::libc::EIO)
    );
    assert_eq!(contents(&read).expect("a read"), b"newer");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn restarts_keep_locks_after_other_notices() {
    let cluster = RealCluster::up(&Options::default());
    sh(&cluster.mount(1), "touch file; chown 7 file; sync -f .");
    for node in 1..=3 {
        let mut ours = locked(&cluster.mount(node).join("ours"));
        pulsar(&cluster, node, &["restart"]);
        ours.write_all(b"still locked").expect("a write");
    }
}

#[test]
#[ignore = "long: a further case"]
fn released_locks_never_come_back() {
    let Some(cluster) = cluster() else { return };
    let files =
        |node| Vec::from_iter((0..40).map(|n| open(&cluster.mount(node).join(n.to_string()))));
    let set = |file: &File, mode, start, len, wait| {
        sys::lock(file, LockKind::OpenFile, mode, start, len, wait)
    };
    let ours = files(1);
    let theirs = files(2);
    for file in &ours {
        set(file, LockMode::Write, 0, 10, false).expect("a lock");
    }

    for file in &theirs {
        set(file, LockMode::Write, 10, 10, false).expect("a lock");
    }

    // Some of these locks grow during the pause.
    std::thread::scope(|scope| {
        for file in &ours {
            drop(scope.spawn(move || set(file, LockMode::Write, 10, 10, true).expect("a lock")))
        }
        let waiters = || pulsar(&cluster, 1, &["locks"]).matches("wait").count();
        cluster.wait_status(1, "all locks wait", SOON, |_| waiters() >= ours.len());
        // The pause lasts until a cached name has expired.
        sh(&cluster.mount(1), "stat 0 0");
        scope.spawn(|| pulsar(&cluster, 1, &["restart"]));
        for file in &theirs {
            std::thread::sleep(Duration::from_millis(10));
            set(file, LockMode::Unlock, 0, 0, false).expect("an unlock");
        }
    });
    for file in &ours {
        set(file, LockMode::Unlock, 0, 0, false).expect("an unlock");
    }

    sh(&cluster.mount(1), "sync -f .");
    cluster.verb("crash", &[1]);
    cluster.start(&[1]);
    ours[0].metadata().expect("the mount continues");
    for file in &theirs {
        set(file, LockMode::Write, 0, 0, false).expect("nobody holds a lock");
    }
}

/// Each `stat` needs a probe, which is a further request. Before Linux 6.9, a restart has no other
/// way than to wait for a gap.
#[test]
#[ignore = "long: needs root; alone, because it keeps all processors busy"]
fn busy_readers_need_no_resend() {
    let cluster = RealCluster::up(&Options::default());
    let over = AtomicBool::new(false);
    let restarts = std::thread::scope(|scope| {
        for name in (0..12).map(|n| n.to_string()) {
            let mut theirs = open(&cluster.mount(2).join(&name));
            let ours = open(&cluster.mount(1).join(&name));
            let over = &over;
            scope.spawn(move || {
                while !over.load(SeqCst) {
                    theirs.write_all(b"x").expect("a write");
                    std::thread::sleep(Duration::from_millis(2));
                }
            });
            scope.spawn(move || {
                let mut seen = 0;
                while !over.load(SeqCst) {
                    let size = ours.metadata().expect("its attributes").len();
                    assert!(size >= std::mem::replace(&mut seen, size));
                }
            });
        }

        let restarts = [(); 3].map(|()| cluster.pulsar(1, &["restart"]));
        over.store(true, SeqCst);
        restarts
    });

    assert!(
        restarts
            .iter()
            .flatten()
            .filter(|restart| restart.code == 0)
            .count()
            == 3,
        "{}",
        cluster.logs()
    );

    assert_eq!(
        sh(
            cluster.dir(),
            "grep -c \"stay in the kernel's queue\" state/n1/data/pulsard.log || true"
        ),
        "3\n"
    );
}

/// The absent node keeps its change only if both others remember what they have used.
#[test]
#[ignore = "long: a further case"]
fn a_restart_waits_for_an_absent_node() {
    let cluster = RealCluster::up(&Options::default());
    let mut holder = Session::start(&cluster);
    assert_eq!(holder.run("exec 7>>n1/file; flock 7; sync n1/file"), Ok(()));
    let hold = cluster.hold_write_behind(1);
    let line = format!("echo unwritten >&7; kill -STOP {}", daemon(&cluster, 1));
    assert_eq!(holder.run(&line), Ok(()));
    drop(hold);
    cluster.wait_status(2, "the first node is down", SOON, |status| {
        status["nodes"][0]["up"] == false
    });

    let program = cluster.program().display();
    let line = format!("'{program}' --config state/n2/pulsar.toml restart 2>said");
    let dir = cluster.dir();
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| sh(dir, &line));
        soon("the wait", || {
            let said = fs::read_to_string(dir.join("said")).unwrap_or_default();
            restart.is_finished() || said.contains("for node n1, which may return")
        });
        cluster.verb("resume", &[1]);
    });

    cluster.wait_healthy();
    assert_eq!(holder.run("echo kept >&7; sync n1/file"), Ok(()));
    assert_eq!(pulsar(&cluster, 1, &["losses"]), "no losses\n");
}
