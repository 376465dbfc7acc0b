//! Applies a stream of version 1, as the releases up to 1.0.0-rc.4 have written it. Users may have
//! stored such streams.
//!
//! The invariants are those of `tree`.

use super::tree::{
    HANDLE, Omissions, border_of, done_if, errno_of, insist, keeping_times, kind_of,
    make_directory, make_inode, names_in, open_file, open_within, punch, remove_all, wait_in_first,
    waiting_name,
};
use super::{ReceiveError, Result, STAGING, Target, cannot, facts};
use crate::transfer::record::{Decoder, Facts, NewInode, Path, Record, Subject};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags};
use rustix::io::{self, Errno};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use tokio::time::Instant;

/// This file in the staging directory tells all runs of a stream which inodes wait at the top of a
/// directory quota.
const PARKED: &str = "parked";
/// The errors that concern only one file: its type, name, size or links, or its absence after such
/// an error.
const OF_ONE_FILE: [Errno; 8] = [
    Errno::PERM,
    Errno::FBIG,
    Errno::MLINK,
    Errno::NAMETOOLONG,
    Errno::INVAL,
    Errno::ILSEQ,
    Errno::OPNOTSUPP,
    Errno::NOENT,
];

impl Target<'_> {
    /// Applies a stream of version 1 in place.
    pub(super) fn receive(
        &mut self,
        stream: &mut Decoder<impl Read>,
        subject: &Subject,
        skipped: u64,
    ) -> Result<Omissions> {
        let mut position = self
            .state
            .running
            .as_ref()
            .map_or(0, |(_, position)| *position);

        // The last step of a staged stream must not stop halfway.
        let skips = self.state.run.is_some() || !self.state.tally.lacks.is_empty();
        if self.state.running.is_none() {
            self.clear(STAGING)?;
        }

        let mut tree = Tree::new(&self.root, &self.own, STAGING).map_err(cannot("write in it"))?;
        let mut saved = self.store(subject, position)?;
        for number in skipped.. {
            let record = match stream.record() {
                Ok(Record::End) => break,
                Ok(record) => record,
                Err(error) => return self.store(subject, position).and(Err(error.into())),
            };
            if number == position {
                match tree.apply(&record) {
                    Err(why @ ReceiveError::File(..))
                        if self.may_skip
                            || ((skips || self.state.has_gaps) && !tree.would_drop(&record)) =>
                    {
                        if !std::mem::replace(&mut self.state.has_gaps, true) {
                            saved = self.store(subject, position)?;
                        }
                        tree.skip(&record, &why)?;
                    }
                    applied => applied?,
                }

                position += 1;
                if record == Record::Barrier || saved.elapsed() >= self.save_every {
                    saved = self.store(subject, position)?;
                }
            }
        }

        self.store(subject, position)?;
        Ok(tree.omissions)
    }

    fn store(&mut self, subject: &Subject, position: u64) -> Result<Instant> {
        self.state.running = Some((subject.clone(), position));
        self.save().map(|()| Instant::now())
    }
}

fn read_parked(staging: &OwnedFd) -> io::Result<BTreeSet<u64>> {
    let mut list = Vec::new();
    match open_within(
        staging,
        PARKED.as_bytes(),
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
    ) {
        Err(Errno::NOENT) => {}
        file => {
            File::from(file?)
                .read_to_end(&mut list)
                .map_err(|error| errno_of(&error))?;
        }
    }

    // A power loss can leave zeros in the list.
    Ok(String::from_utf8_lossy(&list)
        .split([' ', '\0'])
        .filter_map(|number| number.parse().ok())
        .collect())
}

fn append_parked(staging: &OwnedFd, number: u64) -> io::Result<()> {
    let flags =
        OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut list = File::from(fs::openat(staging, PARKED, flags, Mode::RUSR | Mode::WUSR)?);
    list.write_all(format!(" {number}").as_bytes())
        .map_err(|error| errno_of(&error))
}

/// The target of a stream.
pub(super) struct Tree {
    root: OwnedFd,
    staging: OwnedFd,
    /// The directory of the last record, and the file of the last write. A record that removes a
    /// name closes both.
    dir: Option<(Vec<u8>, OwnedFd)>,
    file: Option<(Path, File)>,
    /// The inodes that a directory quota has kept from the staging directory.
    parked: BTreeSet<u64>,
    /// The new names of the files that have had to give up their waiting names.
    placed: BTreeMap<u64, Path>,
    /// Whether all names have arrived.
    is_filling: bool,
    pub(super) omissions: Omissions,
}

impl Tree {
    pub(super) fn new(root: &OwnedFd, own: &OwnedFd, staging: &str) -> io::Result<Tree> {
        let staging = make_directory(own, staging)?;
        Ok(Tree {
            root: io::dup(root)?,
            parked: read_parked(&staging)?,
            staging,
            dir: None,
            file: None,
            placed: BTreeMap::new(),
            is_filling: false,
            omissions: Omissions::default(),
        })
    }

