//! Keeps the units of the services from running without their supervisor.
//!
//! Each unit gets a drop-in in `/etc`. It asserts that the supervisor's own drop-in in `/run`
//! exists, so systemd refuses any other start, also at a boot. A unit that runs all the same is
//! killed, because its orderly end would write into the files of the real server.
//!
//! Invariants:
//! - Only a node that allows root adds a guard or kills a unit.
//! - A node may use a unit of that name for itself. It never kills or guards an instance that began
//!   without a guard, unless that works in the service's directories.
//! - A guard stays until its unit leaves the catalog. A node that may no longer run the service
//!   still has its settings.
//! - A node removes only its own guards. One machine can have several nodes.

use super::log;
use super::unit::{self, Properties, Unit, systemctl};
use super::writers::Dirs;
use crate::shell::{Site, failed};
use crate::{Guarded, Holes, UnitFault};
use cluster::BoxFuture;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// The administrator's units, below the root.
const UNITS: &str = "etc/systemd/system";
/// The name of each guard begins so.
const PREFIX: &str = "pulsar-guard-";
/// systemd is asked again after this time, even if no file has changed.
const AGE_MAX: Duration = Duration::from_secs(10);

fn file_name(state_dir: &Path) -> String {
    let dir = std::path::absolute(state_dir).unwrap_or_else(|_| state_dir.into());
    format!(
        "{PREFIX}{}.conf",
        &blake3::hash(dir.as_os_str().as_encoded_bytes()).to_hex()[..8]
    )
}

/// `name` is the unit's name in the catalog, which may be an alias.
fn text(name: &str, unit: &Unit) -> String {
    let why = "Pulsar runs this unit on one node of its cluster. A second instance would damage \
               the shared files.";
    let how = "Use 'pulsar ha' to start, stop and move it. 'pulsar ha remove' and 'pulsar \
               uninstall' delete this file.";
    // systemd may skip the assertion when it restarts a unit by itself.
    format!(
        "# {name}\n# {why}\n# {how}\n[Unit]\nAssertPathExists={}\n[Service]\nRestart=no\n",
        unit.supervisors_file().display()
    )
}

/// The guards below a root directory: those of the node with this state directory, or else all.
pub fn guards(root: &Path, state_dir: Option<&Path>) -> Vec<PathBuf> {
    let entries = |dir: &Path| {
        std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let start = state_dir.map_or(PREFIX.into(), file_name);
    let dirs = entries(&root.join(UNITS))
        .filter(|dir| dir.as_os_str().as_encoded_bytes().ends_with(b".service.d"));
    let is_guard = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(start.as_bytes()))
    };
    dirs.flat_map(|dir| entries(&dir))
        .filter(is_guard)
        .collect()
}

/// Removes a guard. systemd notices that at its next reload.
pub fn remove_guard(path: &Path) -> io::Result<()> {
    // A kill that has not ended in time leaves a drop-in in `/run`.
    if let Some((dir, root)) = path
        .parent()
        .and_then(Path::file_name)
        .zip(path.ancestors().nth(UNITS.split('/').count() + 2))
    {
        let _ = std::fs::remove_file(unit::no_stop_file(root, dir));
    }
    std::fs::remove_file(path).map(|()| _ = std::fs::remove_dir(path.with_file_name("")))
}

fn reload_if(has_changed: bool) {
    if has_changed && let Err(error) = systemctl(&["daemon-reload"]) {
        tracing::warn!("systemd has not read the guards of the units: {error}");
    }
}

/// A guard must be whole at the boot after a power failure.
fn write(path: &Path, text: &str) -> io::Result<()> {
    let dir = path.with_file_name("");
    std::fs::create_dir_all(&dir)?;
    linux::files::sync_parent(&dir)?;
    linux::files::replace(path, text.as_bytes(), 0o644)
}

/// The units of the catalog, and whether this node allows root.
type Wanted = (Vec<Guarded>, bool);

/// The last look at systemd.
struct Look {
    wanted: Wanted,
    at: Instant,
    units: Vec<Seen>,
}

