//! Work on a whole file system: the collector, the check, the repair, the compaction, and the
//! readers of stopped disks.

pub mod check;
pub mod compact;
pub mod dump;
pub mod frozen;
pub mod gc;
mod remains;
pub mod repair;
