//! The record of losses: `pulsar losses`, the problem `data_lost`, and the exit code of
//! `pulsar stop`.

use crate::common::*;
use crate::failures::blocking::daemon;
use harness::cluster::{Options, RealCluster, sh};
use harness::sys::{self, Mapping};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

fn has_lost(status: &Value) -> bool {
    status["problems"].as_array().is_some_and(|problems| {
        problems
            .iter()
            .any(|problem| problem["code"] == "data_lost")
    })
}

/// The causes of the losses that a node lists.
fn causes(cluster: &RealCluster, node: usize) -> Vec<String> {
    let report: Value =
        serde_json::from_str(&pulsar(cluster, node, &["losses", "--json"])).expect("JSON");
    assert_eq!(report["schema_version"], 1);
    report["items"]
        .as_array()
        .expect("items")
        .iter()
        .filter_map(|loss| Some(loss["cause"].as_str()?.to_owned()))
        .collect()
}

/// Appends to a file on the first node, and kills daemons before the data starts for the disks.
/// Their descriptor keepers stay. The writer has a session of its own, because the loss blocks
/// that.
fn write_and_kill(cluster: &RealCluster, nodes: &str) {
    let _hold = cluster.hold_write_behind(1);
    let victims = format!("victims=$(cut -d' ' -f1 state/n[{nodes}]/data/pulsard.pid)");
    let write = "echo old > n1/secret; sync n1/secret; exec 3>>n1/secret; echo new >&3";
    sh(
        cluster.dir(),
        &format!("{victims}; setsid -w sh -ec \"{write}; kill -9 $(echo $victims)\""),
    );
}

