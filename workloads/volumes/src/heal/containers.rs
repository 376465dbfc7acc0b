//! Finds the containers of this machine with their mounts, and kills them. It works for every
//! runtime that puts a container's id into its control group.
//!
//! Invariant: the search reads only `/proc`, so no dead or frozen mount delays it.
//! If it cannot read a process, it fails as a whole, because that process may use a volume.

use crate::binds::{Record, table};
use crate::{Context, Result};
use linux::look::{IfKnown, Look};
use linux::mounts::{self, Mounted};
use linux::procfs::{self, Stat};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The kubelet's directory with the binds of parts of volumes.
pub(super) const SUBPATHS: &str = "volume-subpaths";
/// A monitor that mounts the machine's root has copies of the binds in these directories. It does
/// not use their volumes.
const KUBELET_DIRS: [&str; 2] = ["kubernetes.io~csi", SUBPATHS];
/// The unit of the times in `/proc`.
const TICK: Duration = Duration::from_millis(10);
/// How often the driver looks whether killed containers have ended.
const END_POLLS_MAX: u32 = 50;
/// The pause after each such look.
const END_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub(crate) struct Container {
    pub id: String,
    pub processes: Vec<u32>,
    namespace: PathBuf,
    pub mounts: Vec<Mounted>,
}

