//! A restore's changes of a file's blocks. Neither needs lasting space. `docs/internals/format.md`
//! explains both.
//!
//! - The file *points back* at blocks that it has given up, and that a snapshot has kept in place.
//! - Old contents *return* into blocks that the file has overwritten. The snapshot then reads them
//!   there, and its copy goes.
//!
//! Invariants:
//! - The tags prove, under the token and after a flush, that a block has the old contents.
//! - A record gives up a block before the file points to it. So a crash leaks the block, and the
//!   collector gives it a record again.
//! - A copy goes only after the returned contents are durable.
//!
//! Excludes: which blocks differ (`restore`), and later changes of returned blocks (`store::keep`).

use super::{blocks_of, check_file};
use crate::ops::Locks;
use crate::ops::time::next_timestamp;
use crate::planted::{self, Bug};
use crate::store::archive::{Archive, ArchivePlace, Record, mark, marked_for};
use crate::store::extent::{self, RESIDUE, Run};
use crate::store::inode::{Inode, RETURNED};
use crate::store::transaction::{Duty, Source};
use crate::{FileSystem, Ino, Result};
use bytes::Bytes;
use cluster::config::Snapshot;
use sld::{After, Content, Kind, Mode, Tag, Write, WriteClass, WriteId};

/// Whether a file points to all blocks of a record, and shows their contents.
async fn points_to(source: Source<'_>, inode: &Inode, record: &Record) -> Result<bool> {
    let run = Run::of(record);
    Ok(inode.root().is_ok()
        && run.end() <= blocks_of(inode.size)
        && run.is_among(&extent::map(source, inode, run.at, run.end()).await?))
}

impl FileSystem {
    /// Whether the blocks of a run still belong to a file, and have the contents that a snapshot
    /// sees. The tags must be current.
    async fn is_intact(
        &self,
        inode: &Inode,
        run: &Run,
        archive: Option<&Archive>,
        snapshot: &Snapshot,
    ) -> Result<bool> {
        let mut returned = match archive {
            Some(archive) if inode.flags & RETURNED != 0 => {
                archive
                    .overlapping(Source::disk(self.disk()), run.extent())
                    .await?
            }
            _ => Vec::new(),
        };
        returned.retain(|(_, record)| {
            record.place == ArchivePlace::Returned && record.serves(snapshot.number)
        });

        let tags = self.disk().dated_tags(run.extent()).await?;
        let is_intact = |(at, (tag, counter)): (u64, &(Tag, u64))| {
            let is_marked = |record: &Record| {
                record.covers(run.block(at)) && record.first == marked_for(inode.generation, *tag)
            };
            (tag.kind, tag.owner, tag.offset) == (Kind::Data, inode.ino.0, at)
                && (*counter <= snapshot.counter
                    || returned.iter().any(|(_, record)| is_marked(record)))
        };
        Ok(tags.len() == run.len as usize && (run.at..).zip(&tags).all(is_intact))
    }

    /// Fills holes of a file with the runs that it has in a snapshot. Returns those that it cannot
    /// have.
    pub(crate) async fn point_back(
        &self,
        ino: Ino,
        runs: &[Run],
        snapshot: &Snapshot,
    ) -> Result<Vec<Run>> {
        self.again(|| self.try_point_back(ino, runs, snapshot))
            .await
    }

