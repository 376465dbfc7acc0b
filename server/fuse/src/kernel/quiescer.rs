//! The quiescer that all work of a mount passes. It shuts before another process takes the mount
//! over.
//!
//! Invariants:
//! - While the quiescer is shut, no request is half done, and no thread of this process waits for
//!   the mount in the kernel.
//! - The quiescer knows each request that waits outside. It forgets the request before the reply.

use super::readers::Readers;
use super::unanswered::Unanswered;
use foldhash::HashMap;
use fuser::RequestId;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::Notify;

/// The session still reads the requests of the previous daemon. This acts like `CLOSING`, but
/// `open` does not end it.
const REPLAYING: u64 = 1 << 60;
/// The requests wait that the next daemon can take over.
const SIFTING: u64 = 1 << 61;
/// Only the daemon's own threads pass, because running requests wait for them.
const CLOSING: u64 = 1 << 62;
/// Nothing passes.
const SHUT: u64 = 1 << 63;
/// The pause between two looks at the state.
const POLL: Duration = Duration::from_millis(2);
/// How many looks each phase of `shut_unread` gets, in one attempt after the other.
const POLLS_PER_ATTEMPT: [usize; 7] = [20, 40, 80, 160, 320, 640, 1280];

#[derive(Debug, Default)]
pub(crate) struct Quiescer {
    /// The flags, and the number of passes.
    state: AtomicU64,
    opened: Notify,
    /// The requests outside that the next daemon can take over.
    unanswered: Mutex<HashMap<RequestId, Unanswered>>,
    /// The number of the other requests outside.
    others: AtomicUsize,
    /// Whether a restart tries to shut the quiescer, or has shut it. Work that can wait must not
    /// begin then.
    pub(crate) is_wanted_shut: AtomicBool,
    pub(crate) readers: Arc<Readers>,
}

/// Keeps the quiescer from shutting.
pub(crate) struct Pass<'a>(&'a Quiescer);

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        self.0.state.fetch_sub(1, SeqCst);
    }
}

/// Stands for a pass whose holder waits outside.
struct Outside<'a>(&'a Quiescer);

impl Drop for Outside<'_> {
    fn drop(&mut self) {
        self.0.state.fetch_add(1, SeqCst);
    }
}

/// The quiescer's record of a request outside.
struct Listed<'a>(&'a Quiescer, Option<RequestId>);

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        match self.1 {
            Some(id) => {
                self.0.unanswered.lock().remove(&id);
            }
            None => {
                self.0.others.fetch_sub(1, SeqCst);
            }
        }
    }
}

