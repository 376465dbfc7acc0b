//! Finds a peer that is not at the address that the configuration records.
//!
//! A node that has moved tells the leader. If most nodes have moved, they must find each other
//! before they have one. So each peer can have a *hint*: a second address, which an administrator
//! has named, or from which the peer has called.
//!
//! Invariants:
//! - Only the key says who answers at an address. So a wrong hint does no harm.
//! - A hint ends when the recorded address changes.

use super::{Line, QuicTransport, Shared};
use cluster::VecMap;
use cluster::ids::NodeId;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

/// Administrators may filter the log by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "cluster::shell::transport::whereabouts";

/// How long a node tries only the recorded address.
const HEAD_START: Duration = Duration::from_millis(300);

impl QuicTransport {
    /// Also looks for a peer at this address.
    pub fn look_for(&self, node: NodeId, address: SocketAddr) {
        self.shared.set_hint(node, address);
    }

    /// The peers that do not answer, each with the addresses at which this node looks for it.
    #[must_use]
    pub fn missing_peers(&self) -> VecMap<NodeId, Vec<String>> {
        let mut missing = VecMap::new();
        for (node, peer) in self.shared.peers.read().iter() {
            if !peer.path.answers() {
                let mut addresses = vec![peer.addr.clone()];
                addresses.extend(peer.hint.clone());
                missing.insert(*node, addresses);
            }
        }
        missing
    }
}

impl Shared {
    fn set_hint(&self, node: NodeId, address: SocketAddr) {
        let mut peers = self.peers.write();
        let Some(peer) = peers.get_mut(&node) else {
            return;
        };
        let address = address.to_string();
        if peer.addr == address || peer.hint.as_ref() == Some(&address) {
            return;
        }

        tracing::info!(target: LOG_TARGET, peer = %node, "this node also looks for a peer at {address}");
        peer.hint = Some(address);
        peer.redial.notify_waiters();
    }

    /// Notes a call of a peer that has proved its key. A node calls from the socket on which it
    /// listens.
    pub(super) fn note_caller(&self, node: NodeId, from: SocketAddr) {
        let answers = self.peers.read().get(&node).map(|peer| peer.path.answers());
        if answers == Some(false) {
            self.set_hint(node, from);
        }
    }

    /// Connects to a peer at its recorded address, or else at its hint.
    pub(super) async fn find(
        &self,
        node: NodeId,
        recorded: &str,
        line: Line,
    ) -> io::Result<quinn::Connection> {
        let mut at_recorded = pin!(self.dial(node, recorded, line));
        let hint = self.peers.read().get(&node).and_then(|p| p.hint.clone());
        let Some(hint) = hint else {
            return at_recorded.await;
        };

        let mut at_hint = pin!(async {
            tokio::time::sleep(HEAD_START).await;
            self.dial(node, &hint, line).await
        });
        tokio::select! {
            biased;
            Ok(connection) = &mut at_recorded => Ok(connection),
            Ok(connection) = &mut at_hint => Ok(connection),
            else => Err(io::Error::other(format!("it is neither at {recorded} nor at {hint}"))),
        }
    }
}
