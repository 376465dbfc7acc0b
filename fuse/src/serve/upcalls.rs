//! Passes the disk's upcalls on to all mounts.
//!
//! Invariants:
//! - When this node gives up a token, all mounts of the file system invalidate what it covered.
//! - Other mounts on this node, and the node's upkeep, change inodes without moving a token. Each of their commits acts on a
//!   mount as a revocation.

use super::Mounts;
use crate::fence::Lost;
use crate::outlive::ledger::Fact;
use fs::{Call, Ino};
use sld::{CommitMark, Mode, ObjectId, Upcalls};
use std::any::Any;
use std::sync::Weak;
use std::time::Duration;

fn inodes(objects: &[ObjectId]) -> impl Iterator<Item = Ino> {
    objects.iter().filter_map(|object| if let ObjectId::Inode(ino) = object { Some(Ino(*ino)) } else { None })
}

impl Upcalls for Mounts {
    fn revoked(&self, object: ObjectId, keep: Option<Mode>) -> Duration {
        let mut wait = Duration::ZERO;
        if let ObjectId::Inode(ino) = object {
            self.each(|peer| wait = wait.max(peer.revoked(ino, keep)));
        }
        wait
    }

    fn reset(&self) {
        self.fences().iter().for_each(|fence| fence.declared_dead());
        self.each(|peer| peer.reset());
    }

    fn reverted(&self) {
        self.each(|peer| _ = peer.distrust());
    }

    fn unsaved(&self, object: ObjectId, is_unsaved: bool) {
        let ObjectId::Inode(ino) = object else { return };
        for ledger in self.ledgers.lock().iter().filter_map(Weak::upgrade) {
            if is_unsaved { ledger.note(Fact::Unsaved { ino }) } else { ledger.erase(Fact::Unsaved { ino }) }
        }
        if !is_unsaved {
            self.fences().iter().for_each(|fence| fence.saved(Ino(ino)));
        }
    }

    fn committed(&self, objects: &[ObjectId], mark: CommitMark, call: Option<&dyn Any>) {
        let call = call.and_then(<dyn Any>::downcast_ref::<Call>);
        call.inspect(|call| call.committed(objects, mark));
        for peer in self.peers.except(call.and_then(|call| call.mount)) {
            inodes(objects).for_each(|ino| _ = peer.revoked(ino.0, None));
        }
    }

    fn undone(&self, objects: &[ObjectId]) {
        let fences = self.fences();
        inodes(objects).for_each(|ino| fences.iter().for_each(|fence| fence.undone(ino)));
    }

    fn lost(&self, objects: &[ObjectId]) {
        let files = Vec::from_iter(inodes(objects));
        self.reports.lose();
        self.each(|peer| files.iter().for_each(|ino| peer.lost(ino.0)));
        if let Some(report) = self.losses.get() {
            report(Lost::Data(files));
        }
    }
}
