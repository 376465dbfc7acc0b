//! The compaction: moves file data out of sparsely used regions, so that these can go back to the
//! pool.
//!
//! A [`Survey`] chooses the *sources*, which it can empty completely, and the *targets*, whose
//! holes take their data. A [`Compaction`] then passes over both in the order of their addresses.
//! Each works in short steps, and the caller may pause or end it at any moment. Neither stores
//! anything, so the next run simply begins with another survey.
//!
//! Invariants:
//! - Data goes only to targets. They were in use at the survey, and none of them is a source.
//! - Only file data moves, under the rules of `shift`. An inode's number is its address, so each
//!   structure keeps its region.
//!
//! Excludes: the trim, the pace, and keeping a second run out (all in `node`).

mod contents;
mod shift;
mod survey;
mod targets;

pub use survey::{Forecast, Region, Survey};

use crate::{FileSystem, FsError, Ino, Result};
use cluster::BoxFuture;
use contents::{Contents, Piece};
use shift::Shifted;
use sld::{DiskError, Extent, FlushTarget, RUN_MAX};
use std::collections::{BTreeSet, VecDeque};
use targets::Targets;

/// A step ends with the piece that reaches this many blocks: 16 MiB. A rotating disk reads them in
/// one pass, and writes them in another.
const STEP_BLOCKS: u32 = 4096;
/// The most pieces in one step.
const STEP_PIECES_MAX: usize = 128;

/// A region that the compaction empties.
#[derive(Clone, Copy, Debug)]
struct Source {
    region: Extent,
    /// The number of its blocks that were in use at the survey.
    used: u32,
}

/// The work that a compaction has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Achieved {
    /// The part of [`Forecast::copied`] that it has dealt with, in blocks.
    pub passed: u64,
    /// The number of blocks that it has moved.
    pub copied: u64,
    /// The number of sources that it has left, because a snapshot has come to see their data.
    pub left_for_snapshots: u64,
    /// The number of those that it has left, because they have damage.
    pub left_for_damage: u64,
    /// The number of those that it has left, because the targets are full.
    pub left_for_space: u64,
}

/// The work that follows from a survey.
pub struct Compaction {
    sources: VecDeque<Source>,
    targets: Targets,
    /// The rest of the source that is being emptied.
    pieces: VecDeque<Piece>,
    /// The value of [`Achieved::passed`] at the end of that source.
    passed_at_end: u64,
    /// The large files whose structures all copies have confirmed. Repeating that for each of their
    /// regions would take quadratic time.
    confirmed: BTreeSet<Ino>,
    achieved: Achieved,
}

impl Compaction {
    fn new(mut sources: Vec<Source>, targets: Vec<Extent>) -> Compaction {
        sources.sort_by_key(|source| source.region.start);
        Compaction {
            sources: sources.into(),
            targets: Targets::new(targets),
            pieces: VecDeque::new(),
            passed_at_end: 0,
            confirmed: BTreeSet::new(),
            achieved: Achieved::default(),
        }
    }

    /// What it has done so far.
    #[must_use]
    pub fn achieved(&self) -> Achieved {
        self.achieved
    }

