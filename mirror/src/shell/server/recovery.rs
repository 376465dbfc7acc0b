//! Answers the questions of a recovery: how far the disks have got, and which groups are uncertain.
//!
//! Excludes: what follows from the answers (`repairs::compare`, `repairs::recovery`).

use super::{Copy, Server};
use crate::format::log_note::Doubt;
use crate::message::{Reply, UNCERTAIN_BYTES, Writer};
use crate::repairs::positions::{DiskReport, NodeReport};
use crate::shell::disk::{Faulted, config_sync};
use bytes::Bytes;
use cluster::config::MemberState;
use cluster::{MirrorId, View};

impl Server {
    /// This node's answer to `Request::Positions`. If a disk fails or hangs meanwhile, the next
    /// epoch excludes it.
    pub(super) async fn positions(&self) -> Reply {
        let view = self.view();
        let collect = async {
            self.all_open().await;
            let mut report = NodeReport::default();
            for (id, disk) in self.disks() {
                if !view.config.serves(id) || view.config.node_of(id) != Some(view.me) {
                    continue;
                }

                // A write of the last epoch that ended after this report would look lost.
                if !disk.barrier().await {
                    return Reply::Faulted;
                }
                let carried = config_sync::at_start(&disk).await;
                let forgotten = carried.and_then(|carried| view.config.forgotten_time(id, carried));
                let known = disk.with(|core| DiskReport {
                    recovered: core.label().last_recovery(),
                    timeline: core.timeline().clone(),
                    heard: core.heard.clone(),
                    forgotten,
                });
                report.disks.insert(id, known);
            }

            report.heard = self.heard.lock().clone();
            Reply::Positions(report)
        };

        tokio::select! {
            biased;
            reply = collect => reply,
            epoch = self.epoch_after(view.epoch()) => Reply::Stale { epoch },
        }
    }

    /// Reports the uncertain groups of a copy that follow `after`, with their contents.
    pub(super) async fn uncertain(
        &self,
        copy: &Copy,
        mirror: MirrorId,
        after: Option<(Writer, u64)>,
    ) -> Result<(Reply, Vec<Bytes>), Reply> {
        // Writes that were accepted in older epochs must be durable or refused before they are
        // reported.
        if !copy.disk.barrier().await {
            return Err(Reply::Faulted);
        }

        // The peer asks again until the next epoch begins.
        if withholds_groups(&self.view(), mirror, copy) {
            return Err(Reply::Refused);
        }

        let epoch = self.view().epoch();
        if !copy.is_syncing() && !copy.disk.can_be_source(mirror, epoch).await {
            return Err(Reply::Faulted);
        }

        let (found, more) = copy
            .disk
            .uncertain(mirror, after, UNCERTAIN_BYTES)
            .await
            .map_err(|Faulted| Reply::Faulted)?;
        let mut parts = Vec::new();
        let mut groups = Vec::with_capacity(found.len());
        for (head, data) in found {
            parts.extend(data.into_iter().flatten());
            groups.push(head);
        }
        Ok((Reply::Uncertain { groups, more }, parts))
    }
}

/// Whether this recovery is about to outdate a copy here, because its log was damaged. No other
/// copy may take its uncertain groups, since these may depend on one that it has lost.
fn withholds_groups(view: &View, mirror: MirrorId, copy: &Copy) -> bool {
    let Some(node) = view.config.nodes.get(&view.me) else {
        return false;
    };
    let is_doubted = copy.disk.with(|core| {
        core.label().log_note.doubt != Doubt::None && core.label().epoch < node.recovered
    });
    is_doubted && copy.state == MemberState::InSync && view.config.in_sync_disks(mirror).len() > 1
}
