//! The report of `pulsar status`. It is a pure function of the view and of a few live facts, so
//! every state of the cluster can be tested. The command renders it.
//!
//! The report first answers what matters: is the data safe, can a node be lost now, are writes
//! accepted. Then come the problems, each with what to do. If the node is not in the majority, the
//! report says so, and that the rest is the node's last known state.

mod agreement;
mod answers;
mod blocked;
pub mod classes;
mod clocks;
pub mod drives;
pub mod drops;
pub mod facts;
pub mod fullness;
mod hardware;
mod healing;
mod lists;
mod lost;
mod lost_blocks;
mod outside;
mod own_notes;
mod problems;
mod restores;
pub mod reverted;
pub mod saves;
mod scrubs;
mod services;
mod snapshots;
mod split;
pub mod stalls;
mod versions;

pub use super::problem::{Problem, ProblemCode, Severity};
pub use super::states::{CopyState, DiskState, MemberStanding, ServiceState};
pub use blocked::BlockedStatus;
pub use classes::ClassStatus;
pub use clocks::ClockOffsets;
pub use drops::PendingDrop;
pub use facts::Facts;
pub use hardware::{Hardware, SystemDisk};
pub use services::{MemberStatus, PartitionStatus, ServiceKind, ServiceStatus, ShareStatus};
pub use snapshots::{ReplicaLag, ScopeSummary, SnapshotSummary};

use crate::drives::{Drive, SsdStatus};
use crate::healing::HealingStatus;
use crate::json;
use answers::{can_heal_node, can_lose_domain, can_lose_node, data_safe, writes_accepted};
use cluster::config::{Class, Config, MemberState, MirrorInfo};
use cluster::{Layer, MirrorId, NodeId, VecMap, VecSet, View};
use lists::{disks, filesystems, mirrors, nodes};
use mirror::DiskErrors;
use problems::problems;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The version of everything that is printed as JSON. It grows when a field changes its meaning or
/// is removed.
pub const SCHEMA_VERSION: u32 = 1;

/// The program that a node runs. The fields are `None` if the node does not answer, or is older
/// than version 1.0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    /// The version of Pulsar.
    pub version: Option<String>,
    /// The commit from which it was built, or `unknown`.
    pub commit: Option<String>,
}

/// A node's report about one of its disks. The fields are `None` if the node does not answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskFacts {
    /// The device or file on its node.
    pub path: Option<String>,
    /// The SSD that has its log and tags.
    #[serde(default)]
    pub front: Option<String>,
    /// The time since its last finished scrub began.
    #[serde(default)]
    pub scrub_age_s: Option<u64>,
    /// Whether a scrub should have finished long ago.
    #[serde(default)]
    pub scrub_overdue: bool,
    /// Whether the administrator has paused its scrubs.
    #[serde(default)]
    pub scrub_paused: bool,
    /// The number of blocks that it cannot read even after their repair.
    #[serde(default)]
    pub worn_blocks: u64,
    /// The errors since its daemon started.
    pub errors: Option<DiskErrors>,
    /// Whether it uses the page cache, because its storage refuses direct I/O.
    #[serde(default)]
    pub buffered: bool,
    /// The time since its own device has last answered a call.
    #[serde(default)]
    pub idle_s: Option<u64>,
}

/// Space of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceUse {
    /// Total usable bytes (each counted once, whatever the number of copies).
    pub size_bytes: u64,
    /// The part of `size_bytes` that is not free.
    pub used_bytes: u64,
    /// The free bytes that the pool can give only when all nodes are up.
    #[serde(default)]
    pub away_bytes: u64,
}

impl SpaceUse {
    /// Converts the blocks that the shared disk has counted.
    pub fn of(usage: sld::Usage) -> SpaceUse {
        // A mirror that is merely late must not make the file system look full.
        let away = if usage.is_partial { 0 } else { usage.free_away };
        SpaceUse {
            size_bytes: usage.blocks * BLOCK,
            used_bytes: usage.blocks.saturating_sub(usage.free + usage.free_away) * BLOCK,
            away_bytes: away * BLOCK,
        }
    }

    /// Whether a schedule of snapshots pauses.
    pub fn is_short(&self) -> bool {
        self.lack() > 0
    }

    /// The bytes that must become free before a schedule continues.
    pub fn lack(&self) -> u64 {
        (self.size_bytes / 20).saturating_sub(self.size_bytes.saturating_sub(self.used_bytes))
    }

