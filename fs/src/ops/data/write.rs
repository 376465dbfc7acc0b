//! Writes and appends, one operation for each megabyte.

use super::beyond::in_the_way_of_write;
use super::early::Early;
use super::put::{Put, put};
use super::{At, BS, CHUNK, Fill, Parts, Payload, Step, Terms, Written, blocks_of, check_file};
use crate::ops::xattr::drop_capability;
use crate::store::extent::Removed;
use crate::store::format::FILE_SIZE_MAX;
use crate::store::inode::{APPEND_ONLY, IMMUTABLE};
use crate::store::transaction::Source;
use crate::{FileSystem, FsError, Ino, Result};
use cluster::BoxFuture;
use sld::{Mode, WriteClass};

/// The bytes that one operation writes.
#[derive(Clone, Copy)]
struct Part<'a> {
    at: At,
    fill: Fill<'a>,
    len: u64,
    early: Option<&'a Early>,
}

impl FileSystem {
    /// Writes a whole payload, and returns the offset at which it was written. With `kill`, clears
    /// set-user-id and set-group-id as a write by a member of the file's group does.
    ///
    /// # Errors
    /// `NoSpace` and `TooLarge` (a part of the payload may be written), and those of `read`.
    pub fn write(
        &self,
        ino: Ino,
        at: At,
        payload: Payload,
        kill: bool,
    ) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let written = self
                .write_parts(
                    ino,
                    at,
                    &payload,
                    Terms {
                        kill,
                        ..Terms::NONE
                    },
                )
                .await;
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
        payload: Payload,
        terms: Terms<'a>,
    ) -> BoxFuture<'a, Result<(u64, u64)>> {
        Box::pin(async move { self.write_parts(ino, at, &payload, terms).await.some() })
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
        let mut most = CHUNK;
        let mut lack = FsError::NoSpace;

        while done < payload.len() {
            // Parts end at block boundaries, so that no block is written twice.
            let head = match at {
                At::Offset(offset) | At::Within(offset) => offset % BS,
                At::End => 0,
            };
            let len = (most - head).min(payload.len() - done);
            let early = match at {
                At::Offset(offset) if !appends && !payload.has_twins() => {
                    self.send_early(ino, offset, payload, done, len).await
                }
                _ => None,
            };
            let part = Part {
                at,
                fill: Fill::Payload(payload, done),
                len,
                early: early.as_ref(),
            };
            let written = self
                .again_if(terms.allowed, || self.write_chunk(ino, part, terms))
                .await;
            if written.is_err() {
                self.forget_shared(ino);
            }

            let offset = match written {
                Ok(offset) => offset,
                // An overwrite in place needs no block for the tree.
                Err(FsError::Again | FsError::NoSpace) if early.is_some() => continue,
                Err(error @ (FsError::NoSpace | FsError::OverQuota)) if head + len > BS => {
                    lack = error;
                    // Write as much as fits, down to a single block.
                    most = blocks_of(head + len) / 2 * BS;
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
            if appends && most < CHUNK {
                // Another node may have appended meanwhile, and the rest must go after that.
                return Written {
                    offset,
                    count: done,
                    rest: Some(lack),
                };
            }

            at = match at {
                At::Within(_) => At::Within(offset.saturating_add(len)),
                // An append continues where it began, even if another node appends meanwhile.
                At::Offset(_) | At::End => At::Offset(offset.saturating_add(len)),
            };
        }

        Written {
            offset: began.unwrap_or(0),
            count: done,
            rest: None,
        }
    }

    async fn write_chunk(&self, ino: Ino, part: Part<'_>, terms: Terms<'_>) -> Result<u64> {
        loop {
            match self.try_write(ino, part, terms).await? {
                Step::Done(offset) => return Ok(offset),
                Step::InTheWay(end) => self.make_way(ino, end).await?,
            }
        }
    }

    async fn try_write(
        &self,
        ino: Ino,
        Part {
            at,
            fill,
            len,
            early,
        }: Part<'_>,
        terms: Terms<'_>,
    ) -> Result<Step<u64>> {
        self.disk().admit_to(ino.object()).await?;
        let _tokens = self.tokens(&[(ino.object(), Mode::Exclusive)]).await?;
        if !(terms.allowed)() {
            return Err(FsError::Disk(sld::DiskError::Lost));
        }

        let mut inode = self.load(Source::disk(self.disk()), ino).await?;
        check_file(&inode)?;
        let (offset, end) = match at {
            At::Offset(offset) => (offset, offset.saturating_add(len)),
            At::End => (inode.size, inode.size.saturating_add(len)),
            At::Within(offset) => (offset, offset.saturating_add(len).min(inode.size)),
        };
        inode.refuse_if(if offset == inode.size {
            IMMUTABLE
        } else {
            IMMUTABLE | APPEND_ONLY
        })?;
        if offset >= end {
            return Ok(Step::Done(offset));
        }

        if end > FILE_SIZE_MAX {
            return Err(FsError::TooLarge);
        }

        if end > inode.size
            && let Some(upto) =
                in_the_way_of_write(Source::disk(self.disk()), &inode, offset, end).await?
        {
            return Ok(Step::InTheWay(upto));
        }

        let merged;
        let fill = match fill {
            Fill::Payload(payload, position) if payload.has_twins() => {
                match self.contents(&inode, offset, end.min(inode.size)).await {
                    Ok(old) => {
                        merged = payload.merge(position, end - offset, &old.into_payload());
                        Fill::Payload(&merged, 0)
                    }
                    // The old contents are lost, so write the payload as it is.
                    Err(error) if error.is_damage() => fill,
                    Err(error) => return Err(error),
                }
            }
            fill => fill,
        };

        let mut tx = self.transaction();
        let before = (inode.size, inode.mode, inode.flags);
        let found = inode.data_version;
        let early = early.map_or(Ok(Vec::new()), |early| early.link(&mut tx, &inode))?;
        let Put {
            mut after,
            is_overwrite,
            replaced,
            was_reserved,
        } = put(&mut tx, &mut inode, offset, end, fill, &early).await?;

        // A snapshot would keep the reserved blocks that early data replaces, and the file would
        // take its space twice.
        let must_stay = was_reserved
            && self
                .disk()
                .snapshots()
                .all
                .last()
                .is_some_and(|newest| newest.number > inode.age.born);
        if must_stay && !early.is_empty() {
            return Err(FsError::Again);
        }

        inode.size = inode.size.max(end);
        terms.clear_set_ids(&mut inode);
        let powerless = drop_capability(&mut tx, &mut inode).await?;
        after.extend(&powerless.after);
        self.changed(&mut inode);

        let written = inode.write_only_after(&mut tx, &after);
        if is_overwrite && before == (inode.size, inode.mode, inode.flags) {
            tx.classify(written, WriteClass::Times);
        }
        powerless.free(&mut tx, &inode, written);
        Removed {
            extents: replaced,
            after,
        }
        .free(&mut tx, &inode, written);
        tx.commit().await?;

        if must_stay {
            self.forget_shared(ino);
        } else {
            self.note_write(&inode, found, len);
        }
        Ok(Step::Done(offset))
    }
}
