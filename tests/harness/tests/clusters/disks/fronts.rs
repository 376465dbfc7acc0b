//! Disks keep their logs and tags on SSDs.

use crate::common::{Load, SOON, check, pulsar, refused, soon};
use harness::baddisk::BadDisk;
use harness::cluster::{Options, Output, RealCluster, run, sh};
use std::os::unix::process::CommandExt;
use std::process::Command;

fn three() -> RealCluster {
    RealCluster::up(&Options {
        disk_size: "500M",
        ..Options::default()
    })
}

fn path(cluster: &RealCluster, name: &str) -> String {
    cluster.dir().join(name).display().to_string()
}

/// Runs `pulsar disk …` on a node.
#[track_caller]
fn disk(cluster: &RealCluster, node: usize, line: &str) -> String {
    let words = Vec::from_iter(["disk"].into_iter().chain(line.split(' ')));
    pulsar(cluster, node, &words)
}

#[track_caller]
fn disk_refused(cluster: &RealCluster, node: usize, line: &str, why: &str) {
    let words = Vec::from_iter(["disk"].into_iter().chain(line.split(' ')));
    refused(cluster, node, &words, why);
}

/// Waits until `status` blames an SSD for the loss of these disks.
fn wait_for_ssd_failure(cluster: &RealCluster, disks: &str) {
    cluster.wait_status(1, "ssd_failed", SOON, |status| {
        let mut problems = status["problems"].as_array().into_iter().flatten();
        problems.any(|one| one["code"] == "ssd_failed" && one.to_string().contains(disks))
    });
}

fn is_in_settings(cluster: &RealCluster, node: usize, path: &str) -> bool {
    let settings = std::fs::read_to_string(cluster.config(node));
    settings.expect("the settings").contains(path)
}

/// Runs a command for stopped clusters on the first disk of each node, with further arguments.
fn offline(cluster: &RealCluster, name: &str, args: &[&str]) -> Output {
    let mut command = Command::new(cluster.program());
    command.arg0(name).args(args);
    command.args((1..=3).map(|node| cluster.disk(node)));
    run(command, SOON).expect("the command runs")
}

