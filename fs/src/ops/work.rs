//! `Work`: the state of an operation (tokens, inodes, its transaction), and how it judges names.

use super::FileSystem;
use super::time::next_timestamp;
use crate::error::{FsError, Result, present};
use crate::planted::{self, Bug};
use crate::store::directory::{Bucket, Entry};
use crate::store::format::Time;
use crate::store::inode::{FileKind, Ino, Inode, MENDED, Parent};
use crate::store::transaction::{Duty, Transaction};
use crate::store::{btree, directory, parents};
use cluster::{BlockNo, VecMap};
use sld::{After, Mode, ObjectId, TokenSet, Want, WriteClass, WriteId};
use smallvec::SmallVec;

/// Number of attempts after which an operation lets others run before it tries again.
const ATTEMPTS_BEFORE_YIELD: u32 = 4;
/// Number of attempts after which an operation gives up.
const ATTEMPTS_MAX: u32 = 10_000;
/// Number of names that `is_empty` reads at once. Mostly the first one decides.
const NAMES_AT_ONCE: usize = 16;

/// The tokens that an operation asks for.
///
/// The *base* is known from the start, and is mostly a directory. An attempt finds the others
/// there. The operation keeps its base while it waits for them, because other nodes could otherwise
/// change the names before each attempt.
pub(crate) struct Locks {
    base: Vec<Want>,
    /// The further tokens that the last attempt has wanted.
    extra: VecMap<ObjectId, Mode>,
    /// The base, between two attempts.
    kept: Option<TokenSet>,
    /// How often a wait with the base has ended without the further tokens.
    failures: u32,
    attempts: u32,
}

/// Keeps the stronger mode of each object.
fn add_wants(modes: &mut VecMap<ObjectId, Mode>, wants: impl IntoIterator<Item = Want>) {
    for (object, mode) in wants {
        let known = modes.entry(object).or_insert(mode);
        *known = mode.max(*known);
    }
}

impl Locks {
    pub(crate) fn new(base: impl Into<Vec<Want>>) -> Self {
        Locks {
            base: base.into(),
            extra: VecMap::new(),
            kept: None,
            failures: 0,
            attempts: 0,
        }
    }

    /// Ends an attempt that has lacked tokens. The next one must follow at once.
    pub(crate) fn retry(&mut self, work: Work<'_>) {
        // A missing ancestor joins the base, and the next attempt must take all of that in order.
        self.kept = work.held.base.filter(|_| work.ancestors.is_empty());
        self.base.extend(work.ancestors);

        let is_extra = |want: &Want| !self.base.iter().any(|base| covers(*base, *want));
        self.extra = VecMap::new();
        add_wants(&mut self.extra, work.wanted.into_iter().filter(is_extra));
    }

    /// Takes the tokens for the next attempt.
    async fn take(&mut self, fs: &FileSystem) -> Result<Held> {
        let extra = Vec::from_iter(self.extra.iter().map(|(object, mode)| (*object, *mode)));
        let mut modes = VecMap::new();
        add_wants(&mut modes, self.base.iter().chain(&extra).copied());

        // An operation that needs a stronger mode of its base would wait for itself.
        let is_apart = !self
            .base
            .iter()
            .any(|(object, _)| self.extra.contains_key(object));
        let kept = self.kept.take().filter(|_| is_apart);
        if is_apart {
            let base = Some(match kept {
                Some(base) => base,
                None => fs.tokens(&self.base).await?,
            });
            if extra.is_empty() {
                return Ok(Held {
                    base,
                    others: Vec::new(),
                    modes,
                });
            }

            if let Some(more) = fs.disk.acquire_more(&extra, self.failures).await {
                return Ok(Held {
                    base,
                    others: vec![more],
                    modes,
                });
            }
            self.failures += 1;
        }

        // The base is released by now. One request takes all tokens in order, so it cannot
        // deadlock.
        let all = fs.tokens(&[&self.base[..], &extra[..]].concat()).await?;
        Ok(Held {
            base: None,
            others: vec![all],
            modes,
        })
    }
}

