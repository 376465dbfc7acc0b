//! Writes the records that take a target from one snapshot to another.
//!
//! A stream of changes has three parts:
//! 1. Names go, the deepest first. An inode that gets another name waits in the staging directory.
//! 2. Names come, the shallowest first.
//! 3. Inodes get their bytes and attributes, the deepest first.
//!
//! A whole stream follows the tree, so its memory grows only with the depth and with the hard links.

use super::changes::{Change, Pair, Piece, Scope, Side, pieces};
use super::record::{Encoder, Facts, NewInode, Path, Record, Subject};
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, Flags, xattr};
use crate::snapshot::REQUEST_INODES;
use crate::store::inode::{FileKind, Ino, Inode};
use crate::store::transaction::Source;
use crate::upkeep::check::Progress;
use bytes::Bytes;
use cluster::config::Snapshot;
use cluster::{BLOCK_SIZE, BoxFuture};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tokio::sync::mpsc;

/// The most bytes in one record.
const WRITE_BYTES: u64 = 1 << 20;
/// The sender passes its frames on when it has this many bytes.
const BATCH_BYTES: usize = 128 << 10;
/// An inode counts as this many bytes in the progress.
const INODE_BYTES: u64 = BLOCK_SIZE as u64;

/// Takes the bytes of a stream.
pub type Sink = mpsc::Sender<Vec<u8>>;

struct Sender<'a> {
    view: &'a FileSystem,
    sink: &'a Sink,
    encoder: Encoder,
    /// The number of records that the receiver has already.
    skipped: u64,
    done: u64,
    total: u64,
    progress: Progress<'a>,
}

fn depth(path: &Path) -> usize {
    path.names().count()
}

impl Sender<'_> {
    /// Counts the next record if the receiver has it.
    fn skips(&mut self) -> bool {
        let skips = self.skipped > 0;
        self.skipped -= u64::from(skips);
        skips
    }

    async fn add(&mut self, record: Record) -> Result<()> {
        if !self.skips() && !self.encoder.add(&record) {
            return Err(FsError::NameTooLong);
        }
        if self.encoder.bytes.len() >= BATCH_BYTES || record == Record::End {
            self.sink.send(std::mem::take(&mut self.encoder.bytes)).await.map_err(|_| FsError::Interrupted)?;
        }
        Ok(())
    }

    fn advance(&mut self, bytes: u64) {
        self.done += bytes;
        (self.progress)("sending", self.done, if self.total == 0 { 0 } else { self.total.max(self.done) });
    }

    async fn make(&mut self, path: &Path, inode: &Inode) -> Result<()> {
        let kind = inode.kind();
        let target = if kind == FileKind::Symlink { self.view.read_link(inode.ino).await? } else { Bytes::new() };
        self.add(Record::Make(path.clone(), NewInode { kind, rdev: inode.rdev, target })).await
    }

    /// Sends the bytes of an inode, and then its attributes.
    async fn fill(&mut self, path: &Path, inode: &Inode, pieces: &[Piece]) -> Result<()> {
        for Piece { bytes, is_hole } in pieces {
            if *is_hole {
                self.add(Record::Punch(path.clone(), bytes.start, bytes.end - bytes.start)).await?;
                continue;
            }
            for at in bytes.clone().step_by(WRITE_BYTES as usize) {
                let len = WRITE_BYTES.min(bytes.end - at);
                if !self.skips() {
                    let data = self.view.read_unnoticed(inode.ino, at, len as u32).await?.contiguous();
                    self.add(Record::Write(path.clone(), at, data)).await?;
                }
                self.advance(len);
            }
        }
        let xattrs = xattr::all(Source::disk(self.view.disk()), inode).await?;
        let Inode { size, uid, gid, atime, mtime, .. } = *inode;
        let facts = Facts { size, mode: inode.mode & 0o7777, uid, gid, atime, mtime, flags: Flags::of(inode), xattrs };
        self.advance(INODE_BYTES);
        self.add(Record::Facts(path.clone(), facts)).await
    }

    async fn send_tree(&mut self, side: &Side<'_>) -> Result<()> {
        let mut first_names = BTreeMap::new();
        // Each directory has the cookie of its next entries. Without one, only its attributes are missing.
        let mut pending = vec![(side.top, Path::default(), Some(0))];
        while let Some((dir, above, cookie)) = pending.pop() {
            let Some(cookie) = cookie else {
                self.fill(&above, &self.view.inode(dir).await?, &[]).await?;
                continue;
            };
            let (entries, next) = side.list(dir, cookie).await?;
            pending.push((dir, above.clone(), next));
            self.view.disk().preload(&Vec::from_iter(entries.iter().map(|entry| entry.ino.block()))).await;
            for entry in entries {
                let (path, inode) = (above.join(&entry.name), self.view.inode(entry.ino).await?);
                if let Some(first) = first_names.get(&inode.ino).cloned() {
                    self.add(Record::Link(path.clone(), first)).await?;
                    // The receiver lifts the flags of `chattr` for a link.
                    self.fill(&path, &inode, &[]).await?;
                    continue;
                }
                self.make(&path, &inode).await?;
                if inode.is_directory() {
                    pending.push((inode.ino, path, Some(0)));
                    continue;
                }
                self.fill(&path, &inode, &pieces(None, (&inode, &side.runs(&inode).await?), Vec::new())).await?;
                first_names.extend((inode.links > 1).then_some((inode.ino, path)));
            }
        }
        Ok(())
    }

    async fn send_departures(&mut self, changes: &[Change]) -> Result<()> {
        let mut records = Vec::new();
        for change in changes {
            let (mut is_wanted, ino) = (change.only_in(1).next().is_some(), change.ino.0);
            for path in change.only_in(0).map(|name| name.path.clone()) {
                let record =
                    if std::mem::take(&mut is_wanted) { Record::Take(path.clone(), ino) } else { Record::Remove(path.clone()) };
                records.push((Reverse(depth(&path)), record));
            }
            let kept = change.names[0].first().filter(|_| is_wanted);
            records.extend(kept.map(|name| (Reverse(depth(&name.path)), Record::Hold(name.path.clone(), ino))));
        }
        records.sort_by_key(|(depth, _)| *depth);
        for level in records.chunk_by(|a, b| a.0 == b.0) {
            for (_, record) in level {
                self.add(record.clone()).await?;
            }
            self.add(Record::Barrier).await?;
        }
        Ok(())
    }

    async fn send_arrivals(&mut self, changes: &[Change]) -> Result<()> {
        let mut arrivals =
            Vec::from_iter(changes.iter().flat_map(|change| change.only_in(1).map(move |name| (&name.path, change))));
        arrivals.sort_by_cached_key(|(path, _)| (depth(path), *path));
        let mut first_names = BTreeMap::new();
        for some in arrivals.chunks(REQUEST_INODES) {
            self.view.disk().preload(&Vec::from_iter(some.iter().map(|(_, change)| change.ino.block()))).await;
            for (path, change) in some {
                match *first_names.entry(change.ino).or_insert(*path) {
                    _ if !change.names[0].is_empty() => self.add(Record::Put((*path).clone(), change.ino.0)).await?,
                    first if first == *path => self.make(path, &self.view.inode(change.ino).await?).await?,
                    first => self.add(Record::Link((*path).clone(), first.clone())).await?,
                }
            }
        }
        // The receiver empties its staging directory after this.
        if arrivals.iter().any(|(_, change)| !change.names[0].is_empty()) {
            self.add(Record::Barrier).await?;
        }
        Ok(())
    }

    /// `top` is the top directory, if its attributes belong to the stream.
    async fn send_contents(&mut self, changes: &[Change], top: Option<Ino>) -> Result<()> {
        let root = Path::default();
        let named = changes.iter().filter_map(|change| Some((&change.names[1].first()?.path, change.ino, &change.pieces[..])));
        let mut inodes = Vec::from_iter(named.chain(top.map(|top| (&root, top, &[][..]))));
        inodes.sort_by_cached_key(|(path, ..)| (Reverse(depth(path)), *path));
        for some in inodes.chunks(REQUEST_INODES) {
            self.view.disk().preload(&Vec::from_iter(some.iter().map(|(_, ino, _)| ino.block()))).await;
            for (path, ino, pieces) in some {
                self.fill(path, &self.view.inode(*ino).await?, pieces).await?;
            }
        }
        Ok(())
    }
}

