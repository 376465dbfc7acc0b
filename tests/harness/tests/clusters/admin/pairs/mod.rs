//! Two administrators on different nodes give random pairs of commands, beside writers. Some order
//! of the two must explain their exits and the state after them.
//!
//! `command`, `model`, `judge` and `draw` are pure. `driver` plays their rounds on a real cluster.

mod command;
mod draw;
mod driver;
mod files;
mod judge;
mod known;
mod model;
mod observe;
pub(crate) mod steps;
mod writers;

use command::{Command, Target};
use draw::{Dice, Meeting, TOPICS, Topic};
use driver::{Driver, UNEXPLAINED, Verdict};
use harness::cluster::{Options, RealCluster};

/// Each topic gets two rounds.
const SHORT_ROUNDS: u32 = 18;
/// A few rounds find a planted bug, but a busy machine can spoil some.
const PLANTED_ROUNDS_MAX: u32 = 60;
const LONG_ROUNDS: u32 = 180;

fn cluster_of(nodes: usize) -> RealCluster {
    // The model has no failures of nodes, so a busy machine must not cause one.
    RealCluster::up(&Options {
        nodes,
        timings: "patient",
        ..Options::default()
    })
}

/// Plays the rounds of a seed. The topics take turns.
fn play(cluster: &RealCluster, seed: u32, topics: &[Topic], rounds: u32) -> Verdict {
    let mut dice = Dice::new(seed.into());
    let mut driver = Driver::new(cluster);
    for topic in topics.iter().cycle().take(rounds as usize) {
        let verdict = driver.play(dice.round(*topic, cluster.mounts().len()));
        verdict.map_err(|why| format!("round {} of PULSAR_SEED={seed}: {why}", driver.rounds))?;
    }

    let Driver {
        overlaps,
        double_successes,
        ..
    } = driver;
    println!("{overlaps} of {rounds} pairs have overlapped, and {double_successes} have succeeded");
    assert!(overlaps * 2 > rounds, "too few commands have overlapped");
    assert!(
        double_successes * 4 > rounds,
        "too few pairs have succeeded"
    );
    Ok(())
}

fn check(nodes: usize, seed: u32, rounds: u32) {
    let cluster = cluster_of(nodes);
    let rounds = harness::size("PULSAR_PAIRS", rounds);
    if let Err(why) = play(&cluster, seed, &TOPICS, rounds) {
        panic!("{}{why}", harness::WRONG);
    }
    cluster.fsck(1);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn two_administrators_hear_the_truth() {
    check(2, harness::size("PULSAR_SEED", 1), SHORT_ROUNDS);
}

#[test]
#[ignore = "long: continues the same seed"]
fn two_administrators_keep_hearing_the_truth() {
    check(2, harness::size("PULSAR_SEED", 1), 2 * SHORT_ROUNDS);
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn many_pairs_of_commands_have_an_order() {
    let first = harness::size("PULSAR_SEED", 2);
    for seed in first..first + harness::size("PULSAR_SEEDS", 3) {
        check(3, seed, LONG_ROUNDS);
    }
}

/// Plays pairs of restores and deletions on daemons with a bug of `server/node/src/planted.rs`,
/// until the judge objects.
fn require_found(bug: &str, is_wanted: impl Fn([Command; 2]) -> bool) {
    if !cfg!(debug_assertions) {
        return harness::skip("planted bugs need debug assertions");
    }
    let cluster = cluster_of(2);
    for node in [1, 2] {
        let switch = cluster
            .config(node)
            .with_file_name(format!("control.{bug}"));
        std::fs::write(switch, "").expect("the node has a directory");
    }

    let mut dice = Dice::new(1);
    let mut driver = Driver::new(&cluster);
    while driver.rounds < PLANTED_ROUNDS_MAX {
        let round = dice.round(Topic::Restores, 2);
        if round.meeting == Meeting::Midway
            && is_wanted(round.orders.map(|order| order.command))
            && let Err(why) = driver.play(round)
        {
            assert!(why.starts_with(UNEXPLAINED), "{why}");
            return println!("round {} has found {bug}: {why}", driver.rounds);
        }
    }
    panic!("{}no round has found {bug}", harness::LATE);
}

#[test]
#[ignore = "long: plants a second bug"]
fn pairs_find_a_restore_without_hold() {
    require_found("DeletionIgnoresRestores", |pair| match pair {
        [Command::Delete(name), Command::Restore(restore)] => restore.snapshot == name,
        _ => false,
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn pairs_find_restores_that_overlap() {
    require_found("RestoresOverlap", |pair| match pair {
        [Command::Restore(one), Command::Restore(other)] => {
            one.snapshot != other.snapshot && other.target == Target::Wiki
        }
        _ => false,
    });
}
