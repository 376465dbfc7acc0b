//! Identities: the keys and certificates of nodes, and join tokens.
//!
//! Each node signs its own certificate. So a certificate proves only that the node has a certain
//! key. The configuration says which keys belong to members, and only a majority can change it.
//!
//! A token's secret is the seed of a signing key. The configuration has the hash of the public key.
//! A joining node signs with the key, so the responding peer never learns the secret.
//!
//! Excludes: which peers a node accepts (`network`), the join protocol (`join`).

use cluster::ids::{NodeId, hex};
use cluster::member_list::PeerAddr;
use cluster::{Timing, VecMap};
use network::{TlsIdentity, key_of, node_name};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData,
};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Why an operation on keys or tokens failed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The certificate library reported an error.
    #[error("cannot create the certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The operating system provides no random numbers.
    #[error("the operating system provides no random numbers")]
    Random,
    /// The text is not a valid token.
    #[error("this is not a join token: {0}; copy the whole line that `pulsar token` printed")]
    JoinToken(&'static str),
}

/// Random bytes from the operating system.
pub fn random<const N: usize>() -> Result<[u8; N], IdentityError> {
    let mut bytes = [0; N];
    network::crypto_provider()
        .secure_random
        .fill(&mut bytes)
        .map_err(|_| IdentityError::Random)?;
    Ok(bytes)
}

/// A node's own key.
pub struct NodeKey(KeyPair);

impl NodeKey {
    /// Generates a new key.
    pub fn create() -> Result<Self, IdentityError> {
        Ok(NodeKey(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?))
    }

    /// The blake3 hash of the public key, as the configuration registers it.
    pub fn hash(&self) -> [u8; 32] {
        *blake3::hash(&self.0.subject_public_key_info()).as_bytes()
    }

    /// Creates the certificate in which the node presents its key.
    pub fn certify(
        &self,
        node: NodeId,
        cluster: &[u8; 16],
    ) -> Result<CertificateDer<'static>, IdentityError> {
        let mut params = CertificateParams::new(vec![node_name(node, cluster)])?;
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("Pulsar node {}", node.0));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        Ok(params.self_signed(&self.0)?.der().clone())
    }

    /// The key, PKCS #8.
    pub fn private(&self) -> Vec<u8> {
        self.0.serialize_der()
    }
}

/// The stored identity of a node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The id of the node's cluster.
    pub cluster: [u8; 16],
    /// The cluster's name, when the node joined.
    pub cluster_name: String,
    /// The id that the cluster assigned to the node.
    pub node: NodeId,
    /// The node's name, unique in the cluster.
    pub name: String,
    /// The `host:port` at which other nodes reach this one.
    pub addr: String,
    /// The timing with which the cluster was created. The configuration has later changes.
    pub timing: Timing,
    /// Other nodes, as known when it joined.
    pub peers: Vec<(NodeId, String)>,
    /// The certificate of the authority that signed the nodes' certificates in earlier releases;
    /// empty for newer nodes.
    pub authority: Vec<u8>,
    /// The key of that authority. Nothing uses it any more.
    pub authority_key: Vec<u8>,
    /// The node's certificate.
    pub certificate: Vec<u8>,
    /// The node's key, PKCS #8.
    pub key: Vec<u8>,
    /// All members when it joined, with their keys. Until the node has a configuration, it accepts
    /// messages from these only. The state directory stores them after the other fields, because
    /// earlier programs did not know them.
    #[serde(skip)]
    pub members: VecMap<NodeId, PeerAddr>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The output must never contain the keys.
        write!(
            f,
            "Identity({} {:?} of {:?}, cluster {})",
            self.node,
            self.name,
            self.cluster_name,
            hex(&self.cluster)
        )
    }
}

impl Identity {
    /// The blake3 hash of the node's public key.
    pub fn key_hash(&self) -> Option<[u8; 32]> {
        key_of(&CertificateDer::from(self.certificate.as_slice()))
    }

