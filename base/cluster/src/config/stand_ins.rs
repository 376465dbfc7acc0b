//! The cluster's record of the healing: its settings, and which copies are *stand-ins*.
//!
//! A stand-in is an extra copy of a mirror that has an absent copy. All other layers treat it like
//! any copy. The mark only tells the planner that the absent copy stays, and that this one goes
//! again.
//!
//! Invariants:
//! - A mark ends with its copy, or when the planner makes the copy a regular one.
//! - A reclaimed stand-in goes only while another copy of its mirror is current.
//!
//! Excludes: how long a copy has been absent (`node`), and the places of stand-ins (`planner`).

use super::{Applied, Config, Member, MirrorInfo};
use crate::VecSet;
use crate::ids::{DiskId, MirrorId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The default wait outlasts a reboot, an upgrade, and a staggered start after a power failure.
const DEFAULT_WAIT_S: u32 = 3600;

/// Whether the cluster makes stand-ins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealingSwitch {
    /// It makes none, because it had data before it could heal, and nobody has decided since.
    #[default]
    Undecided,
    /// It makes them.
    On,
    /// An administrator has stopped the healing.
    Stopped,
}

/// The section of the configuration for the healing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandIns {
    /// Whether new ones begin.
    pub switch: HealingSwitch,
    /// How long a copy must be absent before it gets one.
    pub wait_s: u32,
    copies: VecSet<(MirrorId, DiskId)>,
    /// The stand-ins whose space a writer waits for.
    reclaimed: VecSet<(MirrorId, DiskId)>,
}

impl Default for StandIns {
    fn default() -> StandIns {
        StandIns {
            switch: HealingSwitch::default(),
            wait_s: DEFAULT_WAIT_S,
            copies: VecSet::new(),
            reclaimed: VecSet::new(),
        }
    }
}

impl StandIns {
    /// Whether new stand-ins begin.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.switch == HealingSwitch::On
    }

    /// How long a copy must be absent before it gets a stand-in.
    #[must_use]
    pub fn wait(&self) -> Duration {
        Duration::from_secs(self.wait_s.into())
    }

    /// All stand-ins.
    #[must_use]
    pub fn all(&self) -> &VecSet<(MirrorId, DiskId)> {
        &self.copies
    }

    /// The stand-ins whose space a writer waits for.
    #[must_use]
    pub fn reclaimed(&self) -> &VecSet<(MirrorId, DiskId)> {
        &self.reclaimed
    }

    /// Whether the copy of a mirror on a disk is a stand-in.
    #[must_use]
    pub fn contains(&self, mirror: MirrorId, disk: DiskId) -> bool {
        self.copies.contains(&(mirror, disk))
    }

    /// Whether a mirror has a stand-in.
    #[must_use]
    pub fn has_any_for(&self, mirror: MirrorId) -> bool {
        let first = self.copies.partition_point(|(id, _)| *id < mirror);
        self.copies.get(first).is_some_and(|(id, _)| *id == mirror)
    }

    pub(super) fn mark(&mut self, mirror: MirrorId, disk: DiskId) {
        self.copies.insert((mirror, disk));
    }

    /// Makes a stand-in a regular copy. Returns whether it was one.
    pub(super) fn unmark(&mut self, mirror: MirrorId, disk: DiskId) -> bool {
        self.reclaimed.remove(&(mirror, disk));
        self.copies.remove(&(mirror, disk))
    }
}

/// See [`super::PoolCommand::StandIns`]. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandInCommand {
    /// Starts the healing, or stops it.
    Switch(bool),
    /// Sets the wait in seconds. It applies to running absences too.
    SetWait(u32),
    /// A writer needs the space of these stand-ins. Copies that are none do not change.
    Reclaim(VecSet<(MirrorId, DiskId)>),
}

impl Config {
    /// The copies of a mirror that are no stand-ins.
    pub fn regular_copies(&self, mirror: MirrorId) -> impl Iterator<Item = &Member> + Clone {
        let copies = self.members_of(mirror).iter();
        copies.filter(move |copy| !self.stand_ins.contains(mirror, copy.disk))
    }

    pub(super) fn change_stand_ins(&mut self, command: &StandInCommand) -> Result<(), Applied> {
        let own = &mut self.stand_ins;
        match command {
            StandInCommand::Switch(true) => own.switch = HealingSwitch::On,
            StandInCommand::Switch(false) => own.switch = HealingSwitch::Stopped,
            StandInCommand::SetWait(seconds) => own.wait_s = *seconds,
            StandInCommand::Reclaim(copies) => own.reclaimed.extend(copies & &own.copies),
        }
        Ok(())
    }

    /// Whether a copy may go for a writer, although its mirror then lacks a current copy.
    pub(super) fn can_give_back(&self, id: MirrorId, mirror: &MirrorInfo, disk: DiskId) -> bool {
        let mut others = mirror.members.iter().filter(|copy| copy.disk != disk);
        self.stand_ins.reclaimed.contains(&(id, disk)) && others.any(|copy| self.is_current(copy))
    }

    /// Forgets the stand-ins that are gone.
    pub(super) fn settle_stand_ins(&mut self) {
        let mut own = std::mem::take(&mut self.stand_ins);
        own.copies.retain(|copy| self.state_of(*copy).is_some());
        own.reclaimed.retain(|copy| own.copies.contains(copy));
        self.stand_ins = own;
    }
}
