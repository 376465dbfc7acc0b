//! The small steps in which copies and mirrors come and go. A planner outside the log chooses them,
//! and the log only checks them.
//!
//! Invariants, whatever a planner asks for:
//! - No step lowers the number of nodes with a current copy of a mirror, unless it stays as high as
//!   the file system wants. Only a stand-in that a writer has reclaimed needs just one other copy.
//! - No step uses an area that holds a copy, or that is not cleared.

use super::{
    Applied, Choice, Command, Config, CopyMap, FsInfo, Level, MapForm, Member, MemberState,
    MirrorInfo, PoolCommand, REGION, Regions, Runs, refuse,
};
use crate::VecSet;
use crate::ids::{DiskId, FsId, MirrorId, REGION_BLOCKS, Revision};
use serde::{Deserialize, Serialize};

/// A copy that moves. Its source goes once its target is in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The disk that has the copy now.
    pub from: DiskId,
    /// The disk that gets it.
    pub to: DiskId,
}

/// How a file system gets its space. Sizes are in blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sizing {
    /// It takes space as it fills, up to a limit.
    Pooled(Option<u64>),
    /// It takes this much at once, or everything.
    Reserved(Option<u64>),
}

/// One step of a plan. The log stores steps, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlanStep {
    /// A mirror gets an empty copy, which a resync fills.
    AddCopy {
        /// The mirror that gets the copy.
        mirror: MirrorId,
        /// The disk of the new copy.
        disk: DiskId,
        /// Its first block within the disk's data area.
        base: u64,
        /// The disk of the copy that it replaces, if this is a move.
        from: Option<DiskId>,
    },
    /// A mirror loses its copy on a disk.
    DropCopy(MirrorId, DiskId),
    /// A file system gets an empty mirror.
    AddMirror {
        /// The file system.
        fs: FsId,
        /// The size of each copy.
        blocks: u32,
        /// The disk and the first block of each copy.
        areas: Vec<(DiskId, u64)>,
    },
    /// A file system begins. The same plan must give it a mirror.
    AddFs {
        /// The id that the plan expects it to get.
        fs: FsId,
        /// Its name, which must not be in use.
        name: String,
        /// Its random identity.
        uuid: [u8; 16],
        /// The number of copies of each block.
        copies: u8,
        /// How it gets its space.
        sizing: Sizing,
        /// The key of the labels that must differ between its copies.
        spread: Option<String>,
    },
    /// A file system that this plan has begun chooses its classes.
    Choose(FsId, Choice),
    /// A mirror that this plan has added is meant for structures.
    ForStructures(MirrorId),
    /// A mirror gets an empty stand-in on a disk, from this block on. The healing must be on.
    AddStandIn(MirrorId, DiskId, u64),
    /// The stand-in on a disk becomes a regular copy.
    KeepStandIn(MirrorId, DiskId),
    /// Like `AddCopy` and `AddStandIn`, in these runs of the disk. It needs [`Level::GUARDS`].
    AddScatteredCopy(MirrorId, DiskId, Runs, CopyRole),
    /// Like `AddMirror`, with the runs of each copy. It needs [`Level::GUARDS`].
    AddScatteredMirror(FsId, u32, Vec<(DiskId, Runs)>),
    /// A mirror backs further regions, in these runs of each copy. The copies keep their order. It
    /// needs [`Level::GUARDS`].
    Refill(MirrorId, Vec<(DiskId, Runs)>),
    /// The copy on a disk gets these runs for the regions that a takeover has brought back.
    Widen(MirrorId, DiskId, Runs),
}

/// Why a mirror gets a further copy. The log stores it, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyRole {
    /// The mirror lacks a copy.
    Missing,
    /// The copy on this disk moves.
    Replaces(DiskId),
    /// An absent copy is overdue.
    StandIn,
}

/// The copy that a step adds to a mirror, whichever form the step has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCopy {
    /// The mirror that gets it.
    pub mirror: MirrorId,
    /// Its disk.
    pub disk: DiskId,
    /// Its places there.
    pub map: CopyMap,
    /// Why the mirror gets it.
    pub role: CopyRole,
}

/// The mirror that a step adds, whichever form the step has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewMirror {
    /// The file system that gets it.
    pub fs: FsId,
    /// The size of each copy.
    pub blocks: u32,
    /// The disk and the places of each copy.
    pub copies: Vec<(DiskId, CopyMap)>,
}

