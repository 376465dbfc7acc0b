//! Keeps two owners of a resource group apart in time.
//!
//! An owner's service leases end one *grace* after its node lease. So an election, which can
//! outlast a lease, disturbs no service. The lock passes on at least half a grace after the lease
//! has ended, and the successor then waits one more grace. That leaves the old supervisor half a
//! grace to freeze its programs.
//!
//! A crash frees the lock at once, and the supervisor then kills its programs at once. But a
//! supervisor that expects a restart keeps them until its service lease ends. So the owner first
//! marks the group, and a successor that finds the mark waits for a whole service lease.
//!
//! Invariant: the durable mark is `Restarting` whenever the supervisor may expect a restart.
//!
//! Excludes: the fence for files, which needs no clock (`owner`).

use crate::messages::ServiceLease;
use cluster::Instant;
use cluster::config::Timeouts;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The state in which an owner leaves a resource group to its successor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mark {
    /// Nothing of the resource group runs.
    #[default]
    Released,
    /// The supervisor ends its programs with the daemon.
    Held,
    /// The supervisor may outlive the daemon.
    Restarting,
}

/// The end of a service lease whose node has a lease until this time.
pub fn lease_end(node_lease: Instant, timeouts: &Timeouts) -> Instant {
    if node_lease == Instant(0) {
        return node_lease;
    }
    node_lease + timeouts.leases.grace()
}

impl Mark {
    /// How long a successor waits after it has got the lock. It reads the timings after that, too.
    pub fn delay(self, timeouts: &Timeouts) -> Duration {
        let timing = timeouts.waits;
        match self {
            Mark::Released => Duration::ZERO,
            Mark::Held => timing.grace(),
            Mark::Restarting => timing.dead + timing.grace() / 2,
        }
    }
}

/// A mark, with the number of changes before it. The same mark may be on its way to the disks
/// twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marking {
    /// The state to store.
    pub mark: Mark,
    changes: u64,
}

impl Marking {
    /// The last marking of a term.
    pub const RELEASED: Marking = Marking {
        mark: Mark::Released,
        changes: u64::MAX,
    };
}

/// The owner's side of one term, in one daemon.
#[derive(Clone, Debug)]
pub struct Tenure {
    marking: Marking,
    /// The last service lease that was issued.
    serial: u64,
    /// The newest service lease that the supervisor has confirmed.
    confirmed: u64,
    /// The first and the last of the newest service leases that have announced a restart.
    warned: Option<(u64, u64)>,
}

impl Tenure {
    /// Begins with a new supervisor. The mark `Held` must be durable.
    pub fn begin() -> Tenure {
        Tenure {
            marking: Marking {
                mark: Mark::Held,
                changes: 0,
            },
            serial: 0,
            confirmed: 0,
            warned: None,
        }
    }

    /// Continues with the supervisor of the previous daemon, whose newest service lease has this
    /// serial number.
    pub fn resume(serial: u64) -> Tenure {
        let marking = Marking {
            mark: Mark::Restarting,
            changes: 0,
        };
        Tenure {
            marking,
            serial,
            confirmed: serial,
            warned: Some((serial, serial)),
        }
    }

    /// Notes the newest service lease that the supervisor has.
    pub fn confirm(&mut self, serial: u64) {
        self.confirmed = serial;
    }

    /// The number of service leases that the supervisor has not confirmed.
    pub fn unconfirmed(&self) -> u64 {
        self.serial.saturating_sub(self.confirmed)
    }

    /// The marking that the owner must make durable next.
    pub fn marking(&mut self, wants_restart: bool) -> Marking {
        let may_expect = self.warned.is_some_and(|(_, last)| self.confirmed <= last);
        let mark = if wants_restart || may_expect {
            Mark::Restarting
        } else {
            Mark::Held
        };
        if mark != self.marking.mark {
            self.marking = Marking {
                mark,
                changes: self.marking.changes + 1,
            };
        }

        self.marking
    }

    /// Issues a service lease. The node must have held the resource group's lock after it got
    /// `until` from [`lease_end`]. `stored` is the durable marking.
    pub fn service_lease(
        &mut self,
        until: Instant,
        is_calm: bool,
        wants_restart: bool,
        stored: Option<Marking>,
    ) -> ServiceLease {
        let expects_restart = wants_restart && stored == Some(self.marking(wants_restart));
        self.serial += 1;
        if expects_restart {
            let first = self
                .warned
                .filter(|(_, last)| last + 1 == self.serial)
                .map_or(self.serial, |(first, _)| first);
            self.warned = Some((first, self.serial));
        }

        ServiceLease {
            serial: self.serial,
            until,
            is_calm: is_calm && !wants_restart,
            expects_restart,
            epoch: None,
        }
    }

    /// Whether the supervisor would keep its programs if the daemon ended now.
    pub fn is_warned(&self) -> bool {
        self.warned
            .is_some_and(|(first, last)| last == self.serial && self.confirmed >= first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_are_marked_before_they_are_announced() {
        let mut tenure = Tenure::begin();
        let lease = Instant(1);
        let held = tenure.marking(false);
        assert!(
            !tenure
                .service_lease(lease, true, true, Some(held))
                .expects_restart
        );

        let first = tenure.marking(true);
        let warning = tenure.service_lease(lease, true, true, Some(first));
        assert!(warning.expects_restart && !tenure.is_warned());
        tenure.confirm(warning.serial);
        assert!(tenure.is_warned());

        let all_clear = tenure.service_lease(lease, true, false, Some(first));
        assert_eq!(tenure.marking(false).mark, Mark::Restarting);
        tenure.confirm(all_clear.serial);
        assert_eq!(tenure.marking(false).mark, Mark::Held);
        assert!(
            !tenure
                .service_lease(lease, true, true, Some(first))
                .expects_restart,
            "the mark Held may still land"
        );
    }
}
