//! The supervisor's process on Linux.
//!
//! - `process` is the supervisor's main loop, and `program` runs one service in it.
//! - `cgroup`, `unit` and `addresses` are its tools, and `launch` is the last step before a
//!   program.
//! - `systemctl` talks to systemd, and `freezer` freezes a unit without holding systemd up.
//! - `rehearse` tries the steps of a start in the daemon, without their effects.
//! - `escapes` finds the processes that have left their control group, and `guard` lets no unit
//!   run without a supervisor.
//! - `descent` follows a service's processes through the kernel's records, which `forks` reads.
//! - `writers` finds the processes that work in a service's directories.
//! - `traces` finds and removes what a supervisor has left, also without a daemon.
//! - `setup` is the supervisor's argument, and `shim` and `packet_rules` prepare a shim.
//! - `wire` and `errors` also serve the shells of the other products.

pub(crate) mod addresses;
mod announce;
pub(crate) mod cgroup;
mod descent;
pub(crate) mod errors;
mod escapes;
mod forks;
mod freezer;
pub(crate) mod guard;
pub(crate) mod launch;
pub(crate) mod log;
mod netlink;
pub(crate) mod packet_rules;
pub(crate) mod process;
pub(crate) mod program;
pub(crate) mod rehearse;
pub(crate) mod setup;
pub(crate) mod shim;
pub(crate) mod systemctl;
pub(crate) mod traces;
pub(crate) mod unit;
pub(crate) mod wire;
pub(crate) mod writers;
