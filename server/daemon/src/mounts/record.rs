//! The record of the mounts, in the state directory.
//!
//! Invariants:
//! - The record names every mount that is served or must be served again, so that the next daemon
//!   finds the dead mounts.
//! - A write that fails is reported and repeated. A spare copy beside the control socket stands in
//!   for a record that is outdated or damaged.
//! - A record from before the last boot is stale, because fstab mounts again at boot.

use super::serve::further::Further;
use super::{Mounts, Source, table};
use consensus::shell::identity::Identity;
use failure::Outcome;
use linux::Device;
use linux::look::is_shortage;
use linux::mounts::Mounted;
use node::Save;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::sleep;

/// The pause before the daemon tries again to read the record.
const RETRY: Duration = Duration::from_secs(1);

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
    // Window rc.4: without this, it mounts again what a user has unmounted since the last daemon.
    #[serde(default)]
    stay: bool,
    /// The mounts that have had mounts inside (`binds::nested`).
    #[serde(default)]
    pub(super) nested: BTreeSet<u32>,
    /// The other mounts of these connections.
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

    /// Reads the record. `None` if there is none, or if it is stale or unreadable.
    pub(super) fn read(file: &Path) -> Option<Record> {
        Record::try_read(file).ok()?
    }

    /// Like `read`, but fails if a later attempt may well find a record.
    fn try_read(file: &Path) -> io::Result<Option<Record>> {
        let parse = |text: Vec<u8>| Ok(serde_json::from_slice::<Record>(&text)?);
        let mut record = match std::fs::read(file).and_then(parse) {
            Ok(record) => record,
            Err(error) if is_shortage(&error) => return Err(error),
            Err(error) => {
                if error.kind() != ErrorKind::NotFound {
                    tracing::warn!("{} is damaged: {error}", file.display());
                }
                return Ok(None);
            }
        };

        // A mount in another namespace can have the same directory as one here.
        let mut seen = BTreeSet::new();
        record
            .mounts
            .sort_by_key(|mounted| mounted.device == ELSEWHERE);
        record
            .mounts
            .retain(|mounted| seen.insert(mounted.dir.clone()));
        let boot = linux::boot_id()?.trim();
        Ok(Some(record).filter(|record| record.boot == boot))
    }

    /// Whether it names a mount of this table that another record lacks.
    fn knows_more_than(&self, other: &Record, table: &[Mounted]) -> bool {
        let knows = |record: &Record, there: &Mounted| {
            let mounts = record.all_mounts();
            mounts
                .iter()
                .any(|own| own.dir == there.dir && own.is(there))
        };
        table
            .iter()
            .any(|there| knows(self, there) && !knows(other, there))
    }
}

pub(super) fn file(state_dir: &Path) -> PathBuf {
    state_dir.join("mounts.json")
}

/// The name has the identity, because a later node on this machine owns none of these mounts.
pub(super) fn spare_file(spare_dir: &Path, identity: &Identity) -> PathBuf {
    let cluster = cluster::ids::hex(&identity.cluster);
    spare_dir.join(format!("mounts-{cluster}-{}.json", identity.node))
}

/// Whether a stopped daemon left any mounts.
pub fn are_left(state_dir: &Path) -> bool {
    !recorded(state_dir).is_empty()
}

/// The directories of the users' mounts that the daemon serves or must restore.
pub fn recorded(state_dir: &Path) -> Vec<PathBuf> {
    let record = Record::read(&file(state_dir)).unwrap_or_default();
    record
        .mounts
        .into_iter()
        .filter(|mounted| !mounted.source().has_border)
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
    let id = linux::boot_id().expect("the daemon has read the id at its start");
    id.trim().to_string()
}

impl Mounts {
    /// Reads the record of the previous daemon. This outwaits a shortage, because the next write
    /// would forget all its mounts.
    pub(super) async fn inherited_record(&self) -> Record {
        loop {
            match self.read_better_record() {
                Ok(record) => return record,
                Err(error) => tracing::warn!("cannot read the record of the mounts yet: {error}"),
            }
            sleep(RETRY).await;
        }
    }

    /// A write of the spare copy can fail too, so the copy must prove that it is better.
    fn read_better_record(&self) -> io::Result<Record> {
        let stored = Record::try_read(&self.file)?.unwrap_or_default();
        let Some(spare) = Record::try_read(&self.spare_file)?.filter(|spare| *spare != stored)
        else {
            return Ok(stored);
        };

        if spare.knows_more_than(&stored, &linux::mounts::of_pulsar()?) {
            Ok(spare)
        } else {
            Ok(stored)
        }
    }

    /// Writes the record. If the system disk hangs, only the calling task waits.
    pub(super) fn remember(&self) {
        self.small_files
            .save_blocking(Save::Mounts, || self.record_text());
    }

    fn record_text(&self) -> Vec<u8> {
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
        serde_json::to_vec_pretty(&record).unwrap_or_default()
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
