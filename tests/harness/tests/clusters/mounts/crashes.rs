//! Daemons that crash while programs use their mounts. `PULSAR_CRASHES` sets the number of crashes
//! under load in the long test.

use crate::common::*;
use crate::failures::blocking::{crash_at_once, worker};
use crate::mounts::handover::{cluster, contents, locked, open};
use harness::cluster::{RealCluster, clock, sh, within};
use harness::locker::ok;
use nix::libc;
use nix::sys::stat::{Mode, mkdirat};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

fn crash(cluster: &RealCluster, meanwhile: impl FnOnce()) {
    cluster.verb("crash", &[1]);
    meanwhile();
    cluster.start(&[1]);
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err().and_then(|error| error.raw_os_error())
}

fn append_only(path: &Path, flags: i32) -> File {
    File::options()
        .append(true)
        .create(true)
        .custom_flags(flags)
        .open(path)
        .expect("a file")
}

/// The last node that closes a replaced file frees it.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn readers_lose_nothing_in_a_crash() {
    let cluster = RealCluster::up(&harness::cluster::Options::default());
    sh(&cluster.mount(2), "echo old >file; sync file .");
    let old = File::open(cluster.mount(1).join("file")).expect("a file");
    sh(
        &cluster.mount(2),
        "echo new >next; mv next file; sync file .",
    );
    drop(old);
    std::thread::sleep(Duration::from_millis(200));
    crash_at_once(&cluster, 1);
    cluster.start(&[1]);
    assert_eq!(pulsar(&cluster, 1, &["losses"]).trim(), "no losses");
}

/// Other tests rely on the hold. Without it, the lock, the close and the age would each save this
/// file.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_held_write_behind_saves_nothing() {
    let cluster = RealCluster::up(&harness::cluster::Options::default());
    let _hold = cluster.hold_write_behind(1);
    sh(
        &cluster.mount(1),
        "echo kept >synced; sync synced .; echo lost >held; flock held sleep 6",
    );
    cluster.kill(&[1]);
    assert_eq!(sh(&cluster.mount(2), "cat *"), "kept\n");
}

/// A new directory's inode reaches the disks before its entry. Some of these crashes come between
/// the two writes.
#[test]
#[ignore = "long: a further case"]
fn lost_directories_take_no_files() {
    let Some(cluster) = cluster() else { return };
    let mut directories = Vec::new();
    for round in 0..16 {
        let name = format!("d{round}");
        let path = cluster.mount(1).join(&name);
        fs::create_dir(&path).expect("a new directory");
        let directory = File::open(&path).expect("a descriptor");

        std::thread::scope(|scope| {
            scope.spawn(|| directory.sync_all());
            std::thread::sleep(Duration::from_micros(200 * round));
            crash_at_once(&cluster, 1);
            cluster.start(&[1]);
        });
        pulsar(&cluster, 1, &["losses", "ack"]);
        directories.push((name, directory));
    }

    for (name, directory) in directories {
        let made = mkdirat(&directory, "inside", Mode::S_IRWXU);
        let has_path = cluster.mount(2).join(&name).exists();
        assert_eq!(made.is_ok(), has_path, "{name}: {made:?}");
    }
    cluster.fsck(2);
}

