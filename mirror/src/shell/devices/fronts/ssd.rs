//! An SSD that holds the fronts of several disks, and each front as a device.
//!
//! Invariants:
//! - A front uses only extents that both copies of the SSD's label have durably.
//! - After a failed write or flush, all changes of all fronts fail. The kernel reports a loss only
//!   once, and not always to the disk that has suffered it.
//! - A silent SSD gives no space to a front, because a late write could still reach that space.
//!
//! Excludes: the format (`halves`), and the order between the halves (`split`).

use crate::api::BlockDevice;
use crate::format::halves::{
    BackLabel, COPIES, Extent, FrontAreas, FrontId, Half, SsdLabel, decode_stamp, encode_stamp,
    front_blocks, length,
};
use crate::format::{Geometry, Label, OpenError, read_label, read_label_copy, write_zeros};
use crate::shell::devices::watched::{WatchedDevice, blocks_in, require_size};
use bytes::Bytes;
use cluster::buffer::Buffer;
use cluster::unflushed::is_no_space;
use cluster::{BLOCK_SIZE, BoxFuture};
use parking_lot::RwLock;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::Mutex;

const MIB_BLOCKS: u64 = (1 << 20) / BLOCK_SIZE as u64;

/// Whether both labels of an SSD or a back are intact.
pub(super) async fn has_both_labels(device: &dyn BlockDevice) -> bool {
    let Ok(labels) = device.read(0, COPIES as usize).await else {
        return false;
    };
    let mut labels = labels.chunks(BLOCK_SIZE).map(Label::decode);
    labels.all(|label| matches!(label, Err(OpenError::Half(_))))
}

/// An open SSD. A device must have only one at a time.
pub struct Ssd {
    name: String,
    device: Arc<WatchedDevice>,
    label: RwLock<SsdLabel>,
    labelling: Mutex<()>,
    flushing: Mutex<()>,
}

impl Ssd {
    /// Uses a device that has this label. Messages call it `name`. A device that lacks the end of
    /// a front has failed, but `salvage` can still read it.
    pub fn new(name: String, device: Arc<dyn BlockDevice>, label: SsdLabel) -> Arc<Ssd> {
        let device = WatchedDevice::new(device);
        device.rely_on(label.needed_blocks());
        if let Err(error) = require_size(device.blocks(), label.needed_blocks()) {
            device.fail(&error);
        }

        Arc::new(Ssd {
            name,
            device,
            label: RwLock::new(label),
            labelling: Mutex::new(()),
            flushing: Mutex::new(()),
        })
    }

