//! The places of a disk's bitmap, tags and data, also after the disk has grown.
//!
//! A *segment* has a bitmap, tags and data, in this order. Formatting lays out the first one. A
//! growth moves nothing: it extends the last segment's data, and appends further segments. Each has
//! tables for as much data as all segments before it, so only the last one is partly used.
//!
//! The rest of the crate uses *logical* block numbers, in which each of the three areas is one
//! range. The labels, the configuration and the log have the same numbers as on the device.
//!
//! Invariant: the places follow from the first segment alone, whatever the steps of growth were.
//!
//! Excludes: I/O (`shell::devices::segmented`), and the steps of a growth (`shell::disk::growth`).

use crate::format::halves::COPIES;
use crate::format::{
    Addr, BITS_PER_BLOCK, DATA_BLOCKS_MAX, Geometry, Label, Salt, TAGS_PER_BLOCK, get_u64,
};

/// The logical start of the bitmap. No device has so many blocks.
const BITMAP_START: u64 = 1 << 60;
/// The logical start of the tag table.
const TAGS_START: u64 = 2 << 60;
/// This many doublings take the smallest disk beyond the largest size.
const ADDED_SEGMENTS_MAX: usize = 23;
/// The size of an encoded [`Growth`], at most.
pub(crate) const GROWTH_BYTES: usize = 8 + 8 * ADDED_SEGMENTS_MAX;

/// What a disk has gained since it was formatted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// The number of data blocks behind those of the first segment.
    pub(crate) data_blocks: u64,
    /// The salt of each segment that holds some of them.
    pub(crate) salts: Vec<Salt>,
}

impl Growth {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.data_blocks.to_le_bytes().to_vec();
        for salt in &self.salts {
            bytes.extend(salt.0.to_le_bytes());
        }
        bytes
    }

    /// Returns `None` if the disk would be too large.
    pub(crate) fn decode(first: &Geometry, bytes: &[u8]) -> Option<Growth> {
        let data_blocks = get_u64(bytes, 0);
        if data_blocks > DATA_BLOCKS_MAX - first.data_blocks {
            return None;
        }

        let count = segments_for(first, first.data_blocks + data_blocks).count();
        let salts = (1..count).map(|n| Salt(get_u64(bytes, 8 * n))).collect();
        Some(Growth { data_blocks, salts })
    }
}

/// A segment's share of one area.
#[derive(Clone, Copy, Debug)]
struct Extent {
    /// The area's blocks in earlier segments.
    before: u64,
    /// The first block on the device.
    start: u64,
    blocks: u64,
}

impl Extent {
    fn end(&self) -> u64 {
        self.start + self.blocks
    }

    /// The share that continues this one in the next segment.
    fn continued(&self, start: u64, blocks: u64) -> Extent {
        Extent {
            before: self.before + self.blocks,
            start,
            blocks,
        }
    }

