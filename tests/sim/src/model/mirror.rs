//! A model of a mirror's writes. One writer sends groups to two copies. The checker breaks sessions
//! and cuts the power of copies at every moment.
//!
//! It checks in every state:
//! - An acknowledged group is durable on every copy.
//! - The groups that are durable on a copy are a prefix of the writer's groups.
//! - When no event is pending, all groups are acknowledged.
//!
//! Excludes: resync, and the exchange of messages during the recovery. Each epoch recovers in one
//! step.

use cluster::Epoch;
use mirror::testing::copies::{Copy, Message, Writer, recover};
use stateright::{Model, Property};
use std::collections::VecDeque;

const COPIES: usize = 2;

/// The limits of a check.
#[derive(Clone, Copy, Debug)]
struct MirrorModel {
    /// Number of groups.
    groups: u32,
    /// Number of sessions that break.
    breaks: u8,
    /// Number of times that a copy loses power.
    crashes: u8,
    /// A planted bug: the copies accept a group although the one before it was lost.
    careless: bool,
}

/// The writer's session with a copy.
#[derive(Clone, Debug, Default)]
struct Session {
    /// Messages in flight.
    wire: VecDeque<Message>,
    /// Messages without a reply, in the order of sending.
    asked: Vec<Message>,
    /// Messages of broken sessions. The writer does not know yet that they were lost.
    lost: Vec<Message>,
}

/// The state of the writer, its sessions and the copies.
#[derive(Clone, Debug)]
struct State {
    writer: Writer,
    sessions: [Session; COPIES],
    copies: [Copy; COPIES],
    epoch: Epoch,
    /// The writer waits before it resends lost groups.
    waits: bool,
    breaks: u8,
    crashes: u8,
}

compare_by_text!(State);

/// An event that the checker can choose. The number identifies the copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
enum Action {
    Submit,
    Deliver(usize),
    Flush(usize),
    Break(usize),
    /// The writer learns that a session has ended.
    Learn(usize),
    Repeat,
    Crash(usize),
}

impl State {
    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let session = &mut self.sessions[message.copy as usize - 1];
            session.asked.push(message.clone());
            session.wire.push_back(message);
        }
    }

    fn answer(&mut self, message: &Message, is_written: bool) {
        let session = &mut self.sessions[message.copy as usize - 1];
        let Some(at) = session.asked.iter().position(|asked| asked.is(message)) else {
            return;
        };
        session.asked.remove(at);
        let messages = self.writer.answered(message, is_written);
        self.waits |= !is_written;
        self.send(messages);
    }
}

impl Model for MirrorModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut writer = Writer::default();
        writer.begin(Epoch(1), COPIES as u32);
        vec![State {
            writer,
            sessions: Default::default(),
            copies: Default::default(),
            epoch: Epoch(1),
            waits: false,
            breaks: self.breaks,
            crashes: self.crashes,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.writer.submitted < self.groups {
            actions.push(Action::Submit);
        }
        if state.waits {
            actions.push(Action::Repeat);
        }

        for (n, (session, copy)) in state.sessions.iter().zip(&state.copies).enumerate() {
            if !session.wire.is_empty() {
                actions.push(Action::Deliver(n));
            }
            if copy.is_busy() {
                actions.push(Action::Flush(n));
            }

            if !session.lost.is_empty() {
                actions.push(Action::Learn(n));
            }
            if state.breaks > 0 && !session.asked.is_empty() {
                actions.push(Action::Break(n));
            }

            if state.crashes > 0 {
                actions.push(Action::Crash(n));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Submit => {
                let messages = state.writer.submit();
                state.send(messages);
            }
            Action::Deliver(n) => {
                let message = state.sessions[n].wire.pop_front()?;
                if !state.copies[n].receive(message.clone(), self.careless) {
                    state.answer(&message, false);
                }
            }
            Action::Flush(n) => {
                let message = state.copies[n].flush()?;
                state.answer(&message, true);
            }
            Action::Break(n) => {
                state.breaks -= 1;
                let session = &mut state.sessions[n];
                session.wire.clear();
                session.lost.append(&mut session.asked);
            }
            Action::Learn(n) => {
                for message in std::mem::take(&mut state.sessions[n].lost) {
                    let messages = state.writer.answered(&message, false);
                    state.send(messages);
                }
                state.waits = true;
            }
            Action::Repeat => {
                state.waits = false;
                let messages = state.writer.tick();
                state.send(messages);
            }
            Action::Crash(n) => {
                state.crashes -= 1;
                state.epoch = state.epoch.next();
                state.copies[n].lose_power();
                recover(&mut state.copies, state.epoch);
                state.sessions = Default::default();
                state.waits = false;
                let messages = state.writer.begin(state.epoch, COPIES as u32);
                state.send(messages);
            }
        }

        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "all copies have every acknowledged group",
                |_, state: &State| {
                    state
                        .copies
                        .iter()
                        .all(|copy| copy.groups().len() >= state.writer.acknowledged as usize)
                },
            ),
            Property::always("each copy has a prefix", |_, state: &State| {
                state
                    .copies
                    .iter()
                    .all(|copy| copy.groups().into_iter().eq(1..=copy.groups().len() as u32))
            }),
            Property::always("no group waits for ever", |model, state: &State| {
                let mut actions = Vec::new();
                model.actions(state, &mut actions);
                let is_quiet = actions
                    .iter()
                    .all(|a| matches!(a, Action::Submit | Action::Break(_) | Action::Crash(_)));
                !is_quiet || state.writer.acknowledged == state.writer.submitted
            }),
            Property::sometimes(
                "all groups are acknowledged after all faults",
                |model, state: &State| {
                    state.writer.acknowledged == model.groups
                        && state.breaks == 0
                        && state.crashes == 0
                },
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stateright::Checker;

    const MODEL: MirrorModel = MirrorModel {
        groups: 2,
        breaks: 1,
        crashes: 1,
        careless: false,
    };

    fn check(model: MirrorModel) {
        let checker = model.checker().threads(2).spawn_bfs().join();
        checker.assert_properties();
        eprintln!("{} states", checker.unique_state_count());
    }

    #[test]
    fn copies_keep_prefixes_after_any_fault() {
        check(MODEL);
    }

    #[test]
    #[ignore = "long: has many states"]
    fn copies_keep_prefixes_of_three_groups() {
        check(MirrorModel { groups: 3, ..MODEL });
    }

    #[test]
    fn skipped_groups_are_found() {
        let checker = MirrorModel {
            careless: true,
            ..MODEL
        }
        .checker()
        .threads(2)
        .spawn_bfs()
        .join();
        assert!(checker.discovery("each copy has a prefix").is_some());
    }
}
