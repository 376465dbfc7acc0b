//! A model of node leases. Three nodes vote, and one of them leads. The checker loses messages and
//! holds elections at every moment.
//!
//! It checks in every state that a node holds no lease once the cluster has declared it dead.
//!
//! Excludes: Raft. The model elects any node that a majority can elect, and commits any command
//! that a majority can commit.

use cluster::Timing;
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
    /// Steps of silence after which a node is declared dead. A lease lasts two.
    dead: u32,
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
    /// Declarations that are not committed, with the terms of the leaders that make them.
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
                Output::Propose(command @ Command::NodesDown { .. })
                    if !self.declared.contains(&(term, command.clone())) =>
                {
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

        let timing = Timing {
            heartbeat: STEP,
            lease: STEP * 2,
            dead: STEP * self.dead,
            absent: STEP * 1000,
            raft_tick: STEP,
            election_ticks: 3,
            propose: STEP * 1000,
            retry: STEP * 1000,
        };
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
        vec![
            Property::always("a node declared dead holds no lease", |_, state: &State| {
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
        ]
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
        dead: 3,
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
    fn the_checker_finds_premature_death_declarations() {
        let checker = LeaseModel {
            dead: 1,
            steps: 4,
            ..MODEL
        }
        .checker()
        .threads(2)
        .spawn_bfs()
        .join();
        assert!(
            checker
                .discovery("a node declared dead holds no lease")
                .is_some()
        );
    }
}
