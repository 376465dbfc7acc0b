//! Rescues that meet a node at a bad moment. n1 and n3 have the two copies of each block, so the
//! whole file system reverts, and the cluster can do without n2.

use crate::common::*;
use crate::failures::blocking::{crash_at_once, pause_at_once, worker};
use crate::recovery::cold_starts::start_in_the_past;
use crate::recovery::pointers::has_problem;
use crate::recovery::rescue_load::{Changes, RescueLoad, write_version};
use crate::recovery::rollbacks::{DISK, back_up, restore};
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, sh};
use harness::locker::ok;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::libc::{EIO, O_TMPFILE};
use nix::unistd::linkat;
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::Duration;

const ALL: &[usize] = &[1, 2, 3];

fn write_first_version(cluster: &RealCluster) {
    pulsar(cluster, 1, &["disk", "remove", "d2"]);
    write_version(&cluster.mount(2), 1);
    cluster.wait_healthy();
}

/// n3 serves the first version to the programs of all nodes, and n1 has the second one.
fn diverge(cluster: &RealCluster) -> RescueLoad {
    write_first_version(cluster);
    back_up(cluster, 3);
    write_version(&cluster.mount(1), 2);
    cluster.kill(ALL);
    restore(cluster, 3, DISK);

    start_in_the_past(cluster, &[2, 3]);
    cluster.start(&[1]);
    cluster.wait_status(3, "the resync stops", SOON, |status| {
        has_problem(status, "copies_diverged")
    });
    RescueLoad::start(cluster, &[1, 3, 2])
}

fn until_repaired(cluster: &RealCluster) {
    cluster.wait_status(3, "the repair has ended", SOON, |status| {
        has_problem(status, "data_lost") && !has_problem(status, "repair_pending")
    });
}

fn keep(cluster: &RealCluster, side: &str) {
    pulsar(
        cluster,
        3,
        &["fs", "resolve", "dev", "--keep", side, "--yes"],
    );
    until_repaired(cluster);
}

/// Afterwards, no open loss tells n2 of the revert.
fn rescue_without_n2(cluster: &RealCluster) {
    cluster.wait_status(3, "n2 is down", SOON, |status| {
        status["nodes"][1]["up"] == false
    });
    keep(cluster, "n1");
    pulsar(cluster, 3, &["losses", "ack", "--yes"]);
}

#[test]
#[ignore = "long: a further case"]
fn a_frozen_node_spoils_no_rescue() {
    let cluster = RealCluster::up(&Options::default());
    let mut load = diverge(&cluster);
    pause_at_once(&cluster, 2);
    rescue_without_n2(&cluster);
    cluster.verb("resume", &[2]);

    load.expect_revert_to(2);
    load.judge(&cluster, ALL, 2, Changes::Go);
}

#[test]
#[ignore = "long: a variant of the frozen node"]
fn a_crashed_daemon_spoils_no_rescue() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return harness::skip("open files survive a crash only from Linux 6.9 on");
    };
    let mut load = diverge(&cluster);
    crash_at_once(&cluster, 2);
    rescue_without_n2(&cluster);
    cluster.start(&[2]);

    load.expect_revert_to(2);
    load.judge(&cluster, ALL, 2, Changes::Go);
}

/// Either daemon of n2 may be the first to learn of the revert. That of n3 hands its refusals on.
#[test]
#[ignore = "long: a variant of the frozen node"]
fn restarting_daemons_spoil_no_rescue() {
    let cluster = RealCluster::up(&Options::default());
    let mut load = diverge(&cluster);
    std::thread::scope(|scope| {
        scope.spawn(|| pulsar(&cluster, 2, &["restart"]));
        keep(&cluster, "n1");
    });
    pulsar(&cluster, 3, &["restart"]);

    load.expect_revert_to(2);
    load.judge(&cluster, ALL, 2, Changes::Go);
}

#[test]
#[ignore = "long: the simulator makes this choice too"]
fn keeping_the_serving_side_costs_nothing() {
    let cluster = RealCluster::up(&Options::default());
    let mut load = diverge(&cluster);
    keep(&cluster, "n3");

    load.expect_no_errors();
    load.judge(&cluster, ALL, 1, Changes::Stay);
}

/// n1 dies with the only copies of the second version, beneath the programs of n2.
fn lose_current_copies(cluster: &RealCluster) -> RescueLoad {
    cluster.stop(&[3]);
    write_version(&cluster.mount(2), 2);
    let load = RescueLoad::start(cluster, &[2]);
    cluster.kill(&[1]);

    // `dev start` would wait for the mount, which needs the lost copies.
    pulsar(cluster, 3, &["start"]);
    cluster.wait_status(2, "the copies are lost", SOON, |status| {
        status["nodes"][0]["up"] == false && has_problem(status, "no_current_copy")
    });
    load
}

fn accept_loss(cluster: &RealCluster) {
    pulsar(cluster, 2, &["node", "remove", "n1", "--accept-loss"]);
    until_repaired(cluster);
}

