//! Refuses names in a directory to which no entry leads (rule 3).
//!
//! A death or a loss can leave a directory half made, half removed or half replaced. In each case
//! it has a parent record, but no name. A program can still work in such a directory, and no path
//! would lead to its new files.
//!
//! A revert can cut off whole trees, because it leaves some mirrors as they are. So a file system
//! that has reverted checks the path up to the root.
//!
//! Invariants:
//! - Without a revert, such a directory is empty. Its first name comes after its entry, and its
//!   removal after that of its last name (rule 17). So only an empty one needs its parent's token.
//! - The check is a look-up, so it costs an absent node none of its changes in the parent.
//!
//! Excludes: a new name for the directory (`rescue`).

use super::{FileSystem, Locks, Work};
use crate::error::{FsError, Result, present};
use crate::store::directory;
use crate::store::inode::{Ino, Inode, MENDED, Parent};
use cluster::Epoch;
use cluster::config::Revert;
use sld::Mode;
use std::collections::BTreeMap;

/// The number of directories that a node remembers. It checks the others again.
const DIRECTORIES_MAX: usize = 1 << 16;

/// A time in which no node dies, and this node loses nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Period {
    epoch: Epoch,
    losses: u64,
    /// Whether the cache may still have blocks from before a revert in this epoch.
    is_abandoned: bool,
}

/// The directories that have passed the check, each with its generation and the time.
#[derive(Default)]
pub(super) struct NamedDirectories(BTreeMap<Ino, (u64, Period)>);

/// The place of a directory's name.
enum Home {
    Nowhere,
    Parent(Ino),
    /// The check need not go further up.
    Trusted,
}

impl FileSystem {
    /// Like `begin`, for an operation that adds a name to `dir`. The locks must cover it.
    ///
    /// # Errors
    /// `Stale` if no entry leads to the directory.
    pub(super) async fn begin_naming(&self, dir: Ino, locks: &mut Locks) -> Result<Work<'_>> {
        loop {
            let mut work = self.begin(locks).await?;
            match work.load_dir(dir).await {
                Ok(inode) if !self.is_known_as_named(inode) => {}
                // The operation reports these errors in its own order.
                Ok(_) | Err(FsError::NotFound | FsError::NotDirectory | FsError::Stale) => {
                    return Ok(work);
                }
                Err(error) => return Err(error),
            }

            let period = self.period();
            if !self.has_reverted() && Box::pin(work.has_settled_name(dir)).await? {
                self.note_named(dir, work.inode(dir)?.generation, period);
                return Ok(work);
            }

            drop(work);
            Box::pin(self.require_path(dir)).await?;
        }
    }

    /// Call this under a directory's token, because a death may have ended the wait for it.
    pub(super) fn period(&self) -> Period {
        Period {
            epoch: self.disk.newest_epoch(),
            losses: self.disk.loss_count(),
            is_abandoned: self.disk.last_revert().abandons(self.disk.epoch()),
        }
    }

    /// Remembers that a directory has had a name in this period.
    pub(super) fn note_named(&self, dir: Ino, generation: u64, period: Period) {
        let NamedDirectories(named) = &mut *self.named_directories.lock();
        if named.len() >= DIRECTORIES_MAX {
            named.clear();
        }
        named.insert(dir, (generation, period));
    }

    fn is_known_as_named(&self, dir: &Inode) -> bool {
        if dir.ino == self.root() {
            return true;
        }
        let current = (dir.generation, self.period());
        self.named_directories.lock().0.get(&dir.ino) == Some(&current)
    }

    fn has_reverted(&self) -> bool {
        self.disk.last_revert() != Revert::default()
    }

    /// Fails with `Stale` if no path leads to a directory. Never call this while holding tokens.
    async fn require_path(&self, dir: Ino) -> Result<()> {
        let mut dead_end = NamedDirectories::default();
        loop {
            let mut path = NamedDirectories::default();
            let mut home = Home::Parent(dir);
            while let Home::Parent(next) = home
                && !path.0.contains_key(&next)
            {
                let found = present(self.home_of(next, &mut path).await)?;
                home = found.unwrap_or(Home::Nowhere);
            }

            if matches!(home, Home::Trusted) {
                for (ino, (generation, period)) in path.0 {
                    self.note_named(ino, generation, period);
                }
                return Ok(());
            }

            // A rename between two steps can feign a dead end or a cycle.
            if path.0 == dead_end.0 {
                return Err(FsError::Stale);
            }
            dead_end = path;
        }
    }

    /// Finds the name of a directory, and adds the directory to a path.
    async fn home_of(&self, dir: Ino, path: &mut NamedDirectories) -> Result<Home> {
        let fs = self.for_look_up();
        let mut locks = Locks::new([(dir.object(), Mode::Shared)]);
        'attempt: loop {
            let mut work = fs.begin_read(&mut locks).await?;
            let period = self.period();
            let inode = match work.load_dir(dir).await {
                Err(FsError::NotFound | FsError::NotDirectory) => return Ok(Home::Nowhere),
                loaded => loaded?,
            };
            if self.is_known_as_named(inode) {
                return Ok(Home::Trusted);
            }
            path.0.insert(dir, (inode.generation, period));

            for record in inode.parents.clone() {
                let is_name = match work.is_name(dir, record).await {
                    // The repair of the parent will restore the entry.
                    Err(error) if error.is_damage() => return Ok(Home::Trusted),
                    is_name => is_name?,
                };
                let Some(is_name) = is_name else {
                    locks.retry(work);
                    continue 'attempt;
                };
                if is_name && self.has_reverted() {
                    return Ok(Home::Parent(Ino(record.dir)));
                }
                if is_name {
                    return Ok(Home::Trusted);
                }
            }

            return Ok(Home::Nowhere);
        }
    }
}

