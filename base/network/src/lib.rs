//! `network`: the [`Transport`] between real nodes. It sends messages over QUIC with mutual TLS
//! (`quinn`), and bulk data over TCP. A *tether* detects dead processes.
//!
//! The whole crate is a shell. It is apart from `cluster`, so that the layers and their unit tests
//! build without QUIC and TLS.
//!
//! Each node connects to every peer that it sends messages to, and accepts connections from its
//! peers. Replies travel on the node's own connection. The messages of one channel to one peer form
//! an ordered stream. When the stream breaks, the session ends for both nodes. If the peer cannot
//! be reached, messages can be lost without a broken stream. The next stream then reports the loss
//! first.
//!
//! Invariants:
//! - Those of [`Transport`].
//! - Only the hello is read from a stream until the other end has proved that it is the member that
//!   it claims to be (`members`).
//! - When [`QuicTransport::shutdown`] returns, both sockets are closed and the address can be bound
//!   again.
//!
//! Excludes: the making of certificates, joining, and the list of members (`consensus`).

#![allow(clippy::disallowed_methods, reason = "shells may read clocks")]

mod bulk;
pub mod decoders;
mod frame;
mod link;
mod measure;
mod members;
mod mtu;
mod places;
mod port;
mod probe;
mod records;
mod sessions;
mod silence;
mod socket;
mod tether;
mod tls;
mod whereabouts;

pub use port::bind_port;
pub use tls::{
    ALPN_JOIN, ALPN_MEMBER, TlsIdentity, crypto_provider, guest_config, is_certificate_of, key_of,
    node_name,
};

use cluster::Timing;
use cluster::gauge::Rates;
use cluster::ids::{Incarnation, NodeId};
use cluster::member_list::{MemberList, PeerAddr};
use cluster::transport::{
    Channel, Message, PathFault, Peer, PeerWatcher, Receipt, Receiver, Transport,
};
use cluster::{BoxFuture, VecMap, VecSet, watch};
use frame::Hello;
use link::{Link, Links};
use parking_lot::{Mutex, RwLock};
use quinn::Runtime;
use rustls_pki_types::CertificateDer;
use sessions::{Begun, Sessions};
use socket::Socket;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::task::JoinSet;

/// Administrators may filter the log by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "cluster::shell::transport";

/// The maximum duration of a handshake.
const CONNECT_MAX: Duration = Duration::from_secs(3);
/// The maximum number of connections that are served at the same time, including those of unknown
/// origin.
const CONNECTIONS_MAX: usize = 4096;
/// How long a shutdown waits until its connections have ended.
const TELL_MAX: Duration = Duration::from_millis(500);
/// The pause after a failed attempt, so that a peer that is down causes no load.
const RETRY: Duration = Duration::from_millis(100);

/// Serves connections of nodes that want to join (ALPN `pulsar-join/2`). Data from them cannot be
/// trusted.
pub trait JoinHandler: Send + Sync + 'static {
    /// Serves the joining node until it is admitted or refused.
    fn join(&self, connection: quinn::Connection) -> BoxFuture<'static, ()>;
}

/// Settings of the transport.
pub struct QuicOptions {
    /// The id of this node.
    pub me: NodeId,
    /// The incarnation of this process.
    pub incarnation: Incarnation,
    /// The address to listen on, with UDP for messages, and TCP for bulk data and tethers.
    pub listen: SocketAddr,
    /// This node's certificate and key.
    pub identity: TlsIdentity,
    /// Serves joining nodes. Only on members that can admit nodes.
    pub join: Option<Arc<dyn JoinHandler>>,
    /// The cluster's timing, which says how long a peer may be silent.
    pub timing: Timing,
}

struct PeerState {
    addr: String,
    /// Another address at which the peer may be (`whereabouts`).
    hint: Option<String>,
    /// The newest known incarnation of the peer, from the configuration or its hello.
    life: Incarnation,
    /// The newest incarnation from a hello alone.
    greeted: Option<Incarnation>,
    links: Links,
    path: Arc<probe::Path>,
    /// Signalled when the peer has just responded or has a new address. Pending connection attempts
    /// then start again.
    redial: Arc<tokio::sync::Notify>,
    /// One connection for each [`Line`].
    connections: [Arc<Slot>; 3],
}

/// The purpose of a connection to a peer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Line {
    /// The probes, and all channels but `Membership`.
    Layers,
    Membership,
    /// The datagrams that measure the loss of packets.
    Gauge,
}

