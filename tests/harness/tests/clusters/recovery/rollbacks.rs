//! Machines that return from images. A healthy cluster stays in one epoch, so these look current.

use crate::common::*;
use crate::recovery::cold_starts::start_in_the_past;
use crate::recovery::pointers::has_problem;
use crate::recovery::rescue_load::{Changes, RescueLoad, write_version};
use harness::cluster::{Options, RealCluster, sh};

/// Copies the disk and the state of a running node, as a hypervisor's backup does.
pub(crate) fn back_up(cluster: &RealCluster, node: usize) {
    cluster.verb("pause", &[node]);
    let copy = format!("cp -a --sparse=always state/n{node} image{node}");
    sh(cluster.dir(), &copy);
    cluster.verb("resume", &[node]);
}

pub(crate) fn restore(cluster: &RealCluster, node: usize, files: &[&str]) {
    for file in files {
        let copy = format!("cp --sparse=always image{node}/{file} state/n{node}/{file}");
        sh(cluster.dir(), &copy);
    }
}

pub(crate) const DISK: &[&str] = &["disk.img"];
pub(crate) const MACHINE: &[&str] = &["disk.img", "data/raft.redb"];

/// Overwrites ten files and adds ten on each of these nodes. Returns the checksums of all files.
fn fill(cluster: &RealCluster, nodes: &[usize], text: &str) -> String {
    for node in nodes {
        let script = format!(
            "mkdir -p d{node}; cd d{node}; for n in $(seq 10); do yes {text} | head -c 300K 1<> \
             f$n; cp f$n {text}$n; done; sync * . .."
        );
        sh(&cluster.mount(*node), &script);
    }
    sums(cluster, nodes[0])
}

fn sums(cluster: &RealCluster, node: usize) -> String {
    sh(&cluster.mount(node), "cksum d?/*")
}

fn until_repaired(cluster: &RealCluster) {
    cluster.wait_status(1, "the repair has ended", SOON, |status| {
        has_problem(status, "data_lost") && !has_problem(status, "repair_pending")
    });
    cluster.fsck(2);
    let losses = cluster.pulsar(3, &["losses"]).expect("an answer").text;
    assert!(losses.contains("restored from older images"), "{losses}");
    pulsar(cluster, 3, &["losses", "ack", "--yes"]);
    cluster.wait_healthy();
}

#[test]
#[ignore = "long: repeats the simulator's rollbacks"]
fn one_restored_machine_loses_nothing() {
    let cluster = RealCluster::up(&Options::default());
    fill(&cluster, &[1, 2, 3], "old");
    back_up(&cluster, 2);
    let written = fill(&cluster, &[1, 2, 3], "new");
    cluster.kill(&[1, 2, 3]);
    restore(&cluster, 2, MACHINE);

    cluster.start(&[1, 2, 3]);
    for node in [2, 1, 3] {
        assert_eq!(sums(&cluster, node), written, "on n{node}");
    }
    cluster.wait_healthy();
    cluster.fsck(1);
}

#[test]
#[ignore = "long: repeats the simulator's rollbacks"]
fn three_restored_disks_give_one_tree() {
    let cluster = RealCluster::up(&Options::default());
    for (node, text) in [(1, "first"), (2, "second"), (3, "third")] {
        fill(&cluster, &[1, 2, 3], text);
        back_up(&cluster, node);
    }
    cluster.kill(&[1, 2, 3]);
    for node in [1, 2, 3] {
        restore(&cluster, node, DISK);
    }

    cluster.start(&[1, 2, 3]);
    until_repaired(&cluster);
    assert_eq!(sums(&cluster, 1), sums(&cluster, 2));
    assert_eq!(sums(&cluster, 1), sums(&cluster, 3));
}