struct Seen {
    unit: Unit,
    standing: Standing,
}

impl Seen {
    /// A unit that the node uses for itself. `was` is its standing at the last look.
    fn own(unit: Unit, was: Option<Standing>) -> Seen {
        let since = match was {
            Some(Standing::Own { runs_since }) => runs_since,
            _ => None,
        };
        let runs_since = (!unit.cgroup.is_empty()).then(|| since.unwrap_or_else(Instant::now));
        Seen {
            unit,
            standing: Standing::Own { runs_since },
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// Only a supervisor may run the unit, also if the guard could not be written.
    Guarded { is_written: bool },
    /// The node uses the unit for itself.
    Own { runs_since: Option<Instant> },
}

/// All that says whether a unit on this node is the service's.
#[derive(Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
struct Facts {
    is_selected: bool,
    has_guard: bool,
    has_supervisor: bool,
    /// Whether it runs, starts or stops.
    is_busy: bool,
    /// Whether one of its processes works in the service's directories.
    uses_dirs: bool,
    fault: Option<UnitFault>,
    was: Option<Standing>,
}

impl Facts {
    fn of(
        guarded: &Guarded,
        unit: &Unit,
        found: &Properties,
        has_guard: bool,
        was: Option<Standing>,
    ) -> Facts {
        let uses_dirs = || {
            let dirs = Dirs::at(&guarded.dirs);
            unit.cgroup
                .processes()
                .into_iter()
                .any(|pid| dirs.are_used_by(pid, true))
        };
        Facts {
            is_selected: guarded.is_selected,
            has_guard,
            has_supervisor: found.has_supervisor() && unit.supervisors_file().exists(),
            is_busy: unit.is_busy(found),
            uses_dirs: !has_guard && uses_dirs(),
            fault: found.fault(),
            was,
        }
    }

    /// Whether an instance without a supervisor would be a second server. The deletion of a guard
    /// frees only a node outside `on`.
    fn is_claimed(self) -> bool {
        self.has_guard
            || self.has_supervisor
            || self.uses_dirs
            || self.is_selected && matches!(self.was, Some(Standing::Guarded { .. }))
    }

    fn is_own(self) -> bool {
        // The node's own instance stays its own while it is stopped for a moment.
        let is_kept = self.fault == Some(UnitFault::Enabled)
            && matches!(self.was, Some(Standing::Own { .. }));
        !self.is_claimed() && (self.is_busy || is_kept || !self.is_selected && self.fault.is_some())
    }
}

/// The guards of one node.
pub(crate) struct Guards {
    site: Site,
    wanted: Mutex<Wanted>,
    last: Arc<tokio::sync::Mutex<Option<Look>>>,
    holes: Mutex<Holes>,
}

impl Guards {
    pub(crate) fn new(site: Site) -> Arc<Guards> {
        Arc::new(Guards {
            site,
            wanted: Mutex::default(),
            last: Arc::default(),
            holes: Mutex::default(),
        })
    }

    pub(crate) fn holes(&self) -> Holes {
        self.holes.lock().clone()
    }

    fn own(&self) -> Vec<PathBuf> {
        guards(Path::new("/"), Some(&self.site.logs))
    }

    pub(crate) fn exist(&self) -> bool {
        !self.own().is_empty()
    }

    fn path(&self, unit: &Unit) -> PathBuf {
        Path::new("/")
            .join(UNITS)
            .join(format!("{}.d", unit.name))
            .join(file_name(&self.site.logs))
    }

    /// See [`crate::Machine::guard`].
    pub(crate) fn want(self: &Arc<Self>, wanted: Wanted) -> BoxFuture<'static, ()> {
        *self.wanted.lock() = wanted;
        let early = self.clone();
        let late = self.clone();
        if let Ok(mut last) = self.last.clone().try_lock_owned() {
            spawn_blocking(move || early.settle(&mut last));
        }
        Box::pin(async move {
            let mut last = late.last.clone().lock_owned().await;
            let _ = spawn_blocking(move || late.settle(&mut last)).await;
        })
    }

    fn settle(&self, last: &mut Option<Look>) {
        let wanted = self.wanted.lock().clone();
        let is_current = |look: &Look| look.wanted == wanted && look.at.elapsed() < AGE_MAX;
        if last.as_ref().is_some_and(|look| {
            is_current(look) && look.units.iter().all(|seen| self.is_settled(seen))
        }) {
            return;
        }

        let mut holes = Holes {
            unfenced: self.site.supervisors.escapes(),
            ..Holes::default()
        };
        let before = last.take().map(|look| look.units).unwrap_or_default();
        let units = if unit::has_systemd() {
            self.renew(&wanted, &before, &mut holes)
        } else {
            Vec::new()
        };
        *self.holes.lock() = holes;
        *last = Some(Look {
            wanted,
            at: Instant::now(),
            units,
        });
    }

    fn is_settled(&self, Seen { unit, standing }: &Seen) -> bool {
        match standing {
            Standing::Guarded { is_written } => {
                *is_written == self.path(unit).exists() && (unit.remains || !unit.is_stray())
            }
            // A server opens its files a moment after its start.
            Standing::Own { runs_since } => {
                runs_since.is_some() != unit.cgroup.is_empty()
                    && runs_since.is_none_or(|since| since.elapsed() >= AGE_MAX)
            }
        }
    }

    fn renew(&self, (all, allows_root): &Wanted, before: &[Seen], holes: &mut Holes) -> Vec<Seen> {
        let mut has_changed = self.remove_needless(all);
        let mut units = Vec::new();
        let mut first_guards = Vec::new();

        for guarded in all {
            let Ok((unit, found)) = Unit::look(&guarded.unit, guarded.fence) else {
                continue;
            };

            let path = self.path(&unit);
            let was = before
                .iter()
                .find(|seen| seen.unit.name == unit.name)
                .map(|seen| seen.standing);
            let facts = Facts::of(guarded, &unit, &found, path.exists(), was);
            let mut report = |why: &str| {
                let is_open = guarded.is_selected
                    && !facts.has_guard
                    && facts.fault != Some(UnitFault::Missing);
                if is_open {
                    holes.unguarded.insert(guarded.service.clone(), why.into());
                }
            };
            if !allows_root {
                report("it does not allow root");
                continue;
            }

            if facts.is_own() {
                report("it runs or enables the unit for itself");
                // A unit that is not installed may come as a copy of the service's.
                if facts.fault != Some(UnitFault::Missing) {
                    units.push(Seen::own(unit, was));
                }
                continue;
            }

            let hole = found
                .unfenceable()
                .or_else(|| unit.has_no_process(&found).then(|| found.without_process()));
            if guarded.is_selected
                && let Some(why) = hole
            {
                holes.unfenced.insert(guarded.service.clone(), why);
            }

            if !facts.is_claimed() {
                first_guards.push(guarded);
            } else if !unit.remains && unit.is_stray() {
                self.kill(guarded, &unit);
            } else {
                has_changed |= unit.restore_stop();
            }

            let added = self.add(&path, &text(&guarded.unit, &unit), &found);
            units.push(Seen {
                unit,
                standing: Standing::Guarded {
                    is_written: added.is_ok(),
                },
            });

            match added {
                Ok(is_new) => has_changed |= is_new,
                Err(error) => {
                    holes
                        .unguarded
                        .insert(guarded.service.clone(), error.to_string());
                }
            }
        }

        reload_if(has_changed);
        self.spare_early_starts(&first_guards, &mut units);
        units
    }

    /// Removes the guards of the units that no service has any more. Returns whether it has removed
    /// one.
    fn remove_needless(&self, all: &[Guarded]) -> bool {
        let is_needed = |text: &str| {
            all.iter()
                .any(|guarded| text.starts_with(&format!("# {}\n", guarded.unit)))
        };
        let mut has_removed = false;
        for path in self.own() {
            if std::fs::read_to_string(&path).is_ok_and(|text| !is_needed(&text)) {
                has_removed |= remove_guard(&path).is_ok();
            }
        }
        has_removed
    }

    /// Takes a new guard back if the node's own instance has started before systemd has read it.
    fn spare_early_starts(&self, first_guards: &[&Guarded], units: &mut [Seen]) {
        for guarded in first_guards {
            let Ok((unit, found)) = Unit::look(&guarded.unit, guarded.fence) else {
                continue;
            };
            if !unit.is_busy(&found) || unit.supervisors_file().exists() {
                continue;
            }

            reload_if(remove_guard(&self.path(&unit)).is_ok());
            let standing = Standing::Own {
                runs_since: Some(Instant::now()),
            };
            for seen in units.iter_mut().filter(|seen| seen.unit == unit) {
                seen.standing = standing;
            }
        }
    }

    /// Returns whether systemd has yet to read the guard.
    fn add(&self, path: &Path, text: &str, found: &Properties) -> io::Result<bool> {
        if std::fs::read_to_string(path).is_ok_and(|old| old == text) {
            return Ok(found.get("LoadState") == "loaded"
                && !found
                    .get("DropInPaths")
                    .contains(&file_name(&self.site.logs)));
        }
        write(path, text)
            .map(|()| true)
            .map_err(failed(format!("cannot write to /{UNITS}")))
    }

    fn kill(&self, guarded: &Guarded, unit: &Unit) {
        unit.kill_stray();
        let text = format!(
            "killed {}, which ran on {} without Pulsar; check the files of {}",
            unit.name, self.site.node, guarded.service
        );
        tracing::error!("{text}");
        let _ = log::append(
            &log::path(&self.site.logs, &guarded.service),
            log::note(&text).as_bytes(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_finds_only_its_own_guards() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join(UNITS).join("db.service.d");
        let nodes = ["/a", "/b"].map(Path::new);
        for node in &nodes {
            write(&dir.join(file_name(node)), "").unwrap();
        }

        write(&dir.join("override.conf"), "").unwrap();
        assert_eq!(
            guards(root.path(), Some(nodes[0])),
            [dir.join(file_name(nodes[0]))]
        );

        for path in &guards(root.path(), None) {
            remove_guard(path).unwrap();
        }
        assert_eq!(
            Vec::from_iter(
                dir.read_dir()
                    .unwrap()
                    .map(|entry| entry.unwrap().file_name())
            ),
            ["override.conf"]
        );
    }

    #[test]
    fn only_a_second_server_is_claimed() {
        let guarded = Some(Standing::Guarded { is_written: false });
        let own = Some(Standing::Own { runs_since: None });
        let runs = Facts {
            is_selected: true,
            is_busy: true,
            fault: Some(UnitFault::Active),
            ..Facts::default()
        };
        let rests = Facts {
            is_busy: false,
            fault: Some(UnitFault::Enabled),
            ..runs
        };
        let freed = Facts {
            is_selected: false,
            was: guarded,
            ..runs
        };

        assert!(
            [
                runs,
                freed,
                Facts { was: own, ..rests },
                Facts {
                    is_selected: false,
                    ..rests
                }
            ]
            .into_iter()
            .all(Facts::is_own)
        );

        let strays = [
            Facts {
                has_guard: true,
                ..runs
            },
            Facts {
                was: guarded,
                ..runs
            },
            Facts {
                uses_dirs: true,
                ..freed
            },
        ];

        assert!(
            strays
                .into_iter()
                .all(|facts| facts.is_claimed() && !facts.is_own())
        );
        assert!(
            !rests.is_own()
                && !Facts {
                    fault: None,
                    was: own,
                    ..rests
                }
                .is_own(),
            "these get their first guard"
        );
    }

    #[test]
    fn removing_a_guard_removes_leftover_files() {
        let root = tempfile::tempdir().unwrap();
        let files = [
            root.path().join(UNITS).join("db.service.d/guard"),
            unit::no_stop_file(root.path(), "db.service.d".as_ref()),
        ];
        for path in &files {
            write(path, "").unwrap();
        }
        remove_guard(&files[0]).unwrap();
        assert!(!files[1].exists());
    }
}
