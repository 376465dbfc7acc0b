//! Keeps a clone from taking the place of a node that runs.
//!
//! A clone has the key of its original, and so has a machine that has only moved. Only the old
//! address tells them apart: a running node sends its probes from there.
//!
//! Invariants:
//! - Nothing from a second address counts, until the first has shut down or has been silent for the
//!   time `dead`.
//! - A caller at its last address, or at the one in the configuration, never waits.

use super::{RETRY, Shared};
use cluster::ids::NodeId;
use quinn::{Connection, ConnectionError};
use std::net::SocketAddr;
use tokio::time::Instant;

/// Administrators may filter the log by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "cluster::shell::transport::places";

/// Closes the connection of a clone. The reason is the address of its original.
pub(super) const CLONE: u32 = 20;

/// Where and when a peer has last opened a stream.
pub(super) struct PeerPlace {
    /// A connection follows its peer if a router translates the address anew.
    connection: Connection,
    heard: Instant,
}

impl PeerPlace {
    fn has_shut_down(&self) -> bool {
        matches!(
            self.connection.close_reason(),
            Some(ConnectionError::ApplicationClosed(close)) if close.error_code == 0u32.into()
        )
    }
}

impl Shared {
    /// Whether the caller is the only process with this node's key. Closes its connection if not.
    pub(super) async fn takes_place(&self, node: NodeId, caller: &Connection) -> bool {
        // A process that has just ended may still have a probe under way.
        let proves_life = Instant::now() + self.timing().dead / 4;
        while let Err((original, heard)) = self.claim_place(node, caller) {
            if caller.close_reason().is_some() {
                return false;
            }
            if heard > proves_life {
                let clone = caller.remote_address();
                tracing::warn!(target: LOG_TARGET, %node, "refused a clone at {clone}: the node runs at {original}");
                caller.close(CLONE.into(), original.to_string().as_bytes());
                return false;
            }
            tokio::time::sleep(RETRY).await;
        }
        true
    }

    /// The error says where and when another process of the node has last spoken.
    fn claim_place(&self, node: NodeId, caller: &Connection) -> Result<(), (SocketAddr, Instant)> {
        let from = caller.remote_address();
        let is_recorded = {
            let member_list = self.member_list.read();
            let recorded = member_list.nodes.get(&node);
            recorded.is_some_and(|peer| peer.addr.parse() == Ok(from))
        };

        let mut places = self.places.lock();
        if let Some(place) = places.get(&node) {
            let address = place.connection.remote_address();
            let may_run = place.heard.elapsed() < self.timing().dead && !place.has_shut_down();
            if address != from && !is_recorded && may_run {
                return Err((address, place.heard));
            }
        }

        let place = PeerPlace {
            connection: caller.clone(),
            heard: Instant::now(),
        };
        places.insert(node, place);
        Ok(())
    }
}
