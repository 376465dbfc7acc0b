//! Makes `flock` on a directory exclude the other nodes.
//!
//! FUSE passes no such lock on, so each kernel decides alone. The daemon sees only the open. So a
//! mount gets a *right* from the lock service before it replies: the strongest lock that its
//! programs may take. `pulsar-helper` then holds a *proxy* in the kernel, a lock that keeps them
//! from taking more:
//!
//! | right | proxy |
//! |---|---|
//! | exclusive | none |
//! | shared | shared |
//! | none | exclusive |
//!
//! A mount that wants more asks the holder to yield. That one tries to take the proxy, whose
//! success proves that no program has a lock. Neither a wait nor an unlock sends a request. So a
//! mount keeps asking while it has the directory open without the whole right: often while a
//! program waits or has just opened it, and otherwise rarely.
//!
//! Invariants:
//! - A proxy grows before its right shrinks, and shrinks after the mount state has the new right.
//! - A mount asks nobody while it holds a directory's `proxy`, because the answer needs that too.
//! - No request for a right is dropped, because the lock service would release the right.
//! - A lost right blocks programs only if one of them has a lock.
//!
//! Excludes: opens with the flags of `opendir(3)`, so that a listing pays nothing.

mod losses;
mod table;

pub(crate) use table::Directories;

use crate::caller::{Flocks, Thread};
use crate::handles;
use crate::helper::{self, Inode};
use crate::mount_state::Fact;
use crate::mount_state::handle_bits::LOCKABLE_ROOT;
use crate::requests::context::Context;
use fs::{FsError, Ino};
use fuser::{FileHandle, LockOwner, OpenFlags};
use nix::libc;
use sld::locks::{LockAnswer, LockKind, LockRange, LockSpace, LockTarget, Wait};
use sld::{Claim, FileUse, Locks, NodeSet, Question};
use std::future::{pending, poll_fn};
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use table::{Directory, Proxy};
use tokio::time::{Instant, sleep, timeout};

/// How many holders in a row a mount asks. Each may pass the right to a third one.
const QUESTIONS_MAX: usize = 8;
/// How often a mount that is to yield looks whether its newest openers have had their time.
const POLL: Duration = Duration::from_millis(1);
/// A mount that has a shared right leaves the others this time to get theirs.
const SHARING_TIME: Duration = Duration::from_millis(250);
/// After each new epoch, a holder that may have gone gets this time to return.
const RETURN_TIME: Duration = Duration::from_secs(60);
/// An open that can get neither the right nor a proxy fails after this time.
const RIGHT_WAIT_MAX: Duration = Duration::from_secs(5);

/// Whether a program may lock the directory that it opens with these flags.
fn may_lock(flags: OpenFlags) -> bool {
    const OF_OPENDIR: i32 = libc::O_NONBLOCK | libc::O_DIRECTORY;
    flags.0 & OF_OPENDIR != OF_OPENDIR
}

fn proxy_for(right: Option<LockKind>) -> Option<LockKind> {
    match right {
        Some(LockKind::Write) => None,
        Some(LockKind::Read) => Some(LockKind::Read),
        None => Some(LockKind::Write),
    }
}

/// One mount's work on one directory. It can outlast the request that has begun it.
#[derive(Clone)]
struct Right {
    cx: Arc<Context>,
    locks: Arc<Locks>,
    directory: Arc<Directory>,
}

/// The result of an attempt to get a right without a wait.
enum Taken {
    Enough,
    TooLittle,
    /// The programs could take more than the right.
    WithoutProxy(io::Error),
}

/// An open without a reply. Its drop withdraws it.
struct Opening<'a>(&'a Context, Ino, Option<FileHandle>);

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        if let Some(handle) = self.2 {
            self.0.abandon_directory(self.1, handle);
        }
    }
}

impl Context {
    /// Whether the open of a directory needs [`Context::open_lockable`].
    pub(crate) fn guards_directory(&self, flags: OpenFlags) -> bool {
        may_lock(flags) && self.locks.is_some() && self.can_ask()
    }

