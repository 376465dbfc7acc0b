//! Disks get lost or damaged while the cluster works.

use crate::common::{LONG, wait_events, write_synced};
use harness::LATE;
use harness::cluster::{Options, RealCluster, clock, sh, within};
use nix::libc;
use oracle::op::{contains, errno, hash, pattern};
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

/// Visits the blocks of a disk image that have more than zeros, with their offsets. Most blocks
/// have only zeros, and the loops of the tests are not optimised.
pub(crate) fn look(image: &Path, mut at_block: impl FnMut(u64, &[u8])) {
    const ZEROS: &[u8] = &[0; 4096];
    let mut file = File::open(image).expect("the disk's file");
    let len = file.metadata().expect("the disk's file").len();
    let mut at = 0;
    let mut buffer = vec![0; 1 << 20];
    while at < len {
        // Skip the parts of a sparse file that were never written.
        let Ok(data) = nix::unistd::lseek(&file, at as i64, nix::unistd::Whence::SeekData) else {
            break;
        };
        at = data as u64 / 4096 * 4096;
        file.seek(SeekFrom::Start(at)).expect("a seek");
        let n = file.read(&mut buffer).expect("a read");
        for (i, part) in buffer[..n].chunks(4096).enumerate() {
            if part != ZEROS {
                at_block(at + i as u64 * 4096, part);
            }
        }
        at += n.max(1) as u64;
    }
}

/// Finds blocks by their contents on a disk image. Returns the offsets of each.
pub(crate) fn find_blocks(image: &Path, wanted: &[&[u8]]) -> BTreeMap<usize, Vec<u64>> {
    let index: BTreeMap<u64, usize> = wanted
        .iter()
        .enumerate()
        .map(|(i, b)| (hash(b), i))
        .collect();
    let mut found = BTreeMap::<usize, Vec<u64>>::new();
    look(image, |place, part| {
        if let Some(block) = index.get(&hash(part)).filter(|b| wanted[**b] == part) {
            found.entry(*block).or_default().push(place);
        }
    });
    found
}