impl From<NewCopy> for PlanStep {
    /// A contiguous copy gets the form that every level knows.
    fn from(
        NewCopy {
            mirror,
            disk,
            map,
            role,
        }: NewCopy,
    ) -> PlanStep {
        let add_copy = |base, from| PlanStep::AddCopy {
            mirror,
            disk,
            base,
            from,
        };
        match (map.form(), role) {
            (MapForm::Contiguous(base), CopyRole::Missing) => add_copy(base, None),
            (MapForm::Contiguous(base), CopyRole::Replaces(from)) => add_copy(base, Some(from)),
            (MapForm::Contiguous(base), CopyRole::StandIn) => {
                PlanStep::AddStandIn(mirror, disk, base)
            }
            (MapForm::Scattered(runs), _) => {
                PlanStep::AddScatteredCopy(mirror, disk, runs.clone(), role)
            }
        }
    }
}

impl PlanStep {
    /// The copy that it adds to an existing mirror.
    #[must_use]
    pub fn new_copy(&self) -> Option<NewCopy> {
        let (mirror, disk, map, role) = match *self {
            PlanStep::AddCopy {
                mirror,
                disk,
                base,
                from,
            } => {
                let role = from.map_or(CopyRole::Missing, CopyRole::Replaces);
                (mirror, disk, CopyMap::contiguous(base), role)
            }
            PlanStep::AddStandIn(mirror, disk, base) => {
                (mirror, disk, CopyMap::contiguous(base), CopyRole::StandIn)
            }
            PlanStep::AddScatteredCopy(mirror, disk, ref runs, role) => {
                (mirror, disk, CopyMap::scattered(runs.clone()), role)
            }
            _ => return None,
        };
        Some(NewCopy {
            mirror,
            disk,
            map,
            role,
        })
    }

    /// Whether it needs a new epoch. The other steps begin only a revision.
    fn begins_epoch(&self) -> bool {
        !matches!(
            self,
            PlanStep::AddMirror { .. }
                | PlanStep::AddScatteredMirror(..)
                | PlanStep::ForStructures(_)
        )
    }

    /// Whether it begins the move of a copy.
    #[must_use]
    pub fn is_move(&self) -> bool {
        self.new_copy()
            .is_some_and(|copy| matches!(copy.role, CopyRole::Replaces(_)))
    }

    /// The disks on which it gives a file system further space.
    #[must_use]
    pub fn growing_disks(&self) -> Vec<DiskId> {
        if let PlanStep::Refill(_, additions) = self {
            return additions.iter().map(|(disk, _)| *disk).collect();
        }
        let copies = self.new_mirror().into_iter().flat_map(|new| new.copies);
        copies.map(|(disk, _)| disk).collect()
    }

    /// The mirror that it adds.
    #[must_use]
    pub fn new_mirror(&self) -> Option<NewMirror> {
        let contiguous = |(disk, base): &(DiskId, u64)| (*disk, CopyMap::contiguous(*base));
        let scattered = |(disk, runs): &(DiskId, Runs)| (*disk, CopyMap::scattered(runs.clone()));
        let (fs, blocks, copies) = match self {
            PlanStep::AddMirror { fs, blocks, areas } => {
                (*fs, *blocks, areas.iter().map(contiguous).collect())
            }
            PlanStep::AddScatteredMirror(fs, blocks, copies) => {
                (*fs, *blocks, copies.iter().map(scattered).collect())
            }
            _ => return None,
        };
        Some(NewMirror { fs, blocks, copies })
    }
}

impl Command {
    /// Whether it is a plan of the planner that begins an epoch.
    #[must_use]
    pub fn plans_epoch(&self) -> bool {
        let Command::Pool(PoolCommand::Steps(_, steps)) = self else {
            return false;
        };
        steps.iter().any(PlanStep::begins_epoch)
    }
}

impl Config {
    /// The caller must discard the configuration after an error.
    pub(super) fn take_steps(
        &mut self,
        revision: Revision,
        steps: &[PlanStep],
    ) -> Result<Applied, Applied> {
        if revision != self.revision() {
            return Err(refuse("the cluster has changed meanwhile; try again"));
        }

        let mut applied = Applied::Ok;
        for step in steps {
            if let PlanStep::AddFs {
                fs, name, spread, ..
            } = step
            {
                self.check_fs_name(name)?;
                if let Some(key) = spread {
                    super::check_name("label", key)?;
                }
                applied = Applied::Fs(*fs);
            }

            if !self.is_safe(step) {
                return Err(refuse(format!(
                    "the step {step:?} is not safe now; try again"
                )));
            }
            self.take_step(step);
        }

        if self.filesystems.values().any(|fs| fs.mirrors.is_empty()) {
            return Err(refuse("a file system needs a mirror"));
        }

        self.retire_empty();
        if steps.iter().any(PlanStep::begins_epoch) {
            self.epoch = self.epoch.next();
        } else {
            self.revise();
        }

        Ok(applied)
    }

