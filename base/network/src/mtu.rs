//! Tests whether a path drops the large packets of TCP, as a port without jumbo frames does.
//!
//! A peer of any release ends a connection whose first bytes are no TLS. So its reaction proves
//! that the first packet has arrived. The test compares a full packet with a tiny one, because a
//! frozen peer and a firewall ignore both.
//!
//! Excludes: the fall-back to QUIC (`link`), and paths that are too narrow for QUIC (`probe`).

use super::CONNECT_MAX;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// These bytes fill the largest frame of a network card.
static LARGE: [u8; 16 << 10] = [0; 16 << 10];
/// These fill the header of a TLS record.
static TINY: [u8; 8] = [0; 8];
/// The pause between two tests.
const PAUSE: Duration = Duration::from_secs(5);

/// Sets `is_narrow` if the path drops only large packets, and returns when it carries them again.
/// It never returns for a path without that fault.
pub(super) async fn until_repaired(addr: SocketAddr, is_narrow: &AtomicBool) {
    loop {
        if arrives(addr, &TINY).await == Some(true) {
            match arrives(addr, &LARGE).await {
                Some(true) if is_narrow.load(Ordering::Relaxed) => return,
                Some(true) => std::future::pending().await,
                Some(false) if arrives(addr, &TINY).await == Some(true) => {
                    is_narrow.store(true, Ordering::Relaxed);
                }
                Some(false) | None => {}
            }
        }
        sleep(PAUSE).await;
    }
}

/// Whether the peer reacts to these bytes. `None` if it accepts no connection.
async fn arrives(addr: SocketAddr, bytes: &[u8]) -> Option<bool> {
    let connecting = timeout(CONNECT_MAX, TcpStream::connect(addr));
    let mut stream = connecting.await.ok()?.ok()?;
    // The kernel would otherwise repeat the lost packets for minutes.
    let socket = socket2::SockRef::from(&stream);
    socket.set_linger(Some(Duration::ZERO)).ok()?;

    let reaction = async {
        stream.write_all(bytes).await?;
        stream.read_u8().await
    };
    Some(timeout(CONNECT_MAX, reaction).await.is_ok())
}
