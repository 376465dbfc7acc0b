//! Decides which nodes this node accepts: only members, each with the key that the configuration
//! has for it.
//!
//! A node that was offline for a long time may have an old [`MemberList`]. When an unknown node
//! connects, it asks its known peers for their member lists. It sends its own number on a stream,
//! and the peer returns the member list on the same stream.
//!
//! Invariants:
//! - Members that know of a node's removal refuse that node, and send it the reason.
//! - A node that has just joined knows all keys that are registered.
//! - Nodes that joined with an earlier release register their keys when they start. Until then,
//!   other nodes accept them only with a certificate from the old authority.

use super::{Line, Shared, places, probe, tls};
use cluster::ids::NodeId;
use cluster::member_list::{MemberList, NodeStanding};
use rustls_pki_types::CertificateDer;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::JoinSet;

/// Administrators may filter the log by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "cluster::shell::transport::members";

/// The maximum size of a member list from a peer.
pub(super) const MEMBER_LIST_BYTES_MAX: usize = 1 << 20;
/// How long a peer may take to send its member list.
const ASK_MAX: Duration = Duration::from_secs(2);
/// Closes the connection of a peer whose certificate does not belong to the node that it claims to
/// be.
pub(super) const NOT_THAT_NODE: u32 = 4;
/// Closes the connection of a node that was removed.
const REMOVED: u32 = 7;
/// Closes the connection of a node that no peer knows.
const UNKNOWN: u32 = 8;

impl Shared {
    /// Merges newer information from a member list. Connects to new peers, and drops those that
    /// have left.
    pub(super) fn learn(shared: &Arc<Shared>, news: &MemberList) {
        let member_list = {
            let mut member_list = shared.member_list.write();
            member_list.learn(news);
            member_list.clone()
        };
        for (node, peer) in member_list
            .nodes
            .iter()
            .filter(|(node, _)| **node != shared.me)
        {
            Shared::set_peer(shared, *node, peer);
        }

        let left: Vec<NodeId> = shared
            .peers
            .read()
            .keys()
            .copied()
            .filter(|node| member_list.standing(*node) == NodeStanding::Left)
            .collect();
        for node in left {
            shared.forget(node);
        }

        if member_list.standing(shared.me) == NodeStanding::Left {
            shared.removed.send_replace(true);
        }
    }

    /// Drops a removed node. Its tasks find no peer, and end.
    fn forget(&self, node: NodeId) {
        let Some(peer) = self.peers.write().remove(&node) else {
            return;
        };

        self.sessions.close(node);
        self.places.lock().remove(&node);
        peer.redial.notify_waiters();
        for link in &peer.links {
            link.stir();
        }

        for slot in peer.connections {
            if let Ok(connection) = slot.connection.try_lock()
                && let Some(connection) = &*connection
            {
                connection.close(REMOVED.into(), b"you were removed from the cluster");
            }
        }
    }

    /// Decides whether to accept a node that has the key in this certificate. The error says why
    /// not.
    pub(super) fn judge(
        &self,
        node: NodeId,
        certificate: &CertificateDer<'_>,
    ) -> Result<(), (u32, &'static str)> {
        let standing = self.member_list.read().standing(node);
        match standing {
            NodeStanding::Member(Some(key)) if tls::key_of(certificate) == Some(key) => Ok(()),
            NodeStanding::Member(Some(_)) => {
                Err((NOT_THAT_NODE, "the node is known by another key"))
            }
            NodeStanding::Left => Err((REMOVED, "the node was removed from the cluster")),
            NodeStanding::Unknown => Err((UNKNOWN, "the node is not known here")),
            NodeStanding::Member(None) => {
                let is_signed = self
                    .authority
                    .as_ref()
                    .is_some_and(|authority| tls::is_signed_by(certificate, authority));
                is_signed
                    .then_some(())
                    .ok_or((NOT_THAT_NODE, "the node's key is not registered"))
            }
        }
    }

    /// Checks the certificate of the node that answered at a peer's address.
    pub(super) fn check(
        &self,
        node: NodeId,
        certificate: &CertificateDer<'_>,
        connection: &quinn::Connection,
    ) -> io::Result<()> {
        self.judge(node, certificate).map_err(|(code, why)| {
            connection.close(code.into(), why.as_bytes());
            io::Error::new(io::ErrorKind::PermissionDenied, why)
        })
    }

