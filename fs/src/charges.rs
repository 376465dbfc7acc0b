//! Says who pays for an inode, and what a commit costs each account.
//!
//! The quota file stores [`Who`] and [`Amount`], so their fields never change.
//!
//! Excludes: what a node may spend (`store::shares`), and the limits (`quota`).

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::{Add, Neg, Sub};

/// The maximum number of projects above an inode.
pub(crate) const DEPTH_MAX: usize = 32;

/// The accounts that pay for an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Payer {
    /// The innermost project.
    pub project: u32,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
}

/// The owner of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Who {
    /// A directory with all below it. Project 0 is the root.
    Project(u32),
    /// The user with this id.
    User(u32),
    /// The group with this id.
    Group(u32),
}

impl Who {
    /// The id whose limit holds for all users or groups without one of their own. It spares root.
    pub const EVERY: u32 = u32::MAX;

    pub(crate) fn key(self) -> u64 {
        match self {
            Who::Project(id) => id.into(),
            Who::User(id) => 1 << 32 | u64::from(id),
            Who::Group(id) => 2 << 32 | u64::from(id),
        }
    }

    pub(crate) fn of_key(key: u64) -> Option<Who> {
        [Who::Project, Who::User, Who::Group]
            .get((key >> 32) as usize)
            .map(|who| who(key as u32))
    }
}

/// A use, or a change of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    /// The blocks, with those of the inodes themselves.
    pub blocks: i64,
    /// The inodes.
    pub files: i64,
}

impl Amount {
    pub(crate) const ZERO: Amount = Amount {
        blocks: 0,
        files: 0,
    };

    /// Combines the blocks of two amounts, and their files.
    pub(crate) fn zip(self, other: Amount, combine: impl Fn(i64, i64) -> i64) -> Amount {
        Amount {
            blocks: combine(self.blocks, other.blocks),
            files: combine(self.files, other.files),
        }
    }

    /// Whether a change adds more than some space. A reduction always fits.
    pub(crate) fn exceeds(self, free_space: Amount) -> bool {
        self.blocks > free_space.blocks.max(0) || self.files > free_space.files.max(0)
    }
}

impl Add for Amount {
    type Output = Amount;

    fn add(self, other: Amount) -> Amount {
        self.zip(other, i64::saturating_add)
    }
}

impl Sub for Amount {
    type Output = Amount;

    fn sub(self, other: Amount) -> Amount {
        self.zip(other, i64::saturating_sub)
    }
}

impl Neg for Amount {
    type Output = Amount;

    fn neg(self) -> Amount {
        Amount::ZERO - self
    }
}

/// The amount that a commit adds to the accounts of one payer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Transfer(pub(crate) Payer, pub(crate) Amount);

impl Transfer {
    /// Adds the difference between two versions of an inode, each with its blocks.
    pub(crate) fn add(
        transfers: &mut Vec<Transfer>,
        old: Option<(Payer, u64)>,
        new: Option<(Payer, u64)>,
    ) {
        let cost = |blocks: u64| Amount {
            blocks: blocks as i64,
            files: 1,
        };
        if old != new {
            transfers.extend(old.map(|(payer, blocks)| Transfer(payer, -cost(blocks))));
            transfers.extend(new.map(|(payer, blocks)| Transfer(payer, cost(blocks))));
        }
    }
}

/// The transfers of a commit that has lacked a share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Demand {
    pub(crate) transfers: Vec<Transfer>,
    pub(crate) is_limited: bool,
}

impl Demand {
    /// The change of each account. `None` if the project around some project is unknown.
    pub(crate) fn changes(
        &self,
        parent_of: impl Fn(u32) -> Option<u32>,
    ) -> Option<BTreeMap<Who, Amount>> {
        let mut changes = BTreeMap::new();
        for Transfer(payer, amount) in &self.transfers {
            let mut add = |who| {
                let sum = changes.entry(who).or_insert(Amount::ZERO);
                *sum = *sum + *amount;
            };
            add(Who::User(payer.uid));
            add(Who::Group(payer.gid));
            add(Who::Project(0));

            let mut project = payer.project;
            for _ in 0..DEPTH_MAX {
                if project != 0 {
                    add(Who::Project(project));
                    project = parent_of(project)?;
                }
            }
        }

        Some(changes)
    }

    pub(crate) fn only_reduces(&self) -> bool {
        self.changes(|_| Some(0))
            .is_some_and(|changes| changes.values().all(|change| !change.exceeds(Amount::ZERO)))
    }
}
