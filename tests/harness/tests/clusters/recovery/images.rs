//! Machines that start from an image of their state and their disk: restored ones and clones.

use crate::common::*;
use crate::recovery::cold_starts::start_in_the_past;
use crate::recovery::rescue_load::{Changes, RescueLoad, write_version};
use harness::cluster::{Options, RealCluster, sh};
use serde_json::Value;

/// A cluster with a file, and an image of n2 that has it.
pub(crate) fn with_image() -> RealCluster {
    let cluster = RealCluster::up(&Options::default());
    take_image(&cluster);
    cluster
}

fn take_image(cluster: &RealCluster) {
    write_synced(&cluster.mount(1).join("old"), b"old");
    cluster.verb("pause", &[2]);
    sh(
        cluster.dir(),
        "mkdir image; cd state/n2; cp -a --sparse=always data disk.img pulsar.toml ../../image",
    );
    cluster.verb("resume", &[2]);
    cluster.wait_healthy();
}

pub(crate) fn restore(cluster: &RealCluster) {
    sh(
        cluster.dir(),
        "cp image/data/raft.redb state/n2/data; cp --sparse=always image/disk.img state/n2",
    );
}

fn has_split(status: &Value) -> bool {
    let mut problems = status["problems"].as_array().into_iter().flatten();
    problems.any(|problem| problem["code"] == "cluster_split")
}

/// n1 alone has the file `first`, and n2 and n3 have `second`.
fn split(options: &Options) -> RealCluster {
    let cluster = RealCluster::up(options);
    write_version(&cluster.mount(1), 1);
    take_image(&cluster);
    cluster.kill(&[3]);
    // The write may not need n3. The two lineages differ only once its death is durably committed,
    // which the next entry of the log ensures.
    cluster.wait_status(1, "n3 is down", SOON, |status| {
        status["nodes"][2]["up"] == false
    });
    pulsar(&cluster, 1, &["token"]);
    write_synced(&cluster.mount(1).join("first"), b"first");
    cluster.kill(&[1, 2]);
    restore(&cluster);
    start_in_the_past(&cluster, &[2, 3]);
    write_synced(&cluster.mount(2).join("second"), b"second");

    pulsar(&cluster, 1, &["start"]);
    for node in 1..=3 {
        cluster.wait_status(node, "the split", SOON, has_split);
    }
    write_synced(&cluster.mount(3).join("second"), b"second");
    cluster
}

fn rejoin(cluster: &RealCluster, nodes: &[usize]) {
    cluster.stop(nodes);
    for node in nodes {
        pulsar(cluster, *node, &["recover", "--rejoin", "--accept-loss"]);
    }
}

/// Waits until each mirror has all its copies and its repair.
fn until_whole(cluster: &RealCluster) {
    cluster.wait_status(1, "all copies", 2 * SOON, |status| {
        let mut problems = status["problems"].as_array().into_iter().flatten();
        problems.all(|problem| problem["code"] == "data_lost")
    });
}

/// Starts all nodes, and lists the files.
fn files_when_whole(cluster: &RealCluster) -> String {
    cluster.start(&[1, 2, 3]);
    until_whole(cluster);
    for mount in cluster.mounts() {
        assert_eq!(sh(&mount, "cat old; echo more >> new; sync new"), "old");
    }
    cluster.fsck(1);
    sh(&cluster.mount(1), "ls")
}