/// Damages a node's disk at these offsets.
fn damage(cluster: &RealCluster, node: usize, places: impl IntoIterator<Item = u64>) {
    let disk = OpenOptions::new()
        .write(true)
        .open(cluster.disk(node))
        .expect("the disk's file");
    for place in places {
        disk.write_all_at(&[0x55; 512], place + 1024)
            .expect("the damage");
    }
    disk.sync_all().expect("the damage");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_lost_disk_is_replaced_without_delay() {
    let cluster = RealCluster::up(&Options::default());
    cluster.wait_healthy();
    sh(&cluster.mount(1), "seq 100000 >numbers; sync numbers");
    cluster.stop(&[2]);

    // Damage both copies of the disk's label.
    damage(&cluster, 2, [0, 4096]);
    cluster.start(&[2]);
    let one = cluster.mount(1);
    within(LONG, "writing while a node has lost its disk", move || {
        sh(&one, "seq 200000 >numbers; sync numbers")
    });
    cluster.wait_status(2, "the cluster drops the disk", LONG, |s| {
        s["disks"].as_array().is_some_and(|d| {
            d.iter()
                .any(|d| d["node"] == "n2" && d["state"] == "missing")
        })
    });

    let new = cluster.dir().join("new-disk");
    let new = new.display().to_string();
    let replaced = cluster
        .pulsar(2, &["disk", "replace", "d2", &new, "--size", "1G"])
        .expect("pulsar runs");
    assert_eq!(replaced.code, 0, "{}{}", replaced.text, replaced.errors);

    cluster.wait_healthy();
    // The new disk must have all data, so stop another node and read.
    cluster.kill(&[1]);
    let three = cluster.mount(3);
    assert_eq!(
        within(LONG, "reading without the first node", move || sh(
            &three,
            "tail -n 1 numbers"
        ))
        .trim(),
        "200000"
    );

    cluster.start(&[1]);
    cluster.wait_healthy();
    cluster.fsck(3);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn damaged_copies_are_read_around_and_repaired() {
    const BLOCKS: usize = (20 << 20) / 4096;
    const DOOMED: &[u8] = b"nothing else on these disks says this";
    let cluster = RealCluster::up(&Options::default());
    let bytes = pattern(7, 0, BLOCKS * 4096);
    write_synced(&cluster.mount(1).join("precious"), &bytes);

    // This file is so small that its data is in its inode.
    write_synced(&cluster.mount(1).join("doomed"), DOOMED);
    // Restart all nodes once. Then the file is older than the changes that a returning copy gets.
    cluster.stop(&[1, 2, 3]);
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    cluster.stop(&[1, 2, 3]);

    let blocks: Vec<&[u8]> = bytes.chunks(4096).collect();
    let places: Vec<BTreeMap<usize, Vec<u64>>> = (1..=3)
        .map(|n| find_blocks(&cluster.disk(n), &blocks))
        .collect();
    let holders = |block: usize| {
        (1..=3)
            .filter(|n| places[n - 1].contains_key(&block))
            .collect::<Vec<usize>>()
    };
    for block in 0..BLOCKS {
        assert_eq!(holders(block).len(), 2, "block {block} is not on two disks");
    }

    // Damage the first copy of one third of the blocks, and the second copy of another third. Every
    // node reads the whole file, so every holder of a damaged copy reads that copy.
    for block in 0..BLOCKS {
        if block % 3 < 2 {
            let node = holders(block)[block % 3];
            damage(&cluster, node, places[node - 1][&block].iter().copied());
        }
    }

    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    for node in 1..=3 {
        let path = cluster.mount(node).join("precious");
        let read = within(LONG, "reading a damaged file", move || {
            fs::read(path).expect("the file can be read")
        });
        assert_eq!(hash(&read), hash(&bytes), "n{node} reads damaged bytes");
    }

    let repairs = wait_events(&cluster, "repaired from");
    assert!(
        repairs
            .iter()
            .all(|r| r.contains("block") && r.contains("disk")),
        "{}",
        repairs[0]
    );

    cluster.wait_status(1, "a disk counts its damage", LONG, |s| {
        (0..3).any(|d| s["disks"][d]["errors"]["damaged"].as_u64() > Some(0))
    });

    // A node with a good copy does not read the damaged one. Scrubbing finds and repairs the rest.
    for node in 1..=3 {
        let started = cluster
            .pulsar(node, &["scrub", "start"])
            .expect("pulsar scrub runs");
        assert_eq!(started.code, 0, "{}{}", started.text, started.errors);
    }

    let end = clock() + LONG;
    // Each command scrubs all nodes, so a node with few blocks reports several times while the
    // others still work.
    let has_scrubbed = |node| {
        cluster
            .pulsar(node, &["events"])
            .expect("pulsar events runs")
            .text
            .contains("scrub of this node's disks")
    };

    while !(1..=3).all(has_scrubbed) {
        assert!(
            clock() < end,
            "{LATE}scrubbing does not finish\n{}",
            cluster.logs()
        );
        std::thread::sleep(Duration::from_millis(100));
    }

    cluster.stop(&[1, 2, 3]);
    for block in (0..BLOCKS).filter(|b| b % 3 < 2) {
        let node = holders(block)[block % 3];
        let home = &places[node - 1][&block];
        let disk = File::open(cluster.disk(node)).expect("the disk's file");
        let good = home.iter().any(|place| {
            let mut now = [0; 4096];
            disk.read_exact_at(&mut now, *place).expect("a read");
            now == blocks[block]
        });
        assert!(
            good,
            "the copy of block {block} on n{node} was not repaired"
        );
    }

    // If both copies of a block are damaged, every read of it returns an error, on every node. The
    // other blocks can still be read.
    let lost = 40;
    for node in holders(lost) {
        // Damage the block everywhere: in its home place, and in the log if it is still there.
        damage(
            &cluster,
            node,
            find_blocks(&cluster.disk(node), &blocks[lost..=lost])
                .into_values()
                .flatten(),
        );
    }

    for node in 1..=3 {
        let mut places = Vec::new();
        look(&cluster.disk(node), |place, part| {
            if contains(part, DOOMED) {
                places.push(place);
            }
        });
        damage(&cluster, node, places);
    }

    cluster.start(&[1, 2, 3]);
    cluster.wait_in_sync();
    for node in 1..=3 {
        let path = cluster.mount(node).join("precious");
        let (direct, good) = within(LONG, "reading a file without a good copy", move || {
            let file =
                harness::sys::open(&path, false, libc::O_DIRECT).expect("the file can be opened");
            let mut buffer = vec![0; 4096];
            let mut read = |block: usize| {
                file.read_at(&mut buffer, block as u64 * 4096)
                    .map(|n| hash(&buffer[..n]))
            };
            let direct = read(lost);

            (
                direct,
                (0..BLOCKS)
                    .filter(|b| *b != lost)
                    .filter(|b| read(*b).ok() != Some(hash(&pattern(7, *b as u64 * 4096, 4096))))
                    .count(),
            )
        });

        assert_eq!(
            direct.err().and_then(|e| e.raw_os_error()),
            Some(errno::EIO),
            "damage on both copies was read on n{node}"
        );
        assert_eq!(good, 0, "n{node}: blocks that are not damaged are not read");

        let path = cluster.mount(node).join("precious");
        let whole = within(LONG, "reading a file without a good copy", move || {
            fs::read(path)
        });
        assert_eq!(
            whole.err().and_then(|e| e.raw_os_error()),
            Some(errno::EIO),
            "n{node} read the whole file"
        );
    }

    let losses = wait_events(&cluster, "damaged on every copy");
    assert!(
        losses.iter().any(|l| l.contains("/precious ")),
        "{losses:?}"
    );

    // All users can read the status page, so it reports the loss without the name.
    let address = |node| cluster.status(node).expect("a status")["page"].clone();
    let pages = [1, 2, 3]
        .map(|node| {
            sh(
                cluster.dir(),
                &format!("curl --noproxy '*' -fsS {}page.json", address(node)),
            )
        })
        .concat();
    assert!(
        pages.contains("files have lost data") && !pages.contains("precious"),
        "{pages}"
    );

    // A `stat` of a damaged inode also returns an error. Its name stays until it is removed.
    for mount in cluster.mounts() {
        assert_eq!(
            sh(&mount, "ls").split_whitespace().collect::<Vec<_>>(),
            ["doomed", "precious"]
        );
        let error = fs::symlink_metadata(mount.join("doomed")).expect_err("it is damaged");
        assert_eq!(
            error.raw_os_error(),
            Some(errno::EIO),
            "{}",
            mount.display()
        );
    }

    fs::remove_file(cluster.mount(3).join("doomed")).expect("the removal succeeds");
    assert_eq!(sh(&cluster.mount(2), "ls").trim(), "precious");

    // Writing the whole block repairs it.
    let path = cluster.mount(2).join("precious");
    within(LONG, "writing a lost block", move || {
        let file = OpenOptions::new()
            .write(true)
            .open(path)
            .expect("the file can be opened");
        file.write_all_at(&pattern(7, 40 * 4096, 4096), 40 * 4096)
            .expect("the write succeeds");
        file.sync_all().expect("the sync succeeds");
    });

    assert_eq!(
        hash(&fs::read(cluster.mount(3).join("precious")).expect("the read succeeds")),
        hash(&bytes)
    );
}
