//! Removed files that a kernel still holds, although no program has them open.

use crate::common::{pulsar, soon};
use harness::cluster::{Options, RealCluster, sh};
use nix::libc;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Holds a file as a bind mount does.
fn hold(path: &Path) -> File {
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_PATH);
    options.open(path).expect("it can be held")
}

fn read_held(held: &File) -> io::Result<String> {
    fs::read_to_string(format!("/proc/self/fd/{}", held.as_raw_fd()))
}

/// Makes a directory with a quota of 1 MiB on the first node.
fn limited(cluster: &RealCluster) -> PathBuf {
    let dir = cluster.mount(1).join("app");
    fs::create_dir(&dir).expect("a directory");
    let path = dir.to_str().expect("a path");
    pulsar(cluster, 1, &["quota", "set", path, "--size", "1M"]);
    dir
}

fn free_blocks(dir: &Path) -> String {
    sh(dir, "stat -f -c %f .")
}

/// docker.md: "After an edit on its own node, the container keeps the old text, as on ext4."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn bound_files_survive_edits_on_their_node() {
    let cluster = RealCluster::up(&Options::default());
    let dir = limited(&cluster);
    sh(&dir, "seq 3000 >in_snapshot");
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "before"]);
    sh(&dir, "seq 3000 | tee replaced >removed");
    let free = free_blocks(&dir);

    // A write beyond the quota makes the node free all that it can.
    let edits = "
        for f in *; do touch ../../$f; mount --bind $f ../../$f; done
        sed -i s/1/2/ replaced
        for f in removed in_snapshot; do rm $f; cp replaced $f; done
        fallocate -l 2M filler || rm filler
        cat ../../replaced ../../removed ../../in_snapshot";
    let in_container = format!("unshare --mount --propagation slave sh -ec '{edits}'");
    assert_eq!(sh(&dir, &in_container), sh(&dir, "seq 3000").repeat(3));

    soon("the old files give up their quota", || {
        free_blocks(&dir) == free
    });
    sh(
        &dir,
        "seq 3000 | cmp - ../.snapshots/before/app/in_snapshot",
    );
    cluster.fsck(2);
}

#[test]
#[ignore = "long: a further case"]
fn held_files_outlive_their_daemon() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return;
    };
    let here = cluster.mount(1);
    let names = ["replaced", "removed", "dropped"];
    sh(&here, "echo old | tee replaced removed >dropped");
    let handles = names.map(|name| harness::sys::handle(&here.join(name)).expect("a handle"));
    let [replaced, removed, dropped] = names.map(|name| hold(&here.join(name)));
    sh(&here, "sed -i s/old/new/ replaced; rm removed dropped");

    let check = || {
        pulsar(&cluster, 2, &["gc", "start"]);
        for held in [&replaced, &removed] {
            assert_eq!(read_held(held).expect("the old file"), "old\n");
        }
    };
    pulsar(&cluster, 1, &["restart"]);
    check();

    // No daemon gets the kernel's FORGET of the third file.
    cluster.verb("crash", &[1]);
    drop(dropped);
    cluster.start(&[1]);
    check();

    drop((replaced, removed));
    let there = cluster.mount(2);
    let root = File::open(&there).expect("the root");
    for handle in &handles {
        soon("the old file is freed", || {
            let opened = harness::sys::open_handle(&root, handle);
            opened.is_err_and(|error| error.raw_os_error() == Some(libc::ESTALE))
        });
    }
    assert_eq!(sh(&there, "ls"), "replaced\n");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn unheld_files_free_their_quota_at_once() {
    let cluster = RealCluster::up(&Options::default());
    let dir = limited(&cluster);
    let contents = vec![1; 700 << 10];
    let fill = || fs::write(dir.join("old"), &contents).expect("the quota has space");
    for _ in 0..20 {
        fill();
        fs::remove_file(dir.join("old")).expect("the removal succeeds");
    }

    // The first node's kernel keeps the outdated name, and with it the inode.
    fs::write(dir.join("outdated"), &contents).expect("a file");
    sh(&cluster.mount(2), "mv app/outdated app/moved");
    fs::remove_file(dir.join("moved")).expect("the removal succeeds");
    fill();
}
