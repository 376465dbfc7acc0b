//! Translates between the kernel's inodes and those of snapshots.
//!
//! Below `.snapshots`, the top byte of a node is the snapshot's slot. A later snapshot can get the
//! same slot, so an inode's generation is the snapshot's number. A mount of one snapshot uses the
//! numbers of the live inodes.
//!
//! Invariant: a request reads the snapshot from which the kernel has got its inode, or fails.

use crate::kernel::cached::{Answer, Moment};
use crate::kernel::snapshot_nodes::{SnapshotSlot, node_in, split};
use crate::mount_state::Anchored;
use crate::requests::context::Context;
use crate::requests::translate::errno;
use cluster::Epoch;
use cluster::config::{DirectoryId, Revert, Snapshot, SnapshotPoint, Snapshots};
use cluster::numbering::Numbering;
use fs::{Attributes, FileKind, FileSystem, FsError, Ino, Result};
use fuser::{Errno, FileAttr, FileHandle, Generation, INodeNo};
use std::sync::Arc;
use std::time::Duration;

/// A handle has its snapshot's number in this many bits, and the epoch of its open above them.
const NUMBER_BITS: u32 = 32;
/// The kernel compares only 32 bits of a generation. A revert changes those above this many.
const STABLE_GENERATION_BITS: u32 = 16;

/// The kernel's generation of an inode. The kernel keeps the target of a link as long as its inode,
/// so a revert must make it another inode.
fn generation_in(snapshot: SnapshotPoint, revert: Revert, kind: FileKind) -> Generation {
    let mut generation = snapshot.0;
    if kind == FileKind::Symlink && revert.has_changed(snapshot) {
        generation ^= (revert.epoch.0 as u32) << STABLE_GENERATION_BITS;
    }
    Generation(generation.into())
}

/// An inode in a snapshot.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) view: Arc<FileSystem>,
    pub(super) number: SnapshotPoint,
    /// The last revert, which decides about the contents too.
    pub(super) revert: Revert,
    pub(super) slot: SnapshotSlot,
    pub(super) ino: Ino,
    /// For a directory below the `.snapshots` of an anchor, that anchor.
    pub(super) anchor: Option<DirectoryId>,
}

impl Site {
    /// The meaning of the anchored node that an inode here needs, if any.
    fn anchored(&self, ino: Ino, kind: FileKind) -> Option<Anchored> {
        let anchor = self.anchor.filter(|_| kind == FileKind::Directory)?;
        let old = Some((self.number, ino));
        Some(Anchored { anchor, old })
    }

    pub(super) fn handle(&self, now: Epoch) -> FileHandle {
        FileHandle(now.0 << NUMBER_BITS | u64::from(self.number.0))
    }
}

/// An inode as a look-up gives it to the kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shown {
    pub(crate) attributes: FileAttr,
    pub(super) lifetime: Duration,
    pub(super) generation: Generation,
    pub(super) snapshot: SnapshotPoint,
    /// The meaning of an anchored node. A stand-in has none until a look-up confirms it.
    pub(super) anchored: Option<Anchored>,
}

impl Context {
    /// The node that the kernel means by a number.
    pub(crate) fn node_of_request(&self, number: INodeNo) -> INodeNo {
        // An upgrade gives later snapshots portable numbers while the mount runs.
        if self.numbering() == Numbering::Plain
            && self.fs.disk().snapshots().inode_numbers.numbering() == Numbering::Mixed
        {
            self.mount_state.note_numbering(Numbering::Mixed);
        }
        self.identity.node_with(number)
    }

    pub(crate) fn numbering(&self) -> Numbering {
        self.mount_state.numbers().numbering()
    }

    fn slot_of(&self, snapshot: &Snapshot) -> SnapshotSlot {
        // The disk can hear of a switch later than a new mount.
        let is_marked = self.numbering() != Numbering::Portable
            && self
                .fs
                .disk()
                .snapshots()
                .inode_numbers
                .marks(snapshot.number);
        SnapshotSlot {
            number: snapshot.slot,
            is_marked,
        }
    }

    /// Whether an inode is `.snapshots`, or belongs to a snapshot.
    pub(crate) fn is_past(&self, node: INodeNo) -> bool {
        if self.pinned.is_some() {
            self.identity.hidden(node).is_none()
        } else {
            split(node).0.number != 0
        }
    }

