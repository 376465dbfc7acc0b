//! Adds up the space below a directory, with the caller's own rights.
//!
//! Invariants:
//! - Each inode counts once, and costs what a quota would charge for it.
//! - The walk follows no symbolic link, and enters neither another mount nor `.snapshots`.
//! - It opens each directory through its parent, so no path is too long for it.
//! - Only a name that has vanished is left out without a report.

use cluster::numbering::{Numbering, SNAPSHOT_DIR_KEY};
use reports::names::show_name;
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, Statx, StatxAttributes, StatxFlags, openat, statx,
};
use rustix::io::Errno;
use serde::Serialize;
use std::collections::{BTreeMap, HashSet};
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const BLOCK_BYTES: u64 = 4096;
/// `stx_blocks` counts sectors of 512 bytes.
const SECTORS_PER_BLOCK: u64 = BLOCK_BYTES / 512;

/// Whether an inode number is that of `.snapshots`.
fn is_snapshot_dir(inode: u64) -> bool {
    let mut all = Numbering::ALL.iter();
    all.any(|numbering| numbering.number(SNAPSHOT_DIR_KEY) == inode)
}

/// Space, and the number of inodes that take it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Usage {
    pub(super) used_bytes: u64,
    pub(super) files: u64,
}

impl Usage {
    pub(super) fn add(&mut self, other: Usage) {
        self.used_bytes += other.used_bytes;
        self.files += other.files;
    }
}

/// Hears what a walk meets. The paths are printable.
pub(super) trait Observer {
    /// The walk has counted a further inode.
    fn counted(&mut self, total: Usage);
    /// The sums lack this path, or what lies below it.
    fn cannot_read(&mut self, path: String, error: Errno);
    /// Something else is mounted on this path.
    fn passed_mount(&mut self, path: String);
}

#[derive(Debug, Default)]
pub(super) struct Sums {
    pub(super) total: Usage,
    /// The directories right below the top, by their printable names.
    pub(super) directories: Vec<(String, Usage)>,
    pub(super) owners: BTreeMap<u32, Usage>,
}

/// A directory on the way from the top to the place of the walk.
struct Level {
    name: String,
    /// It stays open only while `pending` has names, so that a deep tree needs few descriptors.
    dir: Option<OwnedFd>,
    /// The subdirectories that the walk has yet to count and to enter.
    pending: Vec<CString>,
}

struct Walk<'a, O> {
    top: Statx,
    levels: Vec<Level>,
    /// The inodes with several names that have counted already.
    linked: HashSet<u64>,
    sums: Sums,
    observer: &'a mut O,
}

fn inspect(dir: BorrowedFd<'_>, name: &CStr) -> Result<Statx, Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::EMPTY_PATH;
    statx(dir, name, flags, StatxFlags::BASIC_STATS)
}

fn is_directory(found: &Statx) -> bool {
    FileType::from_raw_mode(found.stx_mode.into()) == FileType::Directory
}