#[test]
#[ignore = "long: a further case"]
fn a_restored_machine_returns_by_itself() {
    let cluster = with_image();
    for _ in 0..3 {
        cluster.stop(&[2]);
        cluster.start(&[2]);
    }
    write_synced(&cluster.mount(2).join("late"), b"late");
    cluster.kill(&[2]);
    restore(&cluster);

    cluster.start(&[2]);
    cluster.wait_healthy();
    cluster.kill(&[1]);
    assert_eq!(sh(&cluster.mount(2), "cat late"), "late");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_only_voter_waits_for_its_peer() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    cluster.stop(&[1]);
    sh(
        cluster.dir(),
        "cp --sparse=always state/n1/disk.img state/n1/data/raft.redb .",
    );
    cluster.start(&[1]);
    write_synced(&cluster.mount(2).join("late"), b"late");
    cluster.kill(&[1, 2]);

    let program = cluster.program().display();
    let restore = format!(
        "cp --sparse=always disk.img state/n1; cp raft.redb state/n1/data
         '{program}' --config state/n1/pulsar.toml start &
         sleep 1.5; '{program}' --config state/n2/pulsar.toml start; wait"
    );
    sh(cluster.dir(), &restore);
    cluster.wait_status(2, "one lineage", SOON, |status| status["current"] == true);
    cluster.start(&[1, 2]);
    assert_eq!(sh(&cluster.mount(1), "cat late"), "late");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_split_can_keep_the_majority() {
    let cluster = split(&Options::default());
    refused(&cluster, 2, &["node", "remove", "n1"], "side of a split");
    let resolve = ["fs", "resolve", "dev", "--keep", "n1"];
    refused(&cluster, 2, &resolve, "cluster has split");
    let status = pulsar(&cluster, 2, &["status"]);
    assert!(status.contains("no: the cluster has split"), "{status}");

    let load = RescueLoad::start(&cluster, &[2, 3]);
    rejoin(&cluster, &[1]);
    let files = files_when_whole(&cluster);
    assert!(
        files.contains("second") && !files.contains("first"),
        "{files}"
    );
    load.judge(&cluster, &[1, 2, 3], 1, Changes::MayStay);
    until_whole(&cluster);

    cluster.kill(&[2]);
    assert_eq!(sh(&cluster.mount(1), "cat old second"), "oldsecond");
}

#[test]
#[ignore = "long: a further case"]
fn a_split_can_keep_the_minority() {
    let cluster = split(&Options::default());
    let mut load = RescueLoad::start(&cluster, &[2, 3]);
    rejoin(&cluster, &[2, 3]);
    cluster.stop(&[1]);
    pulsar(&cluster, 1, &["recover", "--accept-loss"]);
    let files = files_when_whole(&cluster);
    assert!(
        files.contains("first") && !files.contains("second"),
        "{files}"
    );
    load.expect_refusals(nix::libc::ENOTCONN);
    load.judge(&cluster, &[1, 2, 3], 1, Changes::MayStay);
}

/// With three copies, the side that stays does not revert.
#[test]
#[ignore = "long: a variant of the split"]
fn no_open_file_changes_sides() {
    let cluster = split(&Options {
        copies: 3,
        ..Options::default()
    });
    let mut load = RescueLoad::start(&cluster, &[2, 3]);
    load.expect_no_errors();
    cluster.stop(&[1]);
    cluster.verb("crash", &[2, 3]);
    for node in [2, 3] {
        pulsar(&cluster, node, &["recover", "--rejoin", "--accept-loss"]);
    }
    pulsar(&cluster, 1, &["recover", "--accept-loss"]);

    files_when_whole(&cluster);
    load.expect_refusals(nix::libc::ENOTCONN);
    load.judge(&cluster, &[1, 2, 3], 1, Changes::Go);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_clone_stays_out_until_admitted() {
    let cluster = with_image();
    sh(
        cluster.dir(),
        "rm -f image/data/mounts.json image/data/*.pid
         sed -i 's|/state/n2|/image|g' image/pulsar.toml image/data/disks.json
         sed -i -E '/^listen/s/127[.0-9]+/127.0.9.9/' image/pulsar.toml",
    );
    let clone = |command: &str| {
        let program = cluster.program().display();
        let line = format!("{program} --config $PWD/image/pulsar.toml {command} 2>&1 || true");
        sh(cluster.dir(), &line)
    };
    let place = || {
        let node = &cluster.status(1).expect("a status")["nodes"][1];
        (node["addr"].to_string(), node["incarnation"].clone())
    };

    let before = place();
    soon("the refusal", || {
        clone("start").contains("n2 already runs at")
    });
    assert_eq!(place(), before);

    cluster.stop(&[2]);
    for command in ["start", "status", "address 127.0.9.9"] {
        let refusal = clone(command);
        assert!(refusal.contains("--admit-clone"), "{command}: {refusal}");
    }

    clone("recover --admit-clone");
    clone("start");
    soon("the clone's entry", || place().0.contains("127.0.9.9"));
    clone("stop");
}
