//! Clusters that run the last release and this one together.

use super::inode_numbers::Watchful;
use crate::common::*;
use crate::mounts::handover::locked;
use crate::releases::packages::{built, on_machines, source};
use crate::workloads::services::{on, owner_after};
use harness::cluster::{Options, RealCluster, sh};
use std::path::Path;
use tempfile::TempDir;

/// Version 1.0.0-rc.2.
pub(crate) const SECOND_CANDIDATE: &str = "5ea97d53d41c40b77e4e39474232c62d35f912cd";

/// Version 1.0.0-rc.3.
pub(crate) const THIRD_CANDIDATE: &str = "9588966290e431d679b979b9ea4b4c8f4d0fea57";

/// The path of a release's program. `None` if this checkout lacks the history.
pub(crate) fn release(commit: &str) -> Option<String> {
    let program = built("tests/previous.sh", &[commit]).display().to_string();
    if program.is_empty() {
        harness::skip("this checkout lacks the history");
    }
    (!program.is_empty()).then_some(program)
}

/// A cluster of a release, and the directory with its program `pulsar`. A restart runs whatever has
/// that name then.
pub(crate) fn running(release: &str) -> (TempDir, RealCluster) {
    let installed = tempfile::tempdir_in(harness::cluster::base()).expect("a directory");
    let program = installed.path().join("pulsar").display().to_string();
    sh(installed.path(), &format!("cp '{release}' pulsar"));
    let cluster = RealCluster::stored(3, |dir| {
        drop(sh(
            dir,
            &format!("'{program}' dev up --disk-size 1G --dir \"$PWD\""),
        ))
    });
    (installed, cluster)
}

/// Runs `pulsar dev` of another release.
pub(crate) fn dev_with(program: &str, cluster: &RealCluster, line: &str) {
    sh(
        cluster.dir(),
        &format!("'{program}' dev --dir \"$PWD\" {line}"),
    );
}

/// Restarts each node with today's program, and calls `after` with its number.
pub(crate) fn upgrade_each(
    installed: &Path,
    cluster: &RealCluster,
    order: [usize; 3],
    mut after: impl FnMut(usize),
) {
    sh(
        installed,
        &format!("rm pulsar; cp '{}' pulsar", cluster.program().display()),
    );
    for node in order {
        pulsar(cluster, node, &["restart"]);
        cluster.wait_healthy();
        after(node);
    }
}

/// The programs of all nodes keep running, also those of the node that restarts.
fn upgrade_under_programs(
    (installed, cluster): &(TempDir, RealCluster),
    order: [usize; 3],
    mut after_each: impl FnMut(),
) {
    let load_dir = |node: usize, by: usize| cluster.mount(node).join(format!("by-{by}"));
    let loads = order.map(|node| (node, Load::start(load_dir(node, node))));
    upgrade_each(installed.path(), cluster, order, |node| {
        // Each step makes the pool grow, with daemons of both versions.
        sh(
            &cluster.mount(order[2]),
            &format!("fallocate -l 200M big-{node}; sync big-{node}"),
        );
        after_each();
    });

    for (node, load) in loads {
        let files = load.stop();
        check(load_dir(node % 3 + 1, node), files);
    }

    cluster.wait_status(1, "no problem", SOON, |status| {
        status["problems"].as_array().is_some_and(Vec::is_empty)
    });
    cluster.fsck(2);
}

#[test]
#[ignore = "needs root, /dev/fuse and the history"]
fn the_last_release_upgrades_under_programs() {
    let Some(previous) = release("last") else {
        return;
    };
    let old = running(&previous);
    let cluster = &old.1;
    let mut watchful = Watchful::start(cluster);
    on(cluster, 1, "ha add idle -- sleep infinity");
    let owner = owner_after(cluster, 1, "idle", 0);
    let _lock = locked(&cluster.mount(2).join("lock"));

    upgrade_under_programs(&old, [1, 2, 3], || {
        watchful.continue_unaware(cluster);
        assert_eq!(owner_after(cluster, 1, "idle", 0), owner);
        sh(
            cluster.dir(),
            "flock -n -E 9 n3/lock true && exit 1; [ $? = 9 ]",
        );
    });
    watchful.add_snapshot(cluster);

    // The last release could not start any more, so the running daemon must stay.
    sh(old.0.path(), &format!("rm pulsar; cp '{previous}' pulsar"));
    refused(cluster, 2, &["restart"], "cannot take over");
}

