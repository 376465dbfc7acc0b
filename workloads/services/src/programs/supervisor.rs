//! The supervisor's core: it starts a resource group's services in order, checks them, restarts
//! them, and stops them in reverse.
//!
//! Invariants:
//! - Without a service lease, the programs are frozen, the addresses are gone, and nothing starts.
//! - A service starts only when all before it are ready. One service starts or stops at a time.
//! - Checks and start times count only while the cluster is calm, and while no stall holds up the
//!   service's files.
//! - In maintenance, nothing is checked, and nothing counts as a failure.
//! - The failure of a follower restarts no program before it, unless the node is at fault.

use crate::messages::{
    Condition, Directive, Edition, Failures, Member, Orders, Progress, Report, RunPermission,
    ServiceLease, ServiceState, figures, pause_after,
};
use crate::name::Name;
use crate::reason::Reason;
use crate::spec::{Address, TIME_MAX};
use cluster::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two checks before a service is ready.
const CHECK_EARLY: Duration = Duration::from_millis(300);
/// A check that takes this long may be waiting for a mount.
const CHECK_SLOW: Duration = Duration::from_secs(1);
/// A command without a check is ready when it has lived this long.
const SETTLE: Duration = Duration::from_secs(1);
/// How long a failure counts.
const MEMORY: Duration = Duration::from_secs(600);
/// A process that survives a kill for this long is stuck.
pub const STUCK: Duration = Duration::from_secs(10);
/// How long a supervisor waits for a daemon. The cluster has given the resource group away long
/// before.
const PATIENCE: Duration = Duration::from_secs(60);

/// An event in the supervisor's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// The daemon has sent a directive. Its time is on the supervisor's clock.
    Directive(Directive),
    /// The connection to the daemon has closed.
    DaemonGone,
    /// The machine shuts down.
    Leave,
    /// The service has its addresses, and its program has begun.
    Started(Name),
    /// The program has ended, or could not begin.
    Exited(Name, Reason),
    /// An address of the service has stopped working, so only another node can help.
    Unreachable(Name, Reason),
    /// A check has ended.
    Checked(Name, Result<(), String>),
    /// A reload has ended.
    Reloaded(Name, Edition, Result<(), String>),
    /// The service has its new addresses, or cannot get them.
    Readdressed(Name, Result<(), Reason>),
    /// The service has no process and no address any more.
    Gone(Name),
}

/// A task for the supervisor's shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Freeze all programs, and remove their addresses.
    Freeze,
    /// Undo that.
    Thaw,
    /// Start a service, and answer with `Started` or `Exited`.
    Start(Box<Member>),
    /// Run a check within this time, and answer with `Checked`. The flag says whether its errors
    /// belong into the log.
    Check(Name, String, Duration, bool),
    /// Start or adopt the unit of a service whose maintenance has ended, and answer with `Started`
    /// or `Exited`. The line runs before a start.
    Resume(Name, Option<String>),
    /// Give a service these addresses and no others, and answer with `Readdressed`.
    Readdress(Name, Vec<Address>),
    /// Reload a service within this time, with this line or through systemd, and answer with
    /// `Reloaded`.
    Reload(Name, Edition, Option<String>, Duration),
    /// Ask a service to end, with this line or in the usual way, and answer with `Gone`.
    Stop(Name, Option<String>),
    /// Kill a service, and answer with `Gone`.
    Kill(Name),
    /// Add a line to a service's log.
    Note(Name, String),
    /// Kill everything, remove the addresses, and exit.
    Abort,
}

/// A moment on the clock that runs only while the cluster is calm.
type Calm = Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Launching,
    Starting,
    Ready,
    Stopping(Instant),
    Killing(Instant),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    Due(Calm),
    /// A failure counts only if the cluster has been calm all the time.
    Running {
        counts: bool,
        since: Calm,
    },
}

