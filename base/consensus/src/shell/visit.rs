//! Lets a node talk to its peers without taking part in the cluster, and without saving anything.

use super::identity::Identity;
use super::state::{StateDir, StateError};
use crate::raft::refound::newest;
use crate::store::Store;
use cluster::config::{Config, Level};
use cluster::ids::Incarnation;
use cluster::{MemberList, Transport};
use network::{QuicOptions, QuicTransport};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

/// What a stopped node needs to reach its peers.
pub struct Visit<'a> {
    pub(super) identity: &'a Identity,
    /// The node's last incarnation. A higher one would be that of the next daemon, and the others
    /// would see it end.
    pub(super) incarnation: Incarnation,
    /// The newest configuration that the node knows.
    pub config: Config,
}

impl StateDir {
    /// Prepares a visit, if the store is that of a cluster below [`Level::FLOOR`].
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn visit_below_floor(&self) -> Result<Option<Visit<'_>>, StateError> {
        let saved = self.store.load()?;
        if saved.snapshot.index == 0 {
            return Ok(None);
        }

        let config = newest(&saved).map_err(|e| StateError::Refused(e.to_string()))?;
        Ok((config.level < Level::FLOOR).then_some(Visit {
            identity: &self.identity,
            incarnation: saved.incarnation,
            config,
        }))
    }
}

impl Visit<'_> {
    /// Starts the transport. The caller must shut it down before the node starts.
    ///
    /// # Errors
    /// If the address is in use.
    pub async fn begin(&self, listen: SocketAddr) -> io::Result<Arc<QuicTransport>> {
        let options = QuicOptions {
            me: self.identity.node,
            incarnation: self.incarnation,
            listen,
            identity: self.identity.tls(),
            join: None,
            timing: self.identity.timing,
        };
        let transport = QuicTransport::start(options).await?;
        transport.configure(self.incarnation, &MemberList::from(&self.config));
        Ok(transport)
    }
}
