//! `fsck`: marks everything that can be reached from the root, then sweeps over all tags. Read-only.
//!
//! It works on any [`BlockSource`]: a mounted disk, or the disks of a stopped cluster. If the file system is in use,
//! changes during the check can cause false reports. Issues that a second run finds again are real.
//!
//! There are three kinds of issues. *Damage* is never caused by a crash. *Leftovers* of crashes (leaks, unsettled names)
//! are harmless, and the collector removes them. *Unnamed* inodes have lost their names, and can be users' files.
//!
//! Memory: 4 bytes for each block of the file system, and about 50 for each inode.
//!
//! Excludes: repairing.

use crate::btree::{self, Node};
use crate::directory::{Bucket, Entry, NameHash};
use crate::error::FsError;
use crate::format::{
    ATTRIBUTE_BLOCKS_MAX, ATTRIBUTES_NEXT_AT, ExtentRecord, OVERFLOW_AT, OVERFLOW_PARENTS, PARENT_LEN, Superblock, check_header,
    get_u16, get_u64, magic,
};
use crate::inode::{Body, FileKind, Ino, Inode, MENDED, Parent};
use crate::ops::root_after;
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo, MirrorId};
use serde::{Deserialize, Serialize};
use sld::{Disk, DiskError, Kind, Mode, ObjectId, Tag};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::Future;

/// Where a check reads from.
pub trait BlockSource: Send + Sync {
    /// Reads a block that belongs to an inode. `owner` is the inode number, or the superblock's own packed number.
    fn read(&self, owner: u64, block: BlockNo) -> impl Future<Output = Result<Bytes, DiskError>> + Send;
    /// Reads neighbouring blocks that belong to an inode.
    fn read_run(&self, owner: u64, first: BlockNo, count: u32) -> impl Future<Output = Result<Vec<Bytes>, DiskError>> + Send {
        async move {
            let mut run = Vec::with_capacity(count as usize);
            for index in first.index..first.index + count {
                run.push(self.read(owner, BlockNo::new(first.mirror, index)).await?);
            }
            Ok(run)
        }
    }
    /// Reads the tags of up to `count` blocks, from `first` on.
    fn tags(&self, first: BlockNo, count: u32) -> impl Future<Output = Result<Vec<Tag>, DiskError>> + Send;
    /// The file system's mirrors with their sizes in blocks.
    fn mirrors(&self) -> Vec<(MirrorId, u32)>;
}

/// A mounted disk as a source. Each block is read under its owner's shared token.
pub struct DiskSource<D: Disk>(pub D);

impl<D: Disk> BlockSource for DiskSource<D> {
    async fn read(&self, owner: u64, block: BlockNo) -> Result<Bytes, DiskError> {
        let object = ObjectId::Inode(owner);
        let _tokens = match self.0.try_acquire(&[(object, Mode::Shared)]) {
            Some(tokens) => tokens,
            None => self.0.acquire(&[(object, Mode::Shared)]).await?,
        };
        self.0.read(object, block).await
    }

    async fn tags(&self, first: BlockNo, count: u32) -> Result<Vec<Tag>, DiskError> {
        self.0.tags(first, count).await
    }

    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.0.mirrors()
    }
}

