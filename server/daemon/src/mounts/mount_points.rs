//! Keeps programs from writing below a mount that is still to come, by making its empty directory
//! immutable. Their data would fill the system disk, and the mount would then hide it.
//!
//! A directory has the flag while `mount` waits for it, and for good if fstab mounts it at a boot.
//!
//! Invariants:
//! - A durable record precedes each flag, and Pulsar clears no flag without one.
//! - A record goes only when its flag is gone. It finds its directory even below a renamed parent.
//! - `mount` holds a lock on its record. So the daemon finds those of commands that were killed.
//! - A flag that cannot be set fails nothing.

use linux::fstab::{self, Line};
use linux::{file_handle, mounts};
use node::Node;
use rustix::fs::{
    CWD, Dir, IFlags, Mode, OFlags, ResolveFlags, ioctl_getflags, ioctl_setflags, openat2,
};
use rustix::mount::{OpenTreeFlags, open_tree};
use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;

/// How soon the daemon follows a change of fstab.
const FOLLOW_EVERY: Duration = Duration::from_secs(10);

/// The records of one node. Each is a file.
#[derive(Clone, Debug)]
pub struct MountPoints(PathBuf);

/// A directory that may have the flag. Its file has these fields, separated by zeros.
#[derive(Debug)]
struct Record {
    dir: PathBuf,
    /// Where the directory's own file system is mounted.
    top: PathBuf,
    /// Empty if that file system has no handles.
    handle: Vec<u8>,
}

impl Record {
    fn new(dir: &Path, bare: &OwnedFd) -> io::Result<Record> {
        let table = mounts::all()?;
        let parent = mounts::local_parent(&table, dir).ok_or(io::ErrorKind::NotFound)?;
        // A daemon in a container may get a handle that it cannot open.
        let is_usable = |handle: &Vec<u8>| file_handle::open_directory(bare, handle).is_ok();
        let handle = file_handle::of(bare).ok().filter(is_usable);
        Ok(Record {
            dir: dir.to_owned(),
            top: parent.dir.clone(),
            handle: handle.unwrap_or_default(),
        })
    }

    fn read(path: &Path) -> io::Result<Record> {
        let bytes = fs::read(path)?;
        let mut fields = bytes.splitn(3, |byte| *byte == 0);
        let mut next = || fields.next().unwrap_or_default();
        Ok(Record {
            dir: OsStr::from_bytes(next()).into(),
            top: OsStr::from_bytes(next()).into(),
            handle: next().to_vec(),
        })
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let [dir, top] = [&self.dir, &self.top].map(|path| path.as_os_str().as_bytes());
        linux::files::replace(path, &[dir, top, &self.handle].join(&0), 0o600)
    }

    /// Whether the path no longer leads to the directory.
    fn has_moved(&self) -> bool {
        !self.handle.is_empty()
            && match open_bare(&self.dir) {
                Ok(Some(bare)) => file_handle::of(&bare).is_ok_and(|now| now != self.handle),
                Ok(None) => false,
                Err(error) => error.kind() == io::ErrorKind::NotFound,
            }
    }

    /// Opens the directory wherever it is. `None` if it was removed.
    fn open(&self) -> io::Result<Option<OwnedFd>> {
        use io::ErrorKind::{NotFound, StaleNetworkFileHandle};
        let opened = if self.handle.is_empty() {
            open_bare(&self.dir)
        } else {
            let table = mounts::all()?;
            if mounts::local_parent(&table, &self.dir).is_none_or(|parent| parent.dir != self.top) {
                let text = format!("its file system is not mounted on {:?}", self.top);
                return Err(io::Error::other(text));
            }
            file_handle::open_directory(File::open(&self.top)?, &self.handle).map(Some)
        };
        match opened {
            Err(error) if [NotFound, StaleNetworkFileHandle].contains(&error.kind()) => Ok(None),
            opened => opened,
        }
    }
}

/// Protects a directory for as long as `mount` waits.
#[derive(Debug)]
pub struct Awaited {
    records: MountPoints,
    dir: PathBuf,
    lock: Option<File>,
}

impl Drop for Awaited {
    fn drop(&mut self) {
        self.lock = None;
        // After a failure the record stays. The daemon then tries again, and reports the error.
        if fstab::read().is_ok_and(|lines| !is_listed(&lines, &self.dir)) {
            let _ = self.records.release(&self.dir);
        }
    }
}

/// Opens the directory that a mount covers or will cover. `None` if it is not on a local disk.
fn open_bare(dir: &Path) -> io::Result<Option<OwnedFd>> {
    let table = mounts::all()?;
    let Some(parent) = mounts::local_parent(&table, dir) else {
        return Ok(None);
    };
    let path = dir.strip_prefix(&parent.dir).map_err(io::Error::other)?;

    let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let copy = open_tree(CWD, &parent.dir, how)?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME | OFlags::CLOEXEC;
    let inside = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    Ok(Some(openat2(&copy, path, flags, Mode::empty(), inside)?))
}

