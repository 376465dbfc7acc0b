//! Disks come, fail and return. Their copies fall behind and catch up.

use super::{Applied, Config, DiskHealth, DiskInfo, Member, MemberState, MirrorInfo, refuse};
use crate::VecSet;
use crate::ids::{DiskId, Epoch, MirrorId, NodeId, REGION_BLOCKS};

impl Config {
    pub(super) fn disk_add(
        &mut self,
        node: NodeId,
        uuid: [u8; 16],
        blocks: u64,
    ) -> Result<Applied, Applied> {
        if !self.nodes.contains_key(&node) {
            return Err(refuse(format!("there is no node {node}")));
        }

        if let Some((id, disk)) = self.disks.iter().find(|(_, d)| d.uuid == uuid) {
            if disk.node == node && disk.blocks == blocks {
                return Ok(Applied::Disk(*id));
            }
            return Err(refuse(format!(
                "the cluster already lists this disk as {id} of {}, with {} blocks",
                self.node_name(disk.node),
                disk.blocks
            )));
        }

        if self.retired.contains(&uuid) {
            return Err(refuse(
                "this disk was removed from the cluster; erase it to use it as a new one",
            ));
        }

        if blocks < u64::from(REGION_BLOCKS) {
            let mib = blocks / 256;
            let least = REGION_BLOCKS / 256;
            return Err(refuse(format!(
                "the disk is too small: it has room for {mib} MiB of data, but needs at least \
                 {least} MiB"
            )));
        }

        let id = DiskId(self.next.disk);
        self.next.disk += 1;
        self.disks.insert(
            id,
            DiskInfo {
                node,
                uuid,
                blocks,
                ..DiskInfo::default()
            },
        );
        Ok(Applied::Disk(id))
    }

    pub(super) fn disk_grow(
        &mut self,
        id: DiskId,
        blocks: u64,
        is_clear: bool,
    ) -> Result<(), Applied> {
        let disk = self
            .disks
            .get_mut(&id)
            .ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        if blocks <= disk.blocks {
            return Ok(());
        }

        disk.blocks = blocks;
        if !is_clear {
            self.clear_free_space(id);
        }
        // The recovery writes the disk's other label too. And the epoch in a label then reveals an
        // image from before the growth.
        self.epoch = self.epoch.next();
        Ok(())
    }

    pub(super) fn disk_out(&mut self, id: DiskId, health: DiskHealth) -> Result<Applied, Applied> {
        let disk = self
            .disks
            .get_mut(&id)
            .ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        if disk.is_out() {
            // A missing disk may turn out to have failed. A failed disk stays failed.
            if health == DiskHealth::Failed {
                disk.health = health;
            }
            return Ok(Applied::Ok);
        }

        disk.health = health;
        // The other in-sync copy may be on a node that is down. It holds every acknowledged write,
        // so the mirror waits for it.
        self.demote(|disk, _| disk == id, |_, disk| !disk.is_out());
        self.epoch = self.epoch.next();
        Ok(Applied::Ok)
    }

    pub(super) fn disk_found(&mut self, id: DiskId) -> Result<Applied, Applied> {
        let disk = self
            .disks
            .get_mut(&id)
            .ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        if disk.health != DiskHealth::Missing {
            return Ok(Applied::Ok);
        }

        disk.health = DiskHealth::Good;
        let node = disk.node;
        self.revive_wanted_mirrors();
        self.epoch = self.epoch.next();
        if let Some(node) = self.nodes.get_mut(&node) {
            // Rejects late reports of a resync from before the disk was missing.
            node.changed = self.epoch;
        }

        self.wake_copies();
        Ok(Applied::Ok)
    }

    pub(super) fn disk_behind(&mut self, id: DiskId, epoch: Epoch) -> Result<Applied, Applied> {
        let serves = self.serves(id);
        let node = self
            .node_of(id)
            .ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        let out: VecSet<DiskId> = self
            .disks
            .iter()
            .filter(|(_, d)| d.is_out())
            .map(|(id, _)| *id)
            .collect();
        let mut changed = false;

        for mirror in self.mirrors.values_mut() {
            let better = mirror
                .members
                .iter()
                .any(|m| m.disk != id && m.state == MemberState::InSync && !out.contains(&m.disk));
            for member in mirror.members.iter_mut().filter(|m| m.disk == id) {
                let since = match member.state {
                    MemberState::InSync if better => epoch,
                    MemberState::Stale { since } | MemberState::Syncing { since }
                        if since > epoch =>
                    {
                        epoch
                    }
                    _ => continue,
                };
                member.state = if serves {
                    MemberState::Syncing { since }
                } else {
                    MemberState::Stale { since }
                };
                changed = true;
            }
        }

        if !changed {
            return Err(refuse(format!(
                "no other copy of the data on {id} is in sync"
            )));
        }

        self.epoch = self.epoch.next();
        if let Some(node) = self.nodes.get_mut(&node) {
            // Rejects late reports of a resync that compared fewer epochs.
            node.changed = self.epoch;
        }
        Ok(Applied::Ok)
    }