    pub(super) fn apply(&mut self, record: &Record) -> Result<()> {
        if matches!(
            record,
            Record::Write(..) | Record::Punch(..) | Record::Facts(..)
        ) && !self.is_filling
        {
            self.is_filling = true;
            // Later the removal of a waiting name would lift the flags that its inode has got.
            let failed = || cannot("empty its staging directory");
            for name in names_in(&self.staging).map_err(failed())? {
                remove_all(&self.staging, &name).map_err(failed())?;
            }
        }

        let (verb, path, result) = match record {
            Record::Barrier => return Ok(()),
            Record::Begin(..) | Record::End => {
                return Err(ReceiveError::Mismatch("the stream begins twice".into()));
            }
            Record::Remove(path) => ("remove", path, self.remove(path, None)),
            Record::Take(path, number) => ("move", path, self.remove(path, Some(*number))),
            Record::Hold(path, number) => ("link", path, self.hold(path, *number)),
            Record::Put(path, number) => ("move a file to", path, self.put(path, *number)),
            Record::Make(path, inode) => ("make", path, self.make(path, inode)),
            Record::Link(path, existing) => ("link", path, self.link(path, existing)),
            Record::Write(path, offset, bytes) => ("write", path, self.write(path, *offset, bytes)),
            Record::Punch(path, offset, len) => (
                "make a hole in",
                path,
                self.file(path).and_then(|file| punch(file, *offset, *len)),
            ),
            Record::Facts(path, facts) => ("set the attributes of", path, self.set(path, facts)),
        };

        result.map_err(|error| {
            let place = border_of(error);

            // An old name that stays would get the contents of another file.
            let is_of_file = OF_ONE_FILE.contains(&error)
                && !matches!(record, Record::Remove(_) | Record::Take(..));
            let action = format!("{verb} {path}{place}");
            if is_of_file {
                ReceiveError::File(action, error.into())
            } else {
                ReceiveError::Target(action, error.into())
            }
        })
    }

    /// Whether a skip of this record would discard a file or a tree that waits for its new name.
    pub(super) fn would_drop(&self, record: &Record) -> bool {
        let Record::Put(_, number) = record else {
            return false;
        };
        let is_last_name = |stat: fs::Stat| {
            stat.st_nlink == 1 || FileType::from_raw_mode(stat.st_mode) == FileType::Directory
        };
        (self.parked.contains(number) && !self.placed.contains_key(number))
            || fs::statat(&self.staging, number.to_string(), AtFlags::SYMLINK_NOFOLLOW)
                .is_ok_and(is_last_name)
    }

    /// Notes that the target has refused a record. A file with wrong contents is worse than none,
    /// so it loses its name.
    pub(super) fn skip(&mut self, record: &Record, why: &ReceiveError) -> Result<()> {
        self.omissions
            .skipped
            .get_or_insert_with(|| (0, why.to_string()))
            .0 += 1;

        let is_too_large = match why {
            ReceiveError::File(_, error) => error.kind() == std::io::ErrorKind::FileTooLarge,
            _ => false,
        };
        let path = match record {
            Record::Write(path, ..) | Record::Punch(path, ..) => path,
            Record::Facts(path, _) if is_too_large => path,
            _ => return Ok(()),
        };
        self.file = None;

        match self.place(path).and_then(|(dir, name)| {
            insist(&[(&dir, name)], || {
                fs::unlinkat(&dir, name, AtFlags::empty())
            })
        }) {
            // The receiver has skipped the file or its directory.
            Err(Errno::NOENT | Errno::NAMETOOLONG | Errno::INVAL | Errno::ILSEQ) => Ok(()),
            removed => removed.map_err(cannot(&format!("remove the incomplete file {path}"))),
        }
    }