/// One start of a service.
#[derive(Clone, Debug)]
struct Run {
    member: Member,
    phase: Phase,
    /// Each stall moves this on.
    began: Calm,
    /// How long it may take to become ready.
    limit: Duration,
    check: Check,
    misses: u32,
    /// The result of the last failed check.
    miss: Option<String>,
    /// Whether its last check has failed without counting.
    is_excused: bool,
    addresses: Vec<Address>,
    /// The addresses that the shell is putting in their place.
    next_addresses: Option<Vec<Address>>,
    must_end: bool,
    has_exited: bool,
    /// Whether its program has ended during a maintenance, or has never begun. The administrator
    /// may run the unit by hand.
    is_idle: bool,
    failure: Option<Reason>,
}

impl Run {
    fn awaits_resume(&self) -> bool {
        self.is_idle && !self.member.is_maintained
    }

    /// Whether the services behind it may start.
    fn is_ready(&self) -> bool {
        self.phase == Phase::Ready && !self.must_end && !self.awaits_resume()
    }
}

/// The state of a supervisor.
#[derive(Clone, Debug)]
pub struct Supervisor {
    service_lease: ServiceLease,
    orders: Orders,
    /// In the order of their starts.
    runs: Vec<Run>,
    starts: BTreeMap<Name, u64>,
    failures: Failures,
    /// The last failure, or else the supervisor's start.
    quiet_since: Instant,
    /// The last failure that was not that of a spared follower.
    struck_at: Option<Instant>,
    /// The number of failures in a row of the service that has failed last.
    streak: u32,
    has_served: bool,
    reloads: BTreeMap<Name, (Edition, Result<(), String>)>,
    /// Nothing starts before this time.
    paused_until: Instant,
    has_given_up: bool,
    is_leaving: bool,
    is_frozen: bool,
    has_aborted: bool,
    without_daemon_since: Option<Instant>,
    now: Instant,
    calm: Calm,
}

impl Supervisor {
    /// A supervisor without a service lease.
    pub fn new(now: Instant) -> Supervisor {
        Supervisor {
            service_lease: ServiceLease::default(),
            orders: Orders::default(),
            runs: Vec::new(),
            starts: BTreeMap::new(),
            failures: Failures::default(),
            quiet_since: now,
            struck_at: None,
            streak: 0,
            has_served: false,
            reloads: BTreeMap::new(),
            paused_until: now,
            has_given_up: false,
            is_leaving: false,
            is_frozen: true,
            has_aborted: false,
            without_daemon_since: Some(now),
            now,
            calm: Calm::ZERO,
        }
    }

    /// The end of the service lease. The shell must step the core at that time.
    pub fn until(&self) -> Instant {
        self.service_lease.until
    }

    /// Whether the supervisor has left its machine to a shutdown, or to a failure, and runs nothing
    /// any more.
    pub fn is_finished(&self) -> bool {
        self.has_given_up && self.runs.is_empty()
    }

    /// Processes one input.
    pub fn step(&mut self, now: Instant, input: Input) -> Vec<Action> {
        let mut out = Vec::new();
        if self.has_aborted {
            return out;
        }

        self.pass_time(now);
        let has_crashed = input == Input::DaemonGone && !self.service_lease.expects_restart;
        self.take(input, &mut out);

        // Frozen programs cannot end in order, and would hold up the shutdown of the last machines.
        let is_stranded = self.is_leaving && now >= self.service_lease.until;
        if has_crashed
            || is_stranded
            || self
                .without_daemon_since
                .is_some_and(|since| now.since(since) >= PATIENCE)
        {
            self.has_aborted = true;
            return vec![Action::Abort];
        }

        if self.is_frozen != (now >= self.service_lease.until) {
            self.is_frozen = !self.is_frozen;
            let change = if self.is_frozen {
                Action::Freeze
            } else {
                Action::Thaw
            };
            out.insert(0, change);
        }

        self.watch(&mut out);
        self.has_served |= self
            .runs
            .first()
            .is_some_and(|run| run.phase == Phase::Ready);
        self.doom();
        if self.is_calm() {
            self.resume(&mut out);
        }

        if !self.is_frozen {
            self.readdress(&mut out);
            self.stop_next(&mut out);
            self.start_next(&mut out);
        }
        out
    }

