//! One service as the administrator describes it, and the checks that need nothing else.

mod accounts;
mod care;
pub(crate) mod fence;
mod listeners;
mod shares;
mod stores;
pub(crate) mod troupes;

pub use accounts::{Account, Accounts, UserName};
pub use care::Care;
pub use listeners::{listen, password};
pub use reports::status::ServiceKind as Kind;
pub use shares::{Network, Protocol, Share, ShareRoot, share_name};
pub use stores::StoreSpec;
pub use troupes::TroupeSpec;

use crate::name::Name;
use crate::unknown::Unknown;
use core::net::{IpAddr, SocketAddr};
pub use kv::PasswordHash;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// The user whose consent includes all others.
pub const ROOT: &str = "root";
/// The user whose consent a store needs. Its scripts run as this user.
pub const NOBODY: &str = "nobody";
/// The default of `start_time`.
const START_TIME: Duration = Duration::from_secs(60);
/// A service that has only addresses gets the time for one check, and this much more. Its server
/// runs already.
const CHECK_SLACK: Duration = Duration::from_secs(1);
/// The default of `stop_time`.
const STOP_TIME: Duration = Duration::from_secs(30);
/// The default of `stop_time` for a service that takes a last checkpoint.
const KEPT_STOP_TIME: Duration = Duration::from_secs(120);
/// The limit of all times.
pub(crate) const TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// The limit of a whole description, as JSON.
pub const BYTES_MAX: usize = 16 << 10;
const ADDRESSES_MAX: usize = 32;
/// The number of services in a cluster. Each partition and each member counts as one.
pub(crate) const SERVICES_MAX: usize = 128;

/// An address that moves with its service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    /// The address itself.
    pub ip: IpAddr,
    /// The interface, unless each node chooses it.
    pub interface: Option<String>,
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Address, String> {
        let (ip, interface) = text
            .trim()
            .split_once('%')
            .map_or((text.trim(), None), |(ip, interface)| (ip, Some(interface)));
        if let Some((ip, _)) = ip.split_once('/') {
            return Err(format!(
                "write the address {ip:?} without a prefix length; the node's own address brings \
                 the route"
            ));
        }

        let ip: IpAddr = ip.parse().map_err(|_| {
            format!("{ip:?} is no address; write one like 10.0.0.100 or fd00::80%eth0")
        })?;
        if ip.is_unspecified() || ip.is_multicast() || ip == IpAddr::from([255; 4]) {
            return Err(format!("no machine can have the address {ip}"));
        }

        let is_plain = |name: &str| {
            name.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        if let Some(name) =
            interface.filter(|name| !(1..16).contains(&name.len()) || !is_plain(name))
        {
            return Err(format!(
                "{name:?} is no name of an interface; 'ip link' lists them"
            ));
        }

        Ok(Address {
            ip,
            interface: interface.map(str::to_owned),
        })
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Address, String> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.to_string()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.ip)?;
        if let Some(interface) = &self.interface {
            write!(f, "%{interface}")?;
        }
        Ok(())
    }
}

/// How far Pulsar trusts that a service's processes stay in their control group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fence {
    /// The service is older than the checks, so `status` only warns. A daemon replaces this value
    /// in a new description.
    #[default]
    Unchecked,
    /// The service fails if a process leaves, or if none is left.
    Checked,
    /// The administrator accepts that the service may run beside its successor.
    Waived,
}

impl Fence {
    /// The value for the option `unfenced`.
    pub fn waived_if(is_unfenced: bool) -> Fence {
        if is_unfenced {
            Fence::Waived
        } else {
            Fence::Unchecked
        }
    }

    fn is_unchecked(&self) -> bool {
        *self == Fence::Unchecked
    }
}

