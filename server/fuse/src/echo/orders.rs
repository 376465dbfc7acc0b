//! The messages between a daemon and its process of echoes.
//!
//! Both run the same program, so the messages need no stable form.

use super::Refusal;
use crate::event_state::call::{Call, Node};
use cluster::numbering::Numbering;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use rustix::io::{Errno, read, retry_on_intr, write};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;

/// The longest message has two names.
const MESSAGE_BYTES_MAX: usize = 2048;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// Makes a private mount, and asks it for the attribute with this name.
    Mount(String),
    /// Makes that mount the working directory.
    Enter,
    /// Makes a call. The kernel has these numbers for its nodes.
    Make(Call, Numbering),
    /// Answers [`Answer::CachedSize`].
    Continue,
    /// Drops the mount.
    Leave,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    /// The kernel has this size for the file whose time the call will set.
    CachedSize(u64),
    Done(Result<(), Failure>),
}

/// The reason why a call has raised no event.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Failure {
    Refused(Refusal),
    /// The kernel has no path to this directory.
    Disconnected(Node),
    /// A program or a token was in the way. A further attempt may work.
    Overtaken,
    /// The kernel has returned this `errno`.
    Error(i32),
}

impl From<Errno> for Failure {
    fn from(error: Errno) -> Failure {
        match error {
            Errno::ROFS => Failure::Refused(Refusal::ReadOnly),
            Errno::NOTCONN | Errno::CONNABORTED => Failure::Refused(Refusal::Ended),
            Errno::INTR | Errno::STALE | Errno::NOENT => Failure::Overtaken,
            error => Failure::Error(error.raw_os_error()),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Refused(Refusal::NoProcess(error.to_string()))
    }
}

/// One end of the connection.
pub(super) struct Socket(pub(super) OwnedFd);

impl Socket {
    pub(super) fn pair() -> io::Result<(Socket, Socket)> {
        let flags = SockFlag::SOCK_CLOEXEC;
        let (one, other) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags)?;
        Ok((Socket(one), Socket(other)))
    }

    pub(super) fn send(&self, message: &impl Serialize) -> io::Result<()> {
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        let bytes = postcard::to_slice(message, &mut buffer).map_err(io::Error::other)?;
        retry_on_intr(|| write(&self.0, bytes))?;
        Ok(())
    }

    pub(super) fn receive<T: DeserializeOwned>(&self) -> io::Result<T> {
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        let length = retry_on_intr(|| read(&self.0, &mut buffer[..]))?;
        if length == 0 {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "it has ended"));
        }
        postcard::from_bytes(&buffer[..length]).map_err(cluster::undecodable)
    }
}
