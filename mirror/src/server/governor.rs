//! Shares a disk or a link between programs and background work. Pure.
//!
//! A *chore* works in *turns*. It earns time at the rate of its share, spends it in its turns, and
//! rests when it is in debt. So it works in bursts: most requests of programs meet no turn, and a
//! rotating disk seldom seeks between the two. The share follows the delay of the requests that do
//! meet a turn.
//!
//! Invariants:
//! - Without programs, the chore of the highest rank never rests.
//! - No load pushes that chore below its floor, and none stops the other chores.
//! - A chore waits only for time to pass. So a turn that hangs blocks no other.
//!
//! Excludes: the waiting (`shell::governor`).

use cluster::Instant;
use cluster::config::Priority;
use std::time::Duration;

/// Programs or a chore count as gone after this time without a request.
const GONE_AFTER: Duration = Duration::from_millis(500);
/// The debt at which a chore begins no further turn.
const BURST_S: f64 = 0.03;
/// A turn that takes longer may hang, so it costs nothing more until it ends.
const TURN_MAX: Duration = Duration::from_secs(2);
/// The largest debt. It limits the length of a rest.
const DEBT_MAX_S: f64 = 0.5;
/// The most time that a chore earns while it is late from a rest.
const LATE_MAX_S: f64 = 0.03;
/// The largest share beside programs. The rests show what the delay is without turns.
const BUSY_SHARE_MAX: f64 = 0.9;
/// The largest share beside a chore of a higher rank.
const OUTRANKED_SHARE_MAX: f64 = 0.11;
/// The growth of the share after a burst that programs have not felt.
const SHARE_STEP: f64 = 0.1;
/// The scheduler alone can add this much to a delay.
const JITTER: Duration = Duration::from_micros(100);
/// A disk whose reads usually take this long has to seek.
const SEEK_MIN: Duration = Duration::from_millis(4);
/// The time that a read waits for a burst, on a disk without a queue.
const HOLD: Duration = Duration::from_millis(250);
/// Reads interrupt no burst before this age. A slow disk needs longer than `HOLD` for one.
const BURST_AGE_MAX: Duration = Duration::from_secs(1);
/// One request moves the usual delay by at most this part.
const USUAL_PARTS: u32 = 8;

/// A kind of background work, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Chore {
    /// The resync of a mirror that lacks copies, and has only one.
    Rescue,
    /// Any other resync, also that of a drain or a move.
    Rebuild,
    Clear,
    Scrub,
    Discard,
}

impl Chore {
    pub(crate) const ALL: [Chore; 5] = [
        Chore::Rescue,
        Chore::Rebuild,
        Chore::Clear,
        Chore::Scrub,
        Chore::Discard,
    ];

    /// The least share beside programs. The numbers exceed the promised third and tenth, because
    /// each burst begins with a seek.
    fn floor(self, priority: Priority) -> f64 {
        let (low, balanced, high) = match self {
            Chore::Rescue | Chore::Rebuild | Chore::Clear => (0.11, 0.4, 0.8),
            Chore::Scrub => (0.035, 0.11, 0.5),
            Chore::Discard => (0.02, 0.05, 0.1),
        };
        match priority {
            Priority::Programs => low,
            Priority::Balanced => balanced,
            Priority::Background => high,
        }
    }
}

/// Reads and writes wait in different queues, and have different delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// A program's request in service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    access: Access,
    arrived: Instant,
    /// `Core::bursts` at the start of the service.
    bursts: u64,
    has_met_turn: bool,
}

/// The requests of programs with one kind of access.
#[derive(Debug, Default)]
struct Requests {
    in_service: u32,
    /// Those of them that are older than the running burst.
    ahead: u32,
    /// An estimate of the median delay of requests that meet no turn.
    usual: Option<Duration>,
}

#[derive(Debug, Default)]
struct Account {
    turns: u32,
    /// Those of the turns that write through the queue of programs.
    writing: u32,
    /// The start of the latest turn.
    began: Instant,
    debt_s: f64,
    is_resting: bool,
    /// Whether the governor has refused the chore's latest request for a turn.
    is_waiting: bool,
    /// When the chore last worked or asked to.
    seen: Option<Instant>,
}

