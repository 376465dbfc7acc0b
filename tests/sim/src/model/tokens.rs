//! A model of the token protocol. It has the masters, holders and links of a few nodes that all
//! want one object. The checker tries every order of deliveries, with sessions that break and nodes
//! that die.
//!
//! It checks in every state:
//! - An operation with exclusive access to the object is the only one on any living node.
//! - The tokens that the nodes hold do not contradict each other.
//! - The invariants of the cores hold.
//! - No node wakes a sleeping block that has changed.
//! - When no event is pending, no node waits. So each request is granted, even if nodes take turns.

use super::hash_text;
use cluster::testing::test_config;
use cluster::{BlockNo, Config, Epoch, Instant, Layer, MirrorId, NodeId, VecMap, VecSet, View};
use sld::tokens::holder::{Event, SliceTimes, WaiterId};
use sld::tokens::message::{Envelope, Msg};
use sld::tokens::{TokenEffects, Tokens};
use sld::{Extent, Mode, ObjectId};
use stateright::{Model, Property};
use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

/// The object that all nodes want.
const OBJECT: ObjectId = ObjectId::Inode(1 << 32 | 1);
/// The block that each exclusive operation changes, and that each operation caches.
const BLOCK: Extent = Extent {
    start: BlockNo {
        mirror: MirrorId(1),
        index: 2,
    },
    len: 1,
};
/// The links do not depend on time here. Only the timers of the time slices advance a holder's
/// clock.
const NOW: Instant = Instant(0);
/// A time slice outlasts two pauses among writers, and otherwise one.
const TIME_SLICES: SliceTimes = SliceTimes {
    pause: PAUSE,
    brief: PAUSE,
    long: PAUSE.saturating_mul(2),
};
const PAUSE: Duration = Duration::from_nanos(1);

/// The limits of a check.
#[derive(Clone, Copy, Debug)]
struct TokenModel {
    /// Number of nodes.
    nodes: u32,
    /// Number of operations that each node starts.
    operations: u8,
    /// Number of sessions that break.
    breaks: u8,
    /// Number of nodes that die.
    deaths: u8,
    time_slices: SliceTimes,
    /// Whether each node prefetches the token once.
    prefetches: bool,
    /// A planted bug: the timer of a time slice never fires.
    endless_time_slices: bool,
    /// A planted bug: a holder does not note the blocks that it changes.
    hides_changes: bool,
    /// A planted bug: a holder gives up a token before it has flushed, and while an operation still
    /// uses it.
    early_release: bool,
}

/// A node's copy of the block.
#[derive(Clone, Copy, Debug)]
struct Cached {
    is_current: bool,
    /// The number of the last grant, while the block sleeps.
    asleep: Option<u64>,
}

#[derive(Clone, Debug)]
struct Node {
    tokens: Tokens,
    cached: Option<Cached>,
    left: u8,
    waiting: Option<(WaiterId, Mode)>,
    using: Option<Mode>,
    /// Revokes whose flush has not finished.
    flushing: VecDeque<(ObjectId, Option<Mode>, u64)>,
    /// The ends of time slices whose timers run.
    timers: VecDeque<Instant>,
    may_prefetch: bool,
    /// The epoch and the recovered layer that the node has seen.
    seen: (Epoch, Layer),
}

/// The state of all nodes and of the messages in flight.
#[derive(Clone, Debug)]
struct State {
    nodes: VecMap<NodeId, Node>,
    wires: VecMap<(NodeId, NodeId), VecDeque<Envelope>>,
    /// Broken sessions, for each side that has not sent again yet.
    broken: VecSet<(NodeId, NodeId)>,
    config: Arc<Config>,
    recovered: Layer,
    finished: VecSet<NodeId>,
    breaks: u8,
    deaths: u8,
    granted: u8,
    /// Whether a node has sent `Yield`.
    has_yielded: bool,
    /// Whether an operation has begun in a time slice, while a master waited for the token.
    has_overtaken: bool,
    /// Whether a node has woken the block.
    has_woken: bool,
}

