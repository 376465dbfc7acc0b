//! Finds the user, and the container or the unit, of each busy process.
//!
//! Reading a control group can wait for other processes, so all of this needs a thread that may
//! block.

use crate::mounts::restore::binds::container;
use crate::units::unit_of;
use fuse::{ProcessActivity, ProcessName};
use linux::look::IfKnown;
use linux::procfs;
use nix::unistd::{Uid, User};
use parking_lot::Mutex;
use reports::names::show_name;
use reports::programs::ProgramName;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Clone, Debug, Default)]
struct Place {
    container: Option<String>,
    unit: Option<String>,
}

impl Place {
    /// `None` if the process has ended, or `/proc` does not tell.
    fn of(pid: u32) -> Option<Place> {
        let groups = procfs::control_groups(pid).if_known()?;
        let show = |name: &str| show_name(name.as_bytes());
        if let Some(container) = container(&groups) {
            return Some(Place {
                container: Some(show(container)),
                unit: None,
            });
        }

        let mut paths = groups.lines().filter_map(|line| line.splitn(3, ':').nth(2));
        Some(Place {
            container: None,
            // The unified hierarchy comes last.
            unit: paths.next_back().and_then(unit_of).map(show),
        })
    }

    /// A process that has ended has most likely run where its parent does.
    fn of_parent(process: &ProcessName) -> Option<Place> {
        Place::of(process.parent?)
    }
}

/// The places of the processes in one report, by their ids.
#[derive(Default)]
pub(super) struct Places(Mutex<BTreeMap<u32, Place>>);

impl Places {
    /// Remembers the places of some processes, in case they end before the report.
    pub(super) fn learn(&self, processes: &[Arc<ProcessName>]) {
        for process in processes {
            if let Some(pid) = process.pid
                && let Some(place) = Place::of(pid).or_else(|| Place::of_parent(process))
            {
                self.0.lock().insert(pid, place);
            }
        }
    }

    /// Names the processes of a report, and forgets their places. An ended one loses its id.
    pub(super) fn name_all(
        &self,
        processes: Vec<ProcessActivity>,
    ) -> Vec<(ProgramName, ProcessActivity)> {
        let mut learned = std::mem::take(&mut *self.0.lock());
        let mut users = BTreeMap::new();
        let mut named = Vec::new();
        for process in processes {
            let ProcessName { pid, uid, .. } = *process.name;
            let current = pid.and_then(Place::of);
            let has_ended = |pid: &u32| matches!(procfs::control_groups(*pid), Ok(None));
            let pid_if_running = pid.filter(|pid| current.is_some() || !has_ended(pid));
            let place = current
                .or_else(|| learned.remove(&pid?))
                .or_else(|| Place::of_parent(&process.name))
                .unwrap_or_default();
            let user = users.entry(uid).or_insert_with(|| user_name(uid?));

            let name = ProgramName {
                command: show_name(&process.name.command),
                pid: pid_if_running,
                uid,
                user: user.clone(),
                container: place.container,
                unit: place.unit,
            };
            named.push((name, process));
        }
        named
    }
}

fn user_name(uid: u32) -> Option<String> {
    let user = User::from_uid(Uid::from_raw(uid)).ok()??;
    Some(show_name(user.name.as_bytes()))
}
