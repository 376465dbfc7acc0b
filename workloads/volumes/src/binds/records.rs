//! The record of each bind on this node. With these, a new driver continues the work of the last
//! one.
//!
//! Invariants:
//! - A record exists before its tenancy, and until its bind is gone.
//! - A record of an earlier boot counts as absent.
//! - The daemon reads `client`, `device`, `root` and the target too, and leaves these binds to the
//!   driver.

use super::Bind;
use crate::dir::if_there;
use crate::names::digest;
use crate::{Context, Error, Kind, Result, Volumes};
use linux::Device;
use linux::mounts::Mounted;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

/// How often a call tries to lock a bind on which another thread works.
const LOCK_TRIES_MAX: u32 = 100;
/// The pause after each such try.
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// Who has asked for a bind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Client {
    Kubernetes,
    /// It binds the path itself.
    Docker,
    /// `mount`, for an administrator or for fstab.
    Mount,
}

impl Client {
    pub(crate) const ALL: [Client; 3] = [Client::Kubernetes, Client::Docker, Client::Mount];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Client::Kubernetes => "kubernetes",
            Client::Docker => "docker",
            Client::Mount => "mount",
        }
    }

    /// The name of a record, which is also the user of its tenancy. The client's own key can be any
    /// text, of any length.
    pub(crate) fn user(self, key: &[u8]) -> String {
        format!("{}-{}", self.name(), digest(key))
    }

    /// The client of a tenancy's user.
    pub(crate) fn of(user: &str) -> Option<Client> {
        Client::ALL.into_iter().find(|client| {
            user.split_once('-')
                .is_some_and(|(name, _)| name == client.name())
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub user: String,
    pub client: Client,
    /// Its target is the path in the table of mounts.
    pub bind: Bind,
    /// The inode of the directory, if the bind has a tenancy.
    pub tenancy: Option<u64>,
    /// The device of the mount that its containers have got.
    pub device: (u32, u32),
    /// The directory, as the table of mounts shows it.
    pub root: PathBuf,
    /// The device of the dead bind that an older kernel keeps below this one.
    #[serde(default)]
    pub below: Option<(u32, u32)>,
    /// When the record ends unless a container has the volume, as the time since the boot. Docker
    /// forgets some unmounts.
    pub expires: Option<Duration>,
    pub boot: String,
}

impl Record {
    pub(crate) fn device(&self) -> Device {
        Device(self.device.0, self.device.1)
    }

    /// Whether a mount is the dead bind below this one. It is on top once somebody has unmounted
    /// this one.
    pub(crate) fn was_above(&self, mount: &Mounted) -> bool {
        self.below == Some((mount.device.0, mount.device.1))
    }

    /// Whether a mount shows the directory, or a part of it.
    pub(crate) fn is_shown_by(&self, mount: &Mounted) -> bool {
        mount.device == self.device() && mount.root.starts_with(&self.root)
    }
}

/// The right to work on one bind.
pub(crate) struct BindLock<'a>(&'a Volumes, String);

impl Drop for BindLock<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().remove(&self.1);
    }
}

pub(super) fn boot_id() -> Result<&'static str> {
    linux::boot_id().context(|| "cannot read the id of this boot in /proc".into())
}

impl Volumes {
    pub(crate) fn try_lock_bind(&self, user: &str) -> Option<BindLock<'_>> {
        let is_free = self.busy.lock().insert(user.into());
        is_free.then(|| BindLock(self, user.into()))
    }

    pub(crate) fn bind_lock(&self, user: &str) -> Result<BindLock<'_>> {
        for _ in 0..LOCK_TRIES_MAX {
            if let Some(lock) = self.try_lock_bind(user) {
                return Ok(lock);
            }
            std::thread::sleep(LOCK_PAUSE);
        }
        Err(Error::new(
            Kind::Busy,
            "an earlier call still prepares this volume",
        ))
    }

    fn records_dir(&self) -> PathBuf {
        self.site.run_dir.join("binds")
    }

    pub(crate) fn record(&self, user: &str) -> Result<Option<Record>> {
        let file = self.records_dir().join(user);
        let bytes =
            if_there(std::fs::read(&file)).context(|| format!("cannot read {}", file.display()))?;

        // Only a power failure tears the file.
        let boot = boot_id()?;
        let record = bytes.map(|bytes| {
            serde_json::from_slice::<Record>(&bytes)
                .ok()
                .filter(|record| record.boot == boot)
        });
        if record == Some(None) {
            self.forget(user)?;
        }
        Ok(record.flatten())
    }

    fn users(&self) -> Result<Vec<String>> {
        let dir = self.records_dir();
        let mut users = Vec::new();
        let what = || format!("cannot list {}", dir.display());
        for entry in if_there(linux::look::patiently(|| std::fs::read_dir(&dir)))
            .context(what)?
            .into_iter()
            .flatten()
        {
            users.extend(
                entry
                    .context(what)?
                    .file_name()
                    .into_string()
                    .ok()
                    .filter(|name| Client::of(name).is_some()),
            );
        }

        Ok(users)
    }

    /// The client of each record. This reads no file.
    pub(crate) fn clients(&self) -> Result<Vec<Client>> {
        Ok(self
            .users()?
            .iter()
            .filter_map(|user| Client::of(user))
            .collect())
    }

    pub(crate) fn records(&self) -> Result<Vec<Record>> {
        self.users()?
            .iter()
            .filter_map(|user| self.record(user).transpose())
            .collect()
    }

    pub(crate) fn note(&self, record: &Record) -> Result<()> {
        let dir = self.records_dir();
        let write = || {
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&dir)?;

            // A draft must not look like a record.
            let draft = dir.join(format!(".{}", record.user));
            let text = serde_json::to_vec(record)?;
            linux::files::replace_with(&dir.join(&record.user), &draft, |draft| {
                linux::files::write(draft, &text, 0o600)
            })
        };
        write().context(|| format!("cannot write to {}", dir.display()))
    }

    pub(crate) fn forget(&self, user: &str) -> Result<()> {
        let file = self.records_dir().join(user);
        if_there(std::fs::remove_file(&file))
            .map(drop)
            .context(|| format!("cannot remove {}", file.display()))
    }
}