    fn is_full(&self, has_snapshots: bool) -> bool {
        let for_removals = if has_snapshots {
            sld::blocks::allocator::Floor::High.of(self.size_bytes)
        } else {
            0
        };
        self.size_bytes
            .saturating_sub(self.used_bytes + self.away_bytes + for_removals)
            < self.size_bytes / 100
    }
}

/// A mount served by this daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountInfo {
    /// Name of the file system.
    pub fs: String,
    /// The mount point.
    pub dir: String,
    /// A version before 1.0 has made the mount. This program serves no such mount.
    // Window rc.4: it does, and `pulsar restart` must find them before it replaces that daemon.
    #[serde(default)]
    pub is_outdated: bool,
    /// Whether it has the mount option `dirsync`, which the kernel's table of mounts does not show.
    #[serde(default)]
    pub is_dirsync: bool,
    /// The first mount points, its own and those of its binds, whose directories below have files.
    /// Only the status of its own node has them.
    #[serde(default)]
    pub hides_files_in: Vec<String>,
    /// The bind mounts of an earlier mount in this place that still return errors, each with its
    /// unit or container.
    #[serde(default)]
    pub dead_binds: Vec<String>,
    /// The volumes that somebody has mounted by their paths, each with a mount point. Only the
    /// nodes tell each other these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes_by_path: Vec<(String, String)>,
    /// The mount points of its single directories, `FS:/PATH`. Only the nodes tell each other
    /// these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directory_mounts: Vec<String>,
    /// Its events for the changes of other nodes, while the setting is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub events: Option<MountEvents>,
}

/// The troubles of a mount's events since its daemon has started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountEvents {
    /// How often the mount has missed changes.
    pub gaps: u64,
    /// The time of the last gap, in seconds since 1970.
    pub last_gap_at: Option<u64>,
    /// When an event last came over ten seconds late, in seconds since 1970.
    pub last_late_at: Option<u64>,
    /// Why the mount raises no events.
    pub obstacle: Option<String>,
}

/// Progress of bringing one copy up to date.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resync {
    /// Id of the mirror that the copy belongs to.
    pub mirror: u32,
    /// The disk that is brought up to date.
    pub disk: u32,
    /// Bytes that may still have to be copied: the part of the copy that is not yet compared.
    pub left_bytes: u64,
    /// Bytes copied so far.
    pub done_bytes: u64,
    /// Bytes of the copy that have been compared; those that differed are copied.
    #[serde(default)]
    pub scanned_bytes: u64,
    /// The recent rate in bytes per second; 0 if not yet known.
    pub rate_bytes_s: u64,
    /// A low and a high estimate of the remaining seconds; `None` if not yet known.
    pub eta_s: Option<(u64, u64)>,
}

/// An answer to one of the three questions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "json::Answer", into = "json::Answer")]
pub struct Answer {
    /// The severity of the answer.
    pub level: Severity,
    /// The answer in words.
    pub text: String,
}

impl Answer {
    /// An answer with this severity.
    pub fn new(level: Severity, text: impl Into<String>) -> Answer {
        let text = text.into();
        Answer { level, text }
    }
}

/// The state of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's id in the configuration.
    pub id: u32,
    /// The node's name, unique in the cluster.
    pub name: String,
    /// `address:port`.
    pub addr: String,
    /// Whether it counts as alive in this epoch.
    pub up: bool,
    /// Since when it is down, in seconds since 1970. Only a node of the majority reports that.
    #[serde(default)]
    pub down_since_s: Option<u64>,
    /// Whether it may be down for longer, because no running daemon has seen it go.
    #[serde(default)]
    pub down_earlier: bool,
    /// Whether it votes on the configuration.
    pub voter: bool,
    /// Whether it is the Raft leader.
    pub leader: bool,
    /// The number of its current incarnation.
    pub incarnation: u64,
    /// Whether it is leaving the cluster. Its copies move to other nodes first.
    #[serde(default)]
    pub leaving: bool,
    /// During a drain: `draining` while it has copies, and then `drained`.
    #[serde(default)]
    pub drain: Option<String>,
    /// Its labels, by their keys.
    #[serde(default)]
    pub labels: VecMap<String, String>,
    /// Whether `pulsar node standby` keeps the services off it.
    #[serde(default)]
    pub standby: bool,
    /// The percentage of the reporting node's packets that it misses. `None` for the reporting node
    /// itself.
    #[serde(default)]
    pub loss_percent: Option<u8>,
    /// Its version and its commit.
    #[serde(flatten)]
    pub build: Build,
}

