//! `fs`: an almost ordinary file system over the shared logical disk.
//!
//! File operations are sequential `async fn`s over [`sld::Disk`]. Each one takes tokens, reads blocks, assembles an
//! operation and commits it. There is no journal: the order of block writes makes every change of names atomic across
//! crashes (`directory`, `ops`). This layer never talks to another node.

pub mod acl;
pub mod btree;
pub mod check;
pub mod directory;
pub mod dump;
pub mod error;
pub mod extent;
pub mod format;
pub mod frozen;
pub mod gc;
pub mod inode;
pub mod ops;
pub mod parents;
pub mod repair;
pub mod shell;
mod sweep;
pub mod testing;
pub mod transaction;

pub use error::{FsError, Result};
pub use format::{ExtentRecord, Superblock, Time};
pub use inode::{Attributes, Body, FileKind, Ino, Inode, Parent};
pub use ops::{
    AccessPolicy, AccessTimes, Caller, Clock, DirEntry, FileSystem, FormatParams, NewNode, OnRemoval, OpenFlags, RenameFlags,
    SetAttributes, SetTime, StatFs,
};
pub use shell::meters;
pub use transaction::{Source, Transaction};
