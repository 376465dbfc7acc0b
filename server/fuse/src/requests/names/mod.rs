//! The requests about names: `lookup`, `create`, `remove`, `rename` and `readdir`.
//!
//! `publish` records each reply that gives the kernel an inode, and `kept` follows the removed
//! files that the kernel still holds. The other files mend races with other nodes, or with a kill.

mod create;
pub(crate) mod entry_reply;
pub(crate) mod follow;
mod inner_mounts;
mod kept;
mod lookup;
pub(crate) mod moved_directories;
mod name_barrier;
pub(crate) mod publish;
mod readdir;
mod remove;
mod rename;
pub(crate) mod rename_race;
mod reused;
pub(crate) mod vanished;
