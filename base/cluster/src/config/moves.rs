//! Nodes and disks leave or change their owner, and file systems are deleted.
//!
//! These commands only record the wish. The planner then moves the copies, and the last step
//! retires the empty disk.

use super::areas::{AREA_REGIONS_MAX, free_space_on};
use super::older_copies::Fallback;
use super::{Applied, Config, CopyMap, DiskHealth, Member, MemberState, MirrorInfo, Waste, refuse};
use crate::VecSet;
use crate::ids::{DiskId, Epoch, FsId, MirrorId, NodeId, REGION_BLOCKS};

impl Config {
    /// Whether copies may stay on a disk: neither the disk nor its node is leaving or drained.
    #[must_use]
    pub fn stays(&self, disk: DiskId) -> bool {
        !self.leaves(disk) && !self.is_drained(disk)
    }

    /// Whether a disk or its node is leaving the cluster, or has left it.
    #[must_use]
    pub fn leaves(&self, disk: DiskId) -> bool {
        self.disks
            .get(&disk)
            .is_none_or(|d| d.leaving || self.nodes.get(&d.node).is_none_or(|n| n.leaving))
    }

    /// Whether any disk of a node holds a copy.
    #[must_use]
    pub fn has_copies(&self, node: NodeId) -> bool {
        self.mirrors
            .values()
            .flat_map(|mirror| &mirror.members)
            .any(|copy| self.node_of(copy.disk) == Some(node))
    }

