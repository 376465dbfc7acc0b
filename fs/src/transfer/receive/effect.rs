//! The effect of each step of version 2 on a directory.
//!
//! Invariants:
//! - A step that has taken effect already changes nothing, as long as no step of a later phase has
//!   run.
//! - What the target refuses of one file stops nothing. It becomes a lack, which the next stream
//!   tries to mend.
//! - What the source never had is moved aside, and not removed. A torn copy cannot tell that from
//!   its own remains, and removes both only if an administrator has forced the stream.
//! - Only an empty directory is removed. A name that is left in it was unknown to the source.

use super::cursor::Cursor;
use super::facts::{self, Refused, has_time, is_kind};
use super::faults::{self, may_be_damage};
use super::successors::UnreadableSuccessors;
use super::tree::{
    self, HANDLE, border_of, done_if, errno_of, insist, keeping_times, open_within, remove_all,
    wait_in_first, waiting_name,
};
use super::{ASIDE, ReceiveError, Result};
use crate::FileKind;
use crate::transfer::OWN_DIRECTORY;
use crate::transfer::record::{Facts, NewInode};
use crate::transfer::step::{Entry, Fate, Lack, Lacks, Note, StreamStep, TOP, Was};
use rustix::fs::{self, AtFlags, SeekFrom, Stat};
use rustix::io::{self, Errno};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

/// The most lacks that a target remembers. Beyond them it doubts the whole copy.
const LACKS_MAX: usize = 1 << 19;
/// The number of lacks that have a note although nothing has skipped them.
const NOTES_MAX: usize = 20;
/// A name that is moved aside keeps at most this many of the directories above it.
const ASIDE_DEPTH_MAX: usize = 64;
/// The errors that concern only one file.
const OF_ONE_FILE: [Errno; 18] = [
    Errno::PERM,
    Errno::ACCESS,
    Errno::FBIG,
    Errno::MLINK,
    Errno::NAMETOOLONG,
    Errno::INVAL,
    Errno::ILSEQ,
    Errno::OPNOTSUPP,
    Errno::NOENT,
    Errno::NOTDIR,
    Errno::ISDIR,
    Errno::LOOP,
    Errno::XDEV,
    Errno::BUSY,
    Errno::TXTBSY,
    Errno::EXIST,
    Errno::NOTEMPTY,
    Errno::OVERFLOW,
];
const NAMES_CHANGED: &str = "somebody has changed its names";
/// The beginning of a name that cannot leave its directory quota, and so is moved aside within its
/// directory.
pub(super) const ASIDE_PREFIX: &str = ".pulsar-receive.aside";

/// How a copy falls short of its snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tally {
    /// The lacks that it reports for the next stream.
    pub lacks: Lacks,
    /// The counts of the files whose owners or attributes the target refuses.
    pub refused: Refused,
    /// The number of names that receivers have moved aside.
    pub moved_aside: u64,
    /// The numbers of those lacks that the source could not read.
    pub unreadable: BTreeSet<u64>,
}

impl Tally {
    /// Asks for a comparison of all names, sizes and times.
    pub(super) fn doubt_names(&mut self) {
        self.lacks.entry(TOP).or_default().is_doubted = true;
    }

    /// Notes an inode that the source cannot read. The next stream tries it again.
    pub(super) fn lack_unreadable(&mut self, number: u64, note: Note) {
        self.lack(number, note, |lack| {
            lack.is_whole = true;
            lack.is_skipped = true;
        });
        if self.lacks.contains_key(&number) {
            self.unreadable.insert(number);
        }
    }

    /// Notes a lack, and lets the caller describe it.
    pub(super) fn lack(&mut self, number: u64, note: Note, describe: impl FnOnce(&mut Lack)) {
        let count = self.lacks.len();
        if count >= LACKS_MAX && !self.lacks.contains_key(&number) {
            self.doubt_names();
            return;
        }

        let lack = self.lacks.entry(number).or_default();
        let was_skipped = lack.is_skipped;
        describe(lack);

        // No stream can make the top anew.
        lack.is_whole &= number != TOP;
        if lack.is_skipped && !was_skipped || lack.note.is_none() && count < NOTES_MAX {
            lack.note = Some(note);
        }
    }

