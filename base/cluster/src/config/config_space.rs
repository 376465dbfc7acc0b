//! The space that each disk has for its copy of the configuration. It limits the maps, because
//! `salvage` and `recover` would take the old maps on a disk that could not store the new ones.
//!
//! Every disk has [`CONFIG_SPACE_MIN`]. A node reports more only once the configuration has grown,
//! so a small cluster stores nothing here.

use super::{Applied, Config, Level, refuse};
use crate::ids::DiskId;

/// The bytes on a disk of the formats 1 and 2, and on the smallest one.
const CONFIG_SPACE_MIN: u64 = 12 << 10;
/// An upper estimate of the bytes of a run, and of those of the waste that it leaves.
const RUN_BYTES: u64 = 16;

impl Config {
    /// The size of its encoding.
    fn encoded_bytes(&self) -> u64 {
        let encoded = postcard::to_vec(self).and_then(|bytes| self.append_sections(bytes));
        encoded.expect("a configuration is plain data").len() as u64
    }

    /// Whether a node should report the space on one of its disks.
    #[must_use]
    pub fn awaits_config_space_of(&self, disk: DiskId) -> bool {
        self.level >= Level::GUARDS
            && self.serves(disk)
            && !self.config_space.contains_key(&disk)
            && self.encoded_bytes() > CONFIG_SPACE_MIN / 4
    }

    /// The number of further runs that the maps may have. They leave half of the smallest space to
    /// everything else. A disk that is away and has never reported must not hold up the healing.
    pub(crate) fn spare_runs(&self) -> usize {
        if self.level < Level::GUARDS {
            return 0;
        }
        let space_of = |disk: &DiskId| {
            let reported = self.config_space.get(disk).copied();
            reported.or(self.serves(*disk).then_some(CONFIG_SPACE_MIN))
        };
        let least = self.disks.keys().filter_map(space_of).min();
        let usable = least.unwrap_or(CONFIG_SPACE_MIN) / 2;
        let runs = (usable.saturating_sub(self.encoded_bytes()) / RUN_BYTES) as usize;

        // Each existing run can still leave waste, and a kept one is stored beside its waste.
        runs.saturating_sub(self.count_runs())
    }

    pub(super) fn note_config_space(&mut self, disk: DiskId, bytes: u64) -> Result<(), Applied> {
        if self.level < Level::GUARDS {
            return Err(refuse(
                "not all nodes have reported a version that scatters copies yet",
            ));
        }
        self.config_space.insert(disk, bytes);
        Ok(())
    }

    /// Forgets the disks that have left.
    pub(super) fn settle_config_space(&mut self) {
        self.config_space
            .retain(|disk, _| self.disks.contains_key(disk));
    }
}
