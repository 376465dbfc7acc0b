//! `fs`: an almost ordinary file system over the shared logical disk.
//!
//! File operations are sequential `async fn`s over [`sld::Disk`]. Each one takes tokens, reads
//! blocks, assembles an operation and commits it. There is no journal: the order of block writes
//! makes every change of names atomic across crashes (`store::directory`, `ops`). This layer never
//! talks to another node.
//!
//! Each folder imports only those before it: `store` has the structures on the disk and the commit,
//! `ops` the file operations, and `upkeep` the check, the repair and the collector. `snapshot`,
//! `quota`, `transfer`, `restore` and `feed` build on them.
//!
//! `transfer::receive` writes a stream into any directory, so it alone makes system calls.

pub mod acl;
mod charges;
pub mod error;
pub mod feed;
pub mod meters;
pub mod ops;
mod planted;
pub mod quota;
pub mod restore;
pub mod snapshot;
pub mod store;
pub mod testing;
pub mod transfer;
pub mod upkeep;

pub use error::{FsError, Result};
pub use ops::{
    AccessPolicy, AccessTimes, Caller, Clock, DirEntry, FileSystem, FormatParams, NewNode,
    OnRemoval, OpenFlags, RenameFlags, SetAttributes, SetTime, StatFs,
};
pub use store::call::{Author, Call, Kernel, MountId, ProgramId};
pub use store::format::{ExtentRecord, Superblock, Time};
pub use store::inode::{Attributes, Body, FileKind, Ino, Inode, Parent};
pub use store::transaction::{Source, Transaction};
