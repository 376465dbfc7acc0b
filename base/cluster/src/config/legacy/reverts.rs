//! Below [`Level::REVERTS`], a configuration may come from a node that recorded no reverts. Its
//! open losses then stand in for the record.

use crate::config::{Config, Level, Revert};
use crate::ids::FsId;

/// The last revert of a file system that has no record of one.
pub(in crate::config) fn unrecorded_revert(config: &Config, fs: FsId) -> Revert {
    let mut revert = Revert::default();
    if config.level >= Level::REVERTS {
        return revert;
    }

    let safeguards = &config.safeguards;
    for (mirror, epoch) in safeguards.suspect.iter().chain(&safeguards.unacknowledged) {
        if config.belongs_to(*mirror, fs) {
            revert.epoch = revert.epoch.max(*epoch);
        }
    }
    revert
}

/// Records the reverts for which open losses stand in. Call this before these stop doing so,
/// because a last revert must not fall.
pub(super) fn keep_unrecorded_reverts(config: &mut Config) {
    // The encodings of earlier levels have no place for the record.
    if config.level < Level::PLANNER {
        return;
    }

    for fs in Vec::from_iter(config.filesystems.keys().copied()) {
        let revert = config.last_revert(fs);
        if revert != Revert::default() {
            config.reverts.insert(fs, revert);
        }
    }
}
