//! File data: read, write, append, truncate, allocate, punch, seek, copy.
//!
//! A small file lives in its inode, a larger one in blocks that its tree leads to (`extent`). A call runs one operation per
//! megabyte. Each operation writes the data first, then the tree, then the inode with the new size and times. It frees blocks last.
//!
//! Invariants:
//! - Inline data is never longer than the file, and such a file fits in the inode's body. Bytes that the inline data lacks
//!   are zeros.
//! - Bytes beyond the end in the last block can be old. An operation that makes the file grow zeroes them first.
//! - One operation never removes more than `FREE_MAX` blocks from a file.
//! - An operation holds no token while it waits for room for dirty data.
//!
//! Excludes: where blocks are (`extent`), blocks beyond the end (`beyond`), attributes other than size and times, access
//! checks (the kernel makes them).

mod beyond;
mod room;

use super::access::Access;
pub(crate) use super::payload::Twin;
pub use super::payload::{FileData, Payload};
use super::time::next_timestamp;
use super::xattr::drop_capability;
use crate::extent::{self, RESIDUE, Run};
use crate::format::{BODY_LEN, FILE_SIZE_MAX};
use crate::inode::{Body, FileKind, Inode, MENDED};
use crate::transaction::{Source, Transaction};
use crate::{Attributes, FileSystem, FsError, Ino, Result};
use beyond::{in_the_way_of_write, is_in_the_way};
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo};
use sld::{After, Content, Disk, Kind, Mode, Write, WriteClass, ZEROS};

/// Size of a block, as a file offset.
const BS: u64 = BLOCK_SIZE as u64;
/// Maximum number of bytes that one operation writes. The kernel sends no more in one request.
const CHUNK: u64 = 1024 * 1024;
/// Maximum number of bytes that one operation reserves without writing them.
const RESERVE_CHUNK: u64 = 64 * CHUNK;
/// Maximum number of blocks that one operation frees.
pub(super) const FREE_MAX: u32 = if cfg!(test) { 64 } else { 16_384 };

/// Returns whether the caller is in a group, or has the privilege to act as if it were.
pub type IsInGroup<'a> = &'a (dyn Fn(u32) -> bool + Sync);

/// Returns whether an operation may still change the file.
pub type Allowed<'a> = &'a (dyn Fn() -> bool + Sync);

/// Terms for a change of a file's data. The operation evaluates them when it makes the change, while it holds the file's token.
#[derive(Clone, Copy)]
pub struct Terms<'a> {
    /// Clears set-user-id and set-group-id, as a change by an ordinary user does.
    pub kill: bool,
    /// Decides whether a file that its group cannot execute then keeps set-group-id.
    pub is_in_group: IsInGroup<'a>,
    /// Returns whether the change is still allowed.
    pub allowed: Allowed<'a>,
}

impl Terms<'static> {
    /// Always allows the change, and clears nothing.
    pub const NONE: Terms<'static> = Terms { kill: false, is_in_group: &|_| true, allowed: &|| true };
}

impl Terms<'_> {
    /// Call this before changing anything.
    fn apply(&self, inode: &mut Inode) -> Result<()> {
        if !(self.allowed)() {
            return Err(FsError::Disk(sld::DiskError::Lost));
        }
        if self.kill {
            inode.kill_set_ids(self.is_in_group);
        }
        Ok(())
    }
}

/// Position of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At {
    /// At an offset.
    Offset(u64),
    /// At the end of the file when the write happens.
    End,
    /// At an offset, but without growing the file. Bytes beyond its end are dropped.
    Within(u64),
}

/// Effect of `allocate` on a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allocate {
    /// Allocates blocks for holes. They read as zeros, and later writes need no new data blocks.
    Reserve,
    /// Zeroes the range. All of it has blocks afterwards.
    Zero,
    /// Makes the range a hole.
    Punch,
}

/// Target of `seek`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seek {
    /// The next byte that was written.
    Data,
    /// The next byte in a hole or in reserved blocks, or the end of the file.
    Hole,
}

/// Contents for a range of a file.
#[derive(Clone, Copy)]
enum Fill<'a> {
    /// Bytes of the payload, from this position on.
    Payload(&'a Payload, u64),
    Zeros,
    /// Zeros, but only in holes.
    Reserve,
}

impl Fill<'_> {
    /// Whether blocks that read as zeros already satisfy it.
    fn is_zeros(self) -> bool {
        !matches!(self, Fill::Payload(..))
    }
}

/// Result of one attempt of an operation.
enum Step<T> {
    Done(T),
    /// Old data beyond the end of the file must be hidden first. It would become visible up to this byte.
    InTheWay(u64),
}

