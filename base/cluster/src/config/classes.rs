//! Classes of disks, and the file systems that choose one.
//!
//! A class is a wish. The log accepts a copy on any disk, because the number of copies and their
//! spread matter more. A copy outside its class is *misplaced*.
//!
//! Invariants:
//! - A node's guess never replaces a class that a disk has.
//! - Only a pooled file system has mirrors for its structures.
//!
//! Excludes: where the copies go (`planner`), and which blocks go into which mirror (`sld`).

use super::{Applied, Config, refuse};
use crate::ids::{DiskId, FsId, MirrorId};
use crate::{VecMap, VecSet};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The kind of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Class {
    /// Flash.
    Ssd,
    /// A rotating disk.
    Hdd,
}

impl Class {
    /// All classes, the fastest first.
    pub const ALL: [Class; 2] = [Class::Ssd, Class::Hdd];
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Class::Ssd => "ssd",
            Class::Hdd => "hdd",
        })
    }
}

impl FromStr for Class {
    type Err = String;

    fn from_str(text: &str) -> Result<Class, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "ssd" => Ok(Class::Ssd),
            "hdd" => Ok(Class::Hdd),
            _ => Err(format!(
                "there is no class {text:?}: use ssd for all flash, NVMe included, or hdd for \
                 rotating disks"
            )),
        }
    }
}

/// The class of a disk, and its origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskClass {
    /// The class by which the planner places copies.
    pub class: Class,
    /// Whether only the kernel has said so, and no administrator.
    pub is_guess: bool,
}

/// The classes that a file system has chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    /// The class of its mirrors. With `None` they use all disks.
    pub data: Option<Class>,
    /// The class of separate mirrors for its structures. With `None` they lie among the data.
    pub structures: Option<Class>,
}

/// The blocks that a mirror is meant for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The contents of files, and all structures that have no mirrors of their own.
    Data,
    /// Inodes, directories and archives.
    Structures,
}

/// The mirrors of one file system that have one purpose. Each part grows by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Part {
    /// The owner of the mirrors.
    pub fs: FsId,
    /// The blocks that they are meant for.
    pub purpose: Purpose,
}

impl Part {
    /// The mirrors for the structures of a file system.
    #[must_use]
    pub fn structures(fs: FsId) -> Part {
        let purpose = Purpose::Structures;
        Part { fs, purpose }
    }
}

impl From<FsId> for Part {
    fn from(fs: FsId) -> Part {
        let purpose = Purpose::Data;
        Part { fs, purpose }
    }
}

/// The section of the configuration for classes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Classes {
    /// The disks whose class is known. A node reports that soon after it has added a disk.
    pub disks: VecMap<DiskId, DiskClass>,
    /// The file systems that have chosen a class.
    pub choices: VecMap<FsId, Choice>,
    /// The mirrors that were made for structures. They stay listed while their file system lacks
    /// the option, so that its return brings the same inodes back to flash.
    pub structures: VecSet<MirrorId>,
}

/// See [`super::PoolCommand::Classes`]. Add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClassCommand {
    /// Records what the kernel says of a disk. Ignored if the disk has a class.
    Guess(DiskId, Class),
    /// Sets the class of a disk, in a new revision.
    SetDisk(DiskId, Class),
    /// Sets [`Choice::data`], in a new revision.
    SetData(FsId, Option<Class>),
    /// Sets [`Choice::structures`], in a new revision.
    SetStructures(FsId, Option<Class>),
}

impl Config {
    /// The class of a disk; `None` until its node has reported one.
    #[must_use]
    pub fn class_of(&self, disk: DiskId) -> Option<Class> {
        self.classes.disks.get(&disk).map(|known| known.class)
    }

    /// Whether a disk meets a wish for a class. Every disk meets `None`.
    #[must_use]
    pub fn is_in_class(&self, disk: DiskId, class: Option<Class>) -> bool {
        class.is_none() || self.class_of(disk) == class
    }

    /// Whether all copies of a mirror lie on disks of the class `ssd`.
    #[must_use]
    pub fn is_on_flash(&self, mirror: MirrorId) -> bool {
        self.mirrors.get(&mirror).is_some_and(|info| {
            let mut copies = info.members.iter();
            copies.all(|copy| self.class_of(copy.disk) == Some(Class::Ssd))
        })
    }

    /// Whether the pool has disks of both classes.
    #[must_use]
    pub fn is_mixed(&self) -> bool {
        Class::ALL.into_iter().all(|class| self.has_class(class))
    }

    /// Whether the pool has a disk of this class.
    pub(crate) fn has_class(&self, class: Class) -> bool {
        let mut disks = self.classes.disks.iter();
        disks.any(|(disk, known)| known.class == class && self.is_pooled(*disk))
    }

    /// The classes that a file system has chosen.
    #[must_use]
    pub fn choice_of(&self, fs: FsId) -> Choice {
        self.classes.choices.get(&fs).copied().unwrap_or_default()
    }

    /// Whether a file system puts new structures into mirrors of their own.
    #[must_use]
    pub fn separates_structures(&self, fs: FsId) -> bool {
        self.choice_of(fs).structures.is_some()
    }

