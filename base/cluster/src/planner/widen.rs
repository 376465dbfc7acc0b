//! Finds places for the regions that a takeover has brought back. The other copies have given these
//! regions up in a trim, and cannot be synced without them.
//!
//! Invariant: such a copy goes only if a current one serves, and its own disk has too little space
//! even after the zeroing. The healing then makes a new one.

use super::draft::Draft;
use crate::config::{MapForm, Member, PlanStep, Runs};
use crate::ids::MirrorId;

impl Draft {
    pub(super) fn widen_narrow_copies(&mut self) {
        for (id, disk) in self.config.copies_to_widen() {
            let mut copies = self.config.mirrors[&id].members.iter();
            let Some(copy) = copies.find(|copy| copy.disk == disk).cloned() else {
                continue;
            };
            if self.config.is_clearing(disk) {
                continue;
            }

            if let Some(runs) = self.place_lacking_regions(id, &copy) {
                for regions in runs.on_disk() {
                    self.space.take(disk, regions);
                }
                self.push(PlanStep::Widen(id, disk, runs));
            } else if !self.must_stay(id, &copy) {
                self.push(PlanStep::DropCopy(id, disk));
            }
        }
    }

    fn place_lacking_regions(&self, id: MirrorId, copy: &Member) -> Option<Runs> {
        let MapForm::Scattered(present) = copy.map.form() else {
            return None;
        };
        let lacking = self.config.mirrors[&id].lacked_by(copy);
        let pool_disk = self.space.0.get(&copy.disk)?;
        let runs = pool_disk.runs_beside(present, &lacking)?;
        (runs.count() <= self.map_space().spare_runs_for_thin_copies()).then_some(runs)
    }
}