/// Whether a token is for the wanted object, and is strong enough.
fn covers(held: Want, want: Want) -> bool {
    held.0 == want.0 && held.1 >= want.1
}

/// Tokens that an operation holds.
pub(crate) struct Held {
    /// `None` if the base came in one set with others.
    base: Option<TokenSet>,
    others: Vec<TokenSet>,
    modes: VecMap<ObjectId, Mode>,
}

impl Held {
    /// Whether `without_base` gives up the base.
    pub(super) fn has_base_apart(&self) -> bool {
        self.base.is_some()
    }

    /// Keeps only the further tokens, for work that wants no more.
    pub(super) fn without_base(self) -> Held {
        Held {
            base: None,
            others: self.others,
            modes: VecMap::new(),
        }
    }

    /// Unites the tokens of several operations, for work that wants no more.
    pub(super) fn united(all: impl IntoIterator<Item = Held>) -> Held {
        let sets = |held: Held| held.base.into_iter().chain(held.others);
        Held {
            base: None,
            others: all.into_iter().flat_map(sets).collect(),
            modes: VecMap::new(),
        }
    }

    pub(crate) fn covers(&self, want: Want) -> bool {
        self.modes.get(&want.0).is_some_and(|held| *held >= want.1)
    }
}

/// A name with its judged candidates.
pub(crate) struct Resolved {
    pub(crate) dir: Ino,
    pub(crate) name: Vec<u8>,
    pub(crate) hash: u64,
    pub(crate) bucket: Bucket,
    /// Highest sequence number that the names of the leaf have used so far.
    pub(crate) counter: u64,
    /// Highest sequence number first. The name leads to the first one.
    pub(crate) valid: Vec<Entry>,
    pub(crate) invalid: Vec<Entry>,
    /// Candidates that cannot be judged because their inodes are damaged. They are never
    /// directories.
    pub(crate) damaged: Vec<Entry>,
    /// The first error among the damaged candidates.
    pub(crate) damage: Option<FsError>,
}

/// The judged candidates of a name.
#[derive(Default)]
struct Judged {
    /// Highest sequence number first.
    valid: Vec<Entry>,
    invalid: Vec<Entry>,
    damaged: Vec<Entry>,
    damage: Option<FsError>,
}

impl Resolved {
    /// The entry that the name leads to.
    pub(crate) fn winner(&self) -> Option<&Entry> {
        self.valid.first()
    }

    /// The sequence numbers of the entries that must go when another inode takes the name.
    pub(crate) fn displaced(&self) -> Vec<u64> {
        let entries = self.valid.iter().chain(&self.damaged);
        entries.map(|entry| entry.seq).collect()
    }

    /// Logs damaged candidates after their name was removed. Their blocks are unknown, and
    /// therefore not freed.
    pub(crate) fn tell_damage(&self) {
        for entry in &self.damaged {
            tracing::error!(
                ino = %entry.ino,
                "the name of a damaged inode was removed, but its blocks were not freed; run fsck"
            );
        }
    }

    /// Rule 7: drops the losing candidates from the bucket.
    pub(crate) fn settle(&self, bucket: &mut Bucket) {
        let losers = self.invalid.iter().chain(self.valid.iter().skip(1));
        let seqs: Vec<u64> = losers.map(|entry| entry.seq).collect();
        bucket.remove(&self.name, &seqs);
    }
}

/// An operation in progress.
pub(crate) struct Work<'a> {
    pub(crate) fs: &'a FileSystem,
    pub(crate) held: Held,
    pub(crate) tx: Transaction<'a>,
    pub(crate) inodes: VecMap<Ino, Inode>,
    /// The tokens of all calls of `want`, for the next attempt.
    wanted: SmallVec<Want, 2>,
    /// The tokens that `want_ancestor` has lacked.
    ancestors: Vec<Want>,
    /// The blocks of all calls of `rely_on`.
    relied_on: SmallVec<BlockNo, 4>,
    /// Whether the transaction changes an entry of a directory.
    changes_names: bool,
    /// A file that the operation must not free, because a kernel may hold it.
    pub(super) spared: Option<Ino>,
    /// The last inode that the transaction frees.
    pub(super) freed: Option<Ino>,
}