    fn is_safe(&self, step: &PlanStep) -> bool {
        match step {
            PlanStep::AddCopy { .. }
            | PlanStep::AddStandIn(..)
            | PlanStep::AddScatteredCopy(..) => {
                step.new_copy().is_some_and(|copy| self.can_add_copy(&copy))
            }
            PlanStep::DropCopy(id, disk) => self.mirrors.get(id).is_some_and(|mirror| {
                self.can_spare(mirror, *disk) || self.can_give_back(*id, mirror, *disk)
            }),
            PlanStep::AddMirror { .. } | PlanStep::AddScatteredMirror(..) => step
                .new_mirror()
                .is_some_and(|mirror| self.can_add_mirror(&mirror)),
            PlanStep::Refill(mirror, additions) => self.can_refill(*mirror, additions),
            PlanStep::Widen(mirror, disk, runs) => self.can_widen(*mirror, *disk, runs),
            PlanStep::AddFs { fs, copies, .. } => fs.0 == self.next.fs && *copies > 0,
            PlanStep::Choose(fs, choice) => {
                self.filesystems.contains_key(fs)
                    && (choice.structures.is_none() || self.limit_of(*fs).is_some())
            }
            PlanStep::ForStructures(mirror) => self
                .mirrors
                .get(mirror)
                .is_some_and(|mirror| self.separates_structures(mirror.fs)),
            PlanStep::KeepStandIn(mirror, disk) => self.stand_ins.contains(*mirror, *disk),
        }
    }

    fn can_add_copy(&self, new: &NewCopy) -> bool {
        let Some(mirror) = self.mirrors.get(&new.mirror) else {
            return false;
        };
        let has_reason = match new.role {
            CopyRole::Missing => true,
            CopyRole::Replaces(from) => mirror.members.iter().any(|copy| copy.disk == from),
            CopyRole::StandIn => self.stand_ins.is_on(),
        };
        has_reason
            && self.can_take(new.disk, new.mirror)
            && self.is_free(new.disk, &new.map, mirror.blocks, &mirror.backed())
    }

    fn can_add_mirror(&self, NewMirror { fs, blocks, copies }: &NewMirror) -> bool {
        let nodes: VecSet<_> = copies.iter().map(|(disk, _)| self.node_of(*disk)).collect();
        let is_allowed = self
            .allowed_regions(*fs)
            .is_none_or(|allowed| u64::from(*blocks) <= allowed.saturating_mul(REGION));
        self.filesystems.contains_key(fs)
            && (*blocks > 0 && blocks % REGION_BLOCKS == 0 && is_allowed)
            && nodes.len() == copies.len()
            && copies.iter().any(|(disk, _)| self.serves(*disk))
            && copies.iter().all(|(disk, map)| {
                self.is_pooled(*disk) && self.is_free(*disk, map, *blocks, &Regions::whole(*blocks))
            })
    }

    /// Takes a step without its check. The caller must begin the next revision or epoch.
    pub(crate) fn take_step(&mut self, step: &PlanStep) {
        match step {
            PlanStep::AddCopy { .. }
            | PlanStep::AddStandIn(..)
            | PlanStep::AddScatteredCopy(..) => {
                if let Some(copy) = step.new_copy() {
                    self.begin_copy(copy);
                }
            }
            PlanStep::DropCopy(id, disk) => {
                let Some(mirror) = self.mirrors.get_mut(id) else {
                    return;
                };

                let gone = mirror.members.extract_if(.., |copy| copy.disk == *disk);
                let areas = gone
                    .flat_map(|copy| copy.waste(*id, mirror.blocks))
                    .collect();
                self.note_waste(areas);
                self.stand_ins.unmark(*id, *disk);
            }
            PlanStep::AddMirror { .. } | PlanStep::AddScatteredMirror(..) => {
                if let Some(NewMirror { fs, blocks, copies }) = step.new_mirror() {
                    let added = self.add_mirror(fs, blocks, copies);
                    self.filesystems
                        .entry(fs)
                        .and_modify(|fs| fs.mirrors.push(added));
                }
            }
            PlanStep::AddFs {
                fs,
                name,
                uuid,
                copies,
                sizing,
                spread,
            } => {
                self.next.fs += 1;
                let info = FsInfo {
                    name: name.clone(),
                    uuid: *uuid,
                    copies: *copies,
                    mirrors: Vec::new(),
                    formatted: false,
                };
                self.filesystems.insert(*fs, info);
                self.placement
                    .spreads
                    .extend(spread.clone().map(|key| (*fs, key)));
                if let Sizing::Pooled(limit) = sizing {
                    self.pool.limits.insert(*fs, *limit);
                }
            }
            PlanStep::Refill(mirror, additions) => {
                for (disk, runs) in additions {
                    self.widen_copy(*mirror, *disk, runs);
                }
            }
            PlanStep::Widen(mirror, disk, runs) => self.widen_and_wake(*mirror, *disk, runs),
            PlanStep::Choose(fs, choice) => {
                self.classes.choices.insert(*fs, *choice);
            }
            PlanStep::ForStructures(mirror) => {
                self.classes.structures.insert(*mirror);
            }
            PlanStep::KeepStandIn(mirror, disk) => {
                self.stand_ins.unmark(*mirror, *disk);
            }
        }
    }

