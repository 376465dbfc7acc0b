//! After a revert, each snapshot shows its own contents or fails.

use crate::common::*;
use crate::recovery::pointers::has_problem;
use crate::recovery::rollbacks::{DISK, back_up, restore};
use harness::cluster::{Options, RealCluster, sh};
use nix::libc::EIO;
use std::fs;

const FILES: usize = 8;
const FILE_BYTES: usize = 1 << 20;

/// Overwrites all files in place with one letter, and takes a snapshot with that name.
fn take(cluster: &RealCluster, letter: char) {
    let script = format!(
        "for n in $(seq {FILES}); do tr '\\0' {letter} </dev/zero | head -c {FILE_BYTES} 1<>f$n; \
         done; sync f? ."
    );
    sh(&cluster.mount(1), &script);
    pulsar(
        cluster,
        1,
        &["snapshot", "create", &format!("dev@{letter}")],
    );
}

/// Requires that each file of a snapshot is right or fails. Returns the number of right ones.
fn count_readable(cluster: &RealCluster, node: usize, letter: char) -> usize {
    let mut count = 0;
    for number in 1..=FILES {
        let path = format!(".snapshots/{letter}/f{number}");
        match fs::read(cluster.mount(node).join(&path)) {
            Ok(bytes) => {
                assert!(bytes == vec![letter as u8; FILE_BYTES], "{path} is wrong");
                count += 1;
            }
            Err(error) => assert_eq!(error.raw_os_error(), Some(EIO), "{path}"),
        }
    }
    count
}

fn until_repaired(cluster: &RealCluster, node: usize) {
    cluster.wait_status(node, "the repair has ended", SOON, |status| {
        has_problem(status, "data_lost") && !has_problem(status, "repair_pending")
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn outage_snapshots_show_no_older_contents() {
    let cluster = RealCluster::up(&Options::default());
    pulsar(&cluster, 1, &["disk", "remove", "d2"]);
    take(&cluster, 'a');
    cluster.stop(&[3]);
    take(&cluster, 'b');
    cluster.kill(&[1]);
    pulsar(&cluster, 3, &["start"]);
    cluster.wait_status(2, "the way out", SOON, |status| {
        status["nodes"][2]["up"] == true && has_problem(status, "no_current_copy")
    });
    pulsar(&cluster, 2, &["node", "remove", "n1", "--accept-loss"]);
    until_repaired(&cluster, 2);

    for node in [2, 3] {
        assert_eq!(count_readable(&cluster, node, 'a'), FILES);
        assert_eq!(count_readable(&cluster, node, 'b'), 0);
    }
    let checked = pulsar(&cluster, 2, &["fsck", "dev"]);
    assert!(checked.contains("have missed the snapshot b"), "{checked}");

    let commands: [&[&str]; 3] = [
        &["snapshot", "restore", "dev@b", "--yes"],
        &["snapshot", "diff", "dev", "a", "b"],
        &["snapshot", "diff", "dev", "b"],
    ];
    for command in commands {
        refused(&cluster, 2, command, "were stale when the snapshot");
    }
    sh(&cluster.mount(2), "echo mistake >f1");
    pulsar(&cluster, 2, &["snapshot", "restore", "dev@a", "--yes"]);
    sh(&cluster.mount(3), "cmp f1 .snapshots/a/f1");
}

/// All three snapshots and the image date from one epoch.
#[test]
#[ignore = "long: a further case"]
fn images_keep_the_snapshots_before_them() {
    let cluster = RealCluster::up(&Options::default());
    pulsar(&cluster, 1, &["fs", "set", "dev", "copies=1", "--yes"]);
    for disk in ["d1", "d3"] {
        pulsar(&cluster, 1, &["disk", "remove", disk]);
    }
    take(&cluster, 'a');
    take(&cluster, 'b');
    // The recovery gives the last write a new epoch, so only an earlier one proves anything.
    for name in ["later", "last"] {
        write_synced(&cluster.mount(1).join(name), b"later");
    }
    back_up(&cluster, 2);
    take(&cluster, 'c');
    cluster.stop(&[2]);
    restore(&cluster, 2, DISK);
    pulsar(&cluster, 2, &["start"]);
    until_repaired(&cluster, 1);

    soon("the older snapshots are proven", || {
        count_readable(&cluster, 3, 'b') == FILES
    });
    assert_eq!(count_readable(&cluster, 3, 'a'), FILES);
    assert_eq!(count_readable(&cluster, 3, 'c'), 0);
}
