//! The configuration file of a node, `/etc/pulsar/pulsar.toml`. It holds the settings of this
//! machine alone. What the cluster shares (members, disks in use, mirrors, file systems) is in the
//! replicated configuration, never here.

mod allow;
mod disks;
mod listen;
mod text;
mod units;

pub use allow::set_allowed;
pub(crate) use disks::{add_disk, remove_disk};
pub use listen::set_listen;
pub use units::UnitPattern;
pub(crate) use units::{is_unit_name, matches_unit};

use failure::{Context, Failure, Outcome};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The default path of the file.
pub const CONFIG_FILE: &str = "/etc/pulsar/pulsar.toml";
/// The default directory for the daemon's state.
pub const STATE_DIR: &str = "/var/lib/pulsar";
/// The default socket on which the daemon listens for commands.
pub const CONTROL_SOCKET: &str = "/run/pulsar/control.sock";
/// The default port of a node, UDP and TCP.
pub const PORT: u16 = 7440;

/// How soon a silent node is declared dead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Timings {
    /// For real machines and networks: a silent machine is noticed in about 3 s.
    #[default]
    Normal,
    /// For tests and local clusters: noticed in about 1 s. A machine under load may be declared
    /// dead by mistake.
    Quick,
    /// For networks with long delays: noticed in about 10 s.
    Patient,
}

/// Without the setting `http`, the status page takes the first free one of these ports on
/// 127.0.0.1.
pub const HTTP_PORTS: Range<u16> = 9744..9844;

/// Where the daemon serves the status page and the metrics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", try_from = "String")]
pub enum Http {
    /// Nowhere.
    Off,
    /// Only at this host name or address, with an optional port.
    #[serde(untagged)]
    At(String),
}

impl TryFrom<String> for Http {
    type Error = String;

    fn try_from(text: String) -> Result<Http, Self::Error> {
        if text == "off" {
            return Ok(Http::Off);
        }
        // Every command reads the settings, so only the daemon resolves the name.
        crate::address::check(&text, HTTP_PORTS.start)
            .map_err(|why| format!(r#"{why}; "off" serves no page"#))?;
        Ok(Http::At(text))
    }
}

/// A disk (or a file used as one) that this node contributes to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskSetting {
    /// The device or file. Any stable path will do, because the label identifies the disk.
    pub path: PathBuf,
}

/// The configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The node's name, unique in the cluster.
    pub name: String,
    /// The host name or address, with an optional port (UDP and TCP), where the other nodes reach
    /// this one.
    pub listen: String,
    /// Keys, certificate and the replicated configuration.
    #[serde(default = "default_state_dir")]
    pub state_dir: PathBuf,
    /// The socket on which commands reach the daemon.
    #[serde(default = "default_control")]
    pub control: PathBuf,
    /// Memory for each file system's block cache, in MiB; `None` lets it follow the idle memory.
    #[serde(default)]
    pub cache_mib: Option<u32>,
    /// Seconds that a disk may take for a call. After that, the cluster continues without the disk
    /// until it answers.
    #[serde(
        default = "number::<DISK_TIMEOUT_S>",
        skip_serializing_if = "is::<DISK_TIMEOUT_S>"
    )]
    pub disk_timeout_s: u32,
    /// Whether the disks tell their storage about free space; `None` for yes.
    pub discard: Option<bool>,
    /// Seconds that an SSD may be idle before the daemon reads it as a test; 0 for never.
    #[serde(
        default = "number::<PROBE_SSD_S>",
        skip_serializing_if = "is::<PROBE_SSD_S>"
    )]
    pub probe_ssd_s: u32,
    /// The same for a rotating disk, unless it sleeps.
    #[serde(
        default = "number::<PROBE_HDD_S>",
        skip_serializing_if = "is::<PROBE_HDD_S>"
    )]
    pub probe_hdd_s: u32,
    /// Days between automatic scrubs of this node's disks; 0 for none.
    #[serde(
        default = "number::<SCRUB_DAYS>",
        skip_serializing_if = "is::<SCRUB_DAYS>"
    )]
    pub scrub_days: u32,
    /// Seconds from the last death or start of a node until the collector starts by itself; 0 for
    /// never.
    #[serde(
        default = "number::<GC_AFTER_S>",
        skip_serializing_if = "is::<GC_AFTER_S>"
    )]
    pub gc_after_s: u32,
    /// Seconds that programs wait for the next daemon after a crash; 0 for none. They then lose
    /// their open files.
    #[serde(default = "number::<HOLD_S>", skip_serializing_if = "is::<HOLD_S>")]
    pub hold_s: u32,
    /// Seconds that a machine which shuts down waits for the programs of other nodes; 0 for none.
    #[serde(
        default = "number::<SHUTDOWN_WAIT_S>",
        skip_serializing_if = "is::<SHUTDOWN_WAIT_S>"
    )]
    pub shutdown_wait_s: u32,
    /// The number of file locks that each user may hold through one mount; `None` for
    /// [`LOCKS_PER_USER`].
    pub locks_per_user: Option<std::num::NonZeroU32>,
    /// The address of the status page and the metrics; `None` for [`HTTP_PORTS`].
    pub http: Option<Http>,
    /// Whether the status page and the metrics show single accounts, and not only their number.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub public_quotas: bool,
    /// The users as whom this node runs services; `root` includes all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// The systemd units that the daemon restarts when a loss blocks their programs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restart_units: Vec<UnitPattern>,
    /// The socket of the plugin for Docker; `None` for the place at which Docker looks.
    pub docker_socket: Option<PathBuf>,
    /// The kubelet's directory; `None` for that of a known distribution.
    pub kubelet_dir: Option<PathBuf>,
    /// Accepted from files of older versions, without effect. The timing belongs to the cluster.
    #[serde(default, skip_serializing)]
    pub timings: Option<Timings>,
    /// Disks of this node, and the SSDs with their fronts.
    #[serde(default, rename = "disk", skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskSetting>,
}

