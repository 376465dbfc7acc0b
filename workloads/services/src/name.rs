//! The name of a service or a resource group. It is safe as a part of a path, of a unit's name, and
//! of a line in a log.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The longest name. The path of a supervisor's socket must fit into a socket address.
const BYTES_MAX: usize = 48;

/// The name of a service. A resource group has the name of its first service. The further parts of
/// a store or a troupe have names like `NAME@1`, which no user can give.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Name(String);

impl Name {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name of a part. Part 0 has the name of the whole.
    #[must_use]
    pub fn part(&self, index: u16) -> Name {
        if index == 0 {
            self.clone()
        } else {
            Name(format!("{self}@{index}"))
        }
    }

    pub(crate) fn index(&self) -> u16 {
        self.0
            .split_once('@')
            .and_then(|(_, index)| index.parse().ok())
            .unwrap_or(0)
    }

    /// The name without the number of its part.
    pub(crate) fn whole(&self) -> Name {
        Name(self.0.split('@').next().unwrap_or_default().into())
    }
}

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(text: String) -> Result<Name, String> {
        match text
            .split_once('@')
            .map(|(whole, index)| (whole, index.parse()))
        {
            Some((whole, Ok(index))) => whole.parse().map(|whole: Name| whole.part(index)),
            _ => text.parse(),
        }
    }
}

impl FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Name, String> {
        let is_plain = text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_plain || !(1..=BYTES_MAX).contains(&text.len()) || text.starts_with(['-', '.']) {
            let text: String = text.chars().take(2 * BYTES_MAX).collect();
            return Err(format!(
                "{text:?} cannot be the name of a service: use 1 to {BYTES_MAX} of a-z A-Z 0-9 . \
                 _ -, and begin with no - or ."
            ));
        }

        if text == "pulsard" {
            return Err("the daemon's own log has the name pulsard; choose another name".into());
        }
        Ok(Name(text.into()))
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
        for text in [
            "",
            "..",
            "a/b",
            "-x",
            "a b",
            "a\n",
            "pulsard",
            &"x".repeat(BYTES_MAX + 1),
        ] {
            assert!(text.parse::<Name>().is_err(), "{text:?}");
            assert!(
                serde_json::from_value::<Name>(text.into()).is_err(),
                "{text:?}"
            );
        }

        assert!(
            "a@1".parse::<Name>().is_err()
                && serde_json::from_value::<Name>("a@1".into())
                    .unwrap()
                    .index()
                    == 1
        );
        assert!("Db-2.x_y".parse::<Name>().is_ok());
    }
}
