//! The orders and the reports of `pulsar alert`.
//!
//! Invariant: `Debug` never prints an address, because a URL is a secret.
//!
//! Excludes: when and how an alert is sent (the daemon).

use super::problem::ProblemId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// This stands for all codes in a mute.
pub const ALL_CODES: &str = "all";
const ADDRESS_BYTES_MAX: usize = 2000;
const MAILTO: &str = "mailto:";

/// How a destination gets its alerts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DestinationKind {
    /// As mail, through the machine's `sendmail`.
    Mail,
    /// As plain text, which ntfy takes.
    Text,
    /// As JSON, which Slack takes.
    Json,
    /// It gets no alerts, but a request every few minutes while the cluster works.
    Ping,
}

impl fmt::Display for DestinationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DestinationKind::Mail => "mail",
            DestinationKind::Text => "webhook",
            DestinationKind::Json => "JSON webhook",
            DestinationKind::Ping => "ping",
        })
    }
}

/// A receiver of alerts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Destination {
    /// How it gets them.
    pub kind: DestinationKind,
    /// `mailto:` with an address, or a URL. Only root may see it.
    pub address: String,
    /// Whether its alerts may name files.
    pub with_names: bool,
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Destination({})", self.kind)
    }
}

impl Destination {
    /// Reads an address as people type it, and guesses its kind. Call [`Destination::check`] next.
    pub fn typed(text: &str) -> Destination {
        let text = text.trim_start_matches('\u{feff}').trim();
        let address = match text.split_once(':') {
            Some((scheme, rest)) => format!("{}:{rest}", scheme.to_ascii_lowercase()),
            None if text.contains('@') && !text.contains('/') => format!("{MAILTO}{text}"),
            None => text.into(),
        };

        let lower = address.to_ascii_lowercase();
        let kind = if address.starts_with(MAILTO) {
            DestinationKind::Mail
        } else if lower.starts_with("https://hooks.slack.com/") || lower.ends_with("/slack") {
            DestinationKind::Json
        } else {
            DestinationKind::Text
        };
        Destination {
            kind,
            address,
            with_names: false,
        }
    }

    /// The address of a mail, without its scheme.
    pub fn recipient(&self) -> Option<&str> {
        self.address.strip_prefix(MAILTO)
    }

    /// Checks that the address suits the kind, and can mean nothing else to `sendmail` or `curl`.
    ///
    /// # Errors
    /// The reason, which never repeats the address.
    pub fn check(&self) -> Result<(), String> {
        let address = &self.address;
        if address.len() > ADDRESS_BYTES_MAX {
            return Err(format!(
                "the address has more than {ADDRESS_BYTES_MAX} bytes"
            ));
        }

        if let Some(recipient) = self.recipient() {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "@._+-='".contains(c);
            let starts_well = recipient.starts_with(|c: char| c != '-' && c != '@');
            if self.kind != DestinationKind::Mail {
                return Err("--format and --ping need a URL, and no mail address".into());
            }
            if !starts_well || recipient.ends_with('@') || !recipient.chars().all(is_plain) {
                return Err("write one plain mail address, such as mailto:root or \
                            mailto:anna@example.org, and add further ones separately"
                    .into());
            }
            return Ok(());
        }

        let mut schemes = ["https://", "http://"].into_iter();
        let rest = schemes.find_map(|scheme| address.strip_prefix(scheme));
        let has_host = rest.is_some_and(|rest| rest.starts_with(|c| !"/?#:".contains(c)));
        if !has_host || self.kind == DestinationKind::Mail {
            return Err(
                "write a mail address such as mailto:root, or a URL such as \
                        https://HOST/TOPIC"
                    .into(),
            );
        }
        if address.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err("the URL has a space or a control character; write %20 for a space".into());
        }
        Ok(())
    }
}

/// The problems that a mute covers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MutePattern {
    /// The name of a code, or [`ALL_CODES`].
    pub code: String,
    /// The node, disk, file system, service or other item; `None` for any.
    pub name: Option<String>,
}

impl MutePattern {
    /// Whether it covers this problem.
    pub fn covers(&self, id: &ProblemId) -> bool {
        let subject = &id.subject;
        let disk = subject.disk.map(|disk| disk.to_string());
        let others = [&disk, &subject.fs, &subject.service, &subject.item];
        let mut names = subject.nodes.iter().chain(others.into_iter().flatten());

        let has_code = self.code == ALL_CODES || self.code == id.code;
        let wanted = self.name.as_ref();
        has_code && wanted.is_none_or(|wanted| names.any(|name| name == wanted))
    }
}

impl fmt::Display for MutePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{} {name}", self.code),
            None => f.write_str(&self.code),
        }
    }
}

/// An order for the alerts of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertOrder {
    /// Send the alerts there too.
    Add(Destination),
    /// Remove the destination with this id or address.
    Remove(String),
    /// Report the destinations and the mutes.
    List,
    /// Let each node send a message to each destination.
    Test,
    /// Send no alerts about some problems.
    Mute {
        /// The problems.
        pattern: MutePattern,
        /// For how many seconds; `None` until further notice.
        for_s: Option<u64>,
    },
    /// End a mute.
    Unmute(MutePattern),
}

/// A destination in a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedDestination {
    /// Names it in commands and in notes. It reveals nothing of the address.
    pub id: String,
    /// The destination.
    #[serde(flatten)]
    pub destination: Destination,
}

/// A mute in a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedMute {
    /// The problems that it covers.
    #[serde(flatten)]
    pub pattern: MutePattern,
    /// The seconds until its end, if it has one.
    pub left_s: Option<u64>,
}

/// The answer to `pulsar alert list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertList {
    /// See [`super::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The destinations.
    pub items: Vec<ListedDestination>,
    /// The mutes in force.
    pub mutes: Vec<ListedMute>,
}

/// The result of `pulsar alert test` for one node and one destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestDelivery {
    /// The name of the node.
    pub node: String,
    /// The id of the destination.
    pub id: String,
    /// Its kind.
    pub kind: DestinationKind,
    /// Why the node has not delivered the message.
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_work_as_typed() {
        for (text, kind) in [
            ("mailto:root", DestinationKind::Mail),
            ("\u{feff}MAILTO:root\r\n", DestinationKind::Mail),
            ("anna+nas@example.org", DestinationKind::Mail),
            (
                "HTTPS://user:word@example.org/a?b=[1]",
                DestinationKind::Text,
            ),
            ("https://hooks.slack.com/services/T", DestinationKind::Json),
        ] {
            let destination = Destination::typed(text);
            assert_eq!((destination.kind, destination.check()), (kind, Ok(())));
            assert!(!format!("{destination:?}").contains(&destination.address));
        }
    }

    #[test]
    fn other_addresses_are_refused() {
        let mails = [
            "",
            "-oQ/tmp",
            "|sh",
            "/etc/passwd",
            "a,b",
            "a\nBcc: b",
            "a@",
        ];
        let others = [
            "",
            "root",
            "file:///etc",
            "https://",
            "https:///a",
            "http://a/\nb",
        ];
        let mails = mails.map(|recipient| format!("{MAILTO}{recipient}"));
        for text in mails.iter().map(String::as_str).chain(others) {
            assert!(Destination::typed(text).check().is_err(), "{text}");
        }
    }
}