impl FileSystem {
    /// Waits until there is space for a change, and takes the tokens for the next attempt.
    pub(crate) async fn begin(&self, locks: &mut Locks) -> Result<Work<'_>> {
        // An operation that has kept tokens got its space before, and must not wait for the disks
        // now.
        if locks.kept.is_none() {
            self.disk.throttle().await?;
            self.make_space_for_names().await?;
        }
        self.begin_read(locks).await
    }

    /// Like `begin`, for a removal, the collector, a repair or the quota file. No quota refuses
    /// their changes.
    pub(crate) async fn begin_for(&self, duty: Duty, locks: &mut Locks) -> Result<Work<'_>> {
        let mut work = self.begin(locks).await?;
        work.tx.set_duty(duty);
        Ok(work)
    }

    /// Takes the tokens for the next attempt.
    pub(crate) async fn begin_read(&self, locks: &mut Locks) -> Result<Work<'_>> {
        locks.attempts += 1;
        if locks.attempts > ATTEMPTS_MAX {
            return Err(FsError::Again);
        }

        if locks.attempts > ATTEMPTS_BEFORE_YIELD {
            tokio::task::yield_now().await;
        }

        let held = locks.take(self).await?;
        Ok(self.work_under(held))
    }

    /// Begins an operation under tokens that the caller has already.
    pub(super) fn work_under(&self, held: Held) -> Work<'_> {
        Work {
            fs: self,
            held,
            tx: self.transaction(),
            inodes: VecMap::new(),
            wanted: SmallVec::new(),
            ancestors: Vec::new(),
            relied_on: SmallVec::new(),
            changes_names: false,
            spared: None,
            freed: None,
        }
    }
}

impl<'a> Work<'a> {
    /// Takes another token if that needs no waiting, and so cannot deadlock. Otherwise returns
    /// false.
    pub(crate) fn want(&mut self, object: ObjectId, mode: Mode) -> bool {
        self.wanted.push((object, mode));
        self.try_take(object, mode)
    }

    /// Like `want`, for a directory above the base. A missing one joins the base, and so is taken
    /// in order. Its holder often waits for a directory below it.
    pub(crate) fn want_ancestor(&mut self, dir: Ino) -> bool {
        let is_taken = self.try_take(dir.object(), Mode::Shared);
        if !is_taken {
            self.ancestors.push((dir.object(), Mode::Shared));
        }
        is_taken
    }

    fn try_take(&mut self, object: ObjectId, mode: Mode) -> bool {
        if self.held.covers((object, mode)) {
            return true;
        }
        if let Some(tokens) = self.fs.disk.try_acquire(&[(object, mode)]) {
            self.held.others.push(tokens);
            self.held.modes.insert(object, mode);
            return true;
        }
        false
    }

    /// Notes a block by which the operation has judged its change safe. A crash could undo the
    /// block's newest version, so all entries that the operation writes come after it (rule 17).
    pub(crate) fn rely_on(&mut self, block: BlockNo) {
        self.relied_on.push(block);
    }

    /// The edges to the blocks that the operation relies on.
    pub(crate) fn after_relied_on(&self) -> impl Iterator<Item = After> {
        self.relied_on.iter().copied().map(After::Block)
    }

    /// Reads an inode into the work. The caller must hold its token.
    pub(crate) async fn load(&mut self, ino: Ino) -> Result<&mut Inode> {
        if !self.inodes.contains_key(&ino) {
            let inode = self.fs.load(self.tx.source(), ino).await?;
            self.inodes.insert(ino, inode);
        }
        self.inodes.get_mut(&ino).ok_or(FsError::Stale)
    }

    /// A loaded inode.
    pub(crate) fn inode(&mut self, ino: Ino) -> Result<&mut Inode> {
        self.inodes.get_mut(&ino).ok_or(FsError::Stale)
    }

