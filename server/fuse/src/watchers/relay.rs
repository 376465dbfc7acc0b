//! Passes the news of the feed on to the echo, while the setting is on.

use super::births::Births;
use super::pace::{self, PERIOD, Pace};
use super::progress::Progress;
use super::repair::Repair;
use super::scans::Scans;
use super::select;
use super::unsure::Unsure;
use crate::caller::Watches;
use crate::echo::{Echo, Event, Refusal};
use crate::event_state::reported::{Report, Reported};
use crate::mount_state::Concern;
use crate::requests::context::Context;
use cluster::NodeId;
use foldhash::HashSet;
use fs::Time;
use fs::feed::{Change, File, Follower, GapCause, News, Position, Record};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// So much news can wait for one scan.
const BACKLOG_MAX: usize = 16;
/// The changes of one call of the echo. A crash can repeat their events.
const BATCH_MAX: usize = 128;
/// The corrections give way to new records after this time.
const CORRECTING_MAX: Duration = Duration::from_millis(500);
/// `status` notes a batch that takes longer.
const STALL: Duration = Duration::from_secs(10);
/// The time between two ticks while no write waits and no repair runs.
const IDLE_TICK: Duration = Duration::from_secs(1);
/// An inode gets its time of change a moment before the feed gets the record.
const GAP_SLACK: Duration = Duration::from_secs(1);
/// A mount that keeps up with a writer has a shorter gap when that writer's daemon ends.
const USUAL_GAP: Duration = Duration::from_secs(5);
/// The clock of a writer may be so far behind that of this node.
const CLOCK_SKEW: Duration = Duration::from_secs(60);
/// A new mount has so many periods to find its device.
const START_PERIODS: usize = 100;

/// Records of one writer, the position behind them, and the time of their arrival.
type Answer = (Vec<Record>, Position, Instant);

/// News that waits for a scan.
struct Waiting {
    news: News,
    arrived: Instant,
    /// The kernel's inodes that it concerns.
    nodes: Vec<u64>,
}

pub(super) struct Relay {
    cx: Arc<Context>,
    backlog: VecDeque<Waiting>,
    scans: Scans,
    births: Births,
    unsure: Unsure,
    pace: Pace,
    /// The events that wait in `pace` are due at this time.
    period_ends: Instant,
    /// When the record of the last watched `close` has arrived.
    last_close: Option<Instant>,
    echo: Option<Echo>,
    /// Whether the last call of the echo has succeeded.
    can_echo: bool,
    repair: Repair,
    progress: Progress,
    ticked: Instant,
    began: Time,
}

impl Relay {
    pub(super) fn new(cx: Arc<Context>) -> Relay {
        let progress = Progress::read(&cx.mount_state);
        let mut repair = Repair::default();
        if let Some((since, concern)) = progress.unswept {
            repair.add_gap(since, None, concern);
        }
        cx.event_counters.inherit_gap(progress.missed_at_s);

        Relay {
            backlog: VecDeque::new(),
            scans: Scans::start(cx.invalidator.probe()),
            births: Births::default(),
            unsure: Unsure::default(),
            pace: Pace::default(),
            period_ends: Instant::now(),
            last_close: None,
            echo: None,
            can_echo: false,
            repair,
            progress,
            ticked: Instant::now(),
            began: cx.fs.now(),
            cx,
        }
    }

    /// Returns when the setting is off.
    pub(super) async fn run(mut self, follower: &mut Follower) {
        for _ in 0..START_PERIODS {
            if self.cx.invalidator.device_number().is_none() {
                tokio::time::sleep(PERIOD).await;
            }
        }

        loop {
            tokio::select! {
                biased;
                () = sleep_until(self.next_tick()) => self.tick().await,
                news = follower.next(), if self.backlog.len() < BACKLOG_MAX => match news {
                    News::Off => break,
                    news => self.queue(news),
                },
                Some(watches) = watches_for(&self.scans, self.backlog.front()) => {
                    self.take_first(&watches).await;
                }
            }
        }

        *self.cx.reported.lock() = Reported::new(Instant::now());
        self.cx.event_counters.set_obstacle(None);
        self.progress.clear();
        self.progress.save(&self.cx).await;
    }

    fn queue(&mut self, news: News) {
        let nodes_of = |change| select::nodes(&self.cx, change);
        let nodes = match &news {
            News::Records { records, .. } => {
                Vec::from_iter(records.iter().flat_map(|record| nodes_of(&record.change)))
            }
            News::Doubts(changes) => changes.iter().flat_map(nodes_of).collect(),
            News::On | News::Off | News::Gap { .. } => Vec::new(),
        };

        let arrived = Instant::now();
        if !nodes.is_empty() {
            self.scans.try_covering(arrived);
        }
        self.backlog.push_back(Waiting {
            news,
            arrived,
            nodes,
        });
    }

