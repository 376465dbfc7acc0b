//! What a program and a package refuse to take over from releases before the last one.

use super::upgrades::{THIRD_CANDIDATE, release, running};
use crate::common::*;
use crate::workloads::services::{add, on, owner_after};
use harness::cluster::{Options, RealCluster, sh};
use std::path::Path;

const BOTH_WAYS: &str = "Either upgrade each node to 1.0.0-rc.4 first. Or upgrade with all nodes";
const OLD_SERVICE: &str = "service a: move it";

fn install(installed: &Path, program: &str) {
    sh(installed, &format!("rm pulsar; cp '{program}' pulsar"));
}

/// Runs a line as on n1's machine, where `/usr/sbin/pulsar` is the program in `installed`. Returns
/// its output, and its exit code as the last line. No change outlasts the line.
fn on_machine(cluster: &RealCluster, installed: &Path, line: &str) -> String {
    let dir = tempfile::tempdir().expect("a directory");
    let packaging = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging");
    let config = cluster.config(1).display().to_string();
    let installed = installed.display();
    let machine = format!(
        "cat {packaging}/steps.sh {packaging}/debian/preinst >preinst
         mkdir -p etc/pulsar sbin; cp '{config}' etc/pulsar; ln -s '{installed}/pulsar' sbin
         mount -n --bind sbin /usr/sbin; mount -n --bind etc /etc
         mount -n -t tmpfs none /usr/share; mount -n --bind /usr/bin /usr/bin
         mount -n -o remount,bind,ro /usr/bin
         code=0; {line} 2>&1 || code=$?; echo $code"
    );
    std::fs::write(dir.path().join("machine"), machine).expect("a script");
    sh(dir.path(), "unshare -m --propagation slave sh -e machine")
}

/// Checks that the package, `pulsar install` and `pulsar restart` all refuse on n1, which runs the
/// program `old`.
#[track_caller]
fn assert_all_refuse(cluster: &RealCluster, installed: &Path, old: &str, why: &str) {
    let today = cluster.program().display().to_string();
    for line in ["sh preinst upgrade", &format!("'{today}' install")] {
        let said = on_machine(cluster, installed, line);
        assert!(said.contains(why) && said.ends_with("\n1\n"), "{said}");
    }

    let daemons = cluster.daemons();
    install(installed, &today);
    refused(cluster, 1, &["restart"], why);
    refused(cluster, 1, &["restart"], "put the previous one back");
    assert_eq!(cluster.daemons(), daemons);
    install(installed, old);
    write_synced(&cluster.mount(1).join("file"), b"still served");
}

/// Uses the installed program, because today's commands need not work with an older daemon.
fn run_installed(cluster: &RealCluster, installed: &Path, node: usize, line: &str) {
    let config = cluster.config(node).display().to_string();
    sh(installed, &format!("./pulsar --config '{config}' {line}"));
}

#[test]
#[ignore = "long: builds an old release"]
fn older_daemons_and_supervisors_are_refused() {
    let (Some(older), Some(last)) = (release(THIRD_CANDIDATE), release("last")) else {
        return;
    };
    let (installed, cluster) = running(&older);
    let installed = installed.path();
    let run = |node, line| run_installed(&cluster, installed, node, line);
    run(1, "allow root");
    run(1, "ha add a --user root -- /bin/sleep 9999");
    let (_, term) = owner_after(&cluster, 1, "a", 0);
    assert_all_refuse(&cluster, installed, &older, BOTH_WAYS);

    // The other nodes keep the cluster below the last release's level.
    install(installed, &last);
    run(1, "restart");
    assert_all_refuse(&cluster, installed, &last, BOTH_WAYS);

    run(2, "restart");
    run(3, "restart");
    cluster.wait_status(1, "level 14", SOON, |status| status["healing"].is_object());
    assert_all_refuse(&cluster, installed, &last, OLD_SERVICE);

    run(1, "ha stop a");
    run(1, "ha start a");
    let (_, term) = owner_after(&cluster, 1, "a", term);
    assert_eq!(on_machine(&cluster, installed, "sh preinst upgrade"), "0\n");
    install(installed, &cluster.program().display().to_string());
    pulsar(&cluster, 1, &["restart"]);
    assert_eq!(owner_after(&cluster, 1, "a", 0), (1, term));
}

/// `systemctl restart` asks no command, so the daemon itself can meet such a supervisor.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_daemon_replaces_an_older_supervisor() {
    let cluster = RealCluster::up(&Options::default());
    on(&cluster, 1, "allow root");
    add(&cluster, "a --user root", "/bin/sh", "exec sleep 9999");
    let (_, term) = owner_after(&cluster, 1, "a", 0);
    sh(
        cluster.dir(),
        r#"sed -i 's/,"uses_permits":true//' $(find state/n1 -path '*.keepers/a.json')"#,
    );

    pulsar(&cluster, 1, &["restart"]);
    owner_after(&cluster, 1, "a", term);
    let events = pulsar(&cluster, 1, &["events"]);
    assert!(events.contains("service a restarts, because"), "{events}");
}