    /// Whether a resolved name leads to a directory.
    pub(crate) fn leads_to_directory(&mut self, name: &Resolved) -> Result<bool> {
        match name.winner() {
            Some(entry) => Ok(self.inode(entry.ino)?.is_directory()),
            None => Ok(false),
        }
    }

    /// Reads a directory for an operation on its names.
    pub(crate) async fn load_dir(&mut self, ino: Ino) -> Result<&mut Inode> {
        let dir = self.load(ino).await?;
        if !dir.is_directory() {
            return Err(FsError::NotDirectory);
        }
        if dir.is_orphan() {
            return Err(FsError::NotFound);
        }
        Ok(dir)
    }

    /// Splits candidates into valid ones (highest seq first) and invalid ones. Returns `None` if
    /// tokens are missing.
    pub(crate) async fn judge(
        &mut self,
        dir: Ino,
        hash: u64,
        candidates: &[Entry],
        mode: Mode,
    ) -> Result<Option<(Vec<Entry>, Vec<Entry>)>> {
        let Some(judged) = self.judge_all(dir, hash, candidates, mode).await? else {
            return Ok(None);
        };
        match judged.damage {
            Some(error) => Err(error),
            None => Ok(Some((judged.valid, judged.invalid))),
        }
    }

    /// Judges candidates, and lists those with damaged inodes separately. A damaged directory is an
    /// error instead, so that its contents do not get lost.
    async fn judge_all(
        &mut self,
        dir: Ino,
        hash: u64,
        candidates: &[Entry],
        mode: Mode,
    ) -> Result<Option<Judged>> {
        // Want all tokens even if one is missing, so that the next attempt has them all.
        let mut complete = true;
        for entry in candidates {
            complete &= self.want(entry.ino.object(), mode);
        }
        if !complete {
            return Ok(None);
        }

        let mut judged = Judged::default();
        for entry in candidates {
            match self.is_alive(dir, hash, entry).await {
                Ok(true) => judged.valid.push(entry.clone()),
                Ok(false) => judged.invalid.push(entry.clone()),
                Err(error) if error.is_damage() && entry.kind != FileKind::Directory => {
                    judged.damaged.push(entry.clone());
                    judged.damage.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }

        for entry in judged.valid.iter().chain(&judged.invalid) {
            self.rely_on(entry.ino.block());
        }
        judged
            .valid
            .sort_by_key(|entry| std::cmp::Reverse(entry.seq));
        Ok(Some(judged))
    }

    /// Whether the inode of an entry has the matching parent record. The caller must hold the
    /// inode's token.
    async fn is_alive(&mut self, dir: Ino, hash: u64, entry: &Entry) -> Result<bool> {
        if present(self.load(entry.ino).await)?.is_none() {
            if !entry.flagged && self.fs.is_snapshot.get().is_some() {
                return Err(FsError::lost(entry.ino.block()));
            }
            return Ok(false);
        }
        match self.inodes.get(&entry.ino) {
            Some(inode) if inode.generation == entry.generation => {
                parents::contains(self.tx.source(), inode, entry.record(dir, hash)).await
            }
            _ => Ok(false),
        }
    }

    /// Finds a name in a loaded directory and judges its candidates (rule 2). Returns `None` if
    /// tokens are missing.
    pub(crate) async fn resolve(
        &mut self,
        dir: Ino,
        name: &[u8],
        mode: Mode,
    ) -> Result<Option<Resolved>> {
        match self.resolve_damaged(dir, name, mode).await? {
            Some(Resolved {
                damage: Some(error),
                ..
            }) => Err(error),
            resolved => Ok(resolved),
        }
    }

    /// Like `resolve`, but accepts damaged candidates. For callers that remove or replace the name,
    /// whatever it leads to.
    pub(crate) async fn resolve_damaged(
        &mut self,
        dir: Ino,
        name: &[u8],
        mode: Mode,
    ) -> Result<Option<Resolved>> {
        let hash = self.fs.hash.of(name);
        let inode = self.inodes.get(&dir).ok_or(FsError::Stale)?;
        let (bucket, leaf) = directory::bucket(self.tx.source(), inode, hash).await?;
        let counter = directory::counter(inode, &leaf)?;
        let candidates: Vec<Entry> = bucket.of(name).cloned().collect();
        let Some(judged) = self.judge_all(dir, hash, &candidates, mode).await? else {
            return Ok(None);
        };

        let Judged {
            valid,
            invalid,
            damaged,
            damage,
        } = judged;
        Ok(Some(Resolved {
            dir,
            name: name.to_vec(),
            hash,
            bucket,
            counter,
            valid,
            invalid,
            damaged,
            damage,
        }))
    }

    /// The parent record that makes the name of a loaded directory. Returns `None` if tokens are
    /// missing. A directory has more than one record only after a crash during an exchange of
    /// directories.
    pub(crate) async fn above(&mut self, ino: Ino) -> Result<Option<Parent>> {
        let records = self.inodes.get(&ino).ok_or(FsError::Stale)?.parents.clone();
        let first = *records.first().ok_or(FsError::NotFound)?;
        if !planted::is(Bug::MoveIgnoresAncestors) {
            self.rely_on(ino.block());
        }
        if records.len() == 1 {
            return Ok(Some(first));
        }

        for record in &records {
            let dir = Ino(record.dir);
            if !self.want(dir.object(), Mode::Shared) {
                return Ok(None);
            }
            if !present(self.load(dir).await)?.is_some_and(|inode| inode.is_directory()) {
                continue;
            }

            let inode = self.inodes.get(&dir).ok_or(FsError::Stale)?;
            let (bucket, leaf) = directory::bucket(self.tx.source(), inode, record.hash).await?;
            self.rely_on(leaf.block);
            let Some(entry) = bucket
                .entries
                .iter()
                .find(|entry| entry.ino == ino && entry.seq == record.seq)
            else {
                continue;
            };

            let candidates: Vec<Entry> = bucket.of(&entry.name).cloned().collect();
            match self
                .judge(dir, record.hash, &candidates, Mode::Shared)
                .await?
            {
                None => return Ok(None),
                Some((valid, _)) if valid.first() == Some(entry) => return Ok(Some(*record)),
                Some(_) => {}
            }
        }

        Ok(Some(first))
    }

    /// Whether a loaded directory has no valid name. Returns `None` if tokens are missing.
    pub(crate) async fn is_empty(&mut self, dir: Ino) -> Result<Option<bool>> {
        let mut position = 0;
        loop {
            let inode = self.inodes.get(&dir).ok_or(FsError::Stale)?;
            if inode.flags & MENDED != 0 {
                return Ok(Some(false));
            }

            let listed = directory::list(self.tx.source(), inode, position, NAMES_AT_ONCE).await?;
            let Some(last) = listed.last() else {
                self.rely_on_tree(dir).await?;
                return Ok(Some(true));
            };

            position = last.position;
            for name in listed {
                if !name.flagged() {
                    return Ok(Some(false));
                }
                match self
                    .judge_all(dir, name.hash, &name.candidates, Mode::Shared)
                    .await?
                {
                    None => return Ok(None),
                    // A damaged inode may belong to the name, so the name counts. The user can
                    // remove it.
                    Some(judged) if !judged.valid.is_empty() || !judged.damaged.is_empty() => {
                        return Ok(Some(false));
                    }
                    Some(_) => {}
                }
            }
        }
    }

    /// Relies on all blocks of a loaded directory. An empty one keeps the leaves that have invalid
    /// entries, and its inode does not come after those.
    async fn rely_on_tree(&mut self, dir: Ino) -> Result<()> {
        let inode = self.inodes.get(&dir).ok_or(FsError::Stale)?;
        let nodes = btree::blocks(self.tx.source(), inode, usize::MAX).await?;
        self.rely_on(dir.block());
        if !planted::is(Bug::RemovalIgnoresLeaves) {
            self.relied_on.extend(nodes);
        }
        Ok(())
    }

    /// Writes a bucket of a loaded directory, after `after` and the blocks that the operation
    /// relies on. Returns the write that makes it durable.
    pub(crate) async fn put(
        &mut self,
        dir: Ino,
        hash: u64,
        bucket: &Bucket,
        counter: u64,
        after: &[After],
    ) -> Result<WriteId> {
        let mut edges = SmallVec::<After, 8>::from(after);
        edges.extend(self.after_relied_on());

        let inode = self.inodes.get_mut(&dir).ok_or(FsError::Stale)?;
        self.changes_names = true;
        directory::put(&mut self.tx, inode, hash, bucket, counter, &edges).await
    }

    /// Edges for a new entry in a directory: it comes after the entry blocks of the directory's own
    /// name. This extends rule 9 to the subtree below a name. Otherwise a crash could keep the file
    /// but not the directory in which it was created.
    pub(crate) fn name_of_dir(&self, dir: Ino) -> impl Iterator<Item = After> + use<> {
        self.fs
            .name_blocks(dir)
            .into_iter()
            .filter(move |block| *block != dir.block())
            .map(After::Block)
    }

    /// Sets the times of a directory whose entries are about to change. If a directory is about to
    /// get a name in it, increments `subdirs`. After a crash that count can be too high, but never
    /// too low. So the write of the new entry must come after the returned edges.
    pub(crate) fn before_entry(
        &mut self,
        dir: Ino,
        now: Time,
        new_subdir: bool,
    ) -> Result<Vec<After>> {
        let inode = self.inodes.get_mut(&dir).ok_or(FsError::Stale)?;
        inode.mtime = next_timestamp(now, inode.mtime);
        inode.ctime = next_timestamp(now, inode.ctime);
        inode.data_version += 1;
        if !new_subdir {
            return Ok(Vec::new());
        }
        inode.subdirs = inode.subdirs.saturating_add(1);
        if inode.root()?.level() == 0 {
            return Ok(Vec::new()); // The entry is in the same block.
        }
        Ok(vec![After::Write(inode.write(&mut self.tx, &[]))])
    }

    /// Writes a directory's times after its entries have changed, and subtracts directories that
    /// have lost their names in it from `subdirs`.
    pub(crate) fn after_entry(
        &mut self,
        dir: Ino,
        now: Time,
        gone_subdirs: u32,
        entry: WriteId,
    ) -> Result<()> {
        let inode = self.inodes.get_mut(&dir).ok_or(FsError::Stale)?;
        inode.mtime = next_timestamp(now, inode.mtime);
        inode.ctime = next_timestamp(now, inode.ctime);
        inode.subdirs = inode.subdirs.saturating_sub(gone_subdirs);
        let same = self.tx.newest(inode.ino.block()) == Some(entry);
        let after = if same || gone_subdirs == 0 {
            Vec::new()
        } else {
            vec![After::Write(entry)]
        };
        inode.write(&mut self.tx, &after);
        Ok(())
    }

    /// Like `commit`, for changes that no program would miss after a crash.
    pub(crate) async fn commit_expendable(mut self) -> Result<Held> {
        for write in 0..self.tx.len() {
            self.tx.classify(WriteId(write), WriteClass::Expendable);
        }
        self.commit().await
    }

    /// Commits the transaction. The tokens stay held until the caller drops the result.
    pub(crate) async fn commit(self) -> Result<Held> {
        self.tx.commit().await?;
        if self.changes_names {
            self.fs.disk.start_writeback();
        }
        if let Some(freed) = self.freed {
            self.fs.forget_names(freed);
        }

        let orphans = || self.inodes.values().filter(|inode| inode.is_orphan());
        for dir in orphans().filter(|inode| inode.is_directory()) {
            self.fs.trees.removed(dir.ino);
        }
        if let Some(tell) = self.fs.on_removal.get() {
            for inode in orphans() {
                tell(&inode.attributes());
            }
        }
        Ok(self.held)
    }
}
