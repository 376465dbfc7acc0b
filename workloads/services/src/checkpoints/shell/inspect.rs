//! Looks for what a program has that no checkpoint can bring back, and names it.

use super::inputs::Input;
use super::job::borrow_fd;
use linux::held_locks::{self, HeldLock};
use linux::look::{self, IfKnown};
use linux::procfs::{self, Stat};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::statfs::{FUSE_SUPER_MAGIC, statfs};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::fd::{AsFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// These devices are the same on all machines.
const PLAIN_DEVICES: [&str; 5] = [
    "/dev/null",
    "/dev/zero",
    "/dev/full",
    "/dev/random",
    "/dev/urandom",
];
/// The start of a library holds the id of its build.
const FINGERPRINT_BYTES: u64 = 64 << 10;
/// The cluster compares at most this many libraries of a program.
const LIBRARIES_MAX: usize = 400;

/// Tells two versions of a library apart. The text is empty for a missing file.
pub(crate) fn fingerprint(path: &str) -> String {
    let read = || {
        let file = File::options()
            .read(true)
            .custom_flags(nix::libc::O_NONBLOCK)
            .open(path)?;
        let mut hasher = blake3::Hasher::new();
        let found = file.metadata()?;
        hasher
            .update(&found.len().to_le_bytes())
            .update_reader(file.take(if found.is_file() {
                FINGERPRINT_BYTES
            } else {
                0
            }))?;
        io::Result::Ok(format!("{:.16}", hasher.finalize().to_hex()))
    };
    read().unwrap_or_default()
}

/// A lock of `flock` that the program's only process has. The cluster's locks are not the kernel's,
/// so CRIU misses them.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Lock {
    fd: RawFd,
    is_exclusive: bool,
}

impl Lock {
    /// Takes it again for a restored process.
    pub(super) fn retake(self, pid: i32) -> io::Result<()> {
        let operation = if self.is_exclusive {
            FlockOperation::NonBlockingLockExclusive
        } else {
            FlockOperation::NonBlockingLockShared
        };
        flock(borrow_fd(pid, self.fd)?, operation)
            .map_err(|_| io::Error::other("another program has one of its locks"))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The files that it has mapped outside its directory.
    pub libraries: BTreeSet<String>,
    /// The files in its directory that it can change through a mapping.
    pub mapped: BTreeSet<PathBuf>,
    pub locks: Vec<Lock>,
    pub inputs: Vec<Input>,
    /// The inputs that only this node has. Another node needs an equal file.
    pub local_inputs: BTreeSet<String>,
}

/// A program must keep its files and connections within these bounds.
pub(crate) struct Bounds<'a> {
    pub dir: Option<&'a Path>,
    /// The addresses whose connections continue.
    pub addresses: &'a [IpAddr],
}

fn refuse<T>(text: String) -> io::Result<T> {
    Err(io::Error::other(text))
}

/// All living processes of the shim, each with its name and its parent.
fn processes() -> io::Result<BTreeMap<i32, (String, i32)>> {
    let mut all = BTreeMap::new();
    for pid in procfs::processes()? {
        if let Some(stat) = Stat::of(pid)?.filter(|stat| stat.state != 'Z') {
            all.insert(pid.cast_signed(), (stat.name, stat.parent.cast_signed()));
        }
    }
    Ok(all)
}

/// Whether surely only the shim's own process lives.
pub(super) fn is_deserted() -> bool {
    processes().is_ok_and(|all| all.keys().all(|pid| *pid == 1))
}

/// Whether the program has surely begun, and all its processes wait for something.
pub(crate) fn is_idle() -> bool {
    let is_idle = |pid: u32| {
        let state = Stat::of(pid).if_known().map(|stat| stat.state);
        let line = procfs::read(pid, "cmdline").if_known();
        state == Some('S') && line.is_some_and(|line| !line.starts_with(b"pulsar-"))
    };
    processes().is_ok_and(|all| {
        all.keys()
            .all(|pid| *pid == 1 || is_idle(pid.cast_unsigned()))
    })
}

