//! Collects what the status page shows of all nodes: their load, the used space, and their mounts.

use crate::node::Node;
use crate::questions::{LoadReply, NodeFacts};
use cluster::shell::meter::Reading;
use cluster::{NodeId, VecMap};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a sample waits for the other nodes.
const COUNTERS_TIME_MAX: Duration = Duration::from_secs(2);
/// How long the page waits for them.
const MOUNTS_TIME_MAX: Duration = Duration::from_millis(600);

/// What the programs of one node have done since its daemon started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadCounters {
    /// The time since the daemon started.
    pub uptime_ms: u64,
    /// The bytes read, without those that the kernel had in its cache.
    pub read_bytes: u64,
    /// The bytes written.
    pub written_bytes: u64,
    /// The durations of the calls of `fsync`.
    pub fsyncs: Reading,
}

/// A mount on some node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterMount {
    /// The name of the node.
    pub node: String,
    /// The name of the file system.
    pub fs: String,
    /// The mount point.
    pub dir: String,
}

impl Node {
    pub(crate) fn own_load(&self) -> LoadCounters {
        LoadCounters {
            uptime_ms: u64::try_from(self.uptime().as_millis()).unwrap_or(u64::MAX),
            read_bytes: fs::meters::READ.read().bytes,
            written_bytes: fs::meters::WRITE.read().bytes,
            fsyncs: fs::meters::FSYNC.read(),
        }
    }

    /// The counters of the nodes that answer. `None` if this node cannot know the load of the
    /// cluster, because it is outside the majority.
    pub async fn load_of_all(&self) -> Option<VecMap<NodeId, LoadCounters>> {
        let config = self.config();
        if !self.is_running_in_cluster() {
            return None;
        }

        let me = self.cluster.local();
        let mut others = Vec::from_iter(config.up());
        others.retain(|node| *node != me);
        let own = (me, self.own_load());
        let replies = self.ask_within::<LoadReply>(&others, (), COUNTERS_TIME_MAX);
        let replies = replies.await.into_iter();
        let counters = replies.map(|(node, reply)| (node, reply.load));
        Some(counters.chain([own]).collect())
    }

    /// The used bytes of each file system by its id, if it answers in time. `None` outside the
    /// majority.
    pub async fn used_bytes_by_filesystem(&self) -> Option<BTreeMap<u32, Option<u64>>> {
        if !self.is_running_in_cluster() {
            return None;
        }

        let config = self.config();
        let space = self.space(&config).await;
        let mut used = BTreeMap::new();
        for (id, fs) in &config.filesystems {
            used.insert(id.0, space.get(&fs.name).map(|space| space.used_bytes));
        }
        Some(used)
    }

    /// The mounts of the nodes that answer.
    pub async fn mounts_of_all(&self) -> Vec<ClusterMount> {
        let config = self.config();
        let me = self.cluster.local();
        let mut others = Vec::from_iter(config.up());
        others.retain(|node| *node != me && self.is_running_in_cluster());
        let replies = self.ask_within::<NodeFacts>(&others, (), MOUNTS_TIME_MAX);
        let replies = replies.await.into_iter();
        let theirs = replies.map(|(node, facts)| (node, facts.mounts));

        let mut all = Vec::new();
        for (node, mounts) in theirs.chain([(me, self.own_mounts())]) {
            for mount in mounts {
                for dir in [mount.dir].into_iter().chain(mount.directory_mounts) {
                    let listed = ClusterMount {
                        node: config.node_name(node),
                        fs: mount.fs.clone(),
                        dir,
                    };
                    // Each whole mount of a file system reports the same directories.
                    if !all.contains(&listed) {
                        all.push(listed);
                    }
                }
            }
        }
        all
    }
}
