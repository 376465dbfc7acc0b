//! Open files, fsync, and the entry blocks of names that this node has changed.

use super::FileSystem;
use crate::error::{FsError, Result, present};
use crate::store::extent::RESIDUE;
use crate::store::inode::{APPEND_ONLY, Attributes, IMMUTABLE, Ino, PARTLY_FREED, Parent};
use crate::store::parents;
use crate::store::transaction::Source;
use cluster::{BlockNo, BoxFuture};
use sld::{DiskError, FlushTarget, Mode, NodeSet, ObjectId};
use std::collections::{BTreeMap, BTreeSet};

/// Access for which a file is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenFlags {
    /// The opener can read.
    pub read: bool,
    /// The opener can write.
    pub write: bool,
    /// Every write appends to the file.
    pub append: bool,
}

/// An inode that this node has just opened.
#[derive(Clone, Copy, Debug)]
pub struct Opened {
    /// Its attributes at that moment.
    pub attributes: Attributes,
    /// No node but these has it open for writing. After an open for writing, no other one has it
    /// open at all.
    pub openers: NodeSet,
}

/// The inodes that this node has open, with the number of opens.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct Opens {
    counts: BTreeMap<u64, u32>,
    /// Inodes that were created without a name and have not got one yet.
    nameless: BTreeSet<u64>,
}

impl Opens {
    /// Counts opens, each with whether it is for writing. Any file that is open for writing may
    /// have been made without a name.
    pub fn of(opens: impl Iterator<Item = (Ino, bool)>) -> Opens {
        let mut all = Opens::default();
        for (ino, writes) in opens {
            *all.counts.entry(ino.0).or_default() += 1;
            if writes {
                all.nameless.insert(ino.0);
            }
        }
        all
    }

    /// Counts an open. Returns whether it is the only one.
    fn add(&mut self, ino: Ino) -> bool {
        let count = self.counts.entry(ino.0).or_insert(0);
        *count += 1;
        *count == 1
    }

    /// Counts a close. Returns whether it was the last one.
    pub(super) fn remove(&mut self, ino: Ino) -> bool {
        if let Some(count) = self.counts.get_mut(&ino.0)
            && *count > 1
        {
            *count -= 1;
            return false;
        }
        self.nameless.remove(&ino.0);
        self.counts.remove(&ino.0).is_some()
    }

    /// The open inodes.
    pub fn objects(&self) -> impl Iterator<Item = ObjectId> {
        self.counts.keys().copied().map(ObjectId::Inode)
    }
}

/// Maximum number of inodes whose entry blocks are remembered. Beyond it, the oldest ones are
/// flushed and forgotten.
const NAMES_MAX: usize = 1 << 18;
/// Number of consecutive losses of the same entry blocks after which fsync always reports an error.
const LOSSES_MAX: usize = 4;
/// Maximum number of entry blocks that are remembered for one inode.
const NAME_BLOCKS_MAX: usize = 16;

/// Entry blocks of names that this node has created or changed, and that may not be durable yet.
/// Operations that know only the inode need them: its commit goes after them (rule 9), and its
/// fsync flushes them (rule 13).
pub(crate) struct Names {
    inodes: BTreeMap<u64, Named>,
    /// The number of inodes that have come so far.
    arrivals: u64,
    max: usize,
    /// Inodes whose names were not durable at the time of a loss. Many names share an entry block,
    /// and the disk reports the block's loss to one caller only.
    doubtful: BTreeSet<u64>,
    /// The [`sld::LossReports::loss_count`] that `doubtful` accounts for.
    losses: u64,
}

/// The entry blocks of one inode.
struct Named {
    arrival: u64,
    blocks: Vec<BlockNo>,
}

impl Default for Names {
    fn default() -> Self {
        Names {
            inodes: BTreeMap::new(),
            arrivals: 0,
            max: NAMES_MAX,
            doubtful: BTreeSet::new(),
            losses: 0,
        }
    }
}

impl Names {
    /// The number of inodes beyond the limit.
    fn excess(&self) -> usize {
        self.inodes.len().saturating_sub(self.max)
    }

    /// The number of inodes that one flush takes.
    fn batch_len(&self) -> usize {
        self.max / 8 + 1
    }

    /// The inodes that have come before this arrival, with their entry blocks.
    fn before(&self, end: u64) -> Vec<(u64, Vec<BlockNo>)> {
        let some = self.inodes.iter().filter(|(_, named)| named.arrival < end);
        some.map(|(ino, named)| (*ino, named.blocks.clone()))
            .collect()
    }