    fn begin_copy(
        &mut self,
        NewCopy {
            mirror,
            disk,
            map,
            role,
        }: NewCopy,
    ) {
        self.add_copy(mirror, disk, map, self.epoch.next());
        match role {
            CopyRole::Missing => {}
            CopyRole::Replaces(from) => {
                self.placement.moves.insert(mirror, Move { from, to: disk });
            }
            CopyRole::StandIn => {
                self.stand_ins.mark(mirror, disk);
            }
        }
    }

    /// Whether a disk may get a copy of a mirror. Late writes to an earlier copy there must not
    /// reach the new one.
    pub(crate) fn can_take(&self, disk: DiskId, mirror: MirrorId) -> bool {
        let has_copy = self
            .mirrors
            .get(&mirror)
            .is_some_and(|mirror| mirror.members.iter().any(|copy| copy.disk == disk));
        !has_copy && !self.has_waste_of(disk, mirror) && self.serves(disk) && self.stays(disk)
    }

    /// Whether a disk has earlier places of a mirror that are not cleared.
    pub(super) fn has_waste_of(&self, disk: DiskId, mirror: MirrorId) -> bool {
        self.disks
            .get(&disk)
            .is_some_and(|disk| disk.waste.iter().any(|area| area.mirror == mirror))
    }

    /// Whether a map has free places for exactly these regions of a mirror with `blocks` blocks.
    pub(super) fn is_free(
        &self,
        disk: DiskId,
        map: &CopyMap,
        blocks: u32,
        regions: &Regions,
    ) -> bool {
        let Some(info) = self.disks.get(&disk) else {
            return false;
        };
        let is_known = matches!(map.form(), MapForm::Contiguous(_)) || self.level >= Level::GUARDS;
        if !is_known || map.backed(blocks) != *regions || map.end_on_disk(blocks) > info.blocks {
            return false;
        }

        let taken = self.taken_areas_on(disk);
        map.areas(0..blocks).all(|new| {
            // The taken areas do not overlap, so their ends are in order too.
            let next = taken.partition_point(|area| area.end <= new.start);
            taken.get(next).is_none_or(|area| new.end <= area.start)
        })
    }

    /// Whether a mirror is as safe without its copy on a disk, or still as safe as its file system
    /// wants.
    pub(crate) fn can_spare(&self, mirror: &MirrorInfo, disk: DiskId) -> bool {
        let keeps = |counts: &dyn Fn(&Member) -> bool| {
            let needed = self
                .count_copies(mirror, counts)
                .min(self.wanted(mirror).max(1));
            self.count_copies(mirror, |copy| copy.disk != disk && counts(copy)) >= needed
        };
        keeps(&|copy| copy.state == MemberState::InSync) && keeps(&|copy| self.is_current(copy))
    }

    /// Whether a copy is in sync, and can be reached.
    #[must_use]
    pub fn is_current(&self, copy: &Member) -> bool {
        copy.state == MemberState::InSync && self.serves(copy.disk)
    }

    pub(super) fn has_both(&self, mirror: MirrorId, going: Move) -> bool {
        let copies = self
            .mirrors
            .get(&mirror)
            .into_iter()
            .flat_map(|mirror| &mirror.members);
        copies
            .filter(|copy| [going.from, going.to].contains(&copy.disk))
            .count()
            == 2
    }

    pub(super) fn forget_ended_moves(&mut self) {
        let mut moves = std::mem::take(&mut self.placement.moves);
        moves.retain(|mirror, going| self.has_both(*mirror, *going));
        self.placement.moves = moves;
    }
}
