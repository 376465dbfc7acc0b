//! Several machines that shut down, by `pulsar shutdown` or each by itself.

use crate::common::*;
use crate::workloads::services::{add, owner_after};
use harness::cluster::{Options, RealCluster, sh};
use std::fs::{self, File};
use std::process::{Child, Command};

/// Stands in for systemd, which says that the machine shuts down once a file exists. It is stopping
/// a further unit while a second file exists.
const SYSTEMCTL: &str = r#"#!/bin/sh
if [ "$1" = list-jobs ]; then
    printf '1 pulsard.service stop running\n2 network.target  stop waiting\n'
    [ ! -e "$SHUTDOWN_SIGN.slow" ] || echo '3 saver.service   stop running'
    exit
fi
[ "$1" = is-system-running ] && [ -e "$SHUTDOWN_SIGN" ] && echo stopping
"#;
/// Saves its state a moment after the signal to end.
const SAVER: &str = "trap 'sleep 1; echo saved >state; exit' TERM; while :; do sleep 0.2; done";
const WAITS_FOR_N3: &str = "keeping its vote and its disks for the programs on n3";

fn log_of(cluster: &RealCluster, node: usize) -> String {
    let path = cluster
        .dir()
        .join(format!("state/n{node}/data/pulsard.log"));
    fs::read_to_string(path).expect("a log")
}

/// A node whose daemon believes that systemd runs it.
struct Machine<'a> {
    cluster: &'a RealCluster,
    node: usize,
    daemon: Child,
}

impl Machine<'_> {
    fn boot(cluster: &RealCluster, node: usize) -> Machine<'_> {
        let dir = cluster.dir();
        let log = dir.join(format!("state/n{node}/data/pulsard.log"));
        let search_path = std::env::var("PATH").expect("a search path");
        let daemon = Command::new(cluster.program())
            .args(["daemon", "--config"])
            .arg(cluster.config(node))
            .env("NOTIFY_SOCKET", dir.join("notify"))
            .env("PATH", format!("{}/bin:{search_path}", dir.display()))
            .env("SHUTDOWN_SIGN", dir.join(format!("down{node}")))
            .stderr(File::create(log).expect("a log"))
            .spawn()
            .expect("a daemon");
        Machine {
            cluster,
            node,
            daemon,
        }
    }

    /// Begins the shutdown. The programs still run.
    fn begin_shutdown(&self) {
        sh(self.cluster.dir(), &format!("touch down{}", self.node));
    }

    /// Continues to the point at which systemd stops the daemon.
    fn signal_daemon(&self) {
        self.begin_shutdown();
        sh(self.cluster.dir(), &format!("kill {}", self.daemon.id()));
    }

    #[track_caller]
    fn logs_soon(&self, text: &str) {
        soon(text, || log_of(self.cluster, self.node).contains(text));
    }

    fn is_off(&mut self) -> bool {
        let exit = self.daemon.try_wait().expect("a child");
        exit.inspect(|exit| assert!(exit.success())).is_some()
    }
}

/// Replaces the daemons of a cluster with those of machines.
fn boot_all(cluster: &RealCluster) -> [Machine<'_>; 3] {
    cluster.stop(&[1, 2, 3]);
    sh(cluster.dir(), "mkdir bin");
    fs::write(cluster.dir().join("script"), SYSTEMCTL).expect("a file");
    sh(cluster.dir(), "install script bin/systemctl");

    let machines = [1, 2, 3].map(|node| Machine::boot(cluster, node));
    cluster.wait_healthy();
    for mount in cluster.mounts() {
        soon("the mount", || mount.read_dir().is_ok());
    }
    machines
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn one_command_stops_the_whole_cluster() {
    let cluster = RealCluster::up(&Options::default());
    let options = format!("saver --on n3 --dir {}", cluster.mount(1).display());
    add(&cluster, &options, "sh", SAVER);
    let (_, term) = owner_after(&cluster, 1, "saver", 0);
    cluster.wait_healthy();
    let _hold = cluster.hold_write_behind(2);
    fs::write(cluster.mount(2).join("unsynced"), "kept").expect("a file");

    let said = pulsar(&cluster, 1, &["shutdown"]);
    assert_eq!(said.matches("the machine stays on").count(), 3, "{said}");
    soon("the end of all daemons", || cluster.daemons().is_empty());
    for node in 1..=3 {
        let log = log_of(&cluster, node);
        let (_, stop) = log.split_once("the cluster shuts down").expect("the order");
        assert!(!stop.contains("WARN"), "{stop}");
    }

    // The last epoch has all nodes, so any two of them have all data, and need no command.
    sh(cluster.dir(), "rm state/n?/control.run");
    cluster.start(&[1, 3]);
    let files = sh(&cluster.mount(1), "cat state unsynced");
    assert_eq!(files, "saved\nkept");
    owner_after(&cluster, 1, "saver", term);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn only_needed_machines_delay_their_shutdown() {
    let cluster = RealCluster::up(&Options::default());
    let [mut first, mut second, mut third] = boot_all(&cluster);

    // systemd stops the daemon beside a program, which saves its state.
    sh(cluster.dir(), "touch down1.slow");
    first.signal_daemon();
    soon("the wait of n1", || {
        first.is_off() || log_of(&cluster, 1).contains("while systemd stops saver.service")
    });
    sh(cluster.dir(), "echo saved >n1/state; rm down1.slow");
    soon("the end of n1", || first.is_off());
    assert_eq!(sh(&cluster.mount(2), "cat state"), "saved\n");
    assert!(!log_of(&cluster, 1).contains("keeping its vote"));

    second.signal_daemon();
    second.logs_soon(WAITS_FOR_N3);
    sh(&cluster.mount(3), "echo late >file; sync file");
    assert!(!second.is_off());

    third.signal_daemon();
    soon("the end of n2 and n3", || second.is_off() && third.is_off());
    cluster.start(&[1, 2, 3]);
    assert_eq!(sh(&cluster.mount(1), "cat file"), "late\n");
}

#[test]
#[ignore = "long: waits for a limit"]
fn the_wait_of_a_shutdown_ends() {
    let cluster = RealCluster::up(&Options::default());
    sh(
        cluster.dir(),
        "sed -i '1i shutdown_wait_s = 2' state/n1/pulsar.toml",
    );
    let [mut first, _second, third] = boot_all(&cluster);

    // The limit does not run while a slow machine is stopping its programs.
    third.begin_shutdown();
    first.signal_daemon();
    first.logs_soon("for the programs on n2, n3");
    sh(&cluster.mount(3), "sleep 5; echo late >file; sync file");
    assert!(!log_of(&cluster, 1).contains("stops now"));

    third.signal_daemon();
    first.logs_soon("for the programs on n2, and stops now");
    soon("the end of n1", || first.is_off());
    sh(&cluster.mount(2), "echo later >file; sync file");
}
