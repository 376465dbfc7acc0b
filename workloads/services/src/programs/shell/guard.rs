//! Keeps the units of the services from running without their supervisor.
//!
//! Each unit gets a drop-in in `/etc`. It asserts that the supervisor's own drop-in in `/run`
//! exists, so systemd refuses any other start, also at a boot. A unit that runs all the same is
//! killed, because its orderly end would write into the files of the real server.
//!
//! Invariants:
//! - Only a node that allows root adds a guard or kills a unit.
//! - A node may use a unit of that name for itself. It never kills or guards an instance that is
//!   older than the guard, on whichever files that works.
//! - Each kill has an event.
//! - A guard stays until its unit leaves the catalog. A node that may no longer run the service
//!   still has its settings.
//! - A node removes only its own guards. One machine can have several nodes.

use super::errors::failed;
use super::log;
use super::setup::Site;
use super::systemctl::systemctl;
use super::unit::{self, Properties, Unit};
use crate::machine::{Guarded, Holes, UnitFault};
use cluster::BoxFuture;
use linux::look;
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use reports::events::{EventLog, Kind};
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
        // A guard that this misses stays, which only keeps its unit from starting.
        let listed = look::patiently(|| look::list(dir)).unwrap_or_default();
        listed.into_iter().map(|entry| entry.path())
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

/// Why no fence would stop the server of a unit, if that is so.
fn why_unfenced(unit: &Unit, found: &Properties) -> Option<String> {
    let without_process = || unit.has_no_process(found).then(|| found.without_process());
    found.unfenceable().or_else(without_process)
}

/// Notes the present time as the beginning of each guard that has none yet.
fn date_new_guards(units: &mut [Seen]) {
    for seen in units {
        if let Standing::Guarded { since, .. } = &mut seen.standing {
            since.get_or_insert_with(now);
        }
    }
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

/// The time on the clock of systemd's timestamps.
fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_MONOTONIC).map_or(Duration::MAX, Duration::from)
}

/// When a file was written, on that clock. Zero for a file from before the boot.
fn written_at(path: &Path) -> Option<Duration> {
    let modified = path.metadata().ok()?.modified().ok()?;
    Some(now().saturating_sub(modified.elapsed().unwrap_or_default()))
}

/// The units of the catalog, and whether this node allows root.
type Wanted = (Vec<Guarded>, bool);

/// The last look at systemd.
struct Look {
    wanted: Wanted,
    at: Instant,
    units: Vec<Seen>,
}

#[derive(Clone)]
struct Seen {
    /// The unit's name in the catalog, which may be an alias.
    name: String,
    unit: Unit,
    standing: Standing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// Only a supervisor may run the unit, also if the guard could not be written.
    Guarded {
        is_written: bool,
        /// When the guard took effect. `None` until systemd has read a new one.
        since: Option<Duration>,
        /// The start of the last instance that the guard has killed.
        killed: Option<Duration>,
    },
    /// The node uses the unit for itself.
    Own { is_running: bool },
}

/// A node's decision about a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The unit is the node's own, and has no guard.
    Leave,
    Guard,
    /// Its instance has begun under the guard.
    Kill,
}

/// All that says whether a unit on this node is the service's.
#[derive(Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
struct Facts {
    is_selected: bool,
    has_supervisor: bool,
    /// Whether it runs, starts or stops.
    is_busy: bool,
    /// Whether the node has used it for itself at the last look.
    was_own: bool,
    fault: Option<UnitFault>,
    /// When its guard took effect.
    guarded_since: Option<Duration>,
    /// When its instance began, if no supervisor runs that.
    stray_since: Option<Duration>,
}

impl Facts {
    fn of(
        guarded: &Guarded,
        unit: &Unit,
        found: &Properties,
        guard: &Path,
        was: Option<Standing>,
    ) -> Facts {
        let remembered = match was {
            Some(Standing::Guarded { since, .. }) => since,
            _ => None,
        };
        let guarded_since = match written_at(guard) {
            Some(written) => remembered.or(Some(written)),
            // The deletion of a guard frees only a node outside `on`.
            None => remembered.filter(|_| guarded.is_selected),
        };

        Facts {
            is_selected: guarded.is_selected,
            has_supervisor: found.has_supervisor() && unit.supervisors_file().exists(),
            is_busy: unit.is_busy(found),
            was_own: matches!(was, Some(Standing::Own { .. })),
            fault: found.fault(),
            guarded_since,
            stray_since: unit.stray_since(),
        }
    }

    fn verdict(self) -> Verdict {
        // The node's own instance stays its own while it is stopped for a moment.
        let is_kept = self.was_own && self.fault == Some(UnitFault::Enabled);
        let is_used = self.is_busy || is_kept || !self.is_selected && self.fault.is_some();
        match (self.guarded_since, self.stray_since) {
            (Some(guard), Some(instance)) if instance > guard => Verdict::Kill,
            (_, Some(_)) => Verdict::Leave,
            (None, None) if is_used && !self.has_supervisor => Verdict::Leave,
            (_, None) => Verdict::Guard,
        }
    }
}

/// The guards of one node.
pub(crate) struct Guards {
    site: Site,
    events: Arc<EventLog>,
    wanted: Mutex<Wanted>,
    last: Arc<tokio::sync::Mutex<Option<Look>>>,
    holes: Mutex<Holes>,
}

