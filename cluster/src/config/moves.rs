//! Moves and drops copies when disks or nodes leave, machines are lost, or file systems are deleted.
//!
//! A copy moves in two steps. First the mirror gets an additional copy elsewhere. When that is in sync, the mirror drops the
//! copy on the leaving disk. A mirror can have fewer copies than its file system asks for while there is no room for them.
//! [`Command::HealNeediestFirst`] creates them when there is.
//!
//! [`Command::HealNeediestFirst`]: super::Command::HealNeediestFirst

use super::{Applied, Config, DiskHealth, Member, MemberState, MirrorInfo, Waste, refuse};
use crate::ids::{DiskId, Epoch, FsId, MirrorId, NodeId, REGION_BLOCKS};
use crate::layout;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A copy to create.
pub(super) struct Wanted {
    pub mirror: MirrorId,
    pub disk: DiskId,
    pub base: u64,
}

impl Config {
    /// Whether copies may stay on a disk: neither the disk nor its node is leaving or drained.
    #[must_use]
    pub fn stays(&self, disk: DiskId) -> bool {
        !self.leaves(disk) && !self.is_drained(disk)
    }

    /// Whether a disk or its node is leaving the cluster, or has left it.
    #[must_use]
    pub fn leaves(&self, disk: DiskId) -> bool {
        self.disks.get(&disk).is_none_or(|d| d.leaving || self.nodes.get(&d.node).is_none_or(|n| n.leaving))
    }

    /// Whether any disk of a node holds a copy.
    #[must_use]
    pub fn has_copies(&self, node: NodeId) -> bool {
        self.mirrors.values().flat_map(|mirror| &mirror.members).any(|copy| self.node_of(copy.disk) == Some(node))
    }

    /// Whether [`super::Command::HealNeediestFirst`] would create a copy.
    #[must_use]
    pub fn can_heal(&self) -> bool {
        self.lacking().any(|mirror| self.place(mirror).is_some())
    }

