//! The file in which a supervisor lists all that it has made. With it, any process can end a
//! resource group: after the supervisor's death, or when the supervisor must not be trusted.
//!
//! Invariants:
//! - The supervisor lists a control group, a unit or an address before it uses it.
//! - A supervisor outlives upgrades, so the file keeps each field that the last release needs.
//! - The file stays until a look has proved that all which it lists is gone.

use super::addresses::{self, Placed};
use super::cgroup::{Cgroup, processes_in};
use super::errors::failed;
use super::escapes::{self, Escapes};
use super::packet_rules::Rules;
use super::unit::Unit;
use crate::name::Name;
use linux::look::{self, Look};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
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
    pub escapes: BTreeMap<Name, Escapes>,
    /// False for a supervisor from before 1.0.0-rc.4, with which this program cannot work.
    #[serde(default)]
    uses_permits: bool,
}

/// Empty if the kernel has no such namespaces.
fn network() -> io::Result<PathBuf> {
    let link = Path::new("/proc/thread-self/ns/net");
    Ok(look::at(link, link.read_link())?.unwrap_or_default())
}

impl Traces {
    pub(super) fn new(cgroup: Cgroup) -> io::Result<Traces> {
        Ok(Traces {
            boot: linux::boot_id()?.to_owned(),
            network: network()?,
            cgroup,
            units: Vec::new(),
            addresses: Vec::new(),
            rules: Vec::new(),
            escapes: BTreeMap::new(),
            uses_permits: true,
        })
    }

    /// The group of all programs and checks.
    pub(super) fn programs(&self) -> Cgroup {
        self.cgroup.child("programs")
    }

    /// The scopes that the programs have got for their jobs.
    pub(super) fn scopes(&self) -> io::Result<Vec<Cgroup>> {
        let mut scopes = Vec::new();
        for escapes in self.escapes.values() {
            scopes.extend(escapes.scopes()?);
        }
        Ok(scopes)
    }

    /// The processes that share a group with strangers. This can wait for a mount.
    fn escaped_processes(&self) -> io::Result<Vec<u32>> {
        let mut processes = Vec::new();
        for escapes in self.escapes.values() {
            processes.extend(escapes.processes()?);
        }
        Ok(processes)
    }

    /// See [`Cgroup::prepare_fence`]. `first` is the group that [`Traces::strike`] will get.
    pub(super) fn prepare_fence(&self, first: &Cgroup) -> io::Result<()> {
        first.prepare_fence()?;
        for unit in &self.units {
            unit.cgroup.prepare_fence()?;
        }
        for scope in self.scopes()? {
            scope.prepare_fence()?;
        }
        Ok(())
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
    ///
    /// # Errors
    /// If the search for such processes fails. The groups get their kill nevertheless.
    pub(super) fn strike(&self, first: &Cgroup, known: &[u32]) -> io::Result<bool> {
        let search = || {
            let scopes = self.scopes()?;
            let has_jobs = scopes.iter().any(|scope| !scope.is_empty());
            let outside = escapes::outside(&[self.homes(), scopes].concat(), known)?;
            io::Result::Ok((outside, has_jobs))
        };
        let found = search();

        first.kill();
        for unit in &self.units {
            unit.strike();
        }
        for scope in self.scopes()? {
            scope.kill();
        }

        let (outside, has_jobs) = found?;
        let has_escapes = has_jobs || !outside.is_empty();
        escapes::signal_each(outside, Signal::SIGKILL);
        Ok(has_escapes)
    }

    /// Kills the programs, and removes the addresses. Returns whether all of them are gone. Call
    /// `strike` first, because this can wait for a mount. `known` has further processes.
    pub(super) fn clear_programs(&self, mut known: Vec<u32>) -> io::Result<bool> {
        known.extend(self.escaped_processes()?);
        let has_escaped = self.strike(&self.programs(), &known)?;

        // In another namespace, the same interface is somebody else's. The kernel then lets the
        // addresses expire.
        let is_here = self.network == network()?;
        if is_here {
            addresses::give_up(&self.addresses);
        }

        let is_clear = self.units.iter().filter(|unit| !unit.clear()).count() == 0
            && self.programs().is_empty()
            && !has_escaped;
        if is_clear && is_here {
            for rules in &self.rules {
                rules.remove();
            }
        }
        Ok(is_clear)
    }

    /// The services whose command runs outside their control group.
    fn deserted_services(&self) -> io::Result<Vec<Name>> {
        let mut names = Vec::new();
        for cgroup in self.programs().children()? {
            let main = cgroup.child("main");
            // The group is also empty after an exit. A command that has left is still a child of
            // its supervisor.
            let has_left = !main.is_gone()
                && main.is_empty()
                && !escapes::outside(std::slice::from_ref(&self.cgroup), &[])?.is_empty();
            let name = cgroup.name().and_then(|name| name.strip_prefix("service-"));
            if has_left && let Some(Ok(name)) = name.map(str::parse) {
                names.push(name);
            }
        }
        Ok(names)
    }
}

/// The daemon's means to kill its resource groups while it can open no file.
pub(crate) struct Fences {
    supervisors: Supervisors,
    /// The traces that the last look at each group has found.
    known: Mutex<BTreeMap<Name, Traces>>,
}

impl Fences {
    pub(crate) fn new(supervisors: Supervisors) -> Fences {
        Fences {
            supervisors,
            known: Mutex::default(),
        }
    }

