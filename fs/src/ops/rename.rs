//! Moving names: rename, exchange and whiteout, atomic across crashes.
//!
//! The commit point of all three is a write of one inode's block. In an exchange, or with a
//! whiteout, another inode takes the old name: the *stand-in*. It first gets a record for the old
//! name that loses against the moved inode's record, which takes a higher number for this. When the
//! moved inode swaps that record, it appears under the new name. In the same instant the stand-in
//! appears under the old one.

use super::time::next_timestamp;
use super::work::Resolved;
use super::{Caller, FileSystem, Locks, Work, xattr};
use crate::error::{FsError, Result};
use crate::store::directory::{Bucket, Entry, check_name};
use crate::store::format::Time;
use crate::store::inode::{APPEND_ONLY, FileKind, IMMUTABLE, Ino, Inode, Parent};
use crate::store::parents;
use bytes::Bytes;
use cluster::{BlockNo, BoxFuture};
use nix::libc;
use sld::{After, Mode, ObjectId, WriteId};

/// The inode that now has the new name and, after an exchange, the one that has the old name.
type Moved = (Ino, Option<Ino>);

/// How a rename treats an existing new name, and what it leaves under the old one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RenameFlags {
    /// Replaces the inode that has the new name.
    #[default]
    Replace,
    /// Fails if the new name exists.
    NoReplace,
    /// Swaps the two inodes.
    Exchange,
    /// Replaces the inode that has the new name, and leaves a whiteout (a character device 0/0)
    /// under the old one.
    Whiteout,
    /// Fails if the new name exists. Otherwise leaves a whiteout under the old one.
    WhiteoutNoReplace,
}

impl RenameFlags {
    fn replaces(self) -> bool {
        matches!(self, RenameFlags::Replace | RenameFlags::Whiteout)
    }

    fn leaves_whiteout(self) -> bool {
        matches!(self, RenameFlags::Whiteout | RenameFlags::WhiteoutNoReplace)
    }
}

/// Maximum directory depth. A deeper path indicates a cycle.
const DEPTH_MAX: usize = 1 << 16;

/// The token for moving directories.
const MOVING: ObjectId = ObjectId::Rename(0);

