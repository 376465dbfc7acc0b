//! Copies the tree of a snapshot into a new volume, with owners, modes, times, extended attributes,
//! holes and hard links.
//!
//! Invariant: success means that each file and each directory has passed `fsync`. So a loss during
//! the copy fails it. These calls follow one flush of everything, and so wait for no disk. `syncfs`
//! cannot replace them: it reports a loss once to a process, and the driver runs several copies.

use super::{DEPTH_MAX, too_deep};
use crate::dir::{Dir, is_errno};
use parking_lot::Mutex;
use rustix::fs::{
    self, AtFlags, FileType, Gid, Mode, OFlags, SeekFrom, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

/// Each file can wait for its source to be read, so several go at once.
const THREADS: usize = 8;
const PIECE_BYTES: u64 = 1 << 20;
/// The kernel's limit for the names of a file's attributes, and for each value.
const XATTR_BYTES_MAX: usize = 1 << 16;

/// A directory and its copy. The last thread that works there finishes it.
struct Pair {
    from: Dir,
    to: Dir,
    path: PathBuf,
}

struct Walk<'a> {
    top: &'a Dir,
    files: SyncSender<(Arc<Pair>, OsString)>,
    failure: &'a Mutex<Option<io::Error>>,
    /// The copy of each inode that has further names, with their number.
    linked: HashMap<u64, (PathBuf, u64)>,
}

/// `flush` should make the node's changes durable. If it does not, each file waits for its own.
pub(super) fn tree(from: Dir, top: &Dir, flush: impl FnOnce()) -> io::Result<()> {
    fill(from, top)?;
    flush();
    confirm(top, OsStr::new(""), Path::new(""))
}

/// Syncs all files and directories of the copy. Each reports its own loss, and a directory also
/// that of a name. The depth has passed its check during the copy.
fn confirm(above: &Dir, name: &OsStr, path: &Path) -> io::Result<()> {
    let dir = Dir(above.open(name, OFlags::DIRECTORY | OFlags::NOATIME)?);
    for name in dir.names()? {
        let name = name?;
        let path = path.join(&name);
        let located = |error| at(&path, &error);
        let entry = dir.point_to(&name).map_err(located)?;
        let about = entry.metadata().map_err(located)?;
        if about.is_dir() {
            drop(entry);
            confirm(&dir, &name, &path)?;
        } else if about.is_file() {
            let file = dir.open(&name, OFlags::RDONLY);
            file.and_then(|file| file.sync_all()).map_err(located)?;
        }
    }
    dir.0.sync_all()
}

fn fill(from: Dir, top: &Dir) -> io::Result<()> {
    let to = top.enter("")?;
    let failure = Mutex::new(None);
    let (files, queue) = sync_channel::<(Arc<Pair>, OsString)>(THREADS);
    let queue = Mutex::new(queue);
    let next = || queue.lock().recv().ok();
    let fail = |error| {
        failure.lock().get_or_insert(error);
    };

    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            let started = std::thread::Builder::new().spawn_scoped(scope, || {
                while let Some((pair, name)) = next() {
                    let located = |error| at(&pair.path.join(&name), &error);
                    let copied = file(&pair, &name).map_err(located);
                    if let Err(error) = copied.and_then(|()| leave(pair)) {
                        fail(error);
                    }
                }
            });
            if let Err(error) = started {
                fail(error);
                // This ends the threads that have started.
                drop(files);
                return;
            }
        }

        let mut walk = Walk {
            top,
            files,
            failure: &failure,
            linked: HashMap::new(),
        };
        let root = Pair {
            from,
            to,
            path: PathBuf::new(),
        };
        if let Err(error) = walk.directory(root, 0) {
            fail(error);
        }
    });
    failure.into_inner().map_or(Ok(()), Err)
}

fn at(path: &Path, error: &io::Error) -> io::Error {
    let advice = if is_errno(error, Errno::DQUOT) {
        "; choose a larger size"
    } else {
        ""
    };
    io::Error::new(error.kind(), format!("{path:?}: {error}{advice}"))
}

