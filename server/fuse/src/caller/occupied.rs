//! Finds the names of a mount that the kernel must not drop: those on the way to a working
//! directory or to a mount. `getcwd` would fail, and the mount would vanish.
//!
//! No step sends a request to a mount.

use super::Thread;
use foldhash::{HashMap, HashSet};
use linux::look::{self, Look};
use linux::mounts::{self, Mounted};
use linux::{Device, procfs};
use nix::libc;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, fstatfs};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, open, statx};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The working directories and mounts on one device.
#[derive(Debug, Default)]
pub(crate) struct Occupied {
    /// An absolute path begins at node 1. A relative one begins at an unknown directory.
    paths: HashSet<PathBuf>,
    /// All names on these paths.
    names: HashSet<Vec<u8>>,
    is_complete: bool,
}

impl Occupied {
    /// Reads the working directories and the tables of mounts of all threads.
    pub(crate) fn read(device: Device) -> Occupied {
        if !Thread::are_all_seen() {
            return Occupied::default();
        }
        // In an incomplete result, each name counts as occupied.
        Occupied::search(device).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read /proc, so some renames may raise weaker events");
            Occupied::default()
        })
    }

    fn search(device: Device) -> io::Result<Occupied> {
        let mut occupied = Occupied {
            is_complete: true,
            ..Occupied::default()
        };
        let mut threads = Vec::new();
        for process in procfs::processes()? {
            threads.extend(threads_apart(process)?);
        }

        // A table shows only the mounts below the root of its thread. The path of that root says
        // nothing: the kernel's own threads have another "/".
        let mut mounts_by_root: HashMap<Option<Target>, Vec<Mounted>> = HashMap::default();
        let mut pinned = HashMap::default();
        for thread in threads {
            let root = Target::of(thread, "root");
            let path = |link| procfs::link(thread, link).map(Option::unwrap_or_default);
            let is_on_device = |target: Target| target.device == device;
            if root.is_none() || !mounts_by_root.contains_key(&root) {
                let Some(table) = mounts::of(thread)? else {
                    continue;
                };
                // The table has the root only if that is the top of a mount.
                if let Some(root) = root.filter(|root| is_on_device(*root))
                    && root.mount_in(&table).is_none()
                {
                    occupied.add(relative(&path("root")?));
                }
                if root.is_some() {
                    pinned.extend(pinned_namespaces(thread, &table));
                }
                occupied.add_mounts(device, &table);
                let own = table.into_iter().filter(|mount| mount.device == device);
                mounts_by_root.insert(root, own.collect());
            }

            if let Some(cwd) = Target::of(thread, "cwd").filter(|cwd| is_on_device(*cwd)) {
                let seen = Path::new("/").join(below(&path("cwd")?, &path("root")?));
                occupied.add_seen(&seen, cwd.mount_in(&mounts_by_root[&root]));
            }
        }

        for file in pinned.values() {
            occupied.add_mounts(device, &table_behind(file)?.unwrap_or_default());
        }
        Ok(occupied)
    }

    /// Whether a working directory or a mount may lie at or below this name in any directory.
    pub(crate) fn contains(&self, name: &[u8]) -> bool {
        !self.is_complete || self.names.contains(name)
    }

    pub(crate) fn paths(&self) -> &HashSet<PathBuf> {
        &self.paths
    }

    /// The paths of the directories in which a name is in use. Returns `None` if processes that the
    /// daemon cannot see may use it anywhere.
    pub(crate) fn parents_of(&self, name: &[u8]) -> Option<HashSet<&Path>> {
        let name = OsStr::from_bytes(name);
        let ancestors = self.paths.iter().flat_map(|path| path.ancestors());
        let uses = ancestors.filter(|path| path.file_name() == Some(name));
        self.is_complete
            .then(|| uses.filter_map(Path::parent).collect())
    }

    /// Adds the sources of the device's binds, and the mount points on it.
    fn add_mounts(&mut self, device: Device, table: &[Mounted]) {
        let by_id = HashMap::from_iter(table.iter().map(|mount| (mount.ids.0, mount)));
        for mount in table {
            if mount.device == device {
                self.add(&mount.root);
            }
            // The table lacks an outer mount that begins above the root of the process.
            let outer = by_id.get(&mount.ids.1).copied();
            if outer.is_none_or(|outer| outer.device == device) {
                self.add_seen(&mount.dir, outer);
            }
        }
    }

    /// Adds a path that a process sees, and that leads into a mount of the device.
    fn add_seen(&mut self, seen: &Path, mount: Option<&Mounted>) {
        match mount.filter(|mount| seen.starts_with(&mount.dir)) {
            Some(mount) => self.add(&mount.root.join(below(seen, &mount.dir))),
            None => self.add(relative(seen)),
        }
    }

    fn add(&mut self, path: &Path) {
        let names = path.iter().map(|name| name.as_bytes().to_vec());
        self.names.extend(names);
        self.paths.insert(path.to_owned());
    }
}

