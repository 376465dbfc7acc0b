//! Lists a service's directory, and makes it equal to an earlier list. All this happens with the
//! rights of the service's user.
//!
//! Invariants:
//! - A restore changes no file of the service before it has all contents.
//! - A file keeps its inode if that still has its name. SQLite and `tail -F` compare the two.
//! - A restore can be repeated from any state that an interrupted one has left.
//! - A restore removes nothing from another mount.

use crate::programs::shell::errors::failed;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, User, setfsgid, setfsuid};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, OsStr};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The subdirectory in which a restore gathers the contents of files.
const STAGING: &str = ".pulsar-restore";
/// The subdirectory that keeps the newer files which the program would not make again.
const ASIDE: &str = ".pulsar-aside";
/// The number of files that a restore names in the log.
const NAMES_MAX: usize = 20;
/// A restore compares files in pieces of this size.
const PIECE_BYTES: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Directory,
    File,
    Symlink(Vec<u8>),
    /// A further name of the file with this path.
    Link(Vec<u8>),
}

/// A file's inode, size and change time. A write changes it, unless it goes through a mapping, or a
/// crash follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp(u64, pub u64, (i64, i64));

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub kind: Kind,
    pub stamp: Stamp,
    mode: u32,
    owner: (u32, u32),
    modified: (i64, i64),
}

/// By their paths in the directory. A directory stands before its entries.
pub(super) type Entries = BTreeMap<Vec<u8>, Entry>;

/// What has happened since a checkpoint. It decides which newer files a restore keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Since {
    /// The program has run for a while, and will repeat that work. Nothing stays.
    Run,
    /// The program has not run, so all new files are somebody else's. They move aside.
    Stop,
    /// The cluster may have lost later checkpoints, so the directory can have the only copy of
    /// finished work. New files move aside, and changed ones leave a copy there.
    Revert,
}

pub(super) struct Directory {
    pub root: PathBuf,
    user: User,
}

/// Gives the shim its own rights back.
struct AsUser;

impl Drop for AsUser {
    fn drop(&mut self) {
        setfsuid(Uid::current());
        setfsgid(Gid::current());
        // Each change of the ids has cleared this.
        let _ = nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL);
    }
}

fn stamp(found: &Metadata) -> Stamp {
    Stamp(
        found.ino(),
        found.len(),
        (found.ctime(), found.ctime_nsec()),
    )
}

fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    if found.is_symlink() || found.mode() & 0o7777 == mode {
        Ok(())
    } else {
        fs::set_permissions(path, Permissions::from_mode(mode))
    }
}

fn open_to_write(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .custom_flags(nix::libc::O_NOFOLLOW)
        .open(path)
}

/// Gives a file the contents of another one. It writes only the pieces that differ.
fn overwrite(file: &File, wanted: &File) -> io::Result<()> {
    let size = wanted.metadata()?.len();
    let mut old = vec![0; PIECE_BYTES];
    let mut new = vec![0; PIECE_BYTES];
    file.set_len(size)?;
    for offset in (0..size).step_by(PIECE_BYTES) {
        let length = (size - offset).min(PIECE_BYTES as u64) as usize;
        file.read_exact_at(&mut old[..length], offset)
            .and_then(|()| wanted.read_exact_at(&mut new[..length], offset))?;
        if old[..length] != new[..length] {
            file.write_all_at(&new[..length], offset)?;
        }
    }

    Ok(())
}

/// Removes a directory whose listed entries are gone. Sockets, pipes and devices go with it. Any
/// directory that is left in it belongs to another mount, so this fails rather than enter it.
fn remove_emptied(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            let name = entry.file_name();
            return Err(io::Error::other(format!(
                "{name:?} in it is a mount point; unmount that"
            )));
        }
        fs::remove_file(entry.path())?;
    }
    fs::remove_dir(path)
}

/// Makes a durable copy of a file. It then survives a crash during the overwrite of the original.
fn copy_durably(from: &Path, to: &Path, root: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    for path in to.ancestors().take_while(|path| path.starts_with(root)) {
        File::open(path)?.sync_all()?;
    }
    Ok(())
}

