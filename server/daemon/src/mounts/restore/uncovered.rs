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
//! - For the same reason, the daemon does not wait for a pause of a busy sandbox. It tries only
//!   when it notices the unmount, and then tells the user.
//! - The daemon forgets a dead mount before it serves another mount on that directory, which can
//!   get the same device number.

use super::{attacher, binds};
use crate::mounts::serve::further::{is_hidden, own_table};
use crate::mounts::{Mounts, Remembered, State, table};
use failure::Outcome;
use linux::mounts::{self, Mounted};
use std::fs::File;
use std::io;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The pause after a look. A host of containers has a large table, and changes it often.
const PAUSE: Duration = Duration::from_millis(250);
/// How often the daemon looks whether a removal has happened, and the pause between two looks.
const POLLS_MAX: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A mount that a user has unmounted, and that has left a dead mount.
#[derive(Clone)]
pub(in crate::mounts) struct Unmounted {
    mounted: Remembered,
    was_busy: bool,
}

impl Unmounted {
    pub(in crate::mounts) fn new(mounted: &Remembered) -> Unmounted {
        Unmounted {
            mounted: mounted.clone(),
            was_busy: false,
        }
    }
}

impl Remembered {
    /// Whether any namespace may show this mount, on any directory.
    fn has_copy(&self) -> bool {
        let Ok(namespaces) = binds::namespaces() else {
            return true;
        };
        let mut all = namespaces.iter().flat_map(|namespace| &namespace.mounts);
        all.any(|there| self.is(there))
    }

    fn find_dead_below<'a>(&self, table: &'a [Mounted]) -> Option<&'a Mounted> {
        table
            .iter()
            .find(|there| there.dir == self.dir && self.was_above(there))
    }

    /// The dead mount that was below this one, if no mount hides it.
    fn find_uncovered(&self) -> Option<Mounted> {
        let all = mounts::all().ok()?;
        let dead = self.find_dead_below(&all)?;
        (!is_hidden(dead, &all)).then(|| dead.clone())
    }

    /// Unmounts the dead mount that was below this one. Returns whether that has succeeded.
    fn remove_if_idle(&self, dead: &Mounted) -> bool {
        // The process may need this daemon's replies to end, but the mount leaves the table first.
        let Ok(mut process) = attacher::start_removal(dead) else {
            return false;
        };
        let is_gone = || own_table().is_ok_and(|table| self.find_dead_below(&table).is_none());
        for _ in 0..POLLS_MAX {
            std::thread::sleep(POLL_INTERVAL);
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
                self.unmounted.push(Unmounted::new(first));
                first.below = None;
            } else if !table.iter().any(|there| first.was_above(there)) {
                first.below = None;
            }
        }

        self.unmounted
            .retain(|entry| entry.mounted.find_dead_below(table).is_some());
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
    pub(in crate::mounts) fn remove_uncovered_by(&self, recorded: &Remembered) {
        // An interrupted replacement uncovers the dead mount too, which must guard the directory.
        let was_interrupted = recorded.device.is_empty();
        let is_missing = self.state.lock().missing.contains(recorded);
        if recorded.below.is_some()
            && is_missing
            && !was_interrupted
            && let Some(dead) = recorded.find_uncovered()
        {
            recorded.remove_if_idle(&dead);
        }
    }

    /// Removes the busy dead mount that [`Self::remove_uncovered_by`] has left, unless a sandbox
    /// would lose its mount too.
    pub(in crate::mounts) fn remove_busy_below(&self, recorded: &Remembered) -> Outcome<()> {
        table::check_on_top(&recorded.dir)?;
        if tokio::task::block_in_place(|| recorded.has_copy()) {
            self.report_busy(recorded);
            return Ok(());
        }
        table::take_away(&recorded.dir)
    }

    /// Frees the directories of the mounts that users have unmounted.
    pub(in crate::mounts) fn remove_uncovered(&self) {
        let mut state = self.state.lock();
        if !state.has_dead_below() {
            return;
        }

        // Under the lock, no entry is newer than the table.
        let Ok(table) = own_table() else { return };
        state.update_unmounted(&table);
        let unmounted = state.unmounted.clone();
        drop(state);

        for entry in unmounted {
            self.free_directory(&entry);
        }
    }

    fn free_directory(&self, entry: &Unmounted) {
        let mounted = &entry.mounted;
        let may_force = self.is_unused(mounted);
        if entry.was_busy && !may_force {
            return;
        }
        let Some(dead) = mounted.find_uncovered() else {
            return;
        };

        let is_gone = if may_force {
            table::take_away(&mounted.dir).is_ok()
        } else {
            mounted.remove_if_idle(&dead)
        };

        let mut state = self.state.lock();
        state.unmounted.retain(|other| other.mounted != *mounted);
        if !is_gone {
            state.unmounted.push(Unmounted {
                mounted: mounted.clone(),
                was_busy: true,
            });
        }
        drop(state);

        self.remember();
        if !is_gone && !self.is_unused(mounted) {
            self.report_busy(mounted);
        }
    }

    /// Whether no program can reach a mount any more.
    fn is_unused(&self, mounted: &Remembered) -> bool {
        let has_connection = self.state.lock().has_connection_of(mounted);
        !has_connection && !mounted.has_copy()
    }

    fn report_busy(&self, mounted: &Remembered) {
        let fs = &mounted.fs;
        let dir = mounted.dir.display();
        let text = format!(
            "a dead mount of {fs} stays on {dir}, because programs use that directory, perhaps in \
             a container or sandbox; stop them, and run 'umount {dir}' again"
        );
        self.events().add_of_mount(&mounted.dir, true, text);
    }
}
