//! The space that each disk has for its copy of the configuration. It limits the maps, because
//! `salvage` and `recover` would take the old maps on a disk that could not store the new ones.
//!
//! Every disk has [`CONFIG_SPACE_MIN`]. A node reports more only once the configuration has grown,
//! so a small cluster stores nothing here.

use super::{Applied, Config, Level, PlanStep, Runs, refuse};
use crate::ids::DiskId;
use crate::planted::{self, Bug};

/// The runs that one range adds to a mirror with two copies, with its waste.
const RUNS_OF_A_TRIM: usize = 4;
/// The bytes on a disk of the formats 1 and 2, and on the smallest one.
const CONFIG_SPACE_MIN: u64 = 12 << 10;
/// An upper estimate of the bytes of a run, and of those of the waste that it leaves.
const RUN_BYTES: u64 = 16;
/// An upper estimate of the bytes of a run alone, and of those of a copy without its runs.
const ENTRY_BYTES: u64 = 8;

/// The smallest space that a disk has for the configuration, and the part that is spoken for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MapSpace {
    bytes: u64,
    claimed_bytes: u64,
}

impl MapSpace {
    /// The number of further runs that the maps may have. They leave half of the space to
    /// everything else.
    pub(crate) fn spare_runs(self) -> usize {
        self.runs_within(self.bytes / 2)
    }

    /// The same for the new copies of thin mirrors. These cannot do without runs, so the trims must
    /// not have used up theirs.
    pub(crate) fn spare_runs_for_thin_copies(self) -> usize {
        self.runs_within(self.bytes / 8 * 7)
    }

    fn runs_within(self, usable_bytes: u64) -> usize {
        if planted::is(Bug::IgnoresConfigSpace) {
            return usize::MAX;
        }
        (usable_bytes.saturating_sub(self.claimed_bytes) / RUN_BYTES) as usize
    }

    /// Counts a step of a plan, so that the plan need not encode the configuration again.
    pub(crate) fn claim(&mut self, step: &PlanStep) {
        let count_all = |all: &[(DiskId, Runs)]| all.iter().map(|(_, runs)| runs.count()).sum();
        let runs: usize = match step {
            PlanStep::AddScatteredCopy(_, _, runs, _) | PlanStep::Widen(_, _, runs) => runs.count(),
            PlanStep::AddScatteredMirror(_, _, all) | PlanStep::Refill(_, all) => count_all(all),
            _ => 0,
        };
        self.claimed_bytes += 2 * ENTRY_BYTES + runs as u64 * (RUN_BYTES + ENTRY_BYTES);
    }
}

impl Config {
    /// The size of its encoding.
    fn encoded_bytes(&self) -> u64 {
        let encoded = postcard::to_vec(self).and_then(|bytes| self.append_sections(bytes));
        encoded.expect("a configuration is plain data").len() as u64
    }

    /// The size that it may reach without new runs. Each existing run can still leave waste, and a
    /// kept one is stored beside its waste.
    fn claimed_bytes(&self) -> u64 {
        self.encoded_bytes() + self.count_runs() as u64 * RUN_BYTES
    }

    /// Whether a node should report the space on one of its disks.
    #[must_use]
    pub fn awaits_config_space_of(&self, disk: DiskId) -> bool {
        self.level >= Level::GUARDS
            && self.serves(disk)
            && !self.config_space.contains_key(&disk)
            && self.claimed_bytes() > CONFIG_SPACE_MIN / 4
    }

    /// The space for the maps. A disk that leaves does not count, nor one that is away and has
    /// never reported.
    pub(crate) fn map_space(&self) -> MapSpace {
        if self.level < Level::GUARDS {
            return MapSpace::default();
        }
        let space_of = |disk: &DiskId| {
            let reported = self.config_space.get(disk).copied();
            reported.or(self.serves(*disk).then_some(CONFIG_SPACE_MIN))
        };
        let staying = self.disks.keys().filter(|disk| self.stays(**disk));
        let least = staying.filter_map(space_of).min();
        MapSpace {
            bytes: least.unwrap_or(CONFIG_SPACE_MIN),
            claimed_bytes: self.claimed_bytes(),
        }
    }

    /// Whether the maps have no space for the runs of a further trim.
    #[must_use]
    pub fn has_full_maps(&self) -> bool {
        self.level >= Level::GUARDS && self.map_space().spare_runs() < RUNS_OF_A_TRIM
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
