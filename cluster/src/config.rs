//! The cluster's configuration: a small deterministic state machine, replicated by Raft.
//!
//! Invariants:
//! - `epoch` grows by exactly one with every applied command that changes membership or an in-sync set.
//! - A mirror always has at least one in-sync member. The last one is never dropped, even when its node is down.
//! - The members of a mirror are on different nodes. Only a member on a leaving disk may share its node with another.
//! - On one disk, the areas of copies and the areas still to be cleared do not overlap, and lie within the data area.
//! - A copy is `Syncing` only while its node is up and its disk works. It is `Stale` only while one of these is not true.
//! - Identifiers are never reused.
//!
//! An `InSync` copy on a node that is down blocks writes to its mirror, because nothing may be acknowledged without it. Writes
//! continue when the node is back. They also continue when the node is declared down again: `NodesDown` drops the copies of a
//! node that is already down, if another in-sync copy is up. This happens when all nodes of a mirror went down together and
//! only some came back.
//!
//! Excludes: how nodes agree on commands (`raft`), the decision that a node is down (`membership`).

use crate::ids::{DiskId, Epoch, FsId, Incarnation, MirrorId, NodeId, REGION_BLOCKS};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

mod admission;
mod filesystems;
mod moves;
mod spare;
pub mod stored;

/// Everything the members agree on. Its encoding is stored on disk, so changing a field needs a new version in [`stored`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// Random identity of the cluster, made by `pulsar init`.
    pub cluster: [u8; 16],
    /// The cluster's name.
    pub name: String,
    /// The current epoch.
    pub epoch: Epoch,
    /// All members, up or not.
    pub nodes: BTreeMap<NodeId, NodeInfo>,
    /// All disks.
    pub disks: BTreeMap<DiskId, DiskInfo>,
    /// All mirrors.
    pub mirrors: BTreeMap<MirrorId, MirrorInfo>,
    /// All file systems, by id.
    pub filesystems: BTreeMap<FsId, FsInfo>,
    /// Join tokens that may still be used, by blake3 of their secrets.
    pub tokens: BTreeMap<[u8; 32], TokenInfo>,
    /// The next free number of each kind of id.
    pub next: NextIds,
    /// Identities of disks that have left the cluster. Their old contents must never be mistaken for those of a new disk.
    pub retired: BTreeSet<[u8; 16]>,
}

/// A join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// When it expires, in seconds since 1970.
    pub expires_unix: u64,
    /// How many more machines can join with it; `None` for any number.
    pub uses: Option<u32>,
}

/// The next identifiers to give out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextIds {
    /// Next node.
    pub node: u32,
    /// Next disk.
    pub disk: u32,
    /// Next mirror.
    pub mirror: u32,
    /// Next file system.
    pub fs: u32,
}

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Its name, unique in the cluster.
    pub name: String,
    /// `host:port` where its daemon listens.
    pub addr: String,
    /// Whether it counts as alive in this epoch.
    pub up: bool,
    /// The incarnation of its daemon that this epoch knows.
    pub incarnation: Incarnation,
    /// Whether it votes on the configuration.
    pub voter: bool,
    /// The epoch that began when the node last came up or went down, or when one of its disks was found or was set back. 0 if
    /// it was never up.
    pub changed: Epoch,
    /// The last epoch in which this node was up and the mirrors of all nodes recovered (see [`Command::Recovered`]). Its
    /// in-sync copies agree with the others on everything written in earlier epochs. 0 if there was none.
    pub recovered: Epoch,
    /// Whether it is leaving: its copies move to other nodes, and then it stops being a member.
    pub leaving: bool,
    /// The id of its Raft state. A node that lost the old state comes back as a new voter (see [`crate::raft`]).
    pub memory: u32,
    /// blake3 of its public key, once it is known. Messages in this node's name need this key.
    pub key: Option<[u8; 32]>,
}

/// A disk of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskInfo {
    /// The node that it is in.
    pub node: NodeId,
    /// Random identity, which is also in the disk's superblock.
    pub uuid: [u8; 16],
    /// The size of its data area in blocks, as its label says. Mirrors use this space.
    pub blocks: u32,
    /// Whether it serves.
    pub health: DiskHealth,
    /// Whether it is leaving: its copies move to other disks, and then it stops being a disk of the cluster.
    pub leaving: bool,
    /// Areas that copies have left and that are not cleared yet.
    pub waste: Vec<Waste>,
}

/// An area of a disk that still holds the contents of a former copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waste {
    /// The mirror whose copy was there; 0 if that is unknown.
    pub mirror: MirrorId,
    /// First block within the disk's data area.
    pub base: u32,
    /// Its size in blocks.
    pub blocks: u32,
}

impl DiskInfo {
    /// Whether the disk is out of service, even if its node is up.
    #[must_use]
    pub fn is_out(&self) -> bool {
        self.health != DiskHealth::Good
    }
}

