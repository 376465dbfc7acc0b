//! Blocks that a file has beyond its end. Either a truncation has not freed them yet, or a program
//! has reserved them. Or an append wrote them, and a crash came before the new size was durable.
//!
//! Invariants:
//! - When the file grows, their old contents stay invisible. Those that a truncation left are
//!   removed. The others are made to read as zeros (`hide`).
//! - A write removes only those that it grows over, if the inode itself has the whole tree
//!   (`make_way`). So a program that overwrites a large file need not wait until the truncation is
//!   complete.
//!
//! Excludes: the rest of the last block (`zero_tail`).

use super::{BS, FREE_MAX, blocks_of};
use crate::store::extent::{self, RESIDUE, Run};
use crate::store::inode::{Body, Inode, MENDED};
use crate::store::transaction::{Duty, Source, Transaction};
use crate::{FileSystem, Ino, Result};
use bytes::Bytes;
use sld::After;

/// Maximum number of runs that one operation makes read as zeros.
const RUNS_MAX: usize = 256;

/// Whether a file that must grow has data beyond its end that must stay invisible. Only blocks
/// before `to` count: the current change writes later ones, or leaves them beyond the end.
pub(super) async fn is_in_the_way(source: Source<'_>, inode: &Inode, to: u64) -> Result<bool> {
    if inode.flags & RESIDUE != 0 {
        return Ok(true);
    }
    let mut at = blocks_of(inode.size);
    while at < to && matches!(inode.body, Body::Tree(_)) {
        match extent::next(source, inode, at).await? {
            Some(run) if run.at < to && !run.unwritten => return Ok(true),
            Some(run) => at = run.end(),
            None => break,
        }
    }
    Ok(false)
}

/// Whether a file has blocks in this range.
async fn has_blocks(source: Source<'_>, inode: &Inode, from: u64, to: u64) -> Result<bool> {
    if !matches!(inode.body, Body::Tree(_)) {
        return Ok(false);
    }
    let next = extent::next(source, inode, from).await?;
    Ok(next.is_some_and(|run| run.at < to))
}

/// Whether a truncation has left blocks that can stay while the file grows. The tree must be in the
/// inode. Otherwise a crash could combine a changed node with the old size, and show new data in
/// the old file.
fn can_stay(inode: &Inode) -> bool {
    inode.flags & RESIDUE != 0 && inode.root().is_ok_and(|root| root.level() == 0)
}

/// The offset up to which a write of `offset..end` beyond the end of the file must clear old data;
/// `None` if there is none.
pub(super) async fn in_the_way_of_write(
    source: Source<'_>,
    inode: &Inode,
    offset: u64,
    end: u64,
) -> Result<Option<u64>> {
    if !can_stay(inode) {
        let has_old_data = is_in_the_way(source, inode, offset / BS).await?;
        return Ok(has_old_data.then_some(offset));
    }

    // The write must not reuse these blocks. After a crash, the file could still have its old size,
    // with the new data in it.
    let has_old_data = has_blocks(source, inode, blocks_of(inode.size), blocks_of(end)).await?;
    Ok(has_old_data.then_some(end))
}

impl FileSystem {
    /// Removes some blocks in `from..to` from a file, writes its inode and frees the blocks. The
    /// caller may have changed the inode in memory. Returns whether no block is left in the range.
    /// If some are left beyond the end, the inode gets the flag `RESIDUE`.
    pub(super) async fn truncate_range(
        &self,
        tx: &mut Transaction<'_>,
        inode: &mut Inode,
        from: u64,
        to: u64,
    ) -> Result<bool> {
        let beyond = from >= blocks_of(inode.size);
        let mut after = Vec::new();
        if inode.root()?.level() > 0 {
            // Write the tree's nodes after the size. A crash in between then leaves old data beyond
            // the end, and not zeros before it.
            if beyond {
                inode.flags |= RESIDUE;
            }
            after.push(After::Write(inode.write(tx, &[])));
        }

        let (removed, done) = extent::remove(tx, inode, from, to, FREE_MAX, &after).await?;
        let root = inode.root()?;
        let is_empty = root.level() == 0 && root.is_empty();
        if beyond {
            let is_clear = (done && to == u64::MAX) || is_empty;
            inode.flags = if is_clear {
                inode.flags & !RESIDUE
            } else {
                inode.flags | RESIDUE
            };
        }

        if done && inode.size == 0 && from == 0 && is_empty {
            inode.body = Body::Inline(Bytes::new());
        }
        removed.write_and_free(tx, inode);
        Ok(done)
    }

    /// Completes truncations: removes old blocks beyond the end of the file, some per operation.
    /// Returns false if `operations` operations were not enough.
    pub(crate) async fn trim(&self, ino: Ino, operations: usize) -> Result<bool> {
        for _ in 0..operations {
            let (_tokens, mut inode) = self.load_to_change(ino).await?;
            // A repair may have listed these blocks already. The collector finishes the truncation
            // later.
            if inode.flags & (RESIDUE | MENDED) != RESIDUE {
                return Ok(true);
            }
            let mut tx = self.transaction();
            tx.set_duty(Duty::Removal);
            let from = blocks_of(inode.size);
            self.truncate_range(&mut tx, &mut inode, from, u64::MAX)
                .await?;
            tx.commit().await?;
        }
        Ok(false)
    }

    /// Prepares a file for a write up to the byte `end`, so that nothing beyond its current end
    /// becomes visible.
    pub(super) async fn make_way(&self, ino: Ino, end: u64) -> Result<()> {
        loop {
            let (tokens, mut inode) = self.load_to_change(ino).await?;
            if !can_stay(&inode) {
                drop(tokens);
                return self.hide(ino, end).await;
            }

            let from = blocks_of(inode.size);
            let to = blocks_of(end);
            if !has_blocks(Source::disk(self.disk()), &inode, from, to).await? {
                return Ok(());
            }

            let mut tx = self.transaction();
            self.truncate_range(&mut tx, &mut inode, from, to).await?;
            tx.commit().await?;
        }
    }

    /// Prepares a file to grow up to the byte `end`, so that nothing beyond its current end becomes
    /// visible.
    pub(super) async fn hide(&self, ino: Ino, end: u64) -> Result<()> {
        self.trim(ino, usize::MAX).await?;
        let mut from = 0;
        loop {
            let (_tokens, mut inode) = self.load_to_change(ino).await?;
            let mut tx = self.transaction();
            let first = blocks_of(inode.size).max(from);
            let to = end.div_ceil(BS);
            let mut runs: Vec<Run> = Vec::new();
            let mut at = first;
            while runs.len() < RUNS_MAX && matches!(inode.body, Body::Tree(_)) {
                let next = extent::next(tx.source(), &inode, at).await?;
                let Some(run) = next.and_then(|run| run.clip(at, to)) else {
                    break;
                };
                at = run.end();
                runs.push(Run {
                    unwritten: true,
                    ..run
                });
            }

            if runs.is_empty() {
                return Ok(());
            }

            let after = extent::replace(&mut tx, &mut inode, first, at, &runs, &[]).await?;
            inode.write(&mut tx, &after);
            tx.commit().await?;
            from = at;
        }
    }
}