    fn is_calm(&self) -> bool {
        self.service_lease.is_calm && self.now < self.service_lease.until
    }

    fn pass_time(&mut self, now: Instant) {
        let passed = now.since(self.now);
        self.now = now;
        let is_calm = self.is_calm();
        if is_calm {
            self.calm += passed;
        }

        for run in &mut self.runs {
            let is_stalled = self.orders.stalled.contains(&run.member.name);
            if let Check::Running { counts, since } = &mut run.check {
                let may_suffer = run.member.spec.dir.is_some() || self.calm - *since >= CHECK_SLOW;
                *counts &= is_calm && !run.member.is_maintained && !(is_stalled && may_suffer);
            }

            // The start time does not count during a stall or a maintenance.
            if is_calm && (is_stalled || run.member.is_maintained) {
                run.began += passed;
            }

            // A start keeps the extra time that earlier failures have earned it, so these failures
            // must not expire meanwhile.
            if run.limit > run.member.spec.start_time()
                && matches!(run.phase, Phase::Launching | Phase::Starting)
            {
                self.quiet_since = now;
            }
        }

        if self.is_steady() {
            self.failures = Failures::default();
        }
    }

    fn is_steady(&self) -> bool {
        self.now.since(self.quiet_since) >= MEMORY
    }

    fn run(&mut self, name: &Name) -> Option<&mut Run> {
        self.runs.iter_mut().find(|run| run.member.name == *name)
    }

    fn take(&mut self, input: Input, out: &mut Vec<Action>) {
        match input {
            Input::Tick => {}
            Input::Directive(Directive {
                service_lease,
                orders,
            }) => {
                // A new daemon has no lease at first, and the old service lease still holds.
                self.service_lease = ServiceLease {
                    until: service_lease.until.max(self.service_lease.until),
                    ..service_lease
                };
                self.without_daemon_since = None;
                if let Some(orders) = orders {
                    self.obey(orders, out);
                }
            }
            Input::DaemonGone => {
                self.without_daemon_since = self.without_daemon_since.or(Some(self.now))
            }
            Input::Leave => {
                self.has_given_up = true;
                self.is_leaving = true;
            }
            Input::Started(name) => {
                let calm = self.calm;
                if let Some(run) = self.run(&name).filter(|run| run.phase == Phase::Launching) {
                    run.phase = Phase::Starting;
                    run.check = Check::Due(calm);
                }
            }
            Input::Exited(name, why)
                if self.run(&name).is_some_and(|run| run.member.is_maintained) =>
            {
                if let Some(run) = self.run(&name) {
                    run.is_idle = true;
                    if run.phase == Phase::Launching {
                        run.phase = Phase::Starting;
                    }
                }
                out.push(Action::Note(
                    name.clone(),
                    format!("{name} {why}, during its maintenance"),
                ));
            }
            Input::Exited(name, why) => {
                if let Some(run) = self.run(&name) {
                    run.has_exited = true;
                }
                self.fail(&name, why, true, out);
            }
            Input::Unreachable(name, why) => self.fail(&name, why, false, out),
            Input::Checked(name, result) => self.checked(&name, result, out),
            Input::Reloaded(name, edition, result) => {
                self.reloads.insert(name, (edition, result));
            }
            Input::Readdressed(name, result) => {
                if let Some(run) = self.run(&name)
                    && let Some(next) = run.next_addresses.take()
                {
                    match result {
                        Ok(()) => run.addresses = next,
                        Err(why) => self.fail(&name, why, false, out),
                    }
                }
            }
            Input::Gone(name) => self.runs.retain(|run| run.member.name != name),
        }
    }

