//! Keeps all copies of all mirrors: it follows the planner, heals absent copies, and scrubs. Each
//! command that moves or gives up copies passes through `change`.
//!
//! Excludes: the choice of the places (`cluster::planner`), and the copying (`mirror`).

mod balance;
mod change;
mod cross_checks;
mod healing;
mod plans;
mod progress;
mod resolve;
mod revert_costs;
mod scrub;

pub use balance::describe_balance;
pub use change::How;
pub use healing::Replacing;

use crate::base::NodeBase;
use crate::damage::DamageTopic;
use crate::health::HealthTopic;
use crate::mounts::MountTopic;
use crate::redundancy::healing::Healer;
use crate::redundancy::healing::outlook::Outlook;
use cluster::Config;
use cluster::planner::Healing;
use mirror::MirrorStatus;
use parking_lot::Mutex;
use reports::resyncs;
use reports::status::PendingDrop;
use reports::status::facts::RedundancyFacts;
use std::sync::{Arc, OnceLock};

/// The copies of the mirrors.
pub struct RedundancyTopic {
    base: Arc<NodeBase>,
    health: Arc<HealthTopic>,
    mounts: Arc<MountTopic>,
    damage: Arc<DamageTopic>,
    healer: Healer,
    outlook: Arc<Outlook>,
    /// The copies that this node wants to drop, while it is the leader.
    pending_drops: Mutex<Vec<PendingDrop>>,
    /// The interval of the scrubs, if they have a schedule.
    scrub_every_s: OnceLock<u64>,
}

impl RedundancyTopic {
    pub(crate) fn new(
        base: &Arc<NodeBase>,
        health: &Arc<HealthTopic>,
        mounts: &Arc<MountTopic>,
        damage: &Arc<DamageTopic>,
    ) -> Arc<RedundancyTopic> {
        Arc::new(RedundancyTopic {
            base: base.clone(),
            health: health.clone(),
            mounts: mounts.clone(),
            damage: damage.clone(),
            healer: Healer::default(),
            outlook: Arc::default(),
            pending_drops: Mutex::default(),
            scrub_every_s: OnceLock::default(),
        })
    }

    /// Starts the background tasks that follow the planner and heal absent copies.
    pub(crate) fn keep_up(self: &Arc<Self>) {
        self.base.spawn(self.clone().follow_plans());
        self.base.spawn(self.clone().count_absences());
        self.base.spawn(self.clone().heal_absent_copies());
    }

    /// Begins to scrub the disks regularly.
    pub(crate) fn scrub_every(self: &Arc<Self>, days: u32) {
        self.base.spawn(scrub::run(self.clone(), days));
    }

    /// The state of this node's resyncs, removals of copies and healing, for `status`.
    pub(crate) fn facts(&self, config: &Config, mirror: &MirrorStatus) -> RedundancyFacts {
        let mut resync = Vec::new();
        for disk in &mirror.disks {
            for copy in &disk.copies {
                if let Some(progress) = &copy.resync {
                    resync.push(resyncs::progress_of(copy.mirror.0, disk.disk.0, progress));
                }
            }
        }

        let pending_drops = self.pending_drops.lock().clone();
        RedundancyFacts {
            resync,
            pending_drops,
            healing: self.healing_facts(config),
        }
    }

    /// The losses that the cluster could not heal, if the planner has found that out yet.
    pub(crate) async fn healing_outlook(&self, config: &Arc<Config>) -> Option<Healing> {
        self.outlook.healing(&*self.base.host, config).await
    }
}
