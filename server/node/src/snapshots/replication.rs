//! The state of the replications to a second site. The daemon carries out their runs.

mod contacts;
pub(super) mod roles;
pub(super) mod runs;
