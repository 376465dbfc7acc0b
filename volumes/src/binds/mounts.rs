//! Makes, replaces and removes bind mounts. It reads the kernel's table, and touches no mount that
//! may be dead.
//!
//! Invariants:
//! - A bind has its flags before any path leads to it, so its copies in other namespaces have them
//!   too.
//! - While a bind is replaced, something is mounted on its directory at every moment.

use crate::dir::Dir;
use crate::{Error, Kind, Result};
use linux::bind_flags::{self, Flags};
use linux::mounts::{self, Mounted};
use nix::libc;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount};
use std::io;
use std::os::fd::AsFd;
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
    let how = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH;
    let bind = open_tree(source.as_fd(), "", how)?;

    // A mount inside the bind must not appear in the node's own mount.
    flags.apply(&bind, libc::MS_PRIVATE)?;
    let put = |how| {
        move_mount(
            &bind,
            "",
            CWD,
            target,
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | how,
        )
    };

    // One earlier bind stays until the new one is in place, so the directory is never bare.
    let earlier = count(target)?;
    for _ in 1..earlier {
        detach_top(target)?;
    }

    // Before Linux 6.5, one dead bind stays below the new one.
    if earlier > 0 && put(MoveMountFlags::MOVE_MOUNT_BENEATH).is_ok() {
        return detach_top(target);
    }
    Ok(put(MoveMountFlags::empty())?)
}

/// Removes all binds from a directory.
pub(crate) fn detach(target: &Path) -> io::Result<()> {
    for _ in 0..count(target)? {
        detach_top(target)?;
    }
    Ok(())
}
