//! The work for snapshots that needs no command. The lowest node that is up does it.

use crate::base::jobs::{RETRY, Recurring};
use crate::snapshots::schedules::DeletionCause;
use crate::snapshots::{SnapshotTopic, WHOLE_FS};
use cluster::config::{Config, Life, RetentionCommand, SnapshotPoint, Snapshots};
use cluster::{FsId, VecSet};
use failure::Outcome;
use reports::events::Kind;
use reports::rules::schedule::Periods;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The pause before a sweep, in which a command can begin it and show its progress.
const SWEEP_DELAY: Duration = Duration::from_secs(1);

const RETRY_MAX: Duration = Duration::from_secs(600);

/// How long the holds of an incarnation outlast it. A mount survives a restart, and all work
/// survives a short absence.
const HOLDS_OUTLAST: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Job {
    /// Follows the schedule of the whole file system.
    Schedule,
    /// Follows the schedules for directories. The first snapshot of a large directory takes long,
    /// and must not delay a whole one.
    ScopedSchedules,
    /// Deletes the hidden snapshots of daemons that have ended.
    Abandon,
    /// Frees the blocks of deleted snapshots.
    Sweep,
    /// Deletes the expired snapshots.
    Expire,
    /// Releases the holds of daemons that have ended.
    Release,
}

/// The hidden snapshots that a daemon took for a count or a comparison, and left behind when it
/// ended.
fn abandoned(config: &Config, snapshots: &Snapshots) -> VecSet<SnapshotPoint> {
    let abandoned = snapshots.all.iter().filter(|snapshot| {
        snapshot
            .passing_for()
            .is_some_and(|life| config.has_ended(life))
    });
    abandoned.map(|snapshot| snapshot.number).collect()
}

/// The snapshots whose time has ended, and that nobody holds.
fn expired(topic: &SnapshotTopic, config: &Config, id: FsId) -> VecSet<SnapshotPoint> {
    topic.with_expiries(config, id, |expiries| expiries.due())
}

/// The incarnations that have ended, but still hold snapshots.
fn ended_holders(config: &Config, id: FsId) -> Vec<Life> {
    config
        .retention_of(id)
        .work
        .keys()
        .copied()
        .filter(|life| config.has_ended(*life))
        .collect()
}

impl Recurring for Job {
    type Topic = SnapshotTopic;

    const ALL: &[Job] = &[
        Job::Schedule,
        Job::ScopedSchedules,
        Job::Abandon,
        Job::Sweep,
        Job::Expire,
        Job::Release,
    ];

    fn is_due(self, topic: &SnapshotTopic, config: &Config, id: FsId) -> bool {
        let is_lowest_node = config.up().first() == Some(&topic.base.cluster.local());
        if !is_lowest_node {
            return false;
        }

        let snapshots = config.snapshots_of(id);
        match self {
            Job::Schedule => snapshots.schedule.is_some(),
            Job::ScopedSchedules => snapshots
                .scoped_schedules
                .iter()
                .any(|scoped| !scoped.is_paused),
            Job::Abandon => !abandoned(config, snapshots).is_empty(),
            Job::Sweep => snapshots.unswept.is_some(),
            Job::Expire => !expired(topic, config, id).is_empty(),
            Job::Release => !ended_holders(config, id).is_empty(),
        }
    }

    /// The pause after a failed attempt that has taken the time `tried`. The attempts at a snapshot
    /// slow the writers, so a schedule pauses four times as long as it has tried, within limits.
    fn pause_after(self, tried: Duration) -> Duration {
        if matches!(self, Job::Schedule | Job::ScopedSchedules) {
            (4 * tried).clamp(RETRY, RETRY_MAX)
        } else {
            RETRY
        }
    }

