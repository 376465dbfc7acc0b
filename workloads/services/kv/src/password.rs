//! The password of a store. Only its hash leaves the command that reads it.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The hash of a password. It is quick, because PHP logs in for each page. The store's name is its
/// salt, so that `pulsar apply` sees whether a password has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PasswordHash(blake3::Hash);

impl PasswordHash {
    /// Hashes the password of this store.
    pub fn new(store: &str, password: &[u8]) -> PasswordHash {
        PasswordHash(blake3::keyed_hash(
            &blake3::derive_key("pulsar 2026 password of a listener", store.as_bytes()),
            password,
        ))
    }
}

impl FromStr for PasswordHash {
    type Err = String;

    fn from_str(text: &str) -> Result<PasswordHash, String> {
        text.parse()
            .map(PasswordHash)
            .map_err(|_| "a hash has 64 hexadecimal digits; 'pulsar apply --print' shows it".into())
    }
}

impl TryFrom<String> for PasswordHash {
    type Error = String;

    fn try_from(text: String) -> Result<PasswordHash, String> {
        text.parse()
    }
}

impl From<PasswordHash> for String {
    fn from(hash: PasswordHash) -> String {
        hash.to_string()
    }
}

impl fmt::Display for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
