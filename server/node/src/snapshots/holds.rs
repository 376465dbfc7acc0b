//! Holds snapshots for the work of this daemon, and lets those of replications expire.
//!
//! The guards are the truth, and the configuration follows them. So a node that returns in a new
//! incarnation holds its snapshots again, and a guard ends without a wait.
//!
//! Excludes: the holds of a daemon that has ended (`jobs`).

use crate::base::NEWS_TIME_MAX;
use crate::snapshots::SnapshotTopic;
use cluster::config::{
    Command, Origin, PoolCommand, RetentionCommand, Snapshot, SnapshotPoint, Snapshots, Work,
};
use cluster::{FsId, VecSet};
use failure::Outcome;
use parking_lot::Mutex;
use reports::rules::expiry::LIFETIME_S;
use std::sync::Arc;
use tokio::sync::Notify;

/// A snapshot that some work of this daemon needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hold {
    fs: FsId,
    number: SnapshotPoint,
    work: Work,
}

/// The guards of a daemon.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    all: Mutex<Vec<Hold>>,
    changed: Notify,
    /// An older set of holds must not overtake a newer one.
    recording: tokio::sync::Mutex<()>,
}

/// Keeps the schedule and the expiry from deleting a snapshot. An administrator can still delete
/// it, unless the work is a restore.
#[derive(Debug)]
#[must_use = "the hold ends with this value"]
pub struct SnapshotHold {
    holds: Arc<Holds>,
    hold: Hold,
}

impl Drop for SnapshotHold {
    fn drop(&mut self) {
        let mut all = self.holds.all.lock();
        if let Some(at) = all.iter().position(|hold| *hold == self.hold) {
            all.swap_remove(at);
        }
        self.holds.changed.notify_one();
    }
}

/// The snapshots that two sites no longer need, after a stream between them has arrived. The stream
/// has brought the snapshot `to`, as the changes since `from` if there is one.
fn superseded(all: &Snapshots, from: Option<&Snapshot>, to: &Snapshot) -> VecSet<SnapshotPoint> {
    let is_superseded = |snapshot: &&Snapshot| {
        let origin = &snapshot.title.origin;
        if snapshot.number >= to.number {
            return false;
        }
        if *origin == to.title.origin {
            return true;
        }

        // If `from` has another origin than `to`, the direction has turned, and the snapshots of
        // the old direction go too. But one that has arrived here after `from` stays, because it
        // may be the common one with a third site.
        let was_sent = matches!(origin, Origin::Replication(_));
        from.is_some_and(|from| {
            *origin == from.title.origin && (snapshot.number <= from.number || was_sent)
        })
    };
    all.shown()
        .filter(is_superseded)
        .map(|snapshot| snapshot.number)
        .collect()
}

impl SnapshotTopic {
    /// Holds a snapshot, and returns when the cluster knows that. A cluster that takes no commands
    /// delays the work only briefly.
    pub async fn hold_snapshot(&self, fs: FsId, number: SnapshotPoint, work: Work) -> SnapshotHold {
        let hold = self.hold_snapshot_soon(fs, number, work);
        let _ = tokio::time::timeout(NEWS_TIME_MAX, self.record_holds(fs)).await;
        hold
    }

    /// Holds a snapshot, and returns at once. The cluster learns of the hold a moment later.
    pub fn hold_snapshot_soon(&self, fs: FsId, number: SnapshotPoint, work: Work) -> SnapshotHold {
        let hold = Hold { fs, number, work };
        self.holds.all.lock().push(hold);
        self.holds.changed.notify_one();
        SnapshotHold {
            holds: self.holds.clone(),
            hold,
        }
    }

    /// Holds a snapshot, unless this daemon does the same work in that file system already.
    // Window rc.4: only a restore without a record needs this.
    pub(super) fn hold_snapshot_alone(
        &self,
        fs: FsId,
        number: SnapshotPoint,
        work: Work,
    ) -> Option<SnapshotHold> {
        let mut all = self.holds.all.lock();
        if all.iter().any(|hold| hold.fs == fs && hold.work == work) {
            return None;
        }

        let hold = Hold { fs, number, work };
        all.push(hold);
        Some(SnapshotHold {
            holds: self.holds.clone(),
            hold,
        })
    }

    /// Records in the configuration which snapshots of a file system this daemon holds now, unless
    /// the record is current.
    pub async fn record_holds(&self, fs: FsId) {
        let _lock = self.holds.recording.lock().await;
        let view = self.base.cluster.view().borrow().clone();
        let config = &view.config;
        let life = view.config.life_of(view.me);
        let mut held = VecSet::new();
        for hold in self.holds.all.lock().iter() {
            if hold.fs == fs && config.snapshots_of(fs).numbered(hold.number).is_some() {
                held.insert((hold.number, hold.work));
            }
        }

        let is_recorded = match config.retention_of(fs).work.get(&life) {
            Some(recorded) => *recorded == held,
            None => held.is_empty(),
        };

        // Before this node is a member, the configuration shows the incarnation of its predecessor.
        if !is_recorded && view.member {
            // The cluster refuses this only if the file system is gone.
            let record = PoolCommand::Retention(fs, RetentionCommand::Work(life, held));
            let _ = self.base.commit(Command::Pool(record)).await;
        }
    }

    /// Records this daemon's holds whenever they or the configuration change, until the node stops.
    pub(super) async fn follow_holds(self: Arc<Self>) {
        let mut views = self.base.cluster.view();
        loop {
            let config = views.borrow_and_update().config.clone();
            for fs in config.snapshots.keys() {
                self.record_holds(*fs).await;
            }
            tokio::select! {
                biased;
                () = self.holds.changed.notified() => {}
                changed = views.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Notes that both sites now have the snapshot `to`, because a stream from `from` has arrived
    /// whole at one of them. The earlier snapshots of both directions get an expiry date, if they
    /// wait for one.
    pub async fn note_common(
        &self,
        fs: FsId,
        from: Option<&Snapshot>,
        to: &Snapshot,
    ) -> Outcome<()> {
        let config = self.base.config();
        let mut numbers = superseded(config.snapshots_of(fs), from, to);
        numbers.retain(|number| config.retention_of(fs).expiries.contains_key(number));
        if numbers.is_empty() {
            return Ok(());
        }

        let expires_s = self.base.date_s().saturating_add(LIFETIME_S);
        self.change_retention(fs, RetentionCommand::Expire(numbers, expires_s))
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::Title;

    #[test]
    fn the_last_common_snapshot_gets_no_date() {
        let sent = |to: &str| Origin::Replication(to.into());
        let came = || Origin::Received {
            dir: "/".into(),
            is_replica: true,
        };
        let mut all = Snapshots::default();
        for origin in [
            sent("c"),
            sent("b"),
            sent("b"),
            came(),
            came(),
            came(),
            sent("b"),
        ] {
            all.add(
                0,
                Title {
                    origin,
                    ..Title::default()
                },
            );
        }

        let after = |from: usize, to: usize| {
            Vec::from_iter(
                superseded(&all, Some(&all.all[from - 1]), &all.all[to - 1])
                    .iter()
                    .map(|snapshot_point| snapshot_point.0),
            )
        };
        assert_eq!([after(2, 3), after(4, 5)], [[2], [4]]);
        assert_eq!([after(2, 4), after(5, 7)], [vec![2, 3], vec![2, 3, 4, 5]]);
    }
}
