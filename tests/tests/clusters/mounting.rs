//! The mount helper as mount(8) calls it, and the parts of a mount that must survive a stop.

use crate::common::*;
use crate::holders::until;
use std::fs;
use std::path::PathBuf;
use tests::cluster::{Options, RealCluster, sh};

/// Removes a tree of mounts, even after a panic.
struct Tree(PathBuf);

impl Drop for Tree {
    fn drop(&mut self) {
        while nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH).is_ok() {}
    }
}

/// One node is enough, because mounts concern no other.
fn single() -> RealCluster {
    RealCluster::up(&Options { nodes: 1, ..Options::default() })
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn flags_and_inner_mounts_survive_a_stop() {
    let cluster = single();
    let (dir, _tree) = (cluster.dir(), Tree(cluster.mount(1)));
    sh(dir, "mkdir n1/memory n1/bound n1/same other; echo outside > other/file; mount --bind -o ro other n1/bound");
    sh(
        dir,
        "mount -t tmpfs none n1/memory; mkdir n1/memory/deep; mount -t tmpfs none n1/memory/deep; echo kept > n1/memory/deep/file",
    );
    pulsar(&cluster, 1, &["mount", "dev", &cluster.mount(1).join("same").display().to_string()]);
    let shown = || sh(dir, "findmnt -Rrno TARGET,VFS-OPTIONS --mountpoint \"$PWD/n1\" | sort");
    for flags in ["ro,nosuid,noexec,noatime", "rw,suid,nodev,strictatime"] {
        sh(dir, &format!("mount -i -o remount,{flags} n1"));
        let before = shown();
        cluster.stop(&[1]);
        pulsar(&cluster, 1, &["start"]);
        until("the start", || {
            cluster.status(1).is_some_and(|status| status["mounts"].as_array().is_some_and(|all| all.len() == 2))
        });
        assert_eq!(shown(), before, "{}", cluster.logs());
        assert_eq!(sh(dir, "cat n1/bound/file n1/memory/deep/file; test -d n1/same/bound"), "outside\nkept\n");
    }

    sh(dir, "umount n1/same");
    cluster.kill(&[1]);
    pulsar(&cluster, 1, &["start"]);
    until("the report", || pulsar(&cluster, 1, &["events"]).contains("n1/bound\" is gone"));

    sh(dir, "mount -t tmpfs none n1/memory");
    pulsar(&cluster, 1, &["stop", "--unmount"]);
    until("the anchor's end", || !sh(dir, "ls state/n1/data").contains("anchor"));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_name_may_also_be_a_directory() {
    let cluster = single();
    let (dir, _tree) = (cluster.dir(), Tree(cluster.dir().join("files")));
    sh(dir, "mkdir files; ln -s files dev; echo here > n1/file");
    // mount(8) passes the path that the name leads to, and `mount -a` does so again when the file system is mounted.
    let path = dir.join("files").canonicalize().expect("a directory");
    let mount = format!("'{}' --config state/n1/pulsar.toml mount '{1}' '{1}'", cluster.program().display(), path.display());
    assert_eq!(
        sh(dir, &format!("{mount} >&2; {mount} >&2; findmnt -no SOURCE --mountpoint files; cat dev/file; umount files")),
        "dev\nhere\n"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_helper_waits_for_a_starting_daemon() {
    let cluster = single();
    let (dir, state) = (cluster.dir(), cluster.dir().join("state/n1/data"));
    pulsar(&cluster, 1, &["stop", "--unmount"]);
    let mount = cluster.mount(1).display().to_string();
    refused(&cluster, 1, &["mount", "dev", &mount], "not running");
    // A pipe in place of this file holds the new daemon up.
    sh(&state, "mv disks.json saved; mkfifo disks.json");
    std::thread::scope(|scope| {
        scope.spawn(|| pulsar(&cluster, 1, &["start"]));
        until("the start", || state.join("pulsard.pid").exists());
        let line = format!("'{}' --config state/n1/pulsar.toml mount dev n1 > said", cluster.program().display());
        let mounting = scope.spawn(move || sh(dir, &line));
        until("the wait", || {
            mounting.is_finished() || fs::read_to_string(dir.join("said")).is_ok_and(|said| said.contains("waiting"))
        });
        sh(&state, "exec 3>disks.json; mv saved disks.json; cat disks.json >&3");
    });
    sh(dir, "mountpoint n1");
}
