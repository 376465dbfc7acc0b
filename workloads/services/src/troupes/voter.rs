//! The leader's core: it counts the members' replies, and plans each member's next step.
//!
//! Invariants:
//! - A reply counts only if all earlier replies of its member equal their verdicts.
//! - A reply counts only while its member is present. Its node may take another resource group, and
//!   would then have two votes.
//! - A verdict has a majority, or an image that contains its call. So a replay from the newest
//!   image can reach every verdict.
//! - The log takes a version only when a member has reached every verdict in it. Each later reply
//!   needs a vote of that version.
//! - A member gets a new program only while its old one has no vote that counts, or the others can
//!   do without it.

use super::log::{Entry, Log, Version};
use super::member::{Health, Index, LoggedCall, Nested, State};
use crate::catalog::Edition;
use crate::messages::figures::Roster;
use bytes::Bytes;
use reports::status::MemberStanding;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::Instant;

/// The leader takes an image after calls of this length. That bounds the time of a rebuild.
const IMAGE_EVERY: Duration = Duration::from_secs(10);
/// The first pause before a rebuild.
const REBUILD_PAUSE_MIN: Duration = Duration::from_millis(100);
/// That pause doubles with each strike, up to this length.
const REBUILD_PAUSE_MAX: Duration = Duration::from_secs(30);
/// A member's strikes expire after this time.
const MEMORY: Duration = Duration::from_secs(60);
/// After this many strikes, a member's resource group should move.
const STRIKES_MAX: u32 = 6;
/// How long the other members wait for the image of the first one.
const CLONE_TIME_MAX: Duration = Duration::from_secs(20);
/// A member that lags by more calls counts as rebuilding.
const LAG_MAX: Index = 2048;

/// Describes an image.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Image {
    pub version: Edition,
    /// The number of calls that had verdicts before it.
    pub verified: Index,
    /// The replies to its further calls. They are verdicts once the image is durable.
    pub replies: Vec<Bytes>,
}

impl Image {
    pub(super) fn applied(&self) -> Index {
        self.verified + self.replies.len() as Index
    }
}

/// A member's word on the first call without a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ballot<'a> {
    Reply(&'a Bytes),
    Call(&'a Nested),
    Death,
}

/// A member's next step.
#[derive(Debug)]
pub(super) enum Plan {
    /// Wait for news, and then ask for its state.
    Rest,
    Run(Index, Vec<LoggedCall>),
    /// Run the calls from this index on, which are only in the journal. The second number is
    /// [`Version::excused`].
    Replay(Index, Index),
    Start(Version),
    Restore,
    Save,
    Quit,
}

#[derive(Default)]
struct MemberSlot {
    /// `None` until the member has answered.
    state: Option<State>,
    is_present: bool,
    /// The number of verdicts that it must verify before it counts as current.
    goal: Option<Index>,
    /// Whether its program stems from the image.
    is_restored: bool,
    shuns_image: bool,
    strikes: u32,
    struck_at: Option<Instant>,
    /// Why its last rebuild has failed.
    failure: Option<String>,
    /// The number of calls after which its last program has ended by itself.
    ended_after: Option<Index>,
}

impl MemberSlot {
    fn can_copy(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.can_copy)
    }
}

pub(super) struct ReplyVoter {
    pub log: Log,
    slots: Vec<MemberSlot>,
    /// The version that the administrator wants.
    wanted: Version,
    /// The member that tries that version.
    pioneer: Option<usize>,
    refused: Option<(Edition, String)>,
    /// Whether the program of that version works, but disagrees with the log.
    refused_differs: bool,
    image: Option<Image>,
    wants_image: bool,
    /// The member that makes the next image, and whether its replies then win.
    source: Option<(usize, bool)>,
    /// Why the last image has failed.
    no_image: Option<String>,
    /// The calls before this one may be void or adopted. So a member that differs there has done no
    /// wrong.
    pardoned: Index,
    cloning_until: Option<Instant>,
    /// Lines for the administrator about replaced members.
    pub news: Vec<(usize, String)>,
    /// Entries that wait for the log.
    queued: Vec<Entry>,
}

