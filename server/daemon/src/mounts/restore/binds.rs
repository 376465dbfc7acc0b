//! Finds the bind mounts of the daemon's mounts, also those in containers, and decides which of
//! them can return when the daemon replaces a mount.
//!
//! Invariants:
//! - The search reads only /proc, so no dead or frozen mount delays it.
//! - It leaves out the binds of the driver. The driver must kill their containers before it lifts a
//!   fence.
//!
//! Excludes: their replacement (`rebind`).

use super::spread;
use crate::mounts::Mounts;
use crate::mounts::record::{Record, file};
use crate::settings::Settings;
use crate::units;
use crate::volumes::Driver;
use linux::look::IfKnown;
use linux::mounts::{self, Mounted};
use linux::procfs;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How many digits of a container's id its tools show.
const ID_DIGITS: usize = 12;
/// How often the daemon looks at the binds.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A mount namespace.
pub(in crate::mounts) struct Namespace {
    /// A process in it.
    pub pid: u32,
    pub name: PathBuf,
    pub mounts: Vec<Mounted>,
}

/// How a new bind takes the place of a dead one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::mounts) enum Manner {
    Replace,
    /// The dead one stays below, so that the kernel passes nothing on (`spread`).
    Cover,
}

/// A bind mount, or the copy of a whole mount in another namespace.
#[derive(Serialize, Deserialize)]
pub(in crate::mounts) struct Bind {
    /// A process in its namespace.
    pub pid: u32,
    namespace: PathBuf,
    /// The directory on which that process sees it.
    pub dir: OsString,
    /// The path that it shows, from the root of the file system.
    pub source: OsString,
    pub flags: Vec<String>,
    /// Whether later mounts below its source appear in it.
    pub receives_mounts: bool,
    /// Why a new bind would show other files or owners.
    pub obstacle: Option<String>,
    /// Whether the kernel passes the new mount on to its place. Services with a private /tmp have
    /// such copies.
    follows: bool,
}

impl Mounts {
    /// Keeps the knowledge of the binds current. Never returns.
    pub(crate) async fn follow_binds(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.state.lock().has_restored {
                tokio::task::block_in_place(|| self.look_at_binds());
            }
        }
    }

    /// Records the mounts that have mounts inside, and finds the binds that are still dead.
    pub(in crate::mounts) fn look_at_binds(&self) {
        self.follow_unmounts();
        let further = self.state.lock().further.clone();
        // The next look comes soon.
        let Ok(namespaces) = namespaces() else { return };
        self.forget_unseen(&further, &namespaces);

        let (earlier, dead) = {
            let state = self.state.lock();
            if state.live.is_empty() {
                return;
            }

            // An earlier daemon may have left a dead mount below a live one.
            let mut dead = Vec::from_iter(state.dead.iter().map(|(mount, _)| mount.clone()));
            for mount in namespaces.iter().take(1).flat_map(|own| &own.mounts) {
                if state
                    .live
                    .values()
                    .any(|(live, _)| live.dir == mount.dir && live.was_above(mount))
                {
                    dead.push(mount.clone());
                }
            }
            (state.nested.clone(), dead)
        };
        let nested = nested(&namespaces, &earlier);

        for mount in dead {
            let binds = of(&mount, &namespaces, &nested, &self.driver);
            let described = Vec::from_iter(binds.iter().map(|(bind, _)| bind.describe()));

            // Another mount can get the device number of one that is gone.
            let mut state = self.state.lock();
            let device = mount.device.to_string();
            let is_reused = state.live.values().any(|(live, _)| live.device == device);
            state.dead.retain(|(other, _)| other.device != mount.device);
            if !described.is_empty() && !is_reused {
                state.dead.push((mount, described));
            }
        }

        if nested != earlier {
            self.state.lock().nested = nested;
            self.remember();
        }
    }
}

impl Bind {
    /// Whether its process may still be in its namespace.
    pub(in crate::mounts) fn has_user(&self) -> bool {
        let now = procfs::link(self.pid, "ns/mnt");
        now.map_or(true, |now| now.as_ref() == Some(&self.namespace))
    }

