//! Timers that count the running time of the cluster, which no wall clock can change. Pure.
//!
//! Each node has its own timer for a thing, and starts it when it first sees the thing. So a record
//! of an older version gets its whole grace time after an upgrade.
//!
//! Invariant: no timer shows more time than has really passed. That is why a node may take over
//! the higher reading of another one, and why a lost reading only delays a deletion.

use cluster::FsId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// A kind of thing with timers. Its user chooses a number for each thing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Timed {
    /// The snapshots that have a date of expiry.
    Expiries(FsId),
    /// The snapshots that a schedule cannot judge by their dates.
    Reprieves(FsId),
    /// The removed volumes.
    Volumes(FsId),
    /// The dates whose age the reports tell.
    Dates,
    /// The join tokens. Their timers begin with a head start, and all end at the same reading.
    Tokens,
    /// The date of the last scrub, while it lies in the future.
    Scrub,
}

/// The reading of one timer, as a node stores it and tells it to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    kind: Timed,
    key: u64,
    seconds: u64,
}

/// The timers of one node.
#[derive(Clone, Debug, Default)]
pub struct Timers(BTreeMap<Timed, BTreeMap<u64, Duration>>);

impl Timers {
    /// Continues from stored readings.
    pub fn resume(readings: &[Reading]) -> Timers {
        let mut timers = Timers::default();
        for reading in readings {
            let group = timers.0.entry(reading.kind).or_default();
            group.insert(reading.key, Duration::from_secs(reading.seconds));
        }
        timers
    }

    /// Makes these the timers of a kind. New ones start at zero, and the others end.
    pub fn track(&mut self, kind: Timed, keys: impl IntoIterator<Item = u64>) {
        let old = self.0.remove(&kind).unwrap_or_default();
        let carry_over = |key| (key, old.get(&key).copied().unwrap_or_default());
        let new = BTreeMap::from_iter(keys.into_iter().map(carry_over));
        if !new.is_empty() {
            self.0.insert(kind, new);
        }
    }

    /// Ends the timers of the file systems that no longer exist.
    pub fn retain_filesystems(&mut self, exists: impl Fn(FsId) -> bool) {
        self.0.retain(|kind, _| match kind {
            Timed::Expiries(fs) | Timed::Reprieves(fs) | Timed::Volumes(fs) => exists(*fs),
            Timed::Dates | Timed::Tokens | Timed::Scrub => true,
        });
    }

    /// Lets some running time pass for all timers.
    pub fn advance(&mut self, time: Duration) {
        for timer in self.0.values_mut().flat_map(BTreeMap::values_mut) {
            *timer = timer.saturating_add(time);
        }
    }

    /// The reading of a timer; 0 if it does not run.
    pub fn seconds(&self, kind: Timed, key: u64) -> u64 {
        let timer = self.0.get(&kind).and_then(|group| group.get(&key));
        timer.map_or(0, Duration::as_secs)
    }

    /// The readings of one kind, by their keys.
    pub fn all_of(&self, kind: Timed) -> BTreeMap<u64, u64> {
        let group = self.0.get(&kind).into_iter().flatten();
        group.map(|(key, timer)| (*key, timer.as_secs())).collect()
    }

    /// Moves a running timer forward to a reading, but never back.
    pub fn raise(&mut self, kind: Timed, key: u64, seconds: u64) {
        if let Some(timer) = self.0.get_mut(&kind).and_then(|group| group.get_mut(&key)) {
            *timer = Duration::from_secs(seconds).max(*timer);
        }
    }

    /// Catches up with another node, which may have run while this one was down.
    pub fn catch_up(&mut self, readings: &[Reading]) {
        for reading in readings {
            self.raise(reading.kind, reading.key, reading.seconds);
        }
    }

    /// The readings of all timers.
    pub fn readings(&self) -> Vec<Reading> {
        let mut readings = Vec::new();
        for (kind, group) in &self.0 {
            for (key, timer) in group {
                readings.push(Reading {
                    kind: *kind,
                    key: *key,
                    seconds: timer.as_secs(),
                });
            }
        }
        readings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: Timed = Timed::Volumes(FsId(1));
    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn timers_survive_a_reboot() {
        let mut timers = Timers::default();
        timers.track(KIND, [1, u64::MAX]);
        timers.advance(MINUTE);

        let stored = serde_json::to_vec(&timers.readings()).unwrap();
        let readings: Vec<Reading> = serde_json::from_slice(&stored).unwrap();
        let mut timers = Timers::resume(&readings);
        timers.track(KIND, [2, u64::MAX]);
        timers.advance(MINUTE);
        assert_eq!(timers.all_of(KIND), [(2, 60), (u64::MAX, 120)].into());
    }

    #[test]
    fn a_returning_node_catches_up() {
        let mut stayed = Timers::default();
        stayed.track(KIND, [1, 2]);
        stayed.advance(MINUTE);
        let mut returned = Timers::default();
        returned.track(KIND, [2, 3]);

        stayed.catch_up(&returned.readings());
        returned.catch_up(&stayed.readings());
        assert_eq!(stayed.all_of(KIND), [(1, 60), (2, 60)].into());
        assert_eq!(returned.all_of(KIND), [(2, 60), (3, 0)].into());
    }
}
