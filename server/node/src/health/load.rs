//! Collects the load of all nodes for the status page, and counts this node's work.

use crate::base::questions::{LoadCounters, LoadReply, PEERS_TIME_MAX};
use crate::health::HealthTopic;
use cluster::shell::meter::Reading;
use cluster::{NodeId, VecMap};
use reports::answer::{Waits, Work};
use reports::status::facts::NodeFacts;
use reports::status::{self, SCHEMA_VERSION};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a sample waits for the other nodes.
const COUNTERS_TIME_MAX: Duration = Duration::from_secs(2);

/// Reads the meters of all layers, from the top down.
fn read_meters() -> Vec<Reading> {
    let layers = [
        fs::meters::ALL,
        sld::meters::ALL,
        sld::meters::cache::ALL,
        sld::meters::events::ALL,
        mirror::meters::ALL,
        mirror::meters::disks::ALL,
        cluster::shell::meters::ALL,
    ];
    layers
        .into_iter()
        .flatten()
        .map(|meter| meter.read())
        .collect()
}

impl HealthTopic {
    /// The work of this node's programs since its daemon started.
    pub(crate) fn own_load(&self) -> LoadCounters {
        LoadCounters {
            uptime_ms: u64::try_from(self.base.uptime().as_millis()).unwrap_or(u64::MAX),
            read_bytes: fs::meters::READ.read().bytes,
            written_bytes: fs::meters::WRITE.read().bytes,
            fsyncs: fs::meters::FSYNC.read(),
        }
    }

    /// The counters of the nodes that answer. `None` if this node cannot know the load of the
    /// cluster, because it is outside the majority.
    pub async fn load_of_all(&self) -> Option<VecMap<NodeId, LoadCounters>> {
        let config = self.base.config();
        if !self.base.is_in_majority() {
            return None;
        }

        let me = self.base.cluster.local();
        let mut others = Vec::from_iter(config.up());
        others.retain(|node| *node != me);
        let own = (me, self.own_load());
        let replies = self
            .base
            .ask_within::<LoadReply>(&others, (), COUNTERS_TIME_MAX);
        let replies = replies.await.into_iter();
        let counters = replies.map(|(node, reply)| (node, reply.load));
        Some(counters.chain([own]).collect())
    }

    /// Counts this node's work since its daemon started, and the waits of nodes for each other.
    pub async fn work(&self) -> Work {
        let config = self.base.config();
        let nodes: Vec<NodeId> = config.up().into_iter().collect();
        let facts = self
            .base
            .ask_within::<NodeFacts>(&nodes, (), PEERS_TIME_MAX)
            .await;
        let asked: Vec<NodeId> = facts.keys().copied().collect();

        // Each node counts the waits for the tokens that it manages.
        let mut waits: BTreeMap<(NodeId, NodeId), u64> = BTreeMap::new();
        for (waiter, holder, times) in facts.into_values().flat_map(|known| known.health.waits) {
            *waits.entry((NodeId(waiter), NodeId(holder))).or_default() += times;
        }

        let name = |node: NodeId| status::node_name(&config, node);
        let waits = waits.into_iter().map(|((waiter, holder), times)| Waits {
            node: name(waiter),
            held_by: name(holder),
            times,
        });

        Work {
            schema_version: SCHEMA_VERSION,
            node: name(self.base.cluster.local()),
            uptime_ms: u64::try_from(self.base.uptime().as_millis()).unwrap_or(u64::MAX),
            meters: read_meters(),
            waits: waits.collect(),
            asked: asked.into_iter().map(name).collect(),
            tallies: cluster::shell::tally::read_all(),
        }
    }
}
