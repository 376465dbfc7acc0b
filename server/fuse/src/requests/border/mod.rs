//! The *border* of a file server's mount, which shows only the server's shares.
//!
//! An SMB client can only name paths, so the mount's artificial root (`share_list`) confines it. An
//! NFS client can name any inode. So each handler asks `check_border!` first, except those that
//! only close or unlock, and the router refuses the inodes of snapshots.
//!
//! Invariant: a verdict and the attributes in the kernel's cache together last at most a second.
//!
//! Excludes: the walk from an inode to a share (`fs`), and the locks (`locks::reclaims`).

mod share_list;

use super::context::Context;
use super::translate::errno;
use super::tripwire::is_tripwire;
use crate::handles;
use cluster::config::DirectoryId;
use foldhash::HashMap;
use fs::{Attributes, FsError, SetAttributes};
use fuser::{Errno, FileHandle, INodeNo, LockType, OpenAccMode, OpenFlags, WriteFlags};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// The bits of the group, and those of the others.
const CLASSES: [u32; 2] = [0o070, 0o007];

/// A directory that a file server shares.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    /// The name of its entry in the mount's root.
    pub number: u32,
    /// The directory.
    pub directory: DirectoryId,
    /// Whether an NFS server may only read it.
    pub is_read_only: bool,
}

/// The shares of one mount.
#[derive(Debug)]
pub struct Border {
    is_nfs: bool,
    round: Mutex<Arc<Round>>,
    /// When the server has first looked a share up.
    first_use: OnceLock<Instant>,
}

/// The verdicts of a short time. They end together, which also bounds their number. A walk that
/// outlasts its round leaves its verdict there, where nobody looks.
#[derive(Debug)]
struct Round {
    began: Instant,
    shares: Arc<[Share]>,
    /// Whether each admitted node may change, by the node and its generation.
    admitted: Mutex<HashMap<(u64, u64), bool>>,
}

impl Round {
    fn new(shares: Arc<[Share]>) -> Arc<Round> {
        Arc::new(Round {
            began: Instant::now(),
            shares,
            admitted: Mutex::default(),
        })
    }
}

impl Border {
    /// How long an NFS server's mount keeps a verdict, and how long its kernel may cache a reply.
    pub const LIFETIME: Duration = Duration::from_millis(500);

    /// The border of an NFS server, or else of an SMB server. It has no shares yet.
    pub fn new(is_nfs: bool) -> Border {
        Border {
            is_nfs,
            round: Round::new(Arc::default()).into(),
            first_use: OnceLock::new(),
        }
    }

    /// Replaces the shares. Each later request is checked against the new ones.
    pub fn set_shares(&self, mut shares: Vec<Share>) {
        shares.sort_by_key(|share| share.number);
        *self.round.lock() = Round::new(shares.into());
    }

    /// The time since this daemon has first seen the server look a share up.
    pub fn used_for(&self) -> Duration {
        self.first_use
            .get()
            .map_or(Duration::ZERO, Instant::elapsed)
    }

    fn note_use(&self) {
        self.first_use.get_or_init(Instant::now);
    }

    fn round(&self) -> Arc<Round> {
        let mut round = self.round.lock();
        if round.began.elapsed() >= Border::LIFETIME {
            *round = Round::new(round.shares.clone());
        }
        round.clone()
    }

    fn shares(&self) -> Arc<[Share]> {
        self.round.lock().shares.clone()
    }

    pub(super) fn has_share(&self, directory: DirectoryId) -> bool {
        let shares = self.shares();
        shares.iter().any(|share| share.directory == directory)
    }
}

/// What a request does with an inode.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Use {
    Reads(INodeNo),
    Changes(INodeNo),
    /// A thread asks for the attributes. The daemon's own threads must get those of each inode that
    /// the kernel has.
    Examines(INodeNo, u32),
    /// It asks for the free space. The artificial root shows that of the file system's root.
    Counts(INodeNo),
    /// It only finishes what an earlier request has begun.
    Finishes,
}

impl Use {
    pub(crate) fn opening(node: INodeNo, flags: OpenFlags) -> Use {
        match flags.acc_mode() {
            OpenAccMode::O_RDONLY => Use::Reads(node),
            _ => Use::Changes(node),
        }
    }

    /// No program would get the error of a mapped page.
    pub(crate) fn writing(node: INodeNo, flags: WriteFlags) -> Use {
        if flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            Use::Finishes
        } else {
            Use::Changes(node)
        }
    }

    pub(crate) fn locking(node: INodeNo, kind: LockType) -> Use {
        match kind {
            LockType::Unlock => Use::Finishes,
            _ => Use::Reads(node),
        }
    }
}