fn is_empty(dir: &OwnedFd) -> io::Result<bool> {
    for entry in Dir::read_from(dir)? {
        if ![c".", c".."].contains(&entry?.file_name()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The mount point of a line, if a boot mounts it. This follows no link on a remote file system,
/// which may hang.
fn mounted_at_boot(line: &Line) -> Option<PathBuf> {
    mounts::local_parent(&mounts::all().ok()?, &line.dir).filter(|_| !line.has("noauto"))?;
    match fs::read_link(&line.dir) {
        Ok(target) => mounts::mount_point(&line.dir.parent()?.join(target)).ok(),
        Err(_) => mounts::mount_point(&line.dir).ok(),
    }
}

/// Like `mounted_at_boot`, with the handle of the directory that has this path now.
fn identity_at_boot(line: &Line) -> Option<(PathBuf, Option<Vec<u8>>)> {
    let dir = mounted_at_boot(line)?;
    let bare = open_bare(&dir).ok()??;
    Some((dir, file_handle::of(bare).ok()))
}

fn is_listed(lines: &[Line], dir: &Path) -> bool {
    let is_plain = |line: &Line| line.dir == dir && !line.has("noauto");
    lines.iter().any(is_plain) || lines.iter().filter_map(mounted_at_boot).any(|at| at == dir)
}

impl MountPoints {
    /// The records in a node's state directory.
    pub fn of(state_dir: &Path) -> MountPoints {
        MountPoints(state_dir.join("mount-points"))
    }

    fn record_of(&self, dir: &Path) -> PathBuf {
        let hash = blake3::hash(dir.as_os_str().as_bytes());
        self.0.join(format!("{:.16}", hash.to_hex()))
    }

    /// Protects a directory until the result is dropped.
    pub fn await_mount(&self, dir: &Path) -> Option<Awaited> {
        let lock = self.protect(dir).ok()??;
        Some(Awaited {
            records: self.clone(),
            dir: dir.to_owned(),
            lock: Some(lock),
        })
    }

    /// Returns the locked record, unless the directory is none of Pulsar's business.
    fn protect(&self, dir: &Path) -> io::Result<Option<File>> {
        let Some(bare) = open_bare(dir)? else {
            return Ok(None);
        };
        let flags = ioctl_getflags(&bare)?;
        let path = self.record_of(dir);
        if path.exists() && Record::read(&path)?.has_moved() {
            self.release(dir)?;
            if path.exists() {
                return Ok(None);
            }
        }
        if !path.exists() {
            if flags.contains(IFlags::IMMUTABLE) || !is_empty(&bare)? {
                return Ok(None);
            }
            fs::create_dir_all(&self.0)?;
            Record::new(dir, &bare)?.write(&path)?;
        }

        let record = File::open(&path)?;
        record.lock_shared()?;
        // A program may have come since the first look.
        if ioctl_setflags(&bare, flags | IFlags::IMMUTABLE).is_ok() && is_empty(&bare)? {
            return Ok(Some(record));
        }
        drop(record);
        self.release(dir).map(|()| None)
    }

    /// Clears the flag, unless a `mount` still waits for the directory.
    fn release(&self, dir: &Path) -> io::Result<()> {
        let path = self.record_of(dir);
        let record = File::open(&path)?;
        match record.try_lock() {
            Err(TryLockError::WouldBlock) => return Ok(()),
            locked => locked?,
        }

        if let Some(bare) = Record::read(&path)?.open()? {
            let flags = ioctl_getflags(&bare)?;
            if flags.contains(IFlags::IMMUTABLE) {
                ioctl_setflags(&bare, flags - IFlags::IMMUTABLE)?;
            }
        }
        fs::remove_file(path)
    }

    /// Clears the flags of all directories that these lines do not lead to. One failure does not
    /// prevent the others.
    ///
    /// # Errors
    /// All failures, each with its directory.
    pub fn release_except(&self, lines: &[Line]) -> io::Result<()> {
        let mut failures = Vec::new();
        for file in linux::look::list(&self.0)? {
            let path = file.path();
            let result = Record::read(&path).and_then(|record| {
                let dir = &record.dir;
                if is_listed(lines, dir) && !record.has_moved() {
                    return Ok(());
                }
                self.release(dir).map_err(|error| {
                    io::Error::new(error.kind(), format!("{error}; run 'chattr -i' on {dir:?}"))
                })
            });
            // A `mount` may have released it meanwhile.
            if let Err(error) = result
                && error.kind() != io::ErrorKind::NotFound
            {
                failures.push(format!("{error} (the record is {path:?})"));
            }
        }

        failures.sort();
        if failures.is_empty() {
            Ok(())
        } else {
            Err(io::Error::other(failures.join("; ")))
        }
    }

    fn protect_listed(&self, lines: &[Line]) {
        for dir in lines.iter().filter_map(mounted_at_boot) {
            if let Err(error) = self.protect(&dir) {
                tracing::info!(?dir, %error, "cannot protect a mount point");
            }
        }
    }

    /// Keeps the flags in step with fstab, for the file systems of a node's cluster.
    pub(crate) async fn follow_fstab(self, node: Weak<Node>) {
        let mut protected = Vec::new();
        let mut last_failure = None;
        while let Some(config) = node.upgrade().map(|node| node.config()) {
            let records = self.clone();
            let mut known = protected.clone();
            let step = move || {
                let mut lines = match fstab::read() {
                    Ok(lines) => lines,
                    Err(error) => return (known, Some(format!("cannot read fstab: {error}"))),
                };
                let released = records.release_except(&lines);
                lines.retain(|line| config.filesystems.values().any(|fs| fs.name == line.fs));

                // A directory can take the place of one that has moved away.
                let wanted = Vec::from_iter(lines.iter().filter_map(identity_at_boot));
                if wanted != known {
                    records.protect_listed(&lines);
                    known = wanted;
                }
                (known, released.err().map(|error| error.to_string()))
            };

            if let Ok((known, failure)) = tokio::task::spawn_blocking(step).await {
                protected = known;
                if let Some(error) = failure.as_ref().filter(|_| failure != last_failure) {
                    tracing::warn!(%error, "a mount point may stay immutable");
                }
                last_failure = failure;
            }
            tokio::time::sleep(FOLLOW_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn only_empty_listed_directories_stay_protected() {
        let top = tempfile::tempdir_in("/var/tmp").unwrap();
        let dirs = ["empty", "by-hand", "full"].map(|name| top.path().join(name));
        for dir in &dirs {
            fs::create_dir(dir).unwrap();
        }
        fs::write(dirs[2].join("file"), "").unwrap();
        let writable = || {
            let accepts = |dir: &PathBuf| tempfile::tempfile_in(dir).is_ok();
            dirs.each_ref().map(accepts)
        };

        let [empty, by_hand, full] = dirs.each_ref().map(|dir| dir.display());
        let text = format!("a {empty} pulsarfs\na {by_hand} pulsarfs noauto\na {full} pulsarfs");
        let lines = fstab::parse(text.as_bytes());
        let records = MountPoints::of(top.path());
        records.protect_listed(&lines);
        records.release_except(&lines).unwrap();
        let while_listed = writable();

        let awaited = records.await_mount(&dirs[1]);
        records.release_except(&[]).unwrap();
        let while_awaited = writable();
        drop(awaited);

        assert_eq!(while_listed, [false, true, true]);
        assert_eq!(while_awaited, [true, false, true]);
        assert_eq!(writable(), [true; 3]);
    }

    /// The daemon may see the old path empty, or a new directory there.
    #[test]
    #[ignore = "needs root"]
    fn renamed_parents_keep_no_flag() {
        let top = tempfile::tempdir_in("/var/tmp").unwrap();
        let [dir, first, second] = ["up/mnt", "1/mnt", "2/mnt"].map(|path| top.path().join(path));
        let lines = fstab::parse(format!("a {} pulsarfs", dir.display()).as_bytes());
        let records = MountPoints::of(top.path());
        let accepts = |dir: &Path| tempfile::tempfile_in(dir).is_ok();
        let protect_and_move = |to: &Path| {
            fs::create_dir_all(&dir).unwrap();
            records.protect_listed(&lines);
            fs::rename(dir.parent().unwrap(), to.parent().unwrap()).unwrap();
            accepts(to)
        };

        let at_first = [protect_and_move(&first), protect_and_move(&second)];
        records.release_except(&lines).unwrap();
        assert_eq!(at_first, [false; 2]);
        assert!(accepts(&first) && accepts(&second));
        assert!(linux::look::list(&records.0).unwrap().is_empty());
    }

    #[test]
    fn a_failed_release_keeps_its_record() {
        let top = tempfile::tempdir().unwrap();
        let records = MountPoints::of(top.path());
        let record = Record {
            dir: top.path().join("disk/mnt"),
            top: top.path().join("disk"),
            handle: vec![1, 0, 0, 0, 7],
        };
        let path = records.record_of(&record.dir);
        fs::create_dir(&records.0).unwrap();
        record.write(&path).unwrap();

        let error = records.release_except(&[]).unwrap_err().to_string();
        assert!(error.contains("not mounted") && error.contains("disk/mnt"));
        assert_eq!(Record::read(&path).unwrap().handle, record.handle);
    }
}
