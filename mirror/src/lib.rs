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
mod bitmap;
mod client;
mod completions;
mod contents;
mod debt;
mod digests;
mod events;
mod forecast;
pub mod format;
mod governor;
pub mod halves;
mod log;
mod message;
mod positions;
mod probation;
mod replica;
mod salt;
mod scrub;
mod segments;
mod shell;
mod speed;
mod summary;
pub mod testing;
#[cfg(test)]
mod tests;
mod window;

pub use api::{
    BlockDevice, BlockRead, BlockWrite, Completion, Kind, MirrorError, Mirrors, Newer, Origin,
    Ownership, REGION_BLOCKS, RegionFree, Space, Tag, Version, WriteGroup,
};
pub use events::{
    CopyStatus, DiskErrors, DiskStatus, MirrorEvent, MirrorStatus, ResyncProgress, ScrubReport,
};
pub use format::{OpenError, format_disk};
pub use scrub::{ScrubOrder, ScrubRecord};
pub use shell::backlog::Backlog;
pub use shell::config_copy;
pub use shell::device::FileDevice;
pub use shell::disk::front::MoveProgress;
pub use shell::growth::DiskSize;
pub use shell::meters;
pub use shell::mirror::{Mirror, MirrorOptions, OpenDisk, StartError};
pub use shell::reader::{DiskReader, OfflineBlock};
pub use shell::split::SplitDevice;
pub use shell::ssd::{Front, Ssd};