/// Leaves the access time alone if the caller may ask for that, so that a walk causes no writes.
fn open_directory<P>(parent: BorrowedFd<'_>, name: P, more: OFlags) -> Result<OwnedFd, Errno>
where
    P: rustix::path::Arg + Copy,
{
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC | more;
    match openat(parent, name, flags | OFlags::NOATIME, Mode::empty()) {
        Err(Errno::PERM) => openat(parent, name, flags, Mode::empty()),
        opened => opened,
    }
}

/// Walks the whole tree.
///
/// # Errors
/// Only if the top itself cannot be opened.
pub(super) fn walk(top: &Path, observer: &mut impl Observer) -> Result<Sums, Errno> {
    let dir = open_directory(CWD, top, OFlags::empty())?;
    let found = inspect(dir.as_fd(), c"")?;
    let mut walk = Walk {
        top: found,
        levels: Vec::new(),
        linked: HashSet::new(),
        sums: Sums::default(),
        observer,
    };

    let name = show_name(top.as_os_str().as_bytes());
    walk.enter(name.trim_end_matches('/').into(), &found, Ok(dir));
    while let Some(level) = walk.levels.last_mut() {
        match level.pending.pop().zip(level.dir.take()) {
            Some((name, parent)) => walk.descend(parent, &name),
            None => drop(walk.levels.pop()),
        }
    }
    Ok(walk.sums)
}

impl<O: Observer> Walk<'_, O> {
    fn descend(&mut self, parent: OwnedFd, name: &CStr) {
        let found = self.inspect_entry(parent.as_fd(), name);
        let opened = found.map(|_| open_directory(parent.as_fd(), name, OFlags::NOFOLLOW));
        if let Some(level) = self.levels.last_mut()
            && !level.pending.is_empty()
        {
            level.dir = Some(parent);
        }

        if let Some((found, opened)) = found.zip(opened) {
            self.enter(show_name(name.to_bytes()), &found, opened);
        }
    }

    /// Counts a directory with its files, and notes its subdirectories.
    fn enter(&mut self, name: String, found: &Statx, opened: Result<OwnedFd, Errno>) {
        if self.levels.len() == 1 {
            self.sums.directories.push((name.clone(), Usage::default()));
        }
        self.levels.push(Level {
            name,
            dir: None,
            pending: Vec::new(),
        });
        self.count(found);

        let mut pending = Vec::new();
        let mut dir = None;
        let listed = opened.and_then(|opened| self.list(dir.insert(opened), &mut pending));
        if let Err(error) = listed {
            self.report(None, error);
        }
        if let Some(level) = self.levels.last_mut() {
            // The order decides in which directory a file with several names counts.
            pending.sort_unstable_by(|a, b| b.cmp(a));
            level.dir = dir;
            level.pending = pending;
        }
    }

    fn list(&mut self, dir: &OwnedFd, pending: &mut Vec<CString>) -> Result<(), Errno> {
        for entry in Dir::new(rustix::io::fcntl_dupfd_cloexec(dir, 0)?)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }

            if entry.file_type() == FileType::Directory {
                pending.push(name.into());
            } else if let Some(found) = self.inspect_entry(dir.as_fd(), name) {
                if is_directory(&found) {
                    pending.push(name.into());
                } else {
                    self.count(&found);
                }
            }
        }
        Ok(())
    }

    /// Returns `None` for an entry that does not count.
    fn inspect_entry(&mut self, dir: BorrowedFd<'_>, name: &CStr) -> Option<Statx> {
        let found = inspect(dir, name)
            .inspect_err(|error| self.report(Some(name), *error))
            .ok()?;

        let device = |inode: &Statx| (inode.stx_dev_major, inode.stx_dev_minor);
        let is_mount = found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
        if is_mount || device(&found) != device(&self.top) {
            self.observer.passed_mount(self.path(Some(name)));
            return None;
        }
        (!is_snapshot_dir(found.stx_ino)).then_some(found)
    }

    fn count(&mut self, found: &Statx) {
        // Contents that fit into the inode show as one sector, but take no block.
        let mut usage = Usage {
            used_bytes: found.stx_blocks / SECTORS_PER_BLOCK * BLOCK_BYTES,
            files: 1,
        };
        if !is_directory(found) {
            if found.stx_nlink > 1 && !self.linked.insert(found.stx_ino) {
                return;
            }
            // Only a directory's `stx_blocks` includes the block of its inode.
            usage.used_bytes += BLOCK_BYTES;
        }

        self.sums.total.add(usage);
        self.sums
            .owners
            .entry(found.stx_uid)
            .or_default()
            .add(usage);
        if self.levels.len() > 1
            && let Some((_, directory)) = self.sums.directories.last_mut()
        {
            directory.add(usage);
        }
        self.observer.counted(self.sums.total);
    }

    fn report(&mut self, entry: Option<&CStr>, error: Errno) {
        // Programs may remove files during the walk.
        if error != Errno::NOENT {
            self.observer.cannot_read(self.path(entry), error);
        }
    }

    /// The path of the current directory, or of an entry in it.
    fn path(&self, entry: Option<&CStr>) -> String {
        let mut names = Vec::from_iter(self.levels.iter().map(|level| level.name.clone()));
        names.extend(entry.map(|name| show_name(name.to_bytes())));
        names.join("/")
    }
}
