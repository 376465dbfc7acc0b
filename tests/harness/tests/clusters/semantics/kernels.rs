//! Trials that run on this machine's kernel, and on Linux 6.1 and 6.12 in a virtual machine.

use harness::cluster::{Options, RealCluster, base, pulsar, run, sh};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub(crate) const LIMIT: Duration = Duration::from_secs(300);
/// A virtual machine ends by itself after this time.
const MACHINE_LIMIT: Duration = Duration::from_secs(3000);

pub(crate) fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

pub(crate) fn succeeds(mut command: Command, limit: Duration) {
    let dir = tempfile::tempdir_in(base()).expect("a directory");
    command.current_dir(dir.path());
    let output = run(command, limit).expect("the script ends");
    assert_eq!(output.code, 0, "{}{}", output.errors, output.text);
    print!("{}", output.text);
}

fn two_nodes() -> RealCluster {
    RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    })
}

pub(super) fn calls(cluster: &RealCluster, checks: &[&str]) {
    let mut command = Command::new(source("tests/kernel/calls.py"));
    command.args(cluster.mounts()).args(checks);
    succeeds(command, LIMIT);
}

/// Whether a daemon has purged the pages of a write. The first such purge starts a thread.
fn has_purged(cluster: &RealCluster) -> bool {
    cluster
        .daemons()
        .into_iter()
        .filter_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).ok())
        .flatten()
        .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok())
        .any(|name| name.trim() == "pulsar-pages")
}

/// Runs a script under a series of Linux, with further programs in its path.
fn emulate(series: &str, processors: usize, script: &str, programs: &[PathBuf]) {
    emulate_in("5G", series, processors, script, programs);
}

/// Like `emulate`, with this much memory. The guest's page cache takes all that it gets.
fn emulate_in(memory: &str, series: &str, processors: usize, script: &str, programs: &[PathBuf]) {
    let package = source(&format!("target/tools/linux-{series}.deb"));
    if !package.exists() && std::env::var_os("PULSAR_TEST_ALL").is_none() {
        return harness::skip(
            "the kernel is missing; 'tests/fetch.sh kernels target/tools' gets it",
        );
    }

    let mut machine = Command::new(source("tests/kernel/machine.sh"));
    machine
        .args([package, source(script), pulsar()])
        .args(programs)
        .env("NO_KVM", "1")
        .env("MEMORY", memory)
        .env("CPUS", processors.to_string())
        .env("LIMIT", MACHINE_LIMIT.as_secs().to_string());
    succeeds(machine, MACHINE_LIMIT + LIMIT);
}

fn programs_work_on(series: &str) {
    let programs = [
        env!("CARGO_BIN_EXE_coherence").into(),
        env!("CARGO_BIN_EXE_fsx2").into(),
        env!("CARGO_BIN_EXE_order").into(),
        source("tests/kernel/calls.py"),
        source("tests/kernel/events.py"),
        source("tests/kernel/inner_mounts.py"),
        source("tests/programs/sqlite.sh"),
    ];
    emulate(series, 1, "tests/kernel/programs.sh", &programs);
}

/// Runs a script under Linux 6.1, with a program and those of the kernel's NFS server and client.
fn emulate_with_nfs(processors: usize, script: &str, program: PathBuf) {
    let mut files = vec![program];
    match fs::read_dir(source("target/tools/nfs")) {
        Ok(packages) => files.extend(packages.map(|entry| entry.expect("a package").path())),
        Err(error) if std::env::var_os("PULSAR_TEST_ALL").is_some() => panic!("no NFS: {error}"),
        Err(_) => {
            return harness::skip("NFS is missing; 'tests/fetch.sh nfs target/tools' gets it");
        }
    }
    emulate("6.1", processors, script, &files);
}

