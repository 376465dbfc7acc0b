//! The format of a disk in two halves. Its *front* lies on an SSD, and has all but the data. Its
//! *back* is the disk's own device.
//!
//! ```text
//! back    blocks 0, 1: a `BackLabel`; the data in its usual place; the rest is unused
//! SSD     blocks 0, 1: an `SsdLabel`; the extents of the fronts
//! front   two stamps; the disk's blocks before its data; the tables of each further segment
//! ```
//!
//! Invariants:
//! - Both labels look like that of a disk with an unknown feature. So older programs neither use a
//!   half, nor take it for empty.
//! - A back keeps the space of its front, so the front can always return.
//! - The extents of an SSD never overlap.
//!
//! Excludes: I/O (`shell::devices::fronts`).

use crate::format::segments::segments_for;
use crate::format::{
    DATA_BLOCKS_MAX, FEATURE_HALF, FORMAT_VERSION, Geometry, LABEL_FEATURES_AT, LABEL_MAGIC,
    LABEL_SUM_AT, TAGS_PER_BLOCK, get_16, get_u64, put,
};
use bytes::Bytes;
use cluster::BLOCK_SIZE;
use std::ops::Range;

/// Each label and each stamp has this many copies, at the start of its device or front.
pub(crate) const COPIES: u64 = 2;
/// The number of extents that the label of an SSD can list.
const EXTENTS_MAX: usize = 90;
const EXTENT_BYTES: usize = 40;
/// No sum of numbers below this one overflows.
const NUMBER_MAX: u64 = 1 << 56;

const CLUSTER_AT: usize = 16;
const UUID_AT: usize = 32;
const GENERATION_AT: usize = 48;
const KIND_AT: usize = 56;
const BODY_AT: usize = 256;
const KIND_BACK: u8 = 1;
const KIND_SSD: u8 = 2;
const STAMP_MAGIC: [u8; 8] = *b"PULSARST";

/// A random number that tells a front from the earlier ones of the same disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrontId(pub u64);

/// The label of a back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackLabel {
    /// The cluster that the disk belongs to.
    pub cluster: [u8; 16],
    /// The disk's identity.
    pub disk: [u8; 16],
    /// The identity of the SSD that has its front.
    pub ssd: [u8; 16],
    /// Its front there.
    pub front: FrontId,
    /// Grows with each flush of new data. The front repeats it.
    pub stamp: u64,
}

/// A piece of a front.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub disk: [u8; 16],
    pub front: FrontId,
    pub blocks: Range<u64>,
}

/// The label of an SSD that holds fronts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SsdLabel {
    /// The cluster that its disks belong to.
    pub cluster: [u8; 16],
    /// The SSD's own identity.
    pub uuid: [u8; 16],
    pub(crate) generation: u64,
    /// A front consists of its extents, in this order.
    pub(crate) extents: Vec<Extent>,
}

/// The label of a device that is no whole disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Half {
    /// The device has a disk's data.
    Back(BackLabel),
    /// The device has fronts.
    Ssd(SsdLabel),
}

pub(crate) fn length(blocks: &Range<u64>) -> u64 {
    blocks.end - blocks.start
}

fn sealed(mut block: Vec<u8>) -> Bytes {
    let sum = blake3::hash(&block[..LABEL_SUM_AT]);
    put(&mut block, LABEL_SUM_AT, sum.as_bytes());
    block.into()
}

fn head(kind: u8, cluster: &[u8; 16], uuid: &[u8; 16], generation: u64) -> Vec<u8> {
    let mut block = vec![0; BLOCK_SIZE];
    put(&mut block, 0, &LABEL_MAGIC);
    put(&mut block, LABEL_MAGIC.len(), &FORMAT_VERSION.to_le_bytes());
    put(&mut block, CLUSTER_AT, cluster);
    put(&mut block, UUID_AT, uuid);
    put(&mut block, GENERATION_AT, &generation.to_le_bytes());
    block[KIND_AT] = kind;
    put(&mut block, LABEL_FEATURES_AT, &FEATURE_HALF.to_le_bytes());
    block
}

impl BackLabel {
    pub(crate) fn encode(&self) -> Bytes {
        let mut block = head(KIND_BACK, &self.cluster, &self.disk, self.stamp);
        put(&mut block, BODY_AT, &self.ssd);
        put(&mut block, BODY_AT + 16, &self.front.0.to_le_bytes());
        sealed(block)
    }
}

impl SsdLabel {
    pub(crate) fn encode(&self) -> Bytes {
        let mut block = head(KIND_SSD, &self.cluster, &self.uuid, self.generation);
        for (index, extent) in self.extents.iter().enumerate() {
            let at = BODY_AT + index * EXTENT_BYTES;
            put(&mut block, at, &extent.disk);
            put(&mut block, at + 16, &extent.front.0.to_le_bytes());
            put(&mut block, at + 24, &extent.blocks.start.to_le_bytes());
            put(&mut block, at + 32, &extent.blocks.end.to_le_bytes());
        }
        sealed(block)
    }

