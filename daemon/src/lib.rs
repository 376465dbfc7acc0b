//! `daemon`: `pulsard`, the shell of a [`node::Node`]. It has the sockets, files, processes and
//! FUSE mounts.
//!
//! - `life` starts and stops the parts in their order.
//! - [`control`] carries the commands of this machine to the daemon, and `commands` handles them.
//! - [`disks`] opens the devices, and [`mounts`] serves the mounts and lets them outlive the
//!   daemon.
//! - `monitor` serves the status page and the metrics.
//! - [`volumes`] keeps the driver for Docker and Kubernetes running.
//! - `units` restarts the systemd units whose programs a loss has blocked.

pub mod address;
pub mod clones;
pub mod commands;
mod connection_limit;
pub mod control;
pub mod decoders;
pub mod disks;
mod dispatch;
mod hardware;
mod hooks;
pub mod host;
mod life;
mod monitor;
pub mod mounts;
pub mod process;
mod quotas;
pub mod rates;
pub mod settings;
mod status;
mod timeouts;
pub mod transfer;
mod units;
pub mod volumes;
pub mod warnings;
mod watchdog;

pub use life::{STOP_TIME_MAX, run};