    fn right_to(&self, directory: Arc<Directory>) -> Option<Right> {
        Some(Right {
            cx: self.for_request(),
            locks: self.locks.clone()?,
            directory,
        })
    }

    /// Makes the handle of a directory that the file system has just opened. It closes the
    /// directory if it fails, or if its caller is killed.
    pub(crate) async fn open_lockable(
        &self,
        thread: Thread,
        ino: Ino,
        bits: u64,
    ) -> Result<FileHandle, FsError> {
        let unclaimed = self.unclaimed(ino);
        let actor = self.loss_guard.actor(thread).await;
        let is_root = ino == self.fs.root();
        let bits = if is_root { bits | LOCKABLE_ROOT } else { bits };
        let handle = self.handles.number_directory(bits);
        let directory = self.directories.begin_open(ino, handle, actor.process);
        let mut opening = Opening(self, ino, Some(handle));

        if let Some(right) = self.right_to(directory) {
            let mut admitting = Box::pin(right.admit(handle));
            match poll_fn(|waker| Poll::Ready(admitting.as_mut().poll(waker))).await {
                Poll::Ready(admitted) => admitted?,
                // A kill does not end this task.
                Poll::Pending => {
                    let admitted = self.runtime.spawn(admitting).await;
                    admitted.map_err(|_| FsError::Interrupted)??
                }
            }
        }

        opening.2 = None;
        unclaimed.claim();
        self.handles.add(handle, ino.0);
        self.loss_guard.opened(ino, handle, &actor);
        Ok(handle)
    }

    /// A program lists or syncs a directory, so it is not about to lock it.
    pub(crate) fn note_directory_use(&self, ino: Ino, handle: FileHandle) {
        if handles::is_lockable_directory(handle)
            && let Some(directory) = self.directories.get(ino)
        {
            directory.used(handle);
        }
    }

    /// Ends a handle of [`Context::open_lockable`]. Returns whether the caller must close the
    /// directory in the file system.
    pub(crate) async fn close_lockable(&self, ino: Ino, handle: FileHandle) -> bool {
        self.loss_guard.released(ino.0, handle);
        if let Some(closing) = self.close_directory(ino, handle) {
            closing.await;
        }
        self.handles.claim(handle)
    }

    /// Returns the work that is left after the last handle.
    fn close_directory(
        &self,
        ino: Ino,
        handle: FileHandle,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let directory = self.directories.get(ino)?;
        let was_last = directory.close(handle);
        let right = self.right_to(directory).filter(|_| was_last)?;
        Some(async move { right.review().await })
    }

    /// Ends a handle for which no RELEASEDIR will come.
    pub(crate) fn abandon_directory(&self, ino: Ino, handle: FileHandle) {
        if let Some(closing) = self.close_directory(ino, handle) {
            self.runtime.spawn(closing);
        }
    }

    /// Answers [`Question::Yield`].
    pub(crate) async fn yield_directory(&self, ino: Ino) -> FileUse {
        let directory = self.directories.get(ino);
        let keeps_lock = match directory.and_then(|directory| self.right_to(directory)) {
            // A separate mount stops waiting for this as soon as it has the right.
            Some(right) => self.runtime.spawn(right.give_way()).await.unwrap_or(true),
            None => false,
        };
        FileUse {
            keeps_lock,
            ..FileUse::default()
        }
    }

    fn lockers(&self, flocks: &Flocks, ino: Ino) -> Option<Vec<Thread>> {
        let device = self.invalidator.device_number()?;
        Some(helper::lockers(flocks, device, self.identity.shown(ino).0))
    }
}

// The requests to the lock service and to the process.
impl Right {
    fn target(&self) -> LockTarget {
        LockTarget {
            object: self.directory.ino.object(),
            space: LockSpace::Flock,
        }
    }

    fn owner(&self) -> u64 {
        self.cx.directories.owner
    }

    fn held(&self) -> Option<LockKind> {
        self.locks.holds(self.target(), self.owner())
    }

