//! Collects what the node needs to keep the cluster's list of lost blocks up to date: the blocks
//! that this client has found lost, and the listed blocks that this server has overwritten.
//!
//! Invariant: no report is dropped, however many come. A full list only gets coarser.

use crate::message::{Reply, WriteHead};
use crate::shell::server::Respond;
use cluster::config::{BlockSpan, Config, LostBlockChange, LostBlocks, LostRun};
use cluster::{BlockNo, BoxFuture};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

/// One node's news for the list of lost blocks.
#[derive(Default)]
pub struct LostNews {
    unrecorded: Mutex<LostBlocks>,
    has_found: Notify,
    to_recheck: Mutex<LostBlocks>,
    has_rechecks: Notify,
}

impl LostNews {
    pub(crate) fn add_finding(&self, config: &Config, found: LostRun) {
        let mut unrecorded = self.unrecorded.lock();
        let lacks = |list: &LostBlocks| !list.news_in(found).is_empty();
        if lacks(&config.lost_blocks) && lacks(&unrecorded) {
            unrecorded.add(found);
            self.has_found.notify_one();
        }
    }

    /// Waits for a new finding. Only one task may do so.
    pub fn until_finding(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.has_found.notified())
    }

    /// The findings in memory. They include those that were just recorded, which another node's
    /// configuration may still lack.
    pub fn findings(&self) -> LostBlocks {
        self.unrecorded.lock().clone()
    }

    /// The findings that the cluster's list still lacks. All others are forgotten here.
    pub fn unrecorded(&self, config: &Config) -> LostBlocks {
        let mut unrecorded = self.unrecorded.lock();
        let mut kept = Vec::new();
        for run in std::mem::take(&mut *unrecorded).runs() {
            let mirror = run.span.mirror;
            // The caller's configuration may be older than the finding's mirror.
            if config.mirrors.contains_key(&mirror) || mirror.0 >= config.next.mirror {
                let news = config.lost_blocks.news_in(*run);
                kept.extend(news.into_iter().map(LostBlockChange::Found));
            }
        }
        unrecorded.apply(&kept);
        unrecorded.clone()
    }

    /// Applies the results of a recheck to the findings that the cluster's list lacks.
    pub fn update_unrecorded(&self, changes: &[LostBlockChange]) {
        self.unrecorded.lock().apply(changes);
    }

    /// Notes that the lost blocks within a span may have changed.
    pub fn ask_for_recheck(&self, span: BlockSpan) {
        self.to_recheck.lock().add(LostRun::new(span, None));
        self.has_rechecks.notify_one();
    }

    /// Waits until some blocks need a recheck. Only one task may do so.
    pub fn until_recheck(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.has_rechecks.notified())
    }

    /// Takes the blocks that need a recheck.
    pub fn take_rechecks(&self) -> LostBlocks {
        std::mem::take(&mut self.to_recheck.lock())
    }

    /// Asks for a recheck of the listed blocks that a write replaces or frees, once it is durable.
    pub(crate) fn watch_write(
        self: &Arc<Self>,
        listed: &LostBlocks,
        head: &WriteHead,
        respond: Respond,
    ) -> Respond {
        if listed.is_empty() {
            return respond;
        }

        let mut spans = Vec::new();
        for slot in &head.slots {
            let written = BlockSpan::new(BlockNo::new(head.mirror, slot.index), slot.len);
            for run in listed.overlapping(written) {
                spans.extend(run.certain().overlap(written));
            }
        }

        let news = Arc::clone(self);
        Box::new(move |reply| {
            if matches!(reply, Reply::Written | Reply::WrittenSlowly { .. }) {
                for span in spans {
                    news.ask_for_recheck(span);
                }
            }
            respond(reply);
        })
    }
}
