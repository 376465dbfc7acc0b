//! Follows the mounts inside a Pulsar mount that the daemon replaces.

use crate::mounts::{Mounts, Remembered, table};
use failure::Outcome;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Groups mounts so that each one follows those that it is in.
pub(in crate::mounts) fn nests(mut mounts: Vec<Remembered>) -> Vec<Vec<Remembered>> {
    mounts.sort_by(|a, b| a.dir.cmp(&b.dir));
    let mut nests: Vec<Vec<Remembered>> = Vec::new();
    for mounted in mounts {
        match nests.last_mut() {
            Some(nest) if nest.iter().any(|outer| mounted.dir.starts_with(&outer.dir)) => {
                nest.push(mounted)
            }
            _ => nests.push(vec![mounted]),
        }
    }
    nests
}

impl Mounts {
    /// Reports the inner mounts that the dead mount had `before`, and that are gone.
    pub(super) fn report_lost_inner(&self, dir: &Path, before: &BTreeSet<PathBuf>) -> Outcome<()> {
        for gone in before.difference(&table::inner(dir)?) {
            self.report_gone(gone);
        }
        Ok(())
    }
}