impl Directory {
    pub(super) fn new(root: &str, user: &str) -> io::Result<Directory> {
        let user = User::from_name(user)?
            .ok_or_else(|| io::Error::other(format!("this node has no user {user}")))?;
        nix::unistd::initgroups(&CString::new(&*user.name)?, user.gid)?;
        let dir = Directory {
            root: root.into(),
            user,
        };
        dir.remove_staging();
        Ok(dir)
    }

    fn remove_staging(&self) {
        let _user = self.act();
        let _ = fs::remove_dir_all(self.root.join(STAGING));
    }

    fn staged(&self, name: &[u8]) -> PathBuf {
        self.root
            .join(STAGING)
            .join(blake3::hash(name).to_hex().as_str())
    }

    fn act(&self) -> AsUser {
        setfsgid(self.user.gid);
        setfsuid(self.user.uid);
        AsUser
    }

    pub(super) fn path(&self, name: &[u8]) -> PathBuf {
        self.root.join(OsStr::from_bytes(name))
    }

    fn cannot(&self, verb: &str, name: &[u8]) -> impl FnOnce(io::Error) -> io::Error + use<> {
        failed(format!(
            "user {} cannot {verb} {:?} in its directory",
            self.user.name,
            OsStr::from_bytes(name)
        ))
    }

    pub(super) fn open(&self, name: &[u8]) -> io::Result<File> {
        let _user = self.act();
        File::options()
            .read(true)
            .custom_flags(nix::libc::O_NOFOLLOW)
            .open(self.path(name))
            .map_err(self.cannot("read", name))
    }

    /// Leaves out other mounts, sockets, pipes and devices.
    pub(super) fn list(&self) -> io::Result<Entries> {
        let _user = self.act();
        let device = fs::metadata(&self.root)?.dev();
        let mut entries = Entries::new();
        let mut todo = vec![PathBuf::new()];
        let mut first_names = BTreeMap::new();
        while let Some(dir) = todo.pop() {
            for entry in fs::read_dir(self.root.join(&dir))
                .map_err(self.cannot("list", dir.as_os_str().as_bytes()))?
            {
                let entry = entry?;
                let path = dir.join(entry.file_name());
                let found = entry.metadata()?;
                let name = path.as_os_str().as_bytes().to_vec();
                let kind = match found.file_type() {
                    _ if found.dev() != device || name == STAGING.as_bytes() => continue,
                    kind if kind.is_dir() => Kind::Directory,
                    kind if kind.is_symlink() => {
                        Kind::Symlink(fs::read_link(entry.path())?.into_os_string().into_vec())
                    }
                    kind if !kind.is_file() => continue,
                    _ if found.nlink() == 1 => Kind::File,
                    _ => match first_names
                        .entry(found.ino())
                        .or_insert_with(|| name.clone())
                    {
                        first if *first == name => Kind::File,
                        first => Kind::Link(first.clone()),
                    },
                };

                if kind == Kind::Directory {
                    todo.push(path);
                }
                let mode = found.mode() & 0o7777;
                let owner = (found.uid(), found.gid());
                let modified = (found.mtime(), found.mtime_nsec());
                entries.insert(
                    name,
                    Entry {
                        kind,
                        stamp: stamp(&found),
                        mode,
                        owner,
                        modified,
                    },
                );
            }
        }

        Ok(entries)
    }

