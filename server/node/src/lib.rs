//! `node`: composes the layers into a node, and holds its commands and its background work. It uses
//! no socket, file, thread or FUSE.
//!
//! The daemon and the simulator start the same [`Node`], each from its own [`Parts`]. Each *topic*
//! is a struct that owns its state, its tasks and its commands, and hands its facts for `status`
//! over as one value. Its fields are private. A module imports only from the rows below its own.
//!
//! | modules | job |
//! |---|---|
//! | `node`, `testing` | starts and stops the topics, routes questions to them, and collects their facts |
//! | `disks`, `space`, `members` | disks, drains and removals; file systems, quotas, tenancies, trims and garbage collection; join tokens, labels and upgrades |
//! | `redundancy` | moves of copies, plans, healing and scrubs |
//! | `damage` | lost writes, lost blocks, `fsck`, and the repair after a revert |
//! | `snapshots` | snapshots, schedules, holds, restores and replications |
//! | `mounts` | open file systems, caches, the lists of mounts and locks, and absences |
//! | `health` | stalls, failing saves, downtimes and the load |
//! | `base`, `planted` | the layers, the machine, clocks, tasks, proposals, and questions to other nodes |

mod base;
mod damage;
mod disks;
mod health;
mod members;
mod mounts;
mod node;
pub mod planted;
mod redundancy;
mod snapshots;
mod space;
pub mod testing;

pub use base::history::{HistoryLog, LoggedEntry};
pub use base::host::{Backing, Host, SparseFile};
pub use base::notice::Notice;
pub use base::peers::{ProgramsAnswerer, ServicesAnswerer};
pub use base::questions::LoadCounters;
pub use base::{Answers, Deciders, NodeBase, find_node, in_full};
pub use damage::{DamageTopic, RECORD_FILE, Written, lost_writes};
pub use disks::{Device, DiskTopic, ProbeIntervals};
pub use health::{HealthTopic, Save};
pub use members::{MemberTopic, upgrade};
pub use mounts::{BeginningMount, CACHE_BYTES_MIN, ClusterMount, Memory, MountSearch, MountTopic};
pub use node::{Between, Node, Parts, Upkeep, cache_of, tags_beside};
pub use redundancy::{How, RedundancyTopic, Replacing, describe_balance};
pub use snapshots::{
    OwnRun, PreparedScope, Pulse, RestoreGuard, SnapshotHold, SnapshotTopic, UserSearch,
};
pub use space::{Accounts, Space, SpaceTopic};
