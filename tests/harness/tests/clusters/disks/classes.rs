//! File systems that choose a class of disks.

use crate::common::{Load, SOON, check, pulsar, refused};
use harness::cluster::{Options, RealCluster, sh};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::PathBuf;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn says(cluster: &RealCluster, line: &str, expected: &str) {
    let said = pulsar(cluster, 1, &words(line));
    assert!(said.contains(expected), "pulsar {line}: {said}");
}

fn add_ssd(cluster: &RealCluster, node: usize, name: &str, size: &str) {
    let disk = format!("{}/{name}{node}.img:{size}", cluster.dir().display());
    let said = pulsar(
        cluster,
        node,
        &["disk", "add", &disk, "--sparse", "--class", "SSD"],
    );
    assert!(said.contains("has the class ssd"), "{said}");
}

/// The disks d1 to d3 rotate, and hold `dev`. The disks d4 to d6 are empty SSDs.
fn mixed(ssd_size: &str) -> RealCluster {
    let cluster = RealCluster::up(&Options::default());
    cluster.wait_status(1, "the nodes guess the classes", SOON, |status| {
        all(&status["disks"]).all(|disk| disk["class"].is_string())
    });
    for disk in 1..=3 {
        says(
            &cluster,
            &format!("disk set d{disk} class=hdd"),
            "has the class hdd",
        );
    }
    refused(
        &cluster,
        2,
        &words("mkfs db --class ssd"),
        "disk set DISK class=ssd",
    );

    says(
        &cluster,
        "fs set dev class=hdd",
        "uses the disks of class hdd",
    );
    for node in 1..=3 {
        add_ssd(&cluster, node, "ssd", ssd_size);
    }
    cluster
}

fn mount(cluster: &RealCluster, node: usize, fs: &str) -> PathBuf {
    let dir = cluster.dir().join(format!("{fs}{node}"));
    std::fs::create_dir(&dir).expect("a mount point");
    pulsar(cluster, node, &["mount", fs, &dir.to_string_lossy()]);
    dir
}

