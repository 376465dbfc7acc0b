//! The options of a mount, as `mount -o` and fstab list them.

use fs::{AccessPolicy, AccessTimes};
use nix::mount::MsFlags;
use rustix::mount::MountAttrFlags;

/// Options of a mount, from `mount -o`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountOptions {
    /// Flags for `mount(2)`.
    pub(super) flags: MsFlags,
    /// SELinux labels, in the form that the kernel takes.
    pub(super) labels: Vec<String>,
    /// Whether the mount must do without a hidden root, because no daemon will attach it.
    pub lacks_hidden_root: bool,
    /// Whether the list has `dirsync`. Only the daemon gets that option: FUSE ignores the kernel's
    /// flag, and neither a remount nor a further mount could set it.
    pub is_dirsync: bool,
    /// Whether the list has `nosharecache`, which asks for a mount with a cache of its own.
    pub is_separate: bool,
}

/// An unknown mount option.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "pulsarfs does not know the mount option \"{option}\"; remove it from -o or from \
     /etc/fstab{}",
    self.advice()
)]
pub struct UnknownOption {
    /// The option as it was given.
    pub option: String,
}

impl UnknownOption {
    /// Other file systems have `subdir=` or `subdir-mount=`.
    fn advice(&self) -> &str {
        if self.option.starts_with("subdir") {
            ", and name the directory in the source, as in data:/app"
        } else {
            ""
        }
    }
}

impl Default for MountOptions {
    fn default() -> Self {
        MountOptions {
            flags: MsFlags::MS_NODEV | MsFlags::MS_NOSUID,
            labels: Vec::new(),
            lacks_hidden_root: false,
            is_dirsync: false,
            is_separate: false,
        }
    }
}

/// `MS_NOSYMFOLLOW` (include/uapi/linux/mount.h).
const NO_SYMFOLLOW: MsFlags = MsFlags::from_bits_retain(256);

/// Splits a list of options at its commas, except for those in quotes: an SELinux label may contain
/// commas.
pub fn split_options(list: &str) -> impl Iterator<Item = &str> {
    let mut quoted = false;
    let split = move |c: char| {
        quoted ^= c == '"';
        c == ',' && !quoted
    };
    list.split(split)
        .map(str::trim)
        .filter(|option| !option.is_empty())
}

impl MountOptions {
    /// Reads a list of options separated by commas. Several lists may be joined; later options win.
    ///
    /// Options only for `mount(8)`, systemd or fstab are ignored. Options that are always on are
    /// accepted.
    ///
    /// # Errors
    /// The first option that is not understood.
    pub fn parse(list: &str) -> Result<Self, UnknownOption> {
        let mut flags = MsFlags::empty();
        let mut labels = Vec::new();
        let mut is_dirsync = false;
        let mut is_separate = false;
        for option in split_options(list) {
            match option {
                "ro" => flags.insert(MsFlags::MS_RDONLY),
                "rw" => flags.remove(MsFlags::MS_RDONLY),
                "nosuid" => flags.insert(MsFlags::MS_NOSUID),
                "suid" => flags.remove(MsFlags::MS_NOSUID),
                "nodev" => flags.insert(MsFlags::MS_NODEV),
                "dev" => flags.remove(MsFlags::MS_NODEV),
                "noexec" => flags.insert(MsFlags::MS_NOEXEC),
                "exec" => flags.remove(MsFlags::MS_NOEXEC),
                "dirsync" => is_dirsync = true,
                "nosharecache" => is_separate = true,
                "sharecache" => is_separate = false,
                // No mount can make every write durable at once, so "sync" is refused.
                "async" => {}
                "noatime" => flags.insert(MsFlags::MS_NOATIME),
                "atime" => flags.remove(MsFlags::MS_NOATIME),
                "nodiratime" => flags.insert(MsFlags::MS_NODIRATIME),
                "diratime" => flags.remove(MsFlags::MS_NODIRATIME),
                "relatime" => flags.insert(MsFlags::MS_RELATIME),
                "norelatime" => flags.remove(MsFlags::MS_RELATIME),
                "strictatime" => flags.insert(MsFlags::MS_STRICTATIME),
                "nostrictatime" => flags.remove(MsFlags::MS_STRICTATIME),
                "lazytime" => flags.insert(MsFlags::MS_LAZYTIME),
                "nolazytime" => flags.remove(MsFlags::MS_LAZYTIME),
                "nosymfollow" => flags.insert(NO_SYMFOLLOW),
                "symfollow" => flags.remove(NO_SYMFOLLOW),
                "remount" => flags.insert(MsFlags::MS_REMOUNT),
                "user" | "users" | "owner" | "group" => {
                    flags.insert(MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC);
                }
                "defaults"
                | "auto"
                | "noauto"
                | "nofail"
                | "nouser"
                | "nousers"
                | "noowner"
                | "nogroup"
                | "_netdev"
                | "silent"
                | "loud"
                | "mand"
                | "nomand"
                | "iversion"
                | "noiversion"
                | "acl"
                | "user_xattr"
                | "allow_other"
                | "default_permissions" => {}
                other
                    if ["x-", "X-", "comment=", "user=", "uhelper=", "helper="]
                        .iter()
                        .any(|p| other.starts_with(p)) => {}
                label
                    if ["context=", "fscontext=", "defcontext=", "rootcontext="]
                        .iter()
                        .any(|p| label.starts_with(p)) =>
                {
                    labels.push(label.to_owned());
                }
                other => {
                    return Err(UnknownOption {
                        option: other.to_owned(),
                    });
                }
            }
        }

        Ok(MountOptions {
            flags,
            labels,
            lacks_hidden_root: false,
            is_dirsync,
            is_separate,
        })
    }

