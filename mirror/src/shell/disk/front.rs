//! What a disk does differently with a front, and the move of a front while the disk serves.
//!
//! Invariant: a disk gains or loses its front only while no batch is in flight.
//!
//! Excludes: the halves themselves (`shell::devices::fronts`).

mod copier;

use super::Disk;
use crate::api::Kind;
use crate::format::halves::{COPIES, FrontId, front_blocks};
use crate::format::segments::Area;
use crate::message::WriteMode;
use crate::server::disk_core::Incoming;
use crate::shell::devices::fronts::split::moving::MoveError;
use crate::shell::devices::fronts::ssd::{Front, Ssd};
use copier::Copier;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A program probably waits for a group with at most this many blocks.
const AWAITED_BLOCKS_MAX: usize = 32;
/// Such groups come from a busy program if they follow each other within this time.
const AWAITED_GAP_MAX: Duration = Duration::from_secs(1);

/// Receives the number of blocks that a move has copied, and their total.
pub type MoveProgress<'a> = &'a (dyn Fn(u64, u64) + Send + Sync);

/// The arrivals of the last two groups that programs have probably waited for.
#[derive(Default)]
pub(super) struct Awaited {
    last: Option<Instant>,
    before: Option<Instant>,
}

impl Disk {
    pub(crate) fn front(&self) -> Option<Arc<Front>> {
        self.device.segmented().raw.front()
    }

    pub(super) fn has_front(&self) -> bool {
        self.front().is_some()
    }

    /// The size that a front of this disk has.
    pub(crate) fn front_blocks(&self) -> u64 {
        self.with(|core| front_blocks(&core.label().geometry, core.geometry.data_blocks))
    }

    /// Sends fresh data through the log while programs sync small writes. Their batches would
    /// otherwise wait for the back. At other times, streams spare the SSD.
    pub(super) fn shield_small_writes(&self, group: &mut Incoming) {
        if !self.has_front() {
            return;
        }

        let head = &mut group.head;
        let mut awaited = self.awaited.lock();
        if head.fresh_data {
            let is_old = |arrival: Instant| arrival.elapsed() > 2 * AWAITED_GAP_MAX;
            head.fresh_data = awaited.before.is_none_or(is_old);
            return;
        }

        let is_small = head.mode == WriteMode::Normal && head.slots.len() <= AWAITED_BLOCKS_MAX;
        let mut slots = head.slots.iter();
        if is_small && slots.any(|slot| slot.has_data && slot.tag.kind == Kind::Data) {
            awaited.before = awaited.last.replace(Instant::now());
        }
    }

    /// Moves the front to a new one on an SSD, or else back to the disk's own device. The caller
    /// must not drop this future while the disk stays in use.
    pub(crate) async fn move_front(
        &self,
        to: Option<(Arc<Ssd>, FrontId)>,
        progress: MoveProgress<'_>,
    ) -> io::Result<()> {
        let _same_size = self.growing.lock().await;
        let front = match to {
            Some((ssd, id)) => Some(self.new_front(&ssd, id).await?),
            None if self.has_front() => None,
            None => return Ok(()),
        };

        let device = &self.device.segmented().raw;
        device.begin_move(front, self.device.limit).await;
        let mut copier = Copier::new(self);
        let copied = tokio::select! {
            biased;
            copied = copier.copy_all(progress) => copied,
            silence = self.silence() => {
                // Calls that hang hold the move's lock, and a replacement must not wait for them.
                let device = Arc::clone(device);
                tokio::spawn(async move { device.abandon_move().await });
                return Err(silence);
            }
        };

        let _appending = self.appending.write().await;
        let _labelling = self.labelling.lock().await;
        if let Err(error) = copied.and_then(|()| self.require_working()) {
            device.abandon_move().await;
            return Err(error);
        }

        let label = self.with(|core| core.label().clone());
        match device.end_move(&label).await {
            Ok(()) => {
                // The bad sectors have stayed at the old place.
                let reader = &self.device.segmented().reader;
                reader.suspects().forget(0..COPIES);
                for area in Area::all(&label) {
                    reader.suspects().forget(area.blocks);
                }
                self.tell_tags_lost(copier.lost_tags);
                Ok(())
            }
            Err(MoveError::Abandoned(error)) => Err(error),
            Err(MoveError::Fatal(error)) => {
                self.fault(&error);
                self.device.abandon();
                Err(error)
            }
        }
    }

    /// Makes a move fail at its next step. Returns false if there is none.
    pub(crate) async fn cancel_move(&self) -> bool {
        self.device.segmented().raw.cancel_move().await
    }

    /// Waits until either half of the disk hangs.
    async fn silence(&self) -> io::Error {
        let _ = self.condition().wait_for(|c| c.silent).await;
        match self.front() {
            Some(front) if front.ssd().is_silent() => front.ssd().silence(),
            _ => io::Error::other(
                "the disk has dropped out; see 'pulsar status', and try again when it is back",
            ),
        }
    }

    async fn new_front(&self, ssd: &Arc<Ssd>, id: FrontId) -> io::Result<Front> {
        let (uuid, first) = self.with(|core| (core.label().uuid, core.label().geometry));
        let data_blocks = self.data_blocks();
        let owner = Arc::clone(ssd);
        let adding = async move { owner.add_front(id, uuid, first, data_blocks).await };
        ssd.unless_silent(self.device.limit, Box::pin(adding)).await
    }

    fn require_working(&self) -> io::Result<()> {
        if self.is_faulted() {
            return Err(io::Error::other("the disk has failed"));
        }
        Ok(())
    }
}
