//! The file in which a node's grants of locks outlive its daemon. It lies beside the control
//! socket, which is usually in memory, and nothing flushes it.
//!
//! Invariant: no daemon reads a file that lacks a grant. So a failed write removes the file, and a
//! reboot or a restored copy of the directory changes the name that a daemon looks for.
//!
//! Excludes: the contents (`sld::absence`).

use sld::absence::GrantStore;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;

/// An empty file. No program can restore its time of change, so that time tells a copy of the
/// directory from the original.
const STAMP: &str = "grants.stamp";
const DRAFT: &str = "grants.new";

pub(crate) struct GrantFile {
    /// It has the id of this boot in its name.
    directory: PathBuf,
    /// `None` while the store is empty.
    file: Option<File>,
}

impl GrantFile {
    pub(crate) fn new(directory: PathBuf) -> GrantFile {
        GrantFile {
            directory,
            file: None,
        }
    }

    fn path(&self) -> io::Result<PathBuf> {
        let stamp = fs::metadata(self.directory.join(STAMP))?;
        let name = format!("grants-{}-{}", stamp.ctime(), stamp.ctime_nsec());
        Ok(self.directory.join(name))
    }

    fn create(&self, bytes: &[u8]) -> io::Result<File> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)?;
        File::options()
            .append(true)
            .create(true)
            .open(self.directory.join(STAMP))?;

        let draft = self.directory.join(DRAFT);
        let mut file = File::create(&draft)?;
        file.write_all(bytes)?;
        fs::rename(draft, self.path()?)?;
        Ok(file)
    }

    fn give_up(&mut self, error: &io::Error) {
        self.file = None;
        let _ = self.path().and_then(fs::remove_file);
        let _ = fs::remove_file(self.directory.join(DRAFT));
        tracing::warn!(
            "cannot write the record of locks in {}: {error}; make space there, or the end of this \
             daemon costs absent nodes their locks",
            self.directory.display()
        );
    }
}

impl GrantStore for GrantFile {
    fn load(&mut self) -> Vec<u8> {
        // Without its grants, the node cannot vouch for the locks of absent nodes, which is safe.
        let read = linux::look::patiently(|| self.path().and_then(fs::read));
        read.unwrap_or_default()
    }

    fn append(&mut self, bytes: &[u8]) -> bool {
        if let Some(file) = &mut self.file
            && let Err(error) = file.write_all(bytes)
        {
            self.give_up(&error);
        }
        self.file.is_some()
    }

    fn replace(&mut self, bytes: &[u8]) {
        match self.create(bytes) {
            Ok(file) => self.file = Some(file),
            Err(error) => self.give_up(&error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_the_original_directory_has_grants() {
        let original = tempfile::tempdir().unwrap();
        let mut store = GrantFile::new(original.path().into());
        store.replace(b"one");
        assert!(store.append(b" two"));

        // The clock of file times advances in ticks of up to 10 ms.
        std::thread::sleep(Duration::from_millis(30));
        let copy = tempfile::tempdir().unwrap();
        for entry in fs::read_dir(original.path()).unwrap().flatten() {
            fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
        }
        assert_eq!(GrantFile::new(original.path().into()).load(), b"one two");
        assert_eq!(GrantFile::new(copy.path().into()).load(), b"");
    }

    #[test]
    fn a_failed_write_empties_the_store() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = GrantFile::new(directory.path().into());
        store.replace(b"one");
        let read_only = File::open(store.path().unwrap()).unwrap();
        store.file = Some(read_only);
        assert!(!store.append(b" two"));
        assert_eq!(store.load(), b"");

        store.replace(b"one two");
        assert_eq!(store.load(), b"one two");
    }
}
