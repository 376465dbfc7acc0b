//! `ETXTBSY` between nodes. The tests need root and /dev/fuse. `ci` runs them.

use crate::common::pulsar;
use harness::cluster::{Options, RealCluster};
use nix::libc::ETXTBSY;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

/// The paths of a copy of `sleep` on the first two nodes.
fn install(cluster: &RealCluster) -> [PathBuf; 2] {
    let paths = [1, 2].map(|node| cluster.mount(node).join("sleep"));
    fs::copy("/bin/sleep", &paths[1]).expect("a copy");
    paths
}

fn start(path: &Path) -> io::Result<Child> {
    Command::new(path).arg("300").spawn()
}

fn stop(mut program: Child) {
    assert_eq!(program.try_wait().expect("its state"), None);
    program.kill().expect("a signal");
    program.wait().expect("it ends");
}

fn open_to_write(path: &Path) -> io::Result<File> {
    File::options().write(true).open(path)
}

#[track_caller]
fn assert_busy(path: &Path) {
    let refused = open_to_write(path).expect_err("the program runs");
    assert_eq!(refused.raw_os_error(), Some(ETXTBSY));
    let truncated = nix::unistd::truncate(path, 0);
    assert_eq!(truncated, Err(nix::Error::ETXTBSY));
}

/// semantics.md: "Nobody can write to a program while it runs on any node, or run a file that is
/// open for writing."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn running_programs_cannot_be_overwritten() {
    let cluster = RealCluster::up(&Options::default());
    let [near, far] = install(&cluster);

    let program = start(&near).expect("it starts");
    assert_busy(&far);
    stop(program);

    let writer = open_to_write(&far).expect("the program has ended");
    let refused = start(&near).expect_err("the file is being written");
    assert_eq!(refused.raw_os_error(), Some(ETXTBSY));
    drop(writer);

    let program = start(&near).expect("it starts");
    let new = far.with_extension("new");
    fs::copy("/bin/sleep", &new).expect("a copy");
    fs::rename(new, &far).expect("a rename replaces it");
    open_to_write(&far).expect("nobody runs the new file");
    stop(program);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn programs_stay_protected_after_a_crash() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return;
    };
    let [near, far] = install(&cluster);
    let program = start(&near).expect("it starts");

    pulsar(&cluster, 1, &["restart"]);
    assert_busy(&far);
    cluster.verb("crash", &[1]);
    cluster.start(&[1]);
    cluster.wait_healthy();
    assert_busy(&far);

    stop(program);
    open_to_write(&far).expect("the program has ended");
}