/// The options of an `add`, or the keys of a section in the file of `pulsar apply`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Spec {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// A systemd unit instead.
    pub unit: Option<String>,
    /// The addresses.
    pub ip: Vec<Address>,
    /// The working directory, on a mount of the cluster.
    pub dir: Option<String>,
    /// A line for the shell, which succeeds while the service is healthy.
    pub check: Option<String>,
    /// The service whose group this one joins.
    pub with: Option<Name>,
    /// The services that must be ready before this one starts.
    pub after: Vec<Name>,
    /// The nodes that may run it, by name or as `KEY=VALUE`, the preferred ones first. Empty for
    /// all.
    pub on: Vec<String>,
    /// The user of the program and the check.
    pub user: Option<String>,
    /// The variables of the program and the check.
    pub env: BTreeMap<String, String>,
    /// How long it may take to become ready.
    pub start_time: Option<Duration>,
    /// How long it may take to end.
    pub stop_time: Option<Duration>,
    /// The interval between two checkpoints.
    pub keep: Option<Duration>,
    /// Whether each packet from its addresses waits for a checkpoint.
    pub hold: bool,
    /// The options that nodes and supervisors of the first version do not know.
    #[serde(flatten)]
    pub care: Care,
    /// Whether its processes must stay in their control group.
    #[serde(skip_serializing_if = "Fence::is_unchecked")]
    pub fence: Fence,
    /// Makes it a file server, whose command Pulsar chooses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shares: Vec<Share>,
    /// Makes it a store, which has no program.
    pub store: Option<StoreSpec>,
    /// Makes it a troupe.
    pub troupe: Option<TroupeSpec>,
    /// The address on which each node listens for its clients.
    pub listen: Option<SocketAddr>,
    /// The password of those clients.
    pub password: Option<PasswordHash>,
    /// The keys of later versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// A mistake in a description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mistake {
    /// The option that has it; empty for the whole description.
    pub key: &'static str,
    /// The mistake and its remedy.
    pub text: String,
}

impl Mistake {
    pub(crate) fn new(key: &'static str, text: impl Into<String>) -> Mistake {
        Mistake {
            key,
            text: text.into(),
        }
    }
}

/// Reads a time such as `60s`, `1.5 min` or `90`.
///
/// # Errors
/// If the text is no time.
pub fn time(text: &str) -> Result<Duration, String> {
    let parsed = text
        .trim()
        .parse()
        .map(Duration::from_secs)
        .or_else(|_| humantime::parse_duration(&text.trim().to_lowercase()));
    parsed.map_err(|_| format!("{text:?} is no time; write one like 60s or 5min"))
}

/// Splits `KEY=VALUE`.
///
/// # Errors
/// If the text has no `=`.
pub fn variable(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| format!("write the variable {text:?} as KEY=VALUE"))?;
    Ok((key.into(), value.into()))
}

impl Spec {
    /// The kind of thing that it describes.
    pub fn kind(&self) -> Kind {
        match (&self.store, &self.troupe) {
            (Some(_), _) => Kind::Store,
            (_, Some(_)) => Kind::Troupe,
            _ => Kind::Service,
        }
    }

    /// An option or a kind that only a later version knows.
    pub(crate) fn unknown_key(&self) -> Option<&str> {
        let inner = self
            .store
            .iter()
            .map(|store| &store.unknown)
            .chain(self.troupe.iter().map(|troupe| &troupe.unknown));
        inner
            .chain(self.shares.iter().map(|share| &share.unknown))
            .chain([&self.unknown])
            .flat_map(Unknown::set_keys)
            .next()
    }

    /// Takes over the keys that no command of this version can name.
    pub(crate) fn keep_unknown(&mut self, old: &Spec) {
        self.unknown.clone_from(&old.unknown);
        for (new, old) in self.store.iter_mut().zip(&old.store) {
            new.unknown.clone_from(&old.unknown);
        }
        for (new, old) in self.troupe.iter_mut().zip(&old.troupe) {
            new.unknown.clone_from(&old.unknown);
        }
    }

    /// Whether its program continues from checkpoints.
    pub fn is_kept(&self) -> bool {
        self.keep.is_some() || self.hold
    }

    pub(crate) fn max_log(&self) -> Option<u64> {
        self.troupe.as_ref()?.max_log
    }

    /// The number of its resource groups.
    pub(crate) fn parts(&self) -> u16 {
        self.store.as_ref().map_or(1, |store| store.partitions)
            + self.troupe.as_ref().map_or(0, |troupe| troupe.replicas)
    }

    /// The user of the program and the check.
    pub fn user(&self) -> &str {
        self.user
            .as_deref()
            .unwrap_or(if self.store.is_some() { NOBODY } else { ROOT })
    }

    /// Whether the service has more than addresses.
    pub fn has_program(&self) -> bool {
        !self.command.is_empty() || self.unit.is_some() || !self.shares.is_empty()
    }

