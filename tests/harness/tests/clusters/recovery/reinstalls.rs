//! A machine joins with the disk of a dead node. The tests need root and /dev/fuse.

use crate::common::*;
use crate::recovery::cold_starts::start_in_the_past;
use crate::recovery::images::{restore, with_image};
use harness::cluster::{Options, Output, RealCluster, sh};
use std::fs;

/// Lets a machine without any state join with the disk of node 3.
fn join(cluster: &RealCluster, listen: &str, more: &[&str]) -> (Joined, Output) {
    let dir = cluster.dir().join("state/reinstalled");
    let node = Joined {
        pulsar: cluster.program().to_path_buf(),
        config: dir.join("pulsar.toml"),
        mount: dir.join("mnt"),
    };
    fs::create_dir_all(&node.mount).expect("a directory for the node");

    let token = pulsar(cluster, 1, &["token"]);
    let state = format!("--state-dir={}/data", dir.display());
    let control = format!("--control={}/control.sock", dir.display());
    let disk = format!("--disk={}", cluster.disk(3).display());
    let mut args = vec!["join", token.trim(), &state, &control, &disk];
    args.extend(["--listen", listen, "--sparse", "--start"]);
    args.extend(more);
    let output = node.try_run(&args);
    (node, output)
}

fn wait_down(cluster: &RealCluster, node: usize) {
    cluster.wait_status(1, "the node is down", SOON, |status| {
        status["current"] == true && status["nodes"][node - 1]["up"] == false
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_reinstalled_node_keeps_its_disk() {
    let cluster = RealCluster::up(&Options::default());
    let listen = address(&cluster, 1, "n3");
    cluster.kill(&[3]);
    wait_down(&cluster, 3);
    let files = Load::start(cluster.mount(1).join("missed")).stop();

    let (new, output) = join(&cluster, &listen, &[]);
    assert_eq!(output.code, 0, "{}", output.errors);
    wait_whole(&cluster, 1, 3);
    assert_eq!(address(&cluster, 1, "n3"), listen);

    // The cluster now needs the new machine's vote and its copies.
    cluster.kill(&[2]);
    wait_down(&cluster, 2);
    new.run(&["mount", "dev", &new.mount.display().to_string()]);
    check(new.mount.join("missed"), files);
    cluster.fsck(1);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_command_erases_the_only_copy() {
    // A reserved file system has mirrors on each pair of nodes.
    let cluster = RealCluster::up(&Options {
        reserve: true,
        ..Options::default()
    });
    cluster.kill(&[2]);
    wait_down(&cluster, 2);
    let files = Load::start(cluster.mount(3).join("newest")).stop();
    cluster.kill(&[3]);
    pulsar(&cluster, 2, &["start"]);
    wait_down(&cluster, 3);

    let disk = cluster.disk(3).display().to_string();
    let why = "no other disk in service has a current copy";
    refused(&cluster, 1, &["disk", "add", &disk, "--overwrite"], why);
    let listen = free_address();
    let output = join(&cluster, &listen, &["--overwrite"]).1;
    assert!(output.errors.contains(why), "{}", output.errors);

    let (_new, output) = join(&cluster, &listen, &[]);
    assert_eq!(output.code, 0, "{}", output.errors);
    assert!(!output.errors.contains("salvage"), "{}", output.errors);
    wait_whole(&cluster, 1, 3);
    check(cluster.mount(1).join("newest"), files);

    // The old machine starts once more, without its disk.
    sh(
        cluster.dir(),
        "sed -i '/^\\[\\[disk/,$d' state/n3/pulsar.toml",
    );
    let _ = cluster.pulsar(3, &["start"]);
    soon("the old machine gives up", || !cluster.config(3).exists());
    for command in ["start", "status", "events"] {
        refused(&cluster, 3, &[command], "was removed from its cluster");
    }
    assert_eq!(address(&cluster, 1, "n3"), listen);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn overwrite_erases_a_disk_with_substitutes() {
    let cluster = RealCluster::up(&Options::default());
    cluster.kill(&[3]);
    wait_down(&cluster, 3);
    let disk = cluster.disk(3).display().to_string();
    refused(&cluster, 1, &["disk", "add", &disk], "pulsar disk adopt");

    // A machine outside the cluster cannot verify the other copies.
    let output = join(&cluster, &free_address(), &["--overwrite", "--name=n4"]).1;
    let way = "Join without this disk";
    assert!(output.errors.contains(way), "{}", output.errors);

    let token = pulsar(&cluster, 1, &["token"]);
    let output = Joined::make(&cluster, &token, "n3", &free_address(), None).1;
    assert!(
        output.errors.contains("node remove n3"),
        "{}",
        output.errors
    );
    let (new, output) = Joined::make(&cluster, &token, "n4", &free_address(), None);
    assert_eq!(output.code, 0, "{}", output.errors);
    new.run(&["disk", "add", &disk, "--overwrite", "--sparse"]);
    pulsar(&cluster, 1, &["node", "remove", "n3"]);
    wait_whole(&cluster, 1, 3);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_join_erases_a_rebuilt_disk() {
    let cluster = RealCluster::up(&Options::default());
    cluster.kill(&[3]);
    wait_down(&cluster, 3);
    pulsar(&cluster, 1, &["node", "remove", "n3"]);
    cluster.wait_status(1, "the copies are rebuilt", SOON, |status| {
        status["data_safe"]["level"] == "ok"
    });

    let (_new, output) = join(&cluster, &free_address(), &["--overwrite", "--name=n3"]);
    assert!(output.text.contains("prepared"), "{}", output.errors);
    wait_whole(&cluster, 1, 3);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_reinstalled_node_keeps_its_later_writes() {
    let cluster = with_image();
    cluster.kill(&[1]);
    let fill = "for n in $(seq 8); do yes $n | head -c 2M >late$n; done; sync late? .";
    sh(&cluster.mount(3), fill);
    cluster.kill(&[2, 3]);
    restore(&cluster);
    start_in_the_past(&cluster, &[1, 2]);
    wait_down(&cluster, 3);
    // This reads all mirrors, so it ends only when the cluster has given up the copies on n3.
    cluster.fsck(1);

    let (_new, output) = join(&cluster, &free_address(), &[]);
    assert!(output.errors.contains("salvage"), "{}", output.errors);

    // n1 was not restored, but has missed the same time. So its copies must not win either.
    cluster.wait_status(1, "both resyncs stop", SOON, |status| {
        status["problems"].to_string().contains("those on n1, n2,")
    });
}

#[test]
#[ignore = "long: takes much processor time"]
fn a_reinstalled_node_keeps_its_front() {
    let cluster = RealCluster::up(&Options::default());
    let listen = address(&cluster, 1, "n3");
    let ssd = cluster.dir().join("ssd").display().to_string();
    pulsar(
        &cluster,
        3,
        &["disk", "front", "d3", &format!("{ssd}:1G"), "--sparse"],
    );
    cluster.kill(&[3]);
    wait_down(&cluster, 3);

    let (_, output) = join(&cluster, &listen, &[]);
    assert!(output.errors.contains("lie on an SSD"), "{}", output.errors);
    let (_new, output) = join(&cluster, &listen, &["--disk", &ssd]);
    assert_eq!(output.code, 0, "{}", output.errors);
    assert!(!output.text.contains("not accepted"), "{}", output.text);
    wait_whole(&cluster, 1, 3);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_reinstall_names_its_replications() {
    let cluster = RealCluster::up(&Options::default());
    let target = cluster.dir().join("state/copy").display().to_string();
    pulsar(&cluster, 3, &["replicate", "add", "dev", &target]);
    pulsar(&cluster, 3, &["replicate", "run"]);
    cluster.kill(&[3]);
    wait_down(&cluster, 3);

    let (new, output) = join(&cluster, &free_address(), &[]);
    assert!(output.text.contains("replicate add dev"), "{}", output.text);
    cluster.wait_status(1, "the copy gets no runs", SOON, |status| {
        crate::recovery::pointers::has_problem(status, "replica_lags")
    });

    new.run(&["replicate", "add", "dev", &target]);
    new.run(&["replicate", "run"]);
    new.run(&["replicate", "status"]);
}

/// The reinstalled n3 has the number 4, and the next machine has the name n4.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_name_beats_another_nodes_number() {
    let cluster = RealCluster::up(&Options::default());
    let listen = address(&cluster, 1, "n3");
    cluster.kill(&[3]);
    wait_down(&cluster, 3);
    let (_n3, output) = join(&cluster, &listen, &[]);
    assert_eq!(output.code, 0, "{}", output.errors);
    wait_whole(&cluster, 1, 3);
    refused(
        &cluster,
        1,
        &["node", "remove", "n4"],
        "there is no node n4",
    );

    // The transport knows only the number of the peer that it looks for.
    pulsar(&cluster, 1, &["address", &format!("n3={}", free_address())]);
    let log = sh(cluster.dir(), "cat state/n1/data/pulsard.log");
    assert!(log.contains("peer=n3"), "{log}");
    assert!(!log.contains(" n4") && !log.contains("=n4"), "{log}");

    let token = pulsar(&cluster, 1, &["token"]);
    let (_n4, output) = Joined::with(&cluster, &token, "n4", &free_address());
    assert_eq!(output.code, 0, "{}", output.errors);
    wait_whole(&cluster, 1, 4);
    let said = pulsar(&cluster, 1, &["disk", "remove", "d4"]);
    assert!(said.starts_with("removing disk d4 of node n4 (/"), "{said}");
    let said = pulsar(&cluster, 1, &["node", "remove", "n4"]);
    assert!(said.starts_with("removing node n4 (number 5,"), "{said}");
    assert_eq!(address(&cluster, 1, "n3"), listen);
}
