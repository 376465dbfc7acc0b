//! Clusters that run the previous release and this one together.

use crate::common::*;
use std::path::Path;
use std::process::Command;
use tests::cluster::{RealCluster, sh};

#[test]
#[ignore = "needs root and /dev/fuse"]
fn nodes_upgrade_one_by_one() {
    let built = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("previous.sh")).output().expect("a shell");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    let previous = String::from_utf8_lossy(&built.stdout).trim().to_owned();
    if previous.is_empty() {
        return println!("skipped: this checkout lacks the history");
    }
    // The first node leads, so both versions lead a mixed cluster.
    for order in [[1, 2, 3], [3, 2, 1]] {
        let cluster = RealCluster::stored(3, |dir| drop(sh(dir, &format!("'{previous}' dev up --disk-size 1G --dir \"$PWD\""))));
        for (done, node) in order.into_iter().enumerate() {
            if done > 0 {
                refused(&cluster, order[0], &["fs", "set", "dev", "limit=none"], "upgrade or start");
            }
            refused(&cluster, node, &["restart"], "cannot hand over");
            let name = |other: usize| format!("by-{other}-beside-{node}");
            let others = order.into_iter().filter(|other| *other != node);
            let loads: Vec<_> = others.map(|other| (other, Load::start(cluster.mount(other).join(name(other))))).collect();
            cluster.stop(&[node]);
            cluster.start(&[node]);
            cluster.wait_healthy();
            let written: Vec<_> = loads.into_iter().map(|(other, load)| (other, load.stop())).collect();
            written.into_iter().for_each(|(other, files)| check(cluster.mount(node).join(name(other)), files));
        }
        pulsar(&cluster, 2, &["fs", "set", "dev", "limit=none"]);
        cluster.fsck(2);
    }
}
