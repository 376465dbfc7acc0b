//! The collector, the check and repairs on running clusters.

use crate::recovery::rescue_load::{Changes, RescueLoad, write_version};
use harness::cluster::{Options, RealCluster, run, sh, within};
use mirror::Kind;
use mirror::format::TagEntry;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(90);

fn wait_until_empty(cluster: &RealCluster, node: usize) {
    let mount = cluster.mount(node);
    cluster.wait_status(node, "the space comes back", PATIENCE, |_| {
        nix::sys::statvfs::statvfs(&mount)
            .is_ok_and(|space| space.blocks() - space.blocks_free() < 100)
    });
}

/// Creates a file of 20 MB on a node, and removes it while it is open.
fn removed_file(cluster: &RealCluster, node: usize) -> File {
    sh(&cluster.mount(node), "head -c 20M /dev/urandom > removed");
    let file = File::open(cluster.mount(node).join("removed")).expect("the file");
    sh(&cluster.mount(node), "rm removed; sync .");
    file.sync_all().expect("fsync");
    file
}

#[test]
#[ignore = "long: a further case"]
fn space_comes_back_after_a_crash() {
    let cluster = RealCluster::up(&Options::default());
    sh(&cluster.mount(2), "echo kept > kept; sync kept");
    let file = removed_file(&cluster, 1);
    cluster.kill(&[1, 2, 3]);
    drop(file);
    assert!(
        dumped(&cluster, 1, &["--log"], "    record ").is_some(),
        "the dump shows no log record"
    );

    for config in [1, 2, 3].map(|node| cluster.config(node)) {
        fs::write(
            &config,
            format!(
                "gc_after_s = 1\n{}",
                fs::read_to_string(&config).expect("the settings")
            ),
        )
        .expect("a write");
    }

    cluster.start(&[1, 2, 3]);
    wait_until_empty(&cluster, 3);
    assert_eq!(sh(&cluster.mount(3), "cat kept").trim(), "kept");
    cluster.fsck(2);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn aborted_mounts_release_files_and_locks() {
    let cluster = RealCluster::up(&Options::default());
    let _removed = removed_file(&cluster, 1);
    let lock = |path| {
        nix::fcntl::Flock::lock(
            File::create(path).expect("a file"),
            nix::fcntl::FlockArg::LockExclusive,
        )
        .expect("a lock")
    };

    // Unlocking would fail on the aborted mount.
    std::mem::forget(lock(cluster.mount(1).join("locked")));
    sh(
        cluster.dir(),
        &format!("umount -f -l '{}'", cluster.mount(1).display()),
    );

    let elsewhere = cluster.mount(2).join("locked");
    within(PATIENCE, "the lock comes back", move || {
        drop(lock(elsewhere))
    });
    wait_until_empty(&cluster, 2);
}

#[test]
#[ignore = "long: takes much processor time"]
fn checks_beside_programs_find_no_damage() {
    let cluster = RealCluster::up(&Options::default());
    let stop = AtomicBool::new(false);
    let work = "for i in $(seq 30); do mkdir -p a$$/$i; head -c 70K /dev/zero > a$$/$i/f; mv \
                a$$/$i/f a$$/g; done; sync a$$; rm -r a$$";
    let outputs: Vec<_> = std::thread::scope(|scope| {
        for mount in [1, 2].map(|node| cluster.mount(node)) {
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    sh(&mount, work);
                }
            });
        }

        let commands = [&["fsck", "dev"], &["fsck", "dev"], &["gc", "start"]]
            .into_iter()
            .cycle()
            .take(9);
        let outputs = commands
            .zip([1, 3].into_iter().cycle())
            .map(|(command, node)| cluster.pulsar(node, command))
            .collect();
        stop.store(true, Ordering::Relaxed);
        outputs
    });

    for output in outputs.into_iter().map(|output| output.expect("a command")) {
        assert!(
            output.code == 0 && !output.text.contains("lost+found"),
            "{}{}",
            output.text,
            output.errors
        );
    }
}

