//! Control groups of version 2. They freeze and kill all processes of a program, however it forks.
//!
//! Invariant: after [`Cgroup::prepare_fence`], a freeze and a kill of that group need no new
//! descriptor.

use super::errors::failed;
use linux::look::{self, Look};
use linux::mounts::{self, Mounted};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{AccessFlags, Pid, access};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const FREEZE: &str = "cgroup.freeze";
const KILL: &str = "cgroup.kill";

/// The files [`FREEZE`] and [`KILL`] that this process keeps open, by their paths.
static KEPT_FILES: Mutex<BTreeMap<PathBuf, File>> = Mutex::new(BTreeMap::new());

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

/// Whether a path still leads to an open file. systemd makes a new group for each run of a unit.
fn is_current(path: &Path, file: &File) -> io::Result<bool> {
    let found = look::at(path, path.metadata())?;
    let kept = file.metadata()?;
    Ok(found.is_some_and(|found| found.ino() == kept.ino()))
}

fn open_to_write(path: &Path) -> io::Result<File> {
    File::options().write(true).open(path)
}

impl Cgroup {
    /// The group with this path in the hierarchy.
    pub fn at(cgroup: &str) -> io::Result<Cgroup> {
        Cgroup::find(cgroup)?.ok_or_else(|| io::Error::other("cgroup2 is not mounted"))
    }

    /// Like `at`. `None` if no mount shows that group.
    pub(super) fn find(cgroup: &str) -> Look<Cgroup> {
        Ok(locate(&mounts::all()?, cgroup).map(Cgroup))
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

    /// Opens the files that freeze and kill this group, if it exists, and keeps them open until it
    /// is gone. A repetition is cheap.
    pub(super) fn prepare_fence(&self) -> io::Result<()> {
        let mut kept = KEPT_FILES.lock();
        for path in [FREEZE, KILL].map(|name| self.0.join(name)) {
            if let Some(file) = kept.get(&path)
                && is_current(&path, file)?
            {
                continue;
            }
            if let Some(file) = look::at(&path, open_to_write(&path))? {
                kept.retain(|path, file| is_current(path, file).unwrap_or(true));
                kept.insert(path, file);
            }
        }
        Ok(())
    }

    fn set(&self, name: &str, value: &str) -> io::Result<()> {
        let path = self.0.join(name);
        let error = match open_to_write(&path) {
            Ok(mut file) => return file.write_all(value.as_bytes()),
            Err(error) => error,
        };
        match KEPT_FILES.lock().get_mut(&path) {
            Some(file) if is_current(&path, file)? => file.write_all(value.as_bytes()),
            _ => Err(error),
        }
    }

    /// Freezes or thaws the group, if it exists.
    pub(super) fn freeze(&self, is_frozen: bool) -> io::Result<()> {
        let done = self.set(FREEZE, if is_frozen { "1" } else { "0" });
        look::at(&self.0, done).map(drop)
    }

    /// Kills all processes in this group and below it. That can fail, so only an empty group shows
    /// that they are gone.
    pub fn kill(&self) {
        // Linux has this file since 5.14. Before that, the caller's next round finds the processes
        // that have forked meanwhile, or that this one cannot list.
        if self.set(KILL, "1").is_err() {
            let _ = self.signal(Signal::SIGKILL);
        }
    }

    /// Sends a signal to all processes in this group and below it.
    pub(super) fn signal(&self, signal: Signal) -> io::Result<()> {
        for pid in self.processes()? {
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
        Ok(())
    }

    /// The processes in this group, without those below it.
    pub(super) fn members(&self) -> io::Result<Vec<u32>> {
        let text = look::read(self.0.join("cgroup.procs"))?.unwrap_or_default();
        // A process of another namespace shows as 0, and a signal would take that for this
        // process's own group.
        let pids = linux::procfs::words(&text).filter_map(|word| word.parse().ok());
        Ok(pids.filter(|pid| *pid > 0).collect())
    }

    /// The processes in this group and below it.
    pub(super) fn processes(&self) -> io::Result<Vec<u32>> {
        let mut all = match self.members() {
            // The group above a threaded one lists its processes.
            Err(e) if e.raw_os_error() == Some(Errno::EOPNOTSUPP as i32) => return Ok(Vec::new()),
            members => members?,
        };
        for child in self.children()? {
            all.extend(child.processes()?);
        }
        Ok(all)
    }

    /// A number that no later group with the same path has.
    pub fn id(&self) -> Look<u64> {
        look::at(&self.0, self.0.metadata().map(|found| found.ino()))
    }

    /// The last part of its path.
    pub fn name(&self) -> Option<&str> {
        self.0.file_name()?.to_str()
    }

    /// Whether the group surely does not exist.
    pub(super) fn is_gone(&self) -> bool {
        look::is_absent(&self.0)
    }

    /// The groups directly below this one.
    pub fn children(&self) -> io::Result<Vec<Cgroup>> {
        let mut children = Vec::new();
        for entry in look::list(&self.0)? {
            if entry.file_type()?.is_dir() {
                children.push(Cgroup(entry.path()));
            }
        }
        Ok(children)
    }

    /// Whether a process is in this group or below it.
    pub(super) fn has_processes(&self) -> io::Result<bool> {
        let events = look::read(self.0.join("cgroup.events"))?.unwrap_or_default();
        let mut lines = events.split(|byte| *byte == b'\n');
        Ok(lines.any(|line| line == b"populated 1"))
    }

    /// Whether surely no process is in this group or below it.
    pub fn is_empty(&self) -> bool {
        matches!(self.has_processes(), Ok(false))
    }

    /// Whether a process surely is there. After a failed look, a group is neither this nor empty.
    pub(super) fn is_populated(&self) -> bool {
        matches!(self.has_processes(), Ok(true))
    }

    /// Removes this group and those below it, as far as they are empty.
    pub(super) fn remove(&self) -> io::Result<()> {
        for child in self.children()? {
            child.remove()?;
        }
        let _ = std::fs::remove_dir(&self.0);
        Ok(())
    }
}

/// The processes in some groups and below them.
pub(super) fn processes_in<'a>(
    groups: impl IntoIterator<Item = &'a Cgroup>,
) -> io::Result<Vec<u32>> {
    let mut all = Vec::new();
    for group in groups {
        all.extend(group.processes()?);
    }
    Ok(all)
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
