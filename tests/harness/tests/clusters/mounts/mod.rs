//! Mounts and their open files, while the daemon restarts, crashes or stops.

mod borders;
mod crashes;
mod fd_keepers;
mod further_mounts;
pub(crate) mod handover;
pub(crate) mod mounting;
mod restarts;
mod shutdowns;
pub(crate) mod stops;
