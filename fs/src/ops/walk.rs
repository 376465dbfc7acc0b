//! Detects programs that visit or remove the entries of a directory one after the other. If other nodes have created the entries,
//! each one costs a few messages. So this node prefetches entries that the program will probably want.
//!
//! No operation waits for a prefetch.
//!
//! Excludes: listing (`list`), whole trees (`prefetch`), the data of files (`stream`).

use super::Work;
use super::trees::Need;
use crate::store::directory;
use crate::store::directory::{Entry, SLOT_MAX};
use crate::store::inode::{FileKind, Ino, Inode};
use lru::LruCache;
use parking_lot::Mutex;
use sld::{Mode, Want};
use std::num::NonZeroUsize;

/// Maximum number of directories to watch.
const DIRECTORIES_MAX: usize = 256;
/// Minimum number of entries after which a program counts as walking.
const STEPS: u64 = 4;
/// A program counts as walking once it has fetched this fraction of a directory's entries (1/16), in any order.
const PART: u64 = 16;
/// A pause after which a walk is over, in nanoseconds.
const PAUSE: u64 = 1_000_000_000;
/// Number of entries to prefetch.
const AHEAD: usize = 64;
/// Rough number of names in a block of a directory.
const NAMES_PER_BLOCK: u64 = 32;

#[derive(Clone, Copy, Debug, Default)]
struct Walk {
    /// When an entry last had to be fetched.
    at: u64,
    visits: u64,
    removals: u64,
    /// Hash of the name that was removed last.
    removed: u64,
    /// Hash of the last name that this node has prefetched.
    asked: u64,
}

/// The programs in all watched directories.
#[derive(Debug)]
pub(super) struct Walks(Mutex<LruCache<u64, Walk>>);

impl Default for Walks {
    fn default() -> Self {
        Walks(Mutex::new(LruCache::new(NonZeroUsize::new(DIRECTORIES_MAX).unwrap_or(NonZeroUsize::MIN))))
    }
}

impl Walks {
    fn step<T>(&self, dir: Ino, now: u64, step: impl FnOnce(&mut Walk) -> T) -> T {
        let mut walks = self.0.lock();
        let walk = walks.get_or_insert_mut(dir.0, Walk::default);
        if now.saturating_sub(walk.at) > PAUSE {
            *walk = Walk::default();
        }
        walk.at = now;
        step(walk)
    }

    /// Notes that a visited entry had to be fetched. `names` is the rough number of names in the directory. Returns whether the
    /// program will probably visit most of them.
    fn visits(&self, dir: Ino, names: u64, now: u64) -> bool {
        self.step(dir, now, |walk| {
            walk.visits += 1;
            walk.visits >= STEPS.max(names / PART)
        })
    }

    /// Notes that an entry had to be fetched in order to remove it. Returns whether a program removes all entries. Such a program
    /// follows the order of the listing. Other programs remove only some files, so this node must not take the tokens of the rest.
    fn removes(&self, dir: Ino, names: u64, hash: u64, now: u64) -> bool {
        // Hashes are evenly distributed over the positive numbers.
        let near = i64::MAX as u64 / names.max(1) * 8;
        self.step(dir, now, |walk| {
            let follows = |last: u64| hash > last && hash - last < near;
            let is_next = follows(walk.removed) || follows(walk.asked) || (walk.removed < hash && hash <= walk.asked);
            if !is_next {
                (walk.removals, walk.asked) = (0, 0);
            }
            walk.removals += 1;
            walk.removed = hash;
            walk.removals >= STEPS
        })
    }

    /// Notes the last name that this node has asked for. The next one to fetch probably follows it.
    fn asked_up_to(&self, dir: Ino, hash: u64) {
        if let Some(walk) = self.0.lock().get_mut(&dir.0) {
            walk.asked = hash;
        }
    }
}

/// The rough number of names in a directory.
fn names_in(dir: &Inode) -> u64 {
    (dir.blocks + 1) * NAMES_PER_BLOCK
}

