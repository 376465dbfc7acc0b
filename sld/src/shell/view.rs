//! Follows the configuration: the mirrors of a file system, and which of them this node can use.

use super::disk::DiskShared;
use cluster::config::{Level, MemberState};
use cluster::{Config, MirrorId, VecSet};
use std::sync::Arc;

/// Whether an in-sync copy of a mirror can be reached.
pub(super) fn is_within_reach(config: &Config, mirror: MirrorId) -> bool {
    let mut members = config.mirrors.get(&mirror).into_iter().flat_map(|info| &info.members);
    members.any(|member| member.state == MemberState::InSync && config.serves(member.disk))
}

impl DiskShared {
    pub(super) fn config(&self) -> Arc<Config> {
        self.node.cluster.view().borrow().config.clone()
    }

    pub(super) fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        self.mirrors_in(&self.config())
    }

    pub(super) fn mirrors_in(&self, config: &Config) -> Vec<(MirrorId, u32)> {
        let mirrors = config.filesystems.get(&self.fs).map(|f| f.mirrors.clone()).unwrap_or_default();
        mirrors.into_iter().filter_map(|m| config.mirrors.get(&m).map(|i| (m, i.blocks))).collect()
    }

    /// Updates which mirrors can be written to, and which this node prefers: those with a copy here, or else all.
    pub(super) fn look_around(&self, config: &Config) {
        self.forget_released(config);
        self.follow_cuts(config);
        let mirrors = config.filesystems.get(&self.fs).into_iter().flat_map(|fs| &fs.mirrors);
        let away: VecSet<MirrorId> = mirrors.clone().copied().filter(|mirror| !is_within_reach(config, *mirror)).collect();
        let me = self.node.cluster.local();
        let is_here = |mirror: &MirrorId| {
            config.mirrors.get(mirror).is_some_and(|info| info.members.iter().any(|m| config.node_of(m.disk) == Some(me)))
        };
        let suspects = config.suspects(self.fs);
        let mirrors = mirrors.filter(|mirror| !suspects.contains(mirror));
        let mut homes: Vec<MirrorId> = mirrors.clone().copied().filter(is_here).collect();
        if homes.is_empty() {
            homes = mirrors.copied().collect();
        }
        // Nodes begin with different mirrors.
        let first = me.0 as usize % homes.len().max(1);
        homes.rotate_left(first);
        let mut state = self.state.lock();
        state.wb.set_away(away.clone());
        state.wb.set_can_mix(config.level >= Level::SHORTCUTS);
        state.allocator.set_mirrors(&away | &suspects, &homes);
        state.allocator.set_compact(config.limit_of(self.fs).is_some());
        drop(state);
        self.forget_reverted(config);
    }
}