    /// Its place and its user. The quotes keep control characters in a name from the terminal.
    pub(in crate::mounts) fn describe(&self) -> String {
        let is_here = procfs::link(std::process::id(), "ns/mnt")
            .if_known()
            .is_some_and(|namespace| namespace == self.namespace);
        format!(
            "{:?} {}",
            Path::new(&self.dir),
            if is_here {
                "on this machine".into()
            } else {
                user(self.pid)
            }
        )
    }
}

/// The binds of a mount of this namespace. Those in this namespace come first. `nested` is the
/// result of [`nested`] while the mount was alive.
pub(in crate::mounts) fn of(
    own: &Mounted,
    namespaces: &[Namespace],
    nested: &BTreeSet<u32>,
    driver: &Driver,
) -> Vec<(Bind, Manner)> {
    let here = mounts::all().unwrap_or_default();
    let is_drivers = driver.tells_own_binds();
    let mut found = Vec::new();
    let own_place = place(own, &here).filter(|(parent, _)| parent.shared.is_some());
    for Namespace {
        pid,
        name,
        mounts: all,
    } in namespaces
    {
        for mount in all
            .iter()
            .filter(|mount| mount.device == own.device && mount.ids != own.ids)
        {
            if is_drivers(mount, *pid == std::process::id()) {
                continue;
            }

            let inner = Vec::from_iter(
                all.iter()
                    .filter(|inner| inner.ids.1 == mount.ids.0 && inner.ids != mount.ids),
            );
            let is_covered = inner.iter().any(|inner| inner.dir == mount.dir);
            let Some(source) = mount
                .root
                .strip_prefix(&own.root)
                .ok()
                .filter(|_| !is_covered)
            else {
                continue;
            };

            let obstacle = if !inner.is_empty() || nested.contains(&mount.ids.0) {
                Some("it has mounts inside")
            } else {
                mount.has("idmapped").then_some("it maps the ids of users")
            };
            let follows = own_place.as_ref().zip(place(mount, all)).is_some_and(
                |((origin, at), (parent, there))| {
                    mount.root == own.root
                        && there == *at
                        && [parent.shared, parent.master].contains(&origin.shared)
                },
            );
            let manner = if spread::gives_more(mount, namespaces, nested) {
                Manner::Cover
            } else {
                Manner::Replace
            };
            let bind = Bind {
                pid: *pid,
                namespace: name.clone(),
                dir: mount.dir.clone().into(),
                source: source.into(),
                flags: mount.flags.clone(),
                receives_mounts: own.shared.is_some()
                    && [mount.shared, mount.master].contains(&own.shared),
                obstacle: obstacle.map(String::from),
                follows,
            };
            found.push((bind, manner));
        }
    }

    found
}

/// The ids of all mounts of Pulsar that have mounts inside, or that had some at an `earlier` look.
///
/// The kernel drops an inner mount when it fails to look its name up. A later search would then
/// take its place for a plain directory.
pub(in crate::mounts) fn nested(
    namespaces: &[Namespace],
    earlier: &BTreeSet<u32>,
) -> BTreeSet<u32> {
    let mut found = BTreeSet::new();
    for Namespace { mounts: all, .. } in namespaces {
        let has_inner = |mount: &Mounted| {
            all.iter()
                .any(|inner| inner.ids.1 == mount.ids.0 && inner.dir != mount.dir)
        };
        let nested = all.iter().filter(|mount| {
            mount.is_pulsar() && (earlier.contains(&mount.ids.0) || has_inner(mount))
        });
        found.extend(nested.map(|mount| mount.ids.0));
    }
    found
}