#[track_caller]
fn succeeds(output: &Output) {
    assert_eq!(output.code, 0, "{}{}", output.text, output.errors);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn fronts_come_and_go_under_load() {
    let cluster = three();
    let [one, two, spare, big] = ["one", "two", "spare", "big"].map(|name| path(&cluster, name));
    let load = Load::start(cluster.mount(1).join("load"));
    disk(&cluster, 1, &format!("front d1 {one}:100M"));
    disk(&cluster, 2, &format!("front d2 {spare}:100M --sparse"));
    disk(&cluster, 2, &format!("front d2 {two}:100M --sparse"));
    disk(&cluster, 3, &format!("front d3 {spare}"));
    disk(&cluster, 3, "front d3 --remove");
    let files = load.stop();
    assert!(!is_in_settings(&cluster, 3, &spare));
    assert!(disk(&cluster, 3, "list").contains(&two));
    assert!(!pulsar(&cluster, 1, &["events"]).contains("stale"));

    assert!(disk(&cluster, 1, &format!("front d1 {one}")).contains("already"));
    disk_refused(&cluster, 1, &format!("front d2 {one}"), "node n2");
    disk_refused(&cluster, 1, &format!("add {one} --overwrite"), "partition");
    disk_refused(&cluster, 1, &format!("replace-ssd d1 {spare}"), "d1 works");
    let too_large = format!("add {big}:20G --sparse --fast {one}");
    disk_refused(&cluster, 1, &too_large, "too small");
    sh(
        cluster.dir(),
        "for f in big foreign; do truncate -s 100M $f; mkswap $f || exit; done",
    );
    let both_used = format!("add {big} --fast {}", path(&cluster, "foreign"));
    disk_refused(&cluster, 1, &both_used, "applies to it too");

    let first = cluster.disk(1).display().to_string();
    sh(cluster.dir(), &format!("truncate -s 1G '{first}'"));
    assert!(disk(&cluster, 1, "grow d1").contains("has grown"));
    cluster.kill(&[1, 2, 3]);
    cluster.start(&[1, 2, 3]);
    cluster.wait_healthy();
    check(cluster.mount(2).join("load"), files);

    cluster.stop(&[1, 2, 3]);
    let partial = offline(&cluster, "fsck.pulsarfs", &["-n", &one]);
    assert!(partial.code != 0 && (partial.text + &partial.errors).contains("name that SSD"));
    succeeds(&offline(&cluster, "fsck.pulsarfs", &["-y", &two, &one]));
    let saved = path(&cluster, "saved");
    succeeds(&offline(
        &cluster,
        "pulsar",
        &["salvage", "--to", &saved, &one, &two],
    ));
    check(cluster.dir().join("saved/dev/load"), files);
}

#[test]
#[ignore = "long: a further case"]
fn one_command_replaces_a_pulled_ssd() {
    let flash = tempfile::tempdir_in(harness::cluster::base()).expect("a directory");
    sh(flash.path(), "truncate -s 100M ssd");
    let bad = BadDisk::serve(&flash.path().join("ssd"));
    let old = bad.image().display().to_string();
    let cluster = three();
    let [second, new, last] = ["second", "new", "last"].map(|name| path(&cluster, name));
    disk(&cluster, 2, &format!("front d2 {old} --sparse"));
    disk(
        &cluster,
        2,
        &format!("add {second}:500M --sparse --fast {old}"),
    );

    let load = Load::start(cluster.mount(2).join("load"));
    sh(&cluster.mount(2), "seq 500000 >numbers; sync numbers");
    for order in ["write EIO", "read EIO"] {
        bad.order(order);
    }
    wait_for_ssd_failure(&cluster, "d2, d4");
    disk(&cluster, 2, &format!("replace-ssd d4 {new}:100M --sparse"));
    cluster.wait_healthy();
    let files = load.stop();

    // The next SSD is already gone when the daemon starts.
    cluster.stop(&[2]);
    std::fs::write(&new, "").expect("an empty file");
    cluster.start(&[2]);
    wait_for_ssd_failure(&cluster, "d5, d6");
    assert!(pulsar(&cluster, 2, &["status"]).contains("do not add it as a disk"));
    disk(&cluster, 2, &format!("replace-ssd d5 {last}:100M --sparse"));
    cluster.wait_healthy();
    assert!(!is_in_settings(&cluster, 2, &old) && !is_in_settings(&cluster, 2, &new));

    check(cluster.mount(2).join("load"), files);
    sh(&cluster.mount(2), "seq 500000 | cmp numbers");
    cluster.stop(&[1, 2, 3]);
    succeeds(&offline(&cluster, "fsck.pulsarfs", &["-n", &second, &last]));
}

/// Restarts n2 without the device of one disk.
fn lose_back(cluster: &RealCluster, back: &str) {
    cluster.wait_healthy();
    std::fs::remove_file(back).expect("a disk");
    pulsar(cluster, 2, &["restart"]);
    cluster.wait_status(2, "disk_missing", SOON, |status| {
        status["problems"].to_string().contains("disk_missing")
    });
}

/// The SSD has space for the fronts of two small disks, or for that of a disk of 1 GiB.
#[test]
#[ignore = "long: a further case"]
fn a_new_disk_inherits_the_ssd() {
    let cluster = three();
    let ssd = path(&cluster, "ssd");
    disk(&cluster, 2, &format!("front d2 {ssd}:90M --sparse"));
    sh(&cluster.mount(2), "seq 500000 >numbers; sync numbers");

    let named = format!("1G --fast {ssd}");
    let mut back = cluster.disk(2).display().to_string();
    for (old, new, result) in [
        ("d2", "500M", "d4 has its front"),
        ("d4", "1G", "d5 has its front"),
        ("d5", &named, "d6 has its front"),
        ("d6", "2G", "d7 has no front"),
    ] {
        lose_back(&cluster, &back);
        back = path(&cluster, &format!("after-{old}"));
        if old == "d2" {
            let tiny = format!("replace d2 {back}-tiny:90M --sparse");
            disk_refused(&cluster, 2, &tiny, "the new disk is too small");
        }
        let said = disk(&cluster, 2, &format!("replace {old} {back}:{new} --sparse"));
        assert!(said.contains(result), "{said}");
        let has_front = disk(&cluster, 2, "list").contains(&ssd);
        assert_eq!(has_front, old != "d6");
    }

    cluster.wait_healthy();
    sh(&cluster.mount(2), "seq 500000 | cmp numbers");
}

/// The SSD's image lacks the old front, like an SSD after a crash in `disk replace`.
#[test]
#[ignore = "long: a further case"]
fn replace_remembers_an_erased_front() {
    let cluster = three();
    let [ssd, back, new] = ["ssd", "back", "new"].map(|name| path(&cluster, name));
    disk(&cluster, 2, &format!("front d2 {ssd}:100M --sparse"));
    sh(cluster.dir(), "cp --sparse=always ssd image");
    disk(
        &cluster,
        2,
        &format!("add {back}:500M --sparse --fast {ssd}"),
    );
    soon("the list has the SSD's use for both disks", || {
        disk(&cluster, 1, "list").matches("MiB of").count() == 2
    });

    sh(cluster.dir(), "mv image ssd");
    lose_back(&cluster, &back);
    let said = disk(&cluster, 2, &format!("replace d4 {new}:500M --sparse"));
    assert!(said.contains("d5 has its front"), "{said}");
    cluster.wait_healthy();
}

#[test]
#[ignore = "long: a further case"]
fn a_cancel_may_precede_the_copying() {
    let flash = tempfile::tempdir_in(harness::cluster::base()).expect("a directory");
    sh(flash.path(), "truncate -s 100M ssd");
    let bad = BadDisk::serve(&flash.path().join("ssd"));
    let ssd = bad.image().display().to_string();
    let cluster = three();
    let descriptors = "ls -l /proc/$(cut -d' ' -f1 state/n2/data/pulsard.pid)/fd || true";

    bad.order("slow 200");
    let front = format!("front d2 {ssd} --sparse");
    std::thread::scope(|scope| {
        scope.spawn(|| disk_refused(&cluster, 2, &front, "cancelled"));
        soon("the daemon examines the SSD", || {
            sh(cluster.dir(), descriptors).contains(&ssd)
        });
        disk(&cluster, 2, "front d2 --cancel");
    });
    assert!(!is_in_settings(&cluster, 2, &ssd));
}

#[test]
#[ignore = "long: a further case"]
fn moves_survive_cancels_and_bad_sectors() {
    let flash = tempfile::tempdir_in(harness::cluster::base()).expect("a directory");
    sh(flash.path(), "truncate -s 100M ssd");
    let bad = BadDisk::serve(&flash.path().join("ssd"));
    let old = bad.image().display().to_string();
    let cluster = RealCluster::up(&Options {
        disk_size: "500M",
        copies: 3,
        ..Options::default()
    });
    sh(&cluster.mount(2), "seq 500000 >numbers; sync numbers");

    let to_old = format!("front d2 {old} --sparse");
    disk_refused(&cluster, 2, "front d2 --cancel", "not moving");
    bad.order("slow 200");
    std::thread::scope(|scope| {
        scope.spawn(|| disk_refused(&cluster, 2, &to_old, "cancelled"));
        soon("the move ends", || {
            let answer = cluster.pulsar(2, &["disk", "front", "d2", "--cancel"]);
            answer.expect("an answer").code == 0
        });
    });
    bad.order("well");
    assert!(!is_in_settings(&cluster, 2, &old));

    // These blocks have the end of the log, the summary, the bitmap and the first tags.
    disk(&cluster, 2, &to_old);
    pulsar(&cluster, 2, &["restart"]);
    bad.order("read EIO 8000-8600");
    let new = path(&cluster, "new");
    disk(&cluster, 2, &format!("front d2 {new}:100M --sparse"));

    pulsar(&cluster, 2, &["scrub", "start"]);
    soon("the scrub ends", || {
        pulsar(&cluster, 2, &["scrub", "status"]).contains("scrub: done")
    });
    sh(&cluster.mount(2), "seq 500000 | cmp numbers");
    cluster.stop(&[1, 2, 3]);
    succeeds(&offline(&cluster, "fsck.pulsarfs", &["-n", &new]));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_settings_outlast_a_wrong_ssd() {
    let cluster = three();
    let [ssd, former, back] = ["ssd", "former", "back"].map(|name| path(&cluster, name));
    let add = format!("add {back}:100M --sparse --fast {former}:100M");
    disk(&cluster, 2, &add);
    disk(&cluster, 2, &format!("front d4 {ssd}:100M --sparse"));

    sh(cluster.dir(), "mv former ssd");
    pulsar(&cluster, 2, &["restart"]);
    wait_for_ssd_failure(&cluster, "d4");
    assert!(is_in_settings(&cluster, 2, &ssd));

    disk(&cluster, 2, "remove d4");
    soon("the settings have neither half", || {
        !is_in_settings(&cluster, 2, &ssd) && !is_in_settings(&cluster, 2, &back)
    });
}

#[test]
#[ignore = "long: a further case"]
fn a_restored_half_catches_up() {
    let cluster = RealCluster::up(&Options {
        disk_size: "300M",
        copies: 3,
        ..Options::default()
    });
    let ssd = path(&cluster, "ssd");
    disk(&cluster, 3, &format!("front d3 {ssd}:100M --sparse"));

    for (round, half) in [cluster.disk(3).display().to_string(), ssd.clone()]
        .iter()
        .enumerate()
    {
        sh(cluster.dir(), &format!("cp --sparse=always '{half}' image"));
        sh(
            &cluster.mount(1),
            &format!("seq 500000 >{round}; sync {round}"),
        );
        cluster.stop(&[3]);
        sh(cluster.dir(), &format!("mv image '{half}'"));
        cluster.start(&[3]);
        assert!(pulsar(&cluster, 3, &["events"]).contains("different times"));
        cluster.wait_healthy();
    }

    cluster.stop(&[1, 2, 3]);
    let third = cluster.disk(3).display().to_string();
    let saved = path(&cluster, "saved");
    let salvaged = cluster.pulsar(3, &["salvage", "--to", &saved, &third, &ssd]);
    salvaged.expect("salvage runs");
    sh(
        cluster.dir(),
        "for n in 0 1; do seq 500000 | cmp saved/dev/$n || exit; done",
    );
    succeeds(&offline(&cluster, "fsck.pulsarfs", &["-n", &ssd]));
}

fn save_the_third(cluster: &RealCluster) {
    cluster.stop(&[3]);
    sh(cluster.dir(), "cp -a --sparse=always state/n3 image");
    cluster.start(&[3]);
    sh(&cluster.mount(3), "touch returned; sync returned");
}

fn restore_the_third(cluster: &RealCluster) {
    cluster.stop(&[3]);
    sh(
        cluster.dir(),
        "rm -r state/n3/data && cp -a image/data image/disk.img image/pulsar.toml state/n3",
    );
    cluster.start(&[3]);
}

#[test]
#[ignore = "long: a further case"]
fn a_loss_protects_a_forgotten_front() {
    let cluster = RealCluster::up(&Options {
        disk_size: "300M",
        copies: 1,
        ..Options::default()
    });
    let ssd = path(&cluster, "ssd");
    sh(&cluster.mount(1), "fallocate -l 600M big; sync big");
    save_the_third(&cluster);

    disk(&cluster, 3, &format!("front d3 {ssd}:100M --sparse"));
    sh(
        &cluster.mount(1),
        "for at in $(seq 0 20 599); do echo new | dd of=big bs=1M seek=$at conv=notrunc,fsync; done",
    );
    restore_the_third(&cluster);
    cluster.wait_status(3, "data_lost", SOON, |status| {
        status["problems"].to_string().contains("data_lost")
    });

    let again = format!("front d3 {ssd} --overwrite");
    disk_refused(&cluster, 3, &again, "salvage");
    soon("the repair ends", || {
        drop(cluster.pulsar(3, &["losses", "ack"]));
        let status = pulsar(&cluster, 3, &["status", "--json"]);
        !status.contains("data_lost") && !status.contains("repair_pending")
    });
    disk(&cluster, 3, &again);
}

#[test]
#[ignore = "long: a further case"]
fn a_restored_machine_regains_its_newer_ssd() {
    let cluster = three();
    let [ssd, added] = ["ssd", "added"].map(|name| path(&cluster, name));
    save_the_third(&cluster);

    disk(&cluster, 3, &format!("front d3 {ssd}:100M --sparse"));
    disk(&cluster, 3, &format!("add {added}:100M --sparse"));
    sh(&cluster.mount(1), "seq 500000 >numbers; sync numbers");
    cluster.wait_healthy();

    restore_the_third(&cluster);
    cluster.wait_status(3, "the remedy", SOON, |status| {
        status["problems"].to_string().contains("disk adopt")
    });
    disk(&cluster, 3, &format!("adopt {added}"));
    cluster.wait_healthy();

    // Only the disk's own node can prove that the front is unused.
    let elsewhere = format!("front d1 {ssd} --overwrite");
    disk_refused(&cluster, 1, &elsewhere, "must stay");
    disk_refused(&cluster, 3, &format!("front d3 {ssd}"), "--overwrite");
    disk(&cluster, 3, &format!("front d3 {ssd} --overwrite"));
    pulsar(&cluster, 3, &["restart"]);
    cluster.wait_healthy();
    assert!(disk(&cluster, 3, "list").contains(&ssd));
    sh(&cluster.mount(3), "seq 500000 | cmp numbers");
}

#[test]
#[ignore = "long: a further case"]
fn a_node_adopts_both_halves() {
    let cluster = RealCluster::up(&Options {
        disk_size: "300M",
        copies: 1,
        ..Options::default()
    });
    let [own, other] = ["own", "other"].map(|name| path(&cluster, name));
    disk(&cluster, 1, &format!("front d1 {other}:100M --sparse"));
    disk(&cluster, 3, &format!("front d3 {own}:100M --sparse"));
    sh(
        &cluster.mount(3),
        "fallocate -l 600M big; seq 500000 >numbers; sync big numbers",
    );
    cluster.stop(&[3]);
    soon("n3 is down", || {
        pulsar(&cluster, 1, &["node", "list"]).contains("down")
    });

    let back = cluster.disk(3).display().to_string();
    for half in [&back, &own] {
        disk_refused(
            &cluster,
            1,
            &format!("add {half} --overwrite"),
            "current copy",
        );
    }
    disk_refused(&cluster, 1, &format!("adopt {own}"), "--front");
    disk_refused(
        &cluster,
        1,
        &format!("adopt {back} --fast {other}"),
        "other half",
    );
    disk(&cluster, 1, &format!("adopt {back} --fast {own}"));
    pulsar(&cluster, 1, &["restart"]);
    sh(&cluster.mount(1), "seq 500000 | cmp numbers");
    assert!(disk(&cluster, 2, "list").contains(&own));

    // The daemon searches for no file, so the settings must follow one that has moved.
    let moved = path(&cluster, "moved");
    std::fs::rename(&own, &moved).expect("a new name");
    pulsar(&cluster, 1, &["restart"]);
    wait_for_ssd_failure(&cluster, "d3");
    disk(&cluster, 1, &format!("adopt {back} --fast {moved}"));
    assert!(is_in_settings(&cluster, 1, &moved) && !is_in_settings(&cluster, 1, &own));
}
