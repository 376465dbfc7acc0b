//! Tells `visits` which files the operations wait for, and which ones they change.
//!
//! Invariant: all of this is a hint, so it adds no wait for a token, and trusts any inode in
//! memory.
//!
//! Excludes: the choice of what to prefetch (`visits`), and the fetches (`prefetch`).

use super::trees::Need;
use super::visits::{FileMiss, SMALL_BLOCKS};
use super::{FileSystem, Work};
use crate::store::directory::{self, Entry};
use crate::store::inode::Attributes;
use crate::store::inode::{FileKind, Ino, Inode, StoredInode};
use cluster::BoxFuture;
use sld::Mode;
use std::pin::pin;

impl Work<'_> {
    /// Call this when a rename must wait for the token of the file with this name.
    pub(super) async fn missed_rename(&self, dir: Ino, name: &[u8]) {
        let Some(inode) = self.inodes.get(&dir) else {
            return;
        };
        let hash = self.fs.hash.of(name);
        // The next attempt reports an error.
        if let Ok((bucket, _)) = directory::bucket(self.tx.source(), inode, hash).await
            && let Some(entry) = bucket.trusted(name)
        {
            self.fs.missed_entry(inode, entry, Mode::Exclusive);
        }
    }
}

impl FileSystem {
    /// Notes that a program must wait for the inode behind an entry of `dir`.
    pub(super) fn missed_entry(&self, dir: &Inode, entry: &Entry, mode: Mode) {
        if entry.kind != FileKind::Directory {
            self.missed_file(dir, entry.ino, mode, true);
        }
    }

    fn missed_file(&self, dir: &Inode, file: Ino, mode: Mode, lacks_token: bool) {
        // The workers of a queue would only take these tokens from each other.
        if self.disk.is_changed_in_turns(dir.ino.object()) {
            return;
        }
        let miss = FileMiss {
            dir: dir.ino,
            dir_blocks: dir.blocks,
            file,
            mode,
            lacks_token,
        };
        self.visits.missed(miss, self.now().as_nanos());
    }

    /// Like `missed_entry`, for a removal. Large directories have `bulk_unlinks`, and `rm -r` has
    /// `trees`.
    pub(super) fn missed_removal(&self, dir: &Inode, entry: &Entry) {
        if dir.blocks <= SMALL_BLOCKS && self.trees.need(dir.ino) != Need::Removal {
            self.missed_entry(dir, entry, Mode::Exclusive);
        }
    }

    /// Like `missed_entry`, for a look-up. Large directories have `bulk`, and a program that has
    /// listed the directory has `trees`.
    pub(super) fn missed_look_up(&self, dir: &Inode, entry: &Entry, lacks_token: bool) {
        let now_ns = self.now().as_nanos();
        if self.trees.has_listed(dir.ino, now_ns) {
            return;
        }
        if entry.kind == FileKind::Directory {
            self.visits.missed_directory(dir.ino, entry.ino, now_ns);
        } else if dir.blocks <= SMALL_BLOCKS {
            self.missed_file(dir, entry.ino, Mode::Shared, lacks_token);
        }
    }

    /// Notes that the change of a file must wait. Returns the directory that the program has
    /// probably found it in.
    pub(super) fn missed_change(&self, ino: Ino, lacks_token: bool) -> Option<Ino> {
        let file = self.in_memory(ino)?.decode();
        if file.is_directory() {
            return None;
        }

        // A file can have several directories. The one that the program has just used is in memory.
        let mut parents = file.parents.iter().rev();
        let dir = parents.find_map(|parent| self.in_memory(Ino(parent.dir)))?;
        let dir = dir.decode();
        self.missed_file(&dir, ino, Mode::Exclusive, lacks_token);
        Some(dir.ino)
    }

    /// Runs `step`, which takes a file's exclusive token. Notes a miss if it must wait.
    pub(super) async fn awaiting_change<T>(&self, ino: Ino, step: impl Future<Output = T>) -> T {
        let mut step = pin!(step);
        tokio::select! {
            biased;
            done = &mut step => return done,
            () = std::future::ready(()) => {}
        }

        // The step may also wait for space in the cache.
        let wants = [(ino.object(), Mode::Exclusive)];
        let lacks_token = self.look_up.try_acquire(&wants).is_none();
        if lacks_token {
            self.visits.missed_directory_change(ino);
            self.missed_change(ino, lacks_token);
        }
        step.await
    }

    /// Notes that a program changes an inode.
    pub(super) fn note_change(&self, inode: &Inode) {
        if inode.is_directory() {
            return self.visits.changed_directory(inode.ino);
        }
        for parent in &inode.parents {
            let dir = Ino(parent.dir);
            self.visits.used(dir, inode.ino, Mode::Exclusive);
        }
    }

    /// Call this if the change of a file waits for other nodes although its token is here. Passes
    /// those files to `each` that the program will probably change next, and whose exclusive tokens
    /// are here too. `each` runs under the file's token, so it must return at once.
    ///
    /// `waiting` is the change's own wait. Tokens that are on their way may arrive until it ends.
    pub fn expect_more_changes<'a>(
        &'a self,
        changed: Ino,
        waiting: impl Future<Output = ()> + Send + 'a,
        mut each: impl FnMut(&Attributes) + Send + 'a,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Some(dir) = self.missed_change(changed, false) else {
                return;
            };
            tokio::select! {
                biased;
                () = self.visits.until_answered() => {}
                () = waiting => {}
            }

            // The program is about to wait for these files, and this token comes in the meantime.
            if self.visits.claim_directory(dir) {
                self.look_up.ask_ahead(&[(dir.object(), Mode::Exclusive)]);
            }
            for ino in self.visits.unchanged_in(dir) {
                let wants = [(ino.object(), Mode::Exclusive)];
                if let Some(_token) = self.look_up.try_acquire(&wants)
                    && let Some(inode) = self.in_memory(ino)
                    && !inode.is_orphan()
                {
                    each(&inode.attributes());
                }
            }
        })
    }

    fn in_memory(&self, ino: Ino) -> Option<StoredInode> {
        let block = self.look_up.try_read(ino.object(), ino.block())?;
        let inode = StoredInode::new(block, ino).ok()?;
        (!inode.is_removed()).then_some(inode)
    }
}