/// A problem that a check has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "issue")]
pub enum Issue {
    /// The superblock is missing or damaged, so nothing can be checked.
    Superblock {
        /// Description of the problem.
        what: String,
    },
    /// A block cannot be read.
    Unreadable {
        /// The unreadable block.
        block: BlockNo,
        /// The inode that owns it.
        owner: Ino,
        /// Text of the read error.
        what: String,
    },
    /// The structure in a block is damaged.
    Format {
        /// The damaged block.
        block: BlockNo,
        /// The inode that owns it.
        owner: Ino,
        /// Description of the problem.
        what: String,
    },
    /// An unflagged entry leads to no inode with the matching parent record.
    EntryWithoutInode {
        /// The directory that contains the entry.
        dir: Ino,
        /// Name of the affected entry.
        name: String,
        /// The inode that the entry names.
        ino: Ino,
    },
    /// The type in an entry differs from that of the inode.
    WrongEntryKind {
        /// The directory that contains the entry.
        dir: Ino,
        /// Name of the affected entry.
        name: String,
        /// The inode that the entry points to.
        ino: Ino,
    },
    /// A name is not stored under its hash.
    WrongHash {
        /// The directory that contains the entry.
        dir: Ino,
        /// Name of the affected entry.
        name: String,
    },
    /// A directory has more than one name.
    DirectoryTwice {
        /// The directory with several names.
        ino: Ino,
    },
    /// An inode's count of parent records is wrong.
    WrongRecordCount {
        /// The inode with the wrong count.
        ino: Ino,
        /// The stored count.
        stored: u32,
        /// The actual count.
        counted: u32,
    },
    /// A block is used twice.
    UsedTwice {
        /// The block with two references.
        block: BlockNo,
        /// The inode that uses it the second time.
        owner: Ino,
    },
    /// A pointer leads outside the file system.
    OutOfRange {
        /// The inode with the pointer.
        owner: Ino,
        /// The block that it points to.
        block: BlockNo,
    },
    /// A block is used, but its tag says that it is free, or belongs to another owner or kind.
    WrongTag {
        /// The block with the wrong tag.
        block: BlockNo,
        /// The owner according to the tag.
        owner: u64,
        /// The kind according to the tag.
        kind: u8,
    },
    /// Leftover: an inode's count of its blocks is wrong.
    WrongBlockCount {
        /// The inode with the wrong count.
        ino: Ino,
        /// The stored count.
        stored: u64,
        /// The actual count.
        counted: u64,
    },
    /// A directory's count of the directories in it is too low.
    SubdirsTooFew {
        /// The directory with the wrong count.
        ino: Ino,
        /// The stored count.
        stored: u32,
        /// The actual count.
        counted: u32,
    },
    /// Leftover: a directory's count of the directories in it is too high.
    SubdirsTooMany {
        /// The directory with the wrong count.
        ino: Ino,
        /// The stored count.
        stored: u32,
        /// The actual count.
        counted: u32,
    },
    /// Leftover: a name has a flagged entry or several candidates.
    Unsettled {
        /// The directory that contains the entry.
        dir: Ino,
        /// Name of the affected entry.
        name: String,
    },
    /// Leftover: an inode has parent records without matching entries.
    RecordsWithoutEntry {
        /// The inode with the extra records.
        ino: Ino,
        /// Number of parent records.
        records: u32,
        /// Number of valid names.
        names: u32,
    },
    /// An inode has parent records, but no directory has an entry for it. A crash can leave this while a file is created or
    /// removed. So can a directory block that came back in an older version. The collector puts the inode into `lost+found`.
    Unnamed {
        /// The inode that has lost its names.
        ino: Ino,
        /// Number of its blocks, including its own.
        blocks: u64,
    },
    /// A directory contains names, but no path from the root leads to it.
    CutOff {
        /// The unreachable directory.
        ino: Ino,
    },
    /// A repair of a directory was interrupted, and names can be missing.
    Mended {
        /// The partly repaired directory.
        ino: Ino,
    },
    /// Leftover: a removed inode was not freed.
    Orphan {
        /// The orphaned inode.
        ino: Ino,
        /// Number of its blocks, including its own.
        blocks: u64,
    },
    /// Leftover: a block is allocated, but no inode uses it.
    Leaked {
        /// The leaked block.
        block: BlockNo,
        /// The owner according to the tag.
        owner: u64,
        /// The kind according to the tag.
        kind: u8,
    },
}

impl Issue {
    /// Whether the issue is only a leftover of a crash, which the collector removes.
    #[must_use]
    pub fn is_leftover(&self) -> bool {
        matches!(
            self,
            Issue::Unsettled { .. }
                | Issue::RecordsWithoutEntry { .. }
                | Issue::Orphan { .. }
                | Issue::Leaked { .. }
                | Issue::SubdirsTooMany { .. }
                | Issue::WrongBlockCount { .. }
        )
    }

