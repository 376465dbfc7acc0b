//! File systems that share the pool, in clusters that grow and shrink.

use crate::common::*;
use std::path::Path;
use tests::cluster::{Options, RealCluster, sh};

fn mib(mount: &Path) -> u64 {
    nix::sys::statvfs::statvfs(mount).expect("df").blocks() / 256
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn file_systems_share_the_pool() {
    let cluster = RealCluster::up(&Options::pooled());
    let (all, mount) = (mib(&cluster.mount(1)), cluster.dir().join("other"));
    pulsar(&cluster, 2, &["mkfs", "first", "--size", "128M"]);
    pulsar(&cluster, 2, &["fs", "rename", "first", "other"]);
    sh(cluster.dir(), "mkdir other");
    pulsar(&cluster, 2, &["mount", "other", &mount.to_string_lossy()]);
    refused(&cluster, 3, &["fs", "rename", "other", "third"], "is in use");
    sh(&mount, "echo kept > kept; ! fallocate -l 300M big");
    pulsar(&cluster, 2, &["fs", "set", "other", "Limit=384 MiB"]);
    cluster.wait_status(2, "df shows the limit", SOON, |_| mib(&mount) == 384);
    cluster.stop(&[3]);
    sh(&mount, "fallocate -l 300M big; sync big");
    cluster.start(&[3]);
    cluster.wait_healthy();
    assert!(mib(&cluster.mount(1)) < all - 300);
    refused(&cluster, 1, &["fs", "set", "other", "limit=64M"], "cannot shrink");
    refused(&cluster, 1, &["fs", "set", "other", "copies=4"], "4 running nodes");
    for copies in [3, 1] {
        pulsar(&cluster, 1, &["fs", "set", "other", &format!("copies={copies}")]);
        let status = cluster.status(1).expect("a status");
        for mirror in status["mirrors"].as_array().expect("mirrors").iter().filter(|mirror| mirror["fs"] == "other") {
            assert_eq!(mirror["copies"].as_array().map(Vec::len), Some(copies));
        }
    }
    pulsar(&cluster, 3, &["fsck", "other"]);
    assert_eq!(sh(cluster.dir(), "cat other/kept; umount other").trim(), "kept");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_cluster_moves_to_other_machines() {
    let cluster = RealCluster::up(&Options::pooled());
    let sum = sh(&cluster.mount(1), "fallocate -l 400M big; head -c 20M /dev/urandom | tee old | md5sum");
    let fourth = Joined::new(&cluster, 1, "n4", &free_address());
    let load = Load::start(fourth.mount.join("load"));
    let change = || {
        let fifth = Joined::new(&cluster, 1, "n5", &free_address());
        cluster.wait_status(1, "both new nodes have copies", SOON, |status| {
            ["n4", "n5"].iter().all(|node| status["mirrors"].to_string().contains(&format!("\"{node}\"")))
        });
        let remove = |node: usize| {
            sh(cluster.dir(), &format!("umount n{node}"));
            fourth.run(&["node", "remove", &format!("n{node}")]);
        };
        remove(1);
        let sixth = Joined::new(&cluster, 2, "n6", &free_address());
        [2, 3].into_iter().for_each(remove);
        (fifth, sixth)
    };
    let (_fifth, sixth) = std::thread::scope(|scope| {
        let changing = scope.spawn(change);
        while !changing.is_finished() {
            let status: serde_json::Value = serde_json::from_str(&fourth.try_run(&["status", "--json"]).text).expect("a status");
            for mirror in status["mirrors"].as_array().into_iter().flatten() {
                let copies = mirror["copies"].as_array().into_iter().flatten();
                assert!(copies.filter(|copy| copy["state"] == "in_sync" && copy["reachable"] == true).count() >= 2, "{mirror}");
            }
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        changing.join().expect("all changes succeed")
    });
    check(sixth.mount.join("load"), load.stop());
    assert_eq!(sh(&sixth.mount, "md5sum < old"), sum);
    sixth.run(&["fsck", "dev"]);
}