#[test]
#[ignore = "long: a further case"]
fn the_only_good_copies_survive_a_resync() {
    let cluster = RealCluster::up(&Options::default());
    pulsar(&cluster, 1, &["fs", "set", "dev", "copies=3"]);
    fill(&cluster, &[1], "old");
    write_version(&cluster.mount(1), 1);
    cluster.stop(&[3]);
    back_up(&cluster, 2);
    let written = fill(&cluster, &[1], "new");
    write_version(&cluster.mount(1), 2);
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "later"]);
    cluster.stop(&[1]);
    cluster.stop(&[2]);
    restore(&cluster, 2, DISK);

    // Neither of these nodes knows of the new files.
    start_in_the_past(&cluster, &[2, 3]);
    assert_ne!(sums(&cluster, 2), written);
    let mut load = RescueLoad::start(&cluster, &[2, 3]);
    cluster.start(&[1]);
    cluster.wait_status(3, "the resync stops", SOON, |status| {
        has_problem(status, "copies_diverged")
    });
    load.expect_no_errors();

    for command in [["node", "drain", "n1"], ["disk", "remove", "d1"]] {
        refused(&cluster, 3, &command, "first choose a side");
    }
    cluster.stop(&[1]);
    refused(
        &cluster,
        3,
        &["node", "remove", "n1"],
        "first choose a side",
    );
    cluster.start(&[1]);

    let in_snapshot = || sh(&cluster.mount(2), "cd .snapshots/later; cksum d?/*");
    sh(&cluster.mount(2), "! ls .snapshots/later/d?");
    load.add(&cluster.mount(1), 1);

    let resolve = ["fs", "resolve", "dev", "--keep", "n1", "--yes"];
    refused(&cluster, 3, &resolve[..5], "add --yes");
    load.change();
    pulsar(&cluster, 3, &resolve);
    load.expect_reports(&cluster);
    load.expect_revert_to(2);
    until_repaired(&cluster);
    for node in [1, 2, 3] {
        assert_eq!(sums(&cluster, node), written, "on n{node}");
    }
    assert_eq!(in_snapshot(), written);
    load.judge(&cluster, &[1, 2, 3], 2, Changes::Go);
}

