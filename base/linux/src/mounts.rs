//! Reads the kernel's table of mounts (`mountinfo`). It never touches a mount, which may be dead.

use crate::Device;
use crate::look::Look;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// The types of Pulsar's mounts: with a device number of the file system's own, and with one that
/// the kernel chose.
pub const MOUNT_TYPES: [&str; 2] = ["fuseblk.pulsarfs", "fuse.pulsarfs"];
/// May come before the file system's name in the source of a mount. `df -l` takes a mount for
/// remote if its source has a colon.
pub const SOURCE_PREFIX: &str = "pulsar:";

/// A line of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    /// Its id, and the id of the mount on which it is mounted.
    pub ids: (u32, u32),
    /// The `st_dev` of its files.
    pub device: Device,
    /// The directory of its file system that it shows.
    pub root: PathBuf,
    /// Whether the kernel has dropped that name. A failed look-up does that too, so the directory
    /// may still exist.
    pub is_root_unlinked: bool,
    /// The directory on which it is mounted.
    pub dir: PathBuf,
    /// The file system type, such as `fuse.pulsarfs`.
    pub fs_type: String,
    /// Its source, as the process that mounted has given it.
    pub source: String,
    /// Its flags, as options of `mount -o`.
    pub flags: Vec<String>,
    /// The group of mounts with which it shares new inner mounts.
    pub shared: Option<u32>,
    /// The group from which it only receives them.
    pub master: Option<u32>,
}

impl Mounted {
    /// Reads a line.
    pub fn parse(line: &[u8]) -> Option<Mounted> {
        let mut words = line.split(|byte| *byte == b' ');
        let mut text = || str::from_utf8(words.next()?).ok();
        let ids = (text()?.parse().ok()?, text()?.parse().ok()?);
        let device = Device::parse(text()?)?;
        let path = |word| PathBuf::from(OsString::from_vec(unescape(word)));
        let shown_root = words.next()?;
        let unlinked_root = shown_root.strip_suffix(b"//deleted");
        let root = path(unlinked_root.unwrap_or(shown_root));
        let dir = path(words.next()?);
        let mut words = words.map(|word| String::from_utf8_lossy(&unescape(word)).into_owned());
        let own = words.next()?;
        let tags: Vec<_> = words.by_ref().take_while(|word| word != "-").collect();
        let group = |kind: &str| {
            tags.iter()
                .find_map(|tag| tag.strip_prefix(kind)?.parse().ok())
        };
        let fs_type = words.next()?;
        let source = words.next()?;
        let common = words.next()?;

        // The kernel shows some flags for the mount, and some for its file system. It has no word
        // for `strictatime`.
        let common = common
            .split(',')
            .filter(|flag| ["ro", "lazytime"].contains(flag));
        let strict = own
            .split(',')
            .all(|flag| !["relatime", "noatime"].contains(&flag))
            .then_some("strictatime");
        let flags = own
            .split(',')
            .chain(common)
            .chain(strict)
            .map(String::from)
            .collect();
        Some(Mounted {
            ids,
            device,
            root,
            is_root_unlinked: unlinked_root.is_some(),
            dir,
            fs_type,
            source,
            flags,
            shared: group("shared:"),
            master: group("master:"),
        })
    }

    /// Whether it is a mount of Pulsar.
    pub fn is_pulsar(&self) -> bool {
        MOUNT_TYPES.contains(&&*self.fs_type)
    }

    /// The file system or the snapshot that a mount of Pulsar shows.
    pub fn name(&self) -> &str {
        self.source
            .strip_prefix(SOURCE_PREFIX)
            .unwrap_or(&self.source)
    }

    /// Whether it is read-only although its superblock is writable.
    pub fn is_read_only_alone(&self) -> bool {
        !self.has("rw") && self.flags.iter().filter(|flag| *flag == "ro").count() == 1
    }

    /// Whether it has a flag.
    pub fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|own| own == flag)
    }
}

/// Decodes octal escapes such as `\040`, which the kernel uses for whitespace.
pub(crate) fn unescape(word: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(word.len());
    let mut rest = word;
    while let Some((&byte, tail)) = rest.split_first() {
        let octal = tail
            .get(..3)
            .filter(|d| byte == b'\\' && d.iter().all(|c| (b'0'..=b'7').contains(c)));
        if let Some(digits) = octal {
            out.push(
                digits
                    .iter()
                    .fold(0u8, |n, d| n.wrapping_mul(8).wrapping_add(d - b'0')),
            );
            rest = tail.get(3..).unwrap_or_default();
        } else {
            out.push(byte);
            rest = tail;
        }
    }

    out
}

/// All mounts that a process or a thread sees, in the order in which they were made. `None` if it
/// has ended.
pub fn of(thread: u32) -> Look<Vec<Mounted>> {
    match crate::procfs::read(thread, "mountinfo") {
        // A zombie has no namespace any more.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
        table => Ok(table?.as_deref().map(mounts_in)),
    }
}

/// The mounts of this thread, which may have entered another namespace than its process.
pub fn all() -> io::Result<Vec<Mounted>> {
    Ok(mounts_in(&std::fs::read("/proc/thread-self/mountinfo")?))
}