    /// The inode whose path locates the issue for the user.
    #[must_use]
    pub fn concerns(&self) -> Option<Ino> {
        match self {
            Issue::Superblock { .. } => None,
            Issue::Unreadable { owner, .. }
            | Issue::Format { owner, .. }
            | Issue::UsedTwice { owner, .. }
            | Issue::OutOfRange { owner, .. } => Some(*owner),
            Issue::EntryWithoutInode { dir, .. }
            | Issue::WrongEntryKind { dir, .. }
            | Issue::WrongHash { dir, .. }
            | Issue::Unsettled { dir, .. } => Some(*dir),
            Issue::DirectoryTwice { ino }
            | Issue::WrongRecordCount { ino, .. }
            | Issue::WrongBlockCount { ino, .. }
            | Issue::SubdirsTooFew { ino, .. }
            | Issue::SubdirsTooMany { ino, .. }
            | Issue::RecordsWithoutEntry { ino, .. }
            | Issue::Unnamed { ino, .. }
            | Issue::CutOff { ino }
            | Issue::Mended { ino }
            | Issue::Orphan { ino, .. } => Some(*ino),
            Issue::WrongTag { owner, .. } | Issue::Leaked { owner, .. } => Some(Ino(*owner)),
        }
    }

    /// Whether no crash can have caused the issue.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        !self.is_leftover() && !matches!(self, Issue::Unnamed { .. })
    }
}

/// Describes the issue in words. It leaves out the inode that it concerns, because a path says more.
impl fmt::Display for Issue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Issue::Superblock { what } => write!(f, "the superblock is damaged: {what}"),
            Issue::Unreadable { what, .. } => write!(f, "{what}"),
            Issue::Format { block, what, .. } => write!(f, "block {block} is damaged: {what}"),
            Issue::EntryWithoutInode { name, ino, .. } => write!(f, "{name:?} leads to an inode that is damaged or gone ({ino})"),
            Issue::WrongEntryKind { name, .. } => write!(f, "{name:?} has the type of another inode"),
            Issue::WrongHash { name, .. } => write!(f, "{name:?} is not where programs look for it"),
            Issue::DirectoryTwice { .. } => write!(f, "this directory has more than one name"),
            Issue::WrongRecordCount { stored, counted, .. } => write!(f, "it should have {stored} names, and has {counted}"),
            Issue::UsedTwice { block, .. } => write!(f, "block {block} belongs to another file, too"),
            Issue::OutOfRange { block, .. } => write!(f, "it uses block {block}, which does not exist"),
            Issue::WrongTag { block, .. } => write!(f, "block {block} is in use, but its tag says otherwise"),
            Issue::WrongBlockCount { stored, counted, .. } => write!(f, "it should have {stored} blocks, and has {counted}"),
            Issue::SubdirsTooFew { stored, counted, .. } | Issue::SubdirsTooMany { stored, counted, .. } => {
                write!(f, "it should contain {stored} directories, and contains {counted}")
            }
            Issue::Unsettled { name, .. } => write!(f, "{name:?} has remains of an interrupted change"),
            Issue::RecordsWithoutEntry { records, names, .. } => write!(f, "it remembers {records} names, and has {names}"),
            Issue::Unnamed { .. } => write!(f, "no directory has an entry for it"),
            Issue::CutOff { .. } => write!(f, "no path from the root leads to this directory"),
            Issue::Mended { .. } => write!(f, "its repair was interrupted"),
            Issue::Orphan { .. } => write!(f, "it was removed, but not freed"),
            Issue::Leaked { block, .. } => write!(f, "block {block} is allocated, but nothing uses it"),
        }
    }
}

/// Maximum number of issues of each kind in a report. Further ones are only counted.
pub const ISSUES_MAX: usize = 1000;

