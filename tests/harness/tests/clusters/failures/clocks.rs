//! Real daemons with wrong wall clocks. libfaketime shifts the clock of a single node, and leaves
//! its monotonic clocks alone. The tests need root and /dev/fuse. `ci` runs them.

use crate::common::{SOON, pulsar, soon};
use harness::cluster::{Options, RealCluster, sh};
use serde_json::Value;

const DAY_S: i64 = 24 * 3600;
const YEAR_S: i64 = 365 * DAY_S;
/// With these variables, a command in the cluster's directory starts daemons whose clocks follow
/// `set_clock`.
pub(crate) const WRONG_CLOCK: &str = "LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1) FAKETIME_CACHE_DURATION=1 \
     FAKETIME_TIMESTAMP_FILE=$PWD/clock FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1";

/// Sets the wrong clocks ahead by some seconds.
pub(crate) fn set_clock(cluster: &RealCluster, ahead_s: i64) {
    sh(
        cluster.dir(),
        &format!("echo {ahead_s:+} >clock.new; mv clock.new clock"),
    );
}

/// Starts the stopped first node with a clock that is ahead by some seconds.
fn boot(cluster: &RealCluster, ahead_s: i64) {
    set_clock(cluster, ahead_s);
    let line = format!(
        "{WRONG_CLOCK} '{}' dev --dir . start 1",
        cluster.program().display()
    );
    sh(cluster.dir(), &line);
}

fn list(cluster: &RealCluster) -> Value {
    let text = pulsar(
        cluster,
        1,
        &["snapshot", "list", "dev", "--no-space", "--json"],
    );
    serde_json::from_str(&text).expect("JSON")
}

fn names(cluster: &RealCluster) -> Vec<String> {
    let list = list(cluster);
    let all = list["snapshots"].as_array().expect("a list").iter();
    all.map(|snapshot| snapshot["name"].as_str().expect("a name").into())
        .collect()
}

/// Restores a file, which leaves a snapshot `before-restore-…`.
fn restore(cluster: &RealCluster) {
    sh(&cluster.mount(1), "echo old >file");
    pulsar(cluster, 1, &["snapshot", "create", "dev@old"]);
    sh(&cluster.mount(1), "echo new >file");
    pulsar(cluster, 1, &["snapshot", "restore", "dev@old", "/file"]);
}

fn wait_for_note(cluster: &RealCluster, node: usize, text: &str) {
    cluster.wait_status(node, text, SOON, |status| {
        status["notes"].to_string().contains(text)
    });
}

/// The first node follows the schedule and judges the expiries. It boots with a dead battery, and
/// its clock later leaps far beyond the true date.
#[test]
#[ignore = "needs root, /dev/fuse and libfaketime"]
fn one_wrong_clock_deletes_nothing() {
    let cluster = RealCluster::up(&Options {
        nodes: 3,
        ..Options::default()
    });
    // The day of this schedule cannot end during the test.
    let at = sh(cluster.dir(), "date -u -d '1 hour ago' '+%H:%M UTC'");
    pulsar(
        &cluster,
        1,
        &[
            "snapshot",
            "schedule",
            "dev",
            "--daily",
            "1",
            "--at",
            at.trim(),
        ],
    );
    let scheduled = names(&cluster);
    pulsar(&cluster, 1, &["token", "revoke", "--all"]);
    pulsar(&cluster, 1, &["token", "--valid", "1s"]);

    cluster.stop(&[1]);
    boot(&cluster, -20 * YEAR_S);
    restore(&cluster);
    let all = names(&cluster);
    assert!(all.len() == 3 && all[0] == scheduled[0], "{all:?}");
    assert!(*all[2] >= *format!("before-restore-{}", all[0]), "{all:?}");
    wait_for_note(&cluster, 2, "the clock of n1 is");
    let tokens = pulsar(&cluster, 1, &["token", "list", "--json"]);
    assert!(!tokens.contains("valid_s"), "{tokens}");

    set_clock(&cluster, YEAR_S);
    wait_for_note(&cluster, 2, "ahead");
    cluster.wait_healthy();
    assert_eq!(names(&cluster), all);
    let events = pulsar(&cluster, 1, &["events"]);
    assert!(!events.contains("no progress"), "{events}");
}

/// No other clock can outvote that of a single node.
#[test]
#[ignore = "needs root, /dev/fuse and libfaketime"]
fn an_expiry_waits_for_running_time() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    restore(&cluster);
    let all = names(&cluster);
    cluster.stop(&[1]);
    boot(&cluster, YEAR_S);

    let left_s = || {
        let list = list(&cluster);
        let expires = list["snapshots"][1]["expires"].as_i64().expect("a date");
        expires - list["now"].as_i64().expect("a date")
    };
    soon("running time passes", || left_s() < 14 * DAY_S);
    assert!(left_s() > 13 * DAY_S);
    assert_eq!(names(&cluster), all);

    // The next daemon finds that the cluster has run for two weeks.
    cluster.stop(&[1]);
    let file = cluster.dir().join("state/n1/data/timers.json");
    let stored = std::fs::read(&file).expect("the timers");
    let mut timers: Vec<Value> = serde_json::from_slice(&stored).expect("JSON");
    for timer in &mut timers {
        timer["seconds"] = (14 * DAY_S).into();
    }
    std::fs::write(&file, Value::from(timers).to_string()).expect("the timers");
    boot(&cluster, YEAR_S);
    soon("the snapshot expires", || names(&cluster) == ["old"]);
}

/// With one node down, the clocks have no majority, and the wrong one is the earliest.
#[test]
#[ignore = "long: a further case"]
fn a_dead_battery_misdates_no_failure() {
    let cluster = RealCluster::up(&Options {
        nodes: 3,
        ..Options::default()
    });
    cluster.stop(&[1]);
    boot(&cluster, -20 * YEAR_S);
    pulsar(&cluster, 2, &["alert", "mute", "all", "--for", "1h"]);

    cluster.kill(&[3]);
    let history = |since| pulsar(&cluster, 2, &["history", "--since", since]);
    soon("the history has the failure", || {
        history("1970-01-01").contains("began: node n3")
    });
    assert!(history("yesterday").contains("began: node n3"));
    let mutes = pulsar(&cluster, 2, &["alert", "list"]);
    assert!(mutes.trim_end().ends_with(" min"), "{mutes}");
}