impl State {
    fn newest(&self) -> (Epoch, Layer) {
        (self.config.epoch, self.recovered)
    }
}

/// Two states are equal if their debug output is equal, because the cores print their whole state.
impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let State {
            nodes,
            wires,
            broken,
            config,
            recovered,
            finished,
            breaks,
            deaths,
            granted,
            has_yielded,
            has_overtaken,
            has_woken,
        } = self;

        let rest = (
            broken,
            recovered,
            finished,
            breaks,
            deaths,
            granted,
            has_yielded,
            has_overtaken,
            has_woken,
        );

        hash_text(
            state,
            format_args!("{nodes:?}{wires:?}{}{rest:?}", config.epoch),
        );
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        format!("{self:?}") == format!("{other:?}")
    }
}

/// An event that the checker can choose.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
enum Action {
    Want(NodeId, bool),
    Prefetch(NodeId),
    Done(NodeId),
    Timer(NodeId),
    Flushed(NodeId),
    Deliver(NodeId, NodeId),
    Break(NodeId, NodeId),
    Resend(NodeId),
    Die(NodeId),
    See(NodeId),
}

impl TokenModel {
    fn act(&self, state: &mut State, id: NodeId, act: impl FnOnce(&mut Node, &mut TokenEffects)) {
        let Some(node) = state.nodes.get_mut(&id) else {
            return;
        };

        let mut step = TokenEffects::default();
        let mut has_written = false;
        act(node, &mut step);
        while !step.events.is_empty() {
            for event in std::mem::take(&mut step.events) {
                match event {
                    Event::Admitted(waiter) => {
                        // Even the number of a request that was admitted at once is known here,
                        // because events are handled after the call.
                        if let Some((waiting, mode)) = node.waiting
                            && waiting == waiter
                        {
                            node.waiting = None;
                            node.using = Some(mode);
                            node.cached.get_or_insert(Cached {
                                is_current: true,
                                asleep: None,
                            });
                            has_written |= node.tokens.holder.writes(OBJECT, true);
                            if mode == Mode::Exclusive && !self.hides_changes {
                                node.tokens.holder.writes_blocks(OBJECT, BLOCK, false);
                            }
                            state.granted = state.granted.saturating_add(1).min(9);
                        }
                    }
                    Event::Revoke {
                        object,
                        keep,
                        generation,
                    } => node.flushing.push_back((object, keep, generation)),
                    Event::Granted { missed, .. } => {
                        let unchanged = missed
                            .filter(|missed| missed.changes.extents.is_empty())
                            .map(|missed| missed.since);
                        let woken = node
                            .cached
                            .filter(|cached| cached.asleep.is_some() && cached.asleep == unchanged);
                        node.cached = woken.map(|cached| Cached {
                            asleep: None,
                            ..cached
                        });
                        state.has_woken |= woken.is_some();
                    }
                    Event::Disclaimed { .. } => {
                        node.cached = node.cached.filter(|cached| cached.asleep.is_none())
                    }
                    Event::TimeSlice { until, .. } if !self.endless_time_slices => {
                        node.timers.push_back(until)
                    }
                    Event::Unknown { object, seq, keep } => {
                        node.tokens
                            .with(NOW, &mut step, |h, out| h.answer(object, seq, keep, out));
                    }
                    _ => {}
                }
            }
        }

        if step.reset {
            node.using = None;
            node.waiting = None;
            node.flushing.clear();
        }

        for (_, other) in state
            .nodes
            .iter_mut()
            .filter(|(other, _)| has_written && **other != id)
        {
            if let Some(cached) = &mut other.cached {
                cached.is_current = false;
            }
        }

        for (to, envelope) in step.envelopes {
            state.has_yielded |= envelope
                .messages
                .iter()
                .any(|msg| matches!(msg, Msg::Yield { .. }));
            if state.config.nodes.get(&to).is_some_and(|n| n.up) {
                state.wires.entry((id, to)).or_default().push_back(envelope);
            }
        }

        if step.finished == Some(state.config.epoch) {
            state.finished.insert(id);
        }

        let epoch = state.config.epoch;
        if state.recovered < Layer::Mirror
            && state
                .nodes
                .values()
                .all(|n| n.seen >= (epoch, Layer::Cluster))
        {
            state.recovered = Layer::Mirror;
        }

        if state.recovered == Layer::Mirror
            && state.nodes.keys().all(|n| state.finished.contains(n))
        {
            state.recovered = Layer::Sld;
        }
    }

