//! Keeps programs out of the mirrors that an accepted loss has reverted, until a repair has ended.
//!
//! A repair may allocate there if no other mirror has space. That is safe, because the disks refuse
//! what comes through a wrong pointer, and the repair recognises such a pointer by the block's tag.

use super::disk::DiskShared;
use super::lease::object;
use cluster::Config;

impl DiskShared {
    /// Gives up the regions in the mirrors that have just become suspect.
    pub(super) fn leave_suspects(&self, config: &Config) {
        let suspects = config.suspects(self.fs);
        let mut state = self.state.lock();
        let mut regions = state.allocator.regions();
        regions.retain(|(mirror, _)| suspects.contains(mirror) && !state.suspects.contains(mirror));
        for region in &regions {
            drop(state.allocator.close(*region));
        }
        state.suspects = suspects;
        drop(state);

        for region in regions {
            self.node
                .step(|t, now, step| t.with(now, step, |h, out| h.give_up(object(region), out)));
        }
    }
}
