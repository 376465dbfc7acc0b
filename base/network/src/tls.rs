//! TLS of the transport. It proves that the other end has the key in its certificate, and that the
//! certificate names the right node. The module `members` decides afterwards whether this key
//! belongs to a member.
//!
//! The name in a node's certificate is `node-ID.CLUSTER.pulsar`, with the cluster's id in hex. A
//! connection without a certificate can only use the join protocol, which has its own ALPN name.

use cluster::ids::NodeId;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::WantsClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The ALPN name of traffic between members. Members with different numbers do not understand each
/// other, and cannot connect. The number grows whenever a message changes.
pub const ALPN_MEMBER: &[u8] = b"pulsar/9";
/// The ALPN name of the join protocol.
pub const ALPN_JOIN: &[u8] = b"pulsar-join/2";

/// The certificate and key that prove a node's identity.
#[derive(Debug)]
pub struct TlsIdentity {
    /// The cluster's id.
    pub cluster: [u8; 16],
    /// The authority that signed the certificates of nodes in earlier releases, if the cluster is
    /// that old.
    pub authority: Option<CertificateDer<'static>>,
    /// This node's certificate.
    pub certificate: CertificateDer<'static>,
    /// The certificate's private key.
    pub key: PrivateKeyDer<'static>,
}

/// The name in a node's certificate.
pub fn node_name(node: NodeId, cluster: &[u8; 16]) -> String {
    use std::fmt::Write;
    let mut name = format!("node-{}.", node.0);
    for byte in cluster {
        let _ = write!(name, "{byte:02x}");
    }
    // If the last label had only digits, the name would be mistaken for part of an IP address.
    name.push_str(".pulsar");
    name
}

/// Whether a certificate names this node of this cluster.
pub fn is_certificate_of(
    certificate: &CertificateDer<'_>,
    node: NodeId,
    cluster: &[u8; 16],
) -> bool {
    let Ok(name) = ServerName::try_from(node_name(node, cluster)) else {
        return false;
    };
    webpki::EndEntityCert::try_from(certificate)
        .is_ok_and(|c| c.verify_is_valid_for_subject_name(&name).is_ok())
}

/// The blake3 hash of the certificate's public key, which identifies the node.
pub fn key_of(certificate: &CertificateDer<'_>) -> Option<[u8; 32]> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    Some(*blake3::hash(&certificate.subject_public_key_info()).as_bytes())
}

/// Whether this authority signed a certificate.
pub(super) fn is_signed_by(
    certificate: &CertificateDer<'_>,
    authority: &CertificateDer<'_>,
) -> bool {
    let Ok(anchor) = webpki::anchor_from_trusted_cert(authority) else {
        return false;
    };

    let anchors = [anchor];
    let usage = webpki::KeyUsage::client_auth();
    webpki::EndEntityCert::try_from(certificate).is_ok_and(|certificate| {
        certificate
            .verify_for_usage(
                webpki::ALL_VERIFICATION_ALGS,
                &anchors,
                &[],
                UnixTime::now(),
                usage,
                None,
                None,
            )
            .is_ok()
    })
}

/// Checks that a peer has the key in its certificate. Both ends of a connection use it.
#[derive(Debug)]
struct KeyOwner {
    algorithms: WebPkiSupportedAlgorithms,
    /// Whether a server's certificate must also have the expected name.
    checks_name: bool,
}

impl KeyOwner {
    fn new(provider: &CryptoProvider, checks_name: bool) -> Arc<Self> {
        Arc::new(KeyOwner {
            algorithms: provider.signature_verification_algorithms,
            checks_name,
        })
    }
}

/// The checks of the handshake's signature, which proves that the peer has the key. `rustls`
/// declares these methods in both of its verifier traits, and they must not differ.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General("members use TLS 1.3 only".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls13_signature(message, certificate, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for KeyOwner {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = webpki::EndEntityCert::try_from(certificate)
            .map_err(|_| CertificateError::BadEncoding)?;
        if self.checks_name && certificate.verify_is_valid_for_subject_name(name).is_err() {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    signature_checks!();
}

impl ClientCertVerifier for KeyOwner {
    fn client_auth_mandatory(&self) -> bool {
        // Joining nodes have no certificate yet.
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        // The peer identifies itself later.
        Ok(ClientCertVerified::assertion())
    }

    signature_checks!();
}