/// Result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Damage, leftovers and unnamed inodes, at most [`ISSUES_MAX`] of each.
    pub issues: Vec<Issue>,
    /// Number of issues that are damage.
    pub damage: u64,
    /// Number of leftovers of crashes.
    pub leftovers: u64,
    /// Number of inodes that have lost their names.
    #[serde(default)]
    pub unnamed: u64,
    /// Directories with names that cannot be read. A repair can bring them back.
    #[serde(default)]
    pub damaged_directories: BTreeSet<Ino>,
    /// Number of directories that the check reached.
    pub directories: u64,
    /// Number of other inodes that the check reached.
    pub files: u64,
    /// Number of names.
    pub names: u64,
    /// Number of blocks in use.
    pub blocks_used: u64,
    /// Number of leaked blocks.
    pub blocks_leaked: u64,
    /// Total number of blocks.
    pub blocks: u64,
}

impl Report {
    /// Whether nothing is damaged. There can be leftovers.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.damage == 0
    }

    /// Whether there is nothing to report at all.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.damage == 0 && self.leftovers == 0 && self.unnamed == 0
    }

    /// Returns the `later` report with only those issues that this one has as well. If the file system is in use, the others may
    /// be transient. If either list is full, returns the `later` report unchanged.
    #[must_use]
    pub fn confirmed_by(&self, later: &Report) -> Report {
        let full = self.issues.len() >= ISSUES_MAX || later.issues.len() >= ISSUES_MAX;
        if full {
            return later.clone();
        }
        let issues: Vec<Issue> = later.issues.iter().filter(|i| self.issues.contains(i)).cloned().collect();
        let count = |is: fn(&Issue) -> bool| issues.iter().filter(|issue| is(issue)).count() as u64;
        let (damage, leftovers) = (count(Issue::is_damage), count(Issue::is_leftover));
        Report { damage, leftovers, unnamed: issues.len() as u64 - damage - leftovers, issues, ..later.clone() }
    }

    fn add(&mut self, issue: Issue) {
        let count = match &issue {
            issue if issue.is_leftover() => &mut self.leftovers,
            issue if issue.is_damage() => &mut self.damage,
            _ => &mut self.unnamed,
        };
        *count += 1;
        if *count <= ISSUES_MAX as u64 {
            tracing::debug!(?issue, "fsck");
            self.issues.push(issue);
        }
    }
}

/// Progress of a check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Number of inodes marked so far.
    pub inodes: u64,
    /// Number of blocks whose tags were swept so far.
    pub swept: u64,
    /// Total number of blocks.
    pub blocks: u64,
}

struct Seen {
    records: u32,
    names: u32,
}

struct Checker<'a, S: BlockSource> {
    source: &'a S,
    report: Report,
    /// For each block: 0 if the check has not reached it, else a mark made from its owner and kind.
    marks: BTreeMap<MirrorId, Vec<u32>>,
    seen: BTreeMap<Ino, Seen>,
    hash: NameHash,
    /// Inodes whose blocks could not all be found. A block whose tag names one of them is not reported as leaked.
    partial: BTreeSet<u64>,
    /// Inodes that the check has not reached, but that have an entry in a directory.
    below: Vec<Ino>,
}

fn mark_of(owner: u64, kind: Kind) -> u32 {
    let mixed = (owner ^ (kind as u64) << 56).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 32) as u32 | 1
}

fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Checks a file system.
///
/// # Errors
/// Those of the source if it stops working altogether (`Lost`, `Shutdown`). Everything else is an issue in the report.
pub async fn check<S: BlockSource>(source: &S, progress: &mut (dyn FnMut(&Progress) + Send)) -> Result<Report, DiskError> {
    let mirrors = source.mirrors();
    let marks = mirrors.iter().map(|(mirror, blocks)| (*mirror, vec![0; *blocks as usize])).collect();
    let blocks = mirrors.iter().map(|(_, blocks)| u64::from(*blocks)).sum();
    let mut checker = Checker {
        source,
        report: Report { blocks, ..Report::default() },
        marks,
        seen: BTreeMap::new(),
        hash: NameHash::new(&[0; 16]),
        partial: BTreeSet::new(),
        below: Vec::new(),
    };
    let Some(first) = mirrors.iter().map(|(mirror, _)| *mirror).min() else {
        checker.report.add(Issue::Superblock { what: "there is no mirror".to_owned() });
        return Ok(checker.report);
    };
    let block = BlockNo::new(first, 0);
    let read = fatal(source.read(block.pack(), block).await)?;
    let superblock = match read.map_err(|e| e.to_string()).and_then(|b| Superblock::decode(&b, block).map_err(|e| e.to_string()))
    {
        Ok(superblock) => superblock,
        Err(what) => {
            checker.report.add(Issue::Superblock { what });
            let root = root_after(block);
            let inode = fatal(source.read(root.0, root.block()).await)?.ok().and_then(|bytes| Inode::decode(&bytes, root).ok());
            let Some(spare) = inode.and_then(|inode| Superblock::from_spare(root.0, &inode.spare)) else {
                return Ok(checker.report);
            };
            spare
        }
    };
    checker.hash = NameHash::new(&superblock.hash_key);
    checker.mark(Ino(0), block, Kind::Super);
    let mut state = Progress { blocks, ..Progress::default() };
    checker.mark_from(Ino(superblock.root), &mut state, progress).await?;
    checker.sweep(true, &mut state, progress).await?;
    checker.check_below().await?;
    checker.check_links();
    checker.sweep(false, &mut state, progress).await?;
    Ok(checker.report)
}

/// Separates errors that abort the check from those of a single block, which become issues.
fn fatal<T>(result: Result<T, DiskError>) -> Result<Result<T, DiskError>, DiskError> {
    match result {
        Err(error @ (DiskError::Lost | DiskError::Shutdown)) => Err(error),
        other => Ok(other),
    }
}

