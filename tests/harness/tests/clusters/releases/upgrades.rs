//! Clusters that run an earlier release and this one together.

use super::inode_numbers::Watchful;
use crate::common::*;
use crate::releases::packages::{built, on_machines, source};
use harness::cluster::{RealCluster, sh};
use std::path::Path;
use tempfile::TempDir;

const FIRST: &str = "f4a07dfc13ccf6462cac48e5f00b1b3eb6854d3e";
const VERSION_0_1: &str = "03c99a0aa330d55d6d9697f8bae0876fdf88233c";
const VERSION_0_2: &str = "0b7413b37f1bcb85f2173c956f9fbd32b6a2eff3";
/// The last release that shows each source as `pulsar:NAME[/root]`.
const WITH_PREFIX: &str = "661ac2ecad61f37126675c1d65257e794bcfedd5";
/// Version 1.0.0-rc.1.
const FIRST_CANDIDATE: &str = "ca0d527b45eda47323b3187089b7f3bd16fea2e9";
/// Version 1.0.0-rc.2.
pub(crate) const SECOND_CANDIDATE: &str = "5ea97d53d41c40b77e4e39474232c62d35f912cd";

/// Version 1.0.0-rc.3.
pub(crate) const THIRD_CANDIDATE: &str = "9588966290e431d679b979b9ea4b4c8f4d0fea57";

/// The path of a release's program. `None` if this checkout lacks the history.
pub(crate) fn release(commit: &str) -> Option<String> {
    let program = built("tests/previous.sh", &[commit]).display().to_string();
    if program.is_empty() {
        harness::skip("this checkout lacks the history");
    }
    (!program.is_empty()).then_some(program)
}

/// A cluster of a release, and the directory with its program `pulsar`. A restart runs whatever has
/// that name then.
pub(crate) fn running(release: &str) -> (TempDir, RealCluster) {
    let installed = tempfile::tempdir_in(harness::cluster::base()).expect("a directory");
    let program = installed.path().join("pulsar").display().to_string();
    sh(installed.path(), &format!("cp '{release}' pulsar"));
    let cluster = RealCluster::stored(3, |dir| {
        drop(sh(
            dir,
            &format!("'{program}' dev up --disk-size 1G --dir \"$PWD\""),
        ))
    });
    (installed, cluster)
}

/// Restarts each node with today's program, and calls `after` with its number.
pub(super) fn upgrade_each(
    installed: &Path,
    cluster: &RealCluster,
    order: [usize; 3],
    mut after: impl FnMut(usize),
) {
    sh(
        installed,
        &format!("rm pulsar; cp '{}' pulsar", cluster.program().display()),
    );
    for node in order {
        pulsar(cluster, node, &["restart"]);
        cluster.wait_healthy();
        after(node);
    }
}

/// The programs of all nodes keep running, also those of the node that restarts.
fn upgrade_under_programs(
    (installed, cluster): &(TempDir, RealCluster),
    order: [usize; 3],
    mut after_each: impl FnMut(),
) {
    let load_dir = |node: usize, by: usize| cluster.mount(node).join(format!("by-{by}"));
    let loads = order.map(|node| (node, Load::start(load_dir(node, node))));
    upgrade_each(installed.path(), cluster, order, |node| {
        // Each step makes the pool grow, with daemons of both versions.
        sh(
            &cluster.mount(order[2]),
            &format!("fallocate -l 200M big-{node}; sync big-{node}"),
        );
        after_each();
    });

    for (node, load) in loads {
        let files = load.stop();
        check(load_dir(node % 3 + 1, node), files);
    }

    cluster.wait_status(1, "no problem", SOON, |status| {
        status["problems"].as_array().is_some_and(Vec::is_empty)
    });
    cluster.fsck(2);
}

#[test]
#[ignore = "needs root, /dev/fuse and the history"]
fn the_last_release_upgrades_under_programs() {
    let Some(previous) = release("last") else {
        return;
    };
    let old = running(&previous);
    let cluster = &old.1;
    let mut watchful = Watchful::start(cluster);
    upgrade_under_programs(&old, [1, 2, 3], || watchful.continue_unaware(cluster));
    watchful.add_snapshot(cluster);
}

