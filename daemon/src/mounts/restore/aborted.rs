//! Restores a mount whose connection has ended although it is still on its directory.
//!
//! `umount -f` of any bind, in any namespace, aborts the connection that all binds share. The
//! kernel tells the daemon no more than after an unmount, so only the table of mounts shows the
//! difference.
//!
//! Invariant: the mount counts as served or as being restored at every moment. Otherwise the driver
//! of the volumes would make a second one.

use crate::mounts::{Mounts, Remembered, table};
use node::report::events::Kind;
use std::sync::Arc;
use std::time::Duration;

/// How long an aborted mount stays dead. Whoever has aborted it may go on to unmount it, or its
/// other binds.
const PAUSE: Duration = Duration::from_secs(3);
/// How often the daemon looks at the mount meanwhile.
const LOOK: Duration = Duration::from_millis(100);

fn is_in_place(mounted: &Remembered) -> bool {
    matches!(table::mounted_at(&mounted.dir), Ok(Some(there)) if mounted.is(&there))
}

impl Mounts {
    /// Deals with a mount whose session has ended. Returns false at once unless it was aborted.
    pub(in crate::mounts) async fn restore_aborted(self: &Arc<Self>, id: u64) -> bool {
        let Some(mounted) = self.take_aborted(id) else {
            return false;
        };

        // Without a majority, a new mount would hang as the aborted one may have.
        let mut waited = Duration::ZERO;
        while (waited < PAUSE || !self.node.cluster().lease_valid()) && is_in_place(&mounted) {
            tokio::time::sleep(LOOK).await;
            waited += LOOK;
        }

        if self.is_to_restore(&mounted) {
            self.tell_of_abort(&mounted);
            self.restore_or_tell(mounted, true).await;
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
    fn take_aborted(&self, id: u64) -> Option<Remembered> {
        let mut state = self.state.lock();
        let mounted = state.live.get(&id)?.0.clone();

        // A newer mount on this directory can have the same device number.
        let is_replaced = state
            .live
            .iter()
            .any(|(other_id, (other, _))| *other_id != id && other.is_same(&mounted));
        if state.stopping || is_replaced || !is_in_place(&mounted) {
            return None;
        }

        state.live.remove(&id);
        state.missing.push(mounted.clone());
        state.aborts_pending += 1;
        Some(mounted)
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
        if is_in_place(mounted) {
            let text = format!(
                "the mount of {fs} on {dir} was aborted, as by 'umount -f' of it or of a bind, and \
                 pulsard mounts it again; restart the programs that had files open there"
            );
            self.events().add(Kind::Mount, true, text);
        } else {
            let text = format!("{fs} is unmounted from {dir}");
            self.events().add(Kind::Mount, false, text);
        }
    }
}