    /// Whether the other end of a connection is this node, and a member. Closes a QUIC connection
    /// if not.
    pub(super) async fn admit(
        shared: &Arc<Shared>,
        node: NodeId,
        certificate: &CertificateDer<'_>,
        connection: Option<&quinn::Connection>,
    ) -> bool {
        // Peers connect as soon as the sockets are open, but this node may not know the members
        // yet.
        if shared
            .is_configured
            .subscribe()
            .wait_for(|is_configured| *is_configured)
            .await
            .is_err()
        {
            return false;
        }

        let mut verdict =
            if node == shared.me || !tls::is_certificate_of(certificate, node, &shared.cluster) {
                Err((
                    NOT_THAT_NODE,
                    "the certificate does not belong to that node",
                ))
            } else {
                shared.judge(node, certificate)
            };
        if verdict.is_err_and(|(code, _)| code == UNKNOWN) {
            Shared::ask_around(shared, node).await;
            verdict = shared.judge(node, certificate);
        }

        let Err((code, why)) = verdict else {
            // Only a member sends bulk data, and a clone never becomes one.
            if let Some(connection) = connection {
                if !shared.takes_place(node, connection).await {
                    return false;
                }
                shared.note_caller(node, connection.remote_address());
            }
            return true;
        };

        tracing::warn!(
            target: LOG_TARGET,
            peer = %node,
            from = ?connection.map(quinn::Connection::remote_address),
            "refused a connection: {why}"
        );
        if let Some(connection) = &connection {
            connection.close(code.into(), why.as_bytes());
        }
        false
    }

    /// Asks the peers for newer member lists until one of them contains this node.
    async fn ask_around(shared: &Arc<Shared>, about: NodeId) {
        let _exclusive = shared.asking.lock().await;
        let is_known = || shared.member_list.read().standing(about) != NodeStanding::Unknown;
        if is_known() {
            return;
        }

        let peers: Vec<NodeId> = shared.peers.read().keys().copied().collect();
        let mut asked = JoinSet::new();
        for peer in peers {
            let shared = Arc::clone(shared);
            asked.spawn(
                async move { tokio::time::timeout(ASK_MAX, shared.member_list_of(peer)).await },
            );
        }

        while let Some(answer) = asked.join_next().await {
            if let Ok(Ok(Ok(member_list))) = answer {
                Shared::learn(shared, &member_list);
            }
            if is_known() {
                return;
            }
        }
    }

    async fn member_list_of(&self, peer: NodeId) -> io::Result<MemberList> {
        let connection = self.connect(peer, Line::Membership).await?;
        let (mut send, mut recv) = connection.open_bi().await?;
        send.write_all(&self.me.0.to_le_bytes()).await?;
        send.finish()?;
        let bytes = recv
            .read_to_end(MEMBER_LIST_BYTES_MAX)
            .await
            .map_err(io::Error::other)?;
        postcard::from_bytes(&bytes).map_err(cluster::undecodable)
    }

    /// Checks whether the peer closed a connection because this node was removed, or is a clone.
    pub(super) fn note_end(&self, connection: &quinn::Connection) {
        let Some(quinn::ConnectionError::ApplicationClosed(close)) = connection.close_reason()
        else {
            return;
        };
        if close.error_code == places::CLONE.into() {
            let original = String::from_utf8_lossy(&close.reason).into_owned();
            self.original.send_replace(Some(original));
        }
        if close.error_code == REMOVED.into() {
            self.removed.send_replace(true);
        }
    }
}

/// Sends the member list to a member that asks for it, or returns its probe.
pub(super) async fn answer(
    shared: Weak<Shared>,
    connection: quinn::Connection,
    certificate: CertificateDer<'static>,
    (mut send, mut recv): (quinn::SendStream, quinn::RecvStream),
) {
    let mut node = [0; 4];
    if recv.read_exact(&mut node).await.is_err() {
        return;
    }
    let Some(shared) = shared.upgrade() else {
        return;
    };

    let node = NodeId(u32::from_le_bytes(node));
    if !Shared::admit(&shared, node, &certificate, Some(&connection)).await {
        return;
    }
    let Ok(padding) = recv.read_to_end(probe::PADDING_BYTES).await else {
        return;
    };

    let bytes = if padding.is_empty() {
        postcard::to_vec(&*shared.member_list.read()).expect("a member list is plain data")
    } else {
        padding
    };
    drop(shared);

    let _ = send.set_priority(probe::PRIORITY);
    if send.write_all(&bytes).await.is_ok() {
        let _ = send.finish();
    }
}
