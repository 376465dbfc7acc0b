//! The record of the mounts, in the state directory.
//!
//! Invariants:
//! - The record names every mount that is served or must be served again, so that the next daemon
//!   finds the dead mounts.
//! - A record from before the last boot is stale, because fstab mounts again at boot.

use super::serve::further::Further;
use super::{Mounts, Source, table};
use linux::Device;
use linux::mounts::Mounted;
use node::failure::Outcome;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Stands for the device number of a mount in another namespace. The next daemon does not restore
/// it there.
pub(super) const ELSEWHERE: &str = "elsewhere";

/// A mount in the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remembered {
    /// The text of its [`Source`].
    pub fs: String,
    pub dir: PathBuf,
    pub options: Vec<String>,
    /// `major:minor`, which identifies a dead mount as ours. Empty while the daemon is about to
    /// replace it: then any mount of this file system matches.
    pub device: String,
    /// The device number of the dead mount that stays below it (`uncovered`).
    #[serde(default)]
    pub below: Option<String>,
}

impl Remembered {
    /// Describes a mount that has just reached its directory.
    pub(super) fn find(fs: &str, dir: &Path, options: Vec<String>) -> Outcome<Remembered> {
        let top = table::mounted_at(dir)?;
        let device = top
            .as_ref()
            .map_or_else(|| ELSEWHERE.into(), |top| top.device.to_string());

        // Users can stack live mounts too, but never two of one name directly.
        let parent = top.filter(|top| top.name() == fs).map(|top| top.ids.1);
        let below = table::mounted()?
            .into_iter()
            .find(|there| Some(there.ids.0) == parent && there.dir == dir && there.name() == fs)
            .map(|there| there.device.to_string())
            .filter(|other| *other != device);
        Ok(Remembered {
            fs: fs.into(),
            dir: dir.to_path_buf(),
            options,
            device,
            below,
        })
    }

    pub(super) fn source(&self) -> Source<'_> {
        Source::of(&self.fs)
    }

    /// Whether this is the mount that the last daemon left.
    pub(super) fn is(&self, there: &Mounted) -> bool {
        there.name() == self.fs
            && (self.device.is_empty() || self.device == there.device.to_string())
    }

    /// Whether both entries describe one mount, whatever its options.
    pub(super) fn is_same(&self, other: &Remembered) -> bool {
        (&self.dir, &self.device) == (&other.dir, &other.device)
    }

    /// Whether this is the dead mount that was below it.
    pub(super) fn was_above(&self, there: &Mounted) -> bool {
        there.name() == self.fs && self.below.as_ref() == Some(&there.device.to_string())
    }
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    boot: String,
    pub(super) mounts: Vec<Remembered>,
    /// Whether the daemon leaves its mounts in place on exit. Older daemons did not, so the next
    /// daemon recreates their mounts.
    #[serde(default)]
    pub(super) stay: bool,
    /// The mounts that have had mounts inside (`binds::nested`).
    #[serde(default)]
    pub(super) nested: BTreeSet<u32>,
    /// The other mounts of these connections. An older daemon treats them as binds.
    #[serde(default)]
    pub(super) further: Vec<Further>,
}

impl Record {
    /// The first mounts, and the further ones in the daemon's namespace.
    pub(super) fn all_mounts(&self) -> Vec<Remembered> {
        let here = self.further.iter().filter(|own| !own.is_elsewhere);
        let further = here.map(|own| &own.mounted);
        self.mounts.iter().chain(further).cloned().collect()
    }

    /// Reads the record. `None` if there is none, or if it is stale.
    pub(super) fn read(file: &Path) -> Option<Record> {
        let text = std::fs::read(file).ok()?;
        let damaged = |e: &_| {
            tracing::warn!(
                "{} is damaged ({e}): pulsard does not restore its mounts",
                file.display()
            )
        };
        let mut record = serde_json::from_slice::<Record>(&text)
            .inspect_err(damaged)
            .ok()?;

        // A mount in another namespace can have the same directory as one here.
        let mut seen = BTreeSet::new();
        record
            .mounts
            .sort_by_key(|mounted| mounted.device == ELSEWHERE);
        record
            .mounts
            .retain(|mounted| seen.insert(mounted.dir.clone()));
        Some(record).filter(|record| record.boot == boot_id())
    }
}