impl ReplyVoter {
    pub(super) fn new(log: Log, image: Option<Image>, replicas: usize) -> ReplyVoter {
        let unlogged = image
            .iter()
            .flat_map(|image| (image.verified..).zip(&image.replies))
            .filter(|(index, _)| *index >= log.decided);
        ReplyVoter {
            queued: unlogged
                .map(|(_, reply)| Entry::Verdict(Ok(reply.clone())))
                .collect(),
            wanted: log.version.clone(),
            pardoned: image.as_ref().map_or(0, Image::applied),
            log,
            slots: Vec::from_iter((0..replicas).map(|_| MemberSlot::default())),
            pioneer: None,
            refused: None,
            refused_differs: false,
            image,
            wants_image: false,
            source: None,
            no_image: None,
            cloning_until: None,
            news: Vec::new(),
        }
    }

    fn majority(&self) -> usize {
        self.slots.len() / 2 + 1
    }

    /// Notes the administrator's version. With `accepts_loss`, it needs no trial.
    pub(super) fn want(&mut self, edition: Edition, command: &[String], accepts_loss: bool) {
        if edition != self.wanted.edition {
            self.wanted = Version {
                edition,
                command: command.into(),
                ..self.log.version.clone()
            };
            self.pioneer = None;
        }

        let is_decided = self.source.is_none() && self.queued.is_empty();
        if edition > self.log.version.edition
            && is_decided
            && (accepts_loss || self.log.version.command.is_empty())
        {
            self.queued.push(Entry::Version(Version {
                excused: self.log.decided,
                oldest_peer: edition,
                ..self.wanted.clone()
            }));
            for slot in &mut self.slots {
                slot.strikes = 0;
                slot.failure = None;
                slot.ended_after = None;
            }
        }
    }

    fn is_peer(&self, state: &State) -> bool {
        (self.log.version.oldest_peer..=self.log.version.edition).contains(&state.version)
    }

    fn is_current(&self, slot: &MemberSlot) -> bool {
        let is_fine = |state: &State| state.health == Health::Fine && self.is_peer(state);
        slot.is_present && slot.goal.is_none() && slot.state.as_ref().is_some_and(is_fine)
    }

    /// Whether a member has the troupe's state, in the newest program.
    pub(super) fn can_try(&self, member: usize) -> bool {
        self.is_current(&self.slots[member]) && self.is_renewed(&self.slots[member])
    }

    pub(super) fn usable_image(&self) -> Option<&Image> {
        self.image
            .as_ref()
            .filter(|image| image.version == self.log.version.edition)
    }

