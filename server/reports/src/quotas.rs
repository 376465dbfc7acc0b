//! The orders and the reports of `pulsar quota` and `pulsar du`.

use serde::{Deserialize, Serialize};

/// The owner of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// The whole file system.
    Root,
    /// The directory with this inode number.
    Directory(u64),
    /// A user, or each one without a quota of their own.
    User(Option<u32>),
    /// A group, or each one without a quota of its own.
    Group(Option<u32>),
}

/// A change of one limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NewLimit {
    /// The limit stays.
    #[default]
    Same,
    /// The limit ends.
    Unlimited,
    /// The new limit.
    Of(u64),
}

impl NewLimit {
    /// The limit after the change, in units of this size.
    pub fn after(self, old: Option<u64>, unit: u64) -> Option<u64> {
        match self {
            NewLimit::Same => old,
            NewLimit::Unlimited => None,
            NewLimit::Of(new) => Some(new / unit),
        }
    }
}

/// An order for the quotas of one file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuotaOrder {
    /// Count the use of an owner, and change the limits.
    Set {
        /// The owner.
        subject: Subject,
        /// The limit on its bytes.
        bytes: NewLimit,
        /// The limit on its files.
        files: NewLimit,
    },
    /// Remove a quota.
    Remove(Subject),
    /// Report one account, or all.
    List(Option<Subject>),
    /// Count all files again.
    Recount,
    /// Give up the limits that a repair has dropped.
    Acknowledge,
}

/// The accounts of a file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaList {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The directories, then the users, then the groups.
    pub accounts: Vec<QuotaStatus>,
    /// Whether the figures may be off until a count has ended.
    pub is_counting: bool,
}

/// One account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaStatus {
    /// Its owner.
    pub subject: Subject,
    /// The directory's path within the file system.
    pub path: Option<String>,
    /// The space of its files, with a block for each inode.
    pub used_bytes: u64,
    /// The limit on that space.
    pub limit_bytes: Option<u64>,
    /// The number of its inodes.
    pub files: u64,
    /// The limit on that number.
    pub limit_files: Option<u64>,
}

/// A quota counts as full from this share on, because a write fails before the last block is used.
const FULL: f64 = 0.99;

impl QuotaStatus {
    /// Whether writes fail, or are about to.
    pub fn is_full(&self) -> bool {
        self.fullness()
            .into_iter()
            .flatten()
            .any(|part| part >= FULL)
    }

    /// The use of space and of files, each as a part of its limit. The limit for every user or
    /// group has no use of its own.
    pub fn fullness(&self) -> [Option<f64>; 2] {
        let has_use = !matches!(self.subject, Subject::User(None) | Subject::Group(None));
        let part = |(used, limit): (u64, Option<u64>)| {
            Some(used as f64 / limit.filter(|_| has_use)?.max(1) as f64)
        };
        [
            (self.used_bytes, self.limit_bytes),
            (self.files, self.limit_files),
        ]
        .map(part)
    }
}
