//! The state and the problems of a troupe, as its leader reports them.

use crate::catalog::Service;
use crate::catalog::kind::GroupKind;
use crate::messages::ServiceState;
use crate::messages::figures::{RefusedProgram, Roster};
use crate::reason::Reason;
use crate::spec::troupes::LOG_BYTES;
use crate::world::World;
use reports::size::human;
use reports::status::{
    MemberStanding, MemberStatus, Problem, ProblemCode, ServiceStatus, Severity, node_name,
};

impl World {
    /// The members of a troupe, each with the number of its calls.
    fn members<'a>(
        &'a self,
        leader: &'a Service,
    ) -> impl Iterator<Item = (&'a Service, MemberStanding, u64)> {
        let said = self
            .roster(leader)
            .map_or(&[][..], |roster| &roster.members);
        self.catalog
            .parts(&leader.name)
            .filter(|part| part.kind() == GroupKind::Member)
            .enumerate()
            .map(|(at, part)| {
                let (standing, applied) = said
                    .get(at)
                    .copied()
                    .filter(|_| self.holder(&part.group).is_some())
                    .unwrap_or((MemberStanding::Absent, 0));
                (part, standing, applied)
            })
    }

    /// Adds the members and their figures to the status of a troupe.
    pub(crate) fn add_members(&self, leader: &Service, summary: &mut ServiceStatus) {
        let roster = self.roster(leader);
        summary.calls = roster.map(|roster| roster.calls);
        summary.disagreements = roster.map(|roster| roster.disagreements);
        summary.log_bytes = roster.map(|roster| roster.log_bytes);
        summary.max_log_bytes = leader.spec.max_log();

        if summary.reason.is_empty()
            && summary
                .log_bytes
                .zip(summary.max_log_bytes)
                .is_some_and(|(bytes, most)| bytes >= most)
        {
            summary.reason = "refuses calls".into();
        }

        for (part, state, applied) in self.members(leader) {
            let node = self
                .holder(&part.group)
                .map(|node| node_name(&self.config, node));
            summary.members.push(MemberStatus {
                node,
                state,
                applied,
            });
        }
    }

    pub(crate) fn troupe_problem(
        &self,
        leader: &Service,
        status: &ServiceStatus,
    ) -> Option<Problem> {
        let all = [
            self.member_problem(leader, status),
            self.log_problem(leader),
            self.replay_problem(leader),
        ];
        all.into_iter()
            .flatten()
            .min_by_key(|problem| std::cmp::Reverse(problem.level))
    }

    fn log_problem(&self, leader: &Service) -> Option<Problem> {
        let name = &leader.name;
        let bytes = self.roster(leader)?.log_bytes;
        let (level, state) = match leader.spec.max_log() {
            Some(most) if bytes >= most => (Severity::Bad, "so the troupe refuses calls".into()),
            Some(most) if bytes >= most - most / 5 => (
                Severity::Warning,
                format!("and the troupe refuses calls from {} on", human(most)),
            ),
            None if bytes >= LOG_BYTES => (Severity::Warning, "and has no limit".into()),
            _ => return None,
        };
        let what = format!("the log of troupe {name} takes {}, {state}", human(bytes));

        let action = "set a larger max_log with 'pulsar apply'";
        Some(
            Problem::new(ProblemCode::TroupeFull, what, action)
                .with_severity(level)
                .of_service(name),
        )
    }

    fn replay_problem(&self, leader: &Service) -> Option<Problem> {
        let name = &leader.name;
        let call = self.roster(leader)?.differs? + 1;
        let what = format!(
            "a replay gives another reply to call {call} of troupe {name}, so it is stuck if most \
             members die"
        );
        let action = format!(
            "remove clocks and files from the replies, and run 'pulsar troupe restart {name} \
             --accept-loss' with the new program"
        );

        Some(Problem::new(ProblemCode::TroupeDiverging, what, action).of_service(name))
    }

    fn member_problem(&self, leader: &Service, status: &ServiceStatus) -> Option<Problem> {
        let name = &leader.name;
        let look =
            format!("'pulsar troupe status {name}' and 'pulsar troupe logs {name}' show more");
        let degraded = |level, what: String, action: String| {
            Some(
                Problem::new(ProblemCode::TroupeDegraded, what, action)
                    .with_severity(level)
                    .of_service(name),
            )
        };

        let diverging = |what: String, action: String| {
            Some(Problem::new(ProblemCode::TroupeDiverging, what, action).of_service(name))
        };
        match (status.state, self.roster(leader)) {
            (ServiceState::Stuck, _) => {
                let action = format!(
                    "correct the program, and run 'pulsar troupe restart {name}'; --accept-loss \
                     takes other replies"
                );
                degraded(
                    Severity::Bad,
                    format!("troupe {name} {}", status.reason),
                    action,
                )
            }
            (
                ServiceState::Running,
                Some(
                    roster @ Roster {
                        refused: Some((edition, _)),
                        ..
                    },
                ),
            ) => {
                let RefusedProgram { what, advice } = roster.refusal(name, *edition)?;
                diverging(what, format!("apply the old command again; {advice}"))
            }
            (
                ServiceState::Running,
                Some(Roster {
                    is_diverging: true, ..
                }),
            ) => {
                let action = format!(
                    "look for clocks, random numbers and parallel nested calls in the program, or \
                     for a bad machine in 'pulsar events'; {look}"
                );
                diverging(
                    format!("the members of troupe {name} often disagree"),
                    action,
                )
            }
            (ServiceState::Running, roster) => degraded(
                Severity::Warning,
                self.missing_member(leader, roster)?,
                look,
            ),
            _ => degraded(
                Severity::Bad,
                format!("troupe {name} {}", status.reason),
                format!("its callers wait; {look}"),
            ),
        }
    }

    /// Says which member is the first that is not current, and why.
    fn missing_member(&self, leader: &Service, roster: Option<&Roster>) -> Option<String> {
        let (part, standing, _) = self
            .members(leader)
            .find(|(_, standing, _)| *standing != MemberStanding::Current)?;
        let why = match (
            standing,
            roster.and_then(|roster| roster.failure.as_ref()),
            self.state_of(part).reason,
        ) {
            (MemberStanding::Absent, _, Reason::None) => "does not answer".into(),
            (MemberStanding::Absent, _, reason) => reason.to_string(),
            (_, Some(why), _) => format!("cannot be rebuilt, because its program {why}"),
            _ => "is being rebuilt".into(),
        };
        Some(format!("{} {why}", part.title()))
    }
}
