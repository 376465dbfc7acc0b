//! Keeps a removed file while the kernel that has removed it still holds it.
//!
//! A bind mount or an `O_PATH` descriptor holds a file without opening it. The kernel shows only
//! *after* a removal whether anything does: if not, it forgets the inode at once. Until it forgets
//! a removed file, that file is *kept*, and counts as open.
//!
//! Most removed files are small, and nothing holds them. Their unlink takes a cheaper way. It keeps
//! the file's token for a moment, and the file is *undecided*. A task then frees or keeps it, so
//! nobody sees a file that was about to go.
//!
//! Invariants:
//! - The file loses its parent record with its name. So no crash puts it into `lost+found` later.
//! - The task waits for no token, because it holds those of all undecided files.
//! - One commit frees only files of one directory. A node that returns from an absence keeps or
//!   drops the objects of a commit together, so a wider one would tie unrelated changes.
//! - Whoever needs or reports free space asks the kernel first. Its next request can overtake the
//!   news that it has forgotten a file.
//!
//! Excludes: the kernels of other nodes, and what the next daemon inherits (`fuse`).

use super::reclaim::owned_blocks;
use super::work::{Held, Resolved};
use super::{FileSystem, Opens, Work};
use crate::error::{FsError, Result};
use crate::store::call::{Kernel, MountId};
use crate::store::inode::{FileKind, Ino};
use crate::store::transaction::Duty;
use cluster::{BlockNo, watch};
use parking_lot::Mutex;
use sld::Want;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// The pause between two rounds of the task. A wake-up for each file would slow `rm -r` down.
const PAUSE: Duration = Duration::from_millis(5);
/// The time that a busy machine gets to forget an undecided file.
const GRACE: Duration = Duration::from_millis(100);
/// The longest wait for a round. The task can itself wait for a snapshot point.
const ROUND_MAX: Duration = Duration::from_secs(1);
/// Beyond this number of undecided files, an unlink keeps its file at once.
const UNDECIDED_MAX: usize = 1024;
/// The most files that one commit frees. With snapshots, its work grows with their square.
const BATCH_FILES_MAX: usize = 32;

/// A file that a kernel may hold.
#[derive(Clone)]
pub(super) struct Hold {
    ino: Ino,
    generation: u64,
    mount: MountId,
    kernel: Weak<dyn Kernel>,
}

impl Hold {
    fn new(kernel: &Arc<dyn Kernel>, ino: Ino, generation: u64) -> Hold {
        Hold {
            ino,
            generation,
            mount: kernel.mount(),
            kernel: Arc::downgrade(kernel),
        }
    }

    fn lasts(&self) -> bool {
        let kernel = self.kernel.upgrade();
        kernel.is_some_and(|kernel| kernel.holds(self.ino, self.generation))
    }

    fn note(&self, is_kept: bool) {
        if let Some(kernel) = self.kernel.upgrade() {
            kernel.note_kept(self.ino, self.generation, is_kept);
        }
    }
}

/// The state in which an unlink leaves an undecided file.
enum Remains {
    /// An inode without a name, which owns these further blocks.
    Orphan(Vec<BlockNo>),
    /// A removed inode, which a snapshot keeps whole. An orphan would cost that snapshot a copy.
    InSnapshot,
}

/// The work that an unlink must do after its commit.
pub(super) struct Unlinked {
    hold: Hold,
    dir: Ino,
    /// `None` if it must keep the file at once.
    remains: Option<Remains>,
}

struct Undecided {
    hold: Hold,
    /// The directory in which it had its name.
    dir: Ino,
    remains: Remains,
    token: Held,
    /// When the task stops waiting, and asks the kernel.
    due: Instant,
    is_forgotten: bool,
}

/// The orphans that one commit frees.
#[derive(Default)]
struct Batch {
    /// Each inode, with its further blocks.
    orphans: Vec<(Ino, Vec<BlockNo>)>,
    tokens: Vec<Held>,
}

#[derive(Default)]
struct Files {
    /// The newest is the last.
    undecided: Vec<Undecided>,
    /// The kernel's own cache of inodes bounds their number.
    kept: BTreeMap<Ino, Hold>,
    has_task: bool,
    rounds_begun: u64,
}

