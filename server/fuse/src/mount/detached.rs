//! Makes a mount that is on no directory, and later attaches the child of its hidden root
//! (`requests::hidden_root`).
//!
//! Invariants:
//! - No path leads to the hidden root at any moment.
//! - A mount that is not attached yet ends with its descriptor. So a process that dies before that
//!   leaves nothing behind.
//!
//! Excludes: mounts without a hidden root (`mount`), and the removal of a dead mount (`replace`).

use super::hidden_names::{ATTACHED, CHILD};
use super::open_inode::open_inode;
use super::{
    MOUNT_TYPES, MountOptions, beside_link, data, device_number, open_fuse, split_options,
    with_number,
};
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MoveMountFlags, OpenTreeFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen, move_mount, open_tree,
};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// The flags with which `open_tree` makes a mount.
const COPY: OpenTreeFlags = OpenTreeFlags::OPEN_TREE_CLONE.union(OpenTreeFlags::OPEN_TREE_CLOEXEC);

/// Kernels before Linux 6.2 cache the access list of node 1, so they need no hidden root.
fn kernel_needs_hidden_root() -> bool {
    linux::kernel_version() >= Some((6, 2))
}

/// A mount that is on no directory yet, as the descriptor of its hidden root.
#[derive(Debug)]
pub struct Detached(pub OwnedFd);

/// Creates a detached mount. Returns its descriptor of /dev/fuse as well.
///
/// # Errors
/// If this mount needs no hidden root, or cannot have one.
pub(super) fn create(source: &str, options: &MountOptions) -> io::Result<(OwnedFd, Detached)> {
    // SELinux would give the label for the root to the hidden one.
    let labels_root = options
        .labels
        .iter()
        .any(|label| label.starts_with("rootcontext="));
    if options.lacks_hidden_root || labels_root || !kernel_needs_hidden_root() {
        return Err(io::ErrorKind::Unsupported.into());
    }

    let fuse = open_fuse()?;
    let data = data(&fuse, options);
    let numbered = with_number(source, |device| {
        let data = format!("{data},blksize={}", device_number::BLOCK_BYTES);
        beside_link(device, source, || {
            configure(MOUNT_TYPES[0], source, &data, options)
        })
    });
    let hidden = numbered.map_or_else(|| configure(MOUNT_TYPES[1], source, &data, options), Ok)?;
    Ok((fuse, Detached(hidden)))
}

/// Makes a mount that is on no directory. A flag in `data` overrules `options` for the superblock.
pub(super) fn configure(
    kind: &str,
    source: &str,
    data: &str,
    options: &MountOptions,
) -> io::Result<OwnedFd> {
    let (kind, subtype) = kind.split_once('.').unwrap_or((kind, ""));
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", source)?;
    fsconfig_set_string(&context, "subtype", subtype)?;
    for option in options.superblock_flags().chain(split_options(data)) {
        match option.split_once('=') {
            Some((key, value)) => fsconfig_set_string(&context, key, value.trim_matches('"'))?,
            None => fsconfig_set_flag(&context, option)?,
        }
    }

    fsconfig_create(&context)?;
    Ok(fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        options.attributes(),
    )?)
}

impl Detached {
    /// Waits until a daemon serves the mount. Returns a mount of the file system's root, which is
    /// for `directory`.
    ///
    /// The daemon must not call this itself: if it were killed, the call would wait for the daemon
    /// forever.
    ///
    /// # Errors
    /// `ENOTCONN` or `ECONNABORTED` if the daemon has refused the mount.
    pub fn wait(self, directory: &Path) -> io::Result<Child> {
        self.take_child(directory, |hidden| Ok(open_tree(hidden, CHILD, COPY)?))
    }

    /// Like [`Detached::wait`], for a connection that has mounts already. It opens the child by its
    /// number, because a failed look-up of the name would mark the root of all these as deleted.
    pub(super) fn open_child(self, directory: &Path, node: u64) -> io::Result<Child> {
        self.take_child(directory, |hidden| {
            super::in_thread(|| {
                // The kernel takes no descriptor of `fsmount` here, but a working directory.
                unshare(CloneFlags::CLONE_FS)?;
                rustix::process::fchdir(hidden)?;
                let child = open_inode(&CWD, node, 0)?;
                Ok(open_tree(&child, "", COPY | OpenTreeFlags::AT_EMPTY_PATH)?)
            })
        })
    }

    /// `copy` gets the hidden root, and makes a mount of its child.
    fn take_child(
        self,
        directory: &Path,
        copy: impl Fn(&OwnedFd) -> io::Result<OwnedFd> + Sync,
    ) -> io::Result<Child> {
        let mount = match copy(&self.0) {
            // Before Linux 6.15, the kernel copies only mounts of the caller's namespace. So a
            // thread attaches the hidden root in a namespace of its own. That keeps all mounts of
            // the machine alive, but the wait for the daemon is over by now.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => super::in_thread(|| {
                unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
                nix::mount::mount(
                    None::<&str>,
                    "/",
                    None::<&str>,
                    MsFlags::MS_REC | MsFlags::MS_PRIVATE,
                    None::<&str>,
                )?;
                put(&self.0, directory)?;
                copy(&self.0)
            })?,
            copied => copied?,
        };

        Ok(Child {
            hidden: self.0,
            mount,
        })
    }
}

/// A served mount of the file system's root, which is on no directory yet.
#[derive(Debug)]
pub struct Child {
    hidden: OwnedFd,
    pub(super) mount: OwnedFd,
}

impl Child {
    /// Puts the mount on a directory, in the caller's mount namespace. Call [`Child::announce`]
    /// next.
    pub fn attach(&self, directory: &Path) -> io::Result<()> {
        put(&self.mount, directory)
    }

    /// Tells the daemon that the mount is on its directory. Waits if the daemon is frozen.
    pub fn announce(self) {
        let _ = openat(
            &self.hidden,
            ATTACHED,
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
        );
    }
}

/// Attaches a mount. Like `mount(2)`, it follows a symbolic link.
pub(super) fn put(mount: &OwnedFd, directory: &Path) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    Ok(move_mount(mount, "", CWD, directory, flags)?)
}