    async fn take_first(&mut self, watches: &Watches) {
        let Some(Waiting { news, arrived, .. }) = self.backlog.pop_front() else {
            return;
        };
        match news {
            News::Records { records, position } => {
                let mut answers = vec![(records, position, arrived)];
                let watches = self.gather(&mut answers, watches.clone());
                self.take_answers(answers, &watches).await;
            }
            News::Doubts(changes) => {
                for change in &changes {
                    if select::is_watched(&self.cx, watches, change) {
                        self.cx.reported.lock().doubt(change);
                    }
                }
                self.repair.postpone();
            }
            News::Gap {
                writer,
                since,
                cause,
            } => self.take_gap(writer, since, cause),
            News::On | News::Off => {}
        }
        self.save().await;
    }

    fn take_gap(&mut self, writer: NodeId, last_answer: Time, cause: GapCause) {
        let since = before(last_answer, GAP_SLACK);
        let was_behind = last_answer < self.began || since < before(self.cx.fs.now(), USUAL_GAP);
        match cause {
            GapCause::Overrun => {
                self.cx.event_counters.gap();
                self.repair.add_gap(since, Some(writer), Concern::Nobody);
            }
            GapCause::Revert => {
                self.cx.reported.lock().forget_names();
                self.repair.add_gap(since, Some(writer), Concern::Some);
            }
            GapCause::Shutdown => self.repair.add_shutdown(since, writer),
            GapCause::Departure if was_behind => {
                self.repair.add_departure(since, writer, Concern::All)
            }
            GapCause::Departure => self.repair.add_departure(since, writer, Concern::Some),
        }
    }

    /// Adds the next answers that need not wait, because each batch can cost the echo a look at
    /// `/proc`. Returns a table for all of them.
    fn gather(&mut self, answers: &mut Vec<Answer>, mut watches: Watches) -> Watches {
        while let Some(Waiting {
            news: News::Records { records, position },
            arrived,
            nodes,
        }) = self.backlog.front_mut()
        {
            if !nodes.is_empty() {
                let are_watched = nodes.iter().all(|node| watches.is_surely_watched(*node));
                watches = match self.scans.try_covering(*arrived) {
                    Some(later) => later,
                    None if are_watched => watches.outdated(),
                    None => break,
                };
            }
            answers.push((std::mem::take(records), *position, *arrived));
            self.backlog.pop_front();
        }
        watches
    }

    async fn take_answers(&mut self, answers: Vec<Answer>, watches: &Watches) {
        let mut batch = Vec::new();
        let mut last_changes = Vec::new();
        for (records, end, arrived) in answers {
            last_changes.extend(records.last().map(|record| time_of(record, arrived)));
            for record in records {
                self.progress.advance(record.position);
                self.admit(record, arrived, watches, &mut batch).await;
                if batch.len() >= BATCH_MAX {
                    self.report(&std::mem::take(&mut batch), watches).await;
                    self.raise_waiting().await;
                    self.save().await;
                }
            }
            self.progress.advance(end);
            self.repair.note_answer(end.writer, arrived);
        }

        self.report(&batch, watches).await;
        if let Some(oldest) = last_changes.into_iter().min() {
            self.repair.note_progress(oldest);
        }
    }

    /// Adds a record to a batch, unless nobody watches it or it can wait.
    async fn admit(
        &mut self,
        record: Record,
        arrived: Instant,
        watches: &Watches,
        batch: &mut Vec<Report>,
    ) {
        let writer = record.position.writer;
        self.births.note(writer, &record.change);
        if !select::is_watched(&self.cx, watches, &record.change) {
            return;
        }
        self.repair.note_change(writer);
        if matches!(record.change, Change::Close { .. }) {
            self.last_close = self.last_close.max(Some(arrived));
        }

        let mut report = Report {
            at: time_of(&record, arrived),
            writer: Some(writer),
            change: record.change,
        };
        let changed = before(self.cx.fs.now(), report.at.elapsed());
        let latest_birth = self.births.latest(writer, report.change.file(), changed);
        select::find_names(&self.cx, watches, &mut report.change, latest_birth).await;

        if self.can_wait(&report.change, watches) {
            self.unsure.hold(report);
        } else {
            batch.extend(self.unsure.take(report.change.file()));
            batch.push(report);
        }
    }

    /// Whether a change is a write without a known watch.
    fn can_wait(&self, change: &Change, watches: &Watches) -> bool {
        let is_known = |node| watches.is_surely_watched(node);
        matches!(change, Change::Modify { .. })
            && self.unsure.has_space()
            && !select::nodes(&self.cx, change).into_iter().any(is_known)
    }

    /// Raises the events of some changes. Paced ones come again if they fail, and a sweep finds the
    /// rest.
    async fn report(&mut self, reports: &[Report], watches: &Watches) {
        let Some(first) = reports.first() else { return };
        let mut due = Vec::new();
        for Report { change, .. } in reports {
            let events = select::events(&self.cx, watches, change);
            self.pace.pass(change, events, &mut due);
        }

        let since = before(self.cx.fs.now(), first.at.elapsed() + CLOCK_SKEW);
        let mut missed = Vec::new();
        if !due.is_empty() {
            match self.raise(due, watches).await {
                Some(inodes) => missed = inodes,
                None => return self.repair.add_gap(since, first.writer, Concern::All),
            }
        }

        let now = Instant::now();
        for report in reports {
            // A failed correction causes no further sweep, which might never end.
            if report.writer.is_some() && missed.contains(&report.change.file()) {
                if !pace::is_paced(&report.change) {
                    self.repair.add_gap(since, report.writer, Concern::All);
                }
                continue;
            }
            self.cx.reported.lock().echoed(report, now);
            self.cx.event_counters.echoed(now - report.at);
        }
    }

