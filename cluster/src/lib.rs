//! `cluster`: the base that every layer of Pulsar shares.
//!
//! It owns the replicated *configuration* (members, disks, mirrors with their in-sync sets, file systems, the epoch number),
//! *membership* (heartbeats, node leases, epochs with layer-by-layer recovery) and *messaging* between nodes. It carries the
//! messages of the other layers as opaque bytes and never interprets them.
//!
//! The upper layers use the vocabulary (`ids`, `time`, `config`) and the interfaces (`Cluster`, `Transport`). Only modules
//! under `shell` touch the operating system.
//!
//! These cores have no clock and no I/O: `config` (the replicated configuration), `planner` (where copies go), `machine`
//! (applies each request once), `raft` (agreement), `membership` (leases, failure detection, the recovery barrier).
//! `shell::driver` runs them, both in a daemon and in the simulator.
//!
//! # How a daemon is put together
//!
//! ```no_run
//! use cluster::shell::{identity::JoinToken, join, launch, state};
//! use cluster::{Cluster, membership::Timing};
//! # use std::{path::Path, time::Duration};
//! # async fn example(dir: &Path, listen: std::net::SocketAddr) -> Result<(), Box<dyn std::error::Error>> {
//! // `pulsar init`: files only, no daemon runs yet.
//! let token = state::init(dir, "n1", "10.0.0.1:7440", "home", Timing::default())?.print();
//! // `pulsar join TOKEN`, on another machine: asks a running member, then files only.
//! let node = join::join(dir, &JoinToken::parse(&token)?, "n2", "10.0.0.2:7440").await?;
//! // `pulsard`, on every machine:
//! let state = state::open(dir)?;
//! let running = launch::launch(state, listen, None).await?;
//! let cluster = running.cluster.clone(); // an `Arc<dyn Cluster>` for the layers above
//! let _ = cluster.view();
//! // `pulsar token`, and the end:
//! let another = running.token(Duration::from_secs(3600), None).await?.print();
//! running.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! In every epoch in which its node is a member, each layer must call [`Cluster::finish`] for itself. A daemon that does not
//! run a layer must make that call for it, because the layers above wait until all nodes have finished.
//!
//! The simulator calls `shell::driver::start` with its own transport, clock and a `store::MemoryStore` that outlives the node.
//! `raft::bootstrap` fills the store of the first node. Joining nodes start with an empty one.

pub mod buffer;
pub mod config;
pub mod ids;
pub mod machine;
pub mod membership;
pub mod node;
pub mod planner;
pub mod prng;
pub mod raft;
pub mod roll;
pub mod shell;
pub mod store;
pub mod testing;
pub mod time;
pub mod transport;
pub mod watch;

pub use config::{Command, Config};
pub use ids::{BLOCK_SIZE, BlockNo, DiskId, Epoch, FsId, Incarnation, MirrorId, NodeId, Revision};
pub use node::{Cluster, Layer, ProposeError, View};
pub use roll::{PeerAddr, Roll};
pub use time::Instant;
pub use transport::{Channel, Message, Peer, PeerWatcher, Receiver, Transport};

/// A boxed future, for interfaces that are used as trait objects.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn std::future::Future<Output = T> + Send + 'a>>;