fn wait_for_path(cluster: &RealCluster, node: usize) {
    cluster.wait_status(node, "the lost file has a path", SOON, |_| {
        pulsar(cluster, node, &["losses"]).contains("  /secret\n")
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn losses_stay_until_they_are_acknowledged() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return;
    };

    write_and_kill(&cluster, "1");
    cluster.start(&[1]);
    assert!(has_lost(&cluster.status(1).expect("a status")));
    wait_for_path(&cluster, 2);
    pulsar(&cluster, 1, &["restart"]);
    cluster.wait_healthy();

    let problems = cluster.pulsar(3, &["status", "-x"]).expect("a status");
    assert!(
        problems.code == 1
            && problems.text.contains("data_lost")
            && !problems.text.contains("secret"),
        "{problems:?}"
    );
    assert_eq!(causes(&cluster, 1), ["crash"]);

    wait_for_path(&cluster, 1);

    // The other nodes remember the loss, and the first one hears of the acknowledgement when it
    // returns.
    pulsar(&cluster, 1, &["stop"]);
    pulsar(&cluster, 2, &["restart"]);
    assert_eq!(causes(&cluster, 2), ["crash"]);
    cluster.wait_status(2, "it is a member", SOON, |status| {
        status["current"] == true
    });
    refused(&cluster, 2, &["losses", "ack"], "n1 does not answer");
    pulsar(&cluster, 2, &["losses", "ack", "--yes"]);
    assert!(!has_lost(&cluster.status(3).expect("a status")));

    cluster.start(&[1]);
    cluster.wait_status(1, "no loss", SOON, |status| !has_lost(status));
    assert_eq!(pulsar(&cluster, 1, &["losses"]), "no losses\n");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn fd_keepers_report_losses_when_they_end() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return;
    };

    write_and_kill(&cluster, "1");
    refused(&cluster, 1, &["stop"], "is lost: pulsard crashed");
    sh(cluster.dir(), "sed -i '1i hold_s = 1' state/n1/pulsar.toml");
    cluster.start(&[1]);
    sh(cluster.dir(), "! sync n1/secret");
    write_and_kill(&cluster, "1");

    // This call ends when the descriptor keeper gives up.
    sh(cluster.dir(), "! mkdir n1/late");
    cluster.start(&[1]);
    assert_eq!(causes(&cluster, 2), ["crash", "crash"]);
    wait_for_path(&cluster, 2);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_stop_that_loses_data_fails() {
    let cluster = RealCluster::up(&Options::default());
    let hook =
        "#!/bin/sh\n[ $PULSAR_KIND != lost ] || echo \"$PULSAR_TEXT\" >> $(dirname $0)/../heard";
    sh(
        &cluster.dir().join("state/n1"),
        &format!("mkdir -m 755 hooks.d; echo '{hook}' > hooks.d/tell; chmod 755 hooks.d/tell"),
    );
    write_and_kill(&cluster, "23");
    let asked = on_terminal(&cluster, 1, "stop", "n");
    assert!(asked.contains("loses the unwritten changes"), "{asked}");
    refused(&cluster, 1, &["stop"], "  /secret\n");
    sh(
        cluster.dir(),
        "grep 'data of /secret .* is lost' state/n1/heard",
    );
    cluster.start(&[1, 2, 3]);
    assert_eq!(causes(&cluster, 3), ["stop"]);

    // A node without unwritten changes has nothing to ask about.
    cluster.kill(&[1, 2]);
    let said = on_terminal(&cluster, 3, "stop", "n");
    assert!(said.contains("pulsard has stopped"), "{said}");
}

#[test]
#[ignore = "long: a further case"]
fn a_stop_needs_no_writable_record() {
    let cluster = RealCluster::up(&Options::default());
    let twin = "state/n1/data/losses.json.twin";
    sh(cluster.dir(), &format!("rm {twin}; mkdir {twin}"));
    write_and_kill(&cluster, "23");
    refused(&cluster, 1, &["stop"], "  /secret\n");
    sh(cluster.dir(), &format!("rmdir {twin}"));
    cluster.start(&[1, 2, 3]);
    assert_eq!(causes(&cluster, 1), ["stop"]);
}

/// Only the kernel has the stores. The second mapping has none, so its file loses nothing.
#[test]
#[ignore = "long: a further case"]
fn a_stop_that_loses_stores_fails() {
    let cluster = RealCluster::up(&Options::default());
    sh(
        cluster.dir(),
        "seq 2000 | tee n1/secret > n1/clean; sync n1/secret n1/clean",
    );

    let map = |path: &str| {
        Mapping::new(
            &sys::open(&cluster.dir().join(path), true, 0).expect("it opens"),
            4096,
            true,
        )
    };
    let mut dirty = map("n1/secret").expect("mmap succeeds");
    let clean = map("n1/clean").expect("mmap succeeds");
    assert_eq!(clean.load(0, 1).expect("a load"), b"1");

    dirty.store(0, b"lost").expect("a store");
    cluster.kill(&[2, 3]);
    cluster.wait_status(1, "no majority", SOON, |status| status["current"] == false);
    refused(&cluster, 1, &["stop"], "1 file(s)");
    drop((dirty, clean));
    cluster.start(&[1, 2, 3]);
    wait_for_path(&cluster, 1);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_stop_saves_stores_after_lazy_unmounts() {
    let cluster = RealCluster::up(&Options::default());
    sh(cluster.dir(), "seq 2000 > n1/mapped; sync n1/mapped");
    let mut map = Mapping::new(
        &sys::open(&cluster.mount(1).join("mapped"), true, 0).expect("it opens"),
        4096,
        true,
    )
    .expect("mmap");
    sh(cluster.dir(), "umount -l n1");
    map.store(0, b"kept").expect("a store");
    pulsar(&cluster, 1, &["stop"]);
    assert_eq!(sh(cluster.dir(), "head -c 4 n2/mapped"), "kept");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_stop_needs_root() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });

    // The checkout may be out of that user's reach.
    sh(
        cluster.dir(),
        &format!(
            "chmod 755 .; install {} pulsar",
            cluster.program().display()
        ),
    );

    let stop = "setpriv --reuid 65534 --regid 65534 --clear-groups ./pulsar --config \
                state/n1/pulsar.toml stop";
    assert!(sh(cluster.dir(), &format!("! {stop} 2>&1")).contains("needs root"));
}

/// The link needs more than 25 s for the file.
#[test]
#[ignore = "long: takes much processor time"]
fn a_stop_waits_for_a_slow_network() {
    let cluster = RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    });
    cluster.dev(&["slow", "3", "--mbit", "20"]);
    sh(
        cluster.dir(),
        "yes | head -c 64M > source; dd if=source of=n3/file bs=1M",
    );
    cluster.stop(&[3]);
    sh(cluster.dir(), "cmp source n1/file; rm source");
}