    fn see(&self, state: &mut State, id: NodeId) {
        let view = View {
            me: id,
            config: state.config.clone(),
            recovered: state.recovered,
            member: true,
        };
        let seen = state.newest();
        self.act(state, id, |node, step| {
            node.seen = seen;
            node.tokens.view(NOW, &view, step);
        });
    }
}

impl Model for TokenModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let config = Arc::new(test_config(
            self.nodes,
            2.min(self.nodes),
            mirror::REGION_BLOCKS,
        ));
        let nodes = config.nodes.keys().map(|id| {
            let mut tokens = Tokens::new(*id, 8);
            tokens.holder.enable_time_slices(self.time_slices);
            let node = Node {
                tokens,
                cached: None,
                left: self.operations,
                waiting: None,
                using: None,
                flushing: VecDeque::new(),
                timers: VecDeque::new(),
                may_prefetch: self.prefetches,
                seen: (Epoch(0), Layer::None),
            };
            (*id, node)
        });

        let mut state = State {
            nodes: nodes.collect(),
            wires: VecMap::new(),
            broken: VecSet::new(),
            config: config.clone(),
            recovered: Layer::Cluster,
            finished: VecSet::new(),
            breaks: self.breaks,
            deaths: self.deaths,
            granted: 0,
            has_yielded: false,
            has_overtaken: false,
            has_woken: false,
        };

        // The first epoch recovers in a single order, because only the later events matter.
        for _ in 0..20 {
            for id in config.nodes.keys() {
                self.see(&mut state, *id);
                let wires: Vec<_> = state.wires.keys().copied().collect();
                for (from, to) in wires {
                    while let Some(envelope) = state
                        .wires
                        .get_mut(&(from, to))
                        .and_then(VecDeque::pop_front)
                    {
                        self.act(&mut state, to, |n, step| {
                            n.tokens.receive(NOW, from, envelope, step)
                        });
                    }
                }
            }
        }

        state.wires.clear();
        assert_eq!(state.recovered, Layer::Sld, "the first epoch recovers");
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (id, node) in &state.nodes {
            actions.extend(node.may_prefetch.then_some(Action::Prefetch(*id)));
            actions.extend(node.timers.front().map(|_| Action::Timer(*id)));
            if node.waiting.is_none() && node.using.is_none() && node.left > 0 {
                actions.push(Action::Want(*id, true));
                actions.push(Action::Want(*id, false));
            }

            if node.using.is_some() {
                actions.push(Action::Done(*id));
            }
            if !node.flushing.is_empty() {
                actions.push(Action::Flushed(*id));
            }

            if node.seen != state.newest() {
                actions.push(Action::See(*id));
            }
            if state.deaths > 0 && state.nodes.len() > 1 {
                actions.push(Action::Die(*id));
            }

            if state.broken.iter().any(|(from, _)| from == id) {
                actions.push(Action::Resend(*id));
            }
        }

        for ((from, to), wire) in &state.wires {
            if !wire.is_empty() {
                actions.push(Action::Deliver(*from, *to));
                if state.breaks > 0 {
                    actions.push(Action::Break(*from, *to));
                }
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Want(id, alone) => {
                let mode = if alone { Mode::Exclusive } else { Mode::Shared };
                let was_wanted = state.nodes[&id].tokens.holder.is_wanted(OBJECT);
                self.act(&mut state, id, |node, step| {
                    node.left -= 1;
                    let waiter = node
                        .tokens
                        .with(NOW, step, |h, out| h.wait(OBJECT, mode, out));
                    node.waiting = Some((waiter, mode));
                });
                state.has_overtaken |= was_wanted && state.nodes[&id].using.is_some();
            }
            Action::Prefetch(id) => self.act(&mut state, id, |node, step| {
                node.may_prefetch = false;
                node.tokens.with(NOW, step, |h, out| {
                    h.ask_ahead(&[(OBJECT, Mode::Shared)], out)
                });
            }),
            Action::Timer(id) => self.act(&mut state, id, |node, step| {
                let Some(until) = node.timers.pop_front() else {
                    return;
                };
                node.tokens
                    .with(NOW, step, |h, out| h.check_time_slice(OBJECT, until, out));
            }),
            Action::Done(id) => self.act(&mut state, id, |node, step| {
                let Some(mode) = node.using.take() else {
                    return;
                };
                let generation = node.tokens.holder.generation();
                node.tokens
                    .with(NOW, step, |h, out| h.done(generation, OBJECT, mode, out));
            }),
            Action::Flushed(id) => self.act(&mut state, id, |node, step| {
                let Some((object, keep, generation)) = node.flushing.pop_front() else {
                    return;
                };
                match node.tokens.with(NOW, step, |h, out| {
                    h.flushed_with(generation, object, Vec::new(), out)
                }) {
                    Some(grant) => {
                        if let Some(cached) = &mut node.cached {
                            cached.asleep = Some(grant);
                        }
                    }
                    None => node.cached = node.cached.filter(|_| keep.is_some()),
                }
            }),
            Action::Deliver(from, to) => {
                let envelope = state
                    .wires
                    .get_mut(&(from, to))
                    .and_then(VecDeque::pop_front)?;
                self.act(&mut state, to, |node, step| {
                    node.tokens.receive(NOW, from, envelope, step);
                    if self.early_release && node.using.is_some() {
                        // The operation counts as finished although it still runs.
                        let mode = node.using.unwrap_or(Mode::Shared);
                        let generation = node.tokens.holder.generation();
                        node.tokens
                            .with(NOW, step, |h, out| h.done(generation, OBJECT, mode, out));
                    }
                });
            }
            Action::Break(from, to) => {
                state.breaks -= 1;
                for pair in [(from, to), (to, from)] {
                    state.wires.remove(&pair);
                    state.broken.insert(pair);
                }
                for (at, peer) in [(from, to), (to, from)] {
                    self.act(&mut state, at, |node, _| node.tokens.session_ended(peer));
                }
            }
            Action::Resend(id) => {
                state.broken.retain(|(from, _)| *from != id);
                self.act(&mut state, id, |node, step| node.tokens.tick(NOW, step));
            }
            Action::Die(id) => {
                state.deaths -= 1;
                state.nodes.remove(&id);
                state.wires.retain(|(from, to), _| *from != id && *to != id);
                state.broken.retain(|(from, to)| *from != id && *to != id);
                let mut config = Config::clone(&state.config);
                if let Some(info) = config.nodes.get_mut(&id) {
                    info.up = false;
                }
                config.epoch = config.epoch.next();
                state.config = Arc::new(config);
                state.recovered = Layer::Cluster;
                state.finished.clear();
            }
            Action::See(id) => self.see(&mut state, id),
        }

        state.wires.retain(|_, wire| !wire.is_empty());
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("an exclusive operation runs alone", |_, state: &State| {
                let alone = state
                    .nodes
                    .values()
                    .filter(|n| n.using == Some(Mode::Exclusive))
                    .count();
                let all = state.nodes.values().filter(|n| n.using.is_some()).count();
                alone == 0 || all == 1
            }),
            Property::always("tokens do not contradict each other", |_, state: &State| {
                let held: Vec<Mode> = state
                    .nodes
                    .values()
                    .filter_map(|n| n.tokens.holder.held(OBJECT))
                    .collect();
                !held.contains(&Mode::Exclusive) || held.len() == 1
            }),
            Property::always("the cores' invariants hold", |_, state: &State| {
                for n in state.nodes.values() {
                    n.tokens.check_invariants();
                }
                true
            }),
            Property::always("each request is granted", |model, state: &State| {
                let mut actions = Vec::new();
                model.actions(state, &mut actions);
                let is_optional = |action: &Action| {
                    matches!(
                        action,
                        Action::Want(..) | Action::Prefetch(_) | Action::Die(_) | Action::Break(..)
                    )
                };
                let quiet = actions.iter().all(is_optional);
                !quiet || state.nodes.values().all(|n| n.waiting.is_none())
            }),
            Property::always("each block that is awake is current", |_, state: &State| {
                state
                    .nodes
                    .values()
                    .filter_map(|n| n.cached)
                    .all(|cached| cached.is_current || cached.asleep.is_some())
            }),
            Property::sometimes("a block wakes", |model, state: &State| {
                state.has_woken || model.operations < 2
            }),
            Property::sometimes("a changed token moves whole", |_, state: &State| {
                state.has_yielded
            }),
            Property::sometimes(
                "a turn serves a further operation",
                |model, state: &State| {
                    state.has_overtaken
                        || model.time_slices == SliceTimes::NONE
                        || model.operations < 2
                },
            ),
            Property::sometimes(
                "operations of all nodes are served",
                |model, state: &State| u32::from(state.granted) >= model.nodes,
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stateright::{Checker, HasDiscoveries};

    fn check(model: TokenModel) -> usize {
        let checker = model.checker().threads(2).spawn_bfs().join();
        checker.assert_properties();
        checker.unique_state_count()
    }

    fn finds(model: TokenModel, property: &'static str) -> bool {
        let checker = model
            .checker()
            .finish_when(HasDiscoveries::AnyOf([property].into()))
            .spawn_bfs()
            .join();
        checker.discovery(property).is_some()
    }

    const MODEL: TokenModel = TokenModel {
        nodes: 2,
        operations: 2,
        breaks: 0,
        deaths: 0,
        time_slices: TIME_SLICES,
        prefetches: false,
        endless_time_slices: false,
        hides_changes: false,
        early_release: false,
    };

    #[test]
    fn two_nodes_compete_for_one_object() {
        let states = check(MODEL);
        eprintln!("{states} states");
        assert!(states > 300);
    }

    #[test]
    fn prefetches_block_no_request() {
        let states = check(TokenModel {
            operations: 1,
            prefetches: true,
            ..MODEL
        });
        eprintln!("{states} states");
        assert!(states > 1_000);
    }

    #[test]
    fn three_nodes_take_turns() {
        let states = check(TokenModel {
            nodes: 3,
            operations: 1,
            ..MODEL
        });
        eprintln!("{states} states");
        assert!(states > 1_000);
    }

    #[test]
    #[ignore = "takes a while"]
    fn tokens_survive_a_broken_session() {
        let states = check(TokenModel {
            breaks: 1,
            time_slices: SliceTimes::NONE,
            ..MODEL
        });
        eprintln!("{states} states");
        assert!(states > 1_000);
    }

    #[test]
    #[ignore = "long: has many states"]
    fn time_slices_survive_a_broken_session() {
        let states = check(TokenModel { breaks: 1, ..MODEL });
        eprintln!("{states} states");
        assert!(states > 10_000);
    }

    #[test]
    #[ignore = "long: takes more than a minute"]
    fn tokens_survive_the_death_of_a_node() {
        let states = check(TokenModel {
            nodes: 3,
            operations: 1,
            deaths: 1,
            ..MODEL
        });
        eprintln!("{states} states");
        assert!(states > 1_000);
    }

    #[test]
    fn the_checker_finds_endless_time_slices() {
        assert!(finds(
            TokenModel {
                endless_time_slices: true,
                ..MODEL
            },
            "each request is granted"
        ));
    }

    #[test]
    fn the_checker_finds_old_blocks_that_wake() {
        assert!(finds(
            TokenModel {
                hides_changes: true,
                ..MODEL
            },
            "each block that is awake is current"
        ));
    }

    #[test]
    fn the_checker_finds_tokens_given_up_early() {
        assert!(finds(
            TokenModel {
                early_release: true,
                ..MODEL
            },
            "an exclusive operation runs alone"
        ));
    }
}
