//! A file system that has once filled the pool, and keeps some files in all its mirrors.

use super::healing::{kill_disk, on, replace_disk, wait_healed};
use crate::common::{pulsar, refused, wait_whole};
use cluster::Config;
use harness::cluster::{Options, RealCluster, sh};
use mirror::{FileDevice, config_copy};
use serde_json::Value;
use std::path::Path;

/// The MiB of each mirror.
fn mirrors(cluster: &RealCluster) -> Vec<u64> {
    let status = cluster.status(1).expect("a status");
    let mirrors = status["mirrors"].as_array().expect("mirrors");
    let sizes = mirrors.iter().filter_map(|m| m["size_bytes"].as_u64());
    sizes.map(|bytes| bytes >> 20).collect()
}

/// The configuration on a disk.
pub(crate) fn carried(disk: &Path) -> Config {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let device = FileDevice::open_read_only(disk).expect("a disk");
    let copy = runtime.block_on(config_copy::read(&device));
    copy.expect("a read").expect("a configuration").config
}

/// Reserves so many files of 60 MiB in a mount, and removes them. Beside each sixth, a small file
/// stays in `keep`.
pub(crate) fn run_job(cluster: &RealCluster, mount: &str, name: &str, files: u32) {
    let script = format!(
        "m={mount}; mkdir -p $m/job $m/keep model; for i in $(seq {files}); do \
         fallocate -l 60M $m/job/$i; \
         [ $((i % 6)) != 0 ] || head -c 2M /dev/urandom | tee model/{name}$i >$m/keep/{name}$i; \
         done; sync -f $m; rm -r $m/job; sync -f $m"
    );
    sh(cluster.dir(), &script);
}

/// Whether a disk has a copy of a thin mirror in several places.
fn has_scattered_thin_copy(config: &Config, disk: cluster::DiskId) -> bool {
    let mut thin = config.mirrors.values().filter(|mirror| mirror.is_thin());
    thin.any(|mirror| {
        let mut copies = mirror.members.iter();
        copies.any(|copy| copy.disk == disk && copy.map.pieces(0..mirror.blocks).count() > 1)
    })
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_trimmed_pool_refills_and_heals() {
    // A mirror has up to four regions, and the pool about a hundred.
    let cluster = RealCluster::up(&Options {
        disk_size: "4700M",
        ..Options::default()
    });
    run_job(&cluster, "n1", "first", 90);
    on(&cluster, 1, "node drain n3 --dry-run");
    on(&cluster, 1, "fs trim dev");
    let trimmed = mirrors(&cluster);
    assert!(trimmed.iter().sum::<u64>() < 1800, "{trimmed:?}");

    run_job(&cluster, "n1", "second", 24);
    on(&cluster, 1, "fs trim dev");

    // The healing below must read the new disk's copies.
    kill_disk(&cluster, 1);
    replace_disk(&cluster, 1, "4700M");
    wait_whole(&cluster, 1, 3);
    let new_disk = cluster.dir().join("new1.img");
    let config = carried(&new_disk);
    let new = cluster::DiskId(4);
    assert!(has_scattered_thin_copy(&config, new), "{config:?}");

    kill_disk(&cluster, 2);
    on(&cluster, 1, "heal --after 5s");
    wait_healed(&cluster);
    sh(cluster.dir(), "diff -r model n3/keep");

    cluster.kill(&[1, 2, 3]);
    cluster.fsck_devices(&[new_disk, cluster.disk(3)]);
    let program = cluster.program().display();
    let disks = "new1.img state/n3/disk.img";
    let salvage = format!("'{program}' salvage {disks} --fs dev --to saved");
    sh(cluster.dir(), &salvage);
    sh(cluster.dir(), "diff -r model saved/dev/keep");
}

/// Fills the pool with files of 4 MiB, and removes a random 60 %. Only their starts are written.
const FILL_AND_PRUNE: &str = r#"python3 - <<'END'
import os, random
os.mkdir("n1/store")
names = []
try:
    while True:
        with open(f"n1/store/{len(names)}", "wb", 0) as file:
            names.append(file.name)
            os.posix_fallocate(file.fileno(), 0, 4 << 20)
            file.write(os.urandom(20000))
except OSError:
    os.unlink(names.pop())
for name in random.Random(1).sample(names, len(names) * 6 // 10):
    os.unlink(name)
END
sync -f n1"#;

/// Prints the attributes and the written parts of the files, as one node shows them.
fn describe_store(cluster: &RealCluster, node: usize) -> String {
    let script = format!(
        "cd n{node}/store; stat -c '%n %i %s %b %y %z' * | md5sum; head -qc 24000 * | md5sum"
    );
    sh(cluster.dir(), &script)
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_compacted_pool_heals() {
    let cluster = RealCluster::up(&Options {
        disk_size: "4700M",
        ..Options::default()
    });
    sh(cluster.dir(), FILL_AND_PRUNE);
    let store = describe_store(&cluster, 1);
    on(&cluster, 1, "fs trim dev");
    let full: u64 = mirrors(&cluster).iter().sum();
    let advice = "pulsar fs compact dev";
    assert!(pulsar(&cluster, 3, &["status"]).contains(advice));

    let report = pulsar(&cluster, 2, &["fs", "compact", "dev", "--json"]);
    let report: Value = serde_json::from_str(&report).expect("a report");
    assert_eq!(report["copied_bytes"], report["planned_bytes"]);
    assert_eq!(report["gain_bytes"], report["expected_gain_bytes"]);
    let compacted: u64 = mirrors(&cluster).iter().sum();
    assert!(compacted < full * 55 / 100, "{compacted} of {full} MiB");
    assert!(!pulsar(&cluster, 3, &["status"]).contains(advice));

    cluster.kill(&[2]);
    on(&cluster, 1, "heal --after 5s");
    wait_healed(&cluster);
    refused(&cluster, 1, &["fs", "compact", "dev"], "node n2 is down");
    assert_eq!(describe_store(&cluster, 3), store);

    cluster.kill(&[1, 3]);
    cluster.fsck_devices(&[cluster.disk(1), cluster.disk(3)]);
}
