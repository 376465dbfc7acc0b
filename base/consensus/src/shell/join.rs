//! Turns a machine into a node: it proves that it has a token, and gets an id.
//!
//! The exchange uses a QUIC connection of its own (ALPN `pulsar-join/2`) with one bidirectional
//! stream:
//!
//! 1. The new node compares the member's key with the one in the token. With the token's own key,
//!    it signs a value that only the two ends of this connection know.
//! 2. The member looks for the token in the configuration. It reads nothing else before that.
//! 3. The new node sends its key's hash, name, address and `Level`, and the member proposes it to
//!    the cluster. The member replies with the new node's id, and the members with their addresses
//!    and keys. If the join is refused, it replies with the reason.
//!
//! A machine with disks of this cluster first sends an empty request, and gets the configuration.
//! A [`Succession`] may then follow the level.
//!
//! Excludes: the format of a token (`identity`), how the new node comes up (`membership`, when its
//! daemon starts).

use super::driver::ClusterNode;
use super::identity::{Contact, Identity, IdentityError, JoinToken, NodeKey, Proof};
use super::state::{NewState, StateError};
use cluster::config::{Applied, Command, Config, Level, Succession};
use cluster::ids::NodeId;
use cluster::member_list::{MemberList, PeerAddr};
use cluster::node::{Cluster, ProposeError};
use cluster::shell::clock::unix_seconds;
use cluster::{BoxFuture, Timing, VecMap};
use network::{ALPN_JOIN, JoinHandler, certificate_of, guest_config, key_of, node_name};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;

/// Bytes of an encoded [`Proof`]: a key, and a signature with its length.
const PROOF_BYTES: usize = 32 + 1 + 64;
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// An answer can hold the configuration, which fits into one message between nodes.
const ANSWER_BYTES_MAX: usize = 8 << 20;
/// The maximum number of joins that are served at the same time.
const JOINS_MAX: usize = 4;
/// How long one join may take.
const JOIN_TIME: Duration = Duration::from_secs(30);
/// How long the proof may take to arrive.
const PROOF_TIME: Duration = Duration::from_secs(5);
/// How long a connection to one member may take.
const DIAL_TIME: Duration = Duration::from_secs(5);

/// Why joining failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The state directory cannot be used.
    #[error(transparent)]
    State(#[from] StateError),
    /// A key could not be generated.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// No member could be reached.
    #[error(
        "cannot join through any node that the token names ({0}); check that pulsard runs there \
         and that no firewall blocks UDP, or use a new token from 'pulsar token'"
    )]
    Unreachable(String),
    /// The cluster refused the join.
    #[error("the cluster refused: {0}")]
    Refused(String),
    /// The answer does not fit the request.
    #[error("a node sent an unexpected answer; check that it runs the same version")]
    Unexpected,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Request {
    key: [u8; 32],
    name: String,
    addr: String,
}

/// A request, with the level of the machine's program and its claim to a dead node's place.
pub(crate) type FullRequest = (Request, Level, Option<Succession>);

