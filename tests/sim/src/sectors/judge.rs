//! The rule that judges each cell.
//!
//! If an intact current copy existed, nothing is lost and all copies end intact. Otherwise no read
//! returns wrong bytes, no healthy file is harmed, and a problem stays that leads to the hurt
//! files. A worn sector leaves its own copy damaged, so a problem must name its disk.
//!
//! A disk has its labels and its configuration twice, and derives its bitmap and its summary from
//! its tags. So for these areas, even a single disk counts as having an intact copy.

use super::cell::{Area, Cell, Moment, Operation, Way};
use super::copies::{Flaw, StoredCopy, UsedBlocks};
use super::damage::BadSector;
use super::files::{File, Files, Reading};
use super::operations::{
    BadReadings, despite_dropouts, fsck, read_all, repair, scrub, start_all, stop_all, until_whole,
};
use crate::snapshots::within;
use crate::world::World;
use cluster::BlockNo;
use fs::Ino;
use mirror::testing::layout::Sector;
use std::collections::BTreeSet;
use std::time::Duration;

/// The time in which a finding must have reached the stored list of problems.
const REPORT_TIME: Duration = Duration::from_secs(3);
const BLOCKS_LOST: &str = "blocks_lost";
const DATA_LOST: &str = "data_lost";
const DISK_WORN: &str = "disk_worn";

/// The damage that a cluster cannot recognize for what it is. docs/internals/testing.md lists the
/// same cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlindSpot {
    /// The only copy returns wrong bytes for the last batch of its log after a power failure. A
    /// batch that the failure has torn looks the same, and no program was told that it is durable.
    LastBatch,
    /// The copy that stays goes bad after its check, while `copies=1` drops the other one.
    AfterTheCheck,
    /// The only bitmap calls free blocks allocated, after a power failure has cost their region its
    /// fingerprint. Lost tags look the same, so the blocks count as lost until a repair frees them.
    SurplusBits,
    /// The newest label of the only copy's back has its old contents. A back from an image looks
    /// the same, so the cluster reports a loss although all files are right.
    OldStamp,
}

/// How a cell has kept the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ending {
    /// All files are right.
    Intact,
    /// All files are right, but one copy stays damaged, and the cluster says so.
    Worn,
    /// The only copy of something is lost, and the cluster says so.
    Reported,
    /// The cell has met a blind spot, and has kept the rest of the rule.
    Excused(BlindSpot),
}

/// What has happened in a cell, up to the end of its operation.
pub(super) struct Case {
    pub cell: Cell,
    pub victim: StoredCopy,
    pub bad: BadSector,
    /// The blocks that were in use before the damage.
    pub used: UsedBlocks,
    pub files: Files,
    pub readings: BadReadings,
    pub has_operation_read_it: bool,
}

/// The codes of all problems. A node without the bad disk must know them too.
async fn problem_codes(world: &World) -> Result<BTreeSet<String>, String> {
    let node = world.node(world.len() - 1).ok_or("a node is down")?;
    let status = within("the status", node.status(Vec::new())).await?;
    tracing::info!("the problems are {:?}", status.problems);
    let codes = status
        .problems
        .into_iter()
        .map(|problem| problem.code_name().to_owned());
    Ok(codes.collect())
}

async fn reported_losses(world: &World) -> Result<BTreeSet<String>, String> {
    let mut codes = problem_codes(world).await?;
    codes.retain(|code| code == BLOCKS_LOST || code == DATA_LOST);
    Ok(codes)
}

async fn check_worn_disk_after_restart(world: &mut World) -> Result<Ending, String> {
    start_all(world, None).await?;
    until_whole(world).await?;
    if !problem_codes(world).await?.contains(DISK_WORN) {
        return Err("a restart has hidden the worn disk".into());
    }
    Ok(Ending::Worn)
}

impl Case {
    /// Lets the cluster work on, and applies the rule.
    pub(super) async fn judge(&mut self, world: &mut World) -> Result<Ending, String> {
        self.check_copies_after_operation(world).await?;
        if self.cell.moment == Moment::During {
            // Only a start reads most areas, and it also empties the caches.
            world.blackout();
            start_all(world, None).await?;
            until_whole(world).await?;
        }

        let fs = world.fs(self.victim.node).ok_or("a node is down")?;
        self.files.add_late(&fs).await?;
        self.readings.extend(read_all(world, &self.files).await?);
        self.check_readings()?;
        until_whole(world).await?;
        scrub(world).await?;
        until_whole(world).await?;

        let alarms = reported_losses(world).await?;
        if self.readings.is_empty() && alarms.is_empty() {
            world.check_files().await?;
            let is_worn = problem_codes(world).await?.contains(DISK_WORN);
            if is_worn && self.cell.way != Way::Worn {
                return Err("status calls a disk worn, although a write cures it".into());
            }
            stop_all(world).await?;
            self.check_final_copies(world, is_worn).await?;
            return if is_worn {
                check_worn_disk_after_restart(world).await
            } else {
                Ok(Ending::Intact)
            };
        }
        if self.may_have_surplus_bits() {
            self.check_repair(world).await?;
            tokio::time::sleep(REPORT_TIME).await;
            if reported_losses(world).await?.is_empty() {
                return Ok(Ending::Excused(BlindSpot::SurplusBits));
            }
        }
        if self.looks_like_an_old_back() && !alarms.contains(BLOCKS_LOST) {
            return Ok(Ending::Excused(BlindSpot::OldStamp));
        }
        if !self.may_lose() {
            return Err(format!(
                "all files are right, but status reports {alarms:?}"
            ));
        }
        self.check_report(world).await
    }

