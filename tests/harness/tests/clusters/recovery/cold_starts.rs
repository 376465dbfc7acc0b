//! Clusters that start while some nodes stay off, after a power failure or from an image.

use crate::common::*;
use crate::recovery::pointers::has_problem;
use crate::recovery::rollbacks::{MACHINE, back_up, restore};
use harness::cluster::{Options, RealCluster, sh};
use serde_json::Value;

/// Kills the nodes, and erases the note that a boot would take from `/run`.
fn cut_power(cluster: &RealCluster, nodes: &[usize]) {
    cluster.kill(nodes);
    for node in nodes {
        sh(cluster.dir(), &format!("rm -f state/n{node}/control.run"));
    }
}

/// Starts daemons together, without mounts.
fn boot(cluster: &RealCluster, nodes: &[usize]) {
    std::thread::scope(|scope| {
        for node in nodes {
            scope.spawn(|| pulsar(cluster, *node, &["start"]));
        }
    });
}

/// Waits until a node reports its wait. Returns the cause.
fn cause_of_wait(cluster: &RealCluster, node: usize) -> String {
    cluster.wait_status(node, "the node waits or serves", SOON, |status| {
        has_problem(status, "cold_start") || status["current"] == true
    });
    let status = cluster.status(node).expect("a status");
    let mut problems = status["problems"].as_array().into_iter().flatten();
    let wait = problems.find(|problem| problem["code"] == "cold_start");
    wait.unwrap_or_else(|| panic!("n{node} serves: {status}"))["what"].to_string()
}

/// Starts nodes as an administrator does who wrongly believes that no absent one has anything
/// newer.
pub(crate) fn start_in_the_past(cluster: &RealCluster, nodes: &[usize]) {
    boot(cluster, nodes);
    pulsar(cluster, nodes[0], &["proceed"]);
    cluster.start(nodes);
}

fn with_three_copies() -> RealCluster {
    let cluster = RealCluster::up(&Options {
        copies: 3,
        ..Options::default()
    });
    write_synced(&cluster.mount(1).join("file"), b"monday");
    cluster
}

/// Lets the others continue without a node, and makes the commit of that durable.
fn lose(cluster: &RealCluster, node: usize) {
    cut_power(cluster, &[node]);
    cluster.wait_status(1, "the node is down", SOON, |status| {
        status["nodes"][node - 1]["up"] == false
    });
    pulsar(cluster, 1, &["token"]);
}

fn voters(cluster: &RealCluster, node: usize) -> Vec<Value> {
    let status = cluster.status(node).expect("a status");
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.map(|node| node["voter"].clone()).collect()
}

#[test]
#[ignore = "long: repeats a story of the simulator"]
fn a_power_failure_needs_no_command() {
    let cluster = with_three_copies();
    cut_power(&cluster, &[1, 2, 3]);
    cluster.start(&[2, 3]);
    assert_eq!(sh(&cluster.mount(2), "cat file"), "monday");

    // The two nodes are now all members, and one of them vouches while the other boots.
    cut_power(&cluster, &[2, 3]);
    cluster.start(&[2, 3]);
    cut_power(&cluster, &[2]);
    cluster.start(&[1]);
    assert_eq!(sh(&cluster.mount(1), "cat file"), "monday");
}

#[test]
#[ignore = "long: repeats a story of the simulator"]
fn an_image_awaits_the_last_members() {
    let cluster = with_three_copies();
    lose(&cluster, 2);
    back_up(&cluster, 3);
    write_synced(&cluster.mount(1).join("file"), b"friday");
    cut_power(&cluster, &[1, 3]);
    restore(&cluster, 3, MACHINE);

    boot(&cluster, &[2, 3]);
    for node in [2, 3] {
        let cause = cause_of_wait(&cluster, node);
        assert!(cause.contains("waits for n1"), "{cause}");
    }

    // A restart of the daemon is no way around the wait.
    pulsar(&cluster, 3, &["stop"]);
    boot(&cluster, &[3]);
    cause_of_wait(&cluster, 3);

    cluster.start(&[1, 2, 3]);
    for mount in cluster.mounts() {
        assert_eq!(sh(&mount, "cat file"), "friday");
    }
    cluster.wait_healthy();
}