/// A process, and those of its threads that may have their own working directory or namespace. The
/// daemon's own threads need no protection.
fn threads_apart(process: u32) -> io::Result<Vec<u32>> {
    // include/uapi/linux/kcmp.h
    const KCMP_FS: libc::c_int = 3;
    if process == std::process::id() {
        return Ok(vec![process]);
    }

    let mut threads = procfs::threads(process)?;
    // SAFETY: the call only compares two threads, and takes no pointer.
    let differs =
        |thread: u32| unsafe { libc::syscall(libc::SYS_kcmp, process, thread, KCMP_FS, 0, 0) != 0 };
    threads.retain(|thread| *thread == process || differs(*thread));
    Ok(threads)
}

/// The namespaces of mounts that a bind keeps alive, each with the path of that bind. A path
/// through FUSE could wait for any program.
fn pinned_namespaces(thread: u32, table: &[Mounted]) -> Vec<(PathBuf, PathBuf)> {
    let mut pinned = Vec::new();
    for bind in table {
        let hides =
            |outer: &Mounted| outer.fs_type.starts_with("fuse") && bind.dir.starts_with(&outer.dir);
        if bind.fs_type == "nsfs"
            && bind.root.as_os_str().as_bytes().starts_with(b"mnt:")
            && !table.iter().any(hides)
        {
            let root = PathBuf::from(format!("/proc/{thread}/root"));
            pinned.push((bind.root.clone(), root.join(relative(&bind.dir))));
        }
    }
    pinned
}

/// Reads the table of such a namespace, in a thread that enters it.
fn table_behind(bind: &Path) -> Look<Vec<Mounted>> {
    match enter_and_read(bind) {
        // `WouldBlock` means that the kernel has refused a thread.
        Err(e) if look::is_shortage(&e) || e.kind() == io::ErrorKind::WouldBlock => Err(e),
        // The bind is gone, or its owner keeps the daemon out.
        Err(_) => Ok(None),
        table => table,
    }
}

fn enter_and_read(bind: &Path) -> Look<Vec<Mounted>> {
    // The owner of the bind may have put a device in its place, which must stay closed.
    let found = open(bind, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let path = format!("/proc/thread-self/fd/{}", found.as_raw_fd());
    if fstatfs(&found)?.filesystem_type() != NSFS_MAGIC {
        return Ok(None);
    }

    let namespace = File::open(path)?;
    let read = move || {
        // The namespace may have no `/proc`.
        let own = File::open("/proc/thread-self")?;
        unshare(CloneFlags::CLONE_FS)?;
        setns(namespace, CloneFlags::CLONE_NEWNS)?;
        rustix::process::fchdir(own)?;
        std::fs::read("mountinfo")
    };
    let Ok(table) = std::thread::Builder::new().spawn(read)?.join() else {
        return Ok(None);
    };
    let table = table?;
    let lines = table.split(|byte| *byte == b'\n');
    Ok(Some(lines.filter_map(Mounted::parse).collect()))
}

fn below<'a>(path: &'a Path, top: &Path) -> &'a Path {
    path.strip_prefix(top).unwrap_or(path)
}

fn relative(path: &Path) -> &Path {
    below(path, Path::new("/"))
}

/// The directory to which a link of a thread leads.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Target {
    device: Device,
    /// No two namespaces share the id of a mount.
    mount: u64,
    ino: u64,
}

impl Target {
    fn of(thread: u32, link: &str) -> Option<Target> {
        let path = format!("/proc/{thread}/{link}");
        let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
        Some(Target {
            device: Device(found.stx_dev_major, found.stx_dev_minor),
            mount: found.stx_mnt_id,
            ino: found.stx_ino,
        })
    }

    fn mount_in(self, table: &[Mounted]) -> Option<&Mounted> {
        table
            .iter()
            .find(|mount| u64::from(mount.ids.0) == self.mount)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binds_and_inner_mounts_occupy_names() {
        let lines = [
            "2 1 8:1 / / rw - t s rw",
            "3 2 0:7 / /data rw - t s rw",
            "4 3 0:8 / /data/jobs/scratch rw - t s rw",
            "5 2 0:7 /volume /box rw - t s rw",
            "6 2 0:9 /other /elsewhere rw - t s rw",
            "7 5 0:8 / /box/jobs rw - t s rw",
            "8 99 0:8 / /jail/jobs rw - t s rw",
        ];
        let table = lines.map(|line| Mounted::parse(line.as_bytes()).unwrap());
        let mut occupied = Occupied {
            is_complete: true,
            ..Occupied::default()
        };
        occupied.add_mounts(Device(0, 7), &table);

        for name in ["jobs", "scratch", "volume"] {
            assert!(occupied.contains(name.as_bytes()), "{name}");
        }
        for name in ["data", "box", "other", "elsewhere"] {
            assert!(!occupied.contains(name.as_bytes()), "{name}");
        }
        let parents = HashSet::from_iter(["/", "/volume", "jail"].map(Path::new));
        assert_eq!(occupied.parents_of(b"jobs"), Some(parents));
        assert_eq!(Occupied::default().parents_of(b"jobs"), None);
    }
}
