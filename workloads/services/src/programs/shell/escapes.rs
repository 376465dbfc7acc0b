//! Finds the processes of a service that have left its control group, as `su` does under logind.
//!
//! Invariant: a process counts only with a proof that it descends from the service, and no stranger
//! can forge one. The proofs are:
//! - The kernel has reported its fork from a process that counts (`descent`).
//! - An earlier look has found the same process.
//! - Its parent counts, or the leader of its session.
//! - It lies in a scope that systemd has made for a process that counts.
//!
//! Where the kernel reports no forks, a process stays unknown if it leaves both its parent and its
//! session between two looks.

use super::cgroup::{Cgroup, processes_in};
use super::descent::Descent;
use linux::look::{IfKnown, Look};
use linux::procfs;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getsid};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// A process, and no later one with the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ProcessId {
    pid: u32,
    /// In clock ticks since the boot.
    started: u64,
}

impl ProcessId {
    /// This waits while the process is in `exec`, which can wait for a mount.
    fn of(pid: u32) -> Look<ProcessId> {
        let started = procfs::Stat::of(pid)?.map(|stat| stat.started);
        Ok(started.map(|started| ProcessId { pid, started }))
    }

    fn exists(self) -> io::Result<bool> {
        Ok(ProcessId::of(self.pid)? == Some(self))
    }
}

/// The control group of a scope, and no later one with the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Scope {
    cgroup: Cgroup,
    id: u64,
}

impl Scope {
    /// The scope in which a process lies, if systemd has made it for that process. A scope that has
    /// an older process is somebody else's.
    fn made_for(process: ProcessId) -> Look<Scope> {
        const SUFFIX: &str = ".scope";
        let path = procfs::control_group(process.pid)?.unwrap_or_default();
        let Some(start) = path.rfind(SUFFIX) else {
            return Ok(None);
        };
        let Some(cgroup) = Cgroup::find(&path[..start + SUFFIX.len()])? else {
            return Ok(None);
        };
        let Some(id) = cgroup.id()? else {
            return Ok(None);
        };

        let members = cgroup.processes()?;
        for &member in &members {
            if ProcessId::of(member)?.is_some_and(|other| other.started < process.started) {
                return Ok(None);
            }
        }
        Ok(members
            .contains(&process.pid)
            .then_some(Scope { cgroup, id }))
    }

    fn exists(&self) -> io::Result<bool> {
        Ok(self.cgroup.id()? == Some(self.id))
    }
}

/// What one start has outside its control group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Escapes {
    scopes: Vec<Scope>,
    /// The processes in groups that they share with strangers.
    processes: Vec<ProcessId>,
}

impl Escapes {
    /// The scopes that still exist. This needs no descriptor.
    pub(super) fn scopes(&self) -> io::Result<Vec<Cgroup>> {
        let mut existing = Vec::new();
        for scope in &self.scopes {
            if scope.exists()? {
                existing.push(scope.cgroup.clone());
            }
        }
        Ok(existing)
    }

    /// The processes outside those scopes. This can wait for a mount.
    pub(super) fn processes(&self) -> io::Result<Vec<u32>> {
        let mut existing = Vec::new();
        for process in &self.processes {
            if process.exists()? {
                existing.push(process.pid);
            }
        }
        Ok(existing)
    }

    /// One of all processes, if any is left.
    pub(super) fn first(&self) -> Look<u32> {
        let in_scopes = processes_in(&self.scopes()?)?;
        Ok(in_scopes.into_iter().chain(self.processes()?).next())
    }

    pub(super) fn signal(&self, signal: Signal) -> io::Result<()> {
        for scope in self.scopes()? {
            if signal == Signal::SIGKILL {
                scope.kill();
            } else {
                scope.signal(signal)?;
            }
        }
        signal_each(self.processes()?, signal);
        Ok(())
    }

