//! Truncates files, reserves their space, and punches holes.

use super::beyond::is_in_the_way;
use super::parts::Parts;
use super::put::{Replacement, grow, put, zero_within_block};
use super::{
    Allocate, BS, CHUNK, DataAttempt, FREE_MAX, Fill, RESERVE_CHUNK, Terms, blocks_of, check_file,
};
use crate::ops::successors::Means;
use crate::store::extent::{self, RESIDUE};
use crate::store::format::FILE_SIZE_MAX;
use crate::store::inode::{APPEND_ONLY, Body, IMMUTABLE, Inode};
use crate::store::transaction::{Duty, Source, Transaction};
use crate::{Attributes, FileSystem, FsError, Ino, Result};
use bytes::Bytes;
use cluster::BoxFuture;
use sld::After;

/// The bytes that a change of a file's size or space discards.
#[derive(Clone, Copy)]
enum Discarded {
    Nothing,
    /// The blocks within `from..to` leave the file.
    Freed {
        from: u64,
        to: u64,
    },
    /// The blocks stay, and get zeros from this byte on.
    Zeroed {
        from: u64,
    },
}

impl Discarded {
    /// How the change waits for the program's earlier renames and links. `None` if the file loses
    /// no byte.
    ///
    /// Edges protect only the blocks that leave the file. The discarded bytes in a block that stays
    /// are overwritten in place, now or by the next append, so such a change needs a flush.
    fn means(self, inode: &Inode) -> Option<Means> {
        let splits_block = |at: u64| !at.is_multiple_of(BS) && at / BS < blocks_of(inode.size);
        let is_in_place = match self {
            Discarded::Freed { from, to } if from < inode.size => {
                splits_block(from) || splits_block(to)
            }
            Discarded::Zeroed { from } if from < inode.size => true,
            _ => return None,
        };
        if is_in_place && matches!(inode.body, Body::Tree(_)) {
            Some(Means::Flush)
        } else {
            Some(Means::Edges)
        }
    }
}

