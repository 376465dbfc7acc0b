//! A disk's device together with its front, if it has one. It sends each call to the right half.
//!
//! Invariants:
//! - A flush of new data gives the next *stamp* durably to the back, and then to the front. So the
//!   back has the front's stamp or the next one. Otherwise one half was restored without the other.
//! - Such halves keep their stamps until the disk's label records the doubt.
//! - A flush leaves a back alone that has no new data.
//!
//! Excludes: the format (`halves`), and a front that moves (`moving`).

pub(crate) mod moving;

use crate::api::BlockDevice;
use crate::format::halves::{BackLabel, COPIES, FrontAreas};
use crate::format::{Geometry, OpenError};
use crate::shell::devices::fronts::ssd::{Front, Ssd, has_both_labels};
use crate::shell::devices::watched::WatchedDevice;
use bytes::Bytes;
use cluster::BoxFuture;
use moving::Target;
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, RwLock};

#[derive(Default)]
struct Stamps {
    /// The last stamp that both halves have.
    last: u64,
    /// The value of `data_writes` that it covers. `None` before the first flush.
    covered: Option<u64>,
}

/// Both halves of a disk as one device.
pub struct SplitDevice {
    pub(crate) back: Arc<WatchedDevice>,
    front: Mutex<Option<Arc<Front>>>,
    /// Signalled when `front` has changed.
    pub(crate) moved: Notify,
    areas: OnceLock<FrontAreas>,
    /// Where the front moves. Flushes and all calls to its areas share this lock, and each step of
    /// a move takes it alone.
    target: RwLock<Option<Target>>,
    /// The number of writes of data that have ended.
    data_writes: AtomicU64,
    stamps: tokio::sync::Mutex<Stamps>,
    is_out_of_step: AtomicBool,
}

impl SplitDevice {
    /// Wraps a device that has all of a disk.
    pub(crate) fn whole(back: Arc<dyn BlockDevice>) -> SplitDevice {
        SplitDevice {
            back: WatchedDevice::new(back),
            front: Mutex::new(None),
            moved: Notify::new(),
            areas: OnceLock::new(),
            target: RwLock::new(None),
            data_writes: AtomicU64::new(0),
            stamps: tokio::sync::Mutex::default(),
            is_out_of_step: AtomicBool::new(false),
        }
    }

    fn with_front(back: Arc<dyn BlockDevice>, front: Front, stamp: u64) -> SplitDevice {
        let mut device = SplitDevice::whole(back);
        device.areas = OnceLock::from(front.areas.clone());
        device.front = Mutex::new(Some(Arc::new(front)));
        device.stamps.get_mut().last = stamp;
        device
    }