    /// Lists a scope instead of its processes. A scope also holds those that no look has seen, and
    /// the kernel can freeze it.
    fn gather_into_scopes(&mut self) -> io::Result<()> {
        let mut gathered = BTreeSet::new();
        for process in &self.processes {
            if !gathered.contains(&process.pid)
                && let Some(scope) = Scope::made_for(*process)?
            {
                gathered.extend(scope.cgroup.processes()?);
                if !self.scopes.contains(&scope) {
                    self.scopes.push(scope);
                }
            }
        }
        self.processes
            .retain(|process| !gathered.contains(&process.pid));
        Ok(())
    }
}

pub(super) fn signal_each(pids: impl IntoIterator<Item = u32>, signal: Signal) {
    for pid in pids {
        let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
    }
}

/// Whether a process still runs. The first thread of such a process may have ended.
pub(super) fn is_alive(pid: u32) -> io::Result<bool> {
    Ok(procfs::Status::of(pid)?.is_some_and(|own| {
        own.field("State").next() != Some("Z") || own.number("Threads", 0) > Some(1)
    }))
}

fn runs_outside(pid: u32, groups: &[Cgroup]) -> io::Result<bool> {
    let Some(path) = procfs::control_group(pid)? else {
        return Ok(false);
    };
    let Some(own) = Cgroup::find(&path)? else {
        return Ok(false);
    };
    Ok(!groups.iter().any(|group| group.contains(&own)) && is_alive(pid)?)
}

/// The processes of each session, by the id of its leader.
fn sessions() -> io::Result<BTreeMap<u32, Vec<u32>>> {
    let mut sessions = BTreeMap::<u32, Vec<u32>>::new();
    for pid in procfs::processes()? {
        if let Ok(leader) = getsid(Some(Pid::from_raw(pid.cast_signed()))) {
            let leader = leader.as_raw().cast_unsigned();
            sessions.entry(leader).or_default().push(pid);
        }
    }
    Ok(sessions)
}

/// These processes with their descendants. Nobody can join a session, so all its members descend
/// from its leader.
fn family_of(mut family: BTreeSet<u32>) -> io::Result<BTreeSet<u32>> {
    if family.is_empty() {
        return Ok(family);
    }

    let mut sessions = sessions()?;
    let mut unvisited = Vec::from_iter(family.iter().copied());
    while let Some(pid) = unvisited.pop() {
        let session = sessions.remove(&pid).unwrap_or_default();
        for relative in procfs::children(pid)?.into_iter().chain(session) {
            if family.insert(relative) {
                unvisited.push(relative);
            }
        }
    }
    Ok(family)
}

/// The processes outside some groups that are `known`, or descend from a known one or from a member
/// of a group. This never waits for a mount. Call it before a kill, which cuts the lines of
/// descent.
pub(super) fn outside(groups: &[Cgroup], known: &[u32]) -> io::Result<Vec<u32>> {
    let inside = BTreeSet::from_iter(processes_in(groups)?);
    let family = family_of(inside.iter().chain(known).copied().collect())?;
    let mut outside = Vec::new();
    for &pid in family.difference(&inside) {
        // A process may be newer than the list of its group.
        if runs_outside(pid, groups)? {
            outside.push(pid);
        }
    }
    Ok(outside)
}

/// Says in a sentence where a server has gone, and how to prevent that.
pub(super) fn describe(pid: u32) -> Option<String> {
    let name = String::from_utf8_lossy(&procfs::name(pid).if_known()?).into_owned();
    let path = procfs::control_group(pid).if_known()?;
    let cgroup = path.rsplit('/').next()?;
    Some(format!(
        "{name:?} has moved to {cgroup:?}; change the user with --user, User= or setpriv, and not \
         with su"
    ))
}

/// Follows the processes of one start. Each method can wait for a mount.
pub(super) struct Tracker {
    /// The group in which they belong.
    home: Cgroup,
    /// The processes of the last look, wherever they were.
    seen: BTreeMap<u32, ProcessId>,
    /// The main process.
    server: Option<ProcessId>,
    /// The id of a new main process, until a look has identified it.
    next_server: Option<u32>,
    /// Whether the last look has failed, so that `escapes` may lack some.
    is_outdated: bool,
    escapes: Escapes,
    descent: Option<Arc<Descent>>,
}

