//! The file in which a supervisor lists all that it has made. With it, any process can end a
//! resource group: after the supervisor's death, or when the supervisor must not be trusted.
//!
//! Invariants:
//! - The supervisor lists a control group, a unit or an address before it uses it.
//! - A supervisor outlives upgrades, so the file only gains fields.

use super::addresses::{self, Placed};
use super::cgroup::Cgroup;
use super::descendants::Descendants;
use super::unit::Unit;
use crate::Name;
use crate::checkpoints::shell::Rules;
use crate::shell::failed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The pause between two rounds of [`Supervisors::clear_all`].
const ROUND_PAUSE: Duration = Duration::from_millis(20);
/// The number of rounds after which that function gives up.
const ROUNDS_MAX: u32 = 100;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Traces {
    boot: String,
    /// The network namespace of the addresses.
    network: PathBuf,
    /// Holds the supervisor itself, and its programs.
    pub cgroup: Cgroup,
    pub units: Vec<Unit>,
    pub addresses: Vec<Placed>,
    #[serde(default)]
    pub rules: Vec<Rules>,
    #[serde(default)]
    pub descendants: Vec<Descendants>,
}

fn network() -> PathBuf {
    std::fs::read_link("/proc/thread-self/ns/net").unwrap_or_default()
}

impl Traces {
    pub(super) fn new(cgroup: Cgroup) -> Traces {
        Traces {
            boot: linux::boot_id(),
            network: network(),
            cgroup,
            units: Vec::new(),
            addresses: Vec::new(),
            rules: Vec::new(),
            descendants: Vec::new(),
        }
    }

    /// The group of all programs and checks.
    pub(super) fn programs(&self) -> Cgroup {
        self.cgroup.child("programs")
    }

    /// Kills the units, and the processes that have left their groups. Returns whether it has found
    /// one of the latter.
    pub(super) fn strike_outside(&self) -> bool {
        for unit in &self.units {
            unit.strike();
        }
        self.descendants.iter().filter(|own| own.kill()).count() > 0
    }

    /// Kills the programs, and removes the addresses. Returns whether all of them are gone.
    pub(super) fn clear_programs(&self) -> bool {
        self.programs().kill();
        let has_escaped = self.strike_outside();

        // In another namespace, the same interface is somebody else's. The kernel then lets the
        // addresses expire.
        if self.network == network() {
            addresses::give_up(&self.addresses);
        }

        let is_clear = self.units.iter().filter(|unit| !unit.clear()).count() == 0
            && self.programs().is_empty()
            && !has_escaped;
        if is_clear && self.network == network() {
            for rules in &self.rules {
                rules.remove();
            }
        }
        is_clear
    }
}

/// The directory in which the supervisors of one node have their sockets and their traces.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Supervisors(PathBuf);

impl Supervisors {
    /// The supervisors of the node with this control socket.
    pub fn beside(control: &Path) -> Supervisors {
        let directory = control.with_extension("keepers");
        Supervisors(std::path::absolute(&directory).unwrap_or(directory))
    }

    pub(crate) fn create(&self) -> io::Result<()> {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
    }

    fn file(&self, group: &Name, extension: &str) -> PathBuf {
        self.0.join(format!("{group}.{extension}"))
    }

    /// The path of a supervisor's socket. It is short enough for a socket address, and valid while
    /// the directory is open.
    pub(crate) fn socket(&self, group: &Name) -> io::Result<(PathBuf, File)> {
        self.short_path(group, "sock")
    }

    /// The path of a shim's socket. It too is valid only while the directory is open.
    pub(crate) fn shim_socket(&self, service: &Name) -> io::Result<(PathBuf, File)> {
        self.short_path(service, "cell")
    }

    fn short_path(&self, name: &Name, extension: &str) -> io::Result<(PathBuf, File)> {
        let directory = File::open(&self.0)?;
        Ok((
            format!("/proc/self/fd/{}/{name}.{extension}", directory.as_raw_fd()).into(),
            directory,
        ))
    }