    /// Mirrors with fewer copies than required. Copies on leaving disks do not count.
    pub fn lacking(&self) -> impl Iterator<Item = MirrorId> + '_ {
        self.mirrors.iter().filter(|(_, mirror)| self.lacks(mirror) > 0).map(|(id, _)| *id)
    }

    /// The number of copies that a mirror should have.
    pub(super) fn wanted(&self, mirror: &MirrorInfo) -> usize {
        self.filesystems.get(&mirror.fs).map_or(0, |fs| usize::from(fs.copies))
    }

    /// The number of copies that a mirror lacks.
    fn lacks(&self, mirror: &MirrorInfo) -> usize {
        self.wanted(mirror).saturating_sub(self.count_copies(mirror, |m| self.stays(m.disk)))
    }

    /// Counts the selected copies of a mirror. Two copies on one node count as one, because they fail together.
    #[must_use]
    pub fn count_copies(&self, mirror: &MirrorInfo, counts: impl Fn(&Member) -> bool) -> usize {
        let copies = mirror.members.iter().filter(|copy| counts(copy));
        // The commands of older logs must keep their effect.
        if !self.can_shrink() {
            return copies.count();
        }
        copies.map(|copy| self.node_of(copy.disk)).collect::<BTreeSet<_>>().len()
    }

    /// Chooses the place for another copy of a mirror, on the node with the most free space.
    pub(super) fn place(&self, id: MirrorId) -> Option<Wanted> {
        let mirror = self.mirrors.get(&id)?;
        let taken: BTreeSet<NodeId> =
            mirror.members.iter().filter(|m| self.stays(m.disk)).filter_map(|m| self.node_of(m.disk)).collect();
        let is_left = |disk| self.disks.get(&disk).is_some_and(|d| d.waste.iter().any(|area| area.mirror == id));
        let has_copy = |disk| mirror.members.iter().any(|m| m.disk == disk) || is_left(disk);
        let free = layout::free_space(self);
        let room = |node: NodeId| free.iter().filter(|f| f.node == node).map(|f| f.regions).sum::<u64>();
        let large = |f: &layout::Free| f.regions * u64::from(REGION_BLOCKS) >= u64::from(mirror.blocks);
        let fits = free.iter().filter(|f| large(f) && !taken.contains(&f.node) && !has_copy(f.disk));
        let best = fits.max_by_key(|f| (room(f.node), f.regions, std::cmp::Reverse(f.disk)))?;
        Some(Wanted { mirror: id, disk: best.disk, base: best.base })
    }

    /// Creates missing copies, as space permits. Returns whether it created any. If so, the caller must start `epoch`.
    fn heal(&mut self, epoch: Epoch) -> bool {
        self.heal_in_order(self.lacking().collect(), epoch)
    }

    /// The mirrors that lack copies, those that lack the most first.
    pub(super) fn neediest_first(&self) -> Vec<MirrorId> {
        let mut order: Vec<MirrorId> = self.lacking().collect();
        order.sort_by_key(|id| Reverse(self.mirrors.get(id).map(|mirror| (self.lacks(mirror), mirror.blocks))));
        order
    }

    fn heal_in_order(&mut self, order: Vec<MirrorId>, epoch: Epoch) -> bool {
        let mut made = false;
        for id in order {
            for _ in 0..self.mirrors.get(&id).map_or(0, |mirror| self.lacks(mirror)) {
                let Some(wanted) = self.place(id) else { break };
                self.add_copy(wanted, epoch);
                made = true;
            }
        }
        made
    }

    /// Adds an empty copy. The caller must start `epoch`.
    pub(super) fn add_copy(&mut self, Wanted { mirror, disk, base }: Wanted, epoch: Epoch) {
        if let Some(mirror) = self.mirrors.get_mut(&mirror) {
            mirror.members.push(Member { disk, base, state: MemberState::Syncing { since: Epoch(0) } });
        }
        if let Some(node) = self.node_of(disk).and_then(|node| self.nodes.get_mut(&node)) {
            // Reports on an earlier copy in the same place must not count.
            node.changed = epoch;
        }
    }

    pub(super) fn heal_all(&mut self, order: Vec<MirrorId>) -> Applied {
        let next = self.epoch.next();
        if self.heal_in_order(order, next) {
            self.epoch = next;
        }
        Applied::Ok
    }

    /// Removes copies from leaving disks where the mirror has enough others. A leaving disk that is then empty leaves the
    /// cluster.
    pub(super) fn shed(&mut self) {
        let staying: BTreeSet<DiskId> = self.disks.keys().copied().filter(|disk| self.stays(*disk)).collect();
        let out: BTreeSet<DiskId> = self.disks.iter().filter(|(_, d)| d.is_out()).map(|(id, _)| *id).collect();
        let wanted: BTreeMap<FsId, usize> = self.filesystems.iter().map(|(id, fs)| (*id, usize::from(fs.copies))).collect();
        let is_good = |m: &Member| m.state == MemberState::InSync && staying.contains(&m.disk);
        let good: Vec<usize> = self.mirrors.values().map(|mirror| self.count_copies(mirror, is_good)).collect();
        let mut left: Vec<(DiskId, Waste)> = Vec::new();
        for ((id, mirror), good) in self.mirrors.iter_mut().zip(good) {
            let wanted = wanted.get(&mirror.fs).copied().unwrap_or(0);
            // A copy on a disk that is out of service is useless if a current copy stays.
            let goes = |m: &Member| !staying.contains(&m.disk) && (good >= wanted || good > 0 && out.contains(&m.disk));
            let blocks = mirror.blocks;
            mirror.members.retain(|m| {
                if goes(m) {
                    left.push((m.disk, Waste { mirror: *id, base: m.base, blocks }));
                }
                !goes(m)
            });
        }
        self.note_waste(left);
        let used: BTreeSet<DiskId> = self.mirrors.values().flat_map(|m| &m.members).map(|m| m.disk).collect();
        let gone: Vec<DiskId> = self.disks.iter().filter(|(id, d)| d.leaving && !used.contains(id)).map(|(id, _)| *id).collect();
        gone.into_iter().for_each(|disk| self.retire(disk));
    }

    pub(super) fn note_waste(&mut self, left: Vec<(DiskId, Waste)>) {
        for (disk, area) in left {
            if let Some(disk) = self.disks.get_mut(&disk) {
                disk.waste.push(area);
            }
        }
    }

    /// Removes a disk from the cluster. Its identity can never join again.
    pub(super) fn retire(&mut self, disk: DiskId) {
        if let Some(info) = self.disks.remove(&disk) {
            self.retired.insert(info.uuid);
        }
        self.drains.iter_mut().for_each(|drains| _ = drains.disks.remove(&disk));
    }

    /// The copies on the selected disks.
    fn copies_on(&self, on: impl Fn(DiskId) -> bool) -> Vec<(MirrorId, DiskId)> {
        let all = self.mirrors.iter().flat_map(|(id, m)| m.members.iter().map(move |m| (*id, m.disk)));
        all.filter(|(_, disk)| on(*disk)).collect()
    }

    /// Mirrors that have all their current copies on the selected disks, with the names of their file systems.
    #[must_use]
    pub fn only_on(&self, on: impl Fn(DiskId) -> bool) -> Vec<(MirrorId, &str)> {
        let is_current = |m: &&Member| m.state == MemberState::InSync;
        let only = |mirror: &MirrorInfo| mirror.members.iter().filter(is_current).all(|m| on(m.disk));
        let name = |fs: FsId| self.filesystems.get(&fs).map_or("", |fs| &fs.name);
        self.mirrors.iter().filter(|(_, m)| only(m)).map(|(id, m)| (*id, name(m.fs))).collect()
    }

    pub(super) fn node_remove(&mut self, id: NodeId, accept_loss: bool) -> Result<Applied, Applied> {
        let node = self.nodes.get(&id).ok_or_else(|| refuse(format!("there is no node {id}")))?;
        if node.up {
            return Err(refuse(format!("{} is up: its copies must move first", node.name)));
        }
        if node.voter && !self.nodes.iter().any(|(other, n)| *other != id && n.voter) {
            return Err(refuse(format!("{} is the only voter", node.name)));
        }
        let name = node.name.clone();
        let disks: BTreeSet<DiskId> = self.disks.iter().filter(|(_, d)| d.node == id).map(|(disk, _)| *disk).collect();
        let mut promoted = Vec::new();
        for (mirror, fs) in self.only_on(|disk| disks.contains(&disk)) {
            let members = self.mirrors.get(&mirror).map_or(&[][..], |m| &m.members);
            // Promote the copy that was in sync most recently.
            let since = |m: &Member| match m.state {
                MemberState::Stale { since } | MemberState::Syncing { since } => since,
                MemberState::InSync => Epoch(0),
            };
            let works = |disk| self.disks.get(&disk).is_some_and(|d| !d.is_out());
            let others = members.iter().filter(|m| !disks.contains(&m.disk) && works(m.disk) && since(m) > Epoch(0));
            let best = others.max_by_key(|m| (since(m), self.serves(m.disk), m.disk));
            let Some(best) = best else {
                let text = format!(
                    "{name} has the only copy of a part of file system {fs}: bring it back, or delete that file system ('pulsar fs delete {fs}')"
                );
                return Err(refuse(text));
            };
            if !accept_loss {
                let text = format!(
                    "{name} has the only current copy of a part of file system {fs}: bring it back. If it is gone for good, '--accept-loss' continues with an older copy"
                );
                return Err(refuse(text));
            }
            promoted.push((mirror, best.disk));
        }
        for (mirror, disk) in promoted {
            self.note_reverted(mirror);
            let members = self.mirrors.get_mut(&mirror).map(|m| &mut m.members);
            for member in members.into_iter().flatten() {
                member.state = match member.state {
                    _ if member.disk == disk => MemberState::InSync,
                    // The other copies may have writes that the promoted one lacks, so resync must compare everything.
                    MemberState::Stale { .. } => MemberState::Stale { since: Epoch(0) },
                    MemberState::Syncing { .. } => MemberState::Syncing { since: Epoch(0) },
                    MemberState::InSync => MemberState::InSync,
                };
            }
        }
        for mirror in self.mirrors.values_mut() {
            mirror.members.retain(|m| !disks.contains(&m.disk));
        }
        disks.into_iter().for_each(|disk| self.retire(disk));
        self.nodes.remove(&id);
        self.returns.remove(&id);
        self.drains.iter_mut().for_each(|drains| _ = drains.nodes.remove(&id));
        self.epoch = self.epoch.next();
        self.heal(self.epoch);
        self.shed();
        Ok(Applied::Ok)
    }

    /// Makes this node the only voter and marks all others as down. Used when a majority of the voters is lost for good.
    pub(crate) fn go_on_with(&mut self, me: NodeId) {
        let others: Vec<_> = self.nodes.iter().filter(|(id, n)| **id != me && n.up).map(|(id, n)| (*id, n.incarnation)).collect();
        let _ = self.nodes_down(&others);
        for (id, node) in &mut self.nodes {
            node.voter = *id == me;
            node.leaving &= *id != me;
        }
    }

    pub(super) fn node_leave(&mut self, id: NodeId, leave: bool) -> Result<Applied, Applied> {
        let others = self.nodes.iter().any(|(other, n)| *other != id && n.up && !n.leaving);
        let node = self.nodes.get_mut(&id).ok_or_else(|| refuse(format!("there is no node {id}")))?;
        if leave && !others {
            return Err(refuse(format!("{} cannot leave: no other node is up that stays", node.name)));
        }
        let was = std::mem::replace(&mut node.leaving, leave);
        let name = node.name.clone();
        let on: BTreeSet<DiskId> = self.disks.iter().filter(|(_, d)| d.node == id).map(|(disk, _)| *disk).collect();
        let moved = self.move_off(&on, leave);
        if let Err(why) = moved {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.leaving = was;
            }
            return Err(refuse(format!("{name} cannot leave: {why}")));
        }
        Ok(Applied::Ok)
    }

    pub(super) fn disk_leave(&mut self, id: DiskId, leave: bool) -> Result<Applied, Applied> {
        let disk = self.disks.get_mut(&id).ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        let was = std::mem::replace(&mut disk.leaving, leave);
        let moved = self.move_off(&BTreeSet::from([id]), leave);
        if let Err(why) = moved {
            if let Some(disk) = self.disks.get_mut(&id) {
                disk.leaving = was;
            }
            return Err(refuse(format!("{id} cannot leave: {why}")));
        }
        Ok(Applied::Ok)
    }

    /// Creates copies elsewhere for all copies on leaving disks, or cancels that. Changes nothing if there is no room.
    pub(super) fn move_off(&mut self, on: &BTreeSet<DiskId>, leave: bool) -> Result<(), String> {
        let before = self.clone();
        let next = self.epoch.next();
        if leave {
            let is_out = |disk: DiskId| on.contains(&disk) && self.disks.get(&disk).is_some_and(|d| d.is_out());
            if let Some((_, fs)) = self.only_on(is_out).first() {
                return Err(format!("a disk that is out has the only current copy of a part of file system {fs}"));
            }
            self.heal(next);
            let works = |disk: DiskId| before.disks.get(&disk).is_some_and(|d| !d.is_out());
            let lacking: BTreeSet<MirrorId> = self.lacking().collect();
            let stuck: Vec<_> = before
                .copies_on(|disk| on.contains(&disk))
                .into_iter()
                .filter(|(m, disk)| lacking.contains(m) && works(*disk))
                .collect();
            if !stuck.is_empty() {
                let blocks: u64 = stuck.iter().filter_map(|(m, _)| self.mirrors.get(m)).map(|m| u64::from(m.blocks)).sum();
                *self = before;
                return Err(format!(
                    "there is no room for {} MiB of its copies on nodes that do not have them already; add a node, or a disk to such a node, or run 'pulsar fs trim'{}",
                    blocks / 256,
                    layout::clearing(self)
                ));
            }
        } else {
            self.drop_surplus();
        }
        self.shed();
        if self.mirrors != before.mirrors {
            self.epoch = next;
        }
        Ok(())
    }

    /// Drops surplus copies: those beyond the required number, and duplicates on the same node. They are left over when a disk's
    /// removal is cancelled.
    fn drop_surplus(&mut self) {
        let mut left = Vec::new();
        let ids: Vec<MirrorId> = self.mirrors.keys().copied().collect();
        for id in ids {
            let Some(mirror) = self.mirrors.get(&id) else { continue };
            let wanted = self.wanted(mirror);
            let mut staying: Vec<&Member> = mirror.members.iter().filter(|m| self.stays(m.disk)).collect();
            // Sort the most complete copies first. Among equals, the older member stays first.
            staying.sort_by_key(|m| match m.state {
                MemberState::InSync => (0, Reverse(self.epoch)),
                MemberState::Stale { since } | MemberState::Syncing { since } => (1, Reverse(since)),
            });
            let (mut nodes, mut surplus) = (BTreeSet::new(), BTreeSet::new());
            for member in staying {
                if nodes.len() >= wanted || !nodes.insert(self.node_of(member.disk)) {
                    surplus.insert(member.disk);
                }
            }
            let Some(mirror) = self.mirrors.get_mut(&id) else { continue };
            let blocks = mirror.blocks;
            let goes = mirror.members.iter().filter(|m| surplus.contains(&m.disk));
            left.extend(goes.map(|m| (m.disk, Waste { mirror: id, base: m.base, blocks })));
            mirror.members.retain(|m| !surplus.contains(&m.disk));
        }
        self.note_waste(left);
    }

    pub(super) fn disk_adopt(&mut self, id: DiskId, to: NodeId) -> Result<Applied, Applied> {
        let disk = self.disks.get(&id).ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        if !self.nodes.get(&to).is_some_and(|n| n.up) {
            return Err(refuse(format!("{to} is not up")));
        }
        if self.serves(id) {
            let owner = self.nodes.get(&disk.node).map_or("another node", |n| &n.name);
            return Err(refuse(format!("{id} is in use on {owner}: stop pulsard there first")));
        }
        let failed = disk.health == DiskHealth::Failed;
        if !disk.is_out() {
            self.demote(|disk, _| disk == id, |_, disk| !disk.is_out());
        }
        if let Some(disk) = self.disks.get_mut(&id) {
            (disk.node, disk.health, disk.leaving) = (to, DiskHealth::Missing, false);
        }
        if failed {
            // A failed disk cannot be trusted, so its copies are compared in full. A last current copy stays in sync, because
            // there is no other.
            let copies = self.mirrors.values_mut().flat_map(|m| &mut m.members).filter(|m| m.disk == id);
            copies.filter(|m| m.state != MemberState::InSync).for_each(|m| m.state = MemberState::Stale { since: Epoch(0) });
        }
        self.disk_found(id)?;
        // If the node already has a copy of the same mirror, the more complete one stays.
        self.drop_surplus();
        self.heal(self.epoch);
        self.shed();
        Ok(Applied::Ok)
    }

    pub(super) fn clear_free_space(&mut self, disk: DiskId) -> Applied {
        let free = layout::free_space_on(self, |other| other == disk).into_iter().filter(|piece| piece.regions > 0);
        let mut areas = Vec::new();
        for piece in free {
            for first in (0..piece.regions).step_by(layout::AREA_REGIONS_MAX as usize) {
                let blocks = (piece.regions - first).min(layout::AREA_REGIONS_MAX) as u32 * REGION_BLOCKS;
                areas.push((disk, Waste { mirror: MirrorId(0), base: piece.base + first * u64::from(REGION_BLOCKS), blocks }));
            }
        }
        if !areas.is_empty() {
            self.note_waste(areas);
            self.epoch = self.epoch.next();
        }
        Applied::Ok
    }

    pub(super) fn area_cleared(&mut self, disk: DiskId, area: &Waste) -> Result<Applied, Applied> {
        let disk = self.disks.get_mut(&disk).ok_or_else(|| refuse(format!("there is no disk {disk}")))?;
        disk.waste.retain(|waste| waste != area);
        Ok(Applied::Ok)
    }

    pub(super) fn fs_delete(&mut self, id: FsId) -> Result<Applied, Applied> {
        let fs = self.filesystems.remove(&id).ok_or_else(|| refuse(format!("there is no file system {id}")))?;
        if let Some(pool) = &mut self.pool {
            pool.limits.remove(&id);
        }
        self.discard(fs.mirrors);
        Ok(Applied::Ok)
    }

    /// Turns the copies of mirrors into waste, in a new epoch.
    pub(super) fn discard(&mut self, mirrors: Vec<MirrorId>) {
        let mut left = Vec::new();
        for id in mirrors {
            self.forget_reverted(id);
            let Some(mirror) = self.mirrors.remove(&id) else { continue };
            left.extend(mirror.members.iter().map(|m| (m.disk, Waste { mirror: id, base: m.base, blocks: mirror.blocks })));
        }
        self.note_waste(left);
        self.epoch = self.epoch.next();
        self.shed();
    }
}