    /// The user whom a node must allow.
    pub fn needs_consent_for(&self) -> &str {
        if self.unit.is_some() || !self.ip.is_empty() || self.is_kept() {
            ROOT
        } else {
            self.user()
        }
    }

    /// How long the service may take to become ready.
    pub fn start_time(&self) -> Duration {
        let only_checks =
            !self.has_program() && !self.ip.is_empty() && self.care.before_start.is_none();
        self.start_time.unwrap_or(if only_checks {
            self.check_timeout() + CHECK_SLACK
        } else {
            START_TIME
        })
    }

    /// How long the service may take to end.
    pub fn stop_time(&self) -> Duration {
        self.stop_time.unwrap_or(if self.is_kept() {
            KEPT_STOP_TIME
        } else {
            STOP_TIME
        })
    }

    /// The keys whose values differ, each with whether that needs a restart.
    pub(crate) fn differences(&self, other: &Spec) -> Vec<(&'static str, bool)> {
        let plain = |spec: &Spec| {
            spec.troupe.clone().map(|troupe| TroupeSpec {
                max_log: None,
                ..troupe
            })
        };
        let follows_program = (&self.command, &self.unit) != (&other.command, &other.unit)
            && ![self.fence, other.fence].contains(&Fence::Waived);
        let needs_its_address = |spec: &Spec| spec.is_kept() || !spec.shares.is_empty();
        let is_bound = needs_its_address(self) || needs_its_address(other);
        let is_other_server = !self.has_same_server(other);
        let keys = [
            ("command", true, self.command == other.command),
            ("unit", true, self.unit == other.unit),
            ("ip", is_bound, self.ip == other.ip),
            ("shares", is_other_server, self.shares == other.shares),
            ("dir", true, self.dirs().eq(other.dirs())),
            ("with", true, self.with == other.with),
            ("user", true, self.user() == other.user()),
            ("env", true, self.env == other.env),
            ("keep", true, self.keep == other.keep),
            ("hold", true, self.hold == other.hold),
            // A running supervisor keeps its fence. One without checks has none to give up.
            (
                "unfenced",
                [self.fence, other.fence].contains(&Fence::Checked),
                self.fence == other.fence || follows_program,
            ),
            ("check", false, self.check == other.check),
            (
                "check_every",
                false,
                self.care.check_every == other.care.check_every,
            ),
            (
                "check_timeout",
                false,
                self.care.check_timeout == other.care.check_timeout,
            ),
            (
                "check_misses",
                false,
                self.care.check_misses == other.care.check_misses,
            ),
            (
                "before_start",
                false,
                self.care.before_start == other.care.before_start,
            ),
            ("stop", false, self.care.stop == other.care.stop),
            ("reload", false, self.care.reload == other.care.reload),
            ("apart", false, self.care.apart == other.care.apart),
            ("after", false, self.after == other.after),
            ("on", false, self.on == other.on),
            ("start_time", false, self.start_time() == other.start_time()),
            ("stop_time", false, self.stop_time() == other.stop_time()),
            ("listen", false, self.listen == other.listen),
            ("password", false, self.password == other.password),
            ("spread or times", false, plain(self) == plain(other)),
            ("max_log", false, self.max_log() == other.max_log()),
            ("max_memory", false, self.store == other.store),
        ];

        keys.into_iter()
            .filter(|(.., is_same)| !is_same)
            .map(|(key, restarts, _)| (key, restarts))
            .collect()
    }

    /// Whether the checkpoints of this description serve the other one.
    pub fn has_same_run(&self, other: &Spec) -> bool {
        let is_harmless = |(key, restarts): &(&str, bool)| {
            !restarts || ["with", "keep", "unfenced"].contains(key) || *key == "ip" && !self.hold
        };
        self.is_kept() == other.is_kept() && self.differences(other).iter().all(is_harmless)
    }

