//! Lets a mount outlive its daemon. Programs keep their working directories and open files.
//!
//! 1. The daemon keeps a [`Ledger`] of the mount in shared memory. A second process, the *holder*, shares the ledger and the
//!    descriptor of /dev/fuse.
//! 2. After a crash, the holder keeps the kernel's requests in a [`WaitingRoom`]. A planned restart pauses the mount instead, and
//!    makes all changes durable (`handover`).
//! 3. The next daemon reads the [`Remains`] of the mount from the ledger, and continues with the same ledger.
//!
//! Invariant: a crash loses the changes that were not durable, but never silently.
//!
//! Excludes: the holder's process and its socket (the daemon).

pub(super) mod handover;
pub(super) mod ledger;
mod old_tables;
mod remains;
mod slots;
mod waiting;

pub use ledger::Ledger;
pub use old_tables::OldTables;
pub use remains::Remains;
pub use waiting::WaitingRoom;
