//! Repairs the damage that a check has found, while programs use the file system.
//!
//! A repair first takes everything that another copy still has. It then rebuilds each structure
//! from the other side of its facts: a directory from parent records, a file's tree from tags, an
//! inode from its entry. It frees nothing. Afterwards the collector corrects counts, and moves
//! inodes without a name to `lost+found`.
//!
//! Invariants:
//! - Each step is an ordinary operation, so a second repair continues after a crash.
//! - No step replaces a block while a copy is missing, because that copy may be good.

mod announcer;
mod archives;
mod claims;
mod directories;
mod extents;
mod inodes;
mod marks;
mod renames;
mod snapshots;
mod stray_copies;

pub use announcer::Announcer;
pub(crate) use claims::parts_in_use;

use super::check::{Issue, Name, Problem, Progress, Report, damage};
use crate::error::{FsError, Result};
use crate::ops::FileSystem;
use crate::store::continuity::Continuity;
use crate::store::inode::{FileKind, Ino};
use crate::store::sweep::{Sizes, TAGS_MAX};
use cluster::{BlockNo, BoxFuture};
use sld::Purpose;
use std::collections::BTreeSet;
use std::fmt;

/// Maximum number of rounds. A round can uncover further damage, and a report lists only so many
/// issues.
const ROUNDS_MAX: usize = 100;

/// Returns whether all copies have been available since the repair began.
pub type IsWhole<'a> = &'a (dyn Fn() -> bool + Send + Sync);

/// Hears of the changes that a repair is about to make.
pub type Announce<'a> = &'a mut (dyn Announcer + 'a);

/// A change that a repair makes to an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Writes the superblock again.
    Superblock,
    /// Replaces the damaged inode of the root directory.
    Root,
    /// Replaces the damaged inode that one of this directory's names leads to.
    Child(Name),
    /// Replaces a damaged inode that has no known name.
    Inode,
    /// Corrects the inode's fields, and drops its unreadable attributes and parent records.
    Fields,
    /// Raises the directory's counter to this value.
    Counter(u64),
    /// Removes an entry from the directory.
    Remove(Name),
    /// Makes an entry valid again whose inode a revert has left with another name.
    Reattach(Name),
    /// Gives the directory its names back.
    Names,
    /// Rebuilds the file's tree.
    Extents,
    /// Drops the damaged parts of the inode's archive.
    Archive,
    /// Records in the inode's archive that a revert has cost some snapshots a part of it.
    SnapshotGap,
    /// Drops the damaged accounts of the quotas.
    QuotaFile,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Superblock => write!(f, "write the superblock again"),
            Change::Root => write!(
                f,
                "rebuild the root directory; only root can use it until you set its owner and mode"
            ),
            Change::Child(name) if name.entry.kind == FileKind::Directory => {
                write!(
                    f,
                    "rebuild the directory {name}; only root can use it until you set its owner \
                     and mode"
                )
            }
            Change::Child(name) => write!(f, "move the remains of {name} to lost+found"),
            Change::Inode => write!(f, "move its remains to lost+found"),
            Change::Fields => write!(
                f,
                "correct its inode, and drop unreadable attributes and links"
            ),
            Change::Counter(_) => write!(f, "raise its counter of names"),
            Change::Remove(name) => write!(
                f,
                "remove the entry {name}; a file without another name goes to lost+found"
            ),
            Change::Reattach(name) => {
                write!(f, "keep the name {name}, which a rename had changed")
            }
            Change::SnapshotGap => write!(
                f,
                "record that snapshots have lost a part of it; 'pulsar fsck' names them"
            ),
            Change::Names => write!(
                f,
                "restore the names of its intact files; compare it with a backup, because damaged \
                 files may be gone"
            ),
            Change::QuotaFile => {
                write!(
                    f,
                    "drop the damaged quotas; check the limits with 'pulsar quota list', and set \
                     them again. Accounts without their limits cannot grow until you do that, or \
                     run 'pulsar quota ack'"
                )
            }
            Change::Archive => write!(
                f,
                "drop the damaged blocks from its snapshots; reading them there fails"
            ),
            Change::Extents => write!(
                f,
                "rebuild its list of blocks; check its contents, because missing blocks read as \
                 zeros"
            ),
        }
    }
}

/// A change that a repair has tried, with its result.
pub type Tried = (Ino, Change, Result<()>);

