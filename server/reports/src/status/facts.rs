//! The live facts from which `status` judges, besides the configuration.
//!
//! A new fact gets a field in its topic's value and in [`Facts`], and a line in
//! [`Facts::add_node`]. The topic in `node` fills it in.

use super::{
    BlockedStatus, Build, ClockOffsets, DiskFacts, Hardware, MountInfo, PendingDrop, Problem,
    Resync, SpaceUse,
};
use crate::downtimes::Downtime;
use crate::healing::HealingFacts;
use crate::inventory::Inventory;
use crate::locks::DatabaseWait;
use crate::losses::Marks;
use crate::snapshots::RefusedSchedule;
use crate::transfer::RunStatus;
use cluster::config::{Level, LostBlocks};
use cluster::planner::Healing;
use cluster::{DiskId, Epoch, FsId, Layer, NodeId, VecMap};
use consensus::raft::Quorum;
use failure::{Cause, Failure};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Facts that only the node itself knows, with one value for each of its topics. The fields of all
/// values travel side by side, so no two may share a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// The facts about its program, its clock and its links.
    pub base: BaseFacts,
    /// The facts about its own health.
    pub health: HealthFacts,
    /// The facts about its mounts.
    pub mounts: MountFacts,
    /// The facts about schedules and replications.
    pub snapshots: SnapshotFacts,
    /// The facts about losses and repairs.
    pub damage: DamageFacts,
    /// The facts about the copies of the mirrors.
    pub redundancy: RedundancyFacts,
    /// The facts about its disks and its hardware.
    pub disks: DriveFacts,
}

/// A node's facts about its program, its clock and its links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseFacts {
    /// The feature level of its program.
    #[serde(default)]
    pub level: Level,
    /// Its version and its commit.
    #[serde(default)]
    pub build: Build,
    /// Its paths to the other nodes, and the digest of its configuration.
    #[serde(default)]
    pub findings: cluster::node::Findings,
    /// Its own clock, in seconds since 1970.
    #[serde(default)]
    pub clock_s: u64,
}

/// A node's facts about its own health.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthFacts {
    /// The locations on this node that are out of space, each with its error.
    #[serde(default)]
    #[serde(rename = "no_room")]
    pub no_space: Vec<(String, String)>,
    /// Why it cannot save its state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save_failure: Option<String>,
    /// The notes that its daemon raises about itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_notes: Vec<Problem>,
    /// Its records of the nodes that are down.
    #[serde(default)]
    pub downtimes: Vec<Downtime>,
    /// Its stalls, and its slow work.
    #[serde(default)]
    pub progress: Progress,
    /// How often a node (the first) had to wait until another one gave up a token that this node
    /// manages.
    #[serde(default)]
    pub waits: Vec<(u32, u32, u64)>,
}

/// A node's facts about its mounts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountFacts {
    /// The mounts that the node serves.
    #[serde(default)]
    #[serde(rename = "mounts")]
    pub served: Vec<MountInfo>,
    /// The problems of the mounts that it has failed to restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dead_mounts: Vec<Problem>,
    /// Its processes that have long waited for their turn at a database.
    #[serde(default)]
    pub database_waits: Vec<DatabaseWait>,
}

/// A node's facts about schedules and replications.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotFacts {
    /// The schedules that it cannot follow because of their directories.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused_schedules: Vec<RefusedSchedule>,
    /// The targets that have answered its daemon.
    #[serde(default)]
    pub contacts: Targets,
    /// The runs of replications that its daemon carries out now.
    #[serde(default)]
    pub runs: Vec<RunFacts>,
}

/// A node's facts about losses and repairs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamageFacts {
    /// The lost blocks that it has found, and that the cluster's list still lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unrecorded_blocks: Vec<cluster::config::LostRun>,
    /// The last error of each automatic repair that has failed repeatedly there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repair_errors: Vec<(FsId, String)>,
    /// Its marks of the losses of all nodes.
    #[serde(default)]
    pub loss_marks: Marks,
    /// The programs that its mounts refuse after a loss.
    #[serde(default)]
    #[serde(rename = "barred")]
    pub blocked: Vec<BlockedStatus>,
}

