//! Keeps a snapshot from deletion for a whole command, which may restore several directories, or
//! copy a volume.
//!
//! A socket carries the hold, so a killed command leaves none behind. The daemon itself guards the
//! files that it has begun to change.

use crate::cli::DaemonChoice;
use crate::cli::cluster::CHANGE;
use daemon::control::Request;
use daemon::control::transfer::Order;
use failure::{Cause, Context, Outcome, bail};
use reports::answer::Answer;
use std::io::Read;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// How long the command waits for the end of its hold.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(10);

#[must_use = "the hold ends with this value"]
pub(in crate::cli) struct SourceHold(Option<UnixStream>);

impl SourceHold {
    /// Fails if the daemon is too old to guard a restore, unless the command `is_forced`.
    pub(in crate::cli) fn take(
        place: &DaemonChoice,
        fs: &str,
        snapshot: &str,
        is_forced: bool,
    ) -> Outcome<SourceHold> {
        let (own, theirs) = UnixStream::pair().context(|| "cannot create a socket".into())?;
        let request = Request::Transfer(Order::HoldForRestore {
            fs: fs.into(),
            snapshot: snapshot.into(),
        });
        let client = place.client()?;
        let answer = match client.call_with(request, Some(theirs.into()), CHANGE, drop) {
            // Window rc.4: its daemon runs until somebody restarts it.
            Err(failure) if failure.cause == Some(Cause::UnknownRequest) => {
                if is_forced {
                    return Ok(SourceHold(None));
                }
                bail!(
                    "the daemon still runs an older version, which restores files beneath \
                     programs and lets others delete the snapshot meanwhile; run 'pulsar restart' \
                     first, or add --force"
                );
            }
            answer => answer?,
        };

        let warning = expect_answer!(answer, Answer::Done { text } => text);
        if !warning.is_empty() {
            tell!("warning: {warning}");
        }
        Ok(SourceHold(Some(own)))
    }
}

impl Drop for SourceHold {
    /// Waits until the daemon closes its end, because the next command may delete the snapshot.
    fn drop(&mut self) {
        if let Some(socket) = &mut self.0
            && socket.set_read_timeout(Some(RELEASE_TIME_MAX)).is_ok()
            && socket.shutdown(Shutdown::Write).is_ok()
        {
            let _ = socket.read(&mut [0]);
        }
    }
}
