//! Parts that leave a cluster, and their replacements: lost machines, nodes and disks that are
//! emptied first, disks that move to another machine, and deleted file systems. The tests need root
//! and /dev/fuse. `ci` runs them.

use crate::common::*;
use crate::recovery::rescue_load::{Changes, RescueLoad, write_version};
use harness::cluster::{Options, RealCluster, sh, within};
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Destroys a machine with its disk.
fn destroy(cluster: &RealCluster, node: usize) {
    cluster.kill(&[node]);
    fs::remove_file(cluster.disk(node)).expect("its disk");
    fs::remove_dir_all(cluster.dir().join(format!("state/n{node}/data"))).expect("its state");
}

/// Replaces a lost node under load. The new one gets the same name and address.
fn replace(choose: impl FnOnce(&RealCluster) -> usize) {
    let cluster = RealCluster::up(&Options::default());
    let lost = choose(&cluster);
    let stays = lost % 3 + 1;
    let other = (lost + 1) % 3 + 1;
    let name = format!("n{lost}");
    let load = Load::start(cluster.mount(stays).join("load"));
    let listen = address(&cluster, stays, &name);
    refused(
        &cluster,
        stays,
        &["node", "remove", &name],
        "has file systems mounted",
    );
    refused(
        &cluster,
        stays,
        &["node", "remove", &name, "--accept-loss"],
        &format!("run 'pulsar stop' on {name}"),
    );
    destroy(&cluster, lost);
    cluster.wait_status(stays, "the node is down", SOON, |s| {
        s["nodes"][lost - 1]["up"] == false
    });

    let told = pulsar(&cluster, stays, &["node", "remove", &name, "--dry-run"]);
    assert!(
        told.contains("nothing was changed") && told.contains("only current copy"),
        "{told}"
    );

    pulsar(&cluster, stays, &["node", "remove", &name]);
    // The name and the address of the old node are free again.
    let new = Joined::new(&cluster, stays, &name, &listen);
    wait_whole(&cluster, stays, 3);

    let files = load.stop();
    check(new.mount.join("load"), files);

    // The new copies must suffice without the node that they were copied from.
    cluster.kill(&[stays]);
    check(new.mount.join("load"), files);
    check(cluster.mount(other).join("load"), files);
    cluster.start(&[stays]);
    wait_whole(&cluster, stays, 3);
    cluster.fsck(other);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn lost_leader_is_replaced_under_load() {
    replace(|cluster| {
        // The first node has a test of its own, so another one must lead.
        cluster.kill(&[1]);
        cluster.wait_status(2, "the node is down", SOON, |s| {
            s["nodes"][0]["up"] == false
        });
        cluster.start(&[1]);
        wait_whole(cluster, 2, 3);
        let status = cluster.status(2).expect("a status");
        (1..=3)
            .find(|node| status["leader"] == format!("n{node}"))
            .expect("a leader")
    });
}

#[test]
#[ignore = "long: takes much processor time"]
fn lost_first_node_is_replaced() {
    replace(|_| 1);
}

/// With patient timings, nodes become voters last, long after their disks and mounts are ready.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn new_clusters_survive_their_first_node() {
    let cluster = RealCluster::up(&Options {
        timings: "patient",
        ..Options::default()
    });
    cluster.kill(&[1]);
    cluster.wait_status(2, "the node is down", SOON, |s| {
        s["nodes"][0]["up"] == false
    });
    sh(&cluster.mount(2), "echo still here >a; sync a");
}

#[test]
#[ignore = "long: has five nodes"]
fn two_of_five_nodes_are_replaced() {
    let cluster = RealCluster::up(&Options {
        nodes: 5,
        copies: 3,
        ..Options::default()
    });
    let load = Load::start(cluster.mount(2).join("load"));
    let lost = ["n1", "n4"].map(|name| (name, address(&cluster, 2, name)));
    destroy(&cluster, 1);
    destroy(&cluster, 4);
    cluster.wait_status(2, "they are down", SOON, |s| {
        s["nodes"][0]["up"] == false && s["nodes"][3]["up"] == false
    });
    for (name, _) in &lost {
        pulsar(&cluster, 2, &["node", "remove", name]);
    }

    let joined = lost.map(|(name, listen)| Joined::new(&cluster, 2, name, &listen));
    wait_whole(&cluster, 2, 5);
    let files = load.stop();
    cluster.kill(&[2]);
    check(joined[1].mount.join("load"), files);
    cluster.start(&[2]);
}

