//! `consensus`: the nodes agree on the configuration, and on who is alive. It implements
//! [`cluster::Cluster`].
//!
//! These cores have no clock and no I/O: `machine` (applies each request once), `raft` (agreement),
//! `membership` (leases, failure detection, the recovery barrier). `shell::driver` runs them, both
//! in a daemon and in the simulator.
//!
//! `counts` tells a restored store from one that was only off. `shell` also has the state
//! directory, the certificates and the joining.
//!
//! No file data passes through this crate, so a quick build leaves it unoptimised. Only `reports`
//! and the crates above it may use it.
//!
//! # How a daemon is put together
//!
//! ```no_run
//! use consensus::shell::{identity::JoinToken, join, launch, state};
//! use cluster::{Cluster, Timing};
//! # use std::{error::Error, net::SocketAddr, path::Path, time::Duration};
//! # async fn example(dir: &Path, listen: SocketAddr) -> Result<(), Box<dyn Error>> {
//! // `pulsar init`: files only, no daemon runs yet.
//! let token = state::init(dir, "n1", "10.0.0.1:7440", "home", Timing::default())?.print();
//! // `pulsar join`, on another machine: asks a running member, then files only.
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
//! In every epoch in which its node is a member, each layer must call [`cluster::Cluster::finish`]
//! for itself. A daemon that does not run a layer must make that call for it, because the layers
//! above wait until all nodes have finished.
//!
//! The simulator calls `shell::driver::start` with its own transport, clock and a
//! `store::MemoryStore` that outlives the node. `raft::bootstrap` fills the store of the first
//! node. Joining nodes start with an empty one.

mod counts;
mod lineage;
pub mod machine;
pub mod membership;
mod pulses;
pub mod raft;
pub mod shell;
pub mod store;
pub mod testing;

pub use counts::{Counts, RunNote, SaveCount};
pub use raft::cold_start::ProceedError;

#[cfg(test)]
mod tests;
