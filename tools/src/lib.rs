//! `tools`: the programs that people use, and the composition of the layers into a node.
//!
//! - `daemon`: `pulsard`. [`daemon::node::Node`] composes the layers from parts, so that the simulator can start the very
//!   same composition without sockets, disks or FUSE.
//! - `control`: how commands talk to the daemon of their machine (a unix socket, lines of JSON, passed descriptors).
//! - `status`, `events`: the daemon's reports on the cluster, which are pure functions of the view.
//! - `offline`: commands that work on the disks of a stopped or lost cluster, without a daemon.
//! - `cli`: the commands. `dev`: a whole cluster on one machine.
//!
//! This crate contains no logic of the layers.

/// Prints a line, and ignores a closed pipe.
macro_rules! say {
    () => {
        say!("")
    };
    ($($line:tt)+) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stdout(), format_args!("{}\n", format_args!($($line)+)));
    }};
}

pub mod address;
pub mod cli;
pub mod control;
pub mod daemon;
pub mod decoders;
pub mod dev;
pub mod events;
pub mod failure;
pub mod locks;
pub mod losses;
pub mod mount;
pub mod offline;
mod rates;
mod repair;
mod seats;
pub mod settings;
pub mod size;
pub mod status;

pub use failure::{Failure, Outcome};
/// The daemon's allocator. One thread allocates blocks and another frees them, among millions of small, long-lived objects. That
/// fragments the C library's heap badly: with a million files it takes twice the memory.
pub use mimalloc::MiMalloc as Allocator;
