//! The services of `pulsar ha`: commands, systemd units and addresses.
//!
//! The core [`supervisor`] starts, checks and stops them, and `shell` is the process that runs this
//! core. `fence` and `outsiders` report what a supervisor could not stop.

pub(crate) mod command;
mod fence;
mod logs;
mod outsiders;
mod report;
pub(crate) mod shell;
pub mod supervisor;
