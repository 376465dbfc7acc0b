//! A seed replays its run. Among the unit tests, this one would compile all workloads a second
//! time.

use sim::{Faults, Mode, Plan, run};

/// Runs the whole stack with faults. If this fails, something uses randomness that the seed does
/// not decide: an unbiased `select!`, `tokio::sync::watch`, the order of a `HashMap`, or the
/// machine's clock.
#[test]
fn the_same_seed_gives_the_same_run() {
    replay(&[
        (1, 3, Mode::Exact),
        (2, 3, Mode::Concurrent),
        (4, 3, Mode::Lasting),
        (5, 3, Mode::Services),
    ]);
}

#[test]
#[ignore = "long: takes much processor time"]
fn five_nodes_replay_their_seed() {
    replay(&[(3, 5, Mode::Concurrent)]);
}

fn replay(runs: &[(u64, usize, Mode)]) {
    for &(seed, nodes, mode) in runs {
        let plan = Plan {
            seed,
            nodes,
            steps: 25,
            faults: Faults::All,
            mode,
            planted: None,
            pooled: false,
        };
        let [first, second] = [(); 2].map(|()| run(&plan).map(|r| (r.trace, r.time, r.coverage)));
        assert_eq!(first, second, "{plan:?}");

        let other = run(&Plan {
            seed: seed + 100,
            ..plan
        })
        .map(|r| r.trace);
        assert_ne!(first.map(|r| r.0), other, "the trace tells two runs apart");
    }
}