    fn obey(&mut self, orders: Orders, out: &mut Vec<Action>) {
        if orders.basis != self.orders.basis {
            self.failures = Failures::default();
            self.struck_at = None;
            self.paused_until = self.now;
        }

        for member in &orders.members {
            if let Some(run) = self
                .run(&member.name)
                .filter(|run| run.member.edition == member.edition)
            {
                // A program stays on the mount on which it has started.
                let mounts = run.member.mount.as_ref().zip(member.mount.as_ref());
                run.must_end |= mounts.is_some_and(|(used, now)| {
                    !now.all.is_empty() && !now.all.contains(&used.here)
                });
                if member.reload > run.member.reload && !run.must_end {
                    let line = member.spec.care.reload.clone();
                    let limit = member.spec.start_time();
                    out.push(Action::Reload(
                        member.name.clone(),
                        member.reload,
                        line,
                        limit,
                    ));
                }

                run.member = Member {
                    mount: run.member.mount.take(),
                    ..member.clone()
                };
            }
        }

        self.orders = orders;
        let members = &self.orders.members;
        let runs = &self.runs;
        self.reloads
            .retain(|name, _| members.iter().any(|member| member.name == *name));

        // The last orders of a term are empty, and the record keeps its numbers.
        self.starts.retain(|name, _| {
            members.is_empty()
                || members
                    .iter()
                    .chain(runs.iter().map(|run| &run.member))
                    .any(|member| member.name == *name)
        });
    }

    fn checked(&mut self, name: &Name, result: Result<(), String>, out: &mut Vec<Action>) {
        let calm = self.calm;
        let Some(run) = self.run(name) else { return };
        let Check::Running { counts, .. } = run.check else {
            return;
        };

        run.is_excused = result.is_err() && !counts;
        match result {
            Ok(()) => {
                run.misses = 0;
                if run.phase == Phase::Starting {
                    run.phase = Phase::Ready;
                }
            }
            Err(why) if counts => {
                run.misses += 1;
                run.miss = Some(why);
            }
            Err(_) => {}
        }

        let pause = if run.phase == Phase::Ready {
            run.member.spec.check_every()
        } else {
            CHECK_EARLY
        };
        run.check = Check::Due(calm + pause);

        if run.phase == Phase::Ready && counts && run.misses >= run.member.spec.check_misses() {
            let why = Reason::FailedChecks(format!(
                "{} checks in a row: the last one {}",
                run.misses,
                run.miss.as_deref().unwrap_or_default()
            ));
            self.fail(name, why, true, out);
        }
    }

    /// The first failure restarts a service, and a second one ends the term. A restart cannot help
    /// a bare address.
    fn fail(&mut self, name: &Name, why: Reason, may_pass: bool, out: &mut Vec<Action>) {
        let has_given_up = self.has_given_up;
        let Some(run) = self
            .run(name)
            .filter(|run| !run.must_end && !has_given_up && !run.member.is_maintained)
        else {
            return;
        };

        run.must_end = true;
        run.failure = Some(why.clone());
        let can_restart = may_pass && run.member.spec.has_program();
        out.push(Action::Note(name.clone(), format!("{name} {why}")));

        // A recovery can need more time than any trial has shown, and would otherwise begin again
        // for ever.
        if can_restart && matches!(why, Reason::Late(_)) {
            *self.failures.late.entry(name.clone()).or_default() += 1;
        }

        let before = self.failures.last.replace((name.clone(), why));
        self.streak = if before.is_some_and(|(last, _)| last == *name) {
            self.streak.saturating_add(1)
        } else {
            1
        };
        self.failures.count = self.failures.count.saturating_add(1);
        self.quiet_since = self.now;

        let position = self
            .orders
            .members
            .iter()
            .position(|member| member.name == *name);
        let is_from = |first: Option<usize>| first.is_some() && position >= first;
        let is_spared = may_pass && is_from(self.orders.spares_from);
        let mut is_second = false;
        if !is_spared {
            is_second = self.struck_at.is_some_and(|at| self.now.since(at) < MEMORY);
            self.struck_at = Some(self.now);
        }

        self.has_given_up =
            !is_spared && (is_second || !can_restart) && !is_from(self.orders.stays_from);
        let must_pause = self.streak > 1 || is_second || !can_restart;
        let pause = if must_pause {
            pause_after(self.streak.saturating_sub(2))
        } else {
            Duration::ZERO
        };
        self.paused_until = self.now + pause;
    }

