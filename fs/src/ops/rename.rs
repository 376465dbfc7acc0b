//! Moving names: rename, exchange and whiteout, atomic across crashes.
//!
//! The commit point of all three is a write of one inode's block. In an exchange, or with a
//! whiteout, another inode takes the old name: the *stand-in*. It first gets a record for the old
//! name that loses against the moved inode's record, which takes a higher number for this. When the
//! moved inode swaps that record, it appears under the new name. In the same instant the stand-in
//! appears under the old one.

use super::successors::Naming;
use super::time::next_timestamp;
use super::work::Resolved;
use super::{Caller, FileSystem, Locks, Work, xattr};
use crate::error::{FsError, Result};
use crate::store::directory::{Bucket, Entry, check_name};
use crate::store::format::Time;
use crate::store::inode::{APPEND_ONLY, FileKind, IMMUTABLE, Ino, Inode, Parent};
use crate::store::parents;
use crate::store::transaction::Duty;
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
    ) -> Result<(Vec<Ino>, Option<Moved>)> {
        let mut locks = Locks::new([
            (parent.object(), Mode::Exclusive),
            (new_parent.object(), Mode::Exclusive),
        ]);
        loop {
            let mut work = self.begin_naming(new_parent, &mut locks).await?;
            work.load_dir(parent).await?;
            work.load_dir(new_parent).await?;
            let old = work.resolve(parent, name, Mode::Exclusive).await?;
            let new = work
                .resolve_damaged(new_parent, new_name, Mode::Exclusive)
                .await?;
            if old.is_none() {
                work.missed_rename(parent, name).await;
            }
            if new.is_none() {
                work.missed_rename(new_parent, new_name).await;
            }
            let Some((old, new)) = old.zip(new) else {
                locks.retry(work);
                continue;
            };

            let moved = old.winner().ok_or(FsError::NotFound)?.ino;
            let displaced = new.winner().map(|entry| entry.ino);
            check_new_name(&new, flags)?;
            if displaced == Some(moved) {
                return Ok((Vec::new(), None)); // Rule 6: two names of one inode.
            }

            let exchange = flags == RenameFlags::Exchange;
            let project = work.permit_rename((parent, moved), (new_parent, displaced), exchange)?;
            if !self
                .check_directories(&mut work, &old, &new, exchange)
                .await?
            {
                locks.retry(work);
                continue;
            }

            // A file that enters a directory quota must respect its limit.
            let replaces = displaced.is_some() || new.damage.is_some();
            if flags == RenameFlags::Replace && replaces && project.is_none() {
                work.tx.set_duty(Duty::Removal);
            }

            let naming = displaced.map_or(Naming::Move, |_| Naming::Replacement);
            let rank = work.rank_of(moved, naming)?;
            let earlier = work.order_rename(&old, &new).await?;

            // An exchange can move either inode. Prefer to move a directory, so that it never has
            // two records.
            let swapped =
                exchange && work.leads_to_directory(&new)? && !work.leads_to_directory(&old)?;
            let (from, to) = if swapped { (&new, &old) } else { (&old, &new) };
            let mut adopted = None;
            let stand_in = match to.winner() {
                Some(other) if exchange => StandIn::Other(other.clone()),
                _ if flags.leaves_whiteout() => {
                    let (inode, after) = self.whiteout(&mut work, caller, old.dir).await?;
                    adopted = Some(self.disk().adopt(inode.ino.object()));
                    self.forget_names(inode.ino);
                    StandIn::Whiteout(Box::new(inode), after)
                }
                _ => StandIn::Nobody,
            };

            let replaced = if exchange { None } else { work.spare(&new) };

            // Remember the names before the tokens go. The next operation on these inodes must find
            // their entry blocks (rules 9 and 13).
            let done = work.rename(from, to, stand_in, project).await?;
            work.record_rename(&old, &new, exchange);
            let held = work.commit().await?;
            for (ino, block) in done.names {
                self.remember_name(ino, block);
            }
            self.note_successor(to.dir, done.entry_block, rank, &earlier);
            if let Some(replaced) = replaced {
                self.keep(replaced);
            }

            drop(held);
            drop(adopted);

            self.visits.used(parent, moved, Mode::Exclusive);
            if let Some(displaced) = displaced {
                self.visits.used(new_parent, displaced, Mode::Exclusive);
            }

            new.tell_damage();
            let back = displaced.filter(|_| exchange);
            return Ok((done.orphans, Some((moved, back))));
        }
    }

    /// Checks the rules for directories. A directory does not move below itself, replaces only an
    /// empty directory, and is replaced only by a directory. Returns false if tokens are missing.
    async fn check_directories(
        &self,
        work: &mut Work<'_>,
        old: &Resolved,
        new: &Resolved,
        exchange: bool,
    ) -> Result<bool> {
        let moved = old.winner().ok_or(FsError::NotFound)?.ino;
        let moves_directory = work.inode(moved)?.is_directory();
        let across = old.dir != new.dir;
        // A damaged candidate is never a directory.
        if moves_directory && new.damage.is_some() {
            return Err(FsError::NotDirectory);
        }
        if moves_directory && across && !self.may_move(work, moved, new.dir).await? {
            return Ok(false);
        }

        let Some(displaced) = new.winner().map(|entry| entry.ino) else {
            return Ok(true);
        };
        let displaces_directory = work.inode(displaced)?.is_directory();
        if displaces_directory && let Some(error) = &new.damage {
            return Err(error.clone());
        }

        if exchange {
            if displaces_directory && across {
                return self.may_move(work, displaced, old.dir).await;
            }
            return Ok(true);
        }

        match (moves_directory, displaces_directory) {
            (false, false) => Ok(true),
            (true, false) => Err(FsError::NotDirectory),
            (false, true) => Err(FsError::IsDirectory),
            (true, true) => match work.is_empty(displaced).await? {
                Some(true) => Ok(true),
                Some(false) => Err(FsError::NotEmpty),
                None => Ok(false),
            },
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
        let generation = self.next_generation();
        let mut inode = Inode::new(ino, generation, mode, caller.uid, gid, self.now());
        inode.project = dir.project;

        let dir = work.inodes.get(&parent).ok_or(FsError::Stale)?;
        let inherited = xattr::inherit(&mut work.tx, dir, &mut inode, caller.umask).await?;
        Ok((inode, inherited.after))
    }

    /// Whether a directory can move into another one. A directory cannot move below itself. Returns
    /// false if tokens are missing.
    ///
    /// The operation then holds the right to move directories, so the directories above `into` stay
    /// where they are. It also relies on them: if a crash undid an earlier move among them and kept
    /// this one, the two could form a cycle.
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
        let inode = Inode::decode(&bytes, ino).ok()?;
        inode.parents.first().copied()
    }
}

