//! Finds the bind mounts that stay dead after a stop, also those in containers. The next daemon replaces only its own mounts.
//!
//! Invariant: the search reads only /proc, so no dead or frozen mount delays it.

use super::record::{Record, file};
use linux::mounts::{self, Mounted};
use linux::procfs;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// How many digits of a container's id its tools show.
const ID_DIGITS: usize = 12;

/// Describes each bind mount of the daemon's mounts that the next daemon cannot restore: its place and its user.
pub fn doomed(state_dir: &Path) -> Vec<String> {
    let recorded = Record::read(&file(state_dir)).unwrap_or_default().mounts;
    let here = mounts::all().unwrap_or_default();
    let is_own = |mount: &&Mounted| recorded.iter().any(|known| known.dir == mount.dir && known.is(mount));
    let own: Vec<&Mounted> = here.iter().filter(is_own).collect();
    if own.is_empty() {
        return Vec::new();
    }
    let is_bind = |mount: &&Mounted| own.iter().any(|own| own.device == mount.device);
    // The new mount spreads to the copies of the mount on which it lies. Services with a private /tmp have such copies.
    let follows = |mount: &Mounted, all: &[Mounted]| {
        let same = own.iter().filter(|own| (&own.device, &own.root) == (&mount.device, &mount.root));
        same.filter_map(|own| place(own, &here)).any(|(source, at)| {
            place(mount, all).is_some_and(|(parent, there)| {
                there == at && source.shared.is_some() && [parent.shared, parent.master].contains(&source.shared)
            })
        })
    };
    let lost = |all: &[Mounted], user: &str| -> BTreeSet<String> {
        let lost = all.iter().filter(is_bind).filter(|mount| !own.contains(mount) && !follows(mount, all));
        // The quotes keep control characters in a name from the terminal.
        lost.map(|mount| format!("{:?} {user}", mount.dir)).collect()
    };
    let mut found = Vec::from_iter(lost(&here, "on this machine"));
    for pid in other_namespaces() {
        found.extend(lost(&mounts::of(pid).unwrap_or_default(), &user(pid)));
    }
    found
}

/// The mount on which a mount lies, and the directory in that file system.
fn place<'a>(mount: &Mounted, all: &'a [Mounted]) -> Option<(&'a Mounted, PathBuf)> {
    let parent = all.iter().find(|parent| parent.ids.0 == mount.ids.1)?;
    Some((parent, parent.root.join(mount.dir.strip_prefix(&parent.dir).ok()?)))
}

/// The process with the lowest id in each mount namespace but ours.
fn other_namespaces() -> BTreeSet<u32> {
    let mut processes = BTreeSet::from_iter(procfs::processes().into_iter().flatten());
    let mut seen = BTreeSet::from_iter(std::fs::read_link("/proc/thread-self/ns/mnt"));
    processes.retain(|pid| procfs::link(*pid, "ns/mnt").is_some_and(|namespace| seen.insert(namespace)));
    processes
}

fn user(pid: u32) -> String {
    let text = |bytes: Option<Vec<u8>>| String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned();
    let program = format!("{:?} (process {pid})", text(procfs::name(pid)));
    match container(&text(procfs::read(pid, "cgroup"))) {
        Some(name) => format!("in the container {name:?}, which runs {program}"),
        None => format!("in the mount namespace of {program}"),
    }
}

/// The name or the id of the container in a process's list of control groups.
fn container(groups: &str) -> Option<&str> {
    groups.split(['/', '\n']).find_map(|group| {
        let unit = group.strip_suffix(".scope").or_else(|| group.strip_suffix(".service")).unwrap_or(group);
        let id = unit.rsplit(['-', ':']).next().filter(|id| id.len() == 64 && id.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let name = || ["lxc.payload.", "systemd-nspawn@", "machine-"].iter().find_map(|prefix| unit.strip_prefix(prefix));
        id.map(|id| &id[..ID_DIGITS]).or_else(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_groups_name_their_container() {
        let id = "0123456789abcdef".repeat(4);
        for group in ["/system.slice/docker-ID.scope", "/docker/ID", "/machine.slice/libpod-ID.scope/container"] {
            assert_eq!(container(&format!("0::{}\n", group.replace("ID", &id))), Some("0123456789ab"));
        }
        assert_eq!(container("0::/lxc.payload.web/init.scope\n"), Some("web"));
        assert_eq!(container("0::/machine.slice/systemd-nspawn@mail.service/payload\n"), Some("mail"));
        assert_eq!(container("0::/system.slice/docker.service\n"), None);
    }
}