    pub(crate) fn groups(&self) -> Vec<Name> {
        let entries = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| {
                entry
                    .file_name()
                    .to_str()?
                    .strip_suffix(".json")?
                    .to_owned()
                    .try_into()
                    .ok()
            })
            .collect()
    }

    /// The units that the supervisors run.
    pub(crate) fn units(&self) -> Vec<String> {
        self.groups()
            .iter()
            .filter_map(|group| self.load(group))
            .flat_map(|traces| traces.units)
            .map(|unit| unit.name)
            .collect()
    }

    /// The services that have a process outside their control group, each with a sentence about it.
    pub(super) fn escapes(&self) -> BTreeMap<Name, String> {
        let mut found = BTreeMap::new();
        for traces in self.groups().iter().filter_map(|group| self.load(group)) {
            // The supervisor of an earlier version knows no descendants.
            let cgroups = traces
                .programs()
                .children()
                .filter(|_| traces.descendants.is_empty());
            let left = cgroups
                .filter(|cgroup| cgroup.child("main").exists() && cgroup.child("main").is_empty());
            let names = left.filter_map(|cgroup| {
                Name::try_from(cgroup.name()?.strip_prefix("service-")?.to_owned()).ok()
            });
            found.extend(names.map(|name| (name, "its program has left its control group".into())));

            let escape = |own: &Descendants| {
                own.escape(traces.units.iter().find(|unit| unit.cgroup == own.home))
            };
            found.extend(
                traces
                    .descendants
                    .iter()
                    .filter_map(|own| Some((own.service.clone(), escape(own)?))),
            );
        }

        found
    }

    /// Whether the control group with this path belongs to a supervisor, or to one of its units.
    /// `None` stands for any group.
    pub fn fence(&self, cgroup: Option<&str>) -> bool {
        let all = Vec::from_iter(self.groups().iter().filter_map(|group| self.load(group)));
        if all.is_empty() {
            return false;
        }
        let Some(Ok(cgroup)) = cgroup.map(Cgroup::at) else {
            return true;
        };

        all.iter().any(|traces| {
            traces.cgroup.contains(&cgroup)
                || traces
                    .units
                    .iter()
                    .any(|unit| unit.cgroup.contains(&cgroup))
        })
    }

    /// Replaces the file in one step, but never syncs it. The supervisor cannot freeze its programs
    /// during this call, so it must not wait for a disk. No trace counts after a boot anyway.
    pub(super) fn save(&self, group: &Name, traces: &Traces) -> io::Result<()> {
        let text = serde_json::to_vec(traces)?;
        let draft = self.file(group, "new");
        std::fs::write(&draft, text)
            .and_then(|()| std::fs::rename(&draft, self.file(group, "json")))
            .map_err(failed(format!("cannot write to {}", self.0.display())))
    }

    fn load(&self, group: &Name) -> Option<Traces> {
        serde_json::from_slice(&std::fs::read(self.file(group, "json")).ok()?)
            .ok()
            .filter(|traces: &Traces| traces.boot == linux::boot_id())
    }

    /// Kills a supervisor together with its programs. It would otherwise start them again.
    pub(crate) fn strike(&self, group: &Name) {
        if let Some(traces) = self.load(group) {
            traces.cgroup.kill();
        }
        // The supervisor may have listed another unit until then.
        if let Some(traces) = self.load(group) {
            traces.strike_outside();
        }
    }

    /// Like `strike`, and removes all traces. Returns false if a process is still there.
    pub(crate) fn clear(&self, group: &Name) -> bool {
        self.strike(group);
        if let Some(traces) = self.load(group) {
            // A dying supervisor may still add an address.
            let is_dead = traces.cgroup.is_empty();
            if !(traces.clear_programs() && is_dead) {
                return false;
            }
            traces.cgroup.remove();
        }

        for extension in ["sock", "cell", "new", "json"] {
            let _ = std::fs::remove_file(self.file(group, extension));
        }
        true
    }

    /// Ends all supervisors and their programs, while no daemon runs. Returns false if a process
    /// survives.
    pub fn clear_all(&self) -> bool {
        for _ in 0..ROUNDS_MAX {
            if self
                .groups()
                .iter()
                .filter(|group| !self.clear(group))
                .count()
                == 0
            {
                let _ = std::fs::remove_dir(&self.0);
                return true;
            }
            std::thread::sleep(ROUND_PAUSE);
        }
        false
    }
}