    /// Whether the sector had something that exists on no other current copy.
    fn may_lose(&self) -> bool {
        let Cell { area, copies, .. } = self.cell;
        let is_alone = match self.cell.operation {
            Operation::Lowering => self.came_after_the_check(),
            _ => Some(self.victim.node) != self.cell.absent_node(),
        };
        copies == 1 && is_alone && matches!(area, Area::Log | Area::Tags | Area::Data)
    }

    fn came_after_the_check(&self) -> bool {
        self.cell.operation == Operation::Lowering
            && self.cell.moment == Moment::During
            && !self.has_operation_read_it
    }

    fn may_have_surplus_bits(&self) -> bool {
        let cell = self.cell;
        let has_lost_power = cell.moment == Moment::During || cell.operation == Operation::Start;
        let sets_bits = cell.area == Area::Bitmap && matches!(cell.way, Way::Garbage | Way::Old);
        cell.copies == 1 && sets_bits && has_lost_power
    }

    fn looks_like_an_old_back(&self) -> bool {
        let cell = self.cell;
        let on_back = Sector {
            device: self.victim.device.disk.clone(),
            block: self.bad.sector.block,
        };
        let is_back_label = cell.area == Area::Front && self.bad.sector == on_back;
        cell.copies == 1 && cell.way == Way::Old && is_back_label
    }

    fn looks_torn(&self) -> bool {
        self.bad.is_in_last_batch && !matches!(self.cell.way, Way::Error | Way::Slow)
    }

    /// Whether a replay needs the sector, so that recent changes may be lost.
    fn may_revert(&self) -> bool {
        self.may_lose() && (self.cell.area == Area::Log || self.bad.is_in_last_batch)
    }

    fn has_hit(&self, ino: Ino) -> bool {
        let mut tags = self.bad.blocks.iter().map(|index| self.used[index].0);
        self.may_lose() && tags.any(|tag| tag.owner == ino.0)
    }

    /// Checks that only those files are hurt whose last copy lay in the sector.
    fn check_readings(&self) -> Result<(), String> {
        for (file, reading) in &self.readings {
            let was_in_log = self.may_revert() && file.has_changed_recently();
            let was_in_sector = match reading {
                Reading::Unreadable => self.has_hit(file.ino),
                Reading::NameUnreadable => self.has_hit(file.parent),
                Reading::Right | Reading::Reverted => false,
            };
            if !was_in_log && !was_in_sector {
                let name = file.short_name();
                return Err(format!("{name} had an intact copy, but is {reading:?}"));
            }
        }
        Ok(())
    }

