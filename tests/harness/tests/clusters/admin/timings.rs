//! `pulsar timings`, under a writer and a service.

use crate::common::*;
use crate::workloads::services::{add, on, owner_after};
use harness::cluster::{Options, RealCluster};
use std::time::Duration;

/// Freezes a daemon for longer than `normal` allows, but not `patient`. Returns whether the cluster
/// has begun a new epoch.
fn notices_a_pause(cluster: &RealCluster, node: usize) -> bool {
    cluster.wait_healthy();
    let epoch = || cluster.status(node % 3 + 1).expect("a status")["epoch"].as_u64();
    let before = epoch();
    cluster.verb("pause", &[node]);
    std::thread::sleep(Duration::from_secs(6));
    cluster.verb("resume", &[node]);
    cluster.wait_healthy();
    epoch() != before
}

fn leader(cluster: &RealCluster) -> usize {
    let status = cluster.status(1).expect("a status");
    let mut nodes = status["nodes"].as_array().expect("nodes").iter();
    1 + nodes
        .position(|node| node["leader"] == true)
        .expect("a leader")
}

#[test]
#[ignore = "long: a further case"]
fn timings_change_under_programs() {
    let cluster = RealCluster::up(&Options::default());
    add(&cluster, "sleeper", "sh", "exec sleep 999");
    let (owner, term) = owner_after(&cluster, 1, "sleeper", 0);
    let pause = Duration::from_millis(50);
    let load = Load::with_pauses(cluster.mount(owner).join("load"), pause);
    let bystander = || {
        let busy = [owner, leader(&cluster)];
        (1..=3).find(|node| !busy.contains(node)).expect("a node")
    };

    assert!(on(&cluster, 1, "timings patient").starts_with("patient:"));
    assert!(!notices_a_pause(&cluster, bystander()));
    assert!(on(&cluster, 2, "timings normal").contains("normal:"));
    assert!(notices_a_pause(&cluster, bystander()));

    wait_events(&cluster, "dead after 10 s");
    assert_eq!(owner_after(&cluster, 1, "sleeper", 0), (owner, term));
    check(cluster.mount(bystander()).join("load"), load.stop());
}

#[test]
#[ignore = "needs root"]
fn an_interrupted_change_ends_by_itself() {
    let cluster = RealCluster::up(&Options::default());
    on(&cluster, 1, "timings patient");
    let shows = |node, text| on(&cluster, node, "timings").starts_with(text);
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.pulsar(1, &["timings", "normal"]));
        soon("the change begins", || {
            shows(2, "patient, changing to normal")
        });
        cluster.kill(&[1, 2, 3]);
    });

    on(&cluster, 2, "start");
    // A node alone may not know that the change was committed. It waits the long time either way.
    assert!(shows(2, "patient"));
    on(&cluster, 3, "start");
    soon("the change ends", || shows(2, "normal:"));
    refused(&cluster, 2, &["timings", "patient"], "start or remove n1");

    cluster.start(&[1]);
    cluster.wait_healthy();
    assert!(shows(1, "normal:"));
}
