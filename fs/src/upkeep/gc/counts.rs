//! Corrects counts that a crash can leave wrong: the blocks of an inode, and the directories in a
//! directory.
//!
//! The collector counts in batches and releases the token in between, so that others wait for one
//! batch at most. If the inode changes meanwhile, this run skips it, and a later one corrects it.

use super::leaks::structures;
use crate::error::{FsError, Result, present};
use crate::ops::{FileSystem, Locks};
use crate::store::format::Time;
use crate::store::inode::{Body, FileKind, Ino, Inode};
use crate::store::transaction::{Duty, Source};
use crate::store::{directory, extent};
use sld::Mode;

/// Number of names, or of runs of a file's blocks, that are counted while the token is held.
const PORTION: usize = 256;

/// Fields that show whether an inode has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct State {
    generation: u64,
    ctime: Time,
    data_version: u64,
    blocks: u64,
    subdirs: u32,
}

impl State {
    fn of(inode: &Inode) -> Self {
        let Inode {
            generation,
            ctime,
            data_version,
            blocks,
            subdirs,
            ..
        } = *inode;
        State {
            generation,
            ctime,
            data_version,
            blocks,
            subdirs,
        }
    }
}

/// How much of an inode has been counted.
#[derive(Clone, Copy, Default)]
struct Counted {
    blocks: u64,
    subdirs: u32,
    /// Where to continue; `None` at the end.
    next: Option<u64>,
}

impl FileSystem {
    /// Counts the blocks and directories of an inode, and corrects its counts. Returns true if they
    /// were wrong.
    pub(super) async fn collect_counts(&self, ino: Ino, dry_run: bool) -> Result<bool> {
        let mut began = None;
        let mut counted = Counted::default();
        loop {
            let _tokens = self.tokens(&[(ino.object(), Mode::Shared)]).await?;
            let source = Source::disk(self.disk());
            let Some(inode) = present(self.load(source, ino).await)? else {
                return Ok(false);
            };

            let state = State::of(&inode);
            counted = match began {
                None => count_own(source, &inode).await?,
                Some(began) if began != state => return Ok(false),
                Some(_) => count_more(source, &inode, counted).await?,
            };
            began = Some(state);
            if counted.next.is_none() {
                break;
            }
        }

        let Some(began) =
            began.filter(|s| (s.blocks, s.subdirs) != (counted.blocks, counted.subdirs))
        else {
            return Ok(false);
        };

        if !dry_run {
            self.require_current(ino).await?;
        }

        let mut work = self
            .begin_for(
                Duty::Upkeep,
                &mut Locks::new([(ino.object(), Mode::Exclusive)]),
            )
            .await?;
        if present(work.load(ino).await)?.is_none_or(|inode| State::of(inode) != began) {
            return Ok(false);
        }

        if !dry_run {
            let inode = work.inodes.get_mut(&ino).ok_or(FsError::Stale)?;
            inode.blocks = counted.blocks;
            inode.subdirs = counted.subdirs;
            inode.write(&mut work.tx, &[]);
            work.commit().await?;
        }
        Ok(true)
    }
}

/// Whether an inode's counts are right. The caller must keep it from changing.
pub(super) async fn are_right(source: Source<'_>, inode: &Inode) -> Result<bool> {
    let mut counted = count_own(source, inode).await?;
    while counted.next.is_some() {
        counted = count_more(source, inode, counted).await?;
    }
    Ok((inode.blocks, inode.subdirs) == (counted.blocks, counted.subdirs))
}

/// Counts the blocks that an inode owns besides its own, without a file's data.
async fn count_own(source: Source<'_>, inode: &Inode) -> Result<Counted> {
    let blocks = structures(source, inode).await?.len() as u64;
    let is_tree = matches!(inode.body, Body::Tree(_));
    let has_more = is_tree && matches!(inode.kind(), FileKind::File | FileKind::Directory);
    Ok(Counted {
        blocks,
        subdirs: 0,
        next: has_more.then_some(0),
    })
}

/// Counts the next batch of a file's data, or of a directory's names. The names must be settled
/// already.
async fn count_more(source: Source<'_>, inode: &Inode, mut counted: Counted) -> Result<Counted> {
    let mut at = counted.next.take().unwrap_or(0);
    if inode.is_directory() {
        let listed = directory::list(source, inode, at, PORTION).await?;
        counted.next = listed.last().map(|last| last.position);
        let is_dir = |name: &&directory::Listed| {
            name.candidates
                .iter()
                .any(|entry| entry.kind == FileKind::Directory)
        };
        counted.subdirs += listed.iter().filter(is_dir).count() as u32;
        return Ok(counted);
    }

    for _ in 0..PORTION {
        let Some(run) = extent::next(source, inode, at).await? else {
            return Ok(counted);
        };
        at = run.end();
        counted.blocks += u64::from(run.len);
    }

    counted.next = Some(at);
    Ok(counted)
}