/// Whether a disk serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskHealth {
    /// It serves while its node is up.
    #[default]
    Good,
    /// It failed, so its reports of completed writes cannot be trusted. It serves nothing until it is replaced or restored.
    Failed,
    /// Its node's daemon runs without it. Its contents are still good, and it may come back.
    Missing,
}

/// A mirror: equal areas on disks of different nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorInfo {
    /// The file system that it belongs to.
    pub fs: FsId,
    /// Size in blocks.
    pub blocks: u32,
    /// Its copies.
    pub members: Vec<Member>,
}

/// One copy of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The disk.
    pub disk: DiskId,
    /// First block of the copy within the disk's data area.
    pub base: u32,
    /// How current it is.
    pub state: MemberState,
}

/// How current a copy is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// It holds every acknowledged write. A write is acknowledged only when this copy has it.
    InSync,
    /// It may have missed writes of epochs after `since`, and may hold unacknowledged writes of `since`. New writes skip it.
    Stale {
        /// The last epoch in which the copy was in sync and agreed with the others on the unfinished writes of earlier epochs
        /// (see [`NodeInfo::recovered`]). `Epoch(0)` if there was none.
        since: Epoch,
    },
    /// Like `Stale`, but its disk serves again. It gets every new write, and resync copies the writes that it missed.
    Syncing {
        /// See `Stale`.
        since: Epoch,
    },
}

/// A file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FsInfo {
    /// Its name, as in `mount -t pulsarfs NAME DIR`.
    pub name: String,
    /// Random identity, shown as the file system id.
    pub uuid: [u8; 16],
    /// Copies of every block.
    pub copies: u8,
    /// Its mirrors; block 0 of the first one is its superblock.
    pub mirrors: Vec<MirrorId>,
    /// True once its first blocks have been written.
    pub formatted: bool,
}