/// The removed files that a kernel of this node may still hold.
#[derive(Default)]
pub(super) struct KeptFiles {
    /// Lock this before the opens.
    files: Mutex<Files>,
    /// Ends the task's pause.
    hurry: Notify,
    rounds_ended: watch::Sender<u64>,
    released: AtomicU64,
}

impl Work<'_> {
    /// Call this before a name goes. If the caller's kernel may hold the file, the operation does
    /// not free it, and must call [`FileSystem::keep`] after its commit.
    pub(super) fn spare(&mut self, name: &Resolved) -> Option<Hold> {
        let kernel = self.fs.call()?.kernel()?;
        let inode = self.inodes.get(&name.winner()?.ino)?;
        let is_last_name = inode.kind() == FileKind::File && inode.links == 1;
        if !is_last_name || !kernel.will_forget(inode.ino, name.dir, &name.name) {
            return None;
        }

        self.spared = Some(inode.ino);
        Some(Hold::new(kernel, inode.ino, inode.generation))
    }

    /// Like `spare`, for an unlink. It must call [`FileSystem::end_unlink`] after its commit.
    pub(super) async fn spare_unlinked(&mut self, name: &Resolved) -> Result<Option<Unlinked>> {
        let Some(hold) = self.spare(name) else {
            return Ok(None);
        };

        let remains = match self.remains_of(hold.ino).await {
            // The removal reports the damage.
            Err(error) if error.is_damage() => {
                self.spared = None;
                return Ok(None);
            }
            remains => remains?,
        };
        if matches!(remains, Some(Remains::InSnapshot)) {
            self.spared = None;
        }
        let dir = name.dir;
        Ok(Some(Unlinked { hold, dir, remains }))
    }

    /// Returns `None` if a file cannot stay undecided.
    async fn remains_of(&self, ino: Ino) -> Result<Option<Remains>> {
        let fs = self.fs;
        let inode = self.inodes.get(&ino).ok_or(FsError::Stale)?;
        let is_closed = !fs.is_open(ino) && fs.disk.open_elsewhere(ino.object()) == Some(false);
        let has_space = fs.kept_files.files.lock().undecided.len() < UNDECIDED_MAX;
        // The removal of a record from an overflow block changes what the inode owns.
        if !is_closed || !has_space || !self.held.has_base_apart() || !inode.overflow.is_empty() {
            return Ok(None);
        }
        let Some(owned) = owned_blocks(self.tx.source(), inode).await? else {
            return Ok(None);
        };

        let snapshots = fs.disk.snapshots();
        let since_change = inode.age.since.next()..=snapshots.made;
        if snapshots
            .covering(inode.place(), since_change)
            .next()
            .is_some()
        {
            return Ok(Some(Remains::InSnapshot));
        }
        Ok(Some(Remains::Orphan(owned)))
    }
}

impl FileSystem {
    /// Keeps a file that the previous daemon has kept.
    pub fn keep_again(&self, kernel: &Arc<dyn Kernel>, ino: Ino, generation: u64) {
        self.keep(Hold::new(kernel, ino, generation));
    }

    /// Keeps a file until its kernel forgets it. The caller must hold its token, or have it open.
    pub(super) fn keep(&self, hold: Hold) {
        let mut files = self.kept_files.files.lock();
        match files.kept.remove(&hold.ino) {
            // A loss or a restore has undone the earlier removal.
            Some(earlier) => earlier.note(false),
            None => self.count_open(hold.ino),
        }
        hold.note(true);
        files.kept.insert(hold.ino, hold);
    }

    /// Takes over the tokens of an unlink that has committed.
    pub(super) fn end_unlink(&self, unlinked: Option<Unlinked>, tokens: Held) {
        let Some(Unlinked { hold, dir, remains }) = unlinked else {
            return;
        };
        let Some(remains) = remains else {
            return self.keep(hold);
        };

        let file = Undecided {
            hold,
            dir,
            remains,
            token: tokens.without_base(),
            due: Instant::now() + GRACE,
            is_forgotten: false,
        };
        let mut files = self.kept_files.files.lock();
        files.undecided.push(file);
        if !files.has_task {
            files.has_task = true;
            tokio::spawn(self.for_call(None).decide_in_rounds());
        }
    }

