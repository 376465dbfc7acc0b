//! The calls that wait on this node, and what each of them waits for. The daemon looks for stalls
//! among them.
//!
//! A call joins the table only when it has to wait. It names its cause anew in each poll, so a
//! cause cannot outlive its wait. A wait that names no cause is in the table too.
//!
//! Excludes: time. The reader of the samples decides what has waited too long.

use crate::api::ObjectId;
use cluster::{FsId, Instant, MirrorId};
use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The reason why a call waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Cause {
    /// The code that waits has named no cause.
    #[default]
    Unnamed,
    /// A file lock, which a program may hold for as long as it likes.
    Lock,
    /// The node's lease, or the recovery of an epoch.
    Cluster,
    /// The token of an object.
    Token(ObjectId),
    /// Blocks of a mirror.
    Read(MirrorId),
    /// This node's write-behind.
    Writes,
    /// Free blocks, while the search has met no obstacle.
    Space,
    /// The answer of a mirror about its free blocks.
    Mirror(MirrorId),
    /// The end of this node's promise to stay out of some empty mirrors.
    Promise,
    /// Space in the pool, which copies are vacating.
    Pool,
    /// The other nodes' answers to a notice.
    Notice,
}

/// The state of a call after its last poll.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// The innermost wait that has named a cause.
    pub cause: Cause,
    /// Counts the call's commits, fetches and flushes. A retry is no step.
    pub steps: u64,
}

tokio::task_local! {
    static TRACE: Cell<Trace>;
}

fn trace(change: impl FnOnce(&mut Trace)) {
    let _ = TRACE.try_with(|cell| {
        let mut trace = cell.get();
        change(&mut trace);
        cell.set(trace);
    });
}

/// Records that the current call has achieved something.
pub(super) fn step() {
    trace(|trace| trace.steps += 1);
}

/// Names the cause while the current call waits for a future.
pub fn waiting_for<F: Future + Unpin>(
    cause: Cause,
    mut future: F,
) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        let polled = Pin::new(&mut future).poll(context);
        if polled.is_pending() {
            trace(|trace| {
                trace.cause = if trace.cause == Cause::Unnamed {
                    cause
                } else {
                    trace.cause
                }
            });
        }
        polled
    })
}

/// The calls of a node at one moment.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// The name, the file system and the state of each call that waits, by a number that is never
    /// reused.
    pub waiting: BTreeMap<u64, (&'static str, Option<FsId>, Trace)>,
    /// Grows with each sample, unless a thread stays in [`Calls::on_thread`].
    pub thread_steps: u64,
    /// When the oldest work began that has ended since the last sample: the commit of a write, or
    /// the start of a fetch.
    pub oldest_done: Option<Instant>,
}

/// The table of one node.
#[derive(Debug, Default)]
pub struct Calls {
    now: Mutex<Sample>,
    numbers: AtomicU64,
    /// Threads count themselves in the half that the parity of `phase` picks. So the other half can
    /// only empty.
    threads: [AtomicU64; 2],
    phase: AtomicU64,
}

/// Counts a thread until it is dropped.
pub struct OnThread<'a>(&'a AtomicU64);

impl Drop for OnThread<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Keeps a call in the table until it is dropped.
struct Listed(Arc<Calls>, u64);

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.now.lock().waiting.remove(&self.1);
    }
}

impl Calls {
    /// Lists a call until it ends, or its caller drops it. A call without a file system holds up
    /// all of them.
    pub fn watch<F: Future + Unpin>(
        self: &Arc<Self>,
        name: &'static str,
        fs: Option<FsId>,
        mut call: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let listed = Listed(self.clone(), self.numbers.fetch_add(1, Relaxed));
        let publish = move |trace| {
            let Listed(calls, number) = &listed;
            calls.now.lock().waiting.insert(*number, (name, fs, trace));
        };
        publish(Trace::default());

        let polls = poll_fn(move |context| {
            trace(|trace| trace.cause = Cause::Unnamed);
            let polled = Pin::new(&mut call).poll(context);
            if polled.is_pending() {
                publish(TRACE.with(Cell::get));
            }
            polled
        });
        TRACE.scope(Cell::default(), polls)
    }

    /// Hold this guard while a thread does work that must not block.
    pub fn on_thread(&self) -> OnThread<'_> {
        let half = self.half(self.phase.load(Relaxed));
        half.fetch_add(1, Relaxed);
        OnThread(half)
    }

    fn half(&self, phase: u64) -> &AtomicU64 {
        &self.threads[(phase % 2) as usize]
    }

    /// Records the end of a write or a fetch that began at this time.
    pub(super) fn done(&self, began: Instant) {
        let oldest = &mut self.now.lock().oldest_done;
        *oldest = Some(oldest.map_or(began, |oldest| oldest.min(began)));
    }

    /// Takes a sample. A node must have only one reader.
    pub fn sample(&self) -> Sample {
        let next = self.phase.load(Relaxed) + 1;
        if self.half(next).load(Relaxed) == 0 {
            self.phase.store(next, Relaxed);
        }
        let mut now = self.now.lock();
        Sample {
            waiting: now.waiting.clone(),
            thread_steps: self.phase.load(Relaxed),
            oldest_done: now.oldest_done.take(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;
    use std::pin::pin;
    use tokio::sync::oneshot;
    use tokio::task::yield_now;

    #[tokio::test]
    async fn calls_show_their_innermost_cause() {
        let calls = Arc::new(Calls::default());
        let traces = || {
            calls
                .sample()
                .waiting
                .into_values()
                .map(|(.., trace)| trace)
                .collect::<Vec<_>>()
        };

        let (flushed, flush) = oneshot::channel::<()>();
        let call = Box::pin(async {
            let _ = waiting_for(Cause::Space, pin!(waiting_for(Cause::Writes, flush))).await;
            step();
            pending::<()>().await;
        });
        let task = tokio::spawn(calls.watch("write", None, call));
        yield_now().await;
        assert_eq!(
            traces(),
            [Trace {
                cause: Cause::Writes,
                steps: 0
            }]
        );

        drop(flushed);
        yield_now().await;
        assert_eq!(
            traces(),
            [Trace {
                cause: Cause::Unnamed,
                steps: 1
            }]
        );

        task.abort();
        let _ = task.await;
        assert_eq!(traces(), []);
    }

    #[test]
    fn busy_threads_hide_no_blocked_one() {
        let calls = Calls::default();
        let beside_work = || {
            let _busy = calls.on_thread();
            calls.sample().thread_steps
        };
        assert_eq!([beside_work(), beside_work(), beside_work()], [1, 2, 3]);
        let blocked = calls.on_thread();
        assert_eq!([beside_work(), beside_work(), beside_work()], [4, 4, 4]);
        drop(blocked);
        assert_eq!(beside_work(), 5);
    }
}
