//! Decides which copies a mirror keeps, and drops the others as soon as that is safe.
//!
//! Invariant: a stand-in never makes a copy needless whose disk stays.
//!
//! Excludes: the end of the stand-ins themselves (`stand_ins`).

use super::draft::{Draft, regions_of};
use crate::config::{Drainee, Member, MemberState, Need, PlanStep};
use crate::ids::{DiskId, Epoch, MirrorId, NodeId};
use crate::{VecMap, VecSet};
use std::cmp::Reverse;

/// The last epoch of which a copy has all writes.
fn age(copy: &Member) -> Epoch {
    match copy.state {
        MemberState::InSync => Epoch(u64::MAX),
        MemberState::Stale { since } | MemberState::Syncing { since } => since,
    }
}

impl Draft {
    /// Whether a copy has never been filled, and cannot be filled now. A copy elsewhere loses
    /// nothing against it.
    pub(super) fn is_void(&self, id: MirrorId, copy: &Member) -> bool {
        age(copy) == Epoch(0)
            && !self.config.serves(copy.disk)
            && self.config.age_of_older_copy(id, copy).is_none()
    }

    /// The disks of the copies that a mirror keeps. They stay, and are on different nodes, and in
    /// different domains where possible. Among equal copies, those in the mirror's class stay, and
    /// then those on the nodes with the most `free_space`.
    pub(super) fn kept(&self, id: MirrorId, free_space: &VecMap<NodeId, u64>) -> Vec<DiskId> {
        let config = &self.config;
        let mirror = &self.config.mirrors[&id];
        let source = config.placement.moves.get(&id).map(|going| going.from);
        let class = config.wanted_class(id);
        let mut staying: Vec<&Member> = config
            .regular_copies(id)
            .filter(|copy| config.stays(copy.disk))
            .collect();

        staying.sort_by_key(|copy| {
            let disk = &config.disks[&copy.disk];
            let is_useful = !disk.is_out() || copy.state == MemberState::InSync;
            Reverse((
                is_useful,
                Some(copy.disk) != source,
                age(copy),
                config.serves(copy.disk),
                config.is_in_class(copy.disk, class),
                free_space.get(&disk.node),
            ))
        });

        let mut kept = Vec::new();
        let mut nodes = VecSet::new();
        let mut domains = VecSet::new();
        for (needs_domain, takes_void) in [(true, false), (false, false), (false, true)] {
            let copies = staying
                .iter()
                .filter(|copy| takes_void || !self.is_void(id, copy));
            for (disk, node) in copies.map(|copy| (copy.disk, config.disks[&copy.disk].node)) {
                let mut is_apart = || {
                    config
                        .domain_of(mirror.fs, node)
                        .is_some_and(|domain| domains.insert(domain))
                };
                if kept.len() < config.wanted(mirror)
                    && (!needs_domain || is_apart())
                    && nodes.insert(node)
                {
                    kept.push(disk);
                }
            }
        }

        kept
    }

    pub(super) fn drop_needless(&mut self) {
        let mut free_space = self.space.by_node();
        for id in Vec::from_iter(self.config.mirrors.keys().copied()) {
            let kept = self.kept(id, &free_space);
            let mirror = &self.config.mirrors[&id];
            let size = regions_of(mirror);
            let mut extras = Vec::from_iter(self.config.regular_copies(id).cloned());
            extras.retain(|copy| !kept.contains(&copy.disk) && !self.must_stay(id, copy));
            extras.sort_by_key(|copy| (self.config.stays(copy.disk), age(copy)));

            for extra in extras {
                if self.can_drop(id, &extra, kept.len()) {
                    *free_space
                        .entry(self.config.disks[&extra.disk].node)
                        .or_default() += size;
                    self.push(PlanStep::DropCopy(id, extra.disk));
                }
            }
        }
    }

    pub(super) fn must_stay(&self, mirror: MirrorId, copy: &Member) -> bool {
        let need = self.config.need_for(mirror, copy, Drainee::Disk(copy.disk));
        need.is_some_and(Need::has_own_writes)
    }

    fn can_drop(&self, id: MirrorId, extra: &Member, kept: usize) -> bool {
        let config = &self.config;
        let mirror = &config.mirrors[&id];
        let wanted = self.config.wanted(mirror);
        let current: Vec<DiskId> = mirror
            .members
            .iter()
            .filter(|copy| config.is_current(copy))
            .map(|copy| copy.disk)
            .collect();
        let mut regular = current.clone();
        regular.retain(|disk| *disk != extra.disk && !config.stand_ins.contains(id, *disk));
        let has_enough = self.nodes_of(&regular).len() >= wanted;

        if extra.state == MemberState::InSync {
            // Writers may take a stand-in back.
            if config.stand_ins.has_any_for(id) && config.stays(extra.disk) && !has_enough {
                return false;
            }

            let rest: Vec<DiskId> = current
                .iter()
                .copied()
                .filter(|disk| *disk != extra.disk)
                .collect();
            let keeps_domains = self.domains_of(mirror, &rest).len()
                >= self.domains_of(mirror, &current).len().min(wanted);
            // A disk that must empty does so, even if no other domain has space.
            let must_go = !config.stays(extra.disk) && config.is_complete(mirror);
            return config.can_spare(mirror, extra.disk) && (keeps_domains || must_go);
        }

        // An outdated copy catches up quickly, and `--accept-loss` can fall back to it.
        let is_useless = config.disks[&extra.disk].is_out() && !config.stays(extra.disk)
            || config.age_of_older_copy(id, extra).is_none() && kept >= wanted;
        has_enough || is_useless && !current.is_empty()
    }
}
