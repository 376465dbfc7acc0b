//! Raises the feature level of the cluster, once all nodes know the next one.

use crate::failure::{Outcome, bail};
use crate::node::Node;
use crate::questions::NodeFacts;
use cluster::config::Level;
use std::sync::Arc;
use std::time::Duration;

/// The interval between two attempts to raise the level.
const ASK_AGAIN: Duration = Duration::from_secs(10);

impl Node {
    /// Raises the level as far as the nodes allow.
    ///
    /// # Errors
    /// If it stays below this one.
    pub async fn require(&self, level: Level) -> Outcome<()> {
        self.until_member().await?;
        loop {
            let config = self.config();
            let is_enough = config.level >= level;
            if config.level >= Level::OWN || is_enough && config.nodes.values().any(|node| !node.up)
            {
                return Ok(());
            }

            let facts = self
                .ask::<NodeFacts>(&Vec::from_iter(config.up()), ())
                .await;
            let behind = config.nodes.iter().filter(|(id, _)| {
                facts
                    .get(id)
                    .is_none_or(|facts| facts.level <= config.level)
            });
            let behind: Vec<&str> = behind.map(|(_, node)| &*node.name).collect();
            let version = match level {
                _ if behind.is_empty() => {
                    self.propose(config.raise()).await?;
                    continue;
                }
                _ if is_enough => return Ok(()),
                Level::POOL => "version 0.2 or newer",
                Level::SHRINKING => "a version that can trim and drain",
                Level::PLANNER => "a version that knows labels",
                Level::CALLS => "a version that knows 'pulsar kv'",
                Level::SNAPSHOTS => "a version that knows snapshots",
                Level::HOLDS => {
                    "a version that knows holds, replicas with roles and the new options of \
                     services"
                }
                Level::SHARING => "a version that keeps its cache across hand-overs",
                Level::TENANCIES => "a version that knows volumes",
                Level::MACHINES => "version 1.0.0-rc.2 or newer",
                Level::REVERTS => "version 1.0.0-rc.3 or newer",
                Level::SECTORS => "a version newer than 1.0.0-rc.3",
                Level::GUARDS => "a version newer than 1.0.0-rc.4",
                _ => "a version that knows reserves",
            };

            bail!(
                "this needs {version} on all nodes; upgrade or start {}",
                behind.join(", ")
            );
        }
    }

    pub(crate) async fn raise_level_soon(self: Arc<Self>) {
        let mut views = self.cluster().view();
        // A busy node may miss a question, and the configuration may then stay the same for months.
        while self.require(Level::OWN).await.is_err()
            && !matches!(
                tokio::time::timeout(ASK_AGAIN, views.changed()).await,
                Ok(Err(_))
            )
        {}
    }
}
