//! The commands name the costs before a file system reverts, and the reports do so afterwards.

use crate::common::*;
use crate::recovery::cold_starts::start_in_the_past;
use crate::recovery::pointers::has_problem;
use harness::cluster::{Options, RealCluster, sh};
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::io::Write;

const MIXED: &str = "can mix old and new blocks";

/// n2 and n3 serve from a restored disk, and n1 has the later copies.
fn diverged() -> RealCluster {
    diverged_after(|_| {})
}

/// Runs `meanwhile` on the older side, before the cluster knows of the other.
fn diverged_after(meanwhile: impl FnOnce(&RealCluster)) -> RealCluster {
    let cluster = RealCluster::up(&Options::default());
    pulsar(&cluster, 1, &["fs", "set", "dev", "copies=3"]);
    write_synced(&cluster.mount(1).join("file"), b"old");
    cluster.stop(&[3]);
    cluster.verb("pause", &[2]);
    sh(cluster.dir(), "cp --sparse=always state/n2/disk.img .");
    cluster.verb("resume", &[2]);
    write_synced(&cluster.mount(1).join("file"), b"later");
    cluster.stop(&[1]);
    cluster.stop(&[2]);

    sh(cluster.dir(), "cp --sparse=always disk.img state/n2");
    start_in_the_past(&cluster, &[2, 3]);
    meanwhile(&cluster);
    cluster.start(&[1]);
    cluster.wait_status(2, "two sides", SOON, |status| {
        has_problem(status, "copies_diverged")
    });
    cluster
}

fn until_repaired(cluster: &RealCluster) {
    cluster.wait_status(2, "the repair has ended", SOON, |status| {
        !has_problem(status, "repair_pending")
    });
}

#[test]
#[ignore = "long: a further case"]
fn a_choice_names_mounts_and_snapshots() {
    let cluster = diverged_after(|cluster| {
        pulsar(cluster, 2, &["snapshot", "create", "dev@safety"]);
    });
    let resolve = |keep, how| pulsar(&cluster, 2, &["fs", "resolve", "dev", "--keep", keep, how]);
    let list = || pulsar(&cluster, 2, &["snapshot", "list", "dev", "--no-space"]);
    let create = ["snapshot", "create", "dev@torn"];
    refused(&cluster, 2, &create, "its repair must end first");
    let restore = ["snapshot", "restore", "dev@safety", "--yes"];
    refused(&cluster, 2, &restore, "its repair must end first");

    let said = resolve("n2", "--dry-run");
    assert!(
        !said.contains("mounted") && !said.contains("safety") && !said.contains(MIXED),
        "{said}"
    );
    for how in ["--dry-run", "--yes"] {
        let said = resolve("n1", how);
        for cost in ["mounted on n1, n2, n3:", "restart them", "safety", MIXED] {
            assert!(said.contains(cost), "{said}");
        }
        assert!(!said.contains("warning"), "{said}");
        assert_eq!(said.matches("lose all that").count(), 1, "{said}");
    }

    until_repaired(&cluster);
    pulsar(&cluster, 2, &["losses", "ack"]);
    pulsar(&cluster, 2, &["snapshot", "create", "dev@afterwards"]);
    let listed = list();
    assert!(listed.ends_with("may have changed: safety\n"), "{listed}");
    let checked = pulsar(&cluster, 2, &["fsck", "dev"]);
    assert!(
        checked.contains("older contents into the snapshot safety"),
        "{checked}"
    );
}

#[test]
#[ignore = "long: a further case"]
fn no_replacement_drops_the_later_side() {
    let cluster = diverged();
    sh(cluster.dir(), "mv state/n1/disk.img loose");
    pulsar(&cluster, 1, &["restart"]);
    cluster.wait_status(1, "the disk is missing", SOON, |status| {
        has_problem(status, "disk_missing")
    });

    let new = format!("{}/new:8G", cluster.dir().display());
    let replace = ["disk", "replace", "d1", &new, "--sparse"];
    refused(&cluster, 1, &replace, "first choose a side");
    let status = cluster.pulsar(1, &["status"]).expect("a status").text;
    assert!(status.contains("remove d1 --accept-loss"), "{status}");

    // The serving side stays, so no program pays.
    let said = pulsar(&cluster, 2, &["disk", "remove", "d1", "--accept-loss"]);
    assert!(
        said.contains("only on d1") && !said.contains("mounted"),
        "{said}"
    );
    pulsar(&cluster, 1, &["disk", "add", &new, "--sparse"]);
    until_repaired(&cluster);
    pulsar(&cluster, 2, &["losses", "ack"]);
    cluster.wait_status(1, "no problem", SOON, |status| {
        status["problems"].as_array().is_some_and(Vec::is_empty)
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_removal_names_costs_and_losses() {
    let cluster = RealCluster::up(&Options::default());
    pulsar(&cluster, 1, &["disk", "remove", "d2"]);
    let [held, unwritten] = ["held", "unwritten"].map(|name| cluster.mount(2).join(name));
    write_synced(&held, b"old");
    write_synced(&unwritten, b"old");
    pulsar(&cluster, 2, &["snapshot", "create", "dev@safety"]);
    cluster.kill(&[3]);
    write_synced(&held, b"later");

    let held = File::options().write(true).open(held).unwrap();
    flock(&held, FlockOperation::LockExclusive).unwrap();
    let mut unwritten = File::options().write(true).open(unwritten).unwrap();
    unwritten.write_all(b"one").unwrap();
    unwritten.sync_all().unwrap();

    // From now on no copy is current, so no change can reach a disk.
    cluster.kill(&[1]);
    pulsar(&cluster, 3, &["start"]);
    cluster.wait_status(2, "the way out", SOON, |status| {
        status["nodes"][2]["up"] == true && has_problem(status, "no_current_copy")
    });
    unwritten.write_all(b"two").unwrap();

    // On a terminal, the costs come before the question, and only there.
    let on_terminal = format!(
        r#"echo y | script -qec "stty cols 2000 rows 24; '{}' --config '{}' \
            node remove n1 --accept-loss" /dev/null"#,
        cluster.program().display(),
        cluster.config(2).display()
    );
    let said = sh(cluster.dir(), &on_terminal);
    let (before, after) = said.split_once("Continue?").expect("a question");
    assert!(!before.contains("nothing was changed"), "{said}");
    for cost in ["mounted on n2", "restart them", "safety", MIXED] {
        assert!(before.contains(cost) && !after.contains(cost), "{said}");
    }

    soon("the mount that has waited for a current copy", || {
        std::fs::read(cluster.mount(3).join("held")).is_ok_and(|bytes| bytes == b"old")
    });

    let report = |command| cluster.pulsar(2, &[command]).expect("an answer").text;
    soon("the lost lock and the lost change", || {
        let losses = report("losses");
        losses.contains("/held, locked by") && losses.contains("/unwritten")
    });
    for text in ["losses", "events"].map(report) {
        for loss in ["file system dev", "not yet fsync'd is lost"] {
            let sentence = format!("{loss}: the file system has reverted");
            assert!(text.contains(&sentence), "{text}");
        }
    }
    assert!(report("losses").contains("barred: process"));
    assert!(!report("status").contains("cut off"));

    drop((held, unwritten));
    until_repaired(&cluster);
    pulsar(&cluster, 3, &["losses", "ack"]);
    soon("the acknowledgement", || report("losses") == "no losses\n");
    write_synced(&cluster.mount(2).join("held"), b"again");
}
