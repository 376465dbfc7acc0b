//! The two kinds of time by which a node deletes, schedules and warns: the date of the cluster, and
//! its running time. `date` and `timers` have the rules.
//!
//! Invariant: neither of them writes to Raft's log or to a disk of the pool.
//!
//! Excludes: the times of files and events, which come from the node's own clock, and the leases.

use crate::base::NodeBase;
use crate::base::host::Host;
use crate::base::questions::TimersReply;
use cluster::config::Config;
use cluster::{FsId, NodeId, VecMap};
use parking_lot::Mutex;
use reports::rules::date::{self, Date, Now, Support, TOLERANCE_S};
use reports::rules::timers::{Reading, Timed, Timers};
use reports::rules::{expiry, schedule};
use reports::status::ClockOffsets;
use reports::status::facts::NodeFacts;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The file in the state directory that has the readings of the timers.
const FILE: &str = "timers.json";
/// The interval at which the timers advance.
const TICK: Duration = Duration::from_secs(1);
/// The interval at which a node catches up with the timers of the others.
const CATCH_UP_EVERY: Duration = Duration::from_secs(60);
/// The longest interval between two writes of the file. A new daemon begins with shorter ones, so
/// that time also passes on a machine that loses its power often.
const SAVE_EVERY_MAX: Duration = Duration::from_secs(3600);
/// The most readings in one reply. The other timers advance without help.
const TOLD_MAX: usize = 4096;
/// How long clocks must differ before `status` says so. A step reaches the nodes one by one.
const APART_MIN: Duration = Duration::from_secs(10);

/// The clock of another node.
#[derive(Clone, Copy, Debug)]
struct PeerClock {
    /// The seconds since 1970 that it has shown.
    seconds: u64,
    read_at: Instant,
}

/// A node's knowledge of the time.
pub(crate) struct Clocks {
    started: Instant,
    peers: Mutex<VecMap<NodeId, PeerClock>>,
    /// Since when some clock has been too far from the date.
    apart_since: Mutex<Option<Instant>>,
    pub(crate) timers: Mutex<Timers>,
}

/// The present times of the other nodes that are up.
#[derive(Default)]
struct Others {
    /// The seconds since 1970 on each clock that this node has heard of.
    told: VecMap<NodeId, u64>,
    /// The nodes that have not told their time yet.
    unheard: Vec<NodeId>,
}

impl Clocks {
    /// Continues the timers of the previous daemon.
    pub(crate) fn load(host: &dyn Host) -> Clocks {
        let stored = host.read(FILE);
        let parsed = stored.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let readings: Vec<Reading> = match parsed {
            Ok(readings) => readings,
            Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
            Err(e) => {
                tracing::warn!(
                    "cannot read {FILE} in the state directory, so grace times may end late: {e}"
                );
                Vec::new()
            }
        };
        Clocks {
            started: Instant::now(),
            peers: Mutex::default(),
            apart_since: Mutex::default(),
            timers: Mutex::new(Timers::resume(&readings)),
        }
    }
}

/// The dates whose age `status` shows or warns about: those of the newest snapshots of each kind,
/// and of the last run of each replication.
fn judged_dates(config: &Config) -> Vec<u64> {
    let mut dates = Vec::new();
    for all in config.snapshots.values() {
        let newest = [
            all.shown().next_back(),
            all.whole().next_back(),
            schedule::own(all, &[]).next_back(),
            all.last_whole(),
        ];
        dates.extend(newest.into_iter().flatten().map(|own| own.title.taken));
        for scoped in &all.scoped_schedules {
            let newest = schedule::own(all, &scoped.paths).next_back();
            dates.extend(newest.map(|own| own.title.taken));
        }
        for replica in all.replicas.values() {
            dates.push(replica.last.map_or(replica.added, |run| run.as_of));
        }
    }
    dates
}

impl NodeBase {
    /// The date of the cluster in seconds since 1970. It follows the clocks of most nodes. Every
    /// schedule and every expiry uses it, and never the node's own clock.
    pub fn date_s(&self) -> u64 {
        self.date().seconds
    }