impl Line {
    fn of(channel: Channel) -> Line {
        if channel == Channel::Membership {
            Line::Membership
        } else {
            Line::Layers
        }
    }
}

/// A connection that several links share.
#[derive(Default)]
struct Slot {
    connection: tokio::sync::Mutex<Option<quinn::Connection>>,
    /// The number of failed attempts. One failure counts for all tasks that waited for the attempt.
    failures: AtomicU64,
}

/// The receiver of each channel's messages.
type Receivers = [Option<Arc<dyn Receiver>>; Channel::ALL.len()];

/// The transport's state. Its tasks hold only weak references to it.
pub(crate) struct Shared {
    me: NodeId,
    cluster: [u8; 16],
    timing: Mutex<Timing>,
    /// The silence after which the connection to a peer is closed.
    idle: watch::Sender<Duration>,
    /// The authority of a cluster from an earlier release.
    authority: Option<CertificateDer<'static>>,
    incarnation: watch::Sender<Incarnation>,
    endpoint: quinn::Endpoint,
    socket: Arc<Socket>,
    client: quinn::ClientConfig,
    server: quinn::ServerConfig,
    /// Connects to peers for bulk data.
    connector: Arc<rustls::ClientConfig>,
    peers: RwLock<VecMap<NodeId, PeerState>>,
    /// The members, as far as this node knows.
    member_list: RwLock<MemberList>,
    /// Whether this node knows the members.
    is_configured: watch::Sender<bool>,
    /// Held while this node asks its peers for a newer member list.
    asking: tokio::sync::Mutex<()>,
    /// Whether this node knows that the cluster has removed it.
    removed: watch::Sender<bool>,
    /// The address at which this node runs already, if a peer has refused this process as a clone.
    original: watch::Sender<Option<String>>,
    places: Mutex<VecMap<NodeId, places::PeerPlace>>,
    receivers: watch::Sender<Receivers>,
    /// The number of the last incoming session.
    last_session: AtomicU64,
    sessions: Sessions,
    watcher: RwLock<Option<Arc<dyn PeerWatcher>>>,
    runtime: tokio::runtime::Handle,
    /// Messages of this node to itself.
    local: Links,
    /// `None` after the shutdown. Then no task can start.
    tasks: Mutex<Option<JoinSet<()>>>,
    join: Option<Arc<dyn JoinHandler>>,
}

fn channel_index(channel: Channel) -> usize {
    channel as usize - 1
}

/// The transport of the daemons.
pub struct QuicTransport {
    shared: Arc<Shared>,
}