impl FileSystem {
    /// Moves a name, atomically even across crashes. At every moment the inode has either the old
    /// name or the new one. A name that is replaced always leads somewhere. An exchange changes
    /// both names at once.
    ///
    /// # Errors
    /// `NotFound`, `Exists`, `IsDirectory`, `NotDirectory`, `NotEmpty`, `Invalid` (a directory
    /// below itself), `TooManyLinks`, `NameTooLong`, `NoSpace`, `Stale`, those of the disk.
    pub fn rename<'a>(
        &'a self,
        caller: &'a Caller,
        parent: Ino,
        name: &'a [u8],
        new_parent: Ino,
        new_name: &'a [u8],
        flags: RenameFlags,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.rename_returning(caller, parent, name, new_parent, new_name, flags)
                .await
                .map(drop)
        })
    }

    /// Renames. Returns `None` if both names lead to one inode.
    pub fn rename_returning<'a>(
        &'a self,
        caller: &'a Caller,
        parent: Ino,
        name: &'a [u8],
        new_parent: Ino,
        new_name: &'a [u8],
        flags: RenameFlags,
    ) -> BoxFuture<'a, Result<Option<Moved>>> {
        Box::pin(async move {
            check_name(name)?;
            check_name(new_name)?;
            if [name, new_name].iter().any(|n| *n == b"." || *n == b"..") {
                return Err(FsError::Busy);
            }

            let (orphans, moved) = self
                .again(|| self.try_rename(caller, parent, name, new_parent, new_name, flags))
                .await?;
            if self.lingers_too_much() {
                self.let_go(false).await;
            }

            self.free_later(orphans).await;
            Ok(moved)
        })
    }

    /// Renames. Returns the inodes that the caller must free, and the result for
    /// `rename_returning`.
    async fn try_rename(
        &self,
        caller: &Caller,
        parent: Ino,
        name: &[u8],
        new_parent: Ino,
        new_name: &[u8],
        flags: RenameFlags,
    ) -> Result<(Vec<Ino>, Option<(Ino, Option<Ino>)>)> {
        let mut locks = Locks::new([
            (parent.object(), Mode::Exclusive),
            (new_parent.object(), Mode::Exclusive),
        ]);
        loop {
            let mut work = self.begin(&mut locks).await?;
            work.load_dir(parent).await?;
            work.load_dir(new_parent).await?;
            let old = work.resolve(parent, name, Mode::Exclusive).await?;
            let new = work
                .resolve_damaged(new_parent, new_name, Mode::Exclusive)
                .await?;
            let Some(old) = old else {
                locks.retry(work);
                continue;
            };
            let Some(new) = new else {
                locks.retry(work);
                continue;
            };

            let moved = old.winner().ok_or(FsError::NotFound)?.clone();
            let displaced = new.winner().cloned();
            let exchange = flags == RenameFlags::Exchange;
            if (displaced.is_some() || new.damage.is_some()) && !exchange && !flags.replaces() {
                return Err(FsError::Exists);
            }

            // A damaged inode can be replaced, but not moved.
            if let Some(error) = new.damage.clone().filter(|_| exchange) {
                return Err(error);
            }
            if displaced.is_none() && exchange {
                return Err(FsError::NotFound);
            }
            if displaced.as_ref().is_some_and(|d| d.ino == moved.ino) {
                return Ok((Vec::new(), None)); // Rule 6: two names of one inode.
            }

            work.permit_rename(
                (parent, moved.ino),
                (new_parent, displaced.as_ref().map(|entry| entry.ino)),
                exchange,
            )?;

            let moves_directory = work.inode(moved.ino)?.is_directory();
            if moves_directory && new.damage.is_some() {
                return Err(FsError::NotDirectory);
            }

            if moves_directory
                && parent != new_parent
                && !self.may_move(&mut work, moved.ino, new_parent).await?
            {
                locks.retry(work);
                continue;
            }

            let mut displaces_directory = false;
            if let Some(target) = &displaced {
                displaces_directory = work.inode(target.ino)?.is_directory();
                if let Some(error) = new.damage.clone().filter(|_| displaces_directory) {
                    return Err(error);
                }

                match (moves_directory, displaces_directory) {
                    (_, true) if exchange => {
                        if parent != new_parent
                            && !self.may_move(&mut work, target.ino, parent).await?
                        {
                            locks.retry(work);
                            continue;
                        }
                    }
                    _ if exchange => {}
                    (true, false) => return Err(FsError::NotDirectory),
                    (false, true) => return Err(FsError::IsDirectory),
                    (true, true) => match work.is_empty(target.ino).await? {
                        None => {
                            locks.retry(work);
                            continue;
                        }
                        Some(false) => return Err(FsError::NotEmpty),
                        Some(true) => {}
                    },
                    (false, false) => {}
                }
            }

            // An exchange can move either inode. Prefer to move a directory, so that it never has
            // two records.
            let swapped = exchange && displaces_directory && !moves_directory;
            let (old, new) = if swapped { (new, old) } else { (old, new) };
            let mut adopted = None;
            let stand_in = match (&new.winner(), exchange) {
                (Some(other), true) => StandIn::Other((*other).clone()),
                _ if flags.leaves_whiteout() => {
                    let (inode, after) = self.whiteout(&mut work, caller, old.dir).await?;
                    adopted = Some(self.disk().adopt(inode.ino.object()));
                    self.forget_names(inode.ino);
                    StandIn::Whiteout(Box::new(inode), after)
                }
                _ => StandIn::Nobody,
            };

            let done = work.rename(&old, &new, stand_in).await?;
            let held = work.commit().await?;
            for (ino, block) in done.names {
                self.remember_name(ino, block);
            }

            drop((held, adopted));
            new.tell_damage();
            let back = displaced
                .filter(|_| exchange)
                .map(|displaced| displaced.ino);
            return Ok((done.orphans, Some((moved.ino, back))));
        }
    }

    /// Creates a whiteout in memory and allocates its block. Returns it with the edges for its
    /// write. As on ext4, and unlike XFS, it inherits the directory's default list like everything
    /// else that is created there.
    async fn whiteout(
        &self,
        work: &mut Work<'_>,
        caller: &Caller,
        parent: Ino,
    ) -> Result<(Inode, Vec<After>)> {
        let ino = Ino(work.tx.alloc(Some(parent.block()), 1).await?.start.pack());
        let dir = work.inode(parent)?;
        let gid = if dir.mode & libc::S_ISGID != 0 {
            dir.gid
        } else {
            caller.gid
        };
        let mode = FileKind::CharDevice.mode_bits();
        let mut inode = Inode {
            project: dir.project,
            ..Inode::new(
                ino,
                self.next_generation(),
                mode,
                caller.uid,
                gid,
                self.now(),
            )
        };

        let dir = work.inodes.get(&parent).ok_or(FsError::Stale)?;
        let inherited = xattr::inherit(&mut work.tx, dir, &mut inode, caller.umask).await?;
        Ok((inode, inherited.after))
    }

    /// Whether a directory can move into another one. A directory cannot move below itself. Returns
    /// false if tokens are missing.
    ///
    /// The operation then holds the right to move directories, so the directories above `into` stay
    /// where they are.
    async fn may_move(&self, work: &mut Work<'_>, moved: Ino, into: Ino) -> Result<bool> {
        let mut complete = work.want(MOVING, Mode::Exclusive);
        let mut at = into;
        for _ in 0..DEPTH_MAX {
            if at == moved && !complete {
                return Ok(false);
            }
            if at == moved {
                return Err(FsError::Invalid("a directory cannot be moved below itself"));
            }
            if at == self.root() {
                return Ok(complete);
            }

            let up = if work.want_ancestor(at) {
                work.load(at).await?;
                let up = work.above(at).await?;
                complete &= up.is_some();
                up
            } else {
                // Without this token, the parent is only a hint at what else is needed. The next
                // attempt verifies it.
                complete = false;
                self.peek_parent(at).await
            };

            match up {
                Some(parent) => at = Ino(parent.dir),
                None if complete => return Err(FsError::NotFound),
                None => return Ok(false),
            }
        }

        Err(FsError::corrupt(
            into.block(),
            "the directories above it form a cycle",
        ))
    }

    /// The parent of a directory, if it can be read without waiting.
    async fn peek_parent(&self, ino: Ino) -> Option<Parent> {
        let _tokens = self.disk().try_acquire(&[(ino.object(), Mode::Shared)])?;
        let bytes = self.disk().try_read(ino.object(), ino.block())?;
        crate::store::inode::Inode::decode(&bytes, ino)
            .ok()?
            .parents
            .first()
            .copied()
    }
}

