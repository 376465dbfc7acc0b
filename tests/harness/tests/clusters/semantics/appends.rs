//! Writes with `RWF_APPEND` on two nodes. The kernel sends them as writes at its cached size.

use harness::cluster::{Options, RealCluster};
use harness::sys;
use rustix::io::{ReadWriteFlags, pwritev2};
use std::fs::{self, File};
use std::io::IoSlice;
use std::os::unix::fs::FileExt;

fn append(file: &File, bytes: &[u8]) {
    let written = pwritev2(file, &[IoSlice::new(bytes)], 0, ReadWriteFlags::APPEND);
    assert_eq!(written, Ok(bytes.len()));
}

/// semantics.md: "`pwritev2` with `RWF_APPEND` does the same."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn flagged_appends_overwrite_nothing() {
    const RECORDS: usize = 200;
    let cluster = RealCluster::up(&Options::default());
    let paths = [1, 2].map(|node| cluster.mount(node).join("log"));
    fs::write(&paths[0], "start ").expect("a file");
    let [near, far] = [0, 1].map(|at| sys::open(&paths[at], true, 0).expect("it opens"));
    let contents = || fs::read_to_string(&paths[1]).expect("the read succeeds");

    append(&far, b"far ");
    far.sync_all().expect("the sync succeeds");
    append(&near, b"near ");
    append(&near, b"again ");
    assert_eq!(contents(), "start far near again ");

    // A plain write at the outdated size stays at its offset.
    near.write_all_at(b"AIN", 17).expect("a write");
    assert_eq!(contents(), "start far near agAIN ");

    crate::common::pulsar(&cluster, 1, &["restart"]);
    far.set_len(0).expect("a truncation");
    std::thread::scope(|scope| {
        for (file, record) in [(&near, "near\n"), (&far, "far\n")] {
            scope.spawn(move || {
                for _ in 0..RECORDS {
                    append(file, record.as_bytes());
                }
            });
        }
    });

    let log = contents();
    for record in ["near", "far"] {
        assert_eq!(log.lines().filter(|line| *line == record).count(), RECORDS);
    }
}

/// semantics.md: "Asynchronous calls find the end that other nodes have given the file."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn asynchronous_calls_find_the_true_end() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    super::kernels::calls(&cluster, &["asynchronous_ends"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn asynchronous_writes_replace_appended_records() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    super::kernels::calls(&cluster, &["asynchronous_overwrites"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn opposite_size_pushes_end() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    super::kernels::calls(&cluster, &["opposite_resizes"]);
}
