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
    BlockDevice, BlockRead, BlockWrite, Completion, Kind, MirrorError, Mirrors, Newer, Origin,
    Ownership, REGION_BLOCKS, RegionFree, Space, Tag, Version, WriteGroup,
};
pub use events::{
    CopyStatus, DiskErrors, DiskStatus, MirrorEvent, MirrorStatus, ResyncProgress, ScrubReport,
};
pub use format::scrub::{ScrubOrder, ScrubRecord};
pub use format::{OpenError, format_disk};
pub use shell::config_copy;
pub use shell::devices::file::FileDevice;
pub use shell::disk::front::MoveProgress;
pub use shell::disk::reader::{DiskReader, OfflineBlock};
pub use shell::fronts::split::SplitDevice;
pub use shell::fronts::ssd::{Front, Ssd};
pub use shell::lost_news::LostNews;
pub use shell::meters;
pub use shell::mirror::backlog::Backlog;
pub use shell::mirror::growth::DiskSize;
pub use shell::mirror::health::BlockHealth;
pub use shell::mirror::probes::DiskPart;
pub use shell::mirror::{Mirror, MirrorOptions, OpenDisk, StartError};
pub use shell::repairs::cross_check::{CrossCheck, CrossCheckDamage};
