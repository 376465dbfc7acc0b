//! Reads each copy by itself from an image of its disk. So the check repairs nothing, warms no
//! cache, and no other copy can stand in.

use crate::bay::{CLUSTER, Device};
use crate::fronts::OpenSsds;
use crate::world::World;
use cluster::config::CopyMap;
use cluster::{DiskId, MirrorId};
use mirror::format::{Addr, BITS_PER_BLOCK};
use mirror::testing::SimDisk;
use mirror::testing::layout::{DiskLayout, Sector};
use mirror::{DiskReader, Kind, OfflineBlock, Tag, Version};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The allocated blocks of the mirror, by their index.
pub(super) type UsedBlocks = BTreeMap<u32, (Tag, Version)>;

/// What is wrong with a block of one copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    /// The copy knows that it lacks the block.
    Damaged,
    /// The block looks intact, but is blank or has an older version.
    Outdated,
}

/// A copy of the file system's only mirror.
#[derive(Clone)]
pub(super) struct StoredCopy {
    pub node: usize,
    pub disk: DiskId,
    pub device: Device,
    pub mirror: MirrorId,
    map: CopyMap,
    blocks: u32,
}

impl StoredCopy {
    /// All copies, in the order of their nodes.
    pub(super) fn all(world: &World) -> Result<Vec<StoredCopy>, String> {
        let config = world.newest();
        let [(id, mirror)] = Vec::from_iter(config.mirrors.iter())[..] else {
            return Err("the file system must have exactly one mirror".into());
        };

        let mut copies = Vec::new();
        for node in 0..world.len() {
            for device in world.bay(node).all() {
                let disk = device.id(&config);
                if let Some(member) = mirror.members.iter().find(|copy| Some(copy.disk) == disk) {
                    copies.push(StoredCopy {
                        node,
                        disk: member.disk,
                        device,
                        mirror: *id,
                        map: member.map.clone(),
                        blocks: mirror.blocks,
                    });
                }
            }
        }
        Ok(copies)
    }

    pub(super) fn addr(&self, index: u32) -> Addr {
        self.map.addr(index).expect("the whole mirror is backed")
    }

    pub(super) fn layout(&self) -> Result<DiskLayout, String> {
        let layout = DiskLayout::of(&self.device.disk, self.device.ssd.as_ref());
        layout.ok_or_else(|| format!("{} has lost its label", self.disk))
    }

    pub(super) fn bitmap_sector(&self, layout: &DiskLayout, index: u32) -> Sector {
        let block = self.addr(index) / u64::from(BITS_PER_BLOCK);
        layout.sector(layout.label.geometry.bitmap_start + block)
    }

    pub(super) async fn open(&self) -> Result<CopyReader<'_>, String> {
        let image = Device {
            disk: self.device.disk.fork_with_errors(),
            ssd: self.device.ssd.as_ref().map(SimDisk::fork_with_errors),
            open_ssds: OpenSsds::default(),
            ..self.device
        };
        let opening = async {
            let device = image.joined(&Arc::new(AtomicBool::new(true))).await?;
            DiskReader::open(device, Some(CLUSTER)).await
        };
        match opening.await {
            Ok(reader) => Ok(CopyReader { copy: self, reader }),
            Err(error) => Err(format!("{} does not open: {error}", self.disk)),
        }
    }

    /// Finds a block whose bit contradicts its tag. The disk must have stopped cleanly.
    pub(super) fn find_wrong_bit(&self, used: &UsedBlocks) -> Result<Option<u32>, String> {
        // The mirror has one region, and so its bits lie in one sector.
        let bits = self.bitmap_sector(&self.layout()?, 0).peek();
        let is_set = |index: u32| {
            let bit = (self.addr(index) % u64::from(BITS_PER_BLOCK)) as usize;
            bits[bit / 8] >> (bit % 8) & 1 == 1
        };
        Ok((0..self.blocks).find(|index| is_set(*index) != used.contains_key(index)))
    }
}

pub(super) struct CopyReader<'a> {
    copy: &'a StoredCopy,
    reader: DiskReader,
}

impl CopyReader<'_> {
    /// Fails if a tag is damaged.
    pub(super) async fn used_blocks(&mut self) -> Result<UsedBlocks, String> {
        let disk = self.copy.disk;
        let tags = self.reader.tags(&self.copy.map, 0, self.copy.blocks).await;
        let tags = tags.map_err(|error| format!("the tags of {disk} are unreadable: {error}"))?;

        let mut used = UsedBlocks::new();
        for (index, entry) in (0..).zip(tags) {
            let Some((tag, version)) = entry else {
                return Err(format!("the tag of block {index} is damaged on {disk}"));
            };
            if tag.kind != Kind::Free {
                used.insert(index, (tag, version));
            }
        }
        Ok(used)
    }

    /// Finds the blocks that the copy has neither in this version nor in a later one.
    pub(super) async fn flaws(&mut self, used: &UsedBlocks) -> Result<Vec<(u32, Flaw)>, String> {
        let StoredCopy { mirror, map, .. } = self.copy;
        let mut flaws = Vec::new();
        for run in Vec::from_iter(used.keys().copied()).chunk_by(|a, b| a + 1 == *b) {
            let read = self.reader.read_run(*mirror, map, run[0], run.len() as u32);
            let blocks = read.await.map_err(|error| error.to_string())?;
            for (index, block) in run.iter().zip(blocks) {
                let (_, wanted) = used[index];
                match block {
                    OfflineBlock::Good { version, .. } if version.counter() >= wanted.counter() => {
                    }
                    OfflineBlock::Good { .. } => flaws.push((*index, Flaw::Outdated)),
                    OfflineBlock::Damaged { .. } => flaws.push((*index, Flaw::Damaged)),
                }
            }
        }
        Ok(flaws)
    }
}