fn default_state_dir() -> PathBuf {
    STATE_DIR.into()
}

fn default_control() -> PathBuf {
    CONTROL_SOCKET.into()
}

/// Serde takes a default only from a function.
fn number<const N: u32>() -> u32 {
    N
}

fn is<const N: u32>(value: &u32) -> bool {
    *value == N
}

/// The default of `locks_per_user`.
pub const LOCKS_PER_USER: u32 = 65_536;
/// The default of `hold_s`.
pub const HOLD_S: u32 = 60;
/// The default of `shutdown_wait_s`. Machines on one UPS begin their shutdowns within this time.
pub const SHUTDOWN_WAIT_S: u32 = 300;
/// The default of `gc_after_s`. A restart of all nodes, one after the other, then causes only one
/// sweep.
pub const GC_AFTER_S: u32 = 600;

/// The default of `probe_ssd_s`.
pub const PROBE_SSD_S: u32 = node::ProbeIntervals::DEFAULT.ssd.as_secs() as u32;
/// The default of `probe_hdd_s`.
pub const PROBE_HDD_S: u32 = node::ProbeIntervals::DEFAULT.hdd.as_secs() as u32;

/// The default of `scrub_days`.
pub const SCRUB_DAYS: u32 = 30;

/// The default of `disk_timeout_s`.
pub const DISK_TIMEOUT_S: u32 = 30;

/// The usual size of a cache without `cache_mib`. The tags and the unwritten data get their limits
/// from it, however the cache grows.
const CACHE_MIB: u32 = 512;

impl Settings {
    /// The directory for what the state directory cannot take. It lies beside the control socket,
    /// and so usually in memory.
    pub(crate) fn spare_dir(&self) -> PathBuf {
        self.control.with_extension("spare")
    }