impl FileSystem {
    /// Begins the transaction of each truncation, reservation and punch, and updates the inode's
    /// times. The caller must hold the file's token.
    async fn begin_resize(
        &self,
        inode: &mut Inode,
        discarded: Discarded,
    ) -> Result<Transaction<'_>> {
        let mut tx = self.transaction();
        if let Some(means) = discarded.means(inode) {
            self.order_discard(&mut tx, inode, means).await?;
        }
        self.changed(&mut tx, inode);
        Ok(tx)
    }

    /// Sets a file's size.
    ///
    /// # Errors
    /// `TooLarge`, and those of `write`.
    pub fn truncate(&self, ino: Ino, size: u64) -> BoxFuture<'_, Result<Attributes>> {
        self.truncate_with(ino, size, Terms::NONE)
    }

    /// Sets a file's size under the given terms.
    ///
    /// # Errors
    /// `Disk(Lost)` if the terms do not allow it, or no longer; and those of `truncate`.
    pub fn truncate_with<'a>(
        &'a self,
        ino: Ino,
        size: u64,
        terms: Terms<'a>,
    ) -> BoxFuture<'a, Result<Attributes>> {
        Box::pin(async move {
            loop {
                let attempt = || self.try_truncate(ino, size, terms);
                match self.again_if(terms.allowed, attempt).await? {
                    DataAttempt::Done((attributes, is_finished)) => {
                        if !is_finished {
                            self.free_tail(ino).await;
                        }
                        return Ok(attributes);
                    }
                    DataAttempt::InTheWay(end) => {
                        self.again_if(terms.allowed, || self.hide(ino, end)).await?
                    }
                }
            }
        })
    }

    /// Sets the size in one operation. Also returns whether that has left no old block beyond the
    /// end.
    async fn try_truncate(
        &self,
        ino: Ino,
        size: u64,
        terms: Terms<'_>,
    ) -> Result<DataAttempt<(Attributes, bool)>> {
        let (_tokens, mut inode) = self.awaiting_change(ino, self.load_to_change(ino)).await?;
        self.note_change(&inode);
        check_file(&inode)?;
        if size > FILE_SIZE_MAX {
            return Err(FsError::TooLarge);
        }
        if size > inode.size
            && is_in_the_way(Source::disk(self.disk()), &inode, blocks_of(size)).await?
        {
            return Ok(DataAttempt::InTheWay(size));
        }

        terms.apply(&mut inode, IMMUTABLE | APPEND_ONLY)?;
        let discarded = Discarded::Freed {
            from: size,
            to: u64::MAX,
        };
        let mut tx = self.begin_resize(&mut inode, discarded).await?;
        if size > inode.size {
            let after = grow(&mut tx, &mut inode, size).await?;
            inode.size = size;
            inode.write(&mut tx, &after);
            tx.commit().await?;
            return Ok(DataAttempt::Done((inode.attributes(), true)));
        }

        if size < inode.size {
            tx.set_duty(Duty::Removal);
        }
        inode.size = size;
        if let Body::Inline(bytes) = &inode.body {
            inode.body = Body::Inline(bytes.slice(..bytes.len().min(size as usize)));
            inode.write(&mut tx, &[]);
            tx.commit().await?;
            return Ok(DataAttempt::Done((inode.attributes(), true)));
        }

        // Cut even if the size stays the same, because blocks may be reserved beyond the end.
        let from = blocks_of(size);
        let is_cheap = inode.root()?.level() == 0;
        let has_tail =
            inode.flags & RESIDUE != 0 || extent::next(tx.source(), &inode, from).await?.is_some();
        if has_tail {
            tx.set_duty(Duty::Removal);
        }
        let done = if is_cheap || has_tail {
            self.truncate_range(&mut tx, &mut inode, from, u64::MAX)
                .await?
        } else {
            inode.write(&mut tx, &[]);
            true
        };
        tx.commit().await?;
        Ok(DataAttempt::Done((inode.attributes(), done)))
    }

    /// Reserves, zeroes or punches a range. The file grows to the end of the range unless
    /// `keep_size` is set. Punching never changes the size.
    ///
    /// # Errors
    /// Those of `write`; `Invalid` for an empty range.
    pub fn allocate(
        &self,
        ino: Ino,
        what: Allocate,
        offset: u64,
        len: u64,
        keep_size: bool,
    ) -> BoxFuture<'_, Result<()>> {
        self.allocate_with(ino, what, offset, len, keep_size, Terms::NONE)
    }

    /// Reserves, zeroes or punches a range under the given terms.
    ///
    /// # Errors
    /// `Disk(Lost)` if the terms do not allow it, or no longer; and those of `allocate`.
    pub fn allocate_with<'a>(
        &'a self,
        ino: Ino,
        what: Allocate,
        offset: u64,
        len: u64,
        keep_size: bool,
        terms: Terms<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if len == 0 {
                return Err(FsError::Invalid("an empty range"));
            }

            let end = offset
                .checked_add(len)
                .filter(|end| *end <= FILE_SIZE_MAX)
                .ok_or(FsError::TooLarge)?;
            let fill = match what {
                Allocate::Reserve => Fill::Reserve,
                Allocate::Zero => Fill::Zeros,
                Allocate::Punch => return self.punch(ino, offset, end, terms).await,
            };

            let may_fit = || self.may_fit(ino, offset, end);
            if !self.again_if(terms.allowed, may_fit).await? {
                return Err(FsError::NoSpace);
            }

            let parts = Parts::new(self.disk(), ino, terms);
            let terms = Terms {
                allowed: &|| parts.allowed(),
                ..terms
            };
            let part_max = if what == Allocate::Reserve {
                RESERVE_CHUNK
            } else {
                CHUNK
            };
            let mut at = offset;
            while at < end {
                let to = end.min(at + (part_max - at % BS));
                let attempt = || self.try_allocate(ino, fill, at, to, keep_size, terms);
                match self.again_if(terms.allowed, attempt).await? {
                    DataAttempt::Done(()) => {
                        parts.done();
                        at = to;
                    }
                    DataAttempt::InTheWay(end) => {
                        self.again_if(terms.allowed, || self.hide(ino, end)).await?
                    }
                }
            }

            Ok(())
        })
    }

    async fn try_allocate(
        &self,
        ino: Ino,
        fill: Fill<'_>,
        from: u64,
        to: u64,
        keep_size: bool,
        terms: Terms<'_>,
    ) -> Result<DataAttempt<()>> {
        let (_tokens, mut inode) = self.load_to_change(ino).await?;
        check_file(&inode)?;
        let shown = match fill {
            _ if keep_size => 0,
            // Existing blocks keep their contents, so old data in the whole range would show.
            Fill::Reserve => to,
            _ => from,
        };
        if to > inode.size
            && is_in_the_way(Source::disk(self.disk()), &inode, blocks_of(shown)).await?
        {
            return Ok(DataAttempt::InTheWay(shown));
        }

        let forbidding = match fill {
            Fill::Reserve => IMMUTABLE,
            _ => IMMUTABLE | APPEND_ONLY,
        };
        terms.apply(&mut inode, forbidding)?;

        let discarded = match fill {
            Fill::Reserve => Discarded::Nothing,
            _ => Discarded::Zeroed { from },
        };
        // As on other file systems, the times change even if all blocks existed already.
        let mut tx = self.begin_resize(&mut inode, discarded).await?;
        let after = put(&mut tx, &mut inode, from, to, fill, Replacement::None)
            .await?
            .after;
        if !keep_size {
            inode.size = inode.size.max(to);
        }
        inode.write(&mut tx, &after);
        tx.commit().await?;
        Ok(DataAttempt::Done(()))
    }

    async fn punch(&self, ino: Ino, offset: u64, end: u64, terms: Terms<'_>) -> Result<()> {
        let parts = Parts::new(self.disk(), ino, terms);
        let terms = Terms {
            allowed: &|| parts.allowed(),
            ..terms
        };
        let first_part = || self.try_punch(ino, offset, end, true, terms);
        let mut done = self.again_if(terms.allowed, first_part).await?;
        parts.done();

        while !done {
            let next_part = || self.try_punch(ino, offset, end, false, terms);
            done = self.again_if(terms.allowed, next_part).await?;
        }
        Ok(())
    }

    /// Punches a part of a range. With `edges_left`, also zeroes the partial blocks at its edges.
    /// Returns whether the range is done.
    async fn try_punch(
        &self,
        ino: Ino,
        offset: u64,
        end: u64,
        edges_left: bool,
        terms: Terms<'_>,
    ) -> Result<bool> {
        let (_tokens, mut inode) = self.load_to_change(ino).await?;
        check_file(&inode)?;
        terms.apply(&mut inode, IMMUTABLE | APPEND_ONLY)?;
        let discarded = Discarded::Freed {
            from: offset,
            to: end,
        };
        let mut tx = self.begin_resize(&mut inode, discarded).await?;
        if let Body::Inline(bytes) = &inode.body {
            let mut bytes = bytes.to_vec();
            let len = bytes.len() as u64;
            bytes[offset.min(len) as usize..end.min(len) as usize].fill(0);
            inode.body = Body::Inline(Bytes::from(bytes));
            inode.write(&mut tx, &[]);
            tx.set_duty(Duty::PromisedWrite);
            tx.commit().await?;
            return Ok(true);
        }

        let first = offset.div_ceil(BS);
        let last = end / BS;
        let writes_before = tx.len();
        if edges_left {
            let head = offset..end.min(offset.next_multiple_of(BS));
            let tail = offset.max(last * BS)..end;
            zero_within_block(&mut tx, &inode, head.start, head.end).await?;
            if tail.start >= head.end {
                zero_within_block(&mut tx, &inode, tail.start, tail.end).await?;
            }
        }

        let overwrites = tx.len() > writes_before;

        // A hole within a run needs another record, which can split a node of the tree.
        tx.set_duty(Duty::Removal);
        let (mut removed, done) =
            extent::remove(&mut tx, &mut inode, first, last.max(first), FREE_MAX, &[]).await?;

        // The commit makes the copies for snapshots. Those of data could use up the reserve.
        let frees = !removed.extents.is_empty();
        tx.set_duty(match (frees, overwrites) {
            (true, false) => Duty::Removal,
            (true, true) | (false, false) => Duty::PromisedWrite,
            (false, true) => Duty::Program,
        });
        removed.after.push(After::DataOf(inode.object()));
        removed.write_and_free(&mut tx, &inode);
        tx.commit().await?;
        Ok(done)
    }
}
