//! What a repair of lost metadata leaves behind, in a running cluster and on stopped disks. The
//! tests need root and /dev/fuse.

use crate::common::*;
use crate::disks::damage::look;
use crate::disks::damaged_moves::Pair;
use cluster::numbering::Numbering;
use harness::baddisk::BadDisk;
use harness::cluster::{RealCluster, run, sh};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

const ALL: [usize; 3] = [1, 2, 3];
const BLOCK_BYTES: u64 = 4096;
/// This byte of a tree's node is 1 if the node has a bound.
const BOUNDED_AT: usize = 7;

/// The blocks in the data area of a stopped node's disk that pass a test, by their sectors.
fn sectors(pair: &Pair, node: usize, is_meant: impl Fn(&[u8]) -> bool) -> BTreeMap<u64, Vec<u8>> {
    let data_start = pair.geometry(node).data_start;
    let mut found = BTreeMap::new();
    look(&pair.cluster.disk(node), |place, block| {
        if place / BLOCK_BYTES >= data_start && is_meant(block) {
            found.insert(place / BLOCK_BYTES, block.to_vec());
        }
    });
    found
}

fn is_tree_node(block: &[u8]) -> bool {
    block.starts_with(b"PTRE")
}

/// A stopped cluster that has lost one of the leaves of the file `holes` on both copies.
fn with_lost_leaf() -> Pair {
    let pair = Pair::new();
    let file = File::create(pair.cluster.mount(3).join("holes")).unwrap();
    for extent in 0..600 {
        file.write_all_at(b"data", 2 * extent * BLOCK_BYTES)
            .unwrap();
    }
    file.sync_all().unwrap();
    let number = file.metadata().unwrap().ino();
    let ino = Numbering::Portable.key(number).to_le_bytes();
    drop(file);

    // An offline repair must see that the node without a disk has stopped.
    pair.cluster.stop(&[3]);
    pair.cluster.stop(&[1, 2]);
    for node in [1, 2] {
        let leaves = sectors(&pair, node, |block| {
            is_tree_node(block) && block[16..24] == ino
        });
        pair.zero(node, *leaves.keys().next().expect("a leaf"));
    }
    pair
}

fn offline_repair(cluster: &RealCluster) -> Command {
    let mut command = Command::new(cluster.program());
    command.arg0("fsck.pulsarfs").arg("-y");
    command.args([cluster.disk(1), cluster.disk(2)]);
    command
}

fn repair(cluster: &RealCluster) -> String {
    let output = cluster.pulsar(3, &["fsck", "dev", "--repair"]).unwrap();
    assert_eq!(output.code, 1, "{}{}", output.text, output.errors);
    output.text
}

fn losses(cluster: &RealCluster) -> String {
    cluster.pulsar(1, &["losses"]).unwrap().text
}

fn has_problem(cluster: &RealCluster, code: &str) -> bool {
    let status = cluster.status(1).expect("a status");
    let mut problems = status["problems"].as_array().into_iter().flatten();
    problems.any(|problem| problem["code"] == code)
}