/// The number that follows `before` in the output of `debug dump` for a node's disk.
pub(crate) fn dumped(
    cluster: &RealCluster,
    node: usize,
    options: &[&str],
    before: &str,
) -> Option<u64> {
    let disk = cluster.disk(node).display().to_string();
    let dump = cluster
        .pulsar(1, &[&["debug", "dump", &disk], options].concat())
        .expect("a dump");
    dump.text
        .split(before)
        .nth(1)?
        .split(|c: char| !c.is_ascii_digit())
        .next()?
        .parse()
        .ok()
}

fn open_disk(cluster: &RealCluster, node: usize) -> File {
    File::options()
        .read(true)
        .write(true)
        .open(cluster.disk(node))
        .expect("a disk")
}

/// Stops all nodes, one after the other. After the second stop, the logs no longer hold recent
/// blocks.
fn stop_with_empty_logs(cluster: &RealCluster) {
    cluster.stop(&[1, 2, 3]);
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    cluster.stop(&[3]);
    sh(&cluster.mount(1), "date >> missed-by-n3; sync missed-by-n3");
    cluster.stop(&[1, 2]);
}

fn sums(cluster: &RealCluster, node: usize, big: &str) -> String {
    sh(
        &cluster.mount(node),
        &format!("md5sum < {big}; find dir -type f | sort | xargs md5sum"),
    )
}

/// A stopped cluster without any good copy of two inodes, and the sums of its files. A third inode
/// has one good copy.
fn with_destroyed_inodes() -> (RealCluster, String) {
    let cluster = RealCluster::up(&Options::default());
    let mount = cluster.mount(1);
    sh(
        &mount,
        "mkdir -p dir/sub; for i in $(seq 200); do echo $i > dir/$i; done; echo x > dir/sub/x; \
         head -c 5M /dev/urandom > big",
    );

    let before = sums(&cluster, 1, "big");
    let inodes = ["dir", "big", "dir/7"].map(|name| {
        fs::metadata(mount.join(name))
            .expect("stat")
            .ino()
            .to_string()
    });
    stop_with_empty_logs(&cluster);

    for (ino, copies) in inodes.iter().zip([2, 2, 1]) {
        for (node, at) in (1..=3)
            .filter_map(|node| Some((node, dumped(&cluster, node, &["--block", ino], " at ")?)))
            .take(copies)
        {
            open_disk(&cluster, node)
                .write_all_at(&[0xff; 4096], at * 4096)
                .expect("a write");
        }
    }

    (cluster, before)
}

#[test]
#[ignore = "long: takes much processor time"]
fn stopped_clusters_can_be_repaired() {
    let (cluster, before) = with_destroyed_inodes();
    let fsck = |option: &str, nodes: usize, code: i32, text: &str| {
        let mut command = Command::new(cluster.program());
        command
            .arg0("fsck.pulsarfs")
            .arg(option)
            .args((1..=nodes).map(|node| cluster.disk(node)));
        let output = run(command, PATIENCE).expect("a check");
        let said = output.text + &output.errors;
        assert!(
            output.code == code && said.contains(text),
            "{option} gave {}: {said}",
            output.code
        );
    };

    fsck("-y", 2, 4, "nothing was changed: a repair also needs");
    fsck("-p", 3, 4, "replaced with good ones");
    fsck("-n", 3, 4, "would rebuild the directory \"dir\"");
    fsck("-y", 3, 1, "lost+found/big");
    fsck("-y", 3, 0, "dev: clean");
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    for node in 1..=3 {
        assert_eq!(sums(&cluster, node, "lost+found/big"), before);
        cluster.fsck(node);
    }
}