impl Quiescer {
    fn list(&self, request: Option<&Unanswered>) -> Listed<'_> {
        match request {
            Some(request) => {
                self.unanswered.lock().insert(request.id(), *request);
            }
            None => {
                self.others.fetch_add(1, SeqCst);
            }
        }
        Listed(self, request.map(Unanswered::id))
    }

    /// All requests that this process has read and not answered, oldest first. `None` if only the
    /// kernel could repeat them. The quiescer must be shut.
    pub(crate) fn unanswered(&self) -> Option<Vec<Unanswered>> {
        if !self.readers.all_rest() || self.others.load(SeqCst) > 0 {
            return None;
        }

        let mut all = Vec::from_iter(self.unanswered.lock().values().copied());
        all.sort_by_key(|request| request.id().0);
        Some(all)
    }

    /// `barriers` are the flags that stop all but the daemon's own threads.
    fn try_enter(&self, barriers: u64, is_ours: impl Fn() -> bool) -> Option<Pass<'_>> {
        let may_pass = |state| state & SHUT == 0 && (state & barriers == 0 || is_ours());
        self.state
            .try_update(SeqCst, SeqCst, |state| may_pass(state).then_some(state + 1))
            .ok()
            .map(|_| Pass(self))
    }

    /// Lets a request in. It comes with a copy if the next daemon can take it over. `is_ours` says
    /// whether one of the daemon's threads has made it.
    pub(crate) async fn enter(
        &self,
        request: Option<&Unanswered>,
        is_ours: impl Fn() -> bool,
    ) -> Pass<'_> {
        let barriers = REPLAYING | CLOSING | request.map_or(0, |_| SIFTING);
        if let Some(pass) = self.try_enter(barriers, &is_ours) {
            return pass;
        }

        let mut listed = None;
        loop {
            // This precedes the attempt, so that an `open` between the two still ends the wait.
            let opened = self.opened.notified();
            if let Some(pass) = self.try_enter(barriers, &is_ours) {
                return pass;
            }
            if listed.is_none() {
                listed = Some(self.list(request));
            }
            opened.await;
        }
    }

    /// Lets one of the daemon's threads in.
    pub(crate) fn enter_blocking(&self) -> Pass<'_> {
        loop {
            match self.try_enter(0, || true) {
                Some(pass) => return pass,
                None => std::thread::sleep(POLL),
            }
        }
    }

    /// Lets one of the daemon's tasks in. The next daemon need not know that it waits.
    pub(crate) async fn enter_unlisted(&self) -> Pass<'_> {
        loop {
            let opened = self.opened.notified();
            if let Some(pass) = self.try_enter(0, || true) {
                return pass;
            }
            opened.await;
        }
    }

    /// Lets the quiescer shut during a wait that has no limit. The caller must have a pass.
    pub(crate) async fn wait_outside<T>(
        &self,
        request: &Unanswered,
        wait: impl Future<Output = T>,
    ) -> T {
        let _listed = self.list(Some(request));
        self.state.fetch_sub(1, SeqCst);
        let outside = Outside(self);
        let result = wait.await;
        let _pass = self.enter(Some(request), || false).await;
        drop(outside);
        result
    }

    /// Tries to shut the quiescer so that [`Quiescer::unanswered`] has a result. An attempt fails
    /// if the running requests need further ones. `wake` starts a waker for the readers, whose
    /// failure ends all attempts. An attempt also ends unless `is_ready` holds. A caller that stops
    /// waiting must open the quiescer.
    pub(crate) async fn shut_unread(
        &self,
        attempts: usize,
        is_ready: impl Fn() -> bool,
        wake: impl Fn() -> io::Result<JoinHandle<io::Result<()>>>,
    ) -> bool {
        for polls in POLLS_PER_ATTEMPT.into_iter().cycle().take(attempts) {
            // A request for attributes needs probes if another node has changed its file. Beside a
            // busy writer, one of them would always be running.
            self.state.fetch_or(SIFTING, SeqCst);
            for _ in 0..polls {
                if self.state.load(SeqCst) == SIFTING {
                    break;
                }
                tokio::time::sleep(POLL).await;
            }

            // The waker asks for attributes too.
            self.state.fetch_and(!SIFTING, SeqCst);
            self.readers.ask_to_rest();
            let Ok(waker) = wake() else { break };
            for _ in 0..polls {
                let is_shut = self.readers.all_rest() && self.try_shut(0);
                if !is_ready() {
                    break;
                }
                if is_shut {
                    return true;
                }
                tokio::time::sleep(POLL).await;
            }

            self.open();
            tokio::time::sleep(5 * POLL).await;
            while !waker.is_finished() {
                tokio::time::sleep(POLL).await;
            }

            if !matches!(waker.join(), Ok(Ok(()))) {
                break;
            }
        }

        self.open();
        false
    }

    fn try_shut(&self, flags: u64) -> bool {
        let exchanged = self.state.compare_exchange(flags, SHUT, SeqCst, SeqCst);
        exchanged.is_ok()
    }

    /// Returns when the quiescer is shut and `is_ready` holds. A caller that stops waiting must
    /// open it.
    pub(crate) async fn shut(&self, is_ready: impl Fn() -> bool) {
        for polls in (20..).step_by(20) {
            self.state.fetch_or(CLOSING, SeqCst);
            for _ in 0..polls {
                let is_shut = self.try_shut(CLOSING);
                if !is_ready() {
                    break;
                }
                if is_shut {
                    return;
                }
                tokio::time::sleep(POLL).await;
            }

            // A purge may need a page that a waiting request has locked.
            self.open();
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns when no request runs, except those that wait outside.
    pub(crate) async fn until_idle(&self) {
        while self.state.load(SeqCst) & !(REPLAYING | SIFTING | CLOSING | SHUT) > 0 {
            tokio::time::sleep(POLL).await;
        }
    }

    pub(crate) fn open(&self) {
        self.state.fetch_and(!(SIFTING | CLOSING | SHUT), SeqCst);
        self.opened.notify_waiters();
        self.readers.resume();
    }

    /// From now until [`Quiescer::end_replay`], requests wait and the quiescer cannot shut.
    pub(crate) fn begin_replay(&self) {
        self.state.fetch_or(REPLAYING, SeqCst);
    }

    pub(crate) fn end_replay(&self) {
        self.state.fetch_and(!REPLAYING, SeqCst);
        self.opened.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn ends(work: impl Future) -> bool {
        tokio::time::timeout(Duration::from_secs(1), work)
            .await
            .is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn resting_readers_leave_requests_in_the_queue() {
        let quiescer = Arc::new(Quiescer::default());
        let (kernel, queue) = std::sync::mpsc::channel();
        quiescer.readers.set_count(1);
        let reader = std::thread::spawn({
            let quiescer = quiescer.clone();
            move || {
                queue.iter().all(|()| {
                    let has_passed = quiescer.try_enter(CLOSING, || false).is_some();
                    quiescer.readers.rest_if_asked();
                    has_passed
                })
            }
        });

        let wake = || {
            kernel.send(()).unwrap();
            while !quiescer.readers.all_rest() {
                std::thread::yield_now();
            }
            Ok(std::thread::spawn(|| Ok(())))
        };
        let pass = quiescer.enter(None, || false).await;
        assert!(
            !quiescer.shut_unread(5, || true, wake).await,
            "a request is running"
        );

        drop(pass);
        assert!(quiescer.shut_unread(5, || true, wake).await);
        kernel.send(()).unwrap();
        std::thread::sleep(Duration::from_millis(20));
        quiescer.open();
        drop(kernel);
        assert!(
            reader.join().unwrap(),
            "no request has met the shut quiescer"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_quiescer_shuts_only_between_requests() {
        let quiescer = Quiescer::default();
        let request = Unanswered::nothing();
        let _pass = quiescer.enter(None, || false).await;
        assert!(!ends(quiescer.shut(|| true)).await);
        let mut waiting = Box::pin(quiescer.wait_outside(&request, quiescer.shut(|| true)));
        assert!(!ends(&mut waiting).await && !ends(quiescer.enter(None, || true)).await);
        quiescer.open();
        assert!(ends(waiting).await);
        assert_eq!(quiescer.state.load(SeqCst), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_quiescer_shuts_only_when_ready() {
        let quiescer = Quiescer::default();
        let wake = || Ok(std::thread::spawn(|| Ok(())));
        assert!(!quiescer.shut_unread(1, || false, wake).await);
        assert!(!ends(quiescer.shut(|| false)).await);
        assert!(ends(quiescer.enter(None, || false)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn the_quiescer_lists_all_requests_or_none() {
        let quiescer = Quiescer::default();
        let request = Unanswered::nothing();
        quiescer.shut(|| true).await;
        let mut copied = Box::pin(quiescer.enter(Some(&request), || false));
        let mut other = Box::pin(quiescer.enter(None, || false));
        assert!(!ends(&mut copied).await);
        assert_eq!(quiescer.unanswered(), Some(vec![request]));
        assert!(!ends(&mut other).await && quiescer.unanswered().is_none());

        quiescer.open();
        assert!(ends(copied).await && ends(other).await);
        assert_eq!(quiescer.unanswered(), Some(Vec::new()));
        quiescer.readers.set_count(1);
        assert_eq!(
            quiescer.unanswered(),
            None,
            "a reader may take another request"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_replay_outlasts_a_failed_restart() {
        let quiescer = Quiescer::default();
        quiescer.begin_replay();
        assert!(
            !ends(quiescer.shut(|| true)).await
                && !quiescer
                    .shut_unread(1, || true, || Ok(std::thread::spawn(|| Ok(()))))
                    .await
        );
        let mut waiting = Box::pin(quiescer.enter(None, || false));
        assert!(!ends(&mut waiting).await);
        quiescer.end_replay();
        assert!(ends(waiting).await);
    }
}
