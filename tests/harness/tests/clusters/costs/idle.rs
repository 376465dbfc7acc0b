//! What a cluster costs while nobody uses it. Each user pays that, and so does each test.

use crate::common::pulsar;
use crate::releases::upgrades::release;
use harness::cluster::{Options, RealCluster, clock, sh};
use std::fs;
use std::thread::sleep;
use std::time::Duration;

/// A daemon wakes 280 times a second on two cores, and 310 times with sixteen workers.
const WAKE_UPS_PER_SECOND_MAX: f64 = 400.0;
const IDLE_TIME: Duration = Duration::from_secs(4);
/// A new cluster still has work to do, so the quietest attempt counts.
const ATTEMPTS: usize = 5;

/// How often the threads of a process have gone to sleep. Threads that have ended are left out.
fn wake_ups_of(pid: i32) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the daemon runs");
    let mut sum = 0;
    for thread in threads.flatten() {
        let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        let count = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        if let Some(count) = count {
            sum += count.trim().parse::<u64>().expect("a count");
        }
    }
    sum
}

/// The mean of the daemons. `None` if the end of a thread has spoilt the count.
fn wake_ups_per_second(daemons: &[i32]) -> Option<f64> {
    let count = || daemons.iter().copied().map(wake_ups_of).sum::<u64>();
    let begun = clock();
    let before = count();
    sleep(IDLE_TIME);
    let wake_ups = count().checked_sub(before)?;

    let seconds = clock().saturating_sub(begun).as_secs_f64();
    Some(wake_ups as f64 / seconds / daemons.len() as f64)
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn idle_daemons_wake_rarely() {
    let options = Options::default();
    let cluster = RealCluster::up(&options);
    let daemons = cluster.daemons();
    assert_eq!(daemons.len(), options.nodes);

    let is_quiet = (0..ATTEMPTS)
        .filter_map(|_| wake_ups_per_second(&daemons))
        .inspect(|rate| println!("{rate:.0} wake-ups a second"))
        .any(|rate| rate <= WAKE_UPS_PER_SECOND_MAX);
    assert!(
        is_quiet,
        "the daemons wake more than {WAKE_UPS_PER_SECOND_MAX} times a second"
    );
}

/// No commit changes this program, so its processor time tells the budget of `./ci` how dear
/// clusters are on this machine. Like most tests, it starts a cluster, uses it a little, and waits.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_last_release_measures_the_machine() {
    let Some(program) = release("last") else {
        return;
    };
    let cluster = RealCluster::up_with(program.into(), &Options::default());

    for node in 1..=3 {
        let write = format!("seq 100 | split -l 1 - n{node}-; sync -f .");
        sh(&cluster.mount(node), &write);
        pulsar(&cluster, node, &["events"]);
        sleep(IDLE_TIME);
    }
    assert_eq!(sh(&cluster.mount(1), "cat n* | wc -l").trim(), "300");
}