impl Request {
    fn command(&self, claim: Option<Succession>, token: [u8; 32]) -> Command {
        let Request { key, name, addr } = self.clone();
        match claim {
            Some(claim) => Command::NodeSucceed {
                claim,
                name,
                addr,
                key,
                token,
            },
            None => Command::NodeAdmit {
                name,
                addr,
                key,
                token,
            },
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    Welcome(Box<Welcome>),
    Refused(String),
    /// The configuration, and its encoded sections.
    Config(Box<Config>, Vec<u8>),
    /// The member is outside the majority, so its configuration may be old.
    CutOff,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Welcome {
    node: NodeId,
    cluster_name: String,
    timing: Timing,
    members: VecMap<NodeId, PeerAddr>,
}

/// Admits new nodes, on a member.
pub struct JoinServer {
    timing: Timing,
    cluster: OnceLock<Weak<ClusterNode>>,
    date: OnceLock<Box<dyn Fn() -> u64 + Send + Sync>>,
    slots: Arc<Semaphore>,
}

impl JoinServer {
    /// Creates a server that sends new nodes the cluster's timing. It refuses all joins until
    /// [`JoinServer::serve`] is called.
    pub fn new(timing: Timing) -> Arc<Self> {
        Arc::new(JoinServer {
            timing,
            cluster: OnceLock::new(),
            date: OnceLock::new(),
            slots: Arc::new(Semaphore::new(JOINS_MAX)),
        })
    }

    /// Starts to admit nodes to this cluster.
    pub fn serve(&self, cluster: &Arc<ClusterNode>) {
        let _ = self.cluster.set(Arc::downgrade(cluster));
    }

    /// Sets the source of the date by which tokens expire, in seconds since 1970.
    pub(super) fn follow_date(&self, date: Box<dyn Fn() -> u64 + Send + Sync>) {
        let _ = self.date.set(date);
    }

    /// That date. Without a source, it is the date of this machine.
    pub(super) fn date_s(&self) -> u64 {
        self.date.get().map_or_else(unix_seconds, |date| date())
    }

    async fn talk(&self, connection: &quinn::Connection) -> Result<(), String> {
        let cluster = self
            .cluster
            .get()
            .and_then(Weak::upgrade)
            .ok_or("this node is starting or stopping")?;
        let (mut send, mut recv) = connection.accept_bi().await.map_err(|e| e.to_string())?;
        let mut proof = [0u8; PROOF_BYTES];
        let read = tokio::time::timeout(PROOF_TIME, recv.read_exact(&mut proof)).await;

        read.map_err(|_| "no proof arrived")?
            .map_err(|e| e.to_string())?;
        let proof: Proof =
            postcard::from_bytes(&proof).map_err(|e| cluster::undecodable(e).to_string())?;
        let token = proof
            .token(&shared_value(connection)?)
            .filter(|token| is_valid(&cluster, token, self.date_s()));
        let answer = if let Some(token) = token {
            let bytes = recv
                .read_to_end(REQUEST_BYTES_MAX)
                .await
                .map_err(|e| e.to_string())?;
            match postcard::from_bytes::<FullRequest>(&bytes) {
                Ok((request, level, claim)) => {
                    self.admit(&cluster, request, level, claim, token).await
                }
                Err(_) if bytes.is_empty() => show_config(&cluster, &token),
                Err(e) => Answer::Refused(format!(
                    "cannot decode the request ({e}); check that both nodes run the same version"
                )),
            }
        } else {
            tracing::warn!(
                from = %connection.remote_address(),
                "refused a join: its token is unknown or has expired"
            );
            let why = "the token is not known, has expired, was used up or revoked; print a new \
                       one with `pulsar token` on a member";
            Answer::Refused(why.into())
        };

        let bytes = postcard::to_vec(&answer).map_err(|e| e.to_string())?;
        send.write_all(&bytes).await.map_err(|e| e.to_string())?;
        send.finish().map_err(|e| e.to_string())?;

        // The new node closes the connection when it has read the whole reply.
        connection.closed().await;
        Ok(())
    }

    async fn admit(
        &self,
        cluster: &ClusterNode,
        request: Request,
        level: Level,
        claim: Option<Succession>,
        token: [u8; 32],
    ) -> Answer {
        let command = request.command(claim.clone(), token);
        let Request { name, addr, .. } = request;
        if level < cluster.view().borrow().config.level {
            return too_old(&name);
        }

        if let Some(other) = lookalike(&cluster.view().borrow().config, &name) {
            let why = format!(
                "the name {name} differs only in case from node {other}; choose another with \
                 --name"
            );
            return Answer::Refused(why);
        }

        let config = Arc::clone(&cluster.view().borrow().config);
        if let Some(claim) = &claim
            && let Err(why) = config.check_succession(claim)
        {
            return Answer::Refused(why);
        }

        let node = match cluster.propose(command).await {
            Ok(Applied::Node(node)) => node,
            Ok(other) => return Answer::Refused(format!("unexpected answer {other:?}")),
            Err(ProposeError::Refused(why)) if claim.is_none() => {
                return Answer::Refused(with_advice(why, &config, &name, &addr));
            }
            Err(ProposeError::Refused(why)) => return Answer::Refused(why),
            Err(e) => return Answer::Refused(e.to_string()),
        };

        let view = cluster.view().borrow().clone();
        // The cluster may have switched a feature on just before the admission. After it, features
        // wait for the new node.
        // None can begin while a node is down, so a successor never loses its disks here.
        if level < view.config.level && claim.is_none() {
            if let Err(e) = cluster
                .propose(Command::NodeRemove {
                    node,
                    accept_loss: false,
                })
                .await
            {
                tracing::warn!(
                    "cannot undo the join of {name}: {e}; run 'pulsar node remove {name}'"
                );
            }
            return too_old(&name);
        }

        tracing::info!("{name} at {addr} joins, and gets the number {}", node.0);
        let cluster_name = view.config.name.clone();
        let members = MemberList::from(&*view.config).nodes;
        Answer::Welcome(Box::new(Welcome {
            node,
            cluster_name,
            timing: self.timing,
            members,
        }))
    }
}

/// Answers an empty request. A token that can still admit a node gives access to all this anyway.
fn show_config(cluster: &ClusterNode, token: &[u8; 32]) -> Answer {
    if !cluster.lease_valid() {
        return Answer::CutOff;
    }
    let config = Config::clone(&cluster.view().borrow().config);
    if config
        .tokens
        .get(token)
        .is_none_or(|info| info.uses == Some(0))
    {
        return Answer::Refused("the token is used up".into());
    }
    match config.append_sections(Vec::new()) {
        Ok(sections) => Answer::Config(Box::new(config), sections),
        Err(e) => Answer::Refused(format!("cannot encode the configuration: {e}")),
    }
}

/// Adds the next step to a refusal, if a dead node has the name or the address.
fn with_advice(why: String, config: &Config, name: &str, addr: &str) -> String {
    for node in config.nodes.values() {
        if !node.up && (node.name == name || node.addr == addr) {
            return format!(
                "{why}. To take the place of {dead}, name its disks with --disk, and do not erase \
                 them. If it has none left, run 'pulsar node remove {dead}' on another node first",
                dead = node.name
            );
        }
    }
    why
}

/// A node whose name differs from this one only in case. `Config::apply` cannot refuse it: all
/// versions must agree there.
fn lookalike<'a>(config: &'a Config, name: &str) -> Option<&'a str> {
    config
        .nodes
        .values()
        .map(|node| &*node.name)
        .find(|other| *other != name && other.eq_ignore_ascii_case(name))
}

fn too_old(name: &str) -> Answer {
    tracing::warn!("refused the join of {name}: its version is too old");
    Answer::Refused(format!(
        "this machine's version of Pulsar lacks features that the cluster uses; install version \
         {} or newer here, and join again",
        env!("CARGO_PKG_VERSION")
    ))
}

/// Whether the cluster has issued this token, and it has not expired.
fn is_valid(cluster: &ClusterNode, token: &[u8; 32], now_s: u64) -> bool {
    cluster
        .view()
        .borrow()
        .config
        .tokens
        .get(token)
        .is_some_and(|info| info.expires_unix > now_s)
}

/// A value that only the two ends of a connection know.
fn shared_value(connection: &quinn::Connection) -> Result<[u8; 32], String> {
    let mut value = [0; 32];
    connection
        .export_keying_material(&mut value, b"EXPORTER-pulsar-join", b"")
        .map_err(|_| "the connection has no keys yet")?;
    Ok(value)
}

/// Passes join connections from the transport to the server.
pub(super) struct Handler(pub(super) Arc<JoinServer>);

impl JoinHandler for Handler {
    fn join(&self, connection: quinn::Connection) -> BoxFuture<'static, ()> {
        let server = Arc::clone(&self.0);
        Box::pin(async move {
            let Ok(_slot) = Arc::clone(&server.slots).try_acquire_owned() else {
                return connection.close(
                    2u32.into(),
                    b"too many nodes are joining at once; try again",
                );
            };
            match tokio::time::timeout(JOIN_TIME, server.talk(&connection)).await {
                Ok(Ok(())) => {}
                Ok(Err(why)) => tracing::debug!("a join ended: {why}"),
                Err(_) => tracing::debug!("a join request timed out"),
            }
            connection.close(0u32.into(), b"");
        })
    }
}

