//! Changes the timing of a running cluster.
//!
//! A longer timing applies at once. A node waits for another's lease only after it has applied all
//! that the log had when that lease was granted, so it knows the longer timing.
//!
//! A shorter timing takes two steps. `Set` shortens the leases, and keeps the waits. The leader
//! proposes `Settle` when the last long lease has ended, and that shortens the waits.
//!
//! Invariant: [`Timeouts::waits`] is at least as long as the timing of each lease that still lasts.
//!
//! Excludes: when the last long lease has ended (`consensus`).

use super::{Applied, Config, refuse};
use crate::Timing;
use crate::ids::Epoch;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::time::Duration;

/// The limits within which no timer spins or overflows.
const TIMES: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(3600);
const ELECTION_TICKS: RangeInclusive<u64> = 3..=100;

/// The timings in force. The two differ only while the timing gets shorter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeouts {
    /// The timing of new leases, and of the heartbeats and elections that renew them.
    pub leases: Timing,
    /// The timing of each wait for another node's lease.
    pub waits: Timing,
}

/// The last change of the timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimingChange {
    /// The epoch that the change began.
    pub epoch: Epoch,
    /// Its result so far.
    pub timeouts: Timeouts,
}

/// See [`super::PoolCommand::Timings`]. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimingCommand {
    /// Changes the timing. Begins a new epoch, whose barrier shows that all nodes know the change.
    Set {
        /// The timing until now. Before the first change, only the nodes' identities have it.
        from: Box<Timing>,
        /// The new timing.
        to: Box<Timing>,
    },
    /// All leases from before the change of this epoch have ended. Ignored after a later change.
    Settle(Epoch),
}

impl Timeouts {
    fn of(timing: Timing) -> Timeouts {
        Timeouts {
            leases: timing,
            waits: timing,
        }
    }

    /// Whether no change is in progress.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.leases == self.waits
    }

    /// How long the leases of nodes and services can last after all nodes know a change, with the
    /// usual margin for their clocks.
    #[must_use]
    pub fn settling_time(&self) -> Duration {
        self.waits.dead + self.waits.grace()
    }
}

/// Whether the waits of one timing outlast the leases of another.
fn covers(waits: &Timing, leases: &Timing) -> bool {
    waits.lease >= leases.lease && waits.grace() >= leases.grace()
}

fn is_in_range(timing: &Timing) -> bool {
    let times = [
        timing.heartbeat,
        timing.lease,
        timing.grace(),
        timing.absent,
        timing.raft_tick,
        timing.propose,
        timing.retry,
    ];
    times.iter().all(|time| TIMES.contains(time)) && ELECTION_TICKS.contains(&timing.election_ticks)
}

impl Config {
    /// The timings in force. `initial` is the one with which the cluster was created.
    #[must_use]
    pub fn timeouts(&self, initial: Timing) -> Timeouts {
        match &self.timing_change {
            Some(change) => change.timeouts,
            None => Timeouts::of(initial),
        }
    }

    pub(super) fn change_timing(&mut self, command: &TimingCommand) -> Result<(), Applied> {
        match command {
            TimingCommand::Set { from, to } => self.set_timing(**from, **to)?,
            TimingCommand::Settle(epoch) => {
                if let Some(change) = &mut self.timing_change
                    && change.epoch == *epoch
                {
                    change.timeouts.waits = change.timeouts.leases;
                }
            }
        }
        Ok(())
    }

    fn set_timing(&mut self, from: Timing, to: Timing) -> Result<(), Applied> {
        if let Some(down) = self.nodes.values().find(|node| !node.up) {
            return Err(refuse(format!(
                "the timings can change only while all nodes are up; start or remove {} first",
                down.name
            )));
        }
        if self.timeouts(from) != Timeouts::of(from) {
            return Err(refuse(
                "another command has just changed the timings; see 'pulsar timings', and try again",
            ));
        }
        if !is_in_range(&from) || !is_in_range(&to) {
            return Err(refuse("these timings are out of range"));
        }

        let waits = if covers(&to, &from) {
            to
        } else if covers(&from, &to) {
            from
        } else {
            return Err(refuse(
                "the lease and its grace must both grow, or both shrink",
            ));
        };
        self.epoch = self.epoch.next();
        self.timing_change = Some(Box::new(TimingChange {
            epoch: self.epoch,
            timeouts: Timeouts { leases: to, waits },
        }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::test_config;

    #[test]
    fn waits_shrink_only_after_their_own_change() {
        let long = Timing::patient();
        let short = Timing::quick();
        let mut config = test_config(3, 2, 1024);
        config.set_timing(short, long).unwrap();
        assert_eq!(config.timeouts(short), Timeouts::of(long));

        let outdated = TimingCommand::Settle(config.epoch);
        config.set_timing(long, short).unwrap();
        config.change_timing(&outdated).unwrap();
        assert_eq!(config.timeouts(short).waits, long);
        assert!(config.set_timing(short, Timing::default()).is_err());

        let mut stored = Config::default();
        let sections = config.append_sections(Vec::new()).unwrap();
        stored.read_sections(&sections).unwrap();
        assert_eq!(stored.timing_change, config.timing_change);

        let settle = TimingCommand::Settle(config.epoch);
        config.change_timing(&settle).unwrap();
        assert_eq!(config.timeouts(long), Timeouts::of(short));
    }
}
