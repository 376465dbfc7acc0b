//! The parts of `tests/contract` that need the running program: the clusters that releases have
//! stored, and the exit codes. The tests need root and /dev/fuse. `ci` runs them.

use crate::common::{SOON, pulsar, refused, soon};
use crate::disks::thin::{carried, run_job};
use crate::releases::json_keys;
use cluster::config::MirrorInfo;
use harness::cluster::{Options, Output, RealCluster, run, sh};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The stopped cluster that `tests/contract/clusters/write.sh` has stored for a release.
pub(super) fn unpack(release: &str) -> RealCluster {
    let archive = contract::root().join(release).join("cluster.tar.xz");
    let unpacker = contract::root().join("clusters/unpack.py");
    let program = fs::canonicalize(harness::cluster::pulsar()).expect("the program exists");
    RealCluster::stopped(3, |dir| {
        let script = format!(
            r#"'{}' '{}'
            grep -rlIZ @DIR@ state --exclude='*.img' | xargs -0 sed -i "s|@DIR@|$PWD|g"
            mkdir -p bin copy media n1 n2 n3; ln -s '{}' bin/pulsar"#,
            unpacker.display(),
            archive.display(),
            program.display()
        );
        sh(dir, &script);
    })
}

fn start(cluster: &RealCluster) {
    // The daemons look for the stand-in for ssh in their `PATH`.
    sh(cluster.dir(), "PATH=$PWD/bin:$PATH pulsar dev up --dir .");
}

fn open(release: &str) -> RealCluster {
    let cluster = unpack(release);
    start(&cluster);
    cluster
}

/// Checks that the cluster shows the files, snapshots, quotas, services, keys and volumes that the
/// release has listed.
pub(super) fn compare_listing(cluster: &RealCluster, release: &str) {
    let root = contract::root();
    let expected = sh(root, &format!("gzip -dc {release}/cluster.listing.gz"));
    let found = sh(
        root,
        &format!("clusters/list.sh '{}'", cluster.dir().display()),
    );
    assert!(expected.contains("== store"), "the listing is whole");

    let mut part = "";
    for (expected, found) in expected.lines().zip(found.lines()) {
        if expected.starts_with("==") {
            part = expected;
        }
        // Since 1.0, nobody may open a device in a snapshot.
        let expected = match expected.strip_prefix("c 644 ") {
            Some(rest) if part.starts_with("== snapshot ") => format!("c 0 {rest}"),
            _ => expected.to_owned(),
        };
        assert_eq!(found, expected, "below {part}");
    }
    assert_eq!(found.lines().count(), expected.lines().count());
}