/// Result of a write that can be partial.
struct Written {
    offset: u64,
    count: u64,
    /// The error that stopped the write, if any.
    rest: Option<FsError>,
}

impl Written {
    /// Returns the offset and the number of bytes written. Returns the error instead if nothing was written, or if written
    /// data may be lost.
    fn some(self) -> Result<(u64, u64)> {
        match self.rest {
            Some(error @ (FsError::Disk(sld::DiskError::Lost) | FsError::Refused)) => Err(error),
            Some(error) if self.count == 0 => Err(error),
            _ => Ok((self.offset, self.count)),
        }
    }
}

fn check_file(inode: &Inode) -> Result<()> {
    match inode.kind() {
        FileKind::File if inode.flags & MENDED != 0 => Err(FsError::corrupt(inode.ino.block(), "its repair is unfinished")),
        FileKind::File => Ok(()),
        FileKind::Directory => Err(FsError::IsDirectory),
        _ => Err(FsError::Invalid("not a regular file")),
    }
}

/// Number of blocks that hold this many bytes.
fn blocks_of(bytes: u64) -> u64 {
    bytes.div_ceil(BS)
}

impl<D: Disk> FileSystem<D> {
    /// Reads up to `size` bytes. Returns fewer only at the end of the file.
    ///
    /// # Errors
    /// `IsDirectory`; `Invalid` if the inode is another kind of non-file; `Stale`, `Corrupt`, those of the disk.
    pub async fn read(&self, ino: Ino, offset: u64, size: u32) -> Result<FileData> {
        let (data, access) = self.again(|| self.read_data(ino, offset, size)).await?;
        if let Some(access) = access {
            self.accessed(access).await;
        }
        Ok(data)
    }

    /// Like `read`, but does not count as an access (`O_NOATIME`).
    ///
    /// # Errors
    /// Those of `read`.
    pub async fn read_unnoticed(&self, ino: Ino, offset: u64, size: u32) -> Result<FileData> {
        Ok(self.again(|| self.read_data(ino, offset, size)).await?.0)
    }

    /// Reads a file. Also returns the access that its access time must show, if any.
    async fn read_data(&self, ino: Ino, offset: u64, size: u32) -> Result<(FileData, Option<Access>)> {
        let _tokens = self.tokens(&[(ino.object(), Mode::Shared)]).await?;
        let inode = self.load(Source::disk(self.disk()), ino).await?;
        check_file(&inode)?;
        let access = if size > 0 { self.access(&inode) } else { None };
        let end = offset.saturating_add(u64::from(size)).min(inode.size);
        let data = self.contents(&inode, offset, end).await?;
        if offset < end {
            self.read_ahead(&inode, offset, end).await;
        }
        Ok((data, access))
    }

    /// Reads `offset..end` of a file, where `end` must not be beyond the end of the file. The caller must hold its token.
    async fn contents(&self, inode: &Inode, offset: u64, end: u64) -> Result<FileData> {
        let mut data = FileData::new(inode.data_version);
        if offset >= end {
            return Ok(data);
        }
        if let Body::Inline(bytes) = &inode.body {
            let len = bytes.len() as u64;
            data.push(bytes.slice(offset.min(len) as usize..end.min(len) as usize));
            data.push_zeros(end - offset - data.len());
            return Ok(data);
        }
        let (first, last) = (offset / BS, (end - 1) / BS);
        let runs = extent::map(Source::disk(self.disk()), inode, first, last + 1).await?;
        let places: Vec<BlockNo> =
            runs.iter().filter(|run| !run.unwritten).flat_map(|run| (run.at..run.end()).map(|at| run.block(at))).collect();
        let blocks = match places.as_slice() {
            [] => Vec::new(),
            [one] => vec![Source::disk(self.disk()).read(inode.object(), *one).await?],
            many => self.disk().read_many(inode.object(), many).await?,
        };
        let mut blocks = blocks.into_iter();
        let mut at = offset;
        for run in runs.iter().filter(|run| !run.unwritten) {
            let begin = (run.at * BS).max(offset);
            data.push_zeros(begin.saturating_sub(at));
            for (index, block) in (run.at..run.end()).zip(&mut blocks) {
                let from = (index * BS).max(offset);
                let to = ((index + 1) * BS).min(end);
                data.push(block.slice((from - index * BS) as usize..(to - index * BS) as usize));
                at = to;
            }
        }
        data.push_zeros(end - at);
        Ok(data)
    }

