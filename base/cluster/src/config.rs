//! The cluster's configuration: a small deterministic state machine, replicated by Raft.
//!
//! Invariants:
//! - `epoch` grows by exactly one with every applied command that changes membership or an in-sync
//!   set. Only `NodeRejoin` skips epochs.
//! - A mirror always has at least one in-sync member. The last one is never dropped, even when its
//!   node is down.
//! - The members of a mirror are on different nodes. Only a member that is moving, or a
//!   stand-in, may share its node with another.
//! - On one disk, the areas of copies and the areas still to be cleared do not overlap, and lie
//!   within the data area.
//! - A copy is `Syncing` only while its node is up and its disk works. It is `Stale` only while one
//!   of these is not true, or while the cluster holds it (`rollbacks`).
//! - Identifiers are never reused.
//! - The effect of a command never changes, because a newer program replays the log of an older
//!   one. `legacy` has all that only the levels below [`Level::FLOOR`] need.
//!
//! An `InSync` copy on a node that is down blocks its mirror. Nothing may be acknowledged without
//! it, and it may have a write that a read elsewhere would miss. The mirror continues when the node
//! is back. It also continues when the node is declared down again: `NodesDown` drops the copies of
//! a node that is already down, if another in-sync copy is up. This happens when all nodes of a
//! mirror went down together and only some came back.
//!
//! Excludes: where copies go (`planner`), how nodes agree on commands, and that a node is down
//! (`consensus`).

use crate::ids::{DiskId, Epoch, FsId, Incarnation, MirrorId, NodeId};
use crate::{VecMap, VecSet};
use serde::{Deserialize, Serialize};

mod absentees;
mod admission;
mod areas;
mod background;
mod backing;
mod classes;
mod command;
mod config_space;
mod disks;
mod drain;
mod edits;
mod events;
mod exposed;
mod filesystems;
mod holes;
mod inode_numbers;
mod invariants;
mod kept_copies;
mod labels;
mod lapses;
mod legacy;
mod level;
mod limit_kinds;
mod lost_blocks;
mod mappings;
mod maps;
mod moves;
mod needs;
mod nodes;
mod older_copies;
mod outlived_disks;
mod pool;
mod regions;
mod rejoin;
mod release;
mod restores;
mod retention;
mod reverts;
mod revisions;
mod rollbacks;
mod safeguards;
mod scopes;
mod sites;
mod snapshots;
mod sole_copies;
mod stand_ins;
mod steps;
pub mod stored;
mod succession;
mod tenancies;
mod time_of_day;
mod timings;

pub use absentees::Absentees;
pub(crate) use areas::{AREA_REGIONS_MAX, free_space_on};
pub use background::{Background, Priority};
pub use classes::{Choice, Class, ClassCommand, Classes, DiskClass, Part, Purpose};
pub use command::{Applied, Command};
pub(crate) use config_space::MapSpace;
pub use drain::Drainee;
pub use edits::{ReplicaEdit, ReplicaSettings, ScheduleEdit, SchedulePeriods};
pub use events::EventPeriod;
pub use exposed::{DirectoryId, EXPOSED_MAX};
pub use inode_numbers::InodeNumbers;
pub use kept_copies::KeptCopies;
pub use labels::Placement;
pub use lapses::{Lapse, Lapses};
pub use level::Level;
pub use limit_kinds::LimitKind;
pub use lost_blocks::{BlockSpan, LostBlockChange, LostBlocks, LostRun};
use maps::StoredMember;
pub use maps::{CopyId, CopyMap, MapForm, MapRun, Piece, Runs, StoredMaps};
pub use needs::{Need, NeededCopy};
pub use older_copies::OlderCopies;
pub use pool::{Drains, Pool, PoolCommand};
pub(crate) use pool::{REGION, capacity};
pub use regions::{RegionSet, Regions};
pub(crate) use rejoin::EPOCH_MAX;
pub use rejoin::UsedNumbers;
pub use restores::{RestoreCommand, RestoreEnd, RestoreId, RestoreRecord};
pub use retention::{Expiry, Retention, RetentionCommand, Work};
pub use reverts::Revert;
pub use revisions::{Rank, Revisions};
pub use rollbacks::{
    Comparison, ForgottenTime, GAPS_MAX, Gap, HeldCopy, Position, Rollback, RollbackCommand,
    Rollbacks,
};
pub use safeguards::Safeguards;
pub use scopes::{
    InodePlace, ProjectSet, SCOPE_PATHS_MAX, ScopePart, ScopedSchedule, SnapshotScope,
    StoredScopes, is_within,
};
pub use sites::{
    Lacks, Promotion, ReplicaOptions, ReplicaRecord, Role, RoleChanges, SiteCommand, Sites,
    TargetPlace,
};
pub use snapshots::{
    Attempt, HAS_GAPS, Life, Origin, Replica, ReplicaFailure, Run, SLOTS, SNAPSHOTS_MAX, Schedule,
    Snapshot, SnapshotCommand, SnapshotPoint, Snapshots, Title,
};
pub use sole_copies::{BlankCopy, SoleCopyCommand};
pub use stand_ins::{HealingSwitch, StandInCommand, StandIns};
pub use steps::{CopyRole, Move, NewCopy, NewMirror, PlanStep, Sizing};
pub use succession::Succession;
pub use tenancies::{Access, Tenancies, Tenancy, TenancyCommand, TenancyStanding, Term};
pub use time_of_day::{TimeOfDay, Zone};
pub use timings::{Timeouts, TimingChange, TimingCommand};

