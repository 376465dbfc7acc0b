//! The cluster finds disks that have died while idle, and names their drives.

use crate::common::{SOON, pulsar, soon};
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, sh};
use serde_json::Value;
use std::process::Command;
use tempfile::TempDir;

/// A cluster whose data lies on d3 and d4. The latter belongs to n2, and has a front. So nothing
/// but file data reaches its back.
struct Site {
    cluster: RealCluster,
    back: BadDisk,
    ssd: BadDisk,
    _images: TempDir,
}

fn break_down(device: &BadDisk) {
    for order in ["read EIO", "write EIO", "flush EIO"] {
        device.order(order);
    }
}

impl Site {
    fn new() -> Site {
        let images = tempfile::tempdir_in(harness::cluster::base()).expect("a directory");
        sh(images.path(), "truncate -s 600M back; truncate -s 100M ssd");
        let site = Site {
            back: BadDisk::serve(&images.path().join("back")),
            ssd: BadDisk::serve(&images.path().join("ssd")),
            cluster: RealCluster::up(&Options {
                disk_size: "500M",
                ..Options::default()
            }),
            _images: images,
        };

        let [back, ssd] = [&site.back, &site.ssd].map(|bad| bad.image().display().to_string());
        site.on(2, &format!("disk add {back} --sparse --fast {ssd}"));
        site.on(2, "disk remove d2");
        site.on(1, "disk remove d1");
        sh(&site.cluster.mount(1), "echo kept >file; sync file .");
        site.restart_with("");
        site
    }

    /// Restarts n2 with a further setting. The stop also empties the log of d4.
    fn restart_with(&self, setting: &str) {
        let file = self.cluster.config(2);
        let old = std::fs::read_to_string(&file).expect("the settings");
        std::fs::write(file, format!("{setting}\n{old}")).expect("new settings");
        self.cluster.stop(&[2]);
        self.cluster.start(&[2]);
        self.cluster.wait_healthy();
    }

    #[track_caller]
    fn on(&self, node: usize, line: &str) -> String {
        pulsar(&self.cluster, node, &Vec::from_iter(line.split(' ')))
    }

    /// Runs a command on a terminal of n3, and declines its question.
    fn decline(&self, line: &str) -> String {
        crate::common::on_terminal(&self.cluster, 3, line, "n")
    }

    #[track_caller]
    fn wait_for(&self, code: &str) {
        self.cluster.wait_status(1, code, SOON, |status| {
            status["problems"].to_string().contains(code)
        });
    }

    #[track_caller]
    fn assert_d3_is_current(&self) {
        let status = self.cluster.status(1).expect("a status");
        assert_eq!(status["disks"][1]["state"], "faulted");
        assert!(!status["problems"].to_string().contains("no_current_copy"));
        assert_eq!(sh(&self.cluster.mount(2), "cat file"), "kept\n");
    }
}