    fn all(&self) -> Vec<(u64, Vec<BlockNo>)> {
        self.before(self.arrivals)
    }

    /// The oldest batch. Call this only if there is an excess.
    fn oldest(&self) -> Vec<(u64, Vec<BlockNo>)> {
        let mut arrivals = Vec::from_iter(self.inodes.values().map(|named| named.arrival));
        let (_, last, _) = arrivals.select_nth_unstable(self.batch_len() - 1);
        self.before(*last + 1)
    }

    /// Forgets inodes whose entry blocks are now durable or lost. Keeps those that were changed
    /// meanwhile.
    fn forget(&mut self, flushed: &[(u64, Vec<BlockNo>)]) {
        for (ino, blocks) in flushed {
            if self
                .inodes
                .get(ino)
                .is_some_and(|named| named.blocks == *blocks)
            {
                self.inodes.remove(ino);
            }
        }
    }

    /// Doubts all names that are not durable, if the disk has lost anything since the last call.
    fn follow(&mut self, losses: u64) {
        if losses <= self.losses {
            return;
        }
        self.losses = losses;
        self.doubtful.extend(self.inodes.keys());

        // A doubt outlives its blocks, so that the next fsync still looks for the names. Only
        // further losses push it out.
        if self.doubtful.len() > 2 * self.max {
            self.doubtful.retain(|ino| self.inodes.contains_key(ino));
        }
    }

    fn add(&mut self, ino: Ino, block: BlockNo) {
        let Named { blocks, .. } = self.inodes.entry(ino.0).or_insert_with(|| {
            let arrival = self.arrivals;
            self.arrivals += 1;
            Named {
                arrival,
                blocks: Vec::new(),
            }
        });
        blocks.retain(|b| *b != block);
        blocks.push(block);
        if blocks.len() > NAME_BLOCKS_MAX {
            blocks.remove(0);
        }
    }
}

impl FileSystem {
    /// Notes the entry block of a name that this node has just committed.
    pub(crate) fn remember_name(&self, ino: Ino, entry_block: BlockNo) {
        let losses = self.disk.loss_count();
        let mut names = self.names.lock();
        // Add the name before following the losses, because one may have come after its commit.
        names.add(ino, entry_block);
        names.follow(losses);
    }

    /// Forgets the names of an inode that some node has freed. They would tie the changes of the
    /// next inode with its number to those of another directory.
    pub(super) fn forget_names(&self, ino: Ino) {
        let mut names = self.names.lock();
        names.inodes.remove(&ino.0);
        names.doubtful.remove(&ino.0);
    }