#[test]
#[ignore = "needs root, /dev/fuse and the history"]
fn a_restored_old_program_stays_out() {
    let Some(previous) = release("last") else {
        return;
    };
    let (_installed, cluster) = running(&previous);
    cluster.stop(&[2]);
    sh(
        cluster.dir(),
        "cp --sparse=always state/n2/disk.img state/n2/data/raft.redb .",
    );
    cluster.stop(&[1, 3]);
    cluster.start(&[1, 2, 3]);
    // This command waits for the new level.
    pulsar(&cluster, 1, &["timings", "normal"]);

    // Only a new leader sends the old program the entries that it has lost.
    cluster.stop(&[2]);
    cluster.stop(&[1, 3]);
    cluster.start(&[1, 3]);
    let restore = format!(
        "cp --sparse=always disk.img state/n2; cp raft.redb state/n2/data
         '{previous}' --config state/n2/pulsar.toml start || true"
    );
    sh(cluster.dir(), &restore);
    soon("the old program's end", || {
        sh(cluster.dir(), "cat $(find state/n2 -name '*.log')").contains("does not understand")
    });
    write_synced(&cluster.mount(1).join("file"), b"new");

    cluster.start(&[2]);
    assert_eq!(sh(&cluster.mount(2), "cat file"), "new");
}

#[test]
#[ignore = "long: builds an old release"]
fn upgraded_disks_get_classes_without_moves() {
    let Some(previous) = release(FIRST_CANDIDATE) else {
        return;
    };
    let (_installed, cluster) = running(&previous);
    let places = || {
        cluster.wait_healthy();
        let status = cluster.status(1).expect("a status");
        let mirrors = status["mirrors"].as_array().expect("mirrors");
        Vec::from_iter(mirrors.iter().map(|mirror| mirror["copies"].clone()))
    };
    let before = places();

    cluster.stop(&[1, 2, 3]);
    cluster.start(&[1, 2, 3]);
    soon("each disk has a class", || {
        let status = cluster.status(1).unwrap_or_default();
        (0..3).all(|disk| status["disks"][disk]["class"].is_string())
    });
    pulsar(&cluster, 1, &["disk", "set", "d1", "class=ssd"]);
    pulsar(&cluster, 1, &["disk", "set", "d2", "class=hdd"]);
    assert!(pulsar(&cluster, 1, &["balance"]).contains("in balance"));
    assert_eq!(places(), before);
}

