//! Control groups of version 2. They freeze and kill all processes of a program, however it forks.

use crate::shell::failed;
use linux::mounts::{self, Mounted};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{AccessFlags, Pid, access};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A control group, which need not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cgroup(PathBuf);

/// Finds the directory of a group, from its path in the hierarchy.
fn locate(mounts: &[Mounted], cgroup: &str) -> Option<PathBuf> {
    let mut hierarchies = mounts.iter().filter(|mount| mount.fs_type == "cgroup2");
    hierarchies.find_map(|mount| {
        Some(
            mount
                .dir
                .join(Path::new(cgroup).strip_prefix(&mount.root).ok()?),
        )
    })
}

/// Checks that this process can make groups.
pub(crate) fn check() -> io::Result<()> {
    let own = Cgroup::own()?;
    access(&own.0, AccessFlags::W_OK)
        .map_err(io::Error::from)
        .map_err(failed(own.0.display()))
}

/// Takes the error of a group that no longer exists for an empty result.
fn unless_gone<T: Default>(result: io::Result<T>) -> io::Result<T> {
    // The kernel reports `ENODEV` if the group goes between the `open` and the access.
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) if error.raw_os_error() == Some(Errno::ENODEV as i32) => Ok(T::default()),
        other => other,
    }
}

impl Cgroup {
    /// The group with this path in the hierarchy.
    pub fn at(cgroup: &str) -> io::Result<Cgroup> {
        locate(&mounts::all()?, cgroup)
            .map(Cgroup)
            .ok_or_else(|| io::Error::other("cgroup2 is not mounted"))
    }

    /// The group of this process.
    pub fn own() -> io::Result<Cgroup> {
        let text = std::fs::read_to_string("/proc/self/cgroup")?;
        Cgroup::at(
            text.lines()
                .find_map(|line| line.strip_prefix("0::"))
                .unwrap_or("/"),
        )
    }

    /// Whether another group is this one, or lies below it.
    pub(super) fn contains(&self, other: &Cgroup) -> bool {
        other.0.starts_with(&self.0)
    }

    pub(super) fn child(&self, name: &str) -> Cgroup {
        Cgroup(self.0.join(name))
    }

    pub(super) fn create(&self) -> io::Result<()> {
        std::fs::create_dir_all(&self.0).map_err(failed(format!(
            "cannot make the control group {}",
            self.0.display()
        )))
    }

    /// Creates the group, and moves a process into it.
    pub(super) fn add(&self, pid: u32) -> io::Result<()> {
        self.create()?;
        self.set("cgroup.procs", &pid.to_string())
            .map_err(failed(format!(
                "cannot enter the control group {}",
                self.0.display()
            )))
    }

    /// Moves a process into this group, unless the process has ended.
    pub(super) fn move_in(&self, pid: u32) -> io::Result<()> {
        match self.set("cgroup.procs", &pid.to_string()) {
            Err(error) if error.raw_os_error() == Some(Errno::ESRCH as i32) => Ok(()),
            other => other,
        }
    }

    fn set(&self, file: &str, value: &str) -> io::Result<()> {
        io::Write::write_all(
            &mut std::fs::File::options()
                .write(true)
                .open(self.0.join(file))?,
            value.as_bytes(),
        )
    }

    /// Freezes or thaws the group, if it exists.
    pub(super) fn freeze(&self, is_frozen: bool) -> io::Result<()> {
        unless_gone(self.set("cgroup.freeze", if is_frozen { "1" } else { "0" }))
    }

    /// Whether somebody has frozen this very group.
    pub(super) fn is_frozen(&self) -> bool {
        std::fs::read(self.0.join("cgroup.freeze")).is_ok_and(|state| state == b"1\n")
    }

    /// Kills all processes in this group and below it.
    pub fn kill(&self) {
        // Linux has this file since 5.14. Before that, the caller's next round finds the processes
        // that have forked meanwhile.
        if self.set("cgroup.kill", "1").is_err() {
            self.signal(Signal::SIGKILL);
        }
    }

    /// Sends a signal to all processes in this group and below it.
    pub(super) fn signal(&self, signal: Signal) {
        for pid in self.processes() {
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
    }

    /// The processes in this group, without those below it.
    pub(super) fn members(&self) -> io::Result<Vec<u32>> {
        let text = unless_gone(std::fs::read_to_string(self.0.join("cgroup.procs")))?;
        // A process of another namespace shows as 0, and a signal would take that for this
        // process's own group.
        let pids = text.lines().filter_map(|line| line.parse().ok());
        Ok(pids.filter(|pid| *pid > 0).collect())
    }

    /// The processes in this group and below it.
    pub(super) fn processes(&self) -> Vec<u32> {
        let mut all = self.members().unwrap_or_default();
        all.extend(self.children().flat_map(|child| child.processes()));
        all
    }

    /// A number that no later group with the same path has. `None` if the group does not exist.
    pub fn id(&self) -> Option<u64> {
        self.0.metadata().ok().map(|found| found.ino())
    }

    /// The last part of its path.
    pub fn name(&self) -> Option<&str> {
        self.0.file_name()?.to_str()
    }

    pub(super) fn exists(&self) -> bool {
        self.0.is_dir()
    }

    /// The groups directly below this one.
    pub fn children(&self) -> impl Iterator<Item = Cgroup> + use<> {
        let entries = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
            .map(|entry| Cgroup(entry.path()))
    }

    /// Whether no process is in this group or below it.
    pub fn is_empty(&self) -> bool {
        match std::fs::read_to_string(self.0.join("cgroup.events")) {
            Ok(events) => events.lines().any(|line| line == "populated 0"),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Removes this group and those below it, as far as they are empty.
    pub(super) fn remove(&self) {
        for child in self.children() {
            child.remove();
        }
        let _ = std::fs::remove_dir(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_lie_below_their_mount() {
        let lines = [
            "37 36 0:33 / /cg/cpu rw - cgroup cgroup rw,cpu",
            "46 36 0:42 /box /cg/unified rw shared:9 - cgroup2 none rw",
        ];
        let mounts = lines.map(|line| Mounted::parse(line.as_bytes()).unwrap());
        assert_eq!(
            locate(&mounts, "/box/a.scope"),
            Some("/cg/unified/a.scope".into())
        );
        assert_eq!(locate(&mounts, "/other"), None);
    }
}