    /// The remembered names, with the doubts that the losses until now have raised.
    fn names_now(&self) -> parking_lot::MutexGuard<'_, Names> {
        let losses = self.disk.loss_count();
        let mut names = self.names.lock();
        names.follow(losses);
        names
    }

    /// Makes space for more names. Never call this while holding tokens.
    pub(crate) async fn make_space_for_names(&self) -> Result<()> {
        let (_turn, oldest) = {
            let names = self.names.lock();
            if names.excess() == 0 {
                return Ok(());
            }

            // While one caller flushes a batch, the others may add as many names.
            let turn = self.flushing_names.try_lock();
            if turn.is_err() && names.excess() <= names.batch_len() {
                return Ok(());
            }
            (turn, names.oldest())
        };

        let blocks: BTreeSet<BlockNo> = oldest
            .iter()
            .flat_map(|(_, blocks)| blocks)
            .copied()
            .collect();
        let targets: Vec<FlushTarget> = blocks.into_iter().map(FlushTarget::Block).collect();
        match self.disk.flush_quietly(&targets).await {
            // The disk repeats a loss until an fsync takes its report, which may never come.
            Ok(()) | Err(DiskError::Lost) => self.names_now().forget(&oldest),
            Err(error) => return Err(error.into()),
        }

        Ok(())
    }

    /// Entry blocks of an inode's names that may not be durable yet.
    pub(crate) fn name_blocks(&self, ino: Ino) -> Vec<BlockNo> {
        self.names
            .lock()
            .inodes
            .get(&ino.0)
            .map(|named| named.blocks.clone())
            .unwrap_or_default()
    }

    /// Whether this node has an inode open.
    pub fn is_open(&self, ino: Ino) -> bool {
        self.opens.lock().counts.contains_key(&ino.0)
    }

    /// How often this node has an inode open.
    pub(super) fn open_count(&self, ino: Ino) -> u32 {
        self.opens.lock().counts.get(&ino.0).copied().unwrap_or(0)
    }

    /// All inodes that this node has open.
    pub fn open_inodes(&self) -> Vec<Ino> {
        self.opens.lock().counts.keys().copied().map(Ino).collect()
    }

    /// The opens of this node's programs, for its next daemon.
    pub fn save_opens(&self) -> BoxFuture<'_, Opens> {
        Box::pin(async move {
            self.let_go(true).await;
            self.opens_without_kept()
        })
    }

    /// Adds the opens that the previous daemon has saved.
    pub fn restore_opens(&self, saved: Opens) {
        let mut opens = self.opens.lock();
        for (ino, count) in saved.counts {
            *opens.counts.entry(ino).or_default() += count;
            self.disk.set_open(ObjectId::Inode(ino), true);
        }
        opens.nameless.extend(saved.nameless);
    }

    /// Opens an inode (a file or a directory). It lives until it is closed, with or without a name.
    pub fn open(&self, ino: Ino, flags: OpenFlags) -> BoxFuture<'_, Result<Attributes>> {
        Box::pin(async move { Ok(self.again(|| self.try_open(ino, flags)).await?.attributes) })
    }

    /// Like `open`, and tells of the opens on other nodes.
    pub fn open_beside_others(&self, ino: Ino, flags: OpenFlags) -> BoxFuture<'_, Result<Opened>> {
        Box::pin(async move { self.again(|| self.try_open(ino, flags)).await })
    }

    async fn try_open(&self, ino: Ino, flags: OpenFlags) -> Result<Opened> {
        // The exclusive token tells a writer of all other opens, and each later opener of this one.
        let mode = if flags.write {
            Mode::Exclusive
        } else {
            Mode::Shared
        };
        let _tokens = self.tokens(&[(ino.object(), mode)]).await?;
        let inode = self.load_stored(Source::disk(self.disk()), ino).await?;
        // The opener would read zeros. The restore of an older version leaves the flag on a file
        // with a name.
        if inode.flags() & PARTLY_FREED != 0 && inode.is_orphan() {
            return Err(FsError::Stale);
        }

        let forbidding = if flags.append {
            IMMUTABLE
        } else {
            IMMUTABLE | APPEND_ONLY
        };
        if flags.write && inode.flags() & forbidding != 0 {
            return Err(FsError::NotPermitted);
        }

        if inode.is_orphan() {
            self.count_open(ino);
        } else {
            self.count_named_open(ino);
        }
        if inode.flags() & RESIDUE != 0 {
            self.found_tail(ino);
        }
        Ok(Opened {
            attributes: inode.attributes(),
            openers: self.disk.openers(ino.object()),
        })
    }

    /// Counts one more open of an inode. The caller must hold the inode's token.
    pub(crate) fn count_open(&self, ino: Ino) {
        let mut opens = self.opens.lock();
        if opens.add(ino) {
            // The token orders this against the removal of the last name. Either that came first
            // and the inode is gone, or it will see this open.
            self.disk.set_open(ino.object(), true);
        }
    }

    /// Like `count_open`, for an inode that has a name, and that the caller changes no further. Its
    /// last close then loads it only after a change.
    pub(super) fn count_named_open(&self, ino: Ino) {
        let mut opens = self.opens.lock();
        if opens.add(ino) {
            self.disk.open_watched(ino.object());
        }
    }

    /// Opens a file that was created without a name.
    pub(super) fn open_nameless(&self, ino: Ino) {
        self.count_open(ino);
        self.opens.lock().nameless.insert(ino.0);
    }

    /// Whether an inode has no name because it never had one.
    pub(super) fn is_nameless(&self, ino: Ino) -> bool {
        self.opens.lock().nameless.contains(&ino.0)
    }

    /// Notes that an inode has received its first name.
    pub(super) fn forget_nameless(&self, ino: Ino) {
        self.opens.lock().nameless.remove(&ino.0);
    }

    /// Counts a close. Returns whether it was the last one of an inode that may have no name.
    pub(super) fn count_close(&self, ino: Ino) -> bool {
        let mut opens = self.opens.lock();
        if !opens.remove(ino) {
            return false;
        }
        let has_kept_its_name = self.disk.close_watched(ino.object());
        !has_kept_its_name
    }

    /// Closes an inode once. The last close on any node frees an inode without a name.
    ///
    /// # Errors
    /// Those of the disk. The inode is closed even then.
    pub fn close(&self, ino: Ino) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if !self.count_close(ino) {
                return Ok(());
            }

            if present(self.look_at(ino, |inode| inode.is_orphan()).await)? == Some(true) {
                Box::pin(self.free_later(vec![ino])).await;
            }
            Ok(())
        })
    }

    /// Makes a file durable: its data and attributes, and the entries of its names (rule 13 in
    /// `ops/mod.rs`). With `data_only`, it skips an inode that has only new times.
    ///
    /// # Errors
    /// `Disk(Lost)`, once, if any of it was lost; those of the disk.
    pub fn fsync(&self, ino: Ino, data_only: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let began = self.disk.epoch();
            // Data that other nodes have written becomes durable when they give up the token.
            drop(self.tokens(&[(ino.object(), Mode::Shared)]).await?);

            // The file and its names flush side by side. They are two flushes, because a loss in an
            // entry block may concern only the names of other files.
            let names = self.name_blocks(ino);
            let blocks: Vec<FlushTarget> = names.iter().copied().map(FlushTarget::Block).collect();
            let file = if data_only {
                [FlushTarget::Essentials(ino.object())]
            } else {
                [FlushTarget::Object(ino.object())]
            };
            let (file_flushed, names_flushed) =
                tokio::join!(self.disk.flush(&file), self.disk.flush(&blocks));
            let mut result = match file_flushed {
                Ok(()) => {
                    let names_flushed = names_flushed.map_err(Into::into);
                    self.confirm_names(ino, &blocks, names_flushed).await
                }
                Err(error) => Err(error.into()),
            };

            // A revert also takes changes that were durable already, and no flush misses those.
            if result.is_ok() && self.disk.last_revert().abandons(began) {
                result = Err(DiskError::Lost.into());
            }

            // A loss is reported once, so the report ends the doubt too.
            let mut remembered = self.names_now();
            if matches!(result, Ok(()) | Err(FsError::Disk(DiskError::Lost))) {
                remembered.doubtful.remove(&ino.0);
            }

            if result.is_ok() {
                remembered.forget(&[(ino.0, names)]);
            }
            result
        })
    }

    /// Fails with `Lost` if a loss has taken one of the inode's names. `flushed` is the result of a
    /// flush of its entry blocks.
    async fn confirm_names(
        &self,
        ino: Ino,
        blocks: &[FlushTarget],
        mut flushed: Result<()>,
    ) -> Result<()> {
        if flushed.is_ok() && self.names_now().doubtful.contains(&ino.0) {
            flushed = Err(DiskError::Lost.into());
        }
        for _ in 0..LOSSES_MAX {
            // The loss may concern only names of other inodes. An fsync of those inodes or of the
            // directory reports it.
            match flushed {
                Err(FsError::Disk(DiskError::Lost)) if self.has_its_names(ino).await? => {
                    flushed = self.disk.flush(blocks).await.map_err(Into::into);
                }
                _ => break,
            }
        }

        flushed
    }

    /// Whether an inode has a name that may not be durable yet.
    pub fn has_new_name(&self, ino: Ino) -> bool {
        self.names.lock().inodes.contains_key(&ino.0)
    }

    /// Makes an inode durable with its names. Leaves the report of any loss to the next `fsync`.
    pub fn secure_names(&self, ino: Ino) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let names = self.name_blocks(ino);
            let targets: Vec<_> = names
                .iter()
                .copied()
                .map(FlushTarget::Block)
                .chain([FlushTarget::Object(ino.object())])
                .collect();
            if self.disk.flush_quietly(&targets).await.is_ok() {
                self.names_now().forget(&[(ino.0, names)]);
            }
        })
    }

    /// Whether each of an inode's parent records has an entry. An entry in `lost+found` only
    /// replaces a lost one.
    async fn has_its_names(&self, ino: Ino) -> Result<bool> {
        let Some(records) = present(self.records(ino).await)? else {
            return Ok(false);
        };

        for record in records {
            if self.is_lost_and_found(Ino(record.dir)).await? {
                return Ok(false);
            }
            // If the record is gone by now, its entry was moved meanwhile.
            let there = ino == self.root() || self.has_entry(ino, record).await?.is_ok();
            if !there && self.records(ino).await?.contains(&record) {
                return Ok(false);
            }
        }

        Ok(true)
    }

    pub(crate) async fn records(&self, ino: Ino) -> Result<Vec<Parent>> {
        self.again(|| self.try_records(ino)).await
    }

    async fn try_records(&self, ino: Ino) -> Result<Vec<Parent>> {
        let _tokens = self.tokens(&[(ino.object(), Mode::Shared)]).await?;
        let source = Source::disk(self.disk());
        parents::all(source, &self.load(source, ino).await?).await
    }

    /// Makes a directory's entries durable, with everything that they come after. The caller's
    /// earlier renames and links in other directories go first, because the directory may get a
    /// record that says that they are done (rule 18 in `ops/mod.rs`).
    ///
    /// # Errors
    /// Those of `fsync`. `Disk(Lost)` also if these renames and links are lost during the call.
    pub fn fsync_directory(&self, ino: Ino) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.flush_successors_outside(ino).await?;
            self.fsync(ino, false).await
        })
    }

    /// Makes everything durable that this node has written. Does not report lost data, since the
    /// caller may not have written it. The writers get the error from their own `fsync` or `close`.
    ///
    /// # Errors
    /// Those of the disk, except `Lost`.
    pub fn sync(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.release_unheld().await;
            let before = self.names.lock().all();
            match self.disk.flush_quietly(&[FlushTarget::All]).await {
                Ok(()) => self.names_now().forget(&before),
                // The loss may concern names, so the next fsync of their inodes must look for them.
                Err(DiskError::Lost) => {}
                Err(error) => return Err(error.into()),
            }

            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::Locks;
    use crate::store::inode::MENDED;
    use crate::testing::fixture::{CutOff, fixture};
    use crate::{Caller, NewNode, Time};
    use sld::Disk;
    use std::sync::Arc;
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    async fn make_file(fs: &FileSystem, number: u32) -> Ino {
        let name = number.to_string();
        let caller = Caller::default();
        let made = fs.make(&caller, fs.root(), name.as_bytes(), NewNode::File, 0o644);
        made.await.unwrap().ino
    }

    #[tokio::test]
    async fn names_stay_bounded_after_a_loss() {
        let f = fixture(&[4096]).await;
        f.fs.names.lock().max = 10;
        let before = f.disk.image().remove(&f.fs.root().block()).unwrap();
        let first = make_file(&f.fs, 0).await;

        // The name is lost, and no fsync takes the disk's report.
        f.disk.overwrite(f.fs.root().block(), before.0, before.1);
        f.disk.lose(FlushTarget::Block(f.fs.root().block()));
        for number in 1..50 {
            make_file(&f.fs, number).await;
            assert!(f.fs.names.lock().inodes.len() <= 13);
        }

        assert_eq!(f.fs.name_blocks(first), []);
        assert_eq!(f.fs.fsync(first, false).await, Err(DiskError::Lost.into()));
        assert_eq!(f.fs.fsync(first, false).await, Ok(()));
    }

    #[tokio::test]
    async fn half_made_directories_take_no_names() {
        for has_crashed in [false, true] {
            let f = fixture(&[4096]).await;
            let root = f.fs.root();
            let file = make_file(&f.fs, 0).await;
            let whole = f.make_at("whole", NewNode::Directory).await;
            let (tag, bytes) = f.disk.image().remove(&root.block()).unwrap();
            let half = f.make_at("half", NewNode::Directory).await;

            f.disk.overwrite(root.block(), tag, bytes);
            if has_crashed {
                *f.fs.names.lock() = Names::default();
                *f.fs.named_directories.lock() = Default::default();
            } else {
                f.disk.lose(FlushTarget::Block(root.block()));
                assert_eq!(f.fs.fsync(half, false).await, Err(DiskError::Lost.into()));
            }

            let caller = Caller::default();
            let mkdir = |dir| f.fs.make(&caller, dir, b"a", NewNode::Directory, 0o755);
            assert_eq!(mkdir(half).await.err(), Some(FsError::Stale));
            let linked = f.fs.link(file, half, b"a").await;
            assert_eq!(linked.err(), Some(FsError::Stale));
            let flags = crate::ops::RenameFlags::Replace;
            let moved = f.fs.rename(&caller, root, b"0", half, b"a", flags).await;
            assert_eq!(moved, Err(FsError::Stale));

            mkdir(whole).await.unwrap();
            mkdir(root).await.unwrap();
            assert!(f.fs.report().await.is_sound());

            // The repair of the parent will restore the entry.
            let mut locks = Locks::new([(root.object(), Mode::Exclusive)]);
            let mut work = f.fs.begin(&mut locks).await.unwrap();
            let mut parent = work.load(root).await.unwrap().clone();
            parent.flags |= MENDED;
            parent.write(&mut work.tx, &[]);
            drop(work.commit().await.unwrap());
            mkdir(half).await.unwrap();
        }
    }

    #[tokio::test]
    async fn doubts_stay_bounded_over_many_losses() {
        let f = fixture(&[4096]).await;
        f.fs.names.lock().max = 10;
        for number in 0..100 {
            f.disk.lose(FlushTarget::Block(f.fs.root().block()));
            make_file(&f.fs, number).await;
            assert!(f.fs.names.lock().doubtful.len() <= 30);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn names_stay_bounded_after_cancelled_calls() {
        let f = fixture(&[4096]).await;
        let disk = CutOff::new(f.disk.clone());
        let fs = f.fs.on(disk.clone());
        fs.names.lock().max = 10;

        disk.is_stalled.store(true, Ordering::Relaxed);
        for number in 0..50 {
            let _ = tokio::time::timeout(Duration::from_secs(1), make_file(&fs, number)).await;
            assert!(fs.names.lock().inodes.len() <= 13);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_flush_of_names_stops_no_other() {
        let f = fixture(&[4096]).await;
        let disk = CutOff::new(f.disk.clone());
        let fs = f.fs.on(disk.clone());
        fs.names.lock().max = 10;
        for number in 0..11 {
            make_file(&fs, number).await;
        }

        disk.is_stalled.store(true, Ordering::Relaxed);
        tokio::select! {
            biased;
            _ = make_file(&fs, 11) => panic!("the first call must wait for its flush"),
            _ = make_file(&fs, 12) => {}
            () = tokio::time::sleep(Duration::from_secs(1)) => panic!("the second call waits too"),
        }
    }

    #[tokio::test]
    async fn names_are_durable_before_they_are_forgotten() {
        let f = fixture(&[4096]).await;
        let disk = CutOff::new(f.disk.clone());
        let fs = FileSystem::mount(
            Arc::new(disk.clone()),
            Arc::new(|| Time {
                seconds: 7000,
                nanos: 0,
            }),
        )
        .await
        .unwrap();
        fs.names.lock().max = 10;

        let mut made = Vec::new();
        for number in 0..100 {
            let name = format!("{number:0>100}");
            let file = fs
                .make(
                    &Caller::default(),
                    fs.root(),
                    name.as_bytes(),
                    NewNode::File,
                    0o644,
                )
                .await
                .unwrap()
                .ino;

            made.push((file, fs.name_blocks(file), disk.flushed.lock().len()));
            assert!(
                fs.names.lock().inodes.len() <= 13,
                "the list of entry blocks is bounded"
            );
        }

        let flushed = disk.flushed.lock();
        for (file, blocks, before) in made {
            let is_durable = flushed[before..].contains(&FlushTarget::Block(blocks[0]));
            assert!(
                is_durable || fs.name_blocks(file) == blocks,
                "{file}: an fsync would not write its name"
            );
        }
    }

    #[tokio::test]
    async fn freed_and_durable_inodes_leave_nothing() {
        let f = fixture(&[64]).await;
        let kept = f.file(b"kept").await;
        f.make_at("gone", NewNode::File).await;
        f.unlink(b"gone").await;
        f.fs.free_removed().await;
        assert!(f.fs.names.lock().inodes.keys().eq([&kept.0]));

        f.fs.sync().await.unwrap();
        assert!(f.fs.names.lock().inodes.is_empty());
    }

    #[tokio::test]
    async fn a_reused_number_inherits_no_names() {
        let f = fixture(&[64]).await;
        let dir = f.make_at("dir", NewNode::Directory).await;
        let mut former = BTreeSet::new();
        for _ in 0..64 {
            former.insert(f.file(b"old").await);
            f.unlink(b"old").await;
            f.fs.free_removed().await;
            f.disk.flush(&[FlushTarget::All]).await.unwrap();
        }
        let new = f.make_at("dir/new", NewNode::File).await;
        assert!(former.contains(&new));
        assert_eq!(f.fs.name_blocks(new), [dir.block()]);
    }
}
