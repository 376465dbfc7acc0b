//! Restores or reports the mounts inside a Pulsar mount that the daemon replaces.
//!
//! Invariant: the new mount is read-only until its inner mounts are back, so that no program writes
//! below them.
//!
//! Excludes: the process that has them meanwhile (`anchor`).

use super::anchor::Anchor;
use crate::mounts::table::MountOptions;
use crate::mounts::{Mounts, Remembered, table};
use node::failure::{Context, Outcome};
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
    pub(in crate::mounts) fn anchor(&self, dir: &Path) -> Anchor {
        Anchor::of(self.file.parent().unwrap_or(&self.file), dir)
    }

    /// Puts the inner mounts into a new mount, which then gets its options. Reports those that the
    /// dead mount had `before`, and that are gone.
    pub(in crate::mounts) async fn restore_inner(
        &self,
        dir: &Path,
        options: &MountOptions,
        before: BTreeSet<PathBuf>,
    ) -> Outcome<()> {
        let anchor = self.anchor(dir);
        if anchor.was_started() {
            if let Err(e) = anchor.attach().await {
                tracing::warn!("cannot restore the mounts inside {}: {e}", dir.display());
            }
            tokio::task::block_in_place(|| fuse::remount(dir, &options.parsed))
                .context(|| "it stays read-only".into())?;
        }

        for gone in before.difference(&table::inner(dir)?) {
            self.report_gone(gone);
        }
        Ok(())
    }
}
