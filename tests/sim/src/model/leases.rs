//! A model of node leases. Three nodes vote, and one of them leads. The checker loses messages and
//! holds elections at every moment.
//!
//! It checks in every state that a node holds no lease once the cluster has declared it dead. While
//! the timing changes, it also checks that no lease is longer than the waits allow for. The
//! kernel's cache ends with the lease.
//!
//! Excludes: Raft. The model elects any node that a majority can elect, and commits any command
//! that a majority can commit.

use super::{set_timing, settle};
use cluster::Timing;
use cluster::config::{PoolCommand, Timeouts};
use cluster::testing::test_config;
use cluster::{Command, Config, Instant, NodeId, VecMap};
use consensus::membership::{Input, Membership, Output, Wire};
use consensus::raft::{Quorum, RaftStatus};
use stateright::{Model, Property};
use std::sync::Arc;
use std::time::Duration;

const NODES: u32 = 3;
/// The time between two ticks.
const STEP: Duration = Duration::from_millis(100);

/// The time at which the model starts. The cores treat zero as "never".
const BEGIN: Instant = Instant(1_000_000_000_000);

/// The bounds of a check.
#[derive(Clone, Copy, Debug)]
struct LeaseModel {
    /// Number of time steps.
    steps: u32,
    /// Number of elections.
    elections: u8,
    /// Number of lost messages.
    losses: u8,
    /// The cluster's first timing.
    timing: Timing,
    /// The timing to which the cluster changes.
    change: Option<Timing>,
    /// A planted mistake: the waits shrink together with the leases.
    settles_at_once: bool,
}

/// The step in which the timing changes. All nodes have a lease by then.
const CHANGE_STEP: u32 = 1;
const NO_LEASE: &str = "a node declared dead holds no lease";
const CHANGE_ENDS: &str = "the last timing applies";
const WAITS_COVER: &str = "the waits cover each lease";

/// A timing whose lease and time of silence have these numbers of steps.
const fn timing(lease: u32, dead: u32) -> Timing {
    const NEVER: Duration = STEP.saturating_mul(1000);
    Timing {
        heartbeat: STEP,
        lease: STEP.saturating_mul(lease),
        dead: STEP.saturating_mul(dead),
        absent: NEVER,
        raft_tick: STEP,
        election_ticks: 3,
        propose: NEVER,
        retry: NEVER,
    }
}

#[derive(Clone, Debug)]
struct Node {
    core: Membership,
    status: RaftStatus,
    /// Number of committed configurations that the node has applied.
    adopted: usize,
}

/// A configuration that the nodes have agreed on.
#[derive(Clone, Debug)]
struct Committed {
    term: u64,
    config: Arc<Config>,
}

/// The state of all nodes and of the messages in flight.
#[derive(Clone, Debug)]
struct State {
    step: u32,
    nodes: VecMap<NodeId, Node>,
    /// Messages in flight. They arrive within a step, in the order of their nodes.
    wires: VecMap<(NodeId, NodeId), Wire>,
    committed: Vec<Committed>,
    /// Commands that are not committed, with the terms of the leaders that have proposed them.
    declared: Vec<(u64, Command)>,
    elections: u8,
    losses: u8,
}

compare_by_text!(State);

/// An event that the checker can choose.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
enum Action {
    Pass,
    Deliver,
    Lose,
    /// A node is elected by the vote of another one. The flag says whether its log has the
    /// declarations of earlier leaders.
    Elect(NodeId, NodeId, bool),
    /// A leader has applied an entry of its own term.
    Ready(NodeId),
    Commit,
    Adopt(NodeId),
}

impl State {
    fn now(&self) -> Instant {
        BEGIN + STEP * self.step
    }

    fn timeouts(&self, model: &LeaseModel) -> Timeouts {
        let newest = self.committed.last().expect("the first configuration");
        newest.config.timeouts(model.timing)
    }

    fn term(&self) -> u64 {
        self.nodes
            .values()
            .map(|node| node.status.term)
            .max()
            .unwrap_or(0)
    }

