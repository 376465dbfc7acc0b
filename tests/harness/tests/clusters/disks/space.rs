//! Space that is there can be used.

use crate::common::*;
use harness::cluster::{Options, RealCluster, sh};
use harness::sys;
use nix::libc;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;

#[test]
#[ignore = "long: a further case"]
fn an_absent_mirror_stops_no_growth() {
    let cluster = RealCluster::up(&Options {
        nodes: 5,
        ..Options::default()
    });
    sh(&cluster.mount(1), "mkdir dir; sync dir");

    let status = cluster.status(1).expect("a status");
    let number = |copy: &serde_json::Value| copy["node"].as_str()?[1..].parse().ok();
    let nodes = |mirror: &serde_json::Value| {
        mirror["copies"]
            .as_array()
            .map(|copies| copies.iter().filter_map(number).collect())
    };
    let all: Vec<Vec<usize>> = status["mirrors"]
        .as_array()
        .expect("mirrors")
        .iter()
        .filter_map(nodes)
        .collect();

    cluster.kill(
        all.iter()
            .find(|nodes| {
                nodes
                    .iter()
                    .all(|node| !all[0].contains(node) && *node != 1)
            })
            .expect("a distant mirror"),
    );

    cluster.wait_status(1, "a mirror is out of reach", SOON, |status| {
        status["data_safe"]["level"] == "bad"
    });
    sh(&cluster.mount(1), "timeout 60 fallocate -l 900M file");
}

/// Without a majority the command times out, and its node sends it again.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_repeated_growth_counts_once() {
    let cluster = RealCluster::up(&Options::default());
    pulsar(
        &cluster,
        1,
        &["mkfs", "kept", "--reserve", "--size", "128M"],
    );
    cluster.verb("pause", &[2, 3]);
    std::thread::scope(|scope| {
        scope.spawn(|| pulsar(&cluster, 1, &["fs", "grow", "kept", "--by", "256M"]));
        std::thread::sleep(std::time::Duration::from_secs(14));
        cluster.verb("resume", &[2, 3]);
    });

    let status = cluster.status(1).expect("a status");
    let mirrors = status["mirrors"]
        .as_array()
        .expect("mirrors")
        .iter()
        .filter(|mirror| mirror["fs"] == "kept");
    assert_eq!(
        mirrors
            .filter_map(|mirror| mirror["size_bytes"].as_u64())
            .sum::<u64>(),
        384 << 20
    );
}

#[test]
#[ignore = "long: takes much processor time"]
fn nodes_share_the_last_region() {
    let cluster = RealCluster::up(&Options::default());
    pulsar(&cluster, 1, &["mkfs", "small", "--size", "64M"]);
    for node in 1..=3 {
        sh(cluster.dir(), &format!("mkdir s{node}"));
        pulsar(
            &cluster,
            node,
            &[
                "mount",
                "small",
                &cluster.dir().join(format!("s{node}")).to_string_lossy(),
            ],
        );
    }

    let write = |node| {
        format!(
            "mkdir s{node}/{node}; for i in $(seq 60); do head -c 76000 /dev/zero > \
             s{node}/{node}/$i; done"
        )
    };
    together(
        (1..=3)
            .map(|node| (cluster.dir().to_owned(), write(node)))
            .collect(),
    );
    sh(cluster.dir(), "umount s1 s2 s3");
}

/// A replaced file lingers for a moment, and a node frees large files in the background.
#[test]
#[ignore = "long: a further case"]
fn freed_space_serves_other_nodes_at_once() {
    let cluster = RealCluster::up(&Options::default());
    pulsar(&cluster, 1, &["mkfs", "small", "--size", "128M"]);
    let at = |dir: &str| cluster.dir().join(dir).display().to_string();
    for node in 1..=2 {
        sh(cluster.dir(), &format!("mkdir s{node}"));
        pulsar(
            &cluster,
            node,
            &["mount", "small", &at(&format!("s{node}"))],
        );
    }

    let pass_on = |dir: &str, size: &str, fill: &str| {
        for remove in ["rm old", ": > empty; mv empty old"] {
            sh(
                &cluster.dir().join("s1").join(dir),
                &format!("fallocate -l {size} old; sync old; {remove}"),
            );
            sh(
                &cluster.dir().join("s2").join(dir),
                &format!("{fill}; rm new"),
            );
        }
    };

    // Only a large reservation counts the free blocks before it begins.
    pass_on(".", "100M", "fallocate -l 100M new");
    pass_on(".", "100M", "fallocate -l 60M new");
    sh(cluster.dir(), "mkdir s1/limited");
    pulsar(
        &cluster,
        1,
        &["quota", "set", &at("s1/limited"), "--size", "8M"],
    );
    pass_on("limited", "5M", "head -c 5M /dev/zero > new");
    sh(cluster.dir(), "umount s1 s2");
}