    /// Checks that the damage has not spread, before a read or a scrub can fill the holes of a new
    /// copy. The bad disk itself may still lack the blocks of its sector, unless it was scrubbed.
    async fn check_copies_after_operation(&self, world: &World) -> Result<(), String> {
        let Cell { area, moment, .. } = self.cell;
        let was_scrubbed = self.cell.operation == Operation::Scrub && moment == Moment::Before;
        let was_cured = was_scrubbed && self.cell.way != Way::Worn;
        // An image shows what a start would make of the sector, and that start is yet to come.
        let awaits_start =
            moment == Moment::During && (area != Area::Data || self.bad.is_in_last_batch);

        for copy in StoredCopy::all(world)? {
            let is_victim = copy.disk == self.victim.disk;
            if self.may_revert() || is_victim && awaits_start {
                continue;
            }
            for (index, flaw) in copy.open().await?.flaws(&self.used).await? {
                let is_marked = self.may_lose() && flaw == Flaw::Damaged;
                let is_unnoticed = is_victim && !was_cured;
                if !(self.bad.blocks.contains(&index) && (is_marked || is_unnoticed)) {
                    let disk = copy.disk;
                    return Err(format!(
                        "the operation leaves block {index} {flaw:?} on {disk}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that each copy of a stopped cluster could serve alone, and that the sector is healed.
    /// That leaves out a disk that the status has called worn.
    async fn check_final_copies(&self, world: &World, is_worn: bool) -> Result<(), String> {
        let copies = StoredCopy::all(world)?;
        let victim = copies.iter().find(|copy| copy.disk == self.victim.disk);
        let witness = copies.iter().find(|copy| copy.disk != self.victim.disk);
        let witness = witness.or(victim).ok_or("there is no copy")?;
        let used = witness.open().await?.used_blocks().await?;
        let mut wanted = self.used.clone();
        wanted.extend(&used);

        let is_excused = |copy: &StoredCopy| is_worn && copy.disk == self.victim.disk;
        for copy in copies.iter().filter(|copy| !is_excused(copy)) {
            if let Some((index, flaw)) = copy.open().await?.flaws(&wanted).await?.first() {
                return Err(format!("block {index} ends {flaw:?} on {}", copy.disk));
            }
        }

        let Some(victim) = victim.filter(|copy| !is_excused(copy)) else {
            return Ok(());
        };
        if let Some(index) = victim.find_wrong_bit(&used)? {
            return Err(format!("the bit of block {index} stays wrong"));
        }
        let layout = victim.layout()?;
        let in_use = [
            layout.labels(),
            layout.configurations(),
            layout.summary(),
            layout.front_links(),
            vec![victim.bitmap_sector(&layout, 0)],
        ];
        if in_use.concat().contains(&self.bad.sector) && !self.bad.was_rewritten() {
            return Err(format!("sector {} stays bad", self.bad.sector.block));
        }
        Ok(())
    }

    /// Checks that the problem outlasts a restart of all nodes, and leads to the hurt files.
    async fn check_report(&mut self, world: &mut World) -> Result<Ending, String> {
        tokio::time::sleep(REPORT_TIME).await;
        stop_all(world).await?;
        start_all(world, None).await?;
        until_whole(world).await?;

        // These come before any read, which would find the damage anew.
        let alarms = reported_losses(world).await?;
        let findings = despite_dropouts(world, self.cell.way, fsck).await?;

        self.readings = read_all(world, &self.files).await?;
        self.check_readings()?;
        let mut ending = Ending::Reported;
        if self.came_after_the_check() {
            ending = Ending::Excused(BlindSpot::AfterTheCheck);
        }
        for (file, reading) in &self.readings {
            let name = file.short_name();
            if *reading != Reading::Reverted {
                if alarms.is_empty() {
                    return Err(format!("{name} is {reading:?}, but status reports no loss"));
                }
                if !self.leads_to(file, &findings) {
                    return Err(format!("fsck does not name {name}, which is {reading:?}"));
                }
            } else if !alarms.contains(DATA_LOST) {
                if !self.looks_torn() {
                    return Err(format!("{name} has silently lost a synced write"));
                }
                ending = Ending::Excused(BlindSpot::LastBatch);
            }
        }

        if self.cell.operation == Operation::Resync {
            let accepting = async |world: &World| self.check_older_versions(world).await;
            despite_dropouts(world, self.cell.way, accepting).await?;
        }
        self.check_repair(world).await?;
        Ok(ending)
    }

    /// Checks that `fsck --repair` harms no file that was healthy.
    async fn check_repair(&self, world: &mut World) -> Result<(), String> {
        despite_dropouts(world, self.cell.way, repair).await?;
        let fs = world.fs(0).ok_or("a node is down")?;
        for file in &self.files.all {
            let was_hurt = self.readings.iter().any(|(hurt, _)| hurt.name == file.name);
            if !was_hurt && file.read(&fs).await? != Reading::Right {
                return Err(format!("the repair has harmed {}", file.short_name()));
            }
        }
        Ok(())
    }

    /// Whether the findings name a file, or else the directory that has lost its name.
    fn leads_to(&self, file: &File, findings: &str) -> bool {
        let names_parent = |(ino, name): &(Ino, &str)| {
            *ino == file.parent && findings.contains(&format!("/{name}"))
        };
        let may_lack_name = self.has_hit(file.parent) || self.may_revert();
        findings.contains(file.short_name())
            || may_lack_name && self.files.directories.iter().any(names_parent)
    }

    /// Checks that the returning copy still has each file that has not changed in its absence.
    async fn check_older_versions(&self, world: &World) -> Result<(), String> {
        let node = world.node(0).ok_or("a node is down")?;
        let block = |index: &u32| BlockNo::new(self.victim.mirror, *index);
        let blocks = self.bad.blocks.iter().map(block).collect();
        within(
            "accepting older versions",
            node.mirror().accept_older(blocks),
        )
        .await?;

        let fs = world.fs(0).ok_or("a node is down")?;
        for (file, _) in &self.readings {
            if !file.has_changed_recently() && file.read(&fs).await? != Reading::Right {
                let name = file.short_name();
                return Err(format!(
                    "the resync has destroyed the intact copy of {name}"
                ));
            }
        }
        Ok(())
    }
}
