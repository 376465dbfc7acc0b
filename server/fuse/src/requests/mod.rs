//! Answers the requests of one mount. `fs::ops` decides what an operation does. The handlers add
//! the steps that the kernel's cache and the loss guard need.
//!
//! `serve::route` passes each request to the method of `handler::Fuse` that has its name:
//!
//! | place | requests |
//! |---|---|
//! | `names/` | LOOKUP, READLINK, CREATE, MKDIR, LINK, UNLINK, RMDIR, RENAME, READDIR |
//! | `attributes/` | GETATTR, SETATTR, extended attributes and ACLs, IOCTL, STATFS |
//! | `data/` | OPEN, READ, WRITE, FALLOCATE, COPY_FILE_RANGE, FSYNC, FLUSH, RELEASE |
//! | `locks/` | GETLK, SETLK, `flock` |
//! | `sharing/` | the questions between nodes that have one file open |
//! | `gates/` | the GETXATTR and the SETATTR around the writes through the page cache |
//! | `past/` | the reads of snapshots |
//! | `threads/` | INTERRUPT. It also decides on which thread each request runs. |
//! | `init`, `unmount` | INIT, DESTROY |
//!
//! All of them share the state in `context`. `upcalls` takes the news from the disk. `border`
//! confines the mount of a file server to its shares.
//!
//! Invariants:
//! - Handles opened for writing bypass the page cache, except for those behind a gate. The kernel
//!   never owns a size, a time or unwritten data, except for pages written through a shared
//!   mapping.
//! - Before the daemon sends a reply, `KernelCache` records everything that the reply lets the
//!   kernel cache, so that this can be invalidated.

#![allow(
    clippy::too_many_arguments,
    reason = "a handler has the signature that `fuser` gives its request"
)]

pub(crate) mod attributes;
pub(crate) mod border;
pub(crate) mod context;
pub(crate) mod counting;
pub(crate) mod data;
mod events;
pub(crate) mod gates;
pub(crate) mod handler;
pub(crate) mod hidden_root;
mod init;
pub(crate) mod locks;
mod metadata;
pub(crate) mod names;
pub(crate) mod past;
mod privileges;
mod reverts;
pub(crate) mod sharing;
pub(crate) mod stops;
mod threads;
pub(crate) mod translate;
pub(crate) mod tripwire;
mod unmount;
pub(crate) mod upcalls;
