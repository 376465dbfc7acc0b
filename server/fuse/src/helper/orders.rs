//! The messages between a daemon and `pulsar-helper`. Each order gets one answer.
//!
//! An order comes with a descriptor of the mount's connection. The process keeps none, because that
//! would keep the connection alive without a daemon.

use super::look_up::LookUp;
use super::tripwire::TripwireStep;
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};
use sld::locks::LockKind;
use std::io;
use std::os::unix::net::UnixStream;

/// No message is longer.
pub(super) const MESSAGE_BYTES_MAX: usize = 512;

/// The process opens with these flags, which make no sense together.
pub(super) const OPEN_FLAGS: OFlag = OFlag::O_APPEND
    .union(OFlag::O_DSYNC)
    .union(OFlag::O_NONBLOCK)
    .union(OFlag::O_NOATIME);

/// An inode as the kernel knows it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Inode {
    pub(crate) node: u64,
    pub(crate) generation: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Order {
    /// The major and the minor number of the mount.
    pub(super) device: Option<(u32, u32)>,
    pub(super) inode: Inode,
    pub(super) action: Action,
}

/// The process can be older than its daemon, so a new variant goes to the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Action {
    LookUp(LookUp),
    WriteBack,
    Tripwire(TripwireStep),
    Proxy(Option<LockKind>),
    CloseGate,
    RequireClean,
}

/// An error is an `errno`.
pub(super) type Answer = Result<(), i32>;

/// An abstract socket has no permissions, so each side checks the other.
pub(super) fn require_own_user(stream: &UnixStream) -> io::Result<()> {
    if linux::socket::Peer::of(stream)?.uid == nix::unistd::geteuid().as_raw() {
        Ok(())
    } else {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}