/// A change of the configuration. Every member applies the changes in the same order.
///
/// The replicated log stores commands, so clusters on disk depend on their order here: add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster.
    Init {
        /// Random identity.
        cluster: [u8; 16],
        /// Name.
        name: String,
    },
    /// A node becomes a member. It is down until its first `NodeUp`. Refused if another node has the name or the address.
    NodeJoin {
        /// Its name.
        name: String,
        /// `host:port` of its daemon.
        addr: String,
    },
    /// A node is up with a new incarnation, because its daemon started or the cluster readmitted it. Begins a new epoch, in
    /// which the node's stale copies become `Syncing`.
    NodeUp {
        /// The node.
        node: NodeId,
        /// Its new incarnation, which must be greater than the known one.
        incarnation: Incarnation,
        /// Where it listens now.
        addr: String,
    },
    /// Nodes are declared dead together. Begins a new epoch. Their copies become `Stale` if another in-sync copy is on a node
    /// that stays up and has taken part in a recovery since it came up.
    NodesDown {
        /// The nodes, each with the incarnation that is declared dead. An entry is ignored if a newer one is known.
        nodes: Vec<(NodeId, Incarnation)>,
    },
    /// The mirrors of all nodes that are up have recovered in this epoch. Ignored in a later epoch. Begins no new epoch.
    Recovered {
        /// The epoch.
        epoch: Epoch,
    },
    /// A join token may be used until it expires.
    TokenAdd {
        /// blake3 of its secret.
        hash: [u8; 32],
        /// Seconds since 1970.
        expires_unix: u64,
    },
    /// A join token may no longer be used.
    TokenRemove {
        /// blake3 of its secret.
        hash: [u8; 32],
    },
    /// A node becomes a voter, or stops being one. Refused if it would remove the last voter.
    SetVoter {
        /// The node.
        node: NodeId,
        /// Whether it votes.
        voter: bool,
    },
    /// A disk is added.
    DiskAdd {
        /// The node that it is in.
        node: NodeId,
        /// Identity in its superblock.
        uuid: [u8; 16],
        /// Blocks of its data area.
        blocks: u32,
    },
    /// A disk failed. Begins a new epoch, in which its copies become `Stale`. A copy that is the last one in sync stays in
    /// sync.
    DiskFault {
        /// The disk.
        disk: DiskId,
    },
    /// Creates a file system in the free space of the disks. This lays out its mirrors, deterministically.
    FsCreate {
        /// Its name, which must be free.
        name: String,
        /// Identity.
        uuid: [u8; 16],
        /// Copies of every block, at least 1 and at most the number of nodes with disks.
        copies: u8,
        /// Wanted size in blocks; `None` for all free space.
        blocks: Option<u64>,
    },
    /// The first blocks of a file system have been written.
    FsFormatted {
        /// The file system.
        fs: FsId,
    },
    /// Resync is complete, and the copies are in sync from the next epoch on. One epoch begins for all of them. Copies that are
    /// no longer `Syncing` do not change. Neither do copies whose `Syncing` state began after the epoch of the report.
    MembersSynced {
        /// Mirror and disk of each copy.
        copies: Vec<(MirrorId, DiskId)>,
        /// The epoch in which the resync finished.
        epoch: Epoch,
    },
    /// An empty disk takes the place of a failed or missing one in the same node. Begins a new epoch, in which a full resync
    /// fills the copies on the new disk. The old disk stays in the configuration, so that it is never taken for a new one.
    DiskReplace {
        /// The failed or missing disk.
        old: DiskId,
        /// The new one.
        new: DiskId,
    },
    /// A node's daemon runs without one of its disks. This acts like `DiskFault` until the disk is found.
    DiskMissing {
        /// The disk.
        disk: DiskId,
    },
    /// A missing disk is there again. Begins a new epoch, in which its stale copies become `Syncing`. Ignored for a failed
    /// disk.
    DiskFound {
        /// The disk.
        disk: DiskId,
    },
    /// A disk was set back to an older state, or lost part of its contents. Its copies are no longer in sync, and resync
    /// compares them with others from an epoch on. A copy stays in sync if there is no better one. Refused if nothing would
    /// change.
    DiskBehind {
        /// The disk.
        disk: DiskId,
        /// The last epoch up to which it certainly has everything.
        epoch: Epoch,
    },
    /// A failed disk works again. Begins a new epoch, in which a full resync brings its stale copies up to date. Refused if the
    /// disk was replaced.
    DiskRestored {
        /// The disk.
        disk: DiskId,
    },
    /// Removes a node that is down. Begins a new epoch. Other nodes get new copies in place of its own, as far as there is
    /// room. Its name and address become free. Refused if it has the only current copy of some data, unless the loss is
    /// accepted.
    NodeRemove {
        /// The node.
        node: NodeId,
        /// Whether older copies may replace current ones that only this node has.
        accept_loss: bool,
    },
    /// A node starts to leave, and its copies move to other nodes. With `leave` false, it stays after all.
    NodeLeave {
        /// The node.
        node: NodeId,
        /// Whether it leaves.
        leave: bool,
    },
    /// A disk starts to leave, and its copies move to other disks. With `leave` false, it stays after all.
    DiskLeave {
        /// The disk.
        disk: DiskId,
        /// Whether it leaves.
        leave: bool,
    },
    /// Makes missing copies wherever there is room.
    Heal,
    /// An area that a copy has left is cleared and can be used again.
    AreaCleared {
        /// The disk.
        disk: DiskId,
        /// The cleared area.
        area: Waste,
    },
    /// Deletes a file system with everything in it.
    FsDelete {
        /// The file system.
        fs: FsId,
    },
    /// A disk was moved to another node with its contents. Its old node is down or runs without it. Begins a new epoch.
    DiskAdopt {
        /// The disk.
        disk: DiskId,
        /// The node that it is in now, which must be up.
        node: NodeId,
    },
    /// Machines can join with a token until it expires or is used up.
    TokenIssue {
        /// blake3 of its secret.
        hash: [u8; 32],
        /// Seconds since 1970.
        expires_unix: u64,
        /// How many machines can join with it; `None` for any number.
        uses: Option<u32>,
    },
    /// A machine that presented a join token becomes a member. It is down until its first `NodeUp`.
    NodeAdmit {
        /// Its name.
        name: String,
        /// `host:port` of its daemon.
        addr: String,
        /// blake3 of its public key.
        key: [u8; 32],
        /// blake3 of the token's secret.
        token: [u8; 32],
    },
    /// Registers the public key of a node that joined before the configuration held keys.
    NodeKey {
        /// The node.
        node: NodeId,
        /// blake3 of its public key.
        key: [u8; 32],
    },
    /// A node has lost its Raft state and becomes a new voter. Only the node itself sends this.
    MemoryLost {
        /// The node.
        node: NodeId,
        /// The id of its new Raft state.
        memory: u32,
    },
    /// A file system gets more mirrors in the free space of the disks. Begins a new epoch, so that all nodes know the mirrors
    /// before any node writes there. Ignored if the file system has grown meanwhile, because then this is a repetition.
    FsGrow {
        /// The file system.
        fs: FsId,
        /// The number of mirrors that it has.
        mirrors: u32,
        /// Wanted growth in blocks; `None` for all free space.
        blocks: Option<u64>,
    },
    /// A disk that was set back may have former copies in its free space again. Begins a new epoch, in which its node clears
    /// that space. Ignored if the disk has none.
    ClearFreeSpace {
        /// The disk.
        disk: DiskId,
    },
}

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// Done, or there was nothing to do.
    Ok,
    /// The cluster assigned a node id.
    Node(NodeId),
    /// The cluster assigned a disk id.
    Disk(DiskId),
    /// A file system was made.
    Fs(FsId),
    /// Refused, with the reason. Nothing changed.
    Refused(String),
}

