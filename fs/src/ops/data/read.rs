//! Reads files, and finds their holes.
//!
//! A read takes effect while it holds the file's token, but waits for the disks without it.
//! Otherwise one write would wait for all earlier reads, and all later ones for that write.

use super::{BS, FileData, Seek, Waiting, blocks_of, check_file};
use crate::ops::access::Access;
use crate::store::extent::{self, Run, written_blocks};
use crate::store::inode::{Body, Inode};
use crate::store::transaction::Source;
use crate::{FileSystem, FsError, Ino, Result};
use cluster::{BlockNo, BoxFuture};
use sld::Block;

/// A range of a file's bytes, and the blocks that hold them.
#[derive(Default)]
struct Layout {
    offset: u64,
    end: u64,
    runs: Vec<Run>,
    /// The blocks of the runs that have contents.
    places: Vec<BlockNo>,
}

impl Layout {
    /// Cuts the contents of the places to the range. Holes and reserved blocks read as zeros.
    fn cut(&self, inode: &Inode, blocks: Vec<Block>) -> FileData {
        let Layout { offset, end, .. } = *self;
        let mut data = FileData::new(inode.data_version);
        if offset >= end {
            return data;
        }

        if let Body::Inline(bytes) = &inode.body {
            let len = bytes.len() as u64;
            data.push(bytes.slice(offset.min(len) as usize..end.min(len) as usize));
            data.push_zeros(end - offset - data.len());
            return data;
        }

        let mut blocks = blocks.into_iter();
        let mut at = offset;
        for run in self.runs.iter().filter(|run| !run.unwritten) {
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
        data
    }
}

impl FileSystem {
    /// Reads up to `size` bytes. Returns fewer only at the end of the file.
    ///
    /// # Errors
    /// `IsDirectory`; `Invalid` if the inode is another kind of non-file; `Stale`, `Corrupt`, those
    /// of the disk.
    pub fn read(&self, ino: Ino, offset: u64, size: u32) -> BoxFuture<'_, Result<FileData>> {
        Box::pin(async move {
            let (data, access) = self.again(|| self.read_data(ino, offset, size)).await?;
            self.accessed(access).await;
            Ok(data)
        })
    }

    /// Like `read`, but does not count as an access (`O_NOATIME`).
    pub fn read_unnoticed(
        &self,
        ino: Ino,
        offset: u64,
        size: u32,
    ) -> BoxFuture<'_, Result<FileData>> {
        Box::pin(async move { Ok(self.again(|| self.read_data(ino, offset, size)).await?.0) })
    }

    /// Reads a file. Also returns the access that its access time must show, if any.
    pub(super) async fn read_data(
        &self,
        ino: Ino,
        offset: u64,
        size: u32,
    ) -> Result<(FileData, Option<Access>)> {
        let mut waiting = Waiting::WithoutToken;
        loop {
            let (tokens, inode) = self.load_to_read(ino).await?;
            check_file(&inode)?;
            let access = if size > 0 { self.access(&inode) } else { None };
            let end = offset.saturating_add(u64::from(size)).min(inode.size);
            let layout = self.locate(&inode, offset, end).await?;

            let mut pending = None;
            if waiting == Waiting::WithoutToken && !layout.places.is_empty() {
                pending = self.disk().begin_read(inode.object(), &layout.places);
            }
            let Some(pending) = pending else {
                let data = self.read_layout(&inode, &layout).await?;
                self.read_ahead(&inode, offset, end).await;
                return Ok((data, access));
            };

            self.read_ahead(&inode, offset, end).await;
            drop(tokens);
            if let Some(blocks) = pending.await? {
                return Ok((layout.cut(&inode, blocks), access));
            }
            waiting = Waiting::WithToken;
        }
    }

    /// Reads `offset..end` of a file, where `end` must not be beyond the end of the file. The
    /// caller must hold its token.
    pub(super) async fn contents(&self, inode: &Inode, offset: u64, end: u64) -> Result<FileData> {
        let layout = self.locate(inode, offset, end).await?;
        self.read_layout(inode, &layout).await
    }

    async fn locate(&self, inode: &Inode, offset: u64, end: u64) -> Result<Layout> {
        if offset >= end || matches!(inode.body, Body::Inline(_)) {
            return Ok(Layout {
                offset,
                end,
                ..Layout::default()
            });
        }

        let first = offset / BS;
        let last = (end - 1) / BS;
        let runs = extent::map(Source::disk(self.disk()), inode, first, last + 1).await?;
        extent::check_places(self.disk(), inode, runs.iter().copied()).await?;

        let places: Vec<BlockNo> = written_blocks(&runs).collect();
        if offset == 0
            && let Some(first) = places.first()
            && let Some(parent) = inode.parents.first()
        {
            // A program that reads one file after another may be walking a tree.
            self.trees.read(Ino(parent.dir), inode.blocks, || {
                self.disk().try_read(inode.object(), *first).is_none()
            });
        }

        Ok(Layout {
            offset,
            end,
            runs,
            places,
        })
    }

    async fn read_layout(&self, inode: &Inode, layout: &Layout) -> Result<FileData> {
        let blocks = match layout.places.as_slice() {
            [] => Vec::new(),
            [one] => vec![Source::disk(self.disk()).read(inode.object(), *one).await?],
            many => self.disk().read_many(inode.object(), many).await?,
        };
        Ok(layout.cut(inode, blocks))
    }

    /// Fetches blocks that a sequential reader will want next. Errors are ignored, because the real
    /// read will report them.
    async fn read_ahead(&self, inode: &Inode, offset: u64, end: u64) {
        let Some((from, to)) = self.streams.advance(inode.ino.0, offset, end, inode.size) else {
            return;
        };
        let from = from / BS;
        let to = blocks_of(to);
        let limit = to + (to - from) / 2;
        let Ok(mut runs) = extent::map(Source::disk(self.disk()), inode, from, limit).await else {
            return;
        };

        // A fragment that ends soon comes whole. Its rest would cost a rotating disk another seek.
        runs.retain(|run| run.at < to);
        if let Some(long) = runs.pop_if(|run| run.end() == limit) {
            runs.extend(long.clip(from, to));
        }
        let wanted = Vec::from_iter(written_blocks(&runs).map(|block| (inode.object(), block)));
        self.disk().read_ahead(&wanted);
    }

    /// Finds the next byte of the wanted kind at or after `offset`.
    ///
    /// # Errors
    /// `NoAddress` if there is none before the end, and those of `read`.
    pub fn seek(&self, ino: Ino, offset: u64, what: Seek) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move { self.again(|| self.try_seek(ino, offset, what)).await })
    }

    async fn try_seek(&self, ino: Ino, offset: u64, what: Seek) -> Result<u64> {
        let (_tokens, inode) = self.load_to_read(ino).await?;
        check_file(&inode)?;
        if offset >= inode.size {
            return Err(FsError::NoAddress);
        }

        if let Body::Inline(_) = &inode.body {
            return Ok(if what == Seek::Data {
                offset
            } else {
                inode.size
            });
        }

        let mut at = offset / BS;
        let source = Source::disk(self.disk());
        let mut runs = extent::Runs::at(source, &inode, at).await?;
        let found = loop {
            if extent::may_have_false_holes(self.disk(), &inode) {
                // A program that skips a false hole would copy it as zeros.
                extent::map(source, &inode, at, at + 1).await?;
            }
            match (runs.next_run().await?, what) {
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
}
