//! Runs the committer, which keeps several appends in flight on a disk that does not rotate. With
//! only one, each durable write would wait for two: the running append, and its own.
//!
//! Invariants:
//! - Appends end in any order, but are committed and answered in the order of the log.
//! - After a failed append, no later one counts, because a replay would end before it.
//! - A batch that may not overlap is alone in flight.
//!
//! Excludes: which groups may overlap (`disk_core::flight`), and when they begin (`batches`).

use super::batches::{Appending, Batches};
use super::discards::Claim;
use super::queue::Batch;
use super::{Disk, Done, Outcome};
use crate::server::disk_core::{APPENDS_MAX, Plan};
use crate::shell::tasks::in_order;
use cluster::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// An append that has ended, and waits for its commit.
struct Ended<'a> {
    plan: Plan,
    /// The time for which it ran.
    result: io::Result<Duration>,
    dones: Vec<Done>,
    _claim: Claim<'a>,
    _appending: Appending,
}

impl Disk {
    pub(super) async fn run_committer(self: Arc<Self>) {
        let (begun, running) = mpsc::channel(APPENDS_MAX);
        let (ended, results) = mpsc::channel(APPENDS_MAX);
        tokio::join!(
            biased;
            self.begin_batches(begun),
            in_order(running, ended),
            self.commit_in_order(results)
        );
    }

    async fn begin_batches<'a>(self: &'a Arc<Self>, begun: mpsc::Sender<BoxFuture<'a, Ended<'a>>>) {
        let mut batches = Batches::of(self);
        while let Some((batch, appending)) = batches.next().await {
            if !batch.may_overlap {
                if let Err(error) = self.commit_alone(batch.groups).await {
                    self.fault(&error);
                }
            } else if let Some(append) = self.begin_append(batch, appending).await {
                // `in_order` runs the append, and passes it to `commit_in_order`.
                let _ = begun.send(append).await;
            }
        }
    }

    /// Plans a batch behind those in flight, and returns its append. `None` if the disk has failed.
    async fn begin_append(
        &self,
        batch: Batch,
        appending: Appending,
    ) -> Option<BoxFuture<'_, Ended<'_>>> {
        let (writes, dones): (Vec<_>, Vec<_>) = batch.groups.into_iter().unzip();
        let (plan, claim) = match self.prepare(writes).await {
            Ok(prepared) => prepared,
            Err(error) => {
                self.fault(&error);
                answer(dones, Outcome::Faulted);
                return None;
            }
        };
        assert!(plan.rest.is_empty(), "the flight admits only what fits");

        Some(Box::pin(async move {
            let result = self.append_records(&plan).await;
            Ended {
                plan,
                result,
                dones,
                _claim: claim,
                _appending: appending,
            }
        }))
    }

    async fn commit_in_order(&self, mut results: mpsc::Receiver<Ended<'_>>) {
        let mut has_gap = false;
        while let Some(ended) = results.recv().await {
            match ended.result {
                Ok(_) if has_gap => answer(ended.dones, Outcome::Faulted),
                Ok(time) => {
                    self.make_visible(ended.plan, time);
                    self.note_answered(ended.dones.len());
                    answer(ended.dones, Outcome::Written);
                }
                Err(error) => {
                    has_gap = true;
                    self.fault(&error);
                    answer(ended.dones, Outcome::Faulted);
                }
            }
        }
    }

    /// Notes that the oldest groups have left the flight, for which the queue may have waited.
    fn note_answered(&self, groups: usize) {
        let mut queue = self.queue.lock();
        queue.committing.drain(..groups);
        if !queue.work.is_empty() {
            self.wake.notify_one();
        }
    }
}

pub(super) fn answer(dones: impl IntoIterator<Item = Done>, outcome: Outcome) {
    for done in dones {
        done(outcome);
    }
}