    fn input(&mut self, id: NodeId, input: Input) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };

        let mut out = Vec::new();
        node.core.step(now, input, &mut out);
        let term = node.status.term;
        for output in out {
            match output {
                // Leases do not depend on the progress of recovery.
                Output::Send(_, Wire::Barrier { .. }) => {}
                Output::Send(to, wire) => drop(self.wires.insert((id, to), wire)),
                Output::Propose(
                    command @ (Command::NodesDown { .. } | Command::Pool(PoolCommand::Timings(_))),
                ) if !self.declared.contains(&(term, command.clone())) => {
                    self.declared.push((term, command));
                }
                _ => {}
            }
        }
    }

    fn set_status(&mut self, id: NodeId, term: u64, leader: NodeId, ready: bool) {
        let leading = id == leader;
        let quorum = Quorum {
            nodes: (1..=NODES).map(NodeId).collect(),
            lost: 0,
        };
        let status = RaftStatus {
            term,
            leader: Some(leader),
            leading,
            ready: leading && ready,
            quorums: vec![quorum],
        };
        if let Some(node) = self.nodes.get_mut(&id) {
            node.status = status.clone();
        }

        self.input(id, Input::Raft(status));
    }

    /// A node applies the next configuration, if its term allows that.
    fn adopt(&mut self, id: NodeId) -> bool {
        let Some(node) = self.nodes.get_mut(&id) else {
            return false;
        };

        let Some(next) = self
            .committed
            .get(node.adopted)
            .filter(|next| next.term <= node.status.term)
        else {
            return false;
        };

        node.adopted += 1;
        let config = Arc::clone(&next.config);
        self.input(id, Input::Config(config));
        true
    }

    /// Whether a majority could still follow a leader of a term.
    fn can_commit(&self, term: u64) -> bool {
        self.nodes
            .values()
            .filter(|node| node.status.term <= term)
            .count()
            > NODES as usize / 2
    }
}

