//! A plan under construction, and the choice of a place for one copy.

use super::space::{PoolDisk, Space};
use crate::VecSet;
use crate::config::{
    Command, Config, CopyMap, CopyRole, MapSpace, MirrorInfo, NewCopy, PlanStep, PoolCommand,
    REGION,
};
use crate::ids::{DiskId, MirrorId, NodeId};
use std::cell::OnceCell;
use std::cmp::Reverse;

/// The steps so far, with the configuration and the free space after them.
pub(super) struct Draft {
    pub config: Config,
    pub space: Space,
    pub steps: Vec<PlanStep>,
    /// See [`Config::map_space`], which encodes the whole configuration. Few plans need it.
    pub map_space: OnceCell<MapSpace>,
    /// The mirrors that differ from the real configuration, because this plan assumes their repair.
    pub in_repair: VecSet<MirrorId>,
}

/// The place of a new copy.
#[derive(Clone, Debug)]
pub(super) struct CopyPlace {
    pub disk: DiskId,
    pub map: CopyMap,
}

/// The number of regions that a new copy of a mirror needs.
pub(super) fn regions_of(mirror: &MirrorInfo) -> u64 {
    mirror.backed_blocks() / REGION
}

impl Draft {
    pub(super) fn of(config: &Config) -> Draft {
        Draft {
            config: config.clone(),
            space: Space::of(config),
            steps: Vec::new(),
            map_space: OnceCell::new(),
            in_repair: VecSet::new(),
        }
    }

    pub(super) fn command(self) -> Option<Command> {
        (!self.steps.is_empty()).then_some(Command::Pool(PoolCommand::Steps(
            self.config.revision(),
            self.steps,
        )))
    }

    /// Plans all that safety and the classes ask for.
    pub(super) fn repair(&mut self) {
        self.drop_needless();
        self.widen_narrow_copies();
        self.add_copies();
        // A mirror that lacks a regular copy has kept its stand-in by now.
        self.drop_stand_ins();
    }

    /// The part of `repair` that makes and moves copies.
    pub(super) fn add_copies(&mut self) {
        let homeless = self.heal();
        self.make_space(&homeless);
        self.spread();

        // A returning copy could take the window that other moves are emptying for a heal.
        let is_busy = !self.config.placement.moves.is_empty() || self.config.is_zeroing();
        if homeless.is_empty() || !is_busy {
            self.return_to_class();
        }
    }

    pub(super) fn push(&mut self, step: PlanStep) {
        self.config.take_step(&step);
        if let Some(map_space) = self.map_space.get_mut() {
            map_space.claim(&step);
        }
        self.steps.push(step);
    }

    pub(super) fn add_copy(&mut self, mirror: MirrorId, place: CopyPlace, role: CopyRole) {
        let CopyPlace { disk, map } = place;
        self.space
            .take_copy(&self.config.mirrors[&mirror], disk, &map);
        self.push(
            NewCopy {
                mirror,
                disk,
                map,
                role,
            }
            .into(),
        );
    }

    /// The number of further runs that the maps may have.
    pub(super) fn spare_runs(&self) -> usize {
        self.map_space().spare_runs()
    }

    pub(super) fn map_space(&self) -> MapSpace {
        *self.map_space.get_or_init(|| self.config.map_space())
    }

    /// The place for a new copy of a mirror on one disk.
    pub(super) fn place_on(
        &self,
        disk: DiskId,
        pool_disk: &PoolDisk,
        mirror: &MirrorInfo,
    ) -> Option<CopyPlace> {
        let runs_max = || {
            if mirror.is_thin() {
                self.map_space().spare_runs_for_thin_copies()
            } else {
                self.spare_runs()
            }
        };
        let map = pool_disk.map_for(mirror, runs_max)?;
        Some(CopyPlace { disk, map })
    }

    pub(super) fn nodes_of(&self, disks: &[DiskId]) -> VecSet<NodeId> {
        disks
            .iter()
            .filter_map(|disk| self.config.node_of(*disk))
            .collect()
    }

    /// The failure domains of some copies of a mirror.
    pub(super) fn domains_of(&self, mirror: &MirrorInfo, disks: &[DiskId]) -> VecSet<NodeId> {
        self.nodes_of(disks)
            .into_iter()
            .filter_map(|node| self.config.domain_of(mirror.fs, node))
            .collect()
    }

    /// Chooses the place of a copy that joins those on `others`. It must be on another node.
    /// Another domain is best, then the mirror's class, then the node with the most space, and
    /// then its emptiest disk.
    pub(super) fn place(
        &self,
        space: &Space,
        id: MirrorId,
        others: &[DiskId],
        allows: impl Fn(DiskId) -> bool,
    ) -> Option<CopyPlace> {
        let mirror = &self.config.mirrors[&id];
        let nodes = self.nodes_of(others);
        let domains = self.domains_of(mirror, others);
        let free_space = space.by_node();
        let class = self.config.wanted_class(id);
        let free_in_class = space.by_node_on(|disk| self.config.is_in_class(disk, class));
        let size = regions_of(mirror);
        let roomy = space
            .0
            .iter()
            .filter(|(_, pool_disk)| pool_disk.free >= size && !nodes.contains(&pool_disk.node));
        let mut disks: Vec<_> = roomy
            .filter(|(disk, _)| allows(**disk) && self.config.can_take(**disk, id))
            .collect();

        disks.sort_by_cached_key(|(disk, pool_disk)| {
            let is_apart = self
                .config
                .domain_of(mirror.fs, pool_disk.node)
                .is_some_and(|domain| !domains.contains(&domain));
            let is_in_class = self.config.is_in_class(**disk, class);
            let free = if is_in_class {
                &free_in_class
            } else {
                &free_space
            };
            (
                Reverse((is_apart, is_in_class, free[&pool_disk.node])),
                pool_disk.fill(),
            )
        });

        disks
            .into_iter()
            .find_map(|(disk, pool_disk)| self.place_on(*disk, pool_disk, mirror))
    }

    /// Like `place`, for a copy that replaces the one on `from`. The mirror must keep its number of
    /// domains.
    pub(super) fn place_move(
        &self,
        space: &Space,
        id: MirrorId,
        from: DiskId,
        allows: impl Fn(DiskId) -> bool,
    ) -> Option<CopyPlace> {
        let mirror = &self.config.mirrors[&id];
        let all: Vec<DiskId> = mirror.members.iter().map(|copy| copy.disk).collect();
        let others: Vec<DiskId> = all.iter().copied().filter(|disk| *disk != from).collect();
        let place = self.place(space, id, &others, allows)?;
        let after = self.domains_of(mirror, &[&others[..], &[place.disk]].concat());
        (after.len() >= self.domains_of(mirror, &all).len()).then_some(place)
    }

    /// Whether a mirror has exactly its copies, and all are current. Only such a mirror moves.
    pub(super) fn is_settled(&self, mirror: &MirrorInfo) -> bool {
        mirror.members.len() == self.config.wanted(mirror) && self.config.is_complete(mirror)
    }
}