    /// Its fronts, each with the identity of its disk.
    pub fn fronts(&self) -> Vec<(FrontId, [u8; 16])> {
        let mut fronts = Vec::new();
        for extent in &self.extents {
            if !fronts.contains(&(extent.front, extent.disk)) {
                fronts.push((extent.front, extent.disk));
            }
        }
        fronts
    }

    fn extents_of(&self, front: FrontId) -> impl Iterator<Item = &Range<u64>> {
        let own = self.extents.iter().filter(move |one| one.front == front);
        own.map(|extent| &extent.blocks)
    }

    pub(crate) fn blocks_of(&self, front: FrontId) -> u64 {
        self.extents_of(front).map(length).sum()
    }

    /// Finds blocks of a front on the SSD. `None` if the front ends before them.
    pub(crate) fn locate(&self, front: FrontId, at: u64, count: u64) -> Option<Vec<Range<u64>>> {
        let mut pieces = Vec::new();
        let mut skip = at;
        let mut left = count;
        for extent in self.extents_of(front) {
            let taken = length(extent).saturating_sub(skip).min(left);
            if taken > 0 {
                pieces.push(extent.start + skip..extent.start + skip + taken);
            }
            skip = skip.saturating_sub(length(extent));
            left -= taken;
        }
        (left == 0).then_some(pieces)
    }

    /// The least size of a device that has all fronts.
    pub(crate) fn needed_blocks(&self) -> u64 {
        let ends = self.extents.iter().map(|extent| extent.blocks.end);
        ends.max().unwrap_or(COPIES)
    }

    /// The unused ranges on a device of this size.
    pub(crate) fn gaps(&self, device_blocks: u64) -> Vec<Range<u64>> {
        let mut used = Vec::from_iter(self.extents.iter().map(|extent| extent.blocks.clone()));
        used.sort_by_key(|blocks| blocks.start);

        let mut gaps = Vec::new();
        let mut start = COPIES;
        for blocks in used {
            gaps.push(start..blocks.start.min(device_blocks));
            start = blocks.end;
        }
        gaps.push(start..device_blocks);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }

    /// Chooses the place for further blocks. `None` if the device or the label lacks space.
    pub(crate) fn choose(&self, count: u64, device_blocks: u64) -> Option<Vec<Range<u64>>> {
        let mut chosen = Vec::new();
        let mut left = count;
        for gap in self.gaps(device_blocks) {
            let taken = length(&gap).min(left);
            if taken > 0 {
                chosen.push(gap.start..gap.start + taken);
            }
            left -= taken;
        }
        let fits = left == 0 && self.extents.len() + chosen.len() <= EXTENTS_MAX;
        fits.then_some(chosen)
    }

    /// Appends an extent to its front.
    pub(crate) fn append(&mut self, new: Extent) {
        match self.extents.iter_mut().rfind(|old| old.front == new.front) {
            Some(last) if last.blocks.end == new.blocks.start => last.blocks.end = new.blocks.end,
            _ => self.extents.push(new),
        }
    }
}

fn decode_extents(body: &[u8]) -> Option<Vec<Extent>> {
    let mut extents = Vec::<Extent>::new();
    for entry in body.as_chunks::<EXTENT_BYTES>().0.iter().take(EXTENTS_MAX) {
        let blocks = get_u64(entry, 24)..get_u64(entry, 32);
        if blocks.is_empty() {
            break;
        }

        let overlaps =
            |old: &Extent| old.blocks.start < blocks.end && blocks.start < old.blocks.end;
        if blocks.start < COPIES || blocks.end > NUMBER_MAX || extents.iter().any(overlaps) {
            return None;
        }
        extents.push(Extent {
            disk: get_16(entry, 0),
            front: FrontId(get_u64(entry, 16)),
            blocks,
        });
    }
    Some(extents)
}

impl Half {
    /// Decodes a block whose checksum, version and features the caller has checked.
    pub(crate) fn decode(block: &[u8]) -> Option<Half> {
        let cluster = get_16(block, CLUSTER_AT);
        let uuid = get_16(block, UUID_AT);
        let generation = get_u64(block, GENERATION_AT);
        if generation > NUMBER_MAX {
            return None;
        }

        match block[KIND_AT] {
            KIND_BACK => Some(Half::Back(BackLabel {
                cluster,
                disk: uuid,
                ssd: get_16(block, BODY_AT),
                front: FrontId(get_u64(block, BODY_AT + 16)),
                stamp: generation,
            })),
            KIND_SSD => Some(Half::Ssd(SsdLabel {
                cluster,
                uuid,
                generation,
                extents: decode_extents(&block[BODY_AT..])?,
            })),
            _ => None,
        }
    }

