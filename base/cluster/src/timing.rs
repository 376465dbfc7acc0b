//! The timeouts and intervals of a cluster.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The cluster's timeouts and intervals. If one node's `lease` were longer than another's `dead`, a
/// node could use its lease after it was declared dead. So they change only through the
/// configuration ([`crate::Config::timeouts`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The interval between a node's heartbeats.
    pub heartbeat: Duration,
    /// The duration of a lease.
    pub lease: Duration,
    /// The silence after which a node is declared dead. Must be longer than `lease`.
    pub dead: Duration,
    /// How long an in-sync copy can block its mirror while its node is down and another node has
    /// the data. After all nodes were down, the first ones wait this long for the others.
    pub absent: Duration,
    /// The interval between the ticks of Raft's core.
    pub raft_tick: Duration,
    /// Ticks without a leader after which a node starts an election. Chosen at random up to twice
    /// this number.
    pub election_ticks: u64,
    /// How long a command is retried while there is no leader.
    pub propose: Duration,
    /// The interval at which a command without a reply is sent again.
    pub retry: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            heartbeat: Duration::from_millis(200),
            lease: Duration::from_secs(2),
            dead: Duration::from_secs(3),
            absent: Duration::from_secs(10),
            raft_tick: Duration::from_millis(100),
            election_ticks: 10,
            propose: Duration::from_secs(10),
            retry: Duration::from_millis(500),
        }
    }
}

impl Timing {
    /// For tests and clusters on one machine. The cluster detects a silent node after 1.2 s.
    pub fn quick() -> Self {
        Timing {
            heartbeat: Duration::from_millis(80),
            lease: Duration::from_millis(800),
            dead: Duration::from_millis(1200),
            absent: Duration::from_secs(4),
            raft_tick: Duration::from_millis(50),
            election_ticks: 8,
            propose: Duration::from_secs(10),
            retry: Duration::from_millis(250),
        }
    }

    /// For networks with high latency. The cluster detects a silent node after 10 s.
    pub fn patient() -> Self {
        Timing {
            heartbeat: Duration::from_millis(600),
            lease: Duration::from_secs(7),
            dead: Duration::from_secs(10),
            absent: Duration::from_secs(30),
            raft_tick: Duration::from_millis(300),
            election_ticks: 10,
            propose: Duration::from_secs(20),
            retry: Duration::from_millis(1000),
        }
    }

    /// The time between the end of a silent node's lease and its death.
    pub fn grace(&self) -> Duration {
        self.dead.saturating_sub(self.lease)
    }

    /// The silence after which a node's lease has definitely expired. A leader that declares one
    /// node dead includes all others that have been silent for this long. It also declares a node
    /// dead after this time if it never got a heartbeat from it. Between `lease` and `dead`.
    pub fn surely_expired(&self) -> Duration {
        self.lease + self.grace() / 2
    }

    /// Checks that the timeouts are consistent.
    ///
    /// # Errors
    /// If the times contradict each other.
    pub fn check(&self) -> Result<(), String> {
        if self.dead <= self.lease.saturating_add(self.heartbeat) {
            return Err(format!(
                "`dead` ({:?}) must be longer than `lease` and `heartbeat` together",
                self.dead
            ));
        }

        if self.lease < self.heartbeat.saturating_mul(4) {
            return Err(format!(
                "`lease` ({:?}) must be at least four times `heartbeat` ({:?})",
                self.lease, self.heartbeat
            ));
        }

        if self.heartbeat.is_zero() || self.raft_tick.is_zero() || self.election_ticks < 3 {
            return Err(
                "`heartbeat` and `raft_tick` must not be zero, and `election_ticks` at least 3"
                    .into(),
            );
        }
        Ok(())
    }
}
