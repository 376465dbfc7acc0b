//! Moves one run of a file to other blocks, in one operation.
//!
//! Invariants:
//! - The rules of `ops::data::relocate` hold. The data comes first, then the tree, and the old
//!   blocks go last. Nothing moves that a snapshot sees, and nothing while a copy is stale.
//! - The data passes its checksums on the way, so damage never gets valid ones.
//! - Only the tree changes. The times and the version of the data stay, and no watcher hears of it.
//!   Reserved blocks stay reserved.

use super::contents::Piece;
use super::targets::Targets;
use crate::store::extent::{self, RESIDUE, Removed, Run};
use crate::store::inode::{Body, FileKind, Inode, MENDED, PARTLY_FREED};
use crate::store::transaction::{Duty, Source, Transaction};
use crate::{FileSystem, FsError, Result};
use bytes::Bytes;
use sld::{After, Block, Content, Kind, RUN_MAX, RUN_MIN, Write, WriteClass};

/// The result of an attempt to move a piece.
pub(super) enum Shifted {
    /// This part has left its blocks. The file no longer uses those of the piece before it.
    Moved(Run),
    /// The file no longer uses the piece, or is about to free it.
    Gone,
    /// A snapshot sees the piece.
    Seen,
}

impl FileSystem {
    /// Moves the first run of a piece that its file still uses.
    ///
    /// # Errors
    /// `Again` if the snapshots have changed meanwhile, or the next target has its turn. `NoSpace`
    /// if the targets are full. `Busy` while a revert could undo a half of the move. `Stale`,
    /// `Corrupt`, and those of the disk.
    pub(super) async fn shift(&self, piece: &Piece, targets: &Targets) -> Result<Shifted> {
        let disk = self.disk();
        let (_tokens, mut inode) = self.load_to_change(piece.owner).await?;
        if disk.has_older_copy() || disk.awaits_repair() {
            return Err(FsError::Busy);
        }
        if inode.flags & MENDED != 0 {
            let why = "a repair still needs its blocks";
            return Err(FsError::corrupt(inode.ino.block(), why));
        }

        let Some(old) = first_in_place(Source::disk(disk), &inode, piece).await? else {
            return Ok(Shifted::Gone);
        };
        let snapshots = disk.snapshots();
        if piece.is_seen(&inode, &snapshots) {
            return Ok(Shifted::Seen);
        }

        let mut tx = self.transaction();
        tx.set_duty(Duty::Upkeep);
        tx.only_under(&snapshots);
        let extents = targets.allocate(&mut tx, old.len).await?;

        let places = Vec::from_iter(extent::written_blocks(&[old]));
        let data = disk.read_many(inode.object(), &places).await?;
        let mut new = Run::in_sequence(old.at, &extents);
        for run in &mut new {
            run.unwritten = old.unwritten;
            let rest = data.get((run.at - old.at) as usize..);
            fill(&mut tx, &inode, *run, rest.unwrap_or_default());
        }

        let after = [After::DataOf(inode.object())];
        let after = extent::replace(&mut tx, &mut inode, old.at, old.end(), &new, &after).await?;
        let written = inode.write_only_after(&mut tx, &after);
        let removed = Removed {
            extents: vec![old.extent()],
            after,
        };
        for free in removed.free(&mut tx, &inode, written) {
            tx.classify(free, WriteClass::FreeAfterMove);
        }
        tx.commit().await?;
        Ok(Shifted::Moved(old))
    }
}

/// The first run of a file that lies in a piece, in the place that the tags have shown.
async fn first_in_place(source: Source<'_>, inode: &Inode, piece: &Piece) -> Result<Option<Run>> {
    let has_runs = inode.kind() == FileKind::File && matches!(inode.body, Body::Tree(_));
    if !has_runs || inode.flags & PARTLY_FREED != 0 {
        return Ok(None);
    }

    // An unfinished truncation is about to free the blocks beyond the end.
    let mut end = piece.run.end();
    if inode.flags & RESIDUE != 0 {
        end = end.min(inode.size.div_ceil(cluster::BLOCK_SIZE as u64));
    }
    let runs = extent::map(source, inode, piece.run.at, end).await?;
    let is_in_place = |run: &Run| run.start == piece.run.block(run.at);
    Ok(runs.into_iter().find(is_in_place))
}

/// Writes the blocks of a new run. `data` begins with their contents, unless they are reserved.
fn fill(tx: &mut Transaction<'_>, inode: &Inode, run: Run, data: &[Block]) {
    let mut done = 0;
    while done < run.len {
        let left = run.len - done;
        let (len, content) = if run.unwritten {
            (left, Content::Zeros)
        } else {
            let len = if left < RUN_MIN { 1 } else { left.min(RUN_MAX) };
            let blocks = &data[done as usize..][..len as usize];
            (len, Content::Data(Bytes::from(blocks.concat())))
        };

        let at = run.at + u64::from(done);
        tx.push(Write {
            block: run.block(at),
            len,
            object: inode.object(),
            content,
            tag: inode.tag(Kind::Data, at),
            class: WriteClass::FreshData,
            after: Vec::new(),
        });
        done += len;
    }
}
