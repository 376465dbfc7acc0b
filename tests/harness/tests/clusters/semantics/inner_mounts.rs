//! Mounts inside a directory that moves past their kernel.

use super::kernels::{LIMIT, source, succeeds};
use crate::common::{mount_separately, pulsar};
use harness::cluster::{Options, RealCluster, sh};
use std::process::Command;

fn two_nodes() -> RealCluster {
    RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    })
}

/// Runs checks with the mounts inside `n1`, and the moves in the mount `there`.
fn check(cluster: &RealCluster, there: &str, checks: &[&str]) {
    let mut command = Command::new(source("tests/kernel/inner_mounts.py"));
    command.arg(cluster.mount(1)).arg(cluster.dir().join(there));
    command.args(checks);
    succeeds(command, LIMIT);
}

/// Runs a line in a namespace that has `n1/site` on `app`, and a volume on `app/uploads`.
fn keeps_volume(cluster: &RealCluster, line: &str) {
    let program = cluster.program().display();
    let line = format!(
        "dev() {{ '{program}' dev --dir . \"$@\" >/dev/null; }}
        mkdir -p app n2/site/uploads; mkfifo ready go
        unshare -m sh -ec 'mount --bind n1/site app; mount -t tmpfs none app/uploads
            touch app/uploads/mark; : >ready; : <go; test -e app/uploads/mark' & container=$!
        trap 'kill $container 2>/dev/null || :; rm ready go' EXIT
        : <ready; {line}; : >go; wait $container"
    );
    sh(cluster.dir(), &line);
}

/// semantics.md: "Mounts and working directories inside a directory move with it, in every mount
/// namespace."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn mounts_survive_moves_by_other_nodes() {
    check(&two_nodes(), "n2", &[]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn mounts_survive_moves_by_separate_mounts() {
    let cluster = two_nodes();
    sh(cluster.dir(), "mkdir second");
    mount_separately(&cluster);
    check(&cluster, "second", &["there_and_back", "exchanges"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn mounts_survive_moves_beside_events() {
    let cluster = two_nodes();
    pulsar(&cluster, 1, &["fs", "set", "dev", "events=on"]);
    keeps_volume(
        &cluster,
        "python3 -c \"import ctypes, os, time
libc = ctypes.CDLL(None); assert libc.inotify_add_watch(libc.inotify_init(), b'n1', 0xfc0) > 0
time.sleep(1)
for pause in [0, 0.01, 0.5]:
    for old, new in [('site', 'old'), ('old', 'site')]:
        os.rename('n2/' + old, 'n2/' + new); time.sleep(pause); assert not os.path.exists('n1/' + old)\"",
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn mounts_survive_moves_by_a_restore() {
    keeps_volume(
        &two_nodes(),
        "dev on 1 snapshot create dev before; mv n1/site n1/old; mkdir n1/site
        dev on 1 snapshot restore dev before --yes
        [ ! -e n1/old ]; [ n1/site -ef /proc/$container/cwd/app ]",
    );
}

/// The kernel still has the old name when the next daemon starts.
#[test]
#[ignore = "long: a further case"]
fn mounts_survive_moves_across_restarts() {
    let cluster = RealCluster::up(&Options::default());
    for line in [
        "mv n2/site n2/first; dev on 1 restart; mkdir n1/site",
        "dev crash 1; mv n2/site n2/second; dev start 1; [ ! -e n1/site ]",
    ] {
        keeps_volume(&cluster, line);
        cluster.wait_healthy();
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn mounts_survive_moves_when_read_only() {
    keeps_volume(
        &two_nodes(),
        "mount -i -o remount,ro n1; mv n2/site n2/old; [ ! -e n1/site ]",
    );
}