/// The most join tokens kept. Beyond that, the one that expires first is dropped.
pub const TOKENS_MAX: usize = 64;
/// The longest name of anything, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// Ends an `apply` early.
fn refuse(why: impl Into<String>) -> Applied {
    Applied::Refused(why.into())
}

/// Whether a name can stand in a command line, a path and a certificate.
fn check_name(what: &str, name: &str) -> Result<(), Applied> {
    let fits = !name.is_empty() && name.len() <= NAME_BYTES_MAX;
    let chars = name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
    if fits && chars && !name.starts_with(['-', '.']) {
        return Ok(());
    }
    Err(refuse(format!("{name:?} cannot be the name of a {what}: use 1 to {NAME_BYTES_MAX} of a-z A-Z 0-9 . _ -")))
}

impl Config {
    /// Applies a command. Deterministic: the same commands in the same order give the same configuration and answers.
    pub fn apply(&mut self, command: &Command) -> Applied {
        match self.try_apply(command) {
            Ok(applied) | Err(applied) => applied,
        }
    }

    /// Returns `Err` for a refusal, with nothing changed.
    fn try_apply(&mut self, command: &Command) -> Result<Applied, Applied> {
        match command {
            Command::Init { cluster, name } => {
                if self.cluster != [0; 16] {
                    return Err(refuse(format!("this is already the cluster {:?}", self.name)));
                }
                check_name("cluster", name)?;
                self.cluster = *cluster;
                self.name = name.clone();
                self.next = NextIds { node: 1, disk: 1, mirror: 1, fs: 1 };
                Ok(Applied::Ok)
            }
            _ if self.cluster == [0; 16] => Err(refuse("there is no cluster yet: it has not been initialized")),
            Command::NodeJoin { name, addr } => self.node_join(name, addr),
            Command::NodeUp { node, incarnation, addr } => self.node_up(*node, *incarnation, addr),
            Command::NodesDown { nodes } => self.nodes_down(nodes),
            Command::Recovered { epoch } => {
                if *epoch == self.epoch {
                    self.nodes.values_mut().filter(|n| n.up).for_each(|n| n.recovered = *epoch);
                }
                Ok(Applied::Ok)
            }
            Command::TokenAdd { hash, expires_unix } => {
                Ok(self.token_add(*hash, TokenInfo { expires_unix: *expires_unix, uses: None }))
            }
            Command::TokenRemove { hash } => {
                self.tokens.remove(hash);
                Ok(Applied::Ok)
            }
            Command::SetVoter { node, voter } => self.set_voter(*node, *voter),
            Command::DiskAdd { node, uuid, blocks } => self.disk_add(*node, *uuid, *blocks),
            Command::DiskFault { disk } => self.disk_out(*disk, DiskHealth::Failed),
            Command::DiskMissing { disk } => self.disk_out(*disk, DiskHealth::Missing),
            Command::DiskFound { disk } => self.disk_found(*disk),
            Command::DiskBehind { disk, epoch } => self.disk_behind(*disk, *epoch),
            Command::DiskRestored { disk } => self.disk_restored(*disk),
            Command::FsCreate { name, uuid, copies, blocks } => self.fs_create(name, *uuid, *copies, *blocks),
            Command::FsGrow { fs, mirrors, blocks } => self.fs_grow(*fs, *mirrors, *blocks),
            Command::FsFormatted { fs } => {
                let info = self.filesystems.get_mut(fs).ok_or_else(|| refuse(format!("there is no file system {fs}")))?;
                info.formatted = true;
                Ok(Applied::Ok)
            }
            Command::MembersSynced { copies, epoch } => self.members_synced(copies, *epoch),
            Command::DiskReplace { old, new } => self.disk_replace(*old, *new),
            Command::NodeRemove { node, accept_loss } => self.node_remove(*node, *accept_loss),
            Command::NodeLeave { node, leave } => self.node_leave(*node, *leave),
            Command::DiskLeave { disk, leave } => self.disk_leave(*disk, *leave),
            Command::Heal => Ok(self.heal_all()),
            Command::AreaCleared { disk, area } => self.area_cleared(*disk, area),
            Command::ClearFreeSpace { disk } => Ok(self.clear_free_space(*disk)),
            Command::FsDelete { fs } => self.fs_delete(*fs),
            Command::DiskAdopt { disk, node } => self.disk_adopt(*disk, *node),
            Command::TokenIssue { hash, expires_unix, uses } => {
                Ok(self.token_add(*hash, TokenInfo { expires_unix: *expires_unix, uses: *uses }))
            }
            Command::NodeAdmit { name, addr, key, token } => self.node_admit(name, addr, *key, token),
            Command::NodeKey { node, key } => self.node_key(*node, *key),
            Command::MemoryLost { node, memory } => {
                self.nodes.get_mut(node).ok_or_else(|| refuse(format!("there is no node {node}")))?.memory = *memory;
                Ok(Applied::Ok)
            }
        }
    }

