//! Reads from `/proc` the signals of threads that wait for a reply, and the groups and capabilities of callers.
//!
//! The kernel's own message about a signal (INTERRUPT) does not reach us, and a killed process cannot exit before it gets a
//! reply. So while a request waits, the daemon polls the calling thread.
//!
//! Excludes: threads that cannot be seen from here (another process namespace). They wait for the reply.

use super::{Thread, procfs};
use std::future::pending;
use std::time::Duration;

/// How often a thread that waits for a lock is polled.
const LOCK_POLL: Duration = Duration::from_millis(50);
/// Polling interval, and initial delay, for a thread in any other wait. Few waits last that long.
const POLL: Duration = Duration::from_millis(500);

/// Signals of a thread, from `/proc/TID/status`.
struct Signals {
    /// A signal is pending that is neither blocked nor ignored.
    handled: bool,
    /// The thread is being killed. (The kernel turns every fatal signal into SIGKILL for each thread.)
    killed: bool,
}

impl Signals {
    fn parse(status: &str) -> Signals {
        let mask = |name: &str| {
            let line = status.lines().find_map(|l| l.strip_prefix(name));
            line.and_then(|m| u64::from_str_radix(m.trim(), 16).ok()).unwrap_or(0)
        };
        let pending = mask("SigPnd:") | mask("ShdPnd:");
        Signals {
            handled: pending & !mask("SigBlk:") & !mask("SigIgn:") != 0,
            killed: pending & (1 << (nix::libc::SIGKILL - 1)) != 0,
        }
    }

    /// `None` if the thread cannot be seen.
    fn of(thread: u32) -> Option<Signals> {
        procfs::read(thread, "status").map(|s| Signals::parse(&s))
    }
}

/// Whether a thread has a capability (by its number), as far as the daemon can tell. Capabilities in another user namespace
/// give no right to files.
pub(crate) fn has_capability(caller: &crate::Caller, capability: u32) -> bool {
    let found = || {
        let status = procfs::read(caller.pid, "status")?;
        let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
        u64::from_str_radix(line.trim(), 16).ok()
    };
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/user")).ok();
    let is_here = || namespace("self").is_some_and(|here| namespace(&caller.pid.to_string()) == Some(here));
    caller.pid != 0 && is_here() && found().is_some_and(|mask| mask & (1 << capability) != 0)
}

/// Whether a process is in a group, as far as the daemon can tell.
pub(crate) fn is_in_group(caller: &crate::Caller, group: u32) -> bool {
    let groups = || {
        let status = procfs::read(caller.pid, "status")?;
        let line = status.lines().find_map(|line| line.strip_prefix("Groups:"))?;
        Some(line.split_whitespace().any(|number| number.parse() == Ok(group)))
    };
    caller.gid == group || groups().unwrap_or(false)
}

async fn watch(thread: u32, poll: Duration, over: impl Fn(&Signals) -> bool) {
    loop {
        tokio::time::sleep(poll).await;
        match Signals::of(thread) {
            Some(signals) if over(&signals) => return,
            Some(_) => {}
            // The kernel itself made the request (read-ahead, write-back), or a thread that cannot be seen from here.
            None => pending::<()>().await,
        }
    }
}

impl Thread {
    /// Returns when the thread has a signal to handle.
    pub(crate) async fn interrupted(self) {
        watch(self.0, LOCK_POLL, |s| s.handled).await;
    }

    /// Whether the thread has a signal to handle.
    pub(crate) fn is_interrupted(self) -> bool {
        Signals::of(self.0).is_some_and(|signals| signals.handled)
    }

    /// Whether the thread is being killed.
    pub(crate) fn is_killed(self) -> bool {
        Signals::of(self.0).is_some_and(|signals| signals.killed)
    }

    /// Returns when the thread is being killed.
    pub(crate) async fn killed(self) {
        watch(self.0, POLL, |s| s.killed).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deliverable_signals_count() {
        let parse = |pnd: u64, shd: u64, blk: u64, ign: u64| {
            let line = |name: &str, mask: u64| format!("{name}:\t{mask:016x}\n");
            let s =
                Signals::parse(&[line("SigPnd", pnd), line("ShdPnd", shd), line("SigBlk", blk), line("SigIgn", ign)].concat());
            (s.handled, s.killed)
        };
        assert_eq!(parse(0, 0, 0, 0), (false, false));
        assert_eq!(parse(0, 1 << 14, 0, 0), (true, false));
        assert_eq!(parse(1 << 8, 0, 0, 0), (true, true));
        assert_eq!(parse(1 << 14, 0, 1 << 14, 0), (false, false));
        assert_eq!(parse(0, 1 << 14, 0, 1 << 14), (false, false));
        let garbage = Signals::parse("garbage");
        assert_eq!((garbage.handled, garbage.killed), (false, false));
    }
}
