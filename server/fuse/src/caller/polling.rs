//! Polls `/proc` for the signals of a thread that waits for a reply, where the kernel's INTERRUPT
//! does not tell.
//!
//! That happens in three cases:
//! - The request was interrupted before. The kernel sends one INTERRUPT, and none for a later kill.
//! - The request is a read or a write. The kernel may send those in the background, and interrupts
//!   no such request.
//! - The mount has no daemon.
//!
//! Excludes: threads that cannot be seen from here (another process namespace). They wait for the
//! reply.

use super::Thread;
use linux::look::IfKnown;
use linux::procfs::Status;
use nix::libc::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP};
use std::future::pending;
use std::time::Duration;

/// How often a thread that waits for a lock is polled.
const LOCK_POLL: Duration = Duration::from_millis(50);
/// Polling interval, and initial delay, for a thread in any other wait. Few waits last that long.
const POLL: Duration = Duration::from_millis(500);

/// Whether a thread must handle a signal. Another thread may take a signal of the whole process.
/// The kernel's code for a restart would then reach this one as error 512.
fn has_signal(status: &Status) -> bool {
    let shared = if status.number("Threads", 0) == Some(1) {
        status.mask("ShdPnd")
    } else {
        0
    };
    (status.mask("SigPnd") | shared) & !status.mask("SigBlk") & !status.mask("SigIgn") != 0
}

/// Whether signals are pending, and all are routine: the program handles them, and none asks it to
/// end or to pause.
fn has_only_routine_signals(status: &Status) -> bool {
    let mut routine = status.mask("SigCgt");
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP] {
        routine &= !(1 << (signal - 1));
    }
    let pending = (status.mask("SigPnd") | status.mask("ShdPnd")) & !status.mask("SigBlk");
    pending != 0 && pending & !routine == 0
}

/// The kernel turns every fatal signal into SIGKILL for each thread.
pub(super) fn is_killed(status: &Status) -> bool {
    (status.mask("SigPnd") | status.mask("ShdPnd")) & (1 << (nix::libc::SIGKILL - 1)) != 0
}

impl Thread {
    /// For a thread that was interrupted: waits as long as routine signals are the only reason.
    pub(crate) async fn urgently_interrupted(self) {
        while Status::of(self.0)
            .if_known()
            .is_some_and(|status| has_only_routine_signals(&status))
        {
            tokio::time::sleep(LOCK_POLL).await;
        }
    }

    /// Whether the thread has a signal to handle.
    pub(crate) fn is_interrupted(self) -> bool {
        Status::of(self.0)
            .if_known()
            .is_some_and(|status| has_signal(&status))
    }

    /// Whether the thread is being killed.
    pub(crate) fn is_killed(self) -> bool {
        Status::of(self.0)
            .if_known()
            .is_some_and(|status| is_killed(&status))
    }

    /// Returns when the thread is being killed.
    pub(crate) async fn killed(self) {
        loop {
            tokio::time::sleep(POLL).await;
            match Status::of(self.0) {
                Ok(Some(status)) if is_killed(&status) => return,
                Ok(Some(_)) | Err(_) => {}
                // The kernel itself made the request (read-ahead, write-back), or a thread that
                // cannot be seen from here.
                Ok(None) => pending::<()>().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deliverable_signals_count() {
        let parse = |threads: u32, own: u64, shared: u64, blocked: u64, ignored: u64| {
            let masks = [
                ("SigPnd", own),
                ("ShdPnd", shared),
                ("SigBlk", blocked),
                ("SigIgn", ignored),
            ];
            let text = masks
                .map(|(name, mask)| format!("{name}:\t{mask:016x}\n"))
                .concat()
                + &format!("Threads:\t{threads}\n");
            let status = Status(text.into_bytes());
            (has_signal(&status), is_killed(&status))
        };

        assert_eq!(parse(1, 0, 0, 0, 0), (false, false));
        assert_eq!(parse(1, 0, 1 << 14, 0, 0), (true, false));
        assert_eq!(
            parse(2, 0, 1 << 14, 0, 0),
            (false, false),
            "another thread may take it"
        );
        assert_eq!(parse(2, 1 << 8, 0, 0, 0), (true, true));
        assert_eq!(parse(1, 1 << 14, 0, 1 << 14, 0), (false, false));
        assert_eq!(parse(1, 0, 1 << 14, 0, 1 << 14), (false, false));
        let garbage = Status(b"garbage".into());
        assert_eq!((has_signal(&garbage), is_killed(&garbage)), (false, false));
    }
}