    fn node_join(&mut self, name: &str, addr: &str) -> Result<Applied, Applied> {
        check_name("node", name)?;
        if addr.is_empty() || addr.len() > 255 {
            return Err(refuse(format!("{addr:?} is not an address of the form host:port")));
        }
        for (id, node) in &self.nodes {
            if node.name == name && node.addr == addr && node.changed == Epoch(0) && node.incarnation == Incarnation(0) {
                // The reply to its first join was lost, and the node joins again. It was never up, so no other machine uses
                // this id.
                return Ok(Applied::Node(*id));
            }
            if node.name == name {
                return Err(refuse(format!("a node named {name:?} is a member already ({id}, at {})", node.addr)));
            }
            if node.addr == addr {
                return Err(refuse(format!("{} ({id}) already uses the address {addr}", node.name)));
            }
        }
        let id = NodeId(self.next.node);
        self.next.node += 1;
        self.nodes.insert(id, NodeInfo { name: name.to_owned(), addr: addr.to_owned(), ..NodeInfo::default() });
        Ok(Applied::Node(id))
    }

    fn node_up(&mut self, id: NodeId, incarnation: Incarnation, addr: &str) -> Result<Applied, Applied> {
        if let Some((other, _)) = self.nodes.iter().find(|(other, n)| **other != id && n.addr == addr) {
            return Err(refuse(format!("{id} cannot be at {addr}: that is the address of {other}")));
        }
        let next = self.epoch.next();
        let node = self.nodes.get_mut(&id).ok_or_else(|| refuse(format!("there is no node {id}")))?;
        if incarnation <= node.incarnation {
            return Err(refuse(format!(
                "{id} has already started as a later incarnation ({} >= {incarnation})",
                node.incarnation
            )));
        }
        node.up = true;
        node.incarnation = incarnation;
        node.addr = addr.to_owned();
        node.changed = next;
        self.epoch = next;
        self.wake_copies();
        Ok(Applied::Ok)
    }

    /// Makes stale copies `Syncing` if their disks serve.
    fn wake_copies(&mut self) {
        let serving: BTreeSet<DiskId> = self.disks.keys().copied().filter(|disk| self.serves(*disk)).collect();
        for member in self.mirrors.values_mut().flat_map(|m| &mut m.members).filter(|m| serving.contains(&m.disk)) {
            if let MemberState::Stale { since } = member.state {
                member.state = MemberState::Syncing { since };
            }
        }
    }

    fn nodes_down(&mut self, nodes: &[(NodeId, Incarnation)]) -> Result<Applied, Applied> {
        let down: BTreeSet<NodeId> = nodes
            .iter()
            .filter(|(id, incarnation)| self.nodes.get(id).is_some_and(|n| n.incarnation <= *incarnation))
            .map(|(id, _)| *id)
            .collect();
        let newly: Vec<NodeId> = down.iter().copied().filter(|id| self.nodes.get(id).is_some_and(|n| n.up)).collect();
        let next = self.epoch.next();
        for id in &newly {
            if let Some(node) = self.nodes.get_mut(id) {
                node.up = false;
                node.changed = next;
            }
        }
        // A node that has just come up has not yet reported whether its disks were set back (`DiskBehind`).
        let is_good =
            |config: &Config, disk: &DiskInfo| config.nodes.get(&disk.node).is_some_and(|n| n.up && n.recovered >= n.changed);
        let dropped = self.demote(|_, disk| down.contains(&disk.node), is_good);
        if dropped || !newly.is_empty() {
            self.epoch = next;
        }
        Ok(Applied::Ok)
    }

    fn disk_out(&mut self, id: DiskId, health: DiskHealth) -> Result<Applied, Applied> {
        let disk = self.disks.get_mut(&id).ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        if disk.is_out() {
            // A missing disk may turn out to have failed. A failed disk stays failed.
            if health == DiskHealth::Failed {
                disk.health = health;
            }
            return Ok(Applied::Ok);
        }
        disk.health = health;
        // The other in-sync copy may be on a node that is down. It holds every acknowledged write, so the mirror waits for it.
        self.demote(|disk, _| disk == id, |_, disk| !disk.is_out());
        self.epoch = self.epoch.next();
        Ok(Applied::Ok)
    }

    fn disk_found(&mut self, id: DiskId) -> Result<Applied, Applied> {
        let disk = self.disks.get_mut(&id).ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        if disk.health != DiskHealth::Missing {
            return Ok(Applied::Ok);
        }
        disk.health = DiskHealth::Good;
        self.epoch = self.epoch.next();
        if let Some(node) = self.nodes.get_mut(&disk.node) {
            // Rejects late reports of a resync from before the disk was missing.
            node.changed = self.epoch;
        }
        self.wake_copies();
        Ok(Applied::Ok)
    }

