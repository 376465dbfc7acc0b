//! Chooses a sector that matters, and makes it bad.

use super::cell::{Area, Cell, Way};
use super::copies::{StoredCopy, UsedBlocks};
use cluster::testing::Rng;
use mirror::Kind;
use mirror::format::TAGS_PER_BLOCK;
use mirror::testing::Decay;
use mirror::testing::layout::{DiskLayout, LiveRecord, Sector};
use std::time::Duration;

/// A slow error exceeds the limit for a disk's silence by this time.
const OVER_THE_LIMIT: Duration = Duration::from_secs(3);
/// The index of the root directory's inode.
const ROOT: u32 = 1;

/// The bad sector of a cell.
pub(super) struct BadSector {
    pub sector: Sector,
    /// The allocated blocks whose tags or contents lie there.
    pub blocks: Vec<u32>,
    /// Whether it belongs to the last batch of the log, so that no record confirms it.
    pub is_in_last_batch: bool,
}

impl BadSector {
    pub(super) fn was_read(&self) -> bool {
        self.sector.device.reads_of_bad_sectors() > 0
    }

    pub(super) fn was_rewritten(&self) -> bool {
        !self.sector.device.is_spoiled(self.sector.block)
    }
}

/// All that is needed to damage a disk while the cluster works.
pub(super) struct Target<'a> {
    pub cell: Cell,
    pub victim: &'a StoredCopy,
    pub used: &'a UsedBlocks,
    pub rng: Rng,
}

impl Target<'_> {
    pub(super) fn strike(mut self) -> Result<BadSector, String> {
        let layout = self.victim.layout()?;
        let records = layout.live_records();
        let candidates = match self.cell.area {
            Area::Label => layout.labels(),
            Area::Config => layout.configurations(),
            Area::Summary => layout.summary(),
            Area::Front => self.front_links(&layout),
            Area::Bitmap => vec![self.victim.bitmap_sector(&layout, 0)],
            Area::Log => self.log_sectors(&layout, &records),
            Area::Tags | Area::Data => self.sectors_of_files(&layout),
        };
        let sector = self.rng.pick(&candidates).cloned();
        let sector = sector.ok_or("the area has no sector in use")?;

        let mut blocks = Vec::from_iter(self.used.keys().copied());
        blocks.retain(|index| self.sector_of(&layout, *index) == sector);
        let last_batch = records.chunk_by(|a, b| a.batch == b.batch).next_back();
        let has_it = |record: &LiveRecord| {
            record.in_log.contains(&sector) || record.at_home.contains(&sector)
        };
        let is_in_last_batch = last_batch.unwrap_or_default().iter().any(has_it);

        tracing::info!(
            "fault: sector {} of {} goes bad, with the blocks {blocks:?}",
            sector.block,
            self.victim.disk
        );
        sector.device.spoil(sector.block, decay_of(self.cell.way));
        Ok(BadSector {
            sector,
            blocks,
            is_in_last_batch,
        })
    }

    /// Between two moves of the front, only the label of the empty SSD is left.
    fn front_links(&self, layout: &DiskLayout) -> Vec<Sector> {
        let links = layout.front_links();
        match self.victim.device.ssd.clone() {
            Some(device) if links.is_empty() => vec![Sector { device, block: 0 }],
            _ => links,
        }
    }

    /// The head of a record, any part of one, or sometimes the sector behind the log's end.
    fn log_sectors(&mut self, layout: &DiskLayout, records: &[LiveRecord]) -> Vec<Sector> {
        let live_blocks = records.iter().map(|record| record.in_log.len()).sum();
        match (self.rng.pick(records), self.rng.below(10)) {
            (None, _) | (_, 0) => vec![layout.behind_tail(live_blocks)],
            (Some(record), 1..=3) => record.in_log[..1].to_vec(),
            (Some(record), _) => record.in_log.clone(),
        }
    }

    /// Metadata gets the same chance as data, and the few recent blocks the same as the old ones.
    fn sectors_of_files(&mut self, layout: &DiskLayout) -> Vec<Sector> {
        let wants_data = self.rng.percent(50);
        let wants_recent = self.rng.percent(50);
        let last_epoch = self.used.values().map(|(_, version)| version.epoch()).max();
        let mut sectors = Vec::new();
        for (index, (tag, version)) in self.used {
            let is_recent = Some(version.epoch()) == last_epoch;
            if (tag.kind == Kind::Data) == wants_data && is_recent == wants_recent {
                sectors.push(self.sector_of(layout, *index));
            }
        }

        sectors.dedup();

        // Every path needs the root, so its loss would leave no healthy file to judge.
        if self.cell.copies == 1 {
            let of_root = self.sector_of(layout, ROOT);
            sectors.retain(|sector| *sector != of_root);
        }
        sectors
    }

    /// The sector with a block's tag if the cell damages tags, and otherwise with its contents.
    fn sector_of(&self, layout: &DiskLayout, index: u32) -> Sector {
        let geometry = &layout.label.geometry;
        let addr = self.victim.addr(index);
        if self.cell.area == Area::Tags {
            layout.sector(geometry.tags_start + addr / u64::from(TAGS_PER_BLOCK))
        } else {
            layout.sector(geometry.data_start + addr)
        }
    }
}

fn decay_of(way: Way) -> Decay {
    match way {
        Way::Error => Decay::Error,
        Way::Slow => Decay::SlowError(crate::bay::options().silence_max + OVER_THE_LIMIT),
        Way::Zeros => Decay::Zeros,
        Way::Garbage => Decay::Garbage,
        Way::Old => Decay::OldContents,
        Way::Worn => Decay::Worn,
    }
}
