//! Finds the volumes that have no quota, as those from a replica or a backup. No account names
//! them.
//!
//! Invariant: the search costs an absent node none of its changes.

use crate::space::SpaceTopic;
use crate::space::quotas::accounts::Accounts;
use failure::{Context, Outcome};
use fs::ops::{AFTER_DOTS, Detail};
use fs::{DirEntry, FileKind, FileSystem, FsError, Ino};
use reports::volumes::{CopiedVolumes, FS_NAME, TOP, VolumeStatus, is_name, name_in};
use sld::Purpose;
use std::collections::BTreeSet;

/// The most such volumes that the status names for one file system.
const VOLUMES_MAX: usize = 10_000;
/// No description comes near this size.
const SPEC_BYTES_MAX: u32 = 1 << 16;

/// The facts that a volume's directory reveals.
struct Volume {
    /// The directory with its files.
    data: Ino,
    /// Whether its description gives it a size.
    has_size: bool,
}

/// Reads a volume from its directory `home`, which holds `data` and `volume.json`.
async fn describe(fs: &FileSystem, home: Ino) -> fs::Result<Volume> {
    let data = fs.lookup(home, b"data").await?.ino;
    let spec = fs.lookup(home, b"volume.json").await?.ino;
    let json = fs
        .read_unnoticed(spec, 0, SPEC_BYTES_MAX)
        .await?
        .contiguous();

    let spec = serde_json::from_slice::<serde_json::Value>(&json);
    let has_size = spec.is_ok_and(|spec| spec["size_bytes"].is_u64());
    Ok(Volume { data, has_size })
}

/// The names of a file system's volumes.
///
/// An ordinary file system may have a directory called [`TOP`] too. So the list is empty unless
/// only root can change that directory, and at least one of its entries is a volume.
async fn names_in(fs: &FileSystem) -> fs::Result<Vec<String>> {
    let top = match fs.lookup_path(TOP.trim_end_matches('/').as_bytes()).await {
        Err(FsError::NotFound) => return Ok(Vec::new()),
        top => top?,
    };
    let only_root_writes = top.uid == 0 && top.mode & 0o022 == 0;
    if top.kind != FileKind::Directory || !only_root_writes {
        return Ok(Vec::new());
    }

    let mut names = Vec::new();
    let mut homes = Vec::new();
    let mut note = |entry: DirEntry| {
        if let Ok(name) = str::from_utf8(&entry.name)
            && is_name(name)
        {
            names.push(name.to_owned());
            homes.push(entry.ino);
        }
        names.len() < VOLUMES_MAX
    };
    fs.read_directory_unnoticed(top.ino, AFTER_DOTS, &mut note, Detail::Names)
        .await?;

    for home in homes {
        match describe(fs, home).await {
            Ok(_) => return Ok(names),
            Err(FsError::NotFound | FsError::NotDirectory) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Vec::new())
}

impl SpaceTopic {
    /// The volumes that replications have brought into other file systems than [`FS_NAME`].
    pub async fn copied_volumes(&self) -> Outcome<Vec<CopiedVolumes>> {
        let config = self.base.config();
        let mut all = Vec::new();
        for (id, copy) in &config.filesystems {
            let Some(role) = config.snapshots_of(*id).sites.role else {
                continue;
            };
            if copy.name == FS_NAME {
                continue;
            }

            let (_, fs) = self.mounts.filesystem(&copy.name).await?;
            let names = names_in(&fs.for_purpose(Purpose::LookUp)).await;
            let names = names.context(|| format!("cannot look for volumes in {}", copy.name))?;
            if !names.is_empty() {
                all.push(CopiedVolumes {
                    fs: copy.name.clone(),
                    is_promoted: !role.is_read_only(),
                    names,
                });
            }
        }
        Ok(all)
    }

    /// The volumes of a file system that lack a quota. It does not read the volumes that appear in
    /// `accounts`.
    pub async fn volumes_without_quota(
        &self,
        name: &str,
        accounts: &Accounts,
    ) -> Outcome<Vec<VolumeStatus>> {
        let (id, fs) = self.mounts.filesystem(name).await?;
        let what = || "cannot list the volumes".to_owned();
        let fs = fs.for_purpose(Purpose::LookUp);
        let accounts = accounts.directories();
        let mut homes = Vec::new();
        let names_with_quota = BTreeSet::from_iter(
            accounts
                .iter()
                .filter_map(|account| name_in(account.path.as_deref()?)),
        );
        let mut note = |entry: DirEntry| {
            let name = str::from_utf8(&entry.name)
                .ok()
                .filter(|name| is_name(name) && !names_with_quota.contains(name));
            homes.extend(name.map(|name| (name.to_owned(), entry.ino)));
            homes.len() < VOLUMES_MAX
        };

        match fs.lookup_path(TOP.as_bytes()).await {
            Err(FsError::NotFound) => {}
            top => fs
                .read_directory_unnoticed(
                    top.context(what)?.ino,
                    AFTER_DOTS,
                    &mut note,
                    Detail::Names,
                )
                .await
                .context(what)?,
        }

        // A volume may be newer than the caller's accounts.
        let newest = if homes.is_empty() {
            Vec::new()
        } else {
            fs.accounts().await.context(what)?
        };
        let projects = newest
            .into_iter()
            .filter_map(|(_, account)| account.project.filter(|project| !project.is_dissolved));
        let dirs_with_quota = BTreeSet::from_iter(projects.map(|project| project.dir));
        let mut all = Vec::new();
        let is_writable = !self.base.config().snapshots_of(id).sites.is_read_only();

        for (volume_name, home) in homes {
            if let Ok(volume) = describe(&fs, home).await
                && !dirs_with_quota.contains(&volume.data)
            {
                all.push(VolumeStatus {
                    fs: name.into(),
                    name: volume_name,
                    lacks_limit: volume.has_size && is_writable,
                    ..VolumeStatus::default()
                });
            }
        }

        Ok(all)
    }
}