#[test]
#[ignore = "long: a further case"]
fn interrupted_repairs_list_their_files() {
    let pair = with_lost_leaf();
    let cluster = &pair.cluster;
    let bad = BadDisk::serve(&cluster.disk(2));
    let settings = fs::read_to_string(cluster.config(2)).unwrap();
    let [plain, served] = [cluster.disk(2), bad.image()].map(|path| path.display().to_string());
    fs::write(cluster.config(2), settings.replace(&plain, &served)).unwrap();
    cluster.start(&ALL);
    cluster.wait_in_sync();
    assert_eq!(cluster.pulsar(3, &["fsck", "dev"]).unwrap().code, 4);

    // A full disk holds the repair at its first write.
    bad.order("write ENOSPC");
    let mut command = Command::new(cluster.program());
    command.arg("--config").arg(cluster.config(3));
    let mut client = command.args(["fsck", "dev", "--repair"]).spawn().unwrap();
    soon("the repair has begun", || {
        losses(cluster).contains("a repair is changing")
    });
    client.kill().unwrap();
    client.wait().unwrap();
    bad.order("well");

    soon("a clean check", || {
        cluster.pulsar(3, &["fsck", "dev"]).unwrap().code == 0
    });
    cluster.kill(&[3]);
    cluster.start(&[3]);
    soon("the list of the files", || {
        let listed = losses(cluster);
        listed.contains("was interrupted") && listed.contains("/holes")
    });
    assert!(has_problem(cluster, "data_lost"));
    cluster.stop(&ALL);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_finished_repair_leaves_no_loss() {
    let pair = with_lost_leaf();
    let cluster = &pair.cluster;
    cluster.start(&ALL);
    cluster.wait_in_sync();
    assert!(repair(cluster).contains("/holes: done: rebuild"));
    assert!(!has_problem(cluster, "data_lost"));
}

#[test]
#[ignore = "long: a further case"]
fn offline_repairs_name_their_files_first() {
    let pair = with_lost_leaf();
    let mut command = offline_repair(&pair.cluster);
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let is_named = lines.any(|line| line.unwrap().contains("/holes: will rebuild"));
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(is_named);
}

#[test]
#[ignore = "long: a further case"]
fn offline_repairs_keep_bounds_and_features() {
    let pair = with_lost_leaf();
    let cluster = &pair.cluster;
    let features = pair.label(1).features;
    let before = sectors(&pair, 1, is_tree_node);
    let output = run(offline_repair(cluster), SOON).unwrap();
    assert_eq!(output.code, 1, "{}{}", output.text, output.errors);
    assert_eq!(pair.label(1).features, features);

    // Only the last leaf has no end.
    let mut rewritten = sectors(&pair, 1, is_tree_node);
    rewritten.retain(|sector, block| before.get(sector) != Some(block));
    let unbounded = rewritten.values().filter(|block| block[BOUNDED_AT] == 0);
    assert!(rewritten.len() > 1 && unbounded.count() <= 1);

    cluster.start(&ALL);
    cluster.wait_in_sync();
    cluster.fsck(3);
    pair.check_file(&ALL);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn lost_limits_stop_only_their_accounts() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    let mount = cluster.mount(3);
    sh(
        &mount,
        "mkdir small other free; head -c 512K /dev/zero >small/old",
    );
    let limit = |dir: &str| {
        let dir = mount.join(dir).display().to_string();
        pulsar(cluster, 3, &["quota", "set", &dir, "--size", "1M"]);
    };
    limit("small");
    limit("other");
    let of_user = ["quota", "set", "dev", "--user", "1000", "--size", "1M"];
    pulsar(cluster, 3, &of_user);

    cluster.stop(&ALL);
    for node in [1, 2] {
        let is_quota_file = |block: &[u8]| {
            block.starts_with(b"PINO") && String::from_utf8_lossy(block).contains("quotas")
        };
        for sector in sectors(&pair, node, is_quota_file).keys() {
            pair.zero(node, *sector);
        }
    }
    cluster.start(&ALL);
    cluster.wait_in_sync();
    repair(cluster);

    let write = |name: &str, kib: usize| {
        let written = fs::write(mount.join(name), vec![1; kib << 10]);
        written.map_err(|error| error.kind())
    };
    let give = |user, group| chown(mount.join("free/new"), user, group).map_err(|e| e.kind());
    let refusal = Err(ErrorKind::QuotaExceeded);
    assert_eq!(write("small/new", 2048), refusal);
    assert_eq!(write("free/new", 2048), Ok(()));
    assert_eq!(give(Some(1000), None), refusal);
    // No group has ever had a limit.
    assert_eq!(give(None, Some(1000)), Ok(()));
    soon("the problem", || has_problem(cluster, "quota_lost"));

    // The new limit counts the old files too.
    limit("small");
    assert_eq!(write("small/new", 256), Ok(()));
    assert_eq!(write("small/new", 768), refusal);
    assert_eq!(write("other/new", 4), refusal);

    pulsar(cluster, 1, &["quota", "ack", "dev"]);
    assert_eq!(write("other/new", 2048), Ok(()));
    assert_eq!(give(Some(1000), None), Ok(()));
    assert_eq!(write("small/new", 768), refusal);
    soon("its end", || !has_problem(cluster, "quota_lost"));
    cluster.fsck(3);
}
