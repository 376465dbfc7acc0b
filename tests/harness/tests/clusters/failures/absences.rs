//! Nodes freeze or are cut off, and come back.

use crate::common::{LONG, soon, write_synced};
use crate::failures::blocking::{daemon, pause_at_once};
use harness::LATE;
use harness::cluster::{Options, RealCluster, clock, sh, within};
use harness::locker::{Worker, ok};
use harness::sys::{self};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use oracle::op::{errno, pattern};
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_is_correct_in_every_state() {
    let cluster = RealCluster::up(&Options::default());
    cluster.wait_healthy();
    cluster.wait_status(1, "any node can be lost", Duration::from_secs(15), |s| {
        s["can_lose_node"]["level"] == "ok"
    });

    let status = cluster.status(1).expect("a status");
    assert_eq!(status["schema_version"], 1);
    assert!(
        status["problems"].as_array().is_some_and(Vec::is_empty),
        "{status:#}"
    );

    cluster.stop(&[3]);
    let ten = Duration::from_secs(15);
    cluster.wait_status(1, "a node is away", ten, |s| {
        s["can_lose_node"]["level"] != "ok"
            && s["writes_accepted"]["level"] == "ok"
            && s["problems"].as_array().is_some_and(|p| !p.is_empty())
            && s["mirrors"].as_array().into_iter().flatten().any(|m| {
                m["copies"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .any(|c| c["state"] != "in_sync")
            })
    });

    sh(
        &cluster.mount(1),
        "echo one >written-while-away; sync written-while-away",
    );
    cluster.start(&[3]);
    cluster.wait_healthy();
    assert_eq!(
        sh(&cluster.mount(3), "cat written-while-away").trim(),
        "one"
    );

    // Without a majority, a node reports that nothing is safe, and writes nothing.
    cluster.kill(&[2, 3]);
    cluster.wait_status(1, "this node is cut off", ten, |s| {
        s["current"] == false && s["writes_accepted"]["level"] != "ok"
    });

    let path = cluster.mount(1).join("late");
    let late = std::thread::spawn(move || {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o644)
            .open(path)?;
        file.write_all(b"late")?;
        file.sync_all()
    });

    std::thread::sleep(Duration::from_secs(1));
    assert!(
        !late.is_finished(),
        "a node without a majority acknowledged a synced write"
    );

    // Waiting programs can be killed.
    for (program, name) in [
        ("stat", "written-while-away"),
        ("cat", "written-while-away"),
        ("mkdir", "new"),
        ("ls", ""),
    ] {
        let mut waiting = Command::new(program)
            .arg(cluster.mount(1).join(name))
            .spawn()
            .expect("it runs");
        std::thread::sleep(Duration::from_millis(200));
        assert!(
            waiting.try_wait().expect("a status").is_none(),
            "{program} {name} did not wait"
        );
        waiting.kill().expect("it can be killed");
        within(Duration::from_secs(10), "dying", move || waiting.wait()).expect("it ends");
    }

    cluster.start(&[2, 3]);
    cluster.wait_healthy();

    // The write continues without a new mount. A single EIO is allowed if the node was declared
    // dead before the data was on the disks.
    let result = within(
        LONG,
        "writing after the return of the majority",
        move || late.join().expect("no panic"),
    );
    match result {
        Ok(()) => assert_eq!(sh(&cluster.mount(2), "cat late"), "late"),
        Err(error) => assert_eq!(error.raw_os_error(), Some(errno::EIO), "{error}"),
    }
    cluster.fsck(1);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_frozen_node_serves_nothing_stale() {
    let cluster = RealCluster::up(&Options::default());
    cluster.wait_healthy();
    write_synced(&cluster.mount(1).join("file"), b"old");
    assert_eq!(sh(&cluster.mount(2), "cat file"), "old");

    cluster.verb("pause", &[2]);
    let path = cluster.mount(1).join("file");
    let begun = clock();
    within(
        Duration::from_secs(20),
        "writing while another node is frozen",
        move || write_synced(&path, b"new contents"),
    );

    let took = clock().saturating_sub(begun);
    eprintln!("the write resumed after {took:?}");
    assert!(took < Duration::from_secs(8), "{LATE}{took:?}");
    cluster.verb("resume", &[2]);

    let path = cluster.mount(2).join("file");
    let read = within(LONG, "reading on the node that thawed", move || {
        fs::read(path).expect("the file can be read")
    });
    assert_eq!(read, b"new contents");

    cluster.wait_healthy();
    // `O_SYNC` writes on the resumed node work again.
    let path = cluster.mount(2).join("file");
    within(LONG, "writing on the node that thawed", move || {
        let file = OpenOptions::new()
            .write(true)
            .custom_flags(libc::O_SYNC)
            .open(path)
            .expect("open succeeds");
        file.write_all_at(b"back", 0).expect("the write succeeds");
    });
    assert_eq!(sh(&cluster.mount(3), "cat file"), "backcontents");
}

/// The reader sets 32 access times a second, so many are still due when the writer freezes.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn earlier_reads_cost_absent_nodes_nothing() {
    let cluster = RealCluster::up(&Options::default());
    cluster.wait_healthy();
    let writer = daemon(&cluster, 1);
    let names = Vec::from_iter((0..100).map(|number| format!("file{number}")));
    let mut files = Vec::new();
    for name in &names {
        let path = cluster.mount(1).join(name);
        write_synced(&path, b"old");
        let file = OpenOptions::new().write(true).open(path);
        files.push(file.expect("open succeeds"));
    }

    // A third node shares the tokens, so that the reader sets no time at once.
    sh(&cluster.mount(3), "stat file*");
    sh(&cluster.mount(2), "cat file*");
    let hold = cluster.hold_write_behind(1);
    for file in &files {
        file.write_all_at(b"new", 0).expect("the write succeeds");
    }

    // No command can start meanwhile, because it would close its copies of the descriptors.
    kill(writer, Signal::SIGSTOP).expect("the daemon runs");
    std::thread::sleep(Duration::from_secs(10));
    drop(hold);
    kill(writer, Signal::SIGCONT).expect("the daemon runs");
    within(LONG, "syncing on the node that thawed", move || {
        for file in files {
            file.sync_all().expect("the node has kept its change");
        }
    });
    assert_eq!(
        sh(&cluster.mount(3), "cat file*"),
        "new".repeat(names.len())
    );
}