    /// Checks the description, and completes what people may leave out.
    ///
    /// # Errors
    /// The first mistake.
    pub fn complete(mut self) -> Result<Spec, Mistake> {
        if serde_json::to_vec(&self).map_or(true, |json| json.len() > BYTES_MAX) {
            return Err(Mistake::new(
                "",
                format!(
                    "the description exceeds {} KiB; put long commands into a script",
                    BYTES_MAX >> 10
                ),
            ));
        }

        if let Some(key) = self.unknown_key() {
            return Err(Mistake::new(
                "",
                format!(
                    "the daemon of this node does not know the option {key:?}; upgrade it first"
                ),
            ));
        }

        self.complete_shares()?;
        if self.store.is_none() && (self.troupe.is_none() || !self.command.is_empty()) {
            self.check_program()?;
        }
        self.check_listener()?;
        if let Some(store) = &self.store {
            store.check(&self)?;
        }
        if let Some(troupe) = &self.troupe {
            troupe.check(&self)?;
        }

        self.check_keep_and_fence()?;
        self.check_texts()?;
        self.check_care()?;
        self.check_limits()?;

        self.complete_names()?;
        Ok(self)
    }

    fn check_keep_and_fence(&self) -> Result<(), Mistake> {
        if self.is_kept() && self.command.is_empty() {
            return Err(Mistake::new(
                if self.hold { "hold" } else { "keep" },
                "checkpoints need a command; they cannot keep a unit",
            ));
        }

        if self.fence == Fence::Waived && (self.is_kept() || !self.has_program()) {
            return Err(Mistake::new(
                "unfenced",
                "--unfenced needs a command or a unit, and no checkpoints",
            ));
        }

        if self.hold && self.ip.is_empty() {
            return Err(Mistake::new(
                "hold",
                "--hold needs an address; give the service one with --ip",
            ));
        }

        Ok(())
    }

    fn check_limits(&self) -> Result<(), Mistake> {
        if self.ip.len() > ADDRESSES_MAX {
            return Err(Mistake::new(
                "ip",
                format!("a service can have at most {ADDRESSES_MAX} addresses"),
            ));
        }

        for (key, time) in [
            ("start_time", self.start_time),
            ("stop_time", self.stop_time),
            ("keep", self.keep),
        ] {
            if time.is_some_and(|time| time.is_zero() || time > TIME_MAX) {
                return Err(Mistake::new(
                    key,
                    format!("the time of {key} must be above zero, and at most a day"),
                ));
            }
        }

        Ok(())
    }

    /// Gives the unit its suffix, and each directory its shortest form.
    fn complete_names(&mut self) -> Result<(), Mistake> {
        if let Some(unit) = self
            .unit
            .as_mut()
            .filter(|unit| !unit.ends_with(".service"))
        {
            unit.push_str(".service");
        }

        for dir in self.dir.iter_mut().chain(&mut self.care.more_dirs) {
            let steps: Vec<&str> = dir
                .split('/')
                .filter(|step| !matches!(*step, "" | "."))
                .collect();
            if !dir.starts_with('/') || steps.contains(&"..") {
                return Err(Mistake::new(
                    "dir",
                    format!("write the directory {dir:?} as an absolute path, without '..'"),
                ));
            }
            *dir = format!("/{}", steps.join("/"));
        }

        Ok(())
    }

    fn check_program(&self) -> Result<(), Mistake> {
        let Some(unit) = &self.unit else {
            return match self.command.first() {
                None if self.ip.is_empty() => Err(Mistake::new(
                    "",
                    "a service needs a command, a unit or an address",
                )),
                Some(program) if program.is_empty() => {
                    Err(Mistake::new("command", "the name of the program is empty"))
                }
                _ => Ok(()),
            };
        };

        let other_kinds = [
            ".socket", ".target", ".timer", ".mount", ".path", ".slice", ".scope",
        ];
        let is_plain = unit
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.:@\\".contains(&byte));
        let why = if !self.command.is_empty() {
            "a service has either a command or a unit".into()
        } else if self.user.is_some() {
            "a unit names its own user; leave the user out".into()
        } else if !is_plain || !(1..=200).contains(&unit.len()) || unit.starts_with(['-', '.', '@'])
        {
            format!("{unit:?} is no name of a unit; 'systemctl list-unit-files' lists them")
        } else if other_kinds.iter().any(|kind| unit.ends_with(kind)) {
            format!("{unit} has no processes of its own; name a unit that ends in .service")
        } else if unit.trim_end_matches(".service") == "pulsard" {
            "pulsard runs on every node, and cannot be a service".into()
        } else {
            return Ok(());
        };
        Err(Mistake::new("unit", why))
    }