    /// Fetches blocks that a sequential reader will want next. Errors are ignored, because the real read will report them.
    async fn read_ahead(&self, inode: &Inode, offset: u64, end: u64) {
        let Some((from, to)) = self.streams.advance(inode.ino.0, offset, end, inode.size) else { return };
        if let Ok(runs) = extent::map(Source::disk(self.disk()), inode, from / BS, blocks_of(to)).await {
            let blocks: Vec<BlockNo> =
                runs.iter().filter(|run| !run.unwritten).flat_map(|run| (run.at..run.end()).map(|at| run.block(at))).collect();
            if !blocks.is_empty() {
                self.disk().read_ahead(inode.object(), &blocks);
            }
        }
    }

    /// Writes a whole payload, and returns the offset at which it was written. With `kill`, clears set-user-id and
    /// set-group-id as a write by a member of the file's group does.
    ///
    /// # Errors
    /// `NoSpace` and `TooLarge` (a part of the payload may be written), and those of `read`.
    pub async fn write(&self, ino: Ino, at: At, payload: Payload, kill: bool) -> Result<u64> {
        let written = self.write_parts(ino, at, &payload, Terms { kill, ..Terms::NONE }, &|| true).await;
        written.rest.map_or(Ok(written.offset), Err)
    }

    /// Writes a payload as long as the terms allow it, and checks them before it commits each part. Returns the offset and
    /// the number of bytes written. That is less than the whole payload if an error follows a partial write.
    ///
    /// # Errors
    /// `Disk(Lost)` if the terms do not allow the write, or no longer. This holds even after a partial write, because the
    /// written part may be lost. Those of `write` if nothing was written.
    pub async fn write_with(&self, ino: Ino, at: At, payload: Payload, terms: Terms<'_>) -> Result<(u64, u64)> {
        self.write_parts(ino, at, &payload, terms, terms.allowed).await.some()
    }

    /// Writes a payload part by part. If the node is cut off before anything is written, `again` decides whether the write
    /// restarts.
    async fn write_parts(&self, ino: Ino, at: At, payload: &Payload, terms: Terms<'_>, again: Allowed<'_>) -> Written {
        let appends = at == At::End;
        let (mut at, mut done, mut began, mut most) = (at, 0, None, CHUNK);
        while done < payload.len() {
            // Parts end at block boundaries, so that no block is written twice.
            let head = match at {
                At::Offset(offset) | At::Within(offset) => offset % BS,
                At::End => 0,
            };
            let len = (most - head).min(payload.len() - done);
            let fill = Fill::Payload(payload, done);
            let result = match began {
                None => self.again_if(again, || self.write_chunk(ino, at, fill, len, terms)).await,
                // The parts before this one may be lost, so a retry must not build on them.
                Some(_) => self.again_if(&|| false, || self.write_chunk(ino, at, fill, len, terms)).await,
            };
            let offset = match result {
                Ok(offset) => offset,
                Err(FsError::NoSpace) if head + len > BS => {
                    // Write as much as fits, down to a single block.
                    most = blocks_of(head + len) / 2 * BS;
                    continue;
                }
                Err(error) => return Written { offset: began.unwrap_or(0), count: done, rest: Some(error) },
            };
            began.get_or_insert(offset);
            done += len;
            if appends && most < CHUNK {
                // Another node may have appended meanwhile, and the rest must go after that.
                return Written { offset, count: done, rest: Some(FsError::NoSpace) };
            }
            at = match at {
                At::Within(_) => At::Within(offset.saturating_add(len)),
                // An append continues where it began, even if another node appends meanwhile.
                At::Offset(_) | At::End => At::Offset(offset.saturating_add(len)),
            };
        }
        Written { offset: began.unwrap_or(0), count: done, rest: None }
    }

    async fn write_chunk(&self, ino: Ino, at: At, fill: Fill<'_>, len: u64, terms: Terms<'_>) -> Result<u64> {
        loop {
            match self.try_write(ino, at, fill, len, terms).await? {
                Step::Done(offset) => return Ok(offset),
                Step::InTheWay(end) => self.make_way(ino, end).await?,
            }
        }
    }

    async fn try_write(&self, ino: Ino, at: At, fill: Fill<'_>, len: u64, terms: Terms<'_>) -> Result<Step<u64>> {
        self.disk().admit().await?;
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
        if offset >= end {
            return Ok(Step::Done(offset));
        }
        if end > FILE_SIZE_MAX {
            return Err(FsError::TooLarge);
        }
        if end > inode.size
            && let Some(upto) = in_the_way_of_write(Source::disk(self.disk()), &inode, offset, end).await?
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
        let mut after = put(&mut tx, &mut inode, offset, end, fill).await?;
        inode.size = inode.size.max(end);
        if terms.kill {
            inode.kill_set_ids(terms.is_in_group);
        }
        let powerless = drop_capability(&mut tx, &mut inode).await?;
        after.extend(&powerless.after);
        self.changed(&mut inode);
        let written = After::Write(inode.write_only_after(&mut tx, &after));
        powerless.free(&mut tx, &inode, written);
        tx.commit()?;
        Ok(Step::Done(offset))
    }

