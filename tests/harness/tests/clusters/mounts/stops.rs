//! Programs and sandboxes that outlive their daemon, when their open files cannot.

use harness::cluster::{Options, RealCluster, sh};
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Stops a daemon, and kills its descriptor keepers. The next daemon must replace the mounts.
pub(crate) fn stop_and_end_connections(cluster: &RealCluster, node: usize) {
    cluster.stop(&[node]);
    let line = format!("kill -9 $(ls state/n{node}/control.holders | sed -n 's/-[0-9]*$//p')");
    sh(cluster.dir(), &line);
}

/// Runs a function of `stops.sh` on a new cluster.
fn run(function: &str) {
    let cluster = RealCluster::up(&Options::default());
    let program = cluster.program().display();
    let script = format!(
        "PULSAR='{program}'\n{}\n{function}",
        include_str!("stops.sh")
    );
    std::fs::write(cluster.dir().join("state/stops.sh"), script).expect("a file");
    sh(cluster.dir(), "bash -eu state/stops.sh");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_stop_blocks_who_loses_a_lock() {
    run("lose_a_lock stop");
}

/// Each kernel before Linux 6.9 takes this path.
#[test]
#[ignore = "long: a further case"]
fn crashes_without_a_wait_block_programs() {
    run("sed -i '1i hold_s = 0' state/n1/pulsar.toml; on 1 restart; lose_a_lock crash");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn losses_outlive_the_descriptor_keeper() {
    run("lose_a_lock kill_unit");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn an_abort_blocks_who_loses_a_lock() {
    run("abort_under_a_lock");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn open_files_end_with_a_stop() {
    run("end_open_files");
}

#[test]
#[ignore = "long: a further case"]
fn no_start_opens_a_sandbox() {
    run("keep_sandboxes");
}

#[test]
#[ignore = "long: a further case"]
fn one_unmount_removes_a_restored_mount() {
    run("unmount_beside_a_sandbox");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_start_unmounts_another_file_system() {
    run("cover_with_another_file_system");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn dev_down_ends_a_starting_driver() {
    run("end_a_starting_driver");
}

#[test]
#[ignore = "long: a further case"]
fn the_driver_restarts_containers_after_a_stop() {
    run("restart_containers");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_successor_shares_an_old_mapping() {
    run("keep_an_old_mapping");
}

#[test]
#[ignore = "long: a further case"]
fn a_late_mapping_changes_no_file() {
    run("map_late");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_dropped_cover_opens_no_sandbox() {
    run("drop_a_cover");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_full_runtime_directory_raises_no_loss() {
    run("fill_the_state_file");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_omits_removed_mounts_and_empty_directories() {
    run("remove_a_stopped_mount");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_stop_asks_systemd_for_time() {
    let cluster = RealCluster::up(&Options::default());
    stop_and_end_connections(&cluster, 1);
    let path = cluster.dir().join("state/notify");
    let systemd = UnixDatagram::bind(&path).expect("a socket");
    systemd
        .set_read_timeout(Some(Duration::from_secs(60)))
        .expect("a timeout");
    let hears = |text: &str| {
        let mut message = [0; 512];
        // The watchdog's pings never let the timeout expire.
        (0..30).any(|_| {
            let length = systemd.recv(&mut message).expect("a message");
            message[..length].starts_with(text.as_bytes())
        })
    };

    let mut daemon = Command::new(cluster.program())
        .args(["daemon", "--config"])
        .arg(cluster.config(1))
        .env("NOTIFY_SOCKET", &path)
        .stderr(Stdio::null())
        .spawn()
        .expect("a daemon");
    assert!(hears("READY=1"));
    cluster.wait_healthy();
    sh(cluster.dir(), &format!("kill {}", daemon.id()));
    assert!(hears("EXTEND_TIMEOUT_USEC=300000000"));
    assert!(daemon.wait().expect("an exit").success());
}
