//! The names in the setting `restart_units`.

use serde::{Deserialize, Serialize};

/// The name of a systemd service, with or without `.service`. A `*` stands for any text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct UnitPattern(String);

impl TryFrom<String> for UnitPattern {
    type Error = String;

    fn try_from(text: String) -> Result<UnitPattern, String> {
        if !is_unit_name(&text.replace('*', "x")) {
            return Err(format!(
                "{text:?} is no name of a unit; write names such as \"nginx\" or \
                 \"postgresql@*\", or \"*\" for all"
            ));
        }

        if [
            ".scope", ".slice", ".socket", ".target", ".timer", ".mount", ".path",
        ]
        .iter()
        .any(|kind| text.ends_with(kind))
        {
            return Err(format!(
                "pulsard restarts only services, and {text} is none"
            ));
        }

        Ok(UnitPattern(text))
    }
}

impl UnitPattern {
    pub(crate) fn matches(&self, unit: &str) -> bool {
        matches_unit(&self.0, unit)
    }
}

/// Whether a text can be the name of a unit. Such a text is safe to print, and is no option or
/// pattern for `systemctl`.
pub(crate) fn is_unit_name(text: &str) -> bool {
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.:@\\".contains(&byte));
    is_plain && (1..=255).contains(&text.len()) && !text.starts_with('-')
}

/// Whether a unit is a service whose name fits a pattern.
pub(crate) fn matches_unit(pattern: &str, unit: &str) -> bool {
    let fits = |name: &str| {
        let Some((start, rest)) = pattern.split_once('*') else {
            return pattern == name;
        };

        let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
        let between = name
            .strip_prefix(start)
            .and_then(|name| name.strip_suffix(end));
        between
            .and_then(|text| {
                middle
                    .split('*')
                    .try_fold(text, |text, part| Some(text.split_once(part)?.1))
            })
            .is_some()
    };
    unit.strip_suffix(".service")
        .is_some_and(|short| fits(short) || pattern.ends_with(".service") && fits(unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_only_services() {
        for pattern in [
            "*",
            "db@main",
            "db@main.service",
            "db@*",
            "*@*.service",
            "d*@*in",
        ] {
            assert!(
                matches_unit(pattern, "db@main.service") && !matches_unit(pattern, "db@main.scope"),
                "{pattern}"
            );
        }

        for pattern in ["db", "main", "db@main*main", "*x*", "*ice"] {
            assert!(!matches_unit(pattern, "db@main.service"), "{pattern}");
        }
        assert!(
            ["", "a b", "-a", "a/b"]
                .into_iter()
                .all(|text| UnitPattern::try_from(text.to_owned()).is_err())
        );
    }
}