#[test]
#[ignore = "long: has a heavy load"]
fn old_images_cost_no_file() {
    let cluster = RealCluster::up(&Options {
        copies: 3,
        ..Options::default()
    });
    let fill = |numbers: &str| {
        let each = "echo $i > dir/$i; echo $i | dd of=big bs=8K seek=$i conv=notrunc status=none";
        sh(
            &cluster.mount(1),
            &format!("mkdir -p dir; for i in $(seq {numbers}); do {each}; done"),
        );
        sums(&cluster, 1, "big")
    };

    fill("200");
    cluster.stop(&[1]);
    let [bitmap, tags, data] = ["bitmap at ", "tags at ", "data at "]
        .map(|area| 4096 * dumped(&cluster, 1, &[], area).expect(area));
    let disk = open_disk(&cluster, 1);
    let read = |at: u64, len: u64| {
        let mut bytes = vec![0; len as usize];
        disk.read_exact_at(&mut bytes, at).expect("a read");
        (at, bytes)
    };
    let label = mirror::format::Label::decode(&read(0, 4096).1).expect("a label");
    let mut table = read(tags, data - tags).1;
    label.salt.apply(&mut table);
    let of_kind = |kind: Kind| -> Vec<_> {
        let is_kind = |(n, tag): &(u64, &[u8])| {
            TagEntry::decode(tag, *n).is_some_and(|entry| entry.tag.kind == kind)
        };
        (0..)
            .zip(table.chunks(64))
            .filter(is_kind)
            .flat_map(|(n, _)| [read(tags + 64 * n, 64), read(data + 4096 * n, 4096)])
            .collect()
    };

    let images = [
        ("the bitmap", vec![read(bitmap, tags - bitmap)]),
        ("inodes", of_kind(Kind::Inode)),
        ("leaves", of_kind(Kind::Directory)),
        ("tree nodes", of_kind(Kind::Extents)),
    ];
    cluster.start(&[1]);

    let before = fill("201 400");
    for (what, old) in images {
        cluster.wait_in_sync();
        // The restart empties the caches, which would hide the images.
        cluster.stop(&[1]);
        assert!(
            old.iter()
                .any(|(at, bytes)| read(*at, bytes.len() as u64).1 != *bytes),
            "{what} did not change"
        );

        for (at, bytes) in &old {
            disk.write_all_at(bytes, *at).expect("a write");
        }
        cluster.start(&[1]);
        cluster.wait_in_sync();
        for (command, codes) in [
            (&["gc", "start"][..], 0..=0),
            (&["fsck", "dev", "--repair"], 0..=1),
        ] {
            let output = cluster.pulsar(1, command).expect("a command");
            assert!(
                codes.contains(&output.code),
                "{what}: {}{}",
                output.text,
                output.errors
            );
        }

        sh(
            &cluster.mount(1),
            "head -c 20M /dev/urandom > new; sync new",
        );
        for node in 1..=3 {
            assert_eq!(sums(&cluster, node, "big"), before, "{what}, node {node}")
        }
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn repair_rebuilds_destroyed_inodes() {
    let (cluster, before) = with_destroyed_inodes();
    cluster.start(&[1, 2, 3]);
    cluster.wait_in_sync();
    cluster.pulsar(1, &["scrub", "start"]).expect("a scrub");
    cluster.wait_status(2, "the loss is known", PATIENCE, |status| {
        status["problems"][0]["code"] == "blocks_lost"
    });

    let dry = cluster
        .pulsar(2, &["fsck", "dev", "--repair", "--dry-run"])
        .expect("a dry run");
    assert!(
        dry.code == 4 && dry.text.contains("would rebuild the directory \"dir\""),
        "{}{}",
        dry.text,
        dry.errors
    );

    write_version(&cluster.mount(1), 1);
    let mut load = RescueLoad::start(&cluster, &[1, 2, 3]);
    let output = cluster
        .pulsar(2, &["fsck", "dev", "--repair"])
        .expect("a repair");
    assert_eq!(output.code, 1, "{}{}", output.text, output.errors);
    assert_eq!(sums(&cluster, 1, "lost+found/big"), before);
    cluster.wait_healthy();
    load.expect_no_errors();
    load.judge(&cluster, &[1, 2, 3], 1, Changes::Stay);
}
