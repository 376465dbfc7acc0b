//! `pulsar salvage`: copies the files out of the disks of a stopped or lost cluster. It needs no
//! daemon, no keys and no majority, and it continues past damage.
//!
//! First it copies everything reachable from the root. Then it looks for inodes that a damaged
//! directory has made unreachable. These inodes still record their parent directories, and usually
//! their names.
//!
//! Invariants:
//! - It writes only below a directory that it has created, and never to the disks.
//! - It reports success only if it has no doubt, and the copies are durable. People erase the old
//!   disks after that.

use super::{Disks, Source, age, failed, open, run};
use bytes::Bytes;
use cluster::config::FsInfo;
use cluster::numbering::Numbering;
use cluster::{BLOCK_SIZE, BlockNo, FsId};
use failure::{Context, Outcome};
use fs::ops::Detail;
use fs::ops::data::Seek;
use fs::upkeep::frozen::Frozen;
use fs::{Attributes, DirEntry, FileKind, FileSystem, FsError, Ino, Time};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::statfs::{FUSE_SUPER_MAGIC, fstatfs};
use nix::sys::time::TimeSpec;
use reports::names::{show_name, show_path};
use reports::size::human;
use rustix::fs::XattrFlags;
use sld::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// `pulsar salvage`.
#[derive(Clone, Debug, clap::Args)]
pub struct What {
    /// Disks (devices or files) of the cluster, with the SSDs of their fronts; one good copy of the
    /// data is enough
    #[arg(required = true)]
    pub disks: Vec<PathBuf>,
    /// Directory for the copies, on another file system with enough space. Each file system gets a
    /// directory in it
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Copy only this file system [default: all]
    #[arg(long, value_name = "NAME")]
    pub fs: Option<String>,
    /// Copy the files as this snapshot has them [default: their last state]
    #[arg(long, value_name = "NAME")]
    pub snapshot: Option<String>,
}

/// A progress callback. Receives the completed and the total number of blocks.
pub type Tell = dyn Fn(u64, u64) + Send + Sync;

/// Bytes that are copied at a time.
const PIECE: u32 = 1 << 20;
/// The search for the rest of a file ends after this many bytes of which nothing is known. They may
/// be a hole.
const UNKNOWN_MAX: u64 = 1 << 40;
/// Names that are listed at a time.
const BATCH: usize = 1000;
/// Tags that are read at a time.
const TAGS: u32 = 8192;
/// The beginning of the year 10000, in seconds since 1970.
const YEAR_10000: u64 = 253_402_300_800;
/// Files whose directories are gone.
const LOST: &str = "lost+found";

/// Copies the files. Returns whether everything could be copied.
pub fn salvage(what: &What, tell: &Tell) -> Outcome<bool> {
    run(
        salvage_all(what, tell),
        "cancelled; the copies are incomplete",
    )
}

async fn salvage_all(what: &What, tell: &Tell) -> Outcome<bool> {
    let mut disks = open(&what.disks).await?;
    let given = disks.given.keys().copied().collect();
    disks.config.revive_for_salvage(&given);
    let disks = Arc::new(disks);
    for line in &age::describe(&disks.config, &disks.given) {
        say!("{line}");
    }

    let wanted = |(_, info): &(&FsId, &FsInfo)| {
        info.formatted && what.fs.as_ref().is_none_or(|name| *name == info.name)
    };
    let mut systems = Vec::from_iter(
        disks
            .config
            .filesystems
            .iter()
            .filter(wanted)
            .map(|(id, info)| (*id, info)),
    );

    if systems.is_empty() {
        return Err(disks.lack(match &what.fs {
            Some(name) => format!("there is no file system {name} on these disks"),
            None => "there is no file system on these disks".into(),
        }));
    }

    let snapshot_in = |id| {
        what.snapshot
            .as_ref()
            .and_then(|name| disks.config.snapshots_of(id).named(name))
    };
    if let Some(name) = &what.snapshot {
        let known = list_snapshots(&disks, &systems);
        systems.retain(|(id, _)| snapshot_in(*id).is_some());
        if systems.is_empty() {
            return Err(disks.lack(format!(
                "there is no snapshot {name} on these disks; they have {known}"
            )));
        }
    }

    std::fs::create_dir_all(&what.to).context(|| format!("cannot create {}", what.to.display()))?;
    let mut complete = true;
    for (id, info) in systems {
        let top = what.to.join(&info.name);
        match std::fs::create_dir(&top) {
            Err(e) if exists(&e) => {
                return Err(failed(format!(
                    "{} exists; remove it, or name another directory with --to",
                    top.display()
                )));
            }
            made => made.context(|| format!("cannot create {}", top.display()))?,
        }

        let stored = Arc::new(Source {
            uses_outdated: true,
            ..Source::new(&disks, info)
        });
        let paths = snapshot_in(id).map(|snapshot| snapshot.scope.paths());
        let paths = paths.unwrap_or_default();
        if !paths.is_empty() {
            say!(
                "{}: this snapshot covers only {}",
                info.name,
                paths.join(", ")
            );
        }
        let source = match snapshot_in(id) {
            Some(snapshot) => {
                let all = disks.config.snapshots_of(id).clone();
                Frozen::as_of(Arc::new(Frozen::with_snapshots(stored, all)), snapshot)
            }
            None => Frozen::new(stored),
        };
        complete &= salvage_one(&disks, (id, info), source, paths.is_empty(), top, tell).await?;
    }

    Ok(complete)
}