/// The governor's state.
#[derive(Debug, Default)]
pub(crate) struct Core {
    pub priority: Priority,
    now: Instant,
    accounts: [Account; Chore::ALL.len()],
    reads: Requests,
    writes: Requests,
    programs_seen: Option<Instant>,
    /// The number of turns that have begun while no other ran.
    bursts: u64,
    burst_began: Instant,
    /// The requests that turns have slowed since the last rest, and those that they have not.
    slowed: u64,
    unharmed: u64,
    /// The chores' share beyond their floors, because programs do not feel them.
    bonus: f64,
}

impl Core {
    /// Begins a turn, or returns the time after which the chore should ask again.
    pub(crate) fn begin_turn(
        &mut self,
        now: Instant,
        chore: Chore,
        access: Access,
    ) -> Result<(), Duration> {
        self.advance(now);
        let share = self.share(chore);
        let account = &mut self.accounts[chore as usize];
        account.seen = Some(now);
        account.is_waiting = account.is_resting;
        if account.is_resting {
            let rest = Duration::from_secs_f64(account.debt_s / share);
            return Err(rest.clamp(JITTER, GONE_AFTER / 2));
        }

        if !self.has_turns() {
            self.bursts += 1;
            self.burst_began = now;
            self.reads.ahead = self.reads.in_service;
            self.writes.ahead = self.writes.in_service;
        }
        let account = &mut self.accounts[chore as usize];
        account.began = now;
        account.turns += 1;
        account.writing += u32::from(access == Access::Write);
        Ok(())
    }

    pub(crate) fn end_turn(&mut self, now: Instant, chore: Chore, access: Access) {
        self.advance(now);
        let account = &mut self.accounts[chore as usize];
        account.turns -= 1;
        account.writing -= u32::from(access == Access::Write);
        account.seen = Some(now);

        // Without a rest, the governor would never learn the delay of a disk this slow.
        if now.since(account.began) > TURN_MAX {
            account.debt_s = DEBT_MAX_S;
        }
    }

    /// Whether a program's read should wait for the end of the turns. Between their calls it would
    /// cost two seeks, and many such reads would take the chore's floor.
    pub(crate) fn holds_reads(&self) -> bool {
        let seeks = self.reads.usual.is_some_and(|usual| usual >= SEEK_MIN);
        seeks && self.has_turns()
    }

    /// The longest time that a read waits because of `holds_reads`. Behind a long queue, a burst
    /// begins later and lasts longer.
    pub(crate) fn hold_read(&mut self, now: Instant) -> Duration {
        self.advance(now);
        self.programs_seen = Some(now);
        let queue = self.reads.usual.unwrap_or_default();
        let rest_of_burst = BURST_AGE_MAX.saturating_sub(now.since(self.burst_began));
        (HOLD + 2 * queue).clamp(rest_of_burst, TURN_MAX)
    }

    /// Begins the service of a program's request, which was held if it `arrived` earlier.
    pub(crate) fn begin_request(
        &mut self,
        now: Instant,
        arrived: Instant,
        access: Access,
    ) -> Ticket {
        self.advance(now);
        self.requests(access).in_service += 1;
        Ticket {
            access,
            arrived,
            bursts: self.bursts,
            has_met_turn: self.has_turns() || arrived < now,
        }
    }

    pub(crate) fn end_request(&mut self, now: Instant, ticket: Ticket) {
        self.advance(now);
        self.programs_seen = Some(now);
        let was_ahead = ticket.bursts < self.bursts;
        let requests = self.requests(ticket.access);
        requests.in_service -= 1;
        requests.ahead -= u32::from(was_ahead);

        let delay = now.since(ticket.arrived);
        if !ticket.has_met_turn {
            let usual = requests.usual.unwrap_or(delay).max(JITTER / 10);
            let step = usual / USUAL_PARTS;
            requests.usual = Some(delay.clamp(usual - step, usual + step));
        } else if requests
            .usual
            .is_some_and(|usual| delay <= usual * 3 / 2 + JITTER)
        {
            self.unharmed += 1;
        } else {
            self.slowed += 1;
        }
    }