    async fn try_point_back(
        &self,
        ino: Ino,
        runs: &[Run],
        snapshot: &Snapshot,
    ) -> Result<Vec<Run>> {
        let mut locks = Locks::new([(ino.object(), Mode::Exclusive)]);
        let mut work = self.begin_for(Duty::Bare, &mut locks).await?;
        self.show_in_tags(ino).await?;

        let mut inode = self.load(work.tx.source(), ino).await?;
        check_file(&inode)?;
        let mut archive = Archive::of(work.tx.source(), &inode).await?;
        let mut taken = Vec::new();
        let mut refused = Vec::new();
        for run in runs {
            let is_hole = inode.root().is_ok()
                && inode.flags & RESIDUE == 0
                && run.end() <= blocks_of(inode.size)
                && extent::map(work.tx.source(), &inode, run.at, run.end())
                    .await?
                    .is_empty();
            if is_hole
                && self
                    .is_intact(&inode, run, archive.as_ref(), snapshot)
                    .await?
            {
                taken.push(*run);
            } else {
                refused.push(*run);
            }
        }

        if taken.is_empty() {
            return Ok(refused);
        }

        // The next commit may add records, and reads the archive from the disk for that. So these
        // changes need a commit of their own.
        if let Some(archive) = &mut archive {
            for run in &taken {
                archive.release(&mut work.tx, run.extent()).await?;
            }
        }

        let mut released = Vec::from_iter(
            (0..work.tx.len()).map(|write| After::Block(work.tx.block_of(WriteId(write)))),
        );
        released.dedup();
        if planted::is(Bug::PointerBeforeRelease) {
            released.clear();
        }

        let _held = work.commit().await?;
        let mut tx = self.transaction();
        let mut after = Vec::new();
        for run in &taken {
            inode.blocks += u64::from(run.len);
            let edges =
                extent::replace(&mut tx, &mut inode, run.at, run.end(), &[*run], &released).await?;
            after.extend(edges);
        }

        self.changed(&mut tx, &mut inode);
        inode.ctime = next_timestamp(self.now(), inode.ctime);
        inode.write(&mut tx, &after);
        tx.commit().await.map(|()| refused)
    }

    /// Overwrites the blocks of a record with the contents of its copy, and marks them. Returns
    /// false unless the file points to them.
    pub(crate) async fn return_contents(
        &self,
        ino: Ino,
        record: &Record,
        contents: &Bytes,
    ) -> Result<bool> {
        self.again(|| self.try_return_contents(ino, record, contents))
            .await
    }

    async fn try_return_contents(
        &self,
        ino: Ino,
        record: &Record,
        contents: &Bytes,
    ) -> Result<bool> {
        let (_tokens, mut inode) = self.load_to_change(ino).await?;
        let mut tx = self.transaction();
        check_file(&inode)?;
        if !points_to(tx.source(), &inode, record).await? {
            return Ok(false);
        }

        tx.push(Write {
            block: record.blocks.start,
            len: record.blocks.len,
            object: inode.object(),
            content: Content::Data(contents.clone()),
            tag: Tag {
                birth: mark(inode.generation, record.first),
                ..inode.tag(Kind::Data, record.offset)
            },
            class: WriteClass::OverwrittenData,
            after: Vec::new(),
        });

        inode.flags |= RETURNED;
        inode.ctime = next_timestamp(self.now(), inode.ctime);
        self.changed(&mut tx, &mut inode);
        inode.write(&mut tx, &[]);
        tx.commit().await.map(|()| true)
    }

    /// Frees the copies of those records whose contents have returned, and are still there.
    pub(crate) async fn drop_copies(&self, ino: Ino, records: &[Record]) -> Result<()> {
        self.again(|| self.try_drop_copies(ino, records)).await
    }

    async fn try_drop_copies(&self, ino: Ino, records: &[Record]) -> Result<()> {
        let mut locks = Locks::new([(ino.object(), Mode::Exclusive)]);
        let mut work = self.begin_for(Duty::Bare, &mut locks).await?;
        self.show_in_tags(ino).await?;

        let inode = self.load(work.tx.source(), ino).await?;
        let Some(mut archive) = Archive::of(work.tx.source(), &inode)
            .await?
            .filter(|_| inode.flags & RETURNED != 0)
        else {
            return Ok(());
        };

        for record in records {
            let stored = archive.overlapping(work.tx.source(), record.blocks).await?;
            let Some((key, _)) = stored.into_iter().find(|(_, stored)| stored == record) else {
                continue;
            };

            let tags = self
                .disk()
                .tags(record.blocks.start, record.blocks.len)
                .await?;
            let is_marked = |tag: &Tag| {
                tag.kind == Kind::Data && marked_for(inode.generation, *tag) == record.first
            };
            if tags.iter().all(is_marked) && points_to(work.tx.source(), &inode, record).await? {
                archive.drop_copy(&mut work.tx, key, record).await?;
            }
        }

        work.commit_expendable().await.map(drop)
    }
}