    async fn request(
        &self,
        kind: LockKind,
        wait: Wait,
        cancelled: impl Future<Output = ()> + Send,
    ) -> Result<LockAnswer, FsError> {
        let before = self.held();
        let asking = self.locks.lock(
            self.target(),
            self.owner(),
            LockRange::OF_DIRECTORY,
            kind,
            self.directory.last_opener(),
            wait,
            Box::pin(cancelled),
        );
        let answer = asking.await?;
        if self.held() > before {
            self.directory.gained();
        }
        Ok(answer)
    }

    async fn try_to_get(&self, kind: LockKind) -> Result<bool, FsError> {
        if self.held() >= Some(kind) {
            return Ok(true);
        }
        Ok(self.request(kind, Wait::No, pending()).await? == LockAnswer::Done)
    }

    async fn lower(&self, right: Option<LockKind>) {
        // These fail only while the daemon stops, which ends the right too.
        if let Some(kind) = right {
            let _ = self.request(kind, Wait::No, pending()).await;
        } else {
            let unlocking = self
                .locks
                .unlock(self.target(), self.owner(), LockRange::ALL);
            let _ = unlocking.await;
        }
        self.note();
    }

    fn note(&self) {
        let ino = self.directory.ino;
        let since = |noted: &[Claim]| self.locks.claims_since(ino.object(), self.owner(), noted);
        let owner = LockOwner(self.owner());
        self.cx.handles.note_locks(ino.0, owner, since);
        self.cx.mount_state.note_epoch(self.locks.epoch());
    }

    async fn set_proxy(&self, proxy: &mut Proxy, kind: Option<LockKind>) -> io::Result<()> {
        let cx = &self.cx;
        let ino = self.directory.ino;
        if kind.is_none() && *proxy == Proxy::None {
            return Ok(());
        }

        let node = cx.identity.node(ino);
        let generation = cx.cache.generation(node).filter(|_| ino != cx.fs.root());
        let inode = Inode {
            node,
            generation: generation.unwrap_or(0),
        };
        cx.mount_state.note(Fact::Proxy { ino });
        let device = cx.invalidator.device_number();
        cx.helper.set_proxy(device, inode, kind).await?;

        *proxy = Proxy::Held;
        if kind.is_none() {
            *proxy = Proxy::None;
            cx.mount_state.erase(Fact::Proxy { ino });
        }
        Ok(())
    }

    /// Adapts the proxy to the right, or ends both after the last close.
    async fn settle(&self, proxy: &mut Proxy) -> io::Result<()> {
        if self.directory.is_closed() {
            self.lower(None).await;
            // If the process is out of reach, its proxies have ended with it.
            let _ = self.set_proxy(proxy, None).await;
            let ino = self.directory.ino;
            self.cx.mount_state.erase(Fact::Proxy { ino });
            *proxy = self.cx.directories.forget_if_closed(&self.directory);
            return Ok(());
        }

        self.note();
        if self.held() != Some(LockKind::Write) && self.directory.begin_contest() {
            self.spawn_contest();
        }
        self.hold_proxy(proxy, proxy_for(self.held())).await
    }

    /// Like `set_proxy`, for a proxy that the right demands. After a failure it blocks the programs
    /// that have a lock, and the contest tries again. So a caller need not act on the error.
    async fn hold_proxy(&self, proxy: &mut Proxy, kind: Option<LockKind>) -> io::Result<()> {
        let result = self.set_proxy(proxy, kind).await;
        if let Err(error) = &result
            && kind.is_some()
        {
            // The lock of a lister can be there first. It has never had a right.
            let is_locked = error.kind() == io::ErrorKind::WouldBlock;
            if *proxy != Proxy::Refused && self.directory.has_admitted() {
                self.cx.block_lockers(&self.directory, is_locked);
            }
            if is_locked {
                *proxy = Proxy::Refused;
            }
        }
        result
    }
}

