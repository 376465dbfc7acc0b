//! Keeps the volumes that Docker or Kubernetes has removed, so that they can come back.
//!
//! Such a volume is the directory `volumes/.removed-TIME-ID-NAME`, with its quota and its
//! description.
//!
//! Invariants:
//! - One rename removes it, and one rename brings it back or moves it into the trash. So no volume
//!   comes back after its files have begun to go.
//! - It stays until the cluster has run for its whole time of retention, so no wrong clock deletes
//!   it early. Only the volume of a deleted claim gives way when space is short. Kubernetes knows
//!   that no pod needs it, whereas a Docker engine knows only the containers of its own node.

use super::trash::TrashLock;
use super::{DATA, SPEC, Spec};
use crate::dir::{Dir, if_there};
use crate::error::if_found;
use crate::names::TOP;
use crate::{Context, Error, Kind, Name, Result, Space, Volumes, clock, kubernetes};
use rustix::fs::{AtFlags, OFlags};
use std::io;
use std::time::Duration;

const PREFIX: &str = ".removed-";
/// The shared setting with the seconds for which a removed volume stays.
const RETENTION_KEY: &str = "option.retention_s";
const RETENTION_DEFAULT: Duration = Duration::from_secs(3 * 24 * 3600);
/// The volumes of deleted claims give way while less of their file system is free.
const FREE_PERCENT_MIN: u64 = 20;
/// The time between two readings of the free space. A node repeats a reading for a second.
const SETTLE_PAUSE: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 2 });

/// A volume that can come back. The order is that of the removals.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Removed {
    /// The time of its removal, in seconds since 1970.
    pub removed_s: u64,
    /// The name that it had.
    pub name: Name,
    /// 32 hexadecimal digits that tell it from others of that name.
    pub id: String,
}

impl Removed {
    fn parse(fs: &str, entry: &str) -> Option<Removed> {
        let (time, rest) = entry.strip_prefix(PREFIX)?.split_once('-')?;
        let (id, name) = rest.split_once('-')?;
        if !super::trash::is_id(id) {
            return None;
        }
        Some(Removed {
            removed_s: time.parse().ok()?,
            name: Name::new(fs, name).ok()?,
            id: id.into(),
        })
    }

    fn entry(&self) -> String {
        format!(
            "{PREFIX}{}-{}-{}",
            self.removed_s,
            self.id,
            self.name.name()
        )
    }

    /// The number by which the daemon knows its timer.
    pub(super) fn key(&self) -> u64 {
        u128::from_str_radix(&self.id, 16).unwrap_or(0) as u64 ^ self.removed_s
    }
}

/// How long ago a volume was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Age {
    /// The age to show to people.
    pub shown: Duration,
    /// The age that counts for the retention. It has passed both by the date and in running time.
    pub proven: Duration,
}

impl Age {
    fn of(removed: &Removed, now_s: u64, running: Duration) -> Age {
        // A date in the future tells nothing.
        let by_date = now_s
            .checked_sub(removed.removed_s)
            .map_or(running, Duration::from_secs);
        Age {
            shown: by_date.max(running),
            proven: by_date.min(running),
        }
    }
}

/// Turns a volume into a removed one.
fn set_aside(top: &Dir, name: &Name, id: &str, removed_s: u64) -> io::Result<()> {
    let removed = Removed {
        removed_s,
        name: name.clone(),
        id: id.into(),
    };
    top.rename(name.name(), top, removed.entry())
}

/// The bytes that must become free. A part that does not answer looks full, and proves no lack.
fn lack_of(space: Space) -> u64 {
    if space.is_partial {
        return 0;
    }
    let wanted_bytes = space.size_bytes / 100 * FREE_PERCENT_MIN;
    wanted_bytes.saturating_sub(space.free_bytes)
}

impl Volumes {
    /// How long a removed volume stays.
    pub fn retention(&self) -> Result<Duration> {
        let text = self.daemon.setting(RETENTION_KEY)?;
        let seconds = text.and_then(|text| text.parse().ok());
        Ok(seconds.map_or(RETENTION_DEFAULT, Duration::from_secs))
    }

    /// Changes that time for all nodes, also for the volumes that are removed already.
    pub fn set_retention(&self, time: Duration) -> Result<()> {
        self.daemon
            .set_setting(RETENTION_KEY, Some(&time.as_secs().to_string()))
    }

    /// Removes a volume for Docker or Kubernetes, if it exists.
    pub(crate) fn retire(&self, name: &Name) -> Result<()> {
        if self.retention()?.is_zero() {
            return self.remove(name);
        }
        // The daemon may be away. A wrong date cannot shorten the retention.
        let now_s = self
            .daemon
            .date_s()
            .unwrap_or_else(|_| clock::unix_seconds());
        self.remove_by(name, &|top, id| set_aside(top, name, id, now_s))?;
        self.wake_tidy();
        Ok(())
    }

    /// The removed volumes of a file system, oldest first.
    pub fn removed(&self, fs: &str) -> Result<Vec<Removed>> {
        let what = || format!("cannot list {fs}:/{TOP}");
        let mut all = Vec::new();
        if let Some(top) = if_found(self.top(fs))? {
            for entry in top.names().context(what)? {
                all.extend(Removed::parse(fs, &entry.context(what)?.to_string_lossy()));
            }
        }
        all.sort();
        Ok(all)
    }

