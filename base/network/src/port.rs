//! Binds a node's port, which serves both TCP and UDP.

use crate::RETRY;
use cluster::BoxFuture;
use nix::sys::socket::{setsockopt, sockopt};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use tokio::net::TcpListener;

/// The requested size of the UDP socket's buffers.
const SOCKET_BYTES: usize = 8 << 20;
/// How many times the transport tries to bind an address that is in use, every [`RETRY`].
const BIND_TRIES_MAX: u32 = 20;

/// Binds one port for TCP and UDP. If it is in use, tries again for a while, because an exiting
/// daemon may still hold it. With port 0, each try gets another port.
///
/// # Errors
/// If the port stays in use, or the address is not one of this machine.
pub fn bind_port(addr: SocketAddr) -> BoxFuture<'static, io::Result<(TcpListener, UdpSocket)>> {
    Box::pin(async move {
        for _ in 0..BIND_TRIES_MAX {
            match bind_once(addr).await {
                Err(e) if e.kind() == io::ErrorKind::AddrInUse => tokio::time::sleep(RETRY).await,
                result => return result,
            }
        }
        bind_once(addr).await
    })
}

async fn bind_once(addr: SocketAddr) -> io::Result<(TcpListener, UdpSocket)> {
    let listener = TcpListener::bind(addr).await?;
    let socket = udp_socket(listener.local_addr()?)?;
    Ok((listener, socket))
}

/// Creates the UDP socket, with buffers that can hold a burst. Root can exceed the system's limit
/// for their size.
fn udp_socket(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(addr),
        socket2::Type::DGRAM,
        None,
    )?;
    socket.set_nonblocking(true)?;
    if setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BYTES).is_err() {
        let _ = socket.set_recv_buffer_size(SOCKET_BYTES);
    }

    if setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BYTES).is_err() {
        let _ = socket.set_send_buffer_size(SOCKET_BYTES);
    }
    socket.bind(&addr.into())?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel chooses a port that is free for TCP, whatever uses it for UDP. No other test has
    /// this address, so the taken ports disturb none.
    #[tokio::test(start_paused = true)]
    async fn port_zero_avoids_taken_udp_ports() {
        let addr: SocketAddr = "127.0.0.77:0".parse().unwrap();
        let _taken = Vec::from_iter((0..500).map(|_| UdpSocket::bind(addr).unwrap()));

        for _ in 0..1000 {
            let (listener, socket) = bind_port(addr).await.unwrap();
            assert_eq!(listener.local_addr().unwrap(), socket.local_addr().unwrap());
        }
    }
}
