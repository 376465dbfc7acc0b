//! Disks that fail, hang or are full below a running cluster. The tests need root and /dev/fuse.
//! `ci` runs them.

use harness::LATE;
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, clock, within};
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

#[test]
#[ignore = "needs root and /dev/fuse"]
fn baddisk_injects_the_requested_faults() {
    let dir = tempfile::tempdir().expect("a directory");
    let image = dir.path().join("image");
    fs::write(&image, vec![1; 64 * 4096]).expect("an image");
    let disk = BadDisk::serve(&image);
    let file = File::options()
        .read(true)
        .write(true)
        .open(disk.image())
        .expect("the disk opens");
    let read = |block: u64| {
        let mut data = [0; 4096];
        file.read_exact_at(&mut data, block * 4096)
            .map(|()| data[0])
    };

    disk.order("read EIO 3 7-9\nwrite ENOSPC 5");
    assert_eq!(
        (
            read(2).ok(),
            read(3).is_err(),
            read(8).is_err(),
            read(10).ok()
        ),
        (Some(1), true, true, Some(1))
    );

    assert_eq!(
        file.write_all_at(&[2; 4096], 5 * 4096)
            .expect_err("no room")
            .kind(),
        ErrorKind::StorageFull
    );

    file.write_all_at(&[2; 5000], 10 * 4096 + 4000)
        .expect("room");
    assert_eq!(
        (read(10).ok(), read(11).ok(), read(12).ok()),
        (Some(1), Some(2), Some(2))
    );

    disk.order("well");
    file.sync_data().expect("a flush");
    disk.order("forget");
    file.write_all_at(&[3; 4096], 0).expect("a write");
    disk.order("hang");

    let other = file.try_clone().expect("a descriptor");
    let hanging = std::thread::spawn(move || other.sync_data());
    std::thread::sleep(Duration::from_millis(200));
    assert!(!hanging.is_finished());

    disk.order("well\nflush EIO\nforget");
    // The hung call resumes under the new commands.
    assert!(
        within(Duration::from_secs(10), "the flush", || hanging.join())
            .expect("no panic")
            .is_err()
    );

    file.write_all_at(&[4; 4096], 4096).expect("a write");
    drop(file);
    drop(disk);
    let left = fs::read(&image).expect("the image");
    assert_eq!(
        (left[0], left[4096], left[11 * 4096]),
        (1, 1, 2),
        "only flushed data survives"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn baddisk_dies_as_real_disks_do() {
    let dir = tempfile::tempdir().expect("a directory");
    let image = dir.path().join("image");
    fs::write(&image, [1; 8192]).expect("an image");
    let disk = BadDisk::serve(&image);
    let file = File::options().read(true).write(true).open(disk.image());
    let file = file.expect("the disk opens");
    let size = || file.metadata().expect("its size").len();
    let read = |offset| file.read_at(&mut [0; 4096], offset).ok();
    let write = || file.write_all_at(&[2; 4096], 0).map_err(|e| e.kind());

    disk.order("sector 0");
    assert_eq!((read(0), read(4096)), (None, Some(4096)));
    assert_eq!((write(), read(0)), (Ok(()), Some(4096)));

    disk.order("die");
    assert_eq!((size(), read(0)), (8192, None));
    assert!(write().is_err() && file.sync_data().is_err());

    disk.order("well\nvanish");
    assert_eq!((size(), read(0)), (0, Some(0)));
    assert_eq!(write(), Err(ErrorKind::StorageFull));
    assert!(file.sync_data().is_err());
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn baddisk_ends_despite_a_private_namespace() {
    let dir = tempfile::tempdir().expect("a directory");
    let image = dir.path().join("image");
    fs::write(&image, [1; 4096]).expect("an image");
    let disk = BadDisk::serve(&image);
    let file = File::options().write(true).open(disk.image());
    file.and_then(|file| file.write_all_at(&[2; 4096], 0))
        .expect("a write");

    // Only the mount of this test's directory becomes private, so other tests can still unmount.
    let script = r#"mount --make-private "$(findmnt -fno TARGET -T .)"; echo; exec cat"#;
    let mut container = Command::new("unshare")
        .args(["--mount", "--propagation", "slave", "sh", "-ec", script])
        .current_dir(dir.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("unshare starts");
    let output = container.stdout.as_mut().expect("a pipe");
    output.read_exact(&mut [0]).expect("the namespace is ready");

    within(Duration::from_secs(30), "the end of baddisk", || drop(disk));
    assert_eq!(fs::read(&image).expect("the image"), [2; 4096]);
    // `wait` first closes the input, which ends `cat`.
    assert!(container.wait().expect("cat ends").success());
}

/// Creates three nodes. The test can make the second one's disk fail. The cluster drops the disk
/// after 3 s without a reply.
fn cluster_with_bad_disk() -> (BadDisk, RealCluster) {
    let cluster = RealCluster::up(&Options::default());
    cluster.stop(&[2]);
    let disk = BadDisk::below(&cluster, 2);
    let settings = fs::read_to_string(cluster.config(2)).expect("the settings");
    fs::write(cluster.config(2), format!("disk_timeout_s = 3\n{settings}")).expect("the settings");
    cluster.start(&[2]);
    cluster.wait_healthy();
    (disk, cluster)
}

/// Writes files through a mount, and makes each of them durable.
fn write_all(mount: PathBuf, name: &'static str) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        for i in 0..20 {
            let file = File::create(mount.join(format!("{name}{i}"))).expect("a file");
            file.write_all_at(&vec![i; 300_000], 0)
                .and_then(|()| file.sync_all())
                .expect("it is durable");
        }
    })
}

fn check_all(cluster: &RealCluster, name: &str) {
    for mount in cluster.mounts() {
        for i in 0..20 {
            assert!(
                fs::read(mount.join(format!("{name}{i}"))).expect("the file exists")
                    == vec![i; 300_000],
                "{name}{i}"
            );
        }
    }
}

fn has_problem(status: &serde_json::Value, code: &str) -> bool {
    status["problems"]
        .as_array()
        .is_some_and(|p| p.iter().any(|p| p["code"] == code))
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_full_disk_waits_for_space() {
    let (disk, cluster) = cluster_with_bad_disk();
    disk.order("write ENOSPC");
    let writing = write_all(cluster.mount(1), "a");
    cluster.wait_status(1, "a disk has no room", Duration::from_secs(20), |s| {
        has_problem(s, "no_room")
    });
    std::thread::sleep(Duration::from_secs(2));
    assert!(
        !writing.is_finished(),
        "what was written is not on all disks"
    );

    disk.order("well");
    within(Duration::from_secs(30), "writing", || writing.join()).expect("all writes succeed");
    cluster.wait_status(1, "all disks have space", Duration::from_secs(10), |s| {
        !has_problem(s, "no_room") && s["disks"][1]["state"] == "ok"
    });
    check_all(&cluster, "a");
}

#[test]
#[ignore = "long: a further case"]
fn disks_open_despite_slow_bad_sectors() {
    let (disk, cluster) = cluster_with_bad_disk();
    write_all(cluster.mount(1), "a")
        .join()
        .expect("all writes succeed");
    cluster.stop(&[2]);

    let mut label = [0; 4096];
    let read = File::open(disk.image()).and_then(|file| file.read_exact_at(&mut label, 0));
    read.expect("the first block");
    let geometry = mirror::format::Label::decode(&label)
        .expect("a label")
        .geometry;
    disk.order(&format!("retry 4200\nsector {}", geometry.bitmap_start));

    cluster.start(&[2]);
    cluster.wait_healthy();
    check_all(&cluster, "a");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_cluster_drops_hung_disks() {
    let (disk, cluster) = cluster_with_bad_disk();
    disk.order("hang");
    let writing = cluster
        .mounts()
        .into_iter()
        .zip(["a", "b", "c"])
        .map(|(mount, name)| write_all(mount, name));
    for writing in writing.collect::<Vec<_>>() {
        within(Duration::from_secs(40), "writing", || writing.join()).expect("all writes succeed");
    }

    assert!(
        cluster
            .status(3)
            .is_some_and(|s| has_problem(&s, "disk_silent"))
    );

    disk.order("go");
    cluster.wait_healthy();

    // The disk has caught up with the writes that it missed.
    cluster.kill(&[1]);
    for name in ["a", "b", "c"] {
        let read = fs::read(cluster.mount(3).join(format!("{name}7"))).expect("the file exists");
        assert!(read == vec![7; 300_000]);
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn repaired_disks_are_used_again() {
    let (disk, cluster) = cluster_with_bad_disk();
    disk.order("write EIO");
    within(Duration::from_secs(30), "writing", {
        let mount = cluster.mount(1);
        || write_all(mount, "a").join()
    })
    .expect("all writes succeed");
    cluster.wait_status(1, "the disk failed", Duration::from_secs(10), |s| {
        has_problem(s, "disk_faulted")
    });
    disk.order("well");
    cluster.stop(&[2]);
    cluster.start(&[2]);
    cluster.wait_healthy();
    cluster.kill(&[1]);
    assert!(fs::read(cluster.mount(3).join("a7")).expect("the file exists") == vec![7; 300_000]);
}

#[test]
#[ignore = "long: takes much processor time"]
fn a_log_replay_delays_no_other_node() {
    const BLOCKS: u64 = 48 * 1024;
    let (disk, cluster) = cluster_with_bad_disk();
    let file = File::create(cluster.mount(1).join("big")).expect("a file");
    (0..BLOCKS / 256)
        .try_for_each(|i| file.write_all_at(&vec![1; 256 * 4096], i * 256 * 4096))
        .expect("it is written");
    file.sync_all().expect("it is durable");
    std::thread::sleep(Duration::from_secs(12));

    // Write one block for every second block of tags, so that the replay needs a separate read for
    // each.
    (0..BLOCKS / 128)
        .try_for_each(|i| file.write_all_at(&[2; 4096], i * 128 * 4096))
        .expect("it is written");
    file.sync_all().expect("it is durable");
    cluster.kill(&[2]);
    disk.order("slow 30");

    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let mount = cluster.mount(1);
    let longest = std::thread::spawn(move || {
        let file = File::create(mount.join("small")).expect("a file");
        let mut longest = Duration::ZERO;
        while stopped.try_recv().is_err() {
            let begun = clock();
            file.write_all_at(b"x", 0)
                .and_then(|()| file.sync_all())
                .expect("it is durable");
            longest = longest.max(clock() - begun);
        }
        longest
    });

    let begun = clock();
    cluster.start(&[2]);
    let took = clock() - begun;
    disk.order("well");
    stop.send(()).expect("it still writes");

    let longest = longest.join().expect("no panic");
    assert!(
        longest < took / 2,
        "{LATE}an fsync took {longest:?} of the {took:?} that the node needed to come back"
    );
}
