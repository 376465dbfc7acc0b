//! Makes `sync -f PATH` flush all nodes, on mounts for which the kernel sends no SYNCFS.
//!
//! The program opens its path before it calls `syncfs`, and that request does arrive. So the daemon
//! flushes before it replies.
//!
//! Invariant: only an open with the flags of `sync` makes the daemon inspect the caller.
//!
//! Excludes: `sync` without a path, and `syncfs` itself (`tripwire`).

use crate::caller::Thread;
use crate::mount::device_number;
use crate::requests::context::Context;
use crate::requests::translate::errno;
use fs::FsError;
use fuser::{OpenFlags, ReplyOpen};
use nix::libc;

/// `sync` opens for reading, and for writing if that fails. The kernel adds flags of its own, so
/// this ignores unknown ones.
fn are_flags_of_sync(flags: OpenFlags) -> bool {
    let others = libc::O_RDWR
        | libc::O_DIRECTORY
        | libc::O_NOFOLLOW
        | libc::O_APPEND
        | libc::O_NOATIME
        | libc::O_DIRECT
        | libc::O_SYNC;
    flags.0 & (libc::O_NONBLOCK | others) == libc::O_NONBLOCK
}

/// Whether the arguments of `sync` ask for whole file systems. The program accepts abbreviations of
/// long options.
fn asks_for_file_system(arguments: &[u8]) -> bool {
    let mut options = arguments
        .split(|byte| *byte == 0)
        .skip(1)
        .take_while(|argument| *argument != b"--");
    options.any(|option| match option {
        [b'-', b'-', name @ ..] => b"file-system".starts_with(name),
        [b'-', letters @ ..] => letters.contains(&b'f'),
        _ => false,
    })
}

impl Context {
    /// Makes everything durable if `sync -f` opens an inode. Returns the reply, unless the caller
    /// has got an error through it.
    pub(crate) async fn serve_sync_command(
        &self,
        thread: u32,
        flags: OpenFlags,
        reply: ReplyOpen,
    ) -> Option<ReplyOpen> {
        let is_asked = are_flags_of_sync(flags)
            && !self
                .invalidator
                .device_number()
                .is_some_and(device_number::is_loop)
            && Thread(thread)
                .arguments_of("sync")
                .is_some_and(|arguments| asks_for_file_system(&arguments));
        if !is_asked {
            return Some(reply);
        }

        // The box keeps the futures of all other opens small.
        let error = match Box::pin(self.flush_all()).await {
            // With a tripwire, `syncfs` reports the loss. Otherwise each open must fail, because
            // `sync` tries a second one.
            Ok(()) if self.reports.concerns(thread) && !self.has_tripwire().await => {
                FsError::Disk(sld::DiskError::Lost)
            }
            Ok(()) => return Some(reply),
            Err(error) => error,
        };
        reply.error(errno(&error));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_flags_need_no_inspection() {
        let matches = |flags| are_flags_of_sync(OpenFlags(flags));
        assert!(
            matches(libc::O_RDONLY | libc::O_NONBLOCK)
                && matches(libc::O_WRONLY | libc::O_NONBLOCK)
        );
        assert!(!matches(libc::O_RDONLY) && !matches(libc::O_RDWR | libc::O_NONBLOCK));
        assert!(
            !matches(libc::O_NONBLOCK | libc::O_DIRECTORY),
            "the flags of opendir(3)"
        );
    }

    #[test]
    fn only_options_ask_for_file_systems() {
        let asks =
            |line: &str| asks_for_file_system(format!("{line} ").replace(' ', "\0").as_bytes());
        assert!(
            [
                "sync -f a",
                "/bin/sync a -f",
                "sync --file-system a",
                "sync --file a"
            ]
            .into_iter()
            .all(asks)
        );

        assert!(
            ![
                "sync f",
                "sync -d f",
                "sync --data f",
                "sync -- -f",
                "sync -",
                ""
            ]
            .into_iter()
            .any(asks)
        );
    }
}