/// Reads a file on n1, and overwrites it on n2, which loses a path and crashes during its flush.
/// The reader keeps asking about the file, so that n1 does not drop the pages for lack of use.
const DYING_WRITER: &str = "
import os, signal, subprocess, sys, threading, time
name, daemon, *cut = sys.argv[1:]
reader, writer = os.open('n1/' + name, os.O_RDONLY), os.open('n2/' + name, os.O_WRONLY)
while os.read(reader, 1 << 20): pass
os.fchmod(writer, 0o644); os.fstat(reader); os.fchmod(writer, 0o644); os.fsync(writer)
subprocess.run(cut, check=True)
def overwrite():
    for at in range(0, 24 << 20, 1 << 20): os.pwrite(writer, b'n' * 4096, at)
    os.fsync(writer)
flush = threading.Thread(target=overwrite, daemon=True); flush.start(); flush.join(.5)
os.kill(int(daemon), signal.SIGKILL); os.fstat(reader); open(name + '.done', 'w').close()
for _ in range(2000): os.fstat(reader); time.sleep(.05)
";

#[test]
#[ignore = "long: a further case"]
fn no_pages_outlive_a_dead_writer() {
    let cluster = RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    });
    fs::write(cluster.dir().join("writer.py"), DYING_WRITER).expect("the write succeeds");

    // The data must reach its mirror, and the inode must not. One of the two paths does that.
    for other in [1, 3] {
        let name = format!("file{other}");
        write_synced(&cluster.mount(2).join(&name), &vec![b'.'; 24 << 20]);
        let mut writer = Command::new("setsid")
            .args(["python3", "writer.py", &name])
            .arg(daemon(&cluster, 2).to_string())
            .arg(cluster.program())
            .args(["dev", "--dir"])
            .arg(cluster.dir())
            .args(["cut", "2", "--from", &other.to_string(), "--one-way"])
            .current_dir(cluster.dir())
            .spawn()
            .expect("python3 runs");
        soon("the reader continues", || {
            cluster.dir().join(format!("{name}.done")).exists()
        });

        let sums = [1, 3].map(|node| sh(&cluster.mount(node), &format!("cksum {name}")));
        writer.kill().expect("it can be killed");
        cluster.verb("heal", &[2]);
        cluster.start(&[2]);
        writer.wait().expect("it ends");
        assert_eq!(sums[0], sums[1]);
        cluster.wait_healthy();
    }
}

