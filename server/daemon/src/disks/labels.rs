//! Records which label the disk at each path in the settings has, and searches for labels. Device
//! names change, but labels do not.
//!
//! The record is in the state directory, in `disks.json`. The settings belong to the administrator,
//! and other programs may write them.

use failure::{Context, Outcome};
use mirror::config_copy::ConfigCopy;
use mirror::format::halves::{BackLabel, FrontId, Half};
use mirror::format::{DISK_BLOCKS_MIN, OpenError, read_label};
use mirror::{BlockDevice, FileDevice, Ssd, config_copy};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const FILE: &str = "disks.json";
/// The timeout for reading one label, so that an unrelated device cannot stall the search.
const READ_TIME_MAX: Duration = Duration::from_secs(2);
/// How long opening a device may take.
const OPEN_TIME_MAX: Duration = Duration::from_secs(10);

/// Guards the record, because a disk can leave while a command adds another one.
pub(crate) static RECORDING: Mutex<()> = Mutex::new(());

/// The identities of disks, by their paths in the settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels(BTreeMap<PathBuf, [u8; 16]>);

impl Labels {
    /// Loads the record. A missing or damaged file is not an error: the daemon then finds disks
    /// only at their configured paths.
    pub fn load(state_dir: &Path) -> Labels {
        let read = linux::look::patiently(|| std::fs::read(state_dir.join(FILE)));
        let text = read.unwrap_or_default();
        let found: BTreeMap<PathBuf, String> = serde_json::from_slice(&text).unwrap_or_default();
        let uuid = |text: &str| u128::from_str_radix(text, 16).ok().map(u128::to_be_bytes);
        Labels(
            found
                .into_iter()
                .filter_map(|(path, text)| Some((path, uuid(&text)?)))
                .collect(),
        )
    }

    /// Stores the record in the state directory.
    pub fn save(&self, state_dir: &Path) -> Outcome<()> {
        let path = state_dir.join(FILE);
        let write = || linux::files::replace(&path, &self.to_json()?, 0o600);
        write().context(|| format!("cannot write {}", path.display()))
    }

    fn to_json(&self) -> io::Result<Vec<u8>> {
        let text: BTreeMap<&PathBuf, String> = self
            .0
            .iter()
            .map(|(path, uuid)| (path, cluster::ids::hex(uuid)))
            .collect();
        Ok(serde_json::to_vec_pretty(&text)?)
    }

    /// The identity of the disk that was last at a path.
    pub fn of(&self, path: &Path) -> Option<[u8; 16]> {
        self.0.get(path).copied()
    }

    /// Whether any path had this disk.
    pub fn has(&self, uuid: &[u8; 16]) -> bool {
        self.0.values().any(|known| known == uuid)
    }

    /// Records which disk is at a path.
    pub fn set(&mut self, path: &Path, uuid: [u8; 16]) {
        self.0.insert(path.into(), uuid);
    }

    /// Forgets all disks except those at the given paths.
    pub fn keep(&mut self, paths: &[&Path]) {
        self.0.retain(|path, _| paths.contains(&path.as_path()));
    }
}

/// The labels that the daemon has found at its start, and could not record.
pub(crate) struct UnsavedLabels {
    /// The record at that time.
    pub recorded: Labels,
    pub found: Labels,
}

impl UnsavedLabels {
    /// Passes the record to `write`. It keeps the entries that a command has changed since the
    /// start.
    pub(crate) fn save(
        &self,
        state_dir: &Path,
        write: impl FnOnce(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let _recording = RECORDING.lock();
        let mut labels = Labels::load(state_dir);
        for (path, uuid) in &self.found.0 {
            let current = labels.of(path);
            if current.is_none() || current == self.recorded.of(path) {
                labels.set(path, *uuid);
            }
        }
        write(&labels.to_json()?)
    }
}

/// The paths of this node's disks, by their identities as in reports.
pub fn places(state_dir: &Path) -> BTreeMap<String, PathBuf> {
    Labels::load(state_dir)
        .0
        .into_iter()
        .map(|(path, uuid)| (cluster::ids::hex(&uuid), path))
        .collect()
}

/// The role of a device, according to its label.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The cluster that it belongs to.
    pub cluster: [u8; 16],
    /// The identity of its disk, or that of an SSD with fronts.
    pub uuid: [u8; 16],
    /// Its label, unless it is a whole disk.
    pub half: Option<Half>,
}

impl Identity {
    /// Its label, if it is a disk whose front lies on an SSD.
    pub fn back(&self) -> Option<BackLabel> {
        match self.half {
            Some(Half::Back(back)) => Some(back),
            _ => None,
        }
    }

    /// Whether it is an SSD with fronts.
    pub fn is_ssd(&self) -> bool {
        matches!(self.half, Some(Half::Ssd(_)))
    }

    /// The fronts on this device, each with the identity of its disk.
    pub(crate) fn fronts(&self) -> Vec<(FrontId, [u8; 16])> {
        match &self.half {
            Some(Half::Ssd(ssd)) => ssd.fronts(),
            _ => Vec::new(),
        }
    }

    /// The identities of the disks that need this device.
    pub fn disks(&self) -> Vec<[u8; 16]> {
        match &self.half {
            Some(Half::Ssd(ssd)) => ssd.fronts().into_iter().map(|(_, disk)| disk).collect(),
            _ => vec![self.uuid],
        }
    }
}