    pub(super) fn lacks_whole(&self, number: u64) -> bool {
        self.lacks.get(&number).is_some_and(|lack| lack.is_whole)
    }
}

pub(super) fn is_of_one_file(error: Errno) -> bool {
    OF_ONE_FILE.contains(&error)
}

/// Whether an error says that a name leads nowhere, or not to a directory.
pub(super) fn is_absence(error: Errno) -> bool {
    [Errno::NOENT, Errno::NOTDIR, Errno::LOOP, Errno::NAMETOOLONG].contains(&error)
}

pub(super) fn inode_in(dir: &OwnedFd, name: &[u8]) -> io::Result<OwnedFd> {
    if name.is_empty() {
        io::dup(dir)
    } else {
        open_within(dir, name, HANDLE)
    }
}

fn stat_of(dir: &OwnedFd, name: &[u8]) -> Option<Stat> {
    fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).ok()
}

/// Like [`stat_of`], for a caller that must not take an unreadable name for a free one.
fn stat_or_fault(dir: &OwnedFd, name: &[u8]) -> io::Result<Option<Stat>> {
    match fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(error) if is_of_one_file(error) => Ok(None),
        stat => stat.map(Some),
    }
}

/// A name that a directory does not have yet: this one, or this one with a number.
pub(super) fn free_name(dir: &OwnedFd, name: &[u8]) -> Vec<u8> {
    let mut free = name.to_vec();
    let mut number = 0_u64;
    while stat_of(dir, &free).is_some() {
        number += 1;
        let stem = &name[..name.len().min(230)];
        free = [stem, format!(".{number}").as_bytes()].concat();
    }
    free
}

fn is_as_it_was(stat: &Stat, was: &Was) -> bool {
    is_kind(stat, was.kind)
        && match (was.kind, was.stamp) {
            (FileKind::File, Some((size, time))) => {
                stat.st_size as u64 == size && has_time(stat, time)
            }
            (FileKind::Directory, Some((_, time))) => has_time(stat, time),
            _ => true,
        }
}

fn why_whole(is_there: bool) -> String {
    if is_there {
        "somebody has changed it"
    } else {
        "it is missing"
    }
    .into()
}

fn rename(from: &OwnedFd, old: &[u8], to: &OwnedFd, new: &[u8]) -> io::Result<()> {
    insist(&[(from, old), (to, new)], || {
        fs::renameat(from, old, to, new)
    })
}

fn link(from: &OwnedFd, old: &[u8], to: &OwnedFd, new: &[u8]) -> io::Result<()> {
    done_if(
        Errno::EXIST,
        insist(&[(from, old), (to, new)], || {
            fs::linkat(from, old, to, new, AtFlags::empty())
        }),
    )
}

/// Makes an inode. A file gets its size at once, so that a target refuses it before its data.
fn make(dir: &OwnedFd, name: &[u8], new: &NewInode, size: u64) -> io::Result<()> {
    tree::make_inode(dir, name, new)?;
    if new.kind == FileKind::File && size > 0 {
        fs::ftruncate(tree::open_file(&inode_in(dir, name)?)?, size)
    } else {
        Ok(())
    }
}

/// Copies the bytes of a file, without its holes.
fn copy_data(from: &OwnedFd, to: &File) -> io::Result<()> {
    let from = File::from(fs::open(
        tree::reopened(from),
        fs::OFlags::RDONLY | fs::OFlags::CLOEXEC,
        fs::Mode::empty(),
    )?);
    let mut at = 0;
    let mut buffer = vec![0; 1 << 20];
    loop {
        at = match fs::seek(&from, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => return Ok(()),
            found => found?,
        };
        let len = io::pread(&from, &mut buffer[..], at)?;
        to.write_all_at(&buffer[..len], at)
            .map_err(|error| errno_of(&error))?;
        at += len.max(1) as u64;
    }
}