    /// The date for the history, the charts and the alerts. It differs from [`NodeBase::date_s`]
    /// only while the clocks have no majority. The caller must not hold [`NodeBase::history`].
    pub fn record_date_s(&self) -> u64 {
        let date = self.date();
        if date.support != Support::Disputed {
            return date.seconds;
        }

        let mut clocks_s = vec![self.own_clock_s()];
        clocks_s.extend(self.other_clocks().told.into_values());
        let newest_s = self.history().newest_time_ms() / 1000;
        date::choose_for_records(&clocks_s, newest_s).unwrap_or(date.seconds)
    }

    /// The date of the cluster, and how well the clocks of the nodes agree on it.
    pub(crate) fn date(&self) -> Date {
        let others = self.other_clocks();
        let told = Vec::from_iter(others.told.into_values());
        Date::choose(self.own_clock_s(), &told, others.unheard.len())
    }

    /// The date, for a caller that records it or acts on it. A daemon that has just started first
    /// asks for the other clocks.
    pub async fn checked_date_s(&self) -> u64 {
        if !self.knows_date() {
            let unheard = self.other_clocks().unheard;
            self.hear_of_clocks(&self.ask(&unheard, ()).await);
        }
        self.date_s()
    }

    /// Whether the date is as certain as it can be: it is undisputed, or this node has heard of all
    /// clocks.
    pub(crate) fn knows_date(&self) -> bool {
        self.date().support != Support::Disputed || self.other_clocks().unheard.is_empty()
    }

    /// The date of the cluster, and the running time that has passed since each date that `status`
    /// judges.
    pub fn now(&self) -> Now {
        Now {
            seconds: self.date_s(),
            running_s: self.clocks.timers.lock().all_of(Timed::Dates),
        }
    }

    /// The time since this daemon has started.
    pub(crate) fn uptime(&self) -> Duration {
        self.clocks.started.elapsed()
    }

    /// The present on a clock that makes no step when somebody sets the date, unlike the clock of
    /// the leases.
    pub(crate) fn steady_now(&self) -> cluster::Instant {
        cluster::Instant(0) + self.uptime()
    }

    /// For how many seconds of running time each removed volume of a file system has been removed.
    /// `keys` must name all of them, each by a number that the caller chooses. A timer starts with
    /// the first call that names its volume.
    pub fn time_removed_volumes(&self, fs: FsId, keys: &[u64]) -> Vec<u64> {
        let kind = Timed::Volumes(fs);
        let mut timers = self.clocks.timers.lock();
        timers.track(kind, keys.iter().copied());
        keys.iter().map(|key| timers.seconds(kind, *key)).collect()
    }

    pub(super) fn own_clock_s(&self) -> u64 {
        Duration::from_nanos(self.wall_clock()).as_secs()
    }

    /// Estimates the present time on each other running node, from the last time that it has told.
    fn other_clocks(&self) -> Others {
        let mut up = self.config().up();
        up.remove(&self.cluster.local());

        let peers = self.clocks.peers.lock();
        let mut others = Others::default();
        for node in up {
            match peers.get(&node) {
                Some(clock) => {
                    let now_s = clock
                        .seconds
                        .saturating_add(clock.read_at.elapsed().as_secs());
                    others.told.insert(node, now_s);
                }
                None => others.unheard.push(node),
            }
        }
        others
    }

    /// Notes the clocks in replies that have just arrived.
    pub(crate) fn hear_of_clocks(&self, replies: &VecMap<NodeId, NodeFacts>) {
        let up = self.config().up();
        let mut peers = self.clocks.peers.lock();
        peers.retain(|node, _| up.contains(node));
        for (node, facts) in replies {
            let clock = PeerClock {
                seconds: facts.base.clock_s,
                read_at: Instant::now(),
            };
            peers.insert(*node, clock);
        }
    }

