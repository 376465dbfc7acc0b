//! Says which reverts end a term. A service has the abandoned lineage in its memory, so it must
//! start again.
//!
//! Each service depends on the catalog's file system too: after its revert, a new description can
//! get the edition of an abandoned one.
//!
//! Excludes: the end of the term (`owner`).

use crate::catalog::Service;
use crate::catalog::kind::GroupKind;
use crate::store::{FS_NAME, JOURNALS_NAME};
use cluster::config::Revert;
use cluster::{Config, Epoch};

fn revert_of(config: &Config, name: &str) -> Revert {
    match config.fs_named(name) {
        Some((fs, _)) => config.last_revert(fs),
        None => Revert::default(),
    }
}

/// The last revert of the catalog, the offers and the records.
pub(crate) fn of_catalog(config: &Config) -> Revert {
    revert_of(config, FS_NAME)
}

/// Whether the cluster may have forgotten checkpoints that are later than one of this epoch.
pub(crate) fn may_have_lost_checkpoints(config: &Config, since: Epoch) -> bool {
    revert_of(config, JOURNALS_NAME).abandons(since) || of_catalog(config).abandons(since)
}

/// Whether a file system of these services has reverted after an epoch.
pub(crate) fn has_reverted<'a>(
    config: &Config,
    services: impl IntoIterator<Item = &'a Service>,
    since: Epoch,
) -> bool {
    for service in services {
        let mut used = service.filesystems();
        if used.any(|fs| config.last_revert(fs).abandons(since)) {
            return true;
        }

        // The member of a troupe has no journal, but follows that of its leader.
        let uses_journal = service.kind() != GroupKind::Program;
        if uses_journal && revert_of(config, JOURNALS_NAME).abandons(since) {
            return true;
        }
    }

    of_catalog(config).abandons(since)
}
