//! Frees the space of removed volumes, and of those that a crash has left unfinished.
//!
//! Invariant: only a directory named `.trash-ID` is emptied, except under its builder's lock or by
//! its only tenant. A builder fails at its own rename if its directory has got that name, or if it
//! has lost its lock. A file system without space for a rename also empties a removed volume.

use super::{DATA, NEW, SOURCE, SPEC, snapshot_of};
use crate::dir::{Dir, if_there, is_errno, new_id, try_lock};
use crate::error::if_found;
use crate::names::TOP;
use crate::{Context, Error, Kind, Result, Volumes, clock};
use rustix::fs::{AtFlags, IFlags, OFlags, ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;
use std::time::Duration;

const TRASH: &str = ".trash-";
/// How long a builder may take from its directory to its lock.
const LOCK_S_MAX: u64 = 60;
/// The pause while another process empties the trash.
const TIDY_PAUSE: Duration = Duration::from_secs(1);
/// A deeper directory moves up before it is emptied, so that no tree is too deep to remove.
const DEPTH_MAX: usize = 32;

pub(super) fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// The ids of the entries with a prefix.
fn ids(top: &Dir, prefix: &str) -> io::Result<Vec<String>> {
    let mut ids = Vec::new();
    for name in top.names()? {
        let name = name?;
        let id = name.to_str().and_then(|name| name.strip_prefix(prefix));
        if let Some(id) = id
            && is_id(id)
        {
            ids.push(id.into());
        }
    }
    Ok(ids)
}

/// The right to empty the trash. Two nodes would take the tokens from each other.
pub(super) struct TrashLock {
    /// A full file system has no space for the file, and needs the space most.
    _file: Option<File>,
}

impl TrashLock {
    /// Returns `None` if somebody else has it.
    pub(super) fn try_take(top: &Dir) -> Option<TrashLock> {
        let file = top.open(".tidy", OFlags::WRONLY | OFlags::CREATE).ok();
        match file.as_ref().map(try_lock) {
            Some(Ok(false)) => None,
            _ => Some(TrashLock { _file: file }),
        }
    }
}

/// An unfinished volume whose builder has ended.
struct Abandoned {
    /// The builder's lock, if it has come that far.
    lock: Option<File>,
}

fn abandoned(home: &Dir) -> io::Result<Option<Abandoned>> {
    let is_old =
        clock::unix_seconds().abs_diff(home.metadata()?.mtime().unsigned_abs()) > LOCK_S_MAX;
    Ok(match if_there(home.open(SPEC, OFlags::NONBLOCK))? {
        // The builder locks before it writes.
        Some(file) if is_old || file.metadata()?.len() > 0 => {
            try_lock(&file)?.then_some(Abandoned { lock: Some(file) })
        }
        _ => is_old.then_some(Abandoned { lock: None }),
    })
}

/// Undoes `chattr +i` and `chattr +a`.
fn unprotect(file: &File) -> io::Result<()> {
    Ok(ioctl_setflags(
        file,
        ioctl_getflags(file)? - IFlags::IMMUTABLE - IFlags::APPEND,
    )?)
}

/// Repeats a change that a flag of the directory or of its entry has prevented.
fn despite_flags(dir: &Dir, name: &OsStr, change: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    match change() {
        Err(error) if is_errno(&error, Errno::PERM) => {
            unprotect(&dir.0)?;
            let kind = dir.point_to(name)?.metadata()?.file_type();
            if kind.is_file() || kind.is_dir() {
                unprotect(&dir.open(name, OFlags::NONBLOCK)?)?;
            }
            change()
        }
        other => other,
    }
}

/// Removes an entry with all below it. `shelter` takes the directories that lie too deep, and
/// shares their quota. The work ends when `check` fails.
fn remove(
    dir: &Dir,
    name: &OsStr,
    shelter: Option<&Dir>,
    depth: usize,
    check: &dyn Fn() -> io::Result<()>,
) -> io::Result<()> {
    check()?;
    match despite_flags(dir, name, &|| dir.unlink(name, AtFlags::empty())) {
        Err(error) if is_errno(&error, Errno::ISDIR) => {}
        other => return if_there(other).map(drop),
    }
    if let Some(shelter) = shelter.filter(|_| depth > DEPTH_MAX) {
        return despite_flags(dir, name, &|| dir.rename(name, shelter, new_id()?));
    }

    let below = dir.enter(name)?;
    // Level 0 is the volume, and level 1 its data.
    let shelter = shelter.or((depth == 1).then_some(&below));
    loop {
        let mut is_empty = true;
        for name in below.names()? {
            remove(&below, &name?, shelter, depth + 1, check)?;
            is_empty = false;
        }
        match despite_flags(dir, name, &|| dir.unlink(name, AtFlags::REMOVEDIR)) {
            Err(error) if is_errno(&error, Errno::NOTEMPTY) && !is_empty => {}
            other => return other,
        }
    }
}

/// Removes a volume without a rename. Its description goes last, so that the caller can repeat
/// this.
pub(super) fn remove_in_place(top: &Dir, name: &str) -> io::Result<()> {
    let home = top.enter(name)?;
    let check = || top.point_to(name.as_ref()).map(drop);
    remove(&home, DATA.as_ref(), None, 1, &check)?;
    for entry in Vec::from_iter(
        home.names()?
            .filter(|entry| !entry.as_ref().is_ok_and(|entry| entry == SPEC)),
    ) {
        remove(&home, &entry?, None, 1, &check)?;
    }
    home.unlink(SPEC, AtFlags::empty())
}

/// Removes an entry beside the volumes, for as long as it has this name.
pub(super) fn remove_entry(top: &Dir, name: &str) -> io::Result<()> {
    // A restore can give the directory its old name back, while the descriptors still lead into it.
    let check = || top.point_to(name.as_ref()).map(drop);
    if_there(remove(top, name.as_ref(), None, 0, &check)).map(drop)
}

impl Volumes {
    pub(super) fn wake_tidy(&self) {
        self.has_trash.store(true, Ordering::Relaxed);
    }

    /// Moves a volume into the trash.
    pub(super) fn discard(&self, top: &Dir, name: &str, id: &str) -> io::Result<()> {
        top.rename(name, top, format!("{TRASH}{id}"))?;
        self.wake_tidy();
        Ok(())
    }

    /// Empties the trash of a file system, and removes what crashes have left there. That can take
    /// long.
    pub fn tidy(&self, fs: &str) -> Result<()> {
        let what = || format!("cannot free the space of the removed volumes of {fs}");
        let Some(top) = if_found(self.top(fs))? else {
            return Ok(());
        };

        // The restore has emptied the trash before it began, and may now bring that of its snapshot
        // back.
        match self.require_no_restore(fs, TOP.as_ref()) {
            Err(Error {
                kind: Kind::Busy, ..
            }) => return Ok(()),
            other => other?,
        }

        // A failure must not keep the trash.
        let discarded = self.discard_abandoned(&top);
        while !ids(&top, TRASH).context(what)?.is_empty() {
            match TrashLock::try_take(&top) {
                Some(lock) => self.empty_trash(&top, &lock)?,
                None => std::thread::sleep(TIDY_PAUSE),
            }
        }

        discarded.map(drop)
    }

    pub(super) fn empty_trash(&self, top: &Dir, _: &TrashLock) -> Result<()> {
        // One failure must not prevent the removal of the others.
        let mut result = Ok(());
        for id in ids(top, TRASH).context(|| "cannot list the deleted volumes".into())? {
            let emptied = self.empty(top, TRASH, &id);
            result = result.and(emptied);
        }
        result
    }

    /// Removes only the volumes that crashes have left unfinished. It waits for no other trash.
    pub fn tidy_unfinished(&self, fs: &str) -> Result<()> {
        let Some(top) = if_found(self.top(fs))? else {
            return Ok(());
        };
        for id in self.discard_abandoned(&top)? {
            self.empty(&top, TRASH, &id)?;
        }
        Ok(())
    }

    /// Moves the volumes whose builders have ended into the trash, and returns their ids. Without
    /// space for that, it removes them.
    fn discard_abandoned(&self, top: &Dir) -> Result<Vec<String>> {
        let what = || "cannot remove the unfinished volumes".to_owned();
        let mut discarded = Vec::new();
        for id in ids(top, NEW).context(what)? {
            let new = format!("{NEW}{id}");
            let found =
                if_there(top.enter(&new).and_then(|home| abandoned(&home))).context(what)?;
            let Some(Abandoned { lock }) = found.flatten() else {
                continue;
            };

            match if_there(self.discard(top, &new, &id)) {
                Err(error) if is_errno(&error, Errno::NOSPC) && lock.is_some() => {
                    self.empty(top, NEW, &id)?
                }
                // Such a directory is empty, unless its builder has just continued.
                Err(error) if is_errno(&error, Errno::NOSPC) => {
                    top.unlink(&new, AtFlags::REMOVEDIR).context(what)?
                }
                Err(error) => return Err(error).context(what),
                Ok(Some(())) => discarded.push(id),
                Ok(None) => {}
            }
        }

        Ok(discarded)
    }

    /// Removes a directory that is no volume, with the snapshot of its clone.
    pub(super) fn empty(&self, top: &Dir, prefix: &str, id: &str) -> Result<()> {
        let name = format!("{prefix}{id}");
        let what = || format!("cannot remove volumes/{name}");
        let source = if_there(top.read(format!("{name}/{SOURCE}"))).context(what)?;
        if let Some(fs) = source.filter(|fs| !fs.is_empty()) {
            if_found(
                self.daemon
                    .delete_snapshot(&String::from_utf8_lossy(&fs), &snapshot_of(id)),
            )?;
        }

        if prefix == NEW {
            if_there(remove_in_place(top, &name)).context(what)?;
        }

        remove_entry(top, &name).context(what)
    }
}
