//! The tasks that run beside a mount until it ends.

use super::Mounts;
use crate::requests::context::Context;
use fs::FileSystem;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// How often `tend` does its work.
const TEND: Duration = Duration::from_millis(500);

pub(super) fn start(cx: &Arc<Context>, fs: &Arc<FileSystem>, mounts: &Arc<Mounts>) {
    let tending = cx
        .loss_guard
        .clone()
        .tend(fs.shared_disk(), cx.stuck.clone());
    let sweeping = sweep_names(Arc::downgrade(cx));
    let tripwires = tend_tripwire(Arc::downgrade(cx));
    let mut stop = cx.stop.clone();
    cx.runtime.spawn(async move {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stopped| *stopped) => {}
            () = tending => {}
            () = sweeping => {}
            () = tripwires => {}
        }
    });

    cx.runtime.spawn(free(fs.clone(), cx.stop.clone()));
    cx.runtime.spawn(tend(
        Arc::downgrade(fs),
        Arc::downgrade(mounts),
        cx.stop.clone(),
    ));
}

/// Regular upkeep of a mounted file system.
async fn tend(fs: Weak<FileSystem>, mounts: Weak<Mounts>, mut stop: watch::Receiver<bool>) {
    loop {
        let stopped = tokio::select! {
            biased;
            _ = stop.wait_for(|stopped| *stopped) => true,
            () = tokio::time::sleep(TEND) => false,
        };
        let Some(fs) = fs.upgrade() else { return };
        fs.let_go(stopped).await;
        fs.review_kept(false);

        if stopped {
            // The collector finds any blocks that are still allocated when the disk stops.
            fs.free_removed().await;
            return;
        }

        let changed = fs.set_access_times().await;
        if let Some(mounts) = mounts.upgrade() {
            for ino in changed {
                mounts.each(|mount| mount.changed(ino.0));
            }
            mounts.each(|mount| mount.note_epoch());
        }
    }
}

/// Forgets the kernel's names when they have expired.
async fn sweep_names(mount: Weak<Context>) {
    while let Some(()) = mount
        .upgrade()
        .map(|mount| mount.cache.names().sweep(tokio::time::Instant::now()))
    {
        tokio::time::sleep(TEND).await;
    }
}

/// Never returns.
async fn tend_tripwire(mount: Weak<Context>) {
    let mut last_use = tokio::time::Instant::now();
    while let Some(mount) = mount.upgrade().filter(|mount| mount.tripwires.are_needed()) {
        mount.tend_tripwire(&mut last_use);
        drop(mount);
        tokio::time::sleep(TEND).await;
    }
    std::future::pending().await
}

/// Frees large removed files in the background.
async fn free(fs: Arc<FileSystem>, mut stop: watch::Receiver<bool>) {
    loop {
        fs.free_gently().await;
        tokio::select! {
            biased;
            _ = stop.wait_for(|stopped| *stopped) => return,
            () = fs.removed() => {}
        }
    }
}