    /// Updates the times and the version of an inode whose data changes.
    fn changed(&self, inode: &mut Inode) {
        let now = self.now();
        inode.mtime = next_timestamp(now, inode.mtime);
        inode.ctime = next_timestamp(now, inode.ctime);
        inode.data_version += 1;
    }

    /// Sets a file's size.
    ///
    /// # Errors
    /// `TooLarge`, and those of `write`.
    pub async fn truncate(&self, ino: Ino, size: u64) -> Result<Attributes> {
        self.truncate_with(ino, size, Terms::NONE).await
    }

    /// Sets a file's size under the given terms.
    ///
    /// # Errors
    /// `Disk(Lost)` if the terms do not allow it, or no longer; and those of `truncate`.
    pub async fn truncate_with(&self, ino: Ino, size: u64, terms: Terms<'_>) -> Result<Attributes> {
        loop {
            match self.again_if(terms.allowed, || self.try_truncate(ino, size, terms)).await? {
                Step::Done((attributes, true)) => return Ok(attributes),
                Step::Done((attributes, false)) => {
                    self.free_tail(ino).await;
                    return Ok(attributes);
                }
                Step::InTheWay(end) => self.again_if(terms.allowed, || self.hide(ino, end)).await?,
            }
        }
    }

    async fn try_truncate(&self, ino: Ino, size: u64, terms: Terms<'_>) -> Result<Step<(Attributes, bool)>> {
        self.disk().admit().await?;
        let _tokens = self.tokens(&[(ino.object(), Mode::Exclusive)]).await?;
        let mut inode = self.load(Source::disk(self.disk()), ino).await?;
        check_file(&inode)?;
        if size > FILE_SIZE_MAX {
            return Err(FsError::TooLarge);
        }
        if size > inode.size && is_in_the_way(Source::disk(self.disk()), &inode, blocks_of(size)).await? {
            return Ok(Step::InTheWay(size));
        }
        terms.apply(&mut inode)?;
        let mut tx = self.transaction();
        self.changed(&mut inode);
        if size > inode.size {
            let after = grow(&mut tx, &mut inode, size).await?;
            inode.size = size;
            inode.write(&mut tx, &after);
            tx.commit()?;
            return Ok(Step::Done((inode.attributes(), true)));
        }
        inode.size = size;
        if let Body::Inline(bytes) = &inode.body {
            inode.body = Body::Inline(bytes.slice(..bytes.len().min(size as usize)));
            inode.write(&mut tx, &[]);
            tx.commit()?;
            return Ok(Step::Done((inode.attributes(), true)));
        }
        // Cut even if the size stays the same, because blocks may be reserved beyond the end.
        let from = blocks_of(size);
        let is_cheap = inode.root()?.level() == 0;
        let done = if is_cheap || inode.flags & RESIDUE != 0 || extent::next(tx.source(), &inode, from).await?.is_some() {
            self.cut(&mut tx, &mut inode, from, u64::MAX).await?
        } else {
            inode.write(&mut tx, &[]);
            true
        };
        tx.commit()?;
        Ok(Step::Done((inode.attributes(), done)))
    }

    /// Reserves, zeroes or punches a range. The file grows to the end of the range unless `keep_size` is set. Punching
    /// never changes the size.
    ///
    /// # Errors
    /// Those of `write`; `Invalid` for an empty range.
    pub async fn allocate(&self, ino: Ino, what: Allocate, offset: u64, len: u64, keep_size: bool) -> Result<()> {
        self.allocate_with(ino, what, offset, len, keep_size, Terms::NONE).await
    }

