//! File systems that share the pool, in clusters that grow and shrink.

use crate::common::*;
use harness::cluster::{Options, RealCluster, sh};
use std::path::Path;

fn mib(mount: &Path) -> u64 {
    nix::sys::statvfs::statvfs(mount).expect("df").blocks() / 256
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn file_systems_share_the_pool() {
    let cluster = RealCluster::up(&Options::default());
    let all = mib(&cluster.mount(1));
    let mount = cluster.dir().join("other");
    pulsar(&cluster, 2, &["mkfs", "first", "--size", "128M"]);
    pulsar(&cluster, 2, &["fs", "rename", "first", "other"]);
    sh(cluster.dir(), "mkdir other");
    pulsar(&cluster, 2, &["mount", "other", &mount.to_string_lossy()]);
    refused(
        &cluster,
        3,
        &["fs", "rename", "other", "third"],
        "is in use",
    );
    sh(&mount, "echo kept > kept; ! fallocate -l 300M big");
    pulsar(&cluster, 2, &["fs", "set", "other", "Limit=384 MiB"]);
    cluster.wait_status(2, "df shows the limit", SOON, |_| mib(&mount) == 384);
    cluster.stop(&[3]);
    sh(&mount, "fallocate -l 300M big; sync big");
    cluster.start(&[3]);
    cluster.wait_healthy();
    assert!(mib(&cluster.mount(1)) < all - 300);

    refused(
        &cluster,
        1,
        &["fs", "set", "other", "limit=64M"],
        "cannot shrink",
    );
    refused(
        &cluster,
        1,
        &["fs", "set", "other", "copies=4"],
        "4 running nodes",
    );

    for copies in [3, 1] {
        pulsar(
            &cluster,
            1,
            &["fs", "set", "other", &format!("copies={copies}")],
        );

        let status = cluster.status(1).expect("a status");
        for mirror in status["mirrors"]
            .as_array()
            .expect("mirrors")
            .iter()
            .filter(|mirror| mirror["fs"] == "other")
        {
            assert_eq!(mirror["copies"].as_array().map(Vec::len), Some(copies));
        }
    }

    pulsar(&cluster, 3, &["fsck", "other"]);
    assert_eq!(
        sh(cluster.dir(), "cat other/kept; umount other").trim(),
        "kept"
    );
}

#[test]
#[ignore = "long: moves all copies several times"]
fn a_cluster_moves_to_other_machines() {
    let cluster = RealCluster::up(&Options::default());
    let sum = sh(
        &cluster.mount(1),
        "fallocate -l 400M big; head -c 20M /dev/urandom | tee old | md5sum",
    );
    let fourth = Joined::new(&cluster, 1, "n4", &free_address());
    let load = Load::start(fourth.mount.join("load"));
    let change = || {
        let fifth = Joined::new(&cluster, 1, "n5", &free_address());
        cluster.wait_status(1, "both new nodes have copies", SOON, |status| {
            ["n4", "n5"].iter().all(|node| {
                status["mirrors"]
                    .to_string()
                    .contains(&format!("\"{node}\""))
            })
        });

        let remove = |node: usize| {
            sh(cluster.dir(), &format!("umount n{node}"));
            fourth.run(&["node", "remove", &format!("n{node}")]);
        };
        remove(1);

        let sixth = Joined::new(&cluster, 2, "n6", &free_address());
        remove(2);
        remove(3);
        (fifth, sixth)
    };

    let (_fifth, sixth) = std::thread::scope(|scope| {
        let changing = scope.spawn(change);
        while !changing.is_finished() {
            let status: serde_json::Value =
                serde_json::from_str(&fourth.try_run(&["status", "--json"]).text)
                    .expect("a status");
            for mirror in status["mirrors"].as_array().into_iter().flatten() {
                let copies = mirror["copies"].as_array().into_iter().flatten();
                assert!(
                    copies
                        .filter(|copy| copy["state"] == "in_sync" && copy["reachable"] == true)
                        .count()
                        >= 2,
                    "{mirror}"
                );
            }

            std::thread::sleep(std::time::Duration::from_millis(100));
        }

        changing.join().expect("all changes succeed")
    });

    check(sixth.mount.join("load"), load.stop());
    assert_eq!(sh(&sixth.mount, "md5sum < old"), sum);
    sixth.run(&["fsck", "dev"]);
}

#[test]
#[ignore = "long: a further case"]
fn removed_files_make_space_for_others() {
    let cluster = RealCluster::up(&Options::default());
    let first = cluster.mount(1);
    let other = cluster.dir().join("other");
    pulsar(&cluster, 2, &["mkfs", "other"]);
    sh(cluster.dir(), "mkdir other");
    pulsar(&cluster, 2, &["mount", "other", &other.to_string_lossy()]);
    sh(&first, "echo kept > kept; fallocate -l 1000M big; sync big");
    sh(&other, "! fallocate -l 700M big");
    refused(
        &cluster,
        1,
        &["fs", "set", "dev", "limit=256M"],
        "cannot shrink",
    );
    sh(&first, "rm big");
    assert!(pulsar(&cluster, 1, &["fs", "trim", "dev", "--dry-run"]).contains("would give"));
    assert!(pulsar(&cluster, 1, &["fs", "set", "dev", "limit=256M"]).contains("back to the pool"));

    // The nodes may still be zeroing the space.
    cluster.wait_status(2, "df shows the space", SOON, |_| mib(&other) > 1000);
    sh(&other, "fallocate -l 1000M big; sync big");

    // A writer needs no command, and no pause.
    pulsar(&cluster, 1, &["fs", "set", "dev", "limit=none"]);
    sh(cluster.dir(), "rm other/big; fallocate -l 900M n1/big");

    // Nor does a file system that takes its space at once.
    sh(&first, "rm big");
    pulsar(
        &cluster,
        2,
        &["mkfs", "kept", "--reserve", "--size", "640M"],
    );
    sh(&first, "fallocate -l 320M big; sync big; rm big");
    let grow = ["fs", "grow", "kept", "--by", "384M", "--dry-run"];
    assert!(pulsar(&cluster, 3, &grow).contains("would grow"));
    assert!(pulsar(&cluster, 3, &grow[..5]).contains("to 1.0 GiB"));
    let too_much = ["mkfs", "more", "--reserve", "--size", "1G"];
    refused(&cluster, 1, &too_much, "too little free space");
    pulsar(&cluster, 3, &["fsck", "dev"]);
    assert_eq!(
        sh(cluster.dir(), "umount other; cat n3/kept").trim(),
        "kept"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn reserves_outlast_trims_without_any_epoch() {
    let cluster = RealCluster::up(&Options::default());
    let status = || cluster.status(1).expect("a status");
    let taken = || {
        status()["mirrors"]
            .as_array()
            .expect("mirrors")
            .iter()
            .filter_map(|m| m["size_bytes"].as_u64())
            .sum::<u64>()
    };

    let epoch = status()["epoch"].clone();
    refused(
        &cluster,
        1,
        &["fs", "set", "dev", "reserve=9T"],
        "too little free space",
    );
    pulsar(&cluster, 1, &["fs", "set", "dev", "reserve=768M"]);
    assert_eq!(taken() >> 20, 768);

    sh(
        &cluster.mount(2),
        "fallocate -l 1000M big; sync big; rm big",
    );
    assert!(pulsar(&cluster, 2, &["fs", "trim", "dev"]).contains("gave"));
    assert_eq!(taken() >> 20, 768);

    refused(
        &cluster,
        1,
        &["fs", "set", "dev", "limit=256M"],
        "reserve=none",
    );
    pulsar(&cluster, 1, &["fs", "set", "dev", "reserve=none"]);
    pulsar(&cluster, 1, &["fs", "set", "dev", "limit=256M"]);
    assert_eq!(status()["epoch"], epoch);
}

#[test]
#[ignore = "long: has a heavy load"]
fn trims_and_drains_spare_busy_writers() {
    let cluster = RealCluster::up(&Options {
        disk_size: "3G",
        ..Options::default()
    });
    let loads = [1, 2, 3].map(|node| Load::start(cluster.mount(node).join(format!("load{node}"))));
    let swell = |node: usize| {
        let script = "mkdir $d; fallocate -l 200M $d/big; seq 200000 > $d/list; sync $d/list";
        sh(
            &cluster.mount(node),
            &format!("d=swell{node}; {script}; seq 200000 | cmp - $d/list; rm -r $d"),
        );
        pulsar(&cluster, node, &["fs", "trim", "dev"]).contains("gave")
    };

    let trims: usize = std::thread::scope(|scope| {
        let threads =
            [1, 2].map(|node| scope.spawn(move || (0..3).filter(|_| swell(node)).count()));
        threads
            .into_iter()
            .map(|thread| thread.join().expect("no program gets an error"))
            .sum()
    });
    assert!(trims > 0, "no mirror went back");
    assert!(pulsar(&cluster, 1, &["node", "drain", "n3"]).contains("n3 is empty"));

    let status = cluster.status(2).expect("a status");
    assert!(
        status["nodes"][2]["drain"] == "drained"
            && !status["mirrors"].to_string().contains("\"n3\""),
        "{status}"
    );

    for (node, load) in (1..).zip(loads) {
        check(
            cluster.mount(node % 3 + 1).join(format!("load{node}")),
            load.stop(),
        );
    }
    pulsar(&cluster, 3, &["fsck", "dev"]);
}

#[test]
#[ignore = "long: a further case"]
fn new_disks_get_existing_data() {
    let cluster = RealCluster::up(&Options::default());
    let sum = sh(
        &cluster.mount(1),
        "fallocate -l 700M big; head -c 5M /dev/urandom | tee old | md5sum; sync old",
    );
    pulsar(&cluster, 1, &["balance", "stop"]);
    pulsar(
        &cluster,
        1,
        &[
            "disk",
            "add",
            &format!("{}:512M", cluster.dir().join("second.img").display()),
        ],
    );

    assert!(pulsar(&cluster, 2, &["balance"]).contains("disk d4 on n1 goes from 0"));
    pulsar(&cluster, 2, &["balance", "start"]);
    cluster.wait_status(1, "the new disk has copies", SOON, |status| {
        status["disks"][3]["used_bytes"] != 0
    });
    pulsar(&cluster, 2, &["disk", "drain", "d1"]);
    assert!(pulsar(&cluster, 3, &["disk", "list"]).contains("ok, drained"));

    pulsar(&cluster, 1, &["disk", "remove", "d1"]);
    assert_eq!(sh(&cluster.mount(2), "md5sum < old"), sum);
    pulsar(&cluster, 3, &["fsck", "dev"]);
}
