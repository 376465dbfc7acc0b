//! Passes named descriptors to the next daemon: across `exec`, or through systemd's descriptor
//! store.

use crate::process::Process;
use linux::look::IfKnown;
use linux::procfs;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use sd_notify::NotifyState;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Holds the process id, and the descriptors with their names, as JSON. Children inherit the
/// variable, but have other ids.
const VARIABLE: &str = "PULSAR_INHERITED";

pub(crate) type Named = Vec<(String, OwnedFd)>;

/// Closes the files that this process has inherited by accident, such as those of a shell. Services
/// of other users would get them. Files of Pulsar's mounts would also keep the mounts busy, and
/// each later `close` of a copy would wait for this daemon.
pub(crate) fn close_strays() {
    let has_heritage = [VARIABLE, "LISTEN_FDS"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    let mounts: Vec<String> = crate::mounts::table::mounted()
        .unwrap_or_default()
        .iter()
        .map(|m| format!("mnt_id:\t{}", m.ids.0))
        .collect();
    let is_stray = |number: &RawFd| {
        // A descriptor stays open if its facts cannot be read.
        let info = procfs::read(std::process::id(), &format!("fdinfo/{number}"));
        let info = info.if_known().unwrap_or_default();
        let is_in_mount = || {
            String::from_utf8_lossy(&info)
                .lines()
                .any(|line| mounts.iter().any(|mount| mount == line))
        };
        *number > 2 && !info.is_empty() && (!has_heritage || is_in_mount())
    };

    for number in procfs::descriptors()
        .unwrap_or_default()
        .into_iter()
        .filter(is_stray)
    {
        // SAFETY: the descriptor is open, and the daemon has kept no file open yet. So nothing here
        // owns it.
        unsafe { nix::libc::close(number) };
    }
}

/// Replaces this process's program, with the same arguments.
pub(crate) fn exec(program: &Path, fds: &Named) -> io::Error {
    let numbers: Vec<_> = fds
        .iter()
        .map(|(name, fd)| (fd.as_raw_fd(), name))
        .collect();
    let mut command = Command::new(program);
    let mut args = std::env::args_os();
    command
        .arg0(args.next().unwrap_or_default())
        .args(args)
        .env_remove("LISTEN_PID");
    command.env(
        VARIABLE,
        serde_json::json!([std::process::id(), numbers]).to_string(),
    );

    // Without `FD_CLOEXEC`, the descriptors stay open in the next program.
    for (_, fd) in fds {
        if let Err(error) = fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty())) {
            return error.into();
        }
    }
    command.exec()
}

/// Gives descriptors to systemd.
pub(crate) fn store(fds: &Named) -> io::Result<()> {
    let state = |name| {
        [
            NotifyState::FdStore,
            NotifyState::FdName(name),
            NotifyState::Custom("FDPOLL=0"),
        ]
    };
    for (name, fd) in fds {
        sd_notify::notify_with_fds(&state(name), &[fd.as_fd()])?;
    }
    Ok(())
}

/// Copies the descriptor of /dev/fuse out of a descriptor keeper, which notices nothing. Its own
/// protocol offers the descriptor only after a crash.
pub(crate) fn copy_fuse_of(fd_keeper: Process) -> io::Result<OwnedFd> {
    let id = Pid::from_raw(fd_keeper.pid).ok_or(io::ErrorKind::NotFound)?;
    let pidfd = pidfd_open(id, PidfdFlags::empty())?;
    // Another process may have got its id before the call above.
    if !fd_keeper.alive()? {
        return Err(io::Error::other("it has ended"));
    }

    let pid = fd_keeper.pid.cast_unsigned();
    for number in procfs::descriptors_of(pid)? {
        let target = procfs::link(pid, &format!("fd/{number}"))?;
        if target.as_deref() == Some(Path::new("/dev/fuse")) {
            return Ok(pidfd_getfd(&pidfd, number, PidfdGetfdFlags::empty())?);
        }
    }
    Err(io::Error::other("it has no such descriptor"))
}

/// Takes the descriptors that this process has inherited. Call this only once.
pub(crate) fn take_inherited() -> Named {
    let stored: Vec<(RawFd, String)> = sd_notify::listen_fds_with_names()
        .into_iter()
        .flatten()
        .collect();
    for (_, name) in &stored {
        // If systemd kept them, programs would wait forever after a crash.
        let _ = sd_notify::notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(name)]);
    }

    let passed: Option<(u32, Vec<(RawFd, String)>)> = std::env::var(VARIABLE)
        .ok()
        .and_then(|text| serde_json::from_str(&text).ok());
    let numbers = passed
        .filter(|(process, _)| *process == std::process::id())
        .map_or(stored, |(_, numbers)| numbers);
    let own = |(number, name)| {
        // SAFETY: the predecessor has left this descriptor open for this process, and nothing here
        // owns it yet.
        let fd = unsafe { OwnedFd::from_raw_fd(number) };
        fcntl(&fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))
            .ok()
            .map(|_| (name, fd))
    };
    numbers.into_iter().filter_map(own).collect()
}