    /// The parts that the transport needs.
    pub fn tls(&self) -> TlsIdentity {
        TlsIdentity {
            cluster: self.cluster,
            authority: (!self.authority.is_empty())
                .then(|| CertificateDer::from(self.authority.clone())),
            certificate: CertificateDer::from(self.certificate.clone()),
            key: PrivateKeyDer::Pkcs8(self.key.clone().into()),
        }
    }
}

/// A join token: the string with which a new node joins the cluster. Users must keep it secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The id of the cluster to join.
    pub cluster: [u8; 16],
    /// The seed of the key by which the cluster recognizes the new node.
    pub secret: [u8; 32],
    /// Members that the new node can contact.
    pub members: Vec<Contact>,
}

/// A member that a new node can contact.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The member's node id.
    pub node: NodeId,
    /// The `host:port` at which the member listens.
    pub addr: String,
    /// The first half of its key's hash, by which the new node recognizes it.
    pub key: [u8; 16],
}

impl Contact {
    /// Creates the contact for a member with this key.
    pub fn new(node: NodeId, addr: &str, key: &[u8; 32]) -> Self {
        Contact {
            node,
            addr: addr.to_owned(),
            key: *half(key),
        }
    }

    /// Whether this is the member's key.
    pub fn has(&self, key: &[u8; 32]) -> bool {
        self.key == *half(key)
    }
}

fn half(key: &[u8; 32]) -> &[u8; 16] {
    key.first_chunk().unwrap_or(&[0; 16])
}

/// Proves that a node has a token's secret. Valid for one connection only.
#[derive(Clone, Serialize, Deserialize)]
pub struct Proof {
    public: [u8; 32],
    signature: Vec<u8>,
}

impl Proof {
    /// Returns the hash of the token that this proves, or `None` if it was not made for this
    /// connection.
    #[must_use]
    pub fn token(&self, connection: &[u8; 32]) -> Option<[u8; 32]> {
        UnparsedPublicKey::new(&ED25519, &self.public)
            .verify(connection, &self.signature)
            .ok()?;
        Some(hash_public(&self.public))
    }
}

/// The maximum number of members that a token names.
pub const TOKEN_MEMBERS_MAX: usize = 3;
pub(crate) const TOKEN_PREFIX: &str = "pulsar-join-2-";
pub(crate) const TOKEN_CHECK_BYTES: usize = 4;

impl JoinToken {
    /// Generates a new token for a cluster.
    pub fn create(cluster: [u8; 16], members: Vec<Contact>) -> Result<Self, IdentityError> {
        Ok(JoinToken {
            cluster,
            secret: random()?,
            members: members.into_iter().take(TOKEN_MEMBERS_MAX).collect(),
        })
    }

    fn key(&self) -> Result<Ed25519KeyPair, IdentityError> {
        Ed25519KeyPair::from_seed_unchecked(&self.secret)
            .map_err(|_| IdentityError::JoinToken("its secret is not usable"))
    }

    /// The hash that the configuration keeps of this token.
    pub fn hash(&self) -> Result<[u8; 32], IdentityError> {
        Ok(hash_public(self.key()?.public_key().as_ref()))
    }

    /// Proves on a connection that this node has the token. `connection` is a value that only its
    /// two ends know.
    pub fn prove(&self, connection: &[u8; 32]) -> Result<Proof, IdentityError> {
        let key = self.key()?;
        let public = key
            .public_key()
            .as_ref()
            .try_into()
            .map_err(|_| IdentityError::JoinToken("its secret is not usable"))?;
        Ok(Proof {
            public,
            signature: key.sign(connection).as_ref().to_vec(),
        })
    }

    /// Encodes the token as a string.
    pub fn print(&self) -> String {
        let mut bytes = postcard::to_vec(self).expect("a token is plain data");
        let check = blake3::hash(&bytes);
        bytes.extend_from_slice(&check.as_bytes()[..TOKEN_CHECK_BYTES]);
        format!("{TOKEN_PREFIX}{}", base64url(&bytes))
    }

