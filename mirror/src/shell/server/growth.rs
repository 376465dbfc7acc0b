//! Keeps each disk as large as the configuration says.
//!
//! A disk grows first, and the configuration follows. So only a disk that was restored from an
//! image can be smaller. It repeats its growth before it takes part in a recovery, which then finds
//! the rollback. If its device has shrunk too, the disk fails with its data untouched.

use crate::shell::disk::Disk;
use crate::shell::server::Server;
use cluster::config::Config;
use cluster::{DiskId, View, watch};
use std::io;
use std::sync::Arc;

/// The size of a disk in data blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSize {
    /// What its label says.
    pub blocks: u64,
    /// What its device has space for.
    pub capacity: u64,
}

/// Returns a disk's size in the configuration, if the disk must grow to that size.
pub(crate) fn missed_growth(config: &Config, id: DiskId, disk: &Disk) -> Option<u64> {
    let expected = config.disks.get(&id)?.blocks;
    // An offline repair writes no labels. It leaves out the copies behind the disk's end.
    let is_offline = disk.with(|core| core.is_offline);
    (expected > disk.data_blocks() && !is_offline).then_some(expected)
}

/// Repeats each growth that a disk has missed.
pub(crate) async fn follow(
    server: Arc<Server>,
    id: DiskId,
    disk: Arc<Disk>,
    mut views: watch::Receiver<Arc<View>>,
) {
    loop {
        let config = views.borrow_and_update().config.clone();
        if let Some(expected) = missed_growth(&config, id, &disk) {
            tracing::warn!("{id} is from before its growth, so it grows again");
            if let Err(error) = disk.grow(expected).await {
                let why = format!("it is from before its growth, and cannot grow again: {error}");
                disk.fault(&io::Error::other(why));
                return;
            }
            server.opened.notify_waiters();
        }

        if views.changed().await.is_err() {
            return;
        }
    }
}
