//! Passes the disk's upcalls on to all mounts.
//!
//! Invariants:
//! - When this node gives up a token, all mounts of the file system invalidate what it covered.
//! - Other mounts on this node, and the node's upkeep, change inodes without moving a token. Each
//!   of their commits acts on a mount as a revocation.

use super::Mounts;
use crate::loss_guard::{Lost, inodes};
use fs::{Call, Ino};
use sld::{CommitMark, Mode, ObjectId, Upcalls};
use std::any::Any;
use std::time::Duration;

impl Upcalls for Mounts {
    fn revoked(&self, object: ObjectId, keep: Option<Mode>) -> Duration {
        let mut wait = Duration::ZERO;
        if let ObjectId::Inode(ino) = object {
            self.each(|mount| wait = wait.max(mount.revoked(ino, keep)));
        }
        wait
    }

    fn reset(&self) {
        for loss_guard in &self.loss_guards() {
            loss_guard.declared_dead();
        }
        self.each(|mount| mount.was_absent());
        self.each(|mount| mount.reset());
    }

    fn node_died(&self) {
        self.each(|mount| mount.node_died());
    }

    fn reverted(&self) {
        self.each(|mount| mount.reverted());
    }

    fn unsaved(&self, object: ObjectId, is_unsaved: bool) {
        if let ObjectId::Inode(ino) = object
            && !is_unsaved
        {
            self.pending.lock().saved(Ino(ino), CommitMark::ALL);
        }
    }

    fn committed(&self, objects: &[ObjectId], mark: CommitMark, call: Option<&dyn Any>) {
        let call = call.and_then(<dyn Any>::downcast_ref::<Call>);
        if let Some(call) = call {
            call.committed(objects, mark);
        }

        // The mount that has made the change tells its own kernel in the reply.
        for mount in self.list.except(call.and_then(|call| call.mount)) {
            for ino in inodes(objects) {
                mount.revoked(ino.0, None);
            }
        }
    }

    fn is_missed(&self, object: ObjectId) -> bool {
        inodes(&[object]).all(|ino| self.pending.lock().has_changed(ino))
    }

    fn undone(&self, objects: &[ObjectId]) {
        let mounts = self.list.except(None);
        let mut pending = self.pending.lock();
        let facts = Vec::from_iter(inodes(objects).flat_map(|ino| pending.facts(ino)));
        for mount in &mounts {
            mount.undone(&facts);
        }
        pending.begin_loss(inodes(objects), &foldhash::HashSet::default());
        for ino in inodes(objects) {
            pending.saved(ino, CommitMark::ALL);
        }
    }

    fn lost(&self, objects: &[ObjectId]) {
        let files = Vec::from_iter(inodes(objects));
        self.reports.lose();
        let set = files.iter().copied().collect();
        self.each(|mount| mount.lost(&set));
        let files = self.pending.lock().end_loss(files);
        if let Some(report) = self.losses.get() {
            report(Lost::Data(files));
        }
    }
}
