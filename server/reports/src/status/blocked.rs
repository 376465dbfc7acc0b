//! The programs that mounts refuse after a loss, and the problem `programs_barred`. All users can
//! read this, so it names no file.

use super::{Problem, ProblemCode, Severity, Status, answer, list};
use crate::losses::{BlockReason, BlockedProgram};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of programs that one node reports.
const REPORTED_MAX: usize = 64;
/// The maximum number of programs that the answer names.
const IN_ANSWER_MAX: usize = 3;

/// The blocked processes of one service, or else of one session.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BlockedStatus {
    /// Name of their node.
    pub node: String,
    /// Name of the file system that refuses their calls.
    pub fs: String,
    /// Their systemd unit, if they have one.
    pub unit: Option<String>,
    /// The name of the program of `pid`, with unprintable bytes escaped.
    pub command: String,
    /// The lowest of their ids.
    pub pid: u32,
    /// Their number.
    pub processes: usize,
    /// The most lasting reason.
    pub reason: BlockReason,
}

impl BlockedStatus {
    /// Groups the blocked processes of a node's file systems. Leaves out those that have met no
    /// refusal: a program that only appends to a log with a loss never meets one.
    pub fn sum_up<'a>(
        node: &str,
        blocked: impl Iterator<Item = (&'a str, Vec<BlockedProgram>)>,
    ) -> Vec<BlockedStatus> {
        let mut groups = BTreeMap::new();
        for (fs, mut programs) in blocked {
            programs.sort();
            for BlockedProgram {
                pid,
                session,
                command,
                unit,
                reason,
                ..
            } in programs.into_iter().filter(|p| p.was_refused)
            {
                let session = (!unit.as_ref().is_some_and(|unit| unit.ends_with(".service")))
                    .then_some(session);
                let key = (session, unit.clone(), fs);
                let first = || BlockedStatus {
                    node: node.into(),
                    fs: fs.into(),
                    unit,
                    command,
                    pid,
                    processes: 0,
                    reason,
                };

                let group = groups.entry(key).or_insert_with(first);
                group.processes += 1;
                group.reason = group.reason.min(reason);
            }
        }

        groups.into_values().take(REPORTED_MAX).collect()
    }

    /// Processes come and go, so only a unit gets an identity of its own.
    fn as_member_of(&self, all: &Problem) -> Problem {
        let Some(unit) = self.unit.as_ref().filter(|unit| unit.ends_with(".service")) else {
            return all.member(all.what.clone());
        };
        let BlockedStatus {
            node, fs, reason, ..
        } = self;
        let name = self.name();
        let what = format!("after a loss, node {node} refuses calls of {name} in {fs}: {reason}");
        all.member(what).of_item(unit)
    }

    fn name(&self) -> String {
        let place = self
            .unit
            .clone()
            .unwrap_or_else(|| format!("process {}", self.pid));
        format!("{} ({place})", self.command)
    }
}

/// Adds the blocked programs to the report.
pub(super) fn report(status: &mut Status, blocked: &[BlockedStatus]) {
    status.blocked = blocked.to_vec();
    status
        .blocked
        .sort_by(|a, b| (&a.node, &a.fs).cmp(&(&b.node, &b.fs)));
    for of_mount in status
        .blocked
        .chunk_by(|a, b| (&a.node, &a.fs) == (&b.node, &b.fs))
    {
        let programs = Vec::from_iter(
            of_mount
                .iter()
                .map(|program| format!("{}: {}", program.name(), program.reason)),
        )
        .join("; ");
        let what = format!(
            "after a loss, node {} refuses calls of these programs in {}: {programs}",
            of_mount[0].node, of_mount[0].fs
        );
        let action = "kill these programs and start them again, or let the setting \
                      'restart_units' do that; in a shell, log in again, or put 'setsid -w' \
                      before a command; 'pulsar losses' lists the files";
        let mut problem = Problem::new(ProblemCode::ProgramsBlocked, what, action)
            .of_node(&of_mount[0].node)
            .of_fs(&of_mount[0].fs);
        problem.members = Vec::from_iter(of_mount.iter().map(|one| one.as_member_of(&problem)));
        status.problems.push(problem);
    }

    let names = BTreeSet::from_iter(
        blocked
            .iter()
            .map(|program| format!("{} on {}", program.name(), program.node)),
    );
    if !names.is_empty() && status.writes_accepted.level == Severity::Ok {
        let more = (names.len() > IN_ANSWER_MAX).then(|| "and others".to_owned());
        let named = list(names.iter().take(IN_ANSWER_MAX).cloned().chain(more));
        status.writes_accepted = answer(
            Severity::Warning,
            format!("not from {} barred program(s): {named}", names.len()),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{Facts, assess};
    use crate::testing::{facts, three, view};

    fn process(pid: u32, command: &str, unit: Option<&str>, reason: BlockReason) -> BlockedProgram {
        BlockedProgram {
            pid,
            session: pid,
            command: command.into(),
            unit: unit.map(String::from),
            reason,
            was_refused: true,
        }
    }

    fn status_with(programs: Vec<BlockedProgram>) -> Status {
        assess(
            &view(three()),
            &Facts {
                blocked: BlockedStatus::sum_up("n2", [("data", programs)].into_iter()),
                ..facts()
            },
        )
    }

    #[test]
    fn status_names_blocked_programs_and_units() {
        let status = status_with(vec![
            process(8, "worker", Some("db.service"), BlockReason::SpoiledFile),
            process(7, "db", Some("db.service"), BlockReason::UndoneChange),
            process(9, "sh", None, BlockReason::LostLock),
            BlockedProgram {
                was_refused: false,
                ..process(10, "logger", None, BlockReason::SpoiledFile)
            },
        ]);
        assert_eq!(
            status.writes_accepted.text,
            "not from 2 barred program(s): db (db.service) on n2, sh (process 9) on n2"
        );
        assert_eq!(
            (
                status.worst(),
                status.problems[0].code_name(),
                status.blocked[0].processes
            ),
            (Severity::Warning, "programs_barred", 2)
        );

        assert!(status.problems[0].what.ends_with(
            "db (db.service): its file has lost data; sh (process 9): it has lost a lock"
        ));
        assert!(status.problems[0].action.contains("in a shell"));
    }

    #[test]
    fn many_sessions_hide_no_service() {
        let sessions = (1..1000).map(|pid| process(pid, "sh", None, BlockReason::UndoneChange));
        let status = status_with(
            sessions
                .chain([process(
                    5000,
                    "db",
                    Some("db.service"),
                    BlockReason::LostLock,
                )])
                .collect(),
        );
        assert_eq!(
            (status.blocked.len(), &*status.blocked[0].command),
            (REPORTED_MAX, "db")
        );
        assert!(
            status.writes_accepted.text.ends_with(", and others"),
            "{}",
            status.writes_accepted.text
        );
    }
}
