//! Removes the dead mount that an unmount has uncovered.
//!
//! A restored mount lies on its dead predecessor if the kernel is older than Linux 6.5, or if a
//! sandbox has its own copy (`spread`). Users expect one `umount` to free the directory. The
//! connection gives no sign of that while a sandbox keeps it alive, so the daemon watches the table
//! of mounts.
//!
//! Invariants:
//! - The kernel passes the removal on to sandboxes. So the daemon uses no force while they may have
//!   open files: their programs would write into the bare directory.
//! - The daemon forgets a dead mount before it serves another mount on that directory, which can
//!   get the same device number.

use super::further::{is_hidden, own_table};
use super::{Mounts, Remembered, State, attacher};
use fuse::Unmount;
use linux::mounts::{self, Mounted};
use std::fs::File;
use std::io;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The pause after a look. A host of containers has a large table, and changes it often.
const PAUSE: Duration = Duration::from_millis(250);
/// How often the daemon looks whether a removal has happened, and the pause between two looks.
const LOOKS_MAX: usize = 100;
const LOOK: Duration = Duration::from_millis(20);

impl Remembered {
    fn find_dead_below<'a>(&self, table: &'a [Mounted]) -> Option<&'a Mounted> {
        table
            .iter()
            .find(|there| there.dir == self.dir && self.was_above(there))
    }

    /// Unmounts the dead mount that was below this one, if no mount hides it. Returns whether that
    /// has succeeded.
    fn remove_dead_below(&self, how: Unmount) -> bool {
        let all = mounts::all().unwrap_or_default();
        let Some(dead) = self.find_dead_below(&all) else {
            return false;
        };
        if is_hidden(dead, &all) {
            return false;
        }
        if how == Unmount::Abort {
            return fuse::unmount(&self.dir, how).is_ok();
        }

        // The process may need this daemon's replies to end, but the mount leaves the table first.
        let Ok(mut process) = attacher::start_removal(dead) else {
            return false;
        };
        let is_gone = || own_table().is_ok_and(|table| self.find_dead_below(&table).is_none());
        for _ in 0..LOOKS_MAX {
            std::thread::sleep(LOOK);
            let is_running = matches!(process.try_wait(), Ok(None));
            if !is_running || is_gone() {
                break;
            }
        }

        let _ = std::thread::Builder::new().spawn(move || process.wait());
        is_gone()
    }
}

impl State {
    fn has_dead_below(&self) -> bool {
        let served = self.served();
        !self.unmounted.is_empty() || served.iter().any(|(mounted, _)| mounted.below.is_some())
    }

    /// Whether programs can still use the connection of a mount, in any namespace.
    fn has_connection_of(&self, mounted: &Remembered) -> bool {
        let live = self.live.values().map(|(first, _)| first);
        live.chain(&self.missing)
            .any(|first| first.shares_cache_with(mounted))
    }

    fn update_unmounted(&mut self, table: &[Mounted]) {
        for (first, _) in self.live.values_mut() {
            if first.find_in(table).is_some() {
                continue;
            }

            if first.find_dead_below(table).is_some() {
                self.unmounted.push(first.clone());
                first.below = None;
            } else if !table.iter().any(|there| first.was_above(there)) {
                first.below = None;
            }
        }

        self.unmounted
            .retain(|mounted| mounted.find_dead_below(table).is_some());
    }
}

impl Mounts {
    /// Follows each unmount at once, while a mount lies on a dead one.
    pub(crate) async fn watch_unmounts(&self) {
        if let Err(e) = self.watch_table().await {
            tracing::warn!("cannot watch the table of mounts: {e}");
        }
    }

    async fn watch_table(&self) -> io::Result<()> {
        let table = File::open("/proc/self/mountinfo")?;
        // SAFETY: the result owns the file, so its descriptor stays open and the same.
        let changes = unsafe { AsyncFd::register_with_interest(table, Interest::READABLE) }?;
        loop {
            // The file is always readable, but the kernel reports that anew after each change.
            changes.readable().await?.clear_ready();
            if self.state.lock().has_dead_below() {
                tokio::task::block_in_place(|| self.follow_unmounts());
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    /// Frees the directory of a mount that a user has unmounted while no daemon served it.
    pub(super) fn remove_uncovered_by(&self, recorded: &Remembered) {
        // An interrupted replacement uncovers the dead mount too, which must guard the directory.
        let was_interrupted = recorded.device.is_empty();
        let is_missing = self.state.lock().missing.contains(recorded);
        if recorded.below.is_some() && is_missing && !was_interrupted {
            recorded.remove_dead_below(Unmount::Idle);
        }
    }

    /// Frees the directories of the mounts that users have unmounted. A busy one waits for a later
    /// call.
    pub(super) fn remove_uncovered(&self) {
        let mut state = self.state.lock();
        if !state.has_dead_below() {
            return;
        }

        // Under the lock, no entry is newer than the table.
        let Ok(table) = own_table() else { return };
        state.update_unmounted(&table);
        let unmounted = state.unmounted.clone();
        drop(state);

        for mounted in unmounted {
            let how = if self.state.lock().has_connection_of(&mounted) {
                Unmount::Idle
            } else {
                Unmount::Abort
            };
            if mounted.remove_dead_below(how) {
                self.state
                    .lock()
                    .unmounted
                    .retain(|other| *other != mounted);
                self.remember();
            }
        }
    }
}
