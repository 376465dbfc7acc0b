//! One HTTP/1.1 request over TLS. Each has a connection of its own, so no request fails on one that
//! has gone stale.

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, SignatureScheme,
    StreamOwned,
};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

const CONNECT_TIME: Duration = Duration::from_secs(3);
const HEAD_BYTES_MAX: u64 = 32 << 10;

pub(super) type Link = StreamOwned<ClientConnection, TcpStream>;

/// Trusts what the cluster's authorities have signed, and their own certificates. A server may have
/// signed its own.
#[derive(Debug)]
struct Authorities {
    own: Vec<CertificateDer<'static>>,
    signed: Arc<WebPkiServerVerifier>,
}

type Checked<T> = Result<T, rustls::Error>;

impl ServerCertVerifier for Authorities {
    fn verify_server_cert(
        &self,
        server: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Checked<ServerCertVerified> {
        if self.own.iter().any(|own| **own == **server) {
            return Ok(ServerCertVerified::assertion());
        }
        self.signed
            .verify_server_cert(server, chain, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        m: &[u8],
        c: &CertificateDer<'_>,
        s: &DigitallySignedStruct,
    ) -> Checked<HandshakeSignatureValid> {
        self.signed.verify_tls12_signature(m, c, s)
    }

    fn verify_tls13_signature(
        &self,
        m: &[u8],
        c: &CertificateDer<'_>,
        s: &DigitallySignedStruct,
    ) -> Checked<HandshakeSignatureValid> {
        self.signed.verify_tls13_signature(m, c, s)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signed.supported_verify_schemes()
    }
}

#[expect(deprecated, reason = "the program has only the provider of `network`")]
pub(super) fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The settings of a client that trusts the certificates in a PEM text.
pub(super) fn trusting(pem: &str) -> io::Result<Arc<ClientConfig>> {
    let own: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(io::Error::other)?;
    let provider = Arc::new(crypto_provider());
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(own.clone());

    let signed = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone())
        .build()
        .map_err(io::Error::other)?;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    Ok(Arc::new(
        builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Authorities { own, signed }))
            .with_no_client_auth(),
    ))
}

/// Connects to `HOST:PORT`, and checks the server's certificate.
pub(super) fn connect(tls: &Arc<ClientConfig>, server: &str) -> io::Result<Link> {
    let host = server
        .rsplit_once(':')
        .map_or(server, |(host, _)| host)
        .trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let mut socket = Err(io::ErrorKind::HostUnreachable.into());
    for address in server.to_socket_addrs()? {
        socket = socket.or_else(|_: io::Error| TcpStream::connect_timeout(&address, CONNECT_TIME));
    }

    let mut link = StreamOwned::new(
        ClientConnection::new(tls.clone(), name).map_err(io::Error::other)?,
        socket?,
    );
    link.sock.set_nodelay(true)?;
    wait_at_most(&link, 3 * CONNECT_TIME)?;
    while link.conn.is_handshaking() {
        link.conn.complete_io(&mut link.sock)?;
    }
    Ok(link)
}

fn wait_at_most(link: &Link, silence: Duration) -> io::Result<()> {
    link.sock.set_read_timeout(Some(silence))?;
    link.sock.set_write_timeout(Some(silence))
}

/// Sends a request, and reads the head of its response.
pub(super) fn exchange(
    mut link: Link,
    request: &[u8],
    silence: Duration,
) -> io::Result<Response<BufReader<Link>>> {
    wait_at_most(&link, silence)?;
    link.write_all(request)?;
    link.flush()?;
    Response::read_from(BufReader::new(link))
}

/// Reads as its body. A body that breaks off is an error.
pub(super) struct Response<R> {
    pub(super) status: u16,
    source: R,
    /// The bytes that remain of the body, or of its present chunk.
    left: u64,
    has_more_chunks: bool,
}

impl<R: BufRead> Response<R> {
    pub(super) fn read_from(mut source: R) -> io::Result<Response<R>> {
        let mut head = Vec::new();
        let mut limited = source.by_ref().take(HEAD_BYTES_MAX);
        while !head.ends_with(b"\r\n\r\n") && limited.read_until(b'\n', &mut head)? > 0 {}
        let mut headers = [httparse::EMPTY_HEADER; 100];
        let mut parsed = httparse::Response::new(&mut headers);
        if !parsed.parse(&head).is_ok_and(|parsed| parsed.is_complete()) {
            return Err(io::Error::other(
                "the server has sent no whole HTTP response",
            ));
        }

        let value = |name| {
            parsed
                .headers
                .iter()
                .find(|header| header.name.eq_ignore_ascii_case(name))
                .map(|header| header.value)
        };
        let has_more_chunks = value("transfer-encoding").is_some();
        let length =
            value("content-length").and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
        let left = if has_more_chunks {
            0
        } else {
            length.unwrap_or(u64::MAX)
        };

        Ok(Response {
            status: parsed.code.unwrap_or_default(),
            source,
            left,
            has_more_chunks,
        })
    }

    fn begin_chunk(&mut self) -> io::Result<()> {
        // The first line may be the end of the previous chunk.
        for _ in 0..2 {
            let mut line = Vec::new();
            self.source
                .by_ref()
                .take(256)
                .read_until(b'\n', &mut line)?;
            match httparse::parse_chunk_size(&line) {
                _ if line == b"\r\n" => {}
                Ok(httparse::Status::Complete((_, size))) => {
                    self.left = size;
                    self.has_more_chunks = size > 0;
                    return Ok(());
                }
                _ => break,
            }
        }
        Err(io::Error::other("the response breaks off"))
    }
}

impl<R: BufRead> Read for Response<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left == 0 && self.has_more_chunks {
            self.begin_chunk()?;
        }

        let len = self.source.by_ref().take(self.left).read(buffer)?;
        // Without a length, the end of the connection ends the body. TLS distinguishes that from a
        // broken connection.
        if self.left != u64::MAX {
            if len == 0 && self.left > 0 && !buffer.is_empty() {
                return Err(io::Error::other("the response breaks off"));
            }
            self.left -= len as u64;
        }
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(response: &str) -> Option<String> {
        io::read_to_string(Response::read_from(response.as_bytes()).ok()?).ok()
    }

    #[test]
    fn a_body_is_whole_or_fails() {
        let chunked =
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1;x\r\nc\r\n0\r\n";
        for response in [chunked, "HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nabc"] {
            assert_eq!(body(response).as_deref(), Some("abc"));
            assert_eq!(
                (0..response.len()).find_map(|len| body(&response[..len])),
                None
            );
        }
        assert_eq!(body("HTTP/1.1 200 OK\r\n\r\nabc").as_deref(), Some("abc"));
    }
}
