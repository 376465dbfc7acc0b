//! `--overwrite` meets a failed disk, while the other copy may have a bad sector that nothing has
//! read yet.

use super::{ALL, Pair};
use crate::common::*;
use harness::baddisk::BadDisk;
use std::fs;

const REFUSAL: &str = "nothing was erased";

/// A cluster in which n2 is down, and only its disk has one block of the file.
fn with_hidden_damage() -> Pair {
    let pair = Pair::new();
    pair.cluster.stop(&[2]);
    pair.cluster.stop(&[1, 3]);
    pair.zero(1, pair.data_sector(1, 200));
    pair.cluster.start(&[1, 3]);
    pair
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn overwrite_spares_the_last_intact_block() {
    let pair = with_hidden_damage();
    let cluster = &pair.cluster;
    let disk = cluster.disk(2).display().to_string();
    refused(cluster, 3, &["disk", "add", &disk, "--overwrite"], REFUSAL);

    cluster.start(&[2]);
    cluster.wait_in_sync();
    pair.check_file(&ALL);
}

#[test]
#[ignore = "long: a further case"]
fn overwrite_erases_after_an_acknowledgement() {
    let pair = with_hidden_damage();
    let cluster = &pair.cluster;
    let disk = cluster.disk(2).display().to_string();
    let as_ssd = ["disk", "front", "d1", &disk, "--overwrite"];
    refused(cluster, 1, &as_ssd, REFUSAL);

    pulsar(cluster, 3, &["losses", "ack"]);
    pulsar(cluster, 3, &["disk", "add", &disk, "--overwrite"]);
}

#[test]
#[ignore = "long: a further case"]
fn a_verified_disk_replaces_itself() {
    let pair = Pair::new();
    let cluster = &pair.cluster;
    cluster.stop(&[2]);
    let bad = BadDisk::serve(&cluster.disk(2));
    let settings = fs::read_to_string(cluster.config(2)).unwrap();
    let [plain, served] = [cluster.disk(2), bad.image()].map(|path| path.display().to_string());
    fs::write(cluster.config(2), settings.replace(&plain, &served)).unwrap();
    cluster.start(&[2]);
    cluster.wait_in_sync();

    bad.order("write EIO");
    write_synced(&cluster.mount(3).join("later"), b"d2 fails here");
    bad.order("well");
    let again = ["disk", "replace", "d2", &served, "--overwrite", "--sparse"];
    pulsar(cluster, 2, &again);
    cluster.wait_in_sync();
    pair.check_file(&ALL);
    cluster.stop(&ALL);
}
