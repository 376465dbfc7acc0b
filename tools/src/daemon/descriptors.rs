//! Passes named descriptors to the next daemon: across `exec`, or through systemd's descriptor store.

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::libc;
use sd_notify::NotifyState;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Holds the process id, and the descriptors with their names, as JSON. Children inherit the variable, but have other ids.
const VARIABLE: &str = "PULSAR_INHERITED";

pub(super) type Named = Vec<(String, OwnedFd)>;

/// Duplicates all descriptors of /dev/fuse in this process. `fuser` does not reveal its own.
pub(super) fn of_fuse() -> io::Result<Vec<OwnedFd>> {
    let entries = std::fs::read_dir("/proc/self/fd")?.flatten();
    let of_fuse = entries.filter(|entry| entry.path().read_link().is_ok_and(|to| to == Path::new("/dev/fuse")));
    let numbers: Vec<RawFd> = of_fuse.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    let duplicate = |number| {
        // SAFETY: the call fails if the number is no longer open. Otherwise it returns a descriptor that nothing else owns.
        unsafe { Ok(OwnedFd::from_raw_fd(nix::errno::Errno::result(libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 0))?)) }
    };
    numbers.into_iter().map(duplicate).collect()
}

/// Replaces this process's program, with the same arguments.
pub(super) fn exec(program: &Path, fds: &Named) -> io::Error {
    let numbers: Vec<_> = fds.iter().map(|(name, fd)| (fd.as_raw_fd(), name)).collect();
    let (mut command, mut args) = (Command::new(program), std::env::args_os());
    command.arg0(args.next().unwrap_or_default()).args(args).env_remove("LISTEN_PID");
    command.env(VARIABLE, serde_json::json!([std::process::id(), numbers]).to_string());
    match fds.iter().try_for_each(|(_, fd)| fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty())).map(drop)) {
        Ok(()) => command.exec(),
        Err(error) => error.into(),
    }
}

/// Gives descriptors to systemd.
pub(super) fn store(fds: &Named) -> io::Result<()> {
    fds.iter().try_for_each(|(name, fd)| {
        sd_notify::notify_with_fds(
            &[NotifyState::FdStore, NotifyState::FdName(name), NotifyState::Custom("FDPOLL=0")],
            &[fd.as_fd()],
        )
    })
}

/// Takes the descriptors that this process has inherited. Call this only once.
pub(super) fn take_inherited() -> Named {
    let stored: Vec<(RawFd, String)> = sd_notify::listen_fds_with_names().into_iter().flatten().collect();
    for (_, name) in &stored {
        // If systemd kept them, programs would wait forever after a crash.
        let _ = sd_notify::notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(name)]);
    }
    let passed: Option<(u32, Vec<(RawFd, String)>)> =
        std::env::var(VARIABLE).ok().and_then(|text| serde_json::from_str(&text).ok());
    let numbers = passed.filter(|(process, _)| *process == std::process::id()).map_or(stored, |(_, numbers)| numbers);
    let own = |(number, name)| {
        // SAFETY: the predecessor has left this descriptor open for this process, and nothing here owns it yet.
        let fd = unsafe { OwnedFd::from_raw_fd(number) };
        fcntl(&fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)).ok().map(|_| (name, fd))
    };
    numbers.into_iter().filter_map(own).collect()
}
