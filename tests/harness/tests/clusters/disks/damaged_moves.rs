//! Copies come and go while a disk has a bad sector that nothing has read yet.

mod erasures;
mod lost_blocks;

use crate::common::*;
use crate::disks::damage::find_blocks;
use crate::releases::upgrades::{THIRD_CANDIDATE, dev_with, release, running};
use harness::cluster::{Options, RealCluster};
use mirror::format::{Geometry, Label, TAGS_PER_BLOCK};
use oracle::op::pattern;
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

const BLOCK_BYTES: usize = 4096;
const FILE_BLOCKS: usize = 1024;
const ALL: [usize; 3] = [1, 2, 3];

/// A cluster with one file. Its copies lie on d1 and d2, and n3 has no disk.
pub(crate) struct Pair {
    pub(crate) cluster: RealCluster,
    pub(crate) contents: Vec<u8>,
}

impl Pair {
    pub(crate) fn new() -> Pair {
        Pair::of(RealCluster::up(&Options::default()))
    }

    fn of(cluster: RealCluster) -> Pair {
        pulsar(&cluster, 1, &["disk", "remove", "d3"]);
        let contents = pattern(3, 0, FILE_BLOCKS * BLOCK_BYTES);
        write_synced(&cluster.mount(3).join("file"), &contents);
        Pair { cluster, contents }
    }

    pub(crate) fn geometry(&self, node: usize) -> Geometry {
        self.label(node).geometry
    }

    pub(crate) fn label(&self, node: usize) -> Label {
        let mut label = [0; BLOCK_BYTES];
        let disk = File::open(self.cluster.disk(node)).unwrap();
        disk.read_exact_at(&mut label, 0).unwrap();
        Label::decode(&label).unwrap()
    }

    /// The sector of a stopped node's disk that holds a block of the file.
    pub(crate) fn data_sector(&self, node: usize, block: usize) -> u64 {
        let wanted = &self.contents[block * BLOCK_BYTES..][..BLOCK_BYTES];
        let places = find_blocks(&self.cluster.disk(node), &[wanted]);
        places[&0].last().unwrap() / BLOCK_BYTES as u64
    }

    /// The sector that holds the tag of that block.
    pub(crate) fn tag_sector(&self, node: usize, block: usize) -> u64 {
        let geometry = self.geometry(node);
        let addr = self.data_sector(node, block) - geometry.data_start;
        geometry.tags_start + addr / u64::from(TAGS_PER_BLOCK)
    }

    pub(crate) fn zero(&self, node: usize, sector: u64) {
        let disk = File::options().write(true).open(self.cluster.disk(node));
        let at = sector * BLOCK_BYTES as u64;
        disk.unwrap().write_all_at(&[0; BLOCK_BYTES], at).unwrap();
    }

    fn add_disk(&self, node: usize) {
        let path = format!("{}/new.img:1G", self.cluster.dir().display());
        pulsar(&self.cluster, node, &["disk", "add", &path, "--sparse"]);
    }

    pub(crate) fn restart(&self) {
        self.cluster.stop(&ALL);
        self.cluster.start(&ALL);
        self.cluster.wait_healthy();
    }

    /// Each node reads its own copy first.
    pub(crate) fn check_file(&self, nodes: &[usize]) {
        for node in nodes {
            let read = fs::read(self.cluster.mount(*node).join("file"));
            let read = read.unwrap_or_else(|error| panic!("n{node}: {error}"));
            assert!(read == self.contents, "n{node} reads wrong bytes");
        }
    }

    /// Runs a command on n3 until it has printed a text, and then interrupts it.
    fn interrupt_after(&self, args: &[&str], text: &str) {
        let said = self.cluster.dir().join("said");
        let output = File::create(&said).unwrap();
        let mut command = Command::new(harness::cluster::pulsar());
        command.arg("--config").arg(self.cluster.config(3));
        command.args(args);
        command.stdout(output.try_clone().unwrap()).stderr(output);

        let mut child = command.spawn().unwrap();
        soon(text, || fs::read_to_string(&said).unwrap().contains(text));
        child.kill().unwrap();
        child.wait().unwrap();
    }

    fn wait_for_problem(&self, code: &str) {
        self.cluster.wait_status(3, code, SOON, |status| {
            let mut problems = status["problems"].as_array().into_iter().flatten();
            problems.any(|problem: &Value| problem["code"] == code)
        });
    }
}