    fn check_texts(&self) -> Result<(), Mistake> {
        let texts = self.command.iter().map(|word| ("command", word));
        let texts = texts
            .chain(self.check.iter().map(|line| ("check", line)))
            .chain(self.dirs().map(|dir| ("dir", dir)));
        if let Some((key, _)) = texts
            .chain(self.env.values().map(|value| ("env", value)))
            .find(|(_, text)| text.contains('\0'))
        {
            return Err(Mistake::new(key, "no program can take the character NUL"));
        }

        if self
            .check
            .as_ref()
            .is_some_and(|line| line.trim().is_empty())
        {
            return Err(Mistake::new(
                "check",
                "the check is empty; write a command, or leave the check out",
            ));
        }

        let is_word = |text: &str, others: &[u8]| {
            !text.is_empty()
                && text
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || others.contains(&byte))
        };
        if let Some(key) = self
            .env
            .keys()
            .find(|key| !is_word(key, b"_") || key.starts_with(|c: char| c.is_ascii_digit()))
        {
            return Err(Mistake::new(
                "env",
                format!("{key:?} is no name of a variable: use a-z A-Z 0-9 _"),
            ));
        }

        if let Some(user) = self.user.as_ref().filter(|user| !is_word(user, b"-_.@$")) {
            return Err(Mistake::new(
                "user",
                format!("{user:?} is no name of a user"),
            ));
        }

        let is_selector = |text: &str| text.splitn(2, '=').all(|part| is_word(part, b"-_."));
        match self.on.iter().find(|selector| !is_selector(selector)) {
            Some(text) => Err(Mistake::new(
                "on",
                format!("{text:?} is neither the name of a node, nor KEY=VALUE"),
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_cannot_carry_commands() {
        for text in [
            "10.0.0.1%eth0\nlink",
            "10.0.0.1%a b",
            "10.0.0.1%",
            "10.0.0.1/24",
            "0.0.0.0",
            "ff02::1",
            "host",
        ] {
            assert!(text.parse::<Address>().is_err(), "{text:?}");
        }
        assert_eq!(
            " FD00::80%eth0".parse::<Address>().unwrap().to_string(),
            "fd00::80%eth0"
        );
    }

    #[test]
    fn times_work_as_people_type_them() {
        for text in ["90", "90s", "90 S", "1m 30s", "1.5 min", "90 seconds"] {
            assert_eq!(time(text), Ok(Duration::from_secs(90)), "{text}");
        }
    }

    #[test]
    fn a_new_fence_needs_a_restart() {
        let with = |fence| Spec {
            fence,
            ..Spec::default()
        };
        assert_eq!(
            with(Fence::Waived).differences(&with(Fence::Checked)),
            [("unfenced", true)]
        );
        assert_eq!(
            with(Fence::Unchecked).differences(&with(Fence::Waived)),
            [("unfenced", false)]
        );
    }

    #[test]
    fn mistakes_name_their_key() {
        let base = || Spec {
            command: vec!["true".into()],
            ..Spec::default()
        };
        let unit = |name: &str| Spec {
            unit: Some(name.into()),
            ..Spec::default()
        };
        let wrong = [
            ("", Spec::default()),
            (
                "",
                Spec {
                    check: Some("x".repeat(BYTES_MAX)),
                    ..base()
                },
            ),
            (
                "unit",
                Spec {
                    unit: Some("a".into()),
                    ..base()
                },
            ),
            ("unit", unit("../a")),
            ("unit", unit("a.socket")),
            (
                "dir",
                Spec {
                    dir: Some("/a/../b".into()),
                    ..base()
                },
            ),
            (
                "env",
                Spec {
                    env: [("A\nB".into(), String::new())].into(),
                    ..base()
                },
            ),
            (
                "on",
                Spec {
                    on: vec!["rack=".into()],
                    ..base()
                },
            ),
            (
                "stop_time",
                Spec {
                    stop_time: Some(Duration::MAX),
                    ..base()
                },
            ),
        ];

        for (key, spec) in wrong {
            assert_eq!(
                spec.clone().complete().map_err(|mistake| mistake.key),
                Err(key),
                "{spec:?}"
            );
        }

        let whole = Spec {
            dir: Some("//a/./b/".into()),
            ..unit("db@1")
        }
        .complete()
        .unwrap();
        assert_eq!(
            (whole.unit.as_deref(), whole.dir.as_deref()),
            (Some("db@1.service"), Some("/a/b"))
        );
    }
}
