//! `fsck`: checks a file system while programs use it, in a bounded amount of memory. It changes
//! nothing.
//!
//! The disks store each fact twice. A pointer and a tag both name a block's owner, and an entry and
//! a parent record both describe a name. So the check needs no map of the file system:
//! 1. The `survey` reads all structures in disk order, without tokens. It finds the inodes whose
//!    facts do not add up.
//! 2. A change in progress looks the same. So the check then `examine`s each of these suspects
//!    under its tokens.
//!
//! Excludes: the contents of files (the scrub of `mirror`), repairs (`repair`).

mod examine;
pub mod hurt;
mod issue;
mod snapshot_gaps;
mod survey;
mod walk;

pub use issue::{Issue, Name, Problem, cause};
pub(crate) use walk::{claim, possible_size};

use super::frozen::Frozen;
use crate::error::{FsError, Result, present};
use crate::ops::{FileSystem, first_block};
use crate::store::continuity::Continuity;
use crate::store::format::Superblock;
use crate::store::inode::Ino;
use crate::store::sweep::{Sweep, by_owner, owners_in};
use cluster::BoxFuture;
use cluster::config::SnapshotPoint;
use cluster::shell::pace::{Pace, Share};
use examine::Examiner;
use sld::Disk;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use survey::{Accounts, Survey};

/// Maximum number of issues of each kind in a report. Further ones are only counted.
pub const ISSUES_MAX: usize = 1000;
const SHARE: Share = Share {
    factor: 2,
    pause_max: Duration::from_millis(100),
};

/// Result of a check. On a file system in use, the totals are approximate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Damage, leftovers and unnamed inodes, at most [`ISSUES_MAX`] of each.
    pub issues: Vec<Issue>,
    /// Number of issues that are damage.
    pub damage: u64,
    /// Number of those that are only a [`Problem::LostTag`].
    pub lost_tags: u64,
    /// The first [`ISSUES_MAX`] inodes that some snapshots cannot read in full, with those
    /// snapshots. They do not count as damage, because no repair can help.
    pub snapshot_gaps: BTreeMap<Ino, BTreeSet<SnapshotPoint>>,
    /// Number of leftovers of crashes.
    pub leftovers: u64,
    /// Number of inodes that have lost their names.
    pub unnamed: u64,
    /// Number of directories.
    pub directories: u64,
    /// Number of other inodes.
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
    pub fn is_sound(&self) -> bool {
        self.damage == 0
    }

    /// Whether the damage, if there is any, concerns only the contents of files.
    pub fn has_sound_structures(&self) -> bool {
        self.damage == self.lost_tags
    }

    /// Whether there is nothing to report at all.
    pub fn is_clean(&self) -> bool {
        self.issues.is_empty()
    }

    fn add(&mut self, ino: Ino, problem: Problem) {
        let issue = Issue { ino, problem };
        let count = if matches!(issue.problem, Problem::LostTag(_)) {
            self.damage += 1;
            self.lost_tags += 1;
            self.lost_tags
        } else if issue.is_damage() {
            // No repair removes lost tags, so they must not crowd out the other damage.
            self.damage += 1;
            self.damage - self.lost_tags
        } else if issue.is_leftover() {
            self.leftovers += 1;
            self.leftovers
        } else {
            self.unnamed += 1;
            self.unnamed
        };
        if count <= ISSUES_MAX as u64 {
            tracing::debug!(?issue, "fsck");
            self.issues.push(issue);
        }
    }
}

/// Receives the progress of long work: the name of the current step, and its finished and total
/// parts.
pub type Progress<'a> = &'a mut (dyn FnMut(&str, u64, u64) + Send);

impl FileSystem {
    /// Checks the file system.
    ///
    /// # Errors
    /// Those of the disk if it stops working altogether. Everything else is an issue in the report.
    pub fn check<'a>(&'a self, progress: Progress<'a>) -> BoxFuture<'a, Result<Report>> {
        Box::pin(async move {
            let continuity = Continuity::begin(self.disk());
            let report = self.find_issues(progress).await?;
            // The blocks of two lineages look like damage.
            continuity.check_archive(self.disk())?;
            Ok(report)
        })
    }

    async fn find_issues(&self, progress: Progress<'_>) -> Result<Report> {
        self.sync().await?;
        let disk = self.disk();
        let usage = self.disk().usage().await?;
        let mut report = Report {
            blocks: usage.blocks,
            ..Report::default()
        };
        if !self.check_top(&mut report).await? {
            return Ok(report);
        }

        let mut survey = Survey::new(self);
        let mut sweep = Sweep::new(disk);
        let mut pace = Pace::new(SHARE, Some(self.activity()));
        while let Some(batch) = sweep.next(disk).await? {
            let done = report.blocks_used;
            let mut tell = || {
                progress(
                    "reading structures",
                    done,
                    done.max(usage.blocks - usage.free),
                )
            };
            tell();
            survey.add(&batch, &mut report, &mut tell).await?;
            pace.give_way(self.activity()).await;
        }

        let Some(suspects) = survey.suspects() else {
            return Ok(report);
        };

        let mut sweep = Sweep::new(disk);
        let mut done = 0;
        let used = report.blocks_used;
        while let Some(batch) = sweep.next(disk).await? {
            let mut tell = || progress("examining suspects", done, used.max(done));
            tell();
            let mut examiner = Examiner::new(self, &suspects, &mut report);
            for block in owners_in(&batch) {
                examiner.inode(Ino(block.pack()), &mut tell).await?;
            }
            for (owner, blocks) in by_owner(&batch, self.first_block()) {
                examiner.blocks(Ino(owner), &blocks).await?;
            }
            done += batch.len() as u64;
            pace.give_way(self.activity()).await;
        }

        report.blocks_used = used.saturating_sub(report.blocks_leaked);
        Ok(report)
    }

    /// Fails if an inode has damaged structures, or a pointer whose first `blocks` blocks disagree
    /// with their tags.
    pub(crate) async fn require_whole(&self, ino: Ino, blocks: u32) -> Result<()> {
        let Some(inode) = present(walk::peek(self.disk(), ino).await)? else {
            return Ok(());
        };
        let mut report = Report::default();
        Examiner::new(self, &Accounts::new(1), &mut report)
            .pointers(&inode, blocks)
            .await?;
        if report.has_sound_structures() {
            Ok(())
        } else {
            Err(FsError::corrupt(ino.block(), "the inode needs a repair"))
        }
    }

    /// Checks the superblock and the root directory. Returns false if the key of the name hash is
    /// lost with them.
    async fn check_top(&self, report: &mut Report) -> Result<bool> {
        let stored = Frozen::new(self.shared_disk());
        let block = first_block(self.disk())?;
        let read = async { Superblock::decode(&stored.read(self.whole(), block).await?, block) };
        if let Err(error) = damage(read.await)? {
            report.add(self.root(), Problem::Superblock(error));
        }
        if damage(self.require_root().await)?.is_err() {
            report.add(self.root(), Problem::NoRoot);
        }
        if let Some(quota_file) = self.disk().snapshots().quota_file {
            Examiner::new(self, &Accounts::new(1), report)
                .untagged_inode(Ino(quota_file))
                .await?;
        }
        Ok(self.superblock().hash_key != [0; 16] || report.is_sound())
    }
}

/// Separates errors that end the whole work (outer) from those of one damaged or vanished object
/// (inner).
pub(crate) fn damage<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if !error.is_damage() && error != FsError::Stale => Err(error),
        result => Ok(result),
    }
}

#[cfg(test)]
mod tests;