impl<S: BlockSource> Checker<'_, S> {
    /// Marks a block as used. Returns false if it is outside the file system or marked already.
    fn mark(&mut self, owner: Ino, block: BlockNo, kind: Kind) -> bool {
        let Some(mark) = self.marks.get_mut(&block.mirror).and_then(|m| m.get_mut(block.index as usize)) else {
            self.report.add(Issue::OutOfRange { owner, block });
            return false;
        };
        if *mark != 0 {
            self.report.add(Issue::UsedTwice { block, owner });
            return false;
        }
        *mark = mark_of(owner.0, kind);
        self.report.blocks_used += 1;
        true
    }

    fn is_marked(&self, block: BlockNo) -> bool {
        self.marks.get(&block.mirror).and_then(|m| m.get(block.index as usize)).is_some_and(|mark| *mark != 0)
    }

    async fn read(&mut self, owner: Ino, block: BlockNo) -> Result<Option<Bytes>, DiskError> {
        match fatal(self.source.read(owner.0, block).await)? {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) => {
                self.partial.insert(owner.0);
                self.report.add(Issue::Unreadable { block, owner, what: error.to_string() });
                Ok(None)
            }
        }
    }

    /// Reads an inode. Returns `None` if there is no readable one.
    async fn inode(&mut self, ino: Ino) -> Result<Option<Inode>, DiskError> {
        let bytes = match fatal(self.source.read(ino.0, ino.block()).await)? {
            Ok(bytes) => bytes,
            Err(DiskError::NoSuchBlock(_)) => return Ok(None),
            Err(error) => {
                if self.partial.insert(ino.0) {
                    self.report.add(Issue::Unreadable { block: ino.block(), owner: ino, what: error.to_string() });
                }
                return Ok(None);
            }
        };
        match Inode::decode(&bytes, ino) {
            Ok(inode) => Ok(Some(inode)),
            Err(FsError::Stale) => Ok(None),
            Err(error) => {
                if self.partial.insert(ino.0) {
                    self.report.add(Issue::Format { block: ino.block(), owner: ino, what: error.to_string() });
                }
                Ok(None)
            }
        }
    }

    async fn records(&mut self, inode: &Inode) -> Result<Vec<Parent>, DiskError> {
        let mut records = inode.parents.clone();
        for block in inode.overflow.iter().map(|b| BlockNo::unpack(*b)) {
            let Some(bytes) = self.read(inode.ino, block).await? else {
                continue;
            };
            let count = usize::from(get_u16(&bytes, 32));
            if check_header(&bytes, magic::PARENTS, block).is_err()
                || get_u64(&bytes, 16) != inode.ino.0
                || count > OVERFLOW_PARENTS
            {
                self.report.add(Issue::Format { block, owner: inode.ino, what: "damaged parent records".to_owned() });
                continue;
            }
            records.extend((0..count).map(|i| Parent::get(&bytes, OVERFLOW_AT + i * PARENT_LEN)));
        }
        Ok(records)
    }

    async fn mark_from(
        &mut self,
        root: Ino,
        state: &mut Progress,
        progress: &mut (dyn FnMut(&Progress) + Send),
    ) -> Result<(), DiskError> {
        let Some(inode) = self.inode(root).await?.filter(Inode::is_directory) else {
            self.report.add(Issue::Superblock { what: "there is no root directory".to_owned() });
            return Ok(());
        };
        self.seen.insert(root, Seen { records: inode.links, names: 1 });
        let mut directories = VecDeque::from([inode]);
        while let Some(dir) = directories.pop_front() {
            state.inodes += 1;
            progress(state);
            self.report.directories += 1;
            let entries = self.mark_inode(&dir).await?;
            let mut subdirs = 0;
            for (hash, value) in entries {
                let Some(bucket) = Bucket::decode(&value) else {
                    self.report.add(Issue::Format {
                        block: dir.ino.block(),
                        owner: dir.ino,
                        what: format!("damaged entry at {hash:#x}"),
                    });
                    continue;
                };
                for candidates in bucket.names() {
                    let Some((entry, inode)) = self.judge(&dir, hash, candidates).await? else {
                        continue;
                    };
                    self.report.names += 1;
                    if let Some(seen) = self.seen.get_mut(&entry.ino) {
                        seen.names += 1;
                        if inode.is_directory() {
                            self.report.add(Issue::DirectoryTwice { ino: entry.ino });
                        }
                        continue;
                    }
                    self.seen.insert(entry.ino, Seen { records: inode.links, names: 1 });
                    if inode.is_directory() {
                        subdirs += 1;
                        directories.push_back(inode);
                    } else {
                        state.inodes += 1;
                        self.report.files += 1;
                        self.mark_inode(&inode).await?;
                    }
                }
            }
            match dir.subdirs.cmp(&subdirs) {
                std::cmp::Ordering::Less => {
                    self.report.add(Issue::SubdirsTooFew { ino: dir.ino, stored: dir.subdirs, counted: subdirs });
                }
                std::cmp::Ordering::Greater => {
                    self.report.add(Issue::SubdirsTooMany { ino: dir.ino, stored: dir.subdirs, counted: subdirs });
                }
                std::cmp::Ordering::Equal => {}
            }
        }
        Ok(())
    }

    /// Returns the entry and the inode that a name leads to, if any.
    async fn judge(&mut self, dir: &Inode, hash: u64, candidates: &[Entry]) -> Result<Option<(Entry, Inode)>, DiskError> {
        let Some(first) = candidates.first() else {
            return Ok(None);
        };
        let name = &first.name;
        if self.hash.of(name) != hash {
            self.report.add(Issue::WrongHash { dir: dir.ino, name: text(name) });
        }
        let mut winner: Option<(Entry, Inode)> = None;
        for entry in candidates {
            let Some(inode) = self.inode(entry.ino).await?.filter(|inode| inode.generation == entry.generation) else {
                continue;
            };
            let valid = self.records(&inode).await?.contains(&entry.record(dir.ino, hash));
            if valid && winner.as_ref().is_none_or(|(w, _)| w.seq < entry.seq) {
                winner = Some((entry.clone(), inode));
            }
        }
        if candidates.len() > 1 || candidates.iter().any(|e| e.flagged) {
            self.report.add(Issue::Unsettled { dir: dir.ino, name: text(name) });
        } else if winner.is_none() {
            self.report.add(Issue::EntryWithoutInode { dir: dir.ino, name: text(name), ino: first.ino });
        }
        if let Some((entry, inode)) = &winner
            && inode.kind() != entry.kind
        {
            self.report.add(Issue::WrongEntryKind { dir: dir.ino, name: text(name), ino: entry.ino });
        }
        Ok(winner)
    }

    /// Marks all blocks of an inode. Returns the contents of its tree if it is a directory.
    async fn mark_inode(&mut self, inode: &Inode) -> Result<Vec<(u64, Bytes)>, DiskError> {
        let ino = inode.ino;
        if !self.mark(ino, ino.block(), Kind::Inode) {
            return Ok(Vec::new());
        }
        let before = self.report.blocks_used;
        for block in inode.overflow.iter().map(|b| BlockNo::unpack(*b)) {
            self.mark(ino, block, Kind::Attribute);
        }
        let records = self.records(inode).await?.len() as u32;
        if records != inode.links {
            self.report.add(Issue::WrongRecordCount { ino, stored: inode.links, counted: records });
        }
        let mut next = inode.attribute_block;
        for _ in 0..ATTRIBUTE_BLOCKS_MAX {
            if next == 0 {
                break;
            }
            let block = BlockNo::unpack(next);
            next = 0;
            if self.mark(ino, block, Kind::Attribute)
                && let Some(bytes) = self.read(ino, block).await?
            {
                match check_header(&bytes, magic::ATTRIBUTES, block) {
                    Ok(()) => next = get_u64(&bytes, ATTRIBUTES_NEXT_AT),
                    Err(error) => self.report.add(Issue::Format { block, owner: ino, what: error.to_string() }),
                }
            }
        }
        let mut entries = Vec::new();
        if let Body::Tree(root) = &inode.body {
            self.mark_tree(inode, root, &mut entries).await?;
        }
        if inode.kind() == FileKind::File {
            self.mark_extents(inode, &std::mem::take(&mut entries));
        }
        let counted = self.report.blocks_used - before;
        if inode.flags & MENDED != 0 {
            self.report.add(Issue::Mended { ino });
        }
        if inode.is_directory() && (self.partial.contains(&ino.0) || inode.flags & MENDED != 0) {
            self.report.damaged_directories.insert(ino);
        }
        if counted != inode.blocks && !self.partial.contains(&ino.0) {
            self.report.add(Issue::WrongBlockCount { ino, stored: inode.blocks, counted });
        }
        Ok(entries)
    }

    async fn mark_tree(&mut self, inode: &Inode, root: &Node, entries: &mut Vec<(u64, Bytes)>) -> Result<(), DiskError> {
        let kind = if inode.is_directory() { Kind::Directory } else { Kind::Extents };
        let mut pending = vec![(inode.ino.block(), root.clone())];
        let mut last: Option<u64> = None;
        while let Some((at, node)) = pending.pop() {
            let bad = |what: &str| Issue::Format { block: at, owner: inode.ino, what: what.to_owned() };
            let mut previous = None;
            let mut children = Vec::new();
            for index in 0..node.len() {
                let key = node.key(index);
                let Some(value) = node.value(index) else {
                    self.report.add(bad("a slot leads outside the node"));
                    continue;
                };
                if previous.is_some_and(|p| p >= key) {
                    self.report.add(bad("keys out of order"));
                }
                previous = Some(key);
                if node.level() == 0 {
                    if last.is_some_and(|l| l >= key) {
                        self.report.add(bad("a key is lower than those of the node before"));
                    }
                    last = Some(key);
                    entries.push((key, value));
                    continue;
                }
                let high = (index + 1 < node.len()).then(|| node.key(index + 1));
                children.push((BlockNo::unpack(get_u64(&value, 0)), high));
            }
            for (block, high) in children.into_iter().rev() {
                if !self.mark(inode.ino, block, kind) {
                    self.partial.insert(inode.ino.0);
                    continue;
                }
                let Some(bytes) = self.read(inode.ino, block).await? else {
                    continue;
                };
                match btree::decode_block(&bytes, block, inode) {
                    Ok(mut child) if child.level() + 1 == node.level() => {
                        if let Some(high) = high {
                            child.truncate(high);
                        }
                        pending.push((block, child));
                    }
                    Ok(_) => {
                        self.partial.insert(inode.ino.0);
                        self.report.add(Issue::Format { block, owner: inode.ino, what: "a tree node at the wrong level".into() });
                    }
                    Err(error) => {
                        self.partial.insert(inode.ino.0);
                        self.report.add(Issue::Format { block, owner: inode.ino, what: error.to_string() });
                    }
                }
            }
        }
        Ok(())
    }

    fn mark_extents(&mut self, inode: &Inode, entries: &[(u64, Bytes)]) {
        for (index, (key, value)) in entries.iter().enumerate() {
            let Some(extent) = ExtentRecord::decode(value) else {
                self.partial.insert(inode.ino.0);
                self.report.add(Issue::Format {
                    block: inode.ino.block(),
                    owner: inode.ino,
                    what: format!("damaged extent at {key}"),
                });
                continue;
            };
            // A record counts only up to the key of the next one.
            let room = entries.get(index + 1).map_or(u64::MAX, |(next, _)| next.saturating_sub(*key));
            let len = u64::from(extent.len).min(room) as u32;
            for index in extent.start.index..extent.start.index + len {
                if !self.mark(inode.ino, BlockNo::new(extent.start.mirror, index), Kind::Data) {
                    self.partial.insert(inode.ino.0);
                    break;
                }
            }
        }
    }

    fn check_links(&mut self) {
        for (ino, seen) in &self.seen {
            match seen.records.cmp(&seen.names) {
                std::cmp::Ordering::Equal => {}
                std::cmp::Ordering::Greater => {
                    self.report.add(Issue::RecordsWithoutEntry { ino: *ino, records: seen.records, names: seen.names });
                }
                std::cmp::Ordering::Less => {
                    self.report.add(Issue::WrongRecordCount { ino: *ino, stored: seen.records, counted: seen.names });
                }
            }
        }
    }

    /// Compares tags with marks. The first sweep handles unmarked inodes, because the blocks that an orphan owns are not
    /// leaks of their own. The second sweep compares all blocks.
    async fn sweep(
        &mut self,
        inodes: bool,
        state: &mut Progress,
        progress: &mut (dyn FnMut(&Progress) + Send),
    ) -> Result<(), DiskError> {
        const BATCH: u32 = 8192;
        for (mirror, blocks) in self.source.mirrors() {
            let mut index = 0;
            while index < blocks {
                let first = BlockNo::new(mirror, index);
                let tags = self.source.tags(first, BATCH.min(blocks - index)).await?;
                if tags.is_empty() {
                    return Err(DiskError::NoSuchBlock(first));
                }
                for (offset, tag) in (0..).zip(&tags) {
                    let block = BlockNo::new(mirror, index + offset);
                    if !inodes {
                        self.compare(block, tag);
                    } else if tag.kind == Kind::Inode && !self.is_marked(block) {
                        self.unreached(Ino(block.pack()), state, progress).await?;
                    }
                }
                index += tags.len() as u32;
                if !inodes {
                    state.swept += tags.len() as u64;
                    progress(state);
                }
            }
        }
        Ok(())
    }

    fn compare(&mut self, block: BlockNo, tag: &Tag) {
        let mark = self.marks.get(&block.mirror).and_then(|m| m.get(block.index as usize)).copied().unwrap_or(0);
        if mark != 0 && (tag.kind == Kind::Free || mark != mark_of(tag.owner, tag.kind)) {
            self.report.add(Issue::WrongTag { block, owner: tag.owner, kind: tag.kind as u8 });
        } else if mark == 0 && tag.kind != Kind::Free && !self.partial.contains(&tag.owner) {
            self.report.blocks_leaked += 1;
            self.report.add(Issue::Leaked { block, owner: tag.owner, kind: tag.kind as u8 });
        }
    }
}

const _: () = assert!(BLOCK_SIZE == 4096, "marks and tags are by blocks of 4 KiB");

mod unreached;

#[cfg(test)]
mod random_damage;
#[cfg(test)]
mod tests;
