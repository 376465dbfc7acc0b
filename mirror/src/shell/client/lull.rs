//! Lets the writes to slow disks finish before an epoch that the cluster begins by its own choice.
//!
//! A recovery writes all groups in flight again, and so does their writer. Beside a stream on HDDs,
//! that would pause the whole cluster for seconds. During a *lull*, no node sends a further group
//! to a mirror with a slow disk.
//!
//! Invariants:
//! - Only the speed depends on a lull. The epoch begins whether or not the nodes have answered.
//! - A revision has at most one lull, which ends with it, or after `LULL_MAX`.

use super::{Client, RETRY};
use crate::message::Request;
use crate::shell::tasks::parallel;
use cluster::config::Level;
use cluster::{BoxFuture, DiskId, Revision};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The longest wait for the groups in flight. An HDD writes a full window in about one second.
const DRAIN_MAX: Duration = Duration::from_secs(3);
/// The writers go on after this time, because the epoch may have been refused.
const LULL_MAX: Duration = Duration::from_secs(5);

impl Client {
    /// See [`crate::Mirrors::lull`].
    pub(crate) async fn lull_everywhere(&self, revision: Revision) {
        let config = self.cluster.view().borrow().config.clone();
        if config.level < Level::GUARDS || config.revision() != revision {
            return;
        }

        let epoch = config.epoch;
        let lulls = config.up().into_iter().map(|node| -> BoxFuture<'_, ()> {
            Box::pin(async move {
                if node == self.me {
                    self.lull_here(revision).await;
                } else {
                    let request = Request::Lull(revision);
                    self.ask(epoch, node, DiskId(0), request).await;
                }
            })
        });
        let _ = timeout(DRAIN_MAX, parallel(usize::MAX, lulls.collect())).await;
    }

    /// Begins a lull on this node, and waits until the slow disks have its groups in flight.
    pub(crate) async fn lull_here(&self, revision: Revision) {
        if self.core.lock().begin_lull(revision) {
            let client = self.weak.clone();
            tokio::spawn(async move {
                sleep(LULL_MAX).await;
                if let Some(client) = client.upgrade() {
                    client.core.lock().end_lull(revision);
                    client.wake.notify_one();
                }
            });
        }

        while self.core.lock().is_draining() {
            sleep(RETRY).await;
        }
        // A copy keeps a group uncertain until it hears that all others have it.
        self.tick();
    }
}
