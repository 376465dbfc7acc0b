//! Finds the programs that this daemon's mounts refuse after a loss, for the reports and for the
//! restarts of units.
//!
//! Invariant: only a thread of its own searches, because a read in `/proc` can wait for a mount.
//! The reports get the last result.

use crate::units::{self, BlockedUnits};
use fuse::Server;
use parking_lot::Mutex;
use reports::losses::{BlockReason, BlockedProgram, Blocklist};
use reports::names::show_name;
use reports::tenancies::{BrokenProgram, RefusedGroup};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// The time between two searches, unless a loss comes first.
const SEARCH: Duration = Duration::from_secs(1);
/// The maximum number of processes that the reports get for one file system.
const LISTED_MAX: usize = 1000;
/// How long the reports name a control group after its last refusal.
const REFUSAL: Duration = Duration::from_secs(60);
/// The maximum number of such groups.
const REFUSED_MAX: usize = 4096;

/// The blocked programs of all mounts.
#[derive(Default)]
pub(crate) struct MountBlocklist {
    /// The servers of the mounts, each with the name under which it reports losses.
    servers: Mutex<Vec<(String, Weak<Server>)>>,
    found: Mutex<Found>,
    has_lost: Notify,
}

#[derive(Default)]
struct Found {
    /// By file system.
    programs: BTreeMap<String, Vec<Blocked>>,
    /// The time of the last refusal, by file system and control group.
    refused: BTreeMap<(String, String), Duration>,
    blocked_units: BlockedUnits,
    /// When the newest of the finished searches began, or when an administrator unblocked the
    /// programs.
    as_of: Duration,
}

/// A program with its control group.
type Blocked = (BlockedProgram, Option<String>);

impl MountBlocklist {
    pub(in crate::mounts) fn add(&self, fs: &str, server: &Arc<Server>) {
        let mut servers = self.servers.lock();
        servers.retain(|(_, server)| server.strong_count() > 0);
        servers.push((fs.to_owned(), Arc::downgrade(server)));
    }

    fn servers(&self) -> Vec<(String, Arc<Server>)> {
        self.servers
            .lock()
            .iter()
            .filter_map(|(fs, server)| Some((fs.clone(), server.upgrade()?)))
            .collect()
    }

    /// A mount has reported a loss, or has inherited the losses of the previous daemon. Returns at
    /// once.
    pub(in crate::mounts) fn lost(&self) {
        self.found.lock().blocked_units.lost_at = units::now();
        self.has_lost.notify_one();
    }

    /// These units have got errors while a mount had no daemon, each at its time.
    pub(in crate::mounts) fn add_refused(&self, units: BTreeMap<String, Duration>) {
        let blocked_units = &mut self.found.lock().blocked_units;
        for (unit, at) in units {
            blocked_units.add_at(&unit, at);
        }
    }

    /// The units that had blocked processes since the last call.
    pub(crate) fn take_blocked_units(&self) -> BlockedUnits {
        let blocked_units = &mut self.found.lock().blocked_units;
        BlockedUnits {
            lost_at: blocked_units.lost_at,
            units: std::mem::take(&mut blocked_units.units),
        }
    }

    /// The blocked processes, and the control groups that have got a refusal lately.
    pub(in crate::mounts) fn broken(&self) -> (Vec<BrokenProgram>, Vec<RefusedGroup>) {
        let found = self.found.lock();
        let now = units::now();
        let mut programs = Vec::new();
        for (fs, blocked) in &found.programs {
            for (
                BlockedProgram {
                    pid,
                    command,
                    reason,
                    was_refused,
                    ..
                },
                control_group,
            ) in blocked.iter().cloned()
            {
                programs.push(BrokenProgram {
                    fs: fs.clone(),
                    pid,
                    command,
                    control_group,
                    reason,
                    was_refused,
                });
            }
        }

        let groups = found
            .refused
            .clone()
            .into_iter()
            .map(|((fs, control_group), at)| RefusedGroup {
                fs,
                control_group,
                age_ms: now.saturating_sub(at).as_millis() as u64,
            });
        (programs, groups.collect())
    }

    /// Keeps the result current. Never returns.
    pub(in crate::mounts) async fn follow(self: Arc<Self>) {
        loop {
            let _ = tokio::time::timeout(SEARCH, self.has_lost.notified()).await;
            self.clone().search().await;
        }
    }

    pub(in crate::mounts) async fn search(self: Arc<Self>) {
        let _ = tokio::task::spawn_blocking(move || {
            let begun = units::now();
            let mut programs = BTreeMap::<_, Vec<_>>::new();
            let mut groups = Vec::new();
            for (fs, server) in self.servers() {
                groups.extend(
                    server
                        .take_refused_groups()
                        .into_iter()
                        .map(|group| (fs.clone(), group)),
                );
                programs
                    .entry(fs)
                    .or_default()
                    .extend(server.blocked().into_iter().map(describe));
            }

            let mut found = self.found.lock();
            for unit in groups.iter().filter_map(|(_, group)| units::unit_of(group)) {
                found.blocked_units.add(unit);
            }
            found
                .refused
                .retain(|_, at| begun.saturating_sub(*at) < REFUSAL);

            let free_space = REFUSED_MAX.saturating_sub(found.refused.len());
            found.refused.extend(
                groups
                    .into_iter()
                    .take(free_space)
                    .map(|group| (group, begun)),
            );
            found.replace(begun, programs);
        })
        .await;
    }
}

impl Found {
    fn replace(&mut self, begun: Duration, mut programs: BTreeMap<String, Vec<Blocked>>) {
        if begun < self.as_of {
            return;
        }

        for unit in programs
            .values()
            .flatten()
            .filter_map(|(program, _)| program.unit.as_ref())
        {
            self.blocked_units.add(unit);
        }

        for programs in programs.values_mut() {
            programs
                .sort_by_key(|(program, _)| (program.pid, !program.was_refused, program.reason));
            programs.dedup_by_key(|(program, _)| program.pid);
            programs.truncate(LISTED_MAX);
        }

        self.programs = programs;
        self.as_of = begun;
    }
}

fn describe(program: fuse::BlockedProgram) -> Blocked {
    let described = BlockedProgram {
        pid: program.pid,
        session: program.session,
        command: show_name(program.name.as_bytes()),
        unit: program
            .control_group
            .as_deref()
            .and_then(units::unit_of)
            .map(String::from),
        reason: match program.reason {
            fuse::BlockReason::UndoneChange => BlockReason::UndoneChange,
            fuse::BlockReason::SpoiledFile => BlockReason::SpoiledFile,
            fuse::BlockReason::LostLock => BlockReason::LostLock,
        },
        was_refused: program.was_refused,
    };
    (described, program.control_group)
}

impl Blocklist for MountBlocklist {
    fn blocked(&self, fs: &str) -> Vec<BlockedProgram> {
        self.found
            .lock()
            .programs
            .get(fs)
            .into_iter()
            .flatten()
            .map(|(program, _)| program.clone())
            .collect()
    }

    fn lift(&self) {
        for (_, server) in &self.servers() {
            server.unblock_programs();
        }
        let mut found = self.found.lock();
        found.replace(units::now(), BTreeMap::new());
        found.blocked_units.units.clear();
        found.refused.clear();
    }
}
