//! Other disks stand in for absent copies, and a file system of a single copy blocks no rebuild.

use super::sectors::{places, unreadable, write_files};
use crate::common::{Load, SOON, check, pulsar, refused, soon, wait_events, wait_whole};
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, sh};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

#[track_caller]
pub(crate) fn on(cluster: &RealCluster, node: usize, line: &str) -> String {
    pulsar(cluster, node, &Vec::from_iter(line.split(' ')))
}

pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn has_problem(status: &Value, code: &str) -> bool {
    list(&status["problems"])
        .iter()
        .any(|one| one["code"] == code)
}

fn cluster_of(nodes: usize, disk_size: &'static str) -> RealCluster {
    let cluster = RealCluster::up(&Options {
        nodes,
        disk_size,
        ..Options::default()
    });
    let said = on(&cluster, 1, "heal");
    assert!(said.contains("is on") && said.contains("60 min"), "{said}");
    cluster
}

/// Lets a node's disk vanish for good.
pub(super) fn kill_disk(cluster: &RealCluster, node: usize) {
    let disk = cluster.disk(node);
    sh(cluster.dir(), &format!("truncate -s 0 {}", disk.display()));
    cluster.wait_status(1, "the disk has failed", SOON, |status| {
        let mut disks = list(&status["disks"]).iter();
        disks.any(|disk| disk["id"] == node && disk["state"] != "ok")
    });
}

/// Whether each mirror of `dev` has two current copies.
fn is_healed(status: &Value) -> bool {
    let is_current = |copy: &&Value| copy["state"] == "in_sync" && copy["reachable"] == true;
    let mut mirrors = list(&status["mirrors"]).iter().filter(|m| m["fs"] == "dev");
    mirrors.all(|mirror| list(&mirror["copies"]).iter().filter(is_current).count() >= 2)
}

#[track_caller]
pub(super) fn wait_healed(cluster: &RealCluster) {
    cluster.wait_status(1, "all has healed", SOON, is_healed);
}

pub(super) fn replace_disk(cluster: &RealCluster, node: usize, size: &str) -> String {
    let path = cluster.dir().join(format!("new{node}.img"));
    let line = format!("disk replace d{node} {}:{size} --sparse", path.display());
    on(cluster, node, &line)
}

