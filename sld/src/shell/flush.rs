//! Waits until changes are durable, and reports their losses.

use super::disk::{DiskShared, SMALL_BYTES, SYNC_PAUSE, State};
use super::meters;
use crate::api::{DiskError, FlushTarget, ObjectId};
use crate::calls::{self, Cause, waiting_for};
use std::sync::Arc;
use tokio::sync::oneshot;

impl DiskShared {
    /// Runs `act` once the file system knows of all losses. A caller that learns of a loss, or that
    /// data is durable, then asks the file system who else must get an error.
    async fn when_told<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        loop {
            let told = {
                let mut state = self.state.lock();
                // `stop` wakes the callers that wait here. It takes this lock after the node has
                // stopped, so it misses none.
                if state.untold == 0 || self.node.is_stopped() {
                    return act(&mut state);
                }
                let (tx, rx) = oneshot::channel();
                state.broken.push(tx);
                rx
            };
            let _ = told.await;
        }
    }

    pub(super) fn begin_flush(
        &self,
        state: &mut State,
        targets: &[FlushTarget],
    ) -> Option<oneshot::Receiver<()>> {
        let flush = state.wb.flush(targets)?;
        let (tx, rx) = oneshot::channel();
        if !self.node.is_stopped() {
            state.flushes.insert(flush, tx);
        }
        self.kick.notify_one();
        Some(rx)
    }

    /// Makes the targets durable, with everything that they come after. Fails with `Shutdown` if
    /// the node has stopped. Fails with `Lost` if the targets have an unreported loss, or lose data
    /// during the wait. This counts as the loss report.
    pub(super) async fn flush(self: &Arc<Self>, targets: &[FlushTarget]) -> Result<(), DiskError> {
        if self.node.is_stopped() {
            return Err(DiskError::Shutdown);
        }

        let mut lost = false;
        let done = self.when_told(|state| {
            for t in targets {
                lost |= state.losses.report(t);
            }

            let is_small = |t: &FlushTarget| match t {
                FlushTarget::Object(o) | FlushTarget::Essentials(o) => {
                    (1..=SMALL_BYTES).contains(&state.wb.bytes_of(*o))
                }
                FlushTarget::Block(_) | FlushTarget::All => false,
            };
            if targets.iter().any(is_small) {
                state.syncs_until = self.node.cluster.now() + SYNC_PAUSE;
            }
            self.begin_flush(state, targets)
        });

        let done = done.await;
        let running = done.is_some().then(|| meters::cache::FLUSH.begin());
        if let Some(done) = done
            && !flushed(done).await
        {
            if self.node.is_stopped() {
                return Err(DiskError::Shutdown);
            }
            // The data was lost while this call waited. This is the one report of the loss.
            for t in targets {
                self.state.lock().losses.report(t);
            }
            lost = true;
            // The node may have kept other targets.
            if self.flush_quietly(targets).await == Err(DiskError::Shutdown) {
                return Err(DiskError::Shutdown);
            }
        }

        if running.is_some() {
            // The disks may have refused some of the data.
            self.when_told(|state| {
                for t in targets {
                    lost |= state.losses.report(t);
                }
            })
            .await;
        }

        drop(running);
        if lost { Err(DiskError::Lost) } else { Ok(()) }
    }

    pub(super) async fn flush_quietly(&self, targets: &[FlushTarget]) -> Result<(), DiskError> {
        loop {
            if self.node.is_stopped() {
                return Err(DiskError::Shutdown);
            }

            let done = self
                .when_told(|state| self.begin_flush(state, targets))
                .await;
            let is_broken = match done {
                Some(done) => !flushed(done).await,
                None => false,
            };
            if !is_broken {
                break;
            }
        }

        let mut state = self.state.lock();
        // Blocks that were freed count as free from now on.
        state.usage_until = cluster::Instant(0);
        if targets.iter().any(|t| state.losses.has(t)) {
            Err(DiskError::Lost)
        } else {
            Ok(())
        }
    }

    /// Reports a loss to the file system (`State::untold`), and then wakes the callers that wait
    /// for a flush. In that order no program gets the same error twice.
    pub(super) fn tell_lost(&self, objects: &[ObjectId]) {
        if let Some(upcalls) = self.upcalls.get().filter(|_| !objects.is_empty()) {
            upcalls.lost(objects);
        }
        let mut state = self.state.lock();
        state.untold -= 1;
        if state.untold == 0 {
            let broken = std::mem::take(&mut state.broken);
            drop(state);
            drop(broken);
        }
    }
}

/// Waits for a flush. Returns false if it broke.
pub(super) async fn flushed(done: oneshot::Receiver<()>) -> bool {
    waiting_for(Cause::Writes, done)
        .await
        .inspect(|()| calls::step())
        .is_ok()
}
