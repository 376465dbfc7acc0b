//! Assembles the cluster part of a daemon: state directory, clock, QUIC transport, and the node
//! that runs on them.

use super::driver::{ClusterNode, Options, StartError, start};
use super::identity::{Contact, Identity, IdentityError, JoinToken, random};
use super::join::{Handler, JoinServer};
use super::patient_file::WriteFailure;
use super::state::{StateDir, StateLock};
use crate::raft::refound::newest;
use crate::store::Store;
use cluster::config::Command;
use cluster::ids::{Incarnation, NodeId};
use cluster::node::{Cluster, ProposeError};
use cluster::shell::clock::BootClock;
use cluster::watch;
use network::{JoinHandler, QuicOptions, QuicTransport};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The running cluster part of a daemon.
pub struct Running {
    /// The cluster, for the layers above.
    pub cluster: Arc<ClusterNode>,
    /// The transport for messages to other nodes.
    pub transport: Arc<QuicTransport>,
    /// This node's identity.
    pub identity: Identity,
    join: Arc<JoinServer>,
    /// The error while the configuration cannot be written. The store repeats the write meanwhile.
    pub store_failure: watch::Receiver<Option<WriteFailure>>,
    _lock: StateLock,
}

/// Why the cluster part did not start.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// A socket could not be bound.
    #[error("cannot listen on {addr} (UDP and TCP): {source}")]
    Listen {
        /// The address that could not be bound.
        addr: SocketAddr,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// The node did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A key or a random number could not be generated.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Runs a node from its state directory (see [`super::state::open`]). Its sockets are bound to
/// `listen`. `addr` is the `host:port` at which the others reach it, if that has changed since it
/// joined.
pub async fn launch(
    state: StateDir,
    listen: SocketAddr,
    addr: Option<String>,
) -> Result<Running, LaunchError> {
    let StateDir {
        identity,
        store,
        peers,
        disks,
        run_note,
        lock,
    } = state;
    let saved = store.load().map_err(StartError::from)?;
    let life = saved.incarnation;
    let config = newest(&saved).unwrap_or_default();
    let store_failure = store.repeat_failed_writes();
    let join = JoinServer::new(identity.timing);
    let transport = QuicTransport::start(QuicOptions {
        me: identity.node,
        // `start` sets the real one before the transport knows any peer.
        incarnation: Incarnation(life.0 + 1),
        listen,
        identity: identity.tls(),
        join: Some(Arc::new(Handler(Arc::clone(&join))) as Arc<dyn JoinHandler>),
        timing: config.timeouts(identity.timing).leases,
    })
    .await
    .map_err(|source| LaunchError::Listen {
        addr: listen,
        source,
    })?;

    let key = identity.key_hash();
    let cluster = start(Options {
        me: identity.node,
        addr: Some(addr.unwrap_or_else(|| identity.addr.clone())),
        peers,
        store: Arc::new(store),
        disks,
        run_note,
        transport: transport.clone(),
        clock: Arc::new(BootClock::default()),
        seed: u64::from_le_bytes(random()?),
        timing: identity.timing,
    })?;

    join.serve(&cluster);
    if let Some(key) = key {
        tokio::spawn(register_key(Arc::downgrade(&cluster), identity.node, key));
    }
    Ok(Running {
        cluster,
        transport,
        identity,
        join,
        store_failure,
        _lock: lock,
    })
}

/// Registers the key of a node that joined before the configuration had keys.
async fn register_key(cluster: Weak<ClusterNode>, node: NodeId, key: [u8; 32]) {
    let Some(mut views) = cluster.upgrade().map(|cluster| cluster.view()) else {
        return;
    };
    // The leader may refuse this node until its key is known. Other members forward the request.
    while views
        .wait_for(|view| view.config.nodes.contains_key(&node))
        .await
        .is_ok()
    {
        let is_known = views
            .borrow()
            .config
            .nodes
            .get(&node)
            .is_none_or(|node| node.key.is_some());
        let Some(cluster) = cluster.upgrade().filter(|_| !is_known) else {
            return;
        };

        match cluster.propose(Command::NodeKey { node, key }).await {
            Err(ProposeError::Unavailable) => {}
            Err(ProposeError::Refused(why)) => {
                return tracing::error!("cannot register this node's key with the cluster: {why}");
            }
            Ok(_) => return,
        }
    }
}

impl Running {
    /// Lets join tokens expire by this date, in seconds since 1970, instead of this machine's own.
    pub fn follow_date(&self, date: impl Fn() -> u64 + Send + Sync + 'static) {
        self.join.follow_date(Box::new(date));
    }

    /// Creates a join token that expires after `lifetime` and admits `uses` machines (`None`: any
    /// number).
    pub async fn token(
        &self,
        lifetime: Duration,
        uses: Option<u32>,
    ) -> Result<JoinToken, ProposeError> {
        let view = self.cluster.view().borrow().clone();
        // Includes this node even if it has only just started and is not up in the configuration
        // yet.
        let me = self.identity.node;
        let up = view
            .config
            .nodes
            .iter()
            .filter(|(id, node)| node.up || **id == me);
        let own_key = self.identity.key_hash();
        let key_of = |id: &NodeId, key: Option<[u8; 32]>| key.or(own_key.filter(|_| *id == me));
        let mut members =
            Vec::from_iter(up.filter_map(|(id, node)| {
                Some(Contact::new(*id, &node.addr, &key_of(id, node.key)?))
            }));

        // This node comes first, because it is known to be running.
        members.sort_by_key(|contact| (contact.node != me, contact.node));
        let refused = |e: IdentityError| ProposeError::Refused(e.to_string());
        let token = JoinToken::create(self.identity.cluster, members).map_err(refused)?;
        let expires_unix = self.join.date_s().saturating_add(lifetime.as_secs());
        self.cluster
            .propose(Command::TokenIssue {
                hash: token.hash().map_err(refused)?,
                expires_unix,
                uses,
            })
            .await?;
        Ok(token)
    }

    /// Stops everything and closes the connections to the peers.
    pub async fn shutdown(&self) {
        self.cluster.stop().await;
        self.transport.shutdown().await;
    }
}
