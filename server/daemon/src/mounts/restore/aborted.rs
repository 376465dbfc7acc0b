//! Restores a mount whose connection has ended although it is still on its directory.
//!
//! `umount -f` of any bind, in any namespace, aborts the connection that all binds share. The
//! kernel tells the daemon no more than after an unmount, so only the table of mounts shows the
//! difference.
//!
//! Invariant: the mount counts as served or as being restored at every moment. Otherwise the driver
//! of the volumes would make a second one.

use crate::mounts::{Mounts, Remembered, table};
use failure::Outcome;
use std::sync::Arc;
use std::time::Duration;

/// How long an aborted mount stays dead. Whoever has aborted it may go on to unmount it, or its
/// other binds.
const PAUSE: Duration = Duration::from_secs(3);
/// How often the daemon looks at the mount meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fails if the table of mounts cannot be read. That proves neither an abort nor an unmount.
fn is_in_place(mounted: &Remembered) -> Outcome<bool> {
    Ok(table::mounted_at(&mounted.dir)?.is_some_and(|there| mounted.is(&there)))
}

fn has_left(mounted: &Remembered) -> bool {
    matches!(is_in_place(mounted), Ok(false))
}

impl Mounts {
    /// Deals with a mount whose session has ended. Returns false unless it was aborted.
    pub(in crate::mounts) async fn restore_aborted(self: &Arc<Self>, id: u64) -> bool {
        let aborted = loop {
            match self.take_aborted(id) {
                Ok(aborted) => break aborted,
                Err(failure) => tracing::debug!("cannot tell why a mount has ended: {failure}"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let Some(mounted) = aborted else {
            return false;
        };

        // Without a majority, a new mount would hang as the aborted one may have.
        let mut waited = Duration::ZERO;
        while (waited < PAUSE || !self.node.cluster().lease_valid()) && !has_left(&mounted) {
            tokio::time::sleep(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;
        }

        if self.is_to_restore(&mounted) {
            self.tell_of_abort(&mounted);
            self.restore_or_tell(mounted).await;
        }

        let mut state = self.state.lock();
        state.aborts_pending -= 1;
        state.aborts_handled += 1;
        true
    }

    /// How many aborts the daemon has dealt with. Each has ended the binds of the driver too.
    pub(crate) fn aborts_handled(&self) -> u64 {
        self.state.lock().aborts_handled
    }

    /// Counts a served mount as missing, if it is still on its directory.
    fn take_aborted(&self, id: u64) -> Outcome<Option<Remembered>> {
        let mut state = self.state.lock();
        let Some((mounted, _)) = state.live.get(&id).cloned() else {
            return Ok(None);
        };

        // A newer mount on this directory can have the same device number.
        let is_replaced = state
            .live
            .iter()
            .any(|(other_id, (other, _))| *other_id != id && other.is_same(&mounted));
        if state.stopping || is_replaced || !is_in_place(&mounted)? {
            return Ok(None);
        }

        state.live.remove(&id);
        state.missing.push(mounted.clone());
        state.aborts_pending += 1;
        Ok(Some(mounted))
    }

    /// A new mount request takes the directory from the missing mounts, and a stop leaves them to
    /// the next daemon.
    fn is_to_restore(&self, mounted: &Remembered) -> bool {
        let state = self.state.lock();
        !state.stopping && state.missing.contains(mounted)
    }

    fn tell_of_abort(&self, mounted: &Remembered) {
        let fs = &mounted.fs;
        let dir = mounted.dir.display();
        if has_left(mounted) {
            let text = format!("{fs} is unmounted from {dir}");
            self.events().add_of_mount(&mounted.dir, false, text);
        } else {
            let text = format!(
                "the mount of {fs} on {dir} was aborted, as by 'umount -f' of it or of a bind, and \
                 pulsard mounts it again; restart the programs that had files open there"
            );
            self.events().add_of_mount(&mounted.dir, true, text);
        }
    }
}
