//! `services`: programs that outlive their machine.
//!
//! A *service* is a program or a systemd unit, with addresses. A *resource group* is a set of
//! services that one node runs at a time. That node is the group's *owner*, and holds a cluster
//! lock for it. A *supervisor* is the owner's process that runs the group's programs. It runs them
//! only while it has a *service lease*, which the owner's daemon renews.
//!
//! Each product has a folder with its command, its report and its shell:
//!
//! - [`groups`] gives each group one owner. All other products stand on it.
//! - [`programs`] runs commands, units and addresses under a supervisor.
//! - [`checkpoints`] lets a program continue on another node.
//! - `kv` runs the stores of `pulsar kv`. The crate `kv` has their hash table.
//! - [`troupes`] runs replicas of a program, and lets them vote.
//!
//! The products share the files beside these folders:
//!
//! - [`spec`] describes a service, and [`language`] reads the file of `pulsar apply`. [`admin`] and
//!   `report` pass each command and each report on to its product.
//! - `kind` tells the groups of the products apart, and a [`Reason`] explains the state of each.
//!   `unknown` keeps the keys of later versions.
//! - [`Services`] runs all products on a node, and keeps their state in two file systems (`store`,
//!   `journal`, `safety`). It reaches the supervisors through a [`Machine`]. The daemon has the
//!   real one ([`shell`]), and the simulator its own.
//! - Clients connect to the `listen_addresses` of any node, and `calls` carries their requests to
//!   the owner.

pub mod admin;
mod agent;
mod calls;
pub mod checkpoints;
mod consent;
pub mod groups;
pub mod http;
mod journal;
mod kind;
mod kv;
pub mod language;
mod listen_addresses;
mod machine;
pub mod messages;
mod name;
pub mod programs;
mod reason;
mod report;
mod safety;
mod shared;
pub mod shell;
pub mod spec;
mod store;
pub mod troupes;
mod unknown;

pub use agent::{Restarting, Services};
pub use groups::lock::has_resource_groups;
pub use listen_addresses::ListenAddress;
pub use machine::{
    Excerpt, Findings, Guarded, Holes, Link, Machine, Means, Part, Rehearsal, StrayInstance,
    Survey, Trial, UnitFault,
};
pub use name::Name;
pub use reason::Reason;
pub use report::Overview;
pub use store::{FS_NAME, is_reserved};
pub use unknown::Unknown;
