//! Evens out the free space of the nodes, and then that of each node's disks. Otherwise the space
//! of a new node would find no partner for second copies, and a new disk would get no share of the
//! work.
//!
//! Invariants:
//! - A round of moves begins only while all copies in the cluster are current. A disk gives or
//!   takes at most one copy in it.
//! - Each move narrows the gap between two nodes, or keeps all these gaps and evens out two disks.
//!   So the balancing ends.
//! - The copies that want a class move within it, as if no other copies existed. So the moves of
//!   the others, which see all disks and all copies, never undo theirs.

use super::draft::{CopyPlace, Draft, regions_of};
use super::space::{FULL, Space};
use crate::config::{Class, CopyRole};
use crate::ids::{DiskId, FsId, MirrorId, NodeId};
use crate::{VecMap, VecSet};
use std::cmp::Reverse;

/// A gap between nodes below this part of an average disk is worth a move only if that makes space
/// usable.
const NODE_GAP_PARTS: u64 = 8;
/// A gap between two disks below this share is not worth a move.
const DISK_GAP: u64 = FULL / 16;

/// A copy that may move: its mirror, its disk, and its size.
type Movable = (MirrorId, DiskId, u64);
/// Chooses a move that involves none of the busy disks.
type NextMove = fn(&Draft, &[Movable], &VecSet<DiskId>) -> Option<(Movable, CopyPlace)>;

impl Draft {
    pub(super) fn balance(&mut self) {
        let config = &self.config;
        if config.pool.is_stopped || config.is_zeroing() || !config.is_at_rest() {
            return;
        }

        let whole = self.space.clone();
        for class in [Some(Class::Ssd), Some(Class::Hdd), None] {
            if self.steps.is_empty() {
                self.space = self.seen_by(class, &whole);
                self.balance_class(class);
            }
        }
    }

    /// The space as the copies that want a class see it.
    fn seen_by(&self, class: Option<Class>, whole: &Space) -> Space {
        let mut space = whole.in_class(&self.config, class);
        for (id, mirror) in &self.config.mirrors {
            if class.is_none() || self.config.wanted_class(*id) == class {
                continue;
            }
            for copy in &mirror.members {
                if let Some(pool_disk) = space.0.get_mut(&copy.disk) {
                    pool_disk.free += regions_of(mirror);
                }
            }
        }
        space
    }

    /// Moves the copies that want this class, or those that want none.
    fn balance_class(&mut self, class: Option<Class>) {
        let config = &self.config;
        let pooled = config
            .mirrors
            .iter()
            .filter(|(id, _)| config.wanted_class(**id) == class)
            .filter(|(_, mirror)| config.limit_of(mirror.fs).is_some() && self.is_settled(mirror));
        let copies = pooled.flat_map(|(id, mirror)| {
            mirror
                .members
                .iter()
                .map(move |copy| (*id, copy.disk, regions_of(mirror)))
        });
        let copies: Vec<Movable> = copies
            .filter(|(_, disk, _)| self.space.0.contains_key(disk))
            .collect();

        // A move between nodes may make one within a node needless.
        self.plan_round(copies.clone(), Draft::between_nodes);
        if self.steps.is_empty() {
            self.plan_round(copies, Draft::within_node);
        }
    }

    /// Plans moves that share no disk and no mirror, each as if those before it had ended.
    fn plan_round(&mut self, mut copies: Vec<Movable>, next_move: NextMove) {
        let mut busy = VecSet::new();
        while let Some(((mirror, from, size), place)) = next_move(self, &copies, &busy) {
            busy.insert(place.disk);
            self.add_copy(mirror, place, CopyRole::Replaces(from));
            if let Some(source) = self.space.0.get_mut(&from) {
                source.free += size;
            }

            busy.insert(from);
            copies.retain(|(other, ..)| *other != mirror);
        }
    }

    /// The largest copy on the fullest node that is worth a move.
    fn between_nodes(
        &self,
        copies: &[Movable],
        busy: &VecSet<DiskId>,
    ) -> Option<(Movable, CopyPlace)> {
        let mut copies = copies.to_vec();
        let free_space = self.space.by_node();
        let class = self.config.wanted_class(copies.first()?.0);
        let gap = self.config.average_disk_in(class).1 / NODE_GAP_PARTS;
        let node_of = |disk| self.space.0[&disk].node;
        let most = free_space.values().max()?;
        copies.retain(|(_, disk, size)| free_space[&node_of(*disk)] + size < *most);
        copies.sort_by_key(|(_, disk, size)| {
            (
                free_space[&node_of(*disk)],
                busy.contains(disk),
                Reverse(*size),
            )
        });

        let mut verdicts = VecMap::new();
        let (copy, place) = copies.into_iter().find_map(|copy @ (id, disk, size)| {
            let fs = self.config.mirrors[&id].fs;
            let from = node_of(disk);
            let pays = |to: &NodeId| {
                *verdicts.entry((fs, from, *to, size)).or_insert_with(|| {
                    let narrows = free_space[to].saturating_sub(free_space[&from]);
                    let gain = self.gain(fs, from, *to, size);
                    narrows > size && (gain > 0 || gain == 0 && narrows >= 2 * size + gap)
                })
            };
            let targets: Vec<NodeId> = free_space.keys().copied().filter(pays).collect();

            Some((
                copy,
                self.place_move(&self.space, id, disk, |to| targets.contains(&node_of(to)))?,
            ))
        })?;

        // A worse move in place of this one would cause further moves later.
        let is_free = !busy.contains(&copy.1) && !busy.contains(&place.disk);
        is_free.then_some((copy, place))
    }

    /// By how many regions a move changes the space that its file system can get.
    fn gain(&self, fs: FsId, from: NodeId, to: NodeId, size: u64) -> i64 {
        let mut domain_space = self.space.domain_space(&self.config, fs);
        let copies = self.config.filesystems[&fs].copies.into();
        let before = domain_space.deliverable(copies).cast_signed();
        for (node, regions) in [(from, size.cast_signed()), (to, -size.cast_signed())] {
            if let Some(domain) = domain_space.domains.get(&node).copied() {
                domain_space.change(domain, true, regions);
            }
        }
        domain_space.deliverable(copies).cast_signed() - before
    }

    /// The largest copy that the two most uneven disks of a node allow. The move lowers the sum of
    /// used² / size over the disks.
    fn within_node(
        &self,
        copies: &[Movable],
        busy: &VecSet<DiskId>,
    ) -> Option<(Movable, CopyPlace)> {
        let mut moves = Vec::new();
        for copy @ (id, disk, size) in copies {
            let from = &self.space.0[disk];
            for (target, to) in self.space.0.iter().filter(|(_, to)| to.node == from.node) {
                let gap = from.fill().saturating_sub(to.fill());
                if gap >= DISK_GAP + from.share(*size) + to.share(*size)
                    && self.config.can_take(*target, *id)
                {
                    let place = self.place_on(*target, to, &self.config.mirrors[id]);
                    moves.extend(place.map(|place| ((gap, *size), *copy, place)));
                }
            }
        }

        // A node whose best move must wait makes no worse one.
        moves.sort_by_key(|(worth, ..)| *worth);
        let mut nodes = VecSet::new();
        for (_, copy, place) in moves.into_iter().rev() {
            let is_best = nodes.insert(self.space.0[&place.disk].node);
            if is_best && !busy.contains(&copy.1) && !busy.contains(&place.disk) {
                return Some((copy, place));
            }
        }
        None
    }
}