    fn disk_behind(&mut self, id: DiskId, epoch: Epoch) -> Result<Applied, Applied> {
        let serves = self.serves(id);
        let node = self.node_of(id).ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        let out: BTreeSet<DiskId> = self.disks.iter().filter(|(_, d)| d.is_out()).map(|(id, _)| *id).collect();
        let mut changed = false;
        for mirror in self.mirrors.values_mut() {
            let better = mirror.members.iter().any(|m| m.disk != id && m.state == MemberState::InSync && !out.contains(&m.disk));
            for member in mirror.members.iter_mut().filter(|m| m.disk == id) {
                let since = match member.state {
                    MemberState::InSync if better => epoch,
                    MemberState::Stale { since } | MemberState::Syncing { since } if since > epoch => epoch,
                    _ => continue,
                };
                member.state = if serves { MemberState::Syncing { since } } else { MemberState::Stale { since } };
                changed = true;
            }
        }
        if !changed {
            return Err(refuse(format!("no other copy of the data on {id} is in sync")));
        }
        self.epoch = self.epoch.next();
        if let Some(node) = self.nodes.get_mut(&node) {
            // Rejects late reports of a resync that compared fewer epochs.
            node.changed = self.epoch;
        }
        Ok(Applied::Ok)
    }

    fn disk_restored(&mut self, id: DiskId) -> Result<Applied, Applied> {
        let disk = self.disks.get_mut(&id).ok_or_else(|| refuse(format!("there is no disk {id}")))?;
        if disk.health != DiskHealth::Failed {
            return Ok(Applied::Ok);
        }
        let mut copies: Vec<_> = self.mirrors.values_mut().flat_map(|m| &mut m.members).filter(|m| m.disk == id).collect();
        if copies.is_empty() {
            // The disk's old contents must never be mistaken for those of a new mirror.
            return Err(refuse(format!("{id} was replaced; erase it to use it as a new disk")));
        }
        // The disk's record of its contents cannot be trusted, so its copies need a full resync. A last in-sync copy stays in
        // sync, because there is no better one.
        for copy in copies.iter_mut().filter(|m| m.state != MemberState::InSync) {
            copy.state = MemberState::Stale { since: Epoch(0) };
        }
        disk.health = DiskHealth::Missing;
        self.disk_found(id)
    }

    /// Makes the copies on lost disks stale. In-sync copies become stale only if another in-sync copy is `good`. Returns
    /// whether anything changed.
    fn demote(&mut self, lost: impl Fn(DiskId, &DiskInfo) -> bool, good: impl Fn(&Config, &DiskInfo) -> bool) -> bool {
        let mut changes = Vec::new();
        for (id, mirror) in &self.mirrors {
            let is_lost = |m: &Member| self.disks.get(&m.disk).is_none_or(|d| lost(m.disk, d));
            let survivor = mirror.members.iter().any(|m| {
                m.state == MemberState::InSync
                    && !is_lost(m)
                    && self.disks.get(&m.disk).is_some_and(|d| !d.is_out() && good(self, d))
            });
            for (at, member) in mirror.members.iter().enumerate().filter(|(_, m)| is_lost(m)) {
                match member.state {
                    MemberState::InSync if survivor => {
                        let node = self.node_of(member.disk).and_then(|n| self.nodes.get(&n));
                        let since = node.map_or(Epoch(0), |n| n.recovered);
                        changes.push((*id, at, MemberState::Stale { since }));
                    }
                    MemberState::Syncing { since } => changes.push((*id, at, MemberState::Stale { since })),
                    MemberState::InSync | MemberState::Stale { .. } => {}
                }
            }
        }
        for (mirror, at, state) in &changes {
            if let Some(member) = self.mirrors.get_mut(mirror).and_then(|m| m.members.get_mut(*at)) {
                member.state = *state;
            }
        }
        !changes.is_empty()
    }

    fn set_voter(&mut self, id: NodeId, voter: bool) -> Result<Applied, Applied> {
        let others = self.nodes.iter().any(|(other, n)| *other != id && n.voter);
        let node = self.nodes.get_mut(&id).ok_or_else(|| refuse(format!("there is no node {id}")))?;
        if !voter && node.voter && !others {
            return Err(refuse(format!("{id} is the only voter; make another node a voter first")));
        }
        node.voter = voter;
        Ok(Applied::Ok)
    }

    fn disk_add(&mut self, node: NodeId, uuid: [u8; 16], blocks: u32) -> Result<Applied, Applied> {
        if !self.nodes.contains_key(&node) {
            return Err(refuse(format!("there is no node {node}")));
        }
        if let Some((id, disk)) = self.disks.iter().find(|(_, d)| d.uuid == uuid) {
            if disk.node == node && disk.blocks == blocks {
                return Ok(Applied::Disk(*id));
            }
            return Err(refuse(format!(
                "the cluster already lists this disk as {id} of {}, with {} blocks",
                disk.node, disk.blocks
            )));
        }
        if self.retired.contains(&uuid) {
            return Err(refuse("this disk was removed from the cluster; erase it to use it as a new one"));
        }
        if blocks < REGION_BLOCKS {
            let (mib, least) = (u64::from(blocks) / 256, REGION_BLOCKS / 256);
            return Err(refuse(format!(
                "the disk is too small: it has room for {mib} MiB of data, but needs at least {least} MiB"
            )));
        }
        let id = DiskId(self.next.disk);
        self.next.disk += 1;
        self.disks.insert(id, DiskInfo { node, uuid, blocks, ..DiskInfo::default() });
        Ok(Applied::Disk(id))
    }