fn mounts_in(table: &[u8]) -> Vec<Mounted> {
    let lines = table.split(|byte| *byte == b'\n');
    lines.filter_map(Mounted::parse).collect()
}

/// Like [`all`], for Pulsar's mounts. It parses no other line, because a host of containers has
/// thousands.
pub fn of_pulsar() -> io::Result<Vec<Mounted>> {
    let table = std::fs::read("/proc/thread-self/mountinfo")?;
    Ok(pulsar_mounts_in(&table))
}

fn pulsar_mounts_in(table: &[u8]) -> Vec<Mounted> {
    let is_type = |word: &[u8]| MOUNT_TYPES.iter().any(|name| name.as_bytes() == word);
    table
        .split(|byte| *byte == b'\n')
        .filter(|line| line.split(|byte| *byte == b' ').any(is_type))
        .filter_map(Mounted::parse)
        .filter(Mounted::is_pulsar)
        .collect()
}

/// The mount that a path leads to. It has none of the others on that directory mounted on it.
pub fn visible(mut mounts: Vec<Mounted>, dir: &Path) -> Option<Mounted> {
    mounts.retain(|mount| mount.dir == dir);
    mounts
        .iter()
        .find(|mount| mounts.iter().all(|other| other.ids.1 != mount.ids.0))
        .cloned()
}

/// The mount that has the parent of a directory, if all mounts on the way there are local.
pub fn local_parent<'a>(table: &'a [Mounted], dir: &Path) -> Option<&'a Mounted> {
    const LOCAL_TYPES: [&str; 11] = [
        "bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "rootfs", "tmpfs", "xfs",
        "zfs",
    ];
    let is_above = |mount: &&Mounted| mount.dir != dir && dir.starts_with(&mount.dir);
    let above = Vec::from_iter(table.iter().filter(is_above));
    if above
        .iter()
        .any(|mount| !LOCAL_TYPES.contains(&&*mount.fs_type))
    {
        return None;
    }
    above
        .into_iter()
        .max_by_key(|mount| mount.dir.as_os_str().len())
}

/// The path by which the table knows a mount point.
pub fn mount_point(dir: &Path) -> io::Result<PathBuf> {
    let absolute = std::path::absolute(dir)?;
    match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
        _ => absolute.canonicalize(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_is_parsed() {
        let line = br"36 35 0:98 / /mnt/a\040b rw,noatime shared:1 master:2 - fuse.pulsarfs data rw,user_id=0";
        let m = Mounted::parse(line).unwrap();
        assert_eq!(
            (m.device, m.dir.to_str(), m.name(), m.is_pulsar()),
            (Device(0, 98), Some("/mnt/a b"), "data", true)
        );
        assert_eq!((m.shared, m.master), (Some(1), Some(2)));
        assert_eq!(
            Mounted::parse(b"2 1 0:9 /root /m rw - t pulsar:data rw")
                .unwrap()
                .name(),
            "data"
        );
        assert!(Mounted::parse(b"").is_none());
    }

    #[test]
    fn an_unlinked_root_keeps_its_path() {
        let unlinked = Mounted::parse(b"2 1 0:9 /app//deleted /m rw - t s rw").unwrap();
        assert_eq!(unlinked.root, Path::new("/app"));
        assert!(unlinked.is_root_unlinked);

        let named = Mounted::parse(b"2 1 0:9 /app/deleted /m rw - t s rw").unwrap();
        assert_eq!(named.root, Path::new("/app/deleted"));
        assert!(!named.is_root_unlinked);
    }

    #[test]
    fn only_the_type_selects_pulsars_mounts() {
        let lines = [
            "2 1 0:7 / /a rw - fuse.pulsarfs data rw",
            "3 1 0:8 / /b rw - tmpfs fuse.pulsarfs rw",
            "4 1 7:9 / /c rw shared:1 - fuseblk.pulsarfs data rw",
        ];
        let found = pulsar_mounts_in(lines.join("\n").as_bytes());
        let ids = Vec::from_iter(found.iter().map(|mount| mount.ids.0));
        assert_eq!(ids, [2, 4]);
    }

    #[test]
    fn only_flags_make_a_mount_mapped() {
        let lines = [
            "1 2 7:9 /root /a rw,idmapped - t s rw",
            "3 2 7:8 /root idmapped rw - t s rw",
        ];
        assert_eq!(
            lines.map(|line| Mounted::parse(line.as_bytes()).unwrap().has("idmapped")),
            [true, false]
        );
    }

    #[test]
    fn the_topmost_mount_is_found() {
        let lines = [
            "31 1 0:8 / /a rw shared:1 - t s rw",
            "30 31 0:7 / /a rw - t s rw",
            "32 30 0:9 / /a/b rw - t s rw",
        ];
        let mounts = lines.map(|line| Mounted::parse(line.as_bytes()).unwrap());
        assert_eq!(
            visible(mounts.into(), Path::new("/a")).unwrap().device,
            Device(0, 7)
        );
    }
}
