//! Wrong pointers after an accepted loss, and failed disks without copies. The tests need root and
//! /dev/fuse. `ci` runs them.

use crate::common::*;
use crate::recovery::rescue_load::{Changes, RescueLoad, write_version};
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, sh, within};
use harness::sys::{self, Mapping};
use std::fs::{self, File};
use std::io::Write;

pub(crate) fn has_problem(status: &serde_json::Value, code: &str) -> bool {
    status["problems"]
        .as_array()
        .expect("problems")
        .iter()
        .any(|problem| problem["code"] == code)
}

/// A cluster that has lost n3 with the only copy of some files' data.
fn without_n3() -> RealCluster {
    let cluster = RealCluster::up(&Options::default());
    // The inodes must survive, so n1 creates them while all mirrors answer. Some of the data goes
    // to the mirror on n2 and n3, where only n3 gets it.
    sh(
        &cluster.mount(1),
        "touch old1 old2 old3 old4 old5 old6; sync -f .",
    );
    cluster.kill(&[2]);
    sh(
        &cluster.mount(3),
        "for n in 1 2 3 4 5 6; do dd if=/dev/zero of=old$n bs=1M count=2 conv=fsync status=none; \
         done",
    );
    cluster.kill(&[3]);
    cluster.start(&[2]);
    cluster
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn hasty_commands_hide_no_loss() {
    let cluster = without_n3();
    pulsar(&cluster, 2, &["node", "remove", "n3", "--accept-loss"]);
    let acknowledged = pulsar(&cluster, 1, &["losses", "ack"]);

    // A snapshot from before the end of the repair would keep the wrong pointers.
    cluster.wait_status(1, "a snapshot is taken", SOON, |_| {
        let created = cluster.pulsar(1, &["snapshot", "create", "dev@hasty"]);
        created.expect("an answer").text.contains("dev@hasty")
    });
    sh(&cluster.mount(1), "cksum .snapshots/hasty/old?");

    // n1 records the repair's changes, and only seldom before the acknowledgement.
    if !acknowledged.contains("on node n1") {
        cluster.wait_status(1, "the loss names its files", SOON, |_| {
            let losses = cluster.pulsar(1, &["losses"]).expect("an answer");
            losses.text.contains("/old")
        });
    }
}

#[test]
#[ignore = "long: a further case"]
fn damaged_files_destroy_no_new_ones() {
    let cluster = without_n3();
    assert!(pulsar(&cluster, 1, &["node", "remove", "n3", "--accept-loss"]).contains("reverts"));

    cluster.wait_status(1, "the repair has ended", SOON, |status| {
        !has_problem(status, "repair_pending")
    });
    let names_old_files = || {
        cluster
            .pulsar(2, &["losses"])
            .expect("an answer")
            .text
            .contains("/old")
    };
    cluster.wait_status(2, "the loss names its files", SOON, |status| {
        has_problem(status, "data_lost") && names_old_files()
    });

    let mounts = [cluster.mount(1), cluster.mount(2)];
    let data = |n: usize| vec![n as u8 + 1; 2 << 20];
    within(SOON, "old and new files", move || {
        for n in 0..8 {
            let mut file = File::create(mounts[n % 2].join(format!("new{n}"))).expect("a new file");
            file.write_all(&data(n))
                .and_then(|()| file.sync_all())
                .expect("durable");
        }

        sh(
            &mounts[0],
            "for n in 1 2 3; do dd if=/dev/zero of=old$n bs=1M count=2 conv=notrunc,fsync \
             status=none; done",
        );
        sh(&mounts[0], "rm old4 old5 old6; sync -f .");

        // The other node has none of these blocks in its cache.
        for n in 0..8 {
            assert!(
                fs::read(mounts[1 - n % 2].join(format!("new{n}"))).expect("readable") == data(n),
                "new{n}"
            )
        }
    });

    pulsar(&cluster, 1, &["fsck", "dev"]);
    pulsar(&cluster, 2, &["losses", "ack"]);
    cluster.wait_status(1, "the loss is acknowledged", SOON, |status| {
        !has_problem(status, "data_lost")
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn all_nodes_read_the_reverted_contents() {
    let cluster = RealCluster::up(&Options::default());
    let fill = |node, text| {
        sh(
            &cluster.mount(node),
            &format!("for n in 1 2 3 4; do yes {text} | head -c 2M 1<> f$n; done; sync f? ."),
        )
    };
    let sums = |node| sh(&cluster.mount(node), "cksum f?");

    // Some of the data goes to the mirror on n2 and n3, where only n3 gets the second version.
    fill(3, "old");
    write_version(&cluster.mount(3), 1);
    cluster.stop(&[2]);
    fill(1, "new");
    let lost = sums(1);
    let mut load = RescueLoad::start(&cluster, &[1]);
    cluster.kill(&[3]);
    cluster.start(&[2]);
    assert!(pulsar(&cluster, 1, &["node", "remove", "n3", "--accept-loss"]).contains("reverts"));

    cluster.wait_status(1, "the repair has ended", SOON, |status| {
        !has_problem(status, "repair_pending")
    });
    assert_ne!(sums(2), lost, "nothing has reverted");
    assert_eq!(sums(1), sums(2));
    load.expect_revert_to(1);
    load.judge(&cluster, &[1, 2], 1, Changes::MayStay);
}

#[test]
#[ignore = "long: maps many files"]
fn many_mappings_show_the_reverted_contents() {
    let cluster = RealCluster::up(&Options::default());
    let path = |node, n: usize| cluster.mount(node).join(format!("d{}/{n}", n % 4));
    let fill = |byte: u8| {
        let open = |n| {
            File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(path(3, n))
        };
        for n in 0..1500 {
            open(n)
                .and_then(|mut file| file.write_all(&[byte; 8192]))
                .expect("a write")
        }

        sh(&cluster.mount(3), "sync -f .");
    };

    sh(&cluster.mount(3), "mkdir d0 d1 d2 d3");
    fill(1);
    cluster.stop(&[1]);
    fill(2);

    let map = |n| {
        sys::open(&path(2, n), false, nix::libc::O_NOATIME)
            .and_then(|file| Mapping::new(&file, 8192, false))
    };
    let mappings = Vec::from_iter((0..1500).map(|n| map(n).expect("a mapping")));
    let shown = || {
        Vec::from_iter(
            mappings
                .iter()
                .map(|mapping| mapping.load(0, 1).expect("a load")[0]),
        )
    };
    assert_eq!(shown(), [2; 1500]);

    cluster.kill(&[3]);
    cluster.start(&[1]);
    assert!(pulsar(&cluster, 1, &["node", "remove", "n3", "--accept-loss"]).contains("reverts"));
    cluster.wait_status(1, "the repair has ended", SOON, |status| {
        !has_problem(status, "repair_pending")
    });

    // This comes before any read, which could make the node purge the file anyway.
    cluster.wait_status(1, "the mappings show the old contents", SOON, |_| {
        shown() == [1; 1500]
    });
    assert_eq!(fs::read(path(1, 0)).expect("a read"), [1; 8192]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn failed_empty_disks_show_and_return() {
    let dir = tempfile::tempdir_in(harness::cluster::base()).expect("a directory");
    let image = dir.path().join("image");
    File::create(&image)
        .and_then(|file| file.set_len(200 << 20))
        .expect("an image");

    let bad = BadDisk::serve(&image);
    let cluster = RealCluster::up(&Options::default());
    pulsar(&cluster, 1, &["balance", "stop"]);
    pulsar(
        &cluster,
        3,
        &["disk", "add", &bad.image().to_string_lossy()],
    );
    bad.order("write EIO");

    // Each epoch writes the label of each disk.
    pulsar(&cluster, 1, &["fs", "set", "dev", "copies=2"]);
    cluster.wait_status(1, "the failure shows", SOON, |status| {
        has_problem(status, "disk_faulted")
    });
    assert_eq!(
        cluster.status(1).expect("a status")["disks"][3]["used_bytes"],
        0
    );

    bad.order("well");
    cluster.stop(&[3]);
    cluster.start(&[3]);
    cluster.wait_status(1, "the disk is back", SOON, |status| {
        status["disks"][3]["state"] == "ok"
    });
}