    fn ballot<'a>(&self, slot: &'a MemberSlot) -> Option<Ballot<'a>> {
        let state = slot
            .state
            .as_ref()
            .filter(|state| slot.is_present && self.is_peer(state))?;
        let first = self.log.get(self.log.decided)?;
        let known = self
            .log
            .decided
            .checked_sub(state.verified)
            .filter(|known| *known <= state.replies.len() as Index)?;
        let agrees = |(index, reply): (Index, &Bytes)| {
            self.log.get(index).is_some_and(
                |logged| matches!(&logged.verdict, Some(Ok(verdict)) if verdict == reply),
            )
        };

        if !(state.verified..self.log.decided)
            .zip(&state.replies)
            .all(agrees)
        {
            return None;
        }

        match (
            &state.health,
            state.replies.get(known as usize),
            &state.waits_for,
        ) {
            (Health::Fine | Health::Died(_), Some(reply), _) => Some(Ballot::Reply(reply)),
            (Health::Died(_), None, _) => Some(Ballot::Death),
            (Health::Fine, None, Some((count, call))) if *count == first.nested.len() => {
                Some(Ballot::Call(call))
            }
            // Its nested call differs from that of the majority.
            (Health::Fine, None, Some((count, call))) => first
                .nested
                .get(*count)
                .filter(|(digest, _)| *digest != call.digest())
                .map(|_| Ballot::Death),
            _ => None,
        }
    }

    /// The ballots, and the one that has a majority.
    fn ballots(&self) -> (Vec<Option<Ballot<'_>>>, Option<Ballot<'_>>) {
        let mut ballots = Vec::from_iter(self.slots.iter().map(|slot| self.ballot(slot)));
        let has_majority = |own: &Ballot<'_>| {
            ballots
                .iter()
                .filter(|other| other.as_ref() == Some(own))
                .count()
                >= self.majority()
        };
        let winner = ballots.iter().flatten().copied().find(has_majority);
        let has_new_vote = self
            .slots
            .iter()
            .zip(&ballots)
            .any(|(slot, ballot)| *ballot == winner && self.is_renewed(slot));
        if winner.is_none_or(|winner| winner == Ballot::Death) || has_new_vote {
            return (ballots, winner);
        }

        // No rebuild could reach this verdict. These members vote again on the new program.
        for ballot in &mut ballots {
            ballot.take_if(|ballot| Some(*ballot) == winner);
        }
        (ballots, None)
    }

    fn is_renewed(&self, slot: &MemberSlot) -> bool {
        slot.state
            .as_ref()
            .is_some_and(|state| state.version == self.log.version.edition)
    }

    /// The nested call that the majority waits for.
    pub(super) fn nested_call(&self) -> Option<&Nested> {
        if let (_, Some(Ballot::Call(call))) = self.ballots() {
            Some(call)
        } else {
            None
        }
    }

    /// The next entry for the log. The caller must apply it before the next call.
    pub(super) fn next_entry(&mut self) -> Option<Entry> {
        if !self.queued.is_empty() {
            return Some(self.queued.remove(0));
        }

        // Without this pause, a pioneer might never reach the last verdict.
        let is_close =
            |pioneer: usize| self.slots[pioneer].is_present && self.slots[pioneer].goal.is_none();
        if self.source.is_some_and(|(_, wins)| wins) || self.pioneer.is_some_and(is_close) {
            return None;
        }

        let why = match self.ballots() {
            (_, Some(Ballot::Reply(reply))) => return Some(Entry::Verdict(Ok(reply.clone()))),
            (_, Some(Ballot::Death)) => self.cause_of_death(),
            (ballots, None) if ballots.iter().all(Option::is_some) => {
                let can_adopt =
                    self.slots.iter().filter(|slot| slot.can_copy()).count() >= self.majority();
                if can_adopt && let Some(winner) = self.first_to_adopt(&ballots) {
                    // An image that is under way comes first.
                    if !self.is_source_without_replies() {
                        self.source = Some((winner, true));
                    }
                    return None;
                }

                self.queued.push(Entry::Disagreement);
                let cause = if can_adopt {
                    "amid a nested call"
                } else {
                    "without CRIU"
                };
                format!(
                    "the replies of the members differ, and {cause} none can adopt another's state"
                )
            }
            _ => return None,
        };
        self.pardoned = self.log.decided + 1;
        Some(Entry::Verdict(Err(why)))
    }

    /// Says why the majority has no reply to a call.
    fn cause_of_death(&self) -> String {
        let why = self
            .slots
            .iter()
            .find_map(|slot| match &slot.state.as_ref()?.health {
                Health::Died(why) => Some(&**why),
                _ => None,
            });
        format!(
            "the program {}",
            why.unwrap_or("has made other nested calls")
        )
    }

    /// The first member whose state the others could adopt, when no reply has a majority.
    fn first_to_adopt(&self, ballots: &[Option<Ballot<'_>>]) -> Option<usize> {
        let is_idle =
            |state: &State| state.waits_for.is_none() && state.version == self.log.version.edition;
        self.slots.iter().zip(ballots).position(|(slot, ballot)| {
            slot.can_copy()
                && self.is_current(slot)
                && matches!(ballot, Some(Ballot::Reply(_)))
                && slot.state.as_ref().is_some_and(is_idle)
        })
    }

    /// Whether a member makes an image, and all its replies have their verdicts.
    fn is_source_without_replies(&self) -> bool {
        self.source
            .and_then(|(source, _)| self.slots[source].state.as_ref())
            .is_some_and(|state| state.replies.is_empty())
    }

    /// Notes whether a member's resource group has an owner that answers.
    pub(super) fn set_present(&mut self, member: usize, is_present: bool) {
        self.slots[member].is_present = is_present;
    }

    /// Takes in a member's report.
    pub(super) fn hear(&mut self, member: usize, state: State, now: Instant) {
        let decided = self.log.decided;
        let slot = &mut self.slots[member];
        let before = slot.state.replace(state.clone());
        slot.is_present = true;
        if before.is_none() {
            slot.goal = Some(decided);
        }

        if slot.struck_at.is_some_and(|at| now >= at + MEMORY) && state.health == Health::Fine {
            slot.strikes = 0;
            slot.struck_at = None;
            slot.ended_after = None;
        }

        let fault = match &state.health {
            Health::Fine => {
                if slot
                    .goal
                    .take_if(|goal| state.verified >= *goal && state.verified + LAG_MAX >= decided)
                    .is_some()
                {
                    slot.shuns_image = false;
                }

                // A program that ends after its last reply seems fine for a moment.
                if slot.goal.is_none() && slot.ended_after != Some(state.applied()) {
                    slot.failure = None;
                }
                if slot.goal.is_none()
                    && state.verified >= decided
                    && self.pioneer.take_if(|pioneer| *pioneer == member).is_some()
                    && state.version == self.wanted.edition
                {
                    self.queued.push(Entry::Version(self.wanted.clone()));
                }

                self.wants_image |= state.busy >= IMAGE_EVERY
                    && state.can_copy
                    && self.is_current(&self.slots[member])
                    && self.is_first_to_copy(member);
                return;
            }
            _ if before.is_none_or(|before| before.health != Health::Fine) => return,
            Health::Empty if state.applied() > 0 => {
                format!("has ended after call {}", state.applied())
            }
            Health::Empty => "has ended".into(),
            Health::Died(why) => format!("{why} at call {}", state.applied() + 1),
            Health::Differs => format!("gives another reply to call {}", state.verified + 1),
            Health::Stillborn(why) => why.clone(),
        };
        self.blame(member, &state, fault, now);
    }

    fn is_first_to_copy(&self, member: usize) -> bool {
        self.slots.iter().position(|slot| {
            self.is_current(slot) && slot.state.as_ref().is_some_and(|state| state.can_copy)
        }) == Some(member)
    }

    /// Notes that a member has lost its program, or its place.
    fn blame(&mut self, member: usize, state: &State, fault: String, now: Instant) {
        self.source
            .take_if(|(source, wins)| *source == member && !*wins);
        if self.pioneer.take_if(|pioneer| *pioneer == member).is_some() {
            // A member whose shim has ended says nothing about the new version.
            if state.version == self.wanted.edition {
                self.refused = Some((self.wanted.edition, fault));
                self.refused_differs = state.health == Health::Differs;
            }
            return;
        }

        let slot = &mut self.slots[member];
        let is_undecided = state.applied() >= self.log.decided;
        match (&state.health, slot.goal) {
            // The call may become void.
            (Health::Died(_), _)
                if is_undecided || slot.goal.is_none() && state.applied() < self.pardoned =>
            {
                self.news.push((member, fault));
                return;
            }
            (Health::Differs, None) if state.verified < self.pardoned => return,
            (Health::Empty, None)
                if state.applied() > 0 && slot.ended_after == Some(state.applied()) =>
            {
                slot.failure = Some(fault)
            }
            (_, None) => {
                slot.ended_after = (state.health == Health::Empty).then(|| state.applied());
                if state.health == Health::Differs {
                    self.queued.push(Entry::Disagreement);
                }
                self.news.push((member, fault));
            }
            (health, Some(_)) => {
                // Only the failure of a program that ends by itself may outlast a rebuild that
                // works.
                slot.ended_after.take_if(|_| *health != Health::Empty);
                slot.failure = Some(fault);
                slot.shuns_image = slot.is_restored;
                self.wants_image = true;
            }
        }

        slot.strikes += 1;
        slot.struck_at = Some(now);
    }

    /// Ends [`Plan::Save`].
    pub(super) fn saved(&mut self, member: usize, image: Result<Image, String>) {
        let wins = self
            .source
            .take_if(|(source, _)| *source == member)
            .is_some_and(|(_, wins)| wins);
        self.wants_image = false;
        self.no_image = image.as_ref().err().cloned();

        match image {
            Ok(image) => {
                let adopted = (image.verified..)
                    .zip(&image.replies)
                    .filter(|(index, _)| *index >= self.log.decided);
                self.queued
                    .extend(adopted.map(|(_, reply)| Entry::Verdict(Ok(reply.clone()))));
                if wins {
                    self.pardoned = image.applied();
                }
                for slot in &mut self.slots {
                    slot.shuns_image = false;
                }
                self.image = Some(image);
            }
            Err(why) if wins => {
                self.queued.push(Entry::Verdict(Err(format!(
                    "the replies of the members differ, and the program {why}"
                ))));
                self.pardoned = self.log.decided + 1;
            }
            Err(_) => {}
        }

        if wins {
            self.queued.push(Entry::Disagreement);
        }
    }

    /// Whether an image of this state may become the newest one.
    pub(super) fn accepts_image(&self, member: usize, state: &State) -> bool {
        let wins = self.source == Some((member, true))
            && matches!(self.ballot(&self.slots[member]), Some(Ballot::Reply(_)));
        let is_newer = self
            .usable_image()
            .is_none_or(|image| image.applied() <= state.applied());
        state.health == Health::Fine
            && state.version == self.log.version.edition
            && is_newer
            && (wins || state.replies.is_empty())
    }

    /// Chooses a member's next step.
    pub(super) fn plan(&mut self, member: usize, now: Instant) -> Plan {
        let Some(state) = self.slots[member].state.clone() else {
            return Plan::Rest;
        };

        let is_pioneer = self.pioneer == Some(member);
        let slot = &self.slots[member];
        let is_usable = state.health == Health::Fine && (self.is_peer(&state) || is_pioneer);
        let others = || {
            self.slots
                .iter()
                .enumerate()
                .filter(|(other, _)| *other != member)
                .map(|(_, slot)| slot)
        };
        let is_spare = others().all(|other| !other.is_present || self.is_current(other))
            && others().filter(|other| self.is_current(other)).count()
                >= self.majority().min(self.slots.len() - 1);
        let is_due = self.wanted.edition > self.log.version.edition
            && self
                .refused
                .as_ref()
                .is_none_or(|(edition, _)| *edition != self.wanted.edition);

        if self.source == Some((member, true)) {
            Plan::Save
        } else if matches!(state.health, Health::Died(_)) && self.ballot(slot).is_some() {
            Plan::Rest
        } else if is_due
            && self.pioneer.is_none()
            && self.queued.is_empty()
            && (is_spare || slot.failure.is_some())
        {
            self.pioneer = Some(member);
            self.begin(member, Plan::Start(self.wanted.clone()))
        } else if !is_usable || is_spare && state.version < self.log.version.edition {
            self.rebuild(member, &state, now)
        } else {
            self.advance(member, &state)
        }
    }

    /// Notes that a member gets a new program.
    fn begin(&mut self, member: usize, plan: Plan) -> Plan {
        self.source.take_if(|(source, _)| *source == member);
        let slot = &mut self.slots[member];
        slot.goal = Some(self.log.decided);
        slot.is_restored = matches!(plan, Plan::Restore);
        // A failure of this attempt is news.
        slot.state = Some(State {
            health: Health::Fine,
            version: Edition::default(),
            ..State::default()
        });
        plan
    }

    fn rebuild(&mut self, member: usize, state: &State, now: Instant) -> Plan {
        let current = self
            .slots
            .iter()
            .filter(|slot| self.is_current(slot))
            .count();
        let has_begun = |slot: &MemberSlot| {
            slot.is_present
                && slot
                    .state
                    .as_ref()
                    .is_some_and(|state| state.health == Health::Fine)
        };
        let is_second = self.slots.iter().any(has_begun);
        let has_image = self.usable_image().is_some();
        let slot = &mut self.slots[member];
        let pause = REBUILD_PAUSE_MIN
            .saturating_mul(2u32.saturating_pow(slot.strikes.saturating_sub(1)))
            .min(REBUILD_PAUSE_MAX);
        if slot.struck_at.is_some_and(|at| now < at + pause) || self.log.version.command.is_empty()
        {
            return Plan::Rest;
        }

        if slot.strikes >= STRIKES_MAX && current > self.slots.len() / 2 {
            self.slots[member] = MemberSlot {
                failure: self.slots[member].failure.take(),
                ..MemberSlot::default()
            };
            return Plan::Quit;
        }

        if state.can_copy && has_image && !self.slots[member].shuns_image {
            return self.begin(member, Plan::Restore);
        }

        // Clones agree in much that fresh starts do not, such as the seeds of random numbers.
        if state.can_copy && !has_image && self.log.decided == 0 && self.no_image.is_none() {
            self.wants_image = true;
            if is_second && now < *self.cloning_until.get_or_insert(now + CLONE_TIME_MAX) {
                return Plan::Rest;
            }
        }
        self.begin(member, Plan::Start(self.log.version.clone()))
    }

    fn advance(&mut self, member: usize, state: &State) -> Plan {
        let can_save = state.can_copy
            && state.version == self.log.version.edition
            && self.is_current(&self.slots[member]);
        let has_source = self
            .source
            .is_some_and(|(source, _)| self.slots[source].is_present)
            || self.source.is_some_and(|(_, wins)| wins);
        if self.wants_image && can_save && !has_source {
            self.source = Some((member, false));
        }

        let is_source = self.source == Some((member, false));
        let log = &self.log;
        if is_source && state.replies.is_empty() && state.waits_for.is_none() {
            return Plan::Save;
        }
        if state.verified < log.base {
            return Plan::Replay(state.verified, log.version.excused);
        }

        let can_continue = match (&state.waits_for, log.get(state.applied())) {
            (Some((count, call)), Some(logged)) => logged
                .nested
                .get(*count)
                .is_some_and(|(digest, _)| *digest == call.digest()),
            (_, next) => next.is_some() && !is_source && !state.is_weary(),
        };
        if state.verified >= log.decided && !can_continue {
            return Plan::Rest;
        }

        // The source must come to rest, so it begins only calls that have their verdicts.
        let may_begin = |index| index >= state.applied() && (!is_source || index < log.decided);
        Plan::Run(
            state.verified,
            log.steps(state.verified, log.end(), log.version.excused, may_begin),
        )
    }

    pub(super) fn roster(&self) -> Roster {
        let standing = |slot: &MemberSlot| match &slot.state {
            Some(state) if self.is_current(slot) => (MemberStanding::Current, state.applied()),
            Some(state) if slot.is_present => (MemberStanding::Rebuilding, state.applied()),
            _ => (MemberStanding::Absent, 0),
        };
        let members = Vec::from_iter(self.slots.iter().map(standing));
        let current = members
            .iter()
            .filter(|(standing, _)| *standing == MemberStanding::Current)
            .count();
        let mut failures = self
            .slots
            .iter()
            .filter(|slot| slot.is_present)
            .filter_map(|slot| slot.failure.clone());
        let is_stuck = failures.clone().count() > self.slots.len() - self.majority()
            && self
                .slots
                .iter()
                .all(|slot| slot.failure.is_none() || slot.strikes > 1);
        let is_renewed =
            |slot: &MemberSlot| !slot.is_present || self.is_current(slot) && self.is_renewed(slot);

        // The missing member decides, because a single faulty one must never win.
        let is_missing = |slot: &MemberSlot| !slot.is_present || slot.failure.is_some();
        let is_tied = self.ballots().1.is_none()
            && self.slots.iter().any(|slot| self.ballot(slot).is_some())
            && self
                .slots
                .iter()
                .all(|slot| self.ballot(slot).is_some() || is_missing(slot))
            && self.slots.iter().any(|slot| self.ballot(slot).is_none());
        Roster {
            calls: self.log.decided,
            disagreements: self.log.disagreements,
            members,
            has_majority: current >= self.majority() && !is_tied,
            version: self
                .slots
                .iter()
                .all(is_renewed)
                .then_some(self.log.version.edition),
            refused: self
                .refused
                .clone()
                .filter(|(edition, _)| *edition == self.wanted.edition),
            refused_differs: self.refused_differs,
            failure: failures.next(),
            is_stuck,
            ..Roster::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebuild_that_works_ends_the_failure() {
        let mut log = Log::default();
        let now = Instant::now();
        log.base = 1;
        log.decided = 1;

        let mut voter = ReplyVoter::new(log, None, 3);
        let state = |health, verified| State {
            health,
            verified,
            ..State::default()
        };
        for health in [Health::Fine, Health::Empty] {
            voter.hear(0, state(health, 1), now);
        }

        voter.begin(0, Plan::Start(Version::default()));
        voter.hear(0, state(Health::Differs, 0), now);
        assert!(voter.roster().failure.is_some());
        voter.begin(0, Plan::Restore);
        voter.hear(0, state(Health::Fine, 1), now);
        assert_eq!(voter.roster().failure, None);
    }

    #[test]
    fn an_absent_member_has_no_vote() {
        let mut log = Log::default();
        let now = Instant::now();
        log.apply(Entry::Call(
            crate::troupes::Call::new(None, b"add").unwrap(),
        ));

        let mut voter = ReplyVoter::new(log, None, 3);
        let state = |reply: &'static str| State {
            health: Health::Fine,
            replies: [reply.into()].into(),
            ..State::default()
        };
        voter.hear(0, state("lie"), now);
        voter.set_present(0, false);
        voter.hear(1, state("lie"), now);
        voter.hear(2, state("truth"), now);
        assert!(voter.next_entry().is_none());
        voter.hear(0, state("truth"), now);
        assert!(matches!(voter.next_entry(), Some(Entry::Verdict(Ok(reply))) if reply == "truth"));
    }
}
