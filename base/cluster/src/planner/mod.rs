//! The planner: it chooses the place of every copy. It is a pure function of the configuration, and
//! runs outside the log. So a better planner needs no new level.
//!
//! The leader asks [`next_change`] for the next steps. The order is:
//!
//! 1. Drop the copies that a mirror no longer needs (`keep`), and find places for the regions
//!    that a takeover has brought back (`widen`).
//! 2. Heal: create missing copies. Then drain: replace the copies on disks that do not stay
//!    (`heal`).
//! 3. Move other copies to make space for those (`make_space`).
//! 4. Move copies that share a failure domain (`heal`).
//! 5. Move copies into the class that their file system has chosen (`classes`).
//! 6. Even out the nodes, and then the disks of each node (`balance`).
//!
//! Only the leader's clocks know that a copy is overdue, so it asks [`stand_ins()`] separately. A
//! node that needs space plans its own growth (`grow`, `refill`), and reclaims stand-ins
//! (`reclaim`).
//!
//! `Draft::place` chooses the place of a copy, and `Draft::lay_out` the places of a new mirror.
//!
//! Invariants:
//! - A move records its source and its target, so its second step decides nothing.
//! - Each move heals, makes space for a heal, adds a domain, returns a copy to its class, or
//!   narrows a gap. So an idle cluster stops changing.
//!
//! Excludes: the safety of each step (`config::steps`).

mod absent;
mod balance;
mod blanks;
mod classes;
mod draft;
mod foresight;
mod grow;
mod heal;
mod keep;
mod make_space;
mod reclaim;
mod refill;
mod space;
mod spare;
mod stand_ins;
mod trim;
mod widen;

pub use blanks::accepted_loss;
pub use foresight::{Healing, Preview, balanced, healing, mended, preview};
pub use grow::{NewFs, creation, enlargement, growth};
pub use reclaim::{reclaim, reclaim_ahead, reclaim_on};
pub use stand_ins::{HealingObstacle, StandInPlan, Storage, stand_ins};

use crate::config::{Command, Config};
use draft::Draft;

/// The next change of the copies; `None` if all is as good as it can get for now.
pub fn next_change(config: &Config) -> Option<Command> {
    next_repair(config).or_else(|| {
        let mut draft = Draft::of(config);
        draft.balance();
        draft.command()
    })
}

/// The repairs that can go on while all needless copies must stay.
pub fn repair_without_drops(config: &Config) -> Option<Command> {
    let mut draft = Draft::of(config);
    draft.add_copies();
    draft.command()
}

/// Like [`next_change`], without the balancing.
fn next_repair(config: &Config) -> Option<Command> {
    let mut draft = Draft::of(config);
    draft.repair();
    draft.command()
}

#[cfg(test)]
mod tests;
