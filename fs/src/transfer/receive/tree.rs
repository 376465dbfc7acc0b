//! The system calls with which a receiver changes its target.
//!
//! Invariants:
//! - Each path is opened name by name from the target, without following a link or entering a
//!   mount. So no record reaches outside.
//! - Only regular files are opened for writing.
//! - A record that has taken effect already changes nothing.
//!
//! A mode or a flag of `chattr` may forbid a step. The receiver then lifts it, and a later record
//! sets it again.

use crate::transfer::OWN_DIRECTORY;
use crate::transfer::record::NewInode;
use crate::{FileKind, Time};
use rustix::fs::{
    self, AtFlags, FallocateFlags, FileType, IFlags, Mode, OFlags, Timespec, Timestamps,
};
use rustix::io::{self, Errno};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;

pub(super) const DIRECTORY: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);
pub(super) const HANDLE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const FORBIDDING: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);
/// The most zeros that the receiver writes for one hole, if the target knows no holes.
const ZEROS_MAX: u64 = 1 << 40;
/// The numbers of inodes that lack something, because the target or the receiver's user does not
/// allow it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Omissions {
    /// The files without their owner or group.
    pub owners: u64,
    /// The files without some extended attribute, or without their flags.
    pub attributes: u64,
    /// The number of skipped records, and the reason for the first one.
    pub skipped: Option<(u64, String)>,
}

/// The path by which calls without a descriptor reach an open inode. It does not follow a symbolic
/// link that is open.
pub(super) fn reopened(inode: &impl AsFd) -> String {
    format!("/proc/self/fd/{}", inode.as_fd().as_raw_fd())
}

pub(super) fn kind_of(inode: &impl AsFd) -> io::Result<FileType> {
    Ok(FileType::from_raw_mode(fs::fstat(inode)?.st_mode))
}

/// What an error adds to the description of the step that has failed.
pub(super) fn border_of(error: Errno) -> &'static str {
    if error == Errno::XDEV {
        " across the border of a mount or of a directory quota"
    } else {
        ""
    }
}

/// Runs a step that gives an inode its waiting name, in the first of some directories that a
/// directory quota lets it reach.
pub(super) fn wait_in_first(
    dirs: &[OwnedFd],
    step: impl Fn(&OwnedFd) -> io::Result<()>,
) -> io::Result<()> {
    let mut tries = dirs.iter().map(|dir| keeping_times(dir, || step(dir)));
    tries
        .find(|tried| !matches!(tried, Err(Errno::XDEV | Errno::PERM)))
        .unwrap_or(Err(Errno::XDEV))
}

pub(super) fn done_if(repeated: Errno, result: io::Result<()>) -> io::Result<()> {
    if result == Err(repeated) {
        Ok(())
    } else {
        result
    }
}

pub(super) fn change_flags(inode: &OwnedFd, change: impl Fn(IFlags) -> IFlags) -> io::Result<()> {
    if !matches!(kind_of(inode)?, FileType::RegularFile | FileType::Directory) {
        return Ok(());
    }

    let open = fs::open(
        reopened(inode),
        OFlags::RDONLY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    let flags = fs::ioctl_getflags(&open)?;
    if change(flags) == flags {
        Ok(())
    } else {
        fs::ioctl_setflags(&open, change(flags))
    }
}

/// Lifts all that keeps the owner from changing an inode. The step that needs this reports any
/// failure.
fn unlock(inode: &OwnedFd) {
    let _ = change_flags(inode, |flags| flags - FORBIDDING);
    let Ok(stat) = fs::fstat(inode) else { return };
    let wanted = match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => Mode::RWXU,
        FileType::RegularFile => Mode::RUSR | Mode::WUSR,
        _ => return,
    };
    if !rustix::process::geteuid().is_root() && !Mode::from_raw_mode(stat.st_mode).contains(wanted)
    {
        let _ = fs::chmod(reopened(inode), Mode::from_raw_mode(stat.st_mode) | wanted);
    }
}

/// Runs a step on names. If the target forbids it, unlocks their directories and inodes, and runs
/// it again.
pub(super) fn insist<T>(
    names: &[(&OwnedFd, &[u8])],
    step: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    #[cfg(test)]
    super::tests::risk_death();
    match step() {
        Err(Errno::PERM | Errno::ACCESS) => {}
        result => return result,
    }

    for (dir, name) in names {
        unlock(dir);
        if let Ok(inode) = fs::openat(dir, *name, HANDLE, Mode::empty()) {
            unlock(&inode);
        }
    }
    step()
}

pub(super) fn times(atime: Time, mtime: Time) -> Timestamps {
    // Larger values of the nanoseconds have special meanings.
    let [last_access, last_modification] = [atime, mtime].map(|time| Timespec {
        tv_sec: time.seconds,
        tv_nsec: time.nanos.min(999_999_999).into(),
    });
    Timestamps {
        last_access,
        last_modification,
    }
}

/// Runs a step that the times of a directory must not show.
pub(super) fn keeping_times(
    dir: &OwnedFd,
    step: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let stat = fs::fstat(dir)?;
    step()?;
    let modified = Time {
        seconds: stat.st_mtime,
        nanos: stat.st_mtime_nsec as u32,
    };

    // Only the owner may do this, and others need not.
    let accessed = Time {
        seconds: stat.st_atime,
        nanos: stat.st_atime_nsec as u32,
    };
    let _ = fs::utimensat(
        fs::CWD,
        reopened(dir),
        &times(accessed, modified),
        AtFlags::empty(),
    );
    Ok(())
}

