//! Finds a disk that has worked on in a time that its cluster has forgotten through a restore.
//!
//! The disk's node would report a split. If that node has lost its system, only the configuration
//! on the disk still shows that time.

use super::labels::open_soon;
use cluster::DiskId;
use cluster::config::{Config, MemberState};
use mirror::{FileDevice, config_copy};
use std::path::Path;

/// Whether a resync under `config` could overwrite writes that only this disk has.
pub async fn is_ahead(path: &Path, uuid: [u8; 16], config: &Config) -> bool {
    let Some((id, _)) = config.disks.iter().find(|(_, disk)| disk.uuid == uuid) else {
        return false;
    };
    let Ok(device) = open_soon(path, FileDevice::open_read_only).await else {
        return false;
    };
    let Ok(Some((_, on_disk))) = config_copy::read(&device).await else {
        return false;
    };
    has_outlived_its_sources(*id, &on_disk, config)
}

/// Whether a copy that `config` calls stale was current later, and without the copies that `config`
/// calls current.
fn has_outlived_its_sources(disk: DiskId, on_disk: &Config, config: &Config) -> bool {
    for (id, mirror) in &config.mirrors {
        let own = mirror.members.iter().find(|copy| copy.disk == disk);
        let Some(MemberState::Stale { since }) = own.map(|copy| copy.state) else {
            continue;
        };
        if since >= on_disk.epoch || config.rollbacks.holds(*id, disk) {
            continue;
        }

        let current = on_disk.in_sync_disks(*id);
        let sources = config.in_sync_disks(*id);
        if current.contains(&disk) && !sources.iter().any(|source| current.contains(source)) {
            return true;
        }
    }
    false
}
