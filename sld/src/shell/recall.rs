//! Runs the recalls that `blocks::recalls` paces, and lets callers wait for them.
//!
//! A search waits while its operation holds tokens, and another node may need one of them to free a
//! file. So that node must answer when its work stands still.

use super::disk::{DiskShared, PulsarDisk};
use crate::api::DiskError;
use crate::blocks::recalls::{RECALL_TIME_MAX, RecallId, Recalls};
use crate::calls::{Cause, waiting_for};
use cluster::BoxFuture;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

/// A caller looks for space this often while a recall runs. The first blocks of a large file may be
/// enough.
const PORTION: Duration = Duration::from_millis(100);

/// Sends a notice to all other nodes, and waits until they have acted on it.
pub type Recall = Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

#[derive(Default)]
pub(super) struct Recaller {
    send: OnceLock<Recall>,
    recalls: Mutex<Recalls>,
    ended: Notify,
}

impl DiskShared {
    pub(super) fn may_recall(&self) -> bool {
        self.recaller.send.get().is_some()
            && !self
                .recaller
                .recalls
                .lock()
                .is_resting(self.node.cluster.now())
    }

    pub(super) fn request_recall(self: &Arc<Self>) -> RecallId {
        let id = self.recaller.recalls.lock().request();
        self.begin_recall();
        id
    }

    fn begin_recall(self: &Arc<Self>) {
        if !self.recaller.recalls.lock().begin() {
            return;
        }

        let disk = self.clone();
        self.node.spawn(async move {
            let was_late = match disk.recaller.send.get() {
                Some(send) => timeout(RECALL_TIME_MAX, send()).await.is_err(),
                None => false,
            };
            disk.recaller.recalls.lock().end(was_late);
            disk.recaller.ended.notify_waiters();
            disk.begin_recall();
        });
    }

    /// Waits a moment for a recall. Returns whether it has ended.
    pub(super) async fn await_recall(&self, id: RecallId) -> Result<bool, DiskError> {
        let ended = async {
            loop {
                let news = self.recaller.ended.notified();
                if self.recaller.recalls.lock().has_ended(id) {
                    return;
                }
                news.await;
            }
        };
        let has_ended = waiting_for(Cause::Notice, pin!(timeout(PORTION, ended)))
            .await
            .is_ok();

        if self.node.is_stopped() {
            Err(DiskError::Shutdown)
        } else {
            Ok(has_ended)
        }
    }

    pub(super) fn judge_recall(&self, has_helped: bool) {
        self.recaller
            .recalls
            .lock()
            .judge(self.node.cluster.now(), has_helped);
    }

    pub(super) async fn recall_frees(self: &Arc<Self>) -> Result<(), DiskError> {
        let id = self.request_recall();
        while !self.await_recall(id).await? {}
        Ok(())
    }

    pub(super) async fn has_space(self: &Arc<Self>, blocks: u64) -> Result<bool, DiskError> {
        let mut free = self.count_afresh().await?;
        if blocks <= free || !self.may_recall() {
            return Ok(blocks <= free);
        }
        loop {
            self.recall_frees().await?;
            let before = std::mem::replace(&mut free, self.count_afresh().await?);
            if blocks <= free || free <= before {
                self.judge_recall(blocks <= free);
                return Ok(blocks <= free);
            }
        }
    }

    async fn count_afresh(self: &Arc<Self>) -> Result<u64, DiskError> {
        self.state.lock().usage_until = cluster::Instant(0);
        Ok(self.usage().await?.available())
    }
}

impl PulsarDisk {
    /// Sets the function that makes all other nodes free their removed files, and then call
    /// [`PulsarDisk::flush_frees`].
    pub fn on_lack(&self, recall: Recall) {
        let _ = self.shared.recaller.send.set(recall);
    }

    /// Makes this node's frees durable, so that all nodes can allocate their blocks.
    pub fn flush_frees(&self) -> BoxFuture<'_, Result<(), DiskError>> {
        Box::pin(self.shared.flush_freed())
    }
}
