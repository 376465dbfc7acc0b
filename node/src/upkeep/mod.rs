//! The work that keeps a cluster in order: plans, checks, repairs, scrubs, sweeps and trims.

mod cross_checks;
pub(crate) mod damage;
mod fsck;
mod hurt;
mod lapses;
mod plans;
mod repaired_files;
mod reverts;
pub(crate) mod scrub;
mod snapshots;
pub(crate) mod sweep;
mod trim;
