//! The door that all work of a mount passes. It shuts before another process takes the mount over.
//!
//! Invariant: while the door is shut, no request is half done, and no thread of this process waits for the mount in the kernel.

use super::readers::Readers;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::Notify;

/// Only the daemon's own threads pass, because running requests wait for them.
const CLOSING: u64 = 1 << 62;
const SHUT: u64 = 1 << 63;
const POLL: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
pub(crate) struct Door {
    /// The two flags, and the number of passes.
    state: AtomicU64,
    opened: Notify,
    /// Whether a restart tries to shut the door, or has shut it. Work that can wait must not begin then.
    pub(crate) is_wanted_shut: AtomicBool,
    pub(crate) readers: Arc<Readers>,
}

/// Keeps the door from shutting.
pub(crate) struct Pass<'a>(&'a Door);

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        self.0.state.fetch_sub(1, SeqCst);
    }
}

/// Stands for a pass whose holder waits outside.
struct Outside<'a>(&'a Door);

impl Drop for Outside<'_> {
    fn drop(&mut self) {
        self.0.state.fetch_add(1, SeqCst);
    }
}

impl Door {
    fn try_enter(&self, is_ours: impl Fn() -> bool) -> Option<Pass<'_>> {
        let may_pass = |state| state & SHUT == 0 && (state & CLOSING == 0 || is_ours());
        self.state.fetch_update(SeqCst, SeqCst, |state| may_pass(state).then_some(state + 1)).ok().map(|_| Pass(self))
    }

    /// Lets a request in. `is_ours` says whether one of the daemon's threads has made it.
    pub(crate) async fn enter(&self, is_ours: impl Fn() -> bool) -> Pass<'_> {
        loop {
            let opened = self.opened.notified();
            match self.try_enter(&is_ours) {
                Some(pass) => return pass,
                None => opened.await,
            }
        }
    }

    /// Lets one of the daemon's threads in.
    pub(crate) fn enter_blocking(&self) -> Pass<'_> {
        loop {
            match self.try_enter(|| true) {
                Some(pass) => return pass,
                None => std::thread::sleep(POLL),
            }
        }
    }

    /// Lets the door shut during a wait that has no limit. The caller must have a pass, and its request must be repeatable.
    pub(crate) async fn wait_outside<T>(&self, wait: impl Future<Output = T>) -> T {
        self.state.fetch_sub(1, SeqCst);
        let outside = Outside(self);
        let result = wait.await;
        let _pass = self.enter(|| false).await;
        drop(outside);
        result
    }

    /// Tries to shut the door with no request waiting at it. That fails while the running requests need further ones. `wake`
    /// starts a waker for the readers. A caller that stops waiting must open the door.
    pub(crate) async fn shut_unread<T>(&self, wake: impl Fn() -> io::Result<JoinHandle<T>>) -> bool {
        for polls in [20, 40, 80, 160, 320] {
            self.readers.ask_to_rest();
            let Ok(waker) = wake() else { break };
            for _ in 0..polls {
                if self.readers.all_rest() && self.state.compare_exchange(0, SHUT, SeqCst, SeqCst).is_ok() {
                    return true;
                }
                tokio::time::sleep(POLL).await;
            }
            self.open();
            tokio::time::sleep(5 * POLL).await;
            while !waker.is_finished() {
                tokio::time::sleep(POLL).await;
            }
        }
        self.open();
        false
    }

    /// Returns when the door is shut. A caller that stops waiting must open it.
    pub(crate) async fn shut(&self) {
        for polls in (20..).step_by(20) {
            self.state.fetch_or(CLOSING, SeqCst);
            for _ in 0..polls {
                if self.state.compare_exchange(CLOSING, SHUT, SeqCst, SeqCst).is_ok() {
                    return;
                }
                tokio::time::sleep(POLL).await;
            }
            // A purge may need a page that a waiting request has locked.
            self.open();
            tokio::time::sleep(POLL).await;
        }
    }

    pub(crate) fn open(&self) {
        self.state.fetch_and(!(CLOSING | SHUT), SeqCst);
        self.opened.notify_waiters();
        self.readers.resume();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn ends(work: impl Future) -> bool {
        tokio::time::timeout(Duration::from_secs(1), work).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn resting_readers_leave_requests_in_the_queue() {
        let (door, (kernel, queue)) = (Arc::new(Door::default()), std::sync::mpsc::channel());
        door.readers.set_count(1);
        let reader = std::thread::spawn({
            let door = door.clone();
            move || {
                queue.iter().all(|()| {
                    let has_passed = door.try_enter(|| false).is_some();
                    door.readers.rest_if_asked();
                    has_passed
                })
            }
        });
        let wake = || {
            kernel.send(()).unwrap();
            while !door.readers.all_rest() {
                std::thread::yield_now();
            }
            Ok(std::thread::spawn(|| ()))
        };
        let pass = door.enter(|| false).await;
        assert!(!door.shut_unread(wake).await, "a request is running");
        drop(pass);
        assert!(door.shut_unread(wake).await);
        kernel.send(()).unwrap();
        std::thread::sleep(Duration::from_millis(20));
        door.open();
        drop(kernel);
        assert!(reader.join().unwrap(), "no request has met the shut door");
    }

    #[tokio::test(start_paused = true)]
    async fn the_door_shuts_only_between_requests() {
        let door = Door::default();
        let _pass = door.enter(|| false).await;
        assert!(!ends(door.shut()).await);
        let mut waiting = Box::pin(door.wait_outside(door.shut()));
        assert!(!ends(&mut waiting).await && !ends(door.enter(|| true)).await);
        door.open();
        assert!(ends(waiting).await);
        assert_eq!(door.state.load(SeqCst), 1);
    }
}
