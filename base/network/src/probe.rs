//! Finds out which peers this node can really exchange messages with.
//!
//! Heartbeats go only to the leader, and are small. So each node also sends a probe to each peer,
//! which returns it. A probe fills more than a packet, and travels on the connection that the
//! layers use. It overtakes their data, so a full link does not delay it.
//!
//! A probe is a request for the member list (see `members`) with padding behind it.
//!
//! Excludes: the loss of single packets (`measure`), and the reaction to a broken path
//! (`consensus`).

use super::{Line, RETRY, Shared};
use cluster::gauge::Gauge;
use cluster::ids::NodeId;
use cluster::transport::PathFault;
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use tokio::time::Instant;

/// The size of a probe's padding. QUIC needs a path that carries packets of 1,200 bytes.
pub(super) const PADDING_BYTES: usize = 1500;
/// Probes go before all messages.
pub(super) const PRIORITY: i32 = 2;

/// The state of the path to one peer.
#[derive(Default)]
pub(super) struct Path {
    /// Until when the last answer counts.
    good_until: Mutex<Option<Instant>>,
    lacks_tcp: AtomicBool,
    /// The connection of the last probe.
    pub(super) probed: Mutex<Option<quinn::Connection>>,
    pub(super) gauge: Mutex<Gauge>,
}

impl Path {
    pub(super) fn answers(&self) -> bool {
        self.good_until
            .lock()
            .is_some_and(|until| Instant::now() < until)
    }

    /// The address at which the peer has last proved its key.
    pub(super) fn proven_address(&self) -> Option<SocketAddr> {
        let probed = self.probed.lock();
        probed.as_ref().map(quinn::Connection::remote_address)
    }

    /// Records whether a TCP connection has failed although the peer answered over UDP.
    pub(super) fn set_lacks_tcp(&self, lacks: bool) {
        self.lacks_tcp.store(lacks, Ordering::Relaxed);
    }

    pub(super) fn fault(&self) -> Option<PathFault> {
        if self.answers() {
            self.lacks_tcp
                .load(Ordering::Relaxed)
                .then_some(PathFault::NoTcp)
        } else {
            Some(PathFault::Silent)
        }
    }
}

/// Probes a peer until the transport is gone or the peer was removed.
pub(super) async fn run(shared: Weak<Shared>, node: NodeId, path: Arc<Path>) {
    loop {
        let Some(strong) = shared.upgrade().filter(|shared| shared.has_peer(node)) else {
            return;
        };

        let me = strong.me;
        let patience = strong.idle() * 2;
        let dead = strong.timing().dead;
        let connection = strong.connect(node, Line::Layers).await;
        drop(strong);

        let Ok(connection) = connection else {
            tokio::time::sleep(RETRY).await;
            continue;
        };

        *path.probed.lock() = Some(connection.clone());
        let pause = match tokio::time::timeout(patience, exchange(&connection, me)).await {
            Ok(Ok(())) => {
                *path.good_until.lock() = Some(Instant::now() + dead / 2);
                dead / 4
            }
            // The connection of a peer that has restarted ends once. A peer that refuses this node
            // ends each one.
            Ok(Err(_)) if path.answers() => RETRY,
            Ok(Err(_)) => dead / 4,
            Err(_) => {
                // Small packets can keep such a connection alive. It would resend ever more rarely,
                // and miss the repair.
                connection.close(9u32.into(), b"large packets do not arrive");
                RETRY
            }
        };

        if let Some(shared) = shared.upgrade() {
            shared.note_end(&connection);
        }
        tokio::time::sleep(pause).await;
    }
}

async fn exchange(connection: &quinn::Connection, me: NodeId) -> io::Result<()> {
    let (mut send, mut recv) = connection.open_bi().await?;
    let _ = send.set_priority(PRIORITY);

    let probe = [&me.0.to_le_bytes()[..], &[0; PADDING_BYTES]].concat();
    send.write_all(&probe).await?;
    send.finish()?;
    let answer = recv
        .read_to_end(super::members::MEMBER_LIST_BYTES_MAX)
        .await
        .map_err(io::Error::other)?;
    if answer.is_empty() {
        Err(io::ErrorKind::UnexpectedEof.into())
    } else {
        Ok(())
    }
}
