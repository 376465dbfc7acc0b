//! Changes that keep the options which their command omits. They need [`Level::GUARDS`].
//!
//! Such a command reads the old options, and proposes all of them again. So it would undo a change
//! that another node has made in between.
//!
//! Invariant: an edit takes effect only on the options that its command has read. Its repetition
//! is harmless.
//!
//! [`Level::GUARDS`]: super::Level::GUARDS

use super::{Config, Replica, ReplicaOptions, Schedule, ScopedSchedule, TimeOfDay};
use crate::ids::FsId;
use serde::{Deserialize, Serialize};

/// What a schedule keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchedulePeriods {
    /// The numbers to keep.
    pub schedule: Schedule,
    /// The time at which its days begin.
    pub at: TimeOfDay,
}

/// A change of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleEdit {
    /// The schedule that the command has read, even if that was paused.
    pub seen: Option<SchedulePeriods>,
    /// The new one. Without paths, it covers the whole file system, and runs.
    pub new: ScopedSchedule,
}

/// All that an administrator can set of a replication, except its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSettings {
    every_s: u64,
    ssh: Option<String>,
    options: ReplicaOptions,
}

/// A new or changed replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaEdit {
    /// The replication that the command has read.
    pub seen: Option<ReplicaSettings>,
    /// The new orders.
    pub replica: Replica,
    /// The new options.
    pub options: ReplicaOptions,
}

impl SchedulePeriods {
    fn of(schedule: Schedule, at: Option<&TimeOfDay>) -> SchedulePeriods {
        SchedulePeriods {
            schedule,
            at: at.cloned().unwrap_or_default(),
        }
    }
}

impl ReplicaSettings {
    /// The settings of a replication.
    #[must_use]
    pub fn of(replica: &Replica, options: &ReplicaOptions) -> ReplicaSettings {
        ReplicaSettings {
            every_s: replica.every,
            ssh: replica.ssh.clone(),
            options: options.clone(),
        }
    }
}

impl Config {
    fn periods_of(&self, fs: FsId, paths: &[String]) -> Option<SchedulePeriods> {
        let all = self.snapshots_of(fs);
        if paths.is_empty() {
            let retention = self.retention_of(fs);
            let schedule = all.schedule.or(retention.paused)?;
            return Some(SchedulePeriods::of(schedule, retention.at.as_ref()));
        }

        let own = all.scoped_schedule(paths)?;
        Some(SchedulePeriods::of(own.schedule, own.at.as_ref()))
    }

    /// Checks that an edit undoes no change of its schedule.
    ///
    /// # Errors
    /// The reason, for an administrator.
    pub fn admit_schedule_edit(&self, fs: FsId, edit: &ScheduleEdit) -> Result<(), String> {
        let present = self.periods_of(fs, &edit.new.paths);
        let new = SchedulePeriods::of(edit.new.schedule, edit.new.at.as_ref());
        if present == edit.seen || present == Some(new) {
            return Ok(());
        }
        Err(changed_meanwhile("schedule"))
    }

    /// Checks that an edit undoes no change of the replication to a target.
    ///
    /// # Errors
    /// The reason, for an administrator.
    pub fn admit_replica_edit(
        &self,
        fs: FsId,
        target: &str,
        edit: &ReplicaEdit,
    ) -> Result<(), String> {
        let all = self.snapshots_of(fs);
        let options = all.sites.options.get(target).cloned().unwrap_or_default();
        let replica = all.replicas.get(target);
        let present = replica.map(|replica| ReplicaSettings::of(replica, &options));
        let new = ReplicaSettings::of(&edit.replica, &edit.options);
        if present == edit.seen || present == Some(new) {
            return Ok(());
        }
        Err(changed_meanwhile("replication"))
    }
}

fn changed_meanwhile(what: &str) -> String {
    format!(
        "another command has changed the {what} meanwhile, and its change stays; repeat this \
         command if you still want yours"
    )
}

#[cfg(test)]
mod tests {
    use super::super::{FsInfo, Level, RetentionCommand, SiteCommand, SnapshotCommand};
    use super::*;

    const FS: FsId = FsId(1);
    const TARGET: &str = "/copy";

    fn config() -> Config {
        let info = FsInfo {
            name: "data".into(),
            uuid: [1; 16],
            copies: 1,
            mirrors: Vec::new(),
            formatted: true,
        };
        Config {
            level: Level::GUARDS,
            filesystems: [(FS, info)].into(),
            ..Config::default()
        }
    }

    fn daily(daily: u16) -> Schedule {
        Schedule {
            daily,
            ..Schedule::default()
        }
    }

    fn edit_schedule(config: &mut Config, paths: &[String], seen: Option<u16>, new: u16) -> bool {
        let edit = ScheduleEdit {
            seen: seen.map(|seen| SchedulePeriods::of(daily(seen), None)),
            new: ScopedSchedule {
                paths: paths.to_vec(),
                schedule: daily(new),
                at: None,
                is_paused: false,
            },
        };
        let command = RetentionCommand::EditSchedule(Box::new(edit));
        config.change_retention(FS, &command).is_ok()
    }

    fn edit_replica(config: &mut Config, seen_s: Option<u64>, new_s: u64) -> bool {
        let replica = |every| Replica {
            every,
            ..Replica::default()
        };
        let options = ReplicaOptions::default();
        let edit = ReplicaEdit {
            seen: seen_s.map(|every| ReplicaSettings::of(&replica(every), &options)),
            replica: replica(new_s),
            options,
        };
        let command = SiteCommand::Edit(TARGET.into(), Box::new(edit));
        config.change_sites(FS, &command).is_ok()
    }

    #[test]
    fn an_outdated_edit_changes_no_schedule() {
        let config = &mut config();
        for paths in [vec![], vec!["/wiki".to_owned()]] {
            assert!(edit_schedule(config, &paths, None, 7));
            assert!(edit_schedule(config, &paths, None, 7), "a repetition");
            assert!(!edit_schedule(config, &paths, None, 2));
            assert!(edit_schedule(config, &paths, Some(7), 14));
            assert!(!edit_schedule(config, &paths, Some(7), 2));
            assert_eq!(config.periods_of(FS, &paths).unwrap().schedule, daily(14));
        }

        let pause = RetentionCommand::Pause;
        assert!(config.change_retention(FS, &pause).is_ok());
        assert!(edit_schedule(config, &[], Some(14), 3));
        assert_eq!(config.retention_of(FS).paused, None);
    }

    #[test]
    fn an_outdated_edit_changes_no_replication() {
        let config = &mut config();
        assert!(edit_replica(config, None, 60));
        assert!(edit_replica(config, None, 60), "a repetition");
        assert!(!edit_replica(config, None, 90));
        assert!(edit_replica(config, Some(60), 120));
        assert_eq!(config.snapshots_of(FS).replicas[TARGET].every, 120);

        let removal = SnapshotCommand::Replicate(TARGET.into(), None);
        assert!(config.change_snapshots(FS, &removal).is_ok());
        assert!(!edit_replica(config, Some(120), 90));
    }

    #[test]
    fn edits_wait_for_their_level() {
        let config = &mut config();
        config.level = Level::FLOOR;
        assert!(!edit_schedule(config, &[], None, 7));
        assert!(!edit_replica(config, None, 60));
    }
}