    fn what(self) -> &'static str {
        match self {
            Job::Schedule => "follow the schedule of snapshots",
            Job::ScopedSchedules => "follow the schedules for directories",
            Job::Abandon => "delete the hidden snapshots",
            Job::Sweep => "free the space of deleted snapshots",
            Job::Expire => "delete the expired snapshots",
            Job::Release => "release the snapshots that a former daemon holds",
        }
    }

    async fn run(self, topic: &Arc<SnapshotTopic>, name: &str) -> Outcome<()> {
        let (id, _) = topic.mounts.filesystem(name).await?;

        match self {
            Job::Schedule => topic.follow_schedule(name, WHOLE_FS).await,
            Job::ScopedSchedules => topic.follow_scoped_schedules(id, name).await,
            Job::Abandon => {
                let config = topic.base.config();
                topic
                    .delete_snapshots(id, abandoned(&config, config.snapshots_of(id)))
                    .await
            }
            Job::Sweep => topic.sweep_deleted(name).await,
            Job::Expire => topic.delete_expired(id, name).await,
            Job::Release => topic.release_ended_holds(id).await,
        }
    }
}

impl SnapshotTopic {
    /// Frees the blocks of deleted snapshots, and adds an event if damaged files keep theirs.
    async fn sweep_deleted(&self, name: &str) -> Outcome<()> {
        sleep(SWEEP_DELAY).await;

        let damaged = self.free_deleted(name, &mut |_, _, _| {}).await?;
        if damaged > 0 {
            let text = format!(
                "{damaged} damaged files keep the blocks of deleted snapshots; run 'pulsar fsck \
                 {name}'"
            );
            let is_bad = true;
            self.base.events.add(Kind::Task, is_bad, text);
        }
        Ok(())
    }

    /// Deletes the expired snapshots. A replica's schedule may first take over those that were
    /// received.
    async fn delete_expired(&self, id: FsId, name: &str) -> Outcome<()> {
        let config = self.base.config();
        let due = expired(self, &config, id);
        let has_schedule = Periods::of(&config, id).is_some();

        // The next run would offer a received snapshot to the schedule, but it may expire first.
        for snapshot in config.snapshots_of(id).shown() {
            if has_schedule && due.contains(&snapshot.number) && snapshot.has_arrived_whole() {
                self.retire_received(id, snapshot).await?;
            }
        }

        let still_due = expired(self, &self.base.config(), id);
        self.delete_with_event(id, name, still_due, DeletionCause::Expiry)
            .await
    }

    /// Releases the snapshots that ended incarnations still hold, after a wait of
    /// [`HOLDS_OUTLAST`].
    async fn release_ended_holds(&self, id: FsId) -> Outcome<()> {
        let ended = ended_holders(&self.base.config(), id);
        sleep(HOLDS_OUTLAST).await;

        for life in ended {
            let no_holds = VecSet::new();
            let release = RetentionCommand::Work(life, no_holds);
            self.change_retention(id, release).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::{Expiry, Origin, Replica, Title, Work};
    use cluster::{Incarnation, NodeId};
    use reports::rules::expiry::{self, Expiries, LIFETIME_S};
    use reports::rules::timers::Timers;

    #[test]
    fn only_unneeded_snapshots_expire() {
        let mut config = reports::testing::three();
        let id = FsId(1);
        let all = config.snapshots.entry(id).or_default();
        let retention = config.retention.entry(id).or_default();
        all.replicas.insert("b".into(), Replica::default());

        let makers = [
            Origin::Manual,
            Origin::Manual,
            Origin::Schedule,
            Origin::Replication("b".into()),
            Origin::Replication("c".into()),
        ];
        for origin in makers {
            retention.expiries.insert(
                all.add(
                    1,
                    Title {
                        origin,
                        ..Title::default()
                    },
                ),
                Expiry::At(LIFETIME_S + 100),
            );
        }

        let lives = [0, 1].map(|incarnation| Life(NodeId(2), Incarnation(incarnation)));
        retention
            .work
            .extend(lives.map(|life| (life, [(SnapshotPoint(2), Work::Mount)].into())));
        let mut timers = Timers::default();
        expiry::track(&mut timers, &config, id);
        timers.advance(Duration::from_secs(LIFETIME_S));
        let expiries_at = |now_s| Expiries {
            config: &config,
            fs: id,
            timers: &timers,
            now_s,
        };
        assert_eq!(
            [99, 100].map(|later_s| expiries_at(LIFETIME_S + later_s).due()),
            [VecSet::new(), [SnapshotPoint(1), SnapshotPoint(5)].into()]
        );
        assert_eq!(ended_holders(&config, id), lives[..1]);
    }
}
