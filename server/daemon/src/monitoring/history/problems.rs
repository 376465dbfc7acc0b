//! Compares the problems of a status with those that last in the history. Pure.
//!
//! The history itself says what lasts, so a problem also gets its end if that came while no daemon
//! ran. The nodes see slightly different problems, and must not undo each other's entries. So a
//! problem is ended by the node that has recorded it, and by others only when that node is away.

use reports::history::{Happening, HistoryEntry, RecordedProblem};
use reports::problem::{ProblemCode, ProblemId, WithoutQuorum};
use reports::status::Status;
use std::collections::BTreeMap;

/// A problem that begins again within this time of its last beginning has *returned*.
const SOON_MS: u64 = 600_000;
/// After this many returns in a row, a problem must be gone for [`SOON_MS`] before it ends.
/// Otherwise one that flaps would push all commands out of the history within a day.
const FLAPPING_RETURNS: u32 = 5;

/// The last beginning of a problem.
struct Beginning {
    time_ms: u64,
    returns: u32,
}

/// The differences that the previous status has shown. One status may lack the answer of a busy
/// node, so only a second one makes an entry, with the time of the first.
#[derive(Default)]
pub(super) struct ProblemChanges {
    unconfirmed: BTreeMap<ProblemId, HistoryEntry>,
    beginnings: BTreeMap<ProblemId, Beginning>,
}

/// Whether a node can judge a problem without a quorum.
fn is_local(code: &str) -> bool {
    ProblemCode::named(code).is_some_and(|code| {
        let rule = code.info().without_quorum;
        code == ProblemCode::CutOff || matches!(rule, WithoutQuorum::Local | WithoutQuorum::Cause)
    })
}

fn may_end(status: &Status, recorder: &str, code: &str) -> bool {
    if recorder == status.node {
        return status.current || is_local(code);
    }
    let recorder = status.nodes.iter().find(|node| node.name == recorder);
    status.current && recorder.is_none_or(|node| !node.up && !is_local(code))
}

impl ProblemChanges {
    /// Counts in the history, so that all nodes agree, whichever of them records a beginning.
    fn count_returns(&mut self, lasting: &BTreeMap<ProblemId, HistoryEntry>, time_ms: u64) {
        let beginnings = &mut self.beginnings;
        beginnings.retain(|id, last| {
            lasting.contains_key(id) || last.time_ms.abs_diff(time_ms) < SOON_MS
        });

        for (id, began) in lasting {
            let time_ms = began.time_ms;
            let returns = 0;
            let known = beginnings.entry(id.clone());
            let last = known.or_insert(Beginning { time_ms, returns });
            if last.time_ms != time_ms {
                last.time_ms = time_ms;
                last.returns = last.returns.saturating_add(1);
            }
        }
    }

    fn is_flapping(&self, id: &ProblemId) -> bool {
        let last = self.beginnings.get(id);
        last.is_some_and(|last| last.returns >= FLAPPING_RETURNS)
    }

    /// Returns the new entries. `lasting` has the beginnings that have no end yet.
    pub(super) fn find(
        &mut self,
        status: &Status,
        mut lasting: BTreeMap<ProblemId, HistoryEntry>,
        time_ms: u64,
    ) -> Vec<HistoryEntry> {
        self.count_returns(&lasting, time_ms);
        let entry = |text, what| HistoryEntry {
            time_ms,
            node: status.node.clone(),
            text,
            what,
        };

        let mut differences = BTreeMap::new();
        for problem in &status.problems {
            let is_certain = status.current || is_local(problem.code_name());
            let is_new = !lasting.contains_key(&problem.id());
            if is_new && is_certain && !problem.is(ProblemCode::DaemonStarting) {
                // The full sentence can quote a command with a password.
                let mut problem = problem.clone();
                problem.hide_names();
                let began = Happening::ProblemBegan(RecordedProblem {
                    code: problem.code_name().into(),
                    subject: problem.subject.clone(),
                    level: problem.level,
                });
                let began = entry(problem.what.clone(), began);
                differences.entry(problem.id()).or_insert(began);
            }
        }

        lasting.retain(|id, _| status.problems.iter().all(|problem| problem.id() != *id));
        for (id, began) in lasting {
            if let Happening::ProblemBegan(problem) = began.what
                && may_end(status, &began.node, &problem.code)
            {
                differences.insert(id, entry(began.text, Happening::ProblemEnded(problem)));
            }
        }

        let mut earlier = std::mem::take(&mut self.unconfirmed);
        let mut confirmed = Vec::new();
        for (id, difference) in differences {
            let kind = std::mem::discriminant(&difference.what);
            match earlier.remove(&id) {
                Some(first) if std::mem::discriminant(&first.what) == kind => {
                    let is_end = matches!(first.what, Happening::ProblemEnded(_));
                    let is_recent = first.time_ms.abs_diff(time_ms) < SOON_MS;
                    if is_end && is_recent && self.is_flapping(&id) {
                        self.unconfirmed.insert(id, first);
                    } else {
                        confirmed.push(first);
                    }
                }
                _ => drop(self.unconfirmed.insert(id, difference)),
            }
        }
        confirmed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::NodeId;
    use node::HistoryLog;
    use reports::status::assess;
    use reports::testing::{facts, three, view};

    /// The status of a node, while another one is down.
    fn status(of: &str, down: Option<u32>) -> Status {
        let mut config = three();
        if let Some(down) = down {
            config.nodes.get_mut(&NodeId(down)).unwrap().up = false;
        }
        let mut status = assess(&view(config), &facts());
        status.problems.retain(|one| one.is(ProblemCode::NodeDown));
        status.node = of.into();
        status
    }

    /// Lets a new daemon see a status twice, and returns the times of all spans.
    fn see(log: &mut HistoryLog, status: &Status, time_s: u64) -> Vec<(u64, Option<u64>)> {
        let mut changes = ProblemChanges::default();
        for time_s in [time_s, time_s + 5] {
            let found = changes.find(status, log.lasting_problems(time_s), 1000 * time_s);
            for entry in found {
                log.record(1000 + log.changes(), entry);
            }
        }
        let spans = log.problem_spans(time_s).into_iter();
        spans.map(|span| (span.began_s, span.ended_s)).collect()
    }

    #[test]
    fn a_flapping_problem_crowds_out_nothing() {
        let mut log = HistoryLog::default();
        let mut changes = ProblemChanges::default();
        let statuses = [status("n1", Some(2)), status("n1", None)];
        for time_s in (0..5000).step_by(5) {
            let is_well = time_s >= 3600 || time_s % 40 >= 20;
            let status = &statuses[usize::from(is_well)];
            for entry in changes.find(status, log.lasting_problems(time_s), 1000 * time_s) {
                log.record(1000 + log.changes(), entry);
            }
        }

        let spans = log.problem_spans(5000);
        assert_eq!(spans.len(), 6);
        assert_eq!((spans[5].began_s, spans[5].ended_s), (200, Some(3580)));
    }

    #[test]
    fn only_a_sure_node_ends_a_problem() {
        let log = &mut HistoryLog::default();
        assert_eq!(see(log, &status("n1", Some(2)), 10), [(10, None)]);
        assert_eq!(see(log, &status("n3", None), 20), [(10, None)]);

        let mut cut_off = status("n1", Some(3));
        cut_off.current = false;
        assert_eq!(see(log, &cut_off, 30), [(10, None)]);

        let spans = see(log, &status("n3", Some(1)), 40);
        assert_eq!(spans, [(10, Some(40)), (40, None)]);
        assert_eq!(see(log, &status("n3", None), 50)[1], (40, Some(50)));
    }
}
