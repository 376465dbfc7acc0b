//! The users who can log in to the SMB shares.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

const NAME_BYTES_MAX: usize = 64;

/// The name of a user. It is safe as a field of Samba's file of passwords.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct UserName(String);

impl FromStr for UserName {
    type Err = String;

    fn from_str(text: &str) -> Result<UserName, String> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !text.bytes().all(is_plain) || !(1..=NAME_BYTES_MAX).contains(&text.len()) {
            return Err(format!(
                "{text:?} cannot log in to a share; its name must have 1 to {NAME_BYTES_MAX} of \
                 a-z A-Z 0-9 . _ -"
            ));
        }
        Ok(UserName(text.into()))
    }
}

impl TryFrom<String> for UserName {
    type Error = String;

    fn try_from(text: String) -> Result<UserName, String> {
        text.parse()
    }
}

impl fmt::Display for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// What Samba needs to admit a user.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The user's id.
    pub uid: u32,
    /// The MD4 hash of the password in UTF-16. It is as good as the password for a login.
    pub nt_hash: [u8; 16],
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the account of user {}", self.uid)
    }
}

/// The users of all SMB shares.
pub type Accounts = BTreeMap<UserName, Account>;