/// semantics.md: "A write into reserved space succeeds on a full file system, and at the limit of a
/// quota."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn reserved_space_outlasts_a_full_file_system() {
    const BLOCK: usize = 4096;
    const SIZE: usize = 4 << 20;

    let cluster = RealCluster::up(&Options {
        nodes: 2,
        disk_size: "256M",
        ..Options::default()
    });
    let here = cluster.mount(1);
    sh(&here, &format!("fallocate -l {SIZE} image"));
    let image = File::options().write(true).open(here.join("image"));
    let image = image.expect("it opens");
    let mut filler = File::create(here.join("filler")).expect("a file");
    for part in [1 << 20, BLOCK] {
        let bytes = vec![1; part];
        let end = std::iter::repeat_with(|| filler.write_all(&bytes)).find_map(Result::err);
        assert_eq!(end.expect("it ends").kind(), ErrorKind::StorageFull);
    }

    let mut expected = vec![0; SIZE];
    for offset in (0..SIZE).step_by(2 * BLOCK) {
        let block = &mut expected[offset..offset + BLOCK];
        block.fill(7);
        let written = image.write_all_at(block, offset as u64);
        written.unwrap_or_else(|error| panic!("the write at {offset}: {error}"));
    }
    image.sync_all().expect("nothing is lost");
    let found = std::fs::read(cluster.mount(2).join("image")).expect("the other node reads");
    assert!(found == expected);
}

/// Reserves all blocks that a program can get.
fn take_all_space(filler: &File, steps: &[u64]) {
    for step in steps {
        let grow = || sys::fallocate(filler, 0, filler.metadata()?.len(), *step);
        let end = std::iter::repeat_with(grow).find_map(Result::err);
        assert_eq!(end.expect("it ends").kind(), ErrorKind::StorageFull);
    }
}

/// semantics.md: "Whatever frees space also works in a full file system, and beyond a quota."
///
/// One node frees, and a writer on the other takes all that comes free.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_full_file_system_lets_programs_free() {
    const BLOCK: u64 = 4096;
    const HOLES: u64 = 200;
    const PUNCH: libc::c_int = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;

    let cluster = RealCluster::up(&Options {
        nodes: 2,
        disk_size: "256M",
        ..Options::default()
    });
    let filler = File::create(cluster.mount(1).join("filler")).expect("a file");
    let contents = vec![1; (3 * HOLES * BLOCK) as usize];
    for dir in ["plain", "snapshot"] {
        let here = cluster.mount(2).join(dir);
        std::fs::create_dir(&here).expect("a directory");
        std::fs::write(here.join("image"), &contents).expect("a file");
        sh(
            &here,
            "mkdir dir; for f in cut emptied gone old new log; do seq 9999 > $f; done",
        );
        sh(&here, "fallocate --keep-size -l 1M log");
        for name in ["user.a", "user.b"] {
            sys::set_xattr(&here.join("image"), name, &[1; 5000]).expect("an attribute");
        }
    }

    for dir in ["plain", "snapshot"] {
        if dir == "snapshot" {
            filler.set_len(0).expect("a truncation");
            pulsar(&cluster, 1, &["snapshot", "create", "dev", "full"]);
        }
        take_all_space(&filler, &[1 << 20, BLOCK]);

        let here = cluster.mount(2).join(dir);
        let image = sys::open(&here.join("image"), true, 0).expect("it opens");
        let mut expected = contents.clone();
        for offset in (0..HOLES).map(|hole| 3 * hole * BLOCK) {
            let punched = sys::fallocate(&image, PUNCH, offset, 2 * BLOCK);
            punched.unwrap_or_else(|error| panic!("{dir}: the hole at {offset}: {error}"));
            expected[offset as usize..][..2 * BLOCK as usize].fill(0);
            take_all_space(&filler, &[BLOCK]);
        }
        let found = std::fs::read(cluster.mount(1).join(dir).join("image"));
        assert!(found.expect("the other node reads") == expected);

        sys::remove_xattr(&here.join("image"), "user.a").expect("the attribute goes");
        for call in [
            "truncate -r log log",
            "mv new old",
            "truncate -s 5000 cut",
            ": > emptied",
            "rm gone",
            "rmdir dir",
        ] {
            take_all_space(&filler, &[BLOCK]);
            sh(&here, call);
        }
    }
    pulsar(&cluster, 2, &["snapshot", "delete", "dev", "full"]);
    pulsar(&cluster, 1, &["fsck", "dev"]);
}
