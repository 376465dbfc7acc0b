//! `pulsar-cell`: the parent of a program that can be checkpointed (see
//! [`crate::checkpoints::shim`]).
//!
//! The first process only makes a namespace of processes, and waits. Its child is process 1 there,
//! and does the work in one thread. The program's ids begin at 1,000. So CRIU's own processes never
//! take one of them during a restore.
//!
//! Standard output is a socket to the supervisor. The supervisor shuts it down to ask for the end,
//! and reads the shim's last message from it.

pub(crate) mod criu;
mod directory;
mod hold;
mod inputs;
pub(crate) mod inspect;
pub(crate) mod job;
mod keep;
mod trial;

pub(crate) use hold::Rules;
pub(crate) use inspect::fingerprint;
pub(crate) use trial::verdict as criu_verdict;

use super::shim::{FromShim, ToShim};
use crate::Name;
use crate::groups::catalog::Edition;
use crate::programs::shell::launch::Plan;
use crate::shell::{OWN_PROGRAM, Supervisors, failed, wire};
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The first argument of this program.
pub(crate) const NAME: &str = "pulsar-cell";
/// The variable that holds the plan.
pub(super) const PLAN: &str = "PULSAR_PLAN";
/// A directory in memory that only this shim sees.
pub(crate) const SCRATCH: &str = "/run/pulsar-cell";
/// The longest wait for an event.
pub(crate) const TICK: Duration = Duration::from_millis(100);
const NOTHING: Option<&str> = None;

/// The work of a shim.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Role {
    /// It checkpoints its program at this interval, and before each packet that these rules hold.
    Keep(Address, Option<Duration>, Option<Rules>),
    /// It runs a member of a troupe.
    Member(Address),
    /// It tries CRIU.
    Trial,
}

/// Where the daemon finds a shim, and the run that the shim belongs to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Address {
    #[serde(rename = "keepers")]
    pub supervisors: Supervisors,
    pub name: Name,
    pub born: Edition,
}

pub(crate) fn plan() -> io::Result<Plan> {
    Ok(serde_json::from_str(
        &std::env::var(PLAN).map_err(io::Error::other)?,
    )?)
}

/// Runs this program in another role, with a plan.
pub(crate) fn command(role: &str, plan: &Plan) -> io::Result<Command> {
    let mut command = Command::new(OWN_PROGRAM);
    command
        .arg0(role)
        .arg(role)
        .env(PLAN, serde_json::to_string(plan)?)
        .stdin(Stdio::null());
    Ok(command)
}

pub(crate) fn main() -> io::Result<()> {
    let mut plan = plan()?;
    nix::sys::prctl::set_name(c"pulsar-cell")?;
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    if std::process::id() != 1 {
        close_inherited()?;
        let entered = unshare(CloneFlags::CLONE_NEWPID)
            .map_err(io::Error::from)
            .and_then(|()| command(NAME, &plan)?.status());
        return entered.map(drop).or_else(|error| {
            last_words(&format!("cannot have a namespace of processes: {error}"))
        });
    }

    let ended = match plan.shim.take() {
        Some(Role::Keep(address, every, rules)) => {
            keep::run(&address, &plan, every, rules.as_ref())
        }
        Some(Role::Member(address)) => crate::troupes::shell::run(&address, plan),
        Some(Role::Trial) | None => trial::run(plan),
    };
    ended.or_else(|error| last_words(&error.to_string()))
}

/// Closes what the daemon's own parent has left open, because CRIU would find that in the program.
/// Call this before any `open`.
fn close_inherited() -> io::Result<()> {
    for fd in linux::procfs::descriptors()?
        .into_iter()
        .filter(|fd| *fd > 2)
    {
        let _ = nix::unistd::close(fd);
    }
    Ok(())
}

/// Tells the supervisor why the shim ends. The text ends a sentence about the service.
fn last_words(text: &str) -> io::Result<()> {
    io::stdout()
        .write_all(text.as_bytes())
        .and_then(|()| io::stdout().flush())
}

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