#[test]
#[ignore = "long: a further case"]
fn an_accepted_loss_fails_a_waiting_fsync() {
    let cluster = RealCluster::up(&Options::default());
    write_first_version(&cluster);
    let mut load = lose_current_copies(&cluster);
    assert_eq!(load.writer().ask("write 0 doomed"), ok());
    load.writer().tell("sync 0");
    assert_eq!(load.writer().answer(Duration::from_millis(300)), None);

    accept_loss(&cluster);
    assert_eq!(load.writer().due_answer(SOON), Some(Err(EIO)));
    load.expect_revert_to(1);
    load.expect_reports(&cluster);
    load.judge(&cluster, &[2, 3], 1, Changes::Go);
}

/// The programs of n1 outlive its disk.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_dead_last_copy_leaves_alone() {
    let bad;
    let cluster = RealCluster::up(&Options::default());
    cluster.stop(&[1]);
    bad = BadDisk::below(&cluster, 1);
    cluster.start(&[1]);
    write_first_version(&cluster);
    cluster.stop(&[3]);
    write_version(&cluster.mount(2), 2);
    let mut load = RescueLoad::start(&cluster, &[1, 2]);

    bad.order("write EIO");
    bad.order("read EIO");
    assert_eq!(load.writer().ask("write 0 doomed"), ok());
    load.writer().tell("sync 0");
    pulsar(&cluster, 3, &["start"]);
    cluster.wait_status(1, "the copies are lost", SOON, |status| {
        status["nodes"][2]["up"] == true && has_problem(status, "no_current_copy")
    });

    let advice = "'pulsar disk remove d1 --accept-loss'";
    let status = cluster.pulsar(1, &["status"]).expect("a status").text;
    assert!(status.contains(advice), "{status}");
    for wrong in ["node remove", "disk replace", "brought up to date"] {
        assert!(!status.contains(wrong), "{status}");
    }
    let new = format!("{}/new:1G", cluster.dir().display());
    refused(&cluster, 1, &["disk", "replace", "d1", &new], advice);
    refused(&cluster, 1, &["disk", "remove", "d1"], advice);

    for how in ["--dry-run", "--yes"] {
        assert_eq!(load.writer().answer(Duration::from_millis(100)), None);
        let said = pulsar(&cluster, 2, &["disk", "remove", "d1", "--accept-loss", how]);
        for cost in ["reverts to an older state", "mounted on n1, n2"] {
            assert!(said.contains(cost), "{said}");
        }
    }
    until_repaired(&cluster);
    assert_eq!(load.writer().due_answer(SOON), Some(Err(EIO)));
    load.expect_revert_to(1);
    load.expect_reports(&cluster);

    pulsar(&cluster, 1, &["disk", "add", &new, "--sparse"]);
    load.judge(&cluster, ALL, 1, Changes::Go);
    pulsar(&cluster, 1, &["losses", "ack"]);
    cluster.wait_healthy();
}

#[test]
#[ignore = "long: frees thousands of extents"]
fn pending_frees_spare_the_kept_file() {
    const EXTENTS: u64 = 10_000;
    let cluster = RealCluster::up(&Options::default());
    write_first_version(&cluster);
    let path = cluster.mount(2).join("scattered");
    let file = File::create(&path).expect("a file");
    for extent in 0..EXTENTS {
        let written = file.write_all_at(&extent.to_le_bytes(), extent * 8192);
        written.expect("a write");
    }
    drop(file);
    let before = sh(&cluster.mount(2), "sync scattered .; cksum scattered");

    let mut remover = worker(&path);
    let mut load = lose_current_copies(&cluster);
    assert_eq!(remover.ask("remove 0"), ok());
    drop(remover);

    accept_loss(&cluster);
    load.expect_revert_to(1);
    write_synced(&cluster.mount(2).join("new"), &vec![1; 50 << 20]);
    load.judge(&cluster, &[2, 3], 1, Changes::Go);
    assert_eq!(sh(&cluster.mount(3), "cksum scattered"), before);
}

/// The file of `O_TMPFILE` is older than the lost writes, so the revert keeps its inode.
#[test]
#[ignore = "long: a further case"]
fn old_descriptors_neither_link_nor_lock() {
    let cluster = RealCluster::up(&Options::default());
    write_first_version(&cluster);
    let mount = cluster.mount(2);
    let mut options = File::options();
    options.write(true).custom_flags(O_TMPFILE);
    let draft = options.open(&mount).expect("a file");
    draft.write_all_at(b"first half", 0).expect("a write");
    draft.sync_all().expect("a sync");
    let mut waiter = worker(&mount.join("load2/locked"));

    let mut load = lose_current_copies(&cluster);
    waiter.tell("flock 0 ex wait");
    assert_eq!(waiter.answer(Duration::from_millis(300)), None);
    accept_loss(&cluster);

    assert_eq!(waiter.due_answer(SOON), Some(Err(EIO)));
    let linked = linkat(
        &draft,
        "",
        AT_FDCWD,
        &mount.join("draft"),
        AtFlags::AT_EMPTY_PATH,
    );
    assert_eq!(linked, Err(Errno::EIO));
    drop(waiter);
    load.expect_revert_to(1);
}