    pub(super) fn disk_restored(&mut self, id: DiskId) -> Result<Applied, Applied> {
        let disk = self
            .disks
            .get_mut(&id)
            .ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        if disk.health != DiskHealth::Failed {
            return Ok(Applied::Ok);
        }

        disk.health = DiskHealth::Missing;
        self.distrust_copies_on(id);
        self.disk_found(id)
    }

    /// Gives `new` the copies of `old`. The mirrors in `kept` stay on `old`, which then stays too.
    pub(super) fn disk_replace(
        &mut self,
        old: DiskId,
        new: DiskId,
        kept: &VecSet<MirrorId>,
    ) -> Result<Applied, Applied> {
        let disk = |id: DiskId| {
            self.disks
                .get(&id)
                .ok_or_else(|| refuse(format!("there is no disk {id}")))
        };
        let from = disk(old)?;
        let to = disk(new)?;

        if !from.is_out() {
            return Err(refuse(format!(
                "{old} works: only a failed disk can be replaced"
            )));
        }

        if to.is_out() || to.node != from.node {
            return Err(refuse(format!(
                "{new} cannot take the place of {old}: it must be a working disk of {}",
                self.node_name(from.node)
            )));
        }

        if self.copies_held_by(old).next().is_none() {
            self.retire(old);
            return Ok(Applied::Ok);
        }
        self.check_replacement(old, new, kept)?;

        let since = Epoch(0);
        let up = self.nodes.get(&to.node).is_some_and(|n| n.up);
        let state = if up {
            MemberState::Syncing { since }
        } else {
            MemberState::Stale { since }
        };
        let mut moved = Vec::new();
        let mut vacated = Vec::new();
        for (&mirror, info) in self.mirrors.iter_mut().filter(|(id, _)| !kept.contains(id)) {
            for member in info.members.iter_mut().filter(|m| m.disk == old) {
                vacated.extend(member.waste(mirror, info.blocks));
                moved.push(mirror);
                member.disk = new;
                member.state = state;
            }
        }

        for mirror in &moved {
            self.note_new(*mirror, new);
            if self.stand_ins.unmark(*mirror, old) {
                self.stand_ins.mark(*mirror, new);
            }
        }

        // If the disk was only missing, the copies that have moved are useless from now on.
        if kept.is_empty() {
            self.retire(old);
        } else {
            self.note_waste(vacated);
        }

        self.epoch = self.epoch.next();
        Ok(Applied::Ok)
    }

    /// The copies on a disk, each with its mirror.
    fn copies_held_by(
        &self,
        disk: DiskId,
    ) -> impl Iterator<Item = (&MirrorId, &MirrorInfo, &Member)> {
        self.mirrors.iter().flat_map(move |(id, mirror)| {
            let copies = mirror.members.iter().filter(move |copy| copy.disk == disk);
            copies.map(move |copy| (id, mirror, copy))
        })
    }

    /// Checks that the disk `new` can take over the copies of `old` at their present places, and
    /// that no data is lost by that. The mirrors in `kept` do not move.
    fn check_replacement(
        &self,
        old: DiskId,
        new: DiskId,
        kept: &VecSet<MirrorId>,
    ) -> Result<(), Applied> {
        if let Some(fault) = self.fault_of_replacement(old, new, kept) {
            return Err(refuse(format!("{new} {fault}")));
        }

        let mut moving = self
            .copies_held_by(old)
            .filter(|(id, ..)| !kept.contains(id));
        if let Some((mirror, ..)) = moving.find(|(.., copy)| copy.state == MemberState::InSync) {
            return Err(refuse(format!(
                "{old} has the only current copy of {mirror}: without it that data would be lost"
            )));
        }
        Ok(())
    }

    /// Why `new` cannot take the copies of `old`, except those of the mirrors in `kept`. The
    /// sentence lacks its subject, because the new disk may have no name yet.
    pub fn fault_of_replacement(
        &self,
        old: DiskId,
        new: DiskId,
        kept: &VecSet<MirrorId>,
    ) -> Option<String> {
        let to = self.disks.get(&new)?;
        if self.copies_held_by(new).next().is_some() || to.leaving {
            let fault =
                "holds data, or is being removed: a disk that replaces another must be empty";
            return Some(fault.into());
        }
        if self.is_drained(new) {
            return Some(format!(
                "is drained, so it takes no copies; cancel the drain, or remove {old}"
            ));
        }
        if self.kept_copies.disks().any(|disk| disk == new) {
            return Some(format!(
                "keeps old copies that a revert may need; remove {old} instead"
            ));
        }
        if !to.waste.is_empty() {
            return Some("is still being cleared of old data; try again in a minute".into());
        }

        let need = self
            .copies_held_by(old)
            .filter(|(id, ..)| !kept.contains(id))
            .map(|(_, info, copy)| copy.map.end_on_disk(info.blocks))
            .max()
            .unwrap_or(0);
        (need > to.blocks).then(|| {
            format!(
                "is too small: it has room for {} MiB of data, but needs {} MiB",
                to.blocks / 256,
                need.div_ceil(256)
            )
        })
    }

