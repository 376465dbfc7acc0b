//! The process that has made the echoes of an earlier daemon.
//!
//! It can wait for a lock in the kernel, and make further requests long after a crash. A daemon
//! that took them for a program's would change real files.
//!
//! Invariant: the mount state names the process until it has ended, and each later daemon refuses
//! its requests. A process cannot end before its request has, so none is left then. A version
//! without this rule knows no events, and does not start at their level.

use super::echoes::Sender;
use crate::caller::Thread;
use crate::mount_state::{Fact, LastEcho, MountState};
use linux::look::IfKnown;
use linux::procfs::Stat;
use nix::poll::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, WaitId, WaitIdOptions, pidfd_open, waitid};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

/// The name under which `pulsar` runs [`main`](crate::echo_program::main).
pub const NAME: &str = "pulsar-echo";
/// The pause between two looks at a killed process.
const POLL_INTERVAL_MS: u16 = 20;

/// The processes that still ran when this daemon got the mount, each with its `pidfd`.
#[derive(Debug, Default)]
pub(crate) struct OldEchoes(Vec<(u32, OwnedFd)>);

impl LastEcho {
    /// Notes a new process, and forgets those that have ended.
    pub(crate) fn note(mount_state: &MountState, process: u32) -> io::Result<()> {
        OldEchoes::find(mount_state)?;
        let namespace = own_namespace()?;
        mount_state.note(Fact::Echo(LastEcho { process, namespace }));
        Ok(())
    }

    /// Returns `None` if the id is free, or surely belongs to another program. Another mount's
    /// `pulsar-echo` may have it by now, but sends no request here.
    fn open(self) -> io::Result<Option<OwnedFd>> {
        if self.namespace != own_namespace()? {
            return Err(io::Error::other(
                "the last pulsard ran in another process namespace",
            ));
        }

        let Some(id) = i32::try_from(self.process).ok().and_then(Pid::from_raw) else {
            return Ok(None);
        };
        let pidfd = match pidfd_open(id, PidfdFlags::empty()) {
            // The id of a thread gives one of the last two, depending on the kernel.
            Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => return Ok(None),
            opened => opened?,
        };

        let name = Thread(self.process).program();
        Ok(name.is_none_or(|name| name == NAME).then_some(pidfd))
    }

    /// Waits until the process has ended or sleeps, and returns whether it has ended. Until then it
    /// could force the size in its last reply on the kernel.
    fn await_rest(self, pidfd: &OwnedFd) -> bool {
        while !ends_within(pidfd, POLL_INTERVAL_MS) {
            if Stat::of(self.process)
                .if_known()
                .is_none_or(|stat| stat.state != 'R')
            {
                return false;
            }
        }
        true
    }
}

impl OldEchoes {
    /// Call this before a daemon serves a mount. It erases the facts of ended processes.
    pub(crate) fn find(mount_state: &MountState) -> io::Result<OldEchoes> {
        let mut running = Vec::new();
        for fact in mount_state.facts() {
            let Fact::Echo(echo) = fact else { continue };
            if let Some(pidfd) = echo.open()? {
                if !echo.await_rest(&pidfd) {
                    running.push((echo.process, pidfd));
                    continue;
                }

                // A daemon keeps its children across `pulsar restart`.
                let at_once = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
                let _ = waitid(WaitId::PidFd(pidfd.as_fd()), at_once);
            }
            mount_state.erase(fact);
        }
        Ok(OldEchoes(running))
    }

    /// Whether a request comes from one of them.
    pub(crate) fn include(&self, sender: Sender) -> bool {
        let Sender::Thread(thread) = sender else {
            return false;
        };
        let mut all = self.0.iter();
        all.any(|(id, pidfd)| *id == thread && !ends_within(pidfd, 0))
    }
}

fn own_namespace() -> io::Result<u64> {
    Ok(std::fs::metadata("/proc/self/ns/pid")?.ino())
}

fn ends_within(pidfd: &OwnedFd, milliseconds: u16) -> bool {
    let mut fds = [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
    poll(&mut fds, milliseconds) == Ok(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::{Command, Stdio};

    #[test]
    fn only_the_same_living_process_is_refused() {
        let script = format!("printf {} >/proc/$$/comm; echo; read _", NAME);
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]);
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let process = child.id();
        let sender = Sender::Thread(process);

        let mount_state = MountState::create().unwrap();
        let foreign = Fact::Echo(LastEcho {
            process,
            namespace: 1,
        });
        mount_state.note(foreign);
        assert!(OldEchoes::find(&mount_state).is_err());
        mount_state.erase(foreign);

        let program = std::process::id();
        LastEcho::note(&mount_state, program).unwrap();
        LastEcho::note(&mount_state, process).unwrap();
        let old = OldEchoes::find(&mount_state).unwrap();
        assert!(old.include(sender) && !old.include(Sender::Thread(program)));
        child.wait().unwrap();
        assert!(!old.include(sender));
    }
}
