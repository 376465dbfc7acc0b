//! Keeps programs from writing below a mount that is still to come, by making its empty directory
//! immutable. Their data would fill the system disk, and the mount would then hide it.
//!
//! A directory has the flag while `mount` waits for it, and for good if fstab mounts it at a boot.
//!
//! Invariants:
//! - A durable record precedes each flag, and Pulsar clears no flag without one.
//! - `mount` holds a lock on its record. So the daemon finds those of commands that were killed.
//! - A flag that cannot be set fails nothing.

use linux::fstab::{self, Line};
use linux::mounts;
use node::Node;
use rustix::fs::{
    CWD, Dir, IFlags, Mode, OFlags, ResolveFlags, ioctl_getflags, ioctl_setflags, openat2,
};
use rustix::mount::{OpenTreeFlags, open_tree};
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;

/// How soon the daemon follows a change of fstab.
const FOLLOW_EVERY: Duration = Duration::from_secs(10);

/// The records of one node. Each is a file with the path of a directory.
#[derive(Clone, Debug)]
pub struct MountPoints(PathBuf);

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
        if !path.exists() {
            if flags.contains(IFlags::IMMUTABLE) || !is_empty(&bare)? {
                return Ok(None);
            }
            fs::create_dir_all(&self.0)?;
            linux::files::replace(&path, dir.as_os_str().as_bytes(), 0o600)?;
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

        match open_bare(dir) {
            Ok(Some(bare)) => {
                let flags = ioctl_getflags(&bare)?;
                if flags.contains(IFlags::IMMUTABLE) {
                    ioctl_setflags(&bare, flags - IFlags::IMMUTABLE)?;
                }
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        fs::remove_file(path)
    }

    /// Clears the flags of all directories but those of these lines. One failure does not prevent
    /// the others.
    ///
    /// # Errors
    /// The last failure, with its directory.
    pub fn release_except(&self, lines: &[Line]) -> io::Result<()> {
        let mut result = Ok(());
        for record in linux::look::list(&self.0)? {
            let Ok(text) = fs::read(record.path()) else {
                continue;
            };
            let dir = PathBuf::from(OsString::from_vec(text));
            if !is_listed(lines, &dir)
                && let Err(error) = self.release(&dir)
                && error.kind() != io::ErrorKind::NotFound
            {
                let text = format!("{error}; run 'chattr -i' on {dir:?}");
                result = Err(io::Error::new(error.kind(), text));
            }
        }
        result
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
        while let Some(config) = node.upgrade().map(|node| node.config()) {
            let records = self.clone();
            let mut known = protected.clone();
            let step = move || {
                let mut lines = fstab::read()?;
                let _ = records.release_except(&lines);
                lines.retain(|line| config.filesystems.values().any(|fs| fs.name == line.fs));
                if lines != known {
                    records.protect_listed(&lines);
                    known = lines;
                }
                io::Result::Ok(known)
            };
            if let Ok(Ok(lines)) = tokio::task::spawn_blocking(step).await {
                protected = lines;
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
}