/// A node's facts about the copies of the mirrors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedundancyFacts {
    /// Copies on its disks that are being brought up to date.
    pub resync: Vec<Resync>,
    /// The copies that it wants to drop, if it is the leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_drops: Vec<PendingDrop>,
    /// Its counts of the absences, and its space for stand-ins.
    #[serde(default)]
    pub healing: HealingFacts,
}

/// A node's facts about its disks and its hardware.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveFacts {
    /// Its open disks, by id.
    #[serde(default)]
    pub disks: Vec<(u32, DiskFacts)>,
    /// Disks of its settings that cannot be used, with the reason.
    pub disk_errors: Vec<(String, String)>,
    /// The causes of those errors, by the name of the disk.
    #[serde(default)]
    pub disk_error_causes: BTreeMap<String, Cause>,
    /// Its disks that do not answer.
    #[serde(default)]
    pub silent: Vec<u32>,
    /// Its disks that have failed, whether or not the configuration has recorded that.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faulted: Vec<u32>,
    /// Its findings about its machine.
    #[serde(default)]
    pub hardware: Hardware,
    /// The drives of its disks, and of those that are out of reach.
    #[serde(default)]
    pub inventory: Inventory,
}

/// A node's report about the progress of its work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The stalls of the node, as problems for the status.
    pub stalls: Vec<Problem>,
    /// The length of its longest stall.
    pub stalled_s: u64,
    /// The age of its oldest long wait that advances.
    pub slow_for: Option<Duration>,
    /// The strides of each of its disks for each node, with those of its link to that node.
    #[serde(default)]
    pub strides: Vec<(DiskId, NodeId, u64)>,
    /// Grows while it clears vacated areas, or checks the copies that stay before others go.
    #[serde(default)]
    pub cleared: u64,
    /// During a recovery: its epoch, and the last layer that the node itself has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished: Option<(Epoch, Layer)>,
}

/// A run under way, as its daemon tells the other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunFacts {
    /// The file system that it copies.
    pub fs: FsId,
    /// The address of the copy.
    pub target: String,
    /// Its progress.
    pub status: RunStatus,
}

/// Replications, each by its file system and its target.
pub type Targets = BTreeSet<(FsId, String)>;

/// Facts that the daemon adds to the view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// The name in this node's identity. The configuration lacks it after a loss of the Raft state.
    pub name: Option<String>,
    /// Whether the node lease holds.
    pub lease_valid: bool,
    /// Whether the daemon has just started, and still waits for its first lease.
    pub is_starting: bool,
    /// The node that leads the configuration, if this node knows.
    pub leader: Option<NodeId>,
    /// The voter sets that currently need a majority. They lag the configuration slightly. Empty
    /// while they change.
    pub quorums: Vec<Quorum>,
    /// Copies being brought up to date.
    pub resync: Vec<Resync>,
    /// Used and free space, by name of the file system; only those whose space is known.
    pub space: BTreeMap<String, SpaceUse>,
    /// The bytes that a compaction could gather, by name of the file system; only where that pays.
    pub scattered: BTreeMap<String, u64>,
    /// Bytes that programs on this node have written and that are not yet on the disks.
    pub dirty_bytes: u64,
    /// Bytes in the block cache of this node.
    pub cached_bytes: u64,
    /// Bytes to which the cache of one file system may grow at present.
    pub cache_limit_bytes: u64,
    /// Bytes in the tag caches of this node's disks.
    pub cached_tag_bytes: u64,
    /// Mounts served by this daemon.
    pub mounts: Vec<MountInfo>,
    /// Disks named in a node's configuration file that cannot be used: node, disk, reason.
    pub disk_errors: Vec<(NodeId, String, Failure)>,
    /// The nodes' reports about their disks, by id.
    pub disks: BTreeMap<u32, DiskFacts>,
    /// Disks that do not answer.
    pub silent: BTreeSet<u32>,
    /// Disks that have failed, as their own nodes see it.
    pub faulted: BTreeSet<u32>,
    /// The lost blocks that the nodes have found, and that the cluster's list still lacks.
    pub unrecorded_blocks: LostBlocks,
    /// The last error of each automatic repair that has failed repeatedly.
    pub repair_errors: BTreeMap<FsId, String>,
    /// The schedules whose directories cannot have their due snapshot.
    pub refused_schedules: Vec<RefusedSchedule>,
    /// The copies that the leader wants to drop.
    pub pending_drops: Vec<PendingDrop>,
    /// The last loss of each node, unless it is acknowledged.
    pub losses: Vec<crate::losses::Loss>,
    /// The programs that the nodes' mounts refuse after a loss.
    pub blocked: Vec<BlockedStatus>,
    /// The processes that have long waited for their turn at a database.
    pub database_waits: Vec<DatabaseWait>,
    /// The locations that are out of space: node, location, error.
    pub no_space: Vec<(NodeId, String, String)>,
    /// The nodes that cannot save their state, each with the reason.
    pub save_failures: VecMap<NodeId, String>,
    /// The mounts of all nodes that are dead, and that the daemons have failed to restore.
    pub dead_mounts: Vec<Problem>,
    /// The notes that the daemons raise about themselves.
    pub own_notes: Vec<(NodeId, Problem)>,
    /// The stalls of all nodes.
    pub stalls: Vec<Problem>,
    /// The length of this node's longest stall.
    pub stalled_s: u64,
    /// Each node's findings about its paths and its configuration.
    pub findings: VecMap<NodeId, cluster::node::Findings>,
    /// Each node's findings about its machine.
    pub hardware: VecMap<NodeId, Hardware>,
    /// The drives of all disks.
    pub inventory: Inventory,
    /// What all nodes know of those that are down.
    pub downtimes: Vec<Downtime>,
    /// The program of each node that has answered.
    pub builds: VecMap<NodeId, Build>,
    /// The feature level that each of these programs knows.
    pub levels: VecMap<NodeId, Level>,
    /// What the cluster could not heal, if this node knows that.
    pub healing: Option<Healing>,
    /// Each node's counts of the absences, and its space for stand-ins.
    pub absences: Vec<HealingFacts>,
    /// Seconds since the daemon started.
    pub uptime_s: u64,
    /// The date of the cluster, with the ages of the dates that it has recorded.
    pub now: crate::rules::date::Now,
    /// The offsets of the nodes' clocks, if one of them has been too large for a while.
    pub clock_offsets: Option<ClockOffsets>,
}

