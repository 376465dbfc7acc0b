//! Finds a disk that has worked on in a time that its cluster has forgotten through a restore.
//!
//! The cluster protects the copies that it knows. Only `salvage` reaches the mirrors that were made
//! in that time, so `join` warns, and no command erases such a disk without asking.

use super::labels::{Identity, carried};
use cluster::config::Config;
use mirror::format::OpenError;
use mirror::format::halves::FrontId;
use mirror::{Ssd, config_copy};
use std::path::Path;
use std::sync::Arc;

/// Whether a disk, or one with a front on this SSD, may have writes that `config` has no place for.
pub async fn is_ahead(path: &Path, config: &Config) -> bool {
    for (uuid, on_disk) in carried(path).await {
        let known = config
            .disks
            .iter()
            .find(|(_, disk)| Some(disk.uuid) == uuid);
        if known.is_some_and(|(id, _)| config.forgotten_time(*id, &on_disk.config).is_some()) {
            return true;
        }
    }
    false
}

/// Whether a cluster has used a disk, or one with a front on this SSD. A label that an interrupted
/// command has left comes with no configuration that lists it.
pub(crate) async fn has_served(path: &Path, label: &Identity) -> bool {
    // The configuration of such a disk lies on its SSD, but its label counts the flushes of data.
    if let Some(back) = label.back() {
        return back.stamp > 0;
    }

    for (uuid, on_disk) in carried(path).await {
        let mut disks = on_disk.config.disks.values();
        if disks.any(|disk| Some(disk.uuid) == uuid) {
            return true;
        }
    }
    false
}

/// Like [`has_served`], for one front of an open SSD. A front that cannot be read may have served.
pub(crate) async fn front_may_have_served(ssd: &Arc<Ssd>, id: FrontId, disk: [u8; 16]) -> bool {
    let front = match ssd.open_front(id, disk).await {
        Ok(front) => front,
        Err(error) => return !matches!(error, OpenError::NoFront { .. }),
    };
    match config_copy::read(&front).await {
        Ok(Some(on_disk)) => on_disk.config.disks.values().any(|own| own.uuid == disk),
        Ok(None) => false,
        Err(_) => true,
    }
}
