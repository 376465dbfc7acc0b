//! Stops serving the mounts, and leaves them to their descriptor keepers.

use super::fd_keeper::FdKeeper;
use crate::mounts::{Mounts, Remembered, Served, table};
use fuse::{MountState, Unmount};
use node::Node;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

/// The timeout for each step when the daemon stops serving a mount.
pub(in crate::mounts) const ENDING: Duration = Duration::from_secs(3);
/// The longest wait for the pages of mappings. Other programs still write meanwhile, so durable
/// writes do not prove that these pages advance.
const STORES_TIME_MAX: Duration = Duration::from_secs(3600);
/// The same while a mirror is out of reach, for which the pages probably wait.
const STORES_OUTAGE_MAX: Duration = Duration::from_secs(240);

/// The mount states of a daemon that stops, each with its unsaved inodes.
pub(crate) struct Unsaved(Vec<(Arc<MountState>, Vec<u64>)>);

impl Unsaved {
    /// The record has their loss now, so the next daemon must not add it again.
    pub(crate) fn note_recorded(self) {
        for (mount_state, inodes) in self.0 {
            mount_state.note_recorded(inodes);
        }
    }
}

impl Mounts {
    /// Stops serving all mounts. Their calls return errors, and their connections stay.
    pub async fn stop(&self) {
        let _ = tokio::time::timeout(ENDING, self.leave_borders()).await;
        for hold in self.holds().await.values_mut() {
            let is_held = hold
                .fd_keeper
                .as_ref()
                .is_some_and(|fd_keeper| self.fd_keepers.has(fd_keeper));
            if !is_held && let Err(e) = self.renew(hold) {
                self.report_unheld(hold, &e);
            }
        }
        self.follow_unmounts();
        let live: Vec<_> = {
            let mut state = self.state.lock();
            state.stopping = true;
            state.live.values().cloned().collect()
        };
        tokio::task::block_in_place(|| self.look_at_binds());

        let mut ending = tokio::task::JoinSet::new();
        for (mounted, handle) in live {
            let node = self.node.clone();
            ending.spawn(async move {
                save_stores(&node, &mounted, &handle).await;
                let idle = handle.stop();
                if node.cluster().lease_valid() {
                    let _ = tokio::time::timeout(ENDING, idle).await;
                }
            });
        }
        while ending.join_next().await.is_some() {}
    }

    /// The changes that are not durable. A stop that has run out of time may not have reached all
    /// mounts, so this stops the others.
    pub(crate) async fn unsaved(&self) -> Unsaved {
        let live = Vec::from_iter(self.state.lock().live.values().cloned());
        for (_, handle) in live {
            drop(handle.stop());
        }

        let mut all = Vec::new();
        for hold in self.holds().await.values() {
            let inodes = hold.mount_state.unsaved().into_keys().collect();
            all.push((hold.mount_state.clone(), inodes));
        }
        Unsaved(all)
    }

    /// Leaves all mounts unserved, also those that this daemon has not reached.
    pub(crate) async fn leave_to_fd_keepers(&self) {
        let holds = self.holds().await;
        let fd_keepers = holds.values().flat_map(|hold| &hold.fd_keeper);
        let served = Vec::from_iter(fd_keepers.map(FdKeeper::process));
        let awaited = self.state.lock().awaited.clone();
        let left = tokio::task::block_in_place(|| {
            self.fd_keepers.leave(&served, &awaited)?;
            self.state_files.remove_incomplete()
        });
        if let Err(error) = left {
            tracing::warn!("the descriptor keepers will take this stop for a crash: {error}");
        }
    }
}

/// Whether a path still leads to a mount. After `umount -l` it does not, although programs use the
/// mount.
fn is_seen(dir: &Path, device: Option<&String>) -> bool {
    table::mounted_at(dir).is_ok_and(|there| {
        there.is_some_and(|there| device.is_none_or(|device| there.device.to_string() == *device))
    })
}

/// Takes the dirty pages of mappings from the kernel. Those that the daemon cannot write count as a
/// loss.
async fn save_stores(node: &Node, mounted: &Remembered, handle: &Served) {
    let fetch = async {
        if is_seen(&mounted.dir, Some(&mounted.device)) {
            // `sync` is quicker, because it sends many pages at once. It runs as a separate
            // process, because the daemon could not exit while one of its threads is blocked in
            // that call.
            let mut sync = tokio::process::Command::new("sync");
            sync.arg("-f")
                .arg(&mounted.dir)
                .stdin(Stdio::null())
                .kill_on_drop(true);
            let _ = tokio::time::timeout(ENDING, sync.status()).await;
        }
        handle.write_back_mappings().await;
    };

    let is_all_in_reach = || {
        let config = node.config();
        config.only_on(|disk| !config.serves(disk)).is_empty()
    };
    let written = node.damage.written();
    let is_fetched = node.cluster().lease_valid()
        && tokio::select! {
            biased;
            () = fetch => true,
            () = node.damage.changes_stand_still(&written, ENDING * 2) => false,
            () = stores_are_overdue(is_all_in_reach) => false,
        };
    if !is_fetched
        && tokio::time::timeout(ENDING, handle.give_up_writeback())
            .await
            .is_err()
    {
        tracing::warn!(
            "data that programs wrote through mmap on {} may be lost",
            mounted.dir.display()
        );
    }
}

/// Returns when a stop has waited long enough for the pages of mappings.
async fn stores_are_overdue(is_all_in_reach: impl Fn() -> bool) {
    let mut waited = Duration::ZERO;
    let mut outage = Duration::ZERO;
    while waited < STORES_TIME_MAX && outage < STORES_OUTAGE_MAX {
        tokio::time::sleep(ENDING).await;
        waited += ENDING;
        if !is_all_in_reach() {
            outage += ENDING;
        }
    }
}

/// Ends the connection of a mount, and leaves it in place.
pub(in crate::mounts) async fn end(dir: &Path, handle: Arc<Served>) {
    if !is_seen(dir, None) {
        return tracing::warn!(
            "cannot find the mount on {}: pulsard serves it until it exits",
            dir.display()
        );
    }

    let abort = {
        let handle = handle.clone();
        tokio::task::spawn_blocking(move || handle.unmount(Unmount::Keep))
    };
    if !matches!(tokio::time::timeout(ENDING, abort).await, Ok(Ok(Ok(())))) {
        tracing::warn!(
            "cannot stop serving {} cleanly: pulsard serves it until it exits",
            dir.display()
        );
    }
    let _ = tokio::time::timeout(ENDING, handle.ended()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_mapped_pages_ends() {
        for (is_all_in_reach, minutes) in [(true, 60), (false, 4)] {
            let began = tokio::time::Instant::now();
            stores_are_overdue(|| is_all_in_reach).await;
            assert_eq!(began.elapsed().as_secs() / 60, minutes);
        }
    }
}