    fn disk_replace(&mut self, old: DiskId, new: DiskId) -> Result<Applied, Applied> {
        let disk = |id: DiskId| self.disks.get(&id).ok_or_else(|| refuse(format!("there is no disk {id}")));
        let (from, to) = (disk(old)?, disk(new)?);
        if !from.is_out() {
            return Err(refuse(format!("{old} works: only a failed disk can be replaced")));
        }
        if to.is_out() || to.node != from.node {
            return Err(refuse(format!("{new} cannot take the place of {old}: it must be a working disk of {}", from.node)));
        }
        let on = |id: DiskId| {
            self.mirrors
                .iter()
                .flat_map(move |(m, info)| info.members.iter().filter(move |c| c.disk == id).map(move |c| (m, info, c)))
        };
        if on(old).next().is_none() {
            // The disk was replaced already and the reply was lost, or it never had a copy.
            return Ok(Applied::Ok);
        }
        if on(new).next().is_some() || to.leaving {
            return Err(refuse(format!("{new} holds data, or is being removed: a disk that replaces another must be empty")));
        }
        if !to.waste.is_empty() {
            return Err(refuse(format!("{new} is still being cleared of old data; try again in a minute")));
        }
        let need = on(old).map(|(_, info, copy)| u64::from(copy.base) + u64::from(info.blocks)).max().unwrap_or(0);
        if need > u64::from(to.blocks) {
            return Err(refuse(format!(
                "{new} is too small: it has room for {} MiB of data, but needs {} MiB",
                to.blocks / 256,
                need.div_ceil(256)
            )));
        }
        if let Some((mirror, ..)) = on(old).find(|(.., copy)| copy.state == MemberState::InSync) {
            return Err(refuse(format!("{old} has the only current copy of {mirror}: without it that data would be lost")));
        }
        let since = Epoch(0);
        let up = self.nodes.get(&to.node).is_some_and(|n| n.up);
        let state = if up { MemberState::Syncing { since } } else { MemberState::Stale { since } };
        for member in self.mirrors.values_mut().flat_map(|m| &mut m.members).filter(|m| m.disk == old) {
            (member.disk, member.state) = (new, state);
        }
        // If the disk was only missing, its contents are useless from now on.
        if let Some(old) = self.disks.get_mut(&old) {
            old.health = DiskHealth::Failed;
        }
        self.epoch = self.epoch.next();
        Ok(Applied::Ok)
    }

    fn members_synced(&mut self, copies: &[(MirrorId, DiskId)], epoch: Epoch) -> Result<Applied, Applied> {
        for (mirror, disk) in copies {
            let info = self.mirrors.get(mirror).ok_or_else(|| refuse(format!("there is no mirror {mirror}")))?;
            if info.members.iter().all(|m| m.disk != *disk) {
                return Err(refuse(format!("{mirror} has no copy on {disk}")));
            }
        }
        let mut changed = false;
        let out: BTreeSet<DiskId> = self.disks.iter().filter(|(_, d)| d.is_out()).map(|(id, _)| *id).collect();
        for (mirror, disk) in copies {
            let began = self.node_of(*disk).and_then(|n| self.nodes.get(&n)).map_or(Epoch(0), |n| n.changed);
            let Some(info) = self.mirrors.get_mut(mirror) else { continue };
            for member in info.members.iter_mut().filter(|m| m.disk == *disk) {
                // A copy becomes `Syncing` when its node comes up, which `began` covers, or as the first copy on a new disk. In
                // the second case there are no older reports.
                if matches!(member.state, MemberState::Syncing { .. }) && epoch >= began && epoch <= self.epoch {
                    member.state = MemberState::InSync;
                    changed = true;
                }
            }
            // The last in-sync copy stays in sync when its disk goes out, and writes wait for it. Now another copy is in sync,
            // so this one becomes stale. Epochs may have recovered without it, so it needs a full resync.
            if info.members.iter().any(|m| m.state == MemberState::InSync && !out.contains(&m.disk)) {
                for member in info.members.iter_mut().filter(|m| m.state == MemberState::InSync && out.contains(&m.disk)) {
                    member.state = MemberState::Stale { since: Epoch(0) };
                    changed = true;
                }
            }
        }
        if changed {
            self.epoch = self.epoch.next();
            self.shed();
        }
        Ok(Applied::Ok)
    }