#[test]
#[ignore = "long: a further case"]
fn first_node_leaves_after_its_copies() {
    let cluster = RealCluster::up(&Options::default());
    let load = Load::start(cluster.mount(2).join("load"));
    let new = Joined::new(&cluster, 2, "n4", &free_address());
    sh(cluster.dir(), "umount n1");
    pulsar(&cluster, 2, &["node", "remove", "n1"]);
    wait_whole(&cluster, 2, 3);
    // The removed node must not start again.
    assert!(!cluster.config(1).exists(), "its settings are put aside");
    let files = load.stop();
    check(new.mount.join("load"), files);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn disks_of_lost_nodes_are_adopted() {
    // The file system is reserved, so that the other disks have no space for more copies.
    let cluster = RealCluster::up(&Options {
        reserve: true,
        ..Options::default()
    });
    let load = Load::start(cluster.mount(2).join("load"));
    let disk = cluster.disk(3).display().to_string();
    refused(&cluster, 1, &["disk", "adopt", &disk], "in use on n3");
    cluster.kill(&[3]);
    cluster.wait_status(1, "the node is down", SOON, |s| {
        s["nodes"][2]["up"] == false
    });
    pulsar(&cluster, 1, &["disk", "adopt", &disk]);
    pulsar(&cluster, 1, &["node", "remove", "n3"]);
    cluster.wait_status(1, "copies have no place", SOON, |s| {
        s["problems"]
            .as_array()
            .is_some_and(|problems| problems.iter().any(|p| p["code"] == "copies_lacking"))
    });

    let more = cluster
        .dir()
        .join("state/n2/more.img")
        .display()
        .to_string();
    pulsar(&cluster, 2, &["disk", "add", &more, "--size", "1G"]);
    wait_whole_on_two(&cluster);

    // The disk now belongs to this node permanently.
    cluster.verb("stop", &[1]);
    cluster.verb("start", &[1]);
    wait_whole_on_two(&cluster);
    let files = load.stop();
    check(cluster.mount(2).join("load"), files);

    // There is space for its copies on the other disk.
    pulsar(
        &cluster,
        1,
        &["mkfs", "scratch", "--copies", "1", "--size", "64M"],
    );
    refused(
        &cluster,
        1,
        &["fs", "delete", "nothing", "--yes"],
        "there is no file system nothing",
    );
    refused(&cluster, 1, &["fs", "delete", "dev", "--yes"], "is in use");
    pulsar(&cluster, 1, &["fs", "delete", "scratch", "--yes"]);
    assert!(!pulsar(&cluster, 1, &["fs", "list"]).contains("scratch"));
    check(cluster.mount(1).join("load"), files);
    assert!(Path::new(&disk).exists());
}

#[test]
#[ignore = "long: repeats the removal of a disk"]
fn removed_disks_are_emptied_first() {
    // The file system is reserved, so that the other disks have no space for more copies.
    let cluster = RealCluster::up(&Options {
        reserve: true,
        ..Options::default()
    });
    let load = Load::start(cluster.mount(1).join("load"));
    refused(&cluster, 1, &["disk", "remove", "d3"], "room");

    let more = cluster
        .dir()
        .join("state/n3/more.img")
        .display()
        .to_string();
    pulsar(&cluster, 3, &["disk", "add", &more, "--size", "1G"]);

    let told = pulsar(&cluster, 1, &["disk", "remove", "d3"]);
    eprintln!("{told}");
    fs::remove_file(cluster.disk(3)).expect("nobody needs it");
    wait_whole(&cluster, 1, 3);

    let files = load.stop();
    // One of the two other nodes is killed, so the new disk must have the contents of the old one.
    cluster.kill(&[1]);
    check(cluster.mount(3).join("load"), files);
    cluster.start(&[1]);
    wait_whole(&cluster, 3, 3);
    cluster.fsck(3);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_witness_keeps_two_nodes_going() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let token = pulsar(&cluster, 1, &["token"]);
    let (witness, output) = Joined::make(&cluster, &token, "witness", &free_address(), None);
    assert_eq!(output.code, 0, "{}{}", output.text, output.errors);

    let can_lose = |level: &'static str| {
        move |status: &serde_json::Value| status["can_lose_node"]["level"] == level
    };
    for (lost, stays) in [(1, 2), (2, 1)] {
        cluster.wait_status(stays, "any node can be lost", SOON, can_lose("ok"));
        let dir = cluster.mount(stays).join(format!("load-{lost}"));
        let load = Load::start(dir.clone());
        cluster.kill(&[lost]);
        cluster.wait_status(stays, "the node is down", SOON, |s| {
            s["nodes"][lost - 1]["up"] == false
        });
        check(dir, load.stop());
        cluster.start(&[lost]);
    }

    cluster.wait_status(1, "any node can be lost", SOON, can_lose("ok"));
    witness.run(&["stop"]);
    cluster.wait_status(1, "no other node can be lost", SOON, can_lose("warning"));
    let load = Load::start(cluster.mount(1).join("load"));
    check(cluster.mount(2).join("load"), load.stop());
}

