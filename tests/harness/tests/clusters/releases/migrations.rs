//! The clusters that earlier releases have stored rise to today's level with a node missing, and
//! after any crash.

use super::{formats, promises};
use crate::common::*;
use cluster::prng::Prng;
use harness::cluster::{RealCluster, clock, sh};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::thread::sleep;
use std::time::Duration;

const ALL: [usize; 3] = [1, 2, 3];
/// The stored cluster of the first release. The others have the names of their releases.
const FIRST: &str = "format1-killed";
/// Lines of a daemon's log.
const ELECTION: &str = "this node leads";
const RAISE: &str = "upgrading the cluster";
const LAST_RAISE: &str = "upgrading the cluster from Level(13)";

fn unpack(name: &str) -> RealCluster {
    if name == FIRST {
        formats::unpack(name)
    } else {
        promises::unpack(name)
    }
}

/// Starts the nodes that are stopped, and checks all that the release has stored.
fn finish(cluster: &RealCluster, name: &str) {
    cluster.start(&ALL);
    cluster.wait_healthy();
    if name == FIRST {
        formats::compare(name, "--skip-holes", &cluster.mounts());
    } else {
        promises::compare_listing(cluster, name);
    }
    cluster.fsck(3);
    pulsar(cluster, 3, &["fs", "set", "dev", "mappings=shared"]);
}

fn opens_without_a_node(name: &str) {
    let cluster = unpack(name);
    cluster.start(&[1, 2]);
    // The listing has the time of the root.
    sh(
        cluster.dir(),
        "touch -r n1 time; seq 100000 >n1/new; sync n1/new; seq 100000 | cmp - n2/new
         rm n1/new; touch -r time n1; sync n1",
    );
    let files = formats::manifest(&cluster.mount(2), "--skip-holes");
    let needs_all = ["fs", "set", "dev", "mappings=shared"];
    refused(&cluster, 1, &needs_all, "upgrade or start n3");

    finish(&cluster, name);
    assert!(files == formats::manifest(&cluster.mount(3), "--skip-holes"));
}

#[test]
#[ignore = "long: repeats an upgrade with a missing node"]
fn an_old_cluster_opens_without_a_node() {
    opens_without_a_node("0.2.0");
}

#[test]
#[ignore = "long: opens five stored clusters"]
fn all_releases_open_without_a_node() {
    for name in [
        FIRST,
        "1.0.0-rc.1",
        "1.0.0-rc.2",
        "1.0.0-rc.3",
        "1.0.0-rc.4",
    ] {
        opens_without_a_node(name);
    }
}

#[test]
#[ignore = "long: waits until the start is over"]
fn a_lone_node_awaits_the_upgrade() {
    let cluster = unpack("1.0.0-rc.1");
    cluster.start(&[1]);
    cluster.wait_status(1, "the reason for the wait", SOON, |status| {
        let problems = status["problems"].to_string();
        problems.contains("the upgrade of the cluster waits")
    });

    pulsar(&cluster, 1, &["stop"]);
    sh(
        cluster.dir(),
        "bin/pulsar dev --dir . on 1 recover --accept-loss --yes",
    );
    pulsar(&cluster, 1, &["start"]);
    cluster.wait_status(1, "it continues alone", SOON, |status| {
        status["current"] == true
    });
    cluster.start(&ALL);
    cluster.wait_healthy();
    cluster.fsck(2);
}

/// How often the logs of all nodes have a text.
fn mentions(cluster: &RealCluster, text: &str) -> usize {
    let count = |node| {
        let log = cluster
            .dir()
            .join(format!("state/n{node}/data/pulsard.log"));
        fs::read_to_string(log).map_or(0, |log| log.matches(text).count())
    };
    ALL.into_iter().map(count).sum()
}

/// Waits until the logs have a text more often than `before`, but at most for this time.
fn await_mention(cluster: &RealCluster, text: &str, before: usize, time_max: Duration) {
    let end = clock() + time_max;
    while mentions(cluster, text) == before && clock() < end {
        sleep(Duration::from_millis(2));
    }
}

/// Starts all daemons, and waits for nothing.
fn power_on(cluster: &RealCluster) {
    let script = format!(
        r#"for node in "$PWD"/state/n?; do
            '{}' --config "$node/pulsar.toml" start >/dev/null 2>&1 &
        done"#,
        cluster.program().display()
    );
    sh(cluster.dir(), &script);
}

/// Cuts the power ever later after an election, so that the rounds move through the migration, and
/// then through the first epochs.
fn survives_crashes(name: &str, rng: &mut Prng) {
    let cluster = unpack(name);
    // The first crash meets a node that waits for the others.
    cluster.start(&[1]);
    cluster.kill(&[1]);

    for delay_max_ms in [20, 50, 100, 300, 1000] {
        let [elections, raises] = [ELECTION, RAISE].map(|text| mentions(&cluster, text));
        power_on(&cluster);
        await_mention(&cluster, ELECTION, elections, SOON);
        let daemons = cluster.daemons();
        if mentions(&cluster, LAST_RAISE) == 0 {
            await_mention(&cluster, RAISE, raises, Duration::from_secs(3));
        }
        sleep(Duration::from_millis(rng.below(delay_max_ms)));

        // The command alone would take longer than most steps.
        for daemon in daemons {
            kill(Pid::from_raw(daemon), Signal::SIGSTOP).expect("the daemon runs");
        }
        cluster.kill(&ALL);
        println!("{name}: a crash after {} raises", mentions(&cluster, RAISE));
    }
    finish(&cluster, name);
}

fn survive_crashes(names: &[&str]) {
    let seed = clock().as_nanos() as u64;
    println!("seed {seed}");
    let mut rng = Prng::new(seed);
    for name in names {
        survives_crashes(name, &mut rng);
    }
}

#[test]
#[ignore = "long: starts each cluster six times"]
fn the_longest_migrations_survive_crashes() {
    survive_crashes(&[FIRST, "0.2.0"]);
}

#[test]
#[ignore = "long: starts each cluster six times"]
fn the_later_migrations_survive_crashes() {
    survive_crashes(&["1.0.0-rc.1", "1.0.0-rc.2", "1.0.0-rc.3", "1.0.0-rc.4"]);
}

#[test]
#[ignore = "long: opens a stored cluster again"]
fn upgraded_disks_get_classes_without_moves() {
    let cluster = unpack("1.0.0-rc.1");
    cluster.start(&ALL);
    let places = || {
        cluster.wait_healthy();
        let status = cluster.status(1).expect("a status");
        let mirrors = status["mirrors"].as_array().expect("mirrors");
        Vec::from_iter(mirrors.iter().map(|mirror| mirror["copies"].clone()))
    };
    let before = places();

    soon("each disk has a class", || {
        let status = cluster.status(1).unwrap_or_default();
        (0..3).all(|disk| status["disks"][disk]["class"].is_string())
    });
    pulsar(&cluster, 1, &["disk", "set", "d1", "class=ssd"]);
    pulsar(&cluster, 1, &["disk", "set", "d2", "class=hdd"]);
    assert!(pulsar(&cluster, 1, &["balance"]).contains("in balance"));
    assert_eq!(places(), before);
}
