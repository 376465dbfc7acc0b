//! Lets a mount outlive its daemon. Programs keep their working directories and open files.
//!
//! 1. The daemon keeps a [`MountState`](crate::MountState) of the mount in shared memory. A second
//!    process, the *descriptor keeper*, shares the mount state and the descriptor of /dev/fuse.
//! 2. After a crash, the descriptor keeper keeps the kernel's requests in a [`HeldRequests`]. A
//!    planned restart pauses the mount instead, and makes all changes durable (`handover`).
//! 3. The next daemon reads the [`InheritedMount`] of the mount from the mount state, and continues
//!    with the same mount state.
//! 4. After a stop, or if programs cannot wait any longer, the mount is *unserved*: the descriptor
//!    keeper answers with errors. The next daemon continues the mount too, but not its open files.
//! 5. If the connection has ended, a file still has a copy of the mount state. A new mount takes
//!    the losses from there ([`EndedMount`]).
//!
//! Invariant: a crash loses the changes that were not durable, but never silently.
//!
//! Excludes: the descriptor keeper's process and its socket (the daemon).

pub mod decoders;
mod ended;
pub(super) mod handover;
mod inherited;
mod unserved;
mod waiting;

pub use ended::EndedMount;
pub use inherited::InheritedMount;
pub use waiting::HeldRequests;
