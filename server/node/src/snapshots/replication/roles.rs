//! Changes the role of a file system between the sites.
//!
//! Invariant: a change returns only after each node that answers knows it, and has flushed what it
//! had written before.

use crate::snapshots::{SnapshotTopic, WHOLE_FS};
use cluster::FsId;
use cluster::config::{
    Command, Config, Origin, PoolCommand, Role, Schedule, SiteCommand, Snapshot,
};
use failure::Outcome;
use reports::events::Kind;
use reports::rules::schedule::{self, Periods};
use reports::snapshots::NextRun;

/// The schedule of a replica whose administrator has chosen none. It deletes nothing for space,
/// because ransomware at the source fills the replica just when its history is needed.
const DEFAULT_SCHEDULE: Schedule = Schedule {
    hourly: 6,
    daily: 7,
    weekly: 0,
    monthly: 0,
    deletes_when_full: false,
};

/// Whether the schedule takes over a received snapshot, because its period has none yet.
fn is_wanted_by_schedule(config: &Config, fs: FsId, snapshot: &Snapshot) -> bool {
    let all = config.snapshots_of(fs);
    let period_lacks_snapshot = Periods::of(config, fs).is_some_and(|periods| {
        let scheduled = schedule::taken(all, WHOLE_FS);
        periods.lacks(&scheduled, snapshot.number, snapshot.title.taken)
    });
    let is_or_was_replica = all.sites.role.is_some();
    period_lacks_snapshot && is_or_was_replica && snapshot.has_arrived_whole()
}

/// Says whether the next run of a replication deletes a snapshot, or hands it to the schedule.
/// Returns `None` if the run leaves it alone.
pub(crate) fn next_run(config: &Config, fs: FsId, snapshot: &Snapshot) -> Option<NextRun> {
    let all = config.snapshots_of(fs);
    let mut tags = config.retention_of(fs).tags_of(snapshot.number);
    let has_tag = tags.next().is_some();
    if has_tag {
        return None;
    }

    // At the source, the next run replaces the snapshot that the replication needs now.
    if all.holder(snapshot).is_some() {
        return Some(NextRun::Deletes);
    }

    // At the target, a run ends those snapshots of earlier runs that have a successor.
    let origin = &snapshot.title.origin;
    let came_from_replication = matches!(
        origin,
        Origin::Received {
            is_replica: true,
            ..
        }
    );
    let has_successor = all
        .shown()
        .any(|other| other.number > snapshot.number && other.title.origin == *origin);
    let refuses_runs = snapshot.has_arrived_whole() && all.sites.role == Some(Role::Promoted);
    if !came_from_replication || !has_successor || refuses_runs {
        None
    } else if is_wanted_by_schedule(config, fs, snapshot) {
        Some(NextRun::Schedules)
    } else {
        Some(NextRun::Deletes)
    }
}

impl SnapshotTopic {
    /// Changes the record of a file system's role and replications. If the role changes, this waits
    /// until the other nodes know it, and adds an event.
    ///
    /// # Errors
    /// If the cluster refuses that. Without a majority this waits.
    pub async fn change_sites(&self, fs: FsId, command: SiteCommand) -> Outcome<()> {
        let role_changes_before = self.base.config().snapshots_of(fs).sites.changes;
        self.base
            .propose(Command::Pool(PoolCommand::Sites(fs, command)))
            .await?;
        let config = self.base.config();
        let sites = &config.snapshots_of(fs).sites;
        if sites.changes != role_changes_before
            && let Some(info) = config.filesystems.get(&fs)
        {
            let name = &info.name;
            self.spread_revision(&config, fs).await;
            let text = match sites.role {
                Some(Role::Replica) => {
                    format!("{name} is a replica now, so programs can only read it")
                }
                Some(Role::Promoting) => format!("{name} refuses its source now"),
                _ => {
                    format!("{name} is promoted: programs can write, and it refuses its old source")
                }
            };
            let is_bad = false;
            self.base.events.add(Kind::Task, is_bad, text);
        }

        Ok(())
    }

    /// Makes a replica writable as it is, stops its receiver, and refuses its old source from now
    /// on. Returns whether it was a replica. Other file systems stay as they are.
    ///
    /// # Errors
    /// If the cluster refuses that. Without a majority this waits.
    pub async fn promote(&self, fs: FsId) -> Outcome<bool> {
        let is_replica = self.base.config().snapshots_of(fs).sites.is_read_only();
        if is_replica {
            let command = SiteCommand::PromoteAt(self.base.date_s());
            self.change_sites(fs, command).await?;
        }
        Ok(is_replica)
    }

    /// Gives a new replica the default schedule, unless it has a schedule.
    ///
    /// # Errors
    /// If the cluster refuses that. Without a majority this waits.
    pub async fn set_default_schedule(&self, fs: FsId) -> Outcome<()> {
        self.change_sites(fs, SiteCommand::DefaultSchedule(DEFAULT_SCHEDULE))
            .await
    }

    /// Deletes a received snapshot that no stream needs any more. If the schedule of a replica has
    /// no snapshot of that period yet, the schedule takes it over instead.
    ///
    /// # Errors
    /// If the cluster refuses that. Without a majority this waits.
    pub async fn retire_received(&self, fs: FsId, snapshot: &Snapshot) -> Outcome<()> {
        let config = self.base.config();
        let taken = snapshot.title.taken;
        if is_wanted_by_schedule(&config, fs, snapshot) {
            // A held snapshot keeps its name, because its holder may know it by that.
            let is_held = config.retention_of(fs).holds(snapshot.number);
            let name = if is_held {
                snapshot.title.name.clone()
            } else {
                schedule::name_at(taken)
            };
            self.change_sites(fs, SiteCommand::Keep(snapshot.number, name))
                .await
        } else {
            self.delete_snapshots(fs, [snapshot.number].into()).await
        }
    }
}
