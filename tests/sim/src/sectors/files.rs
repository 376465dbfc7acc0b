//! The files of a cell, and the contents that each must have. Each change is synced.

use crate::snapshots::{must, within};
use bytes::Bytes;
use cluster::BLOCK_SIZE;
use fs::ops::data::{At, Payload};
use fs::{Caller, FileSystem, Ino, NewNode};
use oracle::op::errno;

/// The sizes of new files take turns. The largest bypasses the log.
const SIZES_IN_PAGES: [usize; 6] = [3, 1, 40, 2, 9, 5];
/// Such long names give a directory of a few files blocks of its own.
const NAME_BYTES: usize = 200;

#[derive(Clone)]
pub(super) struct File {
    pub ino: Ino,
    pub parent: Ino,
    pub name: String,
    /// The number that fills each page.
    pages: Vec<u32>,
    /// Its pages before the recent changes. It is empty if these have created the file.
    pages_before: Option<Vec<u32>>,
}

/// What a program gets when it opens a file by its name, and reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    Right,
    /// The contents are right, but the lookup fails with `EIO`.
    NameUnreadable,
    /// The read fails with `EIO`.
    Unreadable,
    /// It lacks some of the recent changes.
    Reverted,
}

fn page(number: u32) -> Vec<u8> {
    number.to_le_bytes().repeat(BLOCK_SIZE / size_of::<u32>())
}

fn contents(pages: &[u32]) -> Vec<u8> {
    Vec::from_iter(pages.iter().copied().map(page)).concat()
}

impl File {
    /// The part of its name that tells it from the others.
    pub(super) fn short_name(&self) -> &str {
        self.name.trim_end_matches('_')
    }

    pub(super) fn has_changed_recently(&self) -> bool {
        self.pages_before.is_some()
    }

    /// Fails for wrong bytes, which no damage excuses.
    pub(super) async fn read(&self, fs: &FileSystem) -> Result<Reading, String> {
        let name = self.short_name();
        let is_recent = self.pages_before == Some(Vec::new());
        let found = within("a lookup", fs.lookup(self.parent, self.name.as_bytes())).await?;
        let at_best = match found {
            Ok(found) if found.ino == self.ino => Reading::Right,
            Err(error) if error.errno() == errno::EIO => Reading::NameUnreadable,
            Err(_) if is_recent => return Ok(Reading::Reverted),
            other => return Err(format!("the lookup of {name} gives {other:?}")),
        };

        let bytes = (self.pages.len() + 1) * BLOCK_SIZE;
        let read = within("a read", fs.read_unnoticed(self.ino, 0, bytes as u32)).await?;
        match read.map(|data| data.contiguous()) {
            Ok(data) if data == contents(&self.pages) => Ok(at_best),
            Ok(data) if self.lacks_only_recent_changes(&data) => Ok(Reading::Reverted),
            Ok(_) => Err(format!("{name} has wrong bytes")),
            Err(error) if error.errno() == errno::EIO => Ok(Reading::Unreadable),
            Err(error) => Err(format!("the read of {name} fails: {error}")),
        }
    }

    fn lacks_only_recent_changes(&self, data: &Bytes) -> bool {
        let Some(before) = &self.pages_before else {
            return false;
        };
        let is_old_or_new = |(at, found): (usize, &[u8])| {
            let old = before.get(at).copied().unwrap_or(0);
            found == page(old) || found == page(self.pages[at])
        };
        (before.len()..=self.pages.len()).contains(&data.len().div_ceil(BLOCK_SIZE))
            && data.chunks(BLOCK_SIZE).enumerate().all(is_old_or_new)
    }
}

