//! Starts a session on a connection that another process has served.
//!
//! The kernel sends `INIT` only once, but `fuser` begins every session with it. So `fuser` gets a copy from a socket, and the
//! real descriptor then takes the socket's number.

use super::invalidate::Device;
use fuser::{Config, Filesystem, InitFlags, KernelConfig, Session, SessionACL};
use nix::errno::Errno;
use nix::libc;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;

const FUSE_INIT: u32 = 26;

/// The version and the features from the kernel's `INIT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(crate) version: (u32, u32),
    pub(crate) flags: u64,
    /// False if a daemon up to 0.2.0 has answered `INIT`. It has asked for fewer features, and has switched INTERRUPT off.
    #[serde(skip)]
    pub(crate) is_recent: bool,
}

/// The notifications that the kernel knows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Abilities {
    /// It can let a name expire without dropping it.
    pub(crate) expires: bool,
    /// It can forget an unused inode without taking a lock.
    pub(crate) prunes: bool,
}

impl Greeting {
    pub(crate) fn of(config: &KernelConfig) -> Greeting {
        let version = config.kernel_abi();
        let flags = (config.capabilities() | InitFlags::FUSE_INIT_EXT).bits();
        Greeting { version: (version.0, version.1), flags, is_recent: true }
    }

    pub(crate) fn abilities(self, device: &Device) -> Abilities {
        Abilities { expires: self.flags & InitFlags::FUSE_HAS_EXPIRE_ONLY.bits() != 0, prunes: device.can_prune() }
    }

    /// Whether the kernel can send requests a second time, as Linux can since 6.9.
    pub(crate) fn can_resend(self) -> bool {
        self.flags & InitFlags::FUSE_HAS_RESEND.bits() != 0
    }

    /// A `fuse_in_header` of 10 words, and a `fuse_init_in` of 16.
    fn encode(self) -> Vec<u8> {
        let mut words = [0; 26];
        words[..2].copy_from_slice(&[26 * 4, FUSE_INIT]);
        words[10..15].copy_from_slice(&[self.version.0, self.version.1, u32::MAX, self.flags as u32, (self.flags >> 32) as u32]);
        words.into_iter().flat_map(u32::to_ne_bytes).collect()
    }

    pub(crate) fn resume<F: Filesystem>(self, fs: F, fuse: OwnedFd, config: Config) -> io::Result<Session<F>> {
        let (kernel, socket) = UnixDatagram::pair()?;
        kernel.send(&self.encode())?;
        let session = Session::from_fd(fs, socket.into(), SessionACL::All, config)?;
        // SAFETY: both descriptors are open. The session keeps owning its number, and has no threads yet.
        Errno::result(unsafe { libc::dup3(fuse.as_raw_fd(), session.as_fd().as_raw_fd(), libc::O_CLOEXEC) })?;
        Ok(session)
    }
}