    /// Prepares a device for fronts. Everything that was on it is lost.
    pub fn format(
        device: &dyn BlockDevice,
        cluster: [u8; 16],
        uuid: [u8; 16],
    ) -> BoxFuture<'_, io::Result<SsdLabel>> {
        Box::pin(async move {
            let label = SsdLabel {
                cluster,
                uuid,
                generation: 1,
                extents: Vec::new(),
            };
            // Other formats have their signatures there.
            write_zeros(device, 0..MIB_BLOCKS).await?;
            device.write_and_flush(0, vec![label.encode(); 2]).await?;
            Ok(label)
        })
    }

    /// Its name for messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its identity.
    pub fn uuid(&self) -> [u8; 16] {
        self.label.read().uuid
    }

    /// Its fronts, each with the identity of its disk.
    pub fn fronts(&self) -> Vec<(FrontId, [u8; 16])> {
        self.label.read().fronts()
    }

    pub(crate) fn device(&self) -> &Arc<WatchedDevice> {
        &self.device
    }

    /// Whether it has vanished, has shrunk, or has failed a call.
    pub fn has_failed(&self) -> bool {
        self.require_working().is_err()
    }

    /// Whether a call has exceeded its time limit, and still hangs.
    pub fn is_silent(&self) -> bool {
        self.device.is_silent()
    }

    /// Gives it up, with all its disks.
    pub(crate) fn fail(&self, why: &io::Error) {
        self.device.fail(why);
    }

    /// Returns the reason as an error, if it has failed.
    pub fn require_working(&self) -> io::Result<()> {
        let working = self.device.require_working();
        working.map_err(|why| io::Error::other(format!("the SSD {} has failed: {why}", self.name)))
    }

    /// Returns an error if it is silent.
    pub fn require_answers(&self) -> io::Result<()> {
        if self.is_silent() {
            return Err(self.silence());
        }
        Ok(())
    }

    pub(crate) fn silence(&self) -> io::Error {
        io::Error::other(format!(
            "the SSD {} does not respond; see the kernel's log and 'pulsar status'",
            self.name
        ))
    }

    /// The number of blocks that its fronts take.
    pub fn used_blocks(&self) -> u64 {
        let label = self.label.read();
        label
            .extents
            .iter()
            .map(|extent| length(&extent.blocks))
            .sum()
    }

    /// Reads the labels. If one is damaged, or the reads prove nothing, the SSD must take new
    /// labels and return one, or fail.
    pub(crate) async fn probe(&self) -> io::Result<()> {
        if !self.device.is_buffered() && has_both_labels(&*self.device).await {
            return Ok(());
        }

        let _one_at_a_time = self.labelling.lock().await;
        let label = self.label.read().clone();
        self.write_label(label).await?;
        let read = self.read_any_label().await;
        read.inspect_err(|error| self.fail(error))
    }

    /// Rewrites the labels if one is damaged, or lists other fronts than the open one.
    pub(crate) async fn mend_labels(&self) -> io::Result<()> {
        let _one_at_a_time = self.labelling.lock().await;
        let label = self.label.read().clone();
        for at in 0..COPIES {
            if let Err(OpenError::Half(half)) = read_label_copy(&*self.device, at).await
                && let Half::Ssd(copy) = *half
                && copy.extents == label.extents
            {
                continue;
            }

            tracing::warn!("a label of the SSD {} is damaged; rewriting it", self.name);
            return self.write_label(label).await;
        }
        Ok(())
    }

    async fn read_any_label(&self) -> io::Result<()> {
        if self.device.read(0, 1).await.is_err() {
            self.device.read(1, 1).await?;
        }
        Ok(())
    }

    /// The number of blocks that further fronts can have, also if the device was enlarged.
    pub fn free_blocks(&self) -> BoxFuture<'_, io::Result<u64>> {
        Box::pin(async move {
            let device_blocks = self.device.measure().await?;
            let gaps = self.label.read().gaps(device_blocks);
            Ok(gaps.iter().map(length).sum())
        })
    }

    /// The number of blocks that the fronts of a disk take.
    pub fn blocks_of_disk(&self, disk: [u8; 16]) -> u64 {
        let label = self.label.read();
        let own = label.extents.iter().filter(|extent| extent.disk == disk);
        own.map(|extent| length(&extent.blocks)).sum()
    }

    /// Sets space aside for the front of a disk that was formatted as `first`.
    pub fn add_front(
        self: &Arc<Self>,
        id: FrontId,
        disk: [u8; 16],
        first: Geometry,
        data_blocks: u64,
    ) -> BoxFuture<'_, io::Result<Front>> {
        Box::pin(async move {
            let front = self.front(id, disk, FrontAreas::all(&first));
            front.reserve(&first, data_blocks).await?;
            Ok(front)
        })
    }

    /// Opens one of its fronts. This only reads.
    pub fn open_front(
        self: &Arc<Self>,
        id: FrontId,
        disk: [u8; 16],
    ) -> BoxFuture<'_, Result<Front, OpenError>> {
        Box::pin(async move {
            let lacking = || OpenError::NoFront {
                ssd: self.name.clone(),
            };
            if !self.fronts().contains(&(id, disk)) {
                return Err(lacking());
            }

            let label = match read_label(&self.front(id, disk, FrontAreas::labels())).await {
                Ok(label) if label.uuid == disk => label,
                Ok(_) | Err(OpenError::NotPulsar) => return Err(lacking()),
                Err(error) => return Err(error),
            };
            Ok(self.front(id, disk, FrontAreas::all(&label.geometry)))
        })
    }

    /// Frees the space of a front. No back may name it any more.
    pub fn remove_front(&self, id: FrontId) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let _one_at_a_time = self.labelling.lock().await;
            let mut label = self.label.read().clone();
            label.extents.retain(|extent| extent.front != id);
            self.write_label(label).await
        })
    }

    fn front(self: &Arc<Self>, id: FrontId, disk: [u8; 16], areas: FrontAreas) -> Front {
        Front {
            ssd: Arc::clone(self),
            id,
            disk,
            areas,
        }
    }

    /// Both copies get the label, so that a bad sector hides no front. The older one goes first.
    async fn write_label(&self, mut label: SsdLabel) -> io::Result<()> {
        for _ in 0..COPIES {
            label.generation += 1;
            let at = label.generation % COPIES;
            self.flush_with(self.device.write_and_flush(at, vec![label.encode()]))
                .await?;
        }
        self.device.rely_on(label.needed_blocks());
        *self.label.write() = label;
        Ok(())
    }

    async fn write(&self, at: u64, parts: Vec<Bytes>) -> io::Result<()> {
        self.require_working()?;
        let written = self.device.write(at, parts).await;
        if let Err(error) = &written
            && !is_no_space(error)
        {
            self.fail(error);
            return self.require_working();
        }
        written
    }

    /// Runs a call that flushes. Even a lack of space is final here, because the other disks would
    /// not repeat their writes.
    async fn flush_with(&self, call: BoxFuture<'_, io::Result<()>>) -> io::Result<()> {
        // The page cache reports a loss to only one of several flushes.
        let _alone = if self.device.is_buffered() {
            Some(self.flushing.lock().await)
        } else {
            None
        };

        self.require_working()?;
        if let Err(error) = call.await {
            self.fail(&error);
        }
        self.require_working()
    }

    fn lack_of_space(&self, count: u64) -> io::Error {
        let gaps = self.label.read().gaps(self.device.blocks());
        let free: u64 = gaps.iter().map(length).sum();
        let name = &self.name;
        if free >= count {
            return io::Error::other(format!(
                "the SSD {name} has too many pieces of fronts; move a front to another SSD or \
                 partition with 'pulsar disk front'"
            ));
        }
        io::Error::other(format!(
            "the SSD {name} has {} MiB free, but the front needs {} MiB more; enlarge the SSD, or \
             move a front away with 'pulsar disk front'",
            free / MIB_BLOCKS,
            count.div_ceil(MIB_BLOCKS)
        ))
    }
}

