//! The services of `pulsar ha`: commands, systemd units and addresses.
//!
//! The core [`supervisor`] starts, checks and stops them, and `shell` is the process that runs this
//! core. `fence` refuses what a supervisor could not stop, and `strays` finds the
//! units that run without one.

pub(crate) mod command;
pub(crate) mod fence;
mod logs;
mod outsiders;
mod report;
pub(crate) mod shell;
pub(crate) mod strays;
pub mod supervisor;