#[test]
#[ignore = "long: a further case"]
fn a_shutdown_keeps_the_working_copy_current() {
    let site = Site::new();
    // Only reads fail, so that no checkpoint finds the fault by chance.
    site.back.order("read EIO");
    site.cluster.stop(&[3]);
    site.wait_for("node_down");
    let status = site.cluster.status(1).expect("a status");
    let copies = status["mirrors"][0]["copies"].as_array().expect("copies");
    let is_current = |copy: &Value| copy["disk"] == 3 && copy["state"] == "in_sync";
    assert!(copies.iter().any(is_current), "{copies:?}");

    site.cluster.start(&[3]);
    site.assert_d3_is_current();
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn commands_read_the_other_copies_first() {
    let site = Site::new();
    let revive = || {
        site.back.order("well");
        site.restart_with("");
    };

    // One bad sector is no failure.
    site.back.order("read EIO 0");
    site.ssd.order("read EIO 0");
    assert_eq!(site.on(3, "status -x --probe"), "all is well\n");
    site.ssd.order("well");

    for line in ["stop", "node drain n3"] {
        break_down(&site.back);
        let said = site.decline(line);
        assert!(said.contains("d4 on node n2 has failed"), "{line}: {said}");
        assert!(said.contains("nothing was changed"), "{line}: {said}");
        let again = site.decline(line);
        assert!(again.contains("nothing was changed"), "{line}: {again}");
        revive();
    }

    // Worn flash still reads.
    site.ssd.order("write EIO");
    let checked = site.cluster.pulsar(3, &["status", "-x", "--probe"]);
    let checked = checked.expect("an answer");
    assert_eq!(checked.code, 1);
    assert!(checked.text.contains("[ssd_failed]"), "{}", checked.text);
    site.ssd.order("well");
    revive();

    break_down(&site.back);
    let said = site.decline("restart");
    assert!(said.contains("d4 on node n2 has failed"), "{said}");
    assert!(said.contains("has restarted"), "{said}");
    site.assert_d3_is_current();
}

#[test]
#[ignore = "long: a further case"]
fn a_probing_node_still_manages_tokens() {
    let site = Site::new();
    sh(&site.cluster.mount(1), "touch $(seq 30); sync $(seq 30) .");
    site.restart_with("");
    // The inodes enter the cache of n2, so that `chmod` needs no disk.
    sh(&site.cluster.mount(2), "ls -l");

    site.back.order("hang");
    std::thread::scope(|scope| {
        let stop = scope.spawn(|| site.cluster.stop(&[3]));
        sh(&site.cluster.mount(2), "sleep 3; chmod 600 $(seq 30)");
        let has_waited = stop.is_finished();
        site.back.order("go");
        assert!(!has_waited, "the tokens have waited for the probe");
    });
    let status = site.cluster.status(1).expect("a status");
    assert_eq!(status["disks"][1]["state"], "ok");
}

/// The default intervals would take an hour. Only reads fail, so no write can find the faults.
#[test]
#[ignore = "long: a further case"]
fn idle_devices_are_read() {
    let site = Site::new();
    site.restart_with("probe_hdd_s = 1\nprobe_ssd_s = 1");
    site.back.order("read EIO");
    site.wait_for("disk_faulted");

    site.back.order("well");
    site.restart_with("");
    site.ssd.order("read EIO");
    site.wait_for("ssd_failed");
}

#[test]
#[ignore = "long: a further case"]
fn a_dead_back_confirms_no_last_copy() {
    let site = Site::new();
    site.cluster.stop(&[3]);
    sh(&site.cluster.mount(1), "echo more >>file; sync file");

    break_down(&site.back);
    let mut writer = Command::new("sh")
        .args(["-ec", "echo last >>file; sync file"])
        .current_dir(site.cluster.mount(1))
        .spawn()
        .expect("a writer");
    site.wait_for("disk_faulted");
    let early_end = writer.try_wait().expect("the writer's state");

    // Unlike `dev start`, this does not wait for ever for a mount that needs d4.
    site.on(3, "start");
    site.back.order("well");
    site.restart_with("");
    assert!(writer.wait().expect("the writer ends").success());
    assert_eq!(early_end, None, "the front has confirmed the write");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn drives_outlive_their_node() {
    let cluster = RealCluster::up(&Options::default());
    let ssd = cluster.dir().join("ssd").display().to_string();
    pulsar(
        &cluster,
        3,
        &["disk", "front", "d3", &format!("{ssd}:900M"), "--sparse"],
    );
    let devices = |node| -> [Value; 2] {
        let status = cluster.status(node).expect("a status");
        ["ssd", "drive"].map(|key| status["disks"][2][key].clone())
    };
    soon("n1 stores the front", || {
        let stored = std::fs::read_to_string(cluster.dir().join("state/n1/data/drives.json"));
        stored.is_ok_and(|text| text.contains(&ssd))
    });
    let before = devices(3);
    assert!(before[0]["used_bytes"].as_u64() > Some(0));

    cluster.kill(&[1, 2, 3]);
    sh(cluster.dir(), "echo damage >state/n2/data/drives.json");
    cluster.start(&[1, 2]);
    soon("n2 learns the devices from n1", || devices(2) == before);
    let list = pulsar(&cluster, 2, &["disk", "list"]);
    assert!(
        list.contains(&ssd) && list.contains(" MiB of 900"),
        "{list}"
    );
}
