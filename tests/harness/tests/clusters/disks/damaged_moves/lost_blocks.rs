//! A rebuild meets a bad sector on the last copy, and the administrator deals with the loss.

use super::{ALL, Pair};
use crate::common::*;
use crate::recovery::collector::dumped;
use harness::cluster::{run, sh};
use mirror::format::TAGS_PER_BLOCK;
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

const EVENT: &str = "damaged on every copy";
/// Within this time, a node has recorded a finding, and has rechecked a block that was due.
const SETTLE: Duration = Duration::from_secs(3);

/// Spoils a sector of d1, destroys d2, and rebuilds its copies on a new disk.
fn rebuild_beside(pair: &Pair, sector: impl Fn() -> u64) {
    let cluster = &pair.cluster;
    File::create(cluster.disk(2)).unwrap();
    pair.wait_for_problem("disk_faulted");
    cluster.stop(&ALL);
    pair.zero(1, sector());
    cluster.start(&ALL);

    let new = format!("{}/new.img:1G", cluster.dir().display());
    pulsar(cluster, 2, &["disk", "replace", "d2", &new, "--sparse"]);
    wait_events(cluster, EVENT);
    cluster.wait_in_sync();
}

/// Restarts all nodes. In between, it spoils a sector on both disks.
fn spoil_both(pair: &Pair, sector: impl Fn(usize) -> u64) {
    pair.cluster.stop(&ALL);
    for node in [1, 2] {
        pair.zero(node, sector(node));
    }
    pair.cluster.start(&ALL);
    pair.cluster.wait_in_sync();
}

fn reports_loss(pair: &Pair, node: usize) -> bool {
    let status = pair.cluster.status(node).unwrap();
    status["problems"].to_string().contains("blocks_lost")
}

fn damaged(pair: &Pair) -> Value {
    let report = pulsar(&pair.cluster, 3, &["losses", "--json"]);
    serde_json::from_str::<Value>(&report).unwrap()["damaged"].take()
}

/// What `fsck.pulsarfs` says about the disk of n1.
fn check_offline(pair: &Pair) -> String {
    let mut command = Command::new(pair.cluster.program());
    command.arg0("fsck.pulsarfs").arg(pair.cluster.disk(1));
    let output = run(command, SOON).unwrap();
    output.text + &output.errors
}

#[track_caller]
fn check_names(pair: &Pair, name: &str) {
    let said = pair.cluster.pulsar(3, &["fsck", "dev"]).unwrap();
    assert!(
        said.code == 4 && said.text.contains(name),
        "{}{}",
        said.text,
        said.errors
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_loss_stays_known_until_restored() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    pulsar(cluster, 1, &["snapshot", "create", "dev", "monday"]);
    rebuild_beside(&pair, || pair.data_sector(1, 200));

    // n2 has found the loss, and stays away.
    cluster.stop(&[2]);
    cluster.stop(&[1, 3]);
    let said = check_offline(&pair);
    assert!(said.contains(EVENT) && !said.contains("clean"), "{said}");
    cluster.start(&[1, 3]);
    assert!(reports_loss(&pair, 1) && reports_loss(&pair, 3));
    assert!(pulsar(cluster, 3, &["losses"]).contains("/file "));
    assert!(!cluster.status(3).unwrap().to_string().contains("/file"));
    cluster.start(&[2]);
    cluster.wait_in_sync();
    check_names(&pair, "/file");

    write_synced(&cluster.mount(3).join("file"), &pair.contents);
    check_names(&pair, "monday");
    assert!(reports_loss(&pair, 1));

    pulsar(cluster, 1, &["snapshot", "delete", "dev", "monday"]);
    cluster.wait_healthy();
    pair.check_file(&ALL);
}

#[test]
#[ignore = "long: repeats a loss in another area"]
fn lost_tags_lead_to_their_file() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    rebuild_beside(&pair, || pair.tag_sector(1, 200));
    cluster.stop(&ALL);
    cluster.start(&ALL);
    cluster.wait_in_sync();
    assert!(ALL.iter().all(|node| reports_loss(&pair, *node)));
    assert_eq!(damaged(&pair)[0]["blocks"], 64);
    check_names(&pair, "/file");

    sh(&cluster.mount(3), "rm file; sync -f .");
    cluster.pulsar(3, &["fsck", "dev", "--repair"]).unwrap();
    cluster.wait_healthy();
}