#[test]
#[ignore = "long: a further case"]
fn a_peer_shows_a_restored_member() {
    let cluster = with_three_copies();
    back_up(&cluster, 3);

    // With each change, n2 saves the count that n3 has last told it.
    for _ in 0..3 {
        pulsar(&cluster, 1, &["token"]);
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
    cut_power(&cluster, &[2]);
    write_synced(&cluster.mount(1).join("file"), b"friday");
    cut_power(&cluster, &[1, 3]);
    restore(&cluster, 3, MACHINE);

    boot(&cluster, &[2, 3]);
    let cause = cause_of_wait(&cluster, 2);
    assert!(cause.contains("of n3 is from the past"), "{cause}");
    cluster.start(&[1, 2, 3]);
    assert_eq!(sh(&cluster.mount(3), "cat file"), "friday");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn proceed_keeps_votes_and_copies() {
    let cluster = with_three_copies();
    let said = pulsar(&cluster, 1, &["proceed"]);
    assert!(said.contains("nothing was changed"), "{said}");
    let before = voters(&cluster, 1);
    lose(&cluster, 2);
    write_synced(&cluster.mount(1).join("file"), b"friday");
    cut_power(&cluster, &[1, 3]);

    boot(&cluster, &[3]);
    refused(&cluster, 3, &["proceed"], "no majority");
    boot(&cluster, &[2]);
    let cause = cause_of_wait(&cluster, 2);
    assert!(cause.contains("too few of the nodes"), "{cause}");
    pulsar(&cluster, 2, &["proceed"]);
    cluster.start(&[2, 3]);
    assert_eq!(sh(&cluster.mount(2), "cat file"), "friday");
    assert_eq!(voters(&cluster, 2), before);

    cluster.start(&[1]);
    cluster.wait_healthy();
    assert_eq!(sh(&cluster.mount(1), "cat file"), "friday");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_lone_voter_waits_only_after_boots() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    write_synced(&cluster.mount(1).join("file"), b"monday");
    cluster.kill(&[1, 2]);
    cluster.start(&[1]);
    cluster.start(&[2]);
    cluster.wait_healthy();

    cut_power(&cluster, &[1, 2]);
    boot(&cluster, &[1]);
    let cause = cause_of_wait(&cluster, 1);
    assert!(cause.contains("waits for n2"), "{cause}");
    pulsar(&cluster, 1, &["proceed"]);
    let has_file = || std::fs::read(cluster.mount(1).join("file")).is_ok_and(|it| it == b"monday");
    soon("the mount is back", has_file);

    // A partner that was down has nothing newer.
    cut_power(&cluster, &[1]);
    cluster.start(&[1]);
    soon("the mount is back again", has_file);
}

/// No machine boots, as after the rollback of a logical volume.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn images_of_one_shutdown_keep_their_snapshots() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    write_synced(&cluster.mount(1).join("file"), b"monday");
    pulsar(&cluster, 1, &["snapshot", "create", "dev@monday"]);
    cluster.stop(&[1]);
    sh(
        cluster.dir(),
        "mkdir image; cp -a --sparse=always state/n1/disk.img state/n1/data image",
    );
    cluster.start(&[1]);
    write_synced(&cluster.mount(1).join("file"), b"friday");
    cluster.stop(&[1]);

    sh(cluster.dir(), "cp -a --sparse=always image/* state/n1");
    cluster.start(&[1]);
    let files = sh(&cluster.mount(1), "cat file .snapshots/monday/file");
    assert_eq!(files, "mondaymonday");
    assert!(!has_problem(
        &cluster.status(1).expect("a status"),
        "data_lost"
    ));
}