    /// The directory of a path, and its last name.
    fn place<'p>(&mut self, path: &'p Path) -> io::Result<(OwnedFd, &'p [u8])> {
        let name = path
            .names()
            .last()
            .filter(|_| path.is_proper())
            .ok_or(Errno::INVAL)?;
        let above = &path.0[..path.0.len() - name.len()];
        let dir = match self.dir.take() {
            Some((known, dir)) if known == above => dir,
            _ => {
                let mut names = above
                    .split(|byte| *byte == b'/')
                    .filter(|name| !name.is_empty());
                names.try_fold(io::dup(&self.root)?, |dir, name| {
                    open_within(&dir, name, HANDLE | OFlags::DIRECTORY)
                })?
            }
        };
        self.dir = Some((above.to_vec(), io::dup(&dir)?));
        Ok((dir, name))
    }

    fn inode(&mut self, path: &Path) -> io::Result<OwnedFd> {
        if path.0.is_empty() {
            return io::dup(&self.root);
        }
        let (dir, name) = self.place(path)?;
        open_within(&dir, name, HANDLE)
    }

    fn file(&mut self, path: &Path) -> io::Result<&File> {
        if self.file.as_ref().is_none_or(|(known, _)| known != path) {
            self.file = Some((path.clone(), open_file(&self.inode(path)?)?));
        }
        self.file.as_ref().map(|(_, file)| file).ok_or(Errno::BADF)
    }

    /// The directories above a path, the highest first.
    fn above(&self, path: &Path) -> io::Result<Vec<OwnedFd>> {
        let mut dirs = vec![io::dup(&self.root)?];
        let names = Vec::from_iter(path.names());
        for (level, name) in names[..names.len().saturating_sub(1)].iter().enumerate() {
            dirs.push(open_within(&dirs[level], name, HANDLE | OFlags::DIRECTORY)?);
        }
        Ok(dirs)
    }

    /// Runs a step that gives an inode its waiting name. If a directory quota holds it back, it
    /// waits at the top of that quota.
    fn stage(
        &mut self,
        path: &Path,
        number: u64,
        step: impl Fn(&OwnedFd, &str) -> io::Result<()>,
    ) -> io::Result<()> {
        match step(&self.staging, &number.to_string()) {
            Err(Errno::XDEV) => {}
            staged => return staged,
        }

        if self.parked.insert(number) {
            append_parked(&self.staging, number)?;
        }

        wait_in_first(&self.above(path)?, |dir| step(dir, &waiting_name(number)))
    }

    /// Removes a name. With a number, its inode waits for another one.
    fn remove(&mut self, path: &Path, number: Option<u64>) -> io::Result<()> {
        let (dir, name) = match self.place(path) {
            // The receiver may have skipped a directory.
            Err(Errno::NOENT | Errno::NAMETOOLONG) => return Ok(()),
            place => place?,
        };
        self.dir = None;
        self.file = None;
        if fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).err() == Some(Errno::NAMETOOLONG) {
            return Ok(());
        }
        let Some(number) = number else {
            return remove_all(&dir, name);
        };

        done_if(
            Errno::NOENT,
            self.stage(path, number, |to, new| {
                insist(&[(&dir, name)], || fs::renameat(&dir, name, to, new))
            }),
        )
    }

    fn hold(&mut self, path: &Path, number: u64) -> io::Result<()> {
        let (dir, name) = self.place(path)?;
        let inode = open_within(&dir, name, HANDLE)?;
        let link = |to: &OwnedFd, new: &str| {
            insist(&[(&inode, b"")], || {
                fs::linkat(&dir, name, to, new, AtFlags::empty())
            })
        };
        done_if(Errno::EXIST, self.stage(path, number, link))
    }

    fn put(&mut self, path: &Path, number: u64) -> io::Result<()> {
        let (dir, name) = self.place(path)?;
        let staged = number.to_string();
        if fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
            return Ok(());
        }
        if let Some(first) = self.placed.get(&number).cloned() {
            return self.link(path, &first);
        }

        let rename = |from: &OwnedFd, old: &str| {
            insist(&[(&dir, name), (from, old.as_bytes())], || {
                fs::renameat(from, old, &dir, name)
            })
        };
        match open_within(&self.staging, staged.as_bytes(), HANDLE) {
            Ok(inode) if kind_of(&inode)? == FileType::Directory => {
                return rename(&self.staging, &staged);
            }
            Ok(inode) => {
                match insist(&[(&dir, name), (&inode, b"")], || {
                    fs::linkat(&self.staging, &staged, &dir, name, AtFlags::empty())
                }) {
                    // Only a rename takes a file into a directory quota.
                    Err(Errno::XDEV) => rename(&self.staging, &staged)?,
                    linked => return linked,
                }
            }
            Err(Errno::NOENT) => {
                let mut tries = self
                    .above(path)?
                    .into_iter()
                    .map(|top| keeping_times(&top, || rename(&top, &waiting_name(number))));
                let missing = if self.parked.contains(&number) {
                    Errno::XDEV
                } else {
                    Errno::NOENT
                };
                tries
                    .find(|tried| *tried != Err(Errno::NOENT))
                    .unwrap_or(Err(missing))?;
            }
            Err(error) => return Err(error),
        }

        self.placed.insert(number, path.clone());
        Ok(())
    }

    fn make(&mut self, path: &Path, new: &NewInode) -> io::Result<()> {
        self.place(path)
            .and_then(|(dir, name)| make_inode(&dir, name, new))
    }

    fn link(&mut self, path: &Path, existing: &Path) -> io::Result<()> {
        let inode = self.inode(existing)?;
        let (from, old) = self.place(existing)?;
        let (dir, name) = self.place(path)?;
        done_if(
            Errno::EXIST,
            insist(&[(&inode, b""), (&dir, name)], || {
                fs::linkat(&from, old, &dir, name, AtFlags::empty())
            }),
        )
    }

    fn write(&mut self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file(path)?
            .write_all_at(bytes, offset)
            .map_err(|error| errno_of(&error))
    }

    fn set(&mut self, path: &Path, facts: &Facts) -> io::Result<()> {
        let inode = self.inode(path)?;
        if kind_of(&inode)? == FileType::RegularFile
            && fs::fstat(&inode)?.st_size as u64 != facts.size
        {
            fs::ftruncate(self.file(path)?, facts.size)?;
        }
        self.file = None;
        let refused = facts::set(&inode, facts)?;
        self.omissions.owners += refused.owners;
        self.omissions.attributes += refused.attributes;
        Ok(())
    }
}
