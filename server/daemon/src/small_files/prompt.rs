//! The policy of a file whose writer waits.
//!
//! A *vital* file must not get lost with a sick system disk. It has a *twin* beside it, and both
//! keep their space allocated. A write overwrites the twin, and then swaps the two names. So it
//! needs neither a new inode nor a new block. Its copy exists only until a write has succeeded.

use super::{Place, SmallFile, replace_or_create};
use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The space that a vital file and its twin each keep.
const RESERVE_BYTES: u64 = 2 << 20;

/// Each change goes to the system disk at once.
pub(crate) struct Prompt {
    twin: Option<PathBuf>,
}

impl SmallFile<Prompt> {
    pub(super) fn plain(path: PathBuf) -> Self {
        SmallFile {
            durable: Place::new(path),
            copy: None,
            policy: Prompt { twin: None },
        }
    }

    /// The copy stays after a write, so it can also stand in for a file that is damaged later.
    pub(crate) fn with_copy(path: PathBuf, copy: PathBuf) -> Self {
        SmallFile {
            copy: Some(Place::new(copy)),
            ..SmallFile::plain(path)
        }
    }

    /// A JSON file that takes a write even on a full disk.
    pub(crate) fn vital(state_dir: &Path, spare_dir: &Path, name: &str) -> Self {
        let twin = Some(state_dir.join(format!("{name}.twin")));
        SmallFile {
            policy: Prompt { twin },
            ..SmallFile::with_copy(state_dir.join(name), spare_dir.join(name))
        }
    }

    /// Returns the newest contents. Those of a vital file may end with blanks.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        match self.copy.as_ref().map(|copy| fs::read(&copy.path)) {
            Some(Err(error)) if error.kind() == ErrorKind::NotFound => fs::read(&self.durable.path),
            Some(read) => read,
            None => fs::read(&self.durable.path),
        }
    }

    /// Replaces the contents durably. No other write of the file may run meanwhile.
    pub(crate) fn write(&self, contents: &[u8]) -> io::Result<()> {
        // The copy comes first, because the system disk may hang.
        if let Some(Place { path, .. }) = &self.copy
            && let Err(error) = replace_or_create(path, contents)
        {
            tracing::debug!("cannot write {}: {error}", path.display());
        }

        match &self.policy.twin {
            Some(twin) => self.write_through(twin, contents),
            None => linux::files::replace(&self.durable.path, contents, 0o600),
        }
    }

    fn write_through(&self, twin: &Path, json: &[u8]) -> io::Result<()> {
        let path = &self.durable.path;
        // An earlier write may have failed before its swap was durable.
        linux::files::sync_parent(path)?;
        overwrite(twin, json)?;
        swap(twin, path)?;
        linux::files::sync_parent(path)?;
        self.remove_copy()?;

        // The first write has used the twin up. If there is no space now, the next one tries again.
        if let Err(error) = open_reserved(twin) {
            tracing::debug!("cannot create {}: {error}", twin.display());
        }
        Ok(())
    }

    /// Moves the file into another directory, and removes its twin and its copy.
    pub(crate) fn move_to(&self, path: &Path) -> io::Result<()> {
        let moved = fs::rename(&self.durable.path, path);
        let removed = self.policy.twin.as_deref().map_or(Ok(()), remove);
        removed.and(self.remove_copy()).and(moved)
    }

    fn remove_copy(&self) -> io::Result<()> {
        self.copy.as_ref().map_or(Ok(()), |copy| remove(&copy.path))
    }
}

fn swap(twin: &Path, path: &Path) -> io::Result<()> {
    match renameat_with(CWD, twin, CWD, path, RenameFlags::EXCHANGE) {
        // There is no file yet, or its file system cannot swap names.
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS) => fs::rename(twin, path),
        swapped => Ok(swapped?),
    }
}

fn open_reserved(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(0o600);
    let file = options.open(path)?;
    if let Err(error) = fallocate(&file, FallocateFlags::KEEP_SIZE, 0, RESERVE_BYTES) {
        tracing::debug!("cannot reserve space for {}: {error}", path.display());
    }
    Ok(file)
}

/// Covers the rest of the old contents with blanks, because a truncation would free the reserve.
fn overwrite(path: &Path, json: &[u8]) -> io::Result<()> {
    let file = open_reserved(path)?;
    let old_len = file.metadata()?.len() as usize;
    let mut padded = json.to_vec();
    padded.resize(json.len().max(old_len), b' ');
    file.write_all_at(&padded, 0)?;
    file.sync_all()
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::os::unix::fs::MetadataExt;

    fn file_in(dir: &Path) -> SmallFile<Prompt> {
        SmallFile::vital(dir, &dir.join("spare"), "record.json")
    }

    #[test]
    fn later_writes_allocate_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_in(dir.path());
        let inodes = || {
            let both = ["record.json", "record.json.twin"]
                .map(|name| dir.path().join(name).metadata().unwrap());
            assert!(both.iter().all(|one| one.blocks() * 512 >= RESERVE_BYTES));
            BTreeSet::from(both.map(|one| one.ino()))
        };
        file.write(b"[]").unwrap();
        let first = inodes();

        for json in ["[1, 2, 3]", "[4, 5]", "[6]"] {
            file.write(json.as_bytes()).unwrap();
            assert_eq!(file.read().unwrap().trim_ascii_end(), json.as_bytes());
            assert_eq!(inodes(), first);
        }
    }

    #[test]
    fn a_failed_write_stays_readable() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_in(dir.path());
        let twin = dir.path().join("record.json.twin");
        fs::create_dir(&twin).unwrap();
        assert!(file.write(b"[1]").is_err());
        assert_eq!(file.read().unwrap(), b"[1]");

        fs::remove_dir(&twin).unwrap();
        file.write(b"[2]").unwrap();
        assert_eq!(file.read().unwrap(), b"[2]");
        assert!(!dir.path().join("spare/record.json").exists());
    }
}