fn available_mib(cluster: &RealCluster) -> u64 {
    free_mib(&cluster.mount(1))
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn stand_ins_come_yield_and_go() {
    let cluster = cluster_of(3, "1G");
    sh(&cluster.mount(1), "seq 500000 >old; sync old");
    refused(&cluster, 1, &["heal", "--after", "1s"], "between 5 s");
    let with_all_disks = available_mib(&cluster);
    kill_disk(&cluster, 2);
    let said = on(&cluster, 3, "heal");
    assert!(
        said.contains("d2 on n2") && said.contains("other disks get"),
        "{said}"
    );

    soon("df shows the dead disk", || {
        available_mib(&cluster) < with_all_disks * 9 / 10
    });
    let offered = available_mib(&cluster);
    on(&cluster, 3, "heal --after 5s");
    wait_healed(&cluster);
    let status = cluster.status(1).expect("a status");
    assert_eq!(status["data_safe"]["level"], "ok");
    assert!(has_problem(&status, "disk_faulted"), "{status:#}");
    assert_eq!(available_mib(&cluster), offered);

    let size = offered * 97 / 100;
    sh(
        &cluster.mount(1),
        &format!("fallocate -l {size}M bulk; sync bulk"),
    );
    cluster.wait_status(1, "the healing lacks space", SOON, |status| {
        has_problem(status, "heal_incomplete")
    });
    let events = on(&cluster, 3, "events");
    assert!(events.contains("programs need the space"), "{events}");

    sh(&cluster.mount(1), "rm bulk");
    replace_disk(&cluster, 2, "1G");
    wait_whole(&cluster, 1, 3);
    sh(&cluster.mount(2), "seq 500000 | cmp - old");
}

/// The size of the stand-ins on a disk.
fn stand_in_mib(status: &Value, disk: u64) -> u64 {
    let mut disks = list(&status["healing"]["stand_ins"]).iter();
    let own = disks.find(|own| own["id"] == disk);
    own.and_then(|own| own["size_bytes"].as_u64()).unwrap_or(0) >> 20
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn stand_ins_yield_before_writers_wait() {
    const REST_MIB: u64 = 24;

    let cluster = cluster_of(3, "1G");
    kill_disk(&cluster, 2);
    on(&cluster, 1, "heal --after 5s");
    wait_healed(&cluster);
    let in_stand_ins = stand_in_mib(&cluster.status(1).expect("a status"), 1);
    assert!(in_stand_ins > 0);

    // The file fits beside the stand-ins, so its writer reclaims none.
    let size = available_mib(&cluster) - in_stand_ins - REST_MIB;
    let fill = format!("fallocate -l {size}M bulk; sync bulk");
    sh(&cluster.mount(1), &fill);
    wait_events(&cluster, "programs need the space");
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn stand_ins_outlast_incurable_sectors() {
    let cluster = cluster_of(3, "1G");
    on(&cluster, 1, "balance stop");
    write_files(&cluster.mount(2));
    sh(&cluster.mount(2), "sync -f .");
    cluster.stop(&[1, 2, 3]);
    let found = [1, 2, 3].map(|node| places(&cluster.disk(node)));
    let block = (0, 0);
    let holders = Vec::from_iter((1..=3).filter(|node| found[node - 1].contains_key(&block)));
    let [worn, dead] = holders[..] else {
        panic!("the block lies on the nodes {holders:?}");
    };
    let place = found[worn - 1][&block];
    let disk = BadDisk::below(&cluster, worn);
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();

    kill_disk(&cluster, dead);
    on(&cluster, 1, "heal --after 5s");
    wait_healed(&cluster);
    disk.order(&format!("read EIO {place}"));
    let fill = "n=0; while fallocate -l 16M bulk$n; do n=$((n + 1)); done; rm bulk*";
    sh(&cluster.mount(1), fill);

    // Only a new daemon has none of the files in its cache.
    cluster.stop(&[dead]);
    cluster.start(&[dead]);
    assert_eq!(unreadable(&cluster.mount(dead)), BTreeSet::new());
    let events = on(&cluster, worn, "events");
    assert!(events.contains("have become regular copies"), "{events}");
    drop(cluster);
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn no_worn_disk_gets_the_only_copy() {
    let cluster = cluster_of(3, "1G");
    on(&cluster, 1, "balance stop");
    write_files(&cluster.mount(2));
    sh(&cluster.mount(2), "sync -f .");
    cluster.stop(&[1, 2, 3]);
    let found = [1, 2, 3].map(|node| places(&cluster.disk(node)));
    let holders = Vec::from_iter((1..=3).filter(|node| found[node - 1].contains_key(&(0, 0))));
    let disks = Vec::from_iter(holders.iter().map(|node| BadDisk::below(&cluster, *node)));
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();

    // Each copy lacks another block, so neither may stay alone.
    for (block, (node, disk)) in (0..).zip(holders.iter().zip(&disks)) {
        disk.order(&format!("read EIO {}", found[node - 1][&(0, block)]));
    }
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.pulsar(1, &["fs", "set", "dev", "copies=1", "--yes"]));
        cluster.wait_status(1, "the drop waits", SOON, |status| {
            let problems = status["problems"].to_string();
            problems.contains("move_waits") && problems.contains("even after a repair")
        });

        // Only a new daemon has none of the files in its cache.
        cluster.stop(&[1, 2, 3]);
    });
    cluster.start(&[1, 2, 3]);
    assert_eq!(unreadable(&cluster.mount(1)), BTreeSet::new());
    drop(cluster);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_advice_replaces_a_worn_disk() {
    let cluster = cluster_of(3, "1G");
    write_files(&cluster.mount(2));
    sh(&cluster.mount(2), "sync -f .");
    cluster.stop(&[1, 2, 3]);
    let found = [1, 2, 3].map(|node| places(&cluster.disk(node)));
    let worn = (1..=3).find(|node| found[node - 1].contains_key(&(0, 0)));
    let worn = worn.expect("a disk has the block");
    let disk = BadDisk::below(&cluster, worn);
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();

    disk.order(&format!("read EIO {}", found[worn - 1][&(0, 0)]));
    on(&cluster, 1, "scrub start");
    cluster.wait_status(1, "the disk is worn", SOON, |status| {
        has_problem(status, "disk_worn") && status["data_safe"]["level"] != "ok"
    });
    cluster.stop(&[worn]);
    cluster.start(&[worn]);
    cluster.wait_status(1, "it stays worn", SOON, |status| {
        has_problem(status, "disk_worn")
    });

    let new = cluster.dir().join("new.img");
    on(&cluster, worn, &format!("disk add {}:1G", new.display()));
    on(&cluster, worn, &format!("disk remove d{worn}"));
    cluster.wait_healthy();
    assert_eq!(unreadable(&cluster.mount(worn)), BTreeSet::new());
    drop(cluster);
}

/// The space that stand-ins leave free below the disk of `add_sparse_disk`.
const MARGIN_MIB: u64 = 60;

/// Gives n2 the disk d4, which is larger than its file system. Returns the path of that.
fn add_sparse_disk(cluster: &RealCluster) -> PathBuf {
    let mount = format!("mount -t tmpfs -o size={}M none below", 10 * MARGIN_MIB);
    sh(cluster.dir(), &format!("mkdir below; {mount}"));
    let below = cluster.dir().join("below");
    let line = format!("disk add {}/disk.img:2G --sparse", below.display());
    on(cluster, 2, &line);
    below
}

fn free_mib(dir: &Path) -> u64 {
    let text = sh(dir, "df --output=avail -m . | tail -n 1");
    text.trim().parse().expect("a number")
}

fn fill_margin(below: &Path) {
    let ballast = free_mib(below) - MARGIN_MIB * 3 / 4;
    sh(below, &format!("fallocate -l {ballast}M ballast"));
}

/// Takes the margin below d4 while slow disks fill its stand-ins. They must all go at once.
fn run_short_while_healing(is_replaced: bool) {
    let cluster = cluster_of(3, "1G");
    on(&cluster, 1, "balance stop");
    let fill = "for d in n1/a n1/b n2/c n2/d n3/e n3/f; do mkdir $d; seq 3000000 >$d/old; done";
    sh(cluster.dir(), fill);
    cluster.stop(&[1, 2, 3]);
    let sources = [1, 3].map(|node| BadDisk::below(&cluster, node));
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    let below = add_sparse_disk(&cluster);

    kill_disk(&cluster, 2);
    for source in &sources {
        source.order("slow 500");
    }
    on(&cluster, 1, "heal --after 5s");
    cluster.wait_status(1, "d4 has stand-ins", SOON, |status| {
        stand_in_mib(status, 4) > 0
    });

    let after = std::thread::scope(|scope| {
        if is_replaced {
            scope.spawn(|| replace_disk(&cluster, 2, "1G"));
            cluster.wait_status(1, "no disk is absent", SOON, |status| {
                list(&status["disks"]).iter().all(|d| d["state"] == "ok")
            });
        }
        fill_margin(&below);
        wait_events(&cluster, "lost their stand-ins");
        let after = cluster.status(1).expect("a status");
        for source in &sources {
            source.order("well");
        }
        after
    });
    for own in list(&after["healing"]["stand_ins"]) {
        let is_filled = own["size_bytes"] == own["current_bytes"];
        assert!(own["id"] != 4 || is_filled, "{own}");
    }

    sh(&below, "rm ballast");
    wait_healed(&cluster);
    let compare = "for d in a b c d e f; do seq 3000000 | cmp - $d/old; done";
    sh(&cluster.mount(2), compare);
    sh(cluster.dir(), "umount -l below");
    drop(cluster);
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn short_storage_ends_unfinished_stand_ins() {
    run_short_while_healing(false);
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn stand_ins_yield_during_a_replacement() {
    run_short_while_healing(true);
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn stand_ins_yield_to_their_storage() {
    let cluster = cluster_of(3, "1G");
    on(&cluster, 1, "balance stop");
    let fill = "for n in 1 2 3; do mkdir n$n/$n; seq 6000000 >n$n/$n/old; sync n$n/$n/old; done";
    sh(cluster.dir(), fill);
    let below = add_sparse_disk(&cluster);

    kill_disk(&cluster, 2);
    on(&cluster, 1, "heal --after 5s");
    wait_healed(&cluster);
    assert!(stand_in_mib(&cluster.status(1).expect("a status"), 4) > 0);

    fill_margin(&below);
    // Each stand-in that goes takes half a minute, because of the discards.
    cluster.wait_status(1, "the storage has its margin", 3 * SOON, |_| {
        free_mib(&below) >= MARGIN_MIB
    });

    wait_healed(&cluster);
    let compare = "for n in 1 2 3; do seq 6000000 | cmp - $n/old; done";
    sh(&cluster.mount(3), compare);
    sh(cluster.dir(), "umount -l below");
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn five_nodes_outlive_three_dead_disks() {
    let cluster = cluster_of(5, "4G");
    on(&cluster, 1, "heal --after 5s");
    let loads = [1, 3, 5].map(|node| Load::start(cluster.mount(node).join(format!("load{node}"))));

    let dying = [2, 3, 4];
    for node in dying {
        kill_disk(&cluster, node);
        wait_healed(&cluster);
    }
    let status = cluster.status(1).expect("a status");
    assert_eq!(list(&status["healing"]["absent"]).len(), dying.len());
    assert_eq!(status["data_safe"]["level"], "ok");

    for node in dying {
        replace_disk(&cluster, node, "4G");
    }
    wait_whole(&cluster, 1, 5);
    let written = loads.map(Load::stop);
    cluster.wait_healthy();

    // Only a new daemon has none of the files in its cache.
    cluster.stop(&[2]);
    cluster.start(&[2]);
    for (node, files) in [1, 3, 5].into_iter().zip(written) {
        check(cluster.mount(2).join(format!("load{node}")), files);
    }
    cluster.fsck(1);
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn returning_nodes_get_only_their_changes() {
    let cluster = cluster_of(3, "1G");
    on(&cluster, 1, "heal --after 5s");
    on(&cluster, 1, "balance stop");
    sh(&cluster.mount(2), "seq 5000000 >old; sync old");
    let layout = || cluster.status(1).expect("a status")["mirrors"].clone();
    let before = layout();

    cluster.kill(&[2]);
    cluster.wait_status(1, "n2 is down", SOON, |status| {
        has_problem(status, "node_down")
    });
    wait_healed(&cluster);
    sh(&cluster.mount(1), "echo new >new; sync new");
    cluster.start(&[2]);
    wait_whole(&cluster, 1, 3);

    assert_eq!(layout(), before);
    let events = on(&cluster, 2, "events");
    let copied = events
        .lines()
        .find(|line| line.contains("d2 is up to date"));
    assert!(copied.is_some_and(|line| !line.contains("MiB")), "{events}");
    sh(
        &cluster.mount(2),
        "seq 5000000 | cmp - old; grep -q new new",
    );
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn stand_ins_leave_a_drained_disk() {
    let cluster = cluster_of(4, "1G");
    on(&cluster, 1, "balance stop");
    kill_disk(&cluster, 2);
    on(&cluster, 1, "heal --after 5s");
    wait_healed(&cluster);
    let status = cluster.status(1).expect("a status");
    let disk = &status["healing"]["stand_ins"][0]["id"];

    on(&cluster, 1, "heal stop");
    let said = on(&cluster, 1, &format!("disk drain d{disk} --dry-run"));
    assert!(said.contains("pulsar heal start"), "{said}");

    on(&cluster, 1, "heal start");
    on(&cluster, 1, &format!("disk drain d{disk}"));
    wait_healed(&cluster);
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn single_copies_block_no_rebuild() {
    let cluster = cluster_of(3, "1G");
    on(&cluster, 1, "mkfs scratch --copies 1");
    let scratch = cluster.dir().join("scratch");
    let mount = format!("mount scratch {}", scratch.display());
    sh(cluster.dir(), "mkdir scratch");
    on(&cluster, 1, &mount);
    let fill = "for n in $(seq 12); do mkdir $n; seq 3000000 >$n/file; done; sync -f .";
    sh(&scratch, fill);
    sh(cluster.dir(), "umount scratch");

    // The first mirror has the root directory, which must survive.
    let status = cluster.status(1).expect("a status");
    let own = list(&status["mirrors"])
        .iter()
        .filter(|m| m["fs"] == "scratch");
    let disks = Vec::from_iter(own.filter_map(|mirror| mirror["copies"][0]["disk"].as_u64()));
    let victim = disks.iter().find(|disk| **disk != disks[0] && **disk != 1);
    let victim = *victim.expect("scratch lies on all disks") as usize;
    kill_disk(&cluster, victim);
    let said = cluster.pulsar(1, &["status"]).expect("a status").text;
    assert!(said.contains("still intact"), "{said}");

    let said = replace_disk(&cluster, victim, "1G");
    assert!(said.contains("stays in the cluster"), "{said}");
    wait_healed(&cluster);
    let disk = format!("d{victim}");
    refused(&cluster, 1, &["disk", "remove", &disk], "--accept-loss");
    let said = cluster.pulsar(1, &["status"]).expect("a status").text;
    assert!(!said.contains("disk replace"), "{said}");

    let said = on(
        &cluster,
        1,
        &format!("disk remove {disk} --accept-loss --yes"),
    );
    assert!(said.contains("loses its contents"), "{said}");
    wait_events(&cluster, "the automatic repair of scratch has ended");
    on(&cluster, 1, "losses ack");
    let repair = cluster.pulsar(1, &["fsck", "scratch", "--repair"]);
    let repair = repair.expect("a repair");
    assert!(repair.code <= 1, "{repair:?}");
    on(&cluster, 1, "fsck scratch");
    on(&cluster, 1, &mount);
    let count = "seq 3000000 >new; for f in */file; do cmp -s new $f && echo $f; done | wc -l";
    let intact = sh(&scratch, count);
    sh(cluster.dir(), "umount scratch");
    let intact: u32 = intact.trim().parse().expect("a number");
    assert!((1..12).contains(&intact), "{intact} of 12 files are intact");
}

fn has_note(status: &Value, code: &str) -> bool {
    list(&status["notes"]).iter().any(|one| one["code"] == code)
}

#[test]
#[ignore = "long: a further case"]
fn removing_files_makes_space_to_heal() {
    let cluster = cluster_of(3, "1G");
    sh(&cluster.mount(1), "seq 500000 >old; sync old");
    let status = cluster.status(1).expect("a status");
    assert!(!has_note(&status, "heal_lacks_space"), "{status:#}");

    let size = available_mib(&cluster) * 95 / 100;
    let fill = format!("fallocate -l {size}M bulk; sync bulk");
    sh(&cluster.mount(1), &fill);
    cluster.wait_status(1, "the healing would lack room", SOON, |status| {
        has_note(status, "heal_lacks_space") && status["can_heal_node"]["level"] != "ok"
    });

    // The first node trims for the cluster as long as it runs.
    cluster.kill(&[1]);
    cluster.wait_status(2, "the node is down", SOON, |status| {
        status["current"] == true && has_problem(status, "node_down")
    });
    on(&cluster, 2, "heal --after 5s");
    cluster.wait_status(2, "the healing lacks space", SOON, |status| {
        has_problem(status, "heal_incomplete")
    });
    sh(&cluster.mount(2), "rm bulk; sync .");
    cluster.wait_status(2, "all has healed", 2 * SOON, is_healed);

    cluster.start(&[1]);
    wait_whole(&cluster, 1, 3);
    sh(&cluster.mount(1), "seq 500000 | cmp - old");
    soon("the kept places are back", || {
        available_mib(&cluster) >= size
    });
    sh(&cluster.mount(1), &fill);
}
