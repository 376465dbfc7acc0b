//! The findings of a check.
//!
//! No crash causes *damage*. *Leftovers* of crashes are harmless, and the collector removes them.
//! *Unnamed* inodes have lost their names, and can be users' files.

use crate::error::FsError;
use crate::store::directory::Entry;
use crate::store::inode::Ino;
use cluster::BlockNo;
use std::fmt;

/// A problem of one inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issue {
    /// The inode whose path locates the problem. For a problem of a name, this is the directory.
    pub ino: Ino,
    /// The problem that the check has found.
    pub problem: Problem,
}

/// An entry with its place in its directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    /// The key under which the directory stores the entry.
    pub hash: u64,
    /// The entry as the check has read it.
    pub entry: Entry,
}

/// The kinds of problems.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The superblock is missing or damaged.
    Superblock(FsError),
    /// The root directory is missing or damaged.
    NoRoot,
    /// The inode's own block is damaged.
    Inode(FsError),
    /// A node of the inode's tree is damaged.
    Tree(FsError),
    /// The inode's attributes or parent records are damaged, or its fields contradict each other.
    Fields(FsError),
    /// The list of the inode's blocks in snapshots is damaged, or names a block that is not the
    /// inode's.
    Archive(FsError),
    /// The inode points to a block that does not exist, or whose tag names another owner, kind or
    /// offset.
    WrongPointer(BlockNo),
    /// The inode points to a block that is lost together with its tag. The pointer must stay, so
    /// that reads fail.
    LostTag(BlockNo),
    /// An entry leads to a damaged inode.
    DamagedEntry(Name),
    /// An unflagged entry leads to no inode with the matching parent record.
    EntryWithoutInode(Name),
    /// An entry has the wrong type or hash, or is a directory's second name, or closes a cycle of
    /// directories.
    WrongEntry(Name, &'static str),
    /// The directory would give out this sequence number again.
    CounterTooLow(u64),
    /// The directory counts fewer directories than it contains.
    SubdirsTooFew,
    /// The directory contains names, but has none itself.
    CutOff,
    /// A revert may have undone half of a split, so that the tree lacks blocks or names.
    TornSplit,
    /// A repair was interrupted.
    Mended,
    /// The inode has parent records, but no entry. A crash can leave this while a program creates
    /// or removes the file. So can a directory block that came back in an older version.
    Unnamed,
    /// Leftover: the inode's count of blocks is wrong, or its count of directories too high.
    WrongCount,
    /// Leftover: a name has a flagged entry or several candidates.
    Unsettled(Name),
    /// Leftover: some parent records have no matching entries.
    RecordsWithoutEntry,
    /// Leftover: a truncation has not freed all blocks.
    Residue,
    /// Leftover: a removed inode is not free, although no node has it open.
    Orphan,
    /// Leftover: a block's tag names the inode, but the inode does not use the block.
    Leaked(BlockNo),
}

impl Issue {
    /// Whether the issue is only a leftover of a crash, which the collector removes.
    pub fn is_leftover(&self) -> bool {
        use Problem::{Leaked, Orphan, RecordsWithoutEntry, Residue, Unsettled, WrongCount};
        matches!(
            self.problem,
            WrongCount | Unsettled(_) | RecordsWithoutEntry | Residue | Orphan | Leaked(_)
        )
    }

    /// Whether no crash can have caused the issue.
    pub fn is_damage(&self) -> bool {
        !self.is_leftover() && self.problem != Problem::Unnamed
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", String::from_utf8_lossy(&self.entry.name))
    }
}

/// Describes an error without its advice to run a check.
pub fn cause(error: &FsError) -> String {
    match error {
        FsError::Corrupt { block, what } => format!("block {block} is damaged: {what}"),
        other => other.to_string(),
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Problem::Superblock(error) => write!(f, "the superblock is damaged: {}", cause(error)),
            Problem::NoRoot => {
                write!(
                    f,
                    "the root directory is damaged; if a repair fails, 'pulsar salvage' copies \
                     the files out"
                )
            }
            Problem::Inode(error) | Problem::Tree(error) | Problem::Fields(error) => {
                f.write_str(&cause(error))
            }
            Problem::Archive(error) => {
                write!(f, "its versions in snapshots are damaged: {}", cause(error))
            }
            Problem::WrongPointer(block) => {
                write!(f, "it uses block {block}, which does not belong there")
            }
            Problem::LostTag(block) => {
                write!(f, "the tag of block {block} is damaged on every copy")
            }
            Problem::DamagedEntry(name) => {
                write!(f, "{name} leads to a damaged inode ({})", name.entry.ino)
            }
            Problem::EntryWithoutInode(name) => write!(
                f,
                "{name} leads to an inode that is gone ({})",
                name.entry.ino
            ),
            Problem::WrongEntry(name, what) => write!(f, "{name} {what}"),
            Problem::CounterTooLow(_) => write!(f, "its counter of names is too low"),
            Problem::SubdirsTooFew => write!(f, "its link count is too low"),
            Problem::CutOff => write!(f, "no path from the root leads to this directory"),
            Problem::TornSplit => write!(f, "a revert has cut off some of its contents"),
            Problem::Mended => write!(f, "its repair was interrupted"),
            Problem::Unnamed => write!(f, "no directory has an entry for it"),
            Problem::WrongCount => write!(f, "its count of blocks or directories is wrong"),
            Problem::Unsettled(name) => write!(f, "{name} has remains of an interrupted change"),
            Problem::RecordsWithoutEntry => write!(f, "it remembers more names than it has"),
            Problem::Residue => write!(f, "a truncation has not freed all its blocks"),
            Problem::Orphan => write!(f, "it was removed, but not freed"),
            Problem::Leaked(block) => write!(f, "block {block} is allocated, but nothing uses it"),
        }
    }
}
