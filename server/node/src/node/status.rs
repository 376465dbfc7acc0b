//! Collects the facts of all topics and of all nodes for `status`.

use crate::base::questions::PEERS_TIME_MAX;
use crate::health::ASK_EVERY;
use crate::node::Node;
use cluster::config::Config;
use cluster::{NodeId, VecMap, View};
use reports::status::facts::NodeFacts;
use reports::status::{self, Facts, MountInfo, Status};
use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::sleep;

/// A daemon that is not in the majority after this time counts as cut off. Admission can wait for
/// the old daemon's lease.
const STARTING_MAX: Duration = Duration::from_secs(15);
/// The end of the lease of a daemon that has never had one.
const NO_LEASE_YET: cluster::Instant = cluster::Instant(0);

impl Node {
    /// Records the address of the status page.
    pub fn set_page(&self, address: String) {
        let _ = self.page.set(address);
    }

    /// The facts that only this node knows.
    pub(super) fn facts(&self) -> NodeFacts {
        let mirror = self.mirror().status();
        let config = self.config();
        NodeFacts {
            base: self.base.facts(),
            health: self.health.facts(&mirror),
            mounts: self.mounts.facts(),
            snapshots: self.snapshots.facts(&config),
            damage: self.damage.facts(),
            redundancy: self.redundancy.facts(&config, &mirror),
            disks: self.disks.facts(&config, &mirror),
        }
    }

    /// Asks for the facts of all nodes regularly, and passes them to the topics that learn from
    /// them.
    pub(super) async fn follow_others(weak: Weak<Node>) {
        while let Some(node) = weak.upgrade() {
            let facts = node.health.ask_others().await;
            node.base.hear_of_clocks(&facts);
            for (other, node_facts) in &facts {
                node.disks
                    .hear_of_devices(*other, &node_facts.disks.inventory);
            }

            drop(node);
            sleep(ASK_EVERY).await;
        }
    }

    /// Whether this daemon has just started, and still waits to become a member or to get its first
    /// lease. Such a node must not look cut off.
    fn is_starting(&self) -> bool {
        let was_member = self.base.was_member();
        let is_member = self.cluster().view().borrow().member;
        let is_entering = if is_member {
            self.cluster().lease_until() == NO_LEASE_YET
        } else {
            !was_member
        };
        is_entering && self.base.uptime() < STARTING_MAX
    }

    /// Builds the report of `pulsar status` from the facts of this node, and of all others that
    /// answer.
    pub async fn status(&self, mounts: Vec<MountInfo>) -> Status {
        // This comes first, so that a start that ends meanwhile cannot make the node look cut off.
        let is_starting = self.is_starting();
        let view = self.cluster().view().borrow().clone();
        let mut facts = Facts {
            is_starting,
            mounts,
            ..self.facts_of_layers(&view.config)
        };

        let answers = self.ask_cluster(&view, &mut facts).await;
        self.base.hear_of_clocks(&answers);
        facts.now = self.base.now();
        facts.clock_offsets = self.base.lasting_offsets();
        self.add_nodes(&view, answers, &mut facts);

        let waits = &mut facts.database_waits;
        Box::pin(self.mounts.name_databases(waits, PEERS_TIME_MAX)).await;
        facts.name = self.base.name.get().cloned();
        facts.losses = self.damage.open_losses();
        Status {
            page: self.page.get().cloned(),
            ..status::assess(&view, &facts)
        }
    }

    /// The facts that the layers of this node have at hand.
    fn facts_of_layers(&self, config: &Config) -> Facts {
        let lease_valid = self.cluster().lease_valid();
        let (leader, quorums) = (self.base.deciders)();
        let mut facts = Facts {
            lease_valid,
            leader,
            quorums,
            uptime_s: self.base.uptime().as_secs(),
            cache_limit_bytes: self.sld().cache_limit() as u64,
            cached_tag_bytes: self.mirror().cached_tag_bytes(),
            ..Facts::default()
        };

        for id in config.filesystems.keys() {
            let disk = self.sld().disk(*id).status();
            facts.dirty_bytes += disk.dirty_bytes;
            facts.cached_bytes += disk.cached_bytes;
        }
        facts
    }

    /// Fills in the parts of `facts` that need other nodes: the space, the healing, and the failed
    /// saves. Returns the facts of the other nodes that answer. All questions run at the same time,
    /// and a node that is cut off asks neither for facts nor for the space.
    async fn ask_cluster(&self, view: &View, facts: &mut Facts) -> VecMap<NodeId, NodeFacts> {
        let is_connected = view.member && facts.lease_valid;
        let asked = if is_connected {
            other_nodes(view)
        } else {
            Vec::new()
        };
        let space = async {
            if is_connected {
                self.space.usage_by_name(&view.config).await
            } else {
                BTreeMap::new()
            }
        };

        let (answers, space, healing, save_failures) = tokio::join!(
            self.base
                .ask_within::<NodeFacts>(&asked, (), PEERS_TIME_MAX),
            space,
            self.redundancy.healing_outlook(&view.config),
            Box::pin(self.health.save_failures_of_absent(PEERS_TIME_MAX))
        );
        facts.space = space;
        facts.scattered = self
            .space
            .scattered_by_name(&view.config, &facts.space)
            .await;
        facts.healing = healing;
        facts.save_failures = save_failures;
        answers
    }

    /// Adds the `answers` of the other nodes to `facts`, and then this node's own facts. The topics
    /// also learn of the losses and the devices in them.
    fn add_nodes(&self, view: &View, answers: VecMap<NodeId, NodeFacts>, facts: &mut Facts) {
        // A node that gives no answer now may have told of its stalls before.
        for other in other_nodes(view) {
            if !answers.contains_key(&other) {
                facts.stalls.extend(self.health.last_stalls_of(other));
            }
        }

        let own = self.facts();
        facts.stalled_s = own.health.progress.stalled_s;
        for (node, node_facts) in answers.into_iter().chain([(view.me, own)]) {
            self.damage.hear_of_losses(&node_facts.damage.loss_marks);
            self.disks
                .hear_of_devices(node, &node_facts.disks.inventory);
            facts.add_node(node, node_facts);
        }
        facts.inventory = self.disks.inventory();
    }
}

/// The nodes that are up, without this one.
fn other_nodes(view: &View) -> Vec<NodeId> {
    let up = view.config.up().into_iter();
    up.filter(|node| *node != view.me).collect()
}
