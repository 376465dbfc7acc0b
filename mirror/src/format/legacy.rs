//! The labels that earlier releases have written.
//!
//! A disk from before `FEATURE_SUMMARY` has no table. Its label has the last epoch of each of 512
//! zones instead. Such a disk gets its table soon after its node has become a member.

use super::summary::REGION;
use super::{FORMAT_VERSION, Geometry, Label, get_u32};
use crate::api::BlockDevice;
use std::io;
use std::ops::Range;

/// The maximum number of data blocks on disks that were made in formats 1 and 2: 16 TiB.
pub(super) const DATA_BLOCKS_MAX_2: u64 = u32::MAX as u64 - 1;

const ZONES: usize = 512;

/// For each zone, an epoch above those of all its versions. 0 stands for any epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Zones(Vec<u32>);

impl Zones {
    /// Zones that claim nothing, for a disk whose log moves on before it has a table.
    pub(crate) fn unknown() -> Zones {
        Zones(vec![0; ZONES])
    }

    /// The regions of each zone that may have been written, with its last epoch if that is known.
    pub(super) fn written(&self, geometry: &Geometry) -> Vec<(Range<usize>, Option<u32>)> {
        let regions = geometry.data_blocks.div_ceil(REGION) as usize;
        let zone_regions = regions.div_ceil(ZONES);
        let mut written = Vec::new();
        for (first, bound) in (0..regions).step_by(zone_regions).zip(&self.0) {
            let epoch = bound.checked_sub(1);
            if epoch != Some(0) {
                written.push((first..regions.min(first + zone_regions), epoch));
            }
        }
        written
    }

    pub(super) fn decode(bytes: &[u8]) -> Zones {
        Zones((0..ZONES).map(|zone| get_u32(bytes, 4 * zone)).collect())
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let bounds = self.0.iter();
        bounds.flat_map(|bound| bound.to_le_bytes()).collect()
    }
}

/// Rewrites labels of formats 1 and 2, so that their programs refuse the disk before it gets
/// anything that they would misread. After an interruption, the next call finishes the work.
pub(crate) async fn upgrade_labels(device: &dyn BlockDevice, label: &Label) -> io::Result<()> {
    // The older copy goes first, so that a torn write never destroys the only current label.
    for at in [(label.generation + 1) % 2, label.generation % 2] {
        let is_current = device
            .read(at, 1)
            .await
            .map(|block| get_u32(&block, 8) == FORMAT_VERSION);
        if matches!(is_current, Ok(false)) {
            device.write_and_flush(at, vec![label.encode()]).await?;
        }
    }
    Ok(())
}

/// Turns an empty disk into one that the release 1.0.0-rc.1 has formatted, and returns its label.
#[cfg(test)]
pub(crate) async fn make_old(device: &crate::testing::SimDisk) -> Label {
    let old = Label {
        features: 0,
        salt: super::Salt::NONE,
        summary: super::Stored::Zones(Zones(vec![1; ZONES])),
        ..super::read_label(device).await.unwrap()
    };
    device.poke(0, old.encode());
    device.poke(1, old.encode());
    device.poke(old.geometry.tags_start, vec![0; cluster::BLOCK_SIZE].into());
    old
}