impl QuicTransport {
    /// Binds the sockets and starts to accept connections.
    ///
    /// # Errors
    /// If the address is in use, or the identity is not usable.
    pub fn start(options: QuicOptions) -> BoxFuture<'static, io::Result<Arc<Self>>> {
        Box::pin(async move {
            let idle = silence::idle_of(&options.timing);
            let transport = Arc::new(tls::transport_config(idle)?);
            let server = tls::server_tls(&options.identity)?;
            let client = tls::client_tls(&options.identity)?;
            let (acceptor, connector) = tls::for_records(server.clone(), client.clone());
            let server = tls::server_config(server, transport.clone())?;
            let client = tls::client_config(client, transport)?;

            let (listener, socket) = bind_port(options.listen).await?;
            let mut config = quinn::EndpointConfig::default();
            config
                .max_udp_payload_size(9_000)
                .map_err(io::Error::other)?;

            let socket = Arc::new(Socket::new(quinn::TokioRuntime.wrap_udp_socket(socket)?)?);
            let runtime = Arc::new(quinn::TokioRuntime);
            let endpoint = quinn::Endpoint::new_with_abstract_socket(
                config,
                Some(server.clone()),
                socket.clone(),
                runtime,
            )?;
            let shared = Arc::new(Shared {
                me: options.me,
                cluster: options.identity.cluster,
                timing: Mutex::new(options.timing),
                idle: watch::Sender::new(idle),
                authority: options.identity.authority,
                incarnation: watch::Sender::new(options.incarnation),
                endpoint: endpoint.clone(),
                socket,
                client,
                server,
                connector,
                peers: RwLock::default(),
                member_list: RwLock::default(),
                is_configured: watch::Sender::new(false),
                asking: tokio::sync::Mutex::default(),
                removed: watch::Sender::new(false),
                original: watch::Sender::new(None),
                places: Mutex::default(),
                receivers: watch::Sender::new(Receivers::default()),
                last_session: AtomicU64::new(1),
                sessions: Sessions::default(),
                watcher: RwLock::default(),
                runtime: tokio::runtime::Handle::current(),
                local: std::array::from_fn(|_| Arc::default()),
                tasks: Mutex::new(None),
                join: options.join,
            });

            let mut tasks = JoinSet::new();
            tasks.spawn(boxed(tether::accept(
                Arc::downgrade(&shared),
                listener,
                acceptor,
            )));
            tasks.spawn(boxed(accept(Arc::downgrade(&shared), endpoint)));

            for channel in Channel::ALL {
                let link = link::of(&shared.local, channel).clone();
                tasks.spawn(boxed(link::deliver_locally(
                    Arc::downgrade(&shared),
                    channel,
                    link,
                )));
            }

            *shared.tasks.lock() = Some(tasks);
            Ok(Arc::new(QuicTransport { shared }))
        })
    }

    /// The address that the transport listens on.
    ///
    /// # Errors
    /// If the socket is gone.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.shared.endpoint.local_addr()
    }

    /// Becomes true when the cluster has removed this node.
    #[must_use]
    pub fn removed(&self) -> watch::Receiver<bool> {
        self.shared.removed.subscribe()
    }

    /// Gets the address at which this node runs already, when a peer refuses it as a clone.
    #[must_use]
    pub fn original(&self) -> watch::Receiver<Option<String>> {
        self.shared.original.subscribe()
    }

    /// Ends all tasks and connections, and releases the address. Waits briefly until the peers are
    /// notified, although they would also detect the shutdown.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let tasks = self.shared.tasks.lock().take();
            self.shared.endpoint.close(0u32.into(), b"shutting down");
            if let Some(mut tasks) = tasks {
                tasks.shutdown().await;
            }
            let _ = tokio::time::timeout(TELL_MAX, self.shared.endpoint.wait_idle()).await;
            self.shared.socket.release();
        })
    }
}

impl Drop for QuicTransport {
    fn drop(&mut self) {
        self.shared.endpoint.close(0u32.into(), b"gone");
        // A `JoinSet` aborts its tasks when it is dropped.
        drop(self.shared.tasks.lock().take());
    }
}

impl Transport for QuicTransport {
    fn local(&self) -> NodeId {
        self.shared.me
    }

    fn send(&self, to: NodeId, channel: Channel, message: Message) {
        self.send_counted(to, channel, message, Box::new(()));
    }

    fn send_counted(&self, to: NodeId, channel: Channel, message: Message, receipt: Receipt) {
        if to == self.shared.me {
            link::of(&self.shared.local, channel).push(message, receipt);
            return;
        }
        if let Some(peer) = self.shared.peers.read().get(&to) {
            if !matches!(channel, Channel::Membership | Channel::Raft) {
                cluster::shell::tally::MESSAGES.count();
            }
            link::of(&peer.links, channel).push(message, receipt);
        } else {
            tracing::debug!(
                target: LOG_TARGET,
                peer = %to,
                ?channel,
                "dropped a message for a node with no known address"
            );
        }
    }

    fn register(&self, channel: Channel, receiver: Arc<dyn Receiver>) {
        self.shared
            .receivers
            .send_modify(|r| r[channel_index(channel)] = Some(receiver));
    }

    fn configure(&self, incarnation: Incarnation, member_list: &MemberList) {
        self.shared
            .incarnation
            .send_if_modified(|i| std::mem::replace(i, incarnation) != incarnation);
        Shared::learn(&self.shared, member_list);
        self.shared.is_configured.send_replace(true);
    }

    fn set_timing(&self, timing: Timing) {
        if let Err(e) = self.shared.set_timing(timing) {
            tracing::warn!(target: LOG_TARGET, "the connections keep their old time limit: {e}");
        }
    }

    fn watch(&self, watcher: Arc<dyn PeerWatcher>) {
        *self.shared.watcher.write() = Some(watcher);
    }

    fn path_faults(&self) -> VecMap<NodeId, PathFault> {
        self.shared
            .peers
            .read()
            .iter()
            .filter_map(|(node, peer)| Some((*node, peer.path.fault()?)))
            .collect()
    }

