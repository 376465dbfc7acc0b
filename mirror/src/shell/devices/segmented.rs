//! A device in logical blocks. It sends each call to its segments, and salts the tags.
//!
//! Excludes: the places (`segments`), and the rules of the salt (`salt`).

use crate::api::BlockDevice;
use crate::format::Label;
use crate::format::segments::{Place, Segments};
use crate::shell::fronts::split::SplitDevice;
use bytes::Bytes;
use cluster::buffer::Buffer;
use cluster::{BLOCK_SIZE, BoxFuture};
use parking_lot::RwLock;
use std::io;
use std::sync::Arc;

pub(crate) struct SegmentedDevice {
    pub raw: Arc<SplitDevice>,
    segments: RwLock<Segments>,
}

pub(crate) fn blocks_in(parts: &[Bytes]) -> u64 {
    (parts.iter().map(Bytes::len).sum::<usize>() / BLOCK_SIZE) as u64
}

impl SegmentedDevice {
    /// Wraps a device. It has neither a bitmap nor tags until `adopt`.
    pub(crate) fn new(raw: Arc<dyn BlockDevice>) -> SegmentedDevice {
        let split = Arc::clone(&raw).into_split();
        SegmentedDevice {
            raw: split.unwrap_or_else(|| Arc::new(SplitDevice::whole(raw))),
            segments: RwLock::default(),
        }
    }

    /// Uses the segments of a label from now on.
    pub(crate) fn adopt(&self, label: &Label) {
        self.raw.adopt(&label.geometry);
        *self.segments.write() = Segments::of(label);
    }

    /// The place of blocks that can go to the device as they are. That holds for most calls.
    fn plain(&self, at: u64, count: u64) -> Option<u64> {
        let place = self.segments.read().locate(at)?;
        (count <= place.blocks && place.salted.is_none()).then_some(place.at)
    }

    /// Cuts logical blocks at the ends of their segments.
    fn places(&self, at: u64, count: u64) -> io::Result<Vec<Place>> {
        let segments = self.segments.read();
        let mut places = Vec::new();
        let mut done = 0;
        while done < count {
            let Some(mut place) = segments.locate(at + done) else {
                let text = "beyond the end of the disk";
                return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
            };
            place.blocks = place.blocks.min(count - done);
            done += place.blocks;
            places.push(place);
        }
        Ok(places)
    }

    async fn read_places(&self, at: u64, count: usize) -> io::Result<Bytes> {
        let mut all = Vec::with_capacity(count * BLOCK_SIZE);
        for place in self.places(at, count as u64)? {
            let start = all.len();
            all.extend_from_slice(&self.raw.read(place.at, place.blocks as usize).await?);
            if let Some((salt, first)) = place.salted {
                salt.remove(&mut all[start..], first);
            }
        }
        Ok(all.into())
    }

    async fn write_places(&self, at: u64, parts: Vec<Bytes>) -> io::Result<()> {
        let places = self.places(at, blocks_in(&parts))?;
        let mut all = Buffer::joined(&parts);
        let mut start = 0;
        for place in &places {
            let end = start + place.blocks as usize * BLOCK_SIZE;
            if let Some((salt, _)) = place.salted {
                salt.apply(&mut all[start..end]);
            }
            start = end;
        }

        let mut rest = all.freeze();
        for place in places {
            let part = rest.split_to(place.blocks as usize * BLOCK_SIZE);
            self.raw.write(place.at, vec![part]).await?;
        }
        Ok(())
    }
}

impl BlockDevice for SegmentedDevice {
    fn blocks(&self) -> u64 {
        self.raw.blocks()
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        match self.plain(at, count as u64) {
            Some(at) => self.raw.read(at, count),
            None => Box::pin(self.read_places(at, count)),
        }
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        match self.plain(at, blocks_in(&parts)) {
            Some(at) => self.raw.write(at, parts),
            None => Box::pin(self.write_places(at, parts)),
        }
    }

    fn write_and_flush(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        match self.plain(at, blocks_in(&parts)) {
            Some(at) => self.raw.write_and_flush(at, parts),
            None => Box::pin(async move {
                self.write_places(at, parts).await?;
                self.raw.flush().await
            }),
        }
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        self.raw.flush()
    }

    fn discard(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            for place in self.places(at, count).unwrap_or_default() {
                if !self.raw.discard(place.at, place.blocks).await {
                    return false;
                }
            }
            true
        })
    }

    fn is_buffered(&self) -> bool {
        self.raw.is_buffered()
    }
}
