//! A restore's changes of names and inodes: it brings removed inodes back, gives them their names,
//! and sets all attributes at once.
//!
//! A removed inode still has its last parent record. If it gets that name back, the entry takes the
//! old sequence number. Only the change time of the inode then differs, and a full file system can
//! keep the old one, so that the inode needs no copy.
//!
//! Invariant: a removed inode returns after its entry, or without any record. So a crash puts
//! nothing into `lost+found`.
//!
//! Excludes: contents (`data::point_back`), and the choice of the inodes (`restore`).

use super::time::next_timestamp;
use super::work::Resolved;
use super::{FileSystem, Locks, Work, load_even_removed, xattr};
use crate::error::{FsError, Result};
use crate::planted::{self, Bug};
use crate::store::change::Change;
use crate::store::directory::Entry;
use crate::store::format::Time;
use crate::store::inode::{APPEND_ONLY, IMMUTABLE, Ino, Inode, PARTLY_FREED, Parent};
use crate::store::parents;
use crate::store::transaction::Source;
use nix::libc;
use sld::{After, Mode, WriteId};

/// The attributes that a restore brings back, besides the extended ones and the access time.
fn essence(inode: &Inode) -> impl PartialEq + use<> {
    (
        inode.mode,
        inode.uid,
        inode.gid,
        inode.mtime,
        inode.flags & (IMMUTABLE | APPEND_ONLY),
    )
}

/// The attributes that all kernels must learn at once.
fn rights(inode: &Inode) -> impl PartialEq + use<> {
    (
        inode.mode & (libc::S_ISUID | libc::S_ISGID | libc::S_ISVTX),
        inode.uid,
        inode.gid,
        inode.flags & (IMMUTABLE | APPEND_ONLY),
    )
}

/// An inode of a snapshot, with its extended attributes.
pub(crate) struct Model {
    pub(crate) inode: Inode,
    xattrs: xattr::Attributes,
}

impl Model {
    pub(crate) async fn read(view: &FileSystem, ino: Ino) -> Result<Model> {
        let inode = view.inode(ino).await?;
        Ok(Model {
            xattrs: xattr::all(Source::disk(view.disk()), &inode).await?,
            inode,
        })
    }

    /// Whether an inode has the same attributes.
    pub(crate) async fn matches(&self, source: Source<'_>, inode: &Inode) -> Result<bool> {
        Ok(essence(inode) == essence(&self.inode)
            && xattr::all(source, inode).await? == self.xattrs)
    }
}

/// The change time of a file that gets its name back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeTime {
    /// It is the present, so that a backup by date finds the file.
    New,
    /// It stays if nothing else in the inode changes, because a new one needs space.
    Old,
}

/// The result of a new name.
struct Named {
    change_time: ChangeTime,
    /// The inodes that have lost their last name to it.
    orphans: Vec<Ino>,
}

/// The way in which an inode comes to a name.
#[derive(Clone, Copy)]
struct Naming {
    record: Parent,
    /// Whether the inode is a removed one.
    is_removed: bool,
    /// Whether the inode still has `record`, from before its removal.
    has_record: bool,
    change_time: ChangeTime,
}

impl Naming {
    /// A removed inode keeps its record if that is for this name, and its number is still free.
    fn of(inode: &Inode, is_removed: bool, name: &Resolved, wanted: ChangeTime) -> Naming {
        let is_free = |seq| name.bucket.entries.iter().all(|entry| entry.seq != seq);
        let fits = |old: &Parent| {
            is_removed
                && inode.links == 1
                && (old.dir, old.hash) == (name.dir.0, name.hash)
                && is_free(old.seq)
        };
        let old = inode.parents.first().copied().filter(fits);
        let new = Parent {
            dir: name.dir.0,
            hash: name.hash,
            seq: name.counter + 1,
        };
        let may_keep_time = old.is_some() && !inode.is_directory();
        Naming {
            change_time: if may_keep_time {
                wanted
            } else {
                ChangeTime::New
            },
            record: old.unwrap_or(new),
            is_removed,
            has_record: old.is_some(),
        }
    }
}

