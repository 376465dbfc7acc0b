//! Quotas, streams, snapshots and services keep nothing from before a revert.

use crate::backups::quotas::{account, cost, fill};
use crate::common::*;
use crate::recovery::cold_starts::start_in_the_past;
use crate::recovery::pointers::has_problem;
use crate::recovery::rollbacks::{back_up, restore};
use crate::releases::upgrades::{SECOND_CANDIDATE, dev_with, release, running};
use crate::workloads::checkpoints::has_criu;
use crate::workloads::services::{add, on, owner_after, service, with_network};
use crate::workloads::stores::Caller;
use crate::workloads::troupes;
use harness::cluster::{Options, RealCluster, sh};
use nix::libc::{EDQUOT, ESTALE};
use std::fs;
use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};

const MIB: u64 = 1 << 20;
/// The last release that records no reverts.
const WITHOUT_RECORDS: &str = SECOND_CANDIDATE;

fn with_three_copies(cluster: RealCluster) -> RealCluster {
    on(&cluster, 1, "fs set dev copies=3");
    cluster
}

/// Afterwards only n1 has the changes of `later`, and the cluster serves the state before them.
fn diverge(cluster: &RealCluster, later: impl FnOnce()) {
    diverge_with(cluster, later, || {});
}

/// Like `diverge`, but runs `meanwhile` on the older side before the cluster knows of the other.
fn diverge_with(cluster: &RealCluster, later: impl FnOnce(), meanwhile: impl FnOnce()) {
    restore_n2(cluster, later);
    start_in_the_past(cluster, &[2, 3]);
    meanwhile();
    cluster.start(&[1]);
    until_diverged(cluster);
}

/// Stops all nodes. Only n1 keeps the changes of `later`.
fn restore_n2(cluster: &RealCluster, later: impl FnOnce()) {
    on(cluster, 1, "sync");
    cluster.stop(&[3]);
    back_up(cluster, 2);
    later();
    cluster.stop(&[1]);
    cluster.stop(&[2]);

    restore(cluster, 2, &["disk.img"]);
}

fn until_diverged(cluster: &RealCluster) {
    cluster.wait_status(2, "two sides", SOON, |status| {
        has_problem(status, "copies_diverged")
    });
}

fn keep_later(cluster: &RealCluster, fs: &str) {
    on(cluster, 2, &format!("fs resolve {fs} --keep n1 --yes"));
}

fn until_repaired(cluster: &RealCluster) {
    cluster.wait_status(2, "the repair has ended", SOON, |status| {
        !has_problem(status, "repair_pending")
    });
}

/// n1 and n3 have the copies. The others keep the majority.
fn with_two_disks() -> RealCluster {
    let cluster = RealCluster::up(&Options {
        nodes: 5,
        ..Options::default()
    });
    for disk in ["d2", "d4", "d5"] {
        pulsar(&cluster, 1, &["disk", "remove", disk]);
    }
    sh(&cluster.mount(2), "mkdir x; sync x");
    cluster
}

/// Undoes the changes of `lost`, while n2 keeps running.
fn lose(cluster: &RealCluster, lost: impl FnOnce()) {
    cluster.stop(&[3]);
    lost();
    cluster.kill(&[1]);
    on(cluster, 3, "start");
    cluster.wait_status(2, "the way out", SOON, |status| {
        status["nodes"][2]["up"] == true && has_problem(status, "no_current_copy")
    });
    on(cluster, 2, "node remove n1 --accept-loss --yes");
    until_repaired(cluster);
}

fn limit(cluster: &RealCluster) {
    let dir = cluster.mount(2).join("x");
    on(
        cluster,
        2,
        &format!("quota set {} --size 24M", dir.display()),
    );
}

fn assert_exact_limit(cluster: &RealCluster) {
    let dir = cluster.mount(4).join("x");
    assert_eq!(account(cluster, 4, &dir), cost(&dir));
    assert_eq!(fill(&dir.join("rest")), Some(EDQUOT));
    let (bytes, _) = cost(&dir);
    assert!((23 * MIB..=24 * MIB).contains(&bytes), "{bytes}");
}

/// The older quota file has a share that n2 has returned since, and n5 has unsettled changes.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn quotas_are_exact_after_a_revert() {
    let cluster = with_two_disks();
    limit(&cluster);
    sh(&cluster.mount(2), "seq 200000 >x/kept; sync x/kept");
    lose(&cluster, || {
        account(&cluster, 2, &cluster.mount(2).join("x"));
        sh(&cluster.mount(5), "seq 500000 >x/lost; sync x/lost");
    });
    assert_exact_limit(&cluster);
}

#[test]
#[ignore = "long: a further case"]
fn a_revert_undoes_the_first_quota() {
    let cluster = with_two_disks();
    lose(&cluster, || limit(&cluster));
    sh(&cluster.mount(2), "seq 200000 >x/new; sync x/new");
    assert!(on(&cluster, 2, "events").contains("a time without quotas"));

    limit(&cluster);
    assert_exact_limit(&cluster);
    cluster.fsck(2);
}