    /// Reserves, zeroes or punches a range under the given terms.
    ///
    /// # Errors
    /// `Disk(Lost)` if the terms do not allow it, or no longer; and those of `allocate`.
    pub async fn allocate_with(
        &self,
        ino: Ino,
        what: Allocate,
        offset: u64,
        len: u64,
        keep_size: bool,
        terms: Terms<'_>,
    ) -> Result<()> {
        if len == 0 {
            return Err(FsError::Invalid("an empty range"));
        }
        let end = offset.checked_add(len).filter(|end| *end <= FILE_SIZE_MAX).ok_or(FsError::TooLarge)?;
        let fill = match what {
            Allocate::Reserve => Fill::Reserve,
            Allocate::Zero => Fill::Zeros,
            Allocate::Punch => return self.punch(ino, offset, end, terms).await,
        };
        if !self.again_if(terms.allowed, || self.may_fit(ino, offset, end)).await? {
            return Err(FsError::NoSpace);
        }
        let mut at = offset;
        while at < end {
            let most = if what == Allocate::Reserve { RESERVE_CHUNK } else { CHUNK };
            let to = end.min(at + (most - at % BS));
            // The parts before this one may be lost, so a retry must not build on them.
            let again = if at == offset { terms.allowed } else { &|| false };
            match self.again_if(again, || self.try_allocate(ino, fill, at, to, keep_size, terms)).await? {
                Step::Done(()) => at = to,
                Step::InTheWay(end) => self.again_if(again, || self.hide(ino, end)).await?,
            }
        }
        Ok(())
    }

    async fn try_allocate(
        &self,
        ino: Ino,
        fill: Fill<'_>,
        from: u64,
        to: u64,
        keep_size: bool,
        terms: Terms<'_>,
    ) -> Result<Step<()>> {
        self.disk().admit().await?;
        let _tokens = self.tokens(&[(ino.object(), Mode::Exclusive)]).await?;
        let mut inode = self.load(Source::disk(self.disk()), ino).await?;
        check_file(&inode)?;
        let shown = match fill {
            _ if keep_size => 0,
            // Existing blocks keep their contents, so old data in the whole range would show.
            Fill::Reserve => to,
            _ => from,
        };
        if to > inode.size && is_in_the_way(Source::disk(self.disk()), &inode, blocks_of(shown)).await? {
            return Ok(Step::InTheWay(shown));
        }
        terms.apply(&mut inode)?;
        let mut tx = self.transaction();
        let after = put(&mut tx, &mut inode, from, to, fill).await?;
        // As on other file systems, the times change even if all blocks existed already.
        self.changed(&mut inode);
        if !keep_size {
            inode.size = inode.size.max(to);
        }
        inode.write(&mut tx, &after);
        tx.commit()?;
        Ok(Step::Done(()))
    }

    async fn punch(&self, ino: Ino, offset: u64, end: u64, terms: Terms<'_>) -> Result<()> {
        let mut done = self.again_if(terms.allowed, || self.try_punch(ino, offset, end, true, terms)).await?;
        while !done {
            // The parts before this one may be lost, so a retry must not build on them.
            done = self.again_if(&|| false, || self.try_punch(ino, offset, end, false, terms)).await?;
        }
        Ok(())
    }

    /// Punches a part of a range. With `edges_left`, also zeroes the partial blocks at its edges. Returns whether the range is done.
    async fn try_punch(&self, ino: Ino, offset: u64, end: u64, edges_left: bool, terms: Terms<'_>) -> Result<bool> {
        self.disk().admit().await?;
        let _tokens = self.tokens(&[(ino.object(), Mode::Exclusive)]).await?;
        let mut inode = self.load(Source::disk(self.disk()), ino).await?;
        check_file(&inode)?;
        terms.apply(&mut inode)?;
        let mut tx = self.transaction();
        self.changed(&mut inode);
        if let Body::Inline(bytes) = &inode.body {
            let mut bytes = bytes.to_vec();
            let len = bytes.len() as u64;
            bytes[offset.min(len) as usize..end.min(len) as usize].fill(0);
            inode.body = Body::Inline(Bytes::from(bytes));
            inode.write(&mut tx, &[]);
            tx.commit()?;
            return Ok(true);
        }
        let (first, last) = (offset.div_ceil(BS), end / BS);
        if edges_left {
            let head = offset..end.min(offset.next_multiple_of(BS));
            let tail = offset.max(last * BS)..end;
            zero_within_block(&mut tx, &inode, head.start, head.end).await?;
            if tail.start >= head.end {
                zero_within_block(&mut tx, &inode, tail.start, tail.end).await?;
            }
        }
        let (mut removed, done) = extent::remove(&mut tx, &mut inode, first, last.max(first), FREE_MAX, &[]).await?;
        removed.after.push(After::DataOf(inode.object()));
        self.write_and_free(&mut tx, &inode, removed);
        tx.commit()?;
        Ok(done)
    }

    /// Finds the next byte of the wanted kind at or after `offset`.
    ///
    /// # Errors
    /// `NoAddress` if there is none before the end, and those of `read`.
    pub async fn seek(&self, ino: Ino, offset: u64, what: Seek) -> Result<u64> {
        self.again(|| self.try_seek(ino, offset, what)).await
    }