    /// Returns the inodes whose events have failed, or `None` if the echo does not work.
    async fn raise(&mut self, events: Vec<Event>, watches: &Watches) -> Option<Vec<File>> {
        let watches = &self.with_scanners(&events, watches).await;
        let mut result = self.try_raise(events.clone(), watches).await;
        if let Err(Refusal::NoProcess(_)) = result {
            // Only a call shows that somebody has killed the process.
            result = self.try_raise(events.clone(), watches).await;
        }
        if result == Err(Refusal::Ended) {
            // The next daemon continues at the saved position.
            return std::future::pending().await;
        }

        self.can_echo = result.is_ok();
        let obstacle = result.as_ref().err().map(Refusal::to_string);
        self.cx.event_counters.set_obstacle(obstacle);

        let missed = result.ok()?;
        for file in HashSet::from_iter(&missed) {
            if !self.pace.repeat(*file, &events) {
                self.cx.event_counters.gap();
            }
        }
        Some(missed)
    }

    /// A table that has each program for which `fanotify` would open the files of these events.
    /// An outdated one may lack a new such program, which would get an error for a stand-in.
    async fn with_scanners(&self, events: &[Event], watches: &Watches) -> Watches {
        let closes = events
            .iter()
            .any(|event| matches!(event, Event::Close { .. }));
        if let Some(time) = self
            .last_close
            .filter(|_| closes && !watches.gets_descriptors())
        {
            let later = self.scans.await_covering(time).await;
            if later.gets_descriptors() {
                return later;
            }
        }
        watches.clone()
    }

    async fn try_raise(
        &mut self,
        events: Vec<Event>,
        watches: &Watches,
    ) -> Result<Vec<File>, Refusal> {
        let echo = match &mut self.echo {
            Some(echo) => echo,
            none => none.insert(Echo::start(&self.cx)?),
        };

        let mut raising = Box::pin(echo.raise(events, watches));
        let result = match timeout(STALL, &mut raising).await {
            Ok(result) => result,
            Err(_) => {
                let why =
                    "they wait for the cluster, or for a program's call in a watched directory";
                self.cx.event_counters.set_obstacle(Some(why.to_owned()));
                (&mut raising).await
            }
        };
        drop(raising);

        if let Err(Refusal::NoProcess(_)) = result {
            self.echo = None;
        }
        result
    }

    fn next_tick(&self) -> Instant {
        let is_idle = self.unsure.is_empty() && self.pace.is_idle() && self.repair.is_idle();
        self.ticked
            + if is_idle || !self.can_echo {
                IDLE_TICK
            } else {
                PERIOD
            }
    }

    async fn tick(&mut self) {
        if let Some(sealed) = self.unsure.seal(Instant::now())
            && let Some(watches) = self.scans.try_covering(sealed)
        {
            let mut writes = self.unsure.take_sealed();
            writes.retain(|write| select::is_watched(&self.cx, &watches, &write.change));
            self.report(&writes, &watches).await;
        }

        self.raise_waiting().await;
        let watches = self.scans.outdated();
        if !self.can_echo {
            self.raise(Vec::new(), &watches).await;
        }
        self.save().await;

        let began = Instant::now();
        while self.can_echo
            && began.elapsed() < CORRECTING_MAX
            && let Some(corrections) = self.repair.advance(&self.cx, &self.scans)
        {
            self.report(&corrections, &watches).await;
        }
        self.ticked = Instant::now();
    }

    /// Raises the events that have waited for the end of the period, if that has come.
    async fn raise_waiting(&mut self) {
        let began = Instant::now();
        if began < self.period_ends {
            return;
        }

        let events = self.pace.next_period();
        let watches = self.scans.outdated();
        if !events.is_empty() && self.raise(events, &watches).await.is_none() {
            let since = before(self.cx.fs.now(), CLOCK_SKEW);
            self.repair.add_gap(since, None, Concern::All);
        }
        self.period_ends = Instant::now() + pace::period_after(began.elapsed());
    }

    async fn save(&mut self) {
        if !self.pace.has_waiting() {
            self.progress.unswept = self.repair.unswept();
            self.progress.missed_at_s = self.cx.event_counters.report().last_gap_at;
            self.progress.save(&self.cx).await;
        }
    }
}

async fn watches_for(scans: &Scans, waiting: Option<&Waiting>) -> Option<Watches> {
    let Waiting { arrived, nodes, .. } = waiting?;
    Some(scans.covering(*arrived, nodes).await)
}

fn time_of(record: &Record, arrived: Instant) -> Instant {
    arrived.checked_sub(record.age).unwrap_or(arrived)
}

fn before(time: Time, span: Duration) -> Time {
    Time::from_nanos(time.as_nanos().saturating_sub(span.as_nanos() as u64))
}