    /// Decodes a token from its string.
    pub fn parse(text: &str) -> Result<Self, IdentityError> {
        let text = text
            .trim()
            .strip_prefix(TOKEN_PREFIX)
            .ok_or(IdentityError::JoinToken("it has the wrong prefix"))?;
        let bytes =
            unbase64url(text).ok_or(IdentityError::JoinToken("it contains invalid characters"))?;
        let at = bytes
            .len()
            .checked_sub(TOKEN_CHECK_BYTES)
            .ok_or(IdentityError::JoinToken("it is too short"))?;
        let (body, check) = bytes.split_at(at);

        if &blake3::hash(body).as_bytes()[..TOKEN_CHECK_BYTES] != check {
            return Err(IdentityError::JoinToken(
                "a part of it is missing or changed",
            ));
        }

        postcard::from_bytes(body)
            .map_err(|_| IdentityError::JoinToken("its contents cannot be decoded"))
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "JoinToken(cluster {}, members {:?})",
            hex(&self.cluster),
            self.members
        )
    }
}

fn hash_public(key: &[u8]) -> [u8; 32] {
    *blake3::Hasher::new_derive_key("Pulsar join token 2")
        .update(key)
        .finalize()
        .as_bytes()
}

const BASE64URL: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

pub(crate) fn base64url(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for chunk in bytes.chunks(3) {
        let bits = chunk
            .iter()
            .enumerate()
            .fold(0u32, |bits, (i, b)| bits | u32::from(*b) << (16 - 8 * i));
        for i in 0..=chunk.len() {
            text.push(char::from(BASE64URL[(bits >> (18 - 6 * i)) as usize & 63]));
        }
    }
    text
}

fn unbase64url(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len() * 3 / 4);
    let mut bits = 0u32;
    let mut have = 0;
    for c in text.bytes() {
        let value = BASE64URL.iter().position(|b| *b == c)? as u32;
        bits = bits << 6 | value;
        have += 6;
        if have >= 8 {
            have -= 8;
            bytes.push((bits >> have) as u8);
            bits &= (1 << have) - 1;
        }
    }

    // The remaining bits must be zero, so that every byte string has exactly one encoding.
    (bits == 0).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use network::is_certificate_of;

    #[test]
    fn damaged_tokens_are_refused() {
        let token = JoinToken::create(
            [3; 16],
            vec![Contact::new(NodeId(1), "10.0.0.1:7440", &[5; 32])],
        )
        .unwrap();
        let text = token.print();
        assert_eq!(JoinToken::parse(&format!(" {text}\n")).unwrap(), token);

        for at in 0..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            assert!(
                JoinToken::parse(std::str::from_utf8(&changed).unwrap()).is_err(),
                "changed at {at}"
            );
            assert!(JoinToken::parse(&text[..at]).is_err());
        }

        assert!(!format!("{token:?}").contains(&hex(&token.secret)));
    }

    #[test]
    fn base64_round_trips_at_every_length() {
        for len in 0..50usize {
            let bytes: Vec<u8> = (0..len).map(|i| (i * 37 + len) as u8).collect();
            assert_eq!(unbase64url(&base64url(&bytes)).unwrap(), bytes);
        }
    }

    #[test]
    fn proofs_are_bound_to_one_connection() {
        let token = JoinToken::create([3; 16], Vec::new()).unwrap();
        let proof = token.prove(&[1; 32]).unwrap();
        assert_eq!(proof.token(&[1; 32]), Some(token.hash().unwrap()));
        assert_eq!(proof.token(&[2; 32]), None);
        let other = JoinToken::create([3; 16], Vec::new()).unwrap();
        let stolen = Proof {
            public: proof.public,
            ..other.prove(&[1; 32]).unwrap()
        };
        assert_eq!(stolen.token(&[1; 32]), None);
    }

    #[test]
    fn certificates_contain_the_node_key() {
        let key = NodeKey::create().unwrap();
        let certificate = key.certify(NodeId(7), &[5; 16]).unwrap();
        assert!(is_certificate_of(&certificate, NodeId(7), &[5; 16]));
        assert!(!is_certificate_of(&certificate, NodeId(8), &[5; 16]));
        assert!(!is_certificate_of(&certificate, NodeId(7), &[6; 16]));
        assert_eq!(key_of(&certificate), Some(key.hash()));
    }
}