    /// Panics if an invariant of the header does not hold. For tests and the simulator.
    pub fn check_invariants(&self) {
        for (id, mirror) in &self.mirrors {
            assert!(id.0 > 0 && id.0 < self.next.mirror, "{id}: id was never given out");
            let fs = self.filesystems.get(&mirror.fs);
            assert!(fs.is_some_and(|f| f.mirrors.contains(id)), "{id}: not listed by its file system");
            let stay = mirror.members.iter().filter(|m| self.stays(m.disk));
            assert!(stay.clone().count() <= fs.map_or(0, |f| usize::from(f.copies)), "{id}: too many copies");
            assert!(mirror.blocks > 0 && mirror.blocks % REGION_BLOCKS == 0, "{id}: size {}", mirror.blocks);
            let in_sync: Vec<_> = mirror.members.iter().filter(|m| m.state == MemberState::InSync).collect();
            assert!(!in_sync.is_empty(), "{id}: no copy in sync");
            let is_out = in_sync.iter().any(|m| self.disks[&m.disk].is_out());
            assert!(!is_out || in_sync.len() == 1, "{id}: writes wait for a disk that is out");
            let nodes: BTreeSet<_> = stay.clone().map(|m| self.node_of(m.disk)).collect();
            assert_eq!(nodes.len(), stay.count(), "{id}: two copies on one node");
            let disks: BTreeSet<_> = mirror.members.iter().map(|m| m.disk).collect();
            assert_eq!(disks.len(), mirror.members.len(), "{id}: two copies on one disk");
            for member in &mirror.members {
                let able = self.serves(member.disk);
                match member.state {
                    MemberState::InSync => {}
                    MemberState::Stale { since } => assert!(!able && since < self.epoch, "{id}: stale on {}", member.disk),
                    MemberState::Syncing { since } => assert!(able && since < self.epoch, "{id}: syncing on {}", member.disk),
                }
            }
        }
        for (id, disk) in &self.disks {
            assert!(id.0 > 0 && id.0 < self.next.disk && self.nodes.contains_key(&disk.node), "{id}");
            let mut areas: Vec<(u64, u64)> = Vec::new();
            for mirror in self.mirrors.values() {
                let on_it = mirror.members.iter().filter(|m| m.disk == *id);
                areas.extend(on_it.map(|m| (u64::from(m.base), u64::from(m.base) + u64::from(mirror.blocks))));
            }
            areas.extend(disk.waste.iter().map(|w| (u64::from(w.base), u64::from(w.base) + u64::from(w.blocks))));
            assert!(!self.retired.contains(&disk.uuid), "{id}: it has left");
            areas.sort_unstable();
            assert!(areas.windows(2).all(|w| w[0].1 <= w[1].0), "{id}: areas overlap");
            assert!(areas.last().is_none_or(|a| a.1 <= u64::from(disk.blocks)), "{id}: area beyond its end");
        }
        for (id, node) in &self.nodes {
            assert!(id.0 > 0 && id.0 < self.next.node, "{id}");
            assert!(node.changed <= self.epoch && node.recovered <= self.epoch, "{id}: epochs in the future");
            assert!(!node.up || node.incarnation > Incarnation(0), "{id}: up without an incarnation");
        }
        for (id, fs) in &self.filesystems {
            assert!(id.0 > 0 && id.0 < self.next.fs && !fs.mirrors.is_empty(), "{id}");
            assert!(fs.mirrors.iter().all(|m| self.mirrors.get(m).is_some_and(|i| i.fs == *id)), "{id}: a mirror of another");
        }
        let names: BTreeSet<_> = self.nodes.values().map(|n| &n.name).collect();
        let addrs: BTreeSet<_> = self.nodes.values().map(|n| &n.addr).collect();
        assert!(names.len() == self.nodes.len() && addrs.len() == self.nodes.len(), "a name or address twice");
        assert!(self.tokens.len() <= TOKENS_MAX);
    }

    /// The nodes that count as alive in this epoch.
    #[must_use]
    pub fn up(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().filter(|(_, n)| n.up).map(|(id, _)| *id).collect()
    }

    /// Whether a disk can be read and written: it is not out of service, and its node is up.
    #[must_use]
    pub fn serves(&self, disk: DiskId) -> bool {
        self.disks.get(&disk).is_some_and(|d| !d.is_out() && self.nodes.get(&d.node).is_some_and(|n| n.up))
    }

    /// The node of a disk.
    #[must_use]
    pub fn node_of(&self, disk: DiskId) -> Option<NodeId> {
        self.disks.get(&disk).map(|d| d.node)
    }

    /// A file system by its name.
    #[must_use]
    pub fn fs_named(&self, name: &str) -> Option<(FsId, &FsInfo)> {
        self.filesystems.iter().find(|(_, f)| f.name == name).map(|(id, f)| (*id, f))
    }
}

#[cfg(test)]
mod tests;
