//! Below [`Level::SAFEGUARDS`], a replaced disk stayed in the configuration. Only its lack of
//! copies told it from a failed one.

use crate::config::{Config, DiskHealth, Drainee, Level};
use crate::ids::DiskId;

pub(super) fn seems_replaced(config: &Config, disk: DiskId) -> bool {
    let health = config.disks.get(&disk).map(|info| info.health);
    config.level < Level::SAFEGUARDS
        && health == Some(DiskHealth::Failed)
        && config.is_vacant(Drainee::Disk(disk))
}

/// Brings back the disk that a replacement has just retired.
pub(super) fn keep_replaced_disk(config: &mut Config, before: &Config, disk: DiskId) {
    let mut info = before.disks[&disk].clone();
    if !before.is_vacant(Drainee::Disk(disk)) {
        info.health = DiskHealth::Failed;
    }
    config.disks.insert(disk, info);
    config.retired.clone_from(&before.retired);
    config.drains.clone_from(&before.drains);
}

/// The cluster would never have taken these disks back.
pub(super) fn retire_replaced_disks(config: &mut Config) {
    for disk in Vec::from_iter(config.disks.keys().copied()) {
        if seems_replaced(config, disk) {
            config.retire(disk);
        }
    }
}
