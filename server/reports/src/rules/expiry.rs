//! Decides when the snapshots of restores and replications expire. Pure.
//!
//! Invariant: such a snapshot stays for its whole lifetime in the running time of the cluster,
//! whatever the clocks say.

use crate::rules::date::{TOLERANCE_S, grace_passed_s};
use crate::rules::timers::{Timed, Timers};
use cluster::config::{Config, Snapshot, SnapshotPoint};
use cluster::{FsId, VecSet};

/// How long a snapshot stays after a restore has taken it, or a later one has become the common
/// one. Each recorded date of expiry lies this long after that moment.
pub const LIFETIME_S: u64 = 14 * 24 * 3600;

/// The key of a snapshot's timer. Its number could return after the cluster has lost its state.
fn key(snapshot: &Snapshot) -> u64 {
    let identity = u128::from_le_bytes(snapshot.title.uuid);
    identity as u64 ^ u64::from(snapshot.number.0)
}

/// Runs a timer for each snapshot that has a date of expiry.
pub fn track(timers: &mut Timers, config: &Config, fs: FsId) {
    let all = config.snapshots_of(fs).shown();
    let dated = all.filter(|snapshot| config.expiry_of(fs, snapshot).is_some());
    timers.track(Timed::Expiries(fs), dated.map(key));
}

/// The expiries of one file system at one moment.
pub struct Expiries<'a> {
    /// The configuration with the snapshots.
    pub config: &'a Config,
    /// Their file system.
    pub fs: FsId,
    /// This node's timers.
    pub timers: &'a Timers,
    /// The date of the cluster, in seconds since 1970.
    pub now_s: u64,
}

impl Expiries<'_> {
    /// The rest of a snapshot's lifetime, if it has an end.
    pub fn left_s(&self, snapshot: &Snapshot) -> Option<u64> {
        let date_s = self.config.expiry_of(self.fs, snapshot)?;
        let began_s = date_s.saturating_sub(LIFETIME_S);
        let running_s = self.timers.seconds(Timed::Expiries(self.fs), key(snapshot));
        Some(LIFETIME_S.saturating_sub(grace_passed_s(began_s, self.now_s, running_s)))
    }

    /// The date on which a snapshot goes if the cluster keeps running. That is the recorded date,
    /// unless the cluster was down or a clock was wrong.
    pub fn date_s(&self, snapshot: &Snapshot) -> Option<u64> {
        let recorded_s = self.config.expiry_of(self.fs, snapshot)?;
        let expected_s = self.now_s.saturating_add(self.left_s(snapshot)?);
        let is_as_recorded = expected_s.abs_diff(recorded_s.max(self.now_s)) <= TOLERANCE_S;
        Some(if is_as_recorded {
            recorded_s
        } else {
            expected_s
        })
    }

    /// The snapshots whose time has ended, and that nobody holds.
    pub fn due(&self) -> VecSet<SnapshotPoint> {
        let all = self.config.snapshots_of(self.fs).shown();
        all.filter(|snapshot| self.left_s(snapshot) == Some(0))
            .map(|snapshot| snapshot.number)
            .filter(|number| !self.config.retention_of(self.fs).holds(*number))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::clocks::{HOUR, START, Trouble, WallClocks};
    use cluster::config::{Expiry, Title};
    use std::time::Duration;

    const FS: FsId = FsId(1);

    /// The hours after which the snapshot of a restore goes.
    fn lifetime_in_hours(clocks: &mut WallClocks) -> u64 {
        let mut config = crate::testing::three();
        let expiry = Expiry::At(clocks.date(START).seconds + LIFETIME_S);
        let number = config
            .snapshots
            .entry(FS)
            .or_default()
            .add(1, Title::default());
        config
            .retention
            .entry(FS)
            .or_default()
            .expiries
            .insert(number, expiry);

        let mut timers = Timers::default();
        for hours in 1..10_000 {
            track(&mut timers, &config, FS);
            timers.advance(Duration::from_secs(HOUR));
            clocks.disturb();
            let expiries = Expiries {
                config: &config,
                fs: FS,
                timers: &timers,
                now_s: clocks.date(START + hours * HOUR).seconds,
            };
            if !expiries.due().is_empty() {
                return hours;
            }
        }
        panic!("the snapshot never expires");
    }

    #[test]
    fn random_clocks_shorten_no_lifetime() {
        let whole = LIFETIME_S / HOUR;
        for seed in 0..20 {
            let one_wrong = lifetime_in_hours(&mut WallClocks::new(seed, 3, Trouble::OneNode));
            assert_eq!(one_wrong, whole, "seed {seed}");

            for nodes in 1..=3 {
                for trouble in [Trouble::EachNode, Trouble::AllAlike] {
                    let hours = lifetime_in_hours(&mut WallClocks::new(seed, nodes, trouble));
                    assert!(
                        (whole..=3 * whole).contains(&hours),
                        "seed {seed}: {hours} h"
                    );
                }
            }
        }
    }
}
