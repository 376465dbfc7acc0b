//! Finds the processes that work in the directories of a service.
//!
//! Invariant: this reads only `/proc`. The daemon must not touch a mount, because it would wait for
//! itself.

use super::traces::Supervisors;
use super::unit::{Unit, has_systemd};
use crate::spec::Fence;
use linux::mounts::{self, Mounted};
use linux::{Device, procfs};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// What counts as a process's use of a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    /// It has a file in there open for writing.
    Writes,
    /// The same, or its working directory lies in there.
    WritesOrStands,
    /// The same, or it has a file in there open for reading.
    Any,
}

/// Some directories of the cluster, each as its device and its path in that file system.
struct Dirs(Vec<(Device, PathBuf)>);

impl Dirs {
    /// Leaves out the paths that lie on no mount of Pulsar.
    fn at(paths: &[PathBuf]) -> Dirs {
        Dirs::on(&mounts::all().unwrap_or_default(), paths)
    }

    fn on(mounts: &[Mounted], paths: &[PathBuf]) -> Dirs {
        let locate = |path: &PathBuf| {
            let around = mounts
                .iter()
                .filter_map(|mount| Some((mount, path.strip_prefix(&mount.dir).ok()?)));
            let (mount, rest) = around.max_by_key(|(mount, _)| mount.dir.as_os_str().len())?;
            mount
                .is_pulsar()
                .then(|| (mount.device, mount.root.join(rest)))
        };
        Dirs(paths.iter().filter_map(locate).collect())
    }

    /// The paths that lead into these directories. A unit may have mounts of its own.
    fn paths(&self, mounts: &[Mounted]) -> Vec<PathBuf> {
        let through = |mount: &Mounted, dir: &Path| match dir.strip_prefix(&mount.root) {
            Ok(rest) => Some(mount.dir.join(rest)),
            Err(_) => mount.root.starts_with(dir).then(|| mount.dir.clone()),
        };
        let all = self.0.iter().flat_map(|(device, dir)| {
            mounts
                .iter()
                .filter(move |mount| mount.device == *device)
                .filter_map(move |mount| through(mount, dir))
        });
        all.collect()
    }

    fn are_used_by(&self, pid: u32, counted: Use) -> bool {
        let paths = self.paths(&mounts::of(pid).unwrap_or_default());
        let root = procfs::link(pid, "root").unwrap_or_default();
        let is_inside = |target: PathBuf| {
            target.strip_prefix(&root).is_ok_and(|rest| {
                paths
                    .iter()
                    .any(|path| Path::new("/").join(rest).starts_with(path))
            })
        };

        // The link of a descriptor has the mode with which it was opened.
        let modes = if counted == Use::Any { 0o600 } else { 0o200 };
        let is_open = |file: std::fs::DirEntry| {
            file.metadata()
                .is_ok_and(|link| link.permissions().mode() & modes != 0)
                && file.path().read_link().is_ok_and(is_inside)
        };
        !paths.is_empty()
            && (counted != Use::Writes && procfs::link(pid, "cwd").is_some_and(is_inside)
                || std::fs::read_dir(format!("/proc/{pid}/fd"))
                    .into_iter()
                    .flatten()
                    .flatten()
                    .any(is_open))
    }
}

fn describe(pid: u32) -> Option<String> {
    let name = procfs::name(pid)?;
    Some(format!(
        "process {pid} ({:?})",
        String::from_utf8_lossy(&name)
    ))
}

/// See [`crate::Machine::stray_process`]. This blocks.
pub(crate) fn stray_process(unit: &str, paths: &[PathBuf]) -> Option<String> {
    if paths.is_empty() || !has_systemd() {
        return None;
    }
    let (unit, _) = Unit::look(unit, Fence::Checked).ok()?;
    if !unit.is_stray() {
        return None;
    }

    let dirs = Dirs::at(paths);
    let processes = unit.cgroup.processes().into_iter();
    processes
        .filter(|pid| dirs.are_used_by(*pid, Use::Any))
        .find_map(describe)
}

/// Names a process that may be a server in these directories, although no supervisor fences it. A
/// unit that runs is the server itself. This blocks.
pub(crate) fn outsider(
    supervisors: &Supervisors,
    unit: Option<&str>,
    paths: &[PathBuf],
) -> Option<String> {
    if unit.is_some_and(|name| {
        Unit::look(name, Fence::Checked).is_ok_and(|(unit, _)| !unit.cgroup.is_empty())
    }) {
        return None;
    }

    let dirs = Dirs::at(paths);
    // The administrator's shell may stand in the directory. A server has left its parent.
    let is_writer = |pid: &u32| {
        let is_server = procfs::Stat::of(*pid).is_some_and(|stat| stat.parent == 1);
        let counted = if is_server {
            Use::WritesOrStands
        } else {
            Use::Writes
        };
        dirs.are_used_by(*pid, counted)
    };
    let is_outside = |pid: &u32| {
        procfs::control_group(*pid).is_some_and(|cgroup| !supervisors.fence(Some(&cgroup)))
    };
    let pid = procfs::processes()?
        .into_iter()
        .filter(is_writer)
        .find(is_outside)?;
    describe(pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_mounts_lead_to_the_same_directory() {
        let lines = [
            "1 0 8:1 / / rw - ext4 sda rw",
            "2 1 0:9 / /mnt rw - fuse.pulsarfs data rw",
            "3 1 0:9 /pg/wal /wal rw - fuse.pulsarfs data rw",
            "4 1 0:9 /other /other rw - fuse.pulsarfs data rw",
        ];
        let mounts = lines.map(|line| Mounted::parse(line.as_bytes()).unwrap());
        let dirs = Dirs::on(&mounts, &["/mnt/pg".into(), "/local/pg".into()]);
        assert_eq!(dirs.paths(&mounts), ["/mnt/pg", "/wal"].map(PathBuf::from));
    }
}