    /// The flags for `fsconfig(2)`.
    pub(super) fn superblock_flags(&self) -> impl Iterator<Item = &str> {
        let flags = [
            (MsFlags::MS_RDONLY, "ro"),
            (MsFlags::MS_LAZYTIME, "lazytime"),
        ];
        flags
            .into_iter()
            .filter(|(flag, _)| self.flags.contains(*flag))
            .map(|(_, name)| name)
    }

    /// The flags for `fsmount(2)`.
    pub(super) fn attributes(&self) -> MountAttrFlags {
        // `mount(2)` lets `strictatime` win, and `fsmount(2)` refuses both together.
        let overruled = if self.flags.contains(MsFlags::MS_STRICTATIME) {
            MsFlags::MS_NOATIME
        } else {
            MsFlags::empty()
        };
        let all = [
            (MsFlags::MS_RDONLY, MountAttrFlags::MOUNT_ATTR_RDONLY),
            (MsFlags::MS_NOSUID, MountAttrFlags::MOUNT_ATTR_NOSUID),
            (MsFlags::MS_NODEV, MountAttrFlags::MOUNT_ATTR_NODEV),
            (MsFlags::MS_NOEXEC, MountAttrFlags::MOUNT_ATTR_NOEXEC),
            (MsFlags::MS_NOATIME, MountAttrFlags::MOUNT_ATTR_NOATIME),
            (
                MsFlags::MS_STRICTATIME,
                MountAttrFlags::MOUNT_ATTR_STRICTATIME,
            ),
            (
                MsFlags::MS_NODIRATIME,
                MountAttrFlags::MOUNT_ATTR_NODIRATIME,
            ),
            (NO_SYMFOLLOW, MountAttrFlags::MOUNT_ATTR_NOSYMFOLLOW),
        ];

        let is_set = |flag| (self.flags - overruled).contains(flag);
        all.into_iter()
            .filter(|(flag, _)| is_set(*flag))
            .map(|(_, attribute)| attribute)
            .collect()
    }

    /// Whether the mount is read-only.
    pub fn is_read_only(&self) -> bool {
        self.flags.contains(MsFlags::MS_RDONLY)
    }

    /// Whether programs can open the devices in the mount.
    pub fn opens_devices(&self) -> bool {
        !self.flags.contains(MsFlags::MS_NODEV)
    }

    /// When reads change access times.
    pub fn access_times(&self) -> AccessTimes {
        let policy = if self
            .flags
            .intersects(MsFlags::MS_NOATIME | MsFlags::MS_RDONLY)
        {
            AccessPolicy::Never
        } else if self.flags.contains(MsFlags::MS_STRICTATIME) {
            AccessPolicy::Always
        } else {
            AccessPolicy::Relative
        };
        AccessTimes {
            policy,
            not_directories: self.flags.contains(MsFlags::MS_NODIRATIME),
        }
    }

    /// Whether these options are for an existing mount (no descriptor is made then).
    pub fn is_remount(&self) -> bool {
        self.flags.contains(MsFlags::MS_REMOUNT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_other_systems_work_or_advise() {
        assert_eq!(
            MountOptions::parse("acl,user_xattr"),
            MountOptions::parse("")
        );
        assert!(
            MountOptions::parse("subdir=/app")
                .unwrap_err()
                .to_string()
                .ends_with("data:/app")
        );
        assert!(
            MountOptions::parse("noacl")
                .unwrap_err()
                .to_string()
                .ends_with("/etc/fstab")
        );
    }

    #[test]
    fn errors_name_unknown_mount_options() {
        let options =
            MountOptions::parse("_netdev,x-systemd.automount,nofail,noauto,ro,noexec,defaults")
                .unwrap();
        assert!(options.is_read_only());
        assert_eq!(options.flags, MsFlags::MS_RDONLY | MsFlags::MS_NOEXEC);
        assert!(!MountOptions::parse("ro,rw").unwrap().is_read_only());

        for (options, policy, not_directories) in [
            ("rw,relatime", AccessPolicy::Relative, false),
            ("nodiratime", AccessPolicy::Relative, true),
            ("noatime", AccessPolicy::Never, false),
            ("ro", AccessPolicy::Never, false),
            (
                "noatime,atime,strictatime,nodiratime",
                AccessPolicy::Always,
                true,
            ),
        ] {
            let times = AccessTimes {
                policy,
                not_directories,
            };
            assert_eq!(
                MountOptions::parse(options).unwrap().access_times(),
                times,
                "{options}"
            );
        }

        let labelled = MountOptions::parse(
            "ro,context=\"system_u:object_r:tmp_t:s0:c1,c2\",nosymfollow,nomand",
        )
        .unwrap();
        assert_eq!(
            labelled.labels,
            ["context=\"system_u:object_r:tmp_t:s0:c1,c2\""]
        );
        assert_eq!(labelled.flags, MsFlags::MS_RDONLY | NO_SYMFOLLOW);

        assert_eq!(MountOptions::parse("sync").unwrap_err().option, "sync");
        assert!(MountOptions::parse("dirsync,async").unwrap().is_dirsync);
        assert!(!MountOptions::parse("defaults").unwrap().is_dirsync);

        let error = MountOptions::parse("rw,frobnicate=3").unwrap_err();
        assert!(error.to_string().contains("frobnicate=3"));
    }
}
