//! This release must open clusters that earlier releases have stored, with the same contents.
//! `tests/formats/make.sh` created them. The tests need root and /dev/fuse. `ci` runs them.

use harness::cluster::{RealCluster, sh};
use std::fs;
use std::path::{Path, PathBuf};

fn stored() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../formats")
}

/// The stopped cluster with this name.
pub(super) fn unpack(name: &str) -> RealCluster {
    let archive = stored().join(format!("{name}.tar.gz"));
    RealCluster::stopped(3, |dir| {
        let script = format!(
            r#"tar -xzf '{}'; mkdir -p n1 n2 n3
            sed -i "s|@DIR@|$PWD|g" state/n?/pulsar.toml state/n?/data/mounts.json"#,
            archive.display()
        );
        sh(dir, &script);
    })
}

/// Describes all files below a directory.
pub(super) fn manifest(dir: &Path, options: &str) -> String {
    let line = format!("./manifest.sh '{}' {options}", dir.display());
    sh(&stored(), &line)
}

/// Checks that each mount shows the whole contents of a stored cluster.
#[track_caller]
pub(super) fn compare(name: &str, manifest_options: &str, mounts: &[PathBuf]) {
    let expected = sh(&stored(), &format!("gzip -dc {name}.manifest.gz"));
    assert!(expected.lines().count() > 500, "{name} has its manifest");

    for mount in mounts {
        let found = manifest(mount, manifest_options);
        for (found, expected) in found.lines().zip(expected.lines()) {
            assert_eq!(found, expected, "{name}, in {}", mount.display());
        }
        assert_eq!(found.len(), expected.len(), "{name}, in {mount:?}");
    }
}

/// Opens a stored cluster, and checks its whole contents on every node. Restarts it, and checks
/// them again on one node.
fn opens(name: &str, manifest_options: &str) {
    let cluster = unpack(name);
    cluster.dev(&["up"]);
    cluster.wait_healthy();
    compare(name, manifest_options, &cluster.mounts());
    cluster.fsck(1);

    // The file system is writable, and opens again.
    for (node, mount) in (1..).zip(cluster.mounts()) {
        let new = mount.join(format!("new-{node}"));
        fs::write(&new, vec![7; 3_000_000]).expect("a file");
        assert_eq!(fs::read(&new).expect("the file exists").len(), 3_000_000);
        fs::remove_file(new).expect("removed");
    }

    cluster.dev(&["down", "--keep"]);
    cluster.dev(&["up"]);
    compare(name, manifest_options, &[cluster.mount(2)]);
}

#[test]
#[ignore = "long: reads gigabytes of holes"]
fn the_holes_of_format_1_are_zeros() {
    opens("format1-stopped", "");
    opens("format1-killed", "");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn format_1_opens_after_a_crash() {
    opens("format1-killed", "--skip-holes");
}