/// Everything the members agree on. Its encoding is stored on disk, so changing a field needs a new
/// version in [`stored`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// Random identity of the cluster, generated by `pulsar init`.
    pub cluster: [u8; 16],
    /// The cluster's name.
    pub name: String,
    /// The current epoch.
    pub epoch: Epoch,
    /// All members, up or not.
    pub nodes: VecMap<NodeId, NodeInfo>,
    /// All disks.
    pub disks: VecMap<DiskId, DiskInfo>,
    /// All mirrors.
    pub mirrors: VecMap<MirrorId, MirrorInfo>,
    /// All file systems, by id.
    pub filesystems: VecMap<FsId, FsInfo>,
    /// Join tokens that may still be used, by blake3 of their secrets.
    pub tokens: VecMap<[u8; 32], JoinTokenInfo>,
    /// The counters from which the cluster allocates ids.
    pub next: NextIds,
    /// Identities of disks that have left the cluster. Their old contents must never be mistaken
    /// for those of a new disk.
    pub retired: VecSet<[u8; 16]>,
    /// The features that all nodes know. This field and those below are the *sections*. Their
    /// encoding follows the rest, so that older programs can read that.
    #[serde(skip)]
    pub level: Level,
    /// The shared space.
    #[serde(skip)]
    pub pool: Pool,
    /// See [`Config::up_since`].
    #[serde(skip)]
    pub returns: VecMap<NodeId, Epoch>,
    /// The nodes and disks that must hold no copies.
    #[serde(skip)]
    pub drains: Drains,
    /// The mirrors that an accepted loss has reverted.
    #[serde(skip)]
    pub safeguards: Safeguards,
    /// See [`Config::last_revert`].
    #[serde(skip)]
    pub reverts: VecMap<FsId, Revert>,
    /// The disks that were rolled back, and the copies that may be ahead of them.
    #[serde(skip)]
    pub rollbacks: Rollbacks,
    /// See [`Config::age_of_older_copy`].
    #[serde(skip)]
    pub older_copies: OlderCopies,
    /// The priority of background work, and the copies that it fills.
    #[serde(skip)]
    pub background: Background,
    /// See [`Config::timeouts`].
    #[serde(skip)]
    pub timing_change: Option<Box<TimingChange>>,
    /// The failure domains, and the moves in progress.
    #[serde(skip)]
    pub placement: Placement,
    /// The classes of the disks, and the choices of the file systems.
    #[serde(skip)]
    pub classes: Classes,
    /// The growths, trims and zeroings.
    #[serde(skip)]
    pub revisions: Revisions,
    /// The snapshots of the file systems that have ever had one.
    #[serde(skip)]
    pub snapshots: VecMap<FsId, Snapshots>,
    /// The holds of these snapshots, and their dates of expiry.
    #[serde(skip)]
    pub retention: VecMap<FsId, Retention>,
    /// See [`Config::event_period`].
    #[serde(skip)]
    pub events: VecMap<FsId, EventPeriod>,
    /// The file systems with the setting `mappings=shared`.
    #[serde(skip)]
    pub shared_mappings: VecSet<FsId>,
    /// The file systems with the setting `cache=always`.
    #[serde(skip)]
    pub always_cached: VecSet<FsId>,
    /// See [`Config::may_have_holes`].
    #[serde(skip)]
    pub unchecked_mirrors: VecSet<MirrorId>,
    /// The blocks that no current copy has intact.
    #[serde(skip)]
    pub lost_blocks: LostBlocks,
    /// The settings of the healing, and the copies that it has made.
    #[serde(skip)]
    pub stand_ins: StandIns,
    /// The absent copies of released mirrors, which a revert may want back.
    #[serde(skip)]
    pub kept_copies: KeptCopies,
    /// See [`Config::excusable_for_collector`].
    #[serde(skip)]
    pub outlived_disks: VecSet<DiskId>,
    /// The bytes that the disks have for their copies of the configuration, as far as reported.
    #[serde(skip)]
    pub config_space: VecMap<DiskId, u64>,
    /// See [`Config::was_trimmed_after`].
    #[serde(skip)]
    pub unpromised_trims: VecMap<MirrorId, Epoch>,
}

