//! The file in which a supervisor lists all that it has made. With it, any process can end a
//! resource group: after the supervisor's death, or when the supervisor must not be trusted.
//!
//! Invariants:
//! - The supervisor lists a control group, a unit or an address before it uses it.
//! - A supervisor outlives upgrades, so the file only gains fields.

use super::addresses::{self, Placed};
use super::cgroup::Cgroup;
use super::escapes::{self, Escapes};
use super::freezer;
use super::unit::Unit;
use crate::Name;
use crate::checkpoints::shell::Rules;
use crate::shell::failed;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two rounds of [`Supervisors::clear_all`].
const ROUND_PAUSE: Duration = Duration::from_millis(20);
/// That function begins no round after this time.
const CLEAR_TIME_MAX: Duration = Duration::from_secs(10);
/// The pause between two rounds of [`Supervisors::assist_older`].
const ASSIST_PAUSE: Duration = Duration::from_millis(250);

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
    descendants: Vec<Descendants>,
    #[serde(default)]
    pub escapes: BTreeMap<Name, Escapes>,
    /// False for a supervisor up to 1.0.0-rc.3, which freezes the own groups of its units.
    #[serde(default)]
    uses_permits: bool,
}

/// The mark by which a supervisor of version 1.0.0-rc.1 recognizes a service's processes. Anybody
/// can copy that mark, so this version neither sets it nor acts on it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Descendants {
    service: Name,
    slack_ns: u32,
    home: Cgroup,
    end_with_it: bool,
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
            escapes: BTreeMap::new(),
            uses_permits: true,
        }
    }

    /// The group of all programs and checks.
    pub(super) fn programs(&self) -> Cgroup {
        self.cgroup.child("programs")
    }

    /// The scopes that the programs have got for their jobs.
    pub(super) fn scopes(&self) -> impl Iterator<Item = &Cgroup> {
        self.escapes.values().flat_map(Escapes::scopes)
    }

    /// The groups whose descendants end with the resource group. The logins of an unfenced sshd
    /// outlive it.
    fn homes(&self) -> Vec<Cgroup> {
        let units = self.units.iter().filter(|unit| unit.is_checked);
        let mut homes = vec![self.cgroup.clone()];
        homes.extend(units.map(|unit| unit.cgroup.clone()));
        homes
    }

    /// Kills the group `first`, the units, some `known` processes, and all that descends from them.
    /// Returns whether a process was outside its service's group. This never waits for a mount.
    pub(super) fn strike(&self, first: &Cgroup, known: &[u32]) -> bool {
        let mut groups = self.homes();
        groups.extend(self.scopes().cloned());
        let outside = escapes::outside(&groups, known);
        let has_escapes = !outside.is_empty() || self.scopes().any(|scope| !scope.is_empty());

        first.kill();
        for unit in &self.units {
            unit.strike();
        }
        for scope in self.scopes() {
            scope.kill();
        }
        escapes::signal_each(outside, Signal::SIGKILL);
        has_escapes
    }

    /// Kills the programs, and removes the addresses. Returns whether all of them are gone. Call
    /// `strike` first, because this can wait for a mount. `known` has further processes.
    pub(super) fn clear_programs(&self, mut known: Vec<u32>) -> bool {
        known.extend(self.escapes.values().flat_map(Escapes::processes));
        let has_escaped = self.strike(&self.programs(), &known);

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

    /// The processes of a resource group's programs, units and jobs.
    pub(crate) fn processes(&self, group: &Name) -> Vec<u32> {
        let Some(traces) = self.load(group) else {
            return Vec::new();
        };

        let mut processes = traces.programs().processes();
        let units = traces.units.iter().map(|unit| &unit.cgroup);
        processes.extend(units.chain(traces.scopes()).flat_map(Cgroup::processes));
        processes.extend(traces.escapes.values().flat_map(Escapes::processes));
        processes
    }

    /// The services whose command runs outside their control group, each with a sentence about it.
    pub(super) fn escapes(&self) -> BTreeMap<Name, String> {
        let mut found = BTreeMap::new();
        for traces in self.groups().iter().filter_map(|group| self.load(group)) {
            for cgroup in traces.programs().children() {
                let main = cgroup.child("main");
                // The group is also empty after an exit. A command that has left is still a child
                // of its supervisor.
                let has_left = main.exists()
                    && main.is_empty()
                    && !escapes::outside(std::slice::from_ref(&traces.cgroup), &[]).is_empty();
                let name = cgroup.name().and_then(|name| name.strip_prefix("service-"));
                if has_left && let Some(Ok(name)) = name.map(str::parse) {
                    found.insert(name, "its program has left its control group".into());
                }
            }
        }
        found
    }

    /// Whether the control group with this path belongs to a supervisor, to one of its units or to
    /// a job. `None` stands for any group.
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
                || traces.scopes().any(|scope| scope.contains(&cgroup))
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

    /// Keeps systemd answering beside supervisors of an older version, which outlive an upgrade.
    /// Returns when the last of them has gone.
    pub(crate) fn assist_older(&self) {
        let mut groups = self.groups();
        while !groups.is_empty() {
            groups.retain(|group| {
                let Some(traces) = self.load(group) else {
                    return self.file(group, "json").exists();
                };
                if !traces.uses_permits {
                    for unit in &traces.units {
                        freezer::release_systemd(&unit.cgroup);
                    }
                }
                !traces.uses_permits
            });
            std::thread::sleep(ASSIST_PAUSE);
        }
    }

    /// Kills a supervisor together with its programs. It would otherwise start them again.
    pub(crate) fn strike(&self, group: &Name) {
        if let Some(traces) = self.load(group) {
            traces.strike(&traces.cgroup, &[]);
        }
        // The supervisor may have listed another unit until then.
        if let Some(traces) = self.load(group) {
            traces.strike(&traces.cgroup, &[]);
        }
    }

    /// Like `strike`, and removes all traces. Returns false if a process is still there.
    pub(crate) fn clear(&self, group: &Name) -> bool {
        self.strike(group);
        if let Some(traces) = self.load(group) {
            // A dying supervisor may still add an address.
            let is_dead = traces.cgroup.is_empty();
            if !(traces.clear_programs(Vec::new()) && is_dead) {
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
        let began = Instant::now();
        while began.elapsed() < CLEAR_TIME_MAX {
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
