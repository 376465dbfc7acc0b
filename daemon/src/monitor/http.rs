//! A read-only HTTP server, with one request for each connection. It limits the number, size and duration of requests.

use super::Monitor;
use crate::lobby::{Lobby, Ticket};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The maximum number of concurrent connections. Further clients wait, or take the place of idle ones.
const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(10);
const HEAD_BYTES_MAX: usize = 32 << 10;
const HEADERS_MAX: usize = 100;
const COMMON_HEADERS: &str = "Allow: GET, HEAD\r\nCache-Control: no-store\r\nConnection: close\r\n\
    Content-Security-Policy: default-src 'self'; img-src data:\r\nX-Content-Type-Options: nosniff\r\n";

/// The status line and the explanation.
type Refusal = (&'static str, &'static str);
const MALFORMED: Refusal = ("400 Bad Request", "This port expects plain HTTP, with at most 32 KiB of headers.");
const FOREIGN: Refusal = ("403 Forbidden", "Use localhost or 127.0.0.1 in the address, or change the setting 'http'.");
const UNKNOWN: Refusal = ("404 Not Found", "The status page is at /, and the metrics are at /metrics.");
const READ_ONLY: Refusal = ("405 Method Not Allowed", "This server is read-only. Use GET.");

/// Serves until the future is dropped. `local` says that the listener is for this machine only.
pub(super) async fn serve(listener: TcpListener, local: bool, monitor: Arc<Monitor>) {
    let mut connections = JoinSet::new();
    let mut lobby = Lobby::new(CONNECTIONS_MAX);
    loop {
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, _)) => {
                let ticket = lobby.take().await;
                connections.spawn(timeout(CONNECTION_TIME_MAX, answer(stream, ticket, local, monitor.clone())));
            }
            Err(e) => {
                tracing::warn!("cannot accept a connection to the status page: {e}");
                sleep(super::RETRY).await;
            }
        }
    }
}

async fn answer(mut stream: TcpStream, mut ticket: Ticket, local: bool, monitor: Arc<Monitor>) -> io::Result<()> {
    let head = ticket.wait_for_client(read_head(&mut stream, local)).await??;
    let found = match path_of(&head, local) {
        Ok(path) => monitor.get(path.unwrap_or_default()).await.ok_or(UNKNOWN),
        Err(refusal) => Err(refusal),
    };
    let (status, media, body) = match found {
        Ok((media, body)) => ("200 OK", media, body),
        Err((status, why)) => (status, "text/plain", format!("{why}\n")),
    };
    let headers = format!("{COMMON_HEADERS}Content-Type: {media}; charset=utf-8\r\nContent-Length: {}\r\n", body.len());
    let body = if head.starts_with(b"HEAD ") { "" } else { &body };
    ticket.wait_for_client(stream.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n{body}").as_bytes())).await??;
    stream.shutdown().await?;
    // Unread input would reset the connection, and the client could lose the answer.
    ticket.wait_for_client(tokio::io::copy(&mut stream, &mut tokio::io::sink())).await?.map(drop)
}

/// Reads until a request is complete or malformed.
async fn read_head(stream: &mut TcpStream, local: bool) -> io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(HEAD_BYTES_MAX);
    while path_of(&head, local) == Ok(None) {
        if stream.read_buf(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

/// The path that a request asks for; `None` while the request is incomplete.
fn path_of(head: &[u8], local: bool) -> Result<Option<&str>, Refusal> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    if request.parse(head).map_err(|_| MALFORMED)?.is_partial() {
        return if head.len() < HEAD_BYTES_MAX { Ok(None) } else { Err(MALFORMED) };
    }
    if !matches!(request.method, Some("GET" | "HEAD")) {
        return Err(READ_ONLY);
    }
    // A web site could point its own name to 127.0.0.1, and read the page through a visitor's browser.
    let mut hosts = request.headers.iter().filter(|header| header.name.eq_ignore_ascii_case("host"));
    if local && !hosts.all(|host| str::from_utf8(host.value).is_ok_and(needs_no_dns)) {
        return Err(FOREIGN);
    }
    Ok(request.path.and_then(|path| path.split('?').next()))
}

fn needs_no_dns(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    name.eq_ignore_ascii_case("localhost") || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_reads_get_an_answer() {
        assert_eq!(path_of(b"GET /metrics?a=1 HTTP/1.0\r\n\r\n", true), Ok(Some("/metrics")));
        assert_eq!(path_of(b"GET /metr", true), Ok(None));
        assert_eq!(path_of(b"POST / HTTP/1.1\r\n\r\n", true), Err(READ_ONLY));
        assert_eq!(path_of(b"\x16\x03\x01", true), Err(MALFORMED));
        assert_eq!(path_of(format!("GET /{}", "a".repeat(HEAD_BYTES_MAX)).as_bytes(), true), Err(MALFORMED));
    }

    #[test]
    fn loopback_refuses_foreign_host_names() {
        let accepts = |host, local| path_of(format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes(), local).is_ok();
        assert!(["localhost:80", "127.0.0.1", "[::1]", "[::1]:9744"].into_iter().all(|host| accepts(host, true)));
        assert!(!accepts("localhost.example:9744", true) && accepts("a.example", false));
    }
}