pub(super) fn file(state_dir: &Path) -> PathBuf {
    state_dir.join("mounts.json")
}

/// Whether a stopped daemon left any mounts.
pub fn are_left(state_dir: &Path) -> bool {
    Record::read(&file(state_dir)).is_some_and(|record| !record.mounts.is_empty())
}

/// The directories of the mounts that the daemon serves or must restore.
pub fn recorded(state_dir: &Path) -> Vec<PathBuf> {
    let record = Record::read(&file(state_dir)).unwrap_or_default();
    record
        .mounts
        .into_iter()
        .map(|mounted| mounted.dir)
        .collect()
}

/// The devices of the recorded mounts that are still on their directories in this table. A device
/// number alone proves nothing, because the kernel gives it to other mounts later.
pub(super) fn devices_in_place(state_dir: &Path, table: &[Mounted]) -> BTreeSet<Device> {
    let recorded = Record::read(&file(state_dir))
        .unwrap_or_default()
        .all_mounts();
    let is_own = |there: &&Mounted| {
        recorded
            .iter()
            .any(|own| own.dir == there.dir && !own.device.is_empty() && own.is(there))
    };
    let own = table.iter().filter(is_own);
    own.map(|there| there.device).collect()
}

/// Unmounts everything that a stopped daemon left mounted, so that the next one does not mount it
/// again. Returns the directories.
pub fn take_away(state_dir: &Path) -> Outcome<Vec<PathBuf>> {
    let mut gone = Vec::new();
    for left in Record::read(&file(state_dir))
        .map(|record| record.all_mounts())
        .unwrap_or_default()
    {
        while table::mounted_at(&left.dir)?
            .is_some_and(|there| left.is(&there) || left.was_above(&there))
        {
            table::check_on_top(&left.dir)?;
            table::take_away(&left.dir)?;
            gone.push(left.dir.clone());
        }
    }

    gone.dedup();
    Ok(gone)
}

fn boot_id() -> String {
    linux::boot_id().trim().to_string()
}

impl Mounts {
    pub(super) fn remember(&self) {
        let _one = self.writing.lock();
        let record = {
            let state = self.state.lock();
            let served = state.live.values().map(|(mounted, _)| mounted);
            Record {
                boot: boot_id(),
                mounts: served.chain(&state.missing).cloned().collect(),
                stay: true,
                nested: state.nested.clone(),
                further: state.further.clone(),
            }
        };
        let text = serde_json::to_vec_pretty(&record).unwrap_or_default();

        if let Err(e) = linux::files::replace(&self.file, &text, 0o600) {
            let file = self.file.display();
            tracing::warn!(
                "cannot write {file}: {e}; after a restart of pulsard, mount the file systems by \
                 hand"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_device_is_not_ours() {
        let dir = tempfile::tempdir().unwrap();
        let remembered = |(dir, device): (&str, &str)| Remembered {
            fs: "data".into(),
            dir: dir.into(),
            options: Vec::new(),
            device: device.into(),
            below: None,
        };
        let mounts = [
            ("/a", "0:51"),
            ("/b", "0:52"),
            ("/c", "0:53"),
            ("/d", "0:54"),
            ("/e", ""),
        ];
        let record = Record {
            boot: boot_id(),
            mounts: mounts.map(remembered).into(),
            ..Record::default()
        };
        std::fs::write(file(dir.path()), serde_json::to_vec(&record).unwrap()).unwrap();

        let there = |(device, dir, fs): (&str, &str, &str)| {
            let source = format!("{}{fs}", linux::mounts::SOURCE_PREFIX);
            let line = format!("2 1 {device} / {dir} rw - fuse.pulsarfs {source} rw");
            Mounted::parse(line.as_bytes()).unwrap()
        };
        let table = [
            ("0:51", "/a", "data"),
            ("0:52", "/elsewhere", "data"),
            ("0:53", "/c", "other"),
            ("0:64", "/d", "data"),
            ("0:65", "/e", "data"),
        ];
        let devices = devices_in_place(dir.path(), &table.map(there));
        assert_eq!(devices, [Device(0, 51)].into());
    }
}
