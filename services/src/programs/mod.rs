//! The services of `pulsar ha`: commands, systemd units and addresses.
//!
//! The core [`keeper`] starts, checks and stops them, and `shell` is the process that runs this core.

pub(crate) mod command;
pub mod keeper;
mod logs;
mod report;
pub(crate) mod shell;
