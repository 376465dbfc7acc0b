//! Lets the node confirm each record lock, and takes back one that an NFS client may not reclaim.
//!
//! Invariants:
//! - The mount holds the lock while it asks, so no conflicting one can follow the answer.
//! - A refusal leaves the owner with its earlier locks.
//!
//! Excludes: the rule (`node::mounts::rivals`).

use super::Applicant;
use crate::requests::context::Context;
use sld::locks::{LockKind, LockRange, LockSpace, Wait};
use sld::{Claim, Grant, Locks};

impl Context {
    /// The owner's locks that a refusal of this call must restore, in ascending order.
    pub(super) fn locks_to_keep(&self, locks: &Locks, applicant: &Applicant<'_>) -> Vec<Claim> {
        if self.nfs_border().is_none() {
            return Vec::new();
        }
        let Applicant { target, call, .. } = *applicant;
        let mut claims = locks.claims(target.object, applicant.owner.0);
        claims.retain(|claim| claim.target == target && claim.range.overlaps(call.range));
        claims
    }

    /// Whether a program may keep the lock that it has just got. No NFS server uses `flock`.
    pub(super) async fn confirm(&self, applicant: &Applicant<'_>, kind: LockKind) -> bool {
        let grant = Grant {
            target: applicant.target,
            kind,
            range: applicant.call.range,
        };
        grant.target.space == LockSpace::Flock || (self.confirm_lock)(grant).await
    }

    /// Undoes a call. It never releases a byte that the owner had before.
    pub(super) async fn take_back(
        &self,
        locks: &Locks,
        applicant: &Applicant<'_>,
        earlier: Vec<Claim>,
    ) {
        let Applicant { target, call, .. } = *applicant;
        let owner = applicant.owner.0;
        let release = async |start, end| {
            let range = LockRange { start, end };
            self.handles.turns.forget(applicant.file_and_owner(), range);
            // It fails only if the daemon stops.
            let _ = locks.unlock(target, owner, range).await;
        };

        let mut next = Some(call.range.start);
        for claim in earlier {
            let Claim {
                range, kind, pid, ..
            } = claim;
            if let Some(start) = next.filter(|start| *start < range.start) {
                release(start, range.start - 1).await;
            }
            let never = Box::pin(std::future::pending());
            let restoring = locks.lock(target, owner, range, kind, pid, Wait::No, never);
            let _ = restoring.await;
            next = range.end.checked_add(1);
        }
        if let Some(start) = next.filter(|start| *start <= call.range.end) {
            release(start, call.range.end).await;
        }
    }
}