    /// The same, each with its age. The running time of a volume begins with the first such call.
    pub fn removed_with_ages(&self, fs: &str) -> Result<Vec<(Removed, Age)>> {
        let all = self.removed(fs)?;
        let keys = Vec::from_iter(all.iter().map(Removed::key));
        let times = self.daemon.time_removed(fs, &keys)?;
        let now_s = self.daemon.date_s()?;

        let mut aged = Vec::new();
        for (removed, running) in all.into_iter().zip(times) {
            let age = Age::of(&removed, now_s, running);
            aged.push((removed, age));
        }
        Ok(aged)
    }

    /// The description of a removed volume. A damaged one counts as empty.
    pub fn spec_of_removed(&self, removed: &Removed) -> Result<Spec> {
        let top = self.top(removed.name.fs())?;
        let bytes = if_there(top.read(format!("{}/{SPEC}", removed.entry())));
        let bytes = bytes.context(|| format!("cannot read {SPEC} of {}", removed.name))?;
        Ok(serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default())
    }

    /// The space of a removed volume, if it has a quota.
    pub fn bytes_of_removed(&self, removed: &Removed) -> Result<Option<u64>> {
        let fs = removed.name.fs();
        let data = self.top(fs)?.enter(format!("{}/{DATA}", removed.entry()));
        let Ok(dir) = data.and_then(|data| data.ino()) else {
            return Ok(None);
        };
        let usage = self.daemon.usage(fs, Some(dir))?;
        Ok(usage.first().map(|usage| usage.used_bytes))
    }

    /// Brings a removed volume back, under a name in its file system.
    pub fn undelete(&self, removed: &Removed, name: &Name) -> Result<()> {
        let what = || format!("cannot bring the volume {} back", removed.name);
        let top = self.top(removed.name.fs())?;
        self.require_no_restore(name.fs(), &name.data())?;

        top.open(format!("{}/{SPEC}", removed.entry()), OFlags::PATH)
            .context(what)?;

        // A volume's directory is never empty, so the rename cannot replace one.
        let renamed = top.rename(removed.entry(), &top, name.name());
        if renamed.is_err() && self.spec(name).is_ok() {
            let text = format!(
                "there is another volume {name} now; remove it first, or choose a name with --as"
            );
            return Err(Error::new(Kind::Exists, text));
        }
        renamed.context(what)?;
        top.sync().context(what)?;
        self.update(name, &kubernetes::reserve_for_claim)
    }

    /// Moves a removed volume into the trash. [`Volumes::tidy`] then frees its space.
    pub fn purge(&self, removed: &Removed) -> Result<()> {
        let what = || format!("cannot delete the removed volume {}", removed.name);
        let fs = removed.name.fs();
        let top = self.top(fs)?;
        let entry = removed.entry();
        self.require_no_restore(fs, TOP.as_ref())?;

        match if_there(self.discard(&top, &entry, &removed.id)) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                // Without its description, the rest cannot come back as a volume.
                let home = top.enter(&entry).context(what)?;
                if_there(home.unlink(SPEC, AtFlags::empty())).context(what)?;
                super::trash::remove_entry(&top, &entry).context(what)
            }
            other => other.map(drop).context(what),
        }
    }

    /// Purges the removed volumes whose time has ended, and those of the oldest claims while space
    /// is short. Returns whether a volume may be left.
    pub(crate) fn expire(&self, fs: &str) -> Result<bool> {
        let all = self.removed_with_ages(fs)?;
        if all.is_empty() {
            return Ok(false);
        }
        let space = self.daemon.space(fs)?;
        // The source decides for a replica.
        if space.is_read_only {
            return Ok(false);
        }

        let retention = self.retention()?;
        for (removed, age) in &all {
            if age.proven >= retention {
                self.purge(removed)?;
                let text = format!(
                    "deleted the removed volume {}, because its time has ended",
                    removed.name
                );
                self.daemon.event(false, &text);
            }
        }
        if lack_of(space) > 0 {
            self.give_way(fs)?;
        }
        Ok(true)
    }

    /// Deletes as few volumes of claims as the lack of space requires. All nodes see that lack, so
    /// one keeps the lock until the others can see its result.
    fn give_way(&self, fs: &str) -> Result<()> {
        let top = self.top(fs)?;
        let Some(lock) = TrashLock::try_take(&top) else {
            return Ok(());
        };
        self.require_no_restore(fs, TOP.as_ref())?;
        // Damaged trash must not let the file system fill. `tidy` reports it.
        let _ = self.empty_trash(&top, &lock);

        let mut lacking_bytes = self.lasting_lack(fs)?;
        for removed in self.removed(fs)? {
            if lacking_bytes == 0 {
                break;
            }
            if self.spec_of_removed(&removed)?.kubernetes.is_none() {
                continue;
            }

            // Without a quota, only the next look can tell how much this one has freed.
            let bytes = self.bytes_of_removed(&removed)?.unwrap_or(u64::MAX);
            self.purge(&removed)?;
            lacking_bytes = lacking_bytes.saturating_sub(bytes);
            let text = format!(
                "deleted the removed volume {} early, because {fs} is short of space",
                removed.name
            );
            self.daemon.event(false, &text);
            let _ = self.empty_trash(&top, &lock);
        }
        self.daemon.flush()
    }

    /// The lack that stays when the free space no longer grows. The daemons free large files long
    /// after their removal.
    fn lasting_lack(&self, fs: &str) -> Result<u64> {
        let mut lacking_bytes = lack_of(self.daemon.space(fs)?);
        while lacking_bytes > 0 {
            std::thread::sleep(SETTLE_PAUSE);
            let earlier_bytes = lacking_bytes;
            lacking_bytes = lack_of(self.daemon.space(fs)?);
            if lacking_bytes >= earlier_bytes {
                break;
            }
        }
        Ok(lacking_bytes)
    }
}
