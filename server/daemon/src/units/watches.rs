//! Lets systemd remember which units an administrator has stopped.
//!
//! A stop leaves no trace in a unit that has failed already, and the daemon may be down at that
//! time. So each unit that runs gets a *watch*: an empty target with `PartOf=`. systemd stops that
//! target with each stop of the unit, but not at a failure or a kill.
//!
//! Invariant: a watch is active only if nobody has stopped its unit since that has last run.

use super::rules::{self, objection};
use super::unit_of;
use crate::settings::UnitPattern;
use services::shell::{Cgroup, Properties, ask_systemd, is_unanswered, systemctl};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

const PREFIX: &str = "pulsar-watch@";
const TEMPLATE: &str = "/run/systemd/system/pulsar-watch@.target";
const TEMPLATE_TEXT: &str = "[Unit]\nDescription=Pulsar's watch for a stop of %i\n\
                             PartOf=%i.service\nDefaultDependencies=no\nStartLimitIntervalSec=0\n";
/// The time between two searches for the watches of units that have ended by themselves.
const SWEEP: Duration = Duration::from_secs(60);

fn watch_of(unit: &str) -> String {
    let stem = unit.strip_suffix(".service").unwrap_or(unit);
    format!("{PREFIX}{stem}.target")
}

/// Whether a unit runs or starts, and no stop waits for it.
pub(super) fn is_running(unit: &Properties) -> bool {
    match unit.get("ActiveState") {
        "activating" => true,
        "active" | "reloading" => unit.get("Job").is_empty(),
        _ => false,
    }
}

/// Starts the watch of a unit. Returns false if the unit no longer runs.
pub(super) fn start(unit: &str) -> io::Result<bool> {
    if !Path::new(TEMPLATE).exists() {
        linux::files::replace(Path::new(TEMPLATE), TEMPLATE_TEXT.as_bytes(), 0o644)?;
    }
    if is_active(unit)? {
        return Ok(true);
    }

    let watch = watch_of(unit);
    systemctl(&["start", "--", &watch])?;
    // The watch would miss a stop that has come just before it.
    let runs = Properties::of(unit, "ActiveState,Job").is_ok_and(|found| is_running(&found));
    if !runs {
        systemctl(&["stop", "--", &watch])?;
    }
    Ok(runs)
}

/// Whether a unit's watch is active. It restarts together with its unit.
pub(super) fn is_active(unit: &str) -> io::Result<bool> {
    let watch = Properties::of(&watch_of(unit), "ActiveState,Job")?;
    Ok(watch.get("ActiveState") == "active" || !watch.get("Job").is_empty())
}

/// Stops the watches of the units that have ended without a failure.
fn sweep() -> io::Result<()> {
    let all = ask_systemd(&["show", "--property", "Id", "--", &format!("{PREFIX}*")])?;
    for id in all.lines().filter_map(|line| line.strip_prefix("Id=")) {
        let Some(stem) = id
            .strip_prefix(PREFIX)
            .and_then(|id| id.strip_suffix(".target"))
        else {
            continue;
        };

        let unit = Properties::of(&format!("{stem}.service"), "ActiveState,Job")?;
        if unit.get("ActiveState") == "inactive" && unit.get("Job").is_empty() {
            systemctl(&["stop", "--", id])?;
        }
    }
    Ok(())
}

/// Adds the units below a slice, each with the id of its control group.
fn add_units(slice: &Cgroup, units: &mut BTreeMap<String, u64>) -> std::io::Result<()> {
    for group in slice.children()? {
        let name = group.name().unwrap_or_default();
        if let Some(unit) = unit_of(name) {
            units.extend(group.id()?.map(|id| (unit.to_owned(), id)));
        } else if name.ends_with(".slice") {
            add_units(&group, units)?;
        }
    }
    Ok(())
}

/// Gives each run of the named units its watch.
pub(super) struct Watches {
    patterns: Vec<UnitPattern>,
    /// The runs that have a watch or need none, each as the id of its unit's control group.
    settled: BTreeMap<String, u64>,
    swept_at: Duration,
}

impl Watches {
    pub(super) fn new(patterns: Vec<UnitPattern>) -> Watches {
        Watches {
            patterns,
            settled: BTreeMap::new(),
            swept_at: Duration::ZERO,
        }
    }

    /// Looks for new runs. This asks systemd only if it finds one.
    pub(super) fn renew(&mut self) {
        let mut runs = BTreeMap::new();
        let listed = Cgroup::at("/").and_then(|root| add_units(&root, &mut runs));
        if listed.is_err() {
            return;
        }

        runs.retain(|name, id| {
            let is_named = self.patterns.iter().any(|pattern| pattern.matches(name));
            is_named && (self.settled.get(name) == Some(id) || settle(name))
        });
        self.settled = runs;
    }

    /// Removes needless watches from time to time. Call this only while no restart is under way.
    pub(super) fn tidy(&mut self, now: Duration) {
        if now.saturating_sub(self.swept_at) >= SWEEP {
            self.swept_at = now;
            let _ = sweep();
        }
    }
}

/// Starts a unit's watch if the daemon may restart that unit. Returns false if a later try may end
/// differently.
fn settle(name: &str) -> bool {
    let Ok(unit) = Properties::of(name, rules::PROPERTIES) else {
        return false;
    };
    if objection(&unit).is_some() {
        return true;
    }
    if !is_running(&unit) {
        return false;
    }

    let started = start(name);
    if is_unanswered(&started) {
        return false;
    }
    started.unwrap_or_else(|error| {
        tracing::warn!(
            "pulsard cannot watch {name}, so it may not restart it after a loss: {error}"
        );
        true
    })
}
