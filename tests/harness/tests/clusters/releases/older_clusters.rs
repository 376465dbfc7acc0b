//! This release meets a running cluster of the release before the last one.

use super::upgrades::{THIRD_CANDIDATE, dev_with, release, running, upgrade_each};
use crate::common::*;
use harness::cluster::{RealCluster, sh};

const ALL: [usize; 3] = [1, 2, 3];
const ADVICE: &str = "upgrade all nodes to 1.0.0-rc.4 first, or upgrade with all nodes stopped";

fn has_newest_level(cluster: &RealCluster) {
    cluster.wait_healthy();
    pulsar(cluster, 1, &["fs", "set", "dev", "mappings=shared"]);
    cluster.fsck(2);
}

/// Runs a step while n2 writes.
fn under_load(cluster: &RealCluster, name: &str, step: impl FnOnce()) {
    let load = Load::start(cluster.mount(2).join(name));
    step();
    check(cluster.mount(3).join(name), load.stop());
}

#[test]
#[ignore = "long: builds an old release"]
fn a_running_older_cluster_gets_the_refusal() {
    let Some(older) = release(THIRD_CANDIDATE) else {
        return;
    };
    let (_installed, cluster) = running(&older);
    dev_with(&older, &cluster, "stop 1");
    let stored = || {
        sh(
            cluster.dir(),
            "cksum state/n1/disk.img state/n1/data/*.json",
        )
    };
    let before = stored();

    under_load(&cluster, "refused", || {
        refused(&cluster, 1, &["start"], ADVICE);
        assert_eq!(stored(), before);

        let join = format!(
            "token=$('{older}' --config state/n2/pulsar.toml token | grep -o 'pulsar-join-[^ ]*')
             ! '{}' --config new.toml join $token --name new --state-dir new --listen {} 2>&1",
            cluster.program().display(),
            free_address()
        );
        let said = sh(cluster.dir(), &join);
        assert!(said.contains(ADVICE), "{said}");

        dev_with(&older, &cluster, "start 1");
        cluster.wait_healthy();
    });

    dev_with(&older, &cluster, "stop 1 2 3");
    cluster.start(&ALL);
    has_newest_level(&cluster);
    check(cluster.mount(1).join("refused"), 1);
}

/// After a power failure, the node with the new program starts first.
#[test]
#[ignore = "long: builds an old release"]
fn a_waiting_node_yields_to_older_programs() {
    let Some(older) = release(THIRD_CANDIDATE) else {
        return;
    };
    let (_installed, cluster) = running(&older);
    write_synced(&cluster.mount(1).join("file"), b"old");
    dev_with(&older, &cluster, "kill 1 2 3");

    pulsar(&cluster, 1, &["start"]);
    dev_with(&older, &cluster, "start 2 3");
    soon("the new program's end", || cluster.daemons().len() == 2);
    assert!(sh(cluster.dir(), "cat state/n1/data/pulsard.log").contains(ADVICE));
    write_synced(&cluster.mount(2).join("file"), b"new");

    dev_with(&older, &cluster, "start 1");
    cluster.wait_healthy();
    assert_eq!(sh(&cluster.mount(1), "cat file"), "new");
}

#[test]
#[ignore = "long: builds an old release"]
fn a_late_older_program_stays_out() {
    let Some(older) = release(THIRD_CANDIDATE) else {
        return;
    };
    let (_installed, cluster) = running(&older);
    sh(&cluster.mount(1), "echo old >file; sync file .");
    dev_with(&older, &cluster, "kill 1 2 3");
    cluster.start(&[1, 2]);

    let start = format!("'{older}' --config state/n3/pulsar.toml start || true");
    sh(cluster.dir(), &start);
    soon("the old program's end", || cluster.daemons().len() == 2);
    sh(&cluster.mount(1), "echo new >>file; sync file");

    cluster.start(&[3]);
    assert_eq!(sh(&cluster.mount(3), "cat file"), "old\nnew\n");
    has_newest_level(&cluster);
}

/// The last release keeps the old level while n1 is down, so n1 must raise it.
#[test]
#[ignore = "long: builds an old release"]
fn an_older_cluster_upgrades_through_the_last() {
    let (Some(older), Some(last)) = (release(THIRD_CANDIDATE), release("last")) else {
        return;
    };
    let (installed, cluster) = running(&older);
    dev_with(&older, &cluster, "stop 1");
    sh(installed.path(), &format!("rm pulsar; cp '{last}' pulsar"));
    let restart = |node| {
        let config = cluster.config(node);
        let line = format!("./pulsar --config '{}' restart", config.display());
        sh(installed.path(), &line);
        cluster.wait_status(node, "it is back", SOON, |status| status["current"] == true);
    };

    under_load(&cluster, "upgraded", || {
        restart(2);
        refused(&cluster, 1, &["start"], "runs on n3,");
        restart(3);
        cluster.start(&[1]);
        cluster.wait_healthy();
        upgrade_each(installed.path(), &cluster, ALL, |_| ());
    });
    has_newest_level(&cluster);
}
