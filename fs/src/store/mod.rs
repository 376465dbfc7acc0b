//! The structures on the disk, and the transaction that changes them.

pub(crate) mod archive;
pub mod btree;
pub(crate) mod call;
pub(crate) mod change;
pub(crate) mod continuity;
pub mod directory;
pub mod extent;
pub mod format;
pub mod inode;
mod keep;
pub mod parents;
pub mod receivers;
pub(crate) mod shares;
pub(crate) mod sweep;
pub mod transaction;
pub(crate) mod xattr_records;