    /// The kernel of a mount has forgotten an inode. Returns at once.
    pub fn forgotten(&self, mount: MountId, ino: Ino) {
        let is_meant = |hold: &Hold| hold.ino == ino && hold.mount == mount;
        let mut files = self.kept_files.files.lock();
        let mut undecided = files.undecided.iter_mut();
        if let Some(file) = undecided.rfind(|file| is_meant(&file.hold)) {
            file.is_forgotten = true;
        }

        if let Some(hold) = files.kept.get(&ino)
            && is_meant(hold)
        {
            hold.note(false);
            files.kept.remove(&ino);
            if self.count_close(ino) {
                self.queue_orphan(ino);
            }
            self.kept_files.released.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// A number that grows when a kept or an undecided file gives up its space.
    pub(super) fn files_released(&self) -> u64 {
        self.kept_files.released.load(Ordering::SeqCst)
    }

    /// Releases the kept files that their kernels no longer hold. No news of that comes at an
    /// unmount, or while no daemon runs. Without `all`, this skips the files that are open anyway.
    pub fn review_kept(&self, all: bool) {
        let kept = Vec::from_iter(self.kept_files.files.lock().kept.values().cloned());
        for hold in kept {
            let matters = all || self.open_count(hold.ino) == 1;
            if matters && !hold.lasts() {
                self.forgotten(hold.mount, hold.ino);
            }
        }
    }

    /// Releases all files that nothing holds. Those that were kept then wait for `free_removed`.
    pub(super) async fn release_unheld(&self) {
        if let Some(round) = self.decide_in_next_round(|_| true) {
            self.kept_files.hurry.notify_one();
            let mut ended = self.kept_files.rounds_ended.subscribe();
            let _ = timeout(ROUND_MAX, ended.wait_for(|ended| *ended >= round)).await;
        }
        self.review_kept(false);
    }

    /// Call this before a wait for tokens, which may be those of undecided files.
    pub(super) fn claim_undecided(&self, wants: &[Want]) {
        self.decide_in_next_round(|ino| wants.iter().any(|(object, _)| *object == ino.object()));
    }

    /// Makes the task decide some files in its next round. Returns that round, if the task runs.
    fn decide_in_next_round(&self, is_urgent: impl Fn(Ino) -> bool) -> Option<u64> {
        let mut files = self.kept_files.files.lock();
        for file in &mut files.undecided {
            if is_urgent(file.hold.ino) {
                file.due = Instant::now();
            }
        }
        files.has_task.then_some(files.rounds_begun + 1)
    }

    /// The opens of programs. The next daemon would never close the kept files.
    pub(super) fn opens_without_kept(&self) -> Opens {
        let files = self.kept_files.files.lock();
        let mut opens = self.opens.lock().clone();
        for ino in files.kept.keys() {
            opens.remove(*ino);
        }
        opens
    }

    /// The task. It ends with the first round that finds no undecided file.
    async fn decide_in_rounds(mut self) {
        let mut has_work = true;
        while has_work {
            let _ = timeout(PAUSE, self.kept_files.hurry.notified()).await;
            let now = Instant::now();
            let is_ready = |file: &mut Undecided| file.is_forgotten || file.due <= now;
            let (round, ready) = {
                let mut files = self.kept_files.files.lock();
                has_work = !files.undecided.is_empty();
                files.has_task = has_work;
                files.rounds_begun += 1;
                let ready = Vec::from_iter(files.undecided.extract_if(.., is_ready));
                (files.rounds_begun, ready)
            };

            self.decide_all(ready).await;

            let rounds_ended = &self.kept_files.rounds_ended;
            rounds_ended.send_modify(|ended| *ended = round.max(*ended));
        }
    }

    /// Frees or keeps some files, and gives up their tokens.
    async fn decide_all(&mut self, mut files: Vec<Undecided>) {
        let origin = |file: &Undecided| (file.hold.mount.0, file.dir);
        files.sort_by_key(origin);
        let mut files = files.into_iter().peekable();
        while let Some(first) = files.peek() {
            let common = origin(first);
            // A commit for no mount would count as a revocation in that of the files.
            self.begin_call(Some(first.hold.mount));

            let mut batch = Batch::default();
            while batch.orphans.len() < BATCH_FILES_MAX
                && let Some(file) = files.next_if(|file| origin(file) == common)
            {
                let ino = file.hold.ino;
                if let Err(error) = self.decide(file, &mut batch).await {
                    self.leave_to_queue(ino, &error);
                }
            }
            self.free_batch(batch).await;
        }
    }

    /// Keeps a file and gives up its token, or adds both to a batch.
    async fn decide(&self, file: Undecided, batch: &mut Batch) -> Result<()> {
        let ino = file.hold.ino;
        let is_held = !file.is_forgotten && file.hold.lasts();
        match file.remains {
            Remains::Orphan(_) if is_held => self.keep(file.hold),
            Remains::Orphan(owned) => {
                batch.orphans.push((ino, owned));
                batch.tokens.push(file.token);
            }
            Remains::InSnapshot if is_held => {
                let mut work = self.work_under(file.token);
                work.tx.set_duty(Duty::Removal);
                work.revive_nameless(ino, file.hold.generation).await?;
                match work.commit().await {
                    Ok(_token) => self.keep(file.hold),
                    // A share of a quota may be missing, and this task must not wait for one.
                    Err(_) => drop(tokio::spawn(self.for_restore().revive_and_keep(file.hold))),
                }
            }
            Remains::InSnapshot => {}
        }
        Ok(())
    }

    async fn free_batch(&self, batch: Batch) {
        let inodes = Vec::from_iter(batch.orphans.iter().map(|(ino, _)| *ino));
        let mut work = self.work_under(Held::united(batch.tokens));
        work.tx.set_duty(Duty::Removal);
        for (ino, owned) in batch.orphans {
            let free = work.tx.free(ino.object(), ino.block(), &[]);
            work.tx.free_after(ino.object(), owned, free);
        }

        if let Err(error) = work.commit_expendable().await {
            for ino in inodes {
                self.leave_to_queue(ino, &error);
            }
            return;
        }
        let released = &self.kept_files.released;
        released.fetch_add(inodes.len() as u64, Ordering::SeqCst);
    }

    fn leave_to_queue(&self, ino: Ino, error: &FsError) {
        tracing::debug!(%ino, %error, "a removed file joins the queue of orphans");
        self.queue_orphan(ino);
    }

    async fn revive_and_keep(self, hold: Hold) -> Result<()> {
        let ino = hold.ino;
        self.open_even_removed(ino, hold.generation).await?;
        self.keep(hold);
        self.close(ino).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::data::{Allocate, At, Payload};
    use crate::testing::fixture::{Fixture, fixture};
    use crate::upkeep::gc::GcOptions;
    use crate::{Caller, NewNode};
    use cluster::BLOCK_SIZE;
    use cluster::config::Title;

    const MIRRORS: [u32; 1] = [1000];

    /// A kernel that sends no news.
    struct Silent {
        holds: bool,
    }

    impl Kernel for Silent {
        fn mount(&self) -> MountId {
            MountId(0)
        }

        fn will_forget(&self, _ino: Ino, _dir: Ino, _name: &[u8]) -> bool {
            true
        }

        fn holds(&self, _ino: Ino, _generation: u64) -> bool {
            self.holds
        }

        fn note_kept(&self, _ino: Ino, _generation: u64, _is_kept: bool) {}
    }

    /// Removes `old`. The mount lasts as long as the result.
    async fn unlink(f: &Fixture, kernel: Silent) -> FileSystem {
        let fs = f.fs.for_call(Some(kernel.mount()));
        fs.call().unwrap().set_kernel(Arc::new(kernel));
        let caller = Caller::default();
        fs.unlink(&caller, fs.root(), b"old").await.unwrap();
        fs
    }

    async fn reserve(f: &Fixture, name: &[u8], blocks: u64) {
        let file = f.file(name).await;
        let len = blocks * BLOCK_SIZE as u64;
        let reserving = f.fs.allocate(file, Allocate::Reserve, 0, len, false);
        reserving.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn held_files_stay_until_forgotten() {
        for has_snapshot in [false, true] {
            let f = fixture(&MIRRORS).await;
            let old = f.file(b"old").await;
            let data = Payload::new(0, &[7; 9000]);
            f.fs.write(old, At::Offset(0), data, false).await.unwrap();
            if has_snapshot {
                f.disk.take_snapshot(Title::default());
            }

            let _mount = unlink(&f, Silent { holds: true }).await;
            let begun = Instant::now();
            assert_eq!(f.fs.attributes(old).await.unwrap().nlink, 0);
            assert!(begun.elapsed() < GRACE);

            assert_eq!(f.fs.save_opens().await.objects().count(), 0);
            f.fs.forgotten(MountId(1), old);
            f.fs.free_removed().await;
            let read = f.fs.read(old, 0, 9000).await.unwrap();
            assert_eq!(read.contiguous()[..], [7; 9000]);

            f.fs.forgotten(MountId(0), old);
            f.fs.free_removed().await;
            assert_eq!(f.fs.attributes(old).await, Err(FsError::Stale));
            assert!(f.fs.report().await.is_sound());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn writes_that_overtake_the_news_find_space() {
        for blocks in [400, 700] {
            let f = fixture(&MIRRORS).await;
            reserve(&f, b"old", blocks).await;
            let _mount = unlink(&f, Silent { holds: false }).await;
            reserve(&f, b"new", 900).await;
        }
    }

    /// A report of the quotas and a trim rely on this.
    #[tokio::test(start_paused = true)]
    async fn freeing_includes_files_without_news() {
        for blocks in [10, 700] {
            let f = fixture(&MIRRORS).await;
            reserve(&f, b"old", blocks).await;
            let _mount = unlink(&f, Silent { holds: false }).await;
            f.fs.free_removed().await;
            assert_eq!(f.fs.files_released(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unheld_files_cost_no_further_space() {
        for has_snapshot in [false, true] {
            let [plain, mounted] = [fixture(&MIRRORS).await, fixture(&MIRRORS).await];
            for f in [&plain, &mounted] {
                reserve(f, b"old", 10).await;
                if has_snapshot {
                    f.disk.take_snapshot(Title::default());
                }
            }

            plain.unlink(b"old").await;
            let _mount = unlink(&mounted, Silent { holds: false }).await;
            assert_eq!(mounted.fs.stat_fs().await, plain.fs.stat_fs().await);
        }
    }

    /// A refused commit leaves its files to the queue of orphans.
    #[tokio::test(start_paused = true)]
    async fn files_of_a_directory_share_commits() {
        for is_refused in [false, true] {
            let f = fixture(&MIRRORS).await;
            let fs = f.fs.for_call(Some(MountId(0)));
            let kernel = Arc::new(Silent { holds: false });
            fs.call().unwrap().set_kernel(kernel);
            let caller = Caller::default();
            let inner = fs.make(&caller, fs.root(), b"dir", NewNode::Directory, 0o755);
            let dirs = [fs.root(), inner.await.unwrap().ino];

            let mut files = Vec::new();
            for number in 0..4 * BATCH_FILES_MAX {
                let dir = dirs[number % 2];
                let made = fs.make(&caller, dir, b"old", NewNode::File, 0o644);
                let file = made.await.unwrap().ino;
                let data = Payload::new(0, &[7; 9000]);
                fs.write(file, At::Offset(0), data, false).await.unwrap();
                fs.unlink(&caller, dir, b"old").await.unwrap();
                files.push(file);
            }

            f.disk.record();
            f.disk.refuse_commits(is_refused.into());
            f.fs.free_removed().await;
            let commits = f.disk.recorded().len();
            assert!(is_refused || commits == 4, "{commits}");
            for file in files {
                assert_eq!(f.fs.attributes(file).await, Err(FsError::Stale));
            }
            assert!(f.fs.report().await.is_sound());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_crash_brings_no_held_file_back() {
        let f = fixture(&MIRRORS).await;
        reserve(&f, b"old", 10).await;
        let _mount = unlink(&f, Silent { holds: true }).await;

        let fs = f.reopen(&MIRRORS, f.disk.image()).await.fs;
        let report = fs.collect(GcOptions::default(), &mut |_| true).await;
        let report = report.unwrap();
        assert_eq!((report.orphans, report.rescued), (1, 0));
    }
}
