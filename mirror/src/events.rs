//! Reports of the mirror layer: events as they happen, and its state on request.

use crate::api::Version;
use cluster::{BlockNo, DiskId, Epoch, MirrorId};
use serde::{Deserialize, Serialize};

/// An event of the mirror layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum MirrorEvent {
    /// A copy of a block was damaged, has been rewritten from a good one, and is readable again.
    Repaired {
        /// The repaired block.
        block: BlockNo,
        /// The disk with the bad copy.
        disk: DiskId,
        /// A description of the damage.
        what: String,
    },
    /// A disk has accepted the repair of some blocks, and still cannot read them.
    Worn {
        /// The worn disk.
        disk: DiskId,
        /// The number of these blocks.
        blocks: u64,
    },
    /// Tags of a disk could not be read. Their blocks count as damaged, and are repaired from other
    /// copies.
    TagsLost {
        /// The disk with the unreadable tags.
        disk: DiskId,
        /// Number of affected blocks.
        blocks: u64,
        /// The text of the read error.
        why: String,
    },
    /// The disks have refused to overwrite or free blocks, because these do not belong to the
    /// writer.
    WrongPointer {
        /// The block at which the first wrong pointer points.
        block: BlockNo,
        /// The inode that has this pointer.
        owner: u64,
        /// Number of refused blocks.
        blocks: u64,
    },
    /// A disk has failed. It no longer serves requests.
    DiskFaulted {
        /// The failed disk.
        disk: DiskId,
        /// The error that faulted the disk.
        why: String,
    },
    /// A disk was rolled back to an older state. Its copies are being brought up to date.
    DiskBehind {
        /// The outdated disk.
        disk: DiskId,
        /// The last epoch in whose recovery it took part.
        epoch: Epoch,
    },
    /// The storage under a disk has run out of space, or has space again. Writes that need space
    /// wait.
    #[serde(rename = "disk_room")]
    DiskSpace {
        /// The affected disk.
        disk: DiskId,
        /// The error, if there is no space.
        lacks: Option<String>,
    },
    /// A disk has stopped responding, or responds again.
    DiskSilent {
        /// The affected disk.
        disk: DiskId,
        /// True if the disk has stopped responding, false if it responds again.
        silent: bool,
    },
    /// A copy is being brought up to date.
    ResyncStarted {
        /// The mirror that the copy belongs to.
        mirror: MirrorId,
        /// The disk that holds the copy.
        disk: DiskId,
        /// The last epoch in which it was in sync.
        since: Epoch,
    },
    /// Progress of a resync, every few seconds.
    ResyncProgress {
        /// The mirror that the copy belongs to.
        mirror: MirrorId,
        /// The disk that holds the copy.
        disk: DiskId,
        /// The progress so far.
        progress: ResyncProgress,
    },
    /// A copy is up to date.
    ResyncFinished {
        /// The mirror that the copy belongs to.
        mirror: MirrorId,
        /// The disk that holds the copy.
        disk: DiskId,
        /// Number of blocks that were copied.
        copied: u64,
    },
    /// A scrub of this node's disks has ended.
    ScrubFinished {
        /// Counts of the blocks that the scrub checked and repaired.
        report: ScrubReport,
    },
}

/// Results of a scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ScrubReport {
    /// Whether the scrub is still running.
    pub running: bool,
    /// Whether the scrub has reached its end.
    pub finished: bool,
    /// Whether the administrator has paused it.
    pub paused: bool,
    /// Whether the administrator has stopped it before its end.
    pub stopped: bool,
    /// Number of blocks scanned so far, on the copies on this node's disks. Free blocks count.
    pub looked: u64,
    /// Total number of blocks of these copies.
    pub blocks: u64,
    /// Number of allocated blocks among those scanned. Their copies here were read.
    pub checked: u64,
    /// Number of copies that were repaired.
    pub repaired: u64,
    /// Number of copies that could not be repaired, or not be verified.
    pub unrepaired: u64,
}

/// Says how far a resync has got with one copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ResyncProgress {
    /// Number of blocks that were compared, and copied if they differed. It goes back to 0 only if
    /// the copy may have missed writes, or if all its sources were away.
    pub scanned: u64,
    /// Total number of blocks in the copy.
    pub blocks: u64,
    /// Number of blocks that differ.
    pub found: u64,
    /// Number of these that were copied.
    pub copied: u64,
    /// Blocks copied per second in the last minute; 0 while the copy waits for its turn.
    pub rate: u64,
    /// A low and a high estimate of the seconds to the end; `None` if not yet known. For a copy
    /// that waits, they cover all copies of its disk.
    pub eta_s: Option<(u64, u64)>,
}

/// A copy on one of this node's disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CopyStatus {
    /// The mirror that the copy belongs to.
    pub mirror: MirrorId,
    /// `in-sync`, `stale` or `syncing`.
    pub state: &'static str,
    /// Progress of the resync, if the copy is being brought up to date.
    pub resync: Option<ResyncProgress>,
}

/// The errors of a disk since its daemon opened it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskErrors {
    /// Failed reads.
    pub read: u64,
    /// Failed writes and flushes. Lack of space does not count.
    pub write: u64,
    /// Damaged blocks for which the disk has received a good copy.
    pub damaged: u64,
}

/// One of this node's disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DiskStatus {
    /// The disk's id in the configuration.
    pub disk: DiskId,
    /// Whether it has failed.
    pub faulted: bool,
    /// Whether it has stopped responding, or must first respond for a while because it keeps
    /// dropping out.
    pub silent: bool,
    /// Whether it works without direct I/O.
    pub buffered: bool,
    /// The error, if writes wait for space.
    #[serde(rename = "no_room")]
    pub no_space: Option<String>,
    /// Its errors so far.
    pub errors: DiskErrors,
    /// Number of log blocks in use.
    pub log_used: u64,
    /// Size of its log in blocks.
    pub log_blocks: u64,
    /// Number of blocks whose contents are in the log but not home yet.
    pub not_home: u64,
    /// Number of writes that were skipped for no known reason. It is 0 unless there is a bug.
    pub conflicts: u64,
    /// Its running or last scrub.
    #[serde(skip)]
    pub scrub: crate::ScrubRecord,
    /// The copies that the disk holds.
    pub copies: Vec<CopyStatus>,
}

/// State of this node's part of the mirror layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MirrorStatus {
    /// This node's disks.
    pub disks: Vec<DiskStatus>,
    /// Number of groups that were submitted here and are not complete yet.
    pub groups_waiting: u64,
    /// The node's logical clock.
    pub clock: u64,
    /// Number of copies of blocks repaired on its disks since the start.
    pub repaired: u64,
    /// Number of blocks found damaged on all copies since the start.
    pub corrupt: u64,
    /// Number of blocks that this node tried to change through wrong pointers since the start.
    pub refused: u64,
    /// The running or last scrub.
    pub scrub: ScrubReport,
}

/// Formats a version for messages.
pub(crate) fn show(version: Version) -> String {
    format!(
        "{}.{}",
        version.epoch(),
        crate::server::disk_core::counter(version)
    )
}