    async fn try_seek(&self, ino: Ino, offset: u64, what: Seek) -> Result<u64> {
        let _tokens = self.tokens(&[(ino.object(), Mode::Shared)]).await?;
        let inode = self.load(Source::disk(self.disk()), ino).await?;
        check_file(&inode)?;
        if offset >= inode.size {
            return Err(FsError::NoAddress);
        }
        if let Body::Inline(_) = &inode.body {
            return Ok(if what == Seek::Data { offset } else { inode.size });
        }
        let mut at = offset / BS;
        let source = Source::disk(self.disk());
        let found = loop {
            match (extent::next(source, &inode, at).await?, what) {
                (None, Seek::Data) => return Err(FsError::NoAddress),
                (None, Seek::Hole) => break at,
                (Some(run), Seek::Data) if !run.unwritten => break run.at.max(at),
                (Some(run), Seek::Hole) if run.at > at || run.unwritten => break at,
                (Some(run), _) => at = run.end(),
            }
        };
        let found = found.saturating_mul(BS).max(offset);
        match what {
            Seek::Data if found >= inode.size => Err(FsError::NoAddress),
            _ => Ok(found.min(inode.size)),
        }
    }

    /// Copies data between files, or within one file if the ranges do not overlap. Returns the number of bytes copied. That
    /// is less than `len` only at the end of the source, or if an error follows a partial copy.
    ///
    /// # Errors
    /// `Invalid` if the ranges overlap, and those of `read` and `write`.
    pub async fn copy_range(&self, from: Ino, from_offset: u64, to: Ino, to_offset: u64, len: u64) -> Result<u64> {
        self.copy_range_with((from, from_offset), (to, to_offset), len, Terms::NONE).await
    }

    /// Copies data between files, under the given terms for the target.
    ///
    /// # Errors
    /// `Disk(Lost)` if the terms do not allow it, or no longer; and those of `copy_range`.
    pub async fn copy_range_with(&self, source: (Ino, u64), target: (Ino, u64), len: u64, terms: Terms<'_>) -> Result<u64> {
        let ((from, from_offset), (to, to_offset)) = (source, target);
        let disjoint = from_offset.saturating_add(len) <= to_offset || to_offset.saturating_add(len) <= from_offset;
        if from == to && !disjoint {
            return Err(FsError::Invalid("the ranges overlap"));
        }
        // Do not copy data that is appended to the source meanwhile, perhaps by this very copy.
        let len = len.min(self.attributes(from).await?.size.saturating_sub(from_offset));
        let mut copied = 0;
        while copied < len {
            let at = from_offset.saturating_add(copied);
            // From the second round on, copy whole blocks. These need not be copied byte by byte in memory.
            let want = (len - copied).min(CHUNK - at % BS);
            let step = async {
                let data = self.read(from, at, want as u32).await?;
                if data.is_empty() {
                    return Ok(0);
                }
                let at = At::Offset(to_offset.saturating_add(copied));
                // The parts before this one may be lost, so a retry must not build on them.
                let again = if copied == 0 { terms.allowed } else { &|| false };
                let written = self.write_parts(to, at, &data.into_payload(), terms, again).await.some()?;
                Ok::<u64, FsError>(written.1)
            };
            match step.await {
                Ok(0) => break,
                Ok(written) => copied += written,
                Err(error) if copied == 0 || error == FsError::Disk(sld::DiskError::Lost) => return Err(error),
                Err(_) => break,
            }
        }
        Ok(copied)
    }
}

fn write_data<D: Disk>(tx: &mut Transaction<'_, D>, inode: &Inode, at: u64, block: BlockNo, content: Content, class: WriteClass) {
    let tag = inode.tag(Kind::Data, at);
    tx.push(Write { block, len: 1, object: inode.object(), content, tag, class, after: Vec::new() });
}

