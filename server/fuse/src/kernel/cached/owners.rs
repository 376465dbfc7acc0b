//! The owners against which the kernel checks a change of attributes. It does not refresh them for
//! that.

use super::{Answer, Inode, KernelCache, ReplyKind};
use crate::kernel::names::LATE;
use std::hash::BuildHasher;
use tokio::time::Instant;

impl KernelCache {
    /// The key is random, so no user can choose two owners with one hash.
    pub(crate) fn owner_hash(&self, owner: (u32, u32)) -> u32 {
        self.owners.hash_one(owner) as u32
    }

    pub(super) fn record_owner(&self, inode: &mut Inode, answer: Answer) {
        let owner = self.owner_hash(answer.owner);
        // The reply to SETATTR reaches the kernel under the inode's lock, which the next check
        // needs.
        let is_locked = answer.how == ReplyKind::Forced && !answer.looked_up;
        if std::mem::replace(&mut inode.owner, owner) != owner && !is_locked {
            inode.rest().reowned_at = Some(Instant::now());
        }
    }

    /// The hash of the owner against which the kernel has checked a request that arrives now, if
    /// that is certain.
    pub(crate) fn checked_owner(&self, ino: u64) -> Option<u32> {
        let mut shard = self.shard(ino).lock();
        let inode = shard.get_mut(&ino)?;
        if let Some(rest) = &mut inode.rest {
            rest.reowned_at
                .take_if(|at| inode.settled && at.elapsed() > LATE);
        }
        let rest = inode.rest.as_ref();
        let is_settled = rest.is_none_or(|rest| rest.reowned_at.is_none());
        is_settled.then_some(inode.owner)
    }
}
