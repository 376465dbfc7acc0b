//! Runs the governor of one disk, or of a node's links: chores wait for their turns, and the
//! requests of programs report their delays.
//!
//! Invariants:
//! - A program's read waits for turns only for a limited time. Its write never waits here.
//! - No other lock is taken under the governor's, so any code may drop a guard.
//!
//! Excludes: the shares (`crate::server::governor`).

use crate::server::governor::{Access, Chore, Core, Ticket};
use cluster::config::Priority;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

pub(crate) struct Governor {
    core: Mutex<Core>,
    origin: Instant,
    /// Without chores, a program's request costs only a look at this flag.
    has_chores: AtomicBool,
    /// Wakes the reads that wait.
    released: Notify,
    /// The queue of each chore, for `turn_in_order`.
    queues: [tokio::sync::Mutex<()>; Chore::ALL.len()],
}

/// A chore's turn, which ends with this value.
#[must_use]
pub(crate) struct Turn {
    governor: Arc<Governor>,
    chore: Chore,
    access: Access,
}

/// A program's request, which ends with this value.
pub(crate) struct Service {
    governor: Arc<Governor>,
    ticket: Ticket,
}

impl Governor {
    pub(crate) fn new() -> Arc<Governor> {
        Arc::new(Governor {
            core: Mutex::default(),
            origin: Instant::now(),
            has_chores: AtomicBool::new(false),
            released: Notify::new(),
            queues: Default::default(),
        })
    }

    fn now(&self) -> cluster::Instant {
        cluster::Instant(0) + self.origin.elapsed()
    }

    pub(crate) fn set_priority(&self, priority: Priority) {
        self.core.lock().priority = priority;
    }

    /// Whether programs have worked beside the last turns.
    pub(crate) fn is_busy(&self) -> bool {
        self.core.lock().is_busy()
    }

    /// Waits until a chore may use the device.
    pub(crate) async fn turn(self: &Arc<Self>, chore: Chore) -> Turn {
        self.turn_for(chore, Access::Read).await
    }

    /// Like `turn`, but callers leave a rest in the order of their arrival. Their timers alone
    /// would mix them, and a rotating disk would seek between them.
    pub(crate) async fn turn_in_order(self: &Arc<Self>, chore: Chore) -> Turn {
        let _first = self.queues[chore as usize].lock().await;
        self.turn(chore).await
    }

    /// Like `turn`. With `Access::Write`, the chore queues behind the writes of programs.
    pub(crate) async fn turn_for(self: &Arc<Self>, chore: Chore, access: Access) -> Turn {
        while let Err(rest) = self.try_turn(chore, access) {
            sleep(rest).await;
        }
        Turn {
            governor: Arc::clone(self),
            chore,
            access,
        }
    }

    fn try_turn(&self, chore: Chore, access: Access) -> Result<(), Duration> {
        let mut core = self.core.lock();
        self.has_chores.store(true, Ordering::Relaxed);
        core.begin_turn(self.now(), chore, access)
    }

    /// Begins a program's write, or its message in a link. `None` if no chore needs to know.
    pub(crate) fn begin_write(self: &Arc<Self>) -> Option<Service> {
        if !self.has_chores.load(Ordering::Relaxed) {
            return None;
        }
        let now = self.now();
        Some(self.serve(now, now, Access::Write))
    }

    /// Begins a program's read. `None` if no chore needs to know.
    pub(crate) async fn begin_read(self: &Arc<Self>) -> Option<Service> {
        if !self.has_chores.load(Ordering::Relaxed) {
            return None;
        }

        let arrived = self.now();
        if !self.core.lock().holds_reads() {
            return Some(self.serve(arrived, arrived, Access::Read));
        }

        let limit = self.core.lock().hold_read(arrived);
        let _ = timeout(limit, self.end_of_burst()).await;
        Some(self.serve(self.now(), arrived, Access::Read))
    }

    async fn end_of_burst(&self) {
        loop {
            let released = self.released.notified();
            if !self.core.lock().holds_reads() {
                return;
            }
            released.await;
        }
    }

    fn serve(
        self: &Arc<Self>,
        now: cluster::Instant,
        arrived: cluster::Instant,
        access: Access,
    ) -> Service {
        Service {
            governor: Arc::clone(self),
            ticket: self.core.lock().begin_request(now, arrived, access),
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut core = self.governor.core.lock();
        core.end_turn(self.governor.now(), self.chore, self.access);
        let holds_reads = core.holds_reads();
        drop(core);

        if !holds_reads {
            self.governor.released.notify_waiters();
        }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let mut core = self.governor.core.lock();
        core.end_request(self.governor.now(), self.ticket);
        if !core.has_chores() {
            self.governor.has_chores.store(false, Ordering::Relaxed);
        }
    }
}
