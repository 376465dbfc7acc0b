//! A read-only HTTP server, with one request for each connection. It limits the number, size and
//! duration of requests.

use super::{Reader, StatusServer};
use crate::connection_limit::{ConnectionLimit, Ticket};
use bytes::BytesMut;
use services::http::{self, Head};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The maximum number of concurrent connections. Further clients wait, or take the place of idle
/// ones.
const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(10);
const HEAD_BYTES_MAX: usize = 32 << 10;
const HEADERS_MAX: usize = 100;
const COMMON_HEADERS: &str = "Allow: GET, HEAD\r\nCache-Control: \
                              no-store\r\nContent-Security-Policy: default-src 'self'; img-src \
                              data:";

/// The status line and the explanation.
type Refusal = (&'static str, &'static str);
const MALFORMED: Refusal = (
    "400 Bad Request",
    "This port expects plain HTTP, with at most 32 KiB of headers.",
);
const FOREIGN: Refusal = (
    "403 Forbidden",
    "Use localhost or 127.0.0.1 in the address, or change the setting 'http'.",
);
const UNKNOWN: Refusal = (
    "404 Not Found",
    "The status page is at /, and the metrics are at /metrics.",
);
const READ_ONLY: Refusal = (
    "405 Method Not Allowed",
    "This server is read-only. Use GET.",
);

/// What a request asks for.
struct Wanted {
    path: String,
    /// Whether a proxy or a foreign web site may pass the answer on.
    is_relayed: bool,
}

/// Serves until the future is dropped. `local` says that the listener is for this machine only.
pub(super) async fn serve(listener: TcpListener, local: bool, status_server: Arc<StatusServer>) {
    let mut connections = JoinSet::new();
    let mut connection_limit = ConnectionLimit::new(CONNECTIONS_MAX);
    loop {
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, _)) => {
                let ticket = connection_limit.take().await;
                connections.spawn(timeout(
                    CONNECTION_TIME_MAX,
                    answer(stream, ticket, local, status_server.clone()),
                ));
            }
            Err(e) => {
                tracing::warn!("cannot accept a connection to the status page: {e}");
                sleep(super::RETRY).await;
            }
        }
    }
}

async fn answer(
    mut stream: TcpStream,
    mut ticket: Ticket,
    local: bool,
    status_server: Arc<StatusServer>,
) -> io::Result<()> {
    let mut input = BytesMut::with_capacity(HEAD_BYTES_MAX);
    let Some(wanted) = ticket
        .wait_for_client(read_path(&mut stream, &mut input, local))
        .await?
    else {
        return Ok(());
    };

    let found = match wanted {
        Ok(wanted) => {
            let reader = reader_of(&wanted, stream.peer_addr()?.ip(), stream.local_addr()?.ip());
            status_server.get(&wanted.path, reader).await.ok_or(UNKNOWN)
        }
        Err(refusal) => Err(refusal),
    };
    let (status, media, body) = match found {
        Ok((media, body)) => ("200 OK", media, body),
        Err((status, why)) => (status, "text/plain", format!("{why}\n")),
    };
    let head = http::response(
        &format!("{status}\r\n{COMMON_HEADERS}"),
        &format!("{media}; charset=utf-8"),
        body.len(),
        false,
    );
    let body = if input.starts_with(b"HEAD ") {
        ""
    } else {
        &body
    };

    ticket
        .wait_for_client(stream.write_all((head + body).as_bytes()))
        .await??;
    stream.shutdown().await?;

    // Unread input would reset the connection, and the client could lose the answer.
    ticket
        .wait_for_client(tokio::io::copy(&mut stream, &mut tokio::io::sink()))
        .await?
        .map(drop)
}

fn reader_of(wanted: &Wanted, peer: IpAddr, own: IpAddr) -> Reader {
    let is_here = peer == own || peer.to_canonical().is_loopback();
    if is_here && !wanted.is_relayed {
        Reader::Local
    } else {
        Reader::Remote
    }
}

/// The path that a request asks for; `None` if the connection ends first.
async fn read_path(
    stream: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
    local: bool,
) -> Option<Result<Wanted, Refusal>> {
    let read = http::read_head::<HEAD_BYTES_MAX, HEADERS_MAX, _>(stream, input, |head, _| {
        Ok(path_of(head, local))
    });
    Some(read.await?.unwrap_or(Err(MALFORMED)))
}

fn path_of(request: &Head<'_>, local: bool) -> Result<Wanted, Refusal> {
    if !matches!(request.method, Some("GET" | "HEAD")) {
        return Err(READ_ONLY);
    }

    // A web site could point its own name to 127.0.0.1, and read the page through a visitor's
    // browser.
    let is_foreign =
        !http::values(request, "host").all(|host| str::from_utf8(host).is_ok_and(needs_no_dns));
    if local && is_foreign {
        return Err(FOREIGN);
    }

    let path = request.path.and_then(|path| path.split('?').next());
    let has = |header| http::values(request, header).next().is_some();
    Ok(Wanted {
        path: path.unwrap_or_default().to_owned(),
        is_relayed: is_foreign || has("forwarded") || has("x-forwarded-for"),
    })
}

fn needs_no_dns(host: &str) -> bool {
    let name = host
        .rsplit_once(':')
        .filter(|(_, port)| port.parse::<u16>().is_ok())
        .map_or(host, |(name, _)| name);
    name.eq_ignore_ascii_case("localhost")
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn path(request: &str, local: bool) -> Option<Result<String, Refusal>> {
        let wanted = read_path(&mut request.as_bytes(), &mut BytesMut::new(), local).await?;
        Some(wanted.map(|wanted| wanted.path))
    }

    #[tokio::test]
    async fn only_this_machine_reads_names() {
        for (header, peer, reader) in [
            ("Host: localhost", [10, 0, 0, 1], Reader::Local),
            ("Host: localhost", [10, 0, 0, 2], Reader::Remote),
            ("Host: a.example", [10, 0, 0, 1], Reader::Remote),
            ("Forwarded: for=a", [127, 0, 0, 1], Reader::Remote),
        ] {
            let request = format!("GET / HTTP/1.1\r\n{header}\r\n\r\n");
            let wanted = read_path(&mut request.as_bytes(), &mut BytesMut::new(), false).await;
            let wanted = wanted.unwrap().unwrap();
            assert_eq!(
                reader_of(&wanted, peer.into(), [10, 0, 0, 1].into()),
                reader
            );
        }
    }

    #[tokio::test]
    async fn only_complete_reads_get_an_answer() {
        assert_eq!(
            path("GET /metrics?a=1 HTTP/1.0\r\n\r\n", true).await,
            Some(Ok("/metrics".into()))
        );
        assert_eq!(path("GET /metr", true).await, None);
        assert_eq!(
            path("POST / HTTP/1.1\r\n\r\n", true).await,
            Some(Err(READ_ONLY))
        );
        assert_eq!(path("\x16\x03\x01", true).await, Some(Err(MALFORMED)));
        assert_eq!(
            path(&format!("GET /{}", "a".repeat(HEAD_BYTES_MAX)), true).await,
            Some(Err(MALFORMED))
        );
    }

    #[tokio::test]
    async fn loopback_refuses_foreign_host_names() {
        let accepts = async |host, local| {
            path(&format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n"), local)
                .await
                .unwrap()
                .is_ok()
        };
        for host in ["localhost:80", "127.0.0.1", "[::1]", "[::1]:9744"] {
            assert!(accepts(host, true).await, "{host}");
        }
        assert!(
            !accepts("localhost.example:9744", true).await && accepts("a.example", false).await
        );
    }
}
