//! The *state files*: a copy of each mount state beside the control socket, which is usually in
//! memory. They outlive a daemon that dies together with its descriptor keepers.
//!
//! Invariants:
//! - A file stays while it shows a loss, until a new mount in the same place has taken that over.
//! - A file from before the last boot is stale, because no program of that time runs.
//!
//! Excludes: what a new mount concludes from a file (`fuse`).

use super::holds::SIGNATURE;
use super::loss_notes::{Note, cause_in};
use crate::mounts::{Mounts, Remembered};
use crate::settings::Settings;
use cluster::FsId;
use fs::Ino;
use fuse::{EndedMount, MountState};
use linux::Device;
use linux::look::{self, Look, patiently};
use node::lost_writes::Inherited;
use reports::losses::Cause;
use std::collections::BTreeSet;
use std::fs::{DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The extension of the file that describes the mount of a state file.
const LABEL: &str = "json";

/// The state files of one node. Each has the number of [`MountState::id`] in its name.
#[derive(Clone, Debug)]
pub struct StateFiles {
    directory: PathBuf,
}

/// The state file of a mount that this daemon does not serve.
struct Left {
    id: u64,
    mounted: Remembered,
    copy: MountState,
}

impl Left {
    fn read(&self) -> EndedMount {
        EndedMount::read(&self.copy, Device::parse(&self.mounted.device))
    }
}

fn open(path: &Path) -> io::Result<MountState> {
    MountState::open_copy(OpenOptions::new().read(true).write(true).open(path)?)
}

impl StateFiles {
    /// The state files of the node with these settings.
    pub fn of(settings: &Settings) -> StateFiles {
        let directory = settings.control.with_extension("states");
        StateFiles { directory }
    }

    /// The directory whose files end with this boot of the machine.
    pub(crate) fn this_boot(&self) -> io::Result<PathBuf> {
        Ok(self.directory.join(linux::boot_id()?.trim()))
    }

    fn path(&self, id: u64) -> io::Result<PathBuf> {
        Ok(self.this_boot()?.join(id.to_string()))
    }

    fn ids(&self) -> io::Result<Vec<u64>> {
        let entries = patiently(|| look::list(self.this_boot()?))?.into_iter();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Ok(ids.collect())
    }

    /// Starts the file of a mount. It takes the place of the previous daemon's.
    pub(in crate::mounts) fn keep(
        &self,
        mounted: &Remembered,
        mount_state: &MountState,
    ) -> io::Result<()> {
        let Some(id) = mount_state.id() else {
            return Ok(());
        };
        let path = self.path(id)?;
        let new = path.with_extension("new");
        let write = || {
            let _ = std::fs::remove_file(&new);
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(self.this_boot()?)?;
            std::fs::write(&new, serde_json::to_vec(mounted)?)?;
            std::fs::rename(&new, path.with_extension(LABEL))?;

            let mut options = OpenOptions::new();
            options.read(true).write(true).create_new(true).mode(0o600);
            mount_state.copy_to(options.open(&new)?)?;
            std::fs::rename(&new, &path)
        };

        // An outdated file would report losses that never happened.
        patiently(write).inspect_err(|_| self.remove(id))
    }

    /// Moves the files of a mount to the one that takes its place.
    pub(in crate::mounts) fn relabel(&self, old: &Remembered, new: &Remembered) {
        if let Err(e) = patiently(|| self.try_relabel(old, new)) {
            tracing::warn!("cannot write to {}: {e}", self.directory.display());
        }
    }

    fn try_relabel(&self, old: &Remembered, new: &Remembered) -> io::Result<()> {
        for id in self.ids()? {
            let label = self.path(id)?.with_extension(LABEL);
            let text = look::read(&label)?.unwrap_or_default();
            if serde_json::from_slice(&text).is_ok_and(|known: Remembered| known.is_same(old)) {
                linux::files::replace(&label, &serde_json::to_vec(new)?, 0o600)?;
            }
        }
        Ok(())
    }

    /// `None` if the file is incomplete or damaged.
    fn left(&self, id: u64) -> Look<Left> {
        let path = self.path(id)?;
        let read = || {
            let mounted = serde_json::from_slice(&std::fs::read(path.with_extension(LABEL))?)?;
            let copy = open(&path)?;
            Ok(Left { id, mounted, copy })
        };
        match patiently(read) {
            Ok(left) => Ok(Some(left)),
            Err(error) if look::is_shortage(&error) => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// The files of earlier mounts of a file system on a directory, without those in use.
    fn left_at(&self, fs: &str, dir: &Path, in_use: &BTreeSet<u64>) -> io::Result<Vec<Left>> {
        let mut found = Vec::new();
        for id in self.ids()?.into_iter().filter(|id| !in_use.contains(id)) {
            found.extend(self.left(id)?);
        }
        found.retain(|left| left.mounted.fs == fs && left.mounted.dir == dir);
        Ok(found)
    }

    /// The losses that the files show, except those of the mounts that are `alive`. Removes the
    /// files that nobody needs. No daemon may write to any other file.
    pub(crate) fn losses(&self, alive: &BTreeSet<u64>) -> io::Result<Vec<Note>> {
        let this_boot = self.this_boot()?;
        for boot in patiently(|| look::list(&self.directory))? {
            if boot.path() != this_boot {
                let _ = std::fs::remove_dir_all(boot.path());
            }
        }

        let mut notes = Vec::new();
        let mut needless = Vec::new();
        for id in self.ids()? {
            match self.left(id)? {
                Some(_) if alive.contains(&id) => {}
                Some(left) if left.read().has_losses() => {
                    notes.extend(Note::of_state(&left.mounted, &left.copy));
                }
                // The file has found no space, so nobody knows what it lacks.
                None if !alive.contains(&id) => {
                    notes.push(Note::unbounded(Cause::Crash));
                    needless.push(id);
                }
                _ => needless.push(id),
            }
        }

        // After a failure above, the next daemon must find the same losses.
        for id in needless {
            self.remove(id);
        }
        Ok(notes)
    }

    /// Removes the files that have found no space. Call this only while their mount states are
    /// alive, and show the exact losses. Later each file would count as a loss of unknown extent.
    pub(in crate::mounts) fn remove_incomplete(&self) -> io::Result<()> {
        for id in self.ids()? {
            if self.left(id)?.is_none() {
                self.remove(id);
            }
        }
        Ok(())
    }

    /// Removes the file of a mount that has ended under this daemon, unless programs still believe
    /// in its locks.
    pub(in crate::mounts) fn remove_unless_locked(&self, id: u64) -> io::Result<()> {
        let is_locked = self
            .left(id)?
            .is_some_and(|left| left.read().only_locks().has_losses());
        if !is_locked {
            self.remove(id);
        }
        Ok(())
    }

    fn remove(&self, id: u64) {
        // The caller has found or written the file, so the id of the boot is known.
        let Ok(path) = self.path(id) else { return };
        let _ = std::fs::remove_file(&path);
        let _ = std::fs::remove_file(path.with_extension(LABEL));
        let _ = std::fs::remove_file(path.with_extension("new"));
    }

    /// Removes all files, as the end of the machine does.
    pub fn clear(&self) {
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// The losses that a new mount takes over from the dead ones in its place.
pub(in crate::mounts) struct Succession<'a> {
    pub ended: Vec<EndedMount>,
    state_files: &'a StateFiles,
    ids: Vec<u64>,
    /// The record has had the lost data since this daemon started.
    recorded: Vec<Inherited<'a>>,
}

impl Succession<'_> {
    /// Call this when the new mount has a state file of its own.
    pub(in crate::mounts) fn finish(self) {
        for id in self.ids {
            self.state_files.remove(id);
        }
    }
}

impl Mounts {
    /// Reads what programs have lost in the earlier mounts of a file system on a directory. A mount
    /// that `continues` takes nothing over.
    pub(in crate::mounts) async fn succession(
        &self,
        fs: &str,
        dir: &Path,
        continues: bool,
        (fs_id, root): (FsId, Ino),
    ) -> io::Result<Succession<'_>> {
        let mut succession = Succession {
            ended: Vec::new(),
            state_files: &self.state_files,
            ids: Vec::new(),
            recorded: Vec::new(),
        };
        if continues {
            return Ok(succession);
        }

        let holds = self.holds().await;
        let in_use = BTreeSet::from_iter(holds.values().filter_map(|hold| hold.mount_state.id()));
        drop(holds);

        for left in self.state_files.left_at(fs, dir, &in_use)? {
            succession.ids.push(left.id);
            if left.copy.shows_other_than(fs_id, root) {
                continue;
            }

            let ended = tokio::task::block_in_place(|| left.read());
            let name = left.mounted.source().fs;
            if left.copy.signature() == *SIGNATURE {
                succession.ended.push(ended.only_locks());
                succession.recorded.push(Inherited::new(
                    &self.node.damage,
                    name,
                    BTreeSet::new(),
                    Cause::Stop,
                ));
            } else {
                let inodes = left.copy.unsaved().into_keys().collect();
                succession.ended.push(ended);
                succession.recorded.push(Inherited::new(
                    &self.node.damage,
                    name,
                    inodes,
                    cause_in(&left.copy),
                ));
            }
        }
        Ok(succession)
    }
}