/// Settings of every connection: windows for a fast local network, and a short timeout for silent
/// peers.
pub(super) fn transport_config(idle: Duration) -> io::Result<quinn::TransportConfig> {
    let mut t = quinn::TransportConfig::default();
    t.max_idle_timeout(Some(idle.try_into().map_err(io::Error::other)?));
    t.keep_alive_interval(Some(idle / 4));

    // A stream buffers this much at its sender, and the next message waits behind it.
    t.stream_receive_window((2u32 << 20).into());
    t.receive_window((64u32 << 20).into());
    t.send_window(64 << 20);
    t.max_concurrent_uni_streams(64u32.into());
    t.max_concurrent_bidi_streams(4u32.into());
    t.datagram_receive_buffer_size(Some(super::measure::BUFFER_BYTES));
    t.datagram_send_buffer_size(super::measure::BUFFER_BYTES);
    t.initial_rtt(Duration::from_millis(1));
    t.initial_mtu(1452);

    let mut mtu = quinn::MtuDiscoveryConfig::default();
    // Packets of up to 9,000 bytes suit loopback and jumbo frames. With 65,000, pipelined requests
    // fell to 230/s (measured).
    mtu.upper_bound(9_000);
    t.mtu_discovery_config(Some(mtu));

    let mut congestion = quinn::congestion::CubicConfig::default();
    congestion.initial_window(1 << 20);
    t.congestion_controller_factory(Arc::new(congestion));
    Ok(t)
}

/// The cryptography of all TLS connections.
#[expect(
    deprecated,
    reason = "the other provider would add a large C library to each build"
)]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    let mut provider = rustls::crypto::ring::default_provider();
    // The library prefers P-384, whose exchange costs many times as much.
    let groups = &mut provider.kx_groups;
    groups.sort_by_key(|group| group.name() != rustls::NamedGroup::X25519);
    provider
}

/// TLS settings of the accepting end.
pub(super) fn server_tls(identity: &TlsIdentity) -> io::Result<rustls::ServerConfig> {
    let provider = Arc::new(crypto_provider());
    let clients = KeyOwner::new(&provider, false);
    let mut tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .with_client_cert_verifier(clients)
        .with_single_cert(vec![identity.certificate.clone()], identity.key.clone_key())
        .map_err(io::Error::other)?;
    tls.alpn_protocols = vec![ALPN_MEMBER.to_vec(), ALPN_JOIN.to_vec()];
    Ok(tls)
}

/// QUIC settings of the accepting end.
pub(super) fn server_config(
    tls: rustls::ServerConfig,
    transport: Arc<quinn::TransportConfig>,
) -> io::Result<quinn::ServerConfig> {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(
        QuicServerConfig::try_from(tls).map_err(io::Error::other)?,
    ));
    config.transport_config(transport);
    Ok(config)
}

/// Adapts the settings of both ends to TCP, where `records` encrypts the data and keeps no tickets.
pub(super) fn for_records(
    mut server: rustls::ServerConfig,
    mut client: rustls::ClientConfig,
) -> (Arc<rustls::ServerConfig>, Arc<rustls::ClientConfig>) {
    server.enable_secret_extraction = true;
    server.send_tls13_tickets = 0;
    client.enable_secret_extraction = true;
    client.resumption = rustls::client::Resumption::disabled();
    (Arc::new(server), Arc::new(client))
}

type ClientBuilder = rustls::ConfigBuilder<rustls::ClientConfig, WantsClientCert>;

fn client(checks_name: bool) -> io::Result<ClientBuilder> {
    client_with(crypto_provider(), checks_name)
}

pub(super) fn client_with(
    provider: CryptoProvider,
    checks_name: bool,
) -> io::Result<ClientBuilder> {
    let provider = Arc::new(provider);
    let servers = KeyOwner::new(&provider, checks_name);
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?;
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(servers))
}

/// TLS settings of the connecting end.
pub(super) fn client_tls(identity: &TlsIdentity) -> io::Result<rustls::ClientConfig> {
    let mut tls = client(true)?
        .with_client_auth_cert(vec![identity.certificate.clone()], identity.key.clone_key())
        .map_err(io::Error::other)?;
    tls.alpn_protocols = vec![ALPN_MEMBER.to_vec()];
    Ok(tls)
}

/// QUIC settings of a node that has no certificate yet. The caller must check the key of the node
/// that it reaches.
///
/// # Errors
/// If the TLS library refuses the settings.
pub fn guest_config(protocol: &[u8]) -> io::Result<quinn::ClientConfig> {
    let mut tls = client(false)?.with_no_client_auth();
    tls.alpn_protocols = vec![protocol.to_vec()];
    Ok(quinn::ClientConfig::new(Arc::new(
        QuicClientConfig::try_from(tls).map_err(io::Error::other)?,
    )))
}

/// QUIC settings of the connecting end.
pub(super) fn client_config(
    tls: rustls::ClientConfig,
    transport: Arc<quinn::TransportConfig>,
) -> io::Result<quinn::ClientConfig> {
    let mut config = quinn::ClientConfig::new(Arc::new(
        QuicClientConfig::try_from(tls).map_err(io::Error::other)?,
    ));
    config.transport_config(transport);
    Ok(config)
}

#[cfg(test)]
mod tests {
    #[test]
    fn handshakes_prefer_the_cheap_key_exchange() {
        let first = super::crypto_provider().kx_groups[0];
        assert_eq!(first.name(), rustls::NamedGroup::X25519);
    }
}
