//! Keeps programs out of the mirrors that an accepted loss has reverted, until a repair has ended.
//!
//! A repair may allocate there if no other mirror has space. That is safe, because the disks refuse
//! what comes through a wrong pointer, and the repair recognises such a pointer by the block's tag.

use super::disk::DiskShared;
use super::lease::object;
use cluster::{Config, MirrorId, VecSet};

impl DiskShared {
    /// Drops what this node knows of mirrors that have just reverted, because it is newer than the
    /// disks.
    pub(super) fn forget_reverted(&self, config: &Config) {
        // A mirror can revert again before its repair has ended.
        let reverts: VecSet<_> = config
            .suspects(self.fs)
            .into_iter()
            .map(|id| (id, config.safeguards.suspect[&id]))
            .collect();
        let mut state = self.state.lock();
        let new: VecSet<MirrorId> = reverts
            .difference(&state.reverts)
            .map(|(mirror, _)| *mirror)
            .collect();
        state.reverts = reverts;
        if new.is_empty() {
            return;
        }

        state.revert_count += 1;
        state.cache.clear();
        let mut regions = state.allocator.regions();
        regions.retain(|region| new.contains(&region.0));
        for region in &regions {
            drop(state.allocator.close(*region));
        }

        drop(state);
        if let Some(upcalls) = self.upcalls.get() {
            upcalls.reverted();
        }
        for region in regions {
            self.node
                .step(|t, now, step| t.with(now, step, |h, out| h.give_up(object(region), out)));
        }
    }
}
