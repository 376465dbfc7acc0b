//! Disks grow with their devices, and thin ones shrink when files go.

use crate::common::{Load, check, pulsar, refused};
use harness::cluster::{Options, RealCluster, sh};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(90);

fn enlarge(cluster: &RealCluster, node: usize, size: &str) {
    let disk = cluster.disk(node);
    sh(
        cluster.dir(),
        &format!("truncate -s {size} '{}'", disk.display()),
    );
}

fn wait_for_code(cluster: &RealCluster, list: &str, code: &str) {
    cluster.wait_status(1, code, PATIENCE, |status| {
        let mut found = status[list].as_array().into_iter().flatten();
        found.any(|problem| problem["code"] == code)
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn disks_grow_and_survive_a_restore() {
    let cluster = RealCluster::up(&Options {
        disk_size: "300M",
        copies: 3,
        ..Options::default()
    });
    let third = cluster.disk(3).display().to_string();
    sh(
        cluster.dir(),
        &format!("cp --sparse=always '{third}' image"),
    );
    assert!(pulsar(&cluster, 1, &["disk", "grow", "d1"]).contains("stays at"));
    refused(&cluster, 1, &["disk", "grow", "d2"], "node n2");
    refused(&cluster, 1, &["disk", "grow", "d9"], "no disk d9");

    let load = Load::start(cluster.mount(1).join("load"));
    for size in ["500M", "1G"] {
        for node in 1..=3 {
            enlarge(&cluster, node, size);
        }
        wait_for_code(&cluster, "notes", "disk_enlarged");
        for node in 1..=3 {
            let said = pulsar(&cluster, node, &["disk", "grow", &format!("d{node}")]);
            assert!(said.contains("has grown"), "{said}");
        }
    }
    let files = load.stop();
    sh(
        &cluster.mount(2),
        "fallocate -l 700M big; seq 500000 >numbers; sync big numbers",
    );

    cluster.stop(&[3]);
    sh(cluster.dir(), &format!("mv image '{third}'"));
    cluster.start(&[3]);
    wait_for_code(&cluster, "problems", "disk_shrunk");
    sh(&cluster.mount(3), "seq 500000 | cmp numbers");

    enlarge(&cluster, 3, "1G");
    pulsar(&cluster, 3, &["restart"]);
    cluster.wait_healthy();
    check(cluster.mount(3).join("load"), files);
    cluster.stop(&[1, 2, 3]);
    cluster.fsck_stopped();
}

#[test]
#[ignore = "long: a further case"]
fn thin_disks_shrink_after_removals() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let mount = cluster.mount(1);
    sh(
        &mount,
        "for n in 0 1 2 3 4; do yes $n | head -c 10M >$n; sync $n; done",
    );
    let used_mib = || cluster.disk(1).metadata().expect("a disk").blocks() / 2048;
    let before = used_mib();

    sh(&mount, "rm 0 1 3 4; sync .");
    cluster.wait_status(1, "a smaller disk", PATIENCE, |_| used_mib() + 30 <= before);
    cluster.stop(&[1]);
    cluster.start(&[1]);
    sh(&mount, "yes 2 | head -c 10M | cmp 2");
}
