//! Finds the processes that work in the directories of a service.
//!
//! Invariant: this reads only `/proc`. The daemon must not touch a mount, because it would wait for
//! itself.

use super::traces::Supervisors;
use super::unit::{Unit, has_systemd};
use crate::name::Name;
use crate::spec::Fence;
use linux::look::{self, IfKnown, Look};
use linux::mounts::{self, Mounted};
use linux::{Device, procfs};
use nix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A supervisor may not have listed a younger process yet.
const OUTSIDER_AGE_MIN: Duration = Duration::from_secs(5);
/// The unit of the times in `/proc`.
const TICK_MS: u64 = 10;
/// The search for the first process of a session ends after this many parents.
const ANCESTORS_MAX: usize = 64;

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
    fn at(paths: &[PathBuf]) -> io::Result<Dirs> {
        Ok(Dirs::on(&mounts::all()?, paths))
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

    fn are_used_by(&self, pid: u32, counted: Use) -> io::Result<bool> {
        let paths = self.paths(&mounts::of(pid)?.unwrap_or_default());
        if paths.is_empty() {
            return Ok(false);
        }

        let root = procfs::link(pid, "root")?.unwrap_or_default();
        let is_inside = |target: PathBuf| {
            target.strip_prefix(&root).is_ok_and(|rest| {
                paths
                    .iter()
                    .any(|path| Path::new("/").join(rest).starts_with(path))
            })
        };

        if counted != Use::Writes && procfs::link(pid, "cwd")?.is_some_and(is_inside) {
            return Ok(true);
        }

        // The link of a descriptor has the mode with which it was opened.
        let modes = if counted == Use::Any { 0o600 } else { 0o200 };
        for number in procfs::descriptors_of(pid)? {
            if procfs::link(pid, &format!("fd/{number}"))?.is_some_and(is_inside) {
                let link = PathBuf::from(format!("/proc/{pid}/fd/{number}"));
                let link = look::at(&link, link.symlink_metadata())?;
                if link.is_some_and(|link| link.permissions().mode() & modes != 0) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

/// The device in a line of `/proc/PID/maps`.
fn mapped_device(line: &[u8]) -> Option<Device> {
    let (major, minor) = procfs::words(line).nth(3)?.split_once(':')?;
    let number = |digits| u32::from_str_radix(digits, 16).ok();
    Some(Device(number(major)?, number(minor)?))
}

/// See [`crate::Machine::uses`]. This blocks.
pub(crate) fn uses(pid: u32, fs: &str) -> io::Result<bool> {
    // The links lead from this process's root, but a unit may have further mounts of its own.
    let mut mounts = mounts::all()?;
    if procfs::link(pid, "root")?.is_some_and(|root| root == Path::new("/")) {
        mounts.extend(mounts::of(pid)?.unwrap_or_default());
    }
    let is_meant = |device: Device| {
        let mut same = mounts.iter().filter(|mount| mount.device == device);
        same.any(|mount| mount.is_pulsar() && mount.name() == fs)
    };

    let mut paths = Vec::from_iter(procfs::link(pid, "cwd")?);
    for descriptor in procfs::descriptors_of(pid)? {
        paths.extend(procfs::link(pid, &format!("fd/{descriptor}"))?);
    }
    let Dirs(open) = Dirs::on(&mounts, &paths);
    if open.iter().any(|(device, _)| is_meant(*device)) {
        return Ok(true);
    }

    let maps = procfs::read(pid, "maps")?.unwrap_or_default();
    let lines = maps.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(mapped_device).any(is_meant))
}

fn describe(pid: u32) -> Look<String> {
    let name = procfs::name(pid)?;
    Ok(name.map(|name| format!("process {pid} ({:?})", String::from_utf8_lossy(&name))))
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

    // The caller asks again, and kills only for a process that this has found.
    let dirs = Dirs::at(paths).ok()?;
    let processes = unit.cgroup.processes().ok()?.into_iter();
    processes
        .filter(|pid| matches!(dirs.are_used_by(*pid, Use::Any), Ok(true)))
        .find_map(|pid| describe(pid).if_known())
}

/// Names a process that may be a server in these directories, although no supervisor fences it. A
/// unit that runs is the server itself. This blocks.
pub(crate) fn outsider(
    supervisors: &Supervisors,
    unit: Option<&str>,
    paths: &[PathBuf],
) -> Look<String> {
    if let Some(Ok((unit, _))) = unit.map(|name| Unit::look(name, Fence::Checked))
        && unit.cgroup.has_processes()?
    {
        return Ok(None);
    }

    let dirs = Dirs::at(paths)?;
    for pid in procfs::processes()? {
        // The administrator's shell may stand in the directory. A server has left its parent.
        let is_server = procfs::Stat::of(pid)?.is_some_and(|stat| stat.parent == 1);
        let counted = if is_server {
            Use::WritesOrStands
        } else {
            Use::Writes
        };
        if dirs.are_used_by(pid, counted)?
            && let Some(cgroup) = procfs::control_group(pid)?
            && !supervisors.has(Some(&cgroup))?
        {
            return describe(pid);
        }
    }
    Ok(None)
}

/// Whether the process that has opened a session has left this member behind.
fn is_left_behind(mut pid: u32, session: &str) -> bool {
    for _ in 0..ANCESTORS_MAX {
        match procfs::Status::of(pid)
            .if_known()
            .and_then(|status| status.number("PPid", 0))
        {
            Some(1) => return true,
            Some(parent)
                if procfs::control_group(parent).if_known().as_deref() == Some(session) =>
            {
                pid = parent
            }
            _ => break,
        }
    }
    false
}

fn has_terminal(pid: u32) -> bool {
    let streams = ["fd/0", "fd/1", "fd/2"].map(|file| procfs::link(pid, file).if_known());
    streams.iter().flatten().any(|target| {
        let target = target.to_string_lossy();
        let is_terminal = target.starts_with("/dev/pts/") || target.starts_with("/dev/tty");
        is_terminal && !target.ends_with("(deleted)")
    })
}

/// Whether a process runs as a server does after `su` or `systemd-run`. Other units, containers and
/// the commands of a user often have good reasons to write beside a service.
fn is_unattended(supervisors: &Supervisors, pid: u32) -> bool {
    let Some(cgroup) = procfs::control_group(pid).if_known() else {
        return false;
    };
    let unit = cgroup.rsplit('/').next().unwrap_or_default();
    let is_detached =
        unit.starts_with("run-") || unit.starts_with("session-") && is_left_behind(pid, &cgroup);
    is_detached && !has_terminal(pid) && !supervisors.fence(Some(&cgroup))
}

fn age(pid: u32) -> Option<Duration> {
    let started = Duration::from_millis(procfs::Stat::of(pid).if_known()?.started * TICK_MS);
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).ok()?;
    Duration::from(now).checked_sub(started)
}

/// See [`crate::Machine::outside_writers`]. This blocks.
pub(crate) fn outside_writers(
    supervisors: &Supervisors,
    services: BTreeMap<Name, Vec<PathBuf>>,
) -> BTreeMap<Name, String> {
    let mut found = BTreeMap::new();
    if services.is_empty() {
        return found;
    }

    // The result is only a warning, and the caller asks again.
    let Ok(mut suspects) = procfs::processes() else {
        return found;
    };
    let Ok(mounts) = mounts::all() else {
        return found;
    };
    suspects.retain(|pid| is_unattended(supervisors, *pid));
    for (service, paths) in services {
        let dirs = Dirs::on(&mounts, &paths);
        let is_writer = |pid: &u32| {
            matches!(dirs.are_used_by(*pid, Use::Writes), Ok(true))
                && age(*pid) >= Some(OUTSIDER_AGE_MIN)
        };
        if let Some(process) = suspects
            .iter()
            .copied()
            .filter(is_writer)
            .find_map(|pid| describe(pid).if_known())
        {
            found.insert(service, process);
        }
    }
    found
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
