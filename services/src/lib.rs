//! `services`: programs that outlive their machine.
//!
//! A *service* is a program or a systemd unit, with addresses. A *seat* is a group of services that one node runs at a time. That
//! node is the seat's *owner*, and holds a cluster lock for it. A *keeper* is the owner's process that runs the seat's programs.
//! It runs them only while it has a *permit*, which the owner's daemon renews.
//!
//! - The cores: [`spec`] and `catalog` say what the administrator wants. `place` chooses the owners. [`handover`] keeps two
//!   owners apart, and [`keeper`] starts, checks and stops the programs.
//! - [`Services`] runs the cores on a node, and keeps their state in a file system (`store`). It reaches the keepers through a
//!   [`Machine`]. The daemon has the real one ([`shell`]), and the simulator its own.
//! - The partitions of `stores` are seats that run in the daemon (`resident`). They keep a `journal`, and get `calls` from the
//!   clients at each node's `doors`.
//! - A [`cell`] runs a program that can be checkpointed. Its `companion` in the daemon stores the `checkpoints`.
//! - A [`troupe`] has a leader that runs in the daemon, and members that run in cells.
//! - [`admin`] carries out the commands, and [`language`] reads the file of `pulsar apply`.

pub mod admin;
mod agent;
mod calls;
mod catalog;
pub mod cell;
mod checkpoints;
mod companion;
mod doors;
pub mod handover;
mod journal;
pub mod keeper;
pub mod language;
mod lock;
mod machine;
pub mod messages;
mod name;
mod place;
mod report;
mod resident;
mod seat;
pub mod shell;
pub mod spec;
mod store;
mod stores;
pub mod troupe;
mod world;

pub use agent::{Restarting, Services};
pub use doors::Door;
pub use lock::has_seats;
pub use machine::{Excerpt, Link, Machine, Means, Part, Survey, Trial, UnitFault};
pub use name::Name;
pub use report::Overview;
pub use store::FS_NAME;
