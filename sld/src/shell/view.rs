//! Follows the configuration: the mirrors of a file system, and which of them this node can use.

use super::disk::DiskShared;
use crate::blocks::allocator::Peers;
use cluster::config::{Level, MemberState};
use cluster::{Config, DiskId, MirrorId, VecMap, VecSet};
use std::sync::Arc;

/// Whether an in-sync copy of a mirror can be reached.
pub(super) fn is_within_reach(config: &Config, mirror: MirrorId) -> bool {
    let mut members = config
        .mirrors
        .get(&mirror)
        .into_iter()
        .flat_map(|info| &info.members);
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
        let mirrors = config
            .filesystems
            .get(&self.fs)
            .map(|f| f.mirrors.clone())
            .unwrap_or_default();
        mirrors
            .into_iter()
            .filter_map(|m| config.mirrors.get(&m).map(|i| (m, i.blocks)))
            .collect()
    }

    /// The other nodes with these disks, and whether this node has one of them.
    pub(super) fn peers_on(
        &self,
        config: &Config,
        disks: impl Iterator<Item = DiskId>,
    ) -> (Peers, bool) {
        let mut nodes: Peers = disks.filter_map(|disk| config.node_of(disk)).collect();
        let is_here = nodes.remove(&self.node.cluster.local());
        (nodes, is_here)
    }

    /// The mirrors that this node prefers, with their peers: those with a copy here, or else all.
    /// Also returns whether they are here.
    pub(super) fn homes(&self, config: &Config) -> (VecMap<MirrorId, Peers>, bool) {
        let suspects = config.suspects(self.fs);
        let mirrors = config
            .filesystems
            .get(&self.fs)
            .into_iter()
            .flat_map(|fs| &fs.mirrors);
        let all = Vec::from_iter(mirrors.filter(|mirror| !suspects.contains(mirror)).map(
            |mirror| {
                let members = config
                    .mirrors
                    .get(mirror)
                    .into_iter()
                    .flat_map(|info| &info.members);
                (
                    *mirror,
                    self.peers_on(config, members.map(|member| member.disk)),
                )
            },
        ));

        let are_here = all.iter().any(|(_, (_, is_here))| *is_here);
        let homes = all
            .into_iter()
            .filter(|(_, (_, is_here))| *is_here == are_here);
        (
            homes.map(|(mirror, (peers, _))| (mirror, peers)).collect(),
            are_here,
        )
    }

    /// Updates which mirrors can be written to, and which this node prefers.
    pub(super) fn look_around(&self, config: &Config) {
        self.forget_released(config);
        self.follow_snapshots(config);
        let mirrors = config
            .filesystems
            .get(&self.fs)
            .into_iter()
            .flat_map(|fs| &fs.mirrors);
        let away: VecSet<MirrorId> = mirrors
            .copied()
            .filter(|mirror| !is_within_reach(config, *mirror))
            .collect();
        let suspects = config.suspects(self.fs);
        let (peers, _) = self.homes(config);
        let mut homes: Vec<MirrorId> = peers.keys().copied().collect();

        // Nodes begin with different mirrors.
        let first = self.node.cluster.local().0 as usize % homes.len().max(1);
        homes.rotate_left(first);
        let mut state = self.state.lock();
        state.wb.set_away(away.clone());
        state.wb.set_can_mix(config.level >= Level::SHORTCUTS);
        state.allocator.set_mirrors(&away | &suspects, &homes);
        state.allocator.set_peers(peers);
        state
            .allocator
            .set_compact(config.limit_of(self.fs).is_some());
        drop(state);
        self.forget_reverted(config);
    }
}
