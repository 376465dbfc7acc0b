//! The steps in which a front moves: to an SSD, to another one, or back to its disk.
//!
//! Invariants:
//! - The old place stays complete, and counts until the labels of the back change. By then the new
//!   place has the same contents durably. So a crash leaves a whole disk.
//! - Before that, a failure or a silence of the new place ends only the move.
//!
//! Excludes: the order and the pace of the steps (`disk::front`).

use super::{SplitDevice, Stamps};
use crate::api::BlockDevice;
use crate::format::Label;
use crate::format::halves::COPIES;
use crate::shell::devices::fronts::impatient::ImpatientFront;
use crate::shell::devices::fronts::ssd::Front;
use bytes::Bytes;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::RwLockWriteGuard;

/// The new place of a front.
pub(super) struct Target {
    /// `None` if that is the back.
    front: Option<Arc<ImpatientFront>>,
    device: Arc<dyn BlockDevice>,
    /// Why it gets no further writes.
    failure: OnceLock<String>,
}

/// Both places of a front. No other call reaches them while this value lives.
pub(crate) struct Places<'a> {
    pub old: Arc<dyn BlockDevice>,
    pub new: Arc<dyn BlockDevice>,
    _alone: RwLockWriteGuard<'a, Option<Target>>,
}

/// Why a move has not ended.
pub(crate) enum MoveError {
    /// The disk works as before.
    Abandoned(io::Error),
    /// The disk must not write again, because only its back knows which place counts.
    Fatal(io::Error),
}

impl Target {
    /// Repeats a write to the old place. The labels follow in the last step.
    pub(super) async fn repeat(&self, at: u64, parts: &[Bytes]) {
        if at >= COPIES
            && self.failure.get().is_none()
            && let Err(error) = self.device.write(at, parts.to_vec()).await
        {
            let _ = self.failure.set(error.to_string());
        }
    }

    /// A disk survives a flush without space by repeating its own writes. It does not repeat those
    /// of a move to its back.
    pub(super) fn note_failed_flush(&self, error: &io::Error) {
        if self.front.is_none() {
            let _ = self.failure.set(error.to_string());
        }
    }

    fn require_complete(&self) -> io::Result<()> {
        match self.failure.get() {
            Some(why) => Err(io::Error::other(why.clone())),
            None => Ok(()),
        }
    }

    /// Completes the new place. Returns the block that makes it count.
    async fn complete(&self, label: &Label, stamp: u64) -> io::Result<Bytes> {
        self.require_complete()?;
        let Some(front) = &self.front else {
            return Ok(label.encode());
        };

        for at in 0..COPIES {
            front.write(at, vec![label.encode()]).await?;
            front.write_stamp(at, stamp).await?;
        }
        front.flush().await?;
        Ok(front.inner.back_label(stamp).encode())
    }
}

impl SplitDevice {
    /// Sends each write to the new place too, from now on. A new SSD may take `limit` for a call.
    pub(crate) async fn begin_move(&self, to: Option<Front>, limit: Duration) {
        let front = to.map(|front| ImpatientFront::new(front, limit));
        let mut device: Arc<dyn BlockDevice> = self.back.clone();
        if let Some(front) = &front {
            device = front.clone();
        }
        *self.target.write().await = Some(Target {
            front,
            device,
            failure: OnceLock::new(),
        });
    }

    pub(crate) async fn abandon_move(&self) {
        *self.target.write().await = None;
    }

    /// Makes the next step fail. Returns false if no front is moving.
    pub(crate) async fn cancel_move(&self) -> bool {
        let target = self.target.read().await;
        if let Some(target) = &*target {
            let _ = target
                .failure
                .set("an administrator has cancelled the move".into());
        }
        target.is_some()
    }

    /// Begins a step in which the caller copies some blocks.
    pub(crate) async fn lock_places(&self) -> io::Result<Places<'_>> {
        let alone = self.target.write().await;
        let target = alone.as_ref().expect("a move has begun");
        target.require_complete()?;
        Ok(Places {
            old: self.holder(),
            new: Arc::clone(&target.device),
            _alone: alone,
        })
    }

    /// Makes the new place count. The caller must keep `label` the disk's newest one meanwhile.
    pub(crate) async fn end_move(&self, label: &Label) -> Result<(), MoveError> {
        let mut alone = self.target.write().await;
        let target = alone.take().expect("a move has begun");
        // The back may be the new place, so the flush must reach it.
        self.data_writes.fetch_add(1, Ordering::AcqRel);
        self.flush_halves().await.map_err(MoveError::Fatal)?;

        let mut stamps = self.stamps.lock().await;
        let next = match self.front() {
            Some(_) => stamps.last + 1,
            None => label.generation + 1,
        };
        let block = target.complete(label, next).await;
        let block = block.map_err(MoveError::Abandoned)?;

        // The older copy goes first, so that a torn write never destroys the only current label.
        for at in [next % COPIES, (next + 1) % COPIES] {
            let written = self.back.write_and_flush(at, vec![block.clone()]).await;
            written.map_err(MoveError::Fatal)?;
        }

        *stamps = Stamps {
            last: next,
            covered: None,
        };
        *self.front.lock() = target.front.map(|front| Arc::clone(&front.inner));
        self.moved.notify_waiters();
        Ok(())
    }
}