impl Work<'_> {
    /// Reads an inode that may be a removed one. Returns whether it is, and the transaction then
    /// revives it.
    async fn load_to_revive(&mut self, ino: Ino, generation: u64) -> Result<bool> {
        let mut inode = load_even_removed(self.tx.source(), ino).await?;
        if inode.generation != generation {
            return Err(FsError::Stale);
        }
        self.tx.revives = inode.age.until.take().map(|_| ino);
        self.inodes.insert(ino, inode);
        Ok(self.tx.revives.is_some())
    }

    /// Brings an inode back without a name, if it is a removed one.
    pub(super) async fn revive_nameless(&mut self, ino: Ino, generation: u64) -> Result<()> {
        if self.load_to_revive(ino, generation).await? {
            let change = self.drop_records(ino).await?;
            let inode = self.inodes.get(&ino).ok_or(FsError::Stale)?;
            let write = inode.write(&mut self.tx, &change.after);
            self.tx.free_after(ino.object(), change.free, write);
        }
        Ok(())
    }

    /// Writes a loaded inode with its record for a name, after the write of its flagged entry.
    /// Returns that write, which is the commit point.
    async fn write_named(
        &mut self,
        ino: Ino,
        naming: Naming,
        name: &Resolved,
        now: Time,
        tentative: WriteId,
    ) -> Result<WriteId> {
        let project = self.inode(name.dir)?.project;
        let mut change = if naming.is_removed && !naming.has_record {
            self.drop_records(ino).await?
        } else {
            parents::Change::default()
        };

        let inode = self.inodes.get_mut(&ino).ok_or(FsError::Stale)?;
        if !naming.has_record {
            let added = parents::add(&mut self.tx, inode, naming.record, &name.name).await?;
            change.after.extend(added.after);
            change.free.extend(added.free);
        }
        if naming.change_time == ChangeTime::New {
            inode.ctime = next_timestamp(now, inode.ctime);
        }
        if !inode.is_directory() {
            inode.join_project(project);
            inode.flags &= !PARTLY_FREED;
        }

        if !planted::is(Bug::RevivalBeforeEntry) {
            change.after.push(After::Write(tentative));
        }
        let name_blocks = self.fs.name_blocks(ino);
        change
            .after
            .extend(name_blocks.into_iter().map(After::Block));
        let commit = inode.write(&mut self.tx, &change.after);
        self.tx.free_after(ino.object(), change.free, commit);
        Ok(commit)
    }

    /// Drops all parent records of a loaded inode. The caller must write it.
    async fn drop_records(&mut self, ino: Ino) -> Result<parents::Change> {
        let inode = self.inodes.get_mut(&ino).ok_or(FsError::Stale)?;
        let mut all = parents::Change::default();
        for record in parents::all(self.tx.source(), inode).await? {
            let change = parents::remove(&mut self.tx, inode, record)
                .await?
                .unwrap_or_default();
            all.after.extend(change.after);
            all.free.extend(change.free);
        }
        Ok(all)
    }
}

impl FileSystem {
    /// Opens a file, and brings it back without a name if it is a removed one. The caller must
    /// close it.
    pub(crate) async fn open_even_removed(&self, ino: Ino, generation: u64) -> Result<()> {
        self.again(async || {
            let mut work = self
                .begin(&mut Locks::new([(ino.object(), Mode::Exclusive)]))
                .await?;
            work.revive_nameless(ino, generation).await?;
            let _held = work.commit().await?;
            self.count_open(ino);
            Ok(())
        })
        .await
    }

    /// Gives a name to a file, or to a directory that has none. Either may be a removed one. It
    /// takes the name from `replaced`, which must be no directory. Returns the change time that
    /// the inode has got.
    ///
    /// # Errors
    /// `Exists` if another inode has the name, or the directory has one; `Stale` if the inode is
    /// gone; those of `link`.
    pub(crate) async fn give_name(
        &self,
        dir: Ino,
        name: &[u8],
        inode: (Ino, u64),
        replaced: Option<(Ino, u64)>,
        change_time: ChangeTime,
    ) -> Result<ChangeTime> {
        let named = self
            .again(|| self.try_give_name(dir, name, inode, replaced, change_time))
            .await?;
        self.free_later(named.orphans).await;
        Ok(named.change_time)
    }

