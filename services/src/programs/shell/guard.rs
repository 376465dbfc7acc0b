//! Keeps the units of the services from running without their keeper.
//!
//! Each unit gets a drop-in in `/etc`. It asserts that the keeper's own drop-in in `/run` exists, so systemd refuses any other start,
//! also at a boot. A unit that runs all the same is killed, because its orderly end would write into the files of the real server.
//!
//! Invariants:
//! - Only a node that allows root adds a guard or kills a unit.
//! - A guard stays until its unit leaves the catalog. A node that may no longer run the service still has its settings.
//! - A node removes only its own guards. One machine can have several nodes.

use super::log;
use super::unit::{self, Properties, Unit, systemctl};
use crate::shell::{Site, failed};
use crate::{Guarded, Holes};
use cluster::BoxFuture;
use parking_lot::Mutex;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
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
    format!("{PREFIX}{}.conf", &blake3::hash(dir.as_os_str().as_encoded_bytes()).to_hex()[..8])
}

/// `name` is the unit's name in the catalog, which may be an alias.
fn text(name: &str, unit: &Unit) -> String {
    let why = "Pulsar runs this unit on one node of its cluster. A second instance would damage the shared files.";
    let how = "Use 'pulsar ha' to start, stop and move it. 'pulsar ha remove' and 'pulsar uninstall' delete this file.";
    // systemd may skip the assertion when it restarts a unit by itself.
    format!("# {name}\n# {why}\n# {how}\n[Unit]\nAssertPathExists={}\n[Service]\nRestart=no\n", unit.keepers_file().display())
}

/// The guards below a root directory: those of the node with this state directory, or else all.
pub fn guards(root: &Path, state_dir: Option<&Path>) -> Vec<PathBuf> {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let start = state_dir.map_or(PREFIX.into(), file_name);
    let dirs = entries(&root.join(UNITS)).filter(|dir| dir.as_os_str().as_encoded_bytes().ends_with(b".service.d"));
    let is_guard = |path: &PathBuf| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(start.as_bytes()));
    dirs.flat_map(|dir| entries(&dir)).filter(is_guard).collect()
}

/// Removes a guard. systemd notices that at its next reload.
pub fn remove_guard(path: &Path) -> io::Result<()> {
    std::fs::remove_file(path).map(|()| _ = std::fs::remove_dir(path.with_file_name("")))
}

/// A guard must be whole at the boot after a power failure.
fn write(path: &Path, text: &str) -> io::Result<()> {
    let (dir, new) = (path.with_file_name(""), path.with_extension("new"));
    std::fs::create_dir_all(&dir)?;
    let mut file = std::fs::File::create(&new)?;
    file.set_permissions(PermissionsExt::from_mode(0o644))?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all())?;
    std::fs::rename(&new, path)?;
    dir.ancestors().take(2).try_for_each(|dir| std::fs::File::open(dir)?.sync_all())
}

/// The units of the catalog, and whether this node allows root.
type Wanted = (Vec<Guarded>, bool);

/// The last look at systemd.
struct Look {
    wanted: Wanted,
    at: Instant,
    /// The units that have their guard, each with whether it must not run by itself.
    units: Vec<(Unit, bool)>,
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
        Arc::new(Guards { site, wanted: Mutex::default(), last: Arc::default(), holes: Mutex::default() })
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
        Path::new("/").join(UNITS).join(format!("{}.d", unit.name)).join(file_name(&self.site.logs))
    }

    /// See [`crate::Machine::guard`].
    pub(crate) fn want(self: &Arc<Self>, wanted: Wanted) -> BoxFuture<'static, ()> {
        *self.wanted.lock() = wanted;
        let (early, late) = (self.clone(), self.clone());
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
        let is_sound = |(unit, is_sole): &(Unit, bool)| self.path(unit).exists() && !(*is_sole && unit.is_stray());
        if last
            .as_ref()
            .is_some_and(|look| look.wanted == wanted && look.at.elapsed() < AGE_MAX && look.units.iter().all(is_sound))
        {
            return;
        }
        let mut holes = Holes { unfenced: self.site.keepers.escapes(), ..Holes::default() };
        let units = if unit::has_systemd() { self.renew(&wanted, &mut holes) } else { Vec::new() };
        (*self.holes.lock(), *last) = (holes, Some(Look { wanted, at: Instant::now(), units }));
    }

    fn renew(&self, (all, allows_root): &Wanted, holes: &mut Holes) -> Vec<(Unit, bool)> {
        let is_needed = |text: String| all.iter().any(|own| text.starts_with(&format!("# {}\n", own.unit)));
        let old = self.own().into_iter().filter(|path| std::fs::read_to_string(path).is_ok_and(|text| !is_needed(text)));
        let (mut has_changed, mut units) = (old.filter(|path| remove_guard(path).is_ok()).count() > 0, Vec::new());
        for guarded in all.iter().filter(|_| *allows_root) {
            let Ok((unit, found)) = Unit::look(&guarded.unit, guarded.fence) else { continue };
            let path = self.path(&unit);
            // A node that never could run the service may use a unit of this name for itself.
            if !guarded.is_selected && !path.exists() && found.fault().is_some() {
                continue;
            }
            let hole = found.unfenceable().or_else(|| unit.has_no_process(&found).then(|| found.without_process()));
            holes.unfenced.extend(hole.filter(|_| guarded.is_selected).map(|why| (guarded.service.clone(), why)));
            let is_sole = !unit.remains;
            if is_sole && unit.is_stray() {
                self.kill(guarded, &unit);
            }
            match self.add(&path, &text(&guarded.unit, &unit), &found) {
                Ok(is_new) => {
                    has_changed |= is_new;
                    units.push((unit, is_sole));
                }
                Err(error) => _ = holes.unguarded.insert(guarded.service.clone(), error.to_string()),
            }
        }
        if has_changed && let Err(error) = systemctl(&["daemon-reload"]) {
            tracing::warn!("systemd has not read the guards of the units: {error}");
        }
        units
    }

    /// Returns whether systemd has yet to read the guard.
    fn add(&self, path: &Path, text: &str, found: &Properties) -> io::Result<bool> {
        if std::fs::read_to_string(path).is_ok_and(|old| old == text) {
            return Ok(found.get("LoadState") == "loaded" && !found.get("DropInPaths").contains(&file_name(&self.site.logs)));
        }
        write(path, text).map(|()| true).map_err(failed(format!("cannot write to /{UNITS}")))
    }

    fn kill(&self, guarded: &Guarded, unit: &Unit) {
        unit.kill_stray();
        let text = format!(
            "killed {}, which ran on {} without Pulsar; check the files of {}",
            unit.name, self.site.node, guarded.service
        );
        tracing::error!("{text}");
        let _ = log::append(&log::path(&self.site.logs, &guarded.service), log::note(&text).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_finds_only_its_own_guards() {
        let root = tempfile::tempdir().unwrap();
        let (dir, nodes) = (root.path().join(UNITS).join("db.service.d"), ["/a", "/b"].map(Path::new));
        nodes.iter().for_each(|node| write(&dir.join(file_name(node)), "").unwrap());
        write(&dir.join("override.conf"), "").unwrap();
        assert_eq!(guards(root.path(), Some(nodes[0])), [dir.join(file_name(nodes[0]))]);
        guards(root.path(), None).iter().for_each(|path| remove_guard(path).unwrap());
        assert_eq!(Vec::from_iter(dir.read_dir().unwrap().map(|entry| entry.unwrap().file_name())), ["override.conf"]);
    }
}