/// Applies steps to a tree.
pub(super) struct Effects<'a> {
    pub(super) cursor: Cursor,
    pub(super) tally: Tally,
    /// The receiver's own directory, and the name of the directory below `aside` for this stream.
    pub(super) own: &'a OwnedFd,
    pub(super) label: String,
    /// Whether it removes what it would move aside, to get the space of a dropped stream back.
    pub(super) discards_remains: bool,
    /// Whether the files have come from another file system, so that equal times prove nothing.
    pub(super) is_foreign: bool,
    /// Whether the tree is the copy itself. A quota there refuses one file, and not the stream.
    pub(super) is_copy: bool,
    /// The file of the last write.
    pub(super) file: Option<(u64, File)>,
    /// The names that must not go.
    pub(super) successors: UnreadableSuccessors,
    /// Whether the present step is known to meet a damaged block of the target.
    pub(super) meets_damage: bool,
}

impl Effects<'_> {
    /// Runs a step on the copy. If it meets a damaged block, it costs only its own file.
    pub(super) fn despite_damage<T>(
        &mut self,
        mut step: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let first = step(self);
        let Some(error) = first.as_ref().err().and_then(ReceiveError::errno) else {
            return first;
        };
        if !faults::is_damage(self.own, error, || step(self).err()?.errno()) {
            return first;
        }

        self.meets_damage = true;
        let last = step(self);
        self.meets_damage = false;
        last
    }

    fn lack(&mut self, entry: &Entry, reason: String, describe: impl FnOnce(&mut Lack)) {
        let note = self
            .cursor
            .note(self.cursor.way.dirs.len(), &entry.name, reason);
        self.tally.lack(entry.number, note, describe);
    }

    /// Passes on an error that stops the stream. Returns the sentence for one that concerns only
    /// one file.
    fn refusal(&self, verb: &str, name: &[u8], error: Errno) -> Result<String> {
        let is_damage = self.meets_damage && may_be_damage(error);
        if is_of_one_file(error) || is_damage || error == Errno::DQUOT && self.is_copy {
            let place = border_of(error);
            return Ok(format!(
                "cannot {verb} it{place}: {}",
                std::io::Error::from(error)
            ));
        }

        let path = self
            .cursor
            .note(self.cursor.way.dirs.len(), name, String::new())
            .path;
        Err(ReceiveError::Target(
            format!("{verb} {path:?}"),
            error.into(),
        ))
    }

    /// Notes that the target has refused an inode.
    fn skip(&mut self, verb: &str, entry: &Entry, error: Errno) -> Result<()> {
        let reason = self.refusal(verb, &entry.name, error)?;
        self.lack(entry, reason, |lack| {
            lack.is_whole = true;
            lack.is_skipped = true;
        });
        self.file = None;
        Ok(())
    }

    /// Opens the present directory. If the copy lacks that or one above it, it asks for that one.
    pub(super) fn dir(&mut self) -> Result<Option<OwnedFd>> {
        let error = match self.cursor.dir() {
            Ok(dir) => return Ok(Some(dir)),
            Err(error) => error,
        };
        let reason = self.refusal("open", b"", error)?;
        let depth = self.cursor.reached();

        // In the older snapshot, an earlier attempt may have removed the directory.
        if let Some(dir) = self
            .cursor
            .way
            .dirs
            .get(depth)
            .filter(|_| !self.cursor.follows_moves)
        {
            let reason = if is_absence(error) {
                "it is missing".into()
            } else {
                reason
            };
            let note = self.cursor.note(depth, &dir.name, reason);
            self.tally.lack(dir.number, note, |lack| {
                lack.is_whole = true;
                lack.is_skipped |= !is_absence(error);
            });
        }

        Ok(None)
    }

    /// The inode of a name, if the copy has it.
    fn find(&mut self, entry: &Entry) -> Result<Option<(Stat, OwnedFd)>> {
        match self.dir()?.map(|dir| {
            inode_in(&dir, &entry.name).and_then(|inode| Ok((fs::fstat(&inode)?, inode)))
        }) {
            Some(Err(error)) => self.refusal("open", &entry.name, error).map(|_| None),
            found => Ok(found.and_then(io::Result::ok)),
        }
    }

    /// Checks an old name again, just before the last step. That step then leaves a changed inode
    /// alone, or moves it aside.
    pub(super) fn judge_again(&mut self, entry: &Entry, was: &Was, fate: Fate) -> Result<()> {
        if fate == Fate::Aside {
            return Ok(());
        }

        match self.find(entry)? {
            Some((stat, _)) if is_as_it_was(&stat, was) => {}
            None if fate == Fate::Ends => {}
            Some((stat, _))
                if fate != Fate::Ends
                    && was.kind == FileKind::Directory
                    && is_kind(&stat, was.kind) =>
            {
                self.lack(entry, NAMES_CHANGED.into(), |lack| lack.is_doubted = true);
            }
            found => self.lack(entry, why_whole(found.is_some()), |lack| {
                lack.is_whole = true
            }),
        }
        Ok(())
    }

    /// Checks that an old name is what the source says. Returns the fate that it really has. It
    /// changes nothing in the copy.
    pub(super) fn judge(&mut self, entry: &Entry, was: Option<&Was>, fate: Fate) -> Result<Fate> {
        let found = self.find(entry)?;
        let same = found
            .as_ref()
            .zip(was)
            .filter(|((stat, _), was)| is_kind(stat, was.kind));
        let is_unchanged = same.is_some_and(|((stat, _), was)| is_as_it_was(stat, was));

        if let Some((
            (_, inode),
            Was {
                rights: Some(rights),
                ..
            },
        )) = same
            && self.tally.refused != Refused::default()
        {
            // The stream sets these attributes again, or removes the inode.
            self.tally
                .refused
                .subtract(facts::lacking(inode, *rights).unwrap_or_default());
        }

        let may_be_there = found.is_some() || self.meets_damage;
        let otherwise = if may_be_there && !entry.name.is_empty() {
            Fate::Aside
        } else {
            Fate::Stays
        };
        match fate {
            Fate::Aside => return Ok(otherwise),
            Fate::Ends if self.is_foreign => {
                self.tally.lacks.remove(&entry.number);
                return Ok(otherwise);
            }
            Fate::Ends => _ = self.tally.lacks.remove(&entry.number),
            _ if same.is_some_and(|(_, was)| was.kind == FileKind::Directory)
                || entry.name.is_empty() =>
            {
                if !is_unchanged {
                    self.lack(entry, NAMES_CHANGED.into(), |lack| lack.is_doubted = true);
                }
                return Ok(fate);
            }
            _ if !is_unchanged || self.tally.lacks_whole(entry.number) => {
                self.lack(entry, why_whole(found.is_some()), |lack| {
                    lack.is_whole = true
                });
                return Ok(otherwise);
            }
            _ => {}
        }

        Ok(if is_unchanged { fate } else { otherwise })
    }

    /// Moves a name out of the copy, into the directory `aside`. It keeps the path there.
    fn move_aside(&mut self, dir: &OwnedFd, name: &[u8]) -> io::Result<()> {
        if stat_or_fault(dir, name)?.is_none() {
            return Ok(());
        }
        if self.discards_remains || name.starts_with(OWN_DIRECTORY.as_bytes()) {
            return keeping_times(dir, || remove_all(dir, name));
        }

        let mut place = tree::make_directory(&tree::make_directory(self.own, ASIDE)?, &self.label)?;
        for above in self.cursor.way.dirs.iter().take(ASIDE_DEPTH_MAX) {
            let _ = fs::mkdirat(&place, &above.name[..], fs::Mode::RWXU);
            let Ok(below) = open_within(&place, &above.name, tree::DIRECTORY) else {
                break;
            };
            place = below;
        }

        keeping_times(dir, || {
            match rename(dir, name, &place, &free_name(&place, name)) {
                Err(Errno::XDEV) => {
                    rename(dir, name, dir, &free_name(dir, ASIDE_PREFIX.as_bytes()))
                }
                moved => moved,
            }
        })?;
        self.tally.moved_aside += 1;
        Ok(())
    }

    /// Removes an old name. A directory that still has names moves aside instead.
    fn remove(&mut self, dir: &OwnedFd, name: &[u8]) -> io::Result<()> {
        let unlink = |flags| insist(&[(dir, name)], || fs::unlinkat(dir, name, flags));
        let removed = match unlink(AtFlags::empty()) {
            Err(Errno::ISDIR) => unlink(AtFlags::REMOVEDIR),
            removed => removed,
        };
        match removed {
            Err(Errno::NOTEMPTY | Errno::EXIST) => self.move_aside(dir, name),
            Err(error) if self.meets_damage && may_be_damage(error) => self.move_aside(dir, name),
            removed => done_if(Errno::NOENT, removed),
        }
    }

    /// Frees a name for a new inode.
    pub(super) fn displace(&mut self, dir: &OwnedFd, name: &[u8]) -> io::Result<()> {
        fs::unlinkat(dir, name, AtFlags::REMOVEDIR).or_else(|_| self.move_aside(dir, name))
    }

    /// Gives an inode its waiting name. If a directory quota holds it back, it waits at the top of
    /// that quota.
    fn let_wait(&self, dir: &OwnedFd, entry: &Entry, keeps_name: bool) -> io::Result<()> {
        let step = |to: &OwnedFd, new: String| {
            let name = &entry.name[..];
            // No step sets the flags of a directory whose names stay, or of the one in which the
            // inode waits. So these must stay.
            if keeps_name {
                let link = || {
                    done_if(
                        Errno::EXIST,
                        fs::linkat(dir, name, to, &new, AtFlags::empty()),
                    )
                };
                insist(&[(&inode_in(dir, name)?, b"")], link)
            } else {
                insist(&[(dir, name)], || {
                    done_if(Errno::NOENT, fs::renameat(dir, name, to, &new))
                })
            }
        };
        match step(&self.cursor.waiting, entry.number.to_string()) {
            Err(Errno::XDEV) => {}
            waits => return waits,
        }

        let above = self.cursor.above(usize::MAX)?;
        wait_in_first(&above, |top| step(top, waiting_name(entry.number)))
    }

    /// Carries out the fate of an old name.
    pub(super) fn depart(&mut self, entry: &Entry, fate: Fate) -> Result<()> {
        let Some(dir) = self.dir()? else {
            return Ok(());
        };

        let done = match fate {
            Fate::Stays => Ok(()),
            Fate::Shares | Fate::Waits => self.let_wait(&dir, entry, fate == Fate::Shares),
            _ if self.successors.replace(&self.cursor.way.dirs, entry) => Ok(()),
            // Somebody has changed the inode, or this stream cannot bring it anew. The copy may
            // have the last good version.
            Fate::Goes | Fate::Ends if self.tally.lacks_whole(entry.number) => {
                self.move_aside(&dir, &entry.name)
            }
            Fate::Goes | Fate::Ends => self.remove(&dir, &entry.name),
            Fate::Aside => self.move_aside(&dir, &entry.name),
        };

        if let Err(error) = done {
            let reason = self.refusal("remove", &entry.name, error)?;
            if fate != Fate::Shares {
                self.lack(
                    &Entry {
                        number: self.cursor.number(),
                        ..entry.clone()
                    },
                    reason,
                    |lack| {
                        lack.surplus.push(entry.name.clone());
                        lack.is_skipped = true;
                    },
                );
            }
        }

        Ok(())
    }

    /// Makes a new inode under its waiting name, or in the present directory.
    pub(super) fn make(&mut self, entry: &Entry, new: &NewInode, size: u64, at: At) -> Result<()> {
        self.file = None;
        self.tally.lacks.remove(&entry.number);
        let Some((dir, name)) = self.place(entry, at)? else {
            return Ok(());
        };
        make(&dir, &name, new, size).or_else(|error| {
            self.skip("make", entry, error)?;
            let _ = fs::unlinkat(&dir, &name[..], AtFlags::empty());
            Ok(())
        })
    }

    fn try_put(
        &mut self,
        dir: &OwnedFd,
        entry: &Entry,
        new: Option<(&NewInode, u64)>,
        is_last: bool,
    ) -> io::Result<()> {
        let name = &entry.name[..];
        let number = entry.number;
        let present = stat_or_fault(dir, &entry.name)?;
        let parked = || {
            self.cursor
                .find(number, &self.cursor.above(usize::MAX).ok()?)
        };
        let Some((from, old)) = self.cursor.find(number, &[]).or_else(parked) else {
            if present.is_none() && !self.tally.lacks_whole(number) {
                // It may wait at the top of another directory quota, where a comparison finds it.
                self.lack(entry, "it could not move here".into(), |lack| {
                    lack.is_whole = true
                });
                self.tally.doubt_names();
            }
            return Ok(());
        };

        let old = old.as_bytes();
        let inode = stat_of(&from, old).ok_or(Errno::NOENT)?.st_ino;
        match present {
            Some(present) if present.st_ino == inode && is_last => {
                return keeping_times(&from, || remove_all(&from, old));
            }
            Some(present) if present.st_ino == inode => return Ok(()),
            Some(_) => self.displace(dir, name)?,
            None => {}
        }

        let is_parked = old.starts_with(OWN_DIRECTORY.as_bytes());
        let step = || {
            if is_last {
                rename(&from, old, dir, name)
            } else {
                link(&from, old, dir, name)
            }
        };
        let put = if is_parked {
            keeping_times(&from, step)
        } else {
            step()
        };
        if put != Err(Errno::XDEV) {
            return put;
        }

        // Only a rename takes a file into a directory quota. On some targets, and for a directory,
        // only a new inode gets there.
        match (rename(&from, old, dir, name), new) {
            (Err(Errno::XDEV), Some((new, size))) => {
                make(dir, name, new, size)?;
                if new.kind == FileKind::File {
                    copy_data(
                        &inode_in(&from, old)?,
                        &tree::open_file(&inode_in(dir, name)?)?,
                    )?;
                }
                remove_all(&from, old)?;
            }
            (moved, _) => moved?,
        }

        if is_last {
            Ok(())
        } else {
            self.let_wait(dir, entry, true)
        }
    }

    /// Gives a name to an inode that waits. `new` describes one that this stream has made.
    pub(super) fn put(
        &mut self,
        entry: &Entry,
        new: Option<(&NewInode, u64)>,
        is_last: bool,
    ) -> Result<()> {
        let dir = self.dir()?;
        let lacks_directory = dir.is_none();
        match dir.map(|dir| self.try_put(&dir, entry, new, is_last)) {
            Some(Ok(())) => return Ok(()),
            // The next stream makes it anew, which crosses each border.
            Some(Err(Errno::XDEV)) if new.is_none() => {
                self.lack(entry, "it could not move here".into(), |lack| {
                    lack.is_whole = true
                })
            }
            Some(Err(error)) => self.skip("name", entry, error)?,
            None => {}
        }

        // The receiver would delete an old tree with its staging directory. The same goes for an
        // old file whose new directory the source may have been unable to read.
        let waiting = io::dup(&self.cursor.waiting);
        let old = entry.number.to_string();
        let must_stay = new.is_none()
            && stat_of(&self.cursor.waiting, old.as_bytes()).is_some_and(|stat| {
                is_kind(&stat, FileKind::Directory) || lacks_directory && is_last
            });
        match waiting.and_then(|waiting| {
            if must_stay {
                self.move_aside(&waiting, old.as_bytes())
            } else {
                Ok(())
            }
        }) {
            Ok(()) => Ok(()),
            Err(error) => self.refusal("move", &entry.name, error).map(drop),
        }
    }

    /// Lets an inode of a new tree wait for its further names.
    pub(super) fn share(&mut self, entry: &Entry) -> Result<()> {
        if self.tally.lacks_whole(entry.number) {
            return Ok(());
        }
        let shared = self
            .dir()?
            .map_or(Ok(()), |dir| self.let_wait(&dir, entry, true));
        shared.or_else(|error| self.skip("link", entry, error))
    }

    /// Whether this stream has made the inode, so that it waits.
    pub(super) fn is_waiting(&self, number: u64) -> bool {
        self.file.as_ref().is_some_and(|(open, _)| *open == number)
            || self.cursor.find(number, &[]).is_some()
    }

    fn place(&mut self, entry: &Entry, at: At) -> Result<Option<(OwnedFd, Vec<u8>)>> {
        Ok(match at {
            At::Waiting => {
                let waiting = io::dup(&self.cursor.waiting)
                    .map_err(super::cannot("open its staging directory"))?;
                Some((waiting, entry.number.to_string().into_bytes()))
            }
            At::Name => self.dir()?.map(|dir| (dir, entry.name.to_vec())),
        })
    }

    fn try_fill(
        &mut self,
        dir: &OwnedFd,
        name: &[u8],
        number: u64,
        step: &StreamStep,
    ) -> io::Result<()> {
        let open = self
            .file
            .take()
            .filter(|(open, _)| *open == number)
            .map(|(_, file)| file);
        if let StreamStep::Facts(_, facts @ Facts { size, .. }) = step {
            drop(open);
            let inode = inode_in(dir, name)?;
            if fs::fstat(&inode)
                .map(|stat| is_kind(&stat, FileKind::File) && stat.st_size as u64 != *size)?
            {
                fs::ftruncate(tree::open_file(&inode)?, *size)?;
            }
            return facts::set(&inode, &facts::for_name(facts, name))
                .map(|refused| self.tally.refused.add(refused));
        }

        let file = open.map_or_else(|| tree::open_file(&inode_in(dir, name)?), Ok)?;
        match step {
            StreamStep::Write(_, at, bytes) => insist(&[], || {
                file.write_all_at(bytes, *at)
                    .map_err(|error| errno_of(&error))
            })?,
            StreamStep::Punch(_, at, len) => tree::punch(&file, *at, *len)?,
            _ => {}
        }

        self.file = Some((number, file));
        Ok(())
    }

    /// Applies `Write`, `Punch`, `Facts` or `Unreadable`. A file with wrong contents is worse than
    /// none, so it loses its name.
    pub(super) fn fill(&mut self, step: &StreamStep, at: At) -> Result<()> {
        let Some(entry) = step.entry() else {
            return Ok(());
        };
        let was_lacking = self.tally.lacks_whole(entry.number);
        if was_lacking && !matches!(step, StreamStep::Unreadable(..)) {
            return Ok(());
        }

        let place = self.place(entry, at)?;
        match (step, &place) {
            (StreamStep::Unreadable(_, why), _) => {
                let reason = format!("the source cannot read it: {why:.200}");
                let entry = match entry.number {
                    number if entry.name.is_empty() && number != TOP => Entry {
                        name: format!("#{number}").into(),
                        number,
                    },
                    _ => entry.clone(),
                };
                let depth = self.cursor.way.dirs.len();
                let note = self.cursor.note(depth, &entry.name, reason);
                self.tally.lack_unreadable(entry.number, note);
                self.file = None;

                // No step has written to the file that has this name in the copy.
                if was_lacking && self.is_copy {
                    return Ok(());
                }
            }
            (_, None) => return Ok(()),
            (_, Some((dir, name))) => match self.try_fill(dir, name, entry.number, step) {
                Ok(()) => return Ok(()),
                // A new file gets new blocks, so the same run can ask for it.
                Err(error) if self.meets_damage && may_be_damage(error) => {
                    let reason = self.refusal("write", name, error)?;
                    self.lack(entry, reason, |lack| lack.is_whole = true);
                }
                Err(error)
                    if matches!(step, StreamStep::Facts(..))
                        && !is_absence(error)
                        && error != Errno::FBIG =>
                {
                    let reason = self.refusal("set the attributes of", name, error)?;
                    self.lack(entry, reason, |lack| lack.is_skipped = true);
                    return Ok(());
                }
                Err(error) => self.skip("write", entry, error)?,
            },
        }

        let is_file = |(dir, name): &(OwnedFd, Vec<u8>)| {
            stat_of(dir, name).is_some_and(|stat| is_kind(&stat, FileKind::File))
        };
        let Some((dir, name)) = place.filter(is_file) else {
            return Ok(());
        };

        let removed = if self.is_copy {
            self.move_aside(&dir, &name)
        } else {
            remove_all(&dir, &name).and_then(|()| {
                remove_all(&self.cursor.waiting, entry.number.to_string().as_bytes())
            })
        };
        removed.or_else(|error| self.refusal("remove", &name, error).map(drop))
    }
}

/// Where an inode is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum At {
    /// In the staging directory, under its number.
    Waiting,
    /// In the present directory.
    Name,
}