/// The state of one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStatus {
    /// The disk's id: 2 for `d2`.
    pub id: u32,
    /// Name of the node that holds the disk.
    pub node: String,
    /// Identity in its label.
    pub uuid: String,
    /// Size of its data area.
    pub size_bytes: u64,
    /// Bytes allocated to mirrors.
    pub used_bytes: u64,
    /// Whether the cluster can use it.
    pub state: DiskState,
    /// Whether it is leaving the cluster. Its copies move to other disks first.
    #[serde(default)]
    pub leaving: bool,
    /// During a drain of the disk or its node: `draining` while it has copies, and then `drained`.
    #[serde(default)]
    pub drain: Option<String>,
    /// Its class; `None` until all nodes know classes, and its node has reported one.
    #[serde(default)]
    pub class: Option<Class>,
    /// The drive below it, as its node has last seen it.
    #[serde(default)]
    pub drive: Drive,
    /// The SSD with its front, likewise.
    #[serde(default)]
    pub ssd: Option<SsdStatus>,
    /// Its path and its errors.
    #[serde(flatten)]
    pub facts: DiskFacts,
}

/// A copy of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    /// Id of the disk that holds the copy.
    pub disk: u32,
    /// Name of its node.
    pub node: String,
    /// Its state, even if it is not `reachable`.
    pub state: CopyState,
    /// Whether its node is up and its disk not faulted.
    pub reachable: bool,
    /// Whether it only stands in for an absent copy.
    #[serde(default)]
    pub stand_in: bool,
}

/// The state of one mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorStatus {
    /// The mirror's id: 2 for `m2`.
    pub id: u32,
    /// Name of its file system.
    pub fs: String,
    /// Size of each copy.
    pub size_bytes: u64,
    /// Whether it is meant for the structures of its file system.
    #[serde(default)]
    pub for_structures: bool,
    /// The state of each copy.
    pub copies: Vec<CopyStatus>,
}

/// The state of one file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FsStatus {
    /// The name given to mkfs.
    pub name: String,
    /// Copies of every block.
    pub copies: u8,
    /// Whether mkfs has been completed.
    pub formatted: bool,
    /// Usable size.
    pub size_bytes: u64,
    /// Bytes in use, if this node knows.
    pub used_bytes: Option<u64>,
    /// The space that it has taken from the pool, used or not. Like the others, it counts one copy.
    #[serde(default)]
    pub taken_bytes: Option<u64>,
    /// Whether it has taken its space at once. Otherwise it takes space from the pool as it fills.
    #[serde(default)]
    pub reserved: bool,
    /// The limit of a pooled file system.
    #[serde(default)]
    pub limit_bytes: Option<u64>,
    /// The space that it keeps, even if that is empty.
    #[serde(default)]
    pub reserve_bytes: u64,
    /// The key of the labels that must differ between its copies.
    #[serde(default)]
    pub spread: Option<String>,
    /// The class of its disks; `None` for all disks.
    #[serde(default)]
    pub class: Option<Class>,
    /// The class of the mirrors for its structures; `None` if they lie among the data.
    #[serde(default)]
    pub structures: Option<Class>,
    /// Whether `inotify` reports the changes of other nodes.
    #[serde(default)]
    pub events: bool,
    /// Whether several nodes may store into the mappings of one file at the same time.
    #[serde(default)]
    pub shared_mappings: bool,
    /// Whether all descriptors that read and write use the page cache.
    #[serde(default)]
    pub always_cached: bool,
    /// Whether all its inode numbers suit programs that keep only 32 bits or a double.
    #[serde(default)]
    pub portable_inodes: bool,
    /// Its snapshots, and its copies at other sites.
    #[serde(default)]
    pub snapshots: SnapshotSummary,
}