/// The front of a disk. As a device, it has the block numbers of the whole disk, without the data.
pub struct Front {
    ssd: Arc<Ssd>,
    id: FrontId,
    disk: [u8; 16],
    pub(crate) areas: FrontAreas,
}

fn outside() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "beyond the end of the front")
}

impl Front {
    /// The SSD that holds it.
    pub fn ssd(&self) -> &Arc<Ssd> {
        &self.ssd
    }

    /// Its identity there.
    pub fn id(&self) -> FrontId {
        self.id
    }

    /// The label with which a back names this front.
    pub(crate) fn back_label(&self, stamp: u64) -> BackLabel {
        let ssd = self.ssd.label.read();
        BackLabel {
            cluster: ssd.cluster,
            disk: self.disk,
            ssd: ssd.uuid,
            front: self.id,
            stamp,
        }
    }

    /// Makes the front large enough for a disk with this many data blocks.
    pub(crate) async fn reserve(&self, first: &Geometry, data_blocks: u64) -> io::Result<()> {
        let ssd = &*self.ssd;
        let device = &*ssd.device;
        let _one_at_a_time = ssd.labelling.lock().await;
        let mut label = ssd.label.read().clone();
        let present = label.blocks_of(self.id);
        let count = front_blocks(first, data_blocks).saturating_sub(present);
        if count == 0 {
            return Ok(());
        }

        ssd.require_working()?;
        ssd.require_answers()?;
        let device_blocks = device.measure().await?.max(label.needed_blocks());
        device.resize(device_blocks).await?;
        let Some(chosen) = label.choose(count, device_blocks) else {
            return Err(ssd.lack_of_space(count));
        };

        for blocks in chosen {
            // A growth clears no tags, and an earlier front of this disk had the same salts.
            if present > 0 && !device.zero_quickly(blocks.start, length(&blocks)).await {
                write_zeros(device, blocks.clone()).await?;
            }
            label.append(Extent {
                disk: self.disk,
                front: self.id,
                blocks,
            });
        }
        self.flush().await?;
        ssd.write_label(label).await
    }