/// semantics.md: "A mapping shows a write of its own node as soon as that call has ended."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn mappings_show_writes_of_their_node() {
    const CHECKS: [&str; 4] = [
        "own_writes",
        "write_after_store",
        "asynchronous_writes",
        "lmdb",
    ];
    let cluster = two_nodes();
    calls(&cluster, &CHECKS);

    // The daemon now purges the pages itself, as it does on older kernels.
    cluster.stop(&[1]);
    let mut start = Command::new(cluster.program());
    start
        .args(["dev", "start", "1", "--dir"])
        .arg(cluster.dir())
        .env("PULSAR_PURGE_WRITES", "1");
    succeeds(start, LIMIT);

    sh(&cluster.mount(1), "echo one >log; echo two >>log");
    assert!(!has_purged(&cluster), "a file without pages needs no purge");
    calls(&cluster, &CHECKS);
    assert!(has_purged(&cluster));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn workers_share_a_queue_of_directories() {
    calls(&two_nodes(), &["moved_directories"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn directories_move_on_after_a_restart() {
    let cluster = two_nodes();
    let near = cluster.mount(1);
    sh(&near, "mkdir -p new/job new/next work cached done");
    crate::common::pulsar(&cluster, 1, &["restart"]);
    sh(&cluster.mount(2), "mv new/job work; mv new/next cached");
    fs::rename(near.join("work/job"), near.join("done/job")).expect("the job moves on");

    // Only the retry of this rename looks the parent up, whose place the daemon doubts too.
    assert!(near.join("cached").exists());
    fs::rename(near.join("cached/next"), near.join("done/next")).expect("the next moves on");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn restarts_pass_waiting_locks_on() {
    let mut script = Command::new(source("tests/kernel/restart.sh"));
    script.arg(pulsar());
    succeeds(script, LIMIT);
}

/// Runs checks of `syncs.py`. The mount namespace keeps the mounts from getting SYNCFS.
fn syncs(checks: &[&str]) {
    let mut script = Command::new("unshare");
    script.args(["--mount", "--propagation", "slave"]);
    script.args([source("tests/kernel/syncs.py"), pulsar()]);
    script.args(checks);
    succeeds(script, LIMIT);
}

#[test]
#[ignore = "long: a further case"]
fn syncfs_waits_without_its_request() {
    syncs(&[
        "changes",
        "stores",
        "cached_pages",
        "frozen_daemon",
        "crowd",
    ]);
}

#[test]
#[ignore = "long: a further case"]
fn tripwires_follow_the_life_of_mounts() {
    syncs(&["restart", "stop", "unmount", "crash"]);
}

#[test]
#[ignore = "long: a further case"]
fn syncfs_gives_up_without_a_quorum() {
    syncs(&["lost_quorum", "stop_without_quorum"]);
}

fn directory_locks(checks: &[&str]) {
    let mut script = Command::new(source("tests/kernel/directory_locks.py"));
    script.arg(pulsar()).args(checks);
    succeeds(script, LIMIT);
}

#[test]
#[ignore = "long: a further case"]
fn directory_locks_exclude_other_nodes() {
    directory_locks(&["modes", "counter", "waiters", "listings"]);
}

#[test]
#[ignore = "long: a further case"]
fn directory_locks_outlive_their_daemon() {
    directory_locks(&["restarts", "crashes", "idle_opener", "stops", "overtaken"]);
}

#[test]
#[ignore = "long: a further case"]
fn proxies_outlast_stops_and_shortages() {
    directory_locks(&["stopped_waiter", "late_locker", "shortage"]);
}

#[test]
#[ignore = "long: a further case"]
fn lost_directory_locks_block_their_programs() {
    directory_locks(&["late_locker_with_right", "ended_mount", "killed_helper"]);
}

fn syncs_and_locks_work_on(series: &str) {
    let module = [source("tests/kernel/nodes.py")];
    emulate(series, 1, "tests/kernel/syncs.py", &module);
    emulate(series, 1, "tests/kernel/directory_locks.py", &module);
}

#[test]
#[ignore = "long: needs QEMU and an old kernel; alone, because it emulates three nodes"]
fn syncs_and_locks_on_linux_6_1() {
    syncs_and_locks_work_on("6.1");
}

#[test]
#[ignore = "long: needs QEMU and an old kernel; alone, because it emulates three nodes"]
fn syncs_and_locks_on_linux_6_12() {
    syncs_and_locks_work_on("6.12");
}

#[test]
#[ignore = "long: needs QEMU and an old kernel; alone, because it emulates two processors"]
fn an_old_kernel_keeps_open_files() {
    emulate("6.1", 2, "tests/kernel/restart.sh", &[]);
}

#[test]
#[ignore = "long: needs QEMU and an old kernel; alone, because delayed rounds do not count"]
fn programs_work_on_linux_6_1() {
    programs_work_on("6.1");
}

#[test]
#[ignore = "long: needs QEMU and an old kernel; alone, because delayed rounds do not count"]
fn programs_work_on_linux_6_12() {
    programs_work_on("6.12");
}

#[test]
#[ignore = "long: needs QEMU and an old kernel"]
fn nfs_replies_only_after_the_flush() {
    let program = source("tests/kernel/changes.py");
    emulate_with_nfs(1, "tests/kernel/nfs_crash.sh", program);
}

#[test]
#[ignore = "long: needs QEMU, an old kernel and the history"]
fn nfs_clients_notice_no_upgrade() {
    if let Some(previous) = crate::releases::upgrades::release("last") {
        emulate_with_nfs(1, "tests/kernel/nfs_upgrade.sh", previous.into());
    }
}

#[test]
#[ignore = "long: needs QEMU and an old kernel; alone, because it emulates three machines"]
fn nfs_clients_continue_after_a_failover() {
    let program = source("tests/kernel/changes.py");
    emulate_with_nfs(2, "tests/kernel/nfs.sh", program);
}

#[test]
#[ignore = "long: needs QEMU and an old kernel; alone, because it emulates three nodes"]
fn nfs_clients_keep_locks_in_shares() {
    emulate_in("2G", "6.1", 2, "tests/kernel/shares.sh", &[]);
}