/// The full report of `pulsar status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// See [`SCHEMA_VERSION`].
    pub schema_version: u32,
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the node that made this report.
    pub node: String,
    /// Whether the node is in the majority. If not, everything below is its last known state.
    pub current: bool,
    /// Answers whether the data is safe.
    pub data_safe: Answer,
    /// Answers whether the cluster survives the loss of another node now.
    pub can_lose_node: Answer,
    /// Answers whether the cluster accepts writes.
    pub writes_accepted: Answer,
    /// Could the cluster make all copies again after the loss of any node? This is advice, and
    /// never makes the report worse.
    #[serde(default)]
    pub can_heal_node: Option<Answer>,
    /// Can a rack be lost now? There is one answer for each key by which a file system spreads its
    /// copies.
    #[serde(default)]
    pub can_lose_domain: BTreeMap<String, Answer>,
    /// The problems, worst first.
    pub problems: Vec<Problem>,
    /// Risks that may be deliberate. Their level is `ok`, and they never make the report worse.
    #[serde(default)]
    pub notes: Vec<Problem>,
    /// The newest epoch that this node knows.
    pub epoch: u64,
    /// The epoch's last recovered layer: `none`, `cluster`, `mirror`, `sld`, `fs` (all done).
    #[serde(with = "LayerWord")]
    pub recovered: Layer,
    /// Name of the node that leads the configuration, if known.
    pub leader: Option<String>,
    /// The state of each node.
    pub nodes: Vec<NodeStatus>,
    /// The state of each disk.
    pub disks: Vec<DiskStatus>,
    /// The state of each mirror.
    pub mirrors: Vec<MirrorStatus>,
    /// The state of each file system.
    pub filesystems: Vec<FsStatus>,
    /// The state of each service. The layer above the node fills this in.
    #[serde(default)]
    pub services: Vec<ServiceStatus>,
    /// The volumes for containers. The daemon fills this in.
    #[serde(default)]
    pub volumes: Vec<super::volumes::VolumeStatus>,
    /// The driver of each node, if the cluster has enabled one.
    #[serde(default)]
    pub drivers: Vec<super::volumes::DriverStatus>,
    /// The programs that the nodes' mounts refuse after a loss.
    #[serde(default)]
    #[serde(rename = "barred")]
    pub blocked: Vec<BlockedStatus>,
    /// Copies being brought up to date.
    pub resync: Vec<Resync>,
    /// The absent copies and their stand-ins. `None` outside the majority, and until all nodes can
    /// heal.
    #[serde(default)]
    pub healing: Option<HealingStatus>,
    /// Bytes of all disks together.
    pub raw_bytes: u64,
    /// Bytes of the disks not allocated to any file system.
    pub raw_free_bytes: u64,
    /// The space of each class that has disks, or that copies wait for.
    #[serde(default)]
    pub classes: Vec<ClassStatus>,
    /// Bytes that programs on this node have written and that are not yet on the disks.
    pub dirty_bytes: u64,
    /// Bytes in the block cache of this node.
    pub cached_bytes: u64,
    /// Bytes to which the cache of one file system may grow at present.
    #[serde(default)]
    pub cache_limit_bytes: u64,
    /// Bytes in the tag caches of this node's disks.
    #[serde(default)]
    pub cached_tag_bytes: u64,
    /// Bytes that this daemon has allocated and not freed, with its caches.
    #[serde(default)]
    pub heap_bytes: u64,
    /// Mounts served by this daemon.
    pub mounts: Vec<MountInfo>,
    /// Seconds since the daemon started.
    pub uptime_s: u64,
    /// For how many seconds some work of this node has made no progress; 0 without a stall.
    #[serde(default)]
    pub stalled_s: u64,
    /// The address of this node's status page, if it serves one.
    pub page: Option<String>,
    /// The file systems whose quotas and volumes the daemon could not read for this report.
    #[serde(skip)]
    pub unread_quotas: Vec<String>,
}

impl Status {
    /// Adds a problem or a note to its list.
    pub fn raise(&mut self, problem: Problem) {
        if problem.is_note() {
            self.notes.push(problem);
        } else {
            self.problems.push(problem);
        }
    }

    /// The worst of the answers and the problems.
    pub fn worst(&self) -> Severity {
        let answers = [&self.data_safe, &self.can_lose_node, &self.writes_accepted]
            .into_iter()
            .chain(self.can_lose_domain.values());
        answers
            .map(|answer| answer.level)
            .chain(self.problems.iter().map(|problem| problem.level))
            .fold(Severity::Ok, Severity::max)
    }
}

/// The bytes of a block.
pub const BLOCK: u64 = cluster::BLOCK_SIZE as u64;