/// The buckets of the old and the new name. They can be one bucket.
struct Buckets {
    old: Bucket,
    /// `None` if it is the same bucket as `old`.
    new: Option<Bucket>,
}

impl Buckets {
    fn of(old: &Resolved, new: &Resolved) -> Buckets {
        let same = old.dir == new.dir && old.hash == new.hash;
        let mut buckets = Buckets {
            old: old.bucket.clone(),
            new: (!same).then(|| new.bucket.clone()),
        };
        old.settle(&mut buckets.old);
        new.settle(buckets.target());
        buckets
    }

    fn target(&mut self) -> &mut Bucket {
        self.new.as_mut().unwrap_or(&mut self.old)
    }
}

impl Work<'_> {
    /// Checks the flags of `chattr` and the borders of projects. A file with one name joins the
    /// project of its new directory.
    fn permit_rename(
        &mut self,
        (from, moved): (Ino, Ino),
        (to, displaced): (Ino, Option<Ino>),
        exchange: bool,
    ) -> Result<()> {
        if self.fs.is_restore() {
            // It moves only directories across a border, and marks them afterwards.
            return Ok(());
        }

        self.inode(to)?.refuse_if(IMMUTABLE)?;
        for ino in [from, moved]
            .into_iter()
            .chain(displaced.into_iter().flat_map(|displaced| [to, displaced]))
        {
            self.inode(ino)?.refuse_if(IMMUTABLE | APPEND_ONLY)?;
        }

        let project = self.inode(to)?.project;
        let keeps_links = self.fs.is_receiver();
        if self.inode(from)?.project != project {
            let inode = self.inode(moved)?;
            if exchange || inode.is_directory() || inode.links > 1 && !keeps_links {
                return Err(FsError::CrossesBorder);
            }
            inode.project = project;
        }
        Ok(())
    }

    async fn put_both(
        &mut self,
        old: &Resolved,
        new: &Resolved,
        buckets: &Buckets,
        counter: u64,
        after: &[After],
    ) -> Result<(WriteId, WriteId)> {
        let old_write = self
            .put(old.dir, old.hash, &buckets.old, counter, after)
            .await?;
        let new_write = match &buckets.new {
            Some(bucket) => self.put(new.dir, new.hash, bucket, counter, after).await?,
            None => old_write,
        };
        Ok((old_write, new_write))
    }

    /// Replaces one record of an inode by another, in one write of its block, after `after`. A
    /// directory has no other record afterwards, even if a crash during an exchange had left it a
    /// second one.
    async fn swap_record(
        &mut self,
        ino: Ino,
        from: Parent,
        (to, name): (Parent, &[u8]),
        now: Time,
        after: &[After],
    ) -> Result<WriteId> {
        let inode = self.inodes.get_mut(&ino).ok_or(FsError::Stale)?;
        let mut change = parents::Change::default();
        if inode.is_directory() {
            inode.keep_records(&[]);
        } else {
            change = parents::remove(&mut self.tx, inode, from)
                .await?
                .unwrap_or_default();
        }

        let added = parents::add(&mut self.tx, inode, to, name).await?;
        inode.ctime = next_timestamp(now, inode.ctime);
        let mut edges: Vec<After> = after
            .iter()
            .copied()
            .chain(change.after)
            .chain(added.after)
            .collect();
        edges.retain(|edge| *edge != After::Block(ino.block()));

        let write = inode.write(&mut self.tx, &edges);
        self.tx
            .free_after(ino.object(), [change.free, added.free].concat(), write);
        Ok(write)
    }

    /// Adds all writes of a rename to the transaction.
    async fn rename(
        &mut self,
        old: &Resolved,
        new: &Resolved,
        stand_in: StandIn,
    ) -> Result<Renamed> {
        let moved = old.winner().ok_or(FsError::NotFound)?.clone();
        let now = self.fs.now();
        let across = old.dir != new.dir;
        let moves_directory = self.inode(moved.ino)?.is_directory();
        let exchange = matches!(stand_in, StandIn::Other(_));
        let displaces_directory = match new.winner() {
            Some(entry) => self.inode(entry.ino)?.is_directory(),
            None => false,
        };

        // Sequence numbers: `hidden` for the stand-in's entry, `second` for a second entry of the
        // moved inode under the old name, `seq` for the new name. The stand-in loses at first,
        // because `hidden` is lower than `second`.
        let last = old.counter.max(new.counter);
        let hidden = last + 1;
        let second = last + 2;
        let seq = last + 3;
        let new_record = Parent {
            dir: new.dir.0,
            hash: new.hash,
            seq,
        };
        let hidden_record = Parent {
            dir: old.dir.0,
            hash: old.hash,
            seq: hidden,
        };

        // Rule 6: flag the old entry and write the new one flagged, in one write if they share a
        // block. Rule 7: drop losing candidates. This write goes after the inodes by which the
        // candidates were judged (rules 8a, 10).
        let mut after = self.before_entry(new.dir, now, moves_directory && across)?;
        after.extend(self.before_entry(old.dir, now, exchange && displaces_directory && across)?);
        after.extend(
            old.judged()
                .chain(new.judged())
                .chain(self.name_of_dir(new.dir)),
        );

        let mut buckets = Buckets::of(old, new);
        buckets.old.flag(&old.name, moved.seq, true);
        if let Some(entry) = stand_in.entry() {
            after.extend(self.name_of_dir(old.dir));
            let name = Bytes::copy_from_slice(&old.name);
            buckets.old.add(Entry {
                seq: hidden,
                flagged: true,
                slot: 0,
                name: name.clone(),
                ..entry
            })?;
            buckets.old.add(Entry {
                seq: second,
                flagged: true,
                slot: 0,
                name,
                ..moved.clone()
            })?;
        }

        buckets.target().add(Entry {
            seq,
            flagged: true,
            slot: 0,
            name: Bytes::copy_from_slice(&new.name),
            ..moved.clone()
        })?;

        let (flagged, tentative) = self.put_both(old, new, &buckets, seq, &after).await?;
        let mut names = vec![(moved.ino, self.tx.block_of(tentative))];

        // Give the stand-in its record for the old name. It loses against the moved inode's second
        // record, which is written first. Rule 9: a commit goes after the entry blocks of the
        // inode's names. Rule 11: it goes after the displaced inodes.
        let mut after = vec![After::Write(flagged), After::Write(tentative)];
        after.extend(self.fs.name_blocks(moved.ino).into_iter().map(After::Block));
        after.extend(new.judged());
        let mut from = moved.record(old.dir, old.hash);
        let stands_in = stand_in.ino();
        if let Some(ino) = stands_in {
            let to = Parent {
                seq: second,
                ..from
            };
            let renumbered = self
                .swap_record(moved.ino, from, (to, &old.name), now, &after)
                .await?;
            from = to;

            let shown = new.winner().map(|entry| entry.record(new.dir, new.hash));
            let write = self
                .add_hidden(stand_in, shown, (hidden_record, &old.name), now, renumbered)
                .await?;
            after.push(After::Write(write));
            names.push((ino, self.tx.block_of(flagged)));
        }

        // Commit: the moved inode swaps its record, in one block write.
        let commit = self
            .swap_record(moved.ino, from, (new_record, &new.name), now, &after)
            .await?;

        // Rules 6 and 8: remove the old entry. In one write, remove the displaced entry and clear
        // the new one's flag.
        buckets.old.remove(&old.name, &[moved.seq, second]);
        buckets.old.flag(&old.name, hidden, false);
        let displaced: Vec<u64> = new
            .valid
            .iter()
            .chain(&new.damaged)
            .map(|entry| entry.seq)
            .collect();
        buckets.target().remove(&new.name, &displaced);
        buckets.target().flag(&new.name, seq, false);

        let (old_clean, new_clean) = self
            .put_both(old, new, &buckets, seq, &[After::Write(commit)])
            .await?;
        self.after_entry(
            old.dir,
            now,
            u32::from(moves_directory && across),
            old_clean,
        )?;
        self.after_entry(
            new.dir,
            now,
            u32::from(displaces_directory && (across || !exchange)),
            new_clean,
        )?;
        names.push((moved.ino, self.tx.block_of(new_clean)));
        names.extend(stands_in.map(|ino| (ino, self.tx.block_of(old_clean))));

        // Then remove the displaced inode's record, and those of other valid candidates, which had
        // lost before.
        let mut orphans = Vec::new();
        if let Some(entry) = new.winner() {
            let record = entry.record(new.dir, new.hash);
            self.inode(entry.ino)?
                .keep_records_of_directory(&[record, hidden_record]);
            if entry.kind == FileKind::File && !exchange {
                self.fs.linger(entry.ino);
                let generation = self.inode(entry.ino)?.generation;
                self.fs
                    .call()
                    .inspect(|call| call.replaces(entry.ino, generation));
            }
            orphans.extend(self.drop_record(entry.ino, record, now, new_clean).await?);
        }

        for (resolved, gone) in [(new, new_clean), (old, old_clean)] {
            for entry in resolved.valid.iter().skip(1) {
                if entry.kind == FileKind::File {
                    self.fs.linger(entry.ino);
                }
                let record = entry.record(resolved.dir, resolved.hash);
                orphans.extend(self.drop_record(entry.ino, record, now, gone).await?);
            }
        }

        Ok(Renamed { orphans, names })
    }

    /// Gives the stand-in its record for the old name, after `renumbered`. `shown` is its record
    /// for the new name.
    async fn add_hidden(
        &mut self,
        stand_in: StandIn,
        shown: Option<Parent>,
        (hidden, name): (Parent, &[u8]),
        now: Time,
        renumbered: WriteId,
    ) -> Result<WriteId> {
        let mut after = vec![After::Write(renumbered)];
        match stand_in {
            StandIn::Whiteout(mut inode, inherited) => {
                inode.add_record(hidden, name);
                after.extend(inherited);
                Ok(inode.write(&mut self.tx, &after))
            }
            StandIn::Other(entry) => {
                let inode = self.inodes.get_mut(&entry.ino).ok_or(FsError::Stale)?;
                inode.keep_records_of_directory(&shown.into_iter().collect::<Vec<_>>());
                let change = parents::add(&mut self.tx, inode, hidden, name).await?;
                inode.ctime = next_timestamp(now, inode.ctime);
                after.extend(change.after);
                after.extend(self.fs.name_blocks(entry.ino).into_iter().map(After::Block));
                let write = inode.write(&mut self.tx, &after);
                self.tx.free_after(entry.ino.object(), change.free, write);
                Ok(write)
            }
            StandIn::Nobody => Ok(renumbered),
        }
    }
}

/// The inode that takes the old name when the moved inode leaves it.
enum StandIn {
    Nobody,
    /// The inode that has the new name, given by its entry there.
    Other(Entry),
    /// A new inode, with the edges for its write.
    Whiteout(Box<Inode>, Vec<After>),
}

impl StandIn {
    fn ino(&self) -> Option<Ino> {
        self.entry().map(|entry| entry.ino)
    }

    /// An entry that leads to the stand-in. The caller must set its name, slot and number.
    fn entry(&self) -> Option<Entry> {
        match self {
            StandIn::Nobody => None,
            StandIn::Other(entry) => Some(entry.clone()),
            StandIn::Whiteout(inode, _) => Some(Entry::new(inode, 0, true, b"")),
        }
    }
}

/// Work that remains after the commit of a rename.
struct Renamed {
    /// Large orphans to reclaim.
    orphans: Vec<Ino>,
    /// Inodes with the entry blocks of their new names.
    names: Vec<(Ino, BlockNo)>,
}
