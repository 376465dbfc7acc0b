//! Keeps a repair of the quota file from lifting limits. An account that may have lost its limit
//! cannot grow until it has one again, or an administrator has given the lost limits up.
//!
//! Invariants:
//! - The quota file's inode has the flags for the lost limits before a repair drops any account.
//! - Only kinds of limits that the file system has had count as lost. So the loss of a directory's
//!   quota stops no user elsewhere.

use super::quota_file::{Account, Limit, QuotaFile};
use crate::charges::Who;
use crate::error::Result;
use crate::ops::FileSystem;
use crate::store::btree;
use crate::store::inode::{
    Inode, LOST_DIRECTORY_LIMITS, LOST_GROUP_LIMITS, LOST_ROOT_LIMIT, LOST_USER_LIMITS,
};
use crate::store::transaction::Source;
use crate::upkeep::check::damage;
use cluster::config::{Level, LimitKind};
use cluster::{BoxFuture, VecSet};
use sld::Mode;
use std::ops::Range;

const KINDS: [LimitKind; 4] = [
    LimitKind::Root,
    LimitKind::Directory,
    LimitKind::User,
    LimitKind::Group,
];

/// The limit of an account that must not grow.
const NO_GROWTH: Limit = Limit {
    blocks: Some(0),
    files: Some(0),
};

fn flag_of(kind: LimitKind) -> u32 {
    match kind {
        LimitKind::Root => LOST_ROOT_LIMIT,
        LimitKind::Directory => LOST_DIRECTORY_LIMITS,
        LimitKind::User => LOST_USER_LIMITS,
        LimitKind::Group => LOST_GROUP_LIMITS,
    }
}

/// The keys of the accounts that can have a limit of one kind.
fn keys_of(kind: LimitKind) -> Range<u64> {
    let (first, last) = match kind {
        LimitKind::Root => (Who::Project(0), Who::Project(0)),
        LimitKind::Directory => (Who::Project(1), Who::Project(u32::MAX)),
        LimitKind::User => (Who::User(0), Who::User(u32::MAX)),
        LimitKind::Group => (Who::Group(0), Who::Group(u32::MAX)),
    };
    first.key()..last.key() + 1
}

impl Who {
    /// The kind of this account's limit.
    pub fn limit_kind(self) -> LimitKind {
        match self {
            Who::Project(0) => LimitKind::Root,
            Who::Project(_) => LimitKind::Directory,
            Who::User(_) => LimitKind::User,
            Who::Group(_) => LimitKind::Group,
        }
    }
}

impl FileSystem {
    /// The kinds of limits that a repair has dropped, unless an administrator has given them up.
    pub fn lost_limits(&self) -> BoxFuture<'_, Result<VecSet<LimitKind>>> {
        Box::pin(async move {
            if !self.has_quotas() {
                return Ok(VecSet::new());
            }
            let quota_file = QuotaFile::open(self, Mode::Shared).await?;
            let kinds = KINDS.into_iter();
            Ok(kinds.filter(|kind| quota_file.has_lost(*kind)).collect())
        })
    }

    /// Lets the accounts without a limit grow again. That holds for a node after it has returned
    /// its shares.
    pub fn give_up_lost_limits(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
            for kind in KINDS {
                quota_file.clear_flag(flag_of(kind));
            }
            quota_file.save().await
        })
    }

    /// The flags for the limits that a repair of the quota file drops. `inode` is `None` if it is
    /// damaged itself.
    pub(super) async fn flags_for_damage(
        &self,
        source: Source<'_>,
        inode: Option<&Inode>,
    ) -> Result<u32> {
        // Window rc.4: it would neither obey these flags nor clear them.
        if self.disk().level() < Level::GUARDS {
            return Ok(0);
        }

        // Only the inodes below a directory with a quota name its account, so no other suffers.
        let mut kinds = self.disk().snapshots().limit_kinds.clone();
        kinds.insert(LimitKind::Directory);

        let mut flags = 0;
        for kind in kinds {
            let mut is_readable = false;
            if let Some(inode) = inode {
                let accounts = btree::range_in(source, inode, keys_of(kind), usize::MAX).await;
                is_readable = damage(accounts)?.is_ok();
            }
            if !is_readable {
                flags |= flag_of(kind);
            }
        }
        Ok(flags)
    }
}

impl QuotaFile<'_> {
    fn has_lost(&self, kind: LimitKind) -> bool {
        self.has_flag(flag_of(kind))
    }

    /// Like `limit_of`, but leaves no space to an account that may have lost its limit.
    pub(super) async fn enforced_limit(&self, who: Who, account: &Account) -> Result<Limit> {
        let limit = self.limit_of(who, account).await?;
        let has_record = match who {
            // Root must be able to work, and the limit for all spares it too.
            Who::User(0) | Who::Group(0) => true,
            Who::Project(1..) => account.project.is_some(),
            _ => account.limit.is_some() || limit != Limit::default(),
        };

        if !has_record && self.has_lost(who.limit_kind()) {
            return Ok(NO_GROWTH);
        }
        Ok(limit)
    }
}