    /// Whether programs have used the disk or the link lately.
    pub(crate) fn is_busy(&self) -> bool {
        self.reads.in_service + self.writes.in_service > 0 || self.is_recent(self.programs_seen)
    }

    /// Whether any chore has worked or asked to lately.
    pub(crate) fn has_chores(&self) -> bool {
        self.accounts.iter().any(|account| self.is_present(account))
    }

    fn requests(&mut self, access: Access) -> &mut Requests {
        match access {
            Access::Read => &mut self.reads,
            Access::Write => &mut self.writes,
        }
    }

    fn has_turns(&self) -> bool {
        self.accounts.iter().any(|account| account.turns > 0)
    }

    fn is_recent(&self, seen: Option<Instant>) -> bool {
        seen.is_some_and(|seen| self.now.since(seen) < GONE_AFTER)
    }

    fn is_present(&self, account: &Account) -> bool {
        account.turns > 0 || self.is_recent(account.seen)
    }

    /// The part of the time that a chore may take.
    fn share(&self, chore: Chore) -> f64 {
        let floor = chore.floor(self.priority);
        let higher = &self.accounts[..chore as usize];
        if higher.iter().any(|account| self.is_present(account)) {
            floor.min(OUTRANKED_SHARE_MAX)
        } else if self.is_busy() {
            (floor + self.bonus).min(BUSY_SHARE_MAX)
        } else {
            1.0
        }
    }

    /// The part of the time that a chore really gets. It does not pay for its wait behind programs.
    fn usage(&self, account: &Account) -> f64 {
        let is_queued = (account.writing > 0 && self.writes.ahead > 0)
            || (self.holds_reads() && self.reads.ahead > 0);
        let hangs = self.now.since(account.began) > TURN_MAX;
        if account.turns == 0 || is_queued || hangs {
            return 0.0;
        }

        let chores = self.accounts.iter().filter(|other| other.turns > 0).count();
        // A read that has outwaited its hold takes the head away in the middle of a burst.
        let has_reader = self.holds_reads() && self.reads.in_service > 0;
        let users = chores + usize::from(self.writes.ahead > 0 || has_reader);
        1.0 / users as f64
    }

    /// Books the time since the last event.
    fn advance(&mut self, now: Instant) {
        let passed_s = now.since(self.now).as_secs_f64();
        self.now = self.now.max(now);

        for chore in Chore::ALL {
            let account = &self.accounts[chore as usize];
            if account.turns == 0 && account.debt_s == 0.0 {
                continue;
            }

            let share = self.share(chore);
            let debt_s = account.debt_s + passed_s * (self.usage(account) - share);
            let debt_max_s = if share < 1.0 { DEBT_MAX_S } else { 0.0 };
            // The time that a turn has waited behind programs counts as a rest in advance.
            let continues = account.seen.is_some_and(|seen| now.since(seen) < SEEK_MIN);
            let debt_min_s = if account.turns > 0 || continues {
                -debt_max_s
            } else if account.is_waiting && self.is_present(account) {
                // So does the time by which busy processors prolong a rest.
                -debt_max_s.min(LATE_MAX_S)
            } else {
                0.0
            };

            let account = &mut self.accounts[chore as usize];
            account.debt_s = debt_s.clamp(debt_min_s, debt_max_s);
            if account.debt_s >= BURST_S {
                account.is_resting = true;
            } else if account.is_resting && account.debt_s <= 0.0 {
                account.is_resting = false;
                self.adapt();
            }
        }
    }

    /// Judges the last burst. The share grows slowly, and falls at once.
    fn adapt(&mut self) {
        let slowed = std::mem::take(&mut self.slowed);
        let unharmed = std::mem::take(&mut self.unharmed);
        if 2 * slowed > unharmed {
            self.bonus = 0.0;
        } else if unharmed > 0 {
            self.bonus = (self.bonus + SHARE_STEP).min(BUSY_SHARE_MAX);
        }
    }
}