impl FileSystem {
    /// The changes that the issues of a check call for, unless another copy has the blocks.
    pub fn plan_repair<'a>(&'a self, found: &'a Report) -> BoxFuture<'a, Vec<(Ino, Change)>> {
        Box::pin(async move {
            let leads_to = |ino: Ino, issue: &Issue| match &issue.problem {
                Problem::DamagedEntry(name) => name.entry.ino == ino,
                _ => false,
            };
            let mut plan = Vec::new();
            for Issue { ino, problem } in &found.issues {
                let change = match problem {
                    Problem::Superblock(FsError::TooNew(_))
                    | Problem::Tree(FsError::TooNew(_))
                    | Problem::Fields(FsError::TooNew(_)) => continue,
                    Problem::Superblock(_) => Change::Superblock,
                    Problem::Inode(_) | Problem::Tree(_)
                        if self.disk().snapshots().quota_file == Some(ino.0) =>
                    {
                        Change::QuotaFile
                    }
                    Problem::NoRoot if self.superblock().hash_key != [0; 16] => Change::Root,
                    Problem::DamagedEntry(name)
                        if self.is_tagged_otherwise(name.entry.ino).await =>
                    {
                        Change::Remove(name.clone())
                    }
                    Problem::DamagedEntry(name) => Change::Child(name.clone()),
                    Problem::Inode(_)
                        if *ino != self.root()
                            && !found.issues.iter().any(|issue| leads_to(*ino, issue)) =>
                    {
                        Change::Inode
                    }
                    Problem::Archive(_) => Change::Archive,
                    Problem::Fields(_) | Problem::Tree(_) | Problem::WrongPointer(_)
                        if self.is_removed(*ino).await =>
                    {
                        Change::Archive
                    }
                    Problem::Fields(_) => Change::Fields,
                    Problem::CounterTooLow(seq) => Change::Counter(*seq),
                    Problem::EntryWithoutInode(name)
                        if self.is_half_renamed(*ino, name).await == Ok(true) =>
                    {
                        Change::Reattach(name.clone())
                    }
                    Problem::EntryWithoutInode(name) | Problem::WrongEntry(name, _) => {
                        Change::Remove(name.clone())
                    }
                    Problem::Tree(_)
                    | Problem::WrongPointer(_)
                    | Problem::TornSplit
                    | Problem::Mended => match self.inode(*ino).await.map(|inode| inode.kind()) {
                        Ok(FileKind::Directory) => Change::Names,
                        Ok(FileKind::File) => Change::Extents,
                        _ => continue,
                    },
                    _ => continue,
                };
                if !plan.contains(&(*ino, change.clone())) {
                    plan.push((*ino, change));
                }
            }

            // The removal of a name can touch other leaves, so these must be whole first.
            plan.sort_by_key(|(_, change)| *change != Change::Names);
            plan
        })
    }

    /// Brings all outdated copies of blocks up to date, and then checks the file system.
    pub fn take_from_copies<'a>(
        &'a self,
        found: Report,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Report>> {
        Box::pin(async move {
            let sizes = Sizes::of(self.disk());
            let mut position = BlockNo::default();
            let mut done = 0;
            while let Some(blocks) = sizes.next(position, TAGS_MAX) {
                if !self.disk().compare(blocks).await? {
                    // A copy may have missed the first request. Other nodes may have cached an
                    // outdated version.
                    self.disk().compare(blocks).await?;
                    let tags = sld::each_tag(self.disk(), blocks).await?;
                    let owners: BTreeSet<Ino> = tags
                        .iter()
                        .flatten()
                        .map(|tag| Ino(tag.owner))
                        .filter(|ino| sizes.contain(ino.block(), 1))
                        .collect();
                    for ino in owners {
                        self.read_anew(ino).await?;
                    }
                }

                position = self.disk().skip_empty(blocks.end()).await;
                done += u64::from(position.index - blocks.start.index);
                progress("comparing copies", done, sizes.blocks());
            }

            if found.is_clean() {
                return Ok(found);
            }

            // A scrub may have replaced outdated versions that caches still have.
            for issue in &found.issues {
                let mut inodes: Vec<Ino> = self
                    .records(issue.ino)
                    .await
                    .iter()
                    .flatten()
                    .map(|record| Ino(record.dir))
                    .collect();
                inodes.push(issue.ino);

                if let Problem::EntryWithoutInode(name) | Problem::WrongEntry(name, _) =
                    &issue.problem
                {
                    inodes.push(name.entry.ino);
                }

                inodes.retain(|ino| sizes.contain(ino.block(), 1));
                for ino in inodes {
                    self.read_anew(ino).await?;
                }
            }

            self.check(progress).await
        })
    }

