//! Bulk data over TCP with TLS, which takes far less processor time for each byte than QUIC.
//!
//! The mirror's messages and the calls to seats take this path. Their session still belongs to a QUIC connection to the same peer, and ends with it. So
//! silence, a removal and a new incarnation of the peer are detected in one place. If no TCP connection can be made, or data on
//! it does not arrive, the messages travel on the QUIC connection.
//!
//! Invariants:
//! - Both ends prove that they are the members that they claim to be.
//! - When a session ends, the kernel sends none of its remaining data.
//!
//! Excludes: the sessions (`link`), and the connections that carry no data (`tether`).

use super::tls::{ALPN_MEMBER, node_name};
use super::{CONNECT_MAX, Shared, inbound, tether};
use crate::ids::NodeId;
use rustls_pki_types::{CertificateDer, ServerName};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::Weak;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, client, rustls};

/// The maximum amount of encrypted data that one connection buffers for the kernel.
const BUFFER_BYTES: usize = 256 << 10;
/// The maximum amount of data that waits in the kernel. More would only delay the next small message on a slow network.
const UNSENT_BYTES: u32 = 256 << 10;
/// TLS alone would make a system call for each record.
const READ_BYTES: usize = 128 << 10;

/// The sending end of a connection.
pub(super) struct Bulk(Box<client::TlsStream<TcpStream>>);

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

fn certificate_of(connection: &rustls::CommonState) -> io::Result<CertificateDer<'static>> {
    let chain = connection.peer_certificates().unwrap_or_default();
    chain.first().map(|first| first.clone().into_owned()).ok_or_else(|| refused("the peer presented no certificate"))
}

async fn in_time<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = || io::Error::new(io::ErrorKind::TimedOut, "the peer does not answer");
    tokio::time::timeout(CONNECT_MAX, step).await.unwrap_or_else(|_| Err(late()))
}

impl Bulk {
    /// Connects to a peer.
    pub(super) async fn connect(shared: &Shared, node: NodeId, addr: SocketAddr) -> io::Result<Bulk> {
        let stream = in_time(TcpStream::connect(addr)).await?;
        tether::keep_alive(&stream, shared.idle);
        stream.set_nodelay(true)?;
        socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES)?;
        // Closing the socket discards any data that the kernel has not sent.
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
        let name = ServerName::try_from(node_name(node, &shared.cluster)).map_err(io::Error::other)?;
        let mut stream = in_time(shared.connector.connect(name, stream)).await?;
        let certificate = certificate_of(stream.get_ref().1)?;
        shared.judge(node, &certificate).map_err(|(_, why)| refused(why))?;
        stream.get_mut().1.set_buffer_limit(Some(BUFFER_BYTES));
        Ok(Bulk(Box::new(stream)))
    }

    /// Writes all chunks. Calls `advanced` whenever the connection has taken some bytes.
    pub(super) async fn write(&mut self, chunks: &[bytes::Bytes], advanced: impl Fn()) -> io::Result<()> {
        let mut slices: Vec<IoSlice<'_>> = chunks.iter().map(|chunk| IoSlice::new(chunk)).collect();
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            match self.0.write_vectored(rest).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => IoSlice::advance_slices(&mut rest, written),
            }
            advanced();
        }
        self.0.flush().await
    }

    /// Returns when the connection has ended. Peers send nothing on it.
    pub(super) async fn closed(&mut self) -> io::Error {
        self.0.read(&mut [0]).await.err().unwrap_or_else(|| io::Error::other("the peer stopped reading"))
    }
}

/// Serves a connection of a peer that sends data.
pub(super) async fn serve(shared: Weak<Shared>, acceptor: TlsAcceptor, stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let stream = in_time(acceptor.accept(BufReader::with_capacity(READ_BYTES, stream))).await?;
    let connection = stream.get_ref().1;
    if connection.alpn_protocol() != Some(ALPN_MEMBER) {
        return Err(refused("the peer speaks another protocol"));
    }
    let certificate = certificate_of(connection)?;
    inbound(shared, None, certificate, stream).await;
    Ok(())
}
