//! A directory of files, with a record of what their `fsync`s have confirmed.
//!
//! Each block names its file system, file, position and version. So a wrong block says whose it is.

use harness::WRONG;
use rustix::fs::{FallocateFlags, fallocate};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub(super) const BLOCK: u64 = 4096;
/// The version of a block that is only reserved.
const ZEROS: u64 = 0;

/// What a file must hold.
#[derive(Default)]
struct Record {
    /// The confirmed version of each block.
    synced: BTreeMap<u64, u64>,
    /// The versions of a write that has failed. Each block may have got its version or not.
    tried: BTreeMap<u64, u64>,
    /// Whether its creation is confirmed, and its removal has not begun.
    must_exist: bool,
}

/// The files that one program has written.
pub(super) struct Records {
    fs: &'static str,
    /// The directory, below the root of the file system.
    dir: String,
    files: BTreeMap<u64, Record>,
    /// The last number that a file or a version has got.
    counter: u64,
}

impl Records {
    /// Creates the directory.
    pub(super) fn new(fs: &'static str, dir: String, mount: &Path) -> Records {
        fs::create_dir(mount.join(&dir)).expect("a new directory");
        sync_dir(mount).expect("a durable directory");
        Records {
            fs,
            dir,
            files: BTreeMap::new(),
            counter: ZEROS,
        }
    }

    pub(super) fn fs(&self) -> &'static str {
        self.fs
    }

    /// The numbers of all files that may exist.
    pub(super) fn files(&self) -> Vec<u64> {
        Vec::from_iter(self.files.keys().copied())
    }

    /// The number of blocks in a file. `None` after a failed call, whose result is unknown.
    pub(super) fn sure_length(&self, file: u64) -> Option<u64> {
        let record = &self.files[&file];
        let last = record.synced.keys().next_back()?;
        (record.must_exist && record.tried.is_empty()).then_some(last + 1)
    }

    fn path(&self, mount: &Path, file: u64) -> PathBuf {
        mount.join(&self.dir).join(file.to_string())
    }

    fn content(&self, file: u64, block: u64, version: u64) -> Vec<u8> {
        if version == ZEROS {
            return vec![0; BLOCK as usize];
        }

        let label = format!("{}:/{}/{file}", self.fs, self.dir);
        let line = format!("{label} block {block} version {version}\n");
        let mut bytes = line.repeat(BLOCK as usize / line.len() + 1).into_bytes();
        bytes.truncate(BLOCK as usize);
        bytes
    }

    fn record(&mut self, file: u64) -> &mut Record {
        self.files.get_mut(&file).expect("a known file")
    }

    /// Creates a file with `reserved` blocks of zeros, and writes some blocks.
    pub(super) fn create(
        &mut self,
        mount: &Path,
        reserved: u64,
        blocks: Range<u64>,
    ) -> io::Result<()> {
        self.counter += 1;
        let file = self.counter;
        self.files.insert(file, Record::default());

        let opened = File::create_new(self.path(mount, file))?;
        if reserved > 0 {
            fallocate(&opened, FallocateFlags::empty(), 0, reserved * BLOCK)?;
        }
        self.write(mount, file, blocks)?;
        sync_dir(&mount.join(&self.dir))?;

        // Reading all the zeros would take most of the time, so only both ends are recorded.
        let record = self.record(file);
        record.must_exist = true;
        if reserved > 0 {
            for end in [0, reserved - 1] {
                record.synced.entry(end).or_insert(ZEROS);
            }
        }
        Ok(())
    }

    /// Gives some blocks a new version.
    pub(super) fn write(&mut self, mount: &Path, file: u64, blocks: Range<u64>) -> io::Result<()> {
        self.counter += 1;
        let version = self.counter;
        let contents = blocks.clone().map(|at| self.content(file, at, version));
        let bytes = Vec::from_iter(contents).concat();

        let opened = File::options().write(true).open(self.path(mount, file))?;
        self.record(file).tried = blocks.clone().map(|at| (at, version)).collect();
        opened.write_all_at(&bytes, blocks.start * BLOCK)?;
        opened.sync_all()?;

        let record = self.record(file);
        record.synced.append(&mut record.tried);
        Ok(())
    }

    pub(super) fn remove(&mut self, mount: &Path, files: &[u64]) -> io::Result<()> {
        // Without this handle, a missing mount would look like a missing file.
        let dir = File::open(mount.join(&self.dir))?;
        for &file in files {
            let must_exist = std::mem::take(&mut self.record(file).must_exist);
            match fs::remove_file(self.path(mount, file)) {
                Err(error) if error.kind() == ErrorKind::NotFound && !must_exist => {}
                result => result?,
            }
        }
        dir.sync_all()?;

        self.files.retain(|file, _| !files.contains(file));
        Ok(())
    }

    /// Panics unless a mount, or a copy of it, has just the recorded files and blocks.
    pub(super) fn check(&self, mount: &Path) {
        for entry in fs::read_dir(mount.join(&self.dir)).expect("the directory") {
            let path = entry.expect("an entry").path();
            let is_known = |file: &u64| self.path(mount, *file) == path;
            assert!(self.files.keys().any(is_known), "{WRONG}{path:?} is back");
        }

        for (&file, record) in &self.files {
            let path = self.path(mount, file);
            let opened = match File::open(&path) {
                Ok(opened) => opened,
                Err(error) if error.kind() == ErrorKind::NotFound && !record.must_exist => continue,
                Err(error) => panic!("{WRONG}{path:?}: {error}"),
            };

            let only_tried = record.tried.keys();
            let only_tried = only_tried.filter(|block| !record.synced.contains_key(block));
            for &block in record.synced.keys().chain(only_tried) {
                if let Err(why) = self.check_block(&opened, file, block) {
                    panic!("{WRONG}block {block} of {path:?} {why}");
                }
            }
        }
    }

    fn check_block(&self, opened: &File, file: u64, block: u64) -> Result<(), String> {
        let record = &self.files[&file];
        let synced = record.synced.get(&block).copied();
        let mut found = vec![0; BLOCK as usize];
        match opened.read_exact_at(&mut found, block * BLOCK) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::UnexpectedEof && synced.is_none() => {
                return Ok(());
            }
            Err(error) => return Err(format!("is unreadable: {error}")),
        }

        let synced = synced.unwrap_or(ZEROS);
        let tried = record.tried.get(&block).copied();
        let mut allowed = tried.into_iter().chain([synced]);
        if allowed.any(|version| found == self.content(file, block, version)) {
            return Ok(());
        }
        let begin = String::from_utf8_lossy(&found[..64]);
        Err(format!("should have version {synced}, but has {begin:?}"))
    }
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
