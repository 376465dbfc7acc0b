//! Gives vacated space back to the storage, so that thin devices shrink and SSDs can erase it.
//!
//! Invariant: a write that is queued after a discard waits for it, if their blocks overlap. Other
//! writes never wait.

use super::Disk;
use crate::api::BlockDevice;
use crate::format::Addr;
use crate::replica::Incoming;
use std::ops::Range;
use std::sync::Arc;
use tokio::task::JoinHandle;

impl Disk {
    /// Starts to discard blocks of the data area. The discard ends even if the caller stops
    /// waiting. Its result says whether the storage wants discards.
    pub(crate) fn discard(self: &Arc<Self>, blocks: Range<Addr>) -> JoinHandle<bool> {
        self.discards
            .send_modify(|running| running.push(blocks.clone()));
        let disk = Arc::clone(self);
        let start = self.with(|core| core.geometry.data_start);
        tokio::spawn(async move {
            let is_wanted = disk
                .device
                .discard(start + blocks.start, blocks.end - blocks.start)
                .await;
            disk.discards.send_modify(|running| {
                if let Some(at) = running.iter().position(|other| *other == blocks) {
                    running.remove(at);
                }
            });
            is_wanted
        })
    }

    /// Waits for the discards that could destroy these writes.
    pub(super) async fn after_discards(&self, writes: &[Incoming]) {
        let hits = |blocks: &Range<Addr>| {
            writes.iter().any(|write| {
                write
                    .head
                    .slots
                    .iter()
                    .any(|slot| slot.has_data && blocks.contains(&slot.addr(write.base)))
            })
        };
        if self.discards.borrow().iter().any(hits) {
            let _ = self
                .discards
                .subscribe()
                .wait_for(|running| !running.iter().any(hits))
                .await;
        }
    }
}