/// The names of the snapshots of some file systems, for a message.
fn list_snapshots(disks: &Disks, systems: &[(FsId, &FsInfo)]) -> String {
    let names = systems.iter().flat_map(|(id, info)| {
        let shown = disks.config.snapshots_of(*id).shown();
        shown.map(move |snapshot| format!("{} (of {})", snapshot.title.name, info.name))
    });
    Some(Vec::from_iter(names).join(", "))
        .filter(|list| !list.is_empty())
        .unwrap_or_else(|| "none".into())
}

async fn salvage_one(
    disks: &Disks,
    (id, info): (FsId, &FsInfo),
    source: Frozen,
    is_whole: bool,
    top: PathBuf,
    tell: &Tell,
) -> Outcome<bool> {
    let name = &info.name;
    let missing = disks.missing(info);
    if !missing.is_empty() {
        let nodes = missing.iter().cloned().collect::<Vec<_>>().join(", ");
        say!(
            "{name}: some data has no current copy on these disks; older copies are used if there \
             are any. {nodes} had current ones"
        );
    }

    let doubts = disks.doubts(info);
    for doubt in &doubts {
        say!("{doubt}");
    }

    // A flush reports only the errors that occur after its descriptor was opened.
    let target = File::open(&top).context(|| format!("cannot open {}", top.display()))?;
    let fs = FileSystem::open_damaged(Arc::new(source), Arc::new(Time::default)).await;
    let mut work = Salvage {
        numbering: disks.config.numbering_of(id),
        fs,
        name: name.clone(),
        top,
        is_root: nix::unistd::geteuid().is_root(),
        flushes_each: fstatfs(&target)
            .is_ok_and(|target| target.filesystem_type() == FUSE_SUPER_MAGIC),
        newest: Time::default(),
        places: BTreeMap::new(),
        directories: Vec::new(),
        linked: BTreeMap::new(),
        copied: BTreeSet::new(),
        damaged: BTreeSet::new(),
        lost: None,
        files: 0,
        bytes: 0,
        problems: u64::from(!missing.is_empty()) + doubts.len() as u64,
        done: 0,
        total: 0,
        tell,
    };

    let inodes = work.survey().await;
    if !disks.config.snapshots_of(id).all.is_empty() {
        work.count_blocks(&inodes).await;
    }

    let root = work.fs.root();
    let attributes = work.fs.attributes(root).await.ok();
    work.enter(root, work.top.clone(), attributes);
    work.copy_below(root).await?;
    // A scoped snapshot can keep inodes that lie outside its directories. Only after damage may an
    // unreached one belong inside.
    if is_whole || work.problems > 0 {
        work.copy_unreached(inodes).await?;
    }

    let directories = work.directories.len();
    work.finish_directories().await?;
    nix::unistd::syncfs(&target).context(|| {
        format!(
            "cannot flush {}; the copies are incomplete",
            work.top.display()
        )
    })?;
    say!(
        "{name}: {} files and {directories} directories copied to {}, {}",
        work.files,
        work.top.display(),
        human(work.bytes)
    );
    if let Some(time) = show_time(work.newest) {
        say!("{name}: the newest change in these files was made at {time}");
    }

    if work.problems > 0 {
        say!("{name}: {} problems, as listed above", work.problems);
    }
    Ok(work.problems == 0)
}