#[test]
#[ignore = "needs root and /dev/fuse; alone, because it calls sync"]
fn files_open_on_rejoined_nodes_survive_unlink() {
    let cluster = RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    });
    cluster.wait_healthy();

    // Some files are freed together with their name, and some later. Each is opened once, or a
    // second time after the node is back.
    let files = [
        ("small", 60),
        ("small-twice", 60),
        ("large", 300_000),
        ("large-twice", 300_000),
    ];
    let near = cluster.mount(1);
    let far = cluster.mount(2);
    write_synced(&near.join("other"), b"other");

    // The kernel must not cache any data of these files, so nothing reads them before they are
    // removed.
    let held = files.map(|(name, len)| {
        write_synced(&near.join(name), &pattern(7, 0, len));
        File::open(far.join(name)).expect("open succeeds")
    });
    cluster.verb("cut", &[2]);
    cluster.wait_status(2, "the node is cut off", Duration::from_secs(15), |s| {
        s["current"] == false
    });

    // The node that will remove the files has their tokens exclusively. The other node can no
    // longer tell it that they are open.
    let paths = files.map(|(name, _)| near.join(name));
    within(
        Duration::from_secs(20),
        "changing files while a node is cut off",
        move || {
            for path in paths {
                fs::set_permissions(path, PermissionsExt::from_mode(0o640))
                    .expect("it can be changed");
            }
        },
    );

    cluster.verb("heal", &[2]);
    let path = far.join("other");
    within(LONG, "reading once the node is back", move || {
        fs::read(path)
    })
    .expect("the read succeeds");

    let again = files.map(|(name, _)| {
        name.contains("twice")
            .then(|| File::open(far.join(name)).expect("open succeeds"))
    });
    for (name, _) in files {
        fs::remove_file(near.join(name)).expect("the removal succeeds");
    }

    sh(&near, "sync; echo new >new; sync");
    for (((name, len), held), again) in files.iter().zip(held).zip(again) {
        for mut file in [Some(held), again].into_iter().flatten() {
            let mut read = Vec::new();
            let result = file.read_to_end(&mut read);
            assert!(
                result.is_ok() && read == pattern(7, 0, *len),
                "{name}: {result:?}\n{}",
                cluster.logs()
            );
            assert_eq!(
                file.metadata().expect("the file exists").len(),
                *len as u64,
                "{name}"
            );
        }
    }

    cluster.wait_healthy();
    cluster.fsck(3);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_cut_off_node_suspends_and_rejoins() {
    let cluster = RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    });
    cluster.wait_healthy();
    write_synced(&cluster.mount(1).join("file"), b"old");
    assert_eq!(sh(&cluster.mount(2), "cat file"), "old");

    // Data from the node that will be cut off. It is not on the disks yet.
    let mut lossy = File::create(cluster.mount(2).join("lossy")).expect("the file can be created");
    lossy.sync_all().expect("the file can be synced");
    lossy
        .write_all(b"perhaps")
        .expect("the file can be written");
    cluster.verb("cut", &[2]);

    let path = cluster.mount(1).join("file");
    let begun = clock();
    within(
        Duration::from_secs(20),
        "writing while a node is cut off",
        move || write_synced(&path, b"new contents"),
    );

    let took = clock().saturating_sub(begun);
    eprintln!("the write resumed after {took:?}");
    assert!(took < Duration::from_secs(8), "{LATE}{took:?}");
    cluster.wait_status(2, "the node is cut off", Duration::from_secs(15), |s| {
        s["current"] == false
    });

    // The node must wait, because its data may be outdated.
    let path = cluster.mount(2).join("file");
    let reader = std::thread::spawn(move || fs::read(path));
    std::thread::sleep(Duration::from_secs(1));
    assert!(
        !reader.is_finished(),
        "a node that is cut off answered a read: {:?}",
        reader.join()
    );

    cluster.verb("heal", &[2]);
    let read = within(LONG, "reading once the node is back", move || {
        reader.join().expect("no panic")
    });
    assert_eq!(
        read.expect("the read resumes without an error"),
        b"new contents"
    );

    // The node must report lost data. If it reports nothing, the data must be there.
    let synced = within(LONG, "syncing once the node is back", move || {
        lossy.sync_all()
    });
    match synced {
        Ok(()) => assert_eq!(sh(&cluster.mount(3), "cat lossy"), "perhaps"),
        Err(error) => {
            assert_eq!(error.raw_os_error(), Some(errno::EIO), "{error}");
            // An event names the file soon. The node can look up the path only after it is back.
            let told = || {
                cluster
                    .pulsar(2, &["events"])
                    .expect("pulsar events runs")
                    .text
            };
            let begun = clock();
            while !told().contains("data of /lossy ") {
                assert!(
                    clock().saturating_sub(begun) < LONG,
                    "{LATE}no event names the file that lost data:\n{}",
                    told()
                );
                std::thread::sleep(Duration::from_millis(200));
            }
        }
    }

    cluster.wait_healthy();
    crate::common::pulsar(&cluster, 2, &["losses", "ack"]);
    sh(&cluster.mount(2), "echo more >again; sync again");
    assert_eq!(sh(&cluster.mount(1), "cat again").trim(), "more");
    cluster.fsck(3);
}