/// Checks that the new name exists or is free, as the flags demand.
fn check_new_name(new: &Resolved, flags: RenameFlags) -> Result<()> {
    if flags == RenameFlags::Exchange {
        // A damaged inode can be replaced, but not moved.
        if let Some(error) = &new.damage {
            return Err(error.clone());
        }
        if new.winner().is_none() {
            return Err(FsError::NotFound);
        }
    } else if !flags.replaces() && (new.winner().is_some() || new.damage.is_some()) {
        return Err(FsError::Exists);
    }
    Ok(())
}

/// The facts that all steps of one rename share.
struct Move<'a> {
    old: &'a Resolved,
    new: &'a Resolved,
    /// The entry of the moved inode under the old name.
    moved: &'a Entry,
    now: Time,
    /// The project that the moved inode joins, if it crosses a border.
    project: Option<u32>,
    is_exchange: bool,
    moves_directory: bool,
    displaces_directory: bool,
    /// The sequence number of the stand-in's entry under the old name. The stand-in loses at
    /// first, because this is lower than `second_seq`.
    hidden_seq: u64,
    /// The sequence number of the moved inode's second entry under the old name.
    second_seq: u64,
    /// The sequence number of the moved inode's entry under the new name. It is the highest.
    new_seq: u64,
}

impl Move<'_> {
    fn is_across(&self) -> bool {
        self.old.dir != self.new.dir
    }

    /// The stand-in's record for the old name.
    fn hidden_record(&self) -> Parent {
        Parent {
            dir: self.old.dir.0,
            hash: self.old.hash,
            seq: self.hidden_seq,
        }
    }

    /// The moved inode's record for the new name.
    fn new_record(&self) -> Parent {
        Parent {
            dir: self.new.dir.0,
            hash: self.new.hash,
            seq: self.new_seq,
        }
    }
}

/// The writes of the entry blocks of the old and the new name. They can be one write.
#[derive(Clone, Copy)]
struct EntryWrites {
    old: WriteId,
    new: WriteId,
}

