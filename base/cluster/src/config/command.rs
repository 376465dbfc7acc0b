//! The commands that the replicated log holds, and the entry to their effects.

use super::older_copies::Fallback;
use super::{
    Config, DiskHealth, JoinTokenInfo, NextIds, NodeInfo, PoolCommand, Succession, UsedNumbers,
    Waste, check_name, legacy, refuse,
};
use crate::VecSet;
use crate::ids::{DiskId, Epoch, FsId, Incarnation, MirrorId, NodeId};
use serde::{Deserialize, Serialize};

/// A change to the configuration. Every member applies the changes in the same order.
///
/// The replicated log stores commands, so clusters on disk depend on their order here: add new ones
/// at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster.
    Init {
        /// The cluster's random identity.
        cluster: [u8; 16],
        /// The name of the new cluster.
        name: String,
    },
    /// A node becomes a member. It is down until its first `NodeUp`. Refused if another node has
    /// the name or the address.
    NodeJoin {
        /// The node's name, unique in the cluster.
        name: String,
        /// `host:port` of its daemon.
        addr: String,
    },
    /// A node is up with a new incarnation, because its daemon started or the cluster readmitted
    /// it. Begins a new epoch, in which the node's stale copies become `Syncing`.
    NodeUp {
        /// The node that came up.
        node: NodeId,
        /// Its new incarnation, which must be greater than the known one.
        incarnation: Incarnation,
        /// The `host:port` at which the node now listens. It
        /// may be that of a node that is down. The two then swap their addresses.
        addr: String,
    },
    /// Nodes are declared dead together. Begins a new epoch. Their copies become `Stale` if another
    /// in-sync copy is on a node that stays up and has taken part in a recovery since it came up.
    NodesDown {
        /// The nodes, each with the incarnation that is declared dead. An entry is ignored if a
        /// newer one is known.
        nodes: Vec<(NodeId, Incarnation)>,
    },
    /// The mirrors of all nodes that are up have recovered in this epoch. Ignored in a later epoch.
    /// Begins no new epoch.
    Recovered {
        /// The epoch in which the mirrors recovered.
        epoch: Epoch,
    },
    /// Adds a join token, which is valid until it expires.
    TokenAdd {
        /// blake3 of its secret.
        hash: [u8; 32],
        /// The expiry time, in seconds since 1970.
        expires_unix: u64,
    },
    /// Revokes a join token.
    TokenRemove {
        /// blake3 of its secret.
        hash: [u8; 32],
    },
    /// A node becomes a voter, or stops being one. Refused if it would remove the last voter.
    SetVoter {
        /// The node that gains or loses its vote.
        node: NodeId,
        /// Whether the node votes from now on.
        voter: bool,
    },
    /// Adds a disk to the cluster.
    DiskAdd {
        /// The node that the disk is attached to.
        node: NodeId,
        /// Identity in its superblock.
        uuid: [u8; 16],
        /// The size of the disk's data area in blocks.
        blocks: u64,
    },
    /// A disk failed. Begins a new epoch, in which its copies become `Stale`. A copy that is the
    /// last one in sync stays in sync.
    DiskFault {
        /// The disk that failed.
        disk: DiskId,
    },
    /// Old: creates a file system in the free space of the disks, and lays out its mirrors.
    FsCreate {
        /// The file system's name, which must not be in use.
        name: String,
        /// The file system's random identity.
        uuid: [u8; 16],
        /// The number of copies of each block, at least 1 and at most the number of nodes with
        /// disks.
        copies: u8,
        /// Requested size in blocks; `None` for all free space.
        blocks: Option<u64>,
    },
    /// The first blocks of a file system have been written.
    FsFormatted {
        /// The file system that is now formatted.
        fs: FsId,
    },
    /// Resync is complete, and the copies are in sync from the next epoch on. One epoch begins for
    /// all of them. Copies that are no longer `Syncing` do not change. Neither do copies whose
    /// `Syncing` state began after the epoch of the report.
    MembersSynced {
        /// Mirror and disk of each copy.
        copies: Vec<(MirrorId, DiskId)>,
        /// The epoch in which the resync finished.
        epoch: Epoch,
    },
    /// An empty disk replaces a failed or missing one in the same node. Begins a new epoch, in
    /// which a full resync fills the copies on the new disk. The old disk retires, or stays as a
    /// failed one if the cluster lacks the safeguards.
    DiskReplace {
        /// The failed or missing disk.
        old: DiskId,
        /// The empty replacement disk.
        new: DiskId,
    },
    /// A node's daemon runs without one of its disks. This acts like `DiskFault` until the disk is
    /// found.
    DiskMissing {
        /// The disk that is missing.
        disk: DiskId,
    },
    /// A missing disk is back. Begins a new epoch, in which its stale copies become `Syncing`.
    /// Ignored for a failed disk.
    DiskFound {
        /// The disk that came back.
        disk: DiskId,
    },
    /// A disk was rolled back to an older state, or lost part of its contents. Its copies are no
    /// longer in sync, and resync compares them with others from the given epoch on. A copy stays
    /// in sync if there is no better one. Refused if nothing would change.
    DiskBehind {
        /// The disk that is behind.
        disk: DiskId,
        /// The last epoch up to which the disk is known to have all writes.
        epoch: Epoch,
    },
    /// A failed disk works again. Begins a new epoch, in which a full resync brings its stale
    /// copies up to date. Refused if the disk was replaced.
    DiskRestored {
        /// The disk that returns to service.
        disk: DiskId,
    },
    /// Removes a node that is down. Begins a new epoch. Other nodes get new copies in place of its
    /// own, as space permits. Its name and address become free. Refused if it has the only current
    /// copy of some data, unless the loss is accepted.
    NodeRemove {
        /// The node to remove.
        node: NodeId,
        /// Whether older copies may replace current ones that only this node has.
        accept_loss: bool,
    },
    /// A node starts to leave, and its copies move to other nodes. Setting `leave` to false cancels
    /// this.
    NodeLeave {
        /// The node to drain.
        node: NodeId,
        /// True starts the move, and false cancels it.
        leave: bool,
    },
    /// A disk starts to leave, and its copies move to other disks. Setting `leave` to false cancels
    /// this.
    DiskLeave {
        /// The disk to drain.
        disk: DiskId,
        /// True starts the move, and false cancels it.
        leave: bool,
    },
    /// Old: creates missing copies wherever there is space, in the order of the mirrors.
    Heal,
    /// The area of a former copy has been cleared and can be reused.
    AreaCleared {
        /// The disk that contains the area.
        disk: DiskId,
        /// The cleared area.
        area: Waste,
    },
    /// Deletes a file system with everything in it.
    FsDelete {
        /// The file system to delete.
        fs: FsId,
    },
    /// A disk was moved to another node with its contents. Its old node is down or runs without it.
    /// Begins a new epoch.
    DiskAdopt {
        /// The disk that was moved.
        disk: DiskId,
        /// The disk's new node, which must be up.
        node: NodeId,
    },
    /// Machines can join with a token until it expires or is used up.
    TokenIssue {
        /// blake3 of its secret.
        hash: [u8; 32],
        /// The expiry time, in seconds since 1970.
        expires_unix: u64,
        /// How many machines can join with it; `None` for any number.
        uses: Option<u32>,
    },
    /// A machine that presented a join token becomes a member. It is down until its first `NodeUp`.
    NodeAdmit {
        /// The node's name, unique in the cluster.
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
        /// The node that owns the key.
        node: NodeId,
        /// blake3 of its public key.
        key: [u8; 32],
    },
    /// A node has lost its Raft state and becomes a new voter. Only the node itself sends this.
    MemoryLost {
        /// The node that lost its Raft state.
        node: NodeId,
        /// The id of its new Raft state.
        memory: u32,
    },
    /// Old: a file system gets more mirrors in the free space of the disks, in a new epoch. Ignored
    /// if it has grown meanwhile.
    FsGrow {
        /// The file system to grow.
        fs: FsId,
        /// The number of mirrors that the file system has before it grows.
        mirrors: u32,
        /// Requested growth in blocks; `None` for all free space.
        blocks: Option<u64>,
    },
    /// A disk that was rolled back may have former copies in its free space again. Begins a new
    /// epoch, in which its node clears that space. Ignored if the disk has none.
    ClearFreeSpace {
        /// The disk that was rolled back.
        disk: DiskId,
    },
    /// Old: like [`Command::Heal`], but begins with the mirrors that lack the most copies.
    HealNeediestFirst,
    /// A command that has come with the pool, or later.
    Pool(PoolCommand),
    /// Old: [`Command::NodesDown`] with its meaning in the first release. The other in-sync copy
    /// need not have taken part in a recovery. The upgrade of a store puts this into its log.
    FirstNodesDown {
        /// See `NodesDown`.
        nodes: Vec<(NodeId, Incarnation)>,
    },
    /// Like `NodeAdmit`, but the machine takes the place of a dead node, with its disks. Begins a
    /// new epoch.
    NodeSucceed {
        /// The dead node, and the disks that the machine has.
        claim: Succession,
        /// The new node's name, which may be that of the dead one.
        name: String,
        /// `host:port` of its daemon, which may be that of the dead node.
        addr: String,
        /// blake3 of its public key.
        key: [u8; 32],
        /// blake3 of the token's secret.
        token: [u8; 32],
    },
    /// Like [`Command::MemoryLost`], for a node that has given up another lineage of this cluster.
    /// Begins a new epoch, in which its disks start afresh.
    NodeRejoin {
        /// The node that returns.
        node: NodeId,
        /// The id of its new Raft state.
        memory: u32,
        /// The numbers that the other lineage has used.
        used: UsedNumbers,
    },
}