#[test]
#[ignore = "needs root and /dev/fuse; alone, because it calls sync"]
fn syncfs_reports_a_loss_to_each_process() {
    let cluster = RealCluster::up(&Options::default());
    cluster.wait_healthy();
    let mount = cluster.mount(3);
    if !sys::passes_syncfs() {
        // The tests of the command `sync -f` cover such machines.
        return harness::skip(
            "syncfs(2) reaches the daemon only from Linux 6.18 on, and outside containers",
        );
    }

    let root = File::open(&mount).expect("the root can be opened");
    // This process already exists when the data is lost, and calls `syncfs` only later.
    let mut other = Command::new("sh")
        .args(["-c", "read now; exec sync -f ."])
        .current_dir(&mount)
        .stdin(std::process::Stdio::piped())
        .spawn()
        .expect("sh runs");
    sys::sync_all(&root).expect("nothing is lost yet");

    let held = mount.join("held");
    write_synced(&held, b"durable");

    // Use separate processes. This one starts others, which close its files, and that would wait
    // for the daemon.
    let [mut closing, mut syncing] =
        [(); 2].map(|()| Worker::start(Path::new(env!("CARGO_BIN_EXE_locks")), &[&held]));
    assert_eq!(
        [
            closing.ask("reopen 0 writing"),
            syncing.ask("reopen 0 writing")
        ],
        [ok(), ok()]
    );
    let hold = cluster.hold_write_behind(3);
    assert_eq!(closing.ask("write 0 perhaps"), ok());

    // These files are written and closed, but not on the disks when the others continue without
    // this node.
    for i in 0..8 {
        fs::write(mount.join(format!("lossy-{i}")), "perhaps").expect("the write succeeds")
    }
    pause_at_once(&cluster, 3);
    drop(hold);
    cluster.wait_status(1, "a node is gone", Duration::from_secs(20), |s| {
        s["can_lose_node"]["level"] != "ok"
    });
    sh(&cluster.mount(1), "ls; cat held");
    cluster.verb("resume", &[3]);
    cluster.wait_healthy();
    assert!(
        !cluster.mount(1).join("lossy-0").exists(),
        "nothing was lost"
    );

    // None of these calls may consume the report.
    sh(&mount, "sync");
    sh(&cluster.mount(1), "sync; sync -f .");
    cluster.fsck(3);
    let ask = || sys::sync_all(&root).map_err(|error| error.raw_os_error());
    assert_eq!([ask(), ask()], [Err(Some(errno::EIO)), Ok(())]);

    sh(&mount, "sync -f .");
    let mut input = other.stdin.take().expect("it has one");
    input.write_all(b"\n").expect("it reads");
    assert_eq!(
        other.wait().expect("it ends").code(),
        Some(1),
        "the second process got no error"
    );

    let told = || cluster.pulsar(3, &["sync"]).expect("pulsar sync runs").code != 0;
    assert_eq!([told(), told()], [true, false]);

    // A process that has the file open for writing gets the error once from `fsync`, and until then
    // from each `close`.
    assert_eq!(
        [syncing.ask("sync 0"), syncing.ask("sync 0")],
        [Err(errno::EIO), ok()]
    );

    let calls = ["close 0", "close 0", "sync 0", "close 0"];
    assert_eq!(
        calls.map(|call| closing.ask(call)),
        [Err(errno::EIO), Err(errno::EIO), Err(errno::EIO), ok()]
    );
    assert_eq!(
        fs::read(cluster.mount(1).join("held")).expect("the read succeeds"),
        b"durable"
    );
}

