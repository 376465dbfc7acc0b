//! The blocks that a node has in memory: cached, waiting for their write, or leased to be
//! allocated.

pub mod allocator;
pub mod cache;
pub mod packed;
pub mod recalls;
pub mod scatter;
pub mod search;
pub mod slabs;
pub mod vetting;
pub mod writeback;
pub mod young;
