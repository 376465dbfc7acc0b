//! Shortens the wait of the healing to seconds, so that all faults meet stand-ins. It also checks
//! that the healing gives nothing up.
//!
//! The rules:
//! - A stand-in never ends a regular copy that is absent, and whose disk stays.
//! - An unfinished stand-in becomes the current copy only through its resync.

pub(crate) mod outages;

use super::taps::Taps;
use cluster::config::{Command, Config, PoolCommand, StandInCommand};
use cluster::{Cluster, DiskId, MirrorId, View};
use consensus::shell::driver::ClusterNode;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The waits between which the seeds take turns. With `None`, mirrors stay degraded for long.
const WAITS_S: [Option<u32>; 8] = [
    Some(0),
    Some(2),
    Some(1),
    Some(5),
    Some(0),
    Some(1),
    Some(3),
    None,
];
/// The default workloads take turns after this many seeds, and each must meet each wait.
const WORKLOADS: u64 = 4;

/// The wait of a run; `None` for the default one.
pub(super) fn wait_s(seed: u64) -> Option<u32> {
    WAITS_S[(seed / WORKLOADS) as usize % WAITS_S.len()]
}

/// What the nodes of a run have seen of the healing.
#[derive(Default)]
pub(super) struct HealingRecord {
    /// See [`wait_s`].
    pub wait_s: Option<u32>,
    /// The first rule that was broken.
    pub violation: Option<String>,
    /// Each node sees the same events, so a set counts them.
    seen: BTreeSet<(&'static str, MirrorId, DiskId)>,
}

impl HealingRecord {
    pub(super) fn count(&self, coverage: &mut BTreeMap<&'static str, u64>) {
        for (what, ..) in &self.seen {
            *coverage.entry(what).or_default() += 1;
        }
    }

    fn note(&mut self, config: &Config) {
        for &(mirror, disk) in config.stand_ins.all() {
            let in_sync = config.in_sync_disks(mirror);
            let is_reclaimed = config.stand_ins.reclaimed().contains(&(mirror, disk));
            for (what, has_happened) in [
                ("stand-in", true),
                ("stand-in filled", in_sync.contains(&disk)),
                ("stand-in as last copy", in_sync == [disk]),
                ("stand-in absent", !config.serves(disk)),
                ("stand-in reclaimed", is_reclaimed),
            ] {
                if has_happened {
                    self.seen.insert((what, mirror, disk));
                }
            }
        }
    }
}

/// Sets the wait and starts the healing.
pub(super) async fn administer(cluster: Arc<ClusterNode>, wait_s: u32) {
    let mut views = cluster.view();
    let is_due = |view: &Arc<View>| {
        let own = &view.config.stand_ins;
        let is_set = own.is_on() && own.wait_s == wait_s;
        view.member && !is_set
    };
    while views.wait_for(is_due).await.is_ok() {
        let is_on = views.borrow().config.stand_ins.is_on();
        let command = if is_on {
            StandInCommand::SetWait(wait_s)
        } else {
            StandInCommand::Switch(true)
        };
        let command = Command::Pool(PoolCommand::StandIns(command));
        if let Err(why) = cluster.propose(command).await {
            tracing::info!("the healing is not set yet: {why}");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Checks each change of the configuration that a node sees.
pub(super) async fn watch(cluster: Arc<ClusterNode>, taps: Arc<Mutex<Taps>>) {
    let mut views = cluster.view();
    let mut before = views.borrow_and_update().config.clone();
    while views.changed().await.is_ok() {
        let after = views.borrow_and_update().config.clone();
        let record = &mut taps.lock().healing;
        record.note(&after);
        // Between more distant epochs, a disk may have returned and gone again.
        if after.epoch == before.epoch.next()
            && let Err(violation) = check(&before, &after)
        {
            record.violation.get_or_insert(violation);
        }
        before = after;
    }
}

fn check(before: &Config, after: &Config) -> Result<(), String> {
    for &(id, stand_in) in before.stand_ins.all() {
        let Some(mirror) = after.mirrors.get(&id) else {
            continue;
        };

        let is_unfinished = !before.rollbacks.is_filled(id, stand_in);
        let has_reverted = after.last_revert(mirror.fs) != before.last_revert(mirror.fs);
        if is_unfinished && has_reverted && after.in_sync_disks(id) == [stand_in] {
            return Err(format!(
                "the unfinished stand-in of {id} on {stand_in} has taken over"
            ));
        }

        let wanted = usize::from(after.filesystems[&mirror.fs].copies);
        let current = after
            .regular_copies(id)
            .filter(|copy| after.is_current(copy));
        let has_enough = current.count() >= wanted;
        for disk in before.regular_copies(id).map(|copy| copy.disk) {
            let is_absent = !before.serves(disk) && !after.serves(disk);
            let stays = before.stays(disk) && after.stays(disk);
            let has_gone = mirror.members.iter().all(|copy| copy.disk != disk);
            if is_absent && stays && has_gone && !has_enough && before.rollbacks.is_filled(id, disk)
            {
                return Err(format!(
                    "the healing has given up the absent copy of {id} on {disk}"
                ));
            }
        }
    }
    Ok(())
}