/// Ends an operation with an error, unless the mount's border allows this `Use`.
macro_rules! check_border {
    ($cx:ident, $use:expr, $reply:ident) => {
        // The box keeps the futures of all other mounts small.
        if let Some(border) = $cx.nfs_border()
            && let Err(error) = Box::pin($cx.check_border(border, $use)).await
        {
            return $reply.error(error);
        }
    };
}
pub(crate) use check_border;

impl Context {
    /// The border, if this is the mount of an NFS server.
    pub(crate) fn nfs_border(&self) -> Option<&Border> {
        self.border.as_deref().filter(|border| border.is_nfs)
    }

    /// Whether this mount refuses a node because it is no live inode.
    pub(crate) fn hides(&self, node: INodeNo) -> bool {
        self.nfs_border().is_some() && (self.is_past(node) || is_tripwire(node))
    }

    /// Fails with `ESTALE` for an inode outside the shares, and with `EROFS` for a change in a
    /// read-only one.
    pub(crate) async fn check_border(&self, border: &Border, used: Use) -> Result<(), Errno> {
        let node = match used {
            Use::Finishes => return Ok(()),
            Use::Examines(_, thread) if self.invalidator.recognise(thread) => return Ok(()),
            Use::Counts(node) if self.identity.is_root(node) => return Ok(()),
            Use::Reads(node) | Use::Changes(node) | Use::Examines(node, _) | Use::Counts(node) => {
                node
            }
        };

        // The kernel lacks the inode of a file handle that it looks up.
        let generation = if self.identity.is_root(node) {
            Some(0)
        } else {
            self.cache.generation(node.0)
        };
        let key = generation.map(|generation| (node.0, generation));
        let round = border.round();
        let known = key.and_then(|key| round.admitted.lock().get(&key).copied());
        let is_writable = match known {
            Some(is_writable) => is_writable,
            None => {
                let verdict = self.find_verdict(&round.shares, node).await;
                let is_writable = verdict.map_err(|error| errno(&error))?;
                let admitted = key.map(|key| (key, is_writable));
                round.admitted.lock().extend(admitted);
                is_writable
            }
        };

        if matches!(used, Use::Changes(_)) && !is_writable {
            return Err(Errno::EROFS);
        }
        Ok(())
    }

    /// Whether an inode may change. Fails with `Stale` if it lies in no share.
    async fn find_verdict(&self, shares: &[Share], node: INodeNo) -> Result<bool, FsError> {
        let directories = Vec::from_iter(shares.iter().map(|share| share.directory));
        match self.fs.enclosing(self.ino(node), &directories).await? {
            Some(found) if found.is_empty() => Err(FsError::Stale),
            Some(found) => {
                let mut writable = shares.iter().filter(|share| !share.is_read_only);
                Ok(writable.any(|share| found.contains(&share.directory)))
            }
            // A removed file has been in a share if the server has it open. Others may be private.
            None => {
                let open = self.handles.of(node.0);
                if open.is_empty() {
                    return Err(FsError::Stale);
                }
                let are_all_writable = shares.iter().all(|share| !share.is_read_only);
                Ok(are_all_writable || open.into_iter().any(handles::is_direct))
            }
        }
    }

    /// The bits of a mode that this mount does not show. An NFS server judges by the mode alone.
    pub(super) fn hidden_bits(&self, attributes: &Attributes) -> u16 {
        self.nfs_border().map_or(0, |_| attributes.withheld)
    }

    /// Completes a `chmod`. A client that changes one class sends the others back as it has seen
    /// them, which would lower the mask for all nodes.
    pub(super) fn keep_hidden_bits(&self, found: &Attributes, set: SetAttributes) -> SetAttributes {
        let Some(mut mode) = set.mode else { return set };
        let shown = found.mode & !u32::from(self.hidden_bits(found));
        for class in CLASSES {
            if mode & class == shown & class {
                mode |= found.mode & class;
            }
        }
        SetAttributes {
            mode: Some(mode),
            ..set
        }
    }

    /// Makes a file durable that an SMB server closes. Its client drops its own copy then.
    pub(super) async fn sync_for_smb(
        &self,
        node: INodeNo,
        handle: FileHandle,
    ) -> Result<(), FsError> {
        let is_smb = self.border.as_ref().is_some_and(|border| !border.is_nfs);
        if !is_smb || !handles::is_direct(handle) {
            return Ok(());
        }

        // Without the limit, no signal could end the server while its node is cut off.
        let syncing = async {
            tokio::select! {
                biased;
                synced = self.sync(self.ino(node), Some(handle), false) => synced,
                () = self.is_stuck() => Err(FsError::Refused),
            }
        };
        Box::pin(syncing).await
    }
}
