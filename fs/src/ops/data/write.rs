//! Writes and appends, one operation for each megabyte.

use super::beyond::in_the_way_of_write;
use super::early::Early;
use super::put::{Put, Replacement, put};
use super::relocate::Relocation;
use super::reserved::{has_blocks_for, may_overwrite_from_reserve};
use super::{At, BS, CHUNK, Fill, Parts, Payload, Terms, Waiting, Written, blocks_of, check_file};
use crate::ops::xattr::drop_capability;
use crate::store::extent::Removed;
use crate::store::format::FILE_SIZE_MAX;
use crate::store::inode::{APPEND_ONLY, IMMUTABLE, Inode};
use crate::store::transaction::{Duty, Source};
use crate::{FileSystem, FsError, Ino, Result};
use cluster::BoxFuture;
use sld::{Mode, TokenSet, WriteClass};
use std::ops::Range;

/// The bytes that one operation writes.
#[derive(Clone, Copy)]
struct Part<'a> {
    at: At,
    fill: Fill<'a>,
    len: u64,
    early: Option<&'a Early>,
    relocation: Option<Relocation>,
    /// Whether the part may exceed a quota, and take the blocks that the disk keeps for removals.
    may_take_reserve: bool,
}

impl At {
    /// The distance of this position from the start of its block. The end counts as a start,
    /// because only the holder of the file's token knows where it is.
    fn within_block(self) -> u64 {
        match self {
            At::Offset(offset) | At::ExpectedEnd(offset) | At::Within(offset) => offset % BS,
            At::End => 0,
        }
    }

    /// The position of the next part, after one that has ended at `end`.
    fn continued_at(self, end: u64) -> At {
        match self {
            At::Within(_) => At::Within(end),
            // An append continues where it began, even if another node appends meanwhile.
            At::Offset(_) | At::ExpectedEnd(_) | At::End => At::Offset(end),
        }
    }

    /// The bytes that a write of `len` bytes changes in a file of this size.
    fn range(self, len: u64, size: u64) -> Range<u64> {
        match self {
            At::Offset(offset) | At::ExpectedEnd(offset) => offset..offset.saturating_add(len),
            At::End => size..size.saturating_add(len),
            At::Within(offset) => offset..offset.saturating_add(len).min(size),
        }
    }
}