/// A time as a date. Returns `None` outside the years 1970 to 9999.
fn show_time(time: Time) -> Option<String> {
    let seconds = u64::try_from(time.seconds)
        .ok()
        .filter(|seconds| (1..YEAR_10000).contains(seconds))?;
    Some(humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string())
}

struct Salvage<'a> {
    fs: FileSystem,
    numbering: Numbering,
    name: String,
    top: PathBuf,
    is_root: bool,
    /// Whether each copy needs its own flush. The kernel passes `syncfs` to few FUSE file systems.
    flushes_each: bool,
    /// The time of the last change among the copied inodes.
    newest: Time,
    /// Where each directory was copied to.
    places: BTreeMap<Ino, PathBuf>,
    /// The copied directories, whose owners and times are set last.
    directories: Vec<(PathBuf, Option<Attributes>)>,
    /// The first copy of each file with several names.
    linked: BTreeMap<Ino, PathBuf>,
    copied: BTreeSet<Ino>,
    /// Directories with unreadable entries.
    damaged: BTreeSet<Ino>,
    lost: Option<PathBuf>,
    files: u64,
    bytes: u64,
    problems: u64,
    done: u64,
    total: u64,
    tell: &'a Tell,
}

fn exists(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AlreadyExists
}

/// Whether an error on the target is fatal. All other errors affect only one file.
fn is_fatal(error: &io::Error) -> bool {
    use nix::libc::{EDQUOT, EIO, ENOSPC, EROFS};
    matches!(error.raw_os_error(), Some(EDQUOT | EIO | ENOSPC | EROFS))
}

