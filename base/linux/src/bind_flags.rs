//! The flags of a bind mount, which `mount_setattr(2)` sets before any path leads to it.

use nix::libc;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

const READ_ONLY: u64 = libc::MOUNT_ATTR_RDONLY;
const ATIME: u64 = libc::MOUNT_ATTR__ATIME;
/// Each option, the attributes that it decides, and those of them that it sets.
const OPTIONS: [(&str, u64, u64); 16] = [
    ("ro", READ_ONLY, READ_ONLY),
    ("rw", READ_ONLY, 0),
    ("nosuid", libc::MOUNT_ATTR_NOSUID, libc::MOUNT_ATTR_NOSUID),
    ("suid", libc::MOUNT_ATTR_NOSUID, 0),
    ("nodev", libc::MOUNT_ATTR_NODEV, libc::MOUNT_ATTR_NODEV),
    ("dev", libc::MOUNT_ATTR_NODEV, 0),
    ("noexec", libc::MOUNT_ATTR_NOEXEC, libc::MOUNT_ATTR_NOEXEC),
    ("exec", libc::MOUNT_ATTR_NOEXEC, 0),
    (
        "nodiratime",
        libc::MOUNT_ATTR_NODIRATIME,
        libc::MOUNT_ATTR_NODIRATIME,
    ),
    ("diratime", libc::MOUNT_ATTR_NODIRATIME, 0),
    (
        "nosymfollow",
        libc::MOUNT_ATTR_NOSYMFOLLOW,
        libc::MOUNT_ATTR_NOSYMFOLLOW,
    ),
    ("symfollow", libc::MOUNT_ATTR_NOSYMFOLLOW, 0),
    ("noatime", ATIME, libc::MOUNT_ATTR_NOATIME),
    ("strictatime", ATIME, libc::MOUNT_ATTR_STRICTATIME),
    ("relatime", ATIME, 0),
    ("atime", ATIME, 0),
];

/// The mount options that a bind can have.
pub fn options() -> [&'static str; OPTIONS.len()] {
    OPTIONS.map(|(name, ..)| name)
}

/// The attributes of a bind. It inherits none from the mount that it copies.
#[derive(Clone, Copy, Debug)]
pub struct Flags(u64);

impl Flags {
    /// The flags that some mount options give. Later options win, and those that a bind cannot have
    /// do nothing.
    pub fn among(options: impl IntoIterator<Item: AsRef<str>>) -> Flags {
        let known = options
            .into_iter()
            .filter_map(|option| OPTIONS.iter().find(|(name, ..)| *name == option.as_ref()));
        Flags(known.fold(0, |flags, (_, decided, set)| flags & !decided | set))
    }

    /// Whether they forbid writes.
    pub fn is_read_only(self) -> bool {
        self.0 & READ_ONLY != 0
    }

    /// Gives them to one mount. `propagation` is a flag such as `MS_PRIVATE`, or 0 for no change.
    pub fn apply(self, mount: &OwnedFd, propagation: u64) -> io::Result<()> {
        let all = OPTIONS.iter().fold(0, |all, (_, decided, _)| all | decided);
        let change = libc::mount_attr {
            attr_set: self.0,
            attr_clr: all,
            propagation,
            userns_fd: 0,
        };
        let fd = mount.as_raw_fd();
        let size = size_of_val(&change);

        // SAFETY: the kernel only reads the empty path and `size` bytes of `change`, which outlive
        // the call.
        let result = unsafe {
            libc::syscall(
                libc::SYS_mount_setattr,
                fd,
                c"".as_ptr(),
                libc::AT_EMPTY_PATH,
                &raw const change,
                size,
            )
        };

        if result == 0 {
            Ok(())
        } else {
            Err(io::Error::last_os_error())
        }
    }
}
