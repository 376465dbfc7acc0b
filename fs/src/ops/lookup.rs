//! Looking up names, and reading attributes, link targets and free space.

use super::access::Access;
use super::trees::Need;
use super::{FileSystem, Locks};
use crate::error::{FsError, Result};
use crate::store::directory::{Entry, check_name};
use crate::store::format::{NAME_MAX, Time};
use crate::store::inode::{Attributes, Body, FileKind, Ino, Inode, Parent};
use crate::store::transaction::Source;
use crate::store::{btree, directory, parents};
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BoxFuture};
use sld::Mode;

/// A directory, and the name in it if the inode has kept that.
type RememberedName = (Ino, Option<Bytes>);

/// What a program will do with the file that it looks up. A wrong guess only costs time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// It may only read the file or its attributes.
    Unknown,
    /// It moves or replaces the file.
    Rename,
    /// It removes the name.
    Unlink,
}

/// Result of `statfs`. Inodes are blocks, so any free block can become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatFs {
    /// Size of a block in bytes.
    pub block_size: u32,
    /// Total number of blocks.
    pub blocks: u64,
    /// Number of free blocks.
    pub free: u64,
    /// Number of free blocks that this node can reach.
    pub available: u64,
    /// The number of files that fit at most.
    pub files: u64,
    /// The number of further files that fit.
    pub files_free: u64,
    /// Maximum length of a name.
    pub name_max: u32,
}

/// Maximum depth of a path that `path_of` returns.
const DEPTH_MAX: usize = 1024;

impl FileSystem {
    /// Looks up a name in a directory. Returns the attributes of its inode.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NameTooLong`, `Stale`, those of the disk.
    pub fn lookup<'a>(&'a self, parent: Ino, name: &'a [u8]) -> BoxFuture<'a, Result<Attributes>> {
        self.lookup_for(parent, name, &|| Intent::Unknown)
    }

