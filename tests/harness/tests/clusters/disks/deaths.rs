//! Devices vanish, shrink and hang below real daemons. `tests/kernel/pulls.sh` pulls real ones.

use crate::common::{Load, SOON, check, pulsar, soon};
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, sh};
use serde_json::Value;
use std::path::Path;
use tempfile::TempDir;

/// An empty device that fails on demand. Drop it after the cluster.
struct Faulty {
    disk: BadDisk,
    path: String,
    _dir: TempDir,
}

impl Faulty {
    fn new(size: &str) -> Faulty {
        let dir = tempfile::tempdir_in(harness::cluster::base()).expect("a directory");
        sh(dir.path(), &format!("truncate -s {size} image"));
        let disk = BadDisk::serve(&dir.path().join("image"));
        Faulty {
            path: disk.image().display().to_string(),
            disk,
            _dir: dir,
        }
    }

    /// Whether any process has the device open.
    fn is_open(&self) -> bool {
        let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
        let processes = entries(Path::new("/proc"));
        let mut descriptors = processes.flat_map(|process| entries(&process.path().join("fd")));
        descriptors.any(|fd| {
            fd.path()
                .read_link()
                .is_ok_and(|to| to == self.disk.image())
        })
    }
}

/// Each write meets d2, and added disks stay idle.
fn three_copies() -> RealCluster {
    let cluster = RealCluster::up(&Options {
        disk_size: "300M",
        copies: 3,
        reserve: true,
        ..Options::default()
    });
    pulsar(&cluster, 1, &["balance", "stop"]);
    cluster
}

#[track_caller]
fn on_second(cluster: &RealCluster, line: &str) -> String {
    pulsar(cluster, 2, &Vec::from_iter(line.split(' ')))
}

fn has_problem(status: &Value, code: &str, text: &str) -> bool {
    let mut problems = status["problems"].as_array().into_iter().flatten();
    problems.any(|one| one["code"] == code && one["what"].to_string().contains(text))
}

#[track_caller]
fn wait_for_problem(cluster: &RealCluster, code: &str, text: &str) {
    cluster.wait_status(1, code, SOON, |status| {
        assert!(!has_problem(status, "no_room", ""), "it counts as full");
        has_problem(status, code, text)
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn vanished_devices_have_failed() {
    let [whole, back, ssd] = ["100M"; 3].map(Faulty::new);
    let cluster = three_copies();
    on_second(&cluster, &format!("disk front d2 {} --sparse", ssd.path));
    on_second(&cluster, &format!("disk add {} --sparse", whole.path));
    let fast = format!("--fast {}", ssd.path);
    on_second(&cluster, &format!("disk add {} --sparse {fast}", back.path));

    whole.disk.order("vanish");
    back.disk.order("vanish");
    wait_for_problem(&cluster, "disk_faulted", "d4");
    wait_for_problem(&cluster, "disk_faulted", "d5");
    let events = on_second(&cluster, "events");
    assert!(events.contains("it has 0 bytes, but needs"), "{events}");
    soon("both are closed", || !whole.is_open() && !back.is_open());
    assert!(ssd.is_open(), "the SSD still serves another disk");

    let load = Load::start(cluster.mount(1).join("load"));
    ssd.disk.order("vanish");
    wait_for_problem(&cluster, "ssd_failed", "d2");
    let files = load.stop();
    soon("the SSD is closed", || !ssd.is_open());

    for device in [&whole, &back, &ssd] {
        device.disk.order("well");
    }
    on_second(&cluster, "restart");
    cluster.wait_healthy();
    check(cluster.mount(2).join("load"), files);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_dead_disk_asks_for_no_space() {
    let thin = Faulty::new("100M");
    let cluster = three_copies();
    on_second(&cluster, &format!("disk add {} --sparse", thin.path));

    // Each disk stores the new configuration.
    thin.disk.order("write ENOSPC");
    cluster.kill(&[3]);
    let is_full = |status: &Value| has_problem(status, "no_room", "");
    cluster.wait_status(1, "the disk is full", SOON, is_full);

    thin.disk.order("vanish");
    cluster.wait_status(1, "it has only failed", SOON, |status| {
        has_problem(status, "disk_faulted", "d4") && !is_full(status)
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_short_ssd_names_its_size() {
    let cluster = three_copies();
    let ssd = cluster.dir().join("ssd").display().to_string();
    on_second(&cluster, &format!("disk front d2 {ssd}:100M --sparse"));

    // No front uses this part.
    sh(cluster.dir(), "truncate -s 60M ssd");
    sh(&cluster.mount(2), "seq 1000 >numbers; sync numbers");
    assert!(!on_second(&cluster, "events").contains("failed"));

    cluster.stop(&[2]);
    sh(cluster.dir(), "cp ssd whole && truncate -s 19M ssd");
    cluster.start(&[2]);
    wait_for_problem(&cluster, "ssd_failed", "d2");
    let status = on_second(&cluster, "status --json");
    let (_, rest) = status.split_once("but needs ").expect("the size");
    let bytes = String::from_iter(rest.chars().take_while(char::is_ascii_digit));

    sh(cluster.dir(), &format!("head -c {bytes} whole >ssd"));
    on_second(&cluster, "restart");
    cluster.wait_healthy();
}

#[test]
#[ignore = "long: a further case"]
fn status_names_a_hung_ssd() {
    let ssd = Faulty::new("100M");
    let cluster = three_copies();
    let idle = cluster.dir().join("idle").display().to_string();
    on_second(&cluster, &format!("disk front d2 {} --sparse", ssd.path));
    let fast = format!("--fast {}", ssd.path);
    on_second(&cluster, &format!("disk add {idle}:100M --sparse {fast}"));

    ssd.disk.order("hang");
    let files = Load::start(cluster.mount(1).join("load")).stop();
    let mut status = Value::Null;
    let end = harness::cluster::clock() + SOON / 3;
    // The assertions follow the hang, because no daemon can end during it.
    soon("status has both disks", || {
        status = cluster.status(1).unwrap_or_default();
        has_problem(&status, "ssd_failed", "d2, d4") || harness::cluster::clock() > end
    });
    ssd.disk.order("go");

    assert!(has_problem(&status, "ssd_failed", &ssd.path), "{status}");
    assert!(has_problem(&status, "disk_silent", "d4"), "{status}");
    cluster.wait_healthy();
    check(cluster.mount(2).join("load"), files);
}
