//! Adapts the writes of programs to slow disks: scattered overwrites wait (`blocks::scatter`), and
//! streams leave in bursts and stay longer in one mirror.

use super::disk::{DiskShared, State};
use super::flush::flushed;
use crate::api::{Content, Extent, FlushTarget, ObjectId, Operation, Write, WriteClass};
use cluster::{Instant, MirrorId};
use smallvec::SmallVec;
use std::time::Duration;

/// The speed of a mirror that gets data of an operation.
pub(super) struct Pause {
    mirror: MirrorId,
    /// See [`mirror::Mirrors::scatter_pause`].
    pause: Option<Duration>,
    /// Such disks learn nothing from slow flushes, so a burst does not probe them.
    is_on_flash: bool,
}

pub(super) type Pauses = SmallVec<Pause, 2>;

fn data_writes(operation: &Operation) -> impl Iterator<Item = &Write> {
    let writes = operation.writes.iter();
    writes.filter(|write| write.class.is_data() && matches!(write.content, Content::Data(_)))
}

impl State {
    /// Notes an operation that the write-behind is about to get.
    pub(super) fn note_pace(&mut self, now: Instant, operation: &Operation, pauses: &Pauses) {
        for Pause {
            mirror,
            pause,
            is_on_flash,
        } in pauses
        {
            self.allocator.set_slow(*mirror, pause.is_some());
            if *is_on_flash {
                self.scatter.end_probing(now, *mirror);
            }
            if pause.is_none() && self.scatter.is_fast(now, *mirror) {
                continue;
            }
            let is_slow = pause.is_some();
            let pause = pause.unwrap_or_default();

            for write in data_writes(operation).filter(|write| write.block.mirror == *mirror) {
                if is_slow && write.class == WriteClass::FreshData {
                    self.wb.note_slow_data(write.object);
                }

                let blocks = Extent {
                    start: write.block,
                    len: write.len,
                };
                // New blocks lie side by side, and a dirty block has paid for its seek.
                if !self.allocator.is_pending(write.block) && !self.wb.touches(blocks) {
                    let is_cached = self.cache.vouches(write.object, write.block);
                    self.scatter
                        .note(now, write.object, blocks, is_cached, pause);
                }
            }
        }
    }
}

impl DiskShared {
    /// The caller must not hold the disk's lock.
    pub(super) fn pauses(&self, operation: &Operation) -> Pauses {
        let mut pauses = Pauses::new();
        for write in data_writes(operation) {
            let mirror = write.block.mirror;
            if pauses.iter().all(|other| other.mirror != mirror) {
                pauses.push(Pause {
                    mirror,
                    pause: self.node.mirrors.scatter_pause(mirror),
                    is_on_flash: self.config().is_on_flash(mirror),
                });
            }
        }
        pauses
    }

    /// Waits until a file has paid for its scattered writes.
    pub(super) async fn pace(&self, file: ObjectId) {
        let mut flush = None;
        let wait = {
            let state = &mut *self.state.lock();
            let wait = state.scatter.wait(file, |file| state.wb.is_unsaved(file));
            if wait.needs_flush {
                flush = self.begin_flush(state, &[FlushTarget::Essentials(file)]);
            }
            wait
        };

        if let Some(flush) = flush {
            // If the flush breaks, the program's next `fsync` reports the loss.
            flushed(flush).await;
            let now = self.node.cluster.now();
            self.state.lock().scatter.flushed(now, file, &wait);
        }

        let now = self.node.cluster.now();
        if wait.until > now {
            tokio::time::sleep(wait.until.since(now)).await;
        }
    }
}