/// A flagged entry with this name and number, which leads to the same inode as `model`.
fn flagged_entry(model: &Entry, name: &[u8], seq: u64) -> Entry {
    Entry {
        seq,
        flagged: true,
        slot: 0,
        name: Bytes::copy_from_slice(name),
        ..model.clone()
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

    /// The bucket of the new name.
    fn target(&mut self) -> &mut Bucket {
        self.new.as_mut().unwrap_or(&mut self.old)
    }
}

impl Work<'_> {
    /// Checks the flags of `chattr` and the borders of projects. A file with one name joins the
    /// project of its new directory. Returns that project if the file crosses a border.
    fn permit_rename(
        &mut self,
        (from, moved): (Ino, Ino),
        (to, displaced): (Ino, Option<Ino>),
        exchange: bool,
    ) -> Result<Option<u32>> {
        if self.fs.is_restore() {
            // A restore moves only directories across a border, and marks them afterwards.
            return Ok(None);
        }

        self.inode(to)?.refuse_if(IMMUTABLE)?;
        self.inode(from)?.refuse_if(IMMUTABLE | APPEND_ONLY)?;
        self.inode(moved)?.refuse_if(IMMUTABLE | APPEND_ONLY)?;
        if let Some(displaced) = displaced {
            self.inode(to)?.refuse_if(IMMUTABLE | APPEND_ONLY)?;
            self.inode(displaced)?.refuse_if(IMMUTABLE | APPEND_ONLY)?;
        }

        let project = self.inode(to)?.project;
        let keeps_links = self.fs.is_receiver();
        if self.inode(from)?.project == project {
            return Ok(None);
        }

        let inode = self.inode(moved)?;
        if exchange || inode.is_directory() || inode.links > 1 && !keeps_links {
            return Err(FsError::CrossesBorder);
        }
        Ok(Some(project))
    }

    /// Writes the buckets of both names.
    async fn put_both(
        &mut self,
        rename: &Move<'_>,
        buckets: &Buckets,
        after: &[After],
    ) -> Result<EntryWrites> {
        let Move {
            old, new, new_seq, ..
        } = *rename;
        let old_write = self
            .put(old.dir, old.hash, &buckets.old, new_seq, after)
            .await?;
        let new_write = match &buckets.new {
            Some(bucket) => self.put(new.dir, new.hash, bucket, new_seq, after).await?,
            None => old_write,
        };
        Ok(EntryWrites {
            old: old_write,
            new: new_write,
        })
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
        project: Option<u32>,
    ) -> Result<Renamed> {
        let last_seq = old.counter.max(new.counter);
        let rename = Move {
            old,
            new,
            moved: old.winner().ok_or(FsError::NotFound)?,
            now: self.fs.now(),
            project,
            is_exchange: matches!(stand_in, StandIn::Other(_)),
            moves_directory: self.leads_to_directory(old)?,
            displaces_directory: self.leads_to_directory(new)?,
            hidden_seq: last_seq + 1,
            second_seq: last_seq + 2,
            new_seq: last_seq + 3,
        };
        let stands_in = stand_in.ino();
        let mut buckets = Buckets::of(old, new);

        let flagged = self.flag_entries(&rename, &mut buckets, &stand_in).await?;
        let commit = self.move_record(&rename, stand_in, flagged).await?;
        let settled = self.settle_entries(&rename, &mut buckets, commit).await?;

        let mut names = Vec::new();
        for writes in [flagged, settled] {
            names.push((rename.moved.ino, self.tx.block_of(writes.new)));
            if let Some(ino) = stands_in {
                names.push((ino, self.tx.block_of(writes.old)));
            }
        }

        let orphans = self.drop_displaced(&rename, settled).await?;
        Ok(Renamed {
            orphans,
            names,
            entry_block: self.tx.block_of(settled.new),
        })
    }

    /// The first step (rule 6): flags the old entry, and adds the new ones with flags. The same
    /// writes drop the losing candidates (rule 7). Both names still lead where they did.
    async fn flag_entries(
        &mut self,
        rename: &Move<'_>,
        buckets: &mut Buckets,
        stand_in: &StandIn,
    ) -> Result<EntryWrites> {
        let Move {
            old,
            new,
            moved,
            now,
            ..
        } = *rename;
        let new_gains_subdir = rename.is_across() && rename.moves_directory;
        let old_gains_subdir =
            rename.is_across() && rename.is_exchange && rename.displaces_directory;
        let mut after = self.before_entry(new.dir, now, new_gains_subdir)?;
        after.extend(self.before_entry(old.dir, now, old_gains_subdir)?);
        after.extend(self.name_of_dir(new.dir));

        buckets.old.flag(&old.name, moved.seq, true);
        if let Some(entry) = stand_in.entry() {
            after.extend(self.name_of_dir(old.dir));
            buckets
                .old
                .add(flagged_entry(&entry, &old.name, rename.hidden_seq))?;
            buckets
                .old
                .add(flagged_entry(moved, &old.name, rename.second_seq))?;
        }
        buckets
            .target()
            .add(flagged_entry(moved, &new.name, rename.new_seq))?;

        self.put_both(rename, buckets, &after).await
    }

    /// The second step: the moved inode swaps its record, in one write of its block. That write is
    /// the commit point, and this function returns it.
    async fn move_record(
        &mut self,
        rename: &Move<'_>,
        stand_in: StandIn,
        flagged: EntryWrites,
    ) -> Result<WriteId> {
        let Move {
            old,
            new,
            moved,
            now,
            ..
        } = *rename;

        // Rule 9: a commit goes after the entry blocks of the inode's names. Rule 11: it goes after
        // the displaced inodes.
        let mut after = vec![After::Write(flagged.old), After::Write(flagged.new)];
        after.extend(self.fs.name_blocks(moved.ino).into_iter().map(After::Block));
        after.extend(self.after_relied_on());

        // Give the stand-in its record for the old name. It must lose against the moved inode's
        // second record, so that one is written first.
        let mut from = moved.record(old.dir, old.hash);
        if !matches!(stand_in, StandIn::Nobody) {
            let second = Parent {
                seq: rename.second_seq,
                ..from
            };
            let renumbered = self
                .swap_record(moved.ino, from, (second, &old.name), now, &after)
                .await?;
            from = second;

            let shown = new.winner().map(|entry| entry.record(new.dir, new.hash));
            let hidden = (rename.hidden_record(), &old.name[..]);
            let write = self
                .add_hidden(stand_in, shown, hidden, now, renumbered)
                .await?;
            after.push(After::Write(write));
        }

        // The project changes in the same write as the name.
        if let Some(project) = rename.project {
            self.inode(moved.ino)?.join_project(project);
        }
        let to = (rename.new_record(), &new.name[..]);
        self.swap_record(moved.ino, from, to, now, &after).await
    }

    /// The third step (rules 6 and 8): removes the old entry. One write removes the displaced entry
    /// and clears the flag of the new one.
    async fn settle_entries(
        &mut self,
        rename: &Move<'_>,
        buckets: &mut Buckets,
        commit: WriteId,
    ) -> Result<EntryWrites> {
        let Move {
            old,
            new,
            moved,
            now,
            ..
        } = *rename;
        buckets
            .old
            .remove(&old.name, &[moved.seq, rename.second_seq]);
        buckets.old.flag(&old.name, rename.hidden_seq, false);
        buckets.target().remove(&new.name, &new.displaced());
        buckets.target().flag(&new.name, rename.new_seq, false);
        let settled = self
            .put_both(rename, buckets, &[After::Write(commit)])
            .await?;

        let old_loses_subdir = rename.moves_directory && rename.is_across();
        let new_loses_subdir =
            rename.displaces_directory && (rename.is_across() || !rename.is_exchange);
        self.after_entry(old.dir, now, u32::from(old_loses_subdir), settled.old)?;
        self.after_entry(new.dir, now, u32::from(new_loses_subdir), settled.new)?;
        Ok(settled)
    }

    /// The last step: removes the displaced inode's record, and those of the other valid
    /// candidates, which had lost before. Returns the orphans that the caller must free.
    async fn drop_displaced(
        &mut self,
        rename: &Move<'_>,
        settled: EntryWrites,
    ) -> Result<Vec<Ino>> {
        let Move { old, new, now, .. } = *rename;
        let mut orphans = Vec::new();
        if let Some(entry) = new.winner() {
            let record = entry.record(new.dir, new.hash);
            self.inode(entry.ino)?
                .keep_records_of_directory(&[record, rename.hidden_record()]);
            if entry.kind == FileKind::File && !rename.is_exchange {
                self.fs.linger(entry.ino);
                let generation = self.inode(entry.ino)?.generation;
                if let Some(call) = self.fs.call() {
                    call.replaces(entry.ino, generation);
                }
            }
            orphans.extend(
                self.drop_record(entry.ino, record, now, settled.new)
                    .await?,
            );
        }

        for (resolved, gone) in [(new, settled.new), (old, settled.old)] {
            for entry in resolved.valid.iter().skip(1) {
                if entry.kind == FileKind::File {
                    self.fs.linger(entry.ino);
                }
                let record = entry.record(resolved.dir, resolved.hash);
                orphans.extend(self.drop_record(entry.ino, record, now, gone).await?);
            }
        }

        Ok(orphans)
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
    /// The block whose newest version comes after the commit, and has the new name.
    entry_block: BlockNo,
}