#[derive(Clone)]
pub(super) struct Files {
    pub all: Vec<File>,
    /// Each directory below the root, with its name.
    pub directories: [(Ino, &'static str); 2],
    /// No two pages and no two names have the same number.
    last_number: u32,
}

async fn make(fs: &FileSystem, parent: Ino, name: &str, node: NewNode<'_>) -> Result<Ino, String> {
    let caller = Caller::default();
    let made = fs.make(&caller, parent, name.as_bytes(), node, 0o755);
    Ok(must("a creation", made).await?.ino)
}

async fn write(fs: &FileSystem, ino: Ino, pages: &[u32]) -> Result<(), String> {
    let data = Payload::new(0, &contents(pages));
    must("a write", fs.write(ino, At::Offset(0), data, false)).await?;
    must("an fsync", fs.fsync(ino, false)).await
}

impl Files {
    /// Writes the first files, and removes some, so that later ones reuse their blocks.
    pub(super) async fn create(fs: &FileSystem) -> Result<Files, String> {
        let old = make(fs, fs.root(), "old", NewNode::Directory).await?;
        let recent = make(fs, fs.root(), "recent", NewNode::Directory).await?;
        let mut files = Files {
            all: Vec::new(),
            directories: [(old, "old"), (recent, "recent")],
            last_number: 0,
        };
        files.add(fs, old, 3 * SIZES_IN_PAGES.len()).await?;

        for at in [16, 11, 6] {
            files.remove(fs, at).await?;
        }
        Ok(files)
    }

    /// Changes, adds and removes files, so that the old contents of a sector look valid.
    pub(super) async fn age(&mut self, fs: &FileSystem) -> Result<(), String> {
        for at in (0..self.all.len()).step_by(2) {
            self.overwrite_first_page(fs, at).await?;
        }
        let [(old, _), _] = self.directories;
        self.add(fs, old, SIZES_IN_PAGES.len()).await?;
        self.remove(fs, 9).await
    }

    /// Makes the changes that are in the log when the sector goes bad, and that an absent copy
    /// misses.
    pub(super) async fn change_recently(&mut self, fs: &FileSystem) -> Result<(), String> {
        let [_, (recent, _)] = self.directories;
        // These files have their tags in different sectors.
        for (at, pages) in [4, 8, 12].into_iter().zip(SIZES_IN_PAGES) {
            self.all[at].pages_before = Some(self.all[at].pages.clone());
            self.overwrite_first_page(fs, at).await?;
            let mut file = self.new_file(fs, recent, pages).await?;
            file.pages_before = Some(Vec::new());
            self.all.push(file);
        }
        Ok(())
    }

    /// Adds files after the damage. A wrong bitmap would give them the blocks of older ones.
    pub(super) async fn add_late(&mut self, fs: &FileSystem) -> Result<(), String> {
        self.add(fs, fs.root(), 3).await
    }

    async fn add(&mut self, fs: &FileSystem, parent: Ino, count: usize) -> Result<(), String> {
        for pages in SIZES_IN_PAGES.into_iter().cycle().take(count) {
            let file = self.new_file(fs, parent, pages).await?;
            self.all.push(file);
        }
        Ok(())
    }

    async fn new_file(
        &mut self,
        fs: &FileSystem,
        parent: Ino,
        pages: usize,
    ) -> Result<File, String> {
        let short_name = format!("file-{:04}", self.next_number());
        let name = format!("{short_name:_<NAME_BYTES$}");
        let ino = make(fs, parent, &name, NewNode::File).await?;
        let pages = Vec::from_iter((0..pages).map(|_| self.next_number()));
        write(fs, ino, &pages).await?;
        Ok(File {
            ino,
            parent,
            name,
            pages,
            pages_before: None,
        })
    }

    async fn remove(&mut self, fs: &FileSystem, at: usize) -> Result<(), String> {
        let File { parent, name, .. } = self.all.remove(at);
        let caller = Caller::default();
        must("a removal", fs.unlink(&caller, parent, name.as_bytes())).await?;
        must("a sync", fs.sync()).await
    }

    async fn overwrite_first_page(&mut self, fs: &FileSystem, at: usize) -> Result<(), String> {
        let number = self.next_number();
        self.all[at].pages[0] = number;
        write(fs, self.all[at].ino, &[number]).await
    }

    fn next_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }
}
