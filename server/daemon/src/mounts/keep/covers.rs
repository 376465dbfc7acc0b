//! Finds the mounts inside Pulsar that the end of a daemon has cost, such as a sandbox's covers.
//!
//! A descriptor keeper that lets no programs wait must have the kernel fail the daemon's unanswered
//! requests. If one of them has looked a name up, the kernel drops all mounts on and below that
//! name. So the keeper first lists the inner mounts, and the next daemon compares.
//!
//! Invariant: no daemon continues a connection through which a sandbox would see more than before.
//!
//! Excludes: the replacement of that mount, which leaves such a sandbox dead (`binds`).

use crate::mounts::restore::binds::{self, Namespace};
use crate::mounts::{Mounts, Remembered, table};
use failure::{Context, Outcome, bail};
use linux::look::{self, patiently};
use linux::mounts::Mounted;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

/// How long programs wait for the list. A look at a process can wait for that process's request.
const LIST_TIME_MAX: Duration = Duration::from_secs(3);

/// The directories of inner mounts, each behind the id of its parent.
type InnerMounts = BTreeSet<(u32, String)>;

fn all_mounts(namespaces: &[Namespace]) -> impl Iterator<Item = &Mounted> {
    namespaces.iter().flat_map(|namespace| &namespace.mounts)
}

fn inner_mounts(namespaces: &[Namespace]) -> InnerMounts {
    let parents = all_mounts(namespaces).filter(|mount| mount.is_pulsar());
    let parents = BTreeSet::from_iter(parents.map(|mount| mount.ids.0));
    all_mounts(namespaces)
        .filter(|mount| parents.contains(&mount.ids.1))
        .map(|mount| (mount.ids.1, mount.dir.display().to_string()))
        .collect()
}

/// Writes the list of the inner mounts, if there are any.
pub(in crate::mounts) fn save(file: PathBuf) -> io::Result<()> {
    let (result, saved) = mpsc::channel();
    let write = move || {
        let inner = inner_mounts(&patiently(binds::namespaces)?);
        if inner.is_empty() {
            return Ok(());
        }
        std::fs::write(file, serde_json::to_vec(&inner)?)
    };
    std::thread::Builder::new().spawn(move || result.send(write()))?;
    saved.recv_timeout(LIST_TIME_MAX).unwrap_or(Ok(()))
}

impl Mounts {
    /// Reports the inner mounts of a list that are gone. Fails if a bind or a sandbox has lost one.
    pub(in crate::mounts) fn check_covers(&self, mounted: &Remembered, list: &Path) -> Outcome<()> {
        let what = || "cannot check the mounts inside it".to_owned();
        let Some(bytes) = patiently(|| look::read(list)).context(what)? else {
            return Ok(());
        };
        let before: InnerMounts = serde_json::from_slice(&bytes).unwrap_or_default();
        let namespaces = patiently(binds::namespaces).context(what)?;
        let own = table::mounted_at(&mounted.dir)?.map(|own| own.ids.0);

        let mut uncovered = None;
        for (parent, dir) in before.difference(&inner_mounts(&namespaces)) {
            if !all_mounts(&namespaces).any(|mount| mount.ids.0 == *parent && mounted.is(mount)) {
                continue;
            }
            if Some(*parent) == own {
                self.report_gone(Path::new(dir));
            } else {
                self.state.lock().nested.insert(*parent);
                uncovered = Some(dir.clone());
            }
        }

        if let Some(dir) = uncovered {
            self.remember();
            bail!("the kernel has dropped the mount on {dir:?} in a sandbox or a bind");
        }
        Ok(())
    }

    /// Tells the administrator of an inner mount that is gone.
    pub(in crate::mounts) fn report_gone(&self, dir: &Path) {
        let text = format!(
            "the mount on {dir:?} is gone, and programs see the directory below it; mount it again"
        );
        self.events().add_of_mount(dir, true, text);
    }
}
