//! Lets a mount outlive its daemon. Programs keep their working directories and open files.
//!
//! 1. The daemon keeps a [`MountState`] of the mount in shared memory. A second process, the
//!    *descriptor keeper*, shares the mount state and the descriptor of /dev/fuse.
//! 2. After a crash, the descriptor keeper keeps the kernel's requests in a [`HeldRequests`]. A
//!    planned restart pauses the mount instead, and makes all changes durable (`handover`).
//! 3. The next daemon reads the [`InheritedMount`] of the mount from the mount state, and continues
//!    with the same mount state.
//!
//! Invariant: a crash loses the changes that were not durable, but never silently.
//!
//! Excludes: the descriptor keeper's process and its socket (the daemon).

pub(super) mod handover;
mod inherited;
pub(super) mod mount_state;
mod old_tables;
mod slots;
mod waiting;

pub use inherited::InheritedMount;
pub use mount_state::MountState;
pub use old_tables::OldTables;
pub use waiting::HeldRequests;