    /// Call this before a supervisor gets orders, and then regularly, because its traces grow.
    pub(crate) fn prepare(&self, group: &Name) -> io::Result<()> {
        let Some(traces) = self.supervisors.load(group)? else {
            self.known.lock().remove(group);
            return Ok(());
        };
        self.known.lock().insert(group.clone(), traces.clone());
        traces.prepare_fence(&traces.cgroup)
    }

    /// Kills a supervisor together with its programs. After `prepare`, this reaches their control
    /// groups without a new descriptor. A later `clear` finds the processes outside these.
    pub(crate) fn strike(&self, group: &Name) {
        if self.supervisors.strike(group).is_err()
            && let Some(traces) = self.known.lock().get(group)
        {
            let _ = traces.strike(&traces.cgroup, &[]);
        }
    }

    /// Call this after `strike`. It removes all traces, and returns true, once everything is surely
    /// gone.
    pub(crate) fn clear(&self, group: &Name) -> bool {
        let cleared = self.supervisors.clear(group);
        match &cleared {
            Ok(true) => drop(self.known.lock().remove(group)),
            Ok(false) => {}
            Err(error) => tracing::warn!("cannot tell yet whether {group} has ended: {error}"),
        }
        cleared.unwrap_or(false)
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

    pub(crate) fn groups(&self) -> io::Result<Vec<Name>> {
        let group_of = |entry: std::fs::DirEntry| {
            let file = entry.file_name();
            let name = file.to_str()?.strip_suffix(".json")?;
            name.to_owned().try_into().ok()
        };
        let entries = look::list(&self.0)?;
        Ok(entries.into_iter().filter_map(group_of).collect())
    }

    fn load_all(&self) -> io::Result<Vec<Traces>> {
        let mut all = Vec::new();
        for group in self.groups()? {
            all.extend(self.load(&group)?);
        }
        Ok(all)
    }

    /// The units that the supervisors run.
    pub(crate) fn units(&self) -> io::Result<Vec<String>> {
        let units = self.load_all()?.into_iter().flat_map(|traces| traces.units);
        Ok(units.map(|unit| unit.name).collect())
    }

    /// The processes of a resource group's programs, units and jobs.
    pub(crate) fn processes(&self, group: &Name) -> io::Result<Vec<u32>> {
        let Some(traces) = self.load(group)? else {
            return Ok(Vec::new());
        };

        let mut processes = traces.programs().processes()?;
        processes.extend(processes_in(traces.units.iter().map(|unit| &unit.cgroup))?);
        processes.extend(processes_in(&traces.scopes()?)?);
        processes.extend(traces.escaped_processes()?);
        Ok(processes)
    }

    /// The services whose command runs outside their control group, each with a sentence about it.
    pub(super) fn escapes(&self) -> io::Result<BTreeMap<Name, String>> {
        let mut found = BTreeMap::new();
        for traces in self.load_all()? {
            for name in traces.deserted_services()? {
                found.insert(name, "its program has left its control group".into());
            }
        }
        Ok(found)
    }

    /// Whether the control group with this path may belong to a supervisor, to one of its units or
    /// to a job. `None` stands for any group.
    pub fn fence(&self, cgroup: Option<&str>) -> bool {
        self.has(cgroup).unwrap_or(true)
    }

    /// Like `fence`, but an unknown answer is an error.
    pub(super) fn has(&self, cgroup: Option<&str>) -> io::Result<bool> {
        let all = self.load_all()?;
        if all.is_empty() {
            return Ok(false);
        }
        let Some(cgroup) = cgroup.map_or(Ok(None), Cgroup::find)? else {
            return Ok(true);
        };

        for traces in all {
            let mut groups = traces.scopes()?;
            groups.push(traces.cgroup);
            groups.extend(traces.units.into_iter().map(|unit| unit.cgroup));
            if groups.iter().any(|group| group.contains(&cgroup)) {
                return Ok(true);
            }
        }
        Ok(false)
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

    /// `None` also for the traces of an earlier boot, which a power failure may have torn.
    fn load(&self, group: &Name) -> Look<Traces> {
        let Some(text) = look::read(self.file(group, "json"))? else {
            return Ok(None);
        };
        let boot = linux::boot_id()?;
        let traces = serde_json::from_slice::<Traces>(&text).ok();
        Ok(traces.filter(|traces| traces.boot == boot))
    }

    /// The resource groups whose supervisor is too old for this program. A supervisor outlives any
    /// number of upgrades.
    pub fn too_old(&self) -> io::Result<Vec<Name>> {
        let mut too_old = Vec::new();
        for group in self.groups()? {
            if self
                .load(&group)?
                .is_some_and(|traces| !traces.uses_permits)
            {
                too_old.push(group);
            }
        }
        Ok(too_old)
    }

    /// Kills a supervisor together with its programs. It would otherwise start them again.
    fn strike(&self, group: &Name) -> io::Result<()> {
        // The supervisor may list another unit until the first kill.
        for _ in 0..2 {
            if let Some(traces) = self.load(group)? {
                traces.strike(&traces.cgroup, &[])?;
            }
        }
        Ok(())
    }

    /// Like `strike`, and removes all traces. Returns false if a process is still there.
    fn clear(&self, group: &Name) -> io::Result<bool> {
        self.strike(group)?;
        if let Some(traces) = self.load(group)? {
            // A dying supervisor may still add an address.
            let is_dead = traces.cgroup.is_empty();
            if !(traces.clear_programs(Vec::new())? && is_dead) {
                return Ok(false);
            }
            traces.cgroup.remove()?;
        }

        for extension in ["sock", "cell", "new", "json"] {
            let _ = std::fs::remove_file(self.file(group, extension));
        }
        Ok(true)
    }

    /// Sends SIGKILL to all supervisors and their programs. It waits for nothing, so
    /// [`Supervisors::clear_all`] must follow.
    pub fn strike_all(&self) {
        for group in self.groups().unwrap_or_default() {
            let _ = self.strike(&group);
        }
    }

    /// Ends all supervisors and their programs, while no daemon runs. Returns false if a process
    /// survives.
    pub fn clear_all(&self) -> bool {
        let began = Instant::now();
        while began.elapsed() < CLEAR_TIME_MAX {
            let stays = |group: &&Name| !matches!(self.clear(group), Ok(true));
            let left = self.groups().map(|all| all.iter().filter(stays).count());
            if matches!(left, Ok(0)) {
                let _ = std::fs::remove_dir(&self.0);
                return true;
            }
            std::thread::sleep(ROUND_PAUSE);
        }
        false
    }
}
