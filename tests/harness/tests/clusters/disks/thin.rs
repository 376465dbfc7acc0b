//! A file system that has once filled the pool, and keeps a few files in all its mirrors.

use super::healing::{kill_disk, on, wait_healed};
use harness::cluster::{Options, RealCluster, sh};

/// The MiB of each mirror.
fn mirrors(cluster: &RealCluster) -> Vec<u64> {
    let status = cluster.status(1).expect("a status");
    let mirrors = status["mirrors"].as_array().expect("mirrors");
    let sizes = mirrors.iter().filter_map(|m| m["size_bytes"].as_u64());
    sizes.map(|bytes| bytes >> 20).collect()
}

/// Reserves so many files of 60 MiB, and removes them. Beside each sixth, a small file stays.
fn run_job(cluster: &RealCluster, name: &str, files: u32) {
    let script = format!(
        "mkdir -p n1/job n1/keep model; for i in $(seq {files}); do fallocate -l 60M n1/job/$i; \
         [ $((i % 6)) != 0 ] || head -c 2M /dev/urandom | tee model/{name}$i >n1/keep/{name}$i; \
         done; sync -f n1; rm -r n1/job; sync -f n1"
    );
    sh(cluster.dir(), &script);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_trimmed_pool_refills_and_heals() {
    // A mirror has up to four regions, and the pool about a hundred.
    let cluster = RealCluster::up(&Options {
        disk_size: "4700M",
        ..Options::default()
    });
    run_job(&cluster, "first", 90);
    on(&cluster, 1, "fs trim dev");
    let trimmed = mirrors(&cluster);
    assert!(trimmed.iter().sum::<u64>() < 1800, "{trimmed:?}");

    run_job(&cluster, "second", 24);
    on(&cluster, 1, "fs trim dev");
    kill_disk(&cluster, 2);
    on(&cluster, 1, "heal --after 5s");
    wait_healed(&cluster);
    sh(cluster.dir(), "diff -r model n3/keep");

    cluster.kill(&[1, 2, 3]);
    cluster.fsck_devices(&[cluster.disk(1), cluster.disk(3)]);
    let program = cluster.program().display();
    let disks = "state/n1/disk.img state/n3/disk.img";
    let salvage = format!("'{program}' salvage {disks} --fs dev --to saved");
    sh(cluster.dir(), &salvage);
    sh(cluster.dir(), "diff -r model saved/dev/keep");
}
