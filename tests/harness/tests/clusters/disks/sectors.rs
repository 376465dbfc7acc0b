//! Unreadable sectors on the only good copy, while another disk is resynced. The test needs root
//! and /dev/fuse. `ci` runs it.

use super::damage::look;
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, within};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const FILES: u64 = 60;
const BLOCKS: u64 = 100;
const BLOCK: usize = 4096;

/// The contents of a block, which identify its place.
pub(crate) fn contents(file: u64, block: u64) -> Vec<u8> {
    let mark = (0xb10c_0000_0000_0000 | file << 32 | block).to_le_bytes();
    mark.repeat(BLOCK / mark.len())
}

pub(super) fn write_files(mount: &Path) {
    for number in 0..FILES {
        let data: Vec<u8> = (0..BLOCKS)
            .flat_map(|block| contents(number, block))
            .collect();
        fs::write(mount.join(format!("file{number}")), data).expect("a file is written");
    }
}

/// Finds the blocks of the files on a disk.
pub(super) fn places(image: &Path) -> BTreeMap<(u64, u64), u64> {
    let mut found = BTreeMap::new();
    look(image, |offset, data| {
        let at = offset / BLOCK as u64;
        let mark = u64::from_le_bytes(data[..8].try_into().expect("8 bytes"));
        if mark >> 48 == 0xb10c && data == contents(mark >> 32 & 0xffff, mark & 0xffff_ffff) {
            found.insert((mark >> 32 & 0xffff, mark & 0xffff_ffff), at);
        }
    });
    found
}

/// Reads all files block by block. Returns the blocks with a read error, and checks all others.
pub(super) fn unreadable(mount: &Path) -> BTreeSet<(u64, u64)> {
    let mut bad = BTreeSet::new();
    for number in 0..FILES {
        let file = File::open(mount.join(format!("file{number}"))).expect("the file is there");
        for block in 0..BLOCKS {
            let mut data = vec![0; BLOCK];
            match file.read_exact_at(&mut data, block * BLOCK as u64) {
                Ok(()) => assert!(
                    data == contents(number, block),
                    "{}: block {block} of file {number}",
                    mount.display()
                ),
                Err(e) => {
                    assert_eq!(e.raw_os_error(), Some(nix::libc::EIO));
                    bad.insert((number, block));
                }
            }
        }
    }

    bad
}

#[test]
#[ignore = "long: takes most of a minute"]
fn new_disks_get_all_readable_blocks() {
    let cluster = RealCluster::up(&Options {
        disk_size: "512M",
        ..Options::default()
    });
    write_files(&cluster.mount(3));

    // Choose two nodes with common blocks. One loses its disk, and the other one 50 sectors.
    cluster.stop(&[1, 2, 3]);
    let on = [1, 2, 3].map(|node| places(&cluster.disk(node)));
    let in_common = |(keeps, loses): &(usize, usize)| {
        on[keeps - 1]
            .keys()
            .filter(|block| on[loses - 1].contains_key(block))
            .count()
    };
    let (keeps, loses) = [(1, 2), (1, 3), (2, 3)]
        .into_iter()
        .max_by_key(in_common)
        .expect("three pairs");
    let third = 6 - keeps - loses;

    cluster.start(&[]);
    cluster.wait_healthy();

    // The last node to stop has the current copies.
    for node in [loses, third, keeps] {
        cluster.stop(&[node]);
    }

    let both: Vec<_> = on[keeps - 1]
        .iter()
        .filter(|(block, _)| on[loses - 1].contains_key(block))
        .collect();
    assert!(
        both.len() > 500,
        "only {} blocks are on both nodes",
        both.len()
    );

    let chosen: BTreeMap<_, _> = both
        .iter()
        .step_by(both.len() / 50)
        .take(50)
        .copied()
        .collect();
    let disk = BadDisk::below(&cluster, keeps);
    disk.order(&format!(
        "read EIO {}",
        chosen
            .values()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    ));

    fs::remove_file(cluster.disk(loses)).expect("the disk is lost");
    cluster.start(&[1, 2, 3]);
    let new = cluster.disk(loses).with_file_name("new.img");
    let replaced = cluster
        .pulsar(
            loses,
            &[
                "disk",
                "replace",
                &format!("d{loses}"),
                &new.to_string_lossy(),
                "--size",
                "512M",
            ],
        )
        .expect("an answer");

    assert_eq!(replaced.code, 0, "{}{}", replaced.text, replaced.errors);
    cluster.wait_in_sync();
    cluster.wait_status(
        third,
        "the loss is known",
        Duration::from_secs(60),
        |status| status["data_safe"]["level"] == "bad",
    );

    let lost: BTreeSet<_> = chosen.into_keys().copied().collect();
    let check = |nodes: &[usize]| {
        for node in nodes {
            let mount = cluster.mount(*node);
            let lost = lost.clone();
            within(Duration::from_secs(60), "reading all files", move || {
                assert_eq!(unreadable(&mount), lost)
            });
        }
    };
    check(&[1, 2, 3]);
    cluster.wait_status(
        third,
        "the read errors",
        Duration::from_secs(10),
        |status| {
            let mut disks = status["disks"].as_array().into_iter().flatten();
            disks.any(|disk| {
                disk["node"] == format!("n{keeps}") && disk["errors"]["read"].as_u64() >= Some(50)
            })
        },
    );

    let events = cluster.pulsar(loses, &["events"]).expect("events").text;
    let unnamed: Vec<_> = lost
        .iter()
        .filter(|(file, _)| !events.contains(&format!("/file{file} ")))
        .collect();
    assert!(
        unnamed.is_empty(),
        "events do not name the files of {unnamed:?}:\n{events}"
    );

    // The new disk must return errors as well, and no older data.
    cluster.kill(&[keeps]);
    check(&[loses, third]);

    // Writing a lost block repairs it.
    let (number, block) = *lost.first().expect("a block");
    let file = File::options()
        .write(true)
        .open(cluster.mount(third).join(format!("file{number}")))
        .expect("the file opens");
    file.write_all_at(&contents(number, block), block * BLOCK as u64)
        .expect("a write");
    assert!(!unreadable(&cluster.mount(loses)).contains(&(number, block)));
    cluster.start(&[keeps]);
    cluster.wait_in_sync();
}