/// Makes this machine a node of the cluster that the token is for, and fills its state directory.
/// `addr` is the `host:port` at which the other nodes reach this one. Start the daemon afterwards.
///
/// # Errors
/// If there is a node in the directory already, no member can be reached, or the cluster refuses.
pub async fn join(
    dir: &Path,
    token: &JoinToken,
    name: &str,
    addr: &str,
) -> Result<NodeId, JoinError> {
    join_as(dir, token, name, addr, None).await
}

/// Like [`join`]. With a claim, this machine takes the place of a dead node.
///
/// # Errors
/// Those of [`join`].
pub async fn join_as(
    dir: &Path,
    token: &JoinToken,
    name: &str,
    addr: &str,
    claim: Option<&Succession>,
) -> Result<NodeId, JoinError> {
    let new = NewState::prepare(dir)?;
    let key = NodeKey::create()?;
    let request = (
        Request {
            key: key.hash(),
            name: name.to_owned(),
            addr: addr.to_owned(),
        },
        Level::OWN,
        claim,
    );

    let answer = ask_any(token, |member| ask_to_join(token, member, &request)).await?;
    let Answer::Welcome(welcome) = answer else {
        return Err(JoinError::Unexpected);
    };
    let Welcome {
        node,
        cluster_name,
        timing,
        members,
    } = *welcome;

    // Creates the store now, because the daemon would later treat a missing store as a
    // loss of state.
    drop(new.store()?);
    new.finish(&Identity {
        cluster: token.cluster,
        cluster_name,
        node,
        name: name.to_owned(),
        addr: addr.to_owned(),
        timing,
        peers: members
            .iter()
            .filter(|(id, _)| **id != node)
            .map(|(id, peer)| (*id, peer.addr.clone()))
            .collect(),
        authority: Vec::new(),
        authority_key: Vec::new(),
        certificate: key.certify(node, &token.cluster)?.to_vec(),
        key: key.private(),
        members,
    })?;
    Ok(node)
}