/// The limits on the use of a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenInfo {
    /// When it expires, in seconds since 1970.
    pub expires_unix: u64,
    /// How many more machines can join with it; `None` for any number.
    pub uses: Option<u32>,
}

/// The next identifiers to allocate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextIds {
    /// The id of the next node that joins.
    pub node: u32,
    /// The id of the next disk that is added.
    pub disk: u32,
    /// The id of the next mirror that is created.
    pub mirror: u32,
    /// The id of the next file system that is created.
    pub fs: u32,
}

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node's name, unique in the cluster.
    pub name: String,
    /// `host:port` where its daemon listens.
    pub addr: String,
    /// Whether the node counts as alive in this epoch.
    pub up: bool,
    /// The incarnation of the node's daemon, as of this epoch.
    pub incarnation: Incarnation,
    /// Whether the node votes on the configuration.
    pub voter: bool,
    /// The epoch that began when the node last came up or went down, or when one of its disks was
    /// found or was rolled back. 0 if it was never up.
    pub changed: Epoch,
    /// The last epoch in which this node was up and the mirrors of all nodes recovered (see
    /// [`Command::Recovered`]). Its in-sync copies agree with the others on everything written in
    /// earlier epochs. 0 if there was none.
    pub recovered: Epoch,
    /// Whether the node is leaving: its copies move to other nodes, and then it stops being a
    /// member.
    pub leaving: bool,
    /// The id of its Raft state. A node that lost the old state comes back as a new voter (see
    /// `consensus::raft`).
    pub memory: u32,
    /// blake3 of its public key, once it is known. Messages in this node's name need this key.
    pub key: Option<[u8; 32]>,
}

/// A disk of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskInfo {
    /// The node that the disk is attached to.
    pub node: NodeId,
    /// Random identity, which is also in the disk's superblock.
    pub uuid: [u8; 16],
    /// The size of its data area in blocks, as recorded in its label. Mirrors use this space.
    pub blocks: u64,
    /// Whether the disk is good, failed or missing.
    pub health: DiskHealth,
    /// Whether the disk is leaving: its copies move to other disks, and then the cluster removes
    /// it.
    pub leaving: bool,
    /// Areas of former copies that are not cleared yet.
    pub waste: Vec<Waste>,
}

/// An area of a disk that still holds the contents of a former copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waste {
    /// The mirror whose copy was there; 0 if that is unknown.
    pub mirror: MirrorId,
    /// First block within the disk's data area.
    pub base: u64,
    /// The size of the area in blocks.
    pub blocks: u32,
}

impl DiskInfo {
    /// Whether the disk is out of service, even if its node is up.
    #[must_use]
    pub fn is_out(&self) -> bool {
        self.health != DiskHealth::Good
    }
}