/// Puts contents into `from..to` of a file: writes data blocks and changes the tree. Changes the inode in memory, except
/// for its size and times. The caller must write the inode, after the returned edges.
async fn put<D: Disk>(tx: &mut Transaction<'_, D>, inode: &mut Inode, from: u64, to: u64, fill: Fill<'_>) -> Result<Vec<After>> {
    let size = inode.size;
    if let Body::Inline(bytes) = &inode.body
        && to <= BODY_LEN as u64
    {
        let mut body = bytes.to_vec();
        match fill {
            Fill::Payload(payload, position) => {
                body.resize(body.len().max(to as usize), 0);
                body[from as usize..to as usize].copy_from_slice(&payload.piece(position, to - from));
            }
            Fill::Zeros => {
                let len = body.len();
                body[len.min(from as usize)..len.min(to as usize)].fill(0);
            }
            // The body has room, and bytes that it lacks are zeros.
            Fill::Reserve => {}
        }
        inode.body = Body::Inline(Bytes::from(body));
        return Ok(Vec::new());
    }
    let mut inline = leave_inline(inode);
    let object = inode.object();
    let (mut first, end) = (from / BS, blocks_of(to));
    let reserves = matches!(fill, Fill::Reserve);
    if !inline.is_empty() && (first > 0 || reserves) {
        // The bytes from the inode go to block 0, wherever the range is.
        let extent = tx.alloc_data(Some(inode.ino.block()), 1).await?;
        inode.blocks += 1;
        write_data(tx, inode, 0, extent.start, Content::Data(whole_block(&inline)), WriteClass::FreshData);
        let run = Run { at: 0, start: extent.start, len: 1, unwritten: false };
        extent::replace(tx, inode, 0, 1, &[run], &[After::DataOf(object)]).await?;
        first = first.max(1);
        inline.clear();
    }
    if from > size || reserves && to > size {
        // Reserving does not write the old last block, so zero its tail here.
        zero_tail(tx, inode, size, if reserves { u64::MAX } else { first }).await?;
    }
    let mapped = extent::map(tx.source(), inode, first.saturating_sub(1), end).await?;
    let (all, fresh) = fill_holes(tx, inode, first, end, &mapped).await?;
    let mut is_changed = fresh > 0;
    // Zeros need no write if the block has no contents, unless bytes from the inode must go there.
    let stays_empty = |run: &Place| fill.is_zeros() && inline.is_empty() && (run.fresh || run.run.unwritten);
    for run in &all {
        let was_there = !run.fresh && !run.run.unwritten;
        if stays_empty(run) {
            if run.fresh {
                let (block, len, tag) = (run.run.start, run.run.len, inode.tag(Kind::Data, run.run.at));
                tx.push(Write {
                    block,
                    len,
                    object,
                    content: Content::Zeros,
                    tag,
                    class: WriteClass::FreshData,
                    after: Vec::new(),
                });
            }
            continue;
        }
        is_changed |= run.run.unwritten;
        if reserves {
            continue;
        }
        for at in run.run.at..run.run.end() {
            let (begin, limit) = (at * BS, (at + 1) * BS);
            let (start, stop) = (from.max(begin), to.min(limit));
            let is_whole = start == begin && stop == limit;
            let block = run.run.block(at);
            let data = match fill {
                Fill::Payload(payload, position) if is_whole => payload.piece(position + (start - from), BS),
                Fill::Zeros if is_whole => ZEROS,
                _ => {
                    let mut base = if at == 0 && !inline.is_empty() {
                        inline.to_vec()
                    } else if was_there && begin < size {
                        let old = tx.source().read(object, block).await?;
                        old[..(size - begin).min(BS) as usize].to_vec()
                    } else {
                        Vec::new()
                    };
                    base.resize(BLOCK_SIZE, 0);
                    let range = (start - begin) as usize..(stop - begin) as usize;
                    match fill {
                        Fill::Payload(payload, position) => {
                            base[range].copy_from_slice(&payload.piece(position + (start - from), stop - start));
                        }
                        Fill::Zeros | Fill::Reserve => base[range].fill(0),
                    }
                    Bytes::from(base)
                }
            };
            // Until the file's tree says that a reserved block is written, no read returns its contents.
            let class = if was_there { WriteClass::OverwrittenData } else { WriteClass::FreshData };
            write_data(tx, inode, at, block, Content::Data(data), class);
        }
    }
    if !is_changed && to <= size && all.iter().all(|place| place.run.start.mirror != inode.ino.block().mirror) {
        // The inode already points to these blocks. Ordering writes across two mirrors would cost each fsync a second round trip.
        return Ok(Vec::new());
    }
    let mut after = vec![After::DataOf(object)];
    if is_changed {
        inode.blocks += fresh;
        let runs: Vec<Run> = all.iter().map(|place| Run { unwritten: stays_empty(place), ..place.run }).collect();
        after = extent::replace(tx, inode, first, end, &runs, &after).await?;
    }
    Ok(after)
}

/// A run, and whether its blocks are newly allocated.
struct Place {
    run: Run,
    fresh: bool,
}

