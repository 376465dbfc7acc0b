//! The collector, the check and repairs on running clusters.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tests::cluster::{Options, RealCluster, sh, within};

const PATIENCE: Duration = Duration::from_secs(90);

fn wait_until_empty(cluster: &RealCluster, node: usize) {
    let mount = cluster.mount(node);
    cluster.wait_status(node, "the space comes back", PATIENCE, |_| {
        nix::sys::statvfs::statvfs(&mount).is_ok_and(|space| space.blocks() - space.blocks_free() < 100)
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
#[ignore = "needs root and /dev/fuse"]
fn space_comes_back_after_a_crash() {
    let cluster = RealCluster::up(&Options::default());
    sh(&cluster.mount(2), "echo kept > kept; sync kept");
    let file = removed_file(&cluster, 1);
    cluster.kill(&[1, 2, 3]);
    drop(file);
    for config in [1, 2, 3].map(|node| cluster.config(node)) {
        fs::write(&config, format!("gc_after_s = 1\n{}", fs::read_to_string(&config).expect("the settings"))).expect("a write");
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
    let lock =
        |path| nix::fcntl::Flock::lock(File::create(path).expect("a file"), nix::fcntl::FlockArg::LockExclusive).expect("a lock");
    // Unlocking would fail on the aborted mount.
    std::mem::forget(lock(cluster.mount(1).join("locked")));
    sh(cluster.dir(), &format!("umount -f -l '{}'", cluster.mount(1).display()));
    let elsewhere = cluster.mount(2).join("locked");
    within(PATIENCE, "the lock comes back", move || drop(lock(elsewhere)));
    wait_until_empty(&cluster, 2);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn checks_beside_programs_find_no_damage() {
    let (cluster, stop) = (RealCluster::up(&Options::default()), AtomicBool::new(false));
    let work =
        "for i in $(seq 30); do mkdir -p a$$/$i; head -c 70K /dev/zero > a$$/$i/f; mv a$$/$i/f a$$/g; done; sync a$$; rm -r a$$";
    let outputs: Vec<_> = std::thread::scope(|scope| {
        for mount in [1, 2].map(|node| cluster.mount(node)) {
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    sh(&mount, work);
                }
            });
        }
        let commands = [&["fsck", "dev"], &["fsck", "dev"], &["gc", "start"]].into_iter().cycle().take(9);
        let outputs = commands.zip([1, 3].into_iter().cycle()).map(|(command, node)| cluster.pulsar(node, command)).collect();
        stop.store(true, Ordering::Relaxed);
        outputs
    });
    for output in outputs.into_iter().map(|output| output.expect("a command")) {
        assert!(output.code == 0 && !output.text.contains("lost+found"), "{}{}", output.text, output.errors);
    }
}

/// Destroys all copies of an inode, at the places that `debug dump` shows.
fn destroy(cluster: &RealCluster, ino: u64, name: &str) {
    for disk in [1, 2].map(|node| cluster.disk(node)) {
        let dump = cluster.pulsar(1, &["debug", "dump", &disk.to_string_lossy(), "--block", &ino.to_string()]).expect("a dump");
        assert!(dump.text.contains(&format!("name {name:?}")), "{}{}", dump.text, dump.errors);
        let at: u64 = dump.text.split(" at ").nth(1).and_then(|rest| rest.split(':').next()?.parse().ok()).expect("its place");
        File::options().write(true).open(disk).and_then(|disk| disk.write_all_at(&[0xff; 4096], at * 4096)).expect("a write");
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn repair_rebuilds_destroyed_inodes() {
    let cluster = RealCluster::up(&Options { nodes: 2, ..Options::default() });
    let mount = cluster.mount(1);
    sh(
        &mount,
        "mkdir -p dir/sub; for i in $(seq 200); do echo $i > dir/$i; done; echo x > dir/sub/x; head -c 5M /dev/urandom > big",
    );
    let sums = |big| sh(&mount, &format!("md5sum < {big}; find dir -type f | sort | xargs md5sum"));
    let (before, inodes) = (sums("big"), ["dir", "big"].map(|name| (fs::metadata(mount.join(name)).expect("stat").ino(), name)));
    // After the second stop, the logs no longer hold these inodes.
    cluster.stop(&[1, 2]);
    cluster.start(&[1, 2]);
    cluster.wait_healthy();
    cluster.stop(&[1, 2]);
    inodes.into_iter().for_each(|(ino, name)| destroy(&cluster, ino, name));
    cluster.start(&[1, 2]);
    cluster.wait_in_sync();
    cluster.pulsar(1, &["scrub", "start"]).expect("a scrub");
    cluster.wait_status(2, "the loss is known", PATIENCE, |status| status["problems"][0]["code"] == "blocks_lost");
    let dry = cluster.pulsar(2, &["fsck", "dev", "--repair", "--dry-run"]).expect("a dry run");
    assert!(dry.code == 4 && dry.text.contains("would rebuild the directory \"dir\""), "{}{}", dry.text, dry.errors);
    let output = cluster.pulsar(2, &["fsck", "dev", "--repair"]).expect("a repair");
    assert_eq!(output.code, 1, "{}{}", output.text, output.errors);
    assert_eq!(sums("lost+found/big"), before);
    cluster.wait_healthy();
}
