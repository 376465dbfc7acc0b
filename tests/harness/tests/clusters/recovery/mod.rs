//! The ways back after a loss: checks, repairs, rescues, and machines that return from backups.

pub(crate) mod cold_starts;
pub(crate) mod collector;
mod hurt_files;
pub(crate) mod images;
mod leaving;
pub(crate) mod pointers;
mod reinstalls;
mod repairs;
pub(crate) mod rescue_load;
mod rescues;
mod restored;
mod revert_caches;
mod revert_costs;
mod revert_snapshots;
pub(crate) mod rollbacks;
mod salvage;
