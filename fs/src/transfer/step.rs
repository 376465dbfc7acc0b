//! Version 2 of the stream. `docs/internals/format.md` describes its order.
//!
//! A step names an entry of one directory, to which `Up` and `Down` have led. So no step carries a
//! path.
//!
//! Invariant: the types are the format of version 2. So their fields never change, and new variants
//! need a new version.

use super::Exclusions;
use super::record::{Checksum, Facts, NewInode, Subject};
use crate::ops::Flags;
use crate::{FileKind, Time};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// The number of the top directory. All others are those of the source's inodes.
pub const TOP: u64 = 0;
/// The most bytes that one `Write` or `Sum` covers.
pub(super) const CHUNK_BYTES: u64 = 1 << 20;
/// The attribute in which a copy keeps the owner, group and mode that its target refuses.
pub(super) const OWNER_ATTRIBUTE: &[u8] = b"user.pulsar.owner";

/// A name in the present directory, and the number of its inode. The empty name stands for the top
/// directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The name, as the directory stores it.
    pub name: Bytes,
    /// The inode's number at the source.
    pub number: u64,
}

/// How a stream compares a copy with a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// Whether it covers all names and bytes. Otherwise it covers the doubted directories, and
    /// trusts sizes and times.
    pub is_thorough: bool,
    /// Whether the target asks the next stream for all that differs.
    pub mends: bool,
}

/// The use that a receiver makes of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// The receiver changes the copy after the stream's end.
    #[default]
    Stage,
    /// The receiver changes the copy while the data arrives.
    InPlace,
    /// The receiver changes no file.
    Compare(Comparison),
}

/// All that a receiver needs before it accepts a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The snapshots.
    pub subject: Subject,
    /// The purpose.
    pub purpose: Purpose,
    /// The identity of the file system whose inodes give the numbers.
    pub source: [u8; 16],
    /// The exclusions of the copy before the stream, and after it.
    pub exclude: [Exclusions; 2],
    /// The checksum of the [`Lacks`] that the stream mends.
    pub answers: Checksum,
    /// The checksum of the changes. Two streams with equal headers have the same steps.
    pub plan: Checksum,
    /// The bytes of data for new files, and for files that the copy has. A whole stream does not
    /// know them.
    pub bytes: [u64; 2],
}

/// The state of an inode in the snapshot that the copy has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Was {
    /// Its type.
    pub kind: FileKind,
    /// Its size and the last change of its data, unless the target has said that it differs.
    pub stamp: Option<(u64, Time)>,
    /// Its owner, its group, and the checksum of its attributes and flags. Only its first name has
    /// them.
    pub rights: Option<(u32, u32, Checksum)>,
}

/// The fate of an old name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fate {
    /// The name keeps its inode.
    Stays,
    /// The name stays, and its inode waits for a further name.
    Shares,
    /// The name goes, and its inode waits for another name.
    Waits,
    /// The name goes, and its inode keeps another name.
    Goes,
    /// The name goes with its inode.
    Ends,
    /// The name goes, but the receiver keeps what it leads to, because the source may not have
    /// that.
    Aside,
}

/// One step. `Up` and `Down` do not count for a position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamStep {
    /// The first step, with the number of steps that the sender skips after it.
    Begin(Box<Header>, u64),
    /// Return to the directory at this depth. The top has the depth 0.
    Up(u32),
    /// Enter a directory.
    Down(Entry),
    /// A name of the older snapshot. The source may not know what it was.
    Old(Entry, Option<Was>, Fate),
    /// A new inode, its size, and whether this is the last of its new names.
    Make(Entry, NewInode, u64, bool),
    /// A new name of an inode that waits, and whether this is the last one.
    Put(Entry, bool),
    /// All names have arrived.
    Named,
    /// Write bytes at an offset.
    Write(Entry, u64, Bytes),
    /// Make a hole at an offset, with a length.
    Punch(Entry, u64, u64),
    /// Set the size and all attributes.
    Facts(Entry, Facts),
    /// The source cannot read this inode, for this reason. It may not know the name.
    Unreadable(Entry, String),
    /// The copy should have this inode. The flag tells whether it has several names.
    Has(Entry, NewInode, Facts, bool),
    /// The checksum of the last file's bytes at an offset, with a length. Bytes without a checksum
    /// are zeros.
    Sum(u64, u64, Checksum),
    /// The directory has no further names.
    Listed,
    /// The last step.
    End,
}