    /// How far each node's clock is ahead of the cluster's date. `None` if all are within the
    /// tolerance.
    fn offsets(&self) -> Option<ClockOffsets> {
        let date = self.date();
        let mut clocks = self.other_clocks().told;
        clocks.insert(self.cluster.local(), self.own_clock_s());
        let is_close = |clock: &u64| clock.abs_diff(date.seconds) <= TOLERANCE_S;
        if clocks.values().all(is_close) {
            return None;
        }

        let offset = |(node, clock): (NodeId, u64)| {
            // It is negative for a clock that is behind.
            let ahead_s = clock.wrapping_sub(date.seconds).cast_signed();
            (node, ahead_s)
        };
        Some(ClockOffsets {
            ahead_s: clocks.into_iter().map(offset).collect(),
            has_majority: date.support != Support::Disputed,
        })
    }

    /// How far each node's clock is ahead of the cluster's date, once some clock has been out of
    /// tolerance for `APART_MIN`.
    pub(crate) fn lasting_offsets(&self) -> Option<ClockOffsets> {
        let since = (*self.clocks.apart_since.lock())?;
        self.offsets().filter(|_| since.elapsed() >= APART_MIN)
    }

    /// Advances the timers and compares the clocks, until the node stops.
    pub(super) async fn keep_time(self: Arc<Self>) {
        let mut last = Instant::now();
        loop {
            sleep(TICK).await;
            let now = Instant::now();
            let passed = now - last;
            last = now;

            self.note_whether_apart(now);

            // Without a majority nobody can rescue what is about to expire, so the timers pause.
            if self.is_in_majority() {
                self.clocks.timers.lock().advance(passed);
                self.track_configuration();
            }
        }
    }

    /// Keeps the moment since which some clock has been too far from the date, and forgets it once
    /// all agree again.
    fn note_whether_apart(&self, now: Instant) {
        let is_apart = self.offsets().is_some();
        let mut since = self.clocks.apart_since.lock();
        *since = is_apart.then(|| since.unwrap_or(now));
    }

    /// Keeps a timer for each date, expiry and schedule in the configuration, and ends the timers
    /// of those that are gone.
    fn track_configuration(&self) {
        let config = self.config();
        let date = self.date();
        let knows_date = self.knows_date();

        let mut timers = self.clocks.timers.lock();
        timers.retain_filesystems(|fs| config.filesystems.contains_key(&fs));
        timers.track(Timed::Dates, judged_dates(&config));
        for fs in config.filesystems.keys() {
            expiry::track(&mut timers, &config, *fs);
            if knows_date {
                schedule::track(&mut timers, &config, *fs, date);
            }
        }
    }

    /// Catches up with the timers of the others and saves them, until the node stops.
    pub(super) async fn share_timers(self: Arc<Self>) {
        let mut saved = Instant::now();
        let mut save_every = CATCH_UP_EVERY;
        loop {
            sleep(CATCH_UP_EVERY).await;
            if self.clocks.timers.lock().readings().is_empty() {
                continue;
            }

            // Only a node that tells its time knows this question.
            let others = Vec::from_iter(self.other_clocks().told.into_iter().map(|(node, _)| node));
            for reply in self.ask::<TimersReply>(&others, ()).await.into_values() {
                self.clocks.timers.lock().catch_up(&reply.timers);
            }

            if saved.elapsed() >= save_every && !self.host.is_state_asleep().await {
                self.save_timers().await;
                saved = Instant::now();
                save_every = (2 * save_every).min(SAVE_EVERY_MAX);
            }
        }
    }

    /// The readings of this node's timers, for a node that catches up with them.
    pub(crate) fn answer_timers(&self) -> TimersReply {
        let mut timers = self.clocks.timers.lock().readings();
        timers.truncate(TOLD_MAX);
        TimersReply { timers }
    }

    /// Writes the timers to the state directory, so that the next daemon continues them.
    pub(crate) async fn save_timers(&self) {
        let readings = self.clocks.timers.lock().readings();
        if readings.is_empty() {
            return;
        }

        let json = serde_json::to_vec(&readings).expect("JSON encodes the readings of timers");
        self.host.save(FILE, json).await;
    }
}
