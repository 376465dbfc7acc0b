//! Takes the locks of the previous daemon's mounts again: after a crash, after a stop, and after a
//! restart for which the cluster has not waited.
//!
//! Invariant: a mount takes no request before this node has decided about all its locks.
//!
//! Excludes: the proof (`sld`), and the programs that lose a lock (`fuse`).

use super::restart::Handed;
use crate::mounts::Mounts;
use fs::FileSystem;
use fuse::{InheritedMount, MountState};
use node::Node;
use sld::{Claim, ObjectId};
use std::collections::{BTreeSet, HashSet};
use std::io;
use tokio::task::JoinSet;

/// The locks of a mount that is still with its descriptor keeper. Dropping this releases them,
/// because no program could do that without the mount.
pub(super) struct Reclaimed<'a> {
    node: &'a Node,
    claims: Vec<Claim>,
    lost: BTreeSet<ObjectId>,
}

impl<'a> Reclaimed<'a> {
    /// Takes the locks of a mount state again. That can wait a minute for another node.
    pub(super) async fn take(
        node: &'a Node,
        fs: &FileSystem,
        mount_state: &MountState,
    ) -> io::Result<Reclaimed<'a>> {
        let inherited = InheritedMount::read(mount_state)?;
        let claims = inherited.claims(fs, mount_state).await;
        node.base.locks().0.set_withheld(&claims, true);
        let lost = node
            .mounts
            .reclaim_locks(claims.clone(), inherited.epoch())
            .await;
        Ok(Reclaimed { node, claims, lost })
    }

    /// Leaves the locks that programs still hold to the mount, and releases those of the programs
    /// that have ended meanwhile. Returns the objects on which programs have lost locks. Only
    /// the mount knows whether the right to a directory had one.
    pub(super) async fn keep_only(mut self, held: &[Claim]) -> BTreeSet<ObjectId> {
        let (locks, _) = self.node.base.locks();
        let held: HashSet<Claim> = held.iter().copied().collect();
        let mut lost = BTreeSet::new();
        for claim in &self.claims {
            if !held.contains(claim) {
                let _ = locks.unlock(claim.target, claim.owner, claim.range).await;
            } else if self.lost.contains(&claim.target.object) && !claim.is_right_to_directory() {
                lost.insert(claim.target.object);
            }
        }

        locks.set_withheld(&self.claims, false);
        self.claims.clear();
        lost
    }
}

impl Drop for Reclaimed<'_> {
    fn drop(&mut self) {
        let (locks, _) = self.node.base.locks();
        for claim in &self.claims {
            locks.give_up(*claim);
        }
        locks.set_withheld(&self.claims, false);
    }
}

impl Mounts {
    /// Takes the locks of a restart again, after the cluster has continued without this node.
    pub(in crate::mounts) async fn reclaim_handed(&self, handed: &[Handed]) {
        // The mounts share their wait for a node that is down.
        let mut reclaiming = JoinSet::new();
        for Handed { mounted, session } in handed {
            if let Some(inherited) = &session.predecessor
                && let Ok((fs_id, fs)) = self.node.mounts.filesystem(mounted.source().fs).await
                && !session.mount_state.shows_other_than(fs_id, fs.root())
            {
                let claims = inherited.claims(&fs, &session.mount_state).await;
                let epoch = inherited.epoch();
                let node = self.node.clone();
                reclaiming.spawn(async move { node.mounts.reclaim_locks(claims, epoch).await });
            }
        }

        let lost = reclaiming.join_all().await;
        if lost.iter().any(|objects| !objects.is_empty()) {
            let text = "file locks are lost, because another node may have had them during the \
                        restart; restart the programs that 'pulsar losses' lists";
            self.note_failed_handover(text.into());
        }
    }
}
