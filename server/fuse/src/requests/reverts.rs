//! Keeps programs from building on what they have read before their file system has reverted.
//!
//! Any file may have other contents now, and nobody knows which. So all locks are lost, and all
//! handles that can write fail. The other handles show the present contents.
//!
//! Invariant: the mount state's epoch passes a revert only after these steps. So the next daemon
//! takes them if this one has not.
//!
//! Excludes: the unwritten changes (`sld`), and snapshots (`past`).

use super::context::Context;
use super::upcalls::MountUpcalls;
use fuser::INodeNo;
use sld::ObjectId;

impl Context {
    /// Follows a revert. No program may change a file meanwhile.
    pub(crate) fn abandon_lineage(&self) {
        self.loss_guard.abandon_writers();
        self.give_up_locks();
        self.mappings.reverted();
        self.mount_state
            .note_epoch(self.fs.disk().last_revert().epoch);

        // The purge brings the dirty pages here, and the loss guard refuses them.
        self.distrust();
    }

    /// Whether only handles that fail lead to a file, as to one of `O_TMPFILE` after a revert. A
    /// link would publish its contents, and the kernel names no handle for that call.
    pub(super) async fn is_spoiled_without_name(&self, node: INodeNo) -> bool {
        if !self.loss_guard.has_spoiled(node.0) {
            return false;
        }
        let found = self.fs.attributes(self.ino(node)).await;
        found.is_ok_and(|found| found.nlink == 0)
    }

    fn give_up_locks(&self) {
        let Some(locks) = &self.locks else { return };
        let claims = self.handles.take_locks(|_| true);
        let files: Vec<ObjectId> = claims.iter().map(|claim| claim.target.object).collect();

        // The programs must be blocked before others can have their locks.
        self.lose_locks(&files, &claims);
        for claim in claims {
            locks.give_up(claim);
        }
    }
}
