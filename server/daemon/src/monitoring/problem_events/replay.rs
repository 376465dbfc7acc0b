//! Checks that the problems of real reports would get their events if they lasted.
//!
//! Most tests end a problem within seconds, long before its event is due. So a daemon with debug
//! assertions shows the first report with each code to a second watch, over and over in virtual
//! time. It logs the codes that got their event there, and `./ci` counts them.
//!
//! Invariant: a replay reaches no hook, no alert and no reader of the events.

use parking_lot::Mutex;
use reports::events::{EventLog, Kind};
use reports::problem::ProblemWatch;
use reports::status::Status;
use std::collections::BTreeSet;

/// The number of times that a replay shows its report.
const ROUNDS: u32 = 8;

/// The codes that have had their replay.
#[derive(Default)]
pub(crate) struct Replays(Mutex<BTreeSet<String>>);

/// The codes of the events `problem_began` that a report causes if nothing changes.
fn codes_of_events(status: &Status) -> BTreeSet<String> {
    let mut watch = ProblemWatch::default();
    let log = EventLog::for_replay();
    for round in 0..ROUNDS {
        for change in watch.observe(status, round * super::PAUSE_MIN, 0) {
            log.add_of_problem(&change);
        }
    }

    let mut codes = BTreeSet::new();
    for event in log.since(0) {
        if let (Kind::ProblemBegan, Some(about)) = (event.kind, event.problem) {
            codes.insert(about.problem.code_name().to_owned());
        }
    }
    codes
}

impl Replays {
    /// Does nothing without debug assertions.
    pub(crate) fn check(&self, status: &Status) {
        if !cfg!(debug_assertions) {
            return;
        }

        let mut replayed = self.0.lock();
        let mut announced = ProblemWatch::announced_in(status).into_keys();
        if announced.all(|id| replayed.contains(&id.code)) {
            return;
        }

        let codes = codes_of_events(status);
        // Without a quorum, a report also has problems that it merely remembers.
        for problem in status.problems.iter().filter(|_| status.current) {
            let code = problem.code_name();
            assert!(codes.contains(code), "{code} would get no event");
        }
        for code in codes {
            if replayed.insert(code.clone()) {
                tracing::info!("a replay has raised the event of [{code}]");
            }
        }
    }
}