/// Describes each bind mount that stays dead if the user removes the mounts of a stopped daemon.
pub fn doomed(settings: &Settings) -> std::io::Result<Vec<String>> {
    let record = Record::read(&file(&settings.state_dir)).unwrap_or_default();
    let recorded = record.all_mounts();
    let mut own = mounts::all()?;
    own.retain(|mount| {
        recorded
            .iter()
            .any(|known| known.dir == mount.dir && known.is(mount))
    });

    let namespaces = namespaces()?;
    let driver = Driver::of(settings);
    let mut doomed = Vec::new();
    let mut spared = BTreeSet::new();
    for mount in &own {
        // The mounts of one connection find the same binds, and each other.
        for (bind, _) in of(mount, &namespaces, &record.nested, &driver) {
            let is_own = bind.pid == std::process::id()
                && own.iter().any(|mount| mount.dir == Path::new(&bind.dir));
            let text = bind.describe();
            if bind.follows || is_own {
                spared.insert(text);
            } else if !doomed.contains(&text) {
                doomed.push(text);
            }
        }
    }

    doomed.retain(|text| !spared.contains(text));
    Ok(doomed)
}

/// The mount on which a mount lies, and the directory in that file system.
fn place<'a>(mount: &Mounted, all: &'a [Mounted]) -> Option<(&'a Mounted, PathBuf)> {
    let parent = all.iter().find(|parent| parent.ids.0 == mount.ids.1)?;
    Some((
        parent,
        parent.root.join(mount.dir.strip_prefix(&parent.dir).ok()?),
    ))
}

/// Each mount namespace with a process and its mounts. Ours comes first. Of the others, it takes
/// the process with the lowest id.
pub(in crate::mounts) fn namespaces() -> std::io::Result<Vec<Namespace>> {
    let processes = BTreeSet::from_iter(procfs::processes()?);
    let mut seen = BTreeSet::new();
    let mut namespaces = Vec::new();
    for pid in [std::process::id()].into_iter().chain(processes) {
        if let Some(name) = procfs::link(pid, "ns/mnt")?.filter(|name| !seen.contains(name))
            && let Some(mounts) = mounts::of(pid)?
        {
            seen.insert(name.clone());
            namespaces.push(Namespace { pid, name, mounts });
        }
    }
    Ok(namespaces)
}

fn user(pid: u32) -> String {
    let text =
        |bytes: Option<Vec<u8>>| String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned();
    let program = format!("{:?} (process {pid})", text(procfs::name(pid).if_known()));
    match container(&text(procfs::read(pid, "cgroup").if_known())) {
        Some(name) => format!("in the container {name:?}, which runs {program}"),
        None => match procfs::control_group(pid)
            .if_known()
            .as_deref()
            .and_then(units::unit_of)
        {
            Some(unit) => format!("in the unit {unit}, which runs {program}"),
            None => format!("in the mount namespace of {program}"),
        },
    }
}

/// The name or the id of the container in a process's list of control groups.
pub(crate) fn container(groups: &str) -> Option<&str> {
    groups.split(['/', '\n']).find_map(|group| {
        let unit = group
            .strip_suffix(".scope")
            .or_else(|| group.strip_suffix(".service"))
            .unwrap_or(group);
        let id = unit
            .rsplit(['-', ':'])
            .next()
            .filter(|id| id.len() == 64 && id.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let name = || {
            ["lxc.payload.", "systemd-nspawn@", "machine-"]
                .iter()
                .find_map(|prefix| unit.strip_prefix(prefix))
        };
        id.map(|id| &id[..ID_DIGITS]).or_else(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_groups_name_their_container() {
        let id = "0123456789abcdef".repeat(4);
        for group in [
            "/system.slice/docker-ID.scope",
            "/docker/ID",
            "/machine.slice/libpod-ID.scope/container",
        ] {
            assert_eq!(
                container(&format!("0::{}\n", group.replace("ID", &id))),
                Some("0123456789ab")
            );
        }

        assert_eq!(container("0::/lxc.payload.web/init.scope\n"), Some("web"));
        assert_eq!(
            container("0::/machine.slice/systemd-nspawn@mail.service/payload\n"),
            Some("mail")
        );
        assert_eq!(container("0::/system.slice/docker.service\n"), None);
    }
}