/// A layer in JSON.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Layer", rename_all = "snake_case")]
enum LayerWord {
    None,
    Cluster,
    Mirror,
    Sld,
    Fs,
}

/// The name of a layer, as it is printed.
pub fn layer_name(layer: Layer) -> &'static str {
    match layer {
        Layer::None => "none",
        Layer::Cluster => "cluster",
        Layer::Mirror => "mirror",
        Layer::Sld => "sld",
        Layer::Fs => "fs",
    }
}

/// The name of a node, or its id if the configuration does not have it.
pub fn node_name(config: &Config, node: NodeId) -> String {
    config.node_name(node)
}

/// Nodes with a reachable in-sync copy of a mirror.
fn good_nodes(config: &Config, mirror: &MirrorInfo) -> VecSet<NodeId> {
    let good = mirror
        .members
        .iter()
        .filter(|copy| copy.state == MemberState::InSync && config.serves(copy.disk));
    good.filter_map(|copy| config.node_of(copy.disk)).collect()
}

fn answer(level: Severity, text: impl Into<String>) -> Answer {
    Answer::new(level, text)
}

fn list<T: std::fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    items
        .into_iter()
        .map(|i| i.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

fn voters(config: &Config) -> VecSet<NodeId> {
    let voting = config.nodes.iter().filter(|(_, node)| node.voter);
    voting.map(|(id, _)| *id).collect()
}

fn mirrors_that(config: &Config, is_meant: impl Fn(&MirrorInfo) -> bool) -> Vec<MirrorId> {
    let meant = config.mirrors.iter().filter(|(_, mirror)| is_meant(mirror));
    meant.map(|(id, _)| *id).collect()
}

/// Builds the report from the view and the daemon's facts.
pub fn assess(view: &View, facts: &Facts) -> Status {
    let config = &*view.config;
    let current = view.member && facts.lease_valid;
    let able = saves::able_nodes(config, facts);
    let lost = mirrors_that(config, |mirror| good_nodes(config, mirror).is_empty());
    let thin = mirrors_that(config, |mirror| {
        (1..wanted_copies(config, mirror)).contains(&good_nodes(config, mirror).len())
    });
    let healing = facts
        .healing
        .as_ref()
        .filter(|_| current && !config.mirrors.is_empty());
    let keys = config.placement.spreads.values().filter(|_| current);

    let mut status = Status {
        schema_version: SCHEMA_VERSION,
        cluster: config.name.clone(),
        node: facts
            .name
            .clone()
            .unwrap_or_else(|| node_name(config, view.me)),
        current,
        data_safe: data_safe(config, &lost, &thin),
        can_lose_node: can_lose_node(config, &able, &facts.quorums, &lost),
        writes_accepted: writes_accepted(view, &lost, facts),
        can_heal_node: healing.map(|healing| can_heal_node(config, &healing.unhealable)),
        can_lose_domain: keys
            .map(|key| {
                (
                    key.clone(),
                    can_lose_domain(config, key, &able, &facts.quorums),
                )
            })
            .collect(),
        problems: Vec::new(),
        notes: Vec::new(),
        epoch: config.epoch.0,
        recovered: view.recovered,
        leader: facts.leader.map(|l| node_name(config, l)),
        nodes: nodes(config, facts),
        disks: disks(config, facts),
        mirrors: mirrors(config),
        filesystems: filesystems(config, facts),
        services: Vec::new(),
        volumes: Vec::new(),
        drivers: Vec::new(),
        blocked: Vec::new(),
        resync: facts.resync.clone(),
        healing: None,
        raw_bytes: 0,
        raw_free_bytes: 0,
        classes: Vec::new(),
        dirty_bytes: facts.dirty_bytes,
        cached_bytes: facts.cached_bytes,
        cache_limit_bytes: facts.cache_limit_bytes,
        cached_tag_bytes: facts.cached_tag_bytes,
        heap_bytes: 0,
        mounts: facts.mounts.clone(),
        uptime_s: facts.uptime_s,
        stalled_s: facts.stalled_s,
        page: None,
        unread_quotas: Vec::new(),
    };

    for disk in &status.disks {
        status.raw_bytes += disk.size_bytes;
        status.raw_free_bytes += disk.size_bytes.saturating_sub(disk.used_bytes);
    }
    add_problems(&mut status, view, facts, &lost);
    status
}

/// Adds all problems, the worst first. The order of the steps matters, because some of them
/// explain or remove the problems of earlier ones.
fn add_problems(status: &mut Status, view: &View, facts: &Facts, lost: &[MirrorId]) {
    let config = &*view.config;
    for problem in lost_blocks::problems(config, facts) {
        if lost.is_empty() {
            status.data_safe = answer(Severity::Bad, format!("not all of it: {}", problem.what));
        }
        status.problems.push(problem);
    }

    if !status.current {
        let findings = facts.findings.get(&view.me);
        outside::describe(status, config, facts.is_starting, findings);
        if facts.save_failures.contains_key(&view.me) {
            outside::blame_system_disk(status);
        }
    }

    problems(view, facts, lost, &mut status.problems);
    fullness::describe(status, config, facts);
    status.problems.extend(saves::problems(config, facts));
    status.problems.extend_from_slice(&facts.dead_mounts);
    agreement::describe(status, view, facts);
    scrubs::describe(status);
    let waiting_drops = drops::waiting(config, &facts.pending_drops);
    status.problems.extend(waiting_drops);
    status.notes.extend(drops::checking(&facts.pending_drops));
    healing::describe(status, config, facts);
    classes::describe(status, config, facts);
    hardware::describe(status, config, facts);
    for wait in &facts.database_waits {
        status.notes.push(wait.note());
    }
    status
        .problems
        .extend(facts.losses.iter().map(lost::problem));
    blocked::report(status, &facts.blocked);
    stalls::report(status, &facts.stalls);
    saves::describe_standstill(status, config, facts);
    snapshots::add_problems(config, facts, &mut status.problems);
    restores::add_problems(config, &mut status.problems);
    snapshots::add_notes(config, &mut status.notes);
    lost_blocks::add_notes(config, &mut status.notes);
    clocks::add_notes(config, facts, &mut status.notes);
    own_notes::add_notes(config, facts, &mut status.notes);
    versions::add_notes(config, facts, &mut status.notes);
    reverted::add_problems(config, facts, &mut status.problems);

    outside::drop_doubtful(status);
    drives::describe(status, config, &facts.inventory);
    status
        .problems
        .sort_by_key(|problem| std::cmp::Reverse(problem.level));
}

fn wanted_copies(config: &Config, mirror: &MirrorInfo) -> usize {
    config
        .filesystems
        .get(&mirror.fs)
        .map_or(mirror.members.len(), |f| usize::from(f.copies))
        .max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{facts, three, view};
    use cluster::config::DiskHealth;
    use cluster::planner::Healing;
    use consensus::raft::Quorum;

    use cluster::{DiskId, Epoch};

    fn node_down(config: &mut Config, node: u32) {
        config.nodes.get_mut(&NodeId(node)).unwrap().up = false;
        config.epoch = config.epoch.next();
        let copy = config.clone();
        for mirror in config.mirrors.values_mut() {
            let good = good_nodes(&copy, mirror);
            for m in &mut mirror.members {
                if copy.node_of(m.disk) == Some(NodeId(node)) && !good.is_empty() {
                    m.state = MemberState::Stale { since: Epoch(7) };
                }
            }
        }
    }

    #[test]
    fn a_healthy_cluster_has_no_problems() {
        let s = assess(&view(three()), &facts());
        assert_eq!(s.worst(), Severity::Ok, "{s:#?}");
        assert_eq!(s.can_lose_node.text, "yes, any one");
        assert_eq!(s.leader.as_deref(), Some("n2"));
        assert_eq!(s.raw_bytes, 3 << 32);
    }

    #[test]
    fn an_outdated_state_asks_for_no_mkfs() {
        let mut config = three();
        for fs in config.filesystems.values_mut() {
            fs.formatted = false;
        }
        for lease_valid in [true, false] {
            let s = assess(
                &view(config.clone()),
                &Facts {
                    lease_valid,
                    ..facts()
                },
            );
            let asks = s.problems.iter().any(|p| p.is(ProblemCode::NotFormatted));
            assert_eq!(asks, lease_valid);
        }
    }

    #[test]
    fn status_warns_of_full_file_systems() {
        for (used_bytes, codes) in [(990, &[][..]), (991, &["fs_full"])] {
            let space = [(
                "data".into(),
                SpaceUse {
                    size_bytes: 1000,
                    used_bytes,
                    away_bytes: 0,
                },
            )]
            .into();
            let s = assess(&view(three()), &Facts { space, ..facts() });
            assert_eq!(
                s.problems
                    .iter()
                    .map(|problem| problem.code_name())
                    .collect::<Vec<_>>(),
                codes
            );
        }
    }

    #[test]
    fn voters_with_lost_state_do_not_count() {
        let rest = Quorum {
            nodes: [2, 3].map(NodeId).into(),
            lost: 1,
        };
        let s = assess(
            &view(three()),
            &Facts {
                quorums: vec![rest],
                ..facts()
            },
        );
        assert_eq!(
            s.can_lose_node.text,
            "no, not node n2 or n3: the cluster would lose its majority of voters"
        );

        let s = assess(
            &view(three()),
            &Facts {
                quorums: Vec::new(),
                ..facts()
            },
        );
        assert_eq!(s.can_lose_node.level, Severity::Warning);
    }

    #[test]
    fn status_warns_when_one_node_is_down() {
        let mut config = three();
        node_down(&mut config, 2);
        let s = assess(&view(config), &facts());
        assert_eq!(s.data_safe.level, Severity::Warning);
        assert_eq!(s.can_lose_node.level, Severity::Warning);
        assert!(
            s.can_lose_node.text.starts_with("no"),
            "{}",
            s.can_lose_node.text
        );
        assert!(
            s.can_lose_node
                .text
                .contains("voters and the only current copy"),
            "{}",
            s.can_lose_node.text
        );
        assert_eq!(s.writes_accepted.level, Severity::Ok);
        assert!(s.problems[0].what.contains("n2"));
    }

    #[test]
    fn status_names_a_mirror_without_copies() {
        let mut config = three();
        for i in 4..=5 {
            let mut n = config.nodes[&NodeId(1)].clone();
            n.name = format!("n{i}");
            config.nodes.insert(NodeId(i), n);
        }

        node_down(&mut config, 2);
        node_down(&mut config, 3);
        let s = assess(&view(config), &facts());
        assert_eq!(s.data_safe.level, Severity::Bad);
        assert_eq!(s.writes_accepted.level, Severity::Bad);
        assert_eq!(s.problems[0].code_name(), "no_current_copy");
        assert!(s.problems[0].action.contains("n3"), "{:?}", s.problems[0]);
    }

    #[test]
    fn writes_wait_for_an_absent_current_copy() {
        let mut config = three();
        config.nodes.get_mut(&NodeId(2)).unwrap().up = false;
        let waiting = assess(&view(config.clone()), &facts()).writes_accepted;
        assert!(
            waiting.level == Severity::Warning && waiting.text.contains("copies on n2"),
            "{waiting:?}"
        );
        node_down(&mut config, 2);
        assert_eq!(assess(&view(config), &facts()).writes_accepted.text, "yes");
    }

    #[test]
    fn status_advises_on_a_failed_last_copy() {
        let mut config = three();
        config.disks.get_mut(&DiskId(1)).unwrap().health = DiskHealth::Failed;
        for copy in config
            .mirrors
            .values_mut()
            .flat_map(|m| &mut m.members)
            .filter(|copy| copy.disk != DiskId(1))
        {
            copy.state = MemberState::Stale {
                since: cluster::Epoch(1),
            };
        }

        let action = |config: &Config| {
            let problems = assess(&view(config.clone()), &facts()).problems;
            assert_eq!(
                problems
                    .iter()
                    .filter(|p| p.action.starts_with("repair d1 on"))
                    .count(),
                1,
                "{problems:?}"
            );

            problems
                .into_iter()
                .find(|p| p.is(ProblemCode::NoCurrentCopy))
                .map(|p| p.action)
                .unwrap_or_default()
        };

        assert!(
            action(&config).contains("'pulsar disk remove d1 --accept-loss' continues with older"),
            "{}",
            action(&config)
        );

        let full = Facts {
            no_space: vec![(NodeId(1), "disk d1".into(), "full".into())],
            ..facts()
        };
        assert!(
            assess(&view(config.clone()), &full)
                .problems
                .iter()
                .all(|p| !p.action.contains("--accept-loss"))
        );

        for fs in config.filesystems.values_mut() {
            fs.copies = 1;
        }
        assert!(
            action(&config).contains("run 'pulsar fs delete"),
            "{}",
            action(&config)
        );
    }

    #[test]
    fn status_reports_copies_that_lack_space() {
        let mut config = three();
        for mirror in config.mirrors.values_mut() {
            mirror.members.retain(|copy| copy.disk != DiskId(3));
        }
        config.nodes.remove(&NodeId(3));
        config.disks.remove(&DiskId(3));

        let codes = |config: &Config| -> Vec<String> {
            assess(&view(config.clone()), &facts())
                .problems
                .into_iter()
                .map(|problem| problem.code_name().to_owned())
                .collect()
        };
        assert!(
            !codes(&config).iter().any(|code| code == "copies_lacking"),
            "n1 and n2 have room"
        );

        config.disks.get_mut(&DiskId(1)).unwrap().blocks = 1 << 18;
        config.disks.get_mut(&DiskId(2)).unwrap().leaving = true;
        assert!(codes(&config).iter().any(|code| code == "copies_lacking"));
    }

    #[test]
    fn status_says_which_racks_can_be_lost() {
        let said = |racks: &str| {
            let mut config = three();
            config
                .placement
                .spreads
                .insert(cluster::FsId(1), "rack".into());
            config.placement.labels = (1..)
                .map(NodeId)
                .zip(
                    racks
                        .chars()
                        .map(|rack| [("rack".into(), rack.into())].into()),
                )
                .collect();
            let status = assess(&view(config), &facts());
            (status.worst(), status.can_lose_domain["rack"].text.clone())
        };

        assert_eq!(said("abc"), (Severity::Ok, "yes, any one".into()));
        let both = "no, not rack a: the cluster would lose its majority of voters and the only \
                    current copy of some data";
        assert_eq!(
            said("aab"),
            (
                Severity::Warning,
                format!("{both}; add a node in a third rack")
            )
        );
        assert!(said("ab").1.starts_with("unknown: n3 must get a label"));
    }

    #[test]
    fn full_disks_that_left_stop_nothing() {
        let mut config = three();
        let facts = Facts {
            no_space: vec![(NodeId(2), "disk d2".into(), "full".into())],
            ..facts()
        };
        assert_eq!(assess(&view(config.clone()), &facts).worst(), Severity::Bad);

        config.apply(&cluster::Command::DiskMissing {
            disk: cluster::DiskId(2),
        });
        let status = assess(&view(config), &facts);
        assert_eq!(
            (status.worst(), &*status.writes_accepted.text),
            (Severity::Warning, "yes")
        );
    }

    #[test]
    fn a_silent_disk_names_its_ssd() {
        let mut config = three();
        let disk = config.disks.get_mut(&cluster::DiskId(2)).unwrap();
        disk.health = cluster::config::DiskHealth::Missing;
        let mut facts = facts();
        facts.silent.insert(2);
        facts.disks.entry(2).or_default().front = Some("/dev/nvme0n1".into());

        let problems = assess(&view(config), &facts).problems;
        let silent = problems.iter().find(|one| one.is(ProblemCode::DiskSilent));
        assert!(silent.unwrap().action.contains("SSD /dev/nvme0n1"));
    }

    #[test]
    fn too_little_space_is_only_advice() {
        let status = assess(
            &view(three()),
            &Facts {
                healing: Some(Healing {
                    unhealable: vec![NodeId(2)],
                    ..Healing::default()
                }),
                ..facts()
            },
        );
        assert!(
            status.worst() == Severity::Ok
                && status
                    .can_heal_node
                    .unwrap()
                    .text
                    .starts_with("no, not node n2:")
        );
    }

    #[test]
    fn a_cut_off_node_reports_unknown() {
        let s = assess(&view(three()), &Facts::default());
        assert!(!s.current);
        assert_eq!(s.data_safe.level, Severity::Unknown);
        assert_eq!(s.writes_accepted.level, Severity::Bad);
    }

    #[test]
    fn status_reports_a_running_recovery() {
        let mut v = view(three());
        v.recovered = Layer::Cluster;
        let s = assess(&v, &facts());
        assert_eq!(
            s.writes_accepted.text,
            "in a moment: the cluster is recovering from a change"
        );
    }

    #[test]
    fn two_nodes_lack_a_tie_breaker() {
        let mut config = three();
        config.nodes.remove(&NodeId(3));
        let s = assess(&view(config), &facts());
        assert!(s.problems.iter().any(|p| p.is(ProblemCode::NoTieBreaker)));
    }
}