    /// Makes all files and names durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        let entries = self.list()?;
        let names = entries
            .iter()
            .filter(|(_, entry)| matches!(entry.kind, Kind::File | Kind::Directory))
            .map(|(name, _)| &name[..]);
        for name in names.chain([&b"."[..]]) {
            self.open(name)?
                .sync_all()
                .map_err(self.cannot("flush", name))?;
        }
        Ok(())
    }

    /// Begins a return to `wanted`. `suspects` have changed without a new stamp.
    pub(super) fn prepare<'a>(
        &'a self,
        wanted: &'a Entries,
        suspects: &BTreeSet<Vec<u8>>,
    ) -> io::Result<Restore<'a>> {
        self.remove_staging();
        let present = self.list()?;
        let _user = self.act();
        let stays = |name: &Vec<u8>, entry: &Entry| match (present.get(name), &entry.kind) {
            (
                Some(Entry {
                    kind: Kind::Directory,
                    ..
                }),
                Kind::Directory,
            ) => true,
            (present, Kind::Link(first)) => present == Some(entry) && !suspects.contains(first),
            (present, _) => present == Some(entry) && !suspects.contains(name),
        };

        let missing =
            BTreeMap::from_iter(wanted.iter().filter(|(name, entry)| !stays(name, entry)));
        for (name, entry) in missing.iter().filter(|(_, entry)| entry.kind == Kind::File) {
            let create = |()| {
                File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(self.staged(name))
            };
            let file = fs::create_dir_all(self.root.join(STAGING)).and_then(create);
            file.and_then(|file| file.set_len(entry.stamp.1))
                .map_err(self.cannot("make a copy of", name))?;
        }

        Ok(Restore {
            dir: self,
            wanted,
            missing,
        })
    }

    /// Gives the entries their owners, modes and times, as far as the user may.
    fn describe(&self, wanted: &Entries) -> io::Result<()> {
        let present = self.list()?;
        let _user = self.act();
        for (name, entry) in wanted
            .iter()
            .rev()
            .filter(|(name, entry)| present.get(*name) != Some(entry))
        {
            let path = self.path(name);
            let time = TimeSpec::new(entry.modified.0, entry.modified.1);
            let _ = std::os::unix::fs::lchown(&path, Some(entry.owner.0), Some(entry.owner.1));
            let _ = utimensat(
                nix::fcntl::AT_FDCWD,
                &path,
                &TimeSpec::UTIME_OMIT,
                &time,
                UtimensatFlags::NoFollowSymlink,
            );
            set_mode(&path, entry.mode).map_err(self.cannot("set the mode of", name))?;
        }

        Ok(())
    }
}

/// A return to an earlier list.
pub(super) struct Restore<'a> {
    dir: &'a Directory,
    wanted: &'a Entries,
    /// The wanted entries that the directory lacks, or has in another state.
    missing: BTreeMap<&'a Vec<u8>, &'a Entry>,
}