    /// The usual memory of each file system's block cache, in bytes.
    pub(crate) fn cache_bytes(&self) -> usize {
        usize::try_from(self.cache_mib.unwrap_or(CACHE_MIB))
            .unwrap_or(usize::MAX)
            .saturating_mul(1 << 20)
    }

    pub(crate) fn mirror_options(&self) -> mirror::MirrorOptions {
        mirror::MirrorOptions {
            silence_max: self.disk_timeout(),
            may_discard: self.discard.unwrap_or(true),
            ..node::tags_beside(self.cache_bytes())
        }
    }

    /// How long a disk may take for a call.
    pub fn disk_timeout(&self) -> Duration {
        Duration::from_secs(u64::from(self.disk_timeout_s.max(1)))
    }

    /// Describes the settings that the daemon accepts, but that do not do what they seem to.
    pub fn warnings(&self) -> Vec<String> {
        let timings = "the setting 'timings' has no effect, because 'pulsar timings' sets \
                       them for the cluster; delete it";
        let timeout = "disk_timeout_s = 0 means 1 s, not that the limit is off; write the seconds \
                       that a disk may take, such as 30";
        let found = [
            (self.timings.is_some(), timings),
            (self.disk_timeout_s == 0, timeout),
        ];
        found
            .into_iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, text)| text.into())
            .collect()
    }

    /// Resolves `listen`.
    pub fn address(&self) -> Outcome<std::net::SocketAddr> {
        crate::address::resolve(&self.listen, PORT)
            .context(|| format!("listen = {:?}", self.listen))
    }

    /// The path to which the daemon moves a configuration file when its node leaves the cluster.
    pub(crate) fn path_after_removal(path: &Path) -> PathBuf {
        let mut name = path.as_os_str().to_owned();
        name.push(".removed");
        name.into()
    }

    /// Checks that the node of a configuration file has not left its cluster.
    ///
    /// # Errors
    /// If the daemon has moved the file aside.
    pub fn require_not_removed(path: &Path) -> Outcome<()> {
        let aside = Settings::path_after_removal(path);
        if path.exists() || !aside.exists() {
            return Ok(());
        }
        Err(Failure::new(format!(
            "this node was removed from its cluster, and its old settings are in {}. To add it \
             again, run 'pulsar token' on a node of the cluster, and 'pulsar join' here",
            aside.display()
        )))
    }

    /// Reads a configuration file.
    ///
    /// # Errors
    /// If it cannot be read or parsed. The error names the line.
    pub fn load(path: &Path) -> Outcome<Settings> {
        Settings::require_not_removed(path)?;
        let text = std::fs::read_to_string(path).map_err(|e| {
            let is_absent = e.kind() == std::io::ErrorKind::NotFound;
            let hint = if is_absent {
                "; create it with 'pulsar init' (first node) or 'pulsar join'"
            } else {
                ""
            };
            Failure::new(format!(
                "cannot read the configuration file {}: {e}{hint}",
                path.display()
            ))
        })?;
        toml::from_str(&text)
            .map_err(|e| in_plain_words(&e, &text))
            .context(|| format!("invalid configuration file {}", path.display()))
    }

    /// Writes the file of a new node. Later changes edit its text, which keeps the comments.
    pub fn save(&self, path: &Path) -> Outcome<()> {
        let what = || format!("cannot write the configuration file {}", path.display());
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir).context(what)?;
        }
        let body = toml::to_string_pretty(self).context(what)?;
        let text =
            format!("# Pulsar: settings of this node. Read by pulsard when it starts.\n\n{body}");
        // The file holds no secret, and ordinary users find the socket through it.
        linux::files::replace(path, text.as_bytes(), 0o644).context(what)
    }
}

