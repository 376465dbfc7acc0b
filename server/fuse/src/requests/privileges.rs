//! Keeps set-id programs and devices harmless where the administrator cannot remove them: in
//! snapshots, and in a replica until its promotion.
//!
//! A snapshot would otherwise keep a vulnerable program after its upgrade. A replica would let the
//! other site give a user of this one the rights of root.
//!
//! Invariant: the stored modes never change, so a restore and a promotion bring them back.

use super::context::Context;
use fs::{Attributes, FileSystem, FsError, Ino, Result};
use fuser::{FileAttr, FileType};
use nix::libc::{S_ISGID, S_ISUID, S_IXGRP};
use std::sync::atomic::Ordering;

/// Fails for a program that would run with more rights than its caller has.
pub(super) async fn refuse_privileged_program(fs: &FileSystem, program: Ino) -> Result<()> {
    let mode = fs.attributes(program).await?.mode;
    let sets_user = mode & S_ISUID != 0;
    let sets_group = mode & (S_ISGID | S_IXGRP) == S_ISGID | S_IXGRP;
    if sets_user || sets_group {
        return Err(FsError::AccessDenied);
    }

    match fs.get_xattr(program, b"security.capability").await {
        Ok(_) => Err(FsError::AccessDenied),
        Err(FsError::NoData) => Ok(()),
        Err(error) => Err(error),
    }
}

fn is_device(shown: &FileAttr) -> bool {
    matches!(shown.kind, FileType::CharDevice | FileType::BlockDevice)
}

impl Context {
    pub(super) fn is_replica(&self) -> bool {
        self.fs.disk().snapshots().sites.is_read_only()
    }

    /// The kernel opens a device without a request, so only its mode can refuse.
    pub(super) fn close_device(&self, shown: FileAttr) -> FileAttr {
        if is_device(&shown) && self.opens_devices.load(Ordering::Relaxed) {
            FileAttr { perm: 0, ..shown }
        } else {
            shown
        }
    }

    /// The attributes of a live inode, as the kernel gets them.
    pub(crate) fn live_attributes(&self, attributes: &Attributes) -> FileAttr {
        let mut shown = self.identity.attributes(attributes);
        shown.perm &= !self.hidden_bits(attributes);
        if is_device(&shown) && self.is_replica() {
            self.close_device(shown)
        } else {
            shown
        }
    }
}