impl Guards {
    pub(crate) fn new(site: Site, events: Arc<EventLog>) -> Arc<Guards> {
        Arc::new(Guards {
            site,
            events,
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
            // This only warns, and the next look comes soon.
            unfenced: self.site.supervisors.escapes().unwrap_or_default(),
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

    fn is_settled(&self, Seen { unit, standing, .. }: &Seen) -> bool {
        match standing {
            Standing::Guarded { is_written, .. } => {
                *is_written == self.path(unit).exists() && (unit.remains || !unit.is_stray())
            }
            Standing::Own { is_running } => *is_running != unit.cgroup.is_empty(),
        }
    }

    fn renew(&self, (all, allows_root): &Wanted, before: &[Seen], holes: &mut Holes) -> Vec<Seen> {
        let mut has_changed = self.remove_needless(all);
        let mut units = Vec::new();

        for guarded in all {
            let Ok((unit, found)) = Unit::look(&guarded.unit, guarded.fence) else {
                units.extend(self.recall(guarded, before, holes));
                continue;
            };

            let name = guarded.unit.clone();
            let path = self.path(&unit);
            let was = before
                .iter()
                .find(|seen| seen.unit.name == unit.name)
                .map(|seen| seen.standing);
            let facts = Facts::of(guarded, &unit, &found, &path, was);
            let is_installed = facts.fault != Some(UnitFault::Missing);
            let mut report = |why: &str| {
                if guarded.is_selected && is_installed && !path.exists() {
                    holes.unguarded.insert(guarded.service.clone(), why.into());
                }
            };
            if !allows_root {
                report("it does not allow root");
                continue;
            }

            if facts.verdict() == Verdict::Leave {
                // The instance may have begun just before systemd has read a new guard.
                has_changed |= remove_guard(&path).is_ok();
                report("it runs or enables the unit for itself");
                // A unit that is not installed may come as a copy of the service's.
                if is_installed {
                    let is_running = !unit.cgroup.is_empty();
                    let standing = Standing::Own { is_running };
                    units.push(Seen {
                        name,
                        unit,
                        standing,
                    });
                }
                continue;
            }

            if guarded.is_selected
                && let Some(why) = why_unfenced(&unit, &found)
            {
                holes.unfenced.insert(guarded.service.clone(), why);
            }

            let mut killed = None;
            if facts.verdict() == Verdict::Kill && !unit.remains {
                killed = facts.stray_since;
                let is_repeated =
                    matches!(was, Some(Standing::Guarded { killed: last, .. }) if last == killed);
                if !is_repeated {
                    self.announce_kill(guarded, &unit);
                }
                unit.kill_stray();
            } else {
                has_changed |= unit.restore_stop();
            }

            let added = self.add(&path, &text(&guarded.unit, &unit), &found);
            let standing = Standing::Guarded {
                is_written: added.is_ok(),
                since: facts.guarded_since,
                killed,
            };
            units.push(Seen {
                name,
                unit,
                standing,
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
        date_new_guards(&mut units);
        units
    }

    /// Keeps the last findings about a unit for which systemd gives no answer. Without them, the
    /// node could take its own instance for a stray.
    fn recall(&self, guarded: &Guarded, before: &[Seen], holes: &mut Holes) -> Option<Seen> {
        let service = &guarded.service;
        let known = self.holes.lock();
        if let Some(why) = known.unguarded.get(service) {
            holes.unguarded.insert(service.clone(), why.clone());
        }
        if let Some(why) = known.unfenced.get(service) {
            holes.unfenced.insert(service.clone(), why.clone());
        }
        before
            .iter()
            .find(|seen| seen.name == guarded.unit)
            .cloned()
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

    fn announce_kill(&self, guarded: &Guarded, unit: &Unit) {
        let text = format!(
            "killed {}, which ran on {} without Pulsar; check the files of {}",
            unit.name, self.site.node, guarded.service
        );
        // An event of the kind `ServiceStopped` would run the hooks of the real server.
        let service = Some(guarded.service.to_string());
        self.events
            .add_about(service, Kind::Daemon, true, format!("pulsard has {text}"));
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
    fn only_an_instance_under_the_guard_dies() {
        let verdict = |guard_s: Option<u64>, instance_s| {
            let facts = Facts {
                is_busy: true,
                fault: Some(UnitFault::Active),
                guarded_since: guard_s.map(Duration::from_secs),
                stray_since: Some(Duration::from_secs(instance_s)),
                ..Facts::default()
            };
            facts.verdict()
        };
        assert_eq!(verdict(None, 5), Verdict::Leave);
        assert_eq!(verdict(Some(6), 5), Verdict::Leave);
        assert_eq!(verdict(Some(4), 5), Verdict::Kill);
    }

    #[test]
    fn only_an_unused_unit_gets_a_guard() {
        let enabled = Facts {
            is_selected: true,
            fault: Some(UnitFault::Enabled),
            ..Facts::default()
        };
        let starting = Facts {
            is_busy: true,
            ..enabled
        };
        let paused = Facts {
            was_own: true,
            ..enabled
        };
        let left_out = Facts {
            is_selected: false,
            ..enabled
        };
        for facts in [starting, paused, left_out] {
            assert_eq!(facts.verdict(), Verdict::Leave);
        }

        let disabled = Facts {
            fault: None,
            ..paused
        };
        let supervised = Facts {
            has_supervisor: true,
            ..starting
        };
        let guarded = Facts {
            guarded_since: Some(Duration::ZERO),
            ..left_out
        };
        for facts in [enabled, disabled, supervised, guarded] {
            assert_eq!(facts.verdict(), Verdict::Guard);
        }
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
