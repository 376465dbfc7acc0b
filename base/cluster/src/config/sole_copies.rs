//! Empties or replaces a dead disk that has *sole copies*: the only ones of their mirrors, in file
//! systems with `copies=1`.
//!
//! The plain commands refuse such a disk, so it would keep all other file systems from getting
//! their copies back.
//!
//! Invariant: the disk stays a member for its sole copies, so it brings their data if it returns.
//! Only an accepted loss, or the deletion of their file system, gives them up.
//!
//! Excludes: the other copies that the cluster may need (`needs`).

use super::{Applied, Config, CopyMap, Drainee, MemberState, MirrorInfo, Need, Runs, refuse};
use crate::VecSet;
use crate::ids::{DiskId, MirrorId};
use serde::{Deserialize, Serialize};

/// An empty copy that takes the place of a lost sole copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlankCopy {
    /// The mirror that loses its contents.
    pub mirror: MirrorId,
    /// The disk of the empty copy.
    pub disk: DiskId,
    /// Its first block within the disk's data area.
    pub base: u64,
}

/// See [`super::PoolCommand::SoleCopies`]. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SoleCopyCommand {
    /// Drains a node or a disk, as far as its copies can be read elsewhere.
    Drain(Drainee),
    /// Like `Drain`, but the disk leaves the cluster once it is empty.
    Remove(DiskId),
    /// Like [`super::Command::DiskReplace`] for all other copies. The old disk leaves the cluster
    /// once it is empty.
    Replace {
        /// The failed or missing disk.
        old: DiskId,
        /// The empty replacement disk.
        new: DiskId,
    },
    /// Like [`super::PoolCommand::AcceptLoss`], but these mirrors revert to their first state, in
    /// which they were empty.
    AcceptLoss(Drainee, Vec<BlankCopy>),
    /// The same, if some of the empty copies are scattered. It needs [`super::Level::GUARDS`].
    AcceptLossScattered(Drainee, Vec<BlankCopy>, Vec<(MirrorId, DiskId, Runs)>),
}

impl Config {
    /// The mirrors whose sole copies lie on a node or a disk, and are out of reach.
    #[must_use]
    pub fn sole_copies_on(&self, place: Drainee) -> VecSet<MirrorId> {
        let mut mirrors = VecSet::new();

        for copy in self.needs(place) {
            let is_sole = self.wanted(&self.mirrors[&copy.mirror]) == 1;
            if is_sole && copy.need == Need::Irreplaceable && !self.serves(copy.disk) {
                mirrors.insert(copy.mirror);
            }
        }
        mirrors
    }

    /// Whether a mirror's sole copy should move, but its disk is out of service. A new copy would
    /// have no source.
    #[must_use]
    pub fn is_stranded(&self, mirror: &MirrorInfo) -> bool {
        let is_stuck = |disk| self.is_out_of_service(disk) && !self.stays(disk);
        let copies = mirror.members.iter();
        let mut in_sync = copies.filter(|copy| copy.state == MemberState::InSync);
        self.wanted(mirror) == 1 && in_sync.all(|copy| is_stuck(copy.disk))
    }

    fn is_out_of_service(&self, disk: DiskId) -> bool {
        self.disks.get(&disk).is_some_and(|info| info.is_out())
    }

    /// The caller must discard the configuration after an error.
    pub(super) fn change_sole_copies(&mut self, command: &SoleCopyCommand) -> Result<(), Applied> {
        match *command {
            SoleCopyCommand::Drain(drainee) => {
                self.last_copies_out_of_service(drainee)?;
                match drainee {
                    Drainee::Node(node) => self.drains.nodes.insert(node),
                    Drainee::Disk(disk) => self.drains.disks.insert(disk),
                };
            }
            SoleCopyCommand::Remove(disk) => {
                self.last_copies_out_of_service(Drainee::Disk(disk))?;
                self.let_leave(disk);
            }
            SoleCopyCommand::Replace { old, new } => {
                let kept = self.last_copies_out_of_service(Drainee::Disk(old))?;
                self.disk_replace(old, new, &kept)?;
                self.let_leave(old);
            }
            SoleCopyCommand::AcceptLoss(lost, ref blanks) => {
                self.continue_blank(lost, blanks, &[])?
            }
            SoleCopyCommand::AcceptLossScattered(lost, ref blanks, ref scattered) => {
                self.continue_blank(lost, blanks, scattered)?;
            }
        }
        Ok(())
    }

    /// The mirrors whose current copies all lie on failed or missing disks of a node or a disk.
    /// Refuses if one of them should have further copies.
    fn last_copies_out_of_service(&self, place: Drainee) -> Result<VecSet<MirrorId>, Applied> {
        match place {
            Drainee::Node(node) if !self.nodes.contains_key(&node) => {
                return Err(refuse(format!("there is no node {node}")));
            }
            Drainee::Disk(disk) if !self.disks.contains_key(&disk) => {
                return Err(refuse(format!("there is no disk {disk}")));
            }
            _ => {}
        }

        let is_dead = |disk| self.covers(place, disk) && self.is_out_of_service(disk);
        let mut mirrors = VecSet::new();
        for (mirror, fs) in self.only_on(is_dead) {
            if self.wanted(&self.mirrors[&mirror]) > 1 {
                return Err(refuse(format!(
                    "a disk that is out has the only current copy of a part of file system {fs}"
                )));
            }
            mirrors.insert(mirror);
        }
        Ok(mirrors)
    }

    fn let_leave(&mut self, disk: DiskId) {
        if let Some(info) = self.disks.get_mut(&disk) {
            info.leaving = true;
        }
        self.retire_empty();
    }

    fn continue_blank(
        &mut self,
        lost: Drainee,
        contiguous: &[BlankCopy],
        scattered: &[(MirrorId, DiskId, Runs)],
    ) -> Result<(), Applied> {
        for &BlankCopy { mirror, disk, base } in contiguous {
            self.revert_to_blank(lost, mirror, disk, CopyMap::contiguous(base))?;
        }
        for (mirror, disk, runs) in scattered {
            self.revert_to_blank(lost, *mirror, *disk, CopyMap::scattered(runs.clone()))?;
        }
        self.accept_loss(lost)
    }

    /// Makes an empty copy the current one. The caller must remove the lost copy, and begin the
    /// next epoch.
    fn revert_to_blank(
        &mut self,
        lost: Drainee,
        mirror: MirrorId,
        disk: DiskId,
        map: CopyMap,
    ) -> Result<(), Applied> {
        let is_lost = |disk: &DiskId| self.covers(lost, *disk) && !self.serves(*disk);
        let is_possible = self.mirrors.get(&mirror).is_some_and(|info| {
            self.wanted(info) == 1
                && self.in_sync_disks(mirror).iter().all(is_lost)
                && self.can_take(disk, mirror)
                && self.is_free(disk, &map, info.blocks, &info.backed())
        });
        if !is_possible {
            return Err(refuse("the cluster has changed meanwhile; try again"));
        }

        self.add_copy(mirror, disk, map, self.epoch.next());
        self.promote(mirror, disk);
        Ok(())
    }
}
