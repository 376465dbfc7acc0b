//! Makes, replaces and removes bind mounts. It reads the kernel's table, and touches no mount that
//! may be dead.
//!
//! Invariants:
//! - A bind has its flags before any path leads to it, so its copies in other namespaces have them
//!   too.
//! - While a bind is replaced, something is mounted on its directory at every moment.
//! - A replacement never lands on a directory that somebody has just unmounted.

use crate::dir::Dir;
use crate::{Error, Kind, Result};
use linux::Device;
use linux::bind_flags::{self, Flags};
use linux::dead_mount::{self, Fate, How};
use linux::mounts::{self, Mounted};
use nix::libc;
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

/// Whether a bind can have this mount option.
pub fn is_bind_option(option: &str) -> bool {
    bind_flags::options().contains(&option)
}

pub(super) fn flags(options: &[String], is_read_only: bool) -> Result<Flags> {
    let options = options.iter().flat_map(|list| list.split(','));
    if let Some(option) = options.clone().find(|option| !is_bind_option(option)) {
        let shown = String::from_iter(option.chars().take(100));
        let known = bind_flags::options().join(", ");
        return Err(Error::new(
            Kind::Invalid,
            format!("a volume has no mount option {shown:?}; it has {known}"),
        ));
    }
    Ok(Flags::among(options.chain(is_read_only.then_some("ro"))))
}

/// Changes the bind on a directory, and no other mount of its file system.
pub(super) fn change(target: &Path, flags: Flags) -> io::Result<()> {
    let how = OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
    let bind = open_tree(CWD, target, how)?;
    flags.apply(&bind, 0)
}

/// The mounts of Pulsar on a directory.
pub(crate) fn on<'a>(table: &'a [Mounted], target: &'a Path) -> impl Iterator<Item = &'a Mounted> {
    table
        .iter()
        .filter(move |mount| mount.dir == target && (mount.is_pulsar() || cfg!(test)))
}

fn count(target: &Path) -> io::Result<usize> {
    Ok(on(&mounts::all()?, target).count())
}

/// A forced unmount would abort the requests of all other binds.
fn detach_top(target: &Path) -> io::Result<()> {
    Ok(unmount(
        target,
        UnmountFlags::DETACH | UnmountFlags::NOFOLLOW,
    )?)
}

/// Binds an open directory on `target`, in the place of any earlier bind.
pub(super) fn attach(source: &Dir, target: &Path, flags: Flags) -> io::Result<()> {
    if count(target)? > 0 {
        return replace(source, target, flags).map(drop);
    }

    let bind = copy(source, flags)?;
    let how = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    Ok(move_mount(&bind, "", CWD, target, how)?)
}

/// Like [`attach`], but fails if somebody has unmounted the earlier bind. Returns the device of the
/// dead bind that stays below the new one before Linux 6.5.
pub(super) fn replace(source: &Dir, target: &Path, flags: Flags) -> io::Result<Option<Device>> {
    let bind = copy(source, flags)?;

    // One earlier bind stays until the new one is in place, so the directory is never bare.
    let mut earlier = Earlier::open(target)?;
    while count(target)? > 1 {
        earlier.detach()?;
        earlier = Earlier::open(target)?;
    }

    let fate = dead_mount::replace(&earlier.root, &bind, How::default())?;
    Ok((fate == Fate::Covered).then_some(earlier.device))
}

/// Makes a bind that is on no directory yet.
fn copy(source: &Dir, flags: Flags) -> io::Result<OwnedFd> {
    let how = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH;
    let bind = open_tree(source.as_fd(), "", how)?;

    // A mount inside the bind must not appear in the node's own mount.
    flags.apply(&bind, libc::MS_PRIVATE)?;
    Ok(bind)
}

/// The bind that a new one replaces. Its descriptor makes `umount` fail with `EBUSY`. After a lazy
/// unmount, the kernel refuses to mount on it.
struct Earlier {
    root: OwnedFd,
    device: Device,
}

impl Earlier {
    /// Opens the topmost bind on a directory. That sends it no request.
    fn open(target: &Path) -> io::Result<Earlier> {
        let how = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let root = rustix::fs::open(target, how, Mode::empty())?;
        let facts = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", root.as_raw_fd()))?;
        let id = facts
            .lines()
            .find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());

        match on(&mounts::all()?, target).find(|mount| Some(mount.ids.0) == id) {
            Some(&Mounted { device, .. }) => Ok(Earlier { root, device }),
            None => Err(io::Error::other(
                "somebody has unmounted or covered it meanwhile",
            )),
        }
    }

    fn detach(self) -> io::Result<()> {
        let link = format!("/proc/self/fd/{}", self.root.as_raw_fd());
        Ok(unmount(link, UnmountFlags::DETACH)?)
    }
}

/// Removes all binds from a directory.
pub(crate) fn detach(target: &Path) -> io::Result<()> {
    for _ in 0..count(target)? {
        detach_top(target)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `rm -r` may be about to remove the directory.
    #[test]
    #[ignore = "needs root"]
    fn a_replacement_never_covers_a_bare_directory() {
        let top = tempfile::tempdir().unwrap();
        let [volume, target] = ["volume", "target"].map(|name| top.path().join(name));
        std::fs::create_dir_all(volume.join("data")).unwrap();
        std::fs::create_dir(&target).unwrap();
        let target = target.canonicalize().unwrap();
        let source = Dir::at(&volume).unwrap();
        let flags = flags(&[], false).unwrap();

        attach(&source, &target, flags).unwrap();
        replace(&source, &target, flags).unwrap();
        assert!(target.join("data").exists());

        let earlier = Earlier::open(&target).unwrap();
        assert!(unmount(&target, UnmountFlags::empty()).is_err());
        detach(&target).unwrap();
        let bind = copy(&source, flags).unwrap();
        assert!(dead_mount::replace(&earlier.root, &bind, How::default()).is_err());
        assert!(replace(&source, &target, flags).is_err());
        assert_eq!(count(&target).unwrap(), 0);
    }
}
