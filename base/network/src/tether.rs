//! The tether: an idle TCP connection to each peer, which shows at once when the peer's process has
//! died.
//!
//! When a process exits for any reason, its kernel closes its connections and refuses new ones. So
//! if the peer closes a tether and then refuses a new one, its process has definitely exited. A
//! refusal alone proves nothing: a firewall also refuses connections and resets them, but it never
//! closes one in the orderly way.
//!
//! Nodes never send data over a tether. If data arrives on a connection, `bulk` serves it.
//!
//! Invariants:
//! - If the other machine disappears silently, its tether ends after a few seconds on both sides
//!   ([`keep_alive`]).
//! - A tether counts only at the address where the peer has proved its key. After a change of
//!   addresses, the process at the recorded one may be another node.
//! - A tether to an old incarnation ends when the node learns of a later one.
//!
//! Excludes: the reaction to a dead process (`consensus`), and conclusions from silence
//! (heartbeats).

use super::probe::Path;
use super::{Shared, bulk};
use cluster::ids::{Incarnation, NodeId};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

/// Administrators may filter the log by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "cluster::shell::transport::tether";

/// The maximum number of tethers that are accepted at the same time.
const TETHERS_MAX: usize = 1024;
/// The pause between attempts to reach a peer that does not answer.
const RETRY: Duration = Duration::from_millis(200);
/// The maximum duration of an attempt.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// The idle time after which the kernel probes the other machine, and the interval between probes.
const PROBE: Duration = Duration::from_secs(1);

/// Makes the kernel probe an idle connection. Otherwise the connection would stay open forever
/// after the other machine loses power, and firewalls along the path would forget it. It waits a
/// little longer than QUIC's `idle`.
pub(super) fn keep_alive(stream: &TcpStream, idle: Duration) {
    let socket = socket2::SockRef::from(stream);
    let probes = socket2::TcpKeepalive::new()
        .with_time(PROBE)
        .with_interval(PROBE);
    if let Err(e) = socket
        .set_tcp_keepalive(&probes)
        .and_then(|()| socket.set_tcp_user_timeout(Some(idle + PROBE)))
    {
        tracing::debug!(target: LOG_TARGET, "cannot enable keep-alive on a connection: {e}");
    }
}

/// Accepts tethers and holds each until the other end closes it. Connections that carry data go to
/// `bulk`.
pub(super) async fn accept(
    shared: Weak<Shared>,
    listener: TcpListener,
    acceptor: Arc<rustls::ServerConfig>,
) {
    let held = Arc::new(tokio::sync::Semaphore::new(TETHERS_MAX));
    // Dropped with this task, so the tethers end together with the other tasks of the process.
    let mut tasks = tokio::task::JoinSet::new();
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(RETRY).await;
            continue;
        };

        if let Some(shared) = shared.upgrade() {
            keep_alive(&stream, shared.idle());
        }
        while tasks.try_join_next().is_some() {}
        if let Ok(permit) = held.clone().try_acquire_owned() {
            let shared = shared.clone();
            let acceptor = acceptor.clone();
            tasks.spawn(async move {
                if matches!(stream.peek(&mut [0]).await, Ok(1))
                    && let Err(e) = bulk::serve(shared, acceptor, stream).await
                {
                    tracing::debug!(target: LOG_TARGET, %from, "refused a data connection: {e}");
                }
                drop(permit);
            });
        }
    }
}

/// Keeps a tether to a peer, and reports when the peer's process has exited.
pub(super) async fn watch(shared: Weak<Shared>, node: NodeId, path: Arc<Path>) {
    // The incarnation that last closed a tether, and when. An exiting process may still accept one
    // more, and reset that.
    let mut closed: Option<(Incarnation, Instant)> = None;
    loop {
        let Some((addr, life)) = shared.upgrade().and_then(|s| s.address_and_life(node)) else {
            return;
        };

        // Read the incarnation before the attempt. A process listens before any node can learn of
        // it, so a refusal then proves that this incarnation has ended.
        let has_closed = closed.is_some_and(|(of, at)| of == life && at.elapsed() < CONNECT_MAX);
        let answers = path.answers();
        let made = tokio::time::timeout(CONNECT_MAX, TcpStream::connect(addr.as_str())).await;
        path.set_lacks_tcp(answers && !matches!(made, Ok(Ok(_))));
        match made {
            Ok(Ok(mut stream)) => {
                if let Some(shared) = shared.upgrade() {
                    keep_alive(&stream, shared.idle());
                }
                let Some(news) = shared.upgrade().and_then(|shared| shared.redial(node)) else {
                    return;
                };

                let since = Instant::now();
                let reached = stream.peer_addr().ok();
                let mut byte = [0u8; 1];
                loop {
                    let heard = news.notified();
                    let is_over = || {
                        shared
                            .upgrade()
                            .and_then(|s| s.address_and_life(node))
                            .is_none_or(|now| now != (addr.clone(), life))
                    };
                    if is_over() {
                        break;
                    }

                    tokio::select! {
                        biased;
                        read = stream.read(&mut byte) => {
                            if matches!(read, Ok(0)) && reached == path.proven_address() {
                                closed = Some((life, Instant::now()));
                            }
                            break;
                        }
                        () = heard => {}
                    }
                }

                // Reconnect at once, to learn whether the process has exited. But pause if the peer
                // has no space for more tethers and closes each one immediately.
                if since.elapsed() > RETRY {
                    continue;
                }
            }
            Ok(Err(e)) if has_closed && e.kind() == std::io::ErrorKind::ConnectionRefused => {
                closed = None;
                if let Some(shared) = shared.upgrade() {
                    let watcher = shared.watcher.read().clone();
                    if let Some(watcher) = watcher {
                        watcher.process_exited(node, life);
                    }
                    shared.process_gone(node, life);
                }
            }
            _ => {}
        }

        tokio::time::sleep(RETRY).await;
    }
}
