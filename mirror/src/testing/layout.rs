//! Finds the sectors of a simulated disk that hold something, so that a test can damage them. It
//! takes no time, and works while the disk is in use.
//!
//! Excludes: the segments that a growth has added.

use super::SimDisk;
use crate::format::halves::{COPIES, FrontId, Half, SsdLabel};
use crate::format::log::Record;
use crate::format::{Label, OpenError};
use bytes::Bytes;
use std::sync::Arc;

/// A block of a device.
#[derive(Clone)]
pub struct Sector {
    /// A disk's own device, or the SSD with its front.
    pub device: SimDisk,
    /// Its number on that device.
    pub block: u64,
}

impl PartialEq for Sector {
    fn eq(&self, other: &Sector) -> bool {
        self.block == other.block && Arc::ptr_eq(&self.device.shared, &other.device.shared)
    }
}

impl Sector {
    fn of(device: &SimDisk, block: u64) -> Sector {
        let device = device.clone();
        Sector { device, block }
    }

    /// Its present contents.
    #[must_use]
    pub fn peek(&self) -> Bytes {
        self.device.peek(self.block)
    }
}

/// A record that a start would replay.
pub struct LiveRecord {
    /// Its sectors in the log, with the head first.
    pub in_log: Vec<Sector>,
    /// The sectors of the contents that have bypassed the log.
    pub at_home: Vec<Sector>,
    /// The records of one batch have the same number here.
    pub batch: u64,
}

/// The front of a disk.
struct FrontPlace {
    ssd: SimDisk,
    label: SsdLabel,
    id: FrontId,
}

impl FrontPlace {
    fn sector(&self, at: u64) -> Sector {
        let pieces = self.label.locate(self.id, at, 1);
        let pieces = pieces.expect("the front has all areas of its disk");
        Sector::of(&self.ssd, pieces[0].start)
    }
}

/// The places of a disk's areas at one moment.
pub struct DiskLayout {
    /// The disk's newest label.
    pub label: Label,
    disk: SimDisk,
    front: Option<FrontPlace>,
}

fn half_on(device: &SimDisk) -> Option<Half> {
    let decode = |at| match Label::decode(&device.peek(at)) {
        Err(OpenError::Half(half)) => Some(*half),
        _ => None,
    };
    (0..COPIES).filter_map(decode).max_by_key(Half::generation)
}

impl DiskLayout {
    /// Looks at a disk, and at the SSD that may have its front. Returns `None` if a label has no
    /// valid copy.
    #[must_use]
    pub fn of(disk: &SimDisk, ssd: Option<&SimDisk>) -> Option<DiskLayout> {
        let mut front = None;
        if let Some(Half::Back(back)) = half_on(disk) {
            let ssd = ssd?.clone();
            let Half::Ssd(label) = half_on(&ssd)? else {
                return None;
            };
            let id = back.front;
            label.locate(id, 0, 1)?;
            front = Some(FrontPlace { ssd, label, id });
        }

        let peek = |at| match &front {
            Some(front) => front.sector(COPIES + at).peek(),
            None => disk.peek(at),
        };
        let labels = (0..COPIES).filter_map(|at| Label::decode(&peek(at)).ok());
        let label = labels.max_by_key(|label| label.generation)?;
        let disk = disk.clone();
        Some(DiskLayout { label, disk, front })
    }

    /// The place of a block, as the label's geometry numbers it.
    #[must_use]
    pub fn sector(&self, at: u64) -> Sector {
        match &self.front {
            Some(front) if at < self.label.geometry.data_start => front.sector(COPIES + at),
            _ => Sector::of(&self.disk, at),
        }
    }

    /// Both copies of the label.
    #[must_use]
    pub fn labels(&self) -> Vec<Sector> {
        (0..COPIES).map(|at| self.sector(at)).collect()
    }

    /// The first sectors of both copies of the configuration.
    #[must_use]
    pub fn configurations(&self) -> Vec<Sector> {
        let blocks = (self.label.geometry.log_start - COPIES) / 2;
        vec![self.sector(COPIES), self.sector(COPIES + blocks)]
    }

    /// The pages of the summary.
    #[must_use]
    pub fn summary(&self) -> Vec<Sector> {
        let geometry = &self.label.geometry;
        let pages = geometry.log_start + self.label.ring_blocks()..geometry.bitmap_start;
        pages.map(|at| self.sector(at)).collect()
    }

    /// The sectors that join a front and its back: the labels of both devices, and the stamps.
    #[must_use]
    pub fn front_links(&self) -> Vec<Sector> {
        let mut sectors = Vec::new();
        if let Some(front) = &self.front {
            for at in 0..COPIES {
                sectors.push(Sector::of(&self.disk, at));
                sectors.push(Sector::of(&front.ssd, at));
                sectors.push(front.sector(at));
            }
        }
        sectors
    }

    /// The sector of the log that lies so many blocks behind its tail.
    #[must_use]
    pub fn behind_tail(&self, blocks: usize) -> Sector {
        let position = (self.label.tail_pos + blocks as u64) % self.label.ring_blocks();
        self.sector(self.label.geometry.log_start + position)
    }

    /// The records from the log's tail to the first invalid head.
    #[must_use]
    pub fn live_records(&self) -> Vec<LiveRecord> {
        let mut records = Vec::new();
        let mut passed = 0;
        let mut sequence = self.label.tail_sequence;
        while let Some(record) = self.record(passed, sequence) {
            passed += record.in_log.len();
            sequence += 1;
            records.push(record);
        }
        records
    }

    fn record(&self, first: usize, sequence: u64) -> Option<LiveRecord> {
        let (head_blocks, blocks) = Record::measure(&self.behind_tail(first).peek())?;
        let in_log = Vec::from_iter((first..first + blocks).map(|at| self.behind_tail(at)));
        let head = Vec::from_iter(in_log[..head_blocks].iter().map(Sector::peek));
        let (record, ..) = Record::decode(&head.concat(), &self.label.uuid)?;
        if record.sequence != sequence {
            return None;
        }

        let data_start = self.label.geometry.data_start;
        let homes = record
            .direct()
            .map(|slot| data_start + record.places.addr(slot));
        Some(LiveRecord {
            in_log,
            at_home: homes.map(|at| self.sector(at)).collect(),
            batch: record.durable,
        })
    }
}