impl Tracker {
    pub(super) fn new(home: Cgroup, descent: Option<Arc<Descent>>) -> Tracker {
        Tracker {
            home,
            seen: BTreeMap::new(),
            server: None,
            next_server: None,
            is_outdated: false,
            escapes: Escapes::default(),
            descent,
        }
    }

    pub(super) fn escapes(&self) -> &Escapes {
        &self.escapes
    }

    /// Notes the supervisor's own child, or the process that systemd calls a unit's main one.
    pub(super) fn set_server(&mut self, pid: u32) {
        self.next_server = Some(pid);
    }

    /// The main process, if it has surely left the group.
    pub(super) fn escaped_server(&self) -> Option<u32> {
        let server = self.server?;
        let has_left = runs_outside(server.pid, std::slice::from_ref(&self.home)).ok()?;
        (has_left && server.exists().ok()?).then_some(server.pid)
    }

    /// Whether a process may be left, once the group is empty. It may be newer than the last look.
    pub(super) fn has_survivor(&self) -> bool {
        let has_member = |descent: &Descent| !descent.others(&BTreeSet::new()).is_empty();
        self.is_outdated
            || !matches!(self.escapes.first(), Ok(None))
            || self.descent.as_deref().is_some_and(has_member)
    }

    /// Brings the escapes up to date. A look that fails forgets nothing.
    pub(super) fn look(&mut self) {
        self.is_outdated = self.try_look().is_err();
    }

    fn try_look(&mut self) -> io::Result<()> {
        if let Some(pid) = self.next_server {
            self.server = ProcessId::of(pid)?;
            self.seen.extend(self.server.map(|server| (pid, server)));
            self.next_server = None;
        }

        let mut next = Escapes::default();
        let mut groups = vec![self.home.clone()];
        for scope in &self.escapes.scopes {
            if scope.exists()? {
                next.scopes.push(scope.clone());
                groups.push(scope.cgroup.clone());
            }
        }

        let inside = BTreeSet::from_iter(processes_in(&groups)?);
        if let Some(descent) = &self.descent {
            descent.adopt(inside.iter().copied());
        }

        let mut seen = BTreeMap::new();
        for &pid in &inside {
            let process = match self.seen.get(&pid) {
                Some(known) => Some(*known),
                None => ProcessId::of(pid)?,
            };
            seen.extend(process.map(|process| (pid, process)));
        }

        let mut moved = Vec::new();
        for (pid, process) in &self.seen {
            if !seen.contains_key(pid) && process.exists()? {
                moved.push(*pid);
            }
        }
        if let Some(descent) = &self.descent {
            descent.adopt(moved.iter().copied());
            moved.extend(descent.others(&inside));
        }

        for pid in outside(&groups, &moved)? {
            if let Some(process) = ProcessId::of(pid)? {
                seen.insert(pid, process);
                next.processes.push(process);
            }
        }
        next.gather_into_scopes()?;

        self.seen = seen;
        self.escapes = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    #[test]
    fn a_family_has_orphans_but_no_strangers() {
        let script = "(sleep 99 & echo $!); setsid sleep 99 & echo $!; wait";
        let mut leader = Command::new("setsid")
            .args(["sh", "-c", script])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stranger = Command::new("sleep").arg("99").spawn().unwrap();

        let lines = BufReader::new(leader.stdout.take().unwrap()).lines();
        let mut expected = BTreeSet::from([leader.id()]);
        for line in lines.take(2) {
            expected.insert(line.unwrap().parse().unwrap());
        }
        let found = family_of([leader.id()].into()).unwrap();

        signal_each(expected.clone(), Signal::SIGKILL);
        stranger.kill().unwrap();
        stranger.wait().unwrap();
        leader.wait().unwrap();
        assert_eq!(found, expected);
    }

    #[test]
    fn a_reused_id_names_no_process() {
        let own = ProcessId::of(std::process::id()).unwrap().unwrap();
        let earlier = ProcessId {
            started: own.started - 1,
            ..own
        };
        let escapes = Escapes {
            processes: vec![earlier, own],
            ..Escapes::default()
        };
        assert_eq!(escapes.processes().unwrap(), [own.pid]);
    }
}