/// Asks for the level first. An older cluster would admit this machine, whose daemon then could not
/// start.
async fn ask_to_join(
    token: &JoinToken,
    member: &Contact,
    request: &impl Serialize,
) -> Result<Answer, String> {
    if let Answer::Config(mut config, sections) = ask(token, member, &()).await?
        && config.read_sections(&sections).is_ok()
        && config.level < Level::FLOOR
    {
        let why = "a release older than 1.0.0-rc.4 still holds it back. Either upgrade all nodes \
                   to 1.0.0-rc.4 first, or upgrade with all nodes stopped";
        return Ok(Answer::Refused(why.into()));
    }
    ask(token, member, request).await
}

/// Asks for the current configuration. Changes nothing.
///
/// # Errors
/// If no member of the majority can be reached, or it refuses.
pub async fn fetch_config(token: &JoinToken) -> Result<Config, JoinError> {
    let answer = ask_any(token, |member| ask(token, member, &())).await?;
    let Answer::Config(mut config, sections) = answer else {
        return Err(JoinError::Unexpected);
    };
    config
        .read_sections(&sections)
        .map_err(|_| JoinError::Unexpected)?;
    Ok(*config)
}

/// Asks the members that the token names, until one answers.
async fn ask_any<'a, F: Future<Output = Result<Answer, String>>>(
    token: &'a JoinToken,
    ask_one: impl Fn(&'a Contact) -> F,
) -> Result<Answer, JoinError> {
    let mut tried = Vec::new();
    for member in &token.members {
        let at = &member.addr;
        match tokio::time::timeout(JOIN_TIME, ask_one(member)).await {
            Ok(Ok(Answer::Refused(why))) => return Err(JoinError::Refused(why)),
            Ok(Ok(Answer::CutOff)) => tried.push(format!("{at}: it reaches no majority")),
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(why)) => tried.push(format!("{at}: {why}")),
            Err(_) => tried.push(format!("{at}: no answer")),
        }
    }

    Err(JoinError::Unreachable(tried.join("; ")))
}