/// semantics.md: "Descriptors and working directories survive `pulsar restart` and a crash of
/// `pulsard`."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn files_and_locks_survive_a_crash() {
    let Some(cluster) = cluster() else { return };
    let mount = cluster.mount(1);
    let other = cluster.mount(2);
    sh(
        &mount,
        "mkdir d; touch d/a d/b; echo old | tee read > reread; echo kept > removed",
    );

    let [read, mut removed] = ["read", "removed"].map(|name| open(&mount.join(name)));
    let mut kept = locked(&mount.join("kept"));

    // The loss of this lock blocks its program.
    sh(&mount, "touch visited");
    let mut visited = worker(&mount.join("visited"));
    assert_eq!(visited.ask("flock 0 ex"), ok());
    let listing = fs::read_dir(mount.join("d")).expect("a directory");
    sh(&mount, "rm removed");

    // The new daemon must give its descriptor keeper all that it has inherited.
    pulsar(&cluster, 1, &["restart"]);
    for text in ["new", "two"] {
        removed
            .write_all(text.as_bytes())
            .and_then(|()| removed.sync_all())
            .expect("a write");

        // These reads fill the kernel's cache, and change access times.
        contents(&removed).expect("a read");
        sh(&mount, "cat reread");
        crash(&cluster, || {
            drop(sh(
                &other,
                &format!("echo {text} | tee read > reread; flock visited true"),
            ))
        });
        assert_eq!(
            contents(&read).expect("a read"),
            format!("{text}\n").as_bytes()
        );
        assert_eq!(sh(&mount, "cat reread"), format!("{text}\n"));
    }

    pulsar(&cluster, 2, &["gc", "start"]);
    assert_eq!(
        contents(&removed).expect("the removed file"),
        b"kept\nnewtwo"
    );
    assert_eq!(listing.flatten().count(), 2);
    assert_eq!(
        visited.ask("write 0 unprotected"),
        Err(libc::EIO),
        "another node has held this lock"
    );

    soon("the lost lock has a file and a holder", || {
        pulsar(&cluster, 2, &["losses"]).contains("  /visited, locked by process ")
    });
    assert!(
        pulsar(&cluster, 2, &["losses"])
            .contains("locks on 1 file(s) of file system dev: pulsard crashed")
    );

    soon("the status names the refused holder", || {
        pulsar(&cluster, 3, &["status"]).contains("it has lost a lock")
    });
    kept.write_all(b"still locked").expect("a write");
    sh(&other, "! flock -n kept true");
    drop(kept);
    sh(&other, "flock -w 60 kept true; flock -n visited true");

    // This process dies while the daemon is down, and its parent collects it only later.
    let mut doomed = Command::new("sh");
    let doomed = doomed
        .args(["-ec", "exec 9<kept; flock 9; echo; exec sleep 600"])
        .current_dir(&mount)
        .stdout(Stdio::piped());
    let mut doomed = doomed.spawn().expect("a shell");
    doomed
        .stdout
        .take()
        .expect("a pipe")
        .read_exact(&mut [0])
        .expect("it has the lock");
    crash(&cluster, || doomed.kill().expect("it can be killed"));
    sh(&other, "flock -w 60 kept true");
    doomed.wait().expect("its end");

    // The daemon inherits this shell's file, and must not keep it.
    let node = format!(
        "{} --config {}",
        cluster.program().display(),
        cluster.config(1).display()
    );
    let kill = format!(
        "kill -9 $(cut -d' ' -f1 {}/state/n1/data/pulsard.pid)",
        cluster.dir().display()
    );
    assert_eq!(
        sh(
            &mount.join("d"),
            &format!("exec 7<../read; {kill}; {node} start >/dev/null; ls; cat <&7")
        ),
        "a\nb\ntwo\n"
    );

    drop((read, removed, visited));
    // For a moment after a crash, the daemon itself looks at the files that were open.
    sh(
        cluster.dir(),
        "timeout 20 sh -c 'until umount n1; do sleep 0.1; done'",
    );
    cluster.fsck(2);
}

/// semantics.md: "Only `fsync` clears the report of a loss."
/// semantics.md: "A descriptor that could read the file returns `EIO` until you close it, and its
/// mappings raise `SIGBUS`."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_crash_reports_what_it_loses() {
    let Some(cluster) = cluster() else { return };
    let mount = cluster.mount(1);
    let other = cluster.mount(2);
    sh(
        &mount,
        "mkdir names; echo old | tee log both draft > closed",
    );
    pulsar(&cluster, 1, &["sync"]);

    let hold = cluster.hold_write_behind(1);
    let crash = || {
        crash_at_once(&cluster, 1);
        cluster.start(&[1]);
        pulsar(&cluster, 1, &["losses", "ack"]);
    };
    fs::write(mount.join("draft"), "lost").expect("a write");

    let [mut log, mut closed, mut new] =
        ["log", "closed", "names/new"].map(|name| append_only(&mount.join(name), 0));
    let mut both = locked(&mount.join("both"));
    for file in [&mut log, &mut closed, &mut both] {
        file.write_all(b"lost").expect("a write");
    }

    drop(closed);
    crash();

    // None of these clears a report: the closes of a child, the close of a later writer, a restart
    // and another crash.
    sh(&mount, ": >>closed");
    pulsar(&cluster, 1, &["restart"]);
    crash();
    let sync = |name: &str| errno(File::open(mount.join(name)).and_then(|file| file.sync_all()));
    assert_eq!(
        ["closed", "closed", "names", "names"].map(sync),
        [Some(libc::EIO), None, Some(libc::EIO), None]
    );
    assert_eq!(
        errno(fs::rename(mount.join("draft"), mount.join("published"))),
        Some(libc::EIO)
    );
    assert_eq!(sync("draft"), Some(libc::EIO));

    log.write_all(b"more").expect("a write");
    assert_eq!(
        [errno(log.sync_all()), errno(log.sync_all())],
        [Some(libc::EIO), None]
    );
    assert_eq!(
        [errno(contents(&both)), errno(both.write(b"more"))],
        [Some(libc::EIO); 2]
    );
    assert_eq!(
        sh(&other, "flock -n both echo unlocked || cat both log"),
        "old\nold\nmore"
    );

    sh(
        cluster.dir(),
        "grep 'data of /closed .* is lost' state/n1/data/pulsard.log",
    );

    // The lost file's descriptor stays stale, whether or not one of these files gets its number.
    sh(&mount, "cd names; seq 300 | xargs touch");
    assert_eq!(errno(new.write(b"astray")), Some(libc::ESTALE));

    // An unreported loss must not prevent a restart.
    log.write_all(b"lost").expect("a write");
    crash();
    pulsar(&cluster, 1, &["restart"]);
    drop(hold);
    cluster.fsck(2);
}

