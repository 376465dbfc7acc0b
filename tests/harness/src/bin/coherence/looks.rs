//! The ways to look at a change, each with the descriptors, mappings and directories that a node
//! may hold from before.
//!
//! A look is one system call that a cache may answer, with the calls that prepare it. It describes
//! its result in words that are the same on all nodes.

use crate::changes::{AT, PAGE, SIZE};
use harness::sys::{self, Directory, Mapping};
use nix::libc;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub(crate) const LOOKS: [&str; 52] = [
    "read:held",
    "read:held-direct",
    "read:held-mapped",
    "read:opened",
    "read:opened-direct",
    "read:opened-mapped",
    "read-end:held",
    "read-end:held-direct",
    "read-end:held-mapped",
    "read-end:opened",
    "read-end:opened-direct",
    "read-end:opened-mapped",
    "read-all:held",
    "read-all:held-direct",
    "read-all:opened",
    "read-all:opened-direct",
    "sendfile:held",
    "sendfile:held-direct",
    "sendfile:held-stat",
    "sendfile:held-read",
    "sendfile:opened",
    "sendfile:opened-direct",
    "splice:held",
    "splice:held-stat",
    "splice:opened",
    "stat:held",
    "stat:path",
    "stat:other-name",
    "stat:parent",
    "seek-end:held",
    "seek-hole:held",
    "seek-hole:opened",
    "list:held",
    "list:opened",
    "access:path",
    "access:user",
    "open:user",
    "getxattr:held",
    "getxattr:path",
    "listxattr:held",
    "listxattr:path",
    "getacl:held",
    "getacl:path",
    "getacl-default:path",
    "inherit:made",
    "readlink:path",
    "lookup:absent",
    "lookup:present",
    "lookup:directory",
    "lookup:user",
    "mapped-before:load",
    "mapped-before:stat",
];

/// These looks fill a node's caches with everything that a change on another node could make stale:
/// attributes, pages, mapped pages, the list of names, extended attributes and access lists. The
/// last ones are for existing and missing names, which are cached for the shortest time.
pub(crate) const FILLING: [&str; 11] = [
    "stat:held",
    "read-all:held",
    "mapped-before:load",
    "list:held",
    "getxattr:held",
    "getacl:path",
    "stat:parent",
    "access:user",
    "stat:other-name",
    "lookup:directory",
    "lookup:absent",
];

/// The kernel answers some looks from cached pages without asking the file system, so they promise
/// nothing: a load from a present page runs no code of the kernel, and `fuse_splice_read` skips the
/// attributes. Returns the variant that asks first for those, and the look itself for all others.
pub(crate) fn truth(look: &str) -> &str {
    match look {
        "mapped-before:load" => "mapped-before:stat",
        "sendfile:held" => "sendfile:held-stat",
        "splice:held" => "splice:held-stat",
        other => other,
    }
}

pub(crate) fn is_promised(look: &str) -> bool {
    truth(look) == look
}

/// Whether a look leaves the results of other looks unchanged.
pub(crate) fn is_quiet(look: &str) -> bool {
    look != "inherit:made"
}

/// A user with only the rights that modes and access lists grant.
const USER: u32 = 1000;

/// The offset of looks at the end. It is before the end, so that they also notice a shorter file.
const END: u64 = SIZE - 1000;
const BEYOND: usize = 40_000;
const ALL: usize = 2 * BEYOND;

/// The result of a look in words. It is compared, and shown if it is stale.
pub(crate) type Observation = String;

fn say<T>(result: io::Result<T>, found: impl Fn(T) -> Observation) -> Observation {
    result.map_or_else(
        |e| format!("error {}", e.raw_os_error().unwrap_or(-1)),
        found,
    )
}

fn bytes(b: Vec<u8>) -> Observation {
    format!(
        "{} bytes, {} zeros, {:016x}",
        b.len(),
        oracle::op::zeros(&b),
        oracle::op::hash(&b)
    )
}

fn read(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0; len];
    let n = file.read_at(&mut buffer, offset)?;
    buffer.truncate(n);
    Ok(buffer)
}

/// Reads the bytes from `offset` to the end through a new mapping.
fn read_mapped(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let size = file.metadata()?.len();
    let end = size.min(offset + len as u64);
    if end <= offset {
        return Ok(Vec::new());
    }
    Mapping::new(file, end as usize, false)?.load(offset as usize, (end - offset) as usize)
}

fn stat(m: fs::Metadata) -> Observation {
    let mtime = (m.mtime(), m.mtime_nsec());
    let ctime = (m.ctime(), m.ctime_nsec());
    let mode = m.mode();
    let nlink = m.nlink();
    let size = m.size();

    format!(
        "ino {} mode {mode:o} nlink {nlink} {}:{} size {size} mtime {mtime:?} ctime {ctime:?}",
        m.ino(),
        m.uid(),
        m.gid()
    )
}

