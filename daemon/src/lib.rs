//! `daemon`: `pulsard`, the shell of a [`node::Node`]. It has the sockets, files, processes and
//! FUSE mounts.
//!
//! The modules import each other without a circle. From the top:
//!
//! - `life` starts and stops the parts in their order.
//! - `dispatch` answers the commands, and `monitor` serves the status page and the metrics.
//! - [`transfer`] sends streams and runs the replications.
//! - [`commands`] holds the parts, and does the work that needs several of them.
//! - `programs` names the busiest programs for `pulsar top`.
//! - [`mounts`] serves the mounts and lets them outlive the daemon. [`disks`] opens the devices.
//! - [`volumes`] starts the driver for Docker and Kubernetes. `units` restarts the systemd units
//!   whose programs a loss has blocked.
//! - [`history`] records the commands and the problems. `charts` samples the load and the space.
//! - `problem_events` turns problems into events, `alerts` sends them, and `hooks` runs programs.
//!   `crashes` notes a daemon that keeps crashing.
//! - `small_files` saves the files of the state directory.
//! - [`control`] is the protocol between the commands and the daemon, with the types of its orders.
//! - [`settings`] reads and edits this node's settings.

pub mod address;
mod alerts;
mod charts;
pub mod clones;
mod cold_start;
pub mod commands;
mod connection_limit;
pub mod control;
mod crashes;
pub mod decoders;
pub mod disks;
mod dispatch;
mod fullness;
mod hardware;
pub mod history;
mod hooks;
pub mod host;
mod life;
pub mod memory;
mod monitor;
pub mod mounts;
mod problem_events;
pub mod process;
mod programs;
mod quotas;
pub mod rates;
pub mod settings;
mod small_files;
mod status;
mod stuck;
mod system_disk;
mod timeouts;
pub mod transfer;
mod units;
pub mod volumes;
pub mod warnings;
mod watchdog;

pub use life::{STOP_TIME_MAX, run};
