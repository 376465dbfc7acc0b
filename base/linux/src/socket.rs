//! Passes descriptors through Unix sockets, identifies their peers, and handles socket paths longer
//! than the kernel's limit.

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, getsockopt, recvmsg, sendmsg, sockopt,
};
use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Sends bytes, with a descriptor attached to the first of them. Returns how many it has sent.
pub fn send(socket: impl AsFd, bytes: &[u8], fd: Option<BorrowedFd<'_>>) -> io::Result<usize> {
    let fds: Vec<RawFd> = fd.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&fds)];
    let control: &[ControlMessage<'_>] = if fds.is_empty() { &[] } else { &rights };
    Ok(sendmsg::<()>(
        socket.as_fd().as_raw_fd(),
        &[IoSlice::new(bytes)],
        control,
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?)
}

/// Receives bytes. Returns their number, and the descriptors that came with them.
pub fn receive(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = nix::cmsg_space!([RawFd; 4]);
    let mut fds = Vec::new();
    let mut iov = [IoSliceMut::new(buffer)];
    let message = recvmsg::<()>(
        socket.as_fd().as_raw_fd(),
        &mut iov,
        Some(&mut space),
        MsgFlags::MSG_CMSG_CLOEXEC,
    )?;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(received) = control {
            // SAFETY: the kernel has just made these descriptors for this process, and nothing else
            // owns them.
            fds.extend(
                received
                    .into_iter()
                    .map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }),
            );
        }
    }

    Ok((message.bytes, fds))
}

/// The user at the other end of a socket, when it connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The effective user.
    pub uid: u32,
    /// The supplementary groups, and then the effective one.
    pub groups: Vec<u32>,
}

impl Peer {
    /// Asks the kernel.
    pub fn of(socket: impl AsFd) -> io::Result<Peer> {
        let credentials = getsockopt(&socket, sockopt::PeerCredentials)?;
        let mut groups = Vec::<u32>::new();
        loop {
            let fd = socket.as_fd().as_raw_fd();
            let mut bytes = size_of_val(&groups[..]) as libc::socklen_t;
            // SAFETY: the kernel writes at most `bytes` into the buffer, which has that size.
            let result = unsafe {
                libc::getsockopt(
                    fd,
                    libc::SOL_SOCKET,
                    libc::SO_PEERGROUPS,
                    groups.as_mut_ptr().cast(),
                    &raw mut bytes,
                )
            };

            match Errno::result(result) {
                // The kernel has told the size, and the groups of a connection never change.
                Err(Errno::ERANGE) if groups.is_empty() => {
                    groups.resize(bytes as usize / size_of::<u32>(), 0)
                }
                Err(error) => return Err(error.into()),
                Ok(_) => break,
            }
        }

        groups.push(credentials.gid());
        Ok(Peer {
            uid: credentials.uid(),
            groups,
        })
    }
}

/// The longest path that fits into a socket address.
const SOCKET_PATH_MAX: usize = 107;

/// Returns a path of a socket that fits into a socket address. It is the path itself, or one
/// through an open descriptor of its directory. That descriptor must stay open until the address
/// has been used.
pub fn short_path(path: &Path) -> io::Result<(PathBuf, Option<File>)> {
    if path.as_os_str().len() <= SOCKET_PATH_MAX {
        return Ok((path.to_path_buf(), None));
    }
    let Some(dir) = path.parent() else {
        return Ok((path.to_path_buf(), None));
    };
    let Some(name) = path.file_name() else {
        return Ok((path.to_path_buf(), None));
    };

    let dir = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_PATH | libc::O_DIRECTORY)
        .open(dir)?;
    let short = Path::new("/proc/self/fd")
        .join(dir.as_raw_fd().to_string())
        .join(name);
    Ok((short, Some(dir)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_socket_tells_its_peer() {
        use nix::unistd::{getegid, geteuid, getgroups};
        let groups = getgroups()
            .unwrap()
            .into_iter()
            .chain([getegid()])
            .map(u32::from)
            .collect();
        assert_eq!(
            Peer::of(UnixStream::pair().unwrap().0).unwrap(),
            Peer {
                uid: geteuid().as_raw(),
                groups
            }
        );
    }

    #[test]
    fn a_socket_passes_a_descriptor() {
        let (here, there) = UnixStream::pair().unwrap();
        let (mut reader, writer) = io::pipe().unwrap();
        send(&here, b"hi", Some(writer.as_fd())).unwrap();
        drop(writer);
        let mut buffer = [0; 8];
        let (count, mut fds) = receive(&there, &mut buffer).unwrap();
        assert_eq!(&buffer[..count], b"hi");
        File::from(fds.remove(0)).write_all(b"x").unwrap();
        let mut all = Vec::new();
        reader.read_to_end(&mut all).unwrap();
        assert_eq!(all, b"x");
    }
}
