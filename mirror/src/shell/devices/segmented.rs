//! A device in logical blocks. It sends each call to its segments, and salts the tags.
//!
//! Excludes: the places (`segments`), and the rules of the salt (`salt`).

use crate::api::BlockDevice;
use crate::devices::suspects::ReadAttempt;
use crate::format::Label;
use crate::format::segments::{DevicePlace, Segments};
use crate::shell::devices::fronts::split::SplitDevice;
use crate::shell::devices::wary::WaryReader;
use crate::shell::devices::watched::blocks_in;
use bytes::Bytes;
use cluster::buffer::Buffer;
use cluster::{BLOCK_SIZE, BoxFuture};
use parking_lot::RwLock;
use std::io;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct SegmentedDevice {
    pub raw: Arc<SplitDevice>,
    pub reader: WaryReader,
    segments: RwLock<Segments>,
}

impl SegmentedDevice {
    /// Wraps a device. It has neither a bitmap nor tags until `adopt`.
    pub(crate) fn new(raw: Arc<dyn BlockDevice>, limit: Duration) -> SegmentedDevice {
        let split = Arc::clone(&raw).into_split();
        let raw = split.unwrap_or_else(|| Arc::new(SplitDevice::whole(raw)));
        SegmentedDevice {
            reader: WaryReader::new(Arc::clone(&raw), limit),
            raw,
            segments: RwLock::default(),
        }
    }

    /// Uses the segments of a label from now on.
    pub(crate) fn adopt(&self, label: &Label) {
        self.raw.adopt(&label.geometry);
        *self.segments.write() = Segments::of(label);
    }

    /// Whether a read of this block, or of a run around it, has stalled the device.
    pub(crate) fn is_suspect(&self, at: u64) -> bool {
        let place = self.segments.read().locate(at);
        place.is_some_and(|place| self.reader.suspects().contains(place.at))
    }

    /// Whether even `read_again` would refuse this block.
    pub(crate) fn has_failed_twice(&self, at: u64) -> bool {
        let place = self.segments.read().locate(at);
        place.is_some_and(|place| self.reader.suspects().has_failed_twice(place.at))
    }

    /// Asks for the examination of a block whose error the caller does not handle.
    pub(crate) fn suspect(&self, at: u64) {
        if let Some(place) = self.segments.read().locate(at) {
            self.reader.suspects().add(place.at..place.at + 1);
            self.reader.news().notify_one();
        }
    }

    /// The blocks that have become suspects since the last call.
    pub(crate) fn take_new_suspects(&self) -> Vec<u64> {
        let places = self.reader.suspects().take_new();
        let segments = self.segments.read();
        places.into_iter().map(|at| segments.logical(at)).collect()
    }

    /// Reads a block in its second attempt.
    pub(crate) async fn read_again(&self, at: u64) -> io::Result<Bytes> {
        self.read_places(at, 1, ReadAttempt::Second).await
    }

    /// The place of blocks that can go to the device as they are. That holds for most calls.
    fn plain(&self, at: u64, count: u64) -> Option<u64> {
        let place = self.segments.read().locate(at)?;
        (count <= place.blocks && place.salted.is_none()).then_some(place.at)
    }

    /// Cuts logical blocks at the ends of their segments.
    fn places(&self, at: u64, count: u64) -> io::Result<Vec<DevicePlace>> {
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

    async fn read_places(&self, at: u64, count: usize, attempt: ReadAttempt) -> io::Result<Bytes> {
        let mut all = Vec::with_capacity(count * BLOCK_SIZE);
        for place in self.places(at, count as u64)? {
            let start = all.len();
            let count = place.blocks as usize;
            let read = self.reader.read(self.raw.clone(), place.at, count, attempt);
            all.extend_from_slice(&read.await?);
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
            let write = self.raw.write(place.at, vec![part]);
            self.reader.overwrite(place.at, place.blocks, write).await?;
        }
        Ok(())
    }
}

impl BlockDevice for SegmentedDevice {
    fn blocks(&self) -> u64 {
        self.raw.blocks()
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        let attempt = ReadAttempt::First;
        match self.plain(at, count as u64) {
            Some(at) => Box::pin(self.reader.read(self.raw.clone(), at, count, attempt)),
            None => Box::pin(self.read_places(at, count, attempt)),
        }
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        let count = blocks_in(&parts);
        match self.plain(at, count) {
            Some(at) => Box::pin(self.reader.overwrite(at, count, self.raw.write(at, parts))),
            None => Box::pin(self.write_places(at, parts)),
        }
    }

    fn write_and_flush(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        let count = blocks_in(&parts);
        match self.plain(at, count) {
            Some(at) => {
                let write = self.raw.write_and_flush(at, parts);
                Box::pin(self.reader.overwrite(at, count, write))
            }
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