fn names(result: io::Result<Vec<Vec<u8>>>) -> Observation {
    say(result, |mut names| {
        names.sort();
        names
            .iter()
            .map(|n| String::from_utf8_lossy(n).into_owned())
            .collect::<Vec<_>>()
            .join(" ")
    })
}

/// Returns what a new file inherits from the directory.
fn inherit(dir: &Path) -> io::Result<Observation> {
    let made = dir.join("made");
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o666)
        .open(&made)?;
    let mode = file.metadata()?.permissions().mode();
    let list = say(sys::get_xattr_of(&file, "system.posix_acl_access"), bytes);
    fs::remove_file(made)?;
    Ok(format!("mode {mode:o}, list {list}"))
}

/// A node's view of a directory, with everything that it holds open there. The first look that
/// needs a descriptor opens it, so it is open before a change.
pub(crate) struct View {
    dir: PathBuf,
    plain: Option<File>,
    direct: Option<File>,
    directory: Option<Directory>,
    mapping: Option<Mapping>,
}

fn once<T>(held: &mut Option<T>, open: impl FnOnce() -> io::Result<T>) -> io::Result<&mut T> {
    if held.is_none() {
        *held = Some(open()?);
    }
    Ok(held.as_mut().expect("it was opened just now"))
}

impl View {
    pub(crate) fn new(dir: PathBuf) -> View {
        View {
            dir,
            plain: None,
            direct: None,
            directory: None,
            mapping: None,
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Closes everything that the node holds open.
    pub(crate) fn close(&mut self) {
        *self = View::new(std::mem::take(&mut self.dir));
    }

    fn plain(&mut self) -> io::Result<&File> {
        once(&mut self.plain, || File::open(self.dir.join("f"))).map(|f| &*f)
    }

    fn direct(&mut self) -> io::Result<&File> {
        once(&mut self.direct, || {
            sys::open(&self.dir.join("f"), false, libc::O_DIRECT)
        })
        .map(|f| &*f)
    }

    fn directory(&mut self) -> io::Result<&mut Directory> {
        once(&mut self.directory, || Directory::open(&self.dir))
    }

    fn mapping(&mut self) -> io::Result<&Mapping> {
        self.plain()?;
        let plain = &self.plain;
        once(&mut self.mapping, || {
            let file = plain.as_ref().ok_or(io::ErrorKind::NotFound)?;
            Mapping::new(file, SIZE as usize, false)
        })
        .map(|m| &*m)
    }

    pub(crate) fn look(&mut self, what: &str) -> Observation {
        let f = self.dir.join("f");
        let opened = |flags| sys::open(&f, false, flags);
        let metadata = |name: &str| fs::symlink_metadata(self.dir.join(name));
        match what {
            "read:held" => say(self.plain().and_then(|f| read(f, AT, PAGE)), bytes),
            "read:held-direct" => say(self.direct().and_then(|f| read(f, AT, PAGE)), bytes),
            "read:held-mapped" => say(self.plain().and_then(|f| read_mapped(f, AT, PAGE)), bytes),
            "read:opened" => say(opened(0).and_then(|f| read(&f, AT, PAGE)), bytes),
            "read:opened-direct" => say(
                opened(libc::O_DIRECT).and_then(|f| read(&f, AT, PAGE)),
                bytes,
            ),
            "read:opened-mapped" => say(opened(0).and_then(|f| read_mapped(&f, AT, PAGE)), bytes),
            "read-end:held" => say(self.plain().and_then(|f| read(f, END, BEYOND)), bytes),
            "read-end:held-direct" => say(self.direct().and_then(|f| read(f, END, BEYOND)), bytes),
            "read-end:held-mapped" => say(
                self.plain().and_then(|f| read_mapped(f, END, BEYOND)),
                bytes,
            ),
            "read-end:opened" => say(opened(0).and_then(|f| read(&f, END, BEYOND)), bytes),
            "read-end:opened-direct" => say(
                opened(libc::O_DIRECT).and_then(|f| read(&f, END, BEYOND)),
                bytes,
            ),
            "read-end:opened-mapped" => {
                say(opened(0).and_then(|f| read_mapped(&f, END, BEYOND)), bytes)
            }
            "read-all:held" => say(self.plain().and_then(|f| read(f, 0, ALL)), bytes),
            "read-all:held-direct" => say(self.direct().and_then(|f| read(f, 0, ALL)), bytes),
            "read-all:opened" => say(fs::read(&f), bytes),
            "read-all:opened-direct" => {
                say(opened(libc::O_DIRECT).and_then(|f| read(&f, 0, ALL)), bytes)
            }
            "sendfile:held" => say(self.plain().and_then(|f| sys::send_file(f, 0, ALL)), bytes),
            "sendfile:held-direct" => {
                say(self.direct().and_then(|f| sys::send_file(f, 0, ALL)), bytes)
            }
            "sendfile:held-stat" => say(
                self.plain()
                    .and_then(|f| f.metadata().and_then(|_| sys::send_file(f, 0, ALL))),
                bytes,
            ),
            "sendfile:held-read" => say(
                self.plain()
                    .and_then(|f| read(f, 0, 1).and_then(|_| sys::send_file(f, 0, ALL))),
                bytes,
            ),
            "sendfile:opened" => say(opened(0).and_then(|f| sys::send_file(&f, 0, ALL)), bytes),
            "sendfile:opened-direct" => say(
                opened(libc::O_DIRECT).and_then(|f| sys::send_file(&f, 0, ALL)),
                bytes,
            ),
            "splice:held" => say(self.plain().and_then(|f| sys::splice(f, 0, ALL)), bytes),
            "splice:held-stat" => say(
                self.plain()
                    .and_then(|f| f.metadata().and_then(|_| sys::splice(f, 0, ALL))),
                bytes,
            ),
            "splice:opened" => say(opened(0).and_then(|f| sys::splice(&f, 0, ALL)), bytes),
            "stat:held" => say(self.plain().and_then(File::metadata), stat),
            "stat:path" => say(metadata("f"), stat),
            "stat:other-name" => say(metadata("f2"), stat),
            "stat:parent" => say(metadata("."), stat),
            "seek-end:held" => say(
                self.plain().and_then(|f| sys::seek(f, 0, libc::SEEK_END)),
                |n| n.to_string(),
            ),
            "seek-hole:held" => say(
                self.plain().and_then(|f| sys::seek(f, 0, libc::SEEK_HOLE)),
                |n| n.to_string(),
            ),
            "seek-hole:opened" => say(
                opened(0).and_then(|f| sys::seek(&f, 0, libc::SEEK_HOLE)),
                |n| n.to_string(),
            ),
            "list:held" => names(self.directory().and_then(Directory::names)),
            "list:opened" => names(Directory::open(&self.dir).and_then(|mut d| d.names())),
            // Root can read and write everything, but can execute only files that at least one user
            // can execute.
            "access:path" => say(sys::access(&f, libc::X_OK), |()| "allowed".into()),
            // Starts at the directory, so the path to the mount does not matter.
            "access:user" => self.as_user(|d| d.access("f", libc::X_OK)),
            "open:user" => self.as_user(|d| d.open_file("f", libc::O_RDWR).map(drop)),
            "lookup:user" => self.as_user(|d| d.access("absent", libc::R_OK)),
            "getxattr:held" => say(
                self.plain().and_then(|f| sys::get_xattr_of(f, "user.x")),
                bytes,
            ),
            "getxattr:path" => say(sys::get_xattr(&f, "user.x"), bytes),
            "listxattr:held" => say(self.plain().and_then(sys::list_xattr_of), |l| l.join(" ")),
            "listxattr:path" => say(sys::list_xattr(&f), |l| l.join(" ")),
            "getacl:held" => say(
                self.plain()
                    .and_then(|f| sys::get_xattr_of(f, "system.posix_acl_access")),
                bytes,
            ),
            "getacl:path" => say(sys::get_xattr(&f, "system.posix_acl_access"), bytes),
            "getacl-default:path" => {
                say(sys::get_xattr(&self.dir, "system.posix_acl_default"), bytes)
            }
            "inherit:made" => say(inherit(&self.dir), |found| found),
            "readlink:path" => say(fs::read_link(self.dir.join("absent")), |t| {
                t.display().to_string()
            }),
            "lookup:absent" => say(metadata("absent"), |m| m.ino().to_string()),
            "lookup:present" => say(metadata("f"), |m| m.ino().to_string()),
            "lookup:directory" => say(metadata("d"), |m| m.ino().to_string()),
            "mapped-before:load" => say(
                self.mapping().and_then(|m| m.load(AT as usize, PAGE)),
                bytes,
            ),
            "mapped-before:stat" => {
                let asked = self.plain().and_then(File::metadata);
                say(
                    asked.and_then(|_| self.mapping()?.load(AT as usize, PAGE)),
                    bytes,
                )
            }
            other => unreachable!("{other} is not a look"),
        }
    }

    fn as_user(&mut self, what: impl FnOnce(&Directory) -> io::Result<()>) -> Observation {
        say(
            self.directory()
                .and_then(|d| sys::as_user(USER, || what(d))),
            |()| "allowed".into(),
        )
    }
}
