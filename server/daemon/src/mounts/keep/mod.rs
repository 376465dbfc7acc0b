//! Keeps the kernel's connections alive from one daemon to the next, through a `restart`, a `crash`
//! or a `stop`.
//!
//! Excludes: mounts whose connection has ended (`restore`).

pub(super) mod covers;
pub(super) mod crash;
pub(crate) mod descriptors;
pub mod fd_keeper;
pub(crate) mod holds;
pub mod killed;
mod locks;
pub mod loss_notes;
pub mod restart;
pub mod state_files;
pub(super) mod stop;