    /// Mirrors with fewer copies than required. Copies on leaving disks do not count. A stranded
    /// mirror lacks a source, and no space would help it.
    pub fn lacking(&self) -> impl Iterator<Item = MirrorId> + '_ {
        self.mirrors
            .iter()
            .filter(|(_, mirror)| self.lacks(mirror) > 0 && !self.is_stranded(mirror))
            .map(|(id, _)| *id)
    }

    /// The number of copies that a mirror should have.
    pub(crate) fn wanted(&self, mirror: &MirrorInfo) -> usize {
        self.filesystems
            .get(&mirror.fs)
            .map_or(0, |fs| usize::from(fs.copies))
    }

    /// The number of copies that a mirror lacks.
    fn lacks(&self, mirror: &MirrorInfo) -> usize {
        self.wanted(mirror)
            .saturating_sub(self.count_copies(mirror, |m| self.stays(m.disk)))
    }

    /// Counts the selected copies of a mirror. Two copies on one node count as one, because they
    /// fail together.
    #[must_use]
    pub fn count_copies(&self, mirror: &MirrorInfo, counts: impl Fn(&Member) -> bool) -> usize {
        let copies = mirror.members.iter().filter(|copy| counts(copy));
        copies
            .map(|copy| self.node_of(copy.disk))
            .collect::<VecSet<_>>()
            .len()
    }

    /// Adds an empty copy. The caller must start `epoch`.
    pub(super) fn add_copy(&mut self, mirror: MirrorId, disk: DiskId, map: CopyMap, epoch: Epoch) {
        self.note_new(mirror, disk);
        if let Some(mirror) = self.mirrors.get_mut(&mirror) {
            mirror.members.push(Member {
                disk,
                map,
                state: MemberState::Syncing { since: Epoch(0) },
            });
        }
        if let Some(node) = self
            .node_of(disk)
            .and_then(|node| self.nodes.get_mut(&node))
        {
            // Reports on an earlier copy in the same place must not count.
            node.changed = epoch;
        }
    }

    /// Whether every copy is in sync, can be reached, and stays where it is.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        let mut copies = self.mirrors.values().flat_map(|mirror| &mirror.members);
        copies.all(|copy| {
            copy.state == MemberState::InSync && self.serves(copy.disk) && self.stays(copy.disk)
        })
    }

    /// Whether a mirror has all the copies that it needs, in sync and on disks that stay.
    #[must_use]
    pub fn is_complete(&self, mirror: &MirrorInfo) -> bool {
        let is_good = |copy: &Member| {
            copy.state == MemberState::InSync && self.serves(copy.disk) && self.stays(copy.disk)
        };
        self.count_copies(mirror, is_good) >= self.wanted(mirror)
    }

    /// Removes the leaving disks that hold no copy.
    pub(super) fn retire_empty(&mut self) {
        let used: VecSet<DiskId> = self
            .mirrors
            .values()
            .flat_map(|m| &m.members)
            .map(|m| m.disk)
            .collect();
        let gone: Vec<DiskId> = self
            .disks
            .iter()
            .filter(|(id, d)| d.leaving && !used.contains(id))
            .map(|(id, _)| *id)
            .collect();
        for disk in gone {
            self.retire(disk);
        }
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
        self.drains.disks.remove(&disk);
    }

    /// Mirrors that have all their current copies on the selected disks, with the names of their
    /// file systems.
    #[must_use]
    pub fn only_on(&self, on: impl Fn(DiskId) -> bool) -> Vec<(MirrorId, &str)> {
        let is_current = |m: &&Member| m.state == MemberState::InSync;
        let only =
            |mirror: &MirrorInfo| mirror.members.iter().filter(is_current).all(|m| on(m.disk));
        let name = |fs: FsId| self.filesystems.get(&fs).map_or("", |fs| &fs.name);
        self.mirrors
            .iter()
            .filter(|(_, m)| only(m))
            .map(|(id, m)| (*id, name(m.fs)))
            .collect()
    }

    pub(super) fn node_remove(
        &mut self,
        id: NodeId,
        fallback: Fallback,
    ) -> Result<Applied, Applied> {
        let node = self
            .nodes
            .get(&id)
            .ok_or_else(|| refuse(format!("there is no node {id}")))?;
        if node.up {
            return Err(refuse(format!(
                "{} is up: its copies must move first",
                node.name
            )));
        }

        if node.voter && !self.nodes.iter().any(|(other, n)| *other != id && n.voter) {
            return Err(refuse(format!("{} is the only voter", node.name)));
        }

        let name = node.name.clone();
        let disks: VecSet<DiskId> = self
            .disks
            .iter()
            .filter(|(_, d)| d.node == id)
            .map(|(disk, _)| *disk)
            .collect();
        self.drop_disks(&name, &disks, fallback)?;

        self.nodes.remove(&id);
        self.returns.remove(&id);
        self.placement.labels.remove(&id);
        self.drains.nodes.remove(&id);
        self.epoch = self.epoch.next();
        self.retire_empty();
        Ok(Applied::Ok)
    }

    pub(super) fn give_up_disk(&mut self, id: DiskId, fallback: Fallback) -> Result<(), Applied> {
        if self.serves(id) {
            return Err(refuse(format!("{id} works: its copies must move first")));
        }

        // A node repeats a command whose reply got lost.
        if self.disks.contains_key(&id) {
            self.drop_disks(&id.to_string(), &VecSet::from([id]), fallback)?;
            self.epoch = self.epoch.next();
        }
        Ok(())
    }

    /// Removes disks with their copies. A refusal calls them `name`. The caller must begin the next
    /// epoch.
    fn drop_disks(
        &mut self,
        name: &str,
        disks: &VecSet<DiskId>,
        fallback: Fallback,
    ) -> Result<(), Applied> {
        let successors = self.successors(name, disks, fallback)?;
        self.want_nothing_for_side_on(disks);
        for (mirror, successor) in successors {
            match successor {
                Some(disk) => self.promote(mirror, disk),
                None => self.abandon_revived(mirror),
            }
        }

        for mirror in self.mirrors.values_mut() {
            mirror.members.retain(|m| !disks.contains(&m.disk));
        }
        for disk in disks {
            self.retire(*disk);
        }
        Ok(())
    }

    /// Chooses an older copy for each mirror whose current copies are all on `disks`. Refuses if
    /// the loss is not accepted, or if there is none. A mirror that was just revived needs none.
    fn successors(
        &self,
        name: &str,
        disks: &VecSet<DiskId>,
        fallback: Fallback,
    ) -> Result<Vec<(MirrorId, Option<DiskId>)>, Applied> {
        let mut promoted = Vec::new();
        for (mirror, fs) in self.only_on(|disk| disks.contains(&disk)) {
            let best = self.best_older_copy(mirror, fallback, |disk| disks.contains(&disk));
            if best.is_none() && !self.kept_copies.is_just_revived(mirror) {
                let text = format!(
                    "{name} has the only copy of a part of file system {fs}: bring it back, or \
                     delete that file system ('pulsar fs delete {fs}')"
                );
                return Err(refuse(text));
            }

            if fallback == Fallback::Forbidden {
                let text = format!(
                    "{name} has the only current copy of a part of file system {fs}: bring it \
                     back. If it is gone for good, '--accept-loss' continues with an older copy"
                );
                return Err(refuse(text));
            }
            promoted.push((mirror, best));
        }
        Ok(promoted)
    }

    /// Declares the outdated copy on `disk` to be the current one.
    pub(super) fn promote(&mut self, mirror: MirrorId, disk: DiskId) {
        self.continue_with(mirror, disk);
        self.revive_kept_mirrors(mirror, disk);
    }

    /// Like `promote`, but leaves the other mirrors of the file system alone.
    pub(super) fn continue_with(&mut self, mirror: MirrorId, disk: DiskId) {
        self.note_revert(mirror, self.epoch.next());
        self.note_takeover(mirror, disk);
        self.note_suspect(mirror);
        self.note_promotion(mirror, disk);
        let Some(info) = self.mirrors.get_mut(&mirror) else {
            return;
        };

        for member in &mut info.members {
            member.state = match member.state {
                _ if member.disk == disk => MemberState::InSync,
                // The other copies may have writes that the promoted one lacks, so resync must
                // compare everything.
                MemberState::Stale { .. } => MemberState::Stale { since: Epoch(0) },
                MemberState::Syncing { .. } => MemberState::Syncing { since: Epoch(0) },
                MemberState::InSync => MemberState::InSync,
            };
        }
    }

    /// Makes this node the only voter and marks all others as down. Used when a majority of the
    /// voters is lost for good.
    pub fn go_on_with(&mut self, me: NodeId) {
        let others: Vec<_> = self
            .nodes
            .iter()
            .filter(|(id, n)| **id != me && n.up)
            .map(|(id, n)| (*id, n.incarnation))
            .collect();
        let _ = self.nodes_down(&others, super::NodeInfo::has_recovered);
        for (id, node) in &mut self.nodes {
            node.voter = *id == me;
            node.leaving &= *id != me;
        }
    }

    /// Follows the mark that the copies on some disks must move, or its removal. The planner moves
    /// them. An error changes nothing.
    pub(super) fn move_off(&mut self, on: &VecSet<DiskId>, leave: bool) -> Result<(), String> {
        let is_out =
            |disk: DiskId| on.contains(&disk) && self.disks.get(&disk).is_some_and(|d| d.is_out());
        if leave && let Some((_, fs)) = self.only_on(is_out).first() {
            return Err(format!(
                "a disk that is out has the only current copy of a part of file system {fs}"
            ));
        }
        self.retire_empty();
        Ok(())
    }

    pub(super) fn node_leave(&mut self, id: NodeId, leave: bool) -> Result<Applied, Applied> {
        let others = self
            .nodes
            .iter()
            .any(|(other, n)| *other != id && n.up && !n.leaving);
        let node = self
            .nodes
            .get_mut(&id)
            .ok_or_else(|| refuse(format!("there is no node {id}")))?;
        if leave && !others {
            return Err(refuse(format!(
                "{} cannot leave: no other node is up that stays",
                node.name
            )));
        }

        let was = std::mem::replace(&mut node.leaving, leave);
        let name = node.name.clone();
        let on: VecSet<DiskId> = self
            .disks
            .iter()
            .filter(|(_, d)| d.node == id)
            .map(|(disk, _)| *disk)
            .collect();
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
        let disk = self
            .disks
            .get_mut(&id)
            .ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        let was = std::mem::replace(&mut disk.leaving, leave);
        let moved = self.move_off(&VecSet::from([id]), leave);
        if let Err(why) = moved {
            if let Some(disk) = self.disks.get_mut(&id) {
                disk.leaving = was;
            }
            return Err(refuse(format!("{id} cannot leave: {why}")));
        }

        Ok(Applied::Ok)
    }

    pub(super) fn disk_adopt(&mut self, id: DiskId, to: NodeId) -> Result<Applied, Applied> {
        let disk = self
            .disks
            .get(&id)
            .ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        if !self.nodes.get(&to).is_some_and(|n| n.up) {
            return Err(refuse(format!("{} is not up", self.node_name(to))));
        }

        if self.serves(id) {
            let owner = self
                .nodes
                .get(&disk.node)
                .map_or("another node", |n| &n.name);
            return Err(refuse(format!(
                "{id} is in use on {owner}: stop pulsard there first"
            )));
        }

        let failed = disk.health == DiskHealth::Failed;
        if !disk.is_out() {
            self.demote(|disk, _| disk == id, |_, disk| !disk.is_out());
        }
        if let Some(disk) = self.disks.get_mut(&id) {
            disk.node = to;
            disk.health = DiskHealth::Missing;
            disk.leaving = false;
        }

        if failed {
            self.distrust_copies_on(id);
        }

        self.disk_found(id)?;

        self.retire_empty();
        Ok(Applied::Ok)
    }

    pub(super) fn clear_free_space(&mut self, disk: DiskId) -> Applied {
        let free = free_space_on(self, |other| other == disk)
            .into_iter()
            .filter(|piece| piece.regions > 0);
        let mut areas = Vec::new();
        for piece in free {
            for first in (0..piece.regions).step_by(AREA_REGIONS_MAX as usize) {
                let blocks = (piece.regions - first).min(AREA_REGIONS_MAX) as u32 * REGION_BLOCKS;
                areas.push((
                    disk,
                    Waste {
                        mirror: MirrorId(0),
                        base: piece.base + first * u64::from(REGION_BLOCKS),
                        blocks,
                    },
                ));
            }
        }

        if !areas.is_empty() {
            self.note_waste(areas);
            self.epoch = self.epoch.next();
        }
        Applied::Ok
    }

    pub(super) fn area_cleared(&mut self, disk: DiskId, area: &Waste) -> Result<Applied, Applied> {
        let info = self
            .disks
            .get_mut(&disk)
            .ok_or_else(|| refuse(format!("there is no disk {disk}")))?;
        if info.waste.extract_if(.., |waste| waste == area).count() > 0 {
            self.count_cleared(disk);
        }
        Ok(Applied::Ok)
    }

    pub(super) fn fs_delete(&mut self, id: FsId) -> Result<Applied, Applied> {
        let fs = self
            .filesystems
            .remove(&id)
            .ok_or_else(|| refuse(format!("there is no file system {id}")))?;
        self.pool.limits.remove(&id);
        self.pool.reserves.remove(&id);
        self.snapshots.remove(&id);
        self.retention.remove(&id);
        self.reverts.remove(&id);
        self.events.remove(&id);
        self.shared_mappings.remove(&id);
        self.always_cached.remove(&id);
        self.placement.spreads.remove(&id);
        self.discard(fs.mirrors);
        self.epoch = self.epoch.next();
        self.retire_empty();
        Ok(Applied::Ok)
    }

    /// Turns the copies of mirrors into waste.
    pub(super) fn discard(&mut self, mirrors: Vec<MirrorId>) {
        let mut left = Vec::new();
        for id in mirrors {
            self.forget_reverted(id);
            self.unchecked_mirrors.remove(&id);
            let Some(mirror) = self.mirrors.remove(&id) else {
                continue;
            };

            for copy in &mirror.members {
                left.extend(copy.waste(id, mirror.blocks));
            }
        }

        self.note_waste(left);
    }
}