impl DamageFacts {
    /// Adds the lost blocks that only this node knows.
    pub fn add_lost_blocks_to(&self, list: &mut LostBlocks) {
        for run in &self.unrecorded_blocks {
            list.add(*run);
        }
    }
}

impl Facts {
    /// Adds what one node has told.
    pub fn add_node(&mut self, node: NodeId, told: NodeFacts) {
        self.levels.insert(node, told.base.level);
        self.builds.insert(node, told.base.build);
        self.findings.insert(node, told.base.findings);

        self.add_health(node, told.health);
        self.dead_mounts.extend(told.mounts.dead_mounts);
        self.database_waits.extend(told.mounts.database_waits);
        self.refused_schedules
            .extend(told.snapshots.refused_schedules);

        told.damage.add_lost_blocks_to(&mut self.unrecorded_blocks);
        self.repair_errors.extend(told.damage.repair_errors);
        self.blocked.extend(told.damage.blocked);

        self.resync.extend(told.redundancy.resync);
        self.pending_drops.extend(told.redundancy.pending_drops);
        self.absences.push(told.redundancy.healing);
        self.add_drives(node, told.disks);
    }

    fn add_health(&mut self, node: NodeId, told: HealthFacts) {
        self.stalls.extend(told.progress.stalls);
        self.downtimes.extend(told.downtimes);
        if let Some(why) = told.save_failure {
            self.save_failures.insert(node, why);
        }
        for note in told.own_notes {
            self.own_notes.push((node, note));
        }
        for (what, why) in told.no_space {
            self.no_space.push((node, what, why));
        }
    }

    fn add_drives(&mut self, node: NodeId, told: DriveFacts) {
        self.disks.extend(told.disks);
        self.silent.extend(told.silent);
        self.faulted.extend(told.faulted);
        self.hardware.insert(node, told.hardware);

        for (name, why) in told.disk_errors {
            let cause = told.disk_error_causes.get(&name).copied();
            // Window rc.4: its nodes send the error without the cause.
            let lacks_label = why == mirror::OpenError::NotPulsar.to_string();
            let failure = Failure {
                cause: cause.or(lacks_label.then_some(Cause::NoLabel)),
                ..Failure::new(why)
            };
            self.disk_errors.push((node, name, failure));
        }
    }
}
