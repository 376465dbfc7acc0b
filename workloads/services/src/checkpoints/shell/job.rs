//! The program of a shim, with all its children.

use super::wait_for;
use crate::programs::shell::launch::{self, Plan};
use crate::programs::shell::shim::command;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

/// The id of the program's first process.
pub(super) const FIRST: i32 = 1000;

/// Makes `pid` the id of the next process.
pub(super) fn set_next_pid(pid: i32) -> io::Result<()> {
    std::fs::write("/proc/sys/kernel/ns_last_pid", (pid - 1).to_string())
}

pub(super) fn open_process(pid: i32) -> io::Result<OwnedFd> {
    Ok(pidfd_open(
        rustix::process::Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?,
        PidfdFlags::empty(),
    )?)
}

/// Copies a descriptor of another process.
pub(super) fn borrow_fd(pid: i32, fd: RawFd) -> io::Result<OwnedFd> {
    Ok(pidfd_getfd(
        open_process(pid)?,
        fd,
        PidfdGetfdFlags::empty(),
    )?)
}

/// Dropping it kills all processes of the shim, except the shim's own.
pub(crate) struct Job {
    pub pid: i32,
    process: OwnedFd,
    status: Option<ExitStatus>,
    /// Whether it runs beside the real job. It then concerns only its own process group.
    is_second: bool,
}

impl Job {
    pub(crate) fn start(plan: &Plan, input: Stdio, output: Stdio) -> io::Result<Job> {
        // Without this right, the shim only cannot restore.
        let _ = set_next_pid(FIRST);
        Job::adopt(
            command(launch::INSIDE, plan)?
                .stdin(input)
                .stdout(output)
                .spawn()?
                .id()
                .cast_signed(),
        )
    }

    pub(crate) fn start_second(plan: &Plan, input: Stdio, output: Stdio) -> io::Result<Job> {
        let pid = command(launch::INSIDE, plan)?
            .stdin(input)
            .stdout(output)
            .spawn()?
            .id()
            .cast_signed();
        Ok(Job {
            pid,
            process: open_process(pid)?,
            status: None,
            is_second: true,
        })
    }

    /// Takes over a child of this process.
    pub(super) fn adopt(pid: i32) -> io::Result<Job> {
        Ok(Job {
            pid,
            process: open_process(pid)?,
            status: None,
            is_second: false,
        })
    }

    /// The descriptor that shows the end of the first process.
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.process.as_fd()
    }

    /// The end of the first process. This also reaps the orphans, so no other child of the shim may
    /// run.
    pub(crate) fn status(&mut self) -> Option<ExitStatus> {
        let whom = self.is_second.then(|| Pid::from_raw(self.pid));
        while let Ok(ended @ (WaitStatus::Exited(..) | WaitStatus::Signaled(..))) =
            waitpid(whom, Some(WaitPidFlag::WNOHANG))
        {
            self.status = match ended {
                WaitStatus::Exited(pid, code) if pid.as_raw() == self.pid => {
                    Some(ExitStatus::from_raw(code << 8))
                }
                WaitStatus::Signaled(pid, signal, _) if pid.as_raw() == self.pid => {
                    Some(ExitStatus::from_raw(signal as i32))
                }
                _ => self.status,
            };
        }

        self.status
    }

    /// Sends SIGTERM to the first process, and waits for its end.
    pub(super) fn ask_to_end(&self, time: Duration) {
        let _ = kill(Pid::from_raw(self.pid), Signal::SIGTERM);
        wait_for([self.fd()], time);
    }

    /// Like `status`, after a moment for a process that is ending.
    pub(crate) fn status_soon(&mut self) -> Option<ExitStatus> {
        wait_for([self.fd()], Duration::from_millis(50));
        self.status()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if !self.is_second {
            return end_all();
        }
        // The first process may not have made its group yet.
        for whom in [self.pid, -self.pid].map(Pid::from_raw) {
            let _ = kill(whom, Signal::SIGKILL);
            while waitpid(whom, Some(WaitPidFlag::__WALL)).is_ok() {}
        }
    }
}

/// Kills all other processes of this namespace, and waits for them.
pub(super) fn end_all() {
    // Anywhere else, this would hit the whole machine.
    if std::process::id() == 1 {
        let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
        while waitpid(None, Some(WaitPidFlag::__WALL)).is_ok() {}
    }
}
