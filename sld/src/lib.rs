//! `sld`: the shared logical disk, one array of 4 KiB blocks that all nodes see coherently.
//!
//! It adds to `mirror`: tokens (leases on objects, with masters spread over the members), a
//! coherent block cache, ordered write-behind, and allocation by leased regions. It knows objects
//! and blocks, not what an inode is.
//!
//! - `tokens/` has the holder and the master, and `locks/` the cluster-wide file locks.
//! - `blocks/` has the cache, the write-behind and the allocator.
//! - `absence/` remembers what a node has used, so that an absent one can keep its changes.
//! - `feed/` carries records of changes to all mounts.
//! - `shell/` joins these cores behind the trait [`Disk`].

pub mod absence;
pub mod api;
pub mod blocks;
pub mod calls;
pub mod feed;
pub mod locks;
#[doc(hidden)]
pub mod planted;
pub mod shell;
pub mod testing;
pub mod tokens;

pub use absence::{Grant, Granted};
pub use api::{
    After, Block, CommitMark, Content, Disk, DiskError, EarlyData, EarlyLockout, Extent,
    FlushTarget, InWindow, LossReports, Mode, Need, NodeSet, ObjectId, Operation, PendingRead,
    Purpose, RUN_MAX, RUN_MIN, ReserveLeft, StoredBlocks, TokenPin, TokenSet, Upcalls, Usage, Use,
    Want, Write, WriteClass, WriteId, ZEROS, each_dated_tag, each_tag, in_disk_order,
};
pub use mirror::{BlockRead, Kind, Newer, Tag, Version};
pub use shell::meters;
pub use shell::{
    AbsencePeers, Answerer, Claim, Feed, Feeds, FileUse, Follower, Forfeit, Heed, LockUse, Locks,
    LostLocks, Notices, Options, PolledLock, Polling, Promise, PulsarDisk, Question, Recall,
    RegionPromise, ReleaseError, Return, SavedLocks, Sld, Status, Storer, Vacancy,
};