/// n1 and n3 have the copies. n1 is down with the later files, and n3 has returned from an image.
/// Returns the checksums of the files in the image, and of the later ones.
fn restore_beside_absent_partner(cluster: &RealCluster) -> [String; 2] {
    pulsar(cluster, 1, &["disk", "remove", "d2"]);
    let old = fill(cluster, &[2], "old");
    cluster.wait_healthy();
    back_up(cluster, 3);
    let new = fill(cluster, &[2], "new");
    cluster.stop(&[1]);
    write_synced(&cluster.mount(2).join("only_on_n3"), b"lost");
    cluster.kill(&[3]);
    restore(cluster, 3, DISK);

    drop(pulsar(cluster, 3, &["start"]));
    cluster.wait_status(2, "the data waits for n1", SOON, |status| {
        let text = status["problems"].to_string();
        has_problem(status, "no_current_copy") && text.contains("node remove n1 --accept-loss")
    });
    [old, new]
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn later_writes_await_their_absent_node() {
    let cluster = RealCluster::up(&Options::default());
    let [_, new] = restore_beside_absent_partner(&cluster);

    cluster.start(&[1, 3]);
    assert_eq!(sums(&cluster, 2), new);
    until_repaired(&cluster);
    assert_eq!(sums(&cluster, 3), new);
}

#[test]
#[ignore = "long: repeats a unit test on real daemons"]
fn an_image_serves_after_an_accepted_loss() {
    let cluster = RealCluster::up(&Options::default());
    let [old, _] = restore_beside_absent_partner(&cluster);

    let remove = ["node", "remove", "n1", "--accept-loss", "--yes"];
    refused(&cluster, 2, &remove[..3], "only current copy");
    pulsar(&cluster, 2, &remove);
    cluster.wait_status(2, "the repair has ended", SOON, |status| {
        has_problem(status, "data_lost") && !has_problem(status, "repair_pending")
    });
    assert_eq!(sums(&cluster, 2), old);
    cluster.fsck(2);
}

/// The second node has no copies, and returns from before the third one's absence. Only the disk of
/// the first still knows of that time. Returns the checksums of the files, with all nodes down.
fn forget_an_absence(cluster: &RealCluster) -> String {
    pulsar(cluster, 1, &["disk", "remove", "d2"]);
    fill(cluster, &[1], "old");
    write_version(&cluster.mount(1), 1);
    cluster.wait_healthy();
    back_up(cluster, 2);
    cluster.kill(&[3]);
    let written = fill(cluster, &[1], "new");
    write_version(&cluster.mount(1), 2);
    cluster.stop(&[1]);
    cluster.kill(&[2]);

    restore(cluster, 2, &["data/raft.redb"]);
    sh(cluster.dir(), "rm state/n1/data/raft.redb");
    written
}

#[test]
#[ignore = "long: a further case"]
fn a_disk_proves_a_forgotten_time() {
    let cluster = RealCluster::up(&Options::default());
    let written = forget_an_absence(&cluster);

    start_in_the_past(&cluster, &[2, 3]);
    assert_ne!(sums(&cluster, 3), written);
    cluster.start(&[1]);
    cluster.wait_status(3, "the resync stops", SOON, |status| {
        has_problem(status, "copies_diverged")
    });

    let other = cluster.dir().join("other");
    sh(cluster.dir(), "mkdir other");
    pulsar(&cluster, 2, &["mkfs", "other"]);
    pulsar(&cluster, 2, &["mount", "other", &other.to_string_lossy()]);
    write_version(&other, 1);
    let mut bystanders = RescueLoad::default();
    bystanders.add(&other, 2);
    let mut load = RescueLoad::start(&cluster, &[1, 2, 3]);
    bystanders.change();

    pulsar(
        &cluster,
        3,
        &["fs", "resolve", "dev", "--keep", "n1", "--yes"],
    );
    until_repaired(&cluster);
    for node in [1, 2, 3] {
        assert_eq!(sums(&cluster, node), written, "on n{node}");
    }

    bystanders.expect_no_errors();
    drop(bystanders);
    sh(
        cluster.dir(),
        "grep -q ^changed other/load2/written; umount other",
    );
    load.expect_revert_to(2);
    load.judge(&cluster, &[1, 2, 3], 2, Changes::Go);
}

/// The machine returns to an image from before `disk add`. The added disk was no part of it.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_forgotten_disk_is_not_erased() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    back_up(&cluster, 1);
    let added = cluster.dir().join("state/added.img");
    let added = added.to_str().expect("a plain path");
    pulsar(&cluster, 1, &["disk", "add", &format!("{added}:256M")]);
    let split = cluster.dir().join("state/split.img");
    let split = split.to_str().expect("a plain path");
    let ssd = format!("{}:256M", cluster.dir().join("state/ssd.img").display());
    pulsar(&cluster, 1, &["disk", "add", &format!("{split}:256M")]);
    pulsar(&cluster, 1, &["disk", "front", "d3", &ssd]);

    cluster.stop(&[1]);
    restore(&cluster, 1, MACHINE);
    restore(&cluster, 1, &["pulsar.toml", "data/disks.json"]);
    cluster.start(&[1]);

    refused(&cluster, 1, &["disk", "add", split], "has forgotten");
    refused(&cluster, 1, &["disk", "add", added], "has forgotten");
    pulsar(&cluster, 1, &["disk", "add", added, "--overwrite"]);
}

/// The SSD has space for two fronts. It stays in use for a disk that has died, so nothing else
/// notices the restore.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_forgotten_front_is_not_erased() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    let state = cluster.dir().join("state");
    let image = |name: &str| format!("{}/{name}", state.display());
    let [dead, forgotten, new] = ["dead.img:1G", "forgotten.img:1G", "new.img:1G"].map(image);
    let [new_ssd, ssd] = ["ssd.img:200M", "ssd.img"].map(image);
    let add = |disk, ssd| ["disk", "add", disk, "--sparse", "--front", ssd];
    pulsar(&cluster, 1, &add(&dead, &new_ssd));
    back_up(&cluster, 1);
    pulsar(&cluster, 1, &add(&forgotten, &ssd));

    cluster.stop(&[1]);
    restore(&cluster, 1, MACHINE);
    restore(&cluster, 1, &["pulsar.toml", "data/disks.json"]);
    sh(&state, "rm dead.img");
    cluster.start(&[1]);

    let command = add(&new, &ssd);
    refused(&cluster, 1, &command, "has forgotten");
    pulsar(&cluster, 1, &[&command[..], &["--overwrite"]].concat());
}