impl Salvage<'_> {
    fn problem(&mut self, path: &Path, what: &str) {
        self.problems += 1;
        let path = path.strip_prefix(&self.top).unwrap_or(path);
        say!(
            "{}: {}: {what}",
            self.name,
            show_path(path.as_os_str().as_bytes())
        );
    }

    /// Counts the blocks to copy, and finds all inodes.
    async fn survey(&mut self) -> BTreeSet<Ino> {
        let mut inodes = BTreeSet::new();
        let disk = self.fs.shared_disk();
        for (mirror, blocks) in disk.mirrors() {
            let mut index = 0;
            while index < blocks {
                let first = BlockNo::new(mirror, index);
                let count = TAGS.min(blocks - index);
                // One damaged tag must not hide the others.
                let tags = match disk.tags(first, count).await {
                    Ok(tags) => tags,
                    Err(_) => {
                        let mut tags = Vec::new();
                        for i in index..index + count {
                            let one = disk
                                .tags(BlockNo::new(mirror, i), 1)
                                .await
                                .ok()
                                .and_then(|mut tags| tags.pop());
                            tags.push(one.unwrap_or_default());
                        }
                        tags
                    }
                };

                for (tag, i) in tags.iter().zip(index..) {
                    self.total += u64::from(tag.kind == Kind::Data);
                    // A snapshot may still see a removed inode.
                    if matches!(tag.kind, Kind::Inode | Kind::Removed) {
                        inodes.insert(Ino(BlockNo::new(mirror, i).pack()));
                    }
                }

                index = disk
                    .skip_empty(BlockNo::new(mirror, index + count))
                    .await
                    .index;
            }
        }

        inodes
    }

    /// Counts the blocks to copy again, because tags do not tell which state of the file system has
    /// a block.
    async fn count_blocks(&mut self, inodes: &BTreeSet<Ino>) {
        self.total = 0;
        for ino in inodes {
            let file = self
                .fs
                .attributes(*ino)
                .await
                .ok()
                .filter(|found| found.kind == FileKind::File);
            self.total += file.map_or(0, |file| (file.blocks512 * 512).div_ceil(BLOCK_SIZE as u64));
        }
    }

    /// Records a directory that was made for an inode.
    fn enter(&mut self, ino: Ino, path: PathBuf, attributes: Option<Attributes>) {
        self.copied.insert(ino);
        self.places.insert(ino, path.clone());
        self.directories.push((path, attributes));
    }

    /// Copies everything below a directory that was entered.
    async fn copy_below(&mut self, top: Ino) -> Outcome<()> {
        let mut pending = vec![top];
        while let Some(dir) = pending.pop() {
            let Some(path) = self.places.get(&dir).cloned() else {
                continue;
            };

            let mut cookie = 2;
            loop {
                let mut entries: Vec<DirEntry> = Vec::new();
                let mut sink = |entry| {
                    entries.push(entry);
                    entries.len() < BATCH
                };
                let listed = self
                    .fs
                    .read_directory_unnoticed(dir, cookie, &mut sink, Detail::Names)
                    .await;
                let count = entries.len();

                for entry in entries {
                    cookie = entry.next_cookie;
                    let to = path.join(OsStr::from_bytes(&entry.name));
                    if fs::store::directory::check_name(&entry.name).is_err()
                        || matches!(&entry.name[..], b"." | b"..")
                    {
                        self.problem(&path, "a name in this directory is damaged");
                        continue;
                    }

                    match self.fs.attributes(entry.ino).await {
                        Ok(attributes) if attributes.generation != entry.generation => {
                            self.problem(
                                &to,
                                "lost: another file has taken the place of its inode",
                            );
                        }
                        Ok(attributes) => {
                            if self.copy(&attributes, &to).await? {
                                pending.push(entry.ino);
                            }
                        }
                        Err(FsError::Stale) => self.problem(&to, "lost: its inode is gone"),
                        Err(error) => self.problem(&to, &format!("lost: {error}")),
                    }
                }

                if let Err(error) = listed {
                    self.damaged.insert(dir);
                    self.problem(
                        &path,
                        &format!("the directory is damaged; names may be missing ({error})"),
                    );
                    break;
                }

                if count < BATCH {
                    break;
                }
            }
        }

        Ok(())
    }

    /// Copies unreachable inodes into their recorded parent directories.
    async fn copy_unreached(&mut self, inodes: BTreeSet<Ino>) -> Outcome<()> {
        let mut waiting = Vec::new();
        for ino in inodes {
            let first = self.linked.get(&ino).cloned();
            if first.is_none() && self.copied.contains(&ino) {
                continue;
            }
            let Ok(names) = self.fs.remembered_names(ino).await else {
                continue;
            };
            match first {
                Some(first) => self.link_again(&first, &names)?,
                None if names.is_empty() || self.fs.is_quota_file(ino).await => {}
                None => waiting.push((ino, names)),
            }
        }

        // Recovering a directory also recovers the directories inside it.
        let mut last_round = false;
        while !waiting.is_empty() {
            let before = waiting.len();
            let unreached: BTreeSet<Ino> = waiting.iter().map(|(ino, _)| *ino).collect();
            let mut later = Vec::new();
            for (ino, names) in waiting {
                if self.copied.contains(&ino) {
                    continue;
                }

                let known = names
                    .iter()
                    .find_map(|(dir, name)| Some((self.places.get(dir)?.clone(), name.clone())));
                let comes_later = names
                    .iter()
                    .any(|(dir, _)| *dir != ino && unreached.contains(dir));
                let (dir, name) = match known {
                    Some(place) => place,
                    None if comes_later && !last_round => {
                        later.push((ino, names));
                        continue;
                    }
                    None => (self.lost_and_found()?, names[0].1.clone()),
                };
                self.copy_found(ino, &dir, name.as_deref()).await?;
            }

            last_round = later.len() == before;
            waiting = later;
        }

        Ok(())
    }

    /// Restores the hard links of a copied file that damaged directories have lost.
    fn link_again(&mut self, first: &Path, names: &[(Ino, Option<Bytes>)]) -> Outcome<()> {
        for (dir, name) in names {
            let Some(place) = self.places.get(dir).filter(|_| self.damaged.contains(dir)) else {
                continue;
            };
            let Some(name) = name else {
                continue;
            };
            let to = place.join(OsStr::from_bytes(name));
            self.check(
                &to,
                std::fs::hard_link(first, &to)
                    .or_else(|e| if exists(&e) { Ok(()) } else { Err(e) }),
            )?;
        }
        Ok(())
    }

    async fn copy_found(&mut self, ino: Ino, dir: &Path, name: Option<&[u8]>) -> Outcome<()> {
        let number = format!("#{}", self.numbering.number(ino.0));
        let attributes = match self.fs.attributes(ino).await {
            Ok(attributes) => attributes,
            Err(FsError::Stale) => return Ok(()),
            Err(error) => {
                self.copied.insert(ino);
                self.problem(&dir.join(number), &format!("lost: {error}"));
                return Ok(());
            }
        };

        let mut to = dir.join(OsStr::from_bytes(name.unwrap_or_default()));
        if name.is_none() || to.symlink_metadata().is_ok() {
            let mut numbered = name.unwrap_or_default().to_vec();
            numbered.extend_from_slice(number.as_bytes());
            to = dir.join(OsStr::from_bytes(&numbered));
        }

        self.problem(&to, "found without an entry in its directory, and copied");
        if self.copy(&attributes, &to).await? {
            self.copy_below(ino).await?;
        }
        Ok(())
    }

    /// The directory for inodes whose own directories are gone. The file system may have something
    /// else of that name, even a link that leads out of the copies.
    fn lost_and_found(&mut self) -> Outcome<PathBuf> {
        if let Some(path) = &self.lost {
            return Ok(path.clone());
        }

        let mut path = self.top.join(LOST);
        for number in 1.. {
            match std::fs::create_dir(&path) {
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                    path = self.top.join(format!("{LOST}#{number}"))
                }
                made => {
                    made.context(|| format!("cannot create {}", path.display()))?;
                    break;
                }
            }
        }

        self.lost = Some(path.clone());
        Ok(path)
    }

    /// Copies an inode. Returns true for a directory, whose contents must follow.
    async fn copy(&mut self, attributes: &Attributes, to: &Path) -> Outcome<bool> {
        let ino = attributes.ino;
        if let Some(first) = self.linked.get(&ino) {
            return self
                .check(to, std::fs::hard_link(first, to))
                .map(|()| false);
        }
        if !self.copied.insert(ino) {
            self.problem(to, "this directory was copied already, under another name");
            return Ok(false);
        }

        let made = match attributes.kind {
            FileKind::Directory => std::fs::create_dir(to),
            FileKind::File => self.copy_data(attributes, to).await,
            FileKind::Symlink => match self.fs.read_link(ino).await {
                Ok(target) => symlink(OsStr::from_bytes(&target), to),
                Err(error) => {
                    self.problem(to, &format!("lost: {error}"));
                    return Ok(false);
                }
            },
            _ => {
                let kind = SFlag::from_bits_truncate(attributes.mode);
                let mode = Mode::from_bits_truncate(attributes.mode & 0o600);
                mknod(to, kind & SFlag::S_IFMT, mode, attributes.rdev.into())
                    .map_err(io::Error::from)
            }
        };
        if made.is_err() {
            self.copied.remove(&ino);
            return self.check(to, made).map(|()| false);
        }

        if attributes.kind == FileKind::Directory {
            self.enter(ino, to.to_owned(), Some(*attributes));
            return Ok(true);
        }

        self.files += 1;
        if attributes.nlink > 1 {
            self.linked.insert(ino, to.to_owned());
        }
        self.dress(attributes, to).await?;
        Ok(false)
    }

    /// Handles the result of a call on the target.
    fn check(&mut self, to: &Path, result: io::Result<()>) -> Outcome<()> {
        let Err(error) = result else { return Ok(()) };
        if is_fatal(&error) {
            return Err(error)
                .context(|| format!("cannot write {}; the copies are incomplete", to.display()));
        }
        self.problem(to, &format!("not copied: {error}"));
        Ok(())
    }

    async fn copy_data(&mut self, attributes: &Attributes, to: &Path) -> io::Result<()> {
        let file = File::create_new(to)?;
        let mut lost = 0;
        let mut unknown = 0;
        let mut offset = 0;
        while offset < attributes.size && unknown < UNKNOWN_MAX {
            // Without the location of the data, reading single blocks would fail as well.
            let is_known = match self.fs.seek(attributes.ino, offset, Seek::Data).await {
                Ok(data) => {
                    offset = data;
                    true
                }
                Err(FsError::NoAddress) => break,
                Err(_) => false,
            };

            let length = PIECE.min(u32::try_from(attributes.size - offset).unwrap_or(PIECE));
            match self.fs.read_unnoticed(attributes.ino, offset, length).await {
                Ok(data) => write_sparse(&file, &data.contiguous(), offset)?,
                Err(_) if !is_known => unknown += u64::from(length),
                Err(_) => {
                    for at in (offset..offset + u64::from(length)).step_by(BLOCK_SIZE) {
                        match self
                            .fs
                            .read_unnoticed(attributes.ino, at, BLOCK_SIZE as u32)
                            .await
                        {
                            Ok(data) => write_sparse(&file, &data.contiguous(), at)?,
                            Err(_) => lost += 1,
                        }
                    }
                }
            }

            offset += u64::from(length);
            self.bytes += u64::from(length);
            self.done += u64::from(length).div_ceil(BLOCK_SIZE as u64);
            (self.tell)(self.done.min(self.total), self.total);
        }

        file.set_len(attributes.size)?;
        if unknown > 0 {
            self.problem(
                to,
                "the list of its blocks is damaged; parts of it are lost, and read as zeros",
            );
        }

        if lost > 0 {
            let lost = attributes.size.min(lost * BLOCK_SIZE as u64);
            let text = format!(
                "{} of {} are lost, and read as zeros",
                human(lost),
                human(attributes.size)
            );
            self.problem(to, &text);
        }

        Ok(())
    }

    /// Sets owner, extended attributes, permissions and times, in this order: a new owner clears
    /// some of the others, and a file may allow no changes afterwards.
    async fn dress(&mut self, attributes: &Attributes, to: &Path) -> Outcome<()> {
        self.newest = self.newest.max(attributes.ctime);
        // The final permissions may forbid opening the copy.
        let needs_flush =
            self.flushes_each && matches!(attributes.kind, FileKind::File | FileKind::Directory);
        let opened = needs_flush.then(|| File::open(to));
        if self.is_root {
            self.check(to, lchown(to, Some(attributes.uid), Some(attributes.gid)))?;
        }

        match self.fs.list_xattr(attributes.ino, true).await {
            Ok(names) => {
                for name in names.split(|b| *b == 0).filter(|name| !name.is_empty()) {
                    let fault = match self.fs.get_xattr(attributes.ino, name).await {
                        Ok(value) => {
                            match rustix::fs::lsetxattr(to, name, &value, XattrFlags::empty()) {
                                Ok(()) => continue,
                                Err(e) => format!("could not be set: {}", io::Error::from(e)),
                            }
                        }
                        Err(error) => format!("is lost: {error}"),
                    };
                    self.problem(to, &format!("the attribute {} {fault}", show_name(name)));
                }
            }
            Err(error) => self.problem(to, &format!("its extended attributes are lost: {error}")),
        }

        // Without root, all copies belong to the caller. The rights that others had to them must
        // not become the caller's.
        let mask = if self.is_root { 0o7777 } else { 0o700 };
        if attributes.kind != FileKind::Symlink {
            self.check(
                to,
                std::fs::set_permissions(to, Permissions::from_mode(attributes.mode & mask)),
            )?;
        }

        let time = |time: Time| TimeSpec::new(time.seconds, i64::from(time.nanos));
        let atime = time(attributes.atime);
        let mtime = time(attributes.mtime);
        let dated = utimensat(
            nix::fcntl::AT_FDCWD,
            to,
            &atime,
            &mtime,
            UtimensatFlags::NoFollowSymlink,
        );
        self.check(to, dated.map_err(Into::into))?;
        self.check(to, opened.map_or(Ok(()), |file| file?.sync_all()))
    }

    /// Sets owners and times of the directories, the innermost first, since copying into them
    /// changes their times.
    async fn finish_directories(&mut self) -> Outcome<()> {
        for (path, attributes) in std::mem::take(&mut self.directories).iter().rev() {
            if let Some(attributes) = attributes {
                self.dress(attributes, path).await?;
            }
        }
        Ok(())
    }
}

/// Writes data, but leaves holes where whole blocks are zero.
fn write_sparse(file: &File, data: &[u8], offset: u64) -> io::Result<()> {
    let is_zero = |block: &[u8]| block.iter().all(|byte| *byte == 0);
    let blocks: Vec<&[u8]> = data.chunks(BLOCK_SIZE).collect();
    let mut at = 0;
    for run in blocks.chunk_by(|a, b| is_zero(a) == is_zero(b)) {
        let end = at + run.iter().map(|block| block.len()).sum::<usize>();
        if !is_zero(run[0]) {
            file.write_all_at(&data[at..end], offset + at as u64)?;
        }
        at = end;
    }
    Ok(())
}
