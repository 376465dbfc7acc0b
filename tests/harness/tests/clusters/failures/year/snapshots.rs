//! The year's snapshot schedule. It begins with all the snapshots that it keeps, so exactly the
//! oldest one may go at each turn of the hour.

use super::journal::Journal;
use super::{NODES, Year, machines, now_s, sectors};
use crate::common::{pulsar, soon};
use crate::disks::healing::{list, on};
use crate::failures::clocks::set_clock;
use harness::cluster::RealCluster;
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

const HOUR_S: i64 = 3600;
const KEPT: i64 = 3;
/// The first hour must outlast the first phase. Otherwise a snapshot would keep the files that have
/// filled the file system, and only a person could free their space.
const FIRST_HOUR_MIN: Duration = Duration::from_secs(7 * 60);
pub(super) const LIST: &str = "snapshot list dev --no-space";

/// A snapshot's time in seconds since 1970, and its name.
type Taken = (i64, String);

fn scheduled(report: &Value) -> BTreeSet<Taken> {
    let mut found = BTreeSet::new();
    for snapshot in list(&report["snapshots"]) {
        if snapshot["is_scheduled"] == true {
            let taken = snapshot["taken"].as_i64().expect("a time");
            found.insert((taken, snapshot["name"].as_str().expect("a name").into()));
        }
    }
    found
}

fn listed(cluster: &RealCluster) -> BTreeSet<Taken> {
    let report = on(cluster, 1, &format!("{LIST} --json"));
    scheduled(&serde_json::from_str(&report).expect("JSON"))
}

pub(super) struct Schedule {
    first_turn_s: i64,
    /// All snapshots that the schedule has taken.
    seen: BTreeSet<Taken>,
    /// Those that have gone early, and were reported.
    missed: BTreeSet<Taken>,
}

impl Schedule {
    /// Lets all nodes live through the last hours. The next hour begins in the middle of the run.
    pub(super) fn with_past(cluster: &RealCluster, length: Duration) -> Schedule {
        let first_hour = (length / 2).clamp(FIRST_HOUR_MIN, Duration::from_secs(45 * 60));
        let first_turn_s = (now_s() + first_hour.as_secs().cast_signed()) / 60 * 60;
        let at = format!("00:{:02} UTC", first_turn_s / 60 % 60);
        let kept = KEPT.to_string();
        let order = [
            "snapshot", "schedule", "dev", "--hourly", &kept, "--at", &at,
        ];

        cluster.stop(&NODES);
        machines::boot(cluster, &NODES, Some((1 - KEPT) * HOUR_S));
        for (hours_ago, count) in (0..KEPT).rev().zip(1..) {
            set_clock(cluster, -hours_ago * HOUR_S);
            // The command takes a snapshot that is due, so the set-up need not wait for it.
            soon("the hour has its snapshot", || {
                pulsar(cluster, 1, &order);
                listed(cluster).len() == count
            });
        }

        Schedule {
            first_turn_s,
            seen: listed(cluster),
            missed: BTreeSet::new(),
        }
    }

    /// The number of hours that have begun since the set-up.
    fn turns(&self) -> usize {
        let turns = (now_s() - self.first_turn_s).div_euclid(HOUR_S) + 1;
        usize::try_from(turns).unwrap_or(0)
    }

    /// Judges a node's list of snapshots. The node may not know the newest one yet.
    pub(super) fn see(&mut self, report: &Value, journal: &Journal) {
        let present = scheduled(report);
        for new in &present {
            if self.seen.insert(new.clone()) {
                journal.say(&format!("the schedule has taken {}", new.1));
            }
        }

        let has_newest = self.seen.last() == present.last();
        let turns = self.turns();
        let must_stay = self.seen.len() - usize::from(!has_newest);
        for snapshot in self.seen.iter().take(must_stay).skip(turns) {
            if !present.contains(snapshot) && self.missed.insert(snapshot.clone()) {
                journal.find(&format!("the snapshot {} has gone early", snapshot.1));
            }
        }
    }

    /// Whether each hour has got one snapshot with its date, and only the newest ones are left.
    fn is_on_time(&self, present: &BTreeSet<Taken>) -> bool {
        let hour_of = |(taken, _): &Taken| (taken - self.first_turn_s).div_euclid(HOUR_S);
        let turns = self.turns();
        let hours = -KEPT..i64::try_from(turns).expect("a few hours");
        self.seen.iter().map(hour_of).eq(hours) && self.seen.iter().skip(turns).eq(present)
    }
}

impl Year {
    pub(super) fn check_snapshots(&self) {
        let mut present = BTreeSet::new();
        self.await_that("each hour has its snapshot", || {
            present = listed(&self.cluster);
            self.schedule.lock().is_on_time(&present)
        });
        for (_, name) in present {
            sectors::check_old_files(&self.cluster, &format!(".snapshots/{name}/old"));
            self.journal.say(&format!("the snapshot {name} is intact"));
        }
    }
}