    /// Moves some data, and makes that durable. Returns false at the end.
    ///
    /// # Errors
    /// `Busy` while a copy is stale, or a mirror waits for a repair. Those of the disk if it stops
    /// working altogether. Damage only leaves its region as it is.
    pub fn step<'a>(&'a mut self, fs: &'a FileSystem) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            if self.pieces.is_empty() {
                let Some(source) = self.sources.pop_front() else {
                    return Ok(false);
                };
                self.passed_at_end += u64::from(source.used);
                let begun = self.begin(fs, source.region).await;
                self.leave_if_damaged(begun)?;
            }

            let pieces = self.next_pieces();
            let moved = self.move_all(fs, &pieces).await;
            self.leave_if_damaged(moved)?;
            if self.pieces.is_empty() {
                self.achieved.passed = self.passed_at_end;
            }

            let owners = pieces.iter().map(|piece| piece.owner.object());
            let owners = Vec::from_iter(owners.map(FlushTarget::Object));
            match fs.disk().flush_quietly(&owners).await {
                // A move that is lost leaves the data where it was.
                Ok(()) | Err(DiskError::Lost) => Ok(true),
                Err(error) => Err(error.into()),
            }
        })
    }

    /// Finds the data of a source anew, because programs may have changed it since the survey.
    async fn begin(&mut self, fs: &FileSystem, region: Extent) -> Result<()> {
        // After a new snapshot, the comparison would read each remaining source in vain.
        if Contents::of(fs, region).await?.is_seen {
            self.achieved.left_for_snapshots += 1;
            return Ok(());
        }

        // A copy that has silently lost a write has valid checksums. A move of its version would
        // destroy the newer one, which a scrub could still have brought back.
        if !fs.disk().compare(region).await? {
            self.confirmed.clear();
        }

        let contents = Contents::of(fs, region).await?;
        if contents.has_lost_tags {
            self.achieved.left_for_damage += 1;
        } else if contents.is_seen {
            self.achieved.left_for_snapshots += 1;
        } else if contents.structures == 0 {
            self.pieces = contents.pieces.into();
        }
        Ok(())
    }

    fn next_pieces(&mut self) -> Vec<Piece> {
        let mut pieces = Vec::new();
        let mut blocks = 0;
        while blocks < STEP_BLOCKS
            && pieces.len() < STEP_PIECES_MAX
            && let Some(piece) = self.pieces.pop_front()
        {
            blocks += piece.run.len;
            pieces.push(piece);
        }
        pieces
    }

    /// Gives the source up at the first piece that must stay, because it keeps the whole region.
    async fn move_all(&mut self, fs: &FileSystem, pieces: &[Piece]) -> Result<()> {
        self.prepare(fs, pieces).await?;
        for piece in pieces {
            let mut rest = Some(piece.run);
            while let Some(run) = rest {
                let part = Piece { run, ..*piece };
                let left = match fs.patiently(|| fs.shift(&part, &self.targets)).await {
                    Ok(Shifted::Moved(moved)) => {
                        self.achieved.copied += u64::from(moved.len);
                        rest = run.clip(moved.end(), u64::MAX);
                        continue;
                    }
                    Ok(Shifted::Gone) | Err(FsError::Stale) => break,
                    Err(FsError::Again) => continue,
                    Ok(Shifted::Seen) => &mut self.achieved.left_for_snapshots,
                    Err(FsError::NoSpace) => &mut self.achieved.left_for_space,
                    Err(error) => return Err(error),
                };
                *left += 1;
                self.pieces.clear();
                return Ok(());
            }

            let passed = self.achieved.passed + u64::from(piece.run.len);
            self.achieved.passed = passed.min(self.passed_at_end);
        }
        Ok(())
    }

    /// Makes sure that no owner of these pieces comes from an outdated copy. Then fetches the short
    /// pieces in one pass, so that they do not cost a seek each.
    async fn prepare(&mut self, fs: &FileSystem, pieces: &[Piece]) -> Result<()> {
        let owners = BTreeSet::from_iter(pieces.iter().map(|piece| piece.owner));
        // A scrub may have replaced an outdated copy since this node has cached its blocks.
        for owner in owners.intersection(&self.confirmed) {
            fs.patiently(|| fs.read_anew(*owner)).await?;
        }
        for owner in owners.difference(&self.confirmed) {
            match fs.patiently(|| fs.require_current(*owner)).await {
                // The copies agree afterwards in any case.
                Ok(()) | Err(FsError::Again | FsError::Stale) => {}
                Err(error) => return Err(error),
            }
        }
        let of_large_files = pieces.iter().filter(|piece| piece.run.at >= RUN_MAX.into());
        self.confirmed
            .extend(of_large_files.map(|piece| piece.owner));

        let mut wanted = Vec::from_iter(owners.iter().map(|ino| (ino.object(), ino.block())));
        for piece in pieces.iter().filter(|piece| piece.run.len < RUN_MAX) {
            let blocks = piece.run.extent().blocks();
            wanted.extend(blocks.map(|block| (piece.owner.object(), block)));
        }
        fs.disk().load(wanted).await;
        Ok(())
    }

    fn leave_if_damaged(&mut self, result: Result<()>) -> Result<()> {
        match result {
            Err(error) if error.is_damage() => {
                tracing::warn!(%error, "the compaction leaves a region with damage");
                self.achieved.left_for_damage += 1;
                self.pieces.clear();
                Ok(())
            }
            other => other,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