    /// Finds a block of the area.
    fn locate(&self, block: u64) -> Option<DevicePlace> {
        let within = block.checked_sub(self.before)?;
        (within < self.blocks).then(|| DevicePlace {
            at: self.start + within,
            blocks: self.blocks - within,
            salted: None,
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Segment {
    bitmap: Extent,
    tags: Extent,
    data: Extent,
}

impl Segment {
    fn first(geometry: &Geometry) -> Segment {
        let extent = |start, blocks| Extent {
            before: 0,
            start,
            blocks,
        };
        Segment {
            bitmap: extent(geometry.bitmap_start, geometry.bitmap_blocks),
            tags: extent(geometry.tags_start, geometry.tags_blocks),
            data: extent(geometry.data_start, geometry.data_blocks),
        }
    }

    fn next(&self) -> Segment {
        let bitmap_blocks = self.bitmap.before + self.bitmap.blocks;
        let data_blocks = bitmap_blocks * u64::from(BITS_PER_BLOCK);
        let tags_blocks = data_blocks / u64::from(TAGS_PER_BLOCK);

        let bitmap = self.bitmap.continued(self.data.end(), bitmap_blocks);
        let tags = self.tags.continued(bitmap.end(), tags_blocks);
        let data = self.data.continued(tags.end(), data_blocks);
        Segment { bitmap, tags, data }
    }

    /// Its bitmap and its tags on the device, as far as a disk with so many tag blocks uses them.
    pub(crate) fn tables(&self, tags_blocks: u64) -> std::ops::Range<u64> {
        // The first tags of its data may lie in the segment before, but its salt needs a block.
        let used = tags_blocks.saturating_sub(self.tags.before).max(1);
        self.bitmap.start..self.tags.start + used.min(self.tags.blocks)
    }

    /// The first block of its tags on the device.
    pub(crate) fn tags_start(&self) -> u64 {
        self.tags.start
    }
}

/// The segments that a disk needs for a number of data blocks.
pub(crate) fn segments_for(
    first: &Geometry,
    data_blocks: u64,
) -> impl Iterator<Item = Segment> + use<> {
    std::iter::successors(Some(Segment::first(first)), |last| Some(last.next()))
        .take_while(move |segment| segment.data.before < data_blocks)
}

/// The size of the smallest device on which a disk can have a number of data blocks.
pub(crate) fn device_blocks_for(first: &Geometry, data_blocks: u64) -> u64 {
    let last = segments_for(first, data_blocks).last();
    let end = last.map_or(0, |last| last.data.start + (data_blocks - last.data.before));
    end.max(first.blocks)
}

/// The number of data blocks that a disk can have on a device. That is never more than a new disk
/// would have there, so that a disk of the same size can replace it.
pub(crate) fn data_blocks_on(first: &Geometry, device_blocks: u64) -> u64 {
    let limit = Geometry::for_disk(device_blocks).map_or(0, |new| new.data_blocks);
    let mut fitting = 0;
    for Segment { data, .. } in segments_for(first, limit) {
        fitting += device_blocks.saturating_sub(data.start).min(data.blocks);
    }
    fitting.min(limit).max(first.data_blocks)
}

impl Label {
    /// The disk's areas with all growth, in logical blocks.
    pub fn logical_geometry(&self) -> Geometry {
        let data_blocks = self.geometry.data_blocks + self.growth.data_blocks;
        Geometry {
            blocks: device_blocks_for(&self.geometry, data_blocks),
            bitmap_start: BITMAP_START,
            bitmap_blocks: data_blocks.div_ceil(BITS_PER_BLOCK.into()),
            tags_start: TAGS_START,
            tags_blocks: data_blocks.div_ceil(TAGS_PER_BLOCK.into()),
            data_blocks,
            ..self.geometry
        }
    }

    /// The block of the device that holds a data block, if the disk has it.
    pub fn home_of(&self, addr: Addr) -> Option<u64> {
        let place = Segments::of(self).locate(self.geometry.data_start.checked_add(addr)?)?;
        (addr < self.logical_geometry().data_blocks).then_some(place.at)
    }
}

/// A part of a disk that its front holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The copies of the configuration, the log and the summary.
    Log,
    Bitmap,
    Tags(Salt),
}

/// Neighbouring blocks of one such part.
#[derive(Clone, Debug)]
pub(crate) struct Area {
    pub part: Part,
    /// The blocks of the device.
    pub blocks: std::ops::Range<u64>,
    /// The part's blocks in earlier segments.
    before: u64,
}

impl Area {
    /// The areas of a disk's front, without its labels.
    pub(crate) fn all(label: &Label) -> Vec<Area> {
        let tags_blocks = label.logical_geometry().tags_blocks;
        let mut areas = vec![Area {
            part: Part::Log,
            blocks: COPIES..label.geometry.bitmap_start,
            before: 0,
        }];
        for (segment, salt) in Segments::of(label).0 {
            areas.push(Area {
                part: Part::Bitmap,
                blocks: segment.bitmap.start..segment.bitmap.end(),
                before: segment.bitmap.before,
            });
            areas.push(Area {
                part: Part::Tags(salt),
                blocks: segment.tags.start..segment.tables(tags_blocks).end,
                before: segment.tags.before,
            });
        }
        areas
    }

    /// The number that a block of the device has within the whole bitmap or tag table.
    pub(crate) fn number_of(&self, at: u64) -> u32 {
        (self.before + at - self.blocks.start) as u32
    }
}

/// Where a logical block lies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DevicePlace {
    /// The block of the device.
    pub at: u64,
    /// This many logical blocks lie one after the other from there on.
    pub blocks: u64,
    /// For salted tags: their salt, and the data block of the first entry.
    pub salted: Option<(Salt, Addr)>,
}

/// The segments of one disk, each with its salt. Without any, all blocks lie at their own numbers.
#[derive(Debug, Default)]
pub(crate) struct Segments(Vec<(Segment, Salt)>);

impl Segments {
    pub(crate) fn of(label: &Label) -> Segments {
        let salts = std::iter::once(&label.salt).chain(&label.growth.salts);
        let segments = segments_for(&label.geometry, DATA_BLOCKS_MAX);
        Segments(segments.zip(salts.copied()).collect())
    }

    /// The logical number of a block of the device.
    pub(crate) fn logical(&self, at: u64) -> u64 {
        for (segment, _) in &self.0 {
            let areas = [
                (segment.bitmap, BITMAP_START),
                (segment.tags, TAGS_START),
                (segment.data, self.0[0].0.data.start),
            ];
            for (extent, area_start) in areas {
                if (extent.start..extent.end()).contains(&at) {
                    return area_start + extent.before + (at - extent.start);
                }
            }
        }
        at
    }

    /// Finds a logical block. `None` if no segment has it.
    pub(crate) fn locate(&self, at: u64) -> Option<DevicePlace> {
        let mut segments = self.0.iter();
        if let Some(block) = at.checked_sub(TAGS_START) {
            return segments.find_map(|(segment, salt)| {
                let place = segment.tags.locate(block)?;
                let first = block * u64::from(TAGS_PER_BLOCK);
                let salted = (*salt != Salt::NONE).then_some((*salt, first));
                Some(DevicePlace { salted, ..place })
            });
        }
        if let Some(block) = at.checked_sub(BITMAP_START) {
            return segments.find_map(|(segment, _)| segment.bitmap.locate(block));
        }

        let data_start = self
            .0
            .first()
            .map_or(BITMAP_START, |(first, _)| first.data.start);
        match at.checked_sub(data_start) {
            Some(addr) => segments.find_map(|(segment, _)| segment.data.locate(addr)),
            None => Some(DevicePlace {
                at,
                blocks: data_start - at,
                salted: None,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::DISK_BLOCKS_MIN;

    #[test]
    fn grown_disks_fit_their_devices() {
        for formatted in [DISK_BLOCKS_MIN, 37_385, 1 << 20, 3_906_250_000] {
            let first = Geometry::for_disk(formatted).unwrap();
            assert_eq!(data_blocks_on(&first, formatted), first.data_blocks);
            assert!(segments_for(&first, DATA_BLOCKS_MAX).count() <= 1 + ADDED_SEGMENTS_MAX);

            let mut device = formatted;
            while device < 2 * DATA_BLOCKS_MAX {
                device += device / 97;
                let data = data_blocks_on(&first, device);
                let when_new = Geometry::for_disk(device).unwrap().data_blocks;
                assert!(device_blocks_for(&first, data) <= device);
                assert!(when_new - data <= when_new / 63 + 1024, "{device}");

                let Segment { bitmap, tags, .. } = segments_for(&first, data).last().unwrap();
                assert!((bitmap.before + bitmap.blocks) * u64::from(BITS_PER_BLOCK) >= data);
                assert!((tags.before + tags.blocks) * u64::from(TAGS_PER_BLOCK) >= data);
            }
        }
    }

    /// Stored disks depend on these numbers.
    #[test]
    fn segments_keep_their_places() {
        let first = Geometry::for_disk(4104 + 33_281).unwrap();
        let starts = segments_for(&first, 100_000)
            .map(|segment| [segment.bitmap.start, segment.tags.start, segment.data.start]);
        let expected = [
            [4104, 4105, 4617],
            [37_385, 37_386, 37_898],
            [70_666, 70_668, 71_692],
        ];
        assert_eq!(Vec::from_iter(starts), expected);
    }
}
