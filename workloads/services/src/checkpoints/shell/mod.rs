//! The work of a shim, with the tools that it shares with the shim of a troupe's member.

pub(crate) mod criu;
mod directory;
mod hold;
mod inputs;
pub(crate) mod inspect;
pub(crate) mod job;
pub(crate) mod keep;
pub(crate) mod trial;

pub(crate) use inspect::fingerprint;
pub(crate) use trial::verdict as criu_verdict;

use crate::messages::shim::{FromShim, ToShim};
use crate::programs::shell::errors::failed;
use crate::programs::shell::shim::Address;
use crate::programs::shell::wire;
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

/// A directory in memory that only this shim sees.
pub(crate) const SCRATCH: &str = "/run/pulsar-cell";
/// The longest wait for an event.
pub(crate) const TICK: Duration = Duration::from_millis(100);
const NOTHING: Option<&str> = None;

/// Gives this process the mounts that CRIU needs.
pub(crate) fn furnish() -> io::Result<()> {
    let tmpfs = |dir| {
        mount(
            Some("pulsar"),
            dir,
            Some("tmpfs"),
            MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
            Some("mode=755"),
        )
    };
    let steps = || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(
            NOTHING,
            "/",
            NOTHING,
            MsFlags::MS_REC | MsFlags::MS_SLAVE,
            NOTHING,
        )?;
        mount(
            Some("proc"),
            "/proc",
            Some("proc"),
            MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC,
            NOTHING,
        )?;

        // CRIU keeps its findings about the kernel only in a tmpfs, and needs a second to find them
        // anew.
        if nix::sys::statfs::statfs("/run")?.filesystem_type() != nix::sys::statfs::TMPFS_MAGIC {
            cover_run(|| Ok(tmpfs("/run")?))?;
        }
        std::fs::create_dir_all(SCRATCH)?;
        io::Result::Ok(tmpfs(SCRATCH)?)
    };
    steps().map_err(failed("cannot have mounts of its own"))
}

/// Mounts something over `/run`, and shows the old entries in it.
fn cover_run(cover: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE;
    let paths = std::fs::read_dir("/run")?
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path != SCRATCH);
    let copies = Vec::from_iter(
        paths.filter_map(|path| Some((open_tree(CWD, &path, flags).ok()?, path.is_dir(), path))),
    );
    cover()?;

    for (copy, is_dir, path) in copies {
        if is_dir {
            std::fs::create_dir(&path)
        } else {
            std::fs::write(&path, "")
        }?;
        let _ = move_mount(
            &copy,
            "",
            CWD,
            &path,
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
        );
    }

    Ok(())
}

/// Waits until one of these can be read, or has ended. Returns whether one can.
pub(crate) fn wait_for<'a>(fds: impl IntoIterator<Item = BorrowedFd<'a>>, time: Duration) -> bool {
    let mut fds = Vec::from_iter(fds.into_iter().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
    poll(
        &mut fds,
        PollTimeout::try_from(time).unwrap_or(PollTimeout::MAX),
    )
    .is_ok_and(|ready| ready > 0)
}

/// Whether the supervisor has asked for the end.
pub(crate) fn must_end() -> bool {
    wait_for([io::stdout().as_fd()], Duration::ZERO)
}

/// The shim's end of the connection to the daemon.
pub(crate) struct Daemon {
    listener: UnixListener,
    stream: Option<UnixStream>,
}

impl Daemon {
    pub(crate) fn listen(address: &Address) -> io::Result<Daemon> {
        let (path, _directory) = address.supervisors.shim_socket(&address.name)?;
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(path).map_err(failed("cannot listen for its daemon"))?;
        listener.set_nonblocking(true)?;
        Ok(Daemon {
            listener,
            stream: None,
        })
    }

    /// Takes a new connection, which replaces the old one. Returns whether there was one.
    pub(crate) fn accept(&mut self) -> bool {
        self.listener
            .accept()
            .map(|(stream, _)| self.stream = Some(stream))
            .is_ok()
    }

    /// The descriptors that show a new connection or a message.
    pub(crate) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        [self.listener.as_fd()]
            .into_iter()
            .chain(self.stream.as_ref().map(AsFd::as_fd))
    }

    pub(crate) fn has_message(&self) -> bool {
        wait_for(self.stream.as_ref().map(AsFd::as_fd), Duration::ZERO)
    }

    /// Returns false if the connection has ended.
    pub(crate) fn send(&mut self, message: &FromShim) -> bool {
        self.stream.take_if(|stream| {
            wire::frame(message)
                .and_then(|frame| stream.write_all(&frame))
                .is_err()
        });
        self.stream.is_some()
    }

    /// `None` if the connection has ended.
    pub(crate) fn receive(&mut self) -> Option<ToShim> {
        let message = wire::read_frame(self.stream.as_mut()?).ok();
        self.stream.take_if(|_| message.is_none());
        message
    }
}

/// Tells the supervisor why the shim ends. The text ends a sentence about the service.
pub(crate) fn last_words(text: &str) -> io::Result<()> {
    io::stdout()
        .write_all(text.as_bytes())
        .and_then(|()| io::stdout().flush())
}
