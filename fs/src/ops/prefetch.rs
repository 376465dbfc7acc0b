//! Fetches the tokens, inodes and small files of a tree ahead of the program that walks it, many to
//! a request.
//!
//! Invariants:
//! - No operation waits for the prefetch. It uses one token at a time, and only while it reads.
//! - It stops when other nodes want the tokens back, or do not give them up in time.
//!
//! Excludes: the choice of the directories (`trees`).

use super::trees::{Fetched, HEAD_BLOCKS, Need, Place, PrefetchBatch};
use super::{FileSystem, Work};
use crate::error::Result;
use crate::store::directory::{self, Entry, SLOT_MAX};
use crate::store::extent::{self, written_blocks};
use crate::store::inode::{Body, FileKind, Ino, Inode};
use crate::store::transaction::Source;
use cluster::{BlockNo, BoxFuture};
use sld::{Mode, ObjectId};
use std::time::Duration;

/// The time after which the prefetch gives up a batch.
const BATCH_TIME: Duration = Duration::from_secs(3);
/// The prefetch stops if other nodes take back this many tokens during one batch.
const CONTENTION_MAX: u64 = 4;
/// The number of entries that one miss prefetches.
const AHEAD: usize = 64;
/// The rough number of names in a block of a directory.
const NAMES_PER_BLOCK: u64 = 32;

impl Work<'_> {
    /// Call this when a look-up or a removal must wait for an inode or its token. If a program
    /// walks through the directory, this prefetches the files that follow.
    pub(super) async fn missed(&self, dir: Ino, name: &[u8], mut need: Need) {
        let Some(inode) = self.inodes.get(&dir) else {
            return;
        };

        let fs = self.fs;
        let hash = self.fs.hash.of(name);
        if need != Need::Removal {
            let Ok((bucket, _)) = directory::bucket(self.tx.source(), inode, hash).await else {
                return;
            };
            // A program that wants only names still looks each directory up.
            if bucket
                .of(name)
                .all(|entry| entry.kind == FileKind::Directory)
            {
                need = Need::Names;
            }
        }

        if !fs.trees.missed_name(
            dir,
            need,
            hash,
            (inode.blocks + 1) * NAMES_PER_BLOCK,
            fs.now().as_nanos(),
        ) {
            return;
        }

        // The workers of a queue each take a few files. The others would have to take these tokens
        // back.
        if need != Need::Removal && fs.disk.is_changed_in_turns(dir.object()) {
            return;
        }

        let entries = self.following(inode, hash).await;
        let mode = if need == Need::Removal {
            Mode::Exclusive
        } else {
            Mode::Shared
        };
        fs.disk.ask_ahead(&Vec::from_iter(
            entries.iter().map(|(_, entry)| (entry.ino.object(), mode)),
        ));

        match entries.last() {
            Some((last, _)) if need == Need::Removal => fs.trees.asked_up_to(dir, *last),
            _ => fs.disk.read_ahead(&Vec::from_iter(
                entries
                    .iter()
                    .map(|(_, entry)| (entry.ino.object(), entry.ino.block())),
            )),
        }
    }

    /// The hashes and entries of the files after a name, in the order of the listing. Other nodes
    /// may be working in directories among them, so it leaves these out.
    async fn following(&self, dir: &Inode, hash: u64) -> Vec<(u64, Entry)> {
        let listing = directory::list(self.tx.source(), dir, hash | u64::from(SLOT_MAX), AHEAD);
        // Blocks that are not in memory keep loading, and serve a later call. Later operations
        // report their errors.
        let listed = tokio::select! {
            biased;
            listed = listing => listed.unwrap_or_default(),
            () = std::future::ready(()) => Vec::new(),
        };
        let entries = listed.into_iter().flat_map(|name| {
            name.candidates
                .into_iter()
                .map(move |entry| (name.hash, entry))
        });
        entries
            .filter(|(_, entry)| entry.kind != FileKind::Directory)
            .collect()
    }
}

