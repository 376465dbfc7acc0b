//! A model of a resource group's hand-over between two nodes. The owner's daemon sends service
//! leases, restarts, crashes or is cut off at any moment. Its messages and its writes are late or
//! lost. The other node takes the lock as early as the cluster allows. The timing can change at
//! any moment, and the owner learns that late.
//!
//! It checks in every state that the old programs stand still once the successor has started.
//!
//! Excludes: the locks and the leases, which have their own models. A supervisor acts within half a
//! grace.

use super::{set_timing, settle};
use cluster::config::Timeouts;
use cluster::testing::test_config;
use cluster::{Instant, Timing};
use services::handover::{Mark, Marking, Tenure, lease_end};
use services::messages::{Directive, ServiceLease};
use services::programs::supervisor::{Action as SupervisorAction, Input, Supervisor};
use stateright::{Model, Property};
use std::time::Duration;

/// Half a grace of the default timing.
const STEP: Duration = Duration::from_millis(500);
const BEGIN: Instant = Instant(1_000_000_000);

/// A mistake that the checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The successor starts as soon as it has the lock.
    NoWait,
    /// The successor takes the mark of a restart for an ordinary one.
    IgnoredMark,
    /// The owner warns its supervisor before the mark is durable.
    EarlyWarning,
    /// The waits shrink as soon as the owner knows the shorter timing.
    EarlySettling,
    /// The leader counts the time for the long leases although the owner still issues them.
    UninformedOwner,
    /// The successor waits as long as the cluster's first timing says.
    InitialWait,
}

/// The bounds of a check.
#[derive(Clone, Debug)]
struct GroupModel {
    /// The timings before a change, and after each of its steps.
    stages: Vec<Timeouts>,
    /// Number of time steps while the owner has the lock.
    steps: u8,
    /// Number of service leases.
    service_leases: u8,
    /// How often the owner plans a restart, or gives that up.
    plans: u8,
    /// The planted mistake.
    bug: Option<Bug>,
}

/// The timings through which the configuration goes in a change.
fn stages(from: Timing, to: Timing) -> Vec<Timeouts> {
    let mut config = test_config(2, 2, 1024);
    let mut stages = vec![config.timeouts(from)];
    config.apply(&set_timing(from, to));
    stages.push(config.timeouts(from));
    settle(&mut config);
    stages.push(config.timeouts(from));
    stages.dedup();
    stages
}

/// The owner's daemon.
#[derive(Clone, Debug)]
struct Daemon {
    tenure: Tenure,
    wants_restart: bool,
    stored: Option<Marking>,
    writing: Option<Marking>,
}

/// The state of both nodes.
#[derive(Clone, Debug)]
struct State {
    now: Instant,
    /// The cluster's place in `stages`.
    stage: usize,
    /// The owner's place there.
    known_stage: usize,
    /// Since when the leader waits for the end of the long leases.
    settling_since: Option<Instant>,
    daemon: Option<Daemon>,
    lease_until: Instant,
    supervisor: Supervisor,
    /// A service lease on its way to the supervisor.
    wire: Option<ServiceLease>,
    /// Whether the supervisor has yet to see the end of its daemon.
    is_closing: bool,
    old_programs_run: bool,
    mark: Mark,
    /// When the successor starts, once it has the lock.
    successor: Option<Instant>,
    has_resumed: bool,
    steps: u8,
    service_leases: u8,
    plans: u8,
}

compare_by_text!(State);

/// An event that the checker can choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
enum Action {
    Pass,
    /// The daemon renews its lease if it can, and issues a service lease.
    ServiceLease,
    Deliver,
    Confirm,
    Plan,
    Write,
    Land,
    /// The daemon's process ends. The flag says whether its last service lease still reaches the
    /// supervisor.
    End(bool),
    /// The next daemon has inherited the lock.
    Resume,
    /// The cluster declares the owner dead, and the successor takes the lock.
    Take,
    /// The cluster takes the next step in the change of the timing, if it may.
    Change,
    /// The owner applies that step.
    Adopt,
    /// Time passes until the leader may end the change.
    Wait,
}

impl State {
    fn step_supervisor(&mut self, input: Input) {
        for action in self.supervisor.step(self.now, input) {
            self.old_programs_run = action == SupervisorAction::Thaw;
        }
    }