impl Bounds<'_> {
    fn has(&self, path: &Path) -> bool {
        self.dir.is_some_and(|dir| path.starts_with(dir))
    }

    /// Inspects the process `first` with its children. `criu` is the only other child of the shim.
    pub(crate) fn inspect(&self, first: i32, criu: Option<i32>) -> io::Result<Findings> {
        self.walk(first, criu, true)
    }

    /// Looks for obstacles while the program runs. This leaves out locks, because the probe would
    /// take them for a moment.
    pub(super) fn search(&self, first: i32) -> io::Result<()> {
        self.walk(first, None, false).map(drop)
    }

    fn walk(&self, first: i32, criu: Option<i32>, with_locks: bool) -> io::Result<Findings> {
        let all = processes()?;
        if let Some((name, _)) = all
            .iter()
            .find(|(pid, (_, parent))| *parent == 1 && **pid != first && Some(**pid) != criu)
            .map(|(_, own)| own)
        {
            return refuse(format!(
                "its process {name:?} has lost its parent, as daemons do"
            ));
        }

        let is_own = |pid: &i32| {
            std::iter::successors(Some(*pid), |pid| Some(all.get(pid)?.1))
                .take(all.len())
                .any(|pid| pid == first)
        };
        let own = Vec::from_iter(all.keys().copied().filter(is_own));
        let mut found = Findings::default();
        for &pid in &own {
            self.inspect_mappings(pid, &mut found)?;
            let mut seen = BTreeSet::new();
            for entry in look::list(format!("/proc/{pid}/fd"))? {
                let Ok(path) = fs::read_link(entry.path()) else {
                    continue;
                };
                let Some(Ok(fd)) = entry.file_name().to_str().map(str::parse) else {
                    continue;
                };

                let is_inside = self.has(&path);
                if !is_inside {
                    self.inspect_outside(pid, fd, &entry.path(), &path, &mut found)?;
                }
                if !with_locks || is_inside && !seen.insert(path.clone()) {
                    continue;
                }

                let held = if is_inside {
                    lock_on(&entry.path())
                } else {
                    own_lock_on(pid, fd, &entry.path())?
                };
                match held {
                    // Only its own process could take it again.
                    Some(HeldLock::Range) => {
                        return refuse(format!("it has a lock of fcntl on {path:?}"));
                    }
                    Some(_) if own.len() > 1 => {
                        return refuse(format!("it has several processes, and a lock on {path:?}"));
                    }
                    Some(held) => {
                        let is_exclusive = held == HeldLock::ExclusiveFlock;
                        found.locks.push(Lock { fd, is_exclusive });
                    }
                    None => {}
                }
            }
        }

        found.libraries = found.libraries.into_iter().take(LIBRARIES_MAX).collect();
        Ok(found)
    }

    fn inspect_mappings(&self, pid: i32, found: &mut Findings) -> io::Result<()> {
        let maps = procfs::read(pid.cast_unsigned(), "maps")?.unwrap_or_default();
        let maps = String::from_utf8_lossy(&maps);
        for line in maps.lines().filter(|line| !line.ends_with(" (deleted)")) {
            let Some(rights) = line.split(' ').nth(1) else {
                continue;
            };
            let Some(path) = line.find('/').map(|at| &line[at..]) else {
                continue;
            };

            match (self.has(path.as_ref()), rights.ends_with('s')) {
                (true, true) => {
                    found.mapped.insert(path.into());
                }
                (true, false) => {}
                (false, true) if rights.contains('w') => {
                    return refuse(format!("it has mapped {path:?} for writing, outside --dir"));
                }
                (false, _) => {
                    found.libraries.insert(path.into());
                }
            }
        }

        Ok(())
    }

    fn inspect_outside(
        &self,
        pid: i32,
        fd: RawFd,
        link: &Path,
        path: &Path,
        found: &mut Findings,
    ) -> io::Result<()> {
        let Ok(file) = fs::metadata(link) else {
            return Ok(());
        };
        let Ok(opened) = fs::symlink_metadata(link) else {
            return Ok(());
        };

        let kind = file.file_type();
        if (kind.is_char_device() || kind.is_block_device())
            && !PLAIN_DEVICES.iter().any(|plain| path == *plain)
        {
            return refuse(format!("it has opened the device {path:?}"));
        }

        // The link has the rights with which the file is open. CRIU keeps the contents of a file
        // without a name.
        if kind.is_file() && file.nlink() > 0 && opened.mode() & 0o200 != 0 && path.is_absolute() {
            return refuse(format!("it has opened {path:?} for writing, outside --dir"));
        }

        if kind.is_file()
            && file.nlink() > 0
            && statfs(link).is_ok_and(|fs| fs.filesystem_type() == FUSE_SUPER_MAGIC)
        {
            found.inputs.push(Input {
                path: path.into(),
                inode: file.ino(),
                size: file.len(),
            });
        } else if kind.is_file()
            && file.nlink() > 0
            && file.blocks() > 0
            && found.local_inputs.len() < LIBRARIES_MAX
        {
            // The files in /proc and /sys have no blocks.
            found.local_inputs.extend(path.to_str().map(str::to_owned));
        }

        let socket = kind
            .is_socket()
            .then(|| borrow_fd(pid, fd).ok())
            .flatten()
            .map(socket2::Socket::from);
        let ends = socket.filter(|socket| {
            socket
                .r#type()
                .is_ok_and(|kind| kind == socket2::Type::STREAM)
        });

        match ends.and_then(|socket| {
            Some((
                socket.local_addr().ok()?.as_socket()?,
                socket.peer_addr().ok()?.as_socket()?,
            ))
        }) {
            Some((own, peer)) if !self.addresses.contains(&own.ip().to_canonical()) => {
                let hint = if self.addresses.is_empty() {
                    "which needs --hold"
                } else {
                    "which does not use its --ip"
                };
                refuse(format!("it has a connection with {peer}, {hint}"))
            }
            _ => Ok(()),
        }
    }
}

/// The lock that a descriptor has on a file of the cluster. Outside the program's directory, other
/// programs may have locks too, and a probe would disturb them.
fn own_lock_on(pid: i32, fd: RawFd, link: &Path) -> io::Result<Option<HeldLock>> {
    let is_file = fs::metadata(link).is_ok_and(|file| file.is_file());
    if !is_file || statfs(link)?.filesystem_type() != FUSE_SUPER_MAGIC {
        return Ok(None);
    }
    held_locks::of(borrow_fd(pid, fd)?.as_fd())
}

/// Any program's lock on a file.
fn lock_on(link: &Path) -> Option<HeldLock> {
    let open = || {
        fs::metadata(link)
            .ok()
            .filter(|file| file.is_file() || file.is_dir())
            .and_then(|_| File::open(link).ok())
    };
    let whole = rustix::process::Flock::from(rustix::process::FlockType::WriteLock);
    if let Ok(Some(_)) = rustix::process::fcntl_getlk(open()?, &whole) {
        return Some(HeldLock::Range);
    }

    let is_refused = |mode| {
        open().is_some_and(|file| {
            matches!(Flock::lock(file, mode), Err((_, nix::Error::EWOULDBLOCK)))
        })
    };
    if !is_refused(FlockArg::LockExclusiveNonblock) {
        None
    } else if is_refused(FlockArg::LockSharedNonblock) {
        Some(HeldLock::ExclusiveFlock)
    } else {
        Some(HeldLock::SharedFlock)
    }
}
