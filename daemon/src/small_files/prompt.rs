//! Keeps a JSON file of the state directory that must not get lost with a sick system disk.
//!
//! The file has a *twin* beside it, and both keep their space allocated. A write overwrites the
//! twin, and then swaps the two names. So it needs neither a new inode nor a new block. Until a
//! write has succeeded, a *copy* beside the control socket has the newest contents. That directory
//! usually lies in memory.
//!
//! Invariant: after a crash, the file has its old contents or its new ones.
//!
//! Excludes: two callers that write the same file at once.

use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};
use rustix::io::Errno;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The space that the file and its twin each keep.
const RESERVE_BYTES: u64 = 2 << 20;

/// The paths of such a file.
pub(crate) struct VitalFile {
    path: PathBuf,
    twin: PathBuf,
    copy: PathBuf,
}

impl VitalFile {
    pub(crate) fn new(state_dir: &Path, spare_dir: &Path, name: &str) -> VitalFile {
        VitalFile {
            path: state_dir.join(name),
            twin: state_dir.join(format!("{name}.twin")),
            copy: spare_dir.join(name),
        }
    }

    /// Returns the newest contents. They may end with blanks.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        match fs::read(&self.copy) {
            Err(error) if error.kind() == ErrorKind::NotFound => fs::read(&self.path),
            copy => copy,
        }
    }

    /// Replaces the contents durably.
    pub(crate) fn write(&self, json: &[u8]) -> io::Result<()> {
        // The copy comes first, because the system disk may hang.
        if let Err(error) = write_spare(&self.copy, json) {
            tracing::debug!("cannot write {}: {error}", self.copy.display());
        }

        // An earlier write may have failed before its swap was durable.
        linux::files::sync_parent(&self.path)?;
        overwrite(&self.twin, json)?;
        self.swap()?;
        linux::files::sync_parent(&self.path)?;
        remove(&self.copy)?;

        // The first write has used the twin up. If there is no space now, the next one tries again.
        if let Err(error) = open_reserved(&self.twin) {
            tracing::debug!("cannot create {}: {error}", self.twin.display());
        }
        Ok(())
    }

    /// Moves the file into another directory, and removes its twin and its copy.
    pub(crate) fn move_to(&self, path: &Path) -> io::Result<()> {
        let moved = fs::rename(&self.path, path);
        remove(&self.twin).and(remove(&self.copy)).and(moved)
    }

    fn swap(&self) -> io::Result<()> {
        match renameat_with(CWD, &self.twin, CWD, &self.path, RenameFlags::EXCHANGE) {
            // There is no file yet, or its file system cannot swap names.
            Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS) => fs::rename(&self.twin, &self.path),
            swapped => Ok(swapped?),
        }
    }
}

/// Replaces a file in the spare directory, and creates that if necessary.
pub(crate) fn write_spare(path: &Path, contents: &[u8]) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    linux::files::replace(path, contents, 0o600)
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

    fn file_in(dir: &Path) -> VitalFile {
        VitalFile::new(dir, &dir.join("spare"), "record.json")
    }

    #[test]
    fn later_writes_allocate_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_in(dir.path());
        let inodes = || {
            let both = [&file.path, &file.twin].map(|path| path.metadata().unwrap());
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
        fs::create_dir(&file.twin).unwrap();
        assert!(file.write(b"[1]").is_err());
        assert_eq!(file.read().unwrap(), b"[1]");

        fs::remove_dir(&file.twin).unwrap();
        file.write(b"[2]").unwrap();
        assert_eq!(file.read().unwrap(), b"[2]");
        assert!(!file.copy.exists());
    }
}