/// Reads the label of a disk, or of one of its halves.
pub async fn identify(device: &dyn BlockDevice) -> Result<Identity, OpenError> {
    let (cluster, uuid, half) = match read_label(device).await {
        Ok(label) => (label.cluster, label.uuid, None),
        Err(OpenError::Half(half)) => match *half {
            Half::Back(back) => (back.cluster, back.disk, Some(Half::Back(back))),
            Half::Ssd(ssd) => (ssd.cluster, ssd.uuid, Some(Half::Ssd(ssd))),
        },
        Err(error) => return Err(error),
    };
    Ok(Identity {
        cluster,
        uuid,
        half,
    })
}

/// The configurations that a device carries, each with the identity of its disk if that is known.
/// An SSD carries those of its disks.
pub async fn carried(path: &Path) -> Vec<(Option<[u8; 16]>, ConfigCopy)> {
    let mut carried = Vec::new();
    let Ok(device) = open_soon(path, FileDevice::open_read_only).await else {
        return carried;
    };
    let found = identify(&device).await.ok();
    let uuid = found.as_ref().map(|found| found.uuid);

    match found.and_then(|found| found.half) {
        Some(Half::Back(_)) => {}
        Some(Half::Ssd(label)) => {
            let ssd = Ssd::new(path.display().to_string(), Arc::new(device), label);
            for (id, disk) in ssd.fronts() {
                if let Ok(front) = ssd.open_front(id, disk).await
                    && let Ok(Some(copy)) = config_copy::read(&front).await
                {
                    carried.push((Some(disk), copy));
                }
            }
        }
        None => {
            if let Ok(Some(copy)) = config_copy::read(&device).await {
                carried.push((uuid, copy));
            }
        }
    }
    carried
}

/// Finds the device with a label: at its likely path, or else as the only block device with it.
pub(crate) async fn find(
    cluster: [u8; 16],
    uuid: [u8; 16],
    likely: Option<PathBuf>,
) -> Option<(PathBuf, Identity)> {
    if let Some(path) = likely
        && let Some(found) = read(&path).await
        && found.uuid == uuid
    {
        return Some((path, found));
    }
    let [path]: [PathBuf; 1] = search(cluster, uuid).await.try_into().ok()?;
    let found = read(&path).await?;
    Some((path, found))
}

/// The label of a disk, even while the disk is in use. `None` if no label can be read in time.
pub async fn read(path: &Path) -> Option<Identity> {
    let device = open_soon(path, FileDevice::open_read_only).await.ok()?;
    tokio::time::timeout(READ_TIME_MAX, identify(&device))
        .await
        .ok()?
        .ok()
}

/// Opens a disk on a thread of its own. A disk that hangs must delay neither the other disks nor
/// the daemon.
pub(crate) async fn open_soon(
    path: &Path,
    open: fn(PathBuf) -> io::Result<FileDevice>,
) -> io::Result<FileDevice> {
    let path = path.to_path_buf();
    let opened = tokio::task::spawn_blocking(move || open(path));
    match tokio::time::timeout(OPEN_TIME_MAX, opened).await {
        Ok(opened) => opened.map_err(io::Error::other)?,
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "it does not respond; check the device and the kernel's log",
        )),
    }
}

/// Finds the block devices of this machine that have a label. A disk with several paths appears
/// several times.
pub(crate) async fn search(cluster: [u8; 16], uuid: [u8; 16]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for device in block_devices() {
        if read(&device)
            .await
            .is_some_and(|label| (label.cluster, label.uuid) == (cluster, uuid))
        {
            found.push(device);
        }
    }
    found
}

/// All block devices that are large enough for a disk of a cluster.
fn block_devices() -> Vec<PathBuf> {
    let entries = std::fs::read_dir("/sys/class/block")
        .into_iter()
        .flatten()
        .flatten();
    let large = entries.filter(|entry| {
        let sectors = std::fs::read_to_string(entry.path().join("size"))
            .ok()
            .and_then(|text| text.trim().parse::<u64>().ok());
        sectors.is_some_and(|sectors| sectors / 8 >= DISK_BLOCKS_MIN)
    });
    let device = |entry: std::fs::DirEntry| {
        let facts = std::fs::read_to_string(entry.path().join("uevent")).ok()?;
        Some(
            Path::new("/dev").join(
                facts
                    .lines()
                    .find_map(|line| line.strip_prefix("DEVNAME="))?,
            ),
        )
    };

    let mut all: Vec<PathBuf> = large.filter_map(device).collect();
    all.sort();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_state_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Labels::load(dir.path()), Labels::default());
        let mut labels = Labels::default();
        labels.set(Path::new("/dev/sdb"), [0; 16]);
        labels.set(Path::new("/srv/a"), [7; 16]);
        labels.save(dir.path()).unwrap();

        let mut loaded = Labels::load(dir.path());
        assert_eq!(loaded, labels);
        loaded.keep(&[Path::new("/srv/a")]);
        assert_eq!(
            (loaded.of(Path::new("/dev/sdb")), loaded.has(&[7; 16])),
            (None, true)
        );
        std::fs::write(dir.path().join(FILE), "rubbish").unwrap();
        assert_eq!(Labels::load(dir.path()), Labels::default());
    }
}
