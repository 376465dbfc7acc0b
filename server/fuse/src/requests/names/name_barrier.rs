//! Holds a request for a directory's attributes back until the kernel has lost the names that
//! others have changed there.
//!
//! The notification about a name needs the directory's lock. A thread that creates or removes a
//! name holds that lock, and checks the directory's permissions once more. If it waited here, both
//! would wait for each other. But it has used its names by then, so it passes. Only its stack in
//! the kernel tells it from a thread that still follows a path.
//!
//! Invariants:
//! - A check notes the revocations first, and then acquires the token. Otherwise the change that
//!   has caused the last one may still be to come.
//! - No thread that may use a name passes before the kernel has lost the wrong ones.
//! - No wait holds a token.
//! - A name that has not changed keeps its place in the kernel, so working directories and mounts
//!   stay intact.
//!
//! Excludes: the record of names (`kernel::names`).

use crate::caller::Thread;
use crate::kernel::cached::Moment;
use crate::kernel::invalidate::Device;
use crate::kernel::missing_names;
use crate::kernel::names::{
    Check, Event, LATE, LIFETIME_MAX, Name, NameBarrier, OwnChange, Record, Target,
};
use crate::requests::context::Context;
use fs::FsError;
use fuser::INodeNo;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// A notification that takes longer than this probably waits for a thread at the name barrier.
const BLOCKED: Duration = Duration::from_millis(5);
/// The pause between two looks at a change of this mount that is still running.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// With more suspects than this, the kernel forgets their files. Judging them could take a round
/// trip for each.
const SUSPECTS_MANY: usize = 64;
/// A name that no directory has. A notification about it only waits for the lock.
const NO_NAME: &[u8] = b"/";

/// A name that the kernel must lose.
#[derive(Clone)]
struct Wrong {
    name: Name,
    record: Record,
    /// It leads to a directory that has moved. A dropped one would have no path, and `getcwd` would
    /// fail in it.
    must_keep_path: bool,
}

/// The result of a check.
#[derive(Clone)]
struct Verdict {
    event: Event,
    wrong: Vec<Wrong>,
    own_change: Option<OwnChange>,
}

impl Verdict {
    /// When no reply can renew the wrong names any more.
    fn settled(&self, counts: impl Fn(&Wrong) -> bool) -> Instant {
        self.wrong
            .iter()
            .filter(|wrong| counts(wrong))
            .map(|wrong| wrong.record.sent + LATE)
            .fold(Instant::now(), Instant::max)
    }
}

/// When the last of these names expires in the kernel, or now if all have.
fn last_expiry<'a>(names: impl Iterator<Item = &'a Wrong>) -> Instant {
    names
        .map(|wrong| wrong.record.until)
        .fold(Instant::now(), Instant::max)
}

/// Waits for a check. Returns false if the thread uses no further name, and so needs no check.
pub(super) async fn wait_for(thread: u32, mut check: Check) -> bool {
    if timeout_at(check.since + BLOCKED, check.over.changed())
        .await
        .is_ok()
    {
        return true;
    }
    if Thread(thread).has_used_names().await {
        return false;
    }
    // If this thread holds the lock nevertheless, the check ends when the names expire.
    let _ = check.over.changed().await;
    true
}

impl Context {
    /// Returns when the thread can use no name in the directory that is wrong now.
    pub(super) async fn pass_name_barrier(self: &Arc<Self>, thread: u32, directory: INodeNo) {
        let arrival = self.cache.names().last();
        loop {
            let name_barrier = self.cache.names().name_barrier(directory.0, arrival);
            match name_barrier {
                NameBarrier::Open => return,
                NameBarrier::Unchecked(event) => self.begin_check(directory, event).await,
                NameBarrier::Checking(check) if wait_for(thread, check.clone()).await => {}
                NameBarrier::Checking(_) => return,
            }
        }
    }