#[test]
#[ignore = "long: a further case"]
fn an_acknowledgement_covers_only_known_blocks() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    let scrub = || {
        cluster.pulsar(1, &["scrub", "start"]).unwrap();
        soon("the end of the scrub", || {
            let said = cluster.pulsar(1, &["scrub", "status"]).unwrap();
            said.text.contains("scrub: done")
        });
    };
    spoil_both(&pair, |node| pair.data_sector(node, 200));
    scrub();
    pair.wait_for_problem("blocks_lost");
    pulsar(cluster, 2, &["losses", "ack"]);
    assert!(!reports_loss(&pair, 3));

    scrub();
    assert!(!reports_loss(&pair, 3));
    assert_eq!(pulsar(cluster, 3, &["losses"]).trim(), "no losses");
    check_names(&pair, "/file");

    spoil_both(&pair, |node| pair.data_sector(node, 201));
    assert!(!reports_loss(&pair, 3));
    scrub();
    assert!(reports_loss(&pair, 3));

    // Only the write itself can clear the list after this pause.
    std::thread::sleep(SETTLE);
    let overwrite = "dd if=/dev/urandom of=file bs=4k seek=200 count=2 conv=notrunc,fsync";
    sh(&cluster.mount(3), overwrite);
    soon("an empty list", || damaged(&pair)[0].is_null());
}

#[test]
#[ignore = "long: a further case"]
fn a_damaged_inode_raises_one_event() {
    let pair = Pair::new();
    let path = pair.cluster.mount(3).join("file");
    let inode = fs::metadata(&path).unwrap().ino();
    spoil_both(&pair, |node| {
        let block = ["--block", &inode.to_string()];
        dumped(&pair.cluster, node, &block, " at ").unwrap()
    });

    assert!(fs::read(&path).is_err());
    std::thread::sleep(SETTLE);
    let events = wait_events(&pair.cluster, EVENT);
    assert_eq!(events.len(), 1, "{events:?}");
    assert_eq!(damaged(&pair)[0]["inode"], inode);
}

#[test]
#[ignore = "long: a further case"]
fn a_repair_survives_the_first_tags() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    // These keep the tag of the note away from that of the root.
    sh(&cluster.mount(3), "touch $(seq 64)");
    sh(&cluster.mount(3), "echo kept >note; sync -f .");

    // This sector has the tags of both the superblock and the root directory.
    cluster.stop(&ALL);
    for node in [1, 2] {
        let geometry = pair.geometry(node);
        let root = dumped(cluster, node, &["--block", "m1:1"], " at ").unwrap();
        let sector = (root - geometry.data_start) / u64::from(TAGS_PER_BLOCK);
        pair.zero(node, geometry.tags_start + sector);
    }

    // `dev start` would wait for the mounts, which need the root.
    std::thread::scope(|scope| {
        for node in ALL {
            scope.spawn(move || cluster.pulsar(node, &["start"]).unwrap());
        }
    });
    cluster.wait_in_sync();
    check_names(&pair, "lost: /: the directory");

    let said = cluster.pulsar(3, &["fsck", "dev", "--repair"]).unwrap();
    assert_eq!(said.code, 1, "{}{}", said.text, said.errors);
    pair.restart();
    let note = fs::read(cluster.mount(1).join("note")).unwrap();
    assert_eq!(note, b"kept\n");
}

#[test]
#[ignore = "long: a further case"]
fn a_replaced_disk_supplies_lost_blocks() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    cluster.stop(&[2]);
    cluster.stop(&[1, 3]);
    fs::rename(cluster.disk(2), cluster.dir().join("pulled.img")).unwrap();
    File::create(cluster.disk(2)).unwrap();
    pair.zero(1, pair.data_sector(1, 200));
    cluster.start(&ALL);
    assert!(fs::read(cluster.mount(3).join("file")).is_err());
    soon("the report on n2", || reports_loss(&pair, 2));
    std::thread::sleep(SETTLE);

    let new = format!("{}/new.img:1G", cluster.dir().display());
    let said = pulsar(cluster, 2, &["disk", "replace", "d2", &new, "--sparse"]);
    assert!(said.contains("d2 may still have the lost blocks"), "{said}");

    cluster.wait_in_sync();
    cluster.stop(&ALL);
    let program = harness::cluster::pulsar().display().to_string();
    let line = format!("'{program}' salvage new.img pulled.img --to saved || [ $? = 4 ]");
    sh(cluster.dir(), &line);
    let saved = fs::read(cluster.dir().join("saved/dev/file")).unwrap();
    assert!(saved == pair.contents, "the copy has other bytes");
}
