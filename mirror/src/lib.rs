//! `mirror`: keeps N copies of every block on N nodes, with a small log per disk.
//!
//! A mirror is an array of 4 KiB blocks with one copy on each of its members (areas of disks on
//! different nodes). The node that holds a block's write token sends each write to all in-sync
//! members itself. A write is acknowledged once it is durable on every one of them. Each disk keeps
//! a small circular log with group commit, and a tag per block.
//!
//! This layer never interprets a block's contents, and never decides who may write: it fences by
//! epoch only.
//!
//! [`Mirror`] is one node's part, and [`Mirrors`] is the interface for the layer above.
//!
//! - `format/` has all that a disk stores: the label, the log, the tags, the summary of changes,
//!   and the layout of a disk whose *front*, the log and the tables, lies on an SSD.
//! - `client/` is the core that sends groups, and `message` has what it exchanges with the servers.
//! - `server/` has the core of one disk, and the governor that shares the disk between programs and
//!   background work.
//! - `devices/` judges a device: its speed, its bad sectors, and when it may return.
//! - `repairs/` judges the copies of a block, and finds a disk that was rolled back.
//! - `shell/` runs these cores, in folders of the same names. Its header draws its layers.
//! - `testing/` has the doubles for the tests of this layer and of those above.

pub mod api;
mod client;
mod contents;
mod devices;
mod events;
pub mod format;
mod message;
mod repairs;
mod server;
mod shell;
pub mod testing;
#[cfg(test)]
mod tests;

pub use api::{
    BlockDevice, BlockRead, BlockWrite, Completion, EmptyRegions, Kind, MirrorError, Mirrors,
    Newer, Origin, Ownership, REGION_BLOCKS, RegionFree, Space, Tag, Version, WriteGroup,
};
pub use events::{
    CopyStatus, DiskErrors, DiskStatus, MirrorEvent, MirrorStatus, ResyncProgress, ScrubReport,
};
pub use format::scrub::{ScrubOrder, ScrubRecord};
pub use format::{OpenError, format_disk};
pub use server::disk_core::MapBug;
pub use shell::client::backlog::Backlog;
pub use shell::config_copy;
pub use shell::devices::file::FileDevice;
pub use shell::devices::fronts::split::SplitDevice;
pub use shell::devices::fronts::ssd::{Front, Ssd};
pub use shell::disk::front::MoveProgress;
pub use shell::disk::reader::{DiskReader, OfflineBlock};
pub use shell::meters;
pub use shell::mirror::health::BlockHealth;
pub use shell::mirror::probes::DiskPart;
pub use shell::mirror::{Mirror, MirrorOptions, OpenDisk, StartError};
pub use shell::repairs::cross_check::{CrossCheck, CrossCheckDamage};
pub use shell::server::growth::DiskSize;
pub use shell::server::lost_news::LostNews;
