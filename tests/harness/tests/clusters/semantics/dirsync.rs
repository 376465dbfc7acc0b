//! The mount option `dirsync`. The kernel's NFS server gets the same treatment without the option,
//! which `kernels.rs` tests in a virtual machine.

use crate::common::{SOON, pulsar, refused, soon};
use crate::failures::blocking::{Session, crash_at_once};
use crate::semantics::kernels::source;
use harness::cluster::{Options, RealCluster, sh, within};
use std::fs;

fn one_node() -> RealCluster {
    RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    })
}

fn path_in(cluster: &RealCluster, name: &str) -> String {
    cluster.dir().join(name).display().to_string()
}

/// Runs `pulsar mount` for a directory of the cluster, on the first node.
#[track_caller]
fn mount(cluster: &RealCluster, dir: &str, options: &str) {
    let dir = path_in(cluster, dir);
    pulsar(cluster, 1, &["mount", "dev", &dir, "-o", options]);
}

/// Runs a step of `changes.py` in a session of its own, because a loss blocks the session.
#[track_caller]
fn changes(cluster: &RealCluster, step: &str, dir: &str) {
    let script = source("tests/kernel/changes.py");
    let line = format!("setsid -w '{}' {step} {dir}", script.display());
    sh(&cluster.mount(1), &line);
}

/// Lets the first node's daemon crash after some work, of which it has written nothing behind.
fn crash_after(cluster: &RealCluster, work: impl FnOnce()) {
    let hold = cluster.hold_write_behind(1);
    work();
    crash_at_once(cluster, 1);
    drop(hold);
    pulsar(cluster, 1, &["start"]);
}

fn reports_a_loss(cluster: &RealCluster) -> bool {
    let status = cluster.status(1).expect("a status");
    status["problems"].to_string().contains("data_lost")
}

/// The first half shows that no program waits without the option, and that the second can fail.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn dirsync_makes_each_change_durable() {
    let cluster = one_node();
    changes(&cluster, "prepare", "without");
    changes(&cluster, "prepare", "with");

    crash_after(&cluster, || changes(&cluster, "make", "without"));
    changes(&cluster, "lost", "without");
    soon("the status shows the loss", || reports_a_loss(&cluster));
    pulsar(&cluster, 1, &["losses", "ack"]);

    mount(&cluster, "n1", "remount,dirsync");
    crash_after(&cluster, || changes(&cluster, "make", "with"));
    changes(&cluster, "kept", "with");
    assert!(!reports_a_loss(&cluster));
}

/// The daemon knows that server by the name of its process.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn ganesha_needs_no_dirsync() {
    let cluster = one_node();
    sh(cluster.dir(), "cp /bin/mkdir ganesha.nfsd");

    let make = "setsid -w ./ganesha.nfsd n1/confirmed";
    crash_after(&cluster, || drop(sh(cluster.dir(), make)));
    assert!(sh(&cluster.mount(1), "ls").contains("confirmed"));
    assert!(!reports_a_loss(&cluster));
}

/// The option outlives the mount that has brought it, a remount without it, and each way in which a
/// daemon can end.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn dirsync_outlives_remounts_and_daemons() {
    let cluster = one_node();
    let shows_dirsync = || pulsar(&cluster, 1, &["status"]).contains("with dirsync");
    let survives_a_crash = |name: &str| {
        let dir = cluster.mount(1).join(name);
        crash_after(&cluster, || fs::create_dir(&dir).expect("mkdir succeeds"));
        sh(&cluster.mount(1), "ls").contains(name)
    };

    sh(cluster.dir(), "mkdir further n1/part");
    let further = path_in(&cluster, "further");
    let of_directory = ["mount", "dev:/part", &further, "-o", "dirsync"];
    refused(&cluster, 1, &of_directory, "the whole file system");
    assert!(!shows_dirsync());

    mount(&cluster, "further", "dirsync");
    sh(cluster.dir(), "umount further");
    mount(&cluster, "n1", "remount,noexec");
    pulsar(&cluster, 1, &["restart"]);
    assert!(survives_a_crash("after-restart"));
    assert!(shows_dirsync());

    // This also ends the descriptor keeper, so the next daemon has to mount again.
    cluster.kill(&[1]);
    pulsar(&cluster, 1, &["start"]);
    soon("the mount is back", shows_dirsync);
    assert!(survives_a_crash("after-kill"));
}

/// The node is cut off while a change waits for the disks, and another node then changes the
/// directory. The caller learns of the loss, so its later calls need not be refused.
#[test]
#[ignore = "long: waits until a node is declared dead"]
fn a_lost_dirsync_change_returns_an_error() {
    let cluster = RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    });
    mount(&cluster, "n1", "remount,dirsync");
    let mut session = Session::start(&cluster);
    assert_eq!(session.run("mkdir n1/dir n1/dir/first"), Ok(()));

    // The removal begins while the node still has its lease and the directory's token.
    let program = cluster.program().display();
    let line = format!("'{program}' dev --dir . cut 1 && rmdir n1/dir/first");
    let caller = std::thread::spawn(move || (session.is_refused(&line), session));
    cluster.wait_status(2, "the node is declared dead", SOON, |status| {
        status["problems"].to_string().contains("node_down")
    });
    sh(&cluster.mount(2), "mv dir/first dir/other; sync dir");
    cluster.verb("heal", &[1]);

    let join = move || caller.join().expect("the shell answers");
    let (has_failed, mut session) = within(SOON, "the removal", join);
    assert!(has_failed, "the removal has not returned EIO");
    assert_eq!(session.run("mkdir n1/dir/later"), Ok(()));
    for node in [1, 2] {
        assert_eq!(sh(&cluster.mount(node), "ls dir"), "later\nother\n");
    }
}

/// A scanner skips a directory whose times it knows. Here its entries lie on several mirrors.
#[test]
#[ignore = "long: a further case"]
fn synced_names_keep_their_directorys_times() {
    let cluster = RealCluster::up(&Options::default());
    sh(&cluster.mount(1), "mkdir notes");
    for node in 1..=3 {
        let fill = format!("seq -f notes/old-note-{node}-%g.txt 200 | xargs touch; sync notes");
        sh(&cluster.mount(node), &fill);
    }

    let notes = cluster.mount(3).join("notes");
    let modified = || fs::metadata(&notes).and_then(|found| found.modified());
    for node in [2, 1] {
        let before = modified().expect("a time");
        let hold = cluster.hold_write_behind(node);
        let new = cluster.mount(node).join(format!("notes/new-{node}"));
        crate::common::write_synced(&new, b"new");
        cluster.kill(&[node]);
        drop(hold);

        assert!(modified().expect("a time") > before, "node {node}");
        cluster.start(&[node]);
        cluster.wait_healthy();
    }
}