impl FileSystem {
    /// Writes a whole payload, and returns the offset at which it was written. With
    /// `kills_set_ids`, clears set-user-id and set-group-id as a write by a member of the file's
    /// group does.
    ///
    /// # Errors
    /// `NoSpace` and `TooLarge` (a part of the payload may be written), and those of `read`.
    pub fn write(
        &self,
        ino: Ino,
        at: At,
        payload: Payload,
        kills_set_ids: bool,
    ) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let terms = Terms {
                kills_set_ids,
                ..Terms::NONE
            };
            let written = self.write_parts(ino, at, &payload, terms).await;
            written.rest.map_or(Ok(written.offset), Err)
        })
    }

    /// Writes a payload as long as the terms allow it, and checks them before it commits each part.
    /// Returns the offset and the number of bytes written. That is less than the whole payload if
    /// an error follows a partial write.
    ///
    /// # Errors
    /// `Disk(Lost)` if the terms do not allow the write, or no longer. This holds even after a
    /// partial write, because the written part may be lost. Those of `write` if nothing was
    /// written.
    pub fn write_with<'a>(
        &'a self,
        ino: Ino,
        at: At,
        payload: &'a Payload,
        terms: Terms<'a>,
    ) -> BoxFuture<'a, Result<(u64, u64)>> {
        Box::pin(async move { self.write_parts(ino, at, payload, terms).await.some() })
    }

    /// Like [`FileSystem::write_with`], for a caller that cannot write the rest later. It also
    /// writes what fits, but then returns the error that has stopped it.
    pub fn write_all_with<'a>(
        &'a self,
        ino: Ino,
        at: At,
        payload: &'a Payload,
        terms: Terms<'a>,
    ) -> BoxFuture<'a, Result<(u64, u64)>> {
        Box::pin(async move {
            let written = self.write_parts(ino, at, payload, terms).await;
            let whole = (written.offset, written.count);
            written.rest.map_or(Ok(whole), Err)
        })
    }

    /// Writes a payload part by part.
    pub(super) async fn write_parts(
        &self,
        ino: Ino,
        at: At,
        payload: &Payload,
        terms: Terms<'_>,
    ) -> Written {
        let parts = Parts::new(self.disk(), ino, terms);
        let terms = Terms {
            allowed: &|| parts.allowed(),
            ..terms
        };
        let appends = at == At::End;
        let mut at = at;
        let mut done = 0;
        let mut began = None;
        let mut part_max = CHUNK;
        let mut lack = FsError::NoSpace;

        while done < payload.len() {
            // Parts end at block boundaries, so that no block is written twice.
            let head = at.within_block();
            let len = (part_max - head).min(payload.len() - done);
            let early = match at {
                At::Offset(offset) | At::ExpectedEnd(offset)
                    if !appends && !payload.has_twins() =>
                {
                    self.send_early(ino, offset, payload, done, len).await
                }
                _ => None,
            };

            let part = Part {
                at,
                fill: Fill::Payload(payload, done),
                len,
                early: early.as_ref(),
                relocation: None,
                may_take_reserve: false,
            };
            let written = self.write_part(ino, part, terms).await;
            if written.is_err() && written != Err(FsError::Busy) {
                self.forget_shared(ino);
            }

            let offset = match written {
                Ok(offset) => offset,
                // An overwrite in place needs no block for the tree.
                Err(FsError::Again | FsError::NoSpace) if early.is_some() => continue,
                Err(error @ (FsError::NoSpace | FsError::OverQuota)) if head + len > BS => {
                    lack = error;
                    // Write as much as fits, down to a single block.
                    part_max = blocks_of(head + len) / 2 * BS;
                    continue;
                }
                Err(error) => {
                    return Written {
                        offset: began.unwrap_or(0),
                        count: done,
                        rest: Some(error),
                    };
                }
            };

            parts.done();
            began.get_or_insert(offset);
            done += len;
            if appends && part_max < CHUNK {
                // Another node may have appended meanwhile, and the rest must go after that.
                return Written {
                    offset,
                    count: done,
                    rest: Some(lack),
                };
            }

            at = at.continued_at(offset.saturating_add(len));
        }

        Written {
            offset: began.unwrap_or(0),
            count: done,
            rest: None,
        }
    }

    /// Writes one part, and returns its offset.
    async fn write_part(&self, ino: Ino, part: Part<'_>, terms: Terms<'_>) -> Result<u64> {
        let usual = || self.write_chunk(ino, part, terms);
        match self.again_if(terms.allowed, usual).await {
            Err(lack @ (FsError::NoSpace | FsError::OverQuota)) if part.early.is_none() => {
                let in_place = || Box::pin(self.write_in_place(ino, part, terms));
                let count = self.disk().snapshots().counting();
                let mut written = self.again_if(terms.allowed, in_place).await;
                if written == Err(FsError::NoSpace)
                    && let Some(count) = count
                {
                    self.outwait_count(count).await;
                    written = self.again_if(terms.allowed, in_place).await;
                }
                if let Some(offset) = written? {
                    return Ok(offset);
                }

                let is_write_back = matches!(part.at, At::Within(_));
                if !is_write_back || !self.can_overdraw(ino).await? || !(terms.may_overdraw)() {
                    return Err(lack);
                }
                let part = Part {
                    may_take_reserve: true,
                    ..part
                };
                let overdraw = || Box::pin(self.write_chunk(ino, part, terms));
                self.again_if(terms.allowed, overdraw).await
            }
            written => written,
        }
    }

    /// Writes one part in the usual way, in one operation. First fetches the old blocks that it
    /// needs, and hides any old data that it would uncover.
    async fn write_chunk(&self, ino: Ino, part: Part<'_>, terms: Terms<'_>) -> Result<u64> {
        // No later write may overtake the pages of a mapping, and early data overwrites nothing.
        let mut waiting = if matches!(part.at, At::Offset(_)) && part.early.is_none() {
            Waiting::WithoutToken
        } else {
            Waiting::WithToken
        };

        loop {
            let (tokens, inode, bytes) = self.begin_write(ino, part, terms).await?;
            if bytes.is_empty() {
                return Ok(bytes.start);
            }

            let mut relocation = None;
            if !matches!(part.at, At::Within(_)) && part.early.is_none() {
                relocation = self.plan_relocation(&inode, &bytes).await?;
            }

            let is_in_place = relocation.is_none();
            if waiting == Waiting::WithoutToken
                && let Some(fetch) = self.fetch_old_blocks(&inode, &bytes, is_in_place).await?
            {
                drop(tokens);
                fetch.await;
                waiting = Waiting::WithToken;
                continue;
            }

            let source = Source::disk(self.disk());
            if bytes.end > inode.size
                && let Some(upto) =
                    in_the_way_of_write(source, &inode, bytes.start, bytes.end).await?
            {
                drop(tokens);
                self.make_way(ino, upto).await?;
                continue;
            }

            if !is_in_place {
                let part = Part { relocation, ..part };
                // The box keeps a second copy of this future out of that of every write.
                let relocated = self.commit_write(inode.clone(), bytes.clone(), part, terms);
                match Box::pin(relocated).await {
                    Err(error) if may_succeed_in_place(&error) => {}
                    written => return written,
                }
            }
            return self.commit_write(inode, bytes, part, terms).await;
        }
    }

    /// Writes one part without a new block for the data or the tree. Returns `None` if the file
    /// lacks blocks for it.
    async fn write_in_place(
        &self,
        ino: Ino,
        mut part: Part<'_>,
        terms: Terms<'_>,
    ) -> Result<Option<u64>> {
        let (_tokens, mut inode, bytes) = self.begin_write(ino, part, terms).await?;
        if bytes.is_empty() {
            return Ok(Some(bytes.start));
        }
        if !has_blocks_for(Source::disk(self.disk()), &inode, &bytes).await? {
            return Ok(None);
        }

        self.prepare_overwrite(&mut inode, &bytes).await?;
        part.may_take_reserve = may_overwrite_from_reserve(&inode, part.at);
        // That has waited for the disks, so the terms can have changed.
        if !(terms.allowed)() {
            return Err(FsError::Disk(sld::DiskError::Lost));
        }
        self.commit_write(inode, bytes, part, terms).await.map(Some)
    }

    /// Takes a file's token, and checks that it may get a part. Also returns the bytes that the
    /// part changes.
    async fn begin_write(
        &self,
        ino: Ino,
        part: Part<'_>,
        terms: Terms<'_>,
    ) -> Result<(TokenSet, Inode, Range<u64>)> {
        // Wait for space before taking the token, so that other nodes need not wait too. Ask the
        // terms last, because they can change during both waits.
        self.disk().throttle_file(ino.object()).await?;
        let tokens = self.tokens(&[(ino.object(), Mode::Exclusive)]).await?;
        if !(terms.allowed)() {
            return Err(FsError::Disk(sld::DiskError::Lost));
        }

        let inode = self.load(Source::disk(self.disk()), ino).await?;
        if matches!(part.at, At::ExpectedEnd(end) if end != inode.size) {
            return Err(FsError::Busy);
        }
        let bytes = part.at.range(part.len, inode.size);
        check_write(&inode, bytes.start)?;
        if !bytes.is_empty() && bytes.end > FILE_SIZE_MAX {
            return Err(FsError::TooLarge);
        }
        Ok((tokens, inode, bytes))
    }

    /// Commits one part, and returns its offset. The caller must hold the file's token.
    async fn commit_write(
        &self,
        mut inode: Inode,
        Range { start: offset, end }: Range<u64>,
        part: Part<'_>,
        terms: Terms<'_>,
    ) -> Result<u64> {
        let merged = self
            .merge_twins(&inode, part.fill, offset, end, terms)
            .await?;
        let fill = match &merged {
            Some(merged) => Fill::Payload(merged, 0),
            None => part.fill,
        };

        // Write the data and the tree.
        let mut tx = self.transaction();
        if part.may_take_reserve {
            tx.set_duty(Duty::PromisedWrite);
        }
        let before = (inode.size, inode.mode, inode.flags);
        let found_version = inode.data_version;
        let early = match part.early {
            Some(early) => early.link(&mut tx, &inode)?,
            None => Vec::new(),
        };
        let relocated = match part.relocation {
            Some(relocation) => relocation.allocate(&mut tx, &inode).await,
            None => Vec::new(),
        };
        let replacement = if !early.is_empty() {
            Replacement::Early(&early)
        } else if !relocated.is_empty() {
            Replacement::Relocated(&relocated)
        } else {
            Replacement::None
        };
        let Put {
            mut after,
            is_overwrite,
            replaced,
            was_reserved,
        } = put(&mut tx, &mut inode, offset, end, fill, replacement).await?;

        // A snapshot would keep the reserved blocks that early data replaces, and the file would
        // take its space twice.
        let must_stay = was_reserved && self.is_older_than_a_snapshot(&inode);
        if must_stay && !early.is_empty() {
            return Err(FsError::Again);
        }

        // Write the inode. `fdatasync` may skip it if it has only new times.
        inode.size = inode.size.max(end);
        terms.clear_set_ids(&mut inode);
        let powerless = drop_capability(&mut tx, &mut inode).await?;
        after.extend(&powerless.after);
        self.changed(&mut tx, &mut inode);
        let written = inode.write_only_after(&mut tx, &after);
        if is_overwrite && before == (inode.size, inode.mode, inode.flags) {
            tx.classify(written, WriteClass::Times);
        }

        // Free blocks last, so that no crash leaves a pointer to a free block.
        powerless.free(&mut tx, &inode, written);
        let removed = Removed {
            extents: replaced,
            after,
        };
        let frees = removed.free(&mut tx, &inode, written);
        if !relocated.is_empty() {
            for free in frees {
                tx.classify(free, WriteClass::FreeAfterMove);
            }
        }
        tx.commit().await?;

        if must_stay {
            self.forget_shared(inode.ino);
        } else {
            self.note_write(&inode, found_version, part.len);
        }
        Ok(offset)
    }

    /// Merges a payload that has twins with the bytes that the file has in `offset..end` now.
    /// Returns `None` if the caller must write the payload as it is.
    ///
    /// # Errors
    /// `Refused` if a page could undo what others have written, and `Conflict` if it surely would.
    async fn merge_twins(
        &self,
        inode: &Inode,
        fill: Fill<'_>,
        offset: u64,
        end: u64,
        terms: Terms<'_>,
    ) -> Result<Option<Payload>> {
        let Fill::Payload(payload, position) = fill else {
            return Ok(None);
        };
        let needs_all_twins = payload.lacks_twins() && (terms.is_contested)(&inode.attributes());
        if !payload.has_twins() && !needs_all_twins {
            return Ok(None);
        }

        let old = match self.contents(inode, offset, end.min(inode.size)).await {
            Ok(old) => old.into_payload(),
            // The old contents are lost, so nothing is left to merge.
            Err(error) if error.is_damage() => return Ok(None),
            Err(error) => return Err(error),
        };
        let len = end - offset;
        let merge = |pages: &Payload| {
            let has_conflict = terms.refuses_conflicts
                && pages.has_conflict(position, len, &old)
                && (terms.is_contested)(&inode.attributes());
            if has_conflict {
                return Err(FsError::Conflict);
            }
            Ok(Some(pages.merge(position, len, &old)))
        };
        if !needs_all_twins {
            return merge(payload);
        }

        let Some(recovered) = payload.recover_twins(position, len, &old) else {
            tracing::warn!(
                ino = %inode.ino,
                offset,
                "dropped stores into a mapping, because they could undo the writes of another \
                 node; call msync before another node writes to the file"
            );
            return Err(FsError::Refused);
        };
        merge(&recovered)
    }

    pub(super) fn is_older_than_a_snapshot(&self, inode: &Inode) -> bool {
        let snapshots = self.disk().snapshots();
        let since_birth = inode.age.born.next()..=snapshots.made;
        let newest = snapshots.covering(inode.place(), since_birth).next_back();
        newest.is_some()
    }
}

/// Whether an error may concern only the change of the tree, which an overwrite in place lacks.
fn may_succeed_in_place(error: &FsError) -> bool {
    let lacks_space = matches!(
        error,
        FsError::NoSpace | FsError::OverQuota | FsError::Disk(sld::DiskError::OutOfReach)
    );
    lacks_space || error.is_damage()
}

/// Fails unless the inode is a file whose `chattr` flags allow a write at this offset.
fn check_write(inode: &Inode, offset: u64) -> Result<()> {
    check_file(inode)?;
    let appends = offset == inode.size;
    let forbidding = if appends {
        IMMUTABLE
    } else {
        IMMUTABLE | APPEND_ONLY
    };
    inode.refuse_if(forbidding)
}