impl Model for LeaseModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut config = test_config(NODES, 2, 1024);
        // Leases have nothing to do with these, and each state would print them.
        config.disks.clear();
        config.mirrors.clear();
        config.filesystems.clear();

        let timing = self.timing;
        let node = |id: NodeId| {
            let incarnation = config
                .nodes
                .get(&id)
                .map(|node| node.incarnation)
                .unwrap_or_default();
            let core = Membership::new(id, incarnation, None, Arc::new(config.clone()), timing);
            Node {
                core,
                status: RaftStatus::default(),
                adopted: 1,
            }
        };

        let mut state = State {
            step: 0,
            nodes: (1..=NODES).map(NodeId).map(|id| (id, node(id))).collect(),
            wires: VecMap::new(),
            committed: vec![Committed {
                term: 1,
                config: Arc::new(config.clone()),
            }],
            declared: Vec::new(),
            elections: self.elections,
            losses: self.losses,
        };
        for id in (1..=NODES).map(NodeId) {
            state.set_status(id, 1, NodeId(1), true);
        }

        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if !state.wires.is_empty() {
            actions.push(Action::Deliver);
            if state.losses > 0 {
                actions.push(Action::Lose);
            }
        } else if state.step < self.steps {
            actions.push(Action::Pass);
        }

        // A change needs many steps. So that the check ends, all else then happens only between the
        // rounds of messages.
        if self.change.is_some() && !state.wires.is_empty() {
            return;
        }

        if !state.declared.is_empty() {
            actions.push(Action::Commit);
        }
        if state.elections > 0 {
            // The followers are symmetric, so the model elects only one of them.
            for voter in [NodeId(1), NodeId(2)] {
                actions.push(Action::Elect(NodeId(3), voter, false));
                if !state.declared.is_empty() {
                    actions.push(Action::Elect(NodeId(3), voter, true));
                }
            }
        }

        for (id, node) in &state.nodes {
            if node.status.leading && !node.status.ready {
                actions.push(Action::Ready(*id));
            }
            if node.adopted < state.committed.len() {
                actions.push(Action::Adopt(*id));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Pass => {
                state.step += 1;
                if let Some(to) = self.change
                    && state.step == CHANGE_STEP
                {
                    state
                        .declared
                        .push((state.term(), set_timing(self.timing, to)));
                }
                for id in (1..=NODES).map(NodeId) {
                    state.input(id, Input::Tick);
                }
            }
            Action::Deliver => {
                let ((from, to), wire) = state.wires.pop_first()?;
                state.input(to, Input::Message { from, wire });
            }
            Action::Lose => {
                state.losses -= 1;
                state.wires.pop_first()?;
            }
            Action::Elect(id, voter, inherits) => {
                state.elections -= 1;
                let term = state.term() + 1;
                if inherits {
                    for (of, _) in &mut state.declared {
                        *of = term;
                    }
                } else {
                    state.declared.clear();
                }

                state.set_status(id, term, id, false);
                // A leader has every committed entry.
                while state.adopt(id) {}
                state.set_status(voter, term, id, false);
            }
            Action::Ready(id) => {
                let term = state.nodes.get(&id)?.status.term;
                let has_applied = state.declared.iter().all(|(of, _)| *of != term);
                if !state.can_commit(term) || !has_applied {
                    return None;
                }
                while state.adopt(id) {}
                state.set_status(id, term, id, true);
            }
            Action::Commit => {
                let (term, command) = state.declared.remove(0);
                if state.can_commit(term) {
                    let mut config = Config::clone(&state.committed.last()?.config);
                    config.apply(&command);
                    if self.settles_at_once {
                        settle(&mut config);
                    }
                    state.committed.push(Committed {
                        term,
                        config: Arc::new(config),
                    });
                }
            }
            Action::Adopt(id) => {
                if !state.adopt(id) {
                    return None;
                }
            }
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(NO_LEASE, |_, state: &State| {
                let Some(newest) = state.committed.last() else {
                    return false;
                };
                state.nodes.iter().all(|(id, node)| {
                    let known = newest.config.nodes.get(id);
                    node.core.lease_until() <= state.now()
                        || known.is_some_and(|known| {
                            known.up && known.incarnation == node.core.incarnation()
                        })
                })
            }),
            Property::sometimes("a follower holds a lease", |_, state: &State| {
                state
                    .nodes
                    .values()
                    .any(|node| !node.status.leading && node.core.lease_until() > state.now())
            }),
            Property::sometimes("a later leader declares a node dead", |_, state: &State| {
                state.committed.last().is_some_and(|newest| {
                    newest.term > 1 && newest.config.up().len() < NODES as usize
                })
            }),
        ];

        // The search for a planted mistake ends early only if it can refute each property.
        if self.change.is_some() {
            properties.extend([
                Property::always(WAITS_COVER, |model: &Self, state: &State| {
                    let end = state.now() + state.timeouts(model).waits.lease;
                    state
                        .nodes
                        .values()
                        .all(|node| node.core.lease_until() <= end)
                }),
                Property::sometimes(CHANGE_ENDS, |model: &Self, state: &State| {
                    state.timeouts(model).waits == model.change.unwrap_or(model.timing)
                }),
            ]);
        }
        properties
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stateright::Checker;

    const MODEL: LeaseModel = LeaseModel {
        steps: 5,
        elections: 1,
        losses: 2,
        timing: timing(2, 3),
        change: None,
        settles_at_once: false,
    };
    const SHORTENING: LeaseModel = LeaseModel {
        steps: 8,
        losses: 0,
        timing: timing(4, 5),
        change: Some(timing(2, 3)),
        ..MODEL
    };
    const LENGTHENING: LeaseModel = LeaseModel {
        steps: 6,
        losses: 0,
        change: Some(timing(4, 5)),
        ..MODEL
    };

    fn check(model: LeaseModel) {
        let checker = model.checker().threads(2).spawn_bfs().join();
        checker.assert_properties();
        eprintln!("{} states", checker.unique_state_count());
    }

    #[test]
    #[ignore = "long: takes more than a minute"]
    fn leases_expire_before_nodes_are_declared_dead() {
        check(MODEL);
    }

    #[test]
    fn waits_outlast_leases_under_one_leader() {
        for model in [SHORTENING, LENGTHENING] {
            let model = LeaseModel {
                elections: 0,
                ..model
            };
            let checker = model.checker().spawn_bfs().join();
            checker.assert_no_discovery(WAITS_COVER);
            checker.assert_any_discovery(CHANGE_ENDS);
        }
    }

    #[test]
    #[ignore = "long: takes much processor time"]
    fn waits_outlast_leases_while_timings_shrink() {
        check(SHORTENING);
    }

    #[test]
    #[ignore = "long: takes much processor time"]
    fn waits_outlast_leases_while_timings_grow() {
        check(LENGTHENING);
    }

    #[test]
    fn the_checker_finds_waits_shrinking_early() {
        let model = LeaseModel {
            settles_at_once: true,
            steps: 5,
            ..SHORTENING
        };
        let checker = model.checker().spawn_dfs().join();
        assert!(checker.discovery(WAITS_COVER).is_some());
        assert!(checker.discovery(NO_LEASE).is_some());
    }

    #[test]
    fn the_checker_finds_premature_death_declarations() {
        let checker = LeaseModel {
            timing: timing(2, 1),
            steps: 4,
            ..MODEL
        }
        .checker()
        .threads(2)
        .spawn_bfs()
        .join();
        assert!(checker.discovery(NO_LEASE).is_some());
    }
}