/// The kernel has 128 places for the reads that fill its cache. With one copy, one dead node is
/// enough to make blocks absent.
#[test]
#[ignore = "long: a further case"]
fn absent_blocks_stop_no_other_read() {
    let cluster = RealCluster::up(&Options {
        copies: 1,
        ..Options::default()
    });
    let near = pattern(1, 0, 1 << 20);
    write_synced(&cluster.mount(1).join("near"), &near);
    sh(&cluster.mount(1), ": > far; sync far");
    sh(&cluster.mount(3), "head -c 32M /dev/zero > far; sync far");

    let files = Vec::from_iter(
        (0..400).map(|_| File::open(cluster.mount(1).join("far")).expect("the file exists")),
    );
    cluster.kill(&[3]);
    cluster.wait_status(1, "a mirror is out of reach", LONG, |status| {
        status["data_safe"]["level"] == "bad"
    });

    // Reads that go backwards look random, so the kernel asks for single pages.
    let read = |(file, place): (File, u64)| {
        std::thread::spawn(move || file.read_exact_at(&mut [0; 4096], place << 16))
    };
    let readers = Vec::from_iter(files.into_iter().zip((1..=400).rev()).map(read));
    std::thread::sleep(Duration::from_secs(2));

    let path = cluster.mount(1).join("near");
    let other = std::thread::spawn(move || fs::read(path));
    let end = clock() + Duration::from_secs(20);
    while !other.is_finished() && clock() < end {
        std::thread::sleep(Duration::from_millis(50));
    }

    let has_read = other.is_finished();
    let waiting = readers
        .iter()
        .filter(|reader| !reader.is_finished())
        .count();
    cluster.start(&[3]);
    assert!(
        has_read && waiting > 128,
        "{waiting} threads wait, and the other has read: {has_read}"
    );
    assert!(other.join().expect("no panic").expect("the read succeeds") == near);

    within(LONG, "the reads that have waited", move || {
        for reader in readers {
            reader.join().expect("no panic").expect("the read succeeds");
        }
    });
}