    /// Pairs a device with a new front. The device's contents are lost, and the caller must format
    /// the result.
    pub fn create(
        back: Arc<dyn BlockDevice>,
        front: Front,
    ) -> BoxFuture<'static, io::Result<Arc<SplitDevice>>> {
        Box::pin(async move {
            // Other formats have their signatures in the first MiB.
            const SIGNATURE_BLOCKS: u64 = 256;
            crate::format::write_zeros(&*back, COPIES..SIGNATURE_BLOCKS).await?;
            let label = front.back_label(0).encode();
            back.write_and_flush(0, vec![label; 2]).await?;
            Ok(Arc::new(SplitDevice::with_front(back, front, 0)))
        })
    }

    /// Joins a back that has this label with its front. This only reads.
    pub fn open(
        back: Arc<dyn BlockDevice>,
        label: BackLabel,
        ssd: &Arc<Ssd>,
    ) -> BoxFuture<'_, Result<Arc<SplitDevice>, OpenError>> {
        Box::pin(async move {
            let front = ssd.open_front(label.front, label.disk).await?;
            let stamps = front.read_stamps().await;
            let of_front = stamps.iter().copied().max();

            // A damaged copy may have had the next stamp. The next flush then rewrites it.
            let front_slack = COPIES - stamps.len() as u64;
            let back_slack = u64::from(!has_both_labels(&*back).await);
            let is_in_step = |stamp: &u64| {
                *stamp <= label.stamp + back_slack && label.stamp <= stamp + 1 + front_slack
            };
            let agreed = of_front
                .filter(is_in_step)
                .map(|stamp| stamp.min(label.stamp));

            let highest = label.stamp.max(of_front.unwrap_or(0));
            let mut device = SplitDevice::with_front(back, front, agreed.unwrap_or(highest));
            device.is_out_of_step = AtomicBool::new(agreed.is_none());
            Ok(Arc::new(device))
        })
    }

    /// Whether the halves are from different times, so that the tags may not describe the data.
    pub fn is_out_of_step(&self) -> bool {
        self.is_out_of_step.load(Ordering::Acquire)
    }

    /// Gives both halves the same stamp again.
    pub(crate) async fn bring_in_step(&self) -> io::Result<()> {
        self.is_out_of_step.store(false, Ordering::Release);
        self.flush().await
    }

    pub(crate) fn back(&self) -> &Arc<WatchedDevice> {
        &self.back
    }

    pub(crate) fn front(&self) -> Option<Arc<Front>> {
        self.front.lock().clone()
    }

    /// Whether the device of either half does not answer.
    pub(crate) fn is_silent(&self) -> bool {
        self.back.is_silent() || self.front().is_some_and(|front| front.ssd().is_silent())
    }

    /// Returns an error if the device of either half has failed.
    pub(crate) fn require_working(&self) -> io::Result<()> {
        if let Some(front) = self.front() {
            front.ssd().require_working()?;
        }
        self.back.require_working()
    }

    /// Learns where the data of a whole disk lies.
    pub(crate) fn adopt(&self, first: &Geometry) {
        self.areas.get_or_init(|| FrontAreas::all(first));
    }

    /// Tests the back of a disk whose labels lie on an SSD. The next flush tests a write to it.
    pub(crate) async fn try_back(&self) -> io::Result<()> {
        if self.front().is_none() {
            return Ok(());
        }
        self.data_writes.fetch_add(1, Ordering::AcqRel);
        if self.back.read(0, 1).await.is_err() {
            self.back.read(1, 1).await?;
        }
        Ok(())
    }

    /// Writes to an area of the front, and flushes only the device that has it.
    pub(crate) async fn write_durably(&self, at: u64, parts: Vec<Bytes>) -> io::Result<()> {
        let target = self.target.read().await;
        if let Some(target) = &*target {
            target.repeat(at, &parts).await;
        }
        self.holder().write_and_flush(at, parts).await
    }

    fn is_data(&self, at: u64) -> bool {
        let areas = self.areas.get();
        areas.is_some_and(|areas| areas.locate(at, 1).is_none())
    }

    /// The device that has the areas of the front.
    fn holder(&self) -> Arc<dyn BlockDevice> {
        match self.front() {
            Some(front) => front,
            None => self.back.clone(),
        }
    }

    /// The caller holds `target`.
    async fn flush_halves(&self) -> io::Result<()> {
        let Some(front) = self.front() else {
            return self.back.flush().await;
        };
        if self.is_out_of_step() {
            self.back.flush().await?;
            return front.flush().await;
        }

        let mut stamps = self.stamps.lock().await;
        let data_writes = self.data_writes.load(Ordering::Acquire);
        if stamps.covered == Some(data_writes) {
            return front.flush().await;
        }
        if stamps.covered.is_none() {
            // A daemon that has crashed may have left the front's stamp in a cache.
            front.flush().await?;
        }

        let next = stamps.last + 1;
        let at = next % COPIES;
        let label = front.back_label(next).encode();
        self.back.write_and_flush(at, vec![label]).await?;
        front.write_stamp(at, next).await?;
        front.flush().await?;

        stamps.last = next;
        stamps.covered = Some(data_writes);
        Ok(())
    }
}

impl BlockDevice for SplitDevice {
    fn blocks(&self) -> u64 {
        self.back.blocks()
    }

    fn measure(&self) -> BoxFuture<'_, io::Result<u64>> {
        self.back.measure()
    }

    fn resize(&self, blocks: u64) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            self.back.resize(blocks).await?;
            self.back.rely_on(blocks);
            Ok(())
        })
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        if self.is_data(at) {
            return self.back.read(at, count);
        }
        Box::pin(async move {
            let _target = self.target.read().await;
            self.holder().read(at, count).await
        })
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            if self.is_data(at) {
                let written = self.back.write(at, parts).await;
                self.data_writes.fetch_add(1, Ordering::AcqRel);
                return written;
            }

            let target = self.target.read().await;
            if let Some(target) = &*target {
                target.repeat(at, &parts).await;
            }
            self.holder().write(at, parts).await
        })
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let target = self.target.read().await;
            let flushed = self.flush_halves().await;
            if let (Some(target), Err(error)) = (&*target, &flushed) {
                target.note_failed_flush(error);
            }
            flushed
        })
    }

    fn write_and_flush(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let target = self.target.read().await;
            if target.is_none() && self.front().is_none() {
                return self.back.write_and_flush(at, parts).await;
            }
            drop(target);
            self.write(at, parts).await?;
            self.flush().await
        })
    }

    fn zero_quickly(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let target = self.target.read().await;
            target.is_none() && !self.is_data(at) && self.holder().zero_quickly(at, count).await
        })
    }

    fn discard(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        self.back.discard(at, count)
    }

    fn is_buffered(&self) -> bool {
        self.back.is_buffered() || self.holder().is_buffered()
    }

    fn into_split(self: Arc<Self>) -> Option<Arc<SplitDevice>> {
        Some(self)
    }
}