    /// Lets the supervisor see all that has happened.
    fn catch_up(&mut self) {
        let input = self.wire.take().map_or(Input::Tick, |service_lease| {
            Input::Directive(Directive {
                service_lease,
                orders: None,
            })
        });
        self.step_supervisor(input);
        if std::mem::take(&mut self.is_closing) {
            self.step_supervisor(Input::DaemonGone);
        }
    }

    fn has_handed_over(&self) -> bool {
        self.successor.is_some_and(|start| start <= self.now)
    }
}

impl GroupModel {
    /// When the leader may shorten the waits.
    fn settling_end(&self, state: &State) -> Option<Instant> {
        let since = state.settling_since?;
        if self.bug == Some(Bug::EarlySettling) {
            return Some(since);
        }
        Some(since + self.stages[state.stage].settling_time())
    }
}

impl Model for GroupModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut tenure = Tenure::begin();
        let stored = Some(tenure.marking(false));
        vec![State {
            now: BEGIN,
            stage: 0,
            known_stage: 0,
            settling_since: None,
            daemon: Some(Daemon {
                tenure,
                wants_restart: false,
                stored,
                writing: None,
            }),
            lease_until: BEGIN,
            supervisor: Supervisor::new(BEGIN),
            wire: None,
            is_closing: false,
            old_programs_run: false,
            mark: Mark::Held,
            successor: None,
            has_resumed: false,
            steps: self.steps,
            service_leases: self.service_leases,
            plans: self.plans,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        // A service lease that an owner issues after its lease ends no later than its last one.
        match state.successor {
            _ if state.has_handed_over() => {}
            Some(_) => actions.extend([Pass, Deliver]),
            None => actions.extend([
                Pass,
                ServiceLease,
                Deliver,
                Confirm,
                Plan,
                Write,
                Land,
                End(false),
                End(true),
                Resume,
                Take,
                Change,
                Adopt,
                Wait,
            ]),
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let timeouts = self.stages[state.stage];
        let known = self.stages[state.known_stage];
        match action {
            Action::Change => {
                self.stages.get(state.stage + 1)?;
                if !timeouts.is_settled() && state.now < self.settling_end(&state)? {
                    return None;
                }
                state.stage += 1;
                state.settling_since = None;
                if self.bug == Some(Bug::UninformedOwner) {
                    state.settling_since = Some(state.now);
                }
            }
            Action::Adopt => {
                state.known_stage = state.stage;
                if !timeouts.is_settled() {
                    state.settling_since.get_or_insert(state.now);
                }
            }
            Action::Wait => {
                state.catch_up();
                state.now = state.now.max(self.settling_end(&state)?);
            }
            Action::Pass => {
                state.catch_up();
                state.steps = state.steps.checked_sub(state.successor.is_none().into())?;
                state.now = state.now + STEP;
            }
            Action::ServiceLease => {
                let daemon = state.daemon.as_mut().filter(|_| last.wire.is_none())?;
                state.service_leases = state.service_leases.checked_sub(1)?;
                state.lease_until = state.lease_until.max(state.now + timeouts.leases.lease);
                let is_early = self.bug == Some(Bug::EarlyWarning);
                let stored = if is_early {
                    Some(daemon.tenure.marking(daemon.wants_restart))
                } else {
                    daemon.stored
                };

                state.wire = Some(daemon.tenure.service_lease(
                    lease_end(state.lease_until, &known),
                    false,
                    daemon.wants_restart,
                    stored,
                ));
            }
            Action::Deliver => state.catch_up(),
            Action::Confirm => state
                .daemon
                .as_mut()?
                .tenure
                .confirm(state.supervisor.report().serial),
            Action::Plan => {
                state.plans = state.plans.checked_sub(1)?;
                state.daemon.as_mut()?.wants_restart ^= true;
            }
            Action::Write => {
                let daemon = state
                    .daemon
                    .as_mut()
                    .filter(|daemon| daemon.writing.is_none())?;
                daemon.writing = Some(daemon.tenure.marking(daemon.wants_restart));
            }
            Action::Land => {
                let daemon = state.daemon.as_mut()?;
                let marking = daemon.writing.take()?;
                daemon.stored = Some(marking);
                state.mark = marking.mark;
            }
            Action::End(arrives) => {
                // Only a supervisor that has confirmed the warning is left on purpose, and only
                // then does the lock pass on.
                state.has_resumed |= !state.daemon.take()?.tenure.is_warned();
                state.wire = state.wire.filter(|_| arrives);
                state.is_closing = true;
            }
            Action::Resume if state.daemon.is_none() && !state.has_resumed => {
                state.catch_up();
                let tenure = Tenure::resume(state.supervisor.report().serial);
                state.daemon = Some(Daemon {
                    tenure,
                    wants_restart: false,
                    stored: None,
                    writing: None,
                });
                state.has_resumed = true;
            }
            Action::Resume => return None,
            Action::Take => {
                // A living daemon keeps the lock until half a grace after its lease.
                while state.daemon.is_some() && state.now < state.lease_until + STEP {
                    state.catch_up();
                    state.now = state.now + STEP;
                }

                let mark = match self.bug {
                    Some(Bug::NoWait) => Mark::Released,
                    Some(Bug::IgnoredMark) => Mark::Held,
                    _ => state.mark,
                };
                let timeouts = match self.bug {
                    Some(Bug::InitialWait) => self.stages[0],
                    _ => timeouts,
                };
                state.daemon = None;
                state.successor = Some(state.now + mark.delay(&timeouts));
                state.steps = 0;
                state.service_leases = 0;
                state.plans = 0;
            }
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SAFE, |_, state: &State| {
                !(state.has_handed_over() && state.old_programs_run)
            }),
            Property::sometimes("the successor starts", |model: &Self, state: &State| {
                state.has_handed_over() && state.stage + 1 == model.stages.len()
            }),
            Property::sometimes("programs outlive a restart", |_, state: &State| {
                state.has_resumed
                    && state.old_programs_run
                    && state.daemon.is_some()
                    && state.mark == Mark::Held
            }),
        ]
    }
}

