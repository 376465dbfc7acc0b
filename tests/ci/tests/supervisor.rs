//! The supervisor of a check counts and ends the daemons that have left their parents.

use harness::cluster::sh;
use std::path::Path;

/// Runs a script as a check. Returns its output, and then the exit code and the processor time that
/// the supervisor has.
fn supervise(limit_s: u32, script: &str) -> String {
    let line = format!(
        "'{}' --supervise {limit_s} sh -c '{script}' 2>&1 && echo passed || echo failed; times",
        env!("CARGO_BIN_EXE_ci")
    );
    sh(Path::new("/"), &line)
}

#[test]
fn no_daemon_outlives_its_check() {
    for (limit_s, end, verdict) in [
        (100, "true", "passed"),
        (100, "false", "failed"),
        (3, "sleep 100", "failed"),
    ] {
        let said = supervise(
            limit_s,
            &format!("(setsid sleep 100 >/dev/null 2>&1 & echo /proc/$! $TMPDIR); {end}"),
        );
        let places = Vec::from_iter(said.lines().next().unwrap().split(' '));
        assert!(
            places.len() == 2
                && places
                    .iter()
                    .all(|place| place.starts_with('/') && !Path::new(place).exists()),
            "{said}"
        );
        assert!(said.contains(verdict), "{said}");
    }
}

#[test]
fn the_time_of_a_daemon_counts() {
    // The kernel kills the daemon after one processor second.
    let said = supervise(
        100,
        "pid=$(ulimit -t 1; setsid yes >/dev/null & echo $!); while [ -e /proc/$pid ]; do sleep \
         0.5; done",
    );
    let children = said.lines().last().unwrap().split(' ');
    let seconds: f64 = children
        .map(|time| {
            time.trim_start_matches("0m")
                .trim_end_matches('s')
                .parse::<f64>()
                .unwrap()
        })
        .sum();
    assert!(said.contains("passed") && seconds > 0.8, "{said}");
}