/// Covers all of `first..end` with blocks: those that are mapped there, and new ones for holes. For locality, `mapped`
/// starts one block earlier. Also returns the number of new blocks.
async fn fill_holes<D: Disk>(
    tx: &mut Transaction<'_, D>,
    inode: &Inode,
    first: u64,
    end: u64,
    mapped: &[Run],
) -> Result<(Vec<Place>, u64)> {
    let mut all: Vec<Place> = Vec::new();
    let (mut at, mut fresh) = (first, 0);
    let mut near = None;
    let mut mapped = mapped.iter().peekable();
    while at < end {
        while let Some(run) = mapped.next_if(|run| run.end() <= at) {
            near = run.start.index.checked_add(run.len).map(|index| BlockNo::new(run.start.mirror, index));
        }
        match mapped.peek().and_then(|run| run.clip(at, end)) {
            Some(run) if run.at == at => {
                at = run.end();
                near = run.start.index.checked_add(run.len).map(|index| BlockNo::new(run.start.mirror, index));
                all.push(Place { run, fresh: false });
            }
            next => {
                if near.is_none() {
                    near = match extent::before(tx.source(), inode, at).await? {
                        Some(run) => run.start.index.checked_add(run.len).map(|index| BlockNo::new(run.start.mirror, index)),
                        None => Some(inode.ino.block()),
                    };
                }
                let hole = next.map_or(end, |run| run.at) - at;
                let extent = tx.alloc_data(near, u32::try_from(hole).unwrap_or(u32::MAX)).await?;
                let len = extent.len.min(u32::try_from(hole).unwrap_or(u32::MAX));
                let run = Run { at, start: extent.start, len, unwritten: false };
                fresh += u64::from(len);
                at += u64::from(len);
                near = extent.start.index.checked_add(len).map(|index| BlockNo::new(extent.start.mirror, index));
                all.push(Place { run, fresh: true });
            }
        }
    }
    Ok((all, fresh))
}

/// Gives a file with inline data a tree instead, and returns that data.
fn leave_inline(inode: &mut Inode) -> Bytes {
    let Body::Inline(bytes) = &inode.body else { return Bytes::new() };
    let bytes = bytes.clone();
    inode.make_tree();
    bytes
}

fn whole_block(bytes: &[u8]) -> Bytes {
    let mut block = bytes.to_vec();
    block.resize(BLOCK_SIZE, 0);
    Bytes::from(block)
}

/// Prepares a file to grow without new data: its old last block must end in zeros. Returns the edges for the write of the inode.
async fn grow<D: Disk>(tx: &mut Transaction<'_, D>, inode: &mut Inode, size: u64) -> Result<Vec<After>> {
    if let Body::Inline(_) = &inode.body {
        if size <= BODY_LEN as u64 {
            return Ok(Vec::new());
        }
        let inline = leave_inline(inode);
        if inline.is_empty() {
            return Ok(Vec::new());
        }
        let extent = tx.alloc_data(Some(inode.ino.block()), 1).await?;
        inode.blocks += 1;
        write_data(tx, inode, 0, extent.start, Content::Data(whole_block(&inline)), WriteClass::FreshData);
        let run = Run { at: 0, start: extent.start, len: 1, unwritten: false };
        return extent::replace(tx, inode, 0, 1, &[run], &[After::DataOf(inode.object())]).await;
    }
    zero_tail(tx, inode, inode.size, u64::MAX).await?;
    Ok(vec![After::DataOf(inode.object())])
}

/// Zeroes the bytes after the end `size` in its block. Does nothing if this is block `except` or a later one, which the caller
/// writes anyway.
async fn zero_tail<D: Disk>(tx: &mut Transaction<'_, D>, inode: &Inode, size: u64, except: u64) -> Result<()> {
    let at = size / BS;
    if !size.is_multiple_of(BS) && at < except {
        zero_within_block(tx, inode, size, (at + 1) * BS).await?;
    }
    Ok(())
}

/// Zeroes a range within one block, unless it is a hole.
async fn zero_within_block<D: Disk>(tx: &mut Transaction<'_, D>, inode: &Inode, from: u64, to: u64) -> Result<()> {
    if from >= to {
        return Ok(());
    }
    let at = from / BS;
    let runs = extent::map(tx.source(), inode, at, at + 1).await?;
    let Some(run) = runs.first().filter(|run| !run.unwritten) else { return Ok(()) };
    let block = run.block(at);
    let old = tx.source().read(inode.object(), block).await?;
    let range = (from - at * BS) as usize..(to - at * BS) as usize;
    if old[range.clone()].iter().any(|byte| *byte != 0) {
        let mut new = old.to_vec();
        new[range].fill(0);
        write_data(tx, inode, at, block, Content::Data(Bytes::from(new)), WriteClass::OverwrittenData);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