impl FileSystem {
    /// Writes the stream from one snapshot, or from nothing, to another. It omits the records that the receiver has already.
    ///
    /// # Errors
    /// `Interrupted` if the sink closes; `Invalid` if the stream has fewer records than the receiver; those of `diff`.
    pub fn send<'a>(
        &'a self,
        (from, to): (Option<&'a Snapshot>, &'a Snapshot),
        scope: &'a Scope,
        (subject, skipped): (Subject, u64),
        sink: &'a Sink,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut changes = None;
            if let Some(from) = from {
                changes = Some(Box::pin(Pair::open(self, from, to, scope).await?.changes(progress)).await?);
            }
            let (side, mut encoder) = (Side::open(self, to, scope).await?, Encoder::default());
            encoder.add(&Record::Begin(subject, skipped));
            let size = |change: &Change| {
                let data = change.pieces.iter().filter(|piece| !piece.is_hole).map(|piece| piece.bytes.end - piece.bytes.start);
                data.sum::<u64>() + if change.names[1].is_empty() { 0 } else { INODE_BYTES }
            };
            let total = match &changes {
                Some(changes) => changes.iter().map(size).sum(),
                None if scope.dir.0.is_empty() => {
                    self.disk().usage().await.map(|usage| (usage.blocks - usage.free) * INODE_BYTES)?
                }
                None => 0,
            };
            let mut sender = Sender { view: &side.view, sink, encoder, skipped, done: 0, total, progress };
            match changes {
                None => Box::pin(sender.send_tree(&side)).await?,
                Some(changes) => {
                    sender.send_departures(&changes).await?;
                    Box::pin(sender.send_arrivals(&changes)).await?;
                    Box::pin(sender.send_contents(&changes, scope.only.is_none().then_some(side.top))).await?;
                }
            }
            if sender.skipped > 0 {
                return Err(FsError::Invalid("the position lies beyond the end of the stream"));
            }
            self.require_snapshots(&[to.number])?;
            sender.add(Record::End).await
        })
    }
}
