//! `services`: programs that outlive their machine.
//!
//! A *service* is a program or a systemd unit, with addresses. A *resource group* is a set of
//! services that one node runs at a time. That node is the group's *owner*, and holds a cluster
//! lock for it. A *supervisor* is the owner's process that runs the group's programs. It runs them
//! only while it has a *service lease*, which the owner's daemon renews.
//!
//! Each module imports only from the rows below its own, and `tidy` checks that. A method that a
//! module adds to [`Services`] or to `World` belongs to that module's row.
//!
//! | layer | job |
//! |---|---|
//! | `shell` | the real [`Machine`]: it joins the shells of the products |
//! | `agent` | follows the state, takes the groups that fall to this node, and ends them |
//! | `admin`, `shared` | passes each command on; keeps values of the layers above |
//! | `report`, `owner` | collects the products' reports; runs one term of a group under its lock |
//! | `kv`, `troupes` | the stores of `pulsar kv`; replicas of a program that vote |
//! | `checkpoints`, `shares` | lets a program continue on another node; runs a file server |
//! | `programs` | runs commands, units and addresses under a supervisor |
//! | `changes`, `builtin` | changes the catalog for a command; runs a group within the daemon |
//! | `base` | [`Services`] reads the state, and publishes what this node's machine can run |
//! | `world` | that state, and what follows from it: who may run a group, and who should |
//! | `machine`, `handover` | the trait [`Machine`]; keeps two owners of a group apart in time |
//! | `calls`, `journal` | carries a client's requests to the owner; the log of a group |
//! | `store`, `lock`, `messages` | the file systems; the locks; what helper processes say |
//! | `catalog` | all that the administrator wants |
//! | `language` | reads and writes the file of `pulsar apply` |
//! | `spec` | describes one service |
//! | `name`, `reason` | names a service; explains its state |
//! | `unknown`, `http` | keeps the keys of later versions; reads requests of HTTP |
//!
//! The *products* are `programs`, `checkpoints`, `shares`, `kv` and `troupes`. Each has a folder
//! with its commands, its report and its shell. The crate `kv` has the hash table of the stores.

pub mod admin;
mod agent;
mod base;
mod builtin;
mod calls;
mod catalog;
mod changes;
mod checkpoints;
pub mod handover;
pub mod http;
mod journal;
mod kv;
pub mod language;
mod lock;
mod machine;
pub mod messages;
mod name;
mod owner;
pub mod programs;
mod reason;
mod report;
mod shared;
mod shares;
pub mod shell;
pub mod spec;
mod store;
pub mod troupes;
mod unknown;
mod world;

pub use agent::Restarting;
pub use base::Services;
pub use catalog::listen_address::ListenAddress;
pub use lock::has_resource_groups;
pub use machine::{
    ClientServer, Connection, Excerpt, FileServer, Findings, Guarded, Holes, Link, Machine, Means,
    Part, Rehearsal, StrayInstance, Survey, Trial, UnitFault,
};
pub use name::Name;
pub use reason::Reason;
pub use report::Overview;
pub use store::{FS_NAME, is_internal, is_reserved};
pub use unknown::Unknown;