impl Work<'_> {
    /// The hashes and entries of the files after a name, in the order of the listing. Other nodes may be working in directories
    /// among them, so it leaves these out.
    async fn following(&self, dir: &Inode, hash: u64) -> Vec<(u64, Entry)> {
        let listing = directory::list(self.tx.source(), dir, hash | u64::from(SLOT_MAX), AHEAD);
        // Blocks that are not in memory keep loading, and serve a later call. Later operations report their errors.
        let listed = tokio::select! {
            biased;
            listed = listing => listed.unwrap_or_default(),
            () = std::future::ready(()) => Vec::new(),
        };
        let entries = listed.into_iter().flat_map(|name| name.candidates.into_iter().map(move |entry| (name.hash, entry)));
        entries.filter(|(_, entry)| entry.kind != FileKind::Directory).collect()
    }

    /// Call this when a look-up must wait for an inode or its token. If a program walks through the directory, this fetches the
    /// inodes of the files that follow.
    pub(super) async fn visits(&self, dir: Ino, name: &[u8]) {
        let Some(inode) = self.inodes.get(&dir) else { return };
        let (hash, now) = (self.fs.hash.of(name), self.fs.now().as_nanos());
        let Ok((bucket, _)) = directory::bucket(self.tx.source(), inode, hash).await else { return };
        // A program that wants only names still looks each directory up.
        let is_file = bucket.of(name).any(|entry| entry.kind != FileKind::Directory);
        self.fs.trees.missed(dir, if is_file { Need::Attributes } else { Need::Names });
        if !is_file || !(self.fs.walks.visits(dir, names_in(inode), now) || self.fs.trees.has_listed(dir, now)) {
            return;
        }
        let disk = self.fs.disk();
        let entries = self.following(inode, hash).await;
        let wants: Vec<Want> = entries.iter().map(|(_, entry)| (entry.ino.object(), Mode::Shared)).collect();
        disk.ask_ahead(&wants);
        disk.read_ahead(&Vec::from_iter(entries.iter().map(|(_, entry)| (entry.ino.object(), entry.ino.block()))));
    }

    /// Call this when the removal of a name must wait for tokens. If a program removes all names, this asks for the tokens of the
    /// files that follow.
    pub(super) async fn removes(&self, dir: Ino, name: &[u8]) {
        let Some(inode) = self.inodes.get(&dir) else { return };
        let hash = self.fs.hash.of(name);
        self.fs.trees.missed(dir, Need::Removal);
        if self.fs.walks.removes(dir, names_in(inode), hash, self.fs.now().as_nanos()) {
            let entries = self.following(inode, hash).await;
            if let Some((last, _)) = entries.last() {
                self.fs.walks.asked_up_to(dir, *last);
            }
            let wants: Vec<Want> = entries.iter().map(|(_, entry)| (entry.ino.object(), Mode::Exclusive)).collect();
            self.fs.disk().ask_ahead(&wants);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directory_walks_trigger_prefetch() {
        let walks = Walks::default();
        let visits = |dir, names| (0..8).map(|step| walks.visits(Ino(dir), names, PAUSE + step)).filter(|is| *is).count();
        assert_eq!((visits(1, 30), visits(2, 100), visits(3, 1_000_000)), (5, 3, 0));
        assert!(!walks.visits(Ino(1), 30, 3 * PAUSE), "the first one after a pause");
        let gap = i64::MAX as u64 / 100;
        let removals = |dir, places: [u64; 5]| places.map(|place| walks.removes(Ino(dir), 100, place * gap, PAUSE));
        assert_eq!(removals(4, [10, 12, 13, 15, 16]), [false, false, false, true, true]);
        walks.asked_up_to(Ino(4), 60 * gap);
        assert_eq!(removals(4, [17, 40, 61, 62, 90]), [true, true, true, true, false]);
        assert_eq!(removals(5, [10, 30, 50, 70, 90]), [false; 5], "a program takes some files");
        assert_eq!(removals(6, [30, 20, 22, 23, 10]), [false; 5], "workers take single files");
    }
}
