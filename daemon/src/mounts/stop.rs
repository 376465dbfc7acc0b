//! Stops serving the mounts, and leaves them in place.

use super::{Mounts, Remembered, Served, binds, table};
use fuse::Unmount;
use node::Node;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

/// The timeout for each step when the daemon stops serving a mount.
pub(super) const ENDING: Duration = Duration::from_secs(3);

impl Mounts {
    /// Stops serving all mounts, and leaves them in place.
    pub async fn stop(&self) {
        // A descriptor keeper that is starting just now must exist before the daemon ends them all.
        drop(self.holds().await);
        let live: Vec<_> = {
            let mut state = self.state.lock();
            state.stopping = true;
            state.live.values().cloned().collect()
        };
        let earlier = self.state.lock().nested.clone();
        let nested = binds::nested(&earlier);
        if nested != earlier {
            self.state.lock().nested = nested;
            self.remember();
        }

        self.keep_inner(live.iter().map(|(mounted, _)| &*mounted.dir).collect())
            .await;
        let mut ending = tokio::task::JoinSet::new();
        for (mounted, handle) in live {
            let node = self.node.clone();
            ending.spawn(async move {
                save_stores(&node, &mounted, &handle).await;
                end(&mounted.dir, Some(&mounted.device), handle).await;
            });
        }
        while ending.join_next().await.is_some() {}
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
        handle.fetch_stores().await;
    };

    let is_fetched = node.cluster().lease_valid()
        && tokio::select! {
            biased;
            () = fetch => true,
            () = node.writes_stand_still(ENDING * 2) => false,
        };
    if !is_fetched
        && tokio::time::timeout(ENDING, handle.give_up_stores())
            .await
            .is_err()
    {
        tracing::warn!(
            "data that programs wrote through mmap on {} may be lost",
            mounted.dir.display()
        );
    }
}

/// Stops serving a mount, and leaves it in place.
pub(super) async fn end(dir: &Path, device: Option<&String>, handle: Arc<Served>) {
    if !is_seen(dir, device) {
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
