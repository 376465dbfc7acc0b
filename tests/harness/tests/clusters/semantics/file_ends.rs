//! Readers of a file whose size changes. The tests need root and /dev/fuse. `ci` runs them.

use super::nodes::good;
use super::waits::HeldLanes;
use harness::cluster::{Options, RealCluster};
use harness::sys;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use rustix::fs::{AtFlags, StatxFlags, statx};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::thread::{scope, sleep};
use std::time::Duration;

/// semantics.md: "A read returns only bytes that the file has had at that place, also while
/// another program extends or truncates it."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn readers_of_logs_get_no_zeros() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let matrix = env!("CARGO_BIN_EXE_coherence");
    let args = ["--only", "log:readers", "--log-seconds", "6"];
    good(&cluster, matrix, &cluster.mounts(), &args);
}

/// The moment at which node 2 cuts the file that node 1 has cut already.
#[derive(Clone, Copy, PartialEq)]
enum SecondCut {
    BeforeReply,
    AfterReply,
}

/// A truncation on node 1 waits for the page of a READ, and its kernel takes no size meanwhile.
fn cut_twice_beside_a_read(second: SecondCut) {
    let cluster = RealCluster::up(&Options::default());
    let paths = [1, 2, 3].map(|node| cluster.mount(node).join("file"));
    fs::write(&paths[0], [b'x'; 100]).expect("a file");
    let open = |path| File::options().write(true).open(path).expect("it opens");
    let (near, far) = (open(&paths[0]), open(&paths[1]));
    let follower = sys::open(&paths[2], true, 0).expect("it opens");
    let reader = File::open(&paths[0]).expect("it opens");

    // Neither of these needs a lane, or waits for a page.
    let true_size = || follower.read_at(&mut [0; 100], 0).expect("a read") as u64;
    let cached_size = || {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let found = statx(&reader, "", flags, StatxFlags::SIZE);
        found.expect("its attributes").stx_size
    };
    let until = |is_done: &dyn Fn() -> bool| {
        for _ in 0..30_000 {
            if is_done() {
                return;
            }
            sleep(Duration::from_millis(1));
        }
        panic!("the size does not change");
    };

    scope(|scope| {
        // Each truncation waits for node 3, after it has changed the file.
        let lanes = HeldLanes::of(&cluster, 3);
        scope.spawn(|| near.set_len(50).expect("the first cut"));
        until(&|| true_size() == 50);
        if second == SecondCut::BeforeReply {
            scope.spawn(|| far.set_len(10).expect("the second cut"));
            until(&|| true_size() == 10);
        }

        // Unlike `read`, this asks for no attributes first. The READ's pauses grow meanwhile.
        let advice = PosixFadviseAdvice::POSIX_FADV_WILLNEED;
        posix_fadvise(&reader, 0, 100, advice).expect("a read-ahead");
        sleep(Duration::from_secs(1));
        drop(lanes);
        if second == SecondCut::AfterReply {
            until(&|| cached_size() == 50);
            far.set_len(10).expect("the second cut");
        }
    });

    assert_eq!(fs::read(&paths[0]).expect("a read"), [b'x'; 10]);
    let logs = cluster.logs();
    assert!(!logs.contains("keeps a wrong size"), "{logs}");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn reads_survive_an_overtaken_truncation() {
    cut_twice_beside_a_read(SecondCut::BeforeReply);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn reads_survive_two_successive_truncations() {
    cut_twice_beside_a_read(SecondCut::AfterReply);
}
