//! Restarts the systemd units whose programs a loss has blocked, if the setting `restart_units`
//! names them.
//!
//! - `rules` says which units the daemon must leave alone.
//! - `restarts` takes each of the others from its kill to its start.
//! - `watches` lets systemd remember which of them an administrator has stopped.
//! - This file finds the unit of a process, and runs `systemctl`.

mod restarts;
mod rules;
mod watches;

use crate::settings::{Settings, is_unit_name};
use nix::time::{ClockId, clock_gettime};
use reports::events::{EventLog, Kind};
use restarts::{Restarts, Systemd};
use services::shell::{Cgroup, Properties, has_systemd, systemctl};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use watches::Watches;

/// The time between two steps.
const STEP: Duration = Duration::from_millis(500);
/// The maximum number of units that the daemon looks at after one loss.
const UNITS_MAX: usize = 4096;

/// The units that had blocked processes.
#[derive(Debug, Default)]
pub(crate) struct BlockedUnits {
    /// The time of the newest loss.
    pub lost_at: Duration,
    /// Each unit with the time of the newest loss before its sighting. A run that has begun later
    /// has seen no lost data.
    pub units: BTreeMap<String, Duration>,
}

impl BlockedUnits {
    pub(crate) fn add(&mut self, unit: &str) {
        self.add_at(unit, self.lost_at);
    }

    /// Adds a unit whose run at this time has got an error.
    pub(crate) fn add_at(&mut self, unit: &str, at: Duration) {
        if self.units.len() < UNITS_MAX {
            let newest = self.units.entry(unit.to_owned()).or_default();
            *newest = at.max(*newest);
        }
    }
}

/// The time on the clock of systemd's timestamps.
pub(crate) fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_MONOTONIC)
        .map(Duration::from)
        .unwrap_or_default()
}

/// The unit that a control group belongs to. Users and containers name the groups below it, so
/// those do not count.
pub(crate) fn unit_of(group: &str) -> Option<&str> {
    let name = group
        .split('/')
        .find(|name| !name.is_empty() && !name.ends_with(".slice"))?;
    // systemd puts this in front of a name that the kernel could use for a file.
    let name = name.strip_prefix('_').unwrap_or(name);
    (is_unit_name(name) && (name.ends_with(".service") || name.ends_with(".scope"))).then_some(name)
}

/// Why the daemon cannot restart units on this machine.
pub(crate) fn obstacle() -> Option<String> {
    if has_systemd() {
        Cgroup::own().err().map(|error| error.to_string())
    } else {
        Some("systemd does not run here".into())
    }
}

/// The machine's systemd.
struct Machine;

impl Systemd for Machine {
    fn show(&self, unit: &str) -> io::Result<Properties> {
        Properties::of(unit, rules::PROPERTIES)
    }

    fn kill(&self, group: &str) -> io::Result<()> {
        Cgroup::at(group).map(|group| group.kill())
    }

    fn is_empty(&self, group: &str) -> bool {
        Cgroup::at(group).is_ok_and(|group| group.is_empty())
    }

    fn watch(&self, unit: &str) -> io::Result<()> {
        watches::start(unit).map(drop)
    }

    fn is_watched(&self, unit: &str) -> io::Result<bool> {
        watches::is_active(unit)
    }

    fn start(&self, unit: &str) -> io::Result<()> {
        // The unit may have used up its starts while its files were spoiled.
        let _ = systemctl(&["reset-failed", "--", unit]);
        // This mode cancels no stop that an administrator or a shutdown has queued.
        systemctl(&["start", "--no-block", "--job-mode=fail", "--", unit]).map(drop)
    }
}

/// Writes the unfinished units to a file, unless `noted` says that it has them.
fn note(file: &Path, noted: &mut BTreeMap<String, Duration>, units: BTreeMap<String, Duration>) {
    if units != *noted
        && let Ok(text) = serde_json::to_vec(&units)
        && linux::files::replace(file, &text, 0o600).is_ok()
    {
        *noted = units;
    }
}

/// Restarts blocked units until the daemon stops. Returns at once if the settings name none.
pub(crate) async fn restart_blocked(
    settings: Settings,
    take_blocked: impl Fn() -> BlockedUnits,
    events: Arc<EventLog>,
) {
    if settings.restart_units.is_empty() || obstacle().is_some() {
        return;
    }

    // If the daemon ends between a kill and a start, the next one finds the unit here. A reboot
    // empties this directory.
    let file = settings.control.with_extension("units");
    let mut noted: BTreeMap<String, Duration> = linux::look::patiently(|| std::fs::read(&file))
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default();
    let mut watches = Watches::new(settings.restart_units.clone());
    let mut restarts = Restarts::new(settings.restart_units);
    restarts.add(BlockedUnits {
        lost_at: Duration::ZERO,
        units: noted.clone(),
    });

    loop {
        restarts.add(take_blocked());
        let file = file.clone();
        let events = events.clone();
        let step = tokio::task::spawn_blocking(move || {
            note(&file, &mut noted, restarts.unfinished());
            for (bad, text) in restarts.step(&Machine, now()) {
                events.add(Kind::Daemon, bad, text);
            }
            note(&file, &mut noted, restarts.unfinished());

            watches.renew();
            if !restarts.is_busy() {
                watches.tidy(now());
            }
            (restarts, watches, noted)
        });
        let Ok(state) = step.await else { return };
        (restarts, watches, noted) = state;

        tokio::time::sleep(STEP).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_systemd_names_a_unit() {
        assert_eq!(
            unit_of("/system.slice/system-pg.slice/pg@15-main.service"),
            Some("pg@15-main.service")
        );
        assert_eq!(
            unit_of("/user.slice/user-5.slice/user@5.service/app.slice/nginx.service"),
            Some("user@5.service")
        );
        assert_eq!(unit_of("/system.slice/_cpu.service"), Some("cpu.service"));
        assert_eq!(
            [
                "/docker/a.service",
                "/system.slice",
                "/*.service",
                "/a\nb.service"
            ]
            .map(unit_of),
            [None; 4]
        );
    }
}