/// That release does not know the mark that a stop leaves in the mount state.
#[test]
#[ignore = "long: builds an old release"]
fn files_survive_a_second_attempt_to_upgrade() {
    let Some(previous) = release(FIRST_CANDIDATE) else {
        return;
    };
    let (installed, cluster) = running(&previous);
    let script = format!(
        "set -e; program='{}/pulsar' old='{previous}' new='{}'
         run() {{ install \"$1\" \"$program\"; \"$program\" --config state/n1/pulsar.toml $2 3>&-; }}
         run \"$new\" restart; run \"$new\" stop; run \"$old\" start
         until ls n1; do sleep 0.2; done
         exec 3>n1/file; run \"$new\" restart; echo kept >&3",
        installed.path().display(),
        cluster.program().display()
    );
    sh(cluster.dir(), &script);
}

#[test]
#[ignore = "long: builds an old release"]
fn nodes_upgrade_under_their_programs() {
    if let Some(previous) = release(VERSION_0_2) {
        upgrade_under_programs(&running(&previous), [1, 2, 3], || ());
        upgrade_under_programs(&running(&previous), [3, 2, 1], || ());
    }
}

/// The old release knows no hidden root. Each daemon also continues or restores the mounts that the
/// other helper has made.
#[test]
#[ignore = "long: builds an old release"]
fn helpers_and_daemons_of_both_versions_agree() {
    let Some(previous) = release(VERSION_0_2) else {
        return;
    };

    let (installed, cluster) = running(&previous);
    let dir = cluster.dir();
    let new = cluster.program().display().to_string();
    let mount = |helper: &str| {
        sh(
            dir,
            &format!("umount n1; '{helper}' --config state/n1/pulsar.toml mount dev n1"),
        )
    };
    let works = |step: &str| {
        assert_eq!(
            sh(
                dir,
                &format!("touch n2/{step}; rm n1/{step}; stat -c %i n1")
            ),
            "1\n"
        )
    };

    mount(&new);
    works("old-daemon");
    sh(installed.path(), &format!("rm pulsar; cp '{new}' pulsar"));
    pulsar(&cluster, 1, &["restart"]);
    works("restarted");

    let advises = || pulsar(&cluster, 1, &["status"]).contains("mount it again");
    assert!(advises());

    // The old daemon has switched INTERRUPT off, so only polling can end this wait.
    let _lock = crate::mounts::handover::locked(&cluster.mount(2).join("lock"));
    sh(dir, "flock -w 0.2 n1/lock true || [ $? = 1 ]");
    mount(&previous);
    assert!(!advises());

    works("old-helper");
    // A crash that undoes the removal would block this test's session.
    sh(dir, "sync -f n1");
    for end in ["crash", "stop"] {
        cluster.verb(end, &[1]);
        cluster.start(&[1]);
        works(end);
    }

    assert_eq!(
        sh(dir, "findmnt -vno SOURCE --mountpoint n1"),
        "dev\n",
        "the old helper's source stays"
    );
}

/// The two releases have different names for the child of the hidden root.
#[test]
#[ignore = "long: builds an old release"]
fn an_upgrade_keeps_a_mounts_source() {
    let Some(previous) = release(WITH_PREFIX) else {
        return;
    };

    let (installed, cluster) = running(&previous);
    let dir = cluster.dir();
    let new = cluster.program().display().to_string();
    let shown = |node| {
        sh(
            dir,
            &format!("ls n{node} >&2; findmnt -no SOURCE --mountpoint n{node} | tail -n 1"),
        )
    };
    let mount = |helper: &str| {
        sh(
            dir,
            &format!(
                "umount n2; ln -sf '{helper}' mount.pulsarfs; ./mount.pulsarfs --config \
                 state/n2/pulsar.toml dev n2"
            ),
        );
        shown(2)
    };

    assert_eq!(mount(&new), "dev[/root]\n");
    refused(
        &cluster,
        1,
        &["replicate", "demote", "dev"],
        "too old for this command",
    );
    sh(installed.path(), &format!("rm pulsar; cp '{new}' pulsar"));
    for node in [1, 2] {
        pulsar(&cluster, node, &["restart"]);
        cluster.wait_healthy();
    }

    assert_eq!(
        [shown(1), shown(2)],
        ["pulsar:dev[/root]\n", "dev[/root]\n"]
    );
    assert_eq!(
        [mount(&previous), mount(&new)],
        ["pulsar:dev[/root]\n", "dev[/.pulsarfs-root]\n"]
    );

    crate::mounts::stops::stop_and_end_connections(&cluster, 1);
    cluster.start(&[1]);
    assert_eq!(shown(1), "pulsar:dev[/.pulsarfs-root]\n");
}

/// The old daemon would write to a snapshot's blocks, past a quota, and into an immutable file.
#[test]
#[ignore = "long: builds an old release"]
fn new_features_wait_for_the_last_node() {
    let Some(previous) = release(VERSION_0_2) else {
        return;
    };

    let (installed, cluster) = running(&previous);
    sh(
        installed.path(),
        &format!("rm pulsar; cp '{}' pulsar", cluster.program().display()),
    );

    let upgrade = |node| {
        pulsar(&cluster, node, &["restart"]);
        cluster.wait_healthy();
    };
    let first_uses = [
        &["snapshot", "create", "dev", "s"][..],
        &["quota", "set", "dev", "--every-user", "--size", "1M"],
    ];
    let dir = cluster.dir();
    sh(dir, "echo one > n3/file");
    upgrade(1);
    upgrade(2);
    for command in &first_uses {
        refused(&cluster, 1, command, "upgrade or start n3");
    }

    sh(
        dir,
        "chattr +i n1/file 2>&1 | grep 'not supported'; echo two >> n3/file",
    );
    upgrade(3);
    for command in &first_uses {
        drop(pulsar(&cluster, 1, command));
    }

    sh(
        dir,
        "echo three >> n3/file; chattr +i n1/file; rm n3/file 2>&1 | grep 'not permitted'; chattr \
         -i n3/file",
    );
    assert_eq!(sh(dir, "cat n3/.snapshots/s/file"), "one\ntwo\n");
    cluster.fsck(2);
}

#[test]
#[ignore = "long: builds an old release"]
fn nodes_upgrade_one_by_one() {
    let Some(previous) = release(VERSION_0_1) else {
        return;
    };
    // The first node leads, so both versions lead a mixed cluster.
    for order in [[1, 2, 3], [3, 2, 1]] {
        let cluster = RealCluster::stored(3, |dir| {
            drop(sh(
                dir,
                &format!("'{previous}' dev up --disk-size 1G --dir \"$PWD\""),
            ))
        });
        for (done, node) in order.into_iter().enumerate() {
            if done > 0 {
                refused(
                    &cluster,
                    order[0],
                    &["fs", "set", "dev", "limit=none"],
                    "upgrade or start",
                );
            }

            refused(&cluster, node, &["restart"], "cannot hand over");
            let name = |other: usize| format!("by-{other}-beside-{node}");
            let others = order.into_iter().filter(|other| *other != node);
            let loads: Vec<_> = others
                .map(|other| (other, Load::start(cluster.mount(other).join(name(other)))))
                .collect();
            cluster.stop(&[node]);
            cluster.start(&[node]);
            cluster.wait_healthy();

            let written: Vec<_> = loads
                .into_iter()
                .map(|(other, load)| (other, load.stop()))
                .collect();
            for (other, files) in written {
                check(cluster.mount(node).join(name(other)), files);
            }
        }

        pulsar(&cluster, 2, &["fs", "set", "dev", "limit=none"]);
        cluster.fsck(2);
    }
}

/// Upgrades three booted machines from the Debian package of a release.
fn upgrade_the_package_of(commit: &str) {
    let Some(_) = release(commit) else { return };
    let dir = tempfile::tempdir_in(harness::cluster::base()).expect("a directory");
    let build = source("packaging/debian/build");
    let program = harness::cluster::pulsar();
    let package = sh(
        dir.path(),
        &format!(
            "DPKG_DEB_COMPRESSOR_TYPE=none '{}' '{}' .",
            build.display(),
            program.display()
        ),
    );

    on_machines(
        "long_packages.sh",
        &[
            package.trim().into(),
            built("tests/previous.sh", &[commit, "deb"]),
        ],
    );
}

#[test]
#[ignore = "long: builds an old release"]
fn the_manual_upgrades_the_first_release() {
    let Some(previous) = release(FIRST) else {
        return;
    };
    on_machines(
        "long_packages.sh",
        &[harness::cluster::pulsar(), previous.into()],
    );
}

#[test]
#[ignore = "long: builds an old release"]
fn the_manual_upgrades_the_first_package() {
    upgrade_the_package_of(VERSION_0_2);
}

#[test]
#[ignore = "long: builds an old release"]
fn the_manual_upgrades_the_last_package() {
    upgrade_the_package_of("last");
}

/// Fronts also wait for the last node.
#[test]
#[ignore = "long: builds an old release"]
fn old_programs_take_no_half_for_empty() {
    let Some(previous) = release(FIRST_CANDIDATE) else {
        return;
    };
    let (_installed, cluster) = running(&previous);
    let ssd = cluster.dir().join("ssd").display().to_string();
    let front = ["disk", "front", "d1", &format!("{ssd}:200M"), "--sparse"];
    cluster.stop(&[1]);
    cluster.start(&[1]);
    crate::common::refused(&cluster, 1, &front, "on all nodes");

    cluster.stop(&[2, 3]);
    cluster.start(&[2, 3]);
    cluster.wait_healthy();
    pulsar(&cluster, 1, &front);
    cluster.stop(&[1, 2, 3]);
    for half in [cluster.disk(1).display().to_string(), ssd] {
        let init = format!(
            "! '{previous}' --config old.toml init --state-dir old --listen 127.0.0.1 --disk \
             '{half}' 2>&1"
        );
        let said = sh(cluster.dir(), &init);
        assert!(said.contains("Pulsar data"), "{said}");
    }
}