    /// Makes stale copies `Syncing` if their disks are in service.
    pub(super) fn wake_copies(&mut self) {
        let serving: VecSet<DiskId> = self
            .disks
            .keys()
            .copied()
            .filter(|disk| self.serves(*disk))
            .collect();
        for member in self
            .mirrors
            .values_mut()
            .flat_map(|m| &mut m.members)
            .filter(|m| serving.contains(&m.disk))
        {
            if let MemberState::Stale { since } = member.state {
                member.state = MemberState::Syncing { since };
            }
        }
    }

    /// Makes the copies on lost disks stale. In-sync copies become stale only if another in-sync
    /// copy is `good`. Returns whether anything changed.
    pub(super) fn demote(
        &mut self,
        lost: impl Fn(DiskId, &DiskInfo) -> bool,
        good: impl Fn(&Config, &DiskInfo) -> bool,
    ) -> bool {
        let mut changes = Vec::new();
        for (id, mirror) in &self.mirrors {
            let is_lost = |m: &Member| self.disks.get(&m.disk).is_none_or(|d| lost(m.disk, d));
            let survivor = mirror.members.iter().any(|m| {
                m.state == MemberState::InSync
                    && !is_lost(m)
                    && self
                        .disks
                        .get(&m.disk)
                        .is_some_and(|d| !d.is_out() && good(self, d))
            });
            for (at, member) in mirror
                .members
                .iter()
                .enumerate()
                .filter(|(_, m)| is_lost(m))
            {
                match member.state {
                    MemberState::InSync if survivor => {
                        let node = self.node_of(member.disk).and_then(|n| self.nodes.get(&n));
                        let since = node.map_or(Epoch(0), |n| n.recovered);
                        changes.push((*id, at, MemberState::Stale { since }));
                    }
                    MemberState::Syncing { since } => {
                        changes.push((*id, at, MemberState::Stale { since }))
                    }
                    MemberState::InSync | MemberState::Stale { .. } => {}
                }
            }
        }

        for (mirror, at, state) in &changes {
            if let Some(member) = self
                .mirrors
                .get_mut(mirror)
                .and_then(|m| m.members.get_mut(*at))
            {
                member.state = *state;
            }
        }

        !changes.is_empty()
    }

    pub(super) fn members_synced(
        &mut self,
        copies: &[(MirrorId, DiskId)],
        epoch: Epoch,
    ) -> Result<Applied, Applied> {
        for (mirror, disk) in copies {
            let info = self
                .mirrors
                .get(mirror)
                .ok_or_else(|| refuse(format!("there is no mirror {mirror}")))?;
            if info.members.iter().all(|m| m.disk != *disk) {
                return Err(refuse(format!("{mirror} has no copy on {disk}")));
            }
        }

        // A copy may have regions that its mirror has given back. The resync has not cleared them.
        let backed = |(id, _): &(MirrorId, DiskId)| (*id, self.mirrors[id].backed());
        let backed = crate::VecMap::from_iter(copies.iter().map(backed));

        let mut changed = false;
        let mut synced = Vec::new();
        let mut outdated = Vec::new();
        let out: VecSet<DiskId> = self
            .disks
            .iter()
            .filter(|(_, d)| d.is_out())
            .map(|(id, _)| *id)
            .collect();
        for (mirror, disk) in copies {
            let began = self
                .node_of(*disk)
                .and_then(|n| self.nodes.get(&n))
                .map_or(Epoch(0), |n| n.changed)
                .max(self.resyncs_count_from(*mirror));
            self.note_absence(*mirror, *disk);
            let Some(info) = self.mirrors.get_mut(mirror) else {
                continue;
            };

            for member in info.members.iter_mut().filter(|m| m.disk == *disk) {
                // A copy becomes `Syncing` when its node comes up, which `began` covers, or as the
                // first copy on a new disk. In the second case there are no older reports.
                if matches!(member.state, MemberState::Syncing { .. })
                    && epoch >= began
                    && epoch <= self.epoch
                {
                    member.state = MemberState::InSync;
                    synced.push((*mirror, *disk));
                    changed = true;
                }
            }

            // The last in-sync copy stays in sync when its disk goes out of service, and writes
            // wait for it. Now another copy is in sync, so this one becomes stale. Epochs may have
            // recovered without it, so it needs a full resync.
            if info
                .members
                .iter()
                .any(|m| m.state == MemberState::InSync && !out.contains(&m.disk))
            {
                for member in info
                    .members
                    .iter_mut()
                    .filter(|m| m.state == MemberState::InSync && out.contains(&m.disk))
                {
                    member.state = MemberState::Stale { since: Epoch(0) };
                    outdated.push((*mirror, member.disk));
                    changed = true;
                }
            }
        }

        for (mirror, disk) in outdated {
            self.note_age(mirror, disk, self.epoch);
        }
        for (mirror, disk) in synced {
            self.note_synced(mirror, disk);
            self.narrow_copy(mirror, disk, &backed[&mirror]);
        }
        if changed {
            self.epoch = self.epoch.next();
            self.retire_empty();
        }
        Ok(Applied::Ok)
    }
}
