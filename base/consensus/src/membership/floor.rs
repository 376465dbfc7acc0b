//! Keeps a cluster that an older release has stored from serving below [`Level::FLOOR`].
//!
//! Invariants:
//! - No node asks to enter below the floor, so a member's view always has at least that level.
//! - The leader admits nobody there, and declares nobody dead. So an older program that starts
//!   again finds the members and the copies as it has left them.
//!
//! Excludes: the rise, and the refusal of older programs (`node`).

use super::Membership;
use cluster::config::{Config, Level};
use cluster::time::Instant;

impl Membership {
    pub(super) fn is_below_floor(&self) -> bool {
        self.config.level < Level::FLOOR
    }

    /// No node could enter before the rise, so the leader's patience with them begins there.
    pub(super) fn note_rise(&mut self, now: Instant, old: &Config) {
        let has_risen = old.level < Level::FLOOR && !self.is_below_floor();
        if has_risen && let Some(lead) = &mut self.lead {
            lead.since = now;
            for peer in lead.peers.values_mut() {
                peer.first_heard = now;
            }
        }
    }
}