fn all(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The classes of the disks with copies of a file system.
fn classes_of(status: &Value, fs: &str) -> Vec<String> {
    let mirrors = all(&status["mirrors"]).filter(|mirror| mirror["fs"] == fs);
    let copies = Vec::from_iter(mirrors.flat_map(|mirror| all(&mirror["copies"])));
    let disks =
        all(&status["disks"]).filter(|disk| copies.iter().any(|copy| copy["disk"] == disk["id"]));
    let classes = BTreeSet::from_iter(disks.filter_map(|disk| disk["class"].as_str()));
    classes.into_iter().map(String::from).collect()
}

fn has_problem(status: &Value, code: &str) -> bool {
    all(&status["problems"]).any(|problem| problem["code"] == code)
}

#[track_caller]
fn wait_in_class(cluster: &RealCluster, fs: &str, class: &str) {
    cluster.wait_status(1, "all copies lie in their class", SOON, |status| {
        classes_of(status, fs) == [class]
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_full_class_heals_into_the_other() {
    let cluster = mixed("200M");
    says(&cluster, "mkfs db --class ssd", "disks of class ssd");
    let db = mount(&cluster, 1, "db");
    let load = Load::start(cluster.mount(2).join("load"));
    sh(&db, "seq 300000 >rows; sync rows; ! fallocate -l 400M big");
    sh(
        &db,
        "n=0; while fallocate -l 8M part$n; do n=$((n + 1)); done; test $(du -sm | cut -f1) -gt 170",
    );
    check(cluster.mount(3).join("load"), load.stop());
    assert_eq!(
        classes_of(&cluster.status(1).expect("a status"), "db"),
        ["ssd"]
    );
    refused(
        &cluster,
        2,
        &words("fs set dev class=ssd"),
        "class ssd has no room",
    );

    says(&cluster, "disk remove d6", "outside class ssd");
    cluster.wait_status(2, "safe, but misplaced", SOON, |status| {
        has_problem(status, "copies_misplaced") && status["data_safe"]["level"] == "ok"
    });

    add_ssd(&cluster, 3, "next", "200M");
    wait_in_class(&cluster, "db", "ssd");
    sh(&mount(&cluster, 3, "db"), "seq 300000 | cmp rows");
    pulsar(&cluster, 2, &["fsck", "db"]);
    sh(cluster.dir(), "umount db1 db3");

    says(&cluster, "mkfs plain", "without --class");
    says(&cluster, "disk list", "ssd");
}

#[test]
#[ignore = "long: moves all copies several times"]
fn a_move_between_classes_survives_a_kill() {
    let cluster = mixed("1G");
    let sum = sh(
        &cluster.mount(1),
        "fallocate -l 300M big; head -c 40M /dev/urandom | tee old | md5sum; sync big old",
    );
    says(
        &cluster,
        "fs set dev class=ssd --dry-run",
        "of copies move to class ssd",
    );

    let load = Load::start(cluster.mount(1).join("load"));
    for (class, victim) in [("ssd", 3), ("hdd", 2)] {
        std::thread::scope(|scope| {
            let setting = format!("class={class}");
            let cluster = &cluster;
            scope.spawn(move || pulsar(cluster, 1, &["fs", "set", "dev", &setting]));
            cluster.wait_status(1, "the move has begun", SOON, |status| {
                classes_of(status, "dev").len() == 2
            });
            cluster.kill(&[victim]);
        });

        cluster.start(&[victim]);
        wait_in_class(&cluster, "dev", class);
        cluster.wait_healthy();
    }

    check(cluster.mount(3).join("load"), load.stop());
    assert_eq!(sh(&cluster.mount(2), "md5sum <old"), sum);
    cluster.fsck(2);
}

#[test]
#[ignore = "long: moves all copies several times"]
fn lost_ssds_cost_writers_no_copy() {
    let cluster = mixed("1G");
    says(
        &cluster,
        "fs set dev class=ssd",
        "uses the disks of class ssd",
    );
    let load = Load::start(cluster.mount(1).join("load"));
    for (node, disk) in [(3, "d6"), (2, "d5")] {
        cluster.kill(&[node]);
        sh(cluster.dir(), &format!("rm ssd{node}.img"));
        cluster.start(&[node]);
        pulsar(&cluster, 1, &["disk", "remove", disk]);
        cluster.wait_status(1, "all copies exist", SOON, |status| {
            status["data_safe"]["level"] == "ok"
        });
    }

    sh(&cluster.mount(2), "fallocate -l 200M big; sync big");
    cluster.wait_status(1, "safe, but misplaced", SOON, |status| {
        has_problem(status, "copies_misplaced") && status["data_safe"]["level"] == "ok"
    });

    add_ssd(&cluster, 2, "next", "1G");
    wait_in_class(&cluster, "dev", "ssd");
    check(cluster.mount(3).join("load"), load.stop());
    cluster.fsck(2);
}

#[test]
#[ignore = "long: fills a class"]
fn spilled_structures_return_to_flash() {
    let cluster = mixed("200M");
    says(&cluster, "mkfs other --class ssd --reserve", "reserved");
    says(
        &cluster,
        "fs set dev structures=ssd",
        "metadata of new files",
    );
    let load = Load::start(cluster.mount(1).join("load"));
    cluster.wait_status(2, "a warning", SOON, |status| {
        has_problem(status, "structures_spilled")
    });

    says(&cluster, "fs delete other --yes", "deleted");
    cluster.wait_status(1, "the structures lie on flash", SOON, |status| {
        classes_of(status, "dev").len() == 2 && status["classes"][0]["misplaced_bytes"] == 0
    });
    check(cluster.mount(3).join("load"), load.stop());
    cluster.fsck(2);
}