impl StreamStep {
    pub(super) fn entry(&self) -> Option<&Entry> {
        match self {
            StreamStep::Down(entry)
            | StreamStep::Old(entry, ..)
            | StreamStep::Make(entry, ..)
            | StreamStep::Put(entry, _) => Some(entry),
            StreamStep::Write(entry, ..)
            | StreamStep::Punch(entry, ..)
            | StreamStep::Facts(entry, _) => Some(entry),
            StreamStep::Unreadable(entry, _) | StreamStep::Has(entry, ..) => Some(entry),
            StreamStep::Begin(..)
            | StreamStep::Up(_)
            | StreamStep::Named
            | StreamStep::Sum(..)
            | StreamStep::Listed
            | StreamStep::End => None,
        }
    }
}

/// A file, and what is wrong with it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// Its path, or the end of a long one.
    pub path: String,
    /// The error, or the kind of difference.
    pub reason: String,
}

/// The parts of one inode that a copy lacks. The source always sends its attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lack {
    /// Whether it needs the inode anew, with all its names and all below it.
    pub is_whole: bool,
    /// The bytes that differ.
    pub ranges: Vec<Range<u64>>,
    /// The names that this directory should not have.
    pub surplus: Vec<Bytes>,
    /// Whether somebody has changed the names of this directory, so that it needs a comparison.
    pub is_doubted: bool,
    /// Whether a stream has tried in vain.
    pub is_skipped: bool,
    /// Only skipped inodes and the first others have a note.
    pub note: Option<Note>,
}

/// The lacks of a copy, by the numbers of the inodes. These outlast all renames.
pub type Lacks = BTreeMap<u64, Lack>;

/// The output of `pulsar receive --lacks`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wants {
    /// The file system whose numbers these are.
    pub source: [u8; 16],
    /// The inodes.
    pub lacks: Lacks,
}

/// The checksum of some bytes.
pub(super) fn sum(bytes: &[u8]) -> Checksum {
    super::record::checksum(&Checksum::default(), bytes)
}

/// The checksum of a value.
pub(super) fn sum_of(value: &impl Serialize) -> Checksum {
    let encoded = postcard::to_vec(value).expect("postcard encodes each part of a stream");
    sum(&encoded)
}

/// Whether an attribute belongs to the target, and not to the copy. The target's own policy labels
/// its files.
pub(super) fn is_targets_own(name: &[u8]) -> bool {
    name == b"security.selinux" || name == OWNER_ATTRIBUTE
}

/// The checksum of an inode's flags, and of its attributes in the order of their names.
pub(super) fn sum_of_extras<'a>(
    flags: Flags,
    xattrs: impl Iterator<Item = (&'a Vec<u8>, &'a Bytes)>,
) -> Checksum {
    sum_of(&(
        flags,
        Vec::from_iter(xattrs.filter(|(name, _)| !is_targets_own(name))),
    ))
}

/// The directories from the top down to the present one, and how many of them a reader knows.
#[derive(Debug, Default)]
pub(super) struct Way {
    pub(super) dirs: Vec<Entry>,
    /// The number of directories that the reader shares, and the number that it has. A new reader
    /// can be anywhere.
    shared: usize,
    told: Option<usize>,
}

impl Way {
    pub(super) fn truncate(&mut self, depth: usize) {
        self.dirs.truncate(depth);
        self.shared = self.shared.min(depth);
    }

    /// Enters a directory of the one at this depth.
    pub(super) fn enter(&mut self, depth: usize, dir: &Entry) {
        if self.dirs.get(depth) == Some(dir) {
            self.truncate(depth + 1);
        } else {
            self.truncate(depth);
            self.dirs.push(dir.clone());
        }
    }

    /// The steps that lead the reader here.
    pub(super) fn tell(&mut self) -> Vec<StreamStep> {
        let up = (self.told != Some(self.shared)).then_some(StreamStep::Up(self.shared as u32));
        let steps = up
            .into_iter()
            .chain(
                self.dirs[self.shared..]
                    .iter()
                    .cloned()
                    .map(StreamStep::Down),
            )
            .collect();
        self.shared = self.dirs.len();
        self.told = Some(self.dirs.len());
        steps
    }
}