pub(super) fn make_directory(dir: &OwnedFd, name: &str) -> io::Result<OwnedFd> {
    done_if(
        Errno::EXIST,
        keeping_times(dir, || fs::mkdirat(dir, name, Mode::RWXU)),
    )?;
    fs::openat(dir, name, DIRECTORY, Mode::empty())
}

/// Changes the names of a directory, which keeps its times, its mode and its flags.
pub(super) fn change_unseen(
    dir: &OwnedFd,
    step: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let mode = fs::fstat(dir)?.st_mode;
    let forbidding = fs::ioctl_getflags(dir).unwrap_or(IFlags::empty()) & FORBIDDING;
    unlock(dir);
    let changed = keeping_times(dir, step);

    if fs::fstat(dir)?.st_mode != mode {
        fs::fchmod(dir, Mode::from_raw_mode(mode))?;
    }
    if !forbidding.is_empty() {
        change_flags(dir, |flags| flags | forbidding)?;
    }
    changed
}

/// The name of an inode that waits outside the staging directory.
pub(super) fn waiting_name(number: u64) -> String {
    format!("{OWN_DIRECTORY}.{number}")
}

pub(super) fn errno_of(error: &std::io::Error) -> Errno {
    Errno::from_io_error(error).unwrap_or(Errno::IO)
}

pub(super) fn names_in(dir: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
    let names = fs::Dir::read_from(dir)?.map(|entry| Ok(entry?.file_name().to_bytes().to_vec()));
    names
        .filter(|name| !matches!(name.as_deref(), Ok(b"." | b"..")))
        .collect()
}

/// Opens a name, unless a mount covers it.
pub(super) fn open_within(dir: &OwnedFd, name: &[u8], flags: OFlags) -> io::Result<OwnedFd> {
    fs::openat2(
        dir,
        name,
        flags,
        Mode::empty(),
        fs::ResolveFlags::BENEATH | fs::ResolveFlags::NO_XDEV,
    )
}

/// Removes a name with all below it. It keeps one directory open, whatever the depth.
pub(super) fn remove_all(top: &OwnedFd, name: &[u8]) -> io::Result<()> {
    // Each level has the names that are left in its directory. The last of them leads to the next
    // level.
    let mut dir = io::dup(top)?;
    let mut levels = vec![vec![name.to_vec()]];
    while let Some(names) = levels.last_mut() {
        let Some(name) = names.last() else {
            levels.pop();
            let Some(name) = levels.last_mut().and_then(Vec::pop) else {
                break;
            };

            dir = if levels.len() == 1 {
                io::dup(top)?
            } else {
                fs::openat(&dir, "..", DIRECTORY, Mode::empty())?
            };
            insist(&[(&dir, &name)], || {
                fs::unlinkat(&dir, &name[..], AtFlags::REMOVEDIR)
            })?;
            continue;
        };
        match insist(&[(&dir, name)], || {
            fs::unlinkat(&dir, &name[..], AtFlags::empty())
        }) {
            Ok(()) | Err(Errno::NOENT) => _ = names.pop(),
            Err(Errno::ISDIR) => {
                dir = insist(&[(&dir, name)], || open_within(&dir, name, DIRECTORY))?;
                levels.push(names_in(&dir)?);
            }
            Err(error) => return Err(error),
        }
    }

    Ok(())
}

pub(super) fn make_inode(
    dir: &OwnedFd,
    name: &[u8],
    NewInode { kind, rdev, target }: &NewInode,
) -> io::Result<()> {
    let wanted = FileType::from_raw_mode(kind.mode_bits());
    let made = insist(&[(dir, name)], || match kind {
        FileKind::Directory => fs::mkdirat(dir, name, Mode::RWXU),
        FileKind::Symlink => fs::symlinkat(&target[..], dir, name),
        _ => fs::mknodat(dir, name, wanted, Mode::RUSR | Mode::WUSR, (*rdev).into()),
    });
    if made == Err(Errno::EXIST) && kind_of(&open_within(dir, name, HANDLE)?)? == wanted {
        Ok(())
    } else {
        made
    }
}

/// Opens a regular file for writing.
pub(super) fn open_file(inode: &OwnedFd) -> io::Result<File> {
    if kind_of(inode)? != FileType::RegularFile {
        return Err(Errno::INVAL);
    }
    #[cfg(test)]
    super::tests::risk_damage(inode)?;
    insist(&[(inode, b"")], || {
        fs::open(
            reopened(inode),
            OFlags::WRONLY | OFlags::CLOEXEC,
            Mode::empty(),
        )
    })
    .map(File::from)
}

pub(super) fn punch(file: &File, offset: u64, len: u64) -> io::Result<()> {
    match fs::fallocate(
        file,
        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
        offset,
        len,
    ) {
        Err(Errno::OPNOTSUPP) if len <= ZEROS_MAX => {}
        punched => return punched,
    }

    let end = offset
        .saturating_add(len)
        .min(fs::fstat(file)?.st_size as u64);
    let zeros = vec![0; 1 << 20];
    for at in (offset..end).step_by(zeros.len()) {
        let len = zeros.len().min((end - at) as usize);
        file.write_all_at(&zeros[..len], at)
            .map_err(|error| errno_of(&error))?;
    }
    Ok(())
}