    /// Repairs what a check has found. No collector may run meanwhile. Returns the changes, and the
    /// report of a later check.
    ///
    /// # Errors
    /// `Again` if a copy went missing; `NoSpace`; those of the disk. A second repair then
    /// continues.
    pub fn repair<'a>(
        &'a self,
        found: Report,
        is_whole: IsWhole<'a>,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<(Vec<Tried>, Report)>> {
        Box::pin(async move {
            self.repair_except(BTreeSet::new(), found, is_whole, &mut |_| {}, progress)
                .await
        })
    }

    /// Like `repair`, but leaves some inodes as they are, and announces the others.
    pub fn repair_except<'a>(
        &'a self,
        spared: BTreeSet<Ino>,
        found: Report,
        is_whole: IsWhole<'a>,
        announce: Announce<'a>,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<(Vec<Tried>, Report)>> {
        Box::pin(async move {
            let fs = self.for_purpose(Purpose::Repair);
            let (mut tried, mut found) = fs
                .run_rounds(spared, found, is_whole, announce, progress)
                .await?;
            let snapshots = fs.disk().snapshots();
            let has_archives = !snapshots.all.is_empty() || snapshots.unswept.is_some();
            if fs.disk().awaits_repair() && has_archives {
                let continuity = Continuity::begin(fs.disk());
                tried.extend(Box::pin(fs.settle_claims(is_whole, progress)).await?);
                continuity.flush(fs.disk()).await?;
                tried.extend(Box::pin(fs.mend_snapshots(is_whole, progress)).await?);
                // The mirrors may open only when the records are durable.
                continuity.flush(fs.disk()).await?;
                found = fs.check(progress).await?;
            }
            Ok((tried, found))
        })
    }

    /// Repairs and checks in turns, until no change is left that has not been tried.
    async fn run_rounds(
        &self,
        spared: BTreeSet<Ino>,
        found: Report,
        is_whole: IsWhole<'_>,
        announce: Announce<'_>,
        progress: Progress<'_>,
    ) -> Result<(Vec<Tried>, Report)> {
        let mut found = self.take_from_copies(found, progress).await?;
        let mut tried = Vec::<Tried>::new();
        for _ in 0..ROUNDS_MAX {
            let mut plan = self.plan_repair(&found).await;
            plan.retain(|(ino, change)| match change {
                Change::Child(name) => !spared.contains(&name.entry.ino),
                _ => !spared.contains(ino),
            });
            plan.retain(|(ino, change)| {
                !tried
                    .iter()
                    .any(|before| (before.0, &before.1) == (*ino, change))
            });

            // Each other change of an inode adds to its archive, and fails if that is damaged.
            if plan.iter().any(|(_, change)| *change == Change::Archive) {
                plan.retain(|(_, change)| *change == Change::Archive);
            }

            // An inode's name may turn up in a later round, and it says more about the inode.
            if plan.iter().any(|(_, change)| *change != Change::Inode) {
                plan.retain(|(_, change)| *change != Change::Inode);
            }
            if !is_whole() {
                return Err(FsError::Again);
            }
            if plan.is_empty() {
                break;
            }

            announce.announce(&plan).await;
            let applied = self.apply(plan, is_whole, progress).await;
            if self.has_quotas() {
                // A later round mends a damaged quota file.
                let _ = damage(self.patiently(|| self.call_for_count()).await)?;
            }

            tried.extend(applied?);
            found = self.check(progress).await?;
        }

        Ok((tried, found))
    }

    async fn apply(
        &self,
        plan: Vec<(Ino, Change)>,
        is_whole: IsWhole<'_>,
        progress: Progress<'_>,
    ) -> Result<Vec<Tried>> {
        let all = |wanted: Change| -> BTreeSet<Ino> {
            plan.iter()
                .filter(|step| step.1 == wanted)
                .map(|step| step.0)
                .collect()
        };
        let dirs = all(Change::Names);
        let files = all(Change::Extents);
        let names = if dirs.is_empty() {
            Vec::new()
        } else {
            self.lost_names(&dirs, progress).await?
        };
        let mut files = self.search_extents(&files, progress).await?;
        let births = self.search_births(all(Change::Inode), progress).await?;
        let replaced = |(ino, change): &(Ino, Change)| match change {
            Change::Child(name) => Some(name.entry.ino),
            change => matches!(change, Change::Root | Change::Inode).then_some(*ino),
        };
        let archives = self
            .search_archives(&plan.iter().filter_map(replaced).collect(), progress)
            .await?;
        let past = |ino| archives.get(&ino).copied();
        let mut tried = Vec::new();

        for (ino, change) in plan {
            let result = match &change {
                Change::Superblock => self.rewrite_superblock().await,
                Change::Child(name) => {
                    self.replace_inode(
                        name.entry.ino,
                        Some((ino, name)),
                        None,
                        past(name.entry.ino),
                        is_whole,
                    )
                    .await
                }
                Change::Root => self.replace_root(past(ino), is_whole).await,
                Change::Inode => {
                    let birth = births.get(&ino).copied();
                    self.replace_inode(ino, None, birth, past(ino), is_whole)
                        .await
                }
                Change::Fields => self.mend_fields(ino, is_whole).await,
                Change::Counter(seq) => self.raise_counter(ino, *seq, is_whole).await,
                Change::Remove(name) => self.remove_entry(ino, name, is_whole).await,
                Change::Reattach(name) => self.reattach(ino, name, is_whole).await,
                Change::SnapshotGap => unreachable!("only `mend_snapshots` makes this change"),
                Change::Names => self.mend_directory(ino, is_whole).await.map(drop),
                Change::Extents => {
                    self.rebuild_extents(ino, files.remove(&ino), is_whole)
                        .await
                }
                Change::Archive => self.mend_archive(ino, is_whole).await,
                Change::QuotaFile => self.mend_quota_file(ino, is_whole).await,
            };

            // A program may have removed the inode meanwhile.
            let result = result.map_err(|error| {
                if matches!(error, FsError::NotFound | FsError::NotDirectory) {
                    FsError::Stale
                } else {
                    error
                }
            });
            tried.push((ino, change, damage(result)?));
        }

        if !dirs.is_empty() {
            self.restore_names(&dirs, &names).await?;
        }
        Ok(tried)
    }
}

#[cfg(test)]
mod tests;