async fn ask(
    token: &JoinToken,
    member: &Contact,
    request: &impl Serialize,
) -> Result<Answer, String> {
    let text = |e: &dyn std::fmt::Display| e.to_string();
    let config = guest_config(ALPN_JOIN).map_err(|e| text(&e))?;
    let addr = tokio::net::lookup_host(&member.addr)
        .await
        .map_err(|e| text(&e))?
        .next()
        .ok_or("the name has no address")?;
    let local: std::net::SocketAddr = if addr.is_ipv4() {
        ([0, 0, 0, 0], 0).into()
    } else {
        ([0u16; 8], 0).into()
    };
    let endpoint = quinn::Endpoint::client(local).map_err(|e| text(&e))?;
    let connecting = endpoint
        .connect_with(config, addr, &node_name(member.node, &token.cluster))
        .map_err(|e| text(&e))?;
    let connection = tokio::time::timeout(DIAL_TIME, connecting)
        .await
        .map_err(|_| "no answer")?
        .map_err(|e| text(&e))?;
    let key = certificate_of(&connection).and_then(|certificate| key_of(&certificate));
    if !key.is_some_and(|key| member.has(&key)) {
        return Err("the node at this address does not have the key that the token names".into());
    }

    let (mut send, mut recv) = connection.open_bi().await.map_err(|e| text(&e))?;
    let proof = token
        .prove(&shared_value(&connection)?)
        .map_err(|e| text(&e))?;
    for bytes in [postcard::to_vec(&proof), postcard::to_vec(request)] {
        send.write_all(&bytes.map_err(|e| text(&e))?)
            .await
            .map_err(|e| text(&e))?;
    }

    send.finish().map_err(|e| text(&e))?;
    let bytes = recv
        .read_to_end(ANSWER_BYTES_MAX)
        .await
        .map_err(|e| text(&e))?;
    connection.close(0u32.into(), b"");
    let _ = tokio::time::timeout(Duration::from_secs(1), endpoint.wait_idle()).await;
    postcard::from_bytes(&bytes).map_err(|e| text(&cluster::undecodable(e)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::launch::launch;
    use crate::shell::state;

    fn request(node: u8) -> Request {
        Request {
            key: [node; 32],
            name: format!("n{node}"),
            addr: format!("127.0.0.1:{node}"),
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_new_cluster_keeps_older_programs_out() {
        let dir = tempfile::tempdir().unwrap();
        let addr = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let token =
            state::init(dir.path(), "n1", &addr.to_string(), "test", Timing::quick()).unwrap();
        let running = launch(state::open(dir.path()).unwrap(), addr, None)
            .await
            .unwrap();
        let cluster = &running.cluster;
        let member = &token.members[0];

        cluster.view().wait_for(|view| view.member).await.unwrap();
        assert_eq!(cluster.view().borrow().config.level, Level::OWN);

        let older: FullRequest = (request(2), Level::FLOOR, None);
        let answer = ask(&token, member, &older).await;
        assert!(matches!(answer, Ok(Answer::Refused(why)) if why.contains("install version")));
        assert_eq!(cluster.view().borrow().config.nodes.len(), 1);

        let own: FullRequest = (request(2), Level::OWN, None);
        let answer = ask(&token, member, &own).await;
        assert!(matches!(answer, Ok(Answer::Welcome(_))));
    }
}