fn spawn_on_n2(cluster: &RealCluster, args: &[&str]) -> Child {
    Command::new(cluster.program())
        .arg("--config")
        .arg(cluster.config(2))
        .args(args)
        .current_dir(cluster.dir())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("pulsar runs")
}

/// Pipes hold a sender and a receiver in the middle of their work.
#[test]
#[ignore = "long: a further case"]
fn a_revert_ends_streams() {
    let cluster = with_three_copies(RealCluster::up(&Options::default()));
    sh(
        &cluster.mount(2),
        "mkdir -p copy/.pulsar-receive; echo old >file; sync -f .",
    );
    let later = || write_synced(&cluster.mount(1).join("file"), b"later");
    diverge_with(&cluster, later, || {
        on(&cluster, 2, "snapshot create dev small");
        sh(
            &cluster.mount(2),
            "dd if=/dev/urandom of=large bs=4M count=16",
        );
        on(&cluster, 2, "snapshot create dev large");
    });
    let small = spawn_on_n2(&cluster, &["send", "dev@small"]);
    let stream = small.wait_with_output().unwrap().stdout;

    let mut sender = spawn_on_n2(&cluster, &["send", "dev@large"]);
    let output = sender.stdout.as_mut().unwrap();
    output.read_exact(&mut [0; 4096]).unwrap();
    let mut receiver = spawn_on_n2(&cluster, &["receive", "n2/copy"]);
    let mut input = receiver.stdin.take().unwrap();
    let (most, end) = stream.split_at(stream.len() - 1);
    input.write_all(most).unwrap();
    let state = cluster.mount(2).join("copy/.pulsar-receive/state.json");
    soon("the receiver has begun", || state.exists());

    keep_later(&cluster, "dev");
    until_repaired(&cluster);
    // A receiver that was still at work has met the revert, and has closed its input.
    if let Err(error) = input.write_all(end) {
        assert_eq!(error.kind(), std::io::ErrorKind::BrokenPipe);
    }
    drop(input);
    for child in [sender, receiver] {
        let ended = child.wait_with_output().unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(!ended.status.success(), "{said}");
        assert!(said.contains("gone back to other copies"), "{said}");
    }
    assert!(!state.exists());
}

/// Both sides give the same inode numbers to links with other targets.
#[test]
#[ignore = "long: a further case"]
fn links_in_snapshots_follow_a_revert() {
    let cluster = with_three_copies(RealCluster::up(&Options::default()));
    let link = |target: &str| {
        let script = format!("for n in $(seq 50); do ln -s {target} link$n; done; sync .");
        sh(&cluster.mount(2), &script);
    };
    let targets = || sh(&cluster.mount(2), "readlink .snapshots/s/link* | sort -u");
    let meanwhile = || {
        link("lost");
        on(&cluster, 2, "snapshot create dev s");
    };
    diverge_with(&cluster, || link("kept"), meanwhile);
    assert_eq!(targets(), "lost\n");

    keep_later(&cluster, "dev");
    until_repaired(&cluster);
    soon("the links have no target", || {
        let found = targets();
        assert!(!found.contains("kept"), "{found}");
        found.is_empty()
    });
}

/// The three file systems revert one after the other.
#[test]
#[ignore = "long: a further case"]
fn services_restart_with_their_file_systems() {
    let cluster = with_three_copies(with_network());
    let seen = cluster.dir().join("state/seen");
    let has_seen = |text| fs::read_to_string(&seen).is_ok_and(|seen| seen == text);
    let term = |name| owner_after(&cluster, 2, name, 0).1;
    let store = |command| Caller::new(&cluster, 2).ask(command);
    let troupe = |line| troupes::call(&cluster, 2, "a", line);

    write_synced(&cluster.mount(1).join("file"), b"old");
    let reader = format!("reader --on n2 --dir {}", cluster.mount(1).display());
    let script = format!("cat file >{}; exec sleep 999", seen.display());
    add(&cluster, &reader, "sh", &script);
    add(&cluster, "plain --on n2", "sh", "exec sleep 999");
    on(
        &cluster,
        1,
        "kv add s --listen 6379 --no-password --partitions 1 --on n2",
    );
    troupes::add(&cluster, "a");
    if has_criu() {
        add(&cluster, "kept --keep 1h --on n2", "sh", "exec sleep 999");
    }
    diverge(&cluster, || {
        write_synced(&cluster.mount(1).join("file"), b"later");
        store("SET key later");
        troupe("add 100");
        add(&cluster, "late --on n2", "sh", "exec sleep 999");
    });

    let plain = term("plain");
    let kept = has_criu().then(|| term("kept"));
    let reader = term("reader");
    store("SET key abandoned");
    assert_eq!(troupe("add 1"), "1");
    assert!(has_seen("old"));

    keep_later(&cluster, "dev");
    let (_, reader) = owner_after(&cluster, 2, "reader", reader);
    assert!(has_seen("later"));
    assert!(store("GET key").contains("abandoned"));

    keep_later(&cluster, "pulsar.journals");
    assert!(store("GET key").contains("later"));
    assert_eq!(troupe("add 2"), "102");
    if let Some(kept) = kept {
        owner_after(&cluster, 2, "kept", kept);
    }

    // The next daemon must not take these reverts for new ones.
    on(&cluster, 2, "restart");
    assert_eq!(troupe("add 3"), "105");
    assert_eq!(["plain", "reader"].map(term), [plain, reader]);

    keep_later(&cluster, "pulsar.services");
    owner_after(&cluster, 2, "plain", plain);
    owner_after(&cluster, 2, "late", 0);
    assert!(store("GET key").contains("later"));
    assert_eq!(troupe("add 4"), "109");
}

