//! The name of a service or a seat. It is safe as a part of a path, of a unit's name, and of a line in a log.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The longest name. The path of a keeper's socket must fit into a socket address.
const BYTES_MAX: usize = 48;

/// The name of a service. A seat has the name of its first service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Name(String);

impl Name {
    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(text: String) -> Result<Name, String> {
        let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_plain || !(1..=BYTES_MAX).contains(&text.len()) || text.starts_with(['-', '.']) {
            let text: String = text.chars().take(2 * BYTES_MAX).collect();
            return Err(format!(
                "{text:?} cannot be the name of a service: use 1 to {BYTES_MAX} of a-z A-Z 0-9 . _ -, and begin with no - or ."
            ));
        }
        if text == "pulsard" {
            return Err("the daemon's own log has the name pulsard; choose another name".into());
        }
        Ok(Name(text))
    }
}

impl FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Name, String> {
        text.to_owned().try_into()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_leave_their_directory() {
        for text in ["", "..", "a/b", "-x", "a b", "a\n", "pulsard", &"x".repeat(BYTES_MAX + 1)] {
            assert!(text.parse::<Name>().is_err(), "{text:?}");
            assert!(serde_json::from_value::<Name>(text.into()).is_err(), "{text:?}");
        }
        assert!("Db-2.x_y".parse::<Name>().is_ok());
    }
}
