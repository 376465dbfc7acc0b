//! An open directory. Another node or a container may swap any name at any moment, so all work goes
//! through descriptors.
//!
//! Invariant: no call follows a symbolic link, enters another mount, or leaves the directory.

use rustix::fs::{self, AtFlags, FlockOperation, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// No file that this crate reads comes near this size.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A place before a change, at which the tests let the process crash.
fn before_change() {
    #[cfg(test)]
    crate::testing::step();
}

#[derive(Debug)]
pub(crate) struct Dir(pub File);

impl AsFd for Dir {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Dir {
    pub(crate) fn at(path: &Path) -> io::Result<Dir> {
        Ok(Dir(fs::open(
            path,
            OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?
        .into()))
    }

    pub(crate) fn open(&self, path: impl AsRef<Path>, flags: OFlags) -> io::Result<File> {
        let path = Some(path.as_ref())
            .filter(|path| !path.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let mode = Mode::from_raw_mode(if flags.contains(OFlags::CREATE) {
            0o600
        } else {
            0
        });
        let rules = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        Ok(fs::openat2(self, path, flags | OFlags::CLOEXEC, mode, rules)?.into())
    }

    pub(crate) fn enter(&self, path: impl AsRef<Path>) -> io::Result<Dir> {
        self.open(path, OFlags::DIRECTORY).map(Dir)
    }

    /// Opens a name of any kind, also a link itself, without effects.
    pub(crate) fn point_to(&self, name: &OsStr) -> io::Result<File> {
        self.open(name, OFlags::PATH | OFlags::NOFOLLOW)
    }

    /// Makes a directory that only its owner can enter.
    pub(crate) fn make(&self, name: impl AsRef<Path>) -> io::Result<Dir> {
        before_change();
        fs::mkdirat(self, name.as_ref(), Mode::RWXU)?;
        self.enter(name)
    }

    /// Makes a new file. After a loss, the mount would block the whole session of a descriptor that
    /// can read.
    pub(crate) fn create(&self, name: impl AsRef<Path>) -> io::Result<File> {
        before_change();
        self.open(name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)
    }

    pub(crate) fn read(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        // A pipe in its place must not make the caller wait.
        self.open(path, OFlags::NONBLOCK)?
            .take(FILE_BYTES_MAX)
            .read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    pub(crate) fn rename(
        &self,
        from: impl AsRef<Path>,
        into: &Dir,
        to: impl AsRef<Path>,
    ) -> io::Result<()> {
        before_change();
        #[cfg(test)]
        if crate::testing::IS_FULL.get() {
            return Err(Errno::NOSPC.into());
        }
        Ok(fs::renameat(self, from.as_ref(), into, to.as_ref())?)
    }

    pub(crate) fn unlink(&self, name: impl AsRef<Path>, flags: AtFlags) -> io::Result<()> {
        before_change();
        Ok(fs::unlinkat(self, name.as_ref(), flags)?)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        before_change();
        self.0.sync_all()
    }

    pub(crate) fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    pub(crate) fn ino(&self) -> io::Result<u64> {
        Ok(self.metadata()?.ino())
    }

    /// Reads the names piece by piece, because a directory can have millions.
    pub(crate) fn names(&self) -> io::Result<impl Iterator<Item = io::Result<OsString>> + use<>> {
        let names = fs::Dir::read_from(self)?
            .map(|entry| Ok(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned()));
        Ok(names.filter(|name: &io::Result<OsString>| {
            !name.as_ref().is_ok_and(|name| name == "." || name == "..")
        }))
    }
}

/// Takes the lock of a file, on all nodes. Returns false if another process has it.
pub(crate) fn try_lock(file: &File) -> io::Result<bool> {
    match fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => Ok(false),
        other => Ok(other.map(|()| true)?),
    }
}

/// Turns the error for a missing name into `None`.
pub(crate) fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

pub(crate) fn is_errno(error: &io::Error, errno: Errno) -> bool {
    Errno::from_io_error(error) == Some(errno)
}

/// 32 random hexadecimal digits.
pub(crate) fn new_id() -> io::Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(format!("{:032x}", u128::from_ne_bytes(bytes)))
}