    /// The valid ones of the two stamps.
    pub(crate) async fn read_stamps(&self) -> Vec<u64> {
        let mut stamps = Vec::new();
        for at in 0..COPIES {
            if let Ok(pieces) = self.locate(at, 1)
                && let Ok(block) = self.read_pieces(pieces).await
            {
                stamps.extend(decode_stamp(self.id, &block));
            }
        }
        stamps
    }

    /// Writes one of the two stamps. The caller must flush.
    pub(crate) async fn write_stamp(&self, at: u64, stamp: u64) -> io::Result<()> {
        let pieces = self.locate(at, 1)?;
        self.write_pieces(pieces, vec![encode_stamp(self.id, stamp)])
            .await
    }

    /// Finds blocks of the front on the SSD.
    fn locate(&self, at: u64, count: u64) -> io::Result<Vec<Range<u64>>> {
        let label = self.ssd.label.read();
        label.locate(self.id, at, count).ok_or_else(outside)
    }

    /// Finds blocks of the disk on the SSD.
    fn pieces(&self, at: u64, count: u64) -> io::Result<Vec<Range<u64>>> {
        let at = self.areas.locate(at, count).ok_or_else(outside)?;
        self.locate(at, count)
    }

    async fn read_pieces(&self, pieces: Vec<Range<u64>>) -> io::Result<Bytes> {
        let device = &self.ssd.device;
        if let [only] = &pieces[..] {
            return device.read(only.start, length(only) as usize).await;
        }

        let mut all = Vec::new();
        for piece in pieces {
            all.extend_from_slice(&device.read(piece.start, length(&piece) as usize).await?);
        }
        Ok(all.into())
    }

    async fn write_pieces(&self, pieces: Vec<Range<u64>>, parts: Vec<Bytes>) -> io::Result<()> {
        if let [only] = &pieces[..] {
            return self.ssd.write(only.start, parts).await;
        }

        let mut rest = Buffer::joined(&parts).freeze();
        for piece in pieces {
            let part = rest.split_to(length(&piece) as usize * BLOCK_SIZE);
            self.ssd.write(piece.start, vec![part]).await?;
        }
        Ok(())
    }
}

impl BlockDevice for Front {
    /// Only the back knows where the disk ends.
    fn blocks(&self) -> u64 {
        u64::MAX
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async move {
            let pieces = self.pieces(at, count as u64)?;
            self.read_pieces(pieces).await
        })
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let pieces = self.pieces(at, blocks_in(&parts))?;
            self.write_pieces(pieces, parts).await
        })
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.ssd.flush_with(self.ssd.device.flush()))
    }

    fn write_and_flush(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let pieces = self.pieces(at, blocks_in(&parts))?;
            if let [only] = &pieces[..] {
                let both = self.ssd.device.write_and_flush(only.start, parts);
                return self.ssd.flush_with(both).await;
            }
            let both = Box::pin(async move {
                self.write_pieces(pieces, parts).await?;
                self.ssd.device.flush().await
            });
            self.ssd.flush_with(both).await
        })
    }

    fn zero_quickly(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Ok(pieces) = self.pieces(at, count) else {
                return false;
            };
            let device = &self.ssd.device;
            for piece in pieces {
                if !device.zero_quickly(piece.start, length(&piece)).await {
                    return false;
                }
            }
            true
        })
    }

    fn is_buffered(&self) -> bool {
        self.ssd.device.is_buffered()
    }
}
