//! Cluster-wide byte-range locks (`fcntl`, `flock`).
//!
//! Locks of `fcntl` and of `flock` never conflict with each other: a file can be locked in two
//! separate spaces ([`LockTarget`]).
//!
//! Each object's locks are kept by its master, which is also the master of its token. A node
//! remembers what its own processes hold, and re-asserts that when an epoch begins. So locks
//! survive every change except the death of their node. A node that is declared dead parks its
//! locks. When it returns, it takes again those that no other node has had.
//!
//! A master lends a target to a node that is its only user, and recalls it for the next request of
//! another node.

pub mod client;
pub mod deferred;
pub mod difference;
pub mod master;
pub mod message;
pub mod table;

pub use client::{LockClient, LockOutput};
pub use deferred::Deferred;
pub use difference::Difference;
pub use master::LockMaster;
pub use message::{
    Chase, Loan, LockAnswer, LockMessage, LockOwner, LockRequest, LockSpace, LockTarget, Wait,
};
pub use table::{HeldLock, LockKind, LockRange, LockTable};