    /// Runs the checks that are due, and enforces the time limits.
    fn watch(&mut self, out: &mut Vec<Action>) {
        let now = self.now;
        let calm = self.calm;
        let is_calm = self.is_calm();
        let mut late = Vec::new();
        for run in &mut self.runs {
            let name = &run.member.name;
            let spec = &run.member.spec;
            let age = calm - run.began;
            let has_settled = age >= run.limit
                || matches!(run.check, Check::Due(started) if started + SETTLE <= calm);
            let is_done = run.member.phase == figures::Phase::Done;
            let is_restoring = run.member.phase == figures::Phase::Restoring;
            match run.phase {
                Phase::Stopping(since) if now.since(since) >= spec.stop_time() => {
                    run.phase = Phase::Killing(now);
                    out.push(Action::Note(
                        name.clone(),
                        format!("{name} has not ended within its stop time, and is killed"),
                    ));
                    out.push(Action::Kill(name.clone()));
                }
                // The followers need their addresses too.
                Phase::Starting if run.is_idle => run.phase = Phase::Ready,
                Phase::Starting
                    if is_done
                        || !is_restoring
                            && spec.check.is_none()
                            && (spec.command.is_empty() || has_settled) =>
                {
                    run.phase = Phase::Ready;
                }
                Phase::Launching | Phase::Starting if age >= run.limit => {
                    let miss = run
                        .miss
                        .as_ref()
                        .map(|why| format!(": its last check {why}"))
                        .unwrap_or_default();
                    let time = humantime::format_duration(run.limit);
                    late.push((name.clone(), Reason::Late(format!("{time}{miss}"))));
                }
                _ => {}
            }

            let is_due = is_calm
                && !is_done
                && !run.member.is_maintained
                && !run.is_idle
                && !run.must_end
                && matches!(run.check, Check::Due(at) if at <= calm);
            if is_due
                && matches!(run.phase, Phase::Starting | Phase::Ready)
                && let Some(line) = &spec.check
            {
                run.check = Check::Running {
                    counts: !(self.orders.stalled.contains(name) && spec.dir.is_some()),
                    since: calm,
                };
                // The checks of a slow start would push the program's own lines out of sight.
                out.push(Action::Check(
                    name.clone(),
                    line.clone(),
                    spec.check_timeout(),
                    run.phase == Phase::Ready || run.misses == 0,
                ));
            }
        }

        for (name, why) in late {
            self.fail(&name, why, true, out);
        }
    }

    /// Takes the programs back whose maintenance has ended, in their order. A unit that the
    /// administrator has started keeps running.
    fn resume(&mut self, out: &mut Vec<Action>) {
        let is_next =
            |run: &&mut Run| run.awaits_resume() && run.phase == Phase::Ready && !run.must_end;
        let first = self.runs.iter_mut().find(|run| !run.is_ready());
        let Some(run) = first
            .filter(is_next)
            .filter(|run| run.member.permission == RunPermission::Open)
        else {
            return;
        };

        if run.member.spec.unit.is_some() {
            run.is_idle = false;
            run.phase = Phase::Launching;
            run.began = self.calm;
            run.misses = 0;
            out.push(Action::Resume(
                run.member.name.clone(),
                run.member.spec.care.before_start.clone(),
            ));
        } else {
            run.must_end = true;
            self.doom();
        }
    }