    async fn try_give_name(
        &self,
        dir: Ino,
        name: &[u8],
        (ino, generation): (Ino, u64),
        replaced: Option<(Ino, u64)>,
        change_time: ChangeTime,
    ) -> Result<Named> {
        let mut locks = Locks::new([
            (dir.object(), Mode::Exclusive),
            (ino.object(), Mode::Exclusive),
        ]);
        let (mut work, resolved) = loop {
            let mut work = self.begin(&mut locks).await?;
            work.load_dir(dir).await?;
            match work.resolve_damaged(dir, name, Mode::Exclusive).await? {
                Some(resolved) => break (work, resolved),
                None => locks.retry(work),
            }
        };

        match resolved
            .winner()
            .map(|winner| (winner.ino, winner.generation))
        {
            Some(winner) if winner == (ino, generation) => {
                return Ok(Named {
                    change_time: ChangeTime::New,
                    orphans: Vec::new(),
                });
            }
            Some(winner) if Some(winner) != replaced => return Err(FsError::Exists),
            _ => {}
        }

        let is_removed = work.load_to_revive(ino, generation).await?;
        let now = self.now();

        let inode = work.inode(ino)?;
        let is_directory = inode.is_directory();
        if is_directory && !is_removed && !inode.is_orphan() {
            return Err(FsError::Exists);
        }

        let naming = Naming::of(inode, is_removed, &resolved, change_time);
        let seq = naming.record.seq;
        let counter = resolved.counter.max(seq);

        // Rule 4: a flagged entry, then the inode, and then the entry without its flag.
        let mut bucket = resolved.bucket.clone();
        resolved.settle(&mut bucket);
        bucket.add(Entry::new(inode, seq, true, name))?;
        let mut before = work.before_entry(dir, now, is_directory)?;
        before.extend(work.name_of_dir(dir));
        let tentative = work
            .put(dir, resolved.hash, &bucket, counter, &before)
            .await?;
        let commit = work
            .write_named(ino, naming, &resolved, now, tentative)
            .await?;

        // Rule 6: one write removes the displaced entry and clears the flag. The displaced inode
        // then loses its record.
        bucket.remove(name, &resolved.displaced());
        bucket.flag(name, seq, false);
        let after = [After::Write(commit)];
        let entry = work
            .put(dir, resolved.hash, &bucket, counter, &after)
            .await?;
        work.after_entry(dir, now, 0, entry)?;
        work.record_restored(ino, &resolved);

        let mut orphans = Vec::new();
        for displaced in &resolved.valid {
            let record = displaced.record(dir, resolved.hash);
            orphans.extend(work.drop_record(displaced.ino, record, now, entry).await?);
        }

        let entry_block = work.tx.block_of(entry);
        let _held = work.commit().await?;
        self.remember_name(ino, entry_block);
        self.forget_nameless(ino);
        Ok(Named {
            change_time: naming.change_time,
            orphans,
        })
    }

    /// Gives an inode the attributes of a model. Returns whether that has changed its owner, its
    /// special bits or its flags.
    pub(crate) async fn take_attributes(&self, ino: Ino, model: &Model) -> Result<bool> {
        self.again(|| self.try_take_attributes(ino, model)).await
    }

    async fn try_take_attributes(&self, ino: Ino, model: &Model) -> Result<bool> {
        let (_tokens, mut inode) = self.load_to_change(ino).await?;
        let mut tx = self.transaction();
        let before = rights(&inode);
        let old = &model.inode;
        if inode.kind() != old.kind() {
            return Err(FsError::Stale);
        }
        if model.matches(tx.source(), &inode).await? {
            return Ok(false);
        }

        let replace = |_: &mut Inode, all: &mut xattr::Attributes| {
            all.clone_from(&model.xattrs);
            Ok(())
        };
        let changed = xattr::change_attributes(&mut tx, &mut inode, replace).await?;
        inode.mode = old.mode;
        inode.uid = old.uid;
        inode.gid = old.gid;
        inode.atime = old.atime;
        inode.mtime = old.mtime;
        inode.flags =
            inode.flags & !(IMMUTABLE | APPEND_ONLY) | old.flags & (IMMUTABLE | APPEND_ONLY);
        inode.ctime = next_timestamp(self.now(), inode.ctime);
        changed.write(&mut tx, &inode);
        tx.record(|| Change::attrib(&inode));
        tx.commit().await?;
        Ok(rights(&inode) != before)
    }
}
