//! The services of `pulsar ha`: commands, systemd units and addresses.
//!
//! The core [`keeper`] starts, checks and stops them, and `shell` is the process that runs this core. `fence` refuses what a
//! keeper could not stop.

pub(crate) mod command;
pub(crate) mod fence;
pub mod keeper;
mod logs;
mod report;
pub(crate) mod shell;