    /// The blocks that a mirror is meant for now.
    #[must_use]
    pub fn purpose_of(&self, mirror: MirrorId) -> Purpose {
        self.part_of(mirror)
            .map_or(Purpose::Data, |part| part.purpose)
    }

    /// The part that a mirror belongs to; `None` if there is no such mirror.
    #[must_use]
    pub fn part_of(&self, mirror: MirrorId) -> Option<Part> {
        let fs = self.mirrors.get(&mirror)?.fs;
        if self.classes.structures.contains(&mirror) {
            return Some(self.existing(Part::structures(fs)));
        }
        Some(fs.into())
    }

    /// The part that takes the blocks of this one: itself, or the only one of its file system.
    pub(crate) fn existing(&self, part: Part) -> Part {
        if self.separates_structures(part.fs) {
            part
        } else {
            part.fs.into()
        }
    }

    /// The parts of a file system. The one for the superblock comes first.
    #[must_use]
    pub fn parts_of(&self, fs: FsId) -> Vec<Part> {
        if self.separates_structures(fs) {
            vec![Part::structures(fs), fs.into()]
        } else {
            vec![fs.into()]
        }
    }

    /// The number of blocks that a part has now.
    #[must_use]
    pub fn size_of_part(&self, part: Part) -> u64 {
        self.mirrors
            .iter()
            .filter(|(id, _)| self.part_of(**id) == Some(part))
            .map(|(_, mirror)| mirror.backed_blocks())
            .sum()
    }

    /// The class that a part wants; `None` for any.
    #[must_use]
    pub fn class_for(&self, part: Part) -> Option<Class> {
        let choice = self.choice_of(part.fs);
        match part.purpose {
            Purpose::Data => choice.data,
            Purpose::Structures => choice.structures.or(choice.data),
        }
    }

    /// The class that the copies of a mirror want; `None` for any.
    #[must_use]
    pub fn wanted_class(&self, mirror: MirrorId) -> Option<Class> {
        self.class_for(self.part_of(mirror)?)
    }

    /// The copies that lie outside their class.
    #[must_use]
    pub fn misplaced(&self) -> Vec<(MirrorId, DiskId)> {
        let mut copies = Vec::new();
        for (id, mirror) in &self.mirrors {
            let class = self.wanted_class(*id);
            for copy in &mirror.members {
                if !self.is_in_class(copy.disk, class) {
                    copies.push((*id, copy.disk));
                }
            }
        }
        copies
    }

    /// The blocks of the copies that lie outside their class, for each part that has some.
    #[must_use]
    pub fn misplaced_blocks(&self) -> VecMap<Part, u64> {
        let mut blocks = VecMap::new();
        for (mirror, _) in self.misplaced() {
            if let Some(part) = self.part_of(mirror) {
                *blocks.entry(part).or_default() += self.mirrors[&mirror].backed_blocks();
            }
        }
        blocks
    }

    pub(super) fn change_classes(&mut self, command: ClassCommand) -> Result<(), Applied> {
        match command {
            ClassCommand::Guess(disk, _) if self.class_of(disk).is_some() => return Ok(()),
            ClassCommand::Guess(disk, class) => {
                let is_guess = true;
                return self.classify(disk, DiskClass { class, is_guess });
            }
            ClassCommand::SetDisk(disk, class) => {
                let is_guess = false;
                self.classify(disk, DiskClass { class, is_guess })?;
            }
            ClassCommand::SetData(fs, class) => {
                self.filesystem(fs)?;
                self.classes.choices.entry(fs).or_default().data = class;
            }
            ClassCommand::SetStructures(fs, class) => {
                let name = self.filesystem(fs)?.name.clone();
                if class.is_some() && self.limit_of(fs).is_none() {
                    return Err(refuse(format!(
                        "{name} has reserved its space, so it can get no space for its \
                         metadata; run 'pulsar fs set {name} limit=none' first"
                    )));
                }
                self.classes.choices.entry(fs).or_default().structures = class;
            }
        }

        // A plan that knows only the former classes must not count.
        self.revise();
        Ok(())
    }

    fn classify(&mut self, disk: DiskId, class: DiskClass) -> Result<(), Applied> {
        if !self.disks.contains_key(&disk) {
            return Err(refuse(format!(
                "there is no disk {disk}; see 'pulsar disk list'"
            )));
        }
        self.classes.disks.insert(disk, class);
        Ok(())
    }

    /// Forgets the disks, file systems and mirrors that are gone, and the empty choices.
    pub(super) fn settle_classes(&mut self) {
        let Classes {
            disks,
            choices,
            structures,
        } = &mut self.classes;
        disks.retain(|disk, _| self.disks.contains_key(disk));
        choices
            .retain(|fs, choice| self.filesystems.contains_key(fs) && *choice != Choice::default());
        let kept = VecSet::from_iter(self.kept_copies.mirrors());
        structures.retain(|mirror| self.mirrors.contains_key(mirror) || kept.contains(mirror));
    }
}
