//! Readers of a file whose size changes. The tests need root and /dev/fuse. `ci` runs them.

use super::kernels::calls;
use harness::cluster::{Options, RealCluster};

/// semantics.md: "A read returns only bytes that the file has had at that place, also while
/// another program extends or truncates it."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn readers_of_logs_get_no_zeros() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    calls(&cluster, &["growing_log", "truncated_log"]);
}
