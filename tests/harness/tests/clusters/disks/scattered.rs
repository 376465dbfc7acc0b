//! A copy that lies in several gaps of its disk.

use super::healing::{kill_disk, on, wait_healed};
use harness::cluster::{Options, RealCluster, sh};

/// The number of blocks in a region.
const REGION: u32 = 16_384;

/// Leaves only gaps of one region on each disk.
fn fragment(cluster: &RealCluster) {
    for pad in 1..=6 {
        let line = format!("mkfs pad{pad} --copies 3 --reserve --size 64M");
        on(cluster, 1, &line);
    }
    on(cluster, 1, "mkfs rest --copies 3 --reserve");
    for pad in [1, 3, 5] {
        on(cluster, 1, &format!("fs delete pad{pad} --yes"));
    }
}

/// Writes new contents into the file `large`, in place, and into its model outside the cluster.
/// It fills five of the six regions, so it crosses the borders in two mirrors.
fn fill(cluster: &RealCluster, node: usize) {
    let file = cluster.mount(node).join("large");
    let file = file.display();
    let line = format!(
        "head -c 324M /dev/urandom >model; dd if=model of={file} bs=1M conv=notrunc,fsync status=none"
    );
    sh(cluster.dir(), &line);
}

/// Runs a command on the disk of the first node, which must be stopped.
#[track_caller]
fn offline(cluster: &RealCluster, command: &str, options: &str) -> String {
    let program = cluster.program().display();
    let disk = cluster.disk(1);
    let line = format!("'{program}' {command} '{}' {options}", disk.display());
    sh(cluster.dir(), &line)
}

/// Whether the first disk has a copy in two runs, with data on both sides of their border.
fn has_data_across_runs(cluster: &RealCluster) -> bool {
    let overview = offline(cluster, "debug dump", "");
    let is_scattered = |mirror: &&str| overview.matches(&format!("copy of {mirror}:")).count() == 2;
    ["m1", "m2", "m3"]
        .into_iter()
        .filter(is_scattered)
        .any(|mirror| {
            let border = format!("--block {mirror}:{} --block {mirror}:{REGION}", REGION - 1);
            let blocks = offline(cluster, "debug dump", &border);
            blocks.matches(": Data, owner").count() == 2
        })
}

#[test]
#[ignore = "long: repeats the simulator with a large file"]
fn a_scattered_copy_alone_keeps_the_files() {
    // On smaller disks, a mirror has only one region.
    let cluster = RealCluster::up(&Options {
        disk_size: "2300M",
        ..Options::default()
    });
    on(&cluster, 1, "fs set dev limit=384M");
    fill(&cluster, 1);
    fragment(&cluster);

    kill_disk(&cluster, 2);
    on(&cluster, 1, "heal --after 5s");
    wait_healed(&cluster);
    kill_disk(&cluster, 3);
    sh(cluster.dir(), "cmp model n2/large");

    fill(&cluster, 2);
    cluster.kill(&[1, 2, 3]);
    assert!(has_data_across_runs(&cluster));
    cluster.fsck_devices(&[cluster.disk(1)]);
    offline(&cluster, "salvage", "--fs dev --to saved");
    sh(cluster.dir(), "cmp model saved/dev/large");

    cluster.start(&[1, 2, 3]);
    sh(cluster.dir(), "cmp model n3/large");
    cluster.fsck(3);
}
