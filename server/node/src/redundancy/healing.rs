//! Restores the redundancy without an administrator. Each node counts the absences, and the leader
//! proposes stand-ins for the copies that are overdue.
//!
//! Invariants:
//! - Time counts only while the node has a lease. A node that was cut off may have missed a
//!   return, so it forgets its counts.
//! - No stand-in begins unless each running node has just said that none of its disks waits for
//!   space.
//!
//! Excludes: the places of the stand-ins, and their end (`cluster::planner`).

pub(super) mod absences;
pub(super) mod commands;
pub(super) mod giving_way;
pub(super) mod outlook;
pub(super) mod storage;

use crate::redundancy::RedundancyTopic;
use crate::redundancy::healing::absences::Absences;
use crate::redundancy::healing::giving_way::StorageReliefs;
use cluster::config::Absentees;
use cluster::{Config, Incarnation, Layer, NodeId, VecMap, planner};
use parking_lot::Mutex;
use reports::healing::{HealingFacts, StorageFacts, storages};
use reports::status::facts::NodeFacts;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The poll interval while a disk is absent.
const TICK: Duration = Duration::from_secs(1);
/// A longer gap between two ticks means that the machine has stood still.
const GAP_MAX: Duration = Duration::from_secs(3);
/// How often the leader and the other nodes compare their counts. The leader also repeats a plan
/// that has found no space.
const EXCHANGE_EVERY: Duration = Duration::from_secs(10);
/// How often the leader looks whether a file system will soon need the space of stand-ins.
const GIVE_WAY_EVERY: Duration = Duration::from_secs(3);

/// A node's part in the healing.
#[derive(Default)]
pub(crate) struct Healer {
    absences: Mutex<Absences>,
    /// The storage below this node's disks, while the cluster has absent disks or stand-ins.
    storages: Mutex<Option<Vec<StorageFacts>>>,
    /// The number of running `disk replace` commands.
    replacements: AtomicU32,
}

/// Keeps new stand-ins off a node's disks while it exists. A replacement needs its new disk empty.
pub struct Replacing<'a>(&'a Healer);

impl Drop for Replacing<'_> {
    fn drop(&mut self) {
        self.0.replacements.fetch_sub(1, Ordering::Relaxed);
    }
}

