//! `daemon`: `pulsard`, the shell of a [`node::Node`]. It has the sockets, files, processes and
//! FUSE mounts.
//!
//! The modules import each other without a circle, and `tidy` checks that. From the top:
//!
//! - `life` starts and stops the parts in their order.
//! - `dispatch` answers the commands. `status_server` serves the status page, the metrics, and
//!   `pulsar status` for ordinary users.
//! - [`transfer`] sends streams and runs the replications to a second site.
//! - [`commands`] holds the parts, and does the work that needs several of them. `status` adds this
//!   machine's facts to the node's, with `fullness` and `quotas`.
//! - `programs` names the busiest programs for `pulsar top`.
//! - [`mounts`] serves the mounts and lets them outlive the daemon. [`disks`] opens the devices.
//! - [`volumes`] starts the driver for Docker and Kubernetes. `units` restarts the systemd units
//!   whose programs a loss has blocked.
//! - [`monitoring`] has the events of problems, the hooks, the alerts, the history and the charts.
//! - `crashes` notes a daemon that keeps crashing. [`memory`] watches the machine's memory.
//! - `small_files` saves the files of the state directory, also while the system disk is full,
//!   fails or hangs.
//! - [`control`] is the protocol between the commands and the daemon, with the types of its orders.
//! - [`settings`] reads and edits this node's settings.

pub mod address;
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
pub mod host;
mod life;
pub mod memory;
pub mod monitoring;
pub mod mounts;
pub mod process;
mod programs;
mod quotas;
pub mod rates;
pub mod settings;
mod small_files;
mod status;
mod status_server;
mod stuck;
mod system_disk;
mod timeouts;
pub mod transfer;
mod units;
pub mod volumes;
pub mod warnings;
mod watchdog;

pub use life::{STOP_TIME_MAX, run};
