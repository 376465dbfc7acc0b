//! Starts a session on a connection that another process has served.
//!
//! The kernel sends `INIT` only once, but `fuser` begins every session with it. So `fuser` gets a
//! copy from a socket, followed by the requests that the other process has left unanswered. The
//! real descriptor then takes the socket's number.

use super::invalidate::Device;
use super::unanswered::Unanswered;
use crate::mount_state::Greeting;
use fuser::{Config, Filesystem, InitFlags, KernelConfig, Notifier, Session, SessionACL};
use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::time::Duration;

const FUSE_INIT: u32 = 26;
/// The socket has space for this many requests, so no write to it waits.
const BATCH: usize = 16;
const POLL: Duration = Duration::from_micros(200);
/// The space for a reply to `INIT`, or to an unanswered request.
const REPLY_BYTES: usize = 1024;
/// The major version of FUSE's protocol.
const PROTOCOL_MAJOR: u32 = 7;
/// No flag announces [`Abilities::drops_written_pages`]. This version of the protocol is the first
/// that is younger than the kernel's mends for both synchronous and asynchronous writes.
const DROPS_WRITTEN_PAGES_MINOR: u32 = 46;

/// The features of the kernel.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Abilities {
    /// It can let a name expire without dropping it.
    pub(crate) expires: bool,
    /// It can forget an unused inode without taking a lock.
    pub(crate) prunes: bool,
    /// It drops the pages of each direct write when that has ended.
    pub(crate) drops_written_pages: bool,
}

impl Greeting {
    pub(crate) fn of(config: &KernelConfig) -> Greeting {
        let version = config.kernel_abi();
        let flags = (config.capabilities() | InitFlags::FUSE_INIT_EXT).bits();
        Greeting {
            version: (version.0, version.1),
            flags: flags | Greeting::KNOWS_SYNCFS,
        }
    }

    pub(crate) fn abilities(self, device: &Device) -> Abilities {
        Abilities {
            expires: self.flags & InitFlags::FUSE_HAS_EXPIRE_ONLY.bits() != 0,
            prunes: device.can_prune(),
            drops_written_pages: self.version >= (PROTOCOL_MAJOR, DROPS_WRITTEN_PAGES_MINOR)
                && std::env::var_os("PULSAR_PURGE_WRITES").is_none(),
        }
    }

    /// A `fuse_in_header` of 10 words, and a `fuse_init_in` of 16.
    fn encode(self) -> Vec<u8> {
        let mut words = [0; 26];
        words[..2].copy_from_slice(&[26 * 4, FUSE_INIT]);
        words[10..15].copy_from_slice(&[
            self.version.0,
            self.version.1,
            u32::MAX,
            self.flags as u32,
            (self.flags >> 32) as u32,
        ]);
        words.into_iter().flat_map(u32::to_ne_bytes).collect()
    }

    /// Makes a session that reads from a socket until [`Replay::run`].
    pub(crate) fn resume<F: Filesystem>(
        self,
        fs: F,
        fuse: OwnedFd,
        config: Config,
    ) -> io::Result<(Session<F>, Replay)> {
        let (kernel, socket) = socketpair(
            AddressFamily::Unix,
            SockType::SeqPacket,
            None,
            SockFlag::SOCK_CLOEXEC,
        )?;
        let mut kernel = File::from(kernel);
        let unread = Device::new(socket.try_clone()?, Default::default());
        let readers = config.n_threads.unwrap_or(1);

        kernel.write_all(&self.encode())?;
        let session = Session::from_fd(fs, socket, SessionACL::All, config)?;
        let _reply = kernel.read(&mut [0; REPLY_BYTES])?;
        let number = session.as_fd().as_raw_fd();
        let _owner = session.notifier();
        Ok((
            session,
            Replay {
                kernel,
                unread,
                fuse: fuse.into(),
                readers,
                number,
                _owner,
            },
        ))
    }
}

/// Plays the kernel for a session that has just resumed.
pub(crate) struct Replay {
    kernel: File,
    /// The session's end of the socket.
    unread: Device,
    fuse: File,
    readers: usize,
    /// The session's descriptor. `_owner` keeps it open, even if the session ends.
    number: RawFd,
    _owner: Notifier,
}

impl Replay {
    /// Gives the session these requests, and then connects it to the kernel. The session must be
    /// running if there are any.
    pub(crate) fn run(
        self,
        requests: &[Unanswered],
        has_ended: impl Fn() -> bool,
    ) -> io::Result<()> {
        let Replay {
            mut kernel,
            unread,
            mut fuse,
            readers,
            number,
            _owner,
        } = self;
        for batch in requests.chunks(BATCH) {
            for request in batch {
                kernel.write_all(&request.encode())?;
            }
            while unread.has_requests_within(Duration::ZERO) {
                if has_ended() {
                    return Ok(());
                }
                std::thread::sleep(POLL);
            }
        }

        // SAFETY: both descriptors are open, and the session keeps owning its number. Each call of
        // its threads reaches either the socket or the kernel.
        Errno::result(unsafe { libc::dup3(fuse.as_raw_fd(), number, libc::O_CLOEXEC) })?;
        // A thread that waits for the socket notices the change only after another request.
        for _ in 0..readers {
            kernel.write_all(&Unanswered::nothing().encode())?;
        }
        drop(unread);

        // The socket ends with the last call that uses it, so no reply stays behind.
        let mut reply = [0; REPLY_BYTES];
        loop {
            match kernel.read(&mut reply) {
                Ok(0) => return Ok(()),
                // This fails only if the caller or the mount is gone.
                Ok(length) => {
                    let _ = fuse.write(&reply[..length]);
                }
                // The socket has ended with unread requests. That error comes before the replies.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::ConnectionReset | ErrorKind::Interrupted
                    ) => {}
                Err(error) => return Err(error),
            }
        }
    }
}