impl Walk<'_> {
    fn directory(&mut self, pair: Pair, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(too_deep());
        }

        let pair = Arc::new(pair);
        for name in pair.from.names()? {
            if self.failure.lock().is_some() {
                return Ok(());
            }
            let name = name?;
            if let Some(below) = self
                .entry(&pair, &name)
                .map_err(|error| at(&pair.path.join(&name), &error))?
            {
                self.directory(below, depth + 1)?;
            }
        }

        leave(pair)
    }

    /// Copies an entry, or passes it to another thread. Returns a directory that is still empty.
    fn entry(&mut self, pair: &Arc<Pair>, name: &OsStr) -> io::Result<Option<Pair>> {
        let about = pair.from.point_to(name)?.metadata()?;
        if about.is_dir() {
            return Ok(Some(Pair {
                from: pair.from.enter(name)?,
                to: pair.to.make(name)?,
                path: pair.path.join(name),
            }));
        }

        if let Some((first, left)) = self.linked.remove(&about.ino()) {
            fs::linkat(self.top, &first, &pair.to, name, AtFlags::empty())?;
            if left > 1 {
                self.linked.insert(about.ino(), (first, left - 1));
            }
            return Ok(None);
        }

        if !about.is_file() {
            special(pair, name, &about)?;
        } else if about.nlink() > 1 {
            file(pair, name)?;
        } else {
            self.files
                .send((pair.clone(), name.into()))
                .map_err(|_| io::Error::other("the copy has stopped"))?;
        }

        if about.nlink() > 1 {
            let first = pair.path.join(name);
            self.linked.insert(about.ino(), (first, about.nlink() - 1));
        }
        Ok(None)
    }
}

/// A directory gets its attributes last. Otherwise new entries would change its times, and inherit
/// its access list.
fn leave(pair: Arc<Pair>) -> io::Result<()> {
    Arc::into_inner(pair).map_or(Ok(()), |pair| finish(&pair.from.0, &pair.to.0))
}

fn file(pair: &Pair, name: &OsStr) -> io::Result<()> {
    let from = pair.from.open(name, OFlags::NONBLOCK)?;
    let to = pair.to.create(name)?;
    let size = from.metadata()?.len();
    let mut piece = vec![0; size.min(PIECE_BYTES) as usize];
    let mut offset = 0;
    while offset < size {
        offset = match fs::seek(&from, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => break,
            found => found?,
        };
        let end = fs::seek(&from, SeekFrom::Hole(offset))?;
        while offset < end {
            let piece = &mut piece[..(end - offset).min(size).min(PIECE_BYTES) as usize];
            from.read_exact_at(piece, offset)?;
            to.write_all_at(piece, offset)?;
            offset += piece.len() as u64;
        }
    }

    if offset < size {
        to.set_len(size)?;
    }
    finish(&from, &to)
}

fn times(about: &Metadata) -> Timestamps {
    let time = |tv_sec, tv_nsec| Timespec { tv_sec, tv_nsec };
    Timestamps {
        last_access: time(about.atime(), about.atime_nsec()),
        last_modification: time(about.mtime(), about.mtime_nsec()),
    }
}

/// The owner comes first, because its change clears the set-id bits and the capabilities.
fn finish(from: &File, to: &File) -> io::Result<()> {
    let about = from.metadata()?;
    std::os::unix::fs::fchown(to, Some(about.uid()), Some(about.gid()))?;
    let mut names = vec![0; XATTR_BYTES_MAX];
    let length = fs::flistxattr(from, &mut names[..])?;
    for name in names[..length]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty() && *name != b"security.selinux")
    {
        let mut value = vec![0; XATTR_BYTES_MAX];
        let length = fs::fgetxattr(from, name, &mut value[..])?;
        fs::fsetxattr(to, name, &value[..length], XattrFlags::empty())?;
    }

    fs::fchmod(to, Mode::from_raw_mode(about.mode()))?;
    Ok(fs::futimens(to, &times(&about))?)
}

/// Copies a symbolic link, a pipe, a socket or a device.
fn special(pair: &Pair, name: &OsStr, about: &Metadata) -> io::Result<()> {
    let mode = Mode::from_raw_mode(about.mode());
    if about.is_symlink() {
        fs::symlinkat(
            fs::readlinkat(&pair.from, name, Vec::new())?,
            &pair.to,
            name,
        )?;
    } else {
        fs::mknodat(
            &pair.to,
            name,
            FileType::from_raw_mode(about.mode()),
            mode,
            about.rdev(),
        )?;
    }

    fs::chownat(
        &pair.to,
        name,
        Some(Uid::from_raw(about.uid())),
        Some(Gid::from_raw(about.gid())),
        AtFlags::SYMLINK_NOFOLLOW,
    )?;
    if !about.is_symlink() {
        fs::chmodat(&pair.to, name, mode, AtFlags::empty())?;
    }

    Ok(fs::utimensat(
        &pair.to,
        name,
        &times(about),
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}
