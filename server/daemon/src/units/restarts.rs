//! Takes each blocked unit from its kill to its start.
//!
//! Invariants:
//! - A unit gets SIGKILL and no orderly stop, in which a database would write a checkpoint from old
//!   pages.
//! - A unit starts only after its own processes are gone. It also waits for the other killed units,
//!   which may share its files.
//! - A unit restarts at most once for each loss, and at most [`RESTARTS_MAX`] times in [`WINDOW`].
//! - A unit that an administrator has stopped stays stopped. So a unit starts only while its
//!   watch is active.

use super::rules::objection;
use super::watches::is_running;
use super::{BlockedUnits, UNITS_MAX, unit_of};
use crate::settings::UnitPattern;
use services::shell::Properties;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

/// A kill can drop mapped pages, which is a loss too. So one restart for each loss could still be a
/// loop.
const RESTARTS_MAX: usize = 5;
const WINDOW: Duration = Duration::from_secs(600);
/// How long a unit waits for the end of other units.
const OTHERS_TIME_MAX: Duration = Duration::from_secs(20);

/// The reason for a unit without an active watch.
const STOPPED: &str = "it was stopped, or pulsard has not seen it run";

/// The calls of systemd that the restarts need.
pub(super) trait Systemd {
    fn show(&self, unit: &str) -> io::Result<Properties>;
    /// Sends SIGKILL to all processes of a control group at once.
    fn kill(&self, group: &str) -> io::Result<()>;
    fn is_empty(&self, group: &str) -> bool;
    /// Starts the watch of a unit that runs. Each stop of the unit ends its watch.
    fn watch(&self, unit: &str) -> io::Result<()>;
    fn is_watched(&self, unit: &str) -> io::Result<bool>;
    /// Queues a start.
    fn start(&self, unit: &str) -> io::Result<()>;
}

#[derive(Clone, Debug)]
enum Stage {
    /// The unit had a blocked process.
    Seen,
    /// The run with this id must end. The group is `None` if the daemon has nothing to kill.
    Ending {
        run: String,
        group: Option<String>,
    },
    Starting,
}

/// Whether an event reports a problem, and its text.
type News = Vec<(bool, String)>;

pub(super) struct Restarts {
    patterns: Vec<UnitPattern>,
    /// See [`BlockedUnits::lost_at`].
    lost_at: Duration,
    /// Each unit with its stage, and the time at which that began. The first stage begins with the
    /// loss.
    stages: BTreeMap<String, (Stage, Duration)>,
    /// The units that are decided until the next loss.
    decided: BTreeSet<String>,
    /// The units that end with a killed one, each with that one. systemd stops them, so only the
    /// watch of the killed one tells of an administrator.
    bound_to: BTreeMap<String, String>,
    /// The restarts within the window.
    recent: Vec<(String, Duration)>,
    news: News,
}

fn has_started_after(unit: &Properties, time: Duration) -> bool {
    unit.get("InactiveExitTimestampMonotonic")
        .parse()
        .is_ok_and(|micros| Duration::from_micros(micros) > time)
}