    fn narrow_paths(&self) -> VecSet<NodeId> {
        let is_narrow = |link: &Arc<Link>| link.is_narrow.load(Ordering::Relaxed);
        let peers = self.shared.peers.read();
        peers
            .iter()
            .filter(|(_, peer)| peer.links.iter().any(is_narrow))
            .map(|(node, _)| *node)
            .collect()
    }

    fn path_rates(&self) -> VecMap<NodeId, Rates> {
        let peers = self.shared.peers.read();
        peers
            .iter()
            .map(|(node, peer)| (*node, peer.path.gauge.lock().rates()))
            .collect()
    }

    fn strides(&self, to: NodeId, channel: Channel) -> u64 {
        self.shared.peers.read().get(&to).map_or(0, |peer| {
            link::of(&peer.links, channel)
                .strides
                .load(Ordering::Relaxed)
        })
    }
}

impl Shared {
    fn receiver(&self, channel: Channel) -> Option<Arc<dyn Receiver>> {
        self.receivers.borrow()[channel_index(channel)].clone()
    }

    fn session_ended(&self, node: NodeId, channel: Channel) {
        if let Some(r) = self.receiver(channel) {
            r.session_ended(node);
        }
    }

    fn set_peer(shared: &Arc<Shared>, node: NodeId, peer: &PeerAddr) {
        let mut peers = shared.peers.write();
        if let Some(known) = peers.get_mut(&node) {
            let is_news = known.addr != peer.addr || known.life < peer.incarnation;
            if known.addr != peer.addr {
                known.hint = None;
            }
            peer.addr.clone_into(&mut known.addr);
            known.life = known.life.max(peer.incarnation);
            if is_news {
                known.redial.notify_waiters();
            }
            return;
        }

        let mut tasks = shared.tasks.lock();
        let Some(tasks) = tasks.as_mut() else { return };
        let links: Links = std::array::from_fn(|_| Arc::new(Link::default()));
        for channel in Channel::ALL {
            let link = link::of(&links, channel).clone();
            tasks.spawn_on(
                boxed(link::run(Arc::downgrade(shared), node, channel, link)),
                &shared.runtime,
            );
        }

        let path = Arc::<probe::Path>::default();
        tasks.spawn_on(
            boxed(probe::run(Arc::downgrade(shared), node, path.clone())),
            &shared.runtime,
        );

        tasks.spawn_on(
            boxed(measure::run(
                Arc::downgrade(shared),
                node,
                path.clone(),
                links.clone(),
            )),
            &shared.runtime,
        );

        tasks.spawn_on(
            boxed(tether::watch(Arc::downgrade(shared), node, path.clone())),
            &shared.runtime,
        );

        let connections = std::array::from_fn(|_| Arc::default());
        peers.insert(
            node,
            PeerState {
                addr: peer.addr.clone(),
                hint: None,
                life: peer.incarnation,
                greeted: None,
                links,
                path,
                redial: Arc::default(),
                connections,
            },
        );
    }

    /// The peer has responded. Restarts pending connection attempts, which send packets at ever
    /// longer intervals. Returns the signal that wakes these attempts.
    fn redial(&self, node: NodeId) -> Option<Arc<tokio::sync::Notify>> {
        let redial = self.peers.read().get(&node)?.redial.clone();
        redial.notify_waiters();
        Some(redial)
    }

    fn has_peer(&self, node: NodeId) -> bool {
        self.peers.read().contains_key(&node)
    }

    fn address_and_life(&self, node: NodeId) -> Option<(String, Incarnation)> {
        self.peers
            .read()
            .get(&node)
            .map(|p| (p.addr.clone(), p.life))
    }

    /// All incarnations of a peer up to `upto` have ended. Drops the connections to them. The next
    /// process does not know these, so messages on them would be lost until they time out.
    fn process_gone(&self, node: NodeId, upto: Incarnation) {
        let connections = self.peers.read().get(&node).map(|p| p.connections.clone());
        for cell in connections.into_iter().flatten() {
            // A pending connection attempt either reaches the new process or fails.
            if let Ok(mut connection) = cell.connection.try_lock()
                && let Some(connection) = connection.take()
            {
                connection.close(6u32.into(), b"your process was presumed dead");
            }
        }

        let watcher = self.watcher.read().clone();
        if let Some(w) = watcher {
            w.process_gone(node, upto);
        }
    }

