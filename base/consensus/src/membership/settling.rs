//! Ends a change to a shorter timing, once no long lease is left.
//!
//! The leader counts from the moment at which it sees that all nodes have adopted the epoch. No
//! member then issues a long service lease any more. An earlier leader may still grant long leases,
//! but they count from before this leader's election.
//!
//! Invariant: each new leader counts from zero. So a crash only makes the wait longer.

use super::{Membership, Output};
use cluster::config::{Command, PoolCommand, TimingCommand};
use cluster::node::Layer;
use cluster::time::Instant;

impl Membership {
    pub(super) fn settle(&mut self, now: Instant, out: &mut Vec<Output>) {
        let Some(change) = &self.config.timing_change else {
            return;
        };
        if change.timeouts.is_settled() || !self.raft.ready || self.recovered() < Layer::Cluster {
            return;
        }
        let Some(lead) = &mut self.lead else { return };

        match &mut lead.settling {
            Some((epoch, due)) if *epoch == change.epoch => {
                if now >= *due {
                    *due = now + self.timing.retry;
                    let settle = PoolCommand::Timings(TimingCommand::Settle(change.epoch));
                    out.push(Output::Propose(Command::Pool(settle)));
                }
            }
            _ => lead.settling = Some((change.epoch, now + change.timeouts.settling_time())),
        }
    }
}
