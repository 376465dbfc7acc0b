//! Follows the configuration: the mirrors of a file system, and which of them this node can use.

use super::disk::DiskShared;
use crate::blocks::allocator::{Disks, Peers};
use crate::blocks::search::Search;
use cluster::config::{MemberState, Part, Purpose};
use cluster::{Config, DiskId, FsId, MirrorId, VecMap, VecSet};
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

/// Whether all copies of a mirror lie on the class that it wants. New directories prefer such
/// mirrors to those that were made while the class was full.
fn is_in_its_class(config: &Config, mirror: MirrorId) -> bool {
    let class = config.wanted_class(mirror);
    config.mirrors.get(&mirror).is_some_and(|info| {
        let mut copies = info.members.iter();
        copies.all(|copy| config.is_in_class(copy.disk, class))
    })
}

/// The disks of the homes that a stream stripes over. Those are the homes on SSDs, because stripes
/// would make HDDs seek between several streams.
fn striped_disks(config: &Config, homes: &VecMap<MirrorId, Peers>) -> VecMap<MirrorId, Disks> {
    let mut striped = VecMap::<MirrorId, Disks>::new();
    for home in homes.keys() {
        if config.is_on_flash(*home) {
            let copies = config.mirrors[home].members.iter();
            striped.insert(*home, copies.map(|copy| copy.disk).collect());
        }
    }

    // With one disk in each node, the peers say all about the disks.
    let disks: Disks = striped.values().flatten().copied().collect();
    let nodes = disks.iter().filter_map(|disk| config.node_of(*disk));
    if VecSet::from_iter(nodes).len() == disks.len() {
        striped.clear();
    }
    striped
}

/// The mirrors of a file system that a search covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    All,
    Only(Purpose),
}

impl Scope {
    pub(super) fn covers(self, config: &Config, mirror: MirrorId) -> bool {
        self == Scope::All || self == Scope::Only(config.purpose_of(mirror))
    }

    /// The part that grows for such a search.
    pub(super) fn part(self, fs: FsId) -> Part {
        match self {
            Scope::All => fs.into(),
            Scope::Only(purpose) => Part { fs, purpose },
        }
    }
}

impl DiskShared {
    pub(super) fn scope_of(&self, config: &Config, search: &Search) -> Scope {
        match search.purpose() {
            Some(purpose) if config.separates_structures(self.fs) => Scope::Only(purpose),
            _ => Scope::All,
        }
    }

    /// Whether data may use the mirrors for structures, once the file system has grown by so many
    /// blocks. Below the limit, the structures would replace what data has taken, and so data would
    /// drain their whole class.
    pub(super) fn may_data_spill(&self, config: &Config, growth: u64) -> bool {
        let limit = config.limit_of(self.fs).flatten();
        limit.is_some_and(|limit| limit <= config.size_of(self.fs) + growth)
    }

    pub(super) fn config(&self) -> Arc<Config> {
        self.node.cluster.view().borrow().config.clone()
    }

    /// Whether a mirror of the file system has an outdated copy. If that takes over, only some
    /// mirrors revert, so data that has moved between mirrors could lose both its versions.
    ///
    /// This asks the newest configuration, because a group can become durable without that copy
    /// before `look_around` runs.
    pub(super) fn has_older_copy(&self) -> bool {
        let config = self.config();
        let mut last = self.older_copy.lock();
        if let Some((known, answer)) = &*last
            && Arc::ptr_eq(known, &config)
        {
            return *answer;
        }

        let answer = config.has_older_copy(self.fs);
        *last = Some((config, answer));
        answer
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

    /// The mirrors that this node prefers for data, with their peers: those with a copy here, or
    /// else all. Also returns whether they are here.
    pub(super) fn homes(&self, config: &Config) -> (VecMap<MirrorId, Peers>, bool) {
        self.homes_for(config, Purpose::Data)
    }

    fn homes_for(&self, config: &Config, purpose: Purpose) -> (VecMap<MirrorId, Peers>, bool) {
        let suspects = config.suspects(self.fs);
        let mirrors = config
            .filesystems
            .get(&self.fs)
            .into_iter()
            .flat_map(|fs| &fs.mirrors)
            .filter(|mirror| config.purpose_of(**mirror) == purpose);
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
        let mut structures: VecSet<MirrorId> = mirrors.clone().copied().collect();
        structures.retain(|mirror| config.purpose_of(*mirror) == Purpose::Structures);
        let is_apart = config.separates_structures(self.fs);
        let away: VecSet<MirrorId> = mirrors
            .clone()
            .copied()
            .filter(|mirror| !is_within_reach(config, *mirror))
            .collect();
        let suspects = config.suspects(self.fs);
        let (peers, _) = self.homes(config);
        let (mut structure_peers, _) = self.homes_for(config, Purpose::Structures);
        structure_peers.retain(|mirror, _| is_in_its_class(config, *mirror));
        let striped = striped_disks(config, &peers);

        // Nodes begin with different mirrors.
        let mut homes = Vec::new();
        for part in [&peers, &structure_peers] {
            let mut mirrors: Vec<MirrorId> = part.keys().copied().collect();
            let first = self.node.cluster.local().0 as usize % mirrors.len().max(1);
            mirrors.rotate_left(first);
            homes.extend(mirrors);
        }

        let mut state = self.state.lock();
        state.known_mirrors.extend(mirrors);
        state.wb.set_away(away.clone());
        state.allocator.set_mirrors(&away | &suspects, &homes);
        state.allocator.set_peers(peers);
        state.allocator.set_striped_disks(striped);
        state
            .allocator
            .set_structures(is_apart.then_some(structures));
        state
            .allocator
            .set_compact(config.limit_of(self.fs).is_some());
        drop(state);
        self.leave_suspects(config);
    }
}