    /// Opens the name barrier, or starts a task that will.
    async fn begin_check(self: &Arc<Self>, directory: INodeNo, event: Event) {
        let mut verdict = self.judge(directory, event).await;
        self.prune(directory, &mut verdict.wrong);
        if verdict.wrong.is_empty() && verdict.own_change.is_none() {
            return self.cache.names().open(directory.0, event, None);
        }

        let (running, over) = watch::channel(());
        let check = Check {
            since: Instant::now(),
            over,
        };
        if !self.cache.names().begin_check(directory.0, check) {
            return;
        }

        // The check gets a task of its own, because it must survive a kill of this caller. All
        // callers wait for it in `wait_for`.
        let cx = self.clone();
        let mut stop = self.stop.clone();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = cx.correct(directory, verdict) => {}
                _ = stop.wait_for(|stopped| *stopped) => {}
            }
            cx.cache.names().end_check(directory.0);
            drop(running);
        });
    }

    /// Compares the suspects with the directory. A name that the directory cannot confirm counts as
    /// wrong.
    async fn judge(&self, directory: INodeNo, event: Event) -> Verdict {
        let dir = self.ino(directory);
        // This waits for the change that has caused the revocation. All its names are suspects
        // afterwards.
        let _ = self.fs.attributes(dir).await;
        let (suspects, own_change) = self.cache.names().suspects(Instant::now(), directory.0);
        let mut suspects = Vec::from_iter(suspects.into_iter().map(|(name, record)| Wrong {
            name,
            record,
            must_keep_path: false,
        }));
        if suspects.len() > SUSPECTS_MANY {
            self.prune(directory, &mut suspects);
        }

        let mut wrong = Vec::new();
        for Wrong { name, record, .. } in suspects {
            if Instant::now() >= record.until {
                continue;
            }

            let Target {
                node,
                generation,
                is_directory,
            } = record.target;
            let found = self
                .fs
                .leads_to(dir, &name)
                .await
                .map(|found| found.map(|(ino, of)| (self.identity.node(ino), of)));
            let cached = (record.target != Target::MISSING).then_some((node, generation));
            if found == Ok(cached) {
                continue;
            }

            let is_gone = async || match self.fs.attributes(fs::Ino(node)).await {
                Ok(now) => now.generation != generation || now.nlink == 0,
                Err(error) => error == FsError::Stale,
            };
            let must_keep_path = is_directory && !is_gone().await;
            wrong.push(Wrong {
                name,
                record,
                must_keep_path,
            });
        }

        Verdict {
            event,
            wrong,
            own_change,
        }
    }

    /// Makes the kernel forget the inodes of these names, which needs no lock. Keeps the names of
    /// those that are in use.
    fn prune(&self, directory: INodeNo, names: &mut Vec<Wrong>) {
        let device = self.invalidator.device();
        names.retain(|Wrong { name, record, .. }| {
            // Before then, a reply that is on its way can bring the inode back.
            let is_old = record.target != Target::MISSING && record.sent.elapsed() >= LATE;
            let is_lost =
                is_old && self.abilities().prunes && !device.forget_unused(&[record.target.node]);
            if is_lost {
                self.cache.names().lost(directory.0, name, record);
            }
            !is_lost
        });
    }

    /// Opens the name barrier as soon as the kernel has lost the wrong names, in whichever way.
    async fn correct(&self, directory: INodeNo, verdict: Verdict) {
        let notified = async {
            // A late reply gives an expired name a new lifetime. It cannot revive a dropped one.
            let moved = verdict.wrong.iter().filter(|wrong| wrong.must_keep_path);
            let mut ready = if self.abilities().expires {
                verdict.settled(|wrong| wrong.must_keep_path)
            } else {
                last_expiry(moved)
            };
            loop {
                if ready > Instant::now() {
                    sleep_until(ready).await;
                }
                match self.notify(directory, verdict.clone()).await {
                    Ok(true) => return,
                    Ok(false) => ready = verdict.settled(|_| true),
                    Err(error) => {
                        tracing::warn!(
                            %error,
                            "cannot start a thread that corrects the kernel's names"
                        );
                        ready = Instant::now() + LIFETIME_MAX;
                    }
                }
            }
        };

        let expired = async {
            sleep_until(verdict.settled(|_| true)).await;
            let mut left = verdict.wrong.clone();
            self.prune(directory, &mut left);
            sleep_until(last_expiry(left.iter())).await;

            let is_pending = |change| {
                self.cache
                    .names()
                    .is_pending(Instant::now(), directory.0, change)
            };
            while verdict.own_change.as_ref().is_some_and(is_pending) {
                sleep(POLL_INTERVAL).await;
            }
        };

        tokio::select! {
            biased;
            () = notified => {}
            () = expired => {}
        }
        self.cache
            .names()
            .open(directory.0, verdict.event, verdict.own_change.as_ref());
    }

    /// Tells the kernel about the wrong names. Returns false if a reply that is on its way may
    /// still bring one of them.
    async fn notify(&self, directory: INodeNo, verdict: Verdict) -> io::Result<bool> {
        let cache = self.cache.clone();
        let expires = self.abilities().expires;
        let work = move |device: &Device| {
            // The holders of the lock go first. They may replace a wrong name with a right one,
            // which should stay.
            let own_name = verdict.own_change.as_ref().map(|change| &change.name);
            let first = own_name.or(verdict.wrong.first().map(|wrong| &wrong.name));
            let name = match first {
                Some(name) if expires => &**name,
                _ => NO_NAME,
            };
            let _ = device.forget_name(directory.0, name, true);

            let mut is_done = true;
            for Wrong {
                name,
                record,
                must_keep_path,
            } in verdict.wrong
            {
                if cache.names().get(directory.0, &name) != Some(record)
                    || must_keep_path && !expires
                {
                    continue;
                }

                let is_old = record.sent.elapsed() >= LATE;
                // Some kernels look for the name before they take the lock.
                let was_found = device
                    .forget_name(directory.0, &name, expires && is_old)
                    .unwrap_or(true);
                if was_found || is_old || !expires {
                    cache.names().lost(directory.0, &name, &record);
                } else {
                    is_done = false;
                }
            }

            is_done
        };
        self.notifier.run(work).await
    }

    /// Whether the kernel may cache missing names. Until that is certain, a look-up that has found
    /// nothing may start a trial.
    pub(crate) fn caches_missing(
        self: &Arc<Self>,
        start: Moment,
        directory: INodeNo,
        name: &[u8],
    ) -> bool {
        if self.trials.have_passed() {
            return true;
        }

        if self.trials.is_due() {
            let cx = self.clone();
            let name = Name::from(name);
            self.runtime.spawn(async move {
                sleep(missing_names::DELAY).await;
                // After a change the name may exist, and any kernel would find it.
                let is_missing = || cx.cache.is_undisturbed(start, directory.0);
                let try_it = move |device: &Device| {
                    device
                        .forget_name(directory.0, &name, true)
                        .unwrap_or(false)
                };
                let has_found = is_missing() && cx.notifier.run(try_it).await.unwrap_or(false);
                if is_missing() {
                    cx.trials.note(has_found);
                }
            });
        }

        false
    }
}
