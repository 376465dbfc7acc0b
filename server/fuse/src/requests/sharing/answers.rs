//! Tells other mounts how this one's programs use a file, and fetches their stores from the kernel.

use crate::caller::{self, Thread};
use crate::handles::library::Library;
use crate::handles::users::Access;
use crate::helper::Inode;
use crate::requests::context::Context;
use fs::Ino;
use sld::{FileUse, NodeSet, Question, Storer};
use std::io;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

/// The time that a program gets between its open and its first store. No request announces either
/// its mapping or that store.
const FIRST_STORE: Duration = Duration::from_millis(50);
/// How often the mount looks whether such a program has closed the file.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A mapping counts as present if `/proc` takes longer than this.
const SEARCH_WAIT_MAX: Duration = Duration::from_secs(1);

impl Context {
    /// Answers the question of another mount.
    pub(crate) async fn tell_use(&self, ino: Ino, question: Question, asker: NodeSet) -> FileUse {
        let node = ino.0;
        let users = &self.handles.users;
        let opens_to_store = users.is_opening(node, Access::ReadsAndWrites);
        let mut found = FileUse {
            runs: users.is_opening(node, Access::Runs) || users.is_running(node),
            writes: self.is_written(node),
            can_store: opens_to_store || self.mappings.may_be_mapped(node),
            ..FileUse::default()
        };
        if found.writes && question == Question::Use {
            self.followed.add(node, asker);
        }
        if !found.can_store || self.takes_turns_at(ino).await {
            found.can_store = false;
            return found;
        }

        found.opened_in = self.mappings.opened_in(node);
        if matches!(question, Question::Use | Question::Stores) && self.has_stores(node) {
            self.forget_unmapped_stores(ino).await;
        }
        match question {
            Question::Use | Question::Yield => {}
            Question::Pages => self.drop_old_pages(ino).await,
            Question::Size { is_blocking } => self.adopt_size(ino, is_blocking).await,
            Question::Fetch => self.fetch_stores(node).await,
            Question::Stores if self.has_stores(node) => {}
            Question::Stores => {
                self.await_first_stores(node).await;
                self.fetch_stores(node).await;
            }
        }
        found.storer = self.has_stores(node).then(|| self.storer(ino));
        found
    }

    /// Like `has_writer`, but also counts the opens that are under way.
    pub(super) fn is_written(&self, node: u64) -> bool {
        let is_opening = |access| self.handles.users.is_opening(node, access);
        is_opening(Access::ReadsAndWrites) || is_opening(Access::Writes) || self.has_writer(node)
    }

    pub(crate) fn has_writer(&self, node: u64) -> bool {
        self.cache.sizes(node, |_| ()).is_some()
    }

    /// After a loss, the mount refuses all further stores.
    pub(super) fn has_stores(&self, node: u64) -> bool {
        self.mappings.has_stores(node) && !self.loss_guard.has_spoiled(node)
    }

    /// The kernel reports no `munmap`, and another program may keep a descriptor for ever.
    pub(super) async fn forget_unmapped_stores(&self, ino: Ino) {
        // A search can wait for a process that waits for a mount, and must not pile threads up.
        static SEARCHES: Semaphore = Semaphore::const_new(4);
        let Some(device) = self.invalidator.device_number() else {
            return;
        };
        let Ok(permit) = SEARCHES.try_acquire() else {
            return;
        };

        let likely = self.loss_guard.living_mapper(ino);
        let file = self.identity.shown(ino).0;
        let search = self.runtime.spawn_blocking(move || {
            let _permit = permit;
            Thread::are_all_seen() && caller::is_mapped(device, file, likely).is_ok_and(|is| !is)
        });
        if let Ok(Ok(true)) = timeout(SEARCH_WAIT_MAX, search).await {
            self.mappings.set_stores(ino.0, false);
        }
    }

    fn storer(&self, ino: Ino) -> Storer {
        let process = self.loss_guard.living_mapper(ino);
        Storer {
            node: self.node,
            pid: process.map_or(0, |process| process.0),
            name: process.and_then(|process| process.program()),
        }
    }

    /// Whether a file is the shared memory of a database whose turn this mount has. No other node
    /// uses its contents meanwhile.
    pub(super) async fn takes_turns_at(&self, ino: Ino) -> bool {
        for library in Library::ALL {
            if self.handles.turns.is_held(ino.0, library)
                && library.owns(&self.fs, ino).await == Ok(true)
            {
                return true;
            }
        }
        false
    }

    /// Later openers do not count, or a busy mount would never answer.
    async fn await_first_stores(&self, node: u64) {
        let asked = Instant::now();
        let is_recent = |opened: Instant| opened.elapsed() < FIRST_STORE;
        while self.mappings.last_open(node, asked).is_some_and(is_recent) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Call this before a program gives up a write lock. The next holder relies on its stores.
    pub(crate) async fn share_stores(&self, ino: Ino) {
        if !self.may_have_dirty_pages(ino.0) {
            return;
        }
        // A later opener asks for the stores.
        let is_alone =
            !self.siblings.has_others() && self.fs.disk().is_open_only_here(ino.object());
        if self.can_ask() && !is_alone && !Box::pin(self.takes_turns_at(ino)).await {
            Box::pin(self.fetch_stores(ino.0)).await;
        }
    }

    /// Returns when the file has all that programs have stored into its mappings, or the mount has
    /// reported their loss.
    pub(crate) async fn fetch_stores(&self, node: u64) {
        if !self.may_have_dirty_pages(node) {
            return;
        }

        let synced = tokio::select! {
            biased;
            synced = self.sync_through_mount(node) => synced,
            () = Box::pin(self.until_sync_is_needless(node)) => Ok(()),
        };
        if let Err(error) = synced {
            tracing::debug!(node, %error, "a purge must fetch the stores into a mapping");
            self.invalidator.launder(vec![node]).await;
        }
    }

    /// Makes the kernel write back a file's pages. It takes the inode's lock for that.
    pub(super) async fn sync_through_mount(&self, node: u64) -> io::Result<()> {
        let Some(generation) = self.cache.generation(node) else {
            return Ok(());
        };

        let _pass = self.quiescer.enter_unlisted().await;
        let device = self.invalidator.device_number();
        let file = Inode { node, generation };
        self.helper.write_back(device, file).await
    }
}