/// Replaces the names of Rust's types in an error with what the user must write, and offers no
/// setting without effect.
fn in_plain_words(error: &toml::de::Error, text: &str) -> String {
    let before = error.span().and_then(|span| text.get(..span.start));
    let line = before
        .and_then(|before| text.lines().nth(before.matches('\n').count()))
        .unwrap_or_default();
    format!(
        "{}{}",
        error.to_string().trim_end(),
        services::language::pasting_advice(line)
    )
    .replace("`timings`, ", "")
    .replace(
        "expected u32",
        "expected a whole number such as 1024, without quotes or unit",
    )
    .replace(
        "invalid type: map, expected a sequence",
        "write this heading with double brackets, such as [[disk]]",
    )
    .replace(
        "expected a sequence",
        r#"expected a list of names in brackets, such as ["a", "b"]"#,
    )
    .replace(
        "expected `path`",
        "a section [[disk]] takes only `path`; put other settings above the first [[disk]]",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/pulsar.toml");
        let settings = Settings {
            name: "n1".into(),
            listen: "10.0.0.1:7440".into(),
            state_dir: "/s".into(),
            control: "/c".into(),
            cache_mib: Some(64),
            disk_timeout_s: 5,
            discard: Some(false),
            probe_ssd_s: 10,
            probe_hdd_s: 0,
            scrub_days: 7,
            gc_after_s: 9,
            hold_s: 5,
            shutdown_wait_s: 20,
            locks_per_user: std::num::NonZeroU32::new(9),
            http: Some("::1".to_owned().try_into().unwrap()),
            public_quotas: true,
            allow: vec!["www-data".into()],
            restart_units: vec!["db@*".to_owned().try_into().unwrap()],
            docker_socket: Some("/run/plugin.sock".into()),
            kubelet_dir: None,
            timings: None,
            disks: vec![DiskSetting {
                path: "/dev/sdb".into(),
            }],
        };
        settings.save(&path).unwrap();
        assert_eq!(Settings::load(&path).unwrap(), settings);
    }

    #[test]
    fn misleading_settings_get_a_warning() {
        let warnings = |line: &str| {
            toml::from_str::<Settings>(&format!("name = 'a'\nlisten = 'a'\n{line}"))
                .unwrap()
                .warnings()
        };
        assert!(warnings("disk_timeout_s = 1").is_empty());
        assert!(
            warnings("disk_timeout_s = 0")
                .concat()
                .contains("means 1 s")
        );
        assert!(
            warnings("timings = 'patient'")
                .concat()
                .contains("no effect")
        );
    }

    #[test]
    fn http_takes_host_names() {
        let load = |http: &str| {
            toml::from_str::<Settings>(&format!("name = 'a'\nlisten = 'a'\nhttp = '{http}'"))
        };
        for text in ["localhost:9744", "myhost", "0.0.0.0:80", "::1"] {
            assert_eq!(load(text).unwrap().http, Some(Http::At(text.into())));
        }
        assert_eq!(load("off").unwrap().http, Some(Http::Off));
        assert!(
            ["9744", "http://a", "a:70000"]
                .into_iter()
                .all(|text| load(text).is_err())
        );
    }

    #[test]
    fn errors_name_the_wrong_setting() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p.toml");
        std::fs::write(&path, "name = \"a\"\nlisten = \"x:1\"\ncash_mib = 3\n").unwrap();
        assert!(
            Settings::load(&path)
                .is_err_and(|e| e.message.contains("cash_mib") && !e.message.contains("timings"))
        );

        std::fs::write(&path, "name = \"a\"\nlisten =\u{a0}\"x:1\"\n").unwrap();
        assert!(Settings::load(&path).is_err_and(|e| e.message.contains("no-break space")));
        for (line, advice) in [
            ("cache_mib = '1G'", "whole number"),
            ("[disk]", "[[disk]]"),
            ("[[disk]]\nhold_s = 1", "above"),
            ("restart_units = true", "a list"),
            ("restart_units = ['a.scope']", "only services"),
        ] {
            std::fs::write(&path, line).unwrap();
            assert!(
                Settings::load(&path).unwrap_err().message.contains(advice),
                "{line}"
            );
        }

        assert!(
            Settings::load(&dir.path().join("none"))
                .unwrap_err()
                .message
                .contains("pulsar init")
        );
    }
}
