//! Clusters whose nodes have all got their state directories from an old backup, while their disks
//! stayed current.

use crate::common::*;
use crate::recovery::rescue_load::{Changes, RescueLoad, write_version};
use harness::cluster::{Options, RealCluster, sh};
use mirror::config_copy::ConfigCopy;
use mirror::{FileDevice, config_copy};

/// A cluster with a backup of its state directories, and a file that is newer than that.
fn backed_up() -> RealCluster {
    let cluster = RealCluster::up(&Options::default());
    cluster.stop(&[1, 2, 3]);
    sh(
        cluster.dir(),
        "tar -cf backup.tar state/n?/data/identity state/n?/data/raft.redb",
    );
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    write_synced(&cluster.mount(1).join("file"), b"after the backup");
    cluster
}

/// Whether the disks of the stopped cluster all carry the configuration under which they have last
/// worked.
fn disks_agree(cluster: &RealCluster) -> bool {
    let read = async |node| {
        let device = FileDevice::open_read_only(cluster.disk(node)).expect("a disk");
        let ConfigCopy { config, .. } = config_copy::read(&device)
            .await
            .expect("a read")
            .expect("a configuration");
        let label = mirror::format::read_label(&device).await.expect("a label");
        (label.epoch == config.epoch && label.newest.0 < config.next.mirror).then_some(config)
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let [first, rest @ ..] = [1, 2, 3].map(|node| runtime.block_on(read(node)));
    first.is_some() && rest.iter().all(|config| *config == first)
}

fn kill_in_agreement(cluster: &RealCluster) {
    // The copies on the disks follow a change after a moment.
    soon("the disks agree", || {
        cluster.start(&[1, 2, 3]);
        cluster.wait_healthy();
        cluster.fsck(1);
        cluster.kill(&[1, 2, 3]);
        disks_agree(cluster)
    });
}

/// Waits until a node reports the lost state with this cause. Returns its advice.
fn advice(cluster: &RealCluster, node: usize, cause: &str) -> String {
    let problem = |status: &serde_json::Value| {
        let has_cause = |problem: &&serde_json::Value| {
            problem["what"]
                .as_str()
                .is_some_and(|what| what.contains(cause))
        };
        status["problems"]
            .as_array()?
            .iter()
            .filter(|problem| problem["code"] == "state_lost")
            .find(has_cause)
            .cloned()
    };

    cluster.wait_status(node, cause, SOON, |status| problem(status).is_some());
    cluster
        .status(node)
        .as_ref()
        .and_then(problem)
        .expect("the problem stays")["action"]
        .to_string()
}

fn is_whole(cluster: &RealCluster, file: &str, contents: &str) {
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    wait_whole(cluster, 1, 3);
    for mount in cluster.mounts() {
        assert_eq!(
            sh(&mount, &format!("cat {file}; echo more >> new; sync new")),
            contents
        );
    }
    cluster.fsck(2);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn agreeing_disks_continue_with_all_members() {
    let cluster = backed_up();
    kill_in_agreement(&cluster);
    sh(cluster.dir(), "tar -xf backup.tar");
    for node in &[1, 2] {
        drop(pulsar(&cluster, *node, &["start"]));
    }
    assert!(advice(&cluster, 1, "no answer from n3").contains("pulsar recover"));
    is_whole(&cluster, "file", "after the backup");
}

#[test]
#[ignore = "long: a further case"]
fn differing_disks_continue_after_recover() {
    let cluster = backed_up();
    cluster.stop(&[1]);
    write_synced(&cluster.mount(2).join("late"), b"without n1");
    write_version(&cluster.mount(2), 1);
    let load = RescueLoad::start(&cluster, &[2, 3]);
    cluster.stop(&[2, 3]);
    sh(cluster.dir(), "tar -xf backup.tar");
    for node in &[1, 2, 3] {
        drop(pulsar(&cluster, *node, &["start"]));
    }

    let advice = advice(&cluster, 1, "the disks do not all carry the same");
    let newest = [2, 3]
        .into_iter()
        .find(|node| advice.contains(&format!("on n{node}, run 'pulsar stop'")))
        .expect(&advice);

    pulsar(&cluster, 1, &["stop"]);
    refused(
        &cluster,
        1,
        &["recover", "--accept-loss"],
        "knows a later state",
    );
    pulsar(&cluster, 1, &["start"]);
    pulsar(&cluster, newest, &["stop"]);

    let told = pulsar(&cluster, newest, &["recover", "--accept-loss"]);
    assert!(
        told.contains("All nodes keep their copies") && !told.contains("node remove"),
        "{told}"
    );
    pulsar(&cluster, newest, &["start"]);
    is_whole(&cluster, "late", "without n1");
    load.judge(&cluster, &[1, 2, 3], 1, Changes::MayStay);
}

/// n1 is the only node with a store, but that store is behind. Its old copies would replace the
/// current ones.
#[test]
#[ignore = "long: a further case"]
fn recover_refuses_a_store_behind_running_disks() {
    let cluster = RealCluster::up(&Options::default());
    cluster.stop(&[1]);
    write_synced(&cluster.mount(2).join("late"), b"without n1");
    cluster.stop(&[2, 3]);
    sh(cluster.dir(), "rm state/n[23]/data/raft.redb");
    for node in &[2, 3] {
        drop(pulsar(&cluster, *node, &["start"]));
    }

    refused(
        &cluster,
        1,
        &["recover", "--accept-loss"],
        "knows a later state",
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn acknowledged_commands_are_on_all_disks() {
    let cluster = RealCluster::up(&Options::default());
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let carried = |node| {
        let device = FileDevice::open_read_only(cluster.disk(node)).expect("a disk");
        let ConfigCopy { config, .. } = runtime
            .block_on(config_copy::read(&device))
            .expect("a read")
            .expect("a configuration");
        (
            config
                .snapshots
                .values()
                .map(|snapshots| snapshots.shown().count())
                .sum::<usize>(),
            config.placement.labels.len(),
        )
    };

    let commands = [
        ("snapshot create dev a", (1, 0)),
        ("node label n1 rack=a", (1, 1)),
        ("snapshot delete dev a", (0, 1)),
    ];
    for (node, (command, wanted)) in (1..).zip(commands) {
        pulsar(&cluster, node, &Vec::from_iter(command.split(' ')));
        assert_eq!([1, 2, 3].map(carried), [wanted; 3], "{command}");
    }
}

/// Programs may write under a snapshot before the disks' configuration lists it. The blocks that it
/// has kept stay on the disks.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn lost_snapshots_leave_later_ones_correct() {
    let cluster = RealCluster::up(&Options::default());
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "lost"]);
    write_synced(&cluster.mount(1).join("file"), b"after the lost one");
    kill_in_agreement(&cluster);

    let forget = async |node| {
        let device = FileDevice::open(cluster.disk(node)).expect("a disk");
        let ConfigCopy { mut config, .. } = config_copy::read(&device)
            .await
            .expect("a read")
            .expect("a configuration");
        config.snapshots.clear();
        config_copy::write(&device, &config).await.expect("a write");
    };

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for node in 1..=3 {
        runtime.block_on(forget(node));
    }
    sh(cluster.dir(), "rm state/n?/data/raft.redb");
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "later"]);
    is_whole(&cluster, ".snapshots/later/file", "after the lost one");
}
