//! A member of a troupe: it gives the leader's calls to its program, and keeps the replies until
//! their verdicts are durable.
//!
//! Invariants:
//! - The program gets each call once, in the order of the log. A new leader finds the replies that
//!   the last one has not judged.
//! - The member obeys no order that is older than one that it has seen.
//! - A member outlives upgrades, so these messages never change, and new variants go to the end.

use crate::catalog::{Edition, Term};
use crate::name::Name;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// The size of a piece of an image, and of the replies that may wait for their verdicts.
const PIECE_BYTES: usize = 1 << 20;
/// The number of those replies.
const REPLIES_MAX: usize = 256;
/// A member reports after calls of this length.
const BATCH: Duration = Duration::from_millis(200);

/// The number of nested calls in one call.
const NESTED_MAX: usize = 100;

/// The place of a call in the log, from 0.
pub type Index = u64;

/// Stands for some bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest([u8; 16]);

impl Digest {
    pub(super) fn of(bytes: &[u8]) -> Digest {
        Digest(
            blake3::hash(bytes)
                .as_bytes()
                .first_chunk()
                .copied()
                .unwrap_or_default(),
        )
    }
}

/// A call that a program makes during a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nested {
    /// The other troupe.
    pub troupe: Name,
    /// The text of the call.
    pub line: Bytes,
    /// The id, if the program has chosen one.
    pub id: Option<Bytes>,
}

impl Nested {
    pub(super) fn digest(&self) -> Digest {
        Digest::of(&postcard::to_vec(self).expect("a vector takes any value"))
    }
}

/// The answer to a nested call. The error is a sentence.
pub type NestedAnswer = Result<Bytes, String>;