    /// Returns a connection to a peer. Connects if there is none.
    async fn connect(&self, node: NodeId, line: Line) -> io::Result<quinn::Connection> {
        let unknown = || io::Error::other("the node's address is not known");
        let (cell, redial) = self
            .peers
            .read()
            .get(&node)
            .map(|p| (p.connections[line as usize].clone(), p.redial.clone()))
            .ok_or_else(unknown)?;
        let failures = cell.failures.load(Ordering::Acquire);
        let mut connection = cell.connection.lock().await;
        if let Some(c) = connection.as_ref().filter(|c| c.close_reason().is_none()) {
            return Ok(c.clone());
        }

        let silent = || io::Error::new(io::ErrorKind::TimedOut, "the peer does not answer");
        if cell.failures.load(Ordering::Acquire) != failures {
            return Err(silent());
        }

        *connection = None;
        let attempts = async {
            loop {
                let again = redial.notified();
                let (addr, _) = self.address_and_life(node).ok_or_else(unknown)?;
                tokio::select! {
                    biased;
                    made = self.find(node, &addr, line) => return made,
                    () = again => {}
                }
            }
        };

        let made = tokio::time::timeout(CONNECT_MAX, attempts)
            .await
            .unwrap_or_else(|_| Err(silent()));
        match made {
            Ok(c) => {
                *connection = Some(c.clone());
                Ok(c)
            }
            Err(e) => {
                cell.failures.fetch_add(1, Ordering::AcqRel);
                // Pause while holding the lock, so that the attempts of other channels also wait.
                tokio::time::sleep(RETRY).await;
                Err(e)
            }
        }
    }

    async fn dial(&self, node: NodeId, addr: &str, line: Line) -> io::Result<quinn::Connection> {
        let addr = tokio::net::lookup_host(addr)
            .await?
            .next()
            .ok_or_else(|| io::Error::other(format!("{addr} has no address")))?;
        let idle = self.idle();
        let config = self.client_for(line, idle)?;
        let connecting = self
            .endpoint
            .connect_with(config, addr, &node_name(node, &self.cluster));
        let connection = connecting
            .map_err(io::Error::other)?
            .await
            .map_err(io::Error::other)?;
        let certificate = certificate_of(&connection)
            .ok_or_else(|| io::Error::other("it presented no certificate"))?;
        self.check(node, &certificate, &connection)?;
        if idle != self.idle() {
            silence::close_outdated(&connection);
        }
        Ok(connection)
    }

    /// Records the incarnation in a peer's hello. If it is new, all older ones have ended.
    fn greeted(&self, hello: Hello) {
        let mut peers = self.peers.write();
        let Some(p) = peers.get_mut(&hello.node) else {
            return;
        };
        let known = p.greeted.unwrap_or(p.life);
        p.greeted = p.greeted.max(Some(hello.incarnation));
        if known < hello.incarnation {
            p.life = p.life.max(hello.incarnation);
            p.redial.notify_waiters();
            drop(peers);
            self.process_gone(hello.node, Incarnation(hello.incarnation.0 - 1));
        }
    }
}

/// Gives all tasks one type, because Rust compiles tokio's code for tasks again for each type of
/// future.
fn boxed(task: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
    Box::pin(task)
}

async fn accept(shared: Weak<Shared>, endpoint: quinn::Endpoint) {
    let mut tasks = JoinSet::new();
    while let Some(incoming) = endpoint.accept().await {
        while tasks.try_join_next().is_some() {}
        if tasks.len() >= CONNECTIONS_MAX {
            incoming.refuse();
            continue;
        }
        let shared = shared.clone();
        tasks.spawn(async move {
            let from = incoming.remote_address();
            if let Err(e) = connection(shared, incoming).await {
                tracing::debug!(target: LOG_TARGET, %from, "a connection ended: {e}");
            }
        });
    }
}

/// The certificate of the other end.
pub fn certificate_of(connection: &quinn::Connection) -> Option<CertificateDer<'static>> {
    let chain = connection
        .peer_identity()?
        .downcast::<Vec<CertificateDer<'static>>>()
        .ok()?;
    chain.into_iter().next()
}