impl RedundancyTopic {
    /// Call this before a new disk joins the cluster to replace another one.
    pub fn begin_replacement(&self) -> Replacing<'_> {
        self.healer.replacements.fetch_add(1, Ordering::Relaxed);
        Replacing(&self.healer)
    }

    pub(crate) fn healing_facts(&self, config: &Config) -> HealingFacts {
        let is_replacing = self.healer.replacements.load(Ordering::Relaxed) > 0;
        let storages = self.healer.storages.lock().clone();
        let absences = self.healer.absences.lock();
        HealingFacts {
            epoch: config.epoch,
            absences: absences.readings(),
            downtimes: absences.downtimes(),
            storages: storages.filter(|_| !is_replacing),
        }
    }

    /// The nodes and disks that have been absent for longer than the wait of the healing, even if
    /// that is stopped. Upkeep does not wait for them.
    pub(crate) fn overdue(&self, config: &Config) -> Absentees {
        self.healer.absences.lock().overdue_members(config)
    }

    /// All absent disks, and the nodes that are down and unlikely to be back in a moment.
    pub(crate) fn absent_beyond_courtesy(&self, config: &Config) -> Absentees {
        let courtesy = sld::absence::COURTESY_TIME.min(config.stand_ins.wait());
        let mut absent = config.absentees();
        absent.nodes = &absent.nodes & &self.healer.absences.lock().down_for(courtesy);
        absent
    }

    /// Whether overdue copies get no stand-ins, because the pool lacks the space.
    pub(crate) fn healing_lacks_space(&self, config: &Config) -> bool {
        let overdue = self.healer.absences.lock().overdue(config);
        config.healing_lacks_space(&overdue)
    }

    /// Counts the absences until the node stops.
    pub(crate) async fn count_absences(self: Arc<Self>) {
        let mut views = self.base.cluster.view();
        let mut counted_until = Instant::now();
        let mut counted_as = None::<Incarnation>;
        loop {
            let view = views.borrow_and_update().clone();
            let own = view.config.nodes.get(&view.me).filter(|_| view.member);
            let incarnation = own.map(|node| node.incarnation);
            let passed = std::mem::replace(&mut counted_until, Instant::now()).elapsed();

            let is_running = {
                let mut absences = self.healer.absences.lock();
                if std::mem::replace(&mut counted_as, incarnation) != incarnation {
                    *absences = Absences::default();
                }
                if self.base.cluster.lease_valid() && passed <= GAP_MAX {
                    absences.advance(passed);
                }
                if view.member {
                    absences.observe(&view.config);
                }
                absences.is_running()
            };

            let changed = if is_running {
                timeout(TICK, views.changed()).await.unwrap_or(Ok(()))
            } else {
                views.changed().await
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Does this node's part of the healing until it stops.
    pub(crate) async fn heal_absent_copies(self: Arc<Self>) {
        let mut views = self.base.cluster.view();
        let mut exchanged_at = None::<Instant>;
        // The last configuration for which the leader has found no stand-in.
        let mut stuck_at = None::<Arc<Config>>;
        let mut gave_way_at = Instant::now();
        let mut reliefs = StorageReliefs::new();
        loop {
            let view = views.borrow_and_update().clone();
            let config = &view.config;
            // Stand-ins outlast an absence, until the returned or the new disk has caught up.
            let has_absences = config.disks.keys().any(|disk| !config.serves(*disk));
            let has_work = has_absences || !config.stand_ins.all().is_empty();
            if !view.member || !has_work {
                *self.healer.storages.lock() = None;
                exchanged_at = None;
                if views.changed().await.is_err() {
                    return;
                }
                continue;
            }

            let backings = self.measure_backings(config).await;
            *self.healer.storages.lock() = Some(self.describe_storages(&backings));
            self.give_way_to_storage(config, &backings, &mut reliefs)
                .await;

            let leader = (self.base.deciders)().0;
            if exchanged_at.is_none_or(|at| at.elapsed() >= EXCHANGE_EVERY) {
                let mut nodes = Vec::from_iter(config.up());
                nodes.retain(|node| leader == Some(view.me) || leader == Some(*node));
                self.ask_about_healing(&nodes).await;
                exchanged_at = Some(Instant::now());
                stuck_at = None;
            }

            // Only a recovery reveals a disk that was rolled back.
            let may_plan = leader == Some(view.me) && view.recovered == Layer::Fs;
            if may_plan && config.stand_ins.is_on() && stuck_at.as_ref() != Some(config) {
                let is_stuck = self.propose_stand_ins(config).await;
                stuck_at = is_stuck.then(|| config.clone());
            }
            if may_plan && gave_way_at.elapsed() >= GIVE_WAY_EVERY {
                self.give_way_to_writers(config).await;
                gave_way_at = Instant::now();
            }
            sleep(TICK).await;
        }
    }

    /// Asks some nodes for their facts, and catches up with their counts.
    async fn ask_about_healing(&self, nodes: &[NodeId]) -> VecMap<NodeId, NodeFacts> {
        let replies = self.base.ask::<NodeFacts>(nodes, ()).await;
        let epoch = self.base.config().epoch;
        for facts in replies.values() {
            // In another epoch, the same disk may have had another absence.
            if facts.redundancy.healing.epoch == epoch {
                let mut absences = self.healer.absences.lock();
                absences.catch_up(&facts.redundancy.healing.absences);
                absences.catch_up_on_nodes(&facts.redundancy.healing.downtimes);
            }
        }
        replies
    }

    /// Proposes stand-ins for the overdue copies. Returns whether they must wait for space.
    async fn propose_stand_ins(&self, config: &Config) -> bool {
        let overdue = self.healer.absences.lock().overdue(config);
        if config.in_need_of_stand_ins(&overdue).is_empty() {
            return false;
        }

        let nodes = Vec::from_iter(config.up());
        let replies = self.ask_about_healing(&nodes).await;
        let mut measured = Vec::new();
        for node in &nodes {
            let Some(facts) = replies.get(node) else {
                return true;
            };
            if !facts.health.no_space.is_empty() {
                // Guests often share one datastore, and the healing would fill it for all.
                return true;
            }
            let Some(own) = &facts.redundancy.healing.storages else {
                return false;
            };
            measured.extend_from_slice(own);
        }

        let plan = planner::stand_ins(config, &overdue, &storages(&measured));
        let Some(command) = plan.command else {
            return true;
        };
        if let Err(why) = self.base.cluster.propose(command).await {
            tracing::debug!("the stand-ins must wait: {why}");
        }
        false
    }
}
