//! Bulk data over TCP with TLS, which takes far less processor time for each byte than QUIC.
//!
//! The mirror's messages and the calls to resource groups take this path. Their session still
//! belongs to a QUIC connection to the same peer, and ends with it. So silence, a removal and a new
//! incarnation of the peer are detected in one place. If no TCP connection can be made, or data on
//! it does not arrive, the messages travel on the QUIC connection.
//!
//! Invariants:
//! - Both ends prove that they are the members that they claim to be.
//! - When a session ends, the kernel sends none of its remaining data.
//!
//! Excludes: the sessions (`link`), the encryption (`records`), and the connections that carry no
//! data (`tether`).

use super::records::{Reader, Writer};
use super::tls::{ALPN_MEMBER, node_name};
use super::{CONNECT_MAX, Shared, inbound, tether};
use cluster::ids::NodeId;
use rustls_pki_types::{CertificateDer, ServerName};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::TcpStream;

/// The maximum amount of data that waits in the kernel. More would only delay the next small
/// message on a slow network.
const UNSENT_BYTES: u32 = 256 << 10;

/// The sending end of a connection.
pub(super) struct Bulk(Box<Writer>);

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

fn certificate_of(connection: &rustls::CommonState) -> io::Result<CertificateDer<'static>> {
    let chain = connection.peer_certificates().unwrap_or_default();
    chain
        .first()
        .map(|first| first.clone().into_owned())
        .ok_or_else(|| refused("the peer presented no certificate"))
}

async fn in_time<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = || io::Error::new(io::ErrorKind::TimedOut, "the peer does not answer");
    tokio::time::timeout(CONNECT_MAX, step)
        .await
        .unwrap_or_else(|_| Err(late()))
}

impl Bulk {
    /// Connects to a peer.
    pub(super) async fn connect(
        shared: &Shared,
        node: NodeId,
        addr: SocketAddr,
    ) -> io::Result<Bulk> {
        let stream = in_time(TcpStream::connect(addr)).await?;
        tether::keep_alive(&stream, shared.idle());
        stream.set_nodelay(true)?;
        socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES)?;

        // Closing the socket discards any data that the kernel has not sent.
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
        let name =
            ServerName::try_from(node_name(node, &shared.cluster)).map_err(io::Error::other)?;
        let judge = |tls: &rustls::CommonState| {
            shared
                .judge(node, &certificate_of(tls)?)
                .map(drop)
                .map_err(|(_, why)| refused(why))
        };
        Ok(Bulk(Box::new(
            in_time(Writer::connect(
                stream,
                shared.connector.clone(),
                name,
                judge,
            ))
            .await?,
        )))
    }

    /// Writes all chunks. Calls `advanced` whenever the connection has taken some bytes.
    pub(super) async fn write(
        &mut self,
        chunks: &[bytes::Bytes],
        advanced: impl Fn(),
    ) -> io::Result<()> {
        self.0
            .write(
                &mut Vec::from_iter(chunks.iter().map(|chunk| IoSlice::new(chunk))),
                advanced,
            )
            .await
    }

    /// Returns when the connection has ended. Peers send no data on it.
    pub(super) async fn closed(&mut self) -> io::Error {
        self.0.closed().await
    }
}

/// Serves a connection of a peer that sends data.
pub(super) async fn serve(
    shared: Weak<Shared>,
    acceptor: Arc<rustls::ServerConfig>,
    stream: TcpStream,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let judge = |tls: &rustls::CommonState| match tls.alpn_protocol() {
        Some(ALPN_MEMBER) => certificate_of(tls),
        _ => Err(refused("the peer speaks another protocol")),
    };
    let (stream, certificate) = in_time(Reader::accept(stream, acceptor, judge)).await?;
    inbound(shared, None, certificate, stream).await;
    Ok(())
}