async fn connection(shared: Weak<Shared>, incoming: quinn::Incoming) -> io::Result<()> {
    let Some(mut idle) = shared.upgrade().map(|shared| shared.idle.subscribe()) else {
        return Ok(());
    };
    let connection = tokio::time::timeout(CONNECT_MAX, incoming.into_future())
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the handshake timed out"))?
        .map_err(io::Error::other)?;
    let alpn = connection
        .handshake_data()
        .and_then(|d| d.downcast::<quinn::crypto::rustls::HandshakeData>().ok())
        .and_then(|d| d.protocol);
    if alpn.as_deref() == Some(ALPN_JOIN) {
        let join = shared.upgrade().and_then(|s| s.join.clone());
        match join {
            Some(join) => join.join(connection).await,
            None => connection.close(3u32.into(), b"this node does not accept joins; ask a voter"),
        }
        return Ok(());
    }

    let Some(certificate) = certificate_of(&connection) else {
        connection.close(
            members::NOT_THAT_NODE.into(),
            b"a node's certificate is needed",
        );
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "a connection without a certificate was refused",
        ));
    };

    let mut tasks = JoinSet::new();
    let end = loop {
        let shared = shared.clone();
        let connection = connection.clone();
        let certificate = certificate.clone();
        tokio::select! {
            biased;
            Ok(()) = idle.changed() => {
                silence::close_outdated(&connection);
                continue;
            }
            stream = connection.accept_uni() => match stream {
                Ok(stream) => {
                    let serve = inbound(shared, Some(connection.clone()), certificate, stream);
                    tasks.spawn(boxed(serve))
                }
                Err(e) => break e,
            },
            streams = connection.accept_bi() => match streams {
                Ok(streams) => {
                    let answer = members::answer(shared, connection.clone(), certificate, streams);
                    tasks.spawn(boxed(answer))
                }
                Err(e) => break e,
            },
        };
        while tasks.try_join_next().is_some() {}
    };

    // The streams end with the connection, and each task must then notify its channel. So wait for
    // them instead of aborting them.
    while tasks.join_next().await.is_some() {}
    Err(io::Error::other(end))
}

/// Waits until a channel has registered its receiver, and returns it. A message that is dropped
/// earlier would be lost without a notification. `None` if the transport is gone.
async fn started(
    receivers: &mut watch::Receiver<Receivers>,
    channel: Channel,
) -> Option<Arc<dyn Receiver>> {
    let at = channel_index(channel);
    receivers.wait_for(|r| r[at].is_some()).await.ok()?;
    receivers.borrow()[at].clone()
}

/// Serves one stream, with the messages of one channel from one incarnation of a peer, in order.
/// `connection`: the QUIC connection that carries the stream; `None` for TCP.
async fn inbound(
    shared: Weak<Shared>,
    connection: Option<quinn::Connection>,
    certificate: CertificateDer<'static>,
    mut stream: impl AsyncRead + Unpin,
) {
    let hello = tokio::time::timeout(CONNECT_MAX, Hello::read(&mut stream)).await;
    let hello = hello.unwrap_or_else(|_| {
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the peer sent no hello in time",
        ))
    });
    let hello = match hello {
        Ok(hello) => hello,
        Err(e) => {
            tracing::warn!(target: LOG_TARGET, "refused a stream from a peer: {e}");
            if let Some(connection) = &connection {
                connection.close(5u32.into(), b"bad hello");
            }
            return;
        }
    };

    let Some(strong) = shared.upgrade() else {
        return;
    };
    if !Shared::admit(&strong, hello.node, &certificate, connection.as_ref()).await {
        return;
    }

    strong.greeted(hello);
    match strong.sessions.begin(hello) {
        Begun::First => {}
        Begun::AfterLoss => strong.session_ended(hello.node, hello.channel),
        Begun::TooLate => return,
    }

    let session = strong.last_session.fetch_add(1, Ordering::Relaxed);
    let from = Peer {
        node: hello.node,
        incarnation: hello.incarnation,
        session,
    };
    let mut receivers = strong.receivers.subscribe();
    drop(strong);

    let why = loop {
        match frame::read(hello.channel, &mut stream).await {
            Ok(Some(message)) => {
                let Some(receiver) = started(&mut receivers, hello.channel).await else {
                    return;
                };
                if !shared
                    .upgrade()
                    .is_some_and(|s| s.sessions.is_newest(hello))
                {
                    return;
                }
                receiver.receive(from, message);
            }
            Ok(None) => break "the peer closed it".to_owned(),
            Err(e) => break e.to_string(),
        }
    };

    if let Some(shared) = shared.upgrade() {
        tracing::debug!(
            target: LOG_TARGET,
            peer = %hello.node,
            channel = ?hello.channel,
            "an incoming session is over: {why}"
        );
        if shared.sessions.end(hello) {
            shared.session_ended(hello.node, hello.channel);
        }
    }
}