/// The id of the innermost container in the path of a control group.
pub(super) fn id_in(group: &str) -> Option<&str> {
    group
        .rsplit(|letter: char| !letter.is_ascii_alphanumeric())
        .find(|word| word.len() == 64 && word.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

fn id_of(pid: u32) -> Look<String> {
    let groups = procfs::read(pid, "cgroup")?.unwrap_or_default();
    let groups = String::from_utf8_lossy(&groups);
    Ok(groups.lines().find_map(id_in).map(String::from))
}

fn unreadable() -> String {
    "cannot look at the processes".into()
}

/// The mounts of a namespace. `None` if all its processes have ended.
fn table_of(processes: &[u32]) -> Look<Vec<Mounted>> {
    for &pid in processes {
        if let Some(table) = mounts::of(pid)? {
            return Ok(Some(table));
        }
    }
    Ok(None)
}

/// A service with `PrivateTmp` has the machine's root, and a copy of each mount. It would keep a
/// tenancy for as long as it runs.
fn without_copies(mut mounts: Vec<Mounted>, own: &[Mounted]) -> Vec<Mounted> {
    let is_copy = |mount: &Mounted| {
        own.iter()
            .any(|own| (own.device, &own.dir, &own.root) == (mount.device, &mount.dir, &mount.root))
    };
    if mounts
        .iter()
        .any(|mount| mount.dir == Path::new("/") && is_copy(mount))
    {
        mounts.retain(|mount| !is_copy(mount));
    }
    mounts
}

/// The other mount namespaces that have a mount on one of the records' devices. These have no id. A
/// tenancy must also outlast the container of a runtime that names its control groups differently.
pub(crate) fn namespaces(records: &[Record]) -> Result<Vec<Container>> {
    if records.is_empty() {
        return Ok(Vec::new());
    }

    let mut namespaces = BTreeMap::<PathBuf, Vec<u32>>::new();
    for pid in procfs::processes().context(unreadable)? {
        if let Some(namespace) = procfs::link(pid, "ns/mnt").context(unreadable)? {
            namespaces.entry(namespace).or_default().push(pid);
        }
    }
    if let Some(own) = procfs::link(std::process::id(), "ns/mnt").context(unreadable)? {
        namespaces.remove(&own);
    }

    let own = table()?;
    let is_meant = |mount: &Mounted| records.iter().any(|record| record.device() == mount.device);
    let mut found = Vec::new();
    for (namespace, processes) in namespaces {
        let mounts = table_of(&processes).context(unreadable)?;
        let mounts = without_copies(mounts.unwrap_or_default(), &own);
        if mounts.iter().any(is_meant) {
            found.push(Container {
                id: String::new(),
                processes,
                namespace,
                mounts,
            });
        }
    }
    Ok(found)
}

/// The containers in these namespaces. The driver kills no other process.
pub(crate) fn find(records: &[Record]) -> Result<Vec<Container>> {
    // The whole machine may be a container.
    let own_id = id_of(std::process::id()).context(unreadable)?;
    let mut found = Vec::new();
    for whole in namespaces(records)? {
        let mut by_id = BTreeMap::<String, Vec<u32>>::new();
        for &pid in &whole.processes {
            if let Some(id) = id_of(pid).context(unreadable)? {
                by_id.entry(id).or_default().push(pid);
            }
        }

        let inner = by_id
            .into_iter()
            .filter(|(id, _)| Some(id) != own_id.as_ref());
        found.extend(inner.map(|(id, processes)| Container {
            id,
            processes,
            ..whole.clone()
        }));
    }

    Ok(found)
}

/// Whether a process that [`find`] omits has the directory of a record. The driver cannot end it,
/// so a fence must stay.
pub(super) fn has_unknown_user(record: &Record) -> Result<bool> {
    let own_id = id_of(std::process::id()).context(unreadable)?;
    for whole in namespaces(std::slice::from_ref(record))? {
        if !whole.uses(record) {
            continue;
        }
        for &pid in &whole.processes {
            let id = id_of(pid).context(unreadable)?;
            // A process that has just ended has no id either.
            if (id.is_none() || id == own_id) && whole.has(pid).context(unreadable)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

pub(crate) fn signal(processes: impl IntoIterator<Item = u32>, signal: Signal) {
    for pid in processes {
        let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
    }
}

/// Kills containers until no process is left. Returns false if one survives.
pub(crate) fn end(containers: &[Container]) -> bool {
    for _ in 0..END_POLLS_MAX {
        if containers.iter().all(Container::is_gone) {
            return true;
        }
        for container in containers {
            container.kill();
        }
        std::thread::sleep(END_PAUSE);
    }
    false
}

impl Container {
    /// The mount through which it uses the directory of a record.
    pub(crate) fn mount_of(&self, record: &Record) -> Option<&Mounted> {
        let is_copy = |mount: &Mounted| {
            mount
                .dir
                .iter()
                .any(|step| KUBELET_DIRS.iter().any(|name| step == *name))
        };
        self.mounts
            .iter()
            .find(|mount| record.is_shown_by(mount) && !is_copy(mount))
    }

    pub(crate) fn uses(&self, record: &Record) -> bool {
        self.mount_of(record).is_some()
    }

    /// Whether it belongs to the pod of a target. The kubelet gives each container files from
    /// `pods/UID`.
    pub(super) fn is_in_pod_of(&self, target: &Path) -> bool {
        let uid = target
            .ancestors()
            .find(|dir| dir.parent().is_some_and(|above| above.ends_with("pods")))
            .and_then(Path::file_name);
        self.mounts
            .iter()
            .any(|mount| mount.root.iter().any(|step| Some(step) == uid))
    }

    /// The path of one of its mounts, for this process.
    pub(super) fn path_of(&self, mount: &Mounted) -> PathBuf {
        Path::new(&format!("/proc/{}/root", self.processes[0]))
            .join(mount.dir.strip_prefix("/").unwrap_or(&mount.dir))
    }

    /// Whether it surely ran at this time since the boot. Docker keeps the id when it starts a
    /// container again.
    pub(super) fn ran_at(&self, time: Duration) -> bool {
        self.processes
            .iter()
            .filter_map(|pid| Stat::of(*pid).if_known())
            .any(|stat| u128::from(stat.started) <= time.as_nanos() / TICK.as_nanos())
    }

    /// A process that has ended has no namespace any more, and another may have its id.
    fn has(&self, pid: u32) -> io::Result<bool> {
        let is_inside = procfs::link(pid, "ns/mnt")?.as_ref() == Some(&self.namespace);
        Ok(is_inside && (self.id.is_empty() || id_of(pid)?.as_ref() == Some(&self.id)))
    }

    /// The processes that are surely left, also new ones. These outlive the first one if a pod
    /// shares its process namespace.
    pub(crate) fn left(&self) -> impl Iterator<Item = u32> {
        let all = procfs::processes().unwrap_or_else(|_| self.processes.clone());
        all.into_iter()
            .filter(|pid| matches!(self.has(*pid), Ok(true)))
    }

    /// The processes that the runtime itself has started.
    pub(crate) fn main_processes(&self) -> Vec<u32> {
        let is_outside = |stat: Stat| matches!(self.has(stat.parent), Ok(false));
        let is_main = |pid: &u32| Stat::of(*pid).if_known().is_some_and(is_outside);
        self.left().filter(is_main).collect()
    }

    /// The runtime then starts it again, if its policy says so.
    pub(super) fn kill(&self) {
        signal(self.left(), Signal::SIGKILL);
    }

    /// Whether surely no process is left.
    pub(crate) fn is_gone(&self) -> bool {
        let is_outside = |pid: &u32| matches!(self.has(*pid), Ok(false));
        procfs::processes().is_ok_and(|all| all.iter().all(is_outside))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_groups_name_their_container() {
        let [id, outer] = ["0123456789abcdef", "aaaaaaaaaaaaaaaa"].map(|digits| digits.repeat(4));
        for group in [
            "/system.slice/docker-ID.scope",
            "/docker/OUTER/k8s.io/ID",
            "/kubepods.slice/cri-containerd-ID.scope/a",
        ] {
            assert_eq!(
                id_in(&format!(
                    "0::{}",
                    group.replace("ID", &id).replace("OUTER", &outer)
                )),
                Some(&*id)
            );
        }

        assert_eq!(id_in("0::/system.slice/docker.service"), None);
    }

    #[test]
    fn a_service_uses_no_inherited_mount() {
        let with_root = |device: &str| {
            let lines = [
                format!("1 0 {device} / / rw - ext4 d rw"),
                "2 1 0:9 /volumes/db/data /srv rw - fuse.pulsarfs d rw".into(),
            ];
            Vec::from(lines.map(|line| Mounted::parse(line.as_bytes()).unwrap()))
        };
        assert_eq!(
            ["8:1", "0:50"]
                .map(|device| without_copies(with_root(device), &with_root("8:1")).len()),
            [0, 2]
        );
    }

    #[test]
    fn a_container_shows_its_pod() {
        let mounts = vec![
            Mounted::parse(b"2 1 8:1 /kubelet/pods/u1/etc-hosts /etc/hosts rw - ext4 d rw")
                .unwrap(),
        ];
        let container = Container {
            id: String::new(),
            processes: Vec::new(),
            namespace: PathBuf::new(),
            mounts,
        };
        let targets = [
            "/k/pods/u1/volumes/v/mount",
            "/k/pods/u2/volumes/v/mount",
            "/k/mount",
        ];
        assert_eq!(
            targets.map(|target| container.is_in_pod_of(Path::new(target))),
            [true, false, false]
        );
    }
}
