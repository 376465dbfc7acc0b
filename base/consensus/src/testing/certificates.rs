//! Identities of nodes, for tests and the transport's benchmark.

use crate::shell::identity::{IdentityError, NodeKey};
use cluster::ids::NodeId;
use network::{TlsIdentity, node_name};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls_pki_types::PrivateKeyDer;

/// Creates a node's identity.
pub fn identity(cluster: [u8; 16], node: NodeId) -> Result<TlsIdentity, IdentityError> {
    let key = NodeKey::create()?;
    let certificate = key.certify(node, &cluster)?;
    Ok(TlsIdentity {
        cluster,
        authority: None,
        certificate,
        key: PrivateKeyDer::Pkcs8(key.private().into()),
    })
}

/// The authority of a cluster from an earlier release, which signed the nodes' certificates.
pub struct Authority {
    cluster: [u8; 16],
    certificate: rcgen::Certificate,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates an authority.
    pub fn new(cluster: [u8; 16]) -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key)?;
        Ok(Authority {
            cluster,
            certificate,
            issuer: Issuer::new(params, key),
        })
    }

    /// Creates a node's identity, signed by this authority.
    pub fn identity(&self, node: NodeId) -> Result<TlsIdentity, rcgen::Error> {
        let key = KeyPair::generate()?;
        let params = CertificateParams::new(vec![node_name(node, &self.cluster)])?;
        Ok(TlsIdentity {
            cluster: self.cluster,
            authority: Some(self.certificate.der().clone()),
            certificate: params.signed_by(&key, &self.issuer)?.der().clone(),
            key: PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        })
    }
}
