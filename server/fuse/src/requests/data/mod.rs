//! The requests about open files: `open`, `read`, `write`, `fallocate`, `copy`, `fsync` and
//! `close`.
//!
//! Each change of data passes `change`. `direct_writes` and `mmap` keep the kernel's pages in step,
//! and `lost_files` reports lost data.

mod change;
mod close;
mod copy;
pub(crate) mod direct_writes;
mod fallocate;
pub(crate) mod file_ends;
mod fsync;
mod lost_files;
mod mmap;
mod open;
mod read;
mod sync_command;
mod write;