impl Command {
    /// Whether the command declares nodes dead. Only the leader knows which leases have expired,
    /// and safety depends on that.
    #[must_use]
    pub fn declares_dead(&self) -> bool {
        matches!(
            self,
            Command::NodesDown { .. } | Command::FirstNodesDown { .. }
        )
    }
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
    /// The cluster created a file system with this id.
    Fs(FsId),
    /// Refused, with the reason. Nothing changed.
    Refused(String),
}

impl Config {
    /// Applies a command. Deterministic: the same commands in the same order give the same
    /// configuration and answers.
    pub fn apply(&mut self, command: &Command) -> Applied {
        let result = legacy::apply(self, command).unwrap_or_else(|| self.try_apply(command));
        let (Ok(applied) | Err(applied)) = result;
        self.forget_ended_moves();
        self.settle_rollbacks();
        self.settle_backing();
        self.settle_new_copies();
        self.settle_older_copies();
        self.settle_lapses();
        self.settle_kept_copies();
        self.settle_classes();
        self.settle_lost_blocks();
        self.settle_stand_ins();
        self.settle_config_space();
        self.forget_removed_tenants();
        applied
    }

    /// Applies one of today's commands as the floor and the levels above it do. Returns `Err` for a
    /// refusal, with nothing changed.
    pub(super) fn try_apply(&mut self, command: &Command) -> Result<Applied, Applied> {
        match command {
            Command::Init { cluster, name } => {
                if self.cluster != [0; 16] {
                    return Err(refuse(format!(
                        "this is already the cluster {:?}",
                        self.name
                    )));
                }

                check_name("cluster", name)?;
                self.cluster = *cluster;
                self.name = name.clone();
                self.next = NextIds {
                    node: 1,
                    disk: 1,
                    mirror: 1,
                    fs: 1,
                };
                Ok(Applied::Ok)
            }
            _ if self.cluster == [0; 16] => Err(refuse(
                "there is no cluster yet: it has not been initialized",
            )),
            Command::NodeJoin { name, addr } => self.node_join(name, addr),
            Command::NodeUp {
                node,
                incarnation,
                addr,
            } => self.node_up(*node, *incarnation, addr),
            Command::NodesDown { nodes } => self.nodes_down(nodes, NodeInfo::has_recovered),
            Command::Recovered { epoch } => {
                if *epoch == self.epoch {
                    for n in self.nodes.values_mut().filter(|n| n.up) {
                        n.recovered = *epoch;
                    }
                    self.note_outlived_disks();
                }
                Ok(Applied::Ok)
            }
            Command::TokenAdd { hash, expires_unix } => Ok(self.token_add(
                *hash,
                JoinTokenInfo {
                    expires_unix: *expires_unix,
                    uses: None,
                },
            )),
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

            Command::FsFormatted { fs } => self.fs_formatted(*fs),
            Command::MembersSynced { copies, epoch } => self.members_synced(copies, *epoch),
            Command::DiskReplace { old, new } => self.disk_replace(*old, *new, &VecSet::new()),
            Command::NodeRemove { node, accept_loss } => {
                let fallback = if *accept_loss {
                    Fallback::TrustedCopies
                } else {
                    Fallback::Forbidden
                };
                self.node_remove(*node, fallback)
            }
            Command::NodeLeave { node, leave } => self.node_leave(*node, *leave),
            Command::DiskLeave { disk, leave } => self.disk_leave(*disk, *leave),

            Command::Pool(command) => self.apply_to_pool(command),
            Command::AreaCleared { disk, area } => self.area_cleared(*disk, area),
            Command::ClearFreeSpace { disk } => Ok(self.clear_free_space(*disk)),
            Command::FsDelete { fs } => self.fs_delete(*fs),
            Command::DiskAdopt { disk, node } => self.disk_adopt(*disk, *node),
            Command::TokenIssue {
                hash,
                expires_unix,
                uses,
            } => Ok(self.token_add(
                *hash,
                JoinTokenInfo {
                    expires_unix: *expires_unix,
                    uses: *uses,
                },
            )),
            Command::NodeAdmit {
                name,
                addr,
                key,
                token,
            } => self.node_admit(name, addr, *key, token),
            Command::NodeSucceed {
                claim,
                name,
                addr,
                key,
                token,
            } => self.node_succeed(claim, name, addr, *key, token),
            Command::NodeKey { node, key } => self.node_key(*node, *key),
            Command::NodeRejoin { node, memory, used } => self.node_rejoin(*node, *memory, *used),
            Command::MemoryLost { node, memory } => {
                self.nodes
                    .get_mut(node)
                    .ok_or_else(|| refuse(format!("there is no node {node}")))?
                    .memory = *memory;
                Ok(Applied::Ok)
            }
            Command::FsCreate { .. }
            | Command::FsGrow { .. }
            | Command::Heal
            | Command::HealNeediestFirst
            | Command::FirstNodesDown { .. } => unreachable!("`legacy` applies {command:?}"),
        }
    }
}