impl FileSystem {
    /// Prefetches for all programs that walk through trees. Never returns.
    pub fn prefetch(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let fs = self.for_look_up();
            loop {
                let batch = self.trees.batch().await;
                let before = self.disk.contention();
                let fetched = tokio::time::timeout(BATCH_TIME, fs.fetch_batch(&batch))
                    .await
                    .ok()
                    .and_then(Result::ok);
                self.trees.fetched(
                    &batch,
                    fetched.filter(|_| self.disk.contention() - before < CONTENTION_MAX),
                );
                tokio::task::yield_now().await;
            }
        })
    }

    async fn fetch_batch(&self, batch: &PrefetchBatch) -> Result<Fetched> {
        let dirs: Vec<Ino> = batch.places.iter().map(|(dir, _)| *dir).collect();
        let mut fetched = Fetched {
            cold: self.fetch_inodes(&dirs, Mode::Shared).await?,
            ..Fetched::default()
        };
        let mut inodes = Vec::new();
        for &place in &batch.places {
            let free_space = batch.names_max.saturating_sub(fetched.names);
            // The directory may be gone or damaged. The program finds that out by itself.
            let names = if free_space > 0 {
                self.names_from(place, free_space).await.unwrap_or_default()
            } else {
                Vec::new()
            };
            let entries = names.iter().flat_map(|name| name.candidates.last());
            let is_needed =
                |entry: &&Entry| batch.need > Need::Names || entry.kind == FileKind::Directory;

            inodes.extend(entries.clone().filter(is_needed).map(|entry| entry.ino));
            fetched.names += names.len();
            fetched.next.extend(
                entries
                    .filter(|entry| entry.kind == FileKind::Directory)
                    .map(|entry| ((entry.ino, 0), false)),
            );

            if names.len() >= free_space {
                fetched.next.push((
                    (place.0, names.last().map_or(place.1, |name| name.position)),
                    true,
                ));
            }
        }

        fetched.cold += self
            .fetch_inodes(
                &inodes,
                if batch.need == Need::Removal {
                    Mode::Exclusive
                } else {
                    Mode::Shared
                },
            )
            .await?;

        if batch.need == Need::Data {
            let mut blocks = Vec::new();
            for ino in inodes {
                blocks.extend(self.missing_head(ino).await.unwrap_or_default());
            }
            fetched.cold += blocks.len();
            self.disk.read_ahead(&blocks);
        }

        Ok(fetched)
    }

    /// Waits for the tokens of inodes, and starts to fetch their blocks. Returns the number of
    /// those that were not at hand.
    async fn fetch_inodes(&self, inodes: &[Ino], mode: Mode) -> Result<usize> {
        let is_at_hand = |ino: &Ino| {
            self.disk.try_acquire(&[(ino.object(), mode)]).is_some()
                && self.disk.try_read(ino.object(), ino.block()).is_some()
        };
        let cold: Vec<Ino> = inodes
            .iter()
            .copied()
            .filter(|ino| !is_at_hand(ino))
            .collect();
        self.disk
            .ask_ahead(&Vec::from_iter(cold.iter().map(|ino| (ino.object(), mode))));
        for ino in &cold {
            drop(self.tokens(&[(ino.object(), Mode::Shared)]).await?);
        }

        self.disk.read_ahead(&Vec::from_iter(
            cold.iter().map(|ino| (ino.object(), ino.block())),
        ));
        Ok(cold.len())
    }

    async fn names_from(
        &self,
        (dir, position): Place,
        most: usize,
    ) -> Result<Vec<directory::Listed>> {
        let _tokens = self.tokens(&[(dir.object(), Mode::Shared)]).await?;
        let source = Source::disk(self.disk());
        let inode = self.load(source, dir).await?;
        if inode.is_directory() {
            directory::list(source, &inode, position.max(2), most).await
        } else {
            Ok(Vec::new())
        }
    }

    /// Finds those of a file's first blocks that are not in memory.
    async fn missing_head(&self, ino: Ino) -> Result<Vec<(ObjectId, BlockNo)>> {
        let object = ino.object();
        let source = Source::disk(self.disk());
        let Some(_tokens) = self.disk.try_acquire(&[(object, Mode::Shared)]) else {
            return Ok(Vec::new());
        };

        let inode = self.load(source, ino).await?;
        if inode.kind() != FileKind::File || !matches!(inode.body, Body::Tree(_)) {
            return Ok(Vec::new());
        }

        let runs = extent::map(source, &inode, 0, HEAD_BLOCKS).await?;
        let missing =
            written_blocks(&runs).filter(|block| self.disk.try_read(object, *block).is_none());
        Ok(missing.map(|block| (object, block)).collect())
    }
}