/// Only the checkpoints go back. The directory keeps the work that the program has finished since.
#[test]
#[ignore = "long: a further case"]
fn an_outdated_checkpoint_destroys_no_results() {
    if !has_criu() {
        return;
    }

    let cluster = with_three_copies(RealCluster::up(&Options::default()));
    let dir = cluster.mount(2).join("job");
    let state = cluster.dir().join("state");
    sh(
        &cluster.mount(2),
        "mkdir job; echo old >job/sum; sync job/sum",
    );
    let script = format!(
        "until [ -e {}/go ]; do sleep 0.1; done; echo new >sum; echo new >result",
        state.display()
    );
    let job = format!("job --keep 1h --on n2 --dir {}", dir.display());
    add(&cluster, &job, "sh", &script);
    on(&cluster, 2, "ha stop job");
    diverge(&cluster, || {
        on(&cluster, 2, "ha start job");
        on(&cluster, 2, "ha stop job");
    });

    sh(&state, "touch go");
    on(&cluster, 2, "ha start job");
    soon("the job is done", || {
        service(&cluster, 2, "job")["state"] == "done"
    });
    sh(&state, "rm go");

    keep_later(&cluster, "pulsar.journals");
    soon("the job is back at its checkpoint", || {
        fs::read(dir.join("sum")).is_ok_and(|sum| sum == b"old\n")
    });
    let kept = sh(&dir, "cat .pulsar-aside/1/sum .pulsar-aside/1/result");
    assert_eq!(kept, "new\nnew\n");
}

/// No description names the file system. The last program has only a mapping of its own file.
#[test]
#[ignore = "long: a further case"]
fn services_restart_with_their_open_files() {
    let cluster = with_three_copies(RealCluster::up(&Options::default()));
    let mount = cluster.mount(2);
    sh(&mount, "echo old >file; cp /bin/sleep .; sync file sleep .");
    let mount = mount.display();
    let users = [
        ("reads", format!("exec sleep 999 <{mount}/file")),
        ("stands", format!("cd {mount} && exec sleep 999")),
        ("maps", format!("exec {mount}/sleep 999")),
    ];
    for (name, script) in &users {
        add(&cluster, &format!("{name} --on n2"), "sh", script);
    }
    add(&cluster, "plain --on n2", "sh", "exec sleep 999");
    diverge(&cluster, || {
        write_synced(&cluster.mount(1).join("file"), b"later")
    });

    let term = |name| owner_after(&cluster, 2, name, 0).1;
    let terms = users.map(|(name, _)| (name, term(name)));
    let plain = term("plain");
    keep_later(&cluster, "dev");
    for (name, before) in terms {
        owner_after(&cluster, 2, name, before);
    }
    assert_eq!(term("plain"), plain);
}

#[test]
#[ignore = "long: builds an old release"]
fn an_upgrade_repeats_no_earlier_revert() {
    let Some(previous) = release(WITHOUT_RECORDS) else {
        return;
    };
    let (_installed, cluster) = running(&previous);
    let cluster = with_three_copies(cluster);
    sh(&cluster.mount(1), "echo old | tee first second");
    on(&cluster, 1, "snapshot create dev@monday");

    let later = || write_synced(&cluster.mount(1).join("first"), b"later");
    restore_n2(&cluster, later);
    dev_with(&previous, &cluster, "start 2 3");
    dev_with(&previous, &cluster, "start 1");
    until_diverged(&cluster);
    dev_with(&previous, &cluster, "kill 1 2 3");
    cluster.start(&[1, 2, 3]);
    until_diverged(&cluster);

    let snapshot = cluster.mount(2).join(".snapshots/monday");
    let first = fs::File::open(snapshot.join("first")).unwrap();
    let second = fs::File::open(snapshot.join("second")).unwrap();
    on(&cluster, 2, "restart");
    assert_eq!(std::io::read_to_string(first).unwrap(), "old\n");

    keep_later(&cluster, "dev");
    let error = std::io::read_to_string(second).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(ESTALE));
}

#[test]
#[ignore = "long: builds an old release"]
fn status_notes_each_outdated_node() {
    let Some(previous) = release("last") else {
        return;
    };
    let (installed, cluster) = running(&previous);
    let install = format!("rm pulsar; cp '{}' pulsar", cluster.program().display());
    sh(installed.path(), &install);

    for node in 1..=3 {
        on(&cluster, node, "restart");
        cluster.wait_status(1, "each old node has a note", SOON, |status| {
            let notes = status["notes"].as_array().into_iter().flatten();
            let outdated = notes.filter(|note| note["code"] == "node_outdated");
            outdated.count() == 3 - node && status["problems"][0].is_null()
        });
    }
}
