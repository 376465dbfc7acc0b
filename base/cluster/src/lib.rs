//! `cluster`: the base that every layer of Pulsar shares.
//!
//! It defines the replicated *configuration* (members, disks, mirrors with their in-sync sets, file
//! systems, the epoch number), and the *messaging* between nodes. That carries the messages of the
//! other layers as opaque bytes and never interprets them.
//!
//! The upper layers use the vocabulary (`ids`, `time`, `config`) and the interfaces (`Cluster`,
//! `Transport`). Only modules under `shell` touch the operating system. `config` and `planner`
//! (where copies go) have no clock and no I/O.
//!
//! `config` is the state machine that Raft replicates, and its module `legacy` replays the logs of
//! older releases. `numbering` chooses the inode numbers that programs see.
//!
//! Excludes: Raft and membership, which implement [`Cluster`] (`consensus`), and the sockets, which
//! implement [`Transport`] (`network`).

pub mod buffer;
pub mod calls;
pub mod config;
mod encoding;
pub mod gauge;
pub mod ids;
pub mod link;
pub mod member_list;
pub mod node;
pub mod numbering;
pub mod planner;
pub mod planted;
pub mod prng;
pub mod shell;
mod sorted;
pub mod testing;
pub mod time;
mod timing;
pub mod transport;
pub mod unflushed;
pub mod watch;

pub use config::{Command, Config};
pub use encoding::{DecodeError, EncodeError, undecodable};
pub use ids::{BLOCK_SIZE, BlockNo, DiskId, Epoch, FsId, Incarnation, MirrorId, NodeId, Revision};
pub use member_list::{MemberList, PeerAddr};
pub use node::{Cluster, Layer, ProposeError, View};
pub use sorted::{VecMap, VecSet};
pub use time::Instant;
pub use timing::Timing;
pub use transport::{Channel, Message, Peer, PeerWatcher, Receiver, Transport};

/// A boxed future, for interfaces that are used as trait objects.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn std::future::Future<Output = T> + Send + 'a>>;