/// Checks that the stored rules still act, and that the cluster takes new work.
fn use_cluster(cluster: &RealCluster) {
    let mount = cluster.mount(2);
    let refusal = |name: &str| fs::write(mount.join(name), "new").unwrap_err().kind();
    assert_eq!(refusal("immutable"), ErrorKind::PermissionDenied);
    assert_eq!(
        refusal(".snapshots/first/new"),
        ErrorKind::ReadOnlyFilesystem
    );
    let said = sh(
        &mount,
        "LC_ALL=C fallocate -l 8M limited/large 2>&1 || true",
    );
    assert!(said.contains("quota exceeded"), "{said}");

    // The archive has no logs, so the service has printed this since the start.
    soon("the service has its command and its variable", || {
        let logs = cluster.pulsar(1, &["ha", "logs", "greeter"]);
        logs.is_ok_and(|logs| logs.text.contains("hello from greeter"))
    });

    // The older snapshot shares blocks with the deleted one and with the file.
    let old = mount.join(".snapshots/first/files/large");
    let before = fs::read(&old).expect("the snapshot has the file");
    fs::write(mount.join("files/large"), "new").expect("the file is writable");
    pulsar(cluster, 1, &["snapshot", "delete", "dev", "second"]);
    assert!(fs::read(&old).expect("the snapshot has the file") == before);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_cluster_of_0_2_opens() {
    let cluster = open("0.2.0");
    cluster.wait_healthy();
    compare_listing(&cluster, "0.2.0");
    cluster.fsck(1);
    use_cluster(&cluster);
    cluster.fsck(3);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_cluster_of_1_0_opens() {
    let cluster = open("1.0.0-rc.1");
    cluster.wait_healthy();
    compare_listing(&cluster, "1.0.0-rc.1");
    cluster.fsck(1);
    use_cluster(&cluster);
    use_hold_and_replica(&cluster);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_cluster_with_fronts_opens() {
    let cluster = open("1.0.0-rc.2");
    cluster.wait_healthy();
    compare_listing(&cluster, "1.0.0-rc.2");
    json_keys::check_running(&cluster);
    cluster.fsck(1);
    use_cluster(&cluster);
    use_hold_and_replica(&cluster);

    assert!(pulsar(&cluster, 2, &["timings"]).contains("patient"));
    assert!(pulsar(&cluster, 2, &["priority"]).contains("programs"));
    assert!(pulsar(&cluster, 2, &["disk", "list"]).contains("front.img"));

    pulsar(&cluster, 1, &["volume", "undelete", "gone"]);
    let volume = pulsar(&cluster, 1, &["volume", "path", "gone"]);
    assert_eq!(sh(Path::new(volume.trim()), "cat rows"), "back\n");

    sh(cluster.dir(), "cp -r media/album media/second");
    pulsar(&cluster, 1, &["fsck", "media"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_cluster_with_events_opens() {
    let cluster = open("1.0.0-rc.3");
    cluster.wait_healthy();
    compare_listing(&cluster, "1.0.0-rc.3");
    cluster.fsck(1);
    use_cluster(&cluster);

    cluster.wait_status(1, "a mount raises events", SOON, |status| {
        let mut mounts = status["mounts"].as_array().into_iter().flatten();
        mounts.any(|mount| mount["events"].is_object())
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_cluster_with_scoped_snapshots_opens() {
    let cluster = open("1.0.0-rc.4");
    cluster.wait_healthy();
    compare_listing(&cluster, "1.0.0-rc.4");
    cluster.fsck(1);
    use_cluster(&cluster);

    assert!(pulsar(&cluster, 2, &["heal"]).contains("8 h"));
    assert!(pulsar(&cluster, 2, &["alert", "list"]).contains("fs_filling"));
    assert!(pulsar(&cluster, 2, &["snapshot", "schedule", "dev"]).contains("/project"));

    let restore = ["snapshot", "restore", "dev", "part", "--yes"];
    pulsar(&cluster, 1, &restore);
    let files = sh(&cluster.mount(3), "cat project/changed project/moved moved");
    assert_eq!(files, "old\nleft\nleft\n");
    cluster.fsck(3);
    trim_on_old_disks(&cluster);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_cluster_with_scattered_copies_opens() {
    let cluster = unpack("1.0.0-rc.5");
    let mirrors = carried(&cluster.disk(3)).mirrors;
    let is_scattered = |mirror: &MirrorInfo| {
        let mut copies = mirror.members.iter();
        copies.all(|copy| copy.map.pieces(0..mirror.blocks).count() > 1)
    };
    assert!(mirrors.values().any(is_scattered), "{mirrors:?}");
    assert!(mirrors.values().any(MirrorInfo::is_thin), "{mirrors:?}");

    start(&cluster);
    cluster.wait_healthy();
    compare_listing(&cluster, "1.0.0-rc.5");
    use_cluster(&cluster);
    let list = pulsar(&cluster, 2, &["fs", "list"]);
    assert!(list.contains("always") && list.contains("shared"), "{list}");

    run_job(&cluster, "thin", "later", 6);
    sh(cluster.dir(), "diff -r model thin/keep");
    pulsar(&cluster, 2, &["fsck", "thin"]);
    cluster.fsck(3);
}

/// The stored disks must grow first, because each of their mirrors is only one region.
fn trim_on_old_disks(cluster: &RealCluster) {
    sh(cluster.dir(), "truncate -s 9G state/n[23]/disk.img");
    for node in [2, 3] {
        pulsar(cluster, node, &["disk", "grow", &format!("d{node}")]);
    }
    run_job(cluster, "media", "first", 24);
    pulsar(cluster, 1, &["fs", "trim", "media"]);
    let mirrors = carried(&cluster.disk(3)).mirrors;
    assert!(mirrors.values().any(|one| one.is_thin()), "{mirrors:?}");

    run_job(cluster, "media", "second", 6);
    pulsar(cluster, 2, &["fsck", "media"]);
    sh(
        cluster.dir(),
        "diff -r model media/keep; seq 9000 | cmp - media/album/track",
    );
}

fn use_hold_and_replica(cluster: &RealCluster) {
    refused(cluster, 1, &["snapshot", "delete", "dev", "first"], "audit");

    // No run could reach the replica so far. The next one builds on the last stored run.
    let stand_in = contract::root().join("clusters/second-site.sh");
    symlink(stand_in, cluster.dir().join("bin/second-site")).expect("a link");
    soon("a run succeeds", || {
        let run = cluster.pulsar(1, &["replicate", "run", "dev"]);
        run.is_ok_and(|run| run.code == 0)
    });
    sh(cluster.dir(), "diff -r -x .pulsar-receive n1/sent copy");
    let refusal = fs::write(cluster.dir().join("copy/kept"), "new").unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::ReadOnlyFilesystem);

    for name in ["dev", "copy", "pulsar.volumes"] {
        pulsar(cluster, 1, &["fsck", name]);
    }
}

/// Runs a command line on n1. Its first word names the program.
pub(crate) fn run_line(cluster: &RealCluster, line: &str) -> Output {
    let mut words = line.split(' ');
    let mut command = Command::new(cluster.program());
    command
        .arg0(words.next().expect("a program"))
        .args(words)
        .env("PULSAR_CONFIG", cluster.config(1))
        .current_dir(cluster.dir());
    run(command, Duration::from_secs(120)).expect("the program runs")
}

/// Describes how each command line ends.
fn exit_codes(cluster: &RealCluster, when: &str, lines: &[&str]) -> Vec<String> {
    let mut facts = Vec::new();
    for line in lines {
        let output = run_line(cluster, line);
        facts.push(format!("{when}: '{line}' exits with {}", output.code));
    }
    facts
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn exit_codes_stay() {
    let cluster = RealCluster::up(&Options::default());
    pulsar(
        &cluster,
        1,
        &["ha", "add", "idle", "--", "sleep", "infinity"],
    );
    pulsar(&cluster, 1, &["ha", "stop", "idle"]);
    cluster.wait_healthy();
    cluster.wait_status(1, "no problem", SOON, |status| {
        status["problems"] == serde_json::json!([])
    });

    let lines = [
        "pulsar --help",
        "pulsar --unknown",
        "pulsar status -x",
        "pulsar snapshot list absent",
        "pulsar ha status -x",
        "pulsar ha status idle -x",
        "pulsar fsck dev",
        "pulsar fsck absent",
        "pulsard --unknown",
        "mkfs.pulsarfs --unknown",
        "mkfs.pulsarfs dev",
        "mount.pulsarfs --unknown",
        "mount.pulsarfs dev n1 -o unknown",
        "mount.pulsarfs dev absent",
        "fsck.pulsarfs --unknown",
    ];
    let mut facts = exit_codes(&cluster, "all is well", &lines);

    cluster.stop(&[3]);
    cluster.wait_status(1, "n3 is down", SOON, |status| {
        status["nodes"][2]["up"] == false && status["writes_accepted"]["level"] == "ok"
    });
    let lines = ["pulsar status", "pulsar status -x"];
    facts.extend(exit_codes(&cluster, "another node is down", &lines));

    cluster.dev(&["down", "--keep"]);
    let lines = [
        "pulsar status",
        "pulsar status -x",
        "pulsar ha status -x",
        "pulsar fsck dev",
        "mount.pulsarfs dev n1",
        "fsck.pulsarfs -n absent",
        "fsck.pulsarfs -n state/n1/disk.img state/n2/disk.img state/n3/disk.img",
    ];
    facts.extend(exit_codes(&cluster, "all nodes are down", &lines));
    contract::check("exit-codes", facts);
    json_keys::check_stopped(&cluster);
}
