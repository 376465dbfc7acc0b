//! `ETXTBSY` between nodes. The tests need root and /dev/fuse. `ci` runs them.

use crate::common::{pulsar, soon};
use harness::cluster::{Options, RealCluster};
use nix::libc::{EIO, ETXTBSY, SIGBUS};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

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
#[ignore = "long: a further case"]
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

/// semantics.md: "A program whose file was overwritten never sees the new bytes."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn overwritten_programs_are_stopped_and_reported() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return;
    };
    let [near, far] = [1, 2].map(|node| cluster.mount(node).join("cat"));
    fs::copy("/bin/cat", &far).expect("a copy");
    let bystander = start(&install(&cluster)[0]).expect("it starts");
    pulsar(&cluster, 2, &["sync"]);
    let program = Command::new(&near).stdin(Stdio::piped()).spawn();
    let mut program = program.expect("it starts");

    cluster.verb("crash", &[1]);
    fs::copy("/bin/true", &far).expect("nobody answers for the first node");
    cluster.start(&[1]);
    let name = format!("process {}", program.id());
    soon("the loss names the program", || {
        pulsar(&cluster, 3, &["losses"]).contains(&name)
    });

    assert!(pulsar(&cluster, 3, &["losses"]).contains("crash"));

    // A reader would give the old program its pages.
    let refused = fs::read(&near).expect_err("the program still runs");
    assert_eq!(refused.raw_os_error(), Some(EIO));
    drop(program.stdin.take());
    assert_eq!(program.wait().expect("it ends").signal(), Some(SIGBUS));
    soon("the new program runs", || {
        Command::new(&near).status().is_ok_and(|end| end.success())
    });
    assert!(!pulsar(&cluster, 3, &["losses"]).contains("/sleep"));
    stop(bystander);
}

/// semantics.md: "If another node has started a file that was open for writing here, those
/// descriptors return `EIO`."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn returning_writers_spare_running_programs() {
    let cluster = RealCluster::up(&Options::default());
    let [near, far] = install(&cluster);
    pulsar(&cluster, 2, &["sync"]);
    // Each program that this test starts would close a copy of its own descriptor.
    let mut shell = Command::new("sh");
    shell.args(["-c", "exec 3>>\"$0\"; echo; read line; echo more >&3"]);
    shell
        .arg(&near)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut writer = shell.spawn().expect("a shell");
    let mut output = writer.stdout.take().expect("a pipe");
    io::Read::read_exact(&mut output, &mut [0]).expect("it has the file");

    cluster.verb("pause", &[1]);
    let program = start(&far).expect("it starts once the first node is dead");
    let input = writer.stdin.as_mut().expect("a pipe");
    cluster.verb("resume", &[1]);
    soon("the loss has its file", || {
        pulsar(&cluster, 3, &["losses"]).contains("sleep")
    });
    input.write_all(b"\n").expect("the shell waits");

    assert!(!writer.wait().expect("it ends").success());
    assert!(fs::read(&far).expect("a read") == fs::read("/bin/sleep").expect("a read"));
    stop(program);
}

/// A script's file is open to run for only a moment, and the kernel reports its close late.
#[test]
#[ignore = "long: a further case"]
fn rewritten_programs_are_no_loss() {
    let cluster = RealCluster::up(&Options::default());
    let script = "for n in $(seq 40); do for dir in n1 n1 n2; do \
                  printf '#!/bin/sh\\nexit 0 # %s' $n >$dir/job; chmod +x $dir/job; $dir/job; \
                  cp /bin/true $dir/tool; $dir/tool; done; done";
    harness::cluster::sh(cluster.dir(), &format!("set -e; {script}"));
    assert_eq!(pulsar(&cluster, 3, &["losses"]).trim(), "no losses");
}