    /// Like `lookup`. Before it waits for a file's token, it asks for the program's intent. So the
    /// token of a file that is about to change moves once, and not once for each mode.
    pub fn lookup_for<'a>(
        &'a self,
        parent: Ino,
        name: &'a [u8],
        intent: &'a (dyn Fn() -> Intent + Sync),
    ) -> BoxFuture<'a, Result<Attributes>> {
        Box::pin(async move {
            check_name(name)?;
            if name == b"." {
                return self.attributes(parent).await;
            }
            if name == b".." {
                let above = Box::pin(self.for_look_up().directory_above(parent)).await?;
                return self.attributes(above).await;
            }
            if self.hides(parent, name) {
                return Err(FsError::NotFound);
            }

            self.follow_bulk(parent, || self.hash.of(name)).await;
            if let Some(found) = self.lookup_at_hand(parent, name) {
                self.note_activity();
                return found;
            }

            // The box keeps the future of all other look-ups small.
            let fs = self.for_look_up();
            Box::pin(fs.again(|| fs.try_lookup(parent, name, intent))).await
        })
    }

    /// Answers the usual look-up: the tokens and blocks are here, and the name has no candidate, or
    /// a single valid one. Leaves all else to `try_lookup`, damage too.
    fn lookup_at_hand(&self, parent: Ino, name: &[u8]) -> Option<Result<Attributes>> {
        let disk = &*self.look_up;
        let take = |ino: Ino| disk.try_acquire(&[(ino.object(), Mode::Shared)]);
        let load = |ino: Ino| {
            let block = disk.try_read(ino.object(), ino.block())?;
            self.live_inode(block, ino).ok()
        };

        let _dir_token = take(parent)?;
        let dir = load(parent)?;
        let owner = (parent, dir.generation());
        let hash = self.hash.of(name);
        let leaf = btree::leaf_at_hand(disk, owner, dir.into_entries()?, hash)?;
        let Ok(index) = leaf.search(hash) else {
            return Some(Err(FsError::NotFound));
        };
        let entry = Entry::alone_in(&leaf.value(index)?, name)?;

        // Rule 2: judge the candidate, flagged or not.
        let _token = take(entry.ino)?;
        let inode = load(entry.ino)?;
        let record = entry.record(parent, hash);
        let is_valid =
            inode.generation() == entry.generation && inode.parents().any(|own| own == record);
        self.visits.used(parent, entry.ino, Mode::Shared);
        is_valid.then(|| Ok(inode.attributes()))
    }

    async fn try_lookup(
        &self,
        parent: Ino,
        name: &[u8],
        intent: &(dyn Fn() -> Intent + Sync),
    ) -> Result<Attributes> {
        let mut locks = Locks::new([(parent.object(), Mode::Shared)]);
        let mut has_missed = false;
        loop {
            let mut work = self.begin_read(&mut locks).await?;
            work.load_dir(parent).await?;

            // Rule 2: judge all candidates, flagged or not.
            if let Some(resolved) = work.resolve(parent, name, Mode::Shared).await? {
                let winner = resolved.winner().ok_or(FsError::NotFound)?;
                if work.tx.has_fetched() && !has_missed {
                    work.missed(parent, name, Need::Attributes).await;
                    self.missed_look_up(work.inode(parent)?, winner, false);
                }
                self.visits.used(parent, winner.ino, Mode::Shared);
                return Ok(work.inode(winner.ino)?.attributes());
            }

            // The token of a candidate is missing. Only the first miss tries the shortcut below.
            if has_missed {
                locks.retry(work);
                continue;
            }
            has_missed = true;

            let hash = self.hash.of(name);
            let dir = work.inodes.get(&parent).ok_or(FsError::Stale)?;
            let (bucket, _) = directory::bucket(work.tx.source(), dir, hash).await?;
            let Some(entry) = bucket.trusted(name) else {
                work.missed(parent, name, Need::Attributes).await;
                locks.retry(work);
                continue;
            };

            // A call may only pass through a directory or a symbolic link.
            let intent = match entry.kind {
                FileKind::File => intent(),
                _ => Intent::Unknown,
            };
            if intent == Intent::Unlink {
                work.missed(parent, name, Need::Removal).await;
            }
            if intent == Intent::Rename {
                self.missed_entry(dir, entry, Mode::Exclusive);
            }
            if intent == Intent::Unknown {
                self.missed_look_up(dir, entry, true);
            }
            work.missed(parent, name, Need::Attributes).await;

            self.accesses.awaits((parent, hash), entry, self.now());

            // Release the directory, so that its writers need not wait for the inode's last holder.
            drop(work);
            match self
                .attributes_behind(entry, entry.record(parent, hash), intent)
                .await
            {
                Ok(Some(attributes)) => return Ok(attributes),
                Err(error) if !error.is_damage() && error != FsError::Stale => return Err(error),
                // The next attempt judges the name under both tokens.
                Ok(None) | Err(_) => {}
            }
        }
    }

    /// The attributes of the inode that an entry has led to a moment ago. A file that has lost its
    /// last name since then counts, as on a local file system: other nodes may replace it faster
    /// than its token comes. Returns `None` after other changes.
    async fn attributes_behind(
        &self,
        entry: &Entry,
        record: Parent,
        intent: Intent,
    ) -> Result<Option<Attributes>> {
        let mode = match intent {
            Intent::Unknown => Mode::Shared,
            Intent::Rename | Intent::Unlink => Mode::Exclusive,
        };
        let _tokens = self.tokens(&[(entry.ino.object(), mode)]).await?;
        let inode = self.load(Source::disk(self.disk()), entry.ino).await?;
        let is_same = inode.generation == entry.generation
            && (inode.is_orphan() && !inode.is_directory()
                || parents::contains(Source::disk(self.disk()), &inode, record).await?);
        Ok(is_same.then(|| inode.attributes()))
    }

    /// Looks up a path below the root. It follows no symbolic link.
    pub fn lookup_path<'a>(&'a self, path: &'a [u8]) -> BoxFuture<'a, Result<Attributes>> {
        Box::pin(async move {
            let mut found = self.attributes(self.root()).await?;
            for name in path
                .split(|byte| *byte == b'/')
                .filter(|name| !name.is_empty())
            {
                found = self.lookup(found.ino, name).await?;
            }
            Ok(found)
        })
    }

    /// The inode and the generation that a name leads to. Like a listing, this mostly needs no
    /// token of that inode.
    pub fn leads_to<'a>(
        &'a self,
        parent: Ino,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<Option<(Ino, u64)>>> {
        Box::pin(async move {
            let fs = self.for_look_up();
            let bucket = fs.again(|| fs.bucket_of(parent, name)).await?;
            if bucket.of(name).next().is_none() || self.hides(parent, name) {
                return Ok(None);
            }
            if let Some(entry) = bucket.trusted(name) {
                return Ok(Some((entry.ino, entry.generation)));
            }
            match self.lookup(parent, name).await {
                Err(FsError::NotFound) => Ok(None),
                found => found.map(|found| Some((found.ino, found.generation))),
            }
        })
    }

    async fn bucket_of(&self, parent: Ino, name: &[u8]) -> Result<directory::Bucket> {
        let (_tokens, dir) = self.load_to_read(parent).await?;
        if !dir.is_directory() {
            return Err(FsError::NotDirectory);
        }
        let hash = self.hash.of(name);
        let (bucket, _) = directory::bucket(Source::disk(self.disk()), &dir, hash).await?;
        Ok(bucket)
    }

    /// Stand-in attributes for a name whose inode is damaged, so that users can remove and replace
    /// the name. They contain what the entry says and defaults for the rest, so never report them
    /// as the inode's attributes. Returns `None` if the name leads to no damaged inode, or no
    /// longer.
    pub fn lookup_damaged<'a>(
        &'a self,
        parent: Ino,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<Option<Attributes>>> {
        Box::pin(async move {
            check_name(name)?;
            let mut locks = Locks::new([(parent.object(), Mode::Shared)]);
            loop {
                let mut work = self.begin_read(&mut locks).await?;
                work.load_dir(parent).await?;
                let Some(resolved) = work.resolve_damaged(parent, name, Mode::Shared).await? else {
                    locks.retry(work);
                    continue;
                };
                let Some(entry) = resolved.damaged.first() else {
                    return Ok(None);
                };

                let inode = Inode::new(
                    entry.ino,
                    entry.generation,
                    entry.kind.mode_bits(),
                    0,
                    0,
                    Time::default(),
                );
                return Ok(Some(inode.attributes()));
            }
        })
    }

    /// The directory that contains a directory. For the root this is the root itself.
    ///
    /// # Errors
    /// `NotDirectory`; `NotFound` if it was removed; `Stale`; those of the disk.
    pub(crate) async fn directory_above(&self, ino: Ino) -> Result<Ino> {
        self.again(|| self.try_directory_above(ino)).await
    }

    async fn try_directory_above(&self, ino: Ino) -> Result<Ino> {
        let mut locks = Locks::new([(ino.object(), Mode::Shared)]);
        loop {
            let mut work = self.begin_read(&mut locks).await?;
            if !work.load(ino).await?.is_directory() {
                return Err(FsError::NotDirectory);
            }
            match work.above(ino).await? {
                Some(record) => return Ok(Ino(record.dir)),
                None => locks.retry(work),
            }
        }
    }

    /// An inode's attributes.
    pub fn attributes(&self, ino: Ino) -> BoxFuture<'_, Result<Attributes>> {
        Box::pin(self.look_at(ino, |inode| inode.attributes()))
    }

    /// Whether an inode holds the accounts of the quotas, and so is no file of a user.
    pub fn is_quota_file(&self, ino: Ino) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            self.for_look_up()
                .inode(ino)
                .await
                .is_ok_and(|inode| inode.is_quota_file())
        })
    }

    /// One of an inode's paths, relative to the root directory and without a leading slash. Returns
    /// `None` if the inode has no name. Use it only in messages, since the path can change at any
    /// time.
    pub fn path_of(&self, ino: Ino) -> BoxFuture<'_, Result<Option<Vec<u8>>>> {
        Box::pin(async move {
            let mut names = Vec::new();
            let mut at = ino;
            let fs = self.for_look_up();
            while at != self.root() {
                let Some((dir, name)) = fs.name_of(at).await? else {
                    return Ok(None);
                };
                names.push(name);
                if names.len() > DEPTH_MAX {
                    return Ok(None);
                }
                at = dir;
            }

            names.reverse();
            Ok(Some(names.join(&b'/')))
        })
    }

    /// The last known path of an inode. Directories along it may be damaged. An unknown name shows
    /// as `#` and the inode number.
    pub fn likely_path_of(&self, ino: Ino) -> BoxFuture<'_, Option<Vec<u8>>> {
        Box::pin(async move {
            let mut names = Vec::new();
            let mut at = ino;
            let mut seen = std::collections::BTreeSet::new();
            while at != self.root() && names.len() < DEPTH_MAX {
                if !seen.insert(at) {
                    return None;
                }
                let (dir, name) = match self.name_of(at).await {
                    Ok(Some((dir, name))) => (dir, Some(name)),
                    _ => self.remembered_names(at).await.ok()?.into_iter().next()?,
                };
                let numbered = || format!("#{}", self.number_of(at)).into_bytes();
                names.push(name.map_or_else(numbered, |name| name.to_vec()));
                at = dir;
            }

            names.reverse();
            Some(names.join(&b'/'))
        })
    }

    /// The directories that an inode's parent records point to, with the names that the inode has
    /// kept.
    pub fn remembered_names(&self, ino: Ino) -> BoxFuture<'_, Result<Vec<RememberedName>>> {
        Box::pin(async move {
            let records = self.records(ino).await?;
            let inode = self.inode(ino).await?;
            Ok(records
                .into_iter()
                .map(|record| (Ino(record.dir), inode.name_of(record).cloned()))
                .collect())
        })
    }

    /// One of an inode's names, with the directory that contains it.
    pub(super) async fn name_of(&self, ino: Ino) -> Result<Option<(Ino, Bytes)>> {
        for record in self.records(ino).await? {
            let dir = Ino(record.dir);
            let (_tokens, inode) = self.load_to_read(dir).await?;
            let source = Source::disk(self.disk());
            if !inode.is_directory() {
                continue;
            }

            let (bucket, _) = directory::bucket(source, &inode, record.hash).await?;
            if let Some(entry) = bucket
                .entries
                .into_iter()
                .find(|e| e.ino == ino && e.seq == record.seq)
            {
                return Ok(Some((dir, entry.name)));
            }
        }
        Ok(None)
    }

    /// The target of a symbolic link.
    ///
    /// # Errors
    /// `Invalid` if the inode is not a symbolic link; `Stale`; those of the disk.
    pub fn read_link(&self, ino: Ino) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let (target, access) = self.again(|| self.target_of(ino)).await?;
            self.accessed(access).await;
            Ok(target)
        })
    }

    async fn target_of(&self, ino: Ino) -> Result<(Bytes, Option<Access>)> {
        let (_tokens, inode) = self.load_to_read(ino).await?;
        let source = Source::disk(self.disk());
        if inode.kind() != FileKind::Symlink {
            return Err(FsError::Invalid("not a symbolic link"));
        }

        let target = match &inode.body {
            Body::Inline(target) => target.clone(),
            _ => {
                let chunks = btree::range(source, &inode, 0, 64).await?;
                chunks
                    .iter()
                    .flat_map(|(_, chunk)| chunk.iter().copied())
                    .collect()
            }
        };
        Ok((target, self.access(&inode)))
    }

    /// Size and free space of the file system.
    pub fn stat_fs(&self) -> BoxFuture<'_, Result<StatFs>> {
        Box::pin(async move {
            self.free_for_a_moment().await;
            let usage = self.disk().usage().await?;
            Ok(StatFs {
                block_size: BLOCK_SIZE as u32,
                blocks: usage.blocks,
                free: usage.free + usage.free_away,
                available: usage.available(),
                files: usage.blocks,
                files_free: usage.free + usage.free_away,
                name_max: NAME_MAX as u32,
            })
        })
    }
}
