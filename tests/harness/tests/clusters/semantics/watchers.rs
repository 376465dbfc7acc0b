//! Programs that watch with `inotify` hear of the changes of other nodes. The checks are in
//! `tests/kernel/events.py`, so that they also run under other kernels.

use crate::semantics::kernels::{LIMIT, source, succeeds};
use harness::cluster::{Options, RealCluster, pulsar};
use std::process::Command;

fn check(nodes: usize, checks: &[&str]) {
    let cluster = RealCluster::up(&Options {
        nodes,
        ..Options::default()
    });
    let mut command = Command::new(source("tests/kernel/events.py"));
    command.arg(cluster.program()).arg(cluster.dir());
    command.args(checks);
    succeeds(command, LIMIT);
    cluster.fsck(1);
}

/// semantics.md: "One node's events keep their order, except for the merged ones below."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn other_nodes_get_the_same_events() {
    let checks = [
        "scenes",
        "exchanges",
        "random_changes",
        "saves",
        "last_write",
        "last_close",
    ];
    check(2, &checks);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_busy_name_loses_no_rename() {
    check(2, &["busy_name"]);
}

/// Such a daemon cannot see all working directories. The cluster ends with the namespaces.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn daemons_in_containers_raise_whole_renames() {
    let script = r#""$0" dev --dir cluster up --nodes 2 --copies 2; "$1" "$0" cluster scenes"#;
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
    command.args(["--propagation", "slave", "sh", "-ec"]);
    command.arg(format!("ip link set lo up; {script}"));
    command.arg(pulsar()).arg(source("tests/kernel/events.py"));
    succeeds(command, LIMIT);
}

#[test]
#[ignore = "long: a further case"]
fn an_idle_node_disturbs_no_consumer() {
    check(3, &["idle_restart", "idle_crash"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn late_events_of_a_log_merge() {
    check(2, &["busy_log", "marker"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_notes_late_events() {
    check(2, &["delay"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn binds_and_volumes_get_events() {
    check(2, &["read_only", "other_mounts", "volumes"]);
}

/// semantics.md: "A crash can undo a change after its event."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn false_events_get_corrected() {
    check(
        3,
        &[
            "planned_restart",
            "killed_echo",
            "races",
            "writer_returns",
            "writer_crashes",
            "uploads",
            "writer_restarts",
        ],
    );
}

#[test]
#[ignore = "long: a further case"]
fn a_busy_log_blocks_no_correction() {
    check(3, &["busy_repair"]);
}

#[test]
#[ignore = "long: a further case"]
fn corrections_block_no_new_event() {
    check(3, &["long_repair"]);
}

#[test]
#[ignore = "long: a further case"]
fn no_echo_mistakes_an_inode() {
    check(3, &["reused_number", "snapshots", "removed_pipe"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn reused_numbers_misdirect_no_event() {
    check(3, &["write_before_reuse"]);
}

#[test]
#[ignore = "long: a further case"]
fn a_fast_clock_costs_no_event() {
    check(3, &["fast_clock"]);
}

#[test]
#[ignore = "long: a further case"]
fn no_write_hides_a_move() {
    check(3, &["hidden_moves"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn an_absent_watcher_catches_up() {
    check(
        3,
        &[
            "short_absence",
            "watcher_returns",
            "overrun",
            "unseen_write",
        ],
    );
}

#[test]
#[ignore = "long: makes 4,000 changes"]
fn thousands_of_watches_miss_nothing() {
    check(3, &["many_watches"]);
}

#[test]
#[ignore = "long: boots three machines"]
fn path_units_hear_of_other_nodes() {
    use crate::workloads::long_systemd::{SYSTEMD, script};
    script("long_path_units.sh", &[], &[SYSTEMD], LIMIT);
}