impl Restore<'_> {
    fn open(&self, name: &[u8]) -> io::Result<File> {
        open_to_write(&self.dir.staged(name))
    }

    /// Takes a part of a file, if the file needs it.
    pub(super) fn fill(&self, name: &Vec<u8>, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let Some(entry) = self
            .missing
            .get(name)
            .filter(|entry| entry.kind == Kind::File)
        else {
            return Ok(());
        };

        let free_space =
            usize::try_from(entry.stamp.1.saturating_sub(offset)).unwrap_or(usize::MAX);
        let _user = self.dir.act();
        let written = self
            .open(name)
            .and_then(|file| file.write_all_at(&bytes[..bytes.len().min(free_space)], offset));
        written.map_err(self.dir.cannot("write a copy of", name))
    }

    /// Makes the directory equal to the list. Returns lines for the log about the files that this
    /// has taken back.
    pub(super) fn finish(self, since: Since) -> io::Result<Vec<String>> {
        let mut lines = match since {
            Since::Run => Vec::new(),
            Since::Stop | Since::Revert => self.move_aside(since)?,
        };
        lines.extend(self.replace()?);
        if lines.len() > NAMES_MAX {
            let rest = lines.drain(NAMES_MAX..).count();
            lines.push(format!("{rest} further files are taken back"));
        }
        self.dir.remove_staging();
        self.dir.describe(self.wanted).map(|()| lines)
    }

    fn is_new(&self, name: &Vec<u8>) -> bool {
        !self.wanted.contains_key(name) && !Path::new(OsStr::from_bytes(name)).starts_with(ASIDE)
    }

    fn move_aside(&self, since: Since) -> io::Result<Vec<String>> {
        let dir = self.dir;
        let present = dir.list()?;
        let _user = dir.act();
        let place = (1..)
            .map(|number| format!("{ASIDE}/{number}"))
            .find(|place| {
                !present.contains_key(place.as_bytes())
                    && !self.wanted.contains_key(place.as_bytes())
            });
        let place = PathBuf::from(place.unwrap_or_default());
        let mut lines = Vec::new();

        // The entries of a directory move with it.
        for name in present
            .keys()
            .filter(|name| self.is_new(name) && dir.path(name).symlink_metadata().is_ok())
        {
            let from = OsStr::from_bytes(name);
            let to = place.join(OsStr::from_bytes(name));
            let made = fs::create_dir_all(dir.root.join(to.parent().unwrap_or(&place)));
            made.and_then(|()| fs::rename(dir.path(name), dir.root.join(&to)))
                .map_err(dir.cannot("move aside", name))?;
            lines.push(format!(
                "{from:?} is newer than the checkpoint, and has moved to {to:?}"
            ));
        }

        if since == Since::Revert {
            lines.extend(self.copy_changed_files(&present, &place)?);
        }
        Ok(lines)
    }

    /// Copies the files that the restore will replace. The originals must keep their inodes.
    fn copy_changed_files(&self, present: &Entries, place: &Path) -> io::Result<Vec<String>> {
        let dir = self.dir;
        let mut lines = Vec::new();
        for (name, entry) in present {
            let is_file = matches!(entry.kind, Kind::File | Kind::Link(_));
            if !is_file || !self.missing.contains_key(name) {
                continue;
            }

            let from = OsStr::from_bytes(name);
            let to = place.join(from);
            let made = fs::create_dir_all(dir.root.join(to.parent().unwrap_or(place)));
            made.and_then(|()| copy_durably(&dir.path(name), &dir.root.join(&to), &dir.root))
                .map_err(dir.cannot("keep a copy of", name))?;
            lines.push(format!(
                "{from:?} is newer than the checkpoint, and has a copy in {to:?}"
            ));
        }
        Ok(lines)
    }

    fn replace(&self) -> io::Result<Vec<String>> {
        let dir = self.dir;
        let present = dir.list()?;
        let _user = dir.act();
        for (name, _) in self
            .missing
            .iter()
            .filter(|(_, entry)| entry.kind == Kind::File)
        {
            self.open(name)
                .and_then(|file| file.sync_data())
                .map_err(dir.cannot("flush a copy of", name))?;
        }

        for (name, entry) in present
            .iter()
            .filter(|(_, entry)| entry.kind == Kind::Directory)
        {
            // The directory may be another user's, and need no change.
            let _ = set_mode(&dir.path(name), entry.mode | 0o700);
        }

        let must_go = |name: &Vec<u8>, entry: &Entry| match self.missing.get(name) {
            // The rename replaces it in one step.
            Some(wanted) => wanted.kind != Kind::File || entry.kind == Kind::Directory,
            None => self.is_new(name),
        };
        for (name, entry) in present
            .iter()
            .rev()
            .filter(|(name, entry)| must_go(name, entry))
        {
            let path = dir.path(name);
            let removed = if entry.kind == Kind::Directory {
                remove_emptied(&path)
            } else {
                fs::remove_file(&path)
            };
            removed.map_err(dir.cannot("remove", name))?;
        }

        let line = |name: &Vec<u8>| match OsStr::from_bytes(name) {
            path if self.missing.contains_key(name) => {
                Some(format!("{path:?} returns to the checkpoint"))
            }
            path => self
                .is_new(name)
                .then(|| format!("{path:?} is newer than the checkpoint, and is deleted")),
        };
        let lines = present.keys().filter_map(line).collect();
        let (links, others): (Vec<_>, Vec<_>) = self
            .missing
            .iter()
            .partition(|(_, entry)| matches!(entry.kind, Kind::Link(_)));

        // A hard link needs the file that it names, so the links come last.
        for (name, entry) in others.into_iter().chain(links) {
            self.make(name, entry, present.get(*name))
                .map_err(dir.cannot("make", name))?;
        }

        Ok(lines)
    }

    /// Makes one entry of the checkpoint. `found` is the entry that had its name before the
    /// restore.
    fn make(&self, name: &[u8], entry: &Entry, found: Option<&Entry>) -> io::Result<()> {
        let dir = self.dir;
        let path = dir.path(name);
        match &entry.kind {
            Kind::Directory => fs::create_dir(path),
            Kind::Symlink(target) => std::os::unix::fs::symlink(OsStr::from_bytes(target), path),
            Kind::Link(first) => fs::hard_link(dir.path(first), path),
            Kind::File => {
                let is_same_file = found.is_some_and(|found| {
                    found.stamp.0 == entry.stamp.0
                        && matches!(found.kind, Kind::File | Kind::Link(_))
                });
                if is_same_file && let Ok(file) = open_to_write(&path) {
                    overwrite(&file, &File::open(dir.staged(name))?)
                } else {
                    fs::rename(dir.staged(name), path)
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_returns_to_its_list() {
        let root = tempfile::tempdir().unwrap();
        let dir = Directory {
            root: root.path().into(),
            user: User::from_uid(Uid::current()).unwrap().unwrap(),
        };
        let run = |line| {
            assert!(
                std::process::Command::new("sh")
                    .args(["-ec", line])
                    .current_dir(&root)
                    .status()
                    .unwrap()
                    .success()
            )
        };

        run("mkdir -p d/e; echo old >d/a; ln d/a b; ln -s d/a s; echo same >same; chmod 500 d/e");
        let wanted = dir.list().unwrap();
        run("echo longer >>b; rm s; mkdir -p s/t; rmdir d/e; touch d/e new");
        drop(dir.prepare(&wanted, &BTreeSet::new()).unwrap());
        assert_eq!(
            fs::read(root.path().join("b")).unwrap(),
            b"old\nlonger\n",
            "an interrupted restore changes nothing"
        );

        for _ in 0..2 {
            let restore = dir.prepare(&wanted, &BTreeSet::new()).unwrap();
            for name in &[b"b".to_vec(), b"same".to_vec()] {
                restore.fill(name, 0, b"old\nmore").unwrap();
            }
            restore.finish(Since::Run).unwrap();
        }

        run("grep -q same same; test ! -e .pulsar-restore");
        let facts = |entries: Entries| {
            Vec::from_iter(
                entries
                    .into_iter()
                    .map(|(name, e)| (name, e.kind, e.mode, e.modified)),
            )
        };
        assert_eq!(
            dir.list().unwrap()[&b"b"[..]].stamp.0,
            wanted[&b"b"[..]].stamp.0,
            "a changed file keeps its inode"
        );
        assert_eq!(facts(dir.list().unwrap()), facts(wanted));
        assert_eq!(fs::read(root.path().join("d/a")).unwrap(), b"old\n");

        let wanted = dir.list().unwrap();
        run("mkdir d/new; echo mine >d/new/results");
        let lines = dir
            .prepare(&wanted, &BTreeSet::new())
            .unwrap()
            .finish(Since::Stop)
            .unwrap();
        assert!(lines.len() == 1 && lines[0].contains("d/new"), "{lines:?}");

        dir.prepare(&wanted, &BTreeSet::new())
            .unwrap()
            .finish(Since::Run)
            .unwrap();
        run("grep -q mine .pulsar-aside/1/d/new/results; test ! -e d/new");
    }

    #[test]
    fn a_restore_enters_no_unlisted_directory() {
        let root = tempfile::tempdir().unwrap();
        let new = root.path().join("new");
        let foreign = new.join("mount/file");
        fs::create_dir_all(new.join("mount")).unwrap();
        fs::write(&foreign, "somebody else's").unwrap();
        std::os::unix::net::UnixListener::bind(new.join("socket")).unwrap();

        assert!(remove_emptied(&new).is_err());
        assert!(foreign.exists());

        fs::remove_dir_all(new.join("mount")).unwrap();
        remove_emptied(&new).unwrap();
        assert!(!new.exists());
    }
}