/// The daemon dies right after each form of the command. The second form reaches the daemon only
/// through the helper.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn umount_makes_changes_durable() {
    let cluster = RealCluster::up(&Options::default());
    sh(
        cluster.dir(),
        &format!("ln -s {} umount.fuse.pulsarfs", cluster.program().display()),
    );
    for (node, command) in [
        (1, "umount $PWD/n1"),
        (
            2,
            "PULSAR_CONFIG=state/n2/pulsar.toml ./umount.fuse.pulsarfs $PWD/n2",
        ),
    ] {
        let daemon = format!("daemon=$(cut -d' ' -f1 state/n{node}/data/pulsard.pid)");
        sh(
            cluster.dir(),
            &format!(
                "{daemon}; seq 500000 > n{node}/file{node}; {command}; kill -9 $daemon; [ ! -e \
                 n{node}/file1 ]"
            ),
        );
        cluster.start(&[node]);
        sh(cluster.dir(), &format!("seq 500000 | cmp - n3/file{node}"));
        cluster.wait_healthy();
    }

    assert_eq!(pulsar(&cluster, 3, &["losses"]), "no losses\n");
}

/// BusyBox and container engines make the plain system call.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_umount_call_makes_changes_durable() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    let mount = cluster.mount(1);
    if !sys::has_own_number(&mount).expect("the mount answers") {
        // The kernel waits for the daemon only if the mount has a loop device.
        return;
    }

    let hold = cluster.hold_write_behind(1);
    let data = vec![7; 4 << 20];
    let daemon = daemon(&cluster, 1);
    std::fs::write(mount.join("file"), &data).expect("a write");
    soon("the unmount", || sys::unmount(&mount).is_ok());
    kill(daemon, Signal::SIGKILL).expect("the daemon runs");

    drop(hold);
    cluster.start(&[1]);
    assert!(std::fs::read(mount.join("file")).is_ok_and(|found| found == data));
    assert_eq!(pulsar(&cluster, 1, &["losses"]), "no losses\n");
}

/// The freeze keeps the last write in memory until another file system has the name.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_deleted_file_system_raises_no_loss() {
    let cluster = RealCluster::up(&Options::default());
    let trial = cluster.dir().join("trial");
    let make = ["mkfs", "trial", "--size", "64M", "--copies", "2"];
    std::fs::create_dir(&trial).expect("a mount point");
    pulsar(&cluster, 1, &make);
    pulsar(
        &cluster,
        1,
        &["mount", "trial", &trial.display().to_string()],
    );

    let daemon = daemon(&cluster, 1);
    let hold = cluster.hold_write_behind(1);
    let line = format!("seq 500000 > trial/file; kill -STOP {daemon}");
    sh(cluster.dir(), &line);
    drop(hold);
    cluster.wait_status(2, "the first node is down", SOON, |status| {
        status["nodes"][0]["up"] == false
    });
    pulsar(&cluster, 2, &["fs", "delete", "trial", "--yes"]);
    pulsar(&cluster, 2, &make);

    cluster.verb("resume", &[1]);
    cluster.wait_healthy();
    // This call fails, but only after the node has learned the fate of the write.
    sh(cluster.dir(), "sync -f trial || true; umount -icl trial");
    assert_eq!(pulsar(&cluster, 1, &["losses"]), "no losses\n");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_frozen_node_records_its_loss() {
    let cluster = RealCluster::up(&Options::default());
    let hold = cluster.hold_write_behind(1);
    let daemon = "daemon=$(cut -d' ' -f1 state/n1/data/pulsard.pid)";
    sh(
        cluster.dir(),
        &format!(
            "{daemon}; echo old > n1/secret; sync n1/secret; echo new >> n1/secret; kill -STOP \
             $daemon"
        ),
    );
    cluster.wait_status(2, "the first node is down", SOON, |status| {
        status["nodes"][0]["up"] == false
    });
    assert_eq!(sh(cluster.dir(), "cat n2/secret"), "old\n");

    drop(hold);
    cluster.verb("resume", &[1]);
    wait_for_path(&cluster, 3);
    assert_eq!(causes(&cluster, 2), ["cut_off"]);
}
