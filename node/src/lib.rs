//! `node`: composes the layers into a node, and holds their upkeep. It uses no socket, file, thread
//! or FUSE.
//!
//! The daemon and the simulator start the same [`Node`], each from its own [`Parts`].
//!
//! - The modules at this level hold the node's state: its disks, file systems, stalls and losses.
//! - [`admin`] carries out the commands of an administrator.
//! - [`upkeep`] checks, repairs, scrubs, sweeps and trims.
//! - [`report`] has the reports, as pure functions of the configuration and of a few facts.

mod absence_peers;
pub mod admin;
mod caches;
mod clocks;
mod collector;
mod contacts;
mod disks;
mod facts;
mod features;
mod filesystems;
mod healing;
mod history;
mod host;
mod load;
mod locks;
mod loss_record;
pub mod losses;
mod lost_blocks;
mod node;
mod notice;
mod outlook;
mod peers;
pub mod planted;
mod programs;
pub mod questions;
mod quotas;
mod roles;
mod runs;
mod saves;
mod shutdown;
mod snapshots;
mod stalls;
mod start;
mod tenancies;
pub mod testing;
pub mod upgrade;
pub mod upkeep;
mod waits;

pub use caches::{CACHE_BYTES_MIN, Memory};
pub use collector::Collector;
pub use disks::Device;
pub use disks::idle::ProbeIntervals;
pub use healing::{Backing, Replacing, SparseFile};
pub use history::{HistoryLog, LoggedEntry};
pub use host::Host;
pub use load::{ClusterMount, LoadCounters};
pub use loss_record::RECORD_FILE;
pub use node::{Answers, Deciders, Node, in_full};
pub use notice::Notice;
pub use peers::{ProgramsAnswerer, ServicesAnswerer};
pub use quotas::Accounts;
pub use runs::{OwnRun, Pulse, RunFacts};
pub use saves::Save;
pub use shutdown::Written;
pub use snapshots::holds::SnapshotHold;
pub use snapshots::restores::RestoreGuard;
pub use snapshots::scopes::PreparedScope;
pub use snapshots::users::UserSearch;
pub use start::{Between, Parts, Upkeep, cache_of, tags_beside};