#[test]
#[ignore = "long: a further case"]
fn programs_outlive_crashes() {
    crash_under_programs(3);
}

#[test]
#[ignore = "long: repeats the crashes"]
fn programs_outlive_many_crashes() {
    crash_under_programs(harness::size("PULSAR_CRASHES", 6));
}

fn crash_under_programs(crashes: u32) {
    let Some(cluster) = cluster() else { return };
    let mount = cluster.mount(1);
    let other = cluster.mount(2);
    sh(
        &mount,
        "mkdir many; cd many; for n in $(seq 0 999); do echo $n > $n; done; touch ../log; head -c \
         8 /dev/zero > ../count",
    );
    pulsar(&cluster, 1, &["sync"]);

    let files: Vec<File> = (0..1000)
        .map(|n| open(&mount.join(format!("many/{n}"))))
        .collect();
    let done = AtomicBool::new(false);
    let mut log = append_only(&mount.join("log"), libc::O_DSYNC);
    let rounds = || (1u64..).take_while(|_| !done.load(Ordering::Relaxed));
    let reads @ [of_count, of_many] = &[AtomicU64::new(0), AtomicU64::new(0)];

    // A read that is in flight in two crashes fails by design, so each reader ends its read between
    // them.
    let crash_and_continue = |_| {
        crash(&cluster, || ());
        for count in reads {
            let before = count.load(Ordering::Relaxed);
            soon("the next read", || count.load(Ordering::Relaxed) > before);
        }
    };
    let (acknowledged, longest) = std::thread::scope(|scope| {
        let appending = scope.spawn(|| {
            rounds()
                .filter(|n| log.write(format!("{n}\n").as_bytes()).is_ok())
                .collect::<Vec<_>>()
        });

        // Reads of a file that another node changes make the daemon's own threads wait in the
        // kernel.
        scope.spawn(|| {
            let theirs = File::options()
                .write(true)
                .open(other.join("count"))
                .expect("a file");
            let ours = File::open(mount.join("count")).expect("a file");
            for n in rounds() {
                theirs.write_all_at(&n.to_le_bytes(), 0).expect("a write");
                assert_eq!(contents(&ours).expect("a read"), n.to_le_bytes());
                of_count.fetch_add(1, Ordering::Relaxed);
            }
        });

        let reading = scope.spawn(|| {
            let timed_read = |n: u64| {
                let began = clock();
                let n = n as usize % files.len();
                assert_eq!(
                    contents(&files[n]).expect("a read"),
                    format!("{n}\n").as_bytes()
                );
                of_many.fetch_add(1, Ordering::Relaxed);
                clock() - began
            };
            rounds().map(timed_read).max().unwrap_or(Duration::ZERO)
        });

        let crashing = scope
            .spawn(|| {
                for round in 0..crashes {
                    crash_and_continue(round);
                }
            })
            .join();
        done.store(true, Ordering::Relaxed);
        crashing.expect("all crashes end");
        (
            appending.join().expect("its end"),
            reading
                .join()
                .unwrap_or_else(|_| panic!("{}", cluster.logs())),
        )
    });

    let found: Vec<u64> = sh(&other, "cat log")
        .lines()
        .map(|line| line.parse().expect("a whole record"))
        .collect();
    assert!(
        found.is_sorted_by(|a, b| a < b),
        "a record was written twice"
    );

    let found = BTreeSet::from_iter(found);
    assert!(
        !acknowledged.is_empty() && acknowledged.iter().all(|record| found.contains(record)),
        "a record is lost"
    );

    println!(
        "{crashes} crashes, {} records; the longest pause was {longest:?}",
        acknowledged.len()
    );
    cluster.fsck(2);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_program_waits_forever() {
    let Some(cluster) = cluster() else { return };
    let set_hold = |node: usize, seconds: u32| {
        sh(
            cluster.dir(),
            &format!("sed -i '1i hold_s = {seconds}' state/n{node}/pulsar.toml"),
        );
        pulsar(&cluster, node, &["restart"]);
    };
    set_hold(1, 3600);
    sh(cluster.dir(), "echo here > n1/file; sync n1/file");
    crash(&cluster, || {
        sh(
            cluster.dir(),
            "timeout 1 mkdir n1/killed || status=$?; [ $status = 124 ]",
        );
        sh(cluster.dir(), "umount n1");
    });
    assert_eq!(sh(cluster.dir(), "ls n1"), "file\n");

    set_hold(2, 1);
    cluster.verb("crash", &[2]);
    let path = cluster.mount(2).join("other");
    let failed = within(SOON, "the end of the wait", move || {
        errno(File::create(path))
    });
    assert!(
        matches!(failed, Some(libc::ENOTCONN | libc::ECONNABORTED)),
        "{failed:?}"
    );
    cluster.start(&[2]);
    assert_eq!(sh(cluster.dir(), "cat n2/file"), "here\n");
}