impl Restarts {
    pub(super) fn new(patterns: Vec<UnitPattern>) -> Restarts {
        Restarts {
            patterns,
            lost_at: Duration::ZERO,
            stages: BTreeMap::new(),
            decided: BTreeSet::new(),
            bound_to: BTreeMap::new(),
            recent: Vec::new(),
            news: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, BlockedUnits { lost_at, units }: BlockedUnits) {
        if std::mem::replace(&mut self.lost_at, lost_at) != lost_at {
            self.decided.clear();
        }
        for (name, at) in units {
            let is_named = self.patterns.iter().any(|pattern| pattern.matches(&name));
            let is_open = self.decided.len() < UNITS_MAX && !self.decided.contains(&name);
            let is_news = self
                .stages
                .get(&name)
                .is_none_or(|(stage, since)| at > *since && !matches!(stage, Stage::Ending { .. }));
            if is_named && is_open && is_news {
                self.stages.insert(name, (Stage::Seen, at));
            }
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.stages.is_empty()
    }

    /// The units that the next daemon would have to look at, as [`BlockedUnits::units`].
    pub(super) fn unfinished(&self) -> BTreeMap<String, Duration> {
        let unfinished = self
            .stages
            .iter()
            .filter(|(_, (stage, _))| !matches!(stage, Stage::Starting));
        unfinished
            .map(|(name, (_, since))| (name.clone(), *since))
            .collect()
    }

    pub(super) fn step(&mut self, systemd: &dyn Systemd, now: Duration) -> News {
        self.recent
            .retain(|(_, at)| now.saturating_sub(*at) < WINDOW);
        self.bound_to
            .retain(|name, _| self.stages.contains_key(name));
        let mut doomed = Vec::new();
        let mut ended = Vec::new();
        let mut are_all_gone = true;
        for (name, (stage, since)) in self.stages.clone() {
            // A systemd that is busy answers in a later step.
            let Ok(unit) = systemd.show(&name) else {
                continue;
            };

            let state = unit.get("ActiveState");
            let has_job = !unit.get("Job").is_empty();
            let is_late = now.saturating_sub(since) >= OTHERS_TIME_MAX;
            match stage {
                // The job may be a stop.
                Stage::Seen if has_job && state != "activating" => {}
                Stage::Seen => doomed.extend(
                    self.decide(systemd, &name, &unit, since, now)
                        .map(|group| (name, group)),
                ),
                // The unit's own `Restart=` has waited for the old processes too.
                Stage::Ending { run, .. } if run != unit.get("InvocationID") => {
                    ended.push((name, is_late))
                }
                Stage::Ending {
                    group: Some(group), ..
                } if !systemd.is_empty(&group) => are_all_gone = false,
                Stage::Ending { .. } if matches!(state, "inactive" | "failed") && !has_job => {
                    ended.push((name, is_late))
                }
                Stage::Ending { .. } if state == "active" && is_late => {
                    drop(self.stages.remove(&name))
                }
                Stage::Starting if !has_job && matches!(state, "active" | "reloading") => {
                    self.finish(&name, false, format!("pulsard has restarted {name}"));
                }
                Stage::Starting if !has_job => {
                    self.finish(
                        &name,
                        true,
                        format!(
                            "{name} does not run after its restart; see 'journalctl -u {name}'"
                        ),
                    );
                }
                Stage::Ending { .. } | Stage::Starting => {}
            }
        }

        // The kills follow each other at once, because the end of one unit can make another one
        // stop in order.
        for (name, group) in &doomed {
            if let Err(error) = systemd.kill(group) {
                self.finish(name, true, format!("cannot kill {name}: {error}"));
            }
        }

        for (name, _) in ended
            .into_iter()
            .filter(|(_, is_late)| are_all_gone && doomed.is_empty() || *is_late)
        {
            self.start(systemd, name, now);
        }

        std::mem::take(&mut self.news)
    }

    /// Starts a unit whose old run has ended, unless somebody has stopped it since.
    fn start(&mut self, systemd: &dyn Systemd, name: String, now: Duration) {
        // A systemd that is busy answers in a later step.
        let Ok(unit) = systemd.show(&name) else {
            return;
        };
        if !is_running(&unit) {
            let watched = self.bound_to.get(&name).unwrap_or(&name);
            let Ok(is_watched) = systemd.is_watched(watched) else {
                return;
            };
            if !is_watched {
                let text = format!("pulsard does not start {name} again: {STOPPED}");
                return self.finish(&name, true, text);
            }
        }

        match systemd.start(&name) {
            Ok(()) => drop(self.stages.insert(name, (Stage::Starting, now))),
            Err(error) => self.finish(&name, true, format!("cannot start {name} again: {error}")),
        }
    }

    fn finish(&mut self, name: &str, is_bad: bool, text: String) {
        self.stages.remove(name);
        self.news.push((is_bad, text));
    }

    /// Decides whether a unit restarts. Returns the control group to kill.
    fn decide(
        &mut self,
        systemd: &dyn Systemd,
        name: &str,
        unit: &Properties,
        lost_at: Duration,
        now: Duration,
    ) -> Option<String> {
        let state = unit.get("ActiveState");
        if has_started_after(unit, lost_at)
            && matches!(state, "active" | "activating" | "reloading")
        {
            // systemd or an administrator was quicker.
            self.stages.remove(name);
            return None;
        }

        // A unit may have started too recently to have its watch.
        if is_running(unit) && objection(unit).is_none() {
            let _ = systemd.watch(name);
        }
        let is_watched = systemd.is_watched(name).ok()?;

        self.decided.insert(name.to_owned());
        let is_frequent = self
            .recent
            .iter()
            .filter(|(recent, _)| recent == name)
            .count()
            >= RESTARTS_MAX;
        let why = objection(unit)
            .or((state == "inactive").then_some("it was stopped, or has ended without a failure"))
            .or((!is_watched).then_some(STOPPED))
            .or(is_frequent.then_some("it has restarted too often in the last ten minutes"));

        if let Some(why) = why {
            self.finish(
                name,
                true,
                format!("a loss has barred {name}, but pulsard does not restart it: {why}"),
            );
            return None;
        }

        self.news.push((
            true,
            format!("a loss has barred {name}, so pulsard kills it and starts it again"),
        ));
        self.recent.push((name.to_owned(), now));

        let ending = |unit: &Properties, group| {
            (
                Stage::Ending {
                    run: unit.get("InvocationID").to_owned(),
                    group,
                },
                now,
            )
        };

        // systemd stops these when the unit ends, and would not start them again.
        for bound in unit
            .get("BoundBy")
            .split_whitespace()
            .filter(|bound| bound.ends_with(".service"))
        {
            if let Some(other) = systemd
                .show(bound)
                .ok()
                .filter(|other| other.get("ActiveState") == "active" && !other.has_supervisor())
            {
                self.bound_to.insert(bound.to_owned(), name.to_owned());
                self.stages
                    .entry(bound.to_owned())
                    .or_insert(ending(&other, None));
            }
        }

        // A unit that has failed has no group any more.
        let group =
            Some(unit.get("ControlGroup").to_owned()).filter(|group| unit_of(group) == Some(name));
        self.stages
            .insert(name.to_owned(), ending(unit, group.clone()));
        group
    }
}

#[cfg(test)]
mod tests;