#[test]
#[ignore = "long: repeats the sweep of bad sectors"]
fn moves_fetch_blocks_from_either_copy() {
    let pair = Pair::new();
    pair.restart();
    pair.cluster.stop(&ALL);
    pair.zero(1, pair.tag_sector(1, 200));
    pair.zero(2, pair.tag_sector(2, 600));
    pair.cluster.start(&ALL);

    pair.add_disk(3);
    pulsar(&pair.cluster, 3, &["disk", "remove", "d2"]);
    pair.restart();
    pair.cluster.stop(&[1]);
    pair.check_file(&[3]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_last_copy_inherits_each_block() {
    let pair = Pair::new();
    pair.restart();
    pair.cluster.stop(&ALL);
    for node in [1, 2] {
        pair.zero(node, pair.tag_sector(node, 200 * node));
        pair.zero(node, pair.data_sector(node, 800 + node));
    }
    pair.cluster.start(&ALL);
    pair.cluster.wait_healthy();

    pulsar(&pair.cluster, 3, &["fs", "set", "dev", "copies=1", "--yes"]);
    pair.cluster.stop(&ALL);
    pair.cluster.start(&ALL);
    pair.check_file(&ALL);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_removal_waits_for_the_absent_copy() {
    let pair = Pair::new();
    pair.cluster.stop(&[2]);
    pair.cluster.stop(&[1, 3]);
    pair.zero(1, pair.tag_sector(1, 200));
    pair.cluster.start(&[1, 3]);
    pair.add_disk(1);

    let said = std::thread::scope(|scope| {
        let removal = scope.spawn(|| pair.cluster.pulsar(1, &["disk", "remove", "d1"]));
        pair.wait_for_problem("move_waits");
        pair.cluster.start(&[2]);
        removal.join().unwrap().unwrap()
    });
    assert_eq!(said.code, 0, "{}{}", said.text, said.errors);

    pair.restart();
    pair.cluster.stop(&[2]);
    pair.check_file(&[1]);
}

#[test]
#[ignore = "long: a further case"]
fn waiting_commands_name_the_absent_disk() {
    let pair = Pair::new();
    pair.cluster.stop(&[2]);
    pair.cluster.stop(&[1, 3]);
    pair.zero(1, pair.tag_sector(1, 200));
    pair.cluster.start(&[1, 3]);
    let one_copy = ["fs", "set", "dev", "copies=1", "--yes"];
    pair.interrupt_after(&one_copy, "the absent d2 on n2 may still have them");

    // The planner now wants to keep the copy on d2, so no drop is pending.
    pair.add_disk(3);
    let removal = ["disk", "remove", "d1"];
    pair.interrupt_after(&removal, "waits for the absent d2 on n2: start n2");

    File::create(pair.cluster.disk(1)).unwrap();
    pair.wait_for_problem("no_current_copy");
    pair.interrupt_after(&["gc", "start", "dev"], "out of reach");
}

#[test]
#[ignore = "long: a further case"]
fn a_zeroed_bitmap_harms_no_file() {
    let pair = Pair::new();
    pair.cluster.stop(&[2]);
    pair.cluster.stop(&[1, 3]);
    let geometry = pair.geometry(1);
    for sector in geometry.bitmap_start..geometry.tags_start {
        pair.zero(1, sector);
    }
    pair.cluster.start(&[1, 3]);

    for node in [1, 3] {
        let path = pair.cluster.mount(node).join(format!("new-{node}"));
        write_synced(&path, &vec![7; 70 << 20]);
    }
    pair.check_file(&[1]);
}

#[test]
#[ignore = "long: builds an old release"]
fn the_upgrade_fills_hidden_holes() {
    let Some(previous) = release(THIRD_CANDIDATE) else {
        return;
    };
    let (_installed, cluster) = running(&previous);
    let pair = Pair::of(cluster);
    let dev = |verb: &str| dev_with(&previous, &pair.cluster, &format!("{verb} 1 2 3"));
    dev("stop");
    dev("start");
    pair.cluster.wait_healthy();
    dev("stop");

    // The old resync leaves a hole in the third copy, whichever source it takes.
    pair.zero(1, pair.tag_sector(1, 200));
    pair.zero(2, pair.tag_sector(2, 600));
    dev("start");
    pair.cluster.wait_healthy();
    pair.add_disk(3);
    pulsar(&pair.cluster, 3, &["fs", "set", "dev", "copies=3"]);

    pair.restart();
    soon("the repair of the third copy", || {
        let repairs = events_with(&pair.cluster, "repaired from");
        repairs.iter().any(|event| event.contains("disk d4"))
    });
    pair.check_file(&ALL);
}