    /// Changes the addresses of the services that keep running.
    fn readdress(&mut self, out: &mut Vec<Action>) {
        for run in self
            .runs
            .iter_mut()
            .filter(|run| !run.must_end && !run.member.is_maintained)
        {
            if run.next_addresses.is_none() && run.addresses != run.member.spec.ip {
                run.next_addresses = Some(run.member.spec.ip.clone());
                out.push(Action::Readdress(
                    run.member.name.clone(),
                    run.member.spec.ip.clone(),
                ));
            }
        }
    }

    /// Finds the runs that must end, and the runs that follow these in the orders.
    fn doom(&mut self) {
        let mut is_broken = self.has_given_up;
        for member in &self.orders.members {
            is_broken |= matches!(member.permission, RunPermission::Shut(_));
            if let Some(run) = self
                .runs
                .iter_mut()
                .find(|run| run.member.name == member.name)
            {
                is_broken |= run.must_end || run.member.edition != member.edition;
                run.must_end = is_broken;
            }
        }

        for run in &mut self.runs {
            run.must_end |= self
                .orders
                .members
                .iter()
                .all(|member| member.name != run.member.name);
        }
    }

    fn stop_next(&mut self, out: &mut Vec<Action>) {
        if self
            .runs
            .iter()
            .any(|run| matches!(run.phase, Phase::Stopping(_) | Phase::Killing(_)))
        {
            return;
        }

        let Some(run) = self.runs.iter_mut().rfind(|run| run.must_end) else {
            return;
        };

        let name = run.member.name.clone();
        // A last checkpoint would keep the failure, and no daemon stores one for a service that has
        // given up `keep`.
        let is_plain_now = self
            .orders
            .members
            .iter()
            .any(|member| member.name == name && !member.spec.is_kept());
        if run.has_exited || (run.failure.is_some() || is_plain_now) && run.member.spec.is_kept() {
            run.phase = Phase::Killing(self.now);
            out.push(Action::Kill(name));
        } else {
            run.phase = Phase::Stopping(self.now);
            out.extend([
                Action::Note(name.clone(), format!("stopping {name}")),
                Action::Stop(name, run.member.spec.care.stop.clone()),
            ]);
        }
    }

    /// The first service in the orders that is not ready.
    fn first_unready(&self) -> Option<&Member> {
        let is_ready = |name: &Name| {
            self.runs
                .iter()
                .any(|run| run.member.name == *name && run.is_ready())
        };
        self.orders
            .members
            .iter()
            .find(|member| !is_ready(&member.name))
    }

    fn start_next(&mut self, out: &mut Vec<Action>) {
        if self.has_given_up
            || self.now < self.paused_until
            || !self.is_calm()
            || !self.runs.iter().all(Run::is_ready)
        {
            return;
        }

        let Some(member) = self
            .first_unready()
            .filter(|member| member.permission == RunPermission::Open)
            .cloned()
        else {
            return;
        };

        *self.starts.entry(member.name.clone()).or_default() += 1;
        // A start reads the newest settings, so it makes up for a failed reload.
        self.reloads
            .retain(|name, (_, result)| *name != member.name || result.is_ok());
        out.push(Action::Start(Box::new(member.clone())));
        let late = [&self.orders.late, &self.failures.late]
            .into_iter()
            .filter_map(|late| late.get(&member.name));
        let factor = late.fold(1, |factor: u32, count| {
            factor.saturating_mul(2u32.saturating_pow(*count))
        });

        self.runs.push(Run {
            is_idle: member.is_maintained && member.spec.has_program(),
            limit: member
                .spec
                .start_time()
                .saturating_mul(factor)
                .min(TIME_MAX),
            addresses: member.spec.ip.clone(),
            next_addresses: None,
            member,
            phase: Phase::Launching,
            began: self.calm,
            check: Check::Due(self.calm),
            misses: 0,
            miss: None,
            is_excused: false,
            must_end: false,
            has_exited: false,
            failure: None,
        });
    }