const SAFE: &str = "the old programs stand still when the new ones start";

#[cfg(test)]
mod tests {
    use super::*;
    use stateright::Checker;

    fn steady() -> GroupModel {
        GroupModel {
            stages: stages(Timing::default(), Timing::default()),
            steps: 3,
            service_leases: 4,
            plans: 3,
            bug: None,
        }
    }

    fn changing(from: Timing, to: Timing, bug: Option<Bug>) -> GroupModel {
        let stages = stages(from, to);
        assert!(stages.len() > 1, "the configuration refuses the change");
        GroupModel {
            stages,
            steps: u8::from(bug.is_none()),
            service_leases: 2,
            plans: 1,
            bug,
        }
    }

    #[test]
    fn owners_stay_apart_while_timings_change() {
        let short = Timing::default();
        let long = Timing::patient();
        for model in [changing(short, long, None), changing(long, short, None)] {
            let checker = model.checker().spawn_bfs().join();
            checker.assert_properties();
            eprintln!("{} states", checker.unique_state_count());
        }
    }

    #[test]
    fn the_checker_finds_hasty_timing_changes() {
        let short = Timing::default();
        let long = Timing::patient();
        for (from, to, bug) in [
            (long, short, Bug::EarlySettling),
            (long, short, Bug::UninformedOwner),
            (short, long, Bug::InitialWait),
        ] {
            let checker = changing(from, to, Some(bug)).checker().spawn_bfs().join();
            assert!(checker.discovery(SAFE).is_some(), "{bug:?}");
        }
    }

    #[test]
    fn two_owners_never_run_at_once() {
        let checker = steady().checker().spawn_bfs().join();
        checker.assert_properties();
        eprintln!("{} states", checker.unique_state_count());
    }

    #[test]
    fn the_checker_finds_hasty_successors() {
        for bug in [Bug::NoWait, Bug::IgnoredMark, Bug::EarlyWarning] {
            let checker = GroupModel {
                bug: Some(bug),
                steps: 0,
                ..steady()
            }
            .checker()
            .spawn_bfs()
            .join();
            assert!(checker.discovery(SAFE).is_some(), "{bug:?}");
        }
    }
}
