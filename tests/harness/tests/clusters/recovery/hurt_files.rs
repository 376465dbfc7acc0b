//! `pulsar fsck` with blocks that are lost or out of reach.

use crate::common::*;
use crate::disks::damage::look;
use crate::disks::damaged_moves::Pair;
use harness::cluster::{RealCluster, run, sh};
use std::fs;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

const ALL: [usize; 3] = [1, 2, 3];

/// Runs the command on n3, and checks its exit code and a part of its output.
fn fsck(cluster: &RealCluster, flags: &[&str], code: i32, text: &str) {
    let output = cluster
        .pulsar(3, &[&["fsck", "dev"], flags].concat())
        .unwrap();
    let said = output.text + &output.errors;
    println!("{flags:?}: {said}");
    assert_eq!(output.code, code);
    assert!(said.contains(text), "it lacks {text:?}");
    assert_eq!(said.contains("dev: clean"), code <= 1);
}

/// The last sector of a stopped node's disk that contains a text.
fn sector_with(pair: &Pair, node: usize, text: &str) -> u64 {
    let mut last = 0;
    look(&pair.cluster.disk(node), |place, block| {
        if oracle::op::contains(block, text.as_bytes()) {
            last = place / 4096;
        }
    });
    assert!(
        last >= pair.geometry(node).data_start,
        "only the log has it"
    );
    last
}

#[test]
#[ignore = "long: a further case"]
fn the_check_names_what_is_away() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    pulsar(cluster, 3, &["fs", "set", "dev", "copies=1", "--yes"]);
    pulsar(cluster, 3, &["disk", "remove", "d2"]);
    cluster.stop(&[1]);

    fsck(cluster, &[], 4, "dev: out of reach: /: the directory");
    fsck(cluster, &["--repair"], 8, "out of reach");
    cluster.start(&[1]);
    pair.check_file(&[3]);
    cluster.fsck(3);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_check_names_lost_files_and_snapshots() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    let path = cluster.mount(3).join("file");
    pulsar(cluster, 3, &["snapshot", "create", "dev", "monday"]);
    cluster.stop(&ALL);
    for node in [1, 2] {
        pair.zero(node, pair.tag_sector(node, 200));
    }
    cluster.start(&ALL);
    cluster.wait_healthy();

    let line = "lost: /file: 256 KiB of its data; hurts the snapshot monday";
    fsck(cluster, &["--repair"], 4, line);
    assert!(fs::read(&path).is_err());

    let file = fs::File::options().write(true).open(&path).unwrap();
    file.write_all_at(&[1; 4096], 200 * 4096).unwrap();
    file.sync_all().unwrap();
    drop(file);
    write_synced(&path, &pair.contents);
    pair.check_file(&ALL);
    fsck(
        cluster,
        &[],
        4,
        "/file: 252 KiB of its data, only in snapshots",
    );

    pulsar(cluster, 3, &["snapshot", "delete", "dev", "monday"]);
    soon("a clean check", || {
        cluster.pulsar(3, &["fsck", "dev"]).unwrap().code == 0
    });
}

#[test]
#[ignore = "long: a further case"]
fn repairs_free_unused_blocks_without_tags() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    // These keep the tag of the note away from that of the root.
    sh(&cluster.mount(3), "touch $(seq 64)");
    sh(&cluster.mount(3), "echo the first draft >note; sync -f .");
    cluster.stop(&ALL);
    for node in [1, 2] {
        let geometry = pair.geometry(node);
        let inode = sector_with(&pair, node, "the first draft") - geometry.data_start;
        pair.zero(node, geometry.tags_start + inode / 64);
    }
    cluster.start(&ALL);
    cluster.wait_healthy();

    fsck(cluster, &[], 4, "lost: /note: its metadata");
    fs::remove_file(cluster.mount(3).join("note")).unwrap();
    fsck(cluster, &["--repair"], 1, "nothing uses were freed");
    fsck(cluster, &[], 0, "dev: clean");
}

/// A cluster in which d1 has lost the inode of a note, and d2 has returned with its first draft.
fn with_older_inode() -> Pair {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    let note = cluster.mount(3).join("note");
    write_synced(&note, b"the first draft");
    cluster.stop(&[2]);
    write_synced(&note, b"the final draft");
    cluster.stop(&[1, 3]);
    pair.zero(1, sector_with(&pair, 1, "the final draft"));
    cluster.start(&ALL);

    soon("the refusal of a plain repair", || {
        let output = cluster.pulsar(3, &["fsck", "dev", "--repair"]).unwrap();
        output.errors.contains("would destroy older versions")
    });
    pair
}

#[test]
#[ignore = "long: a further case"]
fn older_versions_wait_for_the_administrator() {
    let pair = with_older_inode();
    let cluster = &pair.cluster;
    let note = cluster.mount(3).join("note");
    fsck(cluster, &[], 4, "/note: its metadata; an older version");
    let flags = ["--repair", "--accept-older", "--dry-run"];
    fsck(cluster, &flags, 4, "/note: would take the older version");
    assert!(fs::read(&note).is_err());

    fsck(
        cluster,
        &flags[..2],
        1,
        "/note: done: take the older version",
    );
    assert_eq!(fs::read(&note).unwrap(), b"the first draft");
}

#[test]
#[ignore = "long: takes much processor time"]
fn offline_repairs_keep_older_versions() {
    let pair = with_older_inode();
    let cluster = &pair.cluster;
    // The repair must know that the node without a disk has stopped.
    cluster.stop(&[3]);
    cluster.stop(&[1, 2]);

    let mut command = Command::new(cluster.program());
    command.arg0("fsck.pulsarfs").arg("-y");
    command.args([cluster.disk(1), cluster.disk(2)]);
    let output = run(command, SOON).unwrap();
    let said = output.text + &output.errors;
    assert!(
        output.code == 4 && said.contains("--accept-older"),
        "{said}"
    );

    cluster.start(&ALL);
    cluster.wait_in_sync();
    fsck(cluster, &["--repair", "--accept-older"], 1, "/note: done");
    let note = fs::read(cluster.mount(3).join("note")).unwrap();
    assert_eq!(note, b"the first draft");
}

#[test]
#[ignore = "long: a further case"]
fn the_check_names_the_next_step() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    cluster.stop(&[2]);
    cluster.stop(&[1, 3]);
    pair.zero(1, pair.tag_sector(1, 200));
    cluster.start(&[1, 3]);
    fsck(cluster, &[], 4, "first try to bring back d2 on n2");

    let path = cluster.mount(3).join("file");
    let _held = fs::File::open(&path).unwrap();
    fs::remove_file(&path).unwrap();
    fsck(cluster, &[], 4, "goes when the last program closes it");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_repair_explains_its_wait() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    cluster.kill(&[1, 2]);

    let said = cluster.dir().join("said");
    let output = fs::File::create(&said).unwrap();
    let mut command = Command::new(harness::cluster::pulsar());
    command.arg("--config").arg(cluster.config(3));
    command.args(["fsck", "dev", "--repair"]);
    command.stdout(output.try_clone().unwrap()).stderr(output);

    let text = "reaches the majority";
    let mut child = command.spawn().unwrap();
    soon(text, || fs::read_to_string(&said).unwrap().contains(text));
    child.kill().unwrap();
    child.wait().unwrap();
}