/// Whether a disk is in service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskHealth {
    /// The disk is in service while its node is up.
    #[default]
    Good,
    /// The disk failed, so its reports of completed writes cannot be trusted. It is out of service
    /// until it is replaced or restored.
    Failed,
    /// The node's daemon runs without the disk. The contents are still valid, and the disk may come
    /// back.
    Missing,
}

/// A mirror: equal areas on disks of different nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorInfo {
    /// The file system that owns the mirror.
    pub fs: FsId,
    /// The number of its indexes. See [`MirrorInfo::backed_blocks`] for the space that it takes.
    pub blocks: u32,
    /// The mirror's copies, each on a different disk.
    pub members: Vec<Member>,
}

/// One copy of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredMember", into = "StoredMember")]
pub struct Member {
    /// The disk that holds the copy.
    pub disk: DiskId,
    /// Where its blocks lie on that disk.
    pub map: CopyMap,
    /// Whether the copy is in sync, stale or syncing.
    pub state: MemberState,
}

/// How current a copy is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// The copy holds every acknowledged write. A write is acknowledged only when this copy has it.
    InSync,
    /// The copy may have missed writes of epochs after `since`, and may hold unacknowledged writes
    /// of `since`. New writes skip it.
    Stale {
        /// The last epoch in which the copy was in sync and agreed with the others on the
        /// unfinished writes of earlier epochs (see [`NodeInfo::recovered`]). `Epoch(0)` if there
        /// was none.
        since: Epoch,
    },
    /// Like `Stale`, but its disk is back in service. It gets every new write, and resync copies
    /// the writes that it missed.
    Syncing {
        /// See `Stale`.
        since: Epoch,
    },
}

/// A file system and the mirrors that store it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FsInfo {
    /// Its name, as in `mount -t pulsarfs NAME DIR`.
    pub name: String,
    /// Random identity, shown as the file system id.
    pub uuid: [u8; 16],
    /// The number of copies of each block.
    pub copies: u8,
    /// Its mirrors; block 0 of the first one is its superblock.
    pub mirrors: Vec<MirrorId>,
    /// True once its first blocks have been written.
    pub formatted: bool,
}

/// The maximum number of join tokens kept. Beyond that, the one that expires first is dropped.
pub const TOKENS_MAX: usize = 64;
/// The maximum length of any name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// Ends an `apply` early.
fn refuse(why: impl Into<String>) -> Applied {
    Applied::Refused(why.into())
}

/// Checks that a name is usable in a command line, a path and a certificate.
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), Applied> {
    let fits = !name.is_empty() && name.len() <= NAME_BYTES_MAX;
    let chars = name
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
    if fits && chars && !name.starts_with(['-', '.']) {
        return Ok(());
    }
    Err(refuse(format!(
        "{name:?} cannot be the name of a {what}: use 1 to {NAME_BYTES_MAX} of a-z A-Z 0-9 . _ -"
    )))
}

impl Config {
    /// The nodes that count as alive in this epoch.
    #[must_use]
    pub fn up(&self) -> VecSet<NodeId> {
        self.nodes
            .iter()
            .filter(|(_, n)| n.up)
            .map(|(id, _)| *id)
            .collect()
    }

    /// An epoch since which a node that is up has never been down, although its daemon may have
    /// restarted.
    #[must_use]
    pub fn up_since(&self, node: NodeId) -> Epoch {
        self.returns
            .get(&node)
            .copied()
            .or_else(|| self.nodes.get(&node).map(|info| info.changed))
            .unwrap_or(self.epoch)
    }

    /// Whether a disk can be read and written: it is not out of service, and its node is up.
    #[must_use]
    pub fn serves(&self, disk: DiskId) -> bool {
        self.disks
            .get(&disk)
            .is_some_and(|d| !d.is_out() && self.nodes.get(&d.node).is_some_and(|n| n.up))
    }

    /// The node that a disk is attached to.
    #[must_use]
    pub fn node_of(&self, disk: DiskId) -> Option<NodeId> {
        self.disks.get(&disk).map(|d| d.node)
    }

    /// Looks up a file system by name.
    #[must_use]
    pub fn fs_named(&self, name: &str) -> Option<(FsId, &FsInfo)> {
        self.filesystems
            .iter()
            .find(|(_, f)| f.name == name)
            .map(|(id, f)| (*id, f))
    }
}

#[cfg(test)]
mod tests;