    fn snapshot_of<'a>(
        &self,
        all: &'a Snapshots,
        node: INodeNo,
        handle: Option<FileHandle>,
    ) -> Option<&'a Snapshot> {
        let known = || {
            handle
                .map(|handle| handle.0)
                .or_else(|| self.cache.generation(node.0))
                .map(|number| SnapshotPoint(number as u32))
        };
        match self.pinned.or_else(known) {
            Some(number) => all.first_in(number..=number),
            // The number comes from a file handle. The kernel compares the generations itself.
            None => all
                .with_slots()
                .find(|snapshot| self.slot_of(snapshot) == split(node).0),
        }
    }

    pub(super) fn root_of(&self, snapshot: &Snapshot) -> Site {
        Site {
            revert: self.fs.disk().last_revert(),
            view: self.fs.as_of(snapshot),
            number: snapshot.number,
            slot: self.slot_of(snapshot),
            ino: self.fs.root(),
            anchor: None,
        }
    }

    /// The inode that a request means. Fails with `Stale` if its snapshot is gone, or has reverted
    /// since the open.
    pub(super) fn site(&self, node: INodeNo, handle: Option<FileHandle>) -> Result<Site> {
        let root = self.root_of(
            self.snapshot_of(&self.fs.disk().snapshots(), node, handle)
                .ok_or(FsError::Stale)?,
        );
        if let Some(handle) = handle
            && root.revert.has_changed(root.number)
            && root.revert.abandons(Epoch(handle.0 >> NUMBER_BITS))
        {
            return Err(FsError::Stale);
        }

        if let Some(Anchored { anchor, old }) = self.anchored(node)? {
            let (_, ino) = old.ok_or(FsError::Stale)?;
            let anchor = Some(anchor);
            return Ok(Site {
                ino,
                anchor,
                ..root
            });
        }
        Ok(if self.identity.is_root(node) {
            root
        } else {
            Site {
                ino: split(node).1,
                ..root
            }
        })
    }

    /// A deletion frees blocks under a running read, which then looks like damage. The errors of
    /// live inodes stay as they are.
    pub(super) fn past_error(
        &self,
        node: INodeNo,
        handle: Option<FileHandle>,
        error: &FsError,
    ) -> FsError {
        let is_deleted = self.is_past(node)
            && self
                .snapshot_of(&self.fs.disk().snapshots(), node, handle)
                .is_none();
        if is_deleted || *error == FsError::Disk(sld::DiskError::Reverted) && self.is_past(node) {
            FsError::Stale
        } else {
            error.clone()
        }
    }

    pub(crate) fn past_errno(
        &self,
        node: INodeNo,
        handle: Option<FileHandle>,
        error: &FsError,
    ) -> Errno {
        errno(&self.past_error(node, handle, error))
    }

    /// The number that programs see for an inode in a site's snapshot.
    pub(super) fn past_number(&self, site: &Site, ino: Ino, kind: FileKind) -> INodeNo {
        if self.pinned.is_some() {
            self.identity.shown(ino)
        } else if let Some(anchored) = site.anchored(ino, kind) {
            self.identity.number(self.anchored_nodes.node_of(anchored))
        } else {
            self.identity.number(node_in(site.slot, ino))
        }
    }

    pub(super) fn past_attributes(&self, site: &Site, found: &Attributes) -> FileAttr {
        let shown = FileAttr {
            ino: self.past_number(site, found.ino, found.kind),
            ..self.identity.attributes(found)
        };
        // A mount of one snapshot has the options that its administrator has chosen for it.
        if self.pinned.is_some() {
            shown
        } else {
            self.close_device(shown)
        }
    }

    pub(super) fn show(&self, site: &Site, found: &Attributes) -> Shown {
        let attributes = self.past_attributes(site, found);
        let lifetime = self.lease();
        if self.pinned.is_some() && found.ino == self.fs.root() {
            let (attributes, lifetime) = self.identity.entry(attributes, found.ino, lifetime);
            return Shown {
                attributes,
                lifetime,
                generation: Generation(0),
                snapshot: site.number,
                anchored: None,
            };
        }

        Shown {
            attributes,
            lifetime,
            generation: generation_in(site.number, site.revert, found.kind),
            snapshot: site.number,
            anchored: site.anchored(found.ino, found.kind),
        }
    }

    /// Only the number and the type of a listed inode. The kernel asks for the rest before it uses
    /// the inode.
    pub(super) fn stand_in(
        &self,
        snapshot: SnapshotPoint,
        number: INodeNo,
        kind: FileKind,
    ) -> Shown {
        let attributes = FileAttr {
            ino: number,
            ..self.identity.unknown(self.fs.root(), kind)
        };
        Shown {
            attributes,
            lifetime: Duration::ZERO,
            generation: generation_in(snapshot, self.fs.disk().last_revert(), kind),
            snapshot,
            anchored: None,
        }
    }

    /// Remembers an inode's snapshot until the kernel forgets the inode. The mount state passes
    /// it to the next daemon.
    pub(super) fn count_lookup(&self, start: Moment, shown: &Shown) {
        if self.pinned.is_none() {
            let answer = Answer {
                generation: shown.snapshot.0.into(),
                looked_up: true,
                ..Answer::default()
            };
            let node = self.identity.node_with(shown.attributes.ino);
            let count = || _ = self.cache.record(start, node.0, answer, Duration::ZERO);
            match shown.anchored {
                Some(anchored) => self.anchored_nodes.add(node, anchored, count),
                None => count(),
            }
        }
    }
}