    /// The supervisor's report to the daemon.
    #[must_use]
    pub fn report(&self) -> Report {
        let ordered = self.orders.members.iter().map(|member| &member.name);
        let names = ordered.chain(self.starts.keys());
        let Orders {
            term,
            edition,
            basis,
            ..
        } = self.orders;
        let progress = Progress {
            term,
            edition,
            basis,
            members: names
                .map(|name| (name.clone(), self.condition(name)))
                .collect(),
            failures: self.failures.clone(),
            is_steady: self.is_steady(),
            has_given_up: self.has_given_up,
            is_leaving: self.is_leaving,
            has_served: self.has_served,
            reloads: self.reloads.clone(),
            addresses: self
                .runs
                .iter()
                .map(|run| (run.member.name.clone(), run.addresses.clone()))
                .collect(),
            takes_care: true,
            users: BTreeMap::new(),
            usage: None,
            roster: None,
            serving: None,
        };

        Report {
            serial: self.service_lease.serial,
            epoch: self.service_lease.epoch,
            progress,
        }
    }

    fn condition(&self, name: &Name) -> Condition {
        let run = self.runs.iter().find(|run| run.member.name == *name);
        let (state, reason) = match run {
            Some(Run {
                phase: Phase::Killing(since),
                ..
            }) if self.now.since(*since) >= STUCK => (ServiceState::Stuck, Reason::Unkillable),
            Some(Run {
                failure: Some(why), ..
            }) => (ServiceState::Failing, why.clone()),
            Some(Run { must_end: true, .. }) => (ServiceState::Waiting, Reason::Stopping),
            Some(Run {
                phase: Phase::Launching,
                is_idle: true,
                ..
            }) => (ServiceState::Starting, Reason::NotReady),
            Some(run @ Run { is_idle: true, .. }) => (
                ServiceState::Waiting,
                if run.member.is_maintained {
                    Reason::Maintained
                } else {
                    self.why_down(name)
                },
            ),
            Some(run) if run.member.is_maintained => (
                if run.phase == Phase::Ready {
                    ServiceState::Running
                } else {
                    ServiceState::Starting
                },
                Reason::Maintained,
            ),
            Some(Run {
                phase,
                is_excused: true,
                ..
            }) if self.orders.stalled.contains(name) => (
                if *phase == Phase::Ready {
                    ServiceState::Running
                } else {
                    ServiceState::Starting
                },
                Reason::HeldUp,
            ),
            Some(Run {
                phase: Phase::Ready,
                ..
            }) => (ServiceState::Running, Reason::None),
            Some(run) if run.misses > 0 && !run.member.spec.has_program() => {
                (ServiceState::Starting, Reason::FailsCheck)
            }
            Some(_) => (ServiceState::Starting, Reason::NotReady),
            None => (ServiceState::Waiting, self.why_down(name)),
        };

        Condition {
            state,
            reason,
            runs: run.map(|run| run.member.edition),
            starts: self.starts.get(name).copied().unwrap_or(0),
            inside: None,
        }
    }

    fn why_down(&self, name: &Name) -> Reason {
        let Some(member) = self
            .orders
            .members
            .iter()
            .find(|member| member.name == *name)
            .filter(|_| !self.has_given_up)
        else {
            return Reason::Leaving;
        };
        match (&member.permission, self.first_unready()) {
            (RunPermission::Wait(why) | RunPermission::Shut(why), _) => why.clone(),
            (RunPermission::Open, Some(first)) if first.name != *name && member.is_maintained => {
                Reason::Maintained
            }
            (RunPermission::Open, Some(first)) if first.name != *name => {
                Reason::WaitsFor(first.name.to_string())
            }
            (RunPermission::Open, _) => Reason::AboutToStart,
        }
    }
}

#[cfg(test)]
mod tests;