/// An input from the shim to its program.
pub enum Heard<'a> {
    /// A call.
    Line(&'a [u8]),
    /// The answer to its own call.
    Answer(&'a NestedAnswer),
}

/// An output of the program.
pub enum Said {
    /// The reply to the present call.
    Reply(Bytes),
    /// A call of its own.
    Call(Nested),
}

/// The program of a member. Each error ends a sentence about the program.
pub trait Program {
    /// Replaces the program with a new one, and waits until that is idle.
    ///
    /// # Errors
    /// If it cannot start, or ends at once.
    fn start(&mut self, command: &[String], limit: Duration) -> Result<(), String>;

    /// Whether the program still runs.
    fn is_alive(&mut self) -> bool;

    /// Sends an input, and waits for the program's next output.
    ///
    /// # Errors
    /// If the program ends, or exceeds the time limit.
    fn tell(&mut self, heard: Heard<'_>, limit: Duration) -> Result<Said, String>;

    /// The time of all calls so far.
    fn busy(&self) -> Duration;

    /// Returns an image of the program.
    ///
    /// # Errors
    /// If it cannot be checkpointed.
    fn save(&mut self) -> Result<Vec<u8>, String>;

    /// Replaces the program with that of an image.
    ///
    /// # Errors
    /// If the image is of no use here.
    fn restore(&mut self, image: &[u8]) -> Result<(), String>;

    /// Lets the program rest, so that the next start makes a second one. Returns false if that is
    /// impossible.
    fn set_aside(&mut self) -> bool {
        false
    }

    /// Ends the second program, and continues with the first one.
    fn take_back(&mut self) {}
}

/// The durable verdict on a call, as far as a member needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Expected {
    Reply(Digest),
    /// The program must not have heard the call.
    Void,
    /// The administrator has accepted other replies.
    Anything,
}

/// One call of the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LoggedCall {
    /// Without it, the member does not begin the call.
    pub line: Option<Bytes>,
    pub nested: Vec<(Digest, NestedAnswer)>,
    pub expected: Option<Expected>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Act {
    /// Go through these calls, from this index on.
    Run(Index, Vec<LoggedCall>),
    /// Start this version of the program.
    Start(Edition, Vec<String>),
    /// Make an image.
    Save,
    /// Send the piece of the image at this offset.
    Fetch(usize),
    /// Take the piece of an image at this offset.
    Load(usize, Bytes),
    /// Continue from that image, which has this version and this many calls.
    Restore(Edition, Index),
    /// End, so that the resource group may move.
    Quit,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Order {
    /// The leader's term, and a number that grows within it.
    pub serial: (Term, u64),
    /// The time limit of one call.
    pub limit: Duration,
    pub act: Act,
}

/// Asks for a replay on a second program. It follows an [`Order`], where an older member ignores
/// it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Trial {
    pub command: Vec<String>,
    /// From the first call on.
    pub steps: Vec<LoggedCall>,
}

/// The first call of a trial that has got another reply, and that reply. It follows a [`Report`],
/// unless the trial has failed.
pub(super) type Difference = Option<(Index, Digest)>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Health {
    /// It has no program.
    #[default]
    Empty,
    Fine,
    /// The program has died of the call after its last reply.
    Died(String),
    /// Its first unverified call has another verdict.
    Differs,
    /// The program has not started.
    Stillborn(String),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct State {
    pub version: Edition,
    pub health: Health,
    /// The number of calls whose verdicts equal its replies.
    pub verified: Index,
    /// Its replies to the following calls.
    pub replies: VecDeque<Bytes>,
    /// The nested call for which it waits, with the number of those before it.
    pub waits_for: Option<(usize, Nested)>,
    pub can_copy: bool,
    /// The time of its calls since its last image.
    pub busy: Duration,
}

impl State {
    /// The number of calls that it has finished.
    pub(super) fn applied(&self) -> Index {
        self.verified + self.replies.len() as Index
    }

    /// Whether it needs verdicts before it begins another call.
    pub(super) fn is_weary(&self) -> bool {
        self.replies.len() >= REPLIES_MAX
            || self.replies.iter().map(Bytes::len).sum::<usize>() >= PIECE_BYTES
    }
}

/// The answer to each order.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    pub state: State,
    /// The size of the image with a piece of it, or why there is none.
    pub image: Result<(usize, Bytes), String>,
}

/// A member with its program.
pub struct Member<P> {
    program: P,
    state: State,
    serial: (Term, u64),
    image: Result<Vec<u8>, String>,
    /// The program's time at its last image.
    saved_at: Duration,
}

impl<P: Program> Member<P> {
    /// A member whose program has not started.
    pub fn new(program: P) -> Member<P> {
        Member {
            program,
            state: State::default(),
            serial: (Term(0), 0),
            image: Ok(Vec::new()),
            saved_at: Duration::ZERO,
        }
    }

    /// Lets the shim reach the program between two orders.
    pub fn program(&mut self) -> &mut P {
        &mut self.program
    }

    /// Carries out an order, and returns the report. `None` if the member must end.
    pub fn obey(&mut self, order: &[u8], can_copy: bool) -> Option<Bytes> {
        let (Order { serial, limit, act }, rest) = postcard::take_from_bytes(order).ok()?;
        let is_new = self.serial < serial;
        let mut piece = Bytes::new();
        self.serial = self.serial.max(serial);
        if self.state.health == Health::Fine && !self.program.is_alive() {
            self.state.health = Health::Empty;
        }

        match act {
            Act::Fetch(offset) => piece = self.piece_at(offset),
            // A repeated order gets its report again, and has no effect.
            _ if !is_new => {}
            Act::Run(first, steps) => {
                self.image = Ok(Vec::new());
                self.run(first, &steps, limit);
            }
            Act::Start(version, command) => {
                let started = self.program.start(&command, limit);
                self.begin(version, 0, started);
            }
            // A member that continued from this image would hear the present call again.
            Act::Save if self.state.waits_for.is_some() => {
                self.image = Err("is amid a nested call".into())
            }
            Act::Save if can_copy && self.state.health == Health::Fine => {
                self.image = self.program.save();
                self.saved_at = self.program.busy();
            }
            Act::Save => self.image = Err("has ended".into()),
            Act::Load(offset, bytes) => self.load(offset, &bytes),
            Act::Restore(version, applied) => {
                let image = std::mem::replace(&mut self.image, Ok(Vec::new()));
                let restored = if can_copy {
                    image.and_then(|image| self.program.restore(&image))
                } else {
                    Err("has no CRIU".into())
                };
                self.begin(version, applied, restored);
            }
            Act::Quit => return None,
        }

        let found = postcard::from_bytes(rest)
            .ok()
            .filter(|_| is_new)
            .and_then(|trial| self.try_replay(&trial, limit));
        self.state.can_copy = can_copy;
        self.state.busy = self.program.busy().saturating_sub(self.saved_at);

        let image = self
            .image
            .as_ref()
            .map(|image| (image.len(), piece))
            .map_err(String::clone);
        let report = Report {
            state: self.state.clone(),
            image,
        };
        let mut bytes = postcard::to_vec(&report).ok()?;
        if let Some(found) = &found {
            postcard::to_extend(found, &mut bytes).ok()?;
        }
        Some(bytes.into())
    }

    /// The piece of the image that begins at `offset`. It is empty beyond the image's end.
    fn piece_at(&self, offset: usize) -> Bytes {
        let image = self.image.as_deref().unwrap_or_default();
        let rest = image.get(offset..).unwrap_or_default();
        Bytes::copy_from_slice(&rest[..rest.len().min(PIECE_BYTES)])
    }

    /// Puts a piece into the image. A gap before the piece spoils the image.
    fn load(&mut self, offset: usize, piece: &[u8]) {
        let incomplete = Err("has an incomplete image".into());
        let mut image = std::mem::replace(&mut self.image, incomplete).unwrap_or_default();
        image.truncate(offset);
        if image.len() == offset {
            image.extend_from_slice(piece);
            self.image = Ok(image);
        }
    }

    /// `None` if the second program does not work. It may need something that the first one holds.
    fn try_replay(&mut self, trial: &Trial, limit: Duration) -> Option<Difference> {
        if !self.program.set_aside() {
            return None;
        }

        let state = std::mem::take(&mut self.state);
        let unsaved = self.program.busy().saturating_sub(self.saved_at);
        let started = self.program.start(&trial.command, limit);
        self.begin(state.version, 0, started);
        self.run(0, &trial.steps, limit);
        self.program.take_back();
        self.saved_at = self.program.busy().saturating_sub(unsaved);

        let State {
            health,
            verified,
            replies,
            ..
        } = std::mem::replace(&mut self.state, state);
        match health {
            Health::Fine => Some(None),
            Health::Differs => Some(Some((
                verified,
                Digest::of(replies.front().map_or(&[], |reply| reply)),
            ))),
            _ => None,
        }
    }

    fn begin(&mut self, version: Edition, verified: Index, started: Result<(), String>) {
        let health = started.map_or_else(Health::Stillborn, |()| Health::Fine);
        self.state = State {
            version,
            health,
            verified,
            ..State::default()
        };
        self.saved_at = self.program.busy();
    }

    fn run(&mut self, first: Index, steps: &[LoggedCall], limit: Duration) {
        let began = self.program.busy();
        let Some(known) = self.state.verified.checked_sub(first) else {
            return;
        };

        for (index, step) in (first..).zip(steps).skip(known as usize) {
            let is_next = index == self.state.applied();
            let is_weary = self.program.busy() - began >= BATCH || self.state.is_weary();
            match (&self.state.health, step.expected) {
                (Health::Fine, Some(Expected::Void))
                    if is_next && self.state.waits_for.is_none() =>
                {
                    self.state.verified += 1;
                    continue;
                }
                (Health::Fine, _) if is_next && (!is_weary || self.state.waits_for.is_some()) => {
                    self.execute(step, limit)
                }
                (Health::Fine | Health::Died(_), _) if !is_next => {}
                _ => return,
            }

            let is_right = match (step.expected, self.state.replies.front()) {
                (None, _) if index < self.state.applied() => continue,
                (Some(Expected::Reply(digest)), Some(reply)) => digest == Digest::of(reply),
                (Some(expected), Some(_)) => expected == Expected::Anything,
                // It waits for a nested call that the others have not made.
                (Some(_), None) if self.state.waits_for.is_some() => false,
                _ => return,
            };
            if !is_right {
                self.state.health = Health::Differs;
                return;
            }

            self.state.replies.pop_front();
            self.state.verified += 1;
        }
    }

    /// Continues a call as far as the answers to its nested calls are known.
    fn execute(&mut self, step: &LoggedCall, limit: Duration) {
        let is_excused = step.expected == Some(Expected::Anything);
        let unknown = Err("the first program has not made this call".into());
        loop {
            let (count, heard) = match (&self.state.waits_for, &step.line) {
                (Some((count, call)), _) => match step.nested.get(*count) {
                    Some((digest, answer)) if *digest == call.digest() => {
                        (count + 1, Heard::Answer(answer))
                    }
                    _ if is_excused => (count + 1, Heard::Answer(&unknown)),
                    _ => return,
                },
                (None, Some(line)) => (0, Heard::Line(line)),
                (None, None) => return,
            };

            self.state.waits_for = None;
            match self.program.tell(heard, limit) {
                Ok(Said::Reply(reply)) => return self.state.replies.push_back(reply),
                Ok(Said::Call(call)) if count < NESTED_MAX => {
                    self.state.waits_for = Some((count, call))
                }
                Ok(Said::Call(_)) => {
                    return self.state.health =
                        Health::Died(format!("has made more than {NESTED_MAX} calls in one"));
                }
                Err(why) => return self.state.health = Health::Died(why),
            }
        }
    }
}