    /// Of two copies, the one with the higher number counts.
    pub(crate) fn generation(&self) -> u64 {
        match self {
            Half::Back(back) => back.stamp,
            Half::Ssd(ssd) => ssd.generation,
        }
    }
}

pub(crate) fn encode_stamp(front: FrontId, stamp: u64) -> Bytes {
    let mut block = vec![0; BLOCK_SIZE];
    put(&mut block, 0, &STAMP_MAGIC);
    put(&mut block, 8, &front.0.to_le_bytes());
    put(&mut block, 16, &stamp.to_le_bytes());
    sealed(block)
}

pub(crate) fn decode_stamp(front: FrontId, block: &[u8]) -> Option<u64> {
    let stamp = get_u64(block, 16);
    (stamp <= NUMBER_MAX && encode_stamp(front, stamp)[..] == *block).then_some(stamp)
}

/// The blocks of a disk's device that belong to its front, in their order there.
#[derive(Clone, Debug)]
pub(crate) struct FrontAreas(pub Vec<Range<u64>>);

impl FrontAreas {
    /// The areas that a disk with this many data blocks uses. A growth only appends to them.
    pub(crate) fn used(first: &Geometry, data_blocks: u64) -> FrontAreas {
        let tags_blocks = data_blocks.div_ceil(TAGS_PER_BLOCK.into());
        let segments = segments_for(first, data_blocks);
        let mut areas = Vec::from_iter(segments.map(|segment| segment.tables(tags_blocks)));
        if let Some(first) = areas.first_mut() {
            first.start = 0;
        }
        FrontAreas(areas)
    }

    /// The areas of a disk at any size.
    pub(crate) fn all(first: &Geometry) -> FrontAreas {
        FrontAreas::used(first, DATA_BLOCKS_MAX)
    }

    /// The only area that a reader knows before it has the disk's label.
    pub(crate) fn labels() -> FrontAreas {
        let labels = 0..COPIES;
        FrontAreas(vec![labels])
    }

    /// The place of blocks in the front, if it has them.
    pub(crate) fn locate(&self, at: u64, count: u64) -> Option<u64> {
        let mut before = COPIES;
        for area in &self.0 {
            if at < area.end {
                let is_inside = at >= area.start && count <= area.end - at;
                return is_inside.then(|| before + (at - area.start));
            }
            before += length(area);
        }
        None
    }
}

/// The size of the front of a disk that was formatted as `first`, and has this many data blocks.
pub fn front_blocks(first: &Geometry, data_blocks: u64) -> u64 {
    let areas = FrontAreas::used(first, data_blocks);
    COPIES + areas.0.iter().map(length).sum::<u64>()
}

/// The size of the smallest SSD for fronts with this many blocks.
pub fn ssd_blocks(front_blocks: u64) -> u64 {
    COPIES + front_blocks
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored disks depend on these numbers.
    #[test]
    fn fronts_keep_their_places() {
        let first = Geometry::for_disk(4104 + 33_281).unwrap();
        let places = [0, 4616, 4617, 37_385, 37_898, 70_666];
        let found = places.map(|at| FrontAreas::all(&first).locate(at, 1));
        assert_eq!(
            found,
            [Some(2), Some(4618), None, Some(4619), None, Some(5132)]
        );
        assert_eq!(front_blocks(&first, first.data_blocks), 4619);
        assert_eq!(front_blocks(&first, first.data_blocks + 65), 4622);
    }

    #[test]
    fn a_tiny_segment_can_begin_its_tags() {
        let first = Geometry::for_disk(4104 + 33_291).unwrap();
        let grown = first.data_blocks + 1;
        let last = segments_for(&first, grown).last().unwrap();
        let areas = FrontAreas::used(&first, grown);
        assert!(areas.locate(last.tags_start(), 1).is_some());
    }

    #[test]
    fn a_front_fills_the_gaps() {
        let mut label = SsdLabel {
            cluster: [1; 16],
            uuid: [2; 16],
            generation: 1,
            extents: Vec::new(),
        };
        let extent = |front, blocks| Extent {
            disk: [3; 16],
            front: FrontId(front),
            blocks,
        };
        label.append(extent(1, 10..20));
        assert_eq!(label.choose(19, 30), None);
        for blocks in label.choose(12, 30).unwrap() {
            label.append(extent(2, blocks));
        }

        assert_eq!(label.locate(FrontId(2), 6, 5), Some(vec![8..10, 20..23]));
        assert_eq!(label.locate(FrontId(2), 6, 7), None);
        assert_eq!(
            Half::decode(&label.encode()),
            Some(Half::Ssd(label.clone()))
        );
        label.append(extent(3, 23..25));
        assert_eq!(Half::decode(&label.encode()), None);
    }
}