/// Waits until all data is on two nodes. The status still warns, because the cluster cannot lose
/// another node.
#[track_caller]
fn wait_whole_on_two(cluster: &RealCluster) {
    cluster.wait_status(1, "all data is on two nodes", SOON, |s| {
        s["data_safe"]["level"] == "ok"
            && s["nodes"].as_array().is_some_and(|nodes| nodes.len() == 2)
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn removed_nodes_and_tokens_are_refused() {
    let cluster = RealCluster::up(&Options::default());
    cluster.kill(&[3]);
    cluster.wait_status(1, "the node is down", SOON, |s| {
        s["nodes"][2]["up"] == false
    });
    pulsar(&cluster, 1, &["node", "remove", "n3"]);

    // The node was only switched off. When its daemon learns of the removal, it ends.
    let started = cluster.pulsar(3, &["start"]).expect("pulsar start runs");
    eprintln!("{}{}", started.text, started.errors);
    let settings = cluster.config(3);
    within(SOON, "the end of a removed node", move || {
        while settings.exists() {
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    assert_eq!(
        cluster.status(1).expect("a status")["nodes"]
            .as_array()
            .map(Vec::len),
        Some(2)
    );

    let stolen = pulsar(&cluster, 1, &["token"]);
    pulsar(&cluster, 2, &["token", "revoke", stolen.trim()]);
    let (_thief, output) = Joined::with(&cluster, &stolen, "thief", &free_address());
    assert!(
        output.code != 0 && output.errors.contains("revoked"),
        "{}{}",
        output.text,
        output.errors
    );

    let single = pulsar(&cluster, 1, &["token", "--uses", "1", "--valid", "1h"]);
    let (_first, output) = Joined::with(&cluster, &single, "n4", &free_address());
    assert_eq!(output.code, 0, "{}{}", output.text, output.errors);
    let (_second, output) = Joined::with(&cluster, &single, "n5", &free_address());
    assert!(
        output.code != 0 && output.errors.contains("used up"),
        "{}{}",
        output.text,
        output.errors
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn one_survivor_of_three_continues() {
    let cluster = RealCluster::up(&Options {
        copies: 3,
        ..Options::default()
    });
    let load = Load::start(cluster.mount(1).join("load"));
    let last = cluster.mount(3).join("load/20");
    within(SOON, "some files", move || {
        while !last.exists() {
            std::thread::sleep(Duration::from_millis(50));
        }
    });

    let files = load.stop();
    cluster.stop(&[2]);
    refused(
        &cluster,
        2,
        &["recover", "--accept-loss"],
        "has its majority",
    );
    cluster.start(&[2]);
    cluster.wait_healthy();
    write_version(&cluster.mount(1), 1);
    let programs = RescueLoad::start(&cluster, &[1, 2, 3]);
    cluster.kill(&[1, 2, 3]);
    for lost in [1, 3] {
        fs::remove_file(cluster.disk(lost)).expect("its disk");
        fs::remove_dir_all(cluster.dir().join(format!("state/n{lost}/data"))).expect("its state");
    }

    let told = pulsar(&cluster, 2, &["recover"]);
    assert!(
        told.contains("has a copy of everything") && told.contains("Nothing was changed"),
        "{told}"
    );

    pulsar(&cluster, 2, &["recover", "--accept-loss"]);
    cluster.start(&[2]);
    cluster.wait_status(2, "it serves its mount again", SOON, |s| {
        s["mounts"]
            .as_array()
            .is_some_and(|mounts| !mounts.is_empty())
    });
    check(cluster.mount(2).join("load"), files);
    for lost in ["n1", "n3"] {
        pulsar(&cluster, 2, &["node", "remove", lost, "--accept-loss"]);
    }
    programs.judge(&cluster, &[2], 1, Changes::MayStay);

    let new = Joined::new(&cluster, 2, "n1", &free_address());
    check(new.mount.join("load"), files);
    cluster.fsck(2);
}

/// With two copies, the survivor lacks a part that only the other lost node could give it.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_removal_awaits_no_other_lost_node() {
    let cluster = RealCluster::up(&Options::default());
    for node in 1..=3 {
        sh(
            &cluster.mount(node),
            &format!("dd if=/dev/zero of={node} bs=1M count=1 conv=fsync status=none"),
        );
    }

    cluster.kill(&[1, 2, 3]);
    let told = cluster.dev(&["start", "2"]);
    assert!(told.contains("serves nothing until a majority"), "{told}");
    cluster.kill(&[2]);

    let told = pulsar(&cluster, 2, &["recover", "--accept-loss"]);
    assert!(told.contains("has no copy on this node"), "{told}");
    let told = cluster.dev(&["start", "2"]);
    assert!(told.contains("hold a majority of the votes"), "{told}");

    pulsar(&cluster, 2, &["node", "remove", "n1", "--accept-loss"]);
    refused(
        &cluster,
        2,
        &["node", "remove", "n3", "--accept-loss"],
        "pulsar fs delete dev",
    );
}

/// Waits until a node votes again. Then checks that the cluster continues when another node dies.
fn votes_again(cluster: &RealCluster, node: usize, files: u32) {
    cluster.start(&[node]);
    cluster.wait_healthy();
    for observer in 1..=3 {
        cluster.wait_status(observer, "any node can be lost", SOON, |status| {
            status["can_lose_node"]["level"] == "ok"
        });
    }
    let other = if node == 1 { 2 } else { 1 };
    cluster.kill(&[other]);
    check(cluster.mount(node).join("load"), files);
    cluster.start(&[other]);
    cluster.wait_healthy();
}

#[test]
#[ignore = "long: a further case"]
fn voters_without_raft_state_rejoin() {
    let cluster = RealCluster::up(&Options::default());
    let state = |node: usize| cluster.dir().join(format!("state/n{node}/data/raft.redb"));
    let old = state(3).with_extension("backup");
    cluster.stop(&[3]);
    fs::copy(state(3), &old).expect("a backup");
    cluster.start(&[3]);

    let load = Load::start(cluster.mount(1).join("load"));
    cluster.wait_healthy();

    cluster.kill(&[3]);
    fs::remove_file(state(3)).expect("the Raft state can be removed");
    cluster.start(&[3]);
    cluster.wait_healthy();

    let files = load.stop();
    votes_again(&cluster, 3, files);

    cluster.stop(&[3]);
    fs::rename(&old, state(3)).expect("an old Raft state");
    votes_again(&cluster, 3, files);
    assert!(state(3).with_extension("redb.old").exists());

    // The first node did not join any other node, so only its disks know the other nodes.
    cluster.kill(&[1]);
    fs::remove_file(state(1)).expect("the Raft state can be removed");
    votes_again(&cluster, 1, files);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_sole_voter_recovers_from_its_disks() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    fs::write(cluster.mount(1).join("file"), "data").expect("a file");
    cluster.stop(&[1]);
    fs::remove_file(cluster.dir().join("state/n1/data/raft.redb"))
        .expect("the Raft state can be removed");
    refused(&cluster, 1, &["start"], "pulsar recover");

    let state = cluster.dir().join("state/n1/data");
    sh(&state, "ln -s nowhere/file raft.redb.before-recover");
    refused(
        &cluster,
        1,
        &["recover", "--accept-loss"],
        "nothing was changed",
    );
    assert_eq!(
        sh(
            &state,
            "find . -path './losses.d/*' -o -name '*.before-recover'"
        ),
        ""
    );

    pulsar(&cluster, 1, &["recover", "--accept-loss"]);
    cluster.start(&[1]);
    let file = cluster.mount(1).join("file");
    within(SOON, "the file's return", move || {
        while !fs::read(&file).is_ok_and(|data| data == b"data") {
            std::thread::sleep(Duration::from_millis(50));
        }
    });
}

#[test]
#[ignore = "long: fills a file system; alone, because it calls sync"]
fn full_file_systems_grow_online() {
    // Only a reserved file system needs `fs grow`.
    let cluster = RealCluster::up(&Options {
        disk_size: "256M",
        reserve: true,
        ..Options::default()
    });
    let total = |node: usize| {
        nix::sys::statvfs::statvfs(&cluster.mount(node))
            .expect("its size")
            .blocks()
    };
    let before = total(3);
    let write = |node: usize, name: &str| {
        let data = name.repeat(1 << 20);
        let mut written = 0;
        while fs::write(cluster.mount(node).join(format!("{name}{written}")), &data).is_ok() {
            written += 1;
            if written == 400 {
                break;
            }
        }

        sh(
            &cluster.mount(node),
            &format!("rm -f {name}{written}; sync"),
        );
        written
    };

    let first = write(1, "a");
    assert!(
        (100..400).contains(&first),
        "{first} MiB were written before the file system was full"
    );

    refused(&cluster, 1, &["fs", "grow", "dev"], "too little free space");
    for node in [1, 2] {
        let disk = cluster
            .dir()
            .join(format!("state/n{node}/more.img"))
            .display()
            .to_string();
        pulsar(&cluster, node, &["disk", "add", &disk, "--size", "512M"]);
    }

    assert!(pulsar(&cluster, 3, &["fs", "grow", "dev", "--dry-run"]).contains("would grow"));
    assert_eq!(total(3), before);
    pulsar(&cluster, 3, &["fs", "grow", "dev"]);
    for node in 1..=3 {
        within(SOON, "all nodes see the new size", {
            let mount = cluster.mount(node);
            move || {
                while nix::sys::statvfs::statvfs(&mount)
                    .expect("its size")
                    .blocks()
                    < before + 100_000
                {}
            }
        });
    }

    let second = write(3, "b");
    assert!(second > 300, "{second} MiB fit into the new space");

    // The new space has two copies, too.
    cluster.kill(&[2]);
    for (name, count) in [("a", first), ("b", second)] {
        for i in 0..count {
            let data = fs::read(cluster.mount(1).join(format!("{name}{i}"))).expect("a file");
            assert!(
                data.len() == 1 << 20 && data.iter().all(|byte| *byte == name.as_bytes()[0]),
                "{name}{i}"
            );
        }
    }

    cluster.start(&[2]);
    cluster.wait_healthy();
    cluster.fsck(1);
}