impl Work<'_> {
    /// Whether the first entry of a loaded directory proves that it is not empty.
    async fn has_settled_name(&self, dir: Ino) -> Result<bool> {
        let inode = self.inodes.get(&dir).ok_or(FsError::Stale)?;
        match directory::list(self.tx.source(), inode, 0, 1).await {
            Ok(names) => Ok(names.iter().any(|name| !name.flagged())),
            Err(error) if error.is_damage() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether a record's entry leads to the inode, or a repair will restore that entry. Returns
    /// `None` if tokens are missing.
    async fn is_name(&mut self, ino: Ino, record: Parent) -> Result<Option<bool>> {
        let parent = Ino(record.dir);
        if !self.want_ancestor(parent) {
            return Ok(None);
        }

        let loaded = present(self.load(parent).await)?;
        let awaits_repair = loaded.is_some_and(|parent| parent.flags & MENDED != 0);
        let Ok(name) = self.fs.find_entry(ino, record).await? else {
            return Ok(Some(awaits_repair));
        };

        // A replaced directory keeps its entry beyond the commit of the rename (rule 6).
        let Some(resolved) = self.resolve(parent, &name, Mode::Shared).await? else {
            return Ok(None);
        };
        let winner = resolved.winner().map(|entry| entry.ino);
        Ok(Some(winner == Some(ino)))
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::crash::Graph;
    use crate::testing::fixture::{Fixture, fixture};
    use crate::{Caller, FsError, Ino, NewNode, RenameFlags};

    const MIRRORS: [u32; 1] = [256];

    /// Makes `dir`, which has had a name in it.
    async fn used_directory(f: &Fixture) -> Ino {
        let dir = f.make_at("dir", NewNode::Directory).await;
        f.make_at("dir/old", NewNode::File).await;
        f.fs.unlink(&Caller::default(), dir, b"old").await.unwrap();
        dir
    }

    #[tokio::test]
    async fn only_directories_with_paths_take_names() {
        let caller = Caller::default();
        let flags = RenameFlags::Replace;
        for is_replaced in [false, true] {
            let f = fixture(&MIRRORS).await;
            let root = f.fs.root();
            let dir = used_directory(&f).await;
            let file = f.file(b"file").await;
            f.make_at("next", NewNode::Directory).await;

            let before = f.disk.image();
            f.disk.record();
            let removal = if is_replaced {
                f.fs.rename(&caller, root, b"next", root, b"dir", flags)
            } else {
                f.fs.rmdir(&caller, root, b"dir")
            };
            removal.await.unwrap();

            let graph = Graph::new(&f.disk.recorded());
            for durable in graph.all_closed(1000).unwrap() {
                let fs = f.reopen(&MIRRORS, graph.image(&before, &durable)).await.fs;
                let found = fs.lookup(root, b"dir").await;
                let has_path = found.is_ok_and(|found| found.ino == dir);

                let made = fs.make(&caller, dir, b"a", NewNode::File, 0o644).await;
                let linked = fs.link(file, dir, b"b").await;
                let moved = fs.rename(&caller, root, b"file", dir, b"c", flags).await;
                let results = [made.is_ok(), linked.is_ok(), moved.is_ok()];
                assert_eq!(results, [has_path; 3], "{durable:?}");
            }
        }
    }

    #[tokio::test]
    async fn abandoned_trees_take_no_names() {
        let f = fixture(&MIRRORS).await;
        f.make_at("kept", NewNode::Directory).await;
        let kept = f.make_at("kept/inner", NewNode::Directory).await;
        let root = f.fs.root().block();
        let (tag, without_entry) = f.disk.image().remove(&root).unwrap();
        let top = f.make_at("top", NewNode::Directory).await;
        let full = f.make_at("top/full", NewNode::Directory).await;
        let empty = f.make_at("top/full/empty", NewNode::Directory).await;

        f.disk.overwrite(root, tag, without_entry);
        f.disk.revert();
        let caller = Caller::default();
        let create = |dir| f.fs.make(&caller, dir, b"a", NewNode::File, 0o644);
        for dir in [empty, full, top, empty] {
            assert_eq!(create(dir).await, Err(FsError::Stale));
        }
        create(kept).await.unwrap();
    }

    #[tokio::test]
    async fn a_death_makes_nodes_check_again() {
        let f = fixture(&MIRRORS).await;
        let root = f.fs.root().block();
        let (tag, without_entry) = f.disk.image().remove(&root).unwrap();
        let dir = used_directory(&f).await;

        f.disk.overwrite(root, tag, without_entry);
        f.disk.begin_epoch();
        let caller = Caller::default();
        let made = f.fs.make(&caller, dir, b"a", NewNode::File, 0o644).await;
        assert_eq!(made, Err(FsError::Stale));
    }
}