/// Cuts the power of all nodes while a program on n1 writes. Returns its last durable line.
fn cut_power_under_a_writer(cluster: &RealCluster, file: &str) -> String {
    let writer = format!(
        "setsid sh -ec 'for line in $(seq 99999); do
             echo $line >>n1/{file}; sync n1/{file} n1; echo $line >>{file}; done' >/dev/null 2>&1 &
         until [ -s {file} ]; do sleep 0.1; done; sleep 0.3"
    );
    sh(cluster.dir(), &writer);
    cluster.kill(&[1, 2, 3]);
    sh(cluster.dir(), &format!("tail -n 1 {file}"))
}

#[test]
#[ignore = "long: a further case"]
fn an_upgrade_survives_power_failures() {
    let Some(previous) = release("last") else {
        return;
    };
    let (_installed, cluster) = running(&previous);
    on(&cluster, 1, "ha add idle -- sleep infinity");
    let upgrade = |node| {
        cluster.stop(&[node]);
        cluster.start(&[node]);
        cluster.wait_healthy();
    };
    let serves = |file: &str, last_line: &str| {
        let lines = sh(&cluster.mount(2), &format!("cat {file}"));
        assert!(
            lines.lines().any(|line| line == last_line.trim()),
            "{lines}"
        );
        write_synced(&cluster.mount(1).join("later"), file.as_bytes());
        owner_after(&cluster, 1, "idle", 0);
    };

    // The last release gives no proof for a cold start, but needs the vote of n1.
    upgrade(1);
    let last_line = cut_power_under_a_writer(&cluster, "first");
    dev_with(&previous, &cluster, "start 2");
    cluster.start(&[1, 2]);
    serves("first", &last_line);
    dev_with(&previous, &cluster, "start 3");
    cluster.wait_healthy();

    // The level must wait for n3, which boots late with the last release.
    upgrade(2);
    let last_line = cut_power_under_a_writer(&cluster, "second");
    cluster.start(&[1, 2]);
    serves("second", &last_line);
    let needs_all = ["fs", "set", "dev", "mappings=shared"];
    refused(&cluster, 1, &needs_all, "upgrade or start n3");
    dev_with(&previous, &cluster, "start 3");
    cluster.wait_healthy();
    assert_eq!(sh(&cluster.mount(3), "cat later"), "second");

    upgrade(3);
    pulsar(&cluster, 1, &needs_all);
    cluster.fsck(3);
}

#[test]
#[ignore = "needs root, /dev/fuse and the history"]
fn the_last_release_refuses_a_new_cluster() {
    let Some(previous) = release("last") else {
        return;
    };
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    assert!(!cluster.logs().contains("upgrading"));
    cluster.stop(&[1]);

    let start = format!("! '{previous}' --config state/n1/pulsar.toml start 2>&1");
    let said = sh(cluster.dir(), &start);
    assert!(said.contains("a newer program has written it"), "{said}");
    cluster.start(&[1]);
    cluster.fsck(1);
}

#[test]
#[ignore = "long: a further case"]
fn a_restored_old_program_stays_out() {
    let Some(previous) = release("last") else {
        return;
    };
    let (_installed, cluster) = running(&previous);
    cluster.stop(&[2]);
    sh(
        cluster.dir(),
        "cp --sparse=always state/n2/disk.img state/n2/data/raft.redb .",
    );
    cluster.stop(&[1, 3]);
    cluster.start(&[1, 2, 3]);
    // This command waits for the new level.
    pulsar(&cluster, 1, &["fs", "set", "dev", "mappings=shared"]);

    // Only a new leader sends the old program the entries that it has lost.
    cluster.stop(&[2]);
    cluster.stop(&[1, 3]);
    cluster.start(&[1, 3]);
    let restore = format!(
        "cp --sparse=always disk.img state/n2; cp raft.redb state/n2/data
         '{previous}' --config state/n2/pulsar.toml start || true"
    );
    sh(cluster.dir(), &restore);
    soon("the old program's end", || {
        sh(cluster.dir(), "cat $(find state/n2 -name '*.log')").contains("does not understand")
    });
    write_synced(&cluster.mount(1).join("file"), b"new");

    cluster.start(&[2]);
    assert_eq!(sh(&cluster.mount(2), "cat file"), "new");
}

/// Upgrades three booted machines from the Debian package.
#[test]
#[ignore = "long: builds an old release"]
fn the_manual_upgrades_the_last_package() {
    let Some(_) = release("last") else { return };
    let dir = tempfile::tempdir_in(harness::cluster::base()).expect("a directory");
    let build = source("packaging/debian/build");
    let program = harness::cluster::pulsar();
    let package = sh(
        dir.path(),
        &format!(
            "DPKG_DEB_COMPRESSOR_TYPE=none '{}' '{}' .",
            build.display(),
            program.display()
        ),
    );

    on_machines(
        "long_packages.sh",
        &[
            package.trim().into(),
            built("tests/previous.sh", &["last", "deb"]),
        ],
    );
}