// The steps. Each takes a pass before the proxy, because a restart must not fall between the two.
impl Right {
    async fn review(&self) {
        let _pass = self.cx.quiescer.enter_unlisted().await;
        if let Some(mut proxy) = self.directory.proxy().await {
            let _ = self.settle(&mut proxy).await;
        }
    }

    /// Gets as much as the other nodes can spare, and lets a handle use it.
    async fn admit(self, handle: FileHandle) -> Result<(), FsError> {
        let began = Instant::now();
        let mut accepts_less = false;
        loop {
            match self.take_free_right(Some(handle), accepts_less).await? {
                Taken::Enough => return Ok(()),
                Taken::TooLittle => {
                    self.queue(self.ask_holders()).await?;
                    accepts_less = true;
                }
                Taken::WithoutProxy(_) if began.elapsed() < RIGHT_WAIT_MAX => {
                    self.queue(sleep(self.directory.pause())).await?;
                }
                Taken::WithoutProxy(error) => {
                    tracing::warn!(
                        %error,
                        "cannot open a directory that another node may have locked; in a container, \
                         give pulsard CAP_DAC_READ_SEARCH"
                    );
                    return Err(FsError::Busy);
                }
            }
        }
    }

    /// Takes what no other mount holds. With `accepts_less`, that need not be the whole right.
    async fn take_free_right(
        &self,
        opener: Option<FileHandle>,
        accepts_less: bool,
    ) -> Result<Taken, FsError> {
        let _pass = self.cx.quiescer.enter_unlisted().await;
        let Some(mut proxy) = self.directory.proxy().await else {
            return Ok(Taken::Enough);
        };
        if !self.directory.is_closed() && !self.try_to_get(LockKind::Write).await? {
            if !accepts_less {
                return Ok(Taken::TooLittle);
            }
            self.try_to_get(LockKind::Read).await?;
        }

        match self.settle(&mut proxy).await {
            // The lock that is in the way keeps the opener out as well, and the contest tries
            // again.
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                return Ok(Taken::WithoutProxy(error));
            }
            _ => {}
        }
        if let Some(handle) = opener {
            self.directory.admit(handle);
        }
        Ok(Taken::Enough)
    }

    /// Waits for the whole right in the master's queue, during some work. A holder that yields
    /// would otherwise take the right again at once.
    async fn queue(&self, work: impl Future<Output = ()> + Send) -> Result<(), FsError> {
        let cancelled = async {
            tokio::select! {
                biased;
                () = self.directory.until_closed() => {}
                () = work => {}
            }
        };
        self.request(LockKind::Write, Wait::Forever, cancelled)
            .await?;
        Ok(())
    }

    /// Asks the holders to yield, until one has to keep its right.
    async fn ask_holders(&self) {
        let ino = self.directory.ino;
        for _ in 0..QUESTIONS_MAX {
            let all = LockRange::ALL;
            let query = self
                .locks
                .query(self.target(), self.owner(), all, LockKind::Write);
            let Ok(LockAnswer::Conflict(held)) = query.await else {
                return;
            };

            let holder = NodeSet::of(held.owner.node);
            let answer = self.cx.ask(ino, Question::Yield, holder).await;
            if answer.is_ok_and(|answer| answer.keeps_lock) {
                return;
            }
        }
    }

    fn spawn_contest(&self) {
        let right = self.clone();
        let contest: cluster::BoxFuture<'static, ()> = Box::pin(async move {
            if right.held().is_some() {
                let _ = timeout(SHARING_TIME, right.directory.until_closed()).await;
            }
            if right.contend().await.is_err() {
                // The daemon stops, so no next contest may begin.
                right.directory.until_closed().await;
            }
            right.directory.end_contest();
            right.review().await;
        });
        self.cx.runtime.spawn(contest);
    }

    /// Returns when the mount has the whole right, or has closed the directory.
    async fn contend(&self) -> Result<(), FsError> {
        let directory = &self.directory;
        let mut asked_at = Instant::now();
        let mut epoch = self.cx.fs.disk().newest_epoch();
        let mut rests_until = asked_at;
        while self.held() != Some(LockKind::Write) && !directory.is_closed() {
            if self.cx.refusal().is_some() {
                // No next contest may begin, and the mount is about to end.
                directory.until_closed().await;
                break;
            }

            if directory.is_young() || self.has_waiter().await {
                let asking = async {
                    self.rest().await;
                    self.ask_holders().await;
                };
                self.queue(asking).await?;
                self.take_free_right(None, true).await?;
                continue;
            }

            self.rest().await;
            // The proxy may have ended with its process, or have failed in a shortage.
            self.review().await;

            // An absent holder would lose its lock and its unwritten changes, for nobody's sake.
            let newest = self.cx.fs.disk().newest_epoch();
            if std::mem::replace(&mut epoch, newest) != newest {
                rests_until = Instant::now() + RETURN_TIME;
            }
            if Instant::now() < rests_until {
                continue;
            }
            // Nothing shows the attempts of `LOCK_NB`, so the right must come by now and then.
            let is_due = asked_at.elapsed() >= directory.idle_turn();
            if is_due {
                self.queue(self.ask_holders()).await?;
                asked_at = Instant::now();
            }
            self.take_free_right(None, is_due).await?;
        }
        Ok(())
    }

    /// Pauses between two steps of a contest. A lost proxy must be replaced at once.
    async fn rest(&self) {
        tokio::select! {
            biased;
            () = self.directory.until_closed() => {}
            () = self.cx.helper.until_ended() => {}
            () = sleep(self.directory.pause()) => {}
        }
    }

    /// Whether the kernel shows a program that waits for the directory's lock.
    async fn has_waiter(&self) -> bool {
        let Some(device) = self.cx.invalidator.device_number() else {
            return false;
        };
        let mut awaited = self.cx.directories.awaited.lock().await;
        if awaited.is_outdated() {
            let read = self.cx.runtime.spawn_blocking(Flocks::read_visible).await;
            let flocks = read.ok().and_then(Result::ok);
            awaited.renew(
                flocks
                    .map(|flocks| flocks.awaited(device))
                    .unwrap_or_default(),
            );
        }
        awaited.has(self.cx.identity.shown(self.directory.ino).0)
    }

    /// Gives up as much as the programs' locks allow. Returns whether the mount keeps a right.
    async fn give_way(self) -> bool {
        let _pass = self.cx.quiescer.enter_unlisted().await;
        let Some(mut proxy) = self.directory.proxy().await else {
            return false;
        };
        let Some(held) = self.held() else {
            return false;
        };
        while self.directory.expects_lock() {
            sleep(POLL).await;
        }

        if !self.directory.has_admitted() {
            // No program can lock yet, and `take_free_right` sees to the proxy before one can.
            self.lower(None).await;
            return false;
        }
        if held == LockKind::Read && self.shows_lockers().await {
            return true;
        }

        for right in [None, Some(LockKind::Read)] {
            if self.set_proxy(&mut proxy, proxy_for(right)).await.is_ok() {
                self.lower(right).await;
                break;
            }
        }
        let _ = self.settle(&mut proxy).await;
        self.held().is_some()
    }

    /// A shared proxy that fails to become exclusive is gone for a moment, in which a program could
    /// take too much. This look makes such attempts rare.
    async fn shows_lockers(&self) -> bool {
        let Ok(Ok(flocks)) = self.cx.runtime.spawn_blocking(Flocks::read).await else {
            return false;
        };
        let lockers = self.cx.lockers(&flocks, self.directory.ino);
        lockers.is_some_and(|lockers| !lockers.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_opendir_needs_no_right() {
        let may_lock = |flags| may_lock(OpenFlags(flags));
        assert!(may_lock(libc::O_RDONLY) && may_lock(libc::O_DIRECTORY));
        assert!(may_lock(libc::O_NONBLOCK));
        assert!(!may_lock(
            libc::O_NONBLOCK | libc::O_DIRECTORY | libc::O_NOFOLLOW
        ));
    }
}
