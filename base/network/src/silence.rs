//! How long a peer may be silent before its connections end. That follows the cluster's timing.
//!
//! The two ends of a QUIC connection agree on the limit in their handshake, and take the shorter
//! one. So a node with a new limit closes its connections in both directions. The connections after
//! the second node's change then have the new limit.

use super::{Line, Shared, measure, tls};
use cluster::Timing;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// A connection that is silent for the cluster's time `dead` is closed, but never sooner than this.
const IDLE_MIN: Duration = Duration::from_secs(3);
/// Closes a connection that has the limit of an earlier timing.
const OUTDATED: u32 = 12;

pub(super) fn idle_of(timing: &Timing) -> Duration {
    timing.dead.max(IDLE_MIN)
}

pub(super) fn close_outdated(connection: &quinn::Connection) {
    connection.close(OUTDATED.into(), b"the timings have changed");
}

impl Shared {
    pub(super) fn timing(&self) -> Timing {
        *self.timing.lock()
    }

    pub(super) fn idle(&self) -> Duration {
        *self.idle.borrow()
    }

    /// The settings of a new connection to a peer.
    pub(super) fn client_for(&self, line: Line, idle: Duration) -> io::Result<quinn::ClientConfig> {
        let transport = if line == Line::Gauge {
            measure::transport_config(idle)?
        } else {
            tls::transport_config(idle)?
        };
        let mut client = self.client.clone();
        client.transport_config(Arc::new(transport));
        Ok(client)
    }

    pub(super) fn set_timing(&self, timing: Timing) -> io::Result<()> {
        *self.timing.lock() = timing;
        let idle = idle_of(&timing);
        if idle == self.idle() {
            return Ok(());
        }

        let mut server = self.server.clone();
        server.transport_config(Arc::new(tls::transport_config(idle)?));
        self.endpoint.set_server_config(Some(server));

        // The tasks of incoming connections and of pending attempts see this change themselves.
        self.idle.send_replace(idle);
        for peer in self.peers.read().values() {
            for slot in &peer.connections {
                if let Ok(connection) = slot.connection.try_lock()
                    && let Some(connection) = &*connection
                {
                    close_outdated(connection);
                }
            }
        }
        Ok(())
    }
}
